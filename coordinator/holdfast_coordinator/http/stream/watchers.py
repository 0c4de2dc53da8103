"""The registry of a node's event watchers, which wakes them when the event log grows.

A watcher stores only a revision and reads from the event log, so a slow watcher costs no memory, and gets an error if
the log drops unread records. The node reports each applied entry. Watchers see this node's applied state in log
order, which is the same on every node.

A node that does not follow the log ends its watches and accepts none. Time 0: the node is cut off from its peers, but not
from its clients. Time 1: the others commit a release. Time 2: a heartbeat would tell the watcher that nothing has happened.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from typing import TYPE_CHECKING, Final

from holdfast.protocol.problems import Problem
from holdfast.wire import Code
from holdfast_coordinator.node import batcher

if TYPE_CHECKING:
    from holdfast.table.event_log import EventRecord
    from holdfast_coordinator.node.types import NodePort

EVENT_BATCH_DELAY_SECONDS: Final = 0.005
"""Delay between a new event and waking the watchers, so that nearby events are sent together."""

WAKE_PAUSE_SECONDS_PER_WATCHER: Final = 0.0008
"""Pause per woken watcher before the next batch of watchers is woken.

Serving a watcher takes about 80 microseconds, so watchers use at most a tenth of the node's time, and 1,000 of them see
an event within a second.
"""

RECORDS_PER_READ_MAX: Final = 256
"""Maximum event records read for one watcher at a time, which takes about 2 ms."""

WAKE_BATCH_SIZE: Final = 20
"""Watchers woken per event loop iteration, which takes about 2 ms."""

ENDED_PER_CHECK_MAX: Final = 1_000
"""Watchers woken at once by a node that does not follow the log. Ending more would keep it from voting or catching up."""


class WatcherRegistry:
    """A registry that counts a node's event watchers and wakes them in paced batches."""

    def __init__(self, node: NodePort) -> None:
        self._node = node
        self._waiting: OrderedDict[asyncio.Future[None], None] = OrderedDict()
        self._last_revision = node.machine.event_log.last_revision
        self._notified_revision = 0
        self._is_waking = False
        self._unsubscribe = node.on_applied(self._on_entry_applied)
        self._unpack_lock = asyncio.Semaphore(1)
        self._log_check: asyncio.TimerHandle | None = None
        self.count = 0
        self.stopping = False

    def register(self, count_max: int) -> None:
        """Register an event watcher, raising `Problem` if the node does not follow the log or has `count_max` watchers."""
        self._require_current_log()
        if self.count >= count_max:
            detail = f"this node has its maximum of {count_max} event watchers; try another node"
            raise Problem(Code.LIMIT_REACHED, detail, limit="watchers_max")
        self.count += 1
        if self._log_check is None:
            self._check_log_periodically()

    def unregister(self) -> None:
        """Release the slot of an event watcher that has ended."""
        self.count -= 1
        if not self.count and self._log_check is not None:
            self._log_check.cancel()
            self._log_check = None

    async def wait_for_events(self, after: int) -> None:
        """Wait until the event log has a record newer than revision `after`, or the watch must end."""
        while (
            not self.stopping
            and self._node.follows_log
            and (await self._node.readable_table()).event_log.last_revision <= after
        ):
            woken = asyncio.get_running_loop().create_future()
            self._waiting[woken] = None
            try:
                await woken
            finally:
                self._waiting.pop(woken, None)

    async def read_events_after(self, after: int) -> list[EventRecord]:
        """Return the next batch of event records after revision `after`, which may be empty.

        Only one packed block is read per event loop iteration. Time 0: another node dies and its 1,000 watchers move
        here. Time 1: each needs a block unpacked, at 2 ms apiece. In a single iteration that would outlast the election
        timeout.

        Raises:
            NoLongerKept: The event log has dropped the requested records.
            Problem: The node does not follow the log.
        """
        self._require_current_log()
        event_log = (await self._node.readable_table()).event_log
        if after + 1 >= event_log.open_first:
            return event_log.read(after, RECORDS_PER_READ_MAX)
        async with self._unpack_lock:
            # The node may have loaded a snapshot meanwhile, so the event log is read again.
            event_log = (await self._node.readable_table()).event_log
            records = event_log.read(after, RECORDS_PER_READ_MAX)
            await asyncio.sleep(0)
        return records

    def stop(self) -> None:
        """Wake all watchers for the last time because the node is shutting down."""
        self.stopping = True
        self._unsubscribe()
        self._wake_watchers(len(self._waiting))

    def _require_current_log(self) -> None:
        if not self._node.follows_log:
            detail = "this node does not follow the cluster's log, so it would miss events; watch on another node"
            # Behind a TCP proxy, only a new connection reaches another node.
            raise Problem(Code.NO_LEADER, detail, headers={"Connection": "close"})

    def _check_log_periodically(self) -> None:
        """Wake the watchers if the node no longer follows the log, which no applied entry would report."""
        if not self._node.follows_log:
            self._wake_watchers(ENDED_PER_CHECK_MAX)
        self._log_check = asyncio.get_running_loop().call_later(
            batcher.TICK_INTERVAL_MS / 1000, self._check_log_periodically
        )

    def _on_entry_applied(self) -> None:
        """Schedule a wake-up of the watchers if the event log grew; runs after every log entry, so must be cheap."""
        if self.count:
            self._last_revision = self._node.machine.event_log.last_revision
            self._schedule_wakeup()

    def _schedule_wakeup(self) -> None:
        if self.count and not self._is_waking and self._last_revision != self._notified_revision:
            self._is_waking = True
            asyncio.get_running_loop().call_later(
                EVENT_BATCH_DELAY_SECONDS, self._start_wakeup_round
            )

    def _start_wakeup_round(self) -> None:
        self._notified_revision = self._last_revision
        self._wake_batch(len(self._waiting))

    def _wake_batch(self, count: int) -> None:
        """Wake one batch of the first `count` waiting watchers, and schedule the next batch."""
        woken = self._wake_watchers(min(count, WAKE_BATCH_SIZE))
        pause_seconds = woken * WAKE_PAUSE_SECONDS_PER_WATCHER
        asyncio.get_running_loop().call_later(pause_seconds, self._continue_wakeups, count - woken)

    def _continue_wakeups(self, rest: int) -> None:
        if rest > 0 and self._waiting:
            self._wake_batch(rest)
        else:
            self._is_waking = False
            self._schedule_wakeup()  # what has happened since

    def _wake_watchers(self, count: int) -> int:
        count = min(count, len(self._waiting))
        for _ in range(count):
            woken, _ = self._waiting.popitem(last=False)
            if not woken.done():  # the watcher may have just been cancelled
                woken.set_result(None)
        return count
