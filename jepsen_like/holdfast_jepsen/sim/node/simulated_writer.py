"""The journal's writer thread, in virtual time.

A write is in flight for as long as its syncs take, and the node keeps running meanwhile. The files change in the middle of that
time. A crash therefore finds either a write that has not reached the disk, or one that is durable and not yet counted.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast_jepsen.sim.world import Crashed, cancel
from holdfast_jepsen.units import SECOND

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_coordinator.raft.storage.writer import JournalWrite
    from holdfast_jepsen.sim.node.server import Server


class SimulatedWriter:
    """A `Writer` whose writes are events of the node's process, and which calls `on_ended` after each."""

    def __init__(self, on_ended: Callable[[], None], *, server: Server) -> None:
        assert server.actor is not None
        self._on_ended = on_ended
        self._server = server
        self._process = server.actor

    def start(self, write: JournalWrite) -> None:
        """Schedule the disk operations of `write`."""
        server = self._server
        self._write, self._started_at = write, self._process.present
        self._ends_at: int | None = None
        """The end of the write, which is known once its disk operations have run."""
        self._schedule(self._started_at + (server.write_ns + server.sync_delay) // 2, self._store)

    def wait(self) -> None:
        """Block the process until the write has ended."""
        cancel(self._event)
        if self._ends_at is None:
            self._server.block_on_disk(self._server.disk_hung_until - self._process.present)
        self._server.block_on_disk((self._ends_at or self._change_files()) - self._process.present)
        self._end()
        self._process.call_soon(self._on_ended)

    def close(self) -> None:
        """Do nothing, because there is no thread to end."""

    def _schedule(self, when: int, step: Callable[[], None]) -> None:
        self._server.record_slow_write(when, when - self._started_at)
        self._event = self._server.world.at(when, step, actor=self._process)

    def _store(self) -> None:
        if self._server.disk_hung_until > self._process.present:
            self._schedule(self._server.disk_hung_until, self._store)
        else:
            self._schedule(self._change_files(), self._end_and_wake)

    def _change_files(self) -> int:
        """Run the write without blocking the process, and return the time at which its last sync ends."""
        server, write = self._server, self._write
        server.writer_syncs = 0
        began = write.sync_started_at
        write.run()
        syncs, server.writer_syncs = server.writer_syncs, None
        if isinstance(write.error, Crashed):
            raise write.error
        write.has_ended = False
        if server.slow_until is not None:
            syncs = min(syncs, 1 + (server.slow_until - self._started_at) // server.sync_delay)
        self._ends_at = self._started_at + server.write_ns + syncs * server.sync_delay
        # The syncs have run at one instant, so the node gets to time only the last one.
        write.sync_started_at = began + max(syncs - 1, 0) * server.sync_delay / SECOND
        return self._ends_at

    def _end(self) -> None:
        self._write.end_sync()
        self._write.seconds = self._server.clock_seconds() - self._write.started_at
        self._write.has_ended = True

    def _end_and_wake(self) -> None:
        self._end()
        self._on_ended()
