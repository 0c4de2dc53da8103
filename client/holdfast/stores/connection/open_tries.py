"""Tracks the copies of one hedged request that are in flight. The first definite response to any copy is the result."""

from __future__ import annotations

import asyncio
import math
from typing import TYPE_CHECKING, Any

from holdfast.stores.connection.failures import RetryableFailure, RetryState, classify_outcome
from holdfast.stores.connection.retry import FailureKind
from holdfast.stores.connection.transport import FailedTry, Response

if TYPE_CHECKING:
    from collections.abc import Coroutine

    from holdfast.runtime.clock import Clock


class OpenTries:
    """The in-flight copies (tries) of one hedged request, each in its own task. Call `cancel_all` when the request ends."""

    def __init__(self, clock: Clock, state: RetryState) -> None:
        self._clock = clock
        self.state: RetryState = state
        self._tasks: list[asyncio.Task[Response | FailedTry]] = []
        self._latest: asyncio.Task[Response | FailedTry] | None = None
        self._wakeup: asyncio.Future[None] | None = None
        self.endpoint: str = ""
        """The endpoint of the latest try."""
        self.sent_at: float = -math.inf
        """The time at which the latest try began."""

    def __len__(self) -> int:
        return len(self._tasks)

    def add(
        self, endpoint: str, sent_at: float, work: Coroutine[Any, Any, Response | FailedTry]
    ) -> None:
        """Run one more try of the request in a new task, and record its endpoint and send time."""
        self.endpoint, self.sent_at = endpoint, sent_at
        self._latest = asyncio.create_task(work, name="holdfast: try")
        self._latest.add_done_callback(self._wake)
        self._tasks.append(self._latest)

    def cancel_oldest(self) -> None:
        """Cancel the oldest in-flight copy of the request, and record that it may have taken effect."""
        self.state.may_have_acted = True
        _discard(self._tasks.pop(0))

    def cancel_all(self) -> None:
        """Cancel all in-flight copies of the request."""
        for task in self._tasks:
            _discard(task)

    async def drain(self, until: float) -> Response | None:
        """Wait for a definite response to any in-flight copy of the request. Return None if all fail or `until` is reached."""
        while self._tasks:
            self._latest = self._tasks[-1]
            outcome = await self.wait(until)
            if not isinstance(outcome, RetryableFailure):
                return outcome
        return None

    async def wait(
        self, until: float, *interrupts: asyncio.Future[Any]
    ) -> Response | RetryableFailure | None:
        """Wait until any copy of the request gets a definite response or the newest copy fails, and return that outcome.

        Returns None at `until`, or when one of `interrupts` is done.
        """
        clock = self._clock
        for each in interrupts:
            each.add_done_callback(self._wake)
        try:
            while (outcome := self._take_outcome()) is None:
                left = until - clock.now()
                if left <= 0.0 or (interrupts and any(each.done() for each in interrupts)):
                    return None
                self._wakeup = asyncio.get_running_loop().create_future()
                try:
                    async with clock.timeout(left):
                        await self._wakeup
                except TimeoutError:
                    return self._take_outcome()
            return outcome
        finally:
            for each in interrupts:
                each.remove_done_callback(self._wake)

    def _take_outcome(self) -> Response | RetryableFailure | None:
        failed = None
        for task in self._tasks.copy():
            if not task.done():
                continue
            self._tasks.remove(task)
            outcome = classify_outcome(task.result())
            if isinstance(outcome, Response):
                return outcome
            self.state.may_have_acted |= outcome.failure is FailureKind.UNKNOWN
            if task is self._latest:
                failed = outcome
            elif outcome.failure is not FailureKind.UNKNOWN and not self.state.cause:
                self.state.cause = outcome.message
        return failed

    def _wake(self, _: object) -> None:
        if self._wakeup is not None and not self._wakeup.done():
            self._wakeup.set_result(None)


def _discard(task: asyncio.Task[Any]) -> None:
    """Cancel `task`. If it has already ended, retrieve its exception so that asyncio does not log it."""
    if not task.cancel() and not task.cancelled():
        task.exception()
