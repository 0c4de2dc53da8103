"""Tests of where pysyncobj 0.3.17 deviates from Raft, comparing it with Holdfast on the same message schedule.

Each class covers one numbered deviation. The `test_stock_pysyncobj_*` tests show the unmodified library. If one of
them fails, the library has changed, and the version pin should be reconsidered.
"""

from __future__ import annotations

import functools
import pickle
from collections.abc import Callable, Collection
from typing import Any, NoReturn

import msgpack
import pytest
from pysyncobj.tcp_connection import TcpConnection
from pysyncobj.transport import TCPTransport
from raft_schedules import Shielded, append, kernel, last_index, say, stock, stock_append
from recording_host import RecordingHost
from stock_pysyncobj import StockNode

from holdfast_coordinator.raft.core.kernel import Kernel
from holdfast_coordinator.raft.core.messages import (
    ENTRY_APPLICATION,
    Ack,
    Append,
    MessageError,
    PreVote,
    Vote,
    VoteRequest,
    decode,
)
from holdfast_coordinator.raft.core.replication import COMMIT_NOTICE_DELAY_SECONDS
from holdfast_coordinator.raft.errors import EngineFailure
from holdfast_jepsen.doubles.memory_cluster import MemoryJournal, State
from holdfast_jepsen.doubles.raft_driver import VirtualClock

FOUR = ("n2", "n3", "n4", "n5")
TWO = ("n2", "n3")


@pytest.fixture
def clock() -> VirtualClock:
    return VirtualClock()


def lead_stock(node: StockNode, clock: VirtualClock, *voters: str) -> None:
    """Make an unmodified pysyncobj node time out, start an election and receive the votes of `voters`."""
    clock.now += 1
    node.tick()
    for voter in voters:
        node.receive(voter, {"type": "response_vote", "term": node.term})
    node.take()


def stand(node: Kernel, clock: VirtualClock, *voters: str) -> None:
    """Make `node` time out and receive the pre-votes of `voters`, so that it starts a real election."""
    clock.now += 1
    node.tick()
    for voter in voters:
        node.receive(voter, PreVote(node.term + 1))
    node.tick()


def lead(node: Kernel, clock: VirtualClock, *voters: str) -> None:
    """Make `node` the leader with the pre-votes and votes of `voters`."""
    stand(node, clock, *voters)
    say(node)
    for voter in voters:
        node.receive(voter, Vote(node.term))
    say(node)


def ack(next_index: int, *, term: int, stamp: int = 1) -> Ack:
    return Ack(term, next_index, True, False, stamp)


class TestD2FollowerCutsWhatItHasAcknowledged:
    """Deviation D2: a follower receives a backlog twice, and the leader dies partway through the second copy."""

    def test_stock_pysyncobj_truncates_acknowledged_entries_on_a_duplicate_append(
        self, clock: VirtualClock
    ) -> None:
        follower = stock("n1", TWO, clock=clock)
        follower.receive("n2", stock_append(1, 9))
        assert follower.take()[-1][1]["next_node_idx"] == 10
        follower.receive("n2", stock_append(1, 4))
        assert last_index(follower.journal) == 4

    def test_holdfast_duplicate_append_keeps_acknowledged_entries(
        self, clock: VirtualClock
    ) -> None:
        journal = MemoryJournal()
        follower = kernel("n1", TWO, clock=clock, journal=journal)
        follower.receive("n2", append(1, 9))
        assert say(follower) == [("n2", ack(10, term=1))]
        follower.receive("n2", append(1, 4, commit=9, stamp=2))
        assert last_index(journal) == 9
        assert say(follower) == [("n2", ack(5, term=1, stamp=2))]
        assert follower.commit_index == 4

    def test_follower_truncates_log_at_first_conflicting_entry(self, clock: VirtualClock) -> None:
        journal = MemoryJournal()
        follower = kernel("n1", TWO, clock=clock, journal=journal)
        follower.receive("n2", append(1, 6))
        entries = append(1, 3).entries + append(3, 5, term=2).entries
        follower.receive("n3", Append(2, 1, 1, 0, 7, entries))
        assert [(index, term) for _, index, term in journal[1:]] == [(2, 1), (3, 1), (4, 2), (5, 2)]
        assert say(follower)[-1] == ("n3", ack(6, term=2, stamp=7))

    def test_conflict_with_committed_entry_stops_node(self, clock: VirtualClock) -> None:
        """A follower must stop with an error if a leader sends an entry that contradicts a committed one.

        Raft never overwrites a committed entry, so such a conflict is a serious fault that must not be hidden.
        """
        follower = kernel("n1", TWO, clock=clock)
        follower.receive("n2", append(1, 6, commit=5))
        with pytest.raises(EngineFailure, match="contradicts entry 4"):
            follower.receive("n3", append(3, 4, term=2, prev_term=1))

    def test_leader_resends_entries_only_once_when_several_appends_are_rejected(
        self, clock: VirtualClock
    ) -> None:
        host = RecordingHost()
        leader = kernel("n1", TWO, clock=clock, host=host)
        lead(leader, clock, "n2")
        stamps = []
        for number in range(3):
            clock.now += 0.2
            host.queue.append(b"%d" % number)
            leader.tick()
            stamps += [m.stamp for p, m in say(leader) if p == "n2" and isinstance(m, Append)]
        term = leader.term
        sent = []
        for stamp in stamps:
            leader.receive("n2", Ack(term, 2, False, True, stamp))
            leader.tick()
            sent += [m for p, m in say(leader) if p == "n2" and isinstance(m, Append) and m.entries]
        assert [(m.prev_index, len(m.entries)) for m in sent] == [(1, 4)]

    def test_leader_does_not_resend_in_flight_entries_when_an_earlier_entry_is_acked(
        self, clock: VirtualClock
    ) -> None:
        host = RecordingHost()
        leader = kernel("n1", TWO, clock=clock, host=host)
        lead(leader, clock, "n2")
        host.queue.extend([b"a", b"b"])
        leader.tick()
        stamp = max(m.stamp for _, m in say(leader) if isinstance(m, Append))
        leader.receive("n2", ack(3, term=leader.term, stamp=stamp))
        clock.now += 0.2
        leader.tick()
        assert all(not m.entries for p, m in say(leader) if p == "n2" and isinstance(m, Append))


class TestD3AcknowledgementsWithoutATerm:
    """Deviation D3: an acknowledgement from an earlier term arrives in a later term."""

    def test_stock_pysyncobj_commits_on_ack_from_older_term(self, clock: VirtualClock) -> None:
        """The unpatched Raft library pysyncobj counts a follower's acknowledgement from an older term toward a new entry.

        Its leader then commits an entry that no other node stores.
        """
        leader = stock("n1", TWO, clock=clock)
        lead_stock(leader, clock, "n2")
        leader.put("grant")
        leader.tick()
        assert last_index(leader.journal) == 3
        stale = {"type": "next_node_idx", "next_node_idx": 22, "reset": False, "success": True}
        leader.receive("n2", stale)
        leader.tick()
        assert leader.applied == ["grant"]

    def test_holdfast_drops_ack_from_older_term(self, clock: VirtualClock) -> None:
        host = RecordingHost()
        leader = kernel("n1", TWO, clock=clock, host=host)
        lead(leader, clock, "n2")
        host.queue.append(b"grant")
        leader.tick()
        stamp = max(m.stamp for _, m in say(leader) if isinstance(m, Append))
        leader.receive("n2", ack(4, term=leader.term - 1, stamp=stamp))
        leader.tick()
        assert host.payloads == []
        assert leader.stats.dropped["ack of an older term"] == 1
        leader.receive("n2", ack(4, term=leader.term, stamp=stamp))
        leader.tick()
        assert host.payloads == [b"grant"]

    def test_follower_does_not_ack_an_entry_that_a_newer_leader_just_truncated(
        self, clock: VirtualClock
    ) -> None:
        """A follower must not acknowledge a Raft log entry that a newer leader has made it delete in the meantime.

        The acknowledgement would let the old leader count a copy that no longer exists.
        """
        follower = kernel("n1", TWO, clock=clock)
        follower.receive("n2", append(1, 3))
        follower.receive("n3", append(1, 2, term=2))
        assert say(follower) == [("n3", ack(3, term=2))]

    def test_leader_ignores_acks_for_entries_or_appends_it_has_not_sent(
        self, clock: VirtualClock
    ) -> None:
        leader = kernel("n1", TWO, clock=clock)
        lead(leader, clock, "n2")
        leader.receive("n2", ack(100, term=leader.term))
        leader.receive("n2", ack(3, term=leader.term, stamp=2**60))
        assert leader.match_index == {"n2": 0, "n3": 0}


class _FakeSocket:
    """A stub of the parts of pysyncobj's `TcpConnection` that its transport uses."""

    def __init__(self) -> None:
        self.deliver: Callable[[Any], None] = lambda _message: None
        self.encryptor = None

    def setOnMessageReceivedCallback(self, callback: Callable[[Any], None]) -> None:
        self.deliver = callback

    def setOnDisconnectedCallback(self, _callback: Callable[[], None]) -> None: ...


class TestD4SupersededSocketsDeliver:
    """Deviation D4: a peer reconnects while its previous socket still holds unread messages.

    test_transport.py covers the same case on real sockets.
    """

    def test_stock_pysyncobj_delivers_messages_from_superseded_socket(
        self, clock: VirtualClock
    ) -> None:
        class Owner:
            encryptor = None

            def addOnTickCallback(self, _callback: Callable[[], None]) -> None: ...

        transport = TCPTransport(Owner(), None, [])
        node = StockNode("n1", TWO, clock=clock).peers["n2"]
        transport._nodeAddrToNode["n2"] = node
        received: list[Any] = []
        transport.setOnMessageReceivedCallback(lambda _node, message: received.append(message))
        older, newer = _FakeSocket(), _FakeSocket()
        for socket in (older, newer):
            transport._onNewIncomingConnection(socket)
            socket.deliver("n2")
        newer.deliver("new")
        older.deliver("old")
        assert received == ["new", "old"]

    def test_holdfast_stale_append_leaves_matching_log_unchanged(self, clock: VirtualClock) -> None:
        journal = MemoryJournal()
        follower = kernel("n1", TWO, clock=clock, journal=journal)
        follower.receive("n2", append(1, 3))
        follower.receive("n2", append(1, 1))
        assert last_index(journal) == 3


class _Watched(MemoryJournal):
    """An in-memory journal that appends "sync" to `events` on every sync."""

    def __init__(self, events: list[str]) -> None:
        super().__init__()
        self.events = events

    def _store(self, state: State) -> None:
        self.events.append("sync")
        super()._store(state)


class TestD5NothingIsPromisedBeforeItIsOnDisk:
    """Deviation D5: a node must sync entries and votes to disk before it acknowledges them."""

    def test_stock_pysyncobj_acks_entry_before_fsync(self, clock: VirtualClock) -> None:
        follower = stock("n1", TWO, clock=clock)
        follower.receive("n2", stock_append(1, 3))
        assert follower.take()[-1][1]["success"] is True
        assert follower.journal.durable_index == 0

    def test_holdfast_fsyncs_before_sending_votes_and_acks(self, clock: VirtualClock) -> None:
        events: list[str] = []
        follower = kernel("n1", TWO, clock=clock, journal=_Watched(events))
        follower.receive("n3", VoteRequest(1, 1, 0))
        follower.receive("n2", append(1, 3))
        follower.receive("n2", append(3, 5, stamp=2))
        follower.sync_and_send(
            lambda _peer, messages: events.extend(type(m).__name__ for m in messages)
        )
        assert events == ["sync", "Vote", "Ack", "Ack"]

    def test_leader_may_send_entries_before_its_own_fsync(self, clock: VirtualClock) -> None:
        """A leader may send Raft log entries to its followers before it has flushed them to its own disk.

        All disks then flush in parallel. This is safe because the leader counts its own copy only after the flush.
        """
        events: list[str] = []
        host = RecordingHost()
        leader = kernel("n1", TWO, clock=clock, journal=_Watched(events), host=host)
        lead(leader, clock, "n2")
        events.clear()
        host.queue.append(b"x")
        leader.tick()
        leader.sync_and_send(
            lambda _peer, messages: events.extend(type(m).__name__ for m in messages)
        )
        assert events == ["Append", "Append", "sync"]

    def test_failed_fsync_sends_no_ack(self, clock: VirtualClock) -> None:
        class Broken(MemoryJournal):
            def _store(self, state: State) -> None:
                raise EngineFailure("no space left")

        follower = kernel("n1", TWO, clock=clock, journal=Broken())
        follower.receive("n2", append(1, 3))
        said: list[Any] = []
        with pytest.raises(EngineFailure, match="no space left"):
            follower.sync_and_send(lambda _peer, messages: said.extend(messages))
        assert said == []

    def test_candidate_persists_own_vote_before_requesting_votes(self, clock: VirtualClock) -> None:
        journal = MemoryJournal()
        candidate = kernel("n1", TWO, clock=clock, journal=journal)
        stand(candidate, clock, "n2")
        said = say(candidate)
        assert [peer for peer, message in said if isinstance(message, VoteRequest)] == ["n2", "n3"]
        after = journal.copy_after_crash()
        assert (after.getCurrentTerm(), after.getVotedForNodeId()) == (1, "n1")

    def test_single_node_cluster_applies_only_fsynced_entries(self, clock: VirtualClock) -> None:
        journal, host = MemoryJournal(), RecordingHost()
        alone = kernel("n1", (), clock=clock, journal=journal, host=host)
        clock.now += 1
        host.queue.append(b"x")
        alone.tick()
        assert alone.is_leader
        assert host.payloads == []
        assert alone.commit_index == 1
        say(alone)
        assert journal.copy_after_crash().getVotedForNodeId() == "n1"
        alone.tick()
        assert host.payloads == [b"x"]
        assert alone.applied_index <= journal.durable_index


class TestD12CallbackThatRaises:
    """Deviation D12: the application's callback raises when it is notified of an applied entry."""

    def test_stock_pysyncobj_reapplies_entry_after_callback_raises(
        self, clock: VirtualClock
    ) -> None:
        alone = stock("n1", (), clock=clock)
        lead_stock(alone, clock)

        def callback(_result: Any, _error: Any) -> None:
            raise RuntimeError("the caller has gone")

        alone.put("once", callback)
        alone.tick()
        with pytest.raises(RuntimeError):
            alone.tick()
        alone.tick()
        assert alone.applied == ["once", "once"]

    def test_holdfast_does_not_reapply_entry_after_callback_raises(
        self, clock: VirtualClock
    ) -> None:
        class Fails(RecordingHost):
            def apply(self, index: int, term: int, payload: bytes) -> NoReturn:
                super().apply(index, term, payload)
                raise RuntimeError("the caller has gone")

        host = Fails()
        alone = kernel("n1", (), clock=clock, host=host)
        clock.now += 1
        host.queue.append(b"once")
        alone.tick()
        say(alone)
        with pytest.raises(RuntimeError):
            alone.tick()
        alone.tick()
        assert host.payloads == [b"once"]


class TestD13PoisonPill:
    """Deviation D13: a replicated operation raises an exception partway through being applied."""

    def test_stock_pysyncobj_keeps_reapplying_an_entry_whose_apply_raises_midway(
        self, clock: VirtualClock
    ) -> None:
        alone = stock("n1", (), clock=clock)
        lead_stock(alone, clock)
        alone.raft.broken = True
        alone.put("half")
        alone.tick()
        for _ in range(3):
            with pytest.raises(ValueError, match="after half"):
                alone.tick()
        assert alone.applied == ["half"] * 3

    def test_holdfast_stops_without_retrying_when_applying_an_entry_raises_midway(
        self, clock: VirtualClock
    ) -> None:
        class Fails(RecordingHost):
            def apply(self, index: int, term: int, payload: bytes) -> Collection[str]:
                super().apply(index, term, payload)
                if payload == b"half":
                    raise ValueError("after half of the work")
                return ()

        host = Fails()
        alone = kernel("n1", (), clock=clock, host=host)
        clock.now += 1
        host.queue.extend([b"half", b"behind"])
        alone.tick()
        say(alone)
        with pytest.raises(ValueError, match="after half"):
            alone.tick()
        assert host.payloads == [b"half"]


class TestD15RepliesToAnEarlierLife:
    """Deviation D15: a restarted follower receives the reply to a request that it sent before the restart."""

    def test_stock_pysyncobj_resolves_new_request_with_reply_from_before_restart(
        self, clock: VirtualClock
    ) -> None:
        """In the unpatched Raft library pysyncobj, a reply to a request from before a restart can answer a new request.

        The library numbers its requests from 1 again in every process.
        """
        follower = stock("n1", TWO, clock=clock)
        follower.receive("n2", stock_append(1, 1))
        outcomes: list[Any] = []
        follower.put("acquire by NEW", lambda result, error: outcomes.append(error))
        follower.tick()
        old_reply = {"type": "apply_command_response", "request_id": 1, "error": 6}
        follower.receive("n2", old_reply)
        assert outcomes == [6]

    def test_holdfast_schema_has_no_command_forwarding_messages(self, clock: VirtualClock) -> None:
        """Holdfast must not use the Raft library pysyncobj to forward commands from a follower to the leader.

        After a restart, that library can mistake the reply to an old command for the reply to a new one.
        """
        follower = kernel("n1", TWO, clock=clock)
        with pytest.raises(EngineFailure, match="this is a bug in Holdfast"):
            follower._raft._applyCommand(b"x", None, 0)
        follower._queue_pysyncobj_message("n2", {"type": "apply_command", "command": b"x"})
        assert say(follower) == []
        for kind in range(7, 300):
            with pytest.raises(MessageError):
                decode([kind, 1, 1, 1], entry_bytes_max=100)


class TestD17VotesAreCountedNotVoters:
    """Deviation D17: one vote is delivered twice in a cluster of five nodes."""

    def test_stock_pysyncobj_counts_a_vote_twice_and_elects_a_leader_with_two_of_five_voters(
        self, clock: VirtualClock
    ) -> None:
        candidate = stock("n1", FOUR, clock=clock)
        lead_stock(candidate, clock, "n2", "n2")
        assert candidate.is_leader

    def test_holdfast_counts_each_voter_once(self, clock: VirtualClock) -> None:
        candidate = kernel("n1", FOUR, clock=clock)
        stand(candidate, clock, "n2", "n3")
        say(candidate)
        candidate.receive("n2", Vote(candidate.term))
        candidate.receive("n2", Vote(candidate.term))
        assert not candidate.is_leader
        candidate.receive("n3", Vote(candidate.term))
        assert candidate.is_leader


_exploded: list[str] = []


def explode(where: str) -> None:
    """Record that a test pickle was unpickled, standing in for an attacker's code."""
    _exploded.append(where)


class Bomb:
    """An object that calls `explode` when it is unpickled."""

    def __init__(self, where: str) -> None:
        self.where = where

    def __reduce__(self) -> tuple[Callable[[str], None], tuple[str]]:
        return explode, (self.where,)


@pytest.fixture(autouse=True)
def _no_explosions_before() -> None:
    _exploded.clear()


class TestD18PickleFromTheWire:
    """Deviation D18: pysyncobj unpickles frames from anyone who can connect.

    test_transport.py covers unauthenticated peers on real sockets.
    """

    def test_stock_pysyncobj_unpickles_frame_from_unauthenticated_client(self) -> None:
        import zlib

        connection = TcpConnection(poller=None)
        frame = zlib.compress(pickle.dumps(Bomb("wire")))
        buffer = len(frame).to_bytes(4, "little") + frame
        connection._TcpConnection__readBuffer = buffer
        connection._TcpConnection__processParseMessage()
        assert _exploded == ["wire"]

    def test_holdfast_rejects_bytes_outside_message_schema(self) -> None:
        for raw in (pickle.dumps(Bomb("wire")), ["readonly"], {"type": "status"}, [0], [1, "x"], 7):
            with pytest.raises(MessageError):
                decode(raw, entry_bytes_max=100)
        assert _exploded == []

    @pytest.mark.parametrize(
        "raw",
        [
            [0, 1, 1, 0, 0, 1, []],  # follows nothing
            [0, 1, 1, 1, 2, 1, []],  # follows an entry of a later term
            [0, 2, 1, 1, 1, 1, [[2, b"\x10x"], [1, b"\x10x"]]],  # terms fall
            [0, 2, 1, 1, 1, 1, [[3, b"\x10x"]]],  # an entry of a later term
            [0, 2, 1, 1, 1, 1, [[2, "\x10x"]]],  # text
            [0, 2, 1, 1, 1, 1, [[2, b"\x10" + bytes(101)]]],  # over the limit
            [0, 2**62, 1, 1, 1, 1, []],  # a number out of range
            [0, True, 1, 1, 1, 1, []],  # a boolean for a number
            [1, 1, 5, 1, 0, 1],  # numbers for booleans
            [1, 1, 0, True, False, 1],  # no such index
            [1, 1, 5, True, True, 1],  # both at once
            [2, 1, 1],
            [2, 1, 1, -1],
            [3],
            [3, 1, 1],
        ],
    )
    def test_decoder_rejects_a_raft_message_with_invalid_field_values(self, raw: Any) -> None:
        with pytest.raises(MessageError):
            decode(raw, entry_bytes_max=100)

    def test_entry_at_size_limit_is_accepted(self) -> None:
        """A Raft log entry whose payload is exactly at the size limit must be accepted, although a type byte precedes it."""
        command = b"\x10" + bytes(100)
        told = decode([0, 2, 1, 1, 1, 1, [[2, command]]], entry_bytes_max=100)
        assert isinstance(told, Append)
        assert told.entries == ((2, command),)


class TestD34PickleInTheLog:
    """Deviation D34: pysyncobj unpickles log entries, although they are untrusted data from peers or from disk."""

    def test_stock_pysyncobj_unpickles_every_entry(self, clock: VirtualClock) -> None:
        """The unpatched Raft library pysyncobj unpickles every log entry.

        Anyone who can write to its log or send it an entry can therefore execute code on every node.
        """
        follower = stock("n1", TWO, clock=clock)
        message = stock_append(1, 1, commit=2)
        message["entries"] = [(b"\x00" + pickle.dumps(Bomb("log")), 2, 1)]
        follower.receive("n2", message)
        with pytest.raises(Exception, match=r".*"):
            follower.tick()
        assert _exploded == ["log"]

    def test_stock_pysyncobj_sends_large_entries_as_pickled_chunks(
        self, clock: VirtualClock
    ) -> None:
        leader = stock("n1", TWO, clock=clock)
        lead_stock(leader, clock, "n2")
        leader.put("x" * 70_000)
        leader.tick()
        assert any("transmission" in message for _, message in leader.take())

    @pytest.mark.parametrize("kind", [0, 2, 3, 4, 19, 255])
    def test_holdfast_rejects_unknown_entry_types_from_peer(self, kind: int) -> None:
        """A node must reject Raft log entries from a peer unless their type is one that Holdfast uses.

        That excludes the pickled entry types of the underlying Raft library, pysyncobj, which could execute code.
        """
        command = bytes([kind]) + pickle.dumps(Bomb("log"))
        raw = [0, 1, 1, 1, 0, 1, [[1, command]]]
        with pytest.raises(MessageError, match="unknown type"):
            decode(msgpack.unpackb(msgpack.packb(raw)), entry_bytes_max=1000)
        assert _exploded == []

    def test_holdfast_stops_at_unknown_entry_type_in_own_log(self, clock: VirtualClock) -> None:
        """A node must stop when it finds an entry of unknown type in its own Raft log.

        It must neither execute nor skip the entry, because a newer version may give that type a meaning.
        """
        journal = MemoryJournal()
        journal.add(b"\x01", 1, 0)
        journal.add(b"\x00" + pickle.dumps(Bomb("log")), 2, 1)
        journal.setRaftCommitIndex(2)
        follower = kernel("n1", TWO, clock=clock, journal=journal)
        with pytest.raises(EngineFailure, match="log entry 2 is of a type"):
            follower.tick()
        assert _exploded == []

    def test_holdfast_rejects_proposal_that_would_need_chunking(self, clock: VirtualClock) -> None:
        host = RecordingHost()
        alone = kernel("n1", (), clock=clock, host=host, max_entry_bytes=1000)
        clock.now += 1
        alone.tick()
        host.queue.append(bytes(1001))
        with pytest.raises(EngineFailure, match="the limit is 1000"):
            alone.tick()

    def test_maximum_size_entries_replicate_unchunked(self, clock: VirtualClock) -> None:
        host = RecordingHost()
        leader = kernel("n1", TWO, clock=clock, host=host, max_entry_bytes=1000)
        lead(leader, clock, "n2")
        host.queue.extend([bytes(1000)] * 5)
        leader.tick()
        sent = [m for p, m in say(leader) if p == "n2" and isinstance(m, Append)]
        commands = [command for m in sent for _, command in m.entries]
        assert commands == [ENTRY_APPLICATION + bytes(1000)] * 5
        assert leader.stats.dropped == {}


class TestD35StaleStamps:
    """Deviation D35: a leader timestamps and queues a command, but is deposed before it appends the command."""

    def test_deposed_stock_pysyncobj_leader_forwards_its_queued_command_to_the_new_leader(
        self, clock: VirtualClock
    ) -> None:
        """In the unpatched Raft library pysyncobj, a deposed leader forwards its queued commands to the new leader.

        The new leader would log them with the old leader's outdated timestamps, which could end leases early.
        """
        leader = stock("n1", TWO, clock=clock)
        lead_stock(leader, clock, "n2")
        leader.put("stamped at 12:00")
        leader.receive("n3", stock_append(1, 1, term=9))
        leader.take()
        leader.tick()
        assert [message["type"] for _, message in leader.take()] == ["apply_command"]

    def test_holdfast_deposed_leader_does_not_propose_a_queued_command(
        self, clock: VirtualClock
    ) -> None:
        """A leader that has just been deposed must not turn its queued commands into Raft log entries.

        Entries carry a timestamp, so Holdfast builds each one only at the moment when a current leader appends it.
        """
        host = RecordingHost()
        leader = kernel("n1", TWO, clock=clock, host=host)
        lead(leader, clock, "n2")
        host.asked_in_terms.clear()
        host.queue.append(b"stamped now")
        leader.receive("n3", append(1, 1, term=9))
        leader.tick()
        assert host.asked_in_terms == []
        assert list(host.queue) == [b"stamped now"]
        assert not [m for _, m in say(leader) if isinstance(m, Append)]

    def test_application_is_notified_of_leadership_before_it_is_asked_for_proposals(
        self, clock: VirtualClock
    ) -> None:
        """The Raft layer must tell a node that it has become leader before asking it for log entries to propose.

        Each entry records how much time has passed, and for the first entry that time is measured from the election.
        """
        host = RecordingHost()
        order: list[str] = []
        host.on_leader_change = lambda leader, _term: order.append(f"leader {leader}")  # type: ignore[method-assign]
        host.next_entry_payload = lambda term: order.append(f"asked in {term}")  # type: ignore[method-assign]
        alone = kernel("n1", (), clock=clock, host=host)
        clock.now += 1
        alone.tick()
        assert order == ["leader None", "leader n1", "asked in 1"]


class TestD7CommitIndexBeyondTheLog:
    """Deviation D7: the commit index reached the disk, but the entries that it covers did not."""

    def _journal(self, commit_index: Callable[[MemoryJournal], int]) -> MemoryJournal:
        class Lying(MemoryJournal):
            def getRaftCommitIndex(self) -> int:
                return commit_index(self)

        journal = Lying()
        for index in range(1, 11):
            journal.add(b"\x01", index, 0)
        journal.setRaftCommitIndex(30)
        return journal

    def test_stock_pysyncobj_commits_without_quorum_when_commit_index_exceeds_log(
        self, clock: VirtualClock
    ) -> None:
        leader = stock("n1", TWO, clock=clock, journal=self._journal(lambda _journal: 30))
        lead_stock(leader, clock, "n2")
        leader.put("alone")
        leader.tick()
        leader.tick()
        assert leader.applied == ["alone"]

    def test_holdfast_waits_for_quorum_when_commit_index_exceeds_log(
        self, clock: VirtualClock
    ) -> None:
        host = RecordingHost()
        leader = kernel(
            "n1", TWO, clock=clock, journal=self._journal(lambda _journal: 30), host=host
        )
        assert leader.commit_index == 10
        lead(leader, clock, "n2")
        host.queue.append(b"alone")
        leader.tick()
        say(leader)
        leader.tick()
        assert host.payloads == []


class TestD22BacktrackingOneIndexAProbe:
    """Deviation D22: a follower has 200 conflicting entries from a former leader, and the new leader must backtrack."""

    def test_holdfast_repairs_divergent_follower_in_two_responses(
        self, clock: VirtualClock
    ) -> None:
        """A follower whose Raft log conflicts with the leader's must report where the conflicting term begins in its log.

        The leader can then skip that whole term, instead of stepping back by one entry per round trip.
        """
        follower = kernel("n1", TWO, clock=clock)
        follower.receive("n2", append(1, 3, commit=3))
        follower.receive("n2", append(3, 203, term=2, prev_term=1))
        say(follower)
        follower.receive("n3", append(150, 151, term=4, prev_term=3))
        assert say(follower) == [("n3", Ack(4, 4, False, True, 1))]

    def test_stock_pysyncobj_backtracks_one_index_per_round_trip(self, clock: VirtualClock) -> None:
        follower = stock("n1", TWO, clock=clock)
        follower.receive("n2", stock_append(1, 3, commit=3))
        follower.receive("n2", stock_append(3, 203, term=2, prev_term=1))
        follower.take()
        follower.receive("n3", stock_append(150, 151, term=4, prev_term=3))
        assert follower.take()[-1][1]["next_node_idx"] == 150


class TestD30TheClockRunsInSuspend:
    """Deviation D30: Raft timers must use the engine's clock, which keeps running while the machine is suspended."""

    def test_holdfast_timers_use_injected_clock(self, clock: VirtualClock) -> None:
        alone = kernel("n1", (), clock=clock)
        for _ in range(10):
            alone.tick()
        assert not alone.is_leader
        clock.now += 3600
        alone.tick()
        assert alone.is_leader

    def test_engine_clock_is_clock_boottime(self) -> None:
        import time

        from holdfast_coordinator.raft.engine import boot_clock

        if not hasattr(time, "CLOCK_BOOTTIME"):
            pytest.skip("no CLOCK_BOOTTIME here")
        before = time.clock_gettime(time.CLOCK_BOOTTIME)
        assert before <= boot_clock() <= time.clock_gettime(time.CLOCK_BOOTTIME)


class TestNeedlessRounds:
    """Tests that the Raft engine skips syncs, messages and wake-ups that would change nothing."""

    def test_follower_that_just_acked_does_not_ack_a_commit_index_update(
        self, clock: VirtualClock
    ) -> None:
        follower = kernel("n1", TWO, clock=clock)
        follower.receive("n2", append(1, 3))
        say(follower)
        clock.now += 0.01
        assert follower.receive("n2", append(3, 3, commit=3, stamp=2))
        assert say(follower) == []
        assert follower.commit_index == 3
        clock.now += 0.1
        follower.receive("n2", append(3, 3, commit=3, stamp=3))
        assert say(follower) == [("n2", ack(4, term=1, stamp=3))]

    def test_single_node_cluster_commits_without_waiting_for_heartbeat(
        self, clock: VirtualClock
    ) -> None:
        host = RecordingHost()
        alone = kernel("n1", (), clock=clock, host=host)
        clock.now += 1
        while not alone.has_own_term_commit:
            alone.tick()
            say(alone)
        host.queue.append(b"x")
        alone.tick()
        say(alone)
        assert host.payloads == []
        assert alone.next_deadline() == 0.0
        alone.tick()
        say(alone)
        assert host.payloads == [b"x"]
        assert (alone.next_deadline() or 0) > clock.now

    def test_follower_acks_commit_only_append_after_reconnect(self, clock: VirtualClock) -> None:
        """After a reconnect, a follower must acknowledge the leader's next message even if it brings no new log entries.

        The follower's previous acknowledgement may have been lost with the old connection.
        """
        follower = kernel("n1", TWO, clock=clock)
        follower.receive("n2", append(1, 3))
        say(follower)
        follower.on_peer_connected("n2")
        follower.receive("n2", append(3, 3, commit=3, stamp=2))
        assert say(follower) == [("n2", ack(4, term=1, stamp=2))]

    def acknowledged(self, clock: VirtualClock) -> tuple[Kernel, RecordingHost]:
        """Return a leader that will commit entry 3 in its next tick, and its host."""
        host = RecordingHost()
        leader = kernel("n1", TWO, clock=clock, host=host)
        lead(leader, clock, "n2")
        host.queue.append(b"x")
        leader.tick()
        stamp = max(m.stamp for _, m in say(leader) if isinstance(m, Append))
        leader.receive("n2", ack(4, term=leader.term, stamp=stamp))
        return leader, host

    def committing(self, clock: VirtualClock) -> tuple[Kernel, RecordingHost]:
        """Return a leader that has just committed and applied entry 3 without notifying its followers, and its host."""
        leader, host = self.acknowledged(clock)
        leader.tick()
        assert host.payloads == [b"x"]
        assert say(leader) == []
        return leader, host

    def a_moment_later(self, leader: Kernel, clock: VirtualClock) -> float:
        """Assert that the leader sends nothing now, then tick it at its next deadline, and return that deadline.

        The deadline must be at most `COMMIT_NOTICE_DELAY_SECONDS` away.
        """
        leader.tick()
        assert say(leader) == []
        told_by = leader.next_deadline() or 0
        assert clock.now < told_by <= clock.now + COMMIT_NOTICE_DELAY_SECONDS
        clock.now = told_by
        leader.tick()
        return told_by

    def test_next_append_piggybacks_commit_index(self, clock: VirtualClock) -> None:
        leader, host = self.committing(clock)
        host.queue.append(b"y")
        leader.tick()
        said = [(peer, m.commit_index, len(m.entries)) for peer, m in say(leader)]
        assert said == [("n2", 3, 1), ("n3", 3, 1)]
        leader.tick()
        assert say(leader) == []

    @pytest.mark.parametrize("transferring", [False, True])
    def test_leader_sends_commit_index_at_once_when_a_follower_has_waiting_clients(
        self, clock: VirtualClock, transferring: bool
    ) -> None:
        leader, host = self.acknowledged(clock)
        host.awaited_at = ("n2", "n9")
        if transferring:
            assert leader.transfer_leadership()
            leader._raft._SyncObj__newAppendEntriesTime = clock.now + 9  # nothing else is a reason
        leader.tick()
        told = [(peer, m.commit_index, m.entries) for peer, m in say(leader) if type(m) is Append]
        assert told == [("n2", 3, ())]
        self.a_moment_later(leader, clock)
        assert {peer for peer, m in say(leader) if type(m) is Append} == {"n2", "n3"}

    def test_lagging_peer_gets_commit_index_with_its_missing_entries(
        self, clock: VirtualClock
    ) -> None:
        leader, host = self.acknowledged(clock)
        host.awaited_at = ("n2", "n3")
        leader._raft.next_index[leader._replica.peers["n3"]] = 3
        leader.tick()
        assert [peer for peer, m in say(leader) if type(m) is Append] == ["n2"]
        clock.now = leader.next_deadline() or 0
        leader.tick()
        told = [(peer, m.commit_index, len(m.entries)) for peer, m in say(leader)]
        assert sorted(told) == [("n2", 3, 0), ("n3", 3, 1)]

    def test_commit_index_is_not_sent_over_full_connection(self, clock: VirtualClock) -> None:
        leader, host = self.acknowledged(clock)
        host.awaited_at = ("n2", "n3")
        leader.pause_peer("n3")
        leader.tick()
        assert [peer for peer, m in say(leader) if type(m) is Append] == ["n2"]

    def test_scheduled_commit_index_update_is_sent_on_the_next_tick(
        self, clock: VirtualClock
    ) -> None:
        leader, _ = self.committing(clock)
        leader._replication.schedule_commit_notice({"n2"})
        assert (leader.next_deadline() or 0) <= clock.now
        leader.tick()
        assert {peer for peer, m in say(leader) if type(m) is Append} == {"n2", "n3"}

    def test_followers_without_waiting_clients_get_the_commit_index_after_a_short_delay(
        self, clock: VirtualClock
    ) -> None:
        leader, _ = self.committing(clock)
        told_by = self.a_moment_later(leader, clock)
        told = [m for _, m in say(leader) if isinstance(m, Append)]
        assert [(m.commit_index, len(m.entries)) for m in told] == [(3, 0)] * 2
        assert (leader.next_deadline() or 0) > told_by

    def test_follower_acks_before_applying(self, clock: VirtualClock) -> None:
        """A follower must acknowledge new Raft log entries before it applies any, so that it does not delay their commit."""
        host = RecordingHost()
        follower = kernel("n1", TWO, clock=clock, host=host)
        follower.receive("n2", append(1, 3, commit=3))
        follower.tick()
        assert host.applied == []
        applied_when_said: list[int] = []
        follower.sync_and_send(lambda _peer, _messages: applied_when_said.append(len(host.applied)))
        assert applied_when_said == [0]
        assert [index for index, _, _ in host.applied] == [2, 3]

    def test_ack_of_an_already_committed_entry_does_not_trigger_a_tick(
        self, clock: VirtualClock
    ) -> None:
        host = RecordingHost()
        leader = kernel("n1", TWO, clock=clock, host=host)
        lead(leader, clock, "n2")
        host.queue.append(b"x")
        leader.tick()
        stamp = max(m.stamp for _, m in say(leader) if isinstance(m, Append))
        assert leader.receive("n2", ack(4, term=leader.term, stamp=stamp)) is True
        leader.tick()
        assert leader.receive("n3", ack(4, term=leader.term, stamp=stamp)) is False
        assert leader.match_index == {"n2": 3, "n3": 3}
        assert leader.receive("n3", VoteRequest(leader.term + 1, 9, 9)) is True


def test_two_leaders_in_one_term_stop_the_node() -> None:
    """A node must stop if it hears from two leaders of the same Raft term.

    That can happen only if some node lost its stored vote, so the log can no longer be trusted.
    """
    follower = kernel("n1", TWO, clock=VirtualClock())
    follower.receive("n2", append(1, 2))
    with pytest.raises(EngineFailure, match="both lead term 1"):
        follower.receive("n3", append(1, 2))


def test_follower_never_polls_the_application_for_proposals() -> None:
    three = Shielded()
    leader = three.elect()
    three.cluster.run_for(2)
    asked = functools.reduce(
        lambda total, name: total + len(three.hosts[name].asked_in_terms) * (name != leader),
        three.names,
        0,
    )
    assert asked == 0
