"""Polling with a time limit, for conditions that depend on another process, a thread or a socket and offer no event."""

from __future__ import annotations

import asyncio
import inspect
import linecache
import socket
import subprocess
import time
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable

WITHIN_SECONDS: Final = 60.0
"""Long enough for a busy machine; only a failing test waits this long."""
TURNS_WITHOUT_PAUSE: Final = 500
"""At first a synchronous probe runs in every turn of the event loop, so what the loop itself decides is seen at once."""
PAUSE_SECONDS_MIN: Final = 0.001
PAUSE_SECONDS_MAX: Final = 0.02
"""The pause doubles up to this, which leaves the CPU to the process that is awaited."""


async def until(
    probe: Callable[[], Any],
    accept: Callable[[Any], object] = bool,
    *,
    ignoring: tuple[type[Exception], ...] = (),
    seconds_max: float = WITHIN_SECONDS,
) -> Any:
    """Call `probe`, which may be asynchronous, until `accept` takes its result, and return that result.

    Args:
        probe: Reads the state that is awaited.
        accept: Judges a result of `probe`; by default the result must be true.
        ignoring: Errors of `probe` that mean "not yet".
        seconds_max: The time limit, which also interrupts an asynchronous probe.

    Raises:
        TimeoutError: The limit has passed. The message quotes the probe and its last result.
    """
    last: object = None
    turns, pause = TURNS_WITHOUT_PAUSE, PAUSE_SECONDS_MIN
    try:
        async with asyncio.timeout(seconds_max) as limit:
            while True:
                try:
                    result = probe()
                    if inspect.isawaitable(result):
                        turns = 0
                        result = await result
                except ignoring as error:
                    last = error
                else:
                    if accept(result):
                        return result
                    last = result
                if turns:
                    turns -= 1
                    await asyncio.sleep(0)
                else:
                    await asyncio.sleep(pause)
                    pause = min(2 * pause, PAUSE_SECONDS_MAX)
    except TimeoutError:
        if limit.expired():
            raise _build_timeout(probe, seconds_max, last) from None
        raise


def block_until(
    probe: Callable[[], Any],
    accept: Callable[[Any], object] = bool,
    *,
    ignoring: tuple[type[Exception], ...] = (),
    seconds_max: float = WITHIN_SECONDS,
) -> Any:
    """Like `until`, but block the thread. The probe is synchronous and is not interrupted."""
    deadline, pause = time.monotonic() + seconds_max, PAUSE_SECONDS_MIN
    last: object
    while True:
        try:
            last = probe()
        except ignoring as error:
            last = error
        else:
            if accept(last):
                return last
        if time.monotonic() >= deadline:
            raise _build_timeout(probe, seconds_max, last)
        time.sleep(pause)
        pause = min(2 * pause, PAUSE_SECONDS_MAX)


def is_listening(port: int) -> bool:
    """Return whether a loopback port accepts connections."""
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def _build_timeout(probe: Callable[[], Any], seconds: float, last: object) -> TimeoutError:
    condition = repr(probe)
    if code := getattr(probe, "__code__", None):
        source = linecache.getline(code.co_filename, code.co_firstlineno).strip()
        condition = f"`{source}` ({code.co_filename}:{code.co_firstlineno})"
    return TimeoutError(f"waited {seconds:g} s in vain for {condition}; last result: {last!r:.500}")


def has_ended(pid: int) -> bool:
    """Return whether a process has exited, even if its parent has not reaped it. It need not be a child of this process."""
    listing = ["ps", "-o", "stat=", "-p", str(pid)]
    state = subprocess.run(listing, capture_output=True, text=True, check=False).stdout.strip()  # noqa: S603 - a fixed command
    return state[:1] in ("", "Z")
