"""Chunked snapshot transfer from the leader to a peer that needs entries no longer in the log.

The messages:

    leader   -> peer     Offer    index, length, digest; repeated like a heartbeat, and counts as one
    peer     -> leader   Response how many bytes have arrived; `refused`: they were wrong, and are deleted
    leader   -> peer     Chunk    the next chunks, a window ahead of the last response
    peer     -> leader   Ack      it is installed and durable, or the log has its last entry already (D10)

* The peer writes a temporary file strictly in order and drops out-of-order chunks. Its response to the next offer says
  where to resume: fewer bytes than were sent before that offer means loss. The partial file survives a broken
  connection (D11 in docs/internals/engine.md).
* The peer skips files that it already has, by reporting more bytes than were sent (received_parts.py). A second transfer therefore
  copies only the difference, so a new node catches up even if the leader trims its log during the first transfer.
* The leader keeps the files of a replaced snapshot open only while the peer makes progress.
* Nothing is replaced until the whole snapshot has arrived with the offered length and SHA-256.
* If the peer rejects the data, the leader verifies its own files and waits for its next snapshot, which rebuilds damaged event
  history. That snapshot may be impossible without the peer in the quorum. So after a while the leader offers the old snapshot
  again, without the damaged history files.
* At most `WINDOW_CHUNKS` chunks are in flight to a peer, and a peer receives one snapshot at a time.

The caller checks terms and passes in only the current leader's messages. install_snapshot.py installs the result.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from holdfast_coordinator.raft.core.messages import (
    SNAPSHOT_CHUNK_BYTES,
    SnapshotChunk,
    SnapshotOffer,
    SnapshotResponse,
)
from holdfast_coordinator.raft.errors import NoRoomError, SnapshotError
from holdfast_coordinator.raft.snapshot import snapshots
from holdfast_coordinator.raft.snapshot.received_parts import ReceivedParts
from holdfast_coordinator.raft.snapshot.transfer_log import TransferLog
from holdfast_coordinator.raft.storage import disk, journal_files

if TYPE_CHECKING:
    from collections.abc import Callable


log = logging.getLogger("holdfast_coordinator.raft.transfer")

REFUSAL_PAUSE_SECONDS_MAX = 300.0
"""The maximum pause after a peer refuses a snapshot as corrupt. The pause starts at one second and doubles with each refusal."""

LATER_SNAPSHOT_SECONDS = 5.0
"""How long the leader waits for a newer snapshot, after the pause that follows a refusal, before it offers the same state again."""

STALL_SECONDS_MAX = 60.0
"""How long the transfer of a superseded snapshot may stall before the leader cancels it and offers the newest snapshot."""

WINDOW_CHUNKS = 4
"""The maximum number of unacknowledged snapshot chunks per peer.

1 MiB in flight fills a fast link and is small compared with the send buffer.
"""

NEEDS_STORE = "the follower has no usable store"
NEEDS_TRIMMED_ENTRIES = "the follower needs entries that the leader's journal no longer has (see snapshots.after_entries)"


@dataclass(slots=True)
class _PeerTransfer:
    """The progress of a snapshot transfer to one peer.

    `offer_stamp` identifies the last offer, and `offer_sent` is the number of bytes sent before it.
    """

    reader: snapshots.SnapshotReader
    log: TransferLog
    advanced_at: float
    received_max: int = 0
    copied_bytes: int = 0
    sent: int = 0
    offer_stamp: int = -1
    offer_sent: int = 0
    offered_at: float = float("-inf")


@dataclass(frozen=True, slots=True)
class _Refusal:
    """The last snapshot that a peer has refused, and the pause before the next offer."""

    index: int
    pause_seconds: float
    retry_at: float


@dataclass(slots=True)
class SnapshotSender:
    """The leader's snapshot transfers to all peers; call `cancel_all_transfers` when leadership ends."""

    store: snapshots.SnapshotStore
    offer_every_s: float
    transfers: dict[str, _PeerTransfer] = field(default_factory=dict)
    wanted_index: int = 0
    """The minimum log index of the snapshot that a peer is waiting for, if the newest snapshot is too old for that peer."""
    _refusals: dict[str, _Refusal] = field(default_factory=dict)
    _advanced_at: dict[str, float] = field(default_factory=dict)

    def next_offer(
        self, peer: str, *, term: int, index_min: int, now: float, new_stamp: Callable[[], int]
    ) -> SnapshotOffer | None:
        """Return an offer of a snapshot at `index_min` or later, or None if no such snapshot exists or no offer is due yet."""
        transfer = self.transfers.get(peer)
        if transfer is not None and transfer.reader.info.index < index_min:
            self.cancel(peer, "the peer needs a later snapshot")
            transfer = None
        if transfer is None:
            reason = NEEDS_STORE if index_min else NEEDS_TRIMMED_ENTRIES
            newest = self.store.newest
            if (refusal := self._refusals.get(peer)) is not None:
                if self.store.is_suspect or now < refusal.retry_at:
                    return None
                if now < refusal.retry_at + LATER_SNAPSHOT_SECONDS:
                    index_min = max(index_min, refusal.index + 1)
            if newest is None or newest.index < index_min:
                # The lowest wish comes first: a later snapshot may need the vote of the peer that waits for this one.
                if not (newest.index if newest else 0) < self.wanted_index < index_min:
                    self.wanted_index = index_min
                return None
            try:
                reader = self.store.open_reader(newest, skips_damage=refusal is not None)
            except SnapshotError as error:
                self._pause_offers(peer, newest.index, now, str(error))
                return None
            transfer_log = TransferLog("out", peer, reader.info, now, reason)
            transfer = self.transfers[peer] = _PeerTransfer(reader, transfer_log, now)
        if now < transfer.offered_at + self.offer_every_s:
            return None
        transfer.offered_at = now
        transfer.offer_stamp, transfer.offer_sent = new_stamp(), transfer.sent
        info = transfer.reader.info
        return SnapshotOffer(
            term, transfer.offer_stamp, info.index, info.term, info.length, info.digest
        )

    def next_chunks(
        self, peer: str, response: SnapshotResponse, *, term: int, new_stamp: Callable[[], int]
    ) -> list[SnapshotChunk]:
        """Process a peer's transfer progress and return the snapshot chunks to send next."""
        transfer = self.transfers.get(peer)
        if transfer is None or transfer.reader.info.index != response.index:
            return []
        info = transfer.reader.info
        # Offers are as frequent as heartbeats, so the last one's time serves as the clock.
        transfer.log.record_progress(response.received, transfer.offered_at)
        if response.received > transfer.received_max:
            transfer.received_max, transfer.advanced_at = response.received, transfer.offered_at
            self._advanced_at[peer] = transfer.offered_at
        if response.stamp == transfer.offer_stamp and response.received < transfer.offer_sent:
            transfer.sent = min(transfer.sent, response.received)
        # The peer may be ahead, having kept data from an earlier transfer.
        transfer.sent = max(transfer.sent, min(response.received, info.length))
        chunks = []
        end = min(info.length, response.received + WINDOW_CHUNKS * SNAPSHOT_CHUNK_BYTES)
        while transfer.sent < end:
            try:
                data = transfer.reader.read(transfer.sent, SNAPSHOT_CHUNK_BYTES)
            except OSError, SnapshotError:
                data = b""  # the verification names the file and the error
            if not data:
                self.on_refusal(peer, info.index, transfer.offered_at, "a file cannot be read")
                return []
            chunks.append(SnapshotChunk(term, new_stamp(), info.index, transfer.sent, data))
            transfer.sent += len(data)
            transfer.copied_bytes += len(data)
        return chunks

    def on_refusal(
        self, peer: str, index: int, now: float, reason: str = "the peer found a wrong checksum"
    ) -> None:
        """End a transfer that `peer` found corrupt, and have this node's snapshot files verified before the next transfer."""
        transfer = self.transfers.get(peer)
        if transfer is None or transfer.reader.info.index != index:
            return
        self.transfers.pop(peer).reader.close()
        self._pause_offers(peer, index, now, reason)

    def _pause_offers(self, peer: str, index: int, now: float, reason: str) -> None:
        store, last = self.store, self._refusals.get(peer)
        pause = 1.0 if last is None else min(2 * last.pause_seconds, REFUSAL_PAUSE_SECONDS_MAX)
        self._refusals[peer] = _Refusal(index, pause, now + pause)
        fields = {"peer": peer, "index": index, "reason": reason, "pause_seconds": pause}
        log.error("snapshot_transfer_refused", extra=fields)
        store.suspect()

    def finish_if_caught_up(self, peer: str, index: int) -> bool:
        """End a peer's snapshot transfer if its acknowledged log index has reached the snapshot.

        Return True if a transfer ended and the snapshot had been sent completely.
        """
        transfer = self.transfers.get(peer)
        if transfer is None or index < transfer.reader.info.index:
            return False
        self._refusals.pop(peer, None)
        if transfer.sent < transfer.reader.info.length:
            self.cancel(peer, "the peer no longer needs it")
            return False
        self.transfers.pop(peer).reader.close()
        self._advanced_at[peer] = transfer.offered_at
        transfer.log.record_end(transfer.offered_at, transfer.copied_bytes)
        return True

    def is_joining(self, peer: str, now: float) -> bool:
        """Return whether a snapshot transfer to `peer` recently made progress or finished, even if `peer` is now disconnected."""
        return now < self._advanced_at.get(peer, float("-inf")) + STALL_SECONDS_MAX

    def cancel_stalled_transfers(self, now: float) -> None:
        """Cancel stalled transfers of outdated snapshots. Such a transfer keeps deleted files open, which wastes disk space."""
        newest = self.store.newest
        for peer, transfer in list(self.transfers.items()):
            is_replaced = newest is None or transfer.reader.info.index != newest.index
            if is_replaced and now >= transfer.advanced_at + STALL_SECONDS_MAX:
                self.cancel(peer, "the peer makes no progress; its log may say why")

    def cancel(self, peer: str, reason: str = "the connection was lost") -> None:
        """Cancel the snapshot transfer to `peer`, if any."""
        transfer = self.transfers.pop(peer, None)
        if transfer is not None:
            transfer.reader.close()
            transfer.log.record_interruption(reason)

    def cancel_all_transfers(self) -> None:
        """Cancel all snapshot transfers."""
        for peer in list(self.transfers):
            self.cancel(peer, "this node no longer leads")
        self.wanted_index = 0
        self._advanced_at.clear()


@dataclass(slots=True)
class SnapshotReceiver:
    """The follower's side of a snapshot transfer, which collects chunks in a temporary file.

    Its methods raise `NoRoomError` if the disk is too full, and `SnapshotError` after any other disk error.
    """

    store: snapshots.SnapshotStore
    parts: ReceivedParts = field(init=False)
    copied_bytes: int = 0
    """The number of bytes of the last offered snapshot that were downloaded from the leader rather than reused."""
    _writer: snapshots.SnapshotWriter | None = None

    def __post_init__(self) -> None:
        self.parts = ReceivedParts(self.store)

    @property
    def remaining_bytes(self) -> int:
        """The number of bytes of the incoming snapshot that this node still lacks."""
        return 0 if self._writer is None else self._writer.info.length - self._writer.received

    def accept_offer(self, info: snapshots.SnapshotInfo) -> int:
        """Start or resume receiving a snapshot, and return the number of bytes already received.

        If another snapshot was partly received, it is discarded, but its RocksDB files are kept for reuse.
        """
        writer = self._writer
        if writer is None or writer.info != info:
            self.discard()
            self.copied_bytes = 0
            writer = self._wrap_disk_errors(lambda: self.store.create_writer(info, self.parts))
            self._writer = writer
        return writer.received

    def receive_chunk(self, index: int, offset: int, data: bytes) -> int | None:
        """Store a snapshot chunk and return the total bytes received, or None if the chunk is not the next one."""
        writer = self._writer
        if writer is None or writer.info.index != index or writer.received != offset:
            return None
        if offset + len(data) > writer.info.length:
            return None
        if self._wrap_disk_errors(self.store.free_bytes) < journal_files.RESERVE_BYTES + len(data):
            raise NoRoomError("the disk has room only for the journal")
        self._wrap_disk_errors(lambda: writer.write(data))
        self.copied_bytes += len(data)
        return writer.received

    def has_skipped(self, index: int, offset: int) -> bool:
        """Return whether the chunk at `offset` is unneeded, because this node skipped ahead over files that it already has."""
        writer = self._writer
        if writer is None or writer.info.index != index:
            return False
        return offset < writer.received > self.copied_bytes

    def check_reused_files(self) -> list[str]:
        """Hash the next chunk of the reused local files. At the end, return any corrupt paths, which invalidate the snapshot."""
        self._wrap_disk_errors(self.parts.check_next_piece)
        return [] if self.parts.is_checking else self.parts.wrong_paths

    def finish_if_complete(self) -> snapshots.SnapshotWriter | None:
        """Verify, sync and return the received snapshot, or return None if it is incomplete or has unverified files.

        Raises:
            SnapshotFileError: The data does not match the offer, and was discarded.
        """
        writer = self._writer
        if (
            writer is None
            or not writer.is_complete
            or self.parts.is_checking
            or self.parts.wrong_paths
        ):
            return None
        try:
            self._wrap_disk_errors(writer.verify_and_close)
        except snapshots.SnapshotFileError:
            self.discard()
            raise
        self._writer = None
        return writer

    def discard(self) -> None:
        """Delete the partly received snapshot, but keep its RocksDB files so that the next transfer can reuse them."""
        self.parts.end_transfer()
        writer, self._writer = self._writer, None
        if writer is not None:
            self._wrap_disk_errors(writer.discard)

    def discard_everything(self) -> None:
        """Delete the partly received snapshot and all files that were kept for reuse."""
        self.discard()
        self._wrap_disk_errors(self.parts.clear)

    def close(self) -> None:
        """Close the partly received snapshot, leaving its file for the next startup to remove."""
        self.parts.end_transfer()
        if self._writer is not None:
            self._writer.close()
            self._writer = None

    @staticmethod
    def _wrap_disk_errors[T](step: Callable[[], T]) -> T:
        try:
            return step()
        except OSError as error:
            problem = f"the leader's snapshot cannot be written: {error}"
            if error.errno in disk.ERRNOS_OF_FULL_DISK:
                raise NoRoomError(problem) from error
            raise SnapshotError(f"{problem}. Repair the disk, then start the node again") from error
