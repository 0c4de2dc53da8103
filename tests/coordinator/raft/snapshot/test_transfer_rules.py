"""Chunk-by-chunk tests of a snapshot transfer: offers, the sending window, and reassembly by the receiver."""

from __future__ import annotations

import itertools
import logging
from pathlib import Path

import pytest
from snapshot_lives import PATH, MemoryDisk

from holdfast_coordinator.raft.core.messages import SnapshotOffer, SnapshotResponse
from holdfast_coordinator.raft.snapshot import snapshot_transfer
from holdfast_coordinator.raft.snapshot.snapshot_transfer import (
    STALL_SECONDS_MAX,
    WINDOW_CHUNKS,
    SnapshotReceiver,
    SnapshotSender,
)
from holdfast_coordinator.raft.snapshot.snapshots import (
    SYNC_BYTES,
    SnapshotFileError,
    SnapshotInfo,
    SnapshotStore,
    compute_snapshot_info,
    write_snapshot,
)
from holdfast_coordinator.raft.snapshot.transfer_log import PROGRESS_SECONDS
from holdfast_coordinator.raft.storage.disk import OsDirectory

CHUNK = 10
PAYLOAD = bytes(range(75))
WINDOW = WINDOW_CHUNKS * CHUNK
EVERY = 0.5


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_transfer, "SNAPSHOT_CHUNK_BYTES", CHUNK)


def logged(caplog, event):
    return [record for record in caplog.records if record.message == event]


class Leader:
    """A leader's `SnapshotSender` that holds a snapshot of entry 12 and sends it to n2."""

    def __init__(self) -> None:
        self.files = MemoryDisk().open_directory(PATH)
        self.store = SnapshotStore(self.files, cluster="c", life=1)
        self.sender = SnapshotSender(self.store, EVERY)
        self.stamps = itertools.count(1)
        self.now = 100.0
        self.receive_chunk(12)

    def receive_chunk(self, index: int, payload: bytes = PAYLOAD) -> SnapshotInfo:
        name = self.store.new_temporary_name(index)
        info = write_snapshot(self.files, name, cluster="c", index=index, term=3, payload=payload)
        self.store.commit_temporary(name, info)
        return info

    def offer(self, index_min: int = 0, after: float = 0.0) -> SnapshotOffer | None:
        self.now += after
        return self.sender.next_offer(
            "n2", term=4, index_min=index_min, now=self.now, new_stamp=lambda: next(self.stamps)
        )

    def refuse_and_scrub(self, index: int) -> None:
        """Let the peer refuse a snapshot, which the leader's scrub then finds intact."""
        self.sender.on_refusal("n2", index, self.now)
        self.store.verified_suspicions = self.store.suspicions

    def sends(self, received: int, *, stamp: int = 99, index: int = 12) -> list[int]:
        """Deliver a response that reports `received` bytes, and return the offsets of the chunks sent next."""
        answer = SnapshotResponse(4, stamp, index, received, False)
        chunks = self.sender.next_chunks("n2", answer, term=4, new_stamp=lambda: next(self.stamps))
        for chunk in chunks:
            assert (chunk.term, chunk.index) == (4, 12)
            assert chunk.data == PAYLOAD[chunk.offset : chunk.offset + CHUNK]
        return [chunk.offset for chunk in chunks]


class TestTheLeader:
    def test_leader_rate_limits_snapshot_offers(self) -> None:
        leader = Leader()
        info = compute_snapshot_info(12, 3, PAYLOAD)
        assert leader.offer() == SnapshotOffer(4, 1, 12, 3, len(PAYLOAD), info.digest)
        assert leader.offer(after=EVERY / 2) is None
        again = leader.offer(after=EVERY / 2)
        assert again is not None
        assert again.stamp == 2

    def test_leader_switches_to_a_newer_snapshot_only_if_the_peer_needs_a_later_one(self) -> None:
        leader = Leader()
        leader.offer()
        leader.receive_chunk(20)
        first = leader.offer(index_min=12, after=EVERY)
        newer = leader.offer(index_min=13)
        assert (first.index, newer.index) == (12, 20)

    def test_leader_keeps_a_replaced_snapshot_only_while_the_peer_makes_progress(self, caplog):
        leader = Leader()
        leader.offer()
        leader.sender.cancel_stalled_transfers(leader.now + 10 * STALL_SECONDS_MAX)
        leader.receive_chunk(20)
        for received, index in ((10, 12), (20, 12), (30, 12), (30, 12), (30, 20)):
            leader.now += STALL_SECONDS_MAX * 0.6
            leader.sender.cancel_stalled_transfers(leader.now)
            assert leader.offer().index == index
            leader.sends(received)
        (line,) = logged(caplog, "snapshot_transfer_interrupted")
        assert (line.peer, line.index, line.done_bytes) == ("n2", 12, 30)
        assert "no progress" in line.reason

    def test_leader_logs_the_start_the_progress_and_the_end_of_a_transfer(self, caplog):
        caplog.set_level(logging.INFO)
        leader = Leader()
        for received in range(0, 80, 10):
            leader.offer(after=PROGRESS_SECONDS / 3 + 0.1)
            leader.sends(received)
        leader.sender.finish_if_caught_up("n2", 12)
        started, *progress, finished = caplog.records
        assert (started.message, started.bytes) == ("snapshot_transfer_started", len(PAYLOAD))
        assert "snapshots.after_entries" in started.reason
        assert [each.done_bytes for each in progress] == [30, 60]
        assert (finished.message, finished.copied_bytes) == ("snapshot_transfer_finished", 75)

    def test_leader_without_snapshot_sends_no_offer(self) -> None:
        empty = SnapshotStore(MemoryDisk().open_directory(PATH), cluster="c", life=1)
        sender = SnapshotSender(empty, EVERY)
        assert sender.next_offer("n2", term=4, index_min=0, now=1.0, new_stamp=lambda: 1) is None
        assert sender.transfers == {}

    def test_leader_sends_chunks_in_sliding_window(self) -> None:
        leader = Leader()
        leader.offer()
        assert leader.sends(0, stamp=1) == [0, 10, 20, 30]
        assert leader.sends(0) == []
        assert leader.sends(10) == [40]
        assert leader.sends(40) == [50, 60, 70]
        assert leader.sends(len(PAYLOAD)) == []
        assert leader.sends(0, index=11) == []

    def test_leader_resumes_transfer_at_peers_offset(self) -> None:
        leader = Leader()
        leader.offer()
        assert leader.sends(30, stamp=1) == [30, 40, 50, 60]

    def test_leader_resends_chunks_lost_by_peer(self) -> None:
        """A leader must resend parts of a snapshot only when it is certain that the follower has not received them.

        The leader periodically asks how much has arrived. Only the answer to a question that it asked after sending a part can
        prove that the part was lost.
        """
        leader = Leader()
        leader.offer()
        leader.sends(0, stamp=1)
        offer = leader.offer(after=EVERY)
        assert offer is not None
        assert leader.sends(10, stamp=1) == [40]
        assert leader.sends(20, stamp=offer.stamp) == [20, 30, 40, 50]

    def test_refused_snapshot_is_logged_and_a_later_one_is_preferred(self, caplog) -> None:
        leader = Leader()
        leader.offer()
        leader.refuse_and_scrub(11)
        assert leader.sends(40, stamp=1), "a refusal of another snapshot is out of date"
        leader.refuse_and_scrub(12)
        (line,) = logged(caplog, "snapshot_transfer_refused")
        assert (line.levelname, line.peer, line.index) == ("ERROR", "n2", 12)
        assert leader.sends(0) == []
        assert leader.offer(after=5) is None
        assert leader.sender.wanted_index == 13
        leader.receive_chunk(13)
        assert leader.offer().index == 13

    def test_refused_snapshot_is_offered_again_if_no_later_one_comes(self) -> None:
        leader = Leader()
        leader.offer()
        leader.refuse_and_scrub(12)
        assert leader.offer(after=6).index == 12

    @pytest.mark.parametrize("wishes", [(14, 20), (20, 14)])
    def test_lowest_wish_for_a_snapshot_is_served_first(self, wishes) -> None:
        leader = Leader()
        for wanted in (14, 20):
            for index in wishes:
                leader.sender.next_offer(f"n{index}", term=4, index_min=index, now=0, new_stamp=int)
            assert leader.sender.wanted_index == wanted
            leader.receive_chunk(wanted)

    def test_pause_doubles_with_each_refusal_up_to_a_limit_and_ends_with_a_success(self) -> None:
        leader = Leader()
        leader.offer()
        for index, pause in enumerate([1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300], 12):
            leader.refuse_and_scrub(index)
            leader.receive_chunk(index + 1)
            assert leader.offer(after=pause - 0.5) is None
            assert leader.offer(after=0.5).index == index + 1
        leader.sender.finish_if_caught_up("n2", 23)
        leader.offer()
        leader.refuse_and_scrub(23)
        leader.receive_chunk(24)
        assert leader.offer(after=1).index == 24

    def test_refused_snapshot_is_verified_before_the_next_offer(self) -> None:
        leader = Leader()
        leader.offer()
        leader.sender.on_refusal("n2", 12, leader.now)
        leader.receive_chunk(13)
        assert leader.store.is_suspect
        assert leader.offer(after=1_000) is None
        leader.store.verified_suspicions = leader.store.suspicions  # as a complete scrub does
        assert leader.offer().index == 13

    def test_transfer_completes_when_peer_acks_past_snapshot(self) -> None:
        leader = Leader()
        assert not leader.sender.finish_if_caught_up("n2", 12)
        leader.offer()
        leader.sends(40, stamp=1)
        assert not leader.sender.finish_if_caught_up("n2", 11)
        assert leader.sender.finish_if_caught_up("n2", 12)
        assert leader.sends(0) == []
        leader.offer(after=EVERY)
        assert not leader.sender.finish_if_caught_up("n2", 13)
        leader.offer(after=EVERY)
        leader.sender.cancel_all_transfers()
        assert leader.sender.transfers == {}


class TestTheFollower:
    def receiver(self) -> SnapshotReceiver:
        return SnapshotReceiver(
            SnapshotStore(MemoryDisk().open_directory(PATH), cluster="c", life=1)
        )

    def test_follower_accepts_only_next_chunk_of_latest_offer(self) -> None:
        receiver, info = self.receiver(), compute_snapshot_info(12, 3, PAYLOAD)
        assert receiver.receive_chunk(12, 0, b"x") is None
        assert receiver.accept_offer(info) == 0
        assert receiver.receive_chunk(12, 0, PAYLOAD[:40]) == 40
        for index, offset in ((12, 0), (12, 50), (13, 40)):
            assert receiver.receive_chunk(index, offset, b"x") is None
        assert receiver.receive_chunk(12, 40, PAYLOAD[40:] + b"x") is None
        assert receiver.accept_offer(info) == 40
        assert receiver.finish_if_complete() is None
        assert receiver.receive_chunk(12, 40, PAYLOAD[40:]) == len(PAYLOAD)
        writer = receiver.finish_if_complete()
        assert writer is not None
        assert receiver.store.read_payload(writer.name, writer.info) == PAYLOAD
        assert receiver.finish_if_complete() is None

    def test_new_offer_discards_partial_snapshot(self) -> None:
        receiver = self.receiver()
        receiver.accept_offer(compute_snapshot_info(12, 3, PAYLOAD))
        receiver.receive_chunk(12, 0, PAYLOAD[:40])
        assert receiver.accept_offer(compute_snapshot_info(13, 3, PAYLOAD)) == 0
        assert len(receiver.store._files.list_files()) == 1
        receiver.discard()
        receiver.discard()
        assert receiver.store._files.list_files() == []

    def test_follower_discards_snapshot_not_matching_offer(self) -> None:
        receiver, info = self.receiver(), compute_snapshot_info(12, 3, PAYLOAD)
        receiver.accept_offer(info)
        receiver.receive_chunk(12, 0, PAYLOAD[::-1])
        with pytest.raises(SnapshotFileError):
            receiver.finish_if_complete()
        assert receiver.store._files.list_files() == []
        assert receiver.accept_offer(info) == 0
        receiver.close()
        receiver.close()


def test_follower_fsyncs_incoming_snapshot_incrementally() -> None:
    """A follower must flush an incoming snapshot to disk piece by piece.

    A single fsync at the end would block its event loop for as long as writing the whole snapshot takes.
    """
    disk = MemoryDisk()
    store = SnapshotStore(disk.open_directory(PATH), cluster="c", life=1)
    piece = bytes(SYNC_BYTES // 2)
    writer = store.create_writer(compute_snapshot_info(12, 3, piece * 5))
    calls: list[str] = []
    disk.before = lambda step: calls.append(step.call)
    for _ in range(5):
        writer.write(piece)
    assert calls == ["write", "write", "sync", "write", "write", "sync", "write"]
    writer.verify_and_close()
    assert calls[-1] == "sync"


@pytest.mark.skipif(not Path("/proc/self/fd").exists(), reason="needs the list of descriptors")
def test_superseded_or_incomplete_transfer_leaks_no_open_file(tmp_path: Path) -> None:
    def count() -> int:
        return len(list(Path("/proc/self/fd").iterdir()))

    before = count()
    store = SnapshotStore(OsDirectory(tmp_path), cluster="c", life=1)
    sender, receiver = SnapshotSender(store, EVERY), SnapshotReceiver(store)
    for index in (12, 20):
        name = store.new_temporary_name(index)
        info = write_snapshot(
            OsDirectory(tmp_path), name, cluster="c", index=index, term=3, payload=PAYLOAD
        )
        store.commit_temporary(name, info)
        assert store.load(index)[1] == PAYLOAD
        assert sender.next_offer("n2", term=4, index_min=index, now=index, new_stamp=lambda: 1)
    sender.cancel_all_transfers()
    receiver.accept_offer(compute_snapshot_info(30, 3, PAYLOAD))
    receiver.receive_chunk(30, 0, PAYLOAD[::-1])
    with pytest.raises(SnapshotFileError):
        receiver.finish_if_complete()
    receiver.accept_offer(compute_snapshot_info(30, 3, PAYLOAD))
    receiver.receive_chunk(30, 0, PAYLOAD)
    assert receiver.finish_if_complete() is not None
    receiver.accept_offer(compute_snapshot_info(31, 3, PAYLOAD))
    receiver.close()
    assert count() == before
