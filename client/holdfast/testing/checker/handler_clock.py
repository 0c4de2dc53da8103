"""The time that the handler under test sees. Code that runs under no grant keeps the real time."""

from __future__ import annotations

import asyncio
import contextlib
import time
from typing import TYPE_CHECKING
from unittest import mock

from holdfast.locks.grant import running_grant

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


class HandlerClock:
    """Adds the virtual seconds of a story to `time.time`, and skips the handler's sleeps while `is_retrying()` is true."""

    def __init__(self, is_retrying: Callable[[], bool]) -> None:
        self._is_retrying = is_retrying
        self._elapsed = 0.0

    def advance(self, seconds: float) -> None:
        """Let virtual time pass."""
        self._elapsed += seconds

    def reset(self) -> None:
        """Return to the real time."""
        self._elapsed = 0.0

    @contextlib.contextmanager
    def patch_time(self) -> Iterator[None]:
        """Replace `time.time`, `time.sleep` and `asyncio.sleep` inside the `with` block."""
        read_time, sleep, sleep_async = time.time, time.sleep, asyncio.sleep  # noqa: TID251 - the user's clock
        replacements: dict[str, Callable[..., object]] = {
            "time.time": lambda: read_time() + (self._elapsed if _is_in_handler() else 0.0),
            "time.sleep": lambda seconds: sleep(self._shorten(seconds)),
            "asyncio.sleep": lambda delay, result=None: sleep_async(self._shorten(delay), result),
        }
        with contextlib.ExitStack() as patches:
            # A module that is imported meanwhile may keep a replacement, even in a class.
            patches.callback(self.reset)
            for name, value in replacements.items():
                patches.enter_context(mock.patch(name, staticmethod(value)))
            yield

    def _shorten(self, seconds: float) -> float:
        return 0 if _is_in_handler() and self._is_retrying() else seconds


def _is_in_handler() -> bool:
    return running_grant.get(None) is not None
