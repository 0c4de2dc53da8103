"""Runs, observes and waits for the other processes of a live run."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import os
import subprocess
from pathlib import Path
from signal import SIGCONT, SIGSTOP
from typing import TYPE_CHECKING, Any, overload

from holdfast_jepsen.live.net.network import Unavailable
from holdfast_jepsen.servers import CannotStart, TemporaryServer

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

POLL_SECONDS = 0.25
SIGSTOP_TIMEOUT_SECONDS = 1.0
"""The time for SIGSTOP to take effect."""


@overload
async def poll[T](
    attempt: Callable[[], Awaitable[T]], seconds: float, interval: float = ...
) -> T: ...
@overload
async def poll[T](attempt: Callable[[], T], seconds: float, interval: float = ...) -> T: ...
async def poll(attempt: Callable[[], Any], seconds: float, interval: float = POLL_SECONDS) -> Any:
    """Repeat `attempt`, which may be asynchronous, until its result is true or `seconds` have passed. Return its last result."""
    loop = asyncio.get_running_loop()
    end = loop.time() + seconds
    while True:
        if inspect.isawaitable(result := attempt()):
            result = await result
        if result or loop.time() >= end:
            return result
        await asyncio.sleep(interval)


async def start_server(server: TemporaryServer, stack: contextlib.AsyncExitStack) -> None:
    """Run `server` until `stack` closes, or raise `Unavailable`. It starts and stops in a thread, to keep the event loop free."""
    try:
        await asyncio.to_thread(server.__enter__)
    except (CannotStart, OSError) as error:
        raise Unavailable(f"no server can be started: {error}") from error
    stack.push_async_callback(asyncio.to_thread, server.__exit__)


def run_command(*words: str) -> str:
    """Run a system command, and return its output. Raise `Unavailable` if it fails."""
    done = subprocess.run(words, capture_output=True, text=True, check=False)  # noqa: S603 - our own arguments
    if done.returncode != 0:
        raise Unavailable(f"`{' '.join(words)}`: {done.stderr.strip()}")
    return done.stdout


async def is_stopped(pid: int) -> bool:
    """Return whether the kernel reports the process as stopped within `SIGSTOP_TIMEOUT_SECONDS`."""
    return await poll(lambda: _read_state_and_parent(pid)[0] == b"T", SIGSTOP_TIMEOUT_SECONDS, 0.01)


@contextlib.asynccontextmanager
async def pause_with_children(parent: int) -> AsyncIterator[bool]:
    """Stop a process and its children during the block, and yield whether the kernel reports the process as stopped."""
    with contextlib.ExitStack() as resuming:
        # A stopped parent neither starts nor reaps a child, so the ids of its children stay valid.
        _stop_until_exit(parent, resuming)
        stopped = await is_stopped(parent)
        for child in list_children(parent) if stopped else ():
            _stop_until_exit(child, resuming)
        yield stopped


def _stop_until_exit(pid: int, stack: contextlib.ExitStack) -> None:
    os.kill(pid, SIGSTOP)
    stack.callback(os.kill, pid, SIGCONT)


def list_children(parent: int) -> list[int]:
    """Return the ids of the children of `parent`, even if each has a process group of its own, as PostgreSQL's do."""
    pids = (int(each.name) for each in Path("/proc").glob("[0-9]*"))
    return [pid for pid in pids if _read_state_and_parent(pid)[1] == parent]


def _read_state_and_parent(pid: int) -> tuple[bytes, int]:
    try:
        state, parent, *_ = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    except OSError:  # the process has ended
        return b"", 0
    return state, int(parent)
