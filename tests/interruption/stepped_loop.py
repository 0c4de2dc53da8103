"""An event loop in virtual time that can act at a chosen iteration, and a client clock that follows it."""

from __future__ import annotations

import asyncio
import math
import selectors
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine
    from contextlib import AbstractAsyncContextManager


class _PollingSelector(selectors.DefaultSelector):
    """A selector that polls real sockets and lets the loop skip time instead of waiting."""

    def __init__(self, loop: SteppedLoop) -> None:
        super().__init__()
        self._loop = loop

    def select(self, timeout: float | None = None) -> list[Any]:
        has_acted = self._loop.begin_step()
        events = super().select(0)
        if not events and not has_acted:
            if timeout is None:
                return super().select(None)
            self._loop.now += timeout
        return events


class SteppedLoop(asyncio.SelectorEventLoop):
    """An event loop with real sockets whose time jumps to the next timer whenever nothing is ready.

    A step is one iteration of the loop. Loopback delivers within the `send` call, so a jump does not overtake a message.
    """

    def __init__(self) -> None:
        self.now = 1000.0
        self._steps_left = 0
        self._action: Callable[[], object] | None = None
        super().__init__(_PollingSelector(self))

    def time(self) -> float:
        return self.now

    def act_after(self, steps: int, action: Callable[[], object]) -> None:
        """Call `action` between two iterations, after `steps` more have run."""
        self._steps_left, self._action = steps, action

    def disarm(self) -> bool:
        """Cancel the action that `act_after` scheduled, and return whether it had already run."""
        action, self._action = self._action, None
        return action is None

    def begin_step(self) -> bool:
        """Count one loop iteration, run the scheduled action if it is due, and return whether it ran."""
        self._steps_left -= 1
        if self._action is None or self._steps_left >= 0:
            return False
        action, self._action = self._action, None
        action()
        return True


class LoopClock:
    """A client clock that reads the time of an event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.now = loop.time

    async def sleep_until(self, instant: float) -> None:
        if (left := instant - self.now()) > 0:
            await asyncio.sleep(left + 1e-6)  # rounding must not end the sleep early

    def timeout(self, seconds: float) -> AbstractAsyncContextManager[object]:
        return asyncio.timeout(None if math.isinf(seconds) else max(seconds, 0.0))


def running_loop() -> SteppedLoop:
    """Return the running stepped loop."""
    loop = asyncio.get_running_loop()
    assert isinstance(loop, SteppedLoop)
    return loop


def run_stepped[T](main: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine on a new stepped loop, and fail if a callback or a background task raised."""
    unhandled: list[dict[str, Any]] = []
    with asyncio.Runner(loop_factory=SteppedLoop) as runner:
        runner.get_loop().set_exception_handler(lambda _, context: unhandled.append(context))
        try:
            return runner.run(main)
        finally:
            assert not unhandled, unhandled[0]
