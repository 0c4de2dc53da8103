"""Finds and signals the processes that a program has started, in whichever process group they are.

A *descendant* is a member of the program's group, or a process that descends from the program and is still in its session.
`timeout` and the jobs of `set -m` move to a group of their own, and are descendants. A daemon starts a session, and is none. The
user's shell shares the session, so only descent tells its processes from the program's:

    time 0  a script starts `timeout 60 work &`, which makes a new group
    time 1  the script exits, and `timeout` becomes a child of `holdfast` (`subreaper.py`)
    time 2  `holdfast` is killed, and `timeout` becomes a child of init; it is known by its group, which an earlier look has found

Without a usable /proc, only the program's group is known. The helper of `group_stopper.py` imports this module at each start, so
it must not import asyncio or a third-party package.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterable
from typing import Final, Self

from holdfast.cli.run.process_group import (
    ProcessStatus,
    group_exists,
    is_witness,
    list_ancestors,
    list_session,
    read_status,
    signal_group,
)

KILL_ROUNDS_MAX: Final = 100
"""The most looks for groups that were made while the known ones were being killed."""


class Descendants:
    """The descendants of the program that the process `supervisor` runs in `session`.

    `foreign_groups` have the supervisor's other processes, such as the `tee` of `holdfast ... > >(tee log)`.
    """

    def __init__(self, supervisor: int, session: int, foreign_groups: Iterable[int]) -> None:
        self.session: Final = session
        self.foreign_groups = set(foreign_groups)
        self.groups: set[int] = set()
        """The process groups in which descendants were found."""
        self._supervisor = supervisor
        self._is_root: Callable[[int, ProcessStatus], bool] = self._is_child_of_supervisor

    @classmethod
    def of_next_child(cls) -> Self:
        """Return the descendants of the program that this process is about to start."""
        own, session = os.getpid(), os.getsid(0)
        earlier = cls(own, session, ()).find()
        return cls(own, session, {os.getpgrp(), *(each.group for each in earlier.values())})

    def add_group(self, group: int) -> None:
        """Record the group of the program that has started."""
        self.groups.add(group)

    def recognize_orphans_by(self, is_descendant: Callable[[int], bool]) -> None:
        """Stop looking for children of the supervisor, which has died, and ask `is_descendant` about unknown processes."""
        self._is_root = lambda pid, _: is_descendant(pid)

    def forget_ended_groups(self) -> None:
        """Forget the groups that have ended. Call this often, because the system may give their ids to other groups."""
        self.groups = set(filter(group_exists, self.groups))
        self.foreign_groups = set(filter(group_exists, self.foreign_groups))

    def find(self) -> dict[int, ProcessStatus]:
        """Return the descendants by their ids, including zombies, and remember their groups."""
        self.forget_ended_groups()
        statuses = {pid: read_status(pid) for pid in list_session(self.session)}
        found = {
            pid: status
            for pid, status in statuses.items()
            if status is not None and self._is_descendant(pid, statuses)
        }
        self.groups.update(each.group for each in found.values())
        return found

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal to all descendants. Only SIGKILL goes past a nested command, which forwards the others itself."""
        if number == signal.SIGKILL:
            self._kill()
            return
        nested = _find_groups_of_nested_commands(self.find())
        for group in self.groups - nested:
            signal_group(group, number)

    def hang_up_stopped_orphans(self, spared_group: int | None) -> None:
        """Send SIGHUP and SIGCONT to each group with a stopped member that no descendant outside the group can resume.

        The system does so when a group becomes orphaned, but none does while a subreaper in its session adopts the members.
        """
        found = self.find()
        stopped = {each.group for each in found.values() if each.state == "T"}
        supervised = {
            each.group
            for each in found.values()
            if each.parent in found and found[each.parent].group != each.group
        }
        for group in stopped - supervised - {spared_group}:
            signal_group(group, signal.SIGHUP)
            signal_group(group, signal.SIGCONT)

    def _kill(self) -> None:
        """Kill the known groups before any look, which could delay that beyond the lease's end."""
        killed: set[int] = set()
        for _ in range(KILL_ROUNDS_MAX):
            for group in self.groups - killed:
                signal_group(group, signal.SIGKILL)
            killed |= self.groups
            self.find()
            if self.groups <= killed:
                return

    def _is_descendant(self, pid: int, statuses: dict[int, ProcessStatus | None]) -> bool:
        seen = set()  # reused process ids could form a cycle
        while pid not in seen and (status := statuses.get(pid) or read_status(pid)) is not None:
            if status.group in self.foreign_groups:
                return False
            if status.group in self.groups or self._is_root(pid, status):
                return True
            seen.add(pid)
            pid = status.parent
        return False

    def _is_child_of_supervisor(self, pid: int, status: ProcessStatus) -> bool:
        return status.parent == self._supervisor


def _find_groups_of_nested_commands(found: dict[int, ProcessStatus]) -> set[int]:
    """Return the groups that have only descendants of a nested command. Such a command is the parent of a witness."""
    commands = {each.parent for pid, each in found.items() if is_witness(pid)} & found.keys()
    if not commands:
        return set()
    direct = {each.group for pid, each in found.items() if commands.isdisjoint(list_ancestors(pid))}
    return {each.group for each in found.values()} - direct
