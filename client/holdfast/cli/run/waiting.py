"""Waits for the end of processes that are not children of this process. No system call does that for a group."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable
from typing import Final

from holdfast.cli.run.descendants import Descendants
from holdfast.cli.run.process_group import group_exists, list_running

POLL_SECONDS_MIN: Final = 0.005
POLL_SECONDS_MAX: Final = 0.2
"""The longest time between two looks at the processes."""


async def wait_until_ended(descendants: Descendants) -> None:
    """Wait until no descendant is left, or only zombies. The caller must already have reaped the program itself."""
    seconds = POLL_SECONDS_MIN
    zombies: set[int] = set()
    while True:
        found = descendants.find()
        groups = {each for each in descendants.groups if _has_members(each)}
        if not (found or groups):
            return
        is_hidden = not groups <= {each.group for each in found.values()}
        is_running = is_hidden or not all(each.is_zombie for each in found.values())
        # time 0: /proc is listed; time 1: a process forks and exits; time 2: it is read as a zombie. A second look finds its child.
        if not is_running and found.keys() == zombies:
            return
        zombies = set() if is_running else set(found)
        await asyncio.sleep(seconds)
        seconds = min(2 * seconds, POLL_SECONDS_MAX)


async def wait_until_only(group: int, is_exempt: Callable[[int], bool]) -> None:
    """Wait until /proc shows only exempt processes in the group. The caller must already have reaped the group's leader."""
    seconds = POLL_SECONDS_MIN
    while _has_members(group) and not all(map(is_exempt, list_running(group))):
        await asyncio.sleep(seconds)
        seconds = min(2 * seconds, POLL_SECONDS_MAX)


def _has_members(group: int) -> bool:
    # As a subreaper, or as the first process of a container, this process becomes the parent of orphans.
    with contextlib.suppress(ChildProcessError):  # it has no child in the group
        while os.waitpid(-group, os.WNOHANG)[0]:
            pass
    return group_exists(group)
