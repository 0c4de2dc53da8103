"""Work that takes milliseconds, divided among the turns of the event loop, because a blocked node misses heartbeats.

Rule: pieces of such work (a part of a listing, a large frame, a block of the history) run one after the other, in the order of
the requests, and only so much in one turn. A request for another piece goes to the end of the queue. The caller decides how long
a piece is; this module only measures it.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final

SECONDS_PER_TURN: Final = 0.004
"""Of such work. One piece may go beyond it, and takes its time from no other turn."""


class Turns:
    """`await next()`, do a piece without awaiting, and say with `spend` how long it took."""

    def __init__(self) -> None:
        self._left = SECONDS_PER_TURN
        self._waiting: deque[asyncio.Future[None]] = deque()
        self._is_renewed_soon = False

    async def next(self) -> None:
        """Returns when a piece may be done now."""
        if self._left > 0 and not self._waiting:
            return
        woken = asyncio.get_running_loop().create_future()
        self._waiting.append(woken)
        self._renew_soon()
        try:
            await woken
        except asyncio.CancelledError:
            if woken.done() and not woken.cancelled():
                self._wake_one()  # its turn came when its caller went
            raise

    def spend(self, seconds: float) -> None:
        self._left -= seconds
        self._renew_soon()

    def _renew_soon(self) -> None:
        if not self._is_renewed_soon:
            self._is_renewed_soon = True
            asyncio.get_running_loop().call_soon(self._renew)

    def _renew(self) -> None:
        """A new turn of the loop."""
        self._is_renewed_soon = False
        self._left = SECONDS_PER_TURN
        self._wake_one()

    def _wake_one(self) -> None:
        while self._waiting:
            woken = self._waiting.popleft()
            if not woken.done():
                woken.set_result(None)
                break
        if self._waiting:
            self._renew_soon()
