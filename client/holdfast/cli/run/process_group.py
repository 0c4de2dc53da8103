"""Sends signals to a process group, and reads the state of its processes.

A zombie is dead, but stays in its group until it is reaped, and PID 1 of a container may never reap it.
On Linux, /proc identifies zombies. Elsewhere every group member counts as alive; on macOS, launchd reaps orphans at once.
A stopped process always counts as alive.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

PROC: Final = Path("/proc")
POLL_SECONDS_MIN: Final = 0.005
POLL_SECONDS_MAX: Final = 0.2
"""The longest time between two looks at a group. No system call waits for the end of a group."""
ANCESTORS_MAX: Final = 256
"""The longest chain of parents that is followed. Reused process ids could form a cycle."""


class ProcessStatus(NamedTuple):
    """What /proc says of a process. `state` is the letter that `ps` shows."""

    state: str
    parent: int
    threads: int
    ignored_mask: int
    intercepted_mask: int

    def ignores(self, number: int) -> bool:
        """Return whether the process ignores a signal."""
        return bool(self.ignored_mask & (1 << (number - 1)))

    def intercepts(self, number: int) -> bool:
        """Return whether the process blocks, ignores or handles a signal."""
        return bool(self.intercepted_mask & (1 << (number - 1)))


def signal_group(group: int, number: int) -> None:
    """Send a signal to those members of a process group that may get it. `describe_forbidden` names the others."""
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(group, number)


def describe_forbidden(group: int) -> str | None:
    """Name the running members of a group that this process may not signal, or return None if it finds none.

    A signal to the group succeeds if it reaches any one member, so each member is probed. The leader is known without /proc.
    """
    members = sorted({group, *list_running(group)})
    if forbidden := [pid for pid in members if _is_refused(os.kill, pid) and not _is_zombie(pid)]:
        return f"another user's processes {forbidden}"
    # /proc may hide other users' processes. macOS also refuses a group of zombies, so its refusal proves nothing.
    if sys.platform == "linux" and not _read_members(group) and _is_refused(os.killpg, group):
        return f"another user's processes in group {group}"
    return None


def _is_refused(send: Callable[[int, int], None], target: int) -> bool:
    try:
        send(target, 0)
    except OSError as error:
        return isinstance(error, PermissionError)
    return False


async def wait_until_ended(group: int) -> None:
    """Wait until the process group is empty or has only zombies. The caller must already have reaped the group's leader."""
    seconds = POLL_SECONDS_MIN
    zombies: dict[int, bool] = {}
    while _has_members(group):
        members = _read_members(group)
        # time 0: /proc is listed; time 1: a member forks and exits; time 2: it is read as a zombie. A second look finds its child.
        if members and members == zombies:
            return
        zombies = {} if any(members.values()) else members
        await asyncio.sleep(seconds)
        seconds = min(2 * seconds, POLL_SECONDS_MAX)


async def wait_until_only(group: int, is_exempt: Callable[[int], bool]) -> None:
    """Wait until /proc shows only exempt processes in the group. The caller must already have reaped the group's leader."""
    seconds = POLL_SECONDS_MIN
    while _has_members(group) and not all(map(is_exempt, list_running(group))):
        await asyncio.sleep(seconds)
        seconds = min(2 * seconds, POLL_SECONDS_MAX)


def list_running(group: int) -> list[int]:
    """Return the ids of a group's processes other than zombies, as far as /proc shows them."""
    return sorted(pid for pid, is_running in _read_members(group).items() if is_running)


def _has_members(group: int) -> bool:
    # As the first process of a container, this process becomes the parent of orphans.
    with contextlib.suppress(ChildProcessError):  # it has no child in the group
        while os.waitpid(-group, os.WNOHANG)[0]:
            pass
    try:
        os.killpg(group, 0)
    except ProcessLookupError:
        return False
    except PermissionError:  # the members belong to another user
        return True
    return True


def _read_members(group: int) -> dict[int, bool]:
    """Map each PID in the process group to True if alive, or False for a zombie. Return an empty dict without a usable /proc."""
    try:
        is_own_namespace = (PROC / "self").readlink().name == str(os.getpid())
        names = [each.name for each in PROC.iterdir()] if is_own_namespace else []
    except OSError:
        return {}
    members = {}
    for pid in map(int, filter(str.isdecimal, names)):
        with contextlib.suppress(ProcessLookupError, PermissionError):  # it has ended, or is hidden
            if os.getpgid(pid) == group:
                members[pid] = not _is_zombie(pid)
    return members


def _is_zombie(pid: int) -> bool:
    status = read_status(pid)
    if status is None:  # if it has just ended, the next look omits it
        return False
    # A process whose first thread has exited shows as a zombie while its other threads run.
    return status.state == "Z" and status.threads <= 1


def list_ancestors(pid: int) -> list[int]:
    """Return the parent of a process, that one's parent, and so on, as far as /proc shows them."""
    ancestors = []
    for _ in range(ANCESTORS_MAX):
        status = read_status(pid)
        if status is None:
            break
        pid = status.parent
        ancestors.append(pid)
    return ancestors


def is_waiting_for_child(pid: int) -> bool:
    """Return whether /proc shows that a process is blocked in wait(2)."""
    return read_proc_file(pid, "wchan").partition(b".")[0] == b"do_wait"


def read_status(pid: int) -> ProcessStatus | None:
    """Return the status of a process, or None if /proc does not show it."""
    fields = read_proc_file(pid, "stat").rpartition(b")")[2].split()
    if not fields:
        return None
    blocked, ignored, handled = map(int, fields[29:32])
    return ProcessStatus(
        state=fields[0].decode(),
        parent=int(fields[1]),
        threads=int(fields[17]),
        ignored_mask=ignored,
        intercepted_mask=blocked | ignored | handled,
    )


def read_proc_file(pid: int, name: str) -> bytes:
    """Return a file of a process's folder in /proc, or no bytes if the process has ended or is hidden."""
    try:
        return (PROC / str(pid) / name).read_bytes()
    except OSError:
        return b""
