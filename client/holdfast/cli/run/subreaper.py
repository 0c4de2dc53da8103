"""Makes this process the parent of the program's orphans on Linux, so that their descent stays visible (`descendants.py`).

A parent must reap its children, also the daemons among them. Otherwise each would keep its process id, and a script that waits
for a daemon's end with `kill -0` would wait for ever.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib.util
import os
import sys
from typing import Final, Self

from holdfast.cli.output import print_warning
from holdfast.cli.run.process_group import list_processes

REAP_SECONDS: Final = 0.1
"""The time between two looks for ended orphans. SIGCHLD is no alternative, because the caller may have blocked it."""
_PR_SET_CHILD_SUBREAPER: Final = 36


class Subreaper:
    """A context manager that adopts and reaps orphans. It reaps no process that existed when the block began."""

    def __init__(self) -> None:
        self._spared: set[int] = set()
        self._reaper: asyncio.Task[None] | None = None

    def __enter__(self) -> Self:
        processes = list_processes()
        if not processes:  # without /proc, nobody could see the descent
            return self
        if _set_subreaper(is_on=True):
            self._spared.update(filter(_is_child, processes))
            self._reaper = asyncio.create_task(self._reap_regularly())
        elif sys.platform == "linux":
            print_warning(
                "cannot become a subreaper, which needs ctypes and prctl(2), so a background process that leaves "
                "the command's process group can outlive the lock"
            )
        return self

    def spare(self, child: int) -> None:
        """Leave the exit status of `child` to the code that has started it."""
        self._spared.add(child)

    def __exit__(self, *_: object) -> None:
        if self._reaper is not None:
            self._reaper.cancel()
            _set_subreaper(is_on=False)
            self._reap()

    async def _reap_regularly(self) -> None:
        while True:
            await asyncio.sleep(REAP_SECONDS)
            self._reap()

    def _reap(self) -> None:
        if not _has_ended_child():
            return
        own_group = os.getpgrp()  # which has no process of the program
        for pid in set(list_processes()) - self._spared:
            with contextlib.suppress(ChildProcessError, ProcessLookupError, PermissionError):
                if os.getpgid(pid) != own_group:
                    os.waitpid(pid, os.WNOHANG)


def _is_child(pid: int) -> bool:
    try:
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True


def _has_ended_child() -> bool:
    try:
        return os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
    except ChildProcessError:
        return False


def _set_subreaper(*, is_on: bool) -> bool:
    """Set whether orphans become children of this process, and return whether the system has accepted that."""
    if sys.platform != "linux" or importlib.util.find_spec("_ctypes") is None:
        return False
    import ctypes

    arguments = map(ctypes.c_ulong, (is_on, 0, 0, 0))
    return bool(ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, *arguments) == 0)
