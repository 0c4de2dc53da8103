"""Sends signals to a process group, and checks whether any of its processes is still alive.

A zombie is dead, but stays in its group until it is reaped, and PID 1 of a container may never reap it.
On Linux, /proc identifies zombies. Elsewhere every group member counts as alive; on macOS, launchd reaps orphans at once.
A stopped process always counts as alive.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from pathlib import Path
from typing import Final

from holdfast.cli.output import print_notice

PROC: Final = Path("/proc")
POLL_SECONDS_MIN: Final = 0.005
POLL_SECONDS_MAX: Final = 0.2
"""The longest time between two looks at a group. No system call waits for the end of a group."""


def signal_group(group: int, number: int) -> None:
    """Send a signal to a process group, ignoring a group that has already exited."""
    try:
        os.killpg(group, number)
    except ProcessLookupError:
        return
    except PermissionError:  # macOS also refuses a group of zombies
        if running := list_running(group):
            print_notice(
                f"may not send signal {number} to another user's processes {running}; stop them as that user"
            )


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
    try:
        fields = (PROC / str(pid) / "stat").read_bytes().rpartition(b")")[2].split()
    except OSError:  # if it has just ended, the next look omits it
        return False
    # A process whose first thread has exited shows as a zombie while its other threads run.
    state, threads = fields[0], int(fields[17])
    return state == b"Z" and threads <= 1
