"""The watches of this node, and how they learn of new events.

Rule: a watch stores only a revision, and reads events from the event log. So a slow one costs no memory, and misses a record only
if the event log has dropped it; then it gets an error that says so. Nothing polls: the node reports each applied entry. A watch
shows the applied state of this node; the order is that of the log, and the same on every node.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from typing import TYPE_CHECKING, Final

from holdfast.protocol.problems import Problem
from holdfast.wire import Code

if TYPE_CHECKING:
    from holdfast.table.event_log import Record
    from holdfast_coordinator.node.types import NodePort

GATHER_SECONDS: Final = 0.005
"""From a record to the waking of the first who wait: what happens meanwhile goes out together."""

SECONDS_PER_WATCHER: Final = 0.0008
"""Until the next are woken, for each that was. To serve one costs some 80 microseconds (most of them the kernel's, to send), so
that watchers take a tenth of the node's time, however many there are: a thousand see what happens within a second."""

RECORDS_PER_STEP_MAX: Final = 256
"""Read for one watcher in one step of the loop: about two milliseconds."""

WOKEN_TOGETHER: Final = 20
"""In one turn of the loop, which has others to serve: two milliseconds."""


class Watchers:
    """The watchers of one node; `count` is how many there are."""

    def __init__(self, node: NodePort) -> None:
        self._node = node
        self._waiting: OrderedDict[asyncio.Future[None], None] = OrderedDict()
        self._last = node.machine.event_log.last_revision
        self._told = 0
        self._busy = False
        self._unsubscribe = node.on_applied(self._applied)
        self._turn = asyncio.Semaphore(1)
        self.count = 0
        self.stopping = False

    def enter(self, count_max: int) -> None:
        """One more. Raises `Problem` if there are as many as there may be."""
        if self.count >= count_max:
            detail = "as many watchers as this node takes are here; try another node"
            raise Problem(Code.LIMIT_REACHED, detail, limit="watchers_max")
        self.count += 1

    def leave(self) -> None:
        self.count -= 1

    async def grown(self, after: int) -> None:
        """Returns when the event log has a record after this revision, or the node is stopping."""
        while not self.stopping and (await self._node.whole()).event_log.last_revision <= after:
            woken = asyncio.get_running_loop().create_future()
            self._waiting[woken] = None
            try:
                await woken
            finally:
                self._waiting.pop(woken, None)

    async def read(self, after: int) -> list[Record]:
        """Some of the records after this revision; none if there are none yet. Raises `NoLongerKept`.

        Time 0: a node dies, and its thousand watchers come here. Each has to be read a block that has been packed, which takes two
        milliseconds; all of them in one turn of the loop would take longer than an election. So there is one such read a turn.
        """
        event_log = (await self._node.whole()).event_log
        if after + 1 >= event_log.open_first:
            return event_log.read(after, RECORDS_PER_STEP_MAX)
        async with self._turn:
            # The node may have loaded a snapshot meanwhile, so the event log is read again.
            event_log = (await self._node.whole()).event_log
            records = event_log.read(after, RECORDS_PER_STEP_MAX)
            await asyncio.sleep(0)
        return records

    def stop(self) -> None:
        """The node stops: everybody is woken, once and for all."""
        self.stopping = True
        self._unsubscribe()
        self._wake(len(self._waiting))

    def _applied(self) -> None:
        """Called after every entry: it has to be cheap."""
        if self.count:
            self._last = self._node.machine.event_log.last_revision
            self._tell_soon()

    def _tell_soon(self) -> None:
        if self.count and not self._busy and self._last != self._told:
            self._busy = True
            asyncio.get_running_loop().call_later(GATHER_SECONDS, self._tell)

    def _tell(self) -> None:
        self._told = self._last
        self._tell_some(len(self._waiting))

    def _tell_some(self, count: int) -> None:
        """The first `count` of those who wait, a few at a time: who waits again meanwhile is behind them."""
        woken = self._wake(min(count, WOKEN_TOGETHER))
        pause_seconds = woken * SECONDS_PER_WATCHER
        asyncio.get_running_loop().call_later(pause_seconds, self._told_some, count - woken)

    def _told_some(self, rest: int) -> None:
        if rest > 0 and self._waiting:
            self._tell_some(rest)
        else:
            self._busy = False
            self._tell_soon()  # what has happened since

    def _wake(self, count: int) -> int:
        count = min(count, len(self._waiting))
        for _ in range(count):
            woken, _ = self._waiting.popitem(last=False)
            if not woken.done():  # its caller was cancelled in this very turn of the loop
                woken.set_result(None)
        return count
