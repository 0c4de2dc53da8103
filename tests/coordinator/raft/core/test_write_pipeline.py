"""Tests of the Raft kernel while a journal write is in flight: what proceeds, what waits, and when the loop blocks."""

from __future__ import annotations

import errno
from pathlib import Path
from unittest.mock import Mock

import pytest
from held_writer import HeldWriter
from one_node import JUST, LONGEST, SHORTEST, Node, follower, leader
from raft_schedules import append, kernel, say
from slow_cluster import FAST, SlowCluster

from holdfast_coordinator.raft.core import write_pipeline
from holdfast_coordinator.raft.core.messages import (
    Ack,
    Append,
    Message,
    PreVote,
    TermNotice,
    TimeoutNow,
    Vote,
    VoteRequest,
)
from holdfast_coordinator.raft.errors import JournalError
from holdfast_coordinator.raft.membership.configuration import Member
from holdfast_coordinator.raft.storage.datadir import DataDirectory
from holdfast_coordinator.raft.storage.journal import Journal
from holdfast_jepsen.doubles.memory_disk import MemoryDisk
from holdfast_jepsen.doubles.raft_driver import VirtualClock

Sent = list[tuple[str, Message]]


@pytest.fixture
def writer(monkeypatch: pytest.MonkeyPatch) -> HeldWriter:
    """Return a `HeldWriter`, and make journals pass every write to their writer instead of writing inline."""
    monkeypatch.setattr(write_pipeline, "LONG_WRITES_IN_PLACE_MAX", 0)
    return HeldWriter()


def hold_writes(node: Node, writer: HeldWriter) -> Node:
    node.journal.writer, node.journal.clock = writer, node.clock
    return node


def end_write(node: Node, writer: HeldWriter) -> Sent:
    writer.end()
    return node.after(0)


def propose(node: Node, payload: bytes) -> Sent:
    node.host.queue.append(payload)
    return node.after(0)


def acknowledge(node: Node, *peers: str) -> Sent:
    """Let `peers` acknowledge the whole log, and return what the next round sends."""
    for peer in peers:
        node.kernel.receive(
            peer, Ack(1, node.kernel.last_index + 1, True, False, node.stamps[peer])
        )
    return node.after(0)


def commit_indexes(sent: Sent) -> dict[str, int]:
    return {peer: each.commit_index for peer, each in sent if isinstance(each, Append)}


def ack(index: int, *, term: int = 1, stamp: int = 1) -> Ack:
    return Ack(term, index + 1, True, False, stamp)


class TestLeader:
    @pytest.fixture
    def node(self, writer: HeldWriter) -> Node:
        """Return the leader of a three-node cluster, which has sent entry 3 and is still writing it to disk."""
        node = hold_writes(leader(), writer)
        acknowledge(node, "n2", "n3")
        assert commit_indexes(propose(node, b"x")) == {"n2": 2, "n3": 2}
        return node

    def test_leader_replicates_and_applies_what_a_quorum_of_followers_has_stored(
        self, node: Node, writer: HeldWriter
    ) -> None:
        acknowledge(node, "n2", "n3")
        assert [len(each.entries) for _, each in propose(node, b"y")] == [1, 1]
        acknowledge(node, "n2", "n3")
        assert node.host.payloads == [b"x", b"y"]
        assert (node.journal.durable_index, writer.wait_count) == (2, 0)

    def test_own_copy_completes_a_quorum_only_for_the_entries_of_a_finished_write(
        self, node: Node, writer: HeldWriter
    ) -> None:
        propose(node, b"y")
        acknowledge(node, "n2")
        assert node.kernel.commit_index == 2
        end_write(node, writer)
        assert node.host.payloads == [b"x"]
        end_write(node, writer)
        assert node.host.payloads == [b"x", b"y"]

    def test_half_of_four_voters_do_not_commit_without_the_leaders_copy(
        self, writer: HeldWriter
    ) -> None:
        node = hold_writes(leader("n2", "n3", "n4"), writer)
        propose(node, b"x")
        acknowledge(node, "n2", "n3")
        assert node.host.payloads == []
        acknowledge(node, "n4")
        assert node.host.payloads == [b"x"]

    def test_sole_voter_commits_only_after_its_write(self, writer: HeldWriter) -> None:
        node = hold_writes(Node(), writer)
        node.after(LONGEST)
        propose(node, b"x")
        assert (node.kernel.is_leader, node.kernel.commit_index) == (True, 1)
        end_write(node, writer)
        assert (node.kernel.commit_index, node.host.payloads) == (2, [])
        end_write(node, writer)
        assert node.host.payloads == [b"x"]

    def test_write_in_place_that_completes_a_quorum_asks_for_a_round_at_once(self) -> None:
        node = Node()
        node.after(LONGEST)
        propose(node, b"x")
        assert (node.host.payloads, node.kernel.next_deadline()) == ([], 0.0)

    def test_sole_voter_sends_a_learner_nothing_before_its_term_is_stored(
        self, writer: HeldWriter
    ) -> None:
        node = Node()
        node.after(LONGEST)
        node.after(0)
        node.kernel.change_members(adds=True, member=Member("n2", ("127.0.0.1", 9)))
        node.kernel.on_peer_connected("n2")
        node.hears("n2", TermNotice(2))
        assert hold_writes(node, writer).after(LONGEST) == []
        assert node.kernel.is_leader
        assert {(peer, each.term) for peer, each in end_write(node, writer)} == {("n2", 3)}

    def test_commit_that_the_leader_has_not_stored_is_announced_at_once_and_marked(
        self, node: Node
    ) -> None:
        node.host.awaited_at = ("n2",)
        [(peer, notice)] = acknowledge(node, "n2", "n3")
        assert (peer, notice.commit_index, notice.unstored_commits) == ("n2", 3, 1)

    @pytest.mark.parametrize(("peers", "transfers"), [(("n2", "n3"), 1), (("n2",), 0)])
    def test_hanging_write_hands_over_only_if_the_followers_commit_without_it(
        self, node: Node, writer: HeldWriter, peers: tuple[str, ...], transfers: int
    ) -> None:
        acknowledge(node, *peers)
        assert ("n2", TimeoutNow(1)) not in node.after(SHORTEST - JUST)
        assert node.after(2 * JUST).count(("n2", TimeoutNow(1))) == transfers
        assert (node.kernel.timing.slow_disk_transfers, writer.wait_count) == (transfers, 0)

    def test_hanging_write_hands_over_to_a_voter_of_the_quorum_that_committed_first(
        self, writer: HeldWriter
    ) -> None:
        node = hold_writes(leader("n2", "n3", "n4", "n5"), writer)
        propose(node, b"x")
        acknowledge(node, "n3", "n4", "n5")
        node.after(0.2)
        acknowledge(node, "n2")
        called = [peer for peer, each in node.after(SHORTEST - 0.1) if each == TimeoutNow(1)]
        assert called == ["n3"]

    def test_write_of_many_syncs_hangs_only_if_one_of_them_does(
        self, node: Node, writer: HeldWriter
    ) -> None:
        for _ in range(5):
            acknowledge(node, "n2", "n3")
            node.after(SHORTEST - JUST)
            writer.write.end_sync()
        assert (node.kernel.timing.slow_disk_transfers, writer.wait_count) == (0, 0)
        acknowledge(node, "n2", "n3")
        assert ("n2", TimeoutNow(1)) in node.after(SHORTEST + JUST)


class TestFollower:
    @pytest.fixture
    def node(self, writer: HeldWriter) -> Node:
        """Return a follower of n2 that is still writing entry 3 to disk."""
        node = hold_writes(follower(), writer)
        assert node.hears("n2", append(2, 3)) == []
        return node

    def test_follower_receives_the_next_group_and_acknowledges_each_after_its_own_write(
        self, node: Node, writer: HeldWriter
    ) -> None:
        assert node.hears("n2", append(3, 5, stamp=2)) == []
        assert (node.kernel.last_index, node.after(0)) == (5, [])
        assert end_write(node, writer) == [("n2", ack(3))]
        assert end_write(node, writer) == [("n2", ack(5, stamp=2))]

    def test_follower_applies_a_committed_entry_that_it_is_still_writing(self, node: Node) -> None:
        node.hears("n2", append(3, 3, commit=3, stamp=2))
        node.after(0)
        assert (node.kernel.applied_index, node.journal.durable_index) == (3, 2)

    @pytest.mark.parametrize("has_waiting_callers", [False, True])
    def test_follower_leaves_applying_until_after_its_write_unless_a_caller_waits(
        self, writer: HeldWriter, has_waiting_callers: bool
    ) -> None:
        node = hold_writes(follower(), writer)
        node.host.has_waiting_callers = has_waiting_callers
        node.hears("n2", append(2, 3, commit=2))
        assert node.kernel.applied_index == (2 if has_waiting_callers else 1)
        end_write(node, writer)
        assert node.kernel.applied_index == 2

    def test_write_of_a_replaced_entry_acknowledges_neither_it_nor_its_replacement(
        self, node: Node, writer: HeldWriter
    ) -> None:
        assert node.hears("n3", append(2, 3, term=2)) == []
        assert end_write(node, writer) == []
        assert end_write(node, writer) == [("n3", ack(3, term=2))]

    def test_vote_waits_for_the_write_that_stores_it(self, node: Node, writer: HeldWriter) -> None:
        assert node.hears("n3", VoteRequest(2, 3, 1, is_transfer=True)) == []
        assert end_write(node, writer) == []
        assert end_write(node, writer) == [("n3", Vote(2))]

    def test_waiting_acknowledgement_is_not_sent_on_a_new_connection(
        self, node: Node, writer: HeldWriter
    ) -> None:
        node.kernel.on_peer_connected("n2")
        assert end_write(node, writer) == []

    def test_loop_waits_for_a_write_only_after_the_longest_election_timeout(
        self, node: Node, writer: HeldWriter
    ) -> None:
        hung_at = node.clock.now + LONGEST
        node.after(LONGEST - JUST)
        assert (writer.wait_count, node.kernel.next_deadline()) == (0, hung_at)
        assert ("n2", ack(3)) in node.after(JUST)
        assert writer.wait_count == 1


def test_candidate_requests_votes_only_after_its_own_vote_is_durable(writer: HeldWriter) -> None:
    node = hold_writes(Node("n2", "n3"), writer)
    node.after(SHORTEST + JUST)
    node.hears("n2", PreVote(1))
    assert node.after(0) == []
    assert node.after(SHORTEST + JUST) == [], "no second election while the first is being stored"
    assert end_write(node, writer) == [(peer, VoteRequest(1, 1, 0)) for peer in ("n2", "n3")]


def test_fast_disk_is_written_in_place_unless_the_write_extends_a_file_or_begins_one() -> None:
    writer, clock = HeldWriter(), VirtualClock()
    directory = DataDirectory.open(Path("/data"), cluster="c", node="n1", disk=MemoryDisk())
    journal = Journal(directory, writer=writer, segment_bytes=2048, reserve_bytes=512, clock=clock)
    node = kernel("n1", ("n2", "n3"), clock=clock, journal=journal)
    seen = set()
    for index in range(1, 60):
        size = journal.disk_bytes
        node.receive("n2", append(index, index + 1, stamp=index))
        say(node)
        if is_on_thread := journal.write_in_flight is not None:
            writer.end()
            node.tick()
        seen.add((journal.disk_bytes > size, is_on_thread))
    assert seen == {(True, True), (False, False)}
    assert journal.files.segment_count > 1


class TestWithTheRealJournal:
    @pytest.fixture(autouse=True)
    def start_writing_a_vote_and_entry_2(self, writer: HeldWriter) -> None:
        self.disk, clock = MemoryDisk(), VirtualClock()
        directory = DataDirectory.open(Path("/data"), cluster="c", node="n1", disk=self.disk)
        self.journal = Journal(directory, writer=writer, reserve_bytes=128, clock=clock)
        self.kernel = kernel("n1", ("n2", "n3"), clock=clock, journal=self.journal)
        self.kernel.receive("n2", VoteRequest(1, 1, 0))
        self.kernel.receive("n2", append(1, 2))
        assert say(self.kernel) == []

    def test_failed_write_releases_no_message(self, writer: HeldWriter) -> None:
        self.disk.before = Mock(side_effect=OSError(errno.EIO, "injected"))
        writer.end()
        deliver = Mock()
        with pytest.raises(JournalError, match="injected"):
            self.kernel.tick()
        with pytest.raises(JournalError, match="no longer accepts writes"):
            self.kernel.sync_and_send(deliver)
        deliver.assert_not_called()

    def test_loop_waits_for_the_write_when_too_many_bytes_are_unwritten(
        self, writer: HeldWriter, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        self.kernel.receive("n2", append(2, 3, stamp=2))
        monkeypatch.setattr(write_pipeline, "UNWRITTEN_BYTES_MAX", len(self.journal[-1][0]))
        self.kernel.tick()
        assert writer.wait_count == 0
        self.kernel.receive("n2", append(3, 4, stamp=3))
        self.kernel.tick()
        assert say(self.kernel) == [("n2", Vote(1)), ("n2", ack(2))]
        assert (writer.wait_count, self.journal.unwritten_bytes) == (1, 0)


@pytest.mark.parametrize(
    ("durations", "in_place"),
    [
        ([FAST] * 3, "+++"),
        ([0.002, 0.002, 0.002, FAST] * 2, "++++++++"),
        ([0.002] * 6 + [FAST] * 2, "++++---+"),
        ([0.03, FAST, FAST], "+--"),
    ],
)
def test_journal_writes_move_to_the_thread_after_four_long_writes_or_one_slow_sync(
    durations: list[float], in_place: str
) -> None:
    cluster = SlowCluster(interval=0.1)
    node = cluster.roles()[0]
    node.sync_seconds = Mock(side_effect=[*durations, FAST, FAST])
    node.journal.start_write = start_write = Mock(wraps=node.journal.start_write)
    cluster.run_for(0.1 * len(durations) + 0.05)
    found = "".join("+" if call.kwargs["in_place"] else "-" for call in start_write.mock_calls)
    assert found.startswith(in_place)
