"""The kernel's use of the journal: when and where it is written, and which messages wait for which write.

A message waits until every change that the journal had when the message was queued is durable:

    time 0  entry 7 arrives; write A starts, and the acknowledgement of 7 waits for it
    time 1  entry 8 arrives; its acknowledgement stays in the outbox, because A lacks 8
    time 2  A ends; 7 is acknowledged, write B starts, and the acknowledgement of 8 waits for B

A leader's messages wait only for its term, because none of them says what is on its own disk. A leader that crashes may lose
entries that it has sent, but it never leads that term again, so no two entries get the same index and term.

Raft's proof needs only that a node never forgets what another node, or the commit rule, has relied on. Further rules ensure that:

* The leader's own copy counts only up to its durable index (`Raft._is_durable_on_quorum`). Followers alone can be the quorum.
* A write counts only for entries that the log still has, and for a vote that has not changed since the write began.
* A failed write stops the node, and no message that waited for it is sent.

A node may thus apply a committed entry that its own disk lacks. It receives that entry again after a crash.

These writes run beside the event loop, with two exceptions. A very fast disk is written in place, because the hand-over to a thread
would cost more than the wait. And the loop waits for a write that is hung or far behind: that bounds what piles up in memory,
silences a leader, and makes the watchdog report the disk and turn clients away.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_coordinator.raft.core.messages import Message
    from holdfast_coordinator.raft.core.replica import Replica
    from holdfast_coordinator.raft.core.sync_history import SyncHistory
    from holdfast_coordinator.raft.core.timeouts import AdaptiveTimeouts
    from holdfast_coordinator.raft.storage.writer import JournalWrite

SHORT_WRITE_SECONDS: Final = 0.001
"""The duration below which a write in place is cheaper than one on a thread."""

LONG_WRITES_IN_PLACE_MAX: Final = 4
"""The number of longer writes in a row after which writes move to the thread. A busy machine makes single ones look long."""

UNWRITTEN_BYTES_MAX: Final = 16 << 20
"""The size of the entries waiting for the next write at which the node stops receiving more."""


class WritePipeline:
    """The component that starts and finishes the journal's writes, and releases the messages that have waited for them.

    `on_written` is called with each finished write, and the seconds for which it has blocked the event loop.
    """

    def __init__(
        self,
        replica: Replica,
        syncs: SyncHistory,
        timeouts: AdaptiveTimeouts,
        on_written: Callable[[JournalWrite, float], None],
    ) -> None:
        self._replica = replica
        self._journal = replica.journal
        self._syncs = syncs
        self._timeouts = timeouts
        self._on_written = on_written
        self._long_writes = 0
        self.waiting: list[tuple[str, Message]] = []
        """The messages that wait only for the write in flight. Those in the replica's outbox may need a later one."""

    @property
    def hung_at(self) -> float:
        """The time from which the sync in progress counts as hung: after the longest election timeout. Infinite without a write."""
        if (write := self._journal.write_in_flight) is None:
            return float("inf")
        longest = self._replica.config.election_s[1]
        return write.sync_started_at + longest * self._timeouts.election_factor

    def finish_write(self) -> None:
        """Count the write in flight if it has ended, or wait for it if it is hung or far behind."""
        clock, journal = self._replica.clock, self._journal
        now = clock()
        waits = now >= self.hung_at or journal.unwritten_bytes > UNWRITTEN_BYTES_MAX
        if (write := journal.finish_write(waits=waits)) is not None:
            self._record(write, clock() - now if waits else 0.0)

    def start_write(self) -> None:
        """Start writing the journal's changes unless a write is in flight. Call `take_sendable_messages` first."""
        journal = self._journal
        if not journal.is_changed or journal.write_in_flight is not None:
            return
        is_fast = self._long_writes < LONG_WRITES_IN_PLACE_MAX and not self._syncs.has_slow_syncs
        # Six syncs in place, on a disk that has just become slow, would silence a leader for longer than an election timeout.
        journal.start_write(in_place=is_fast and not journal.may_need_several_syncs)
        if (write := journal.finish_write()) is not None:
            self._record(write, write.seconds)

    def take_sendable_messages(self) -> list[tuple[str, Message]]:
        """Remove and return the messages that need not wait any longer, in the order in which they were queued."""
        replica, journal = self._replica, self._journal
        is_leading = replica.raft.is_leader and journal.is_vote_durable
        is_ready = journal.write_in_flight is None or is_leading
        sendable = []
        if is_ready:
            if journal.is_failed_or_closed:
                return []
            sendable, self.waiting = self.waiting, []
        if replica.outbox and (is_leading or not journal.is_changed):
            (sendable if is_ready else self.waiting).extend(replica.outbox)
            replica.outbox = []
        return sendable

    def discard_messages(self, peer: str) -> None:
        """Drop the unsent messages for a peer whose connection has closed."""
        self.waiting = [item for item in self.waiting if item[0] != peer]
        self._replica.outbox = [item for item in self._replica.outbox if item[0] != peer]

    def _record(self, write: JournalWrite, blocked_seconds: float) -> None:
        self._long_writes = 0 if write.seconds < SHORT_WRITE_SECONDS else self._long_writes + 1
        self._on_written(write, blocked_seconds)
