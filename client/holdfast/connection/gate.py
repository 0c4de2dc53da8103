"""`Gate`, a counting semaphore whose queue has ranks and starves nobody."""

import asyncio
import heapq
import itertools
import math
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

OLDEST_EVERY: Final = 8
"""One place in so many goes to the oldest caller. The others suffice to finish payments faster than new ones begin."""

_arrivals: Final = itertools.count()
hand_overs: Final = [0]
"""The number of places that queued callers of this process have got. A virtual clock must not advance while it grows."""


class Gate:
    """A semaphore that serves the lowest rank first, but gives every `OLDEST_EVERY`th permit (place) to the oldest caller."""

    def __init__(self, places: int) -> None:
        self.free: int = places
        """The number of free places. A caller may take one by lowering it, even below zero if it cannot wait."""
        self.queued: Final[OrderedDict[asyncio.Future[None], float]] = OrderedDict()
        """The callers in order of arrival, each with the time until which it waits even for a silent store."""
        self._by_rank: list[tuple[float, int, asyncio.Future[None]]] = []
        self._admitted = 0

    async def enter(self, rank: float = 0.0, wait_until: float = math.inf) -> None:
        """Take a place, and wait for one if necessary. If this raises, the caller has no place."""
        if self.free > 0:
            self.free -= 1
            return
        turn = asyncio.get_running_loop().create_future()
        self.queued[turn] = wait_until
        heapq.heappush(self._by_rank, (rank, next(_arrivals), turn))
        try:
            await turn
        except BaseException:
            if turn.done() and not turn.cancelled() and turn.exception() is None:
                self.leave()  # the cancellation came just after the place
            raise
        finally:
            self.queued.pop(turn, None)
            if len(self._by_rank) > 2 * len(self.queued):
                self._by_rank = sorted(each for each in self._by_rank if each[-1] in self.queued)

    def leave(self, places: int = 1) -> None:
        """Free `places`, and hand all free ones to queued callers."""
        self.free += places
        while self.queued and self.free > 0:
            is_by_rank = (self._admitted + 1) % OLDEST_EVERY
            turn = heapq.heappop(self._by_rank)[-1] if is_by_rank else next(iter(self.queued))
            if self.queued.pop(turn, None) is not None and _is_awaited(turn):
                self.free -= 1
                self._admitted += 1
                hand_overs[0] += 1
                turn.set_result(None)

    def fail(self, build_error: Callable[[], Exception], ended_by: float = math.inf) -> None:
        """Raise an error in each queued caller whose wait has ended by the given time."""
        for turn, wait_until in self.queued.items():
            if wait_until <= ended_by and _is_awaited(turn):
                turn.set_exception(build_error())


def _is_awaited(turn: asyncio.Future[None]) -> bool:
    return not turn.done() and not turn.get_loop().is_closed()
