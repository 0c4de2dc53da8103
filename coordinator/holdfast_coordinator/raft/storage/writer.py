"""One write of the journal, and the thread that runs it so that the event loop need not wait for the disk."""

from __future__ import annotations

import asyncio
import queue
import threading
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable


class JournalWrite:
    """One atomic write of a journal, with all its syncs. `run` may be called on any thread; read its results after `has_ended`."""

    __slots__ = (
        *("_clock", "_store", "error", "has_ended"),
        *("has_vote", "last_index", "seconds", "started_at", "sync_seconds", "sync_started_at"),
    )

    def __init__(
        self, store: Callable[[], None], last_index: int, has_vote: bool, clock: Callable[[], float]
    ) -> None:
        self._store = store
        self._clock = clock
        self.last_index = last_index
        """The last entry that this write makes durable and that the log still has."""
        self.has_vote = has_vote
        """Whether the write stores a new term or vote, which takes two more syncs."""
        self.started_at = self.sync_started_at = clock()
        self.seconds = self.sync_seconds = 0.0
        """The duration of the whole write, and that of its longest sync. A write that begins a segment has six."""
        self.error: BaseException | None = None
        self.has_ended = False

    def run(self) -> None:
        """Write and sync, and record the duration and any error."""
        try:
            self._store()
        except BaseException as error:  # noqa: BLE001 - the journal raises it on its own thread
            self.error = error
        self.end_sync()
        self.seconds = self.sync_started_at - self.started_at
        self.has_ended = True

    def end_sync(self) -> None:
        """Record that one sync of this write has ended, and start timing the next."""
        now = self._clock()
        self.sync_seconds = max(self.sync_seconds, now - self.sync_started_at)
        self.sync_started_at = now


class Writer(Protocol):
    """The runner of a journal's writes, one at a time, which wakes the journal's owner after each."""

    def start(self, write: JournalWrite) -> None:
        """Start running `write`, and return at once."""

    def wait(self) -> None:
        """Block until the write that was started last has ended."""


class WriterThread:
    """A `Writer` on a thread, which calls `on_ended` on the running event loop after each write."""

    def __init__(self, on_ended: Callable[[], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self._on_ended = on_ended
        self._writes: queue.SimpleQueue[JournalWrite | None] = queue.SimpleQueue()
        self._busy = threading.Lock()
        """Held from the start of a write to its end, so that the queue never has more than one."""
        self._thread = threading.Thread(target=self._run, name="journal writer", daemon=True)
        self._thread.start()

    def start(self, write: JournalWrite) -> None:
        """Pass `write` to the thread."""
        self._busy.acquire()
        self._writes.put(write)

    def wait(self) -> None:
        """Block until the thread has ended its write."""
        with self._busy:
            pass

    def close(self) -> None:
        """End the thread, and wait for it."""
        self._writes.put(None)
        self._thread.join()

    def _run(self) -> None:
        while (write := self._writes.get()) is not None:
            write.run()
            self._busy.release()
            self._loop.call_soon_threadsafe(self._on_ended)
