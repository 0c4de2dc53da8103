"""Sends signals to a process group, and reads the state of its processes.

A zombie is dead, but stays in its group until it is reaped, and PID 1 of a container may never reap it.
On Linux, /proc identifies zombies. Elsewhere every group member counts as alive; on macOS, launchd reaps orphans at once.
A stopped process always counts as alive.

The helper of `group_stopper.py` imports this module at each start, so it must not import asyncio or a third-party package.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

PROC: Final = Path("/proc")
WITNESS_ARGUMENT: Final = "--witness-of-process-group"
"""The argument by which a witness (`witness.py`) is recognized."""
ANCESTORS_MAX: Final = 256
"""The longest chain of parents that is followed. Reused process ids could form a cycle."""


class ProcessStatus(NamedTuple):
    """What /proc says of a process. `state` is the letter that `ps` shows."""

    state: str
    parent: int
    group: int
    threads: int
    ignored_mask: int
    intercepted_mask: int

    @property
    def is_zombie(self) -> bool:
        """Whether the process is dead. One whose first thread has exited has the same state while its other threads run."""
        return self.state == "Z" and self.threads <= 1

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


def list_running(group: int) -> list[int]:
    """Return the ids of a group's processes other than zombies, as far as /proc shows them."""
    return sorted(pid for pid, is_running in _read_members(group).items() if is_running)


def group_exists(group: int) -> bool:
    """Return whether a process group has members, which may be zombies."""
    try:
        os.killpg(group, 0)
    except ProcessLookupError:
        return False
    except PermissionError:  # the members belong to another user
        return True
    return True


def list_processes() -> list[int]:
    """Return the ids of all processes, or none without a /proc of this process's namespace."""
    try:
        is_own_namespace = (PROC / "self").readlink().name == str(os.getpid())
        names = os.listdir(PROC) if is_own_namespace else []  # noqa: PTH208 - paths cost more, several times a second
    except OSError:
        return []
    return [int(name) for name in names if name.isdecimal()]


def list_session(session: int) -> list[int]:
    """Return the ids of a session's processes, as far as /proc shows them."""
    return _select_processes(lambda pid: os.getsid(pid) == session)


def _select_processes(is_wanted: Callable[[int], bool]) -> list[int]:
    selected = []
    for pid in list_processes():
        try:
            if is_wanted(pid):
                selected.append(pid)
        except ProcessLookupError, PermissionError:  # it has ended, or is hidden
            continue
    return selected


def _read_members(group: int) -> dict[int, bool]:
    """Map each PID in the process group to True if alive, or False for a zombie. Return an empty dict without a usable /proc."""
    members = _select_processes(lambda pid: os.getpgid(pid) == group)
    return {pid: not _is_zombie(pid) for pid in members}


def _is_zombie(pid: int) -> bool:
    status = read_status(pid)
    return status is not None and status.is_zombie  # if it has just ended, the next look omits it


def is_witness(pid: int) -> bool:
    """Return whether /proc shows that a process is the witness of this or another command."""
    return WITNESS_ARGUMENT.encode() in read_proc_file(pid, "cmdline").split(b"\0")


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
        group=int(fields[2]),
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
