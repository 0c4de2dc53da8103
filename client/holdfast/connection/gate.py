"""`Gate`, a counting semaphore whose queue has ranks, and whose queued callers can be failed together."""

from __future__ import annotations

import asyncio
import heapq
import itertools
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

_arrivals: Final = itertools.count()
hand_overs: Final = [0]
"""The number of places that queued callers of this process have got. A virtual clock must not advance while it grows."""


class Gate:
    """A limited number of places on one event loop. A freed place goes to the first caller of the lowest rank."""

    __slots__ = ("_abandoned", "_queue", "free")

    def __init__(self, places: int) -> None:
        self.free: int = places
        """The number of free places. A caller may take one by lowering it, even below zero if it cannot wait."""
        self._queue: list[tuple[float, int, float, asyncio.Future[None]]] = []
        """A heap of rank, order of arrival, time of arrival, and the future that hands over a place."""
        self._abandoned = 0

    def __len__(self) -> int:
        """Return the length of the queue, which may include callers that have just left."""
        return len(self._queue)

    async def enter(self, rank: float, queued_at: float) -> None:
        """Take a place, and wait for one if necessary. If this raises, the caller has no place."""
        if self.free > 0:
            self.free -= 1
            return
        turn = asyncio.get_running_loop().create_future()
        heapq.heappush(self._queue, (rank, next(_arrivals), queued_at, turn))
        try:
            await turn
        except BaseException:
            if turn.cancelled() or not turn.done():
                self._abandon(turn)
            elif turn.exception() is None:  # the cancellation came just after the place
                self.leave()
            raise

    def leave(self) -> None:
        """Free a place."""
        self.free += 1
        if self._queue:
            self.admit()

    def admit(self) -> None:
        """Hand the free places to the queued callers."""
        while self.free > 0 and self._queue:
            if _is_awaited(turn := heapq.heappop(self._queue)[-1]):
                self.free -= 1
                hand_overs[0] += 1
                turn.set_result(None)

    def fail(self, queued_before: float, build_error: Callable[[], Exception]) -> None:
        """Raise an error in each caller that has been in the queue since before `queued_before`."""
        for _, _, queued_at, turn in self._queue:
            if queued_at < queued_before and _is_awaited(turn):
                turn.set_exception(build_error())
        self._drop_finished()

    def _abandon(self, turn: asyncio.Future[None]) -> None:
        if _is_awaited(turn):
            turn.cancel()
        self._abandoned += 1
        if 2 * self._abandoned > len(self._queue):
            self._drop_finished()

    def _drop_finished(self) -> None:
        self._queue = [each for each in self._queue if not each[-1].done()]
        heapq.heapify(self._queue)
        self._abandoned = 0


def _is_awaited(turn: asyncio.Future[None]) -> bool:
    """Return whether a caller can still be woken. The tasks of a closed loop give up their places when they are collected."""
    return not turn.done() and not turn.get_loop().is_closed()
