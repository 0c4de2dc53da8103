"""Tests of deviation D37: a node that lost its disk must not vote until it has been admitted and has caught up."""

from __future__ import annotations

import random
from pathlib import Path

import pytest
from gated_cluster import NAMES, WHERE, Gated, Place, directory_id
from handshakes import handshake
from raft_schedules import kernel, say
from recording_host import RecordingHost
from stock_pysyncobj import StockNode

from holdfast_coordinator.raft.core.kernel import Kernel, KernelConfig
from holdfast_coordinator.raft.core.messages import (
    Ack,
    Append,
    PreVote,
    PreVoteRequest,
    TermNotice,
    Vote,
    VoteRequest,
    encode_admit_entry,
)
from holdfast_coordinator.raft.errors import EngineFailure
from holdfast_coordinator.raft.membership.peers import (
    ACCEPTED,
    DIRECTORY_MISMATCH,
    FOUNDER,
    LIMITS_MISMATCH,
    MEMBER,
    NEW_DIRECTORY,
    NEWCOMER,
    PEERS_FILE_NAME,
    HandshakeIdentity,
    HandshakeVerdict,
    PeerRegistry,
    is_bootstrapped,
)
from holdfast_jepsen.doubles.memory_cluster import Cluster, MemoryJournal
from holdfast_jepsen.doubles.raft_driver import VirtualClock


def schedule(cluster: Gated) -> tuple[str, str, str]:
    """Commit an entry on the leader and one follower while the third node is cut off, then wipe that follower's disk.

    Return the names of the leader, the wiped follower and the third node.
    """
    leader = cluster.elect()
    cluster.run_for(0.5)
    follower, third = (name for name in cluster.names if name != leader)
    cluster.isolate(third)
    cluster.propose(leader, b"E")
    cluster.run_until(lambda: cluster.hosts[leader].payloads == [b"E"], within=1)
    cluster.lose_disk(follower)
    return leader, follower, third


class TestD37ALostDiskVotes:
    """Deviation D37: the vote of a node with a wiped disk can lose a committed entry.

    time 0: leader L and follower F commit entry E while node G is cut off.
    time 1: F loses its disk, and L dies.
    time 2: F restarts empty and connects to G.
    """

    def test_stock_pysyncobj_loses_committed_entry_when_wiped_node_votes(self) -> None:
        clock = VirtualClock()
        journals = {name: MemoryJournal() for name in NAMES}
        cluster = Cluster(
            NAMES,
            lambda name: StockNode(
                name,
                [n for n in NAMES if n != name],
                clock=clock,
                seed=int(name[1]),
                journal=journals[name],
            ),
            clock=clock,
        )

        def node(name: str) -> StockNode:
            found = cluster.nodes[name]
            assert isinstance(found, StockNode)
            return found

        cluster.run_until(lambda: any(node(n).is_leader for n in NAMES), within=5)
        leader = next(n for n in NAMES if node(n).is_leader)
        cluster.run_for(0.5)
        follower, third = (n for n in NAMES if n != leader)
        cluster.isolate(third)
        told: list[str] = []
        node(leader).put("E", lambda result, error: error or told.append(result))
        cluster.run_until(lambda: told == ["E"], within=1)
        cluster.crash(follower)
        journals[follower] = MemoryJournal()
        cluster.crash(leader)
        cluster.start(follower)
        cluster.heal_all()
        cluster.run_until(lambda: any(node(n).is_leader for n in (follower, third)), within=10)
        node(next(n for n in (follower, third) if node(n).is_leader)).put("later")
        cluster.run_for(1)
        assert node(follower).applied == node(third).applied == ["later"]

    @pytest.mark.parametrize("bootstrap", [False, True])
    def test_holdfast_refuses_wiped_node_regardless_of_bootstrap_flag(
        self, bootstrap: bool
    ) -> None:
        cluster = Gated()
        leader, follower, third = schedule(cluster)
        cluster.crash(leader)
        cluster.bootstrap = bootstrap
        cluster.start(follower)
        cluster.heal_all()
        cluster.run_for(10)
        cluster.knock()
        cluster.run_for(10)
        assert cluster.leader() is None
        assert cluster.books[third].refused == {follower: cluster.places[follower].id}
        cluster.start(leader)
        cluster.elect()
        cluster.run_for(1)
        assert cluster.hosts[third].payloads == [b"E"]
        assert cluster.kernel(follower).last_index == 1

    def test_holdfast_replacement_node_catches_up_before_voting(self) -> None:
        cluster = Gated()
        leader, follower, third = schedule(cluster)
        cluster.bootstrap = False
        cluster.start(follower)
        cluster.heal_all()
        cluster.replace(follower)
        cluster.run_for(1)
        term = cluster.kernel(leader).term
        assert cluster.hosts[follower].payloads == [b"E"]
        assert not cluster.books[follower].may_vote(term)
        assert cluster.books[follower].may_vote(term + 1)
        cluster.crash(leader)
        second = cluster.elect()
        cluster.propose(second, b"F")
        cluster.run_for(1)
        for name in (follower, third):
            assert cluster.hosts[name].payloads == [b"E", b"F"]

    def test_holdfast_wiped_node_cannot_rejoin_without_a_quorum_of_the_other_nodes(self) -> None:
        cluster = Gated()
        leader, follower, _ = schedule(cluster)
        cluster.bootstrap = False
        cluster.start(follower)
        cluster.kernel(leader).propose_new_directory(follower, cluster.places[follower].id)
        cluster.run_for(5)
        cluster.knock()
        cluster.run_for(5)
        assert cluster.leader() is None
        assert cluster.kernel(follower).last_index == 1

    def test_old_data_directory_is_refused_once_its_replacement_is_in_the_raft_log(self) -> None:
        """Once a node's data directory has been replaced, its peers must refuse the old directory if it turns up again.

        Otherwise two processes, one on each directory, could vote as the same node.
        """
        cluster = Gated()
        leader, follower, third = schedule(cluster)
        cluster.bootstrap = False
        cluster.start(follower)
        cluster.heal_all()
        cluster.kernel(leader).propose_new_directory(follower, cluster.places[follower].id)
        cluster.run_round_on_node(leader)
        old = HandshakeIdentity(
            bytes.fromhex(directory_id(NAMES.index(follower) + 1)), state=MEMBER
        )
        assert cluster.books[leader].check_peer(follower, old).code == DIRECTORY_MISMATCH
        cluster.run_for(0.5)
        for name in (leader, third):
            assert cluster.books[name].check_peer(follower, old).code == DIRECTORY_MISMATCH

    def test_new_cluster_elects_no_leader_until_all_initial_members_have_connected(self) -> None:
        """A new cluster must elect no leader until all its initial nodes have connected, although a majority would suffice.

        Nodes that have never seen a peer's original disk could not later tell it from an empty replacement.
        """
        cluster = Gated()
        cluster.crash("n3")
        cluster.places = {name: Place(place) for place, name in enumerate(NAMES, 1)}
        for name in ("n1", "n2"):
            cluster.crash(name)
        for name in ("n1", "n2"):
            cluster.start(name)
        cluster.run_for(10)
        assert cluster.leader() is None
        cluster.start("n3")
        cluster.elect()

    def test_five_node_cluster_stays_available_during_node_replacement(self) -> None:
        cluster = Gated(("n1", "n2", "n3", "n4", "n5"))
        leader = cluster.elect()
        lost, *others = (name for name in cluster.names if name != leader)
        cluster.propose(leader, b"E")
        cluster.run_for(0.5)
        cluster.lose_disk(lost)
        cluster.bootstrap = False
        cluster.start(lost)
        cluster.propose(leader, b"F")
        cluster.replace(lost)
        cluster.run_for(1)
        cluster.crash(leader)
        cluster.crash(others[0])
        second = cluster.elect()
        cluster.propose(second, b"G")
        cluster.run_for(1)
        assert cluster.hosts[lost].payloads == [b"E", b"F", b"G"]


class TestWhatAnAdmittedNodeMayDo:
    """Tests of a replacement node, n1, that was admitted by entry 3 and has only begun to catch up."""

    @pytest.fixture
    def newcomer(self) -> tuple[Kernel, PeerRegistry]:
        place, clock = Place(9), VirtualClock()
        book = place.open_registry("n1", bootstrap=False)
        for peer in ("n2", "n3"):
            theirs = HandshakeIdentity(bytes.fromhex(directory_id(int(peer[1]))), state=MEMBER)
            assert book.check_peer(peer, theirs).code == ACCEPTED
            book.on_peer_accepted(peer, theirs, through_verdict(3))
        made = Kernel(
            KernelConfig(node="n1", peers=("n2", "n3")),
            place.journal,
            RecordingHost(),
            clock=clock,
            rng=random.Random(0),  # noqa: S311 - a seeded run
            registry=book,
        )
        for peer in ("n2", "n3"):
            made.on_peer_connected(peer)
        say(made)
        return made, book

    def test_replacement_node_neither_votes_nor_campaigns_while_catching_up(
        self, newcomer: tuple[Kernel, PeerRegistry]
    ) -> None:
        node, _ = newcomer
        node.receive("n2", PreVoteRequest(7, 9, 6))
        node.receive("n2", VoteRequest(7, 9, 6, is_transfer=True))
        for _ in range(5):
            node._clock.now += 5  # type: ignore[attr-defined]
            node.tick()
        assert not [m for _, m in say(node) if not isinstance(m, TermNotice)]
        assert node.term == 7
        assert node.stats.elections == 0

    def test_replacement_node_votes_only_in_terms_after_the_term_it_joined_in(
        self, newcomer: tuple[Kernel, PeerRegistry]
    ) -> None:
        """A node that rejoins with a replaced disk must not vote in the Raft term in which it rejoins.

        It may already have voted in that term before its old disk was lost.
        """
        node, book = newcomer
        entries = ((4, b"\x10E"), (4, encode_admit_entry("n1", directory_id(9))))
        node.receive("n2", Append(4, 3, 1, 0, 1, entries))
        node.tick()
        assert not book.may_vote(5), "its admit entry is committed, but not yet on its disk"
        assert say(node) == [("n2", Ack(4, 4, True, False, 1))]
        node.tick()
        assert not book.may_vote(4)
        node._clock.now += 5  # type: ignore[attr-defined]
        node.receive("n3", VoteRequest(4, 9, 4))
        assert say(node) == []
        node.receive("n3", PreVoteRequest(5, 3, 4))
        node.receive("n3", VoteRequest(5, 3, 4))
        assert say(node) == [("n3", PreVote(5)), ("n3", Vote(5))]

    def test_replacement_node_remembers_the_first_term_it_may_vote_in_after_restart(
        self, newcomer: tuple[Kernel, PeerRegistry]
    ) -> None:
        _, book = newcomer
        book.enable_voting_if_caught_up(commit_index=3, term=4)
        again = PeerRegistry.open(
            book._files, node="n1", directory=directory_id(9), members=NAMES, bootstrap=True
        )
        assert not again.may_vote(4)
        assert again.may_vote(5)


def through_verdict(admit_index: int) -> HandshakeVerdict:
    """Return the handshake verdict that accepts a data directory admitted by the log entry at index `admit_index`."""
    return HandshakeVerdict(ACCEPTED, admit_index)


def test_leader_counts_a_replacement_nodes_acks_only_from_the_entry_that_added_the_node() -> None:
    clock = VirtualClock()
    book = Place(1).open_registry("n1", bootstrap=True)
    for peer in ("n2", "n3"):
        book.on_peer_accepted(
            peer, HandshakeIdentity(bytes.fromhex(directory_id(int(peer[1])))), through_verdict(0)
        )
    leader = kernel("n1", ("n2", "n3"), clock=clock, registry=book)
    clock.now += 1
    leader.tick()
    leader.receive("n2", PreVote(1))
    leader.tick()
    leader.receive("n2", Vote(1))
    leader.tick()
    say(leader)
    assert leader.is_leader
    leader.receive("n3", Ack(1, 3, True, False, 1))
    assert leader.match_index["n3"] == 2
    leader.on_peer_disconnected("n3")
    assert leader.propose_new_directory("n3", directory_id(33))
    assert leader.match_index["n3"] == 0
    leader.tick()
    say(leader)
    leader.receive("n2", Ack(1, 4, True, False, 1))
    leader.tick()
    assert leader.commit_index == 3  # by n1 and n2, without n3
    leader.on_peer_connected("n3")
    leader.receive("n3", Ack(1, 3, True, False, 1))
    assert leader.match_index["n3"] == 0
    leader.receive("n3", Ack(1, 4, True, False, 2))
    assert leader.match_index["n3"] == 3


class TestThePeerBook:
    def founders(self) -> dict[str, PeerRegistry]:
        return {
            name: Place(place).open_registry(name, bootstrap=True)
            for place, name in enumerate(NAMES, 1)
        }

    def test_replacement_node_gets_higher_boot_ids_than_the_nodes_it_replaces(self) -> None:
        """Each start of a node gets an id, and a node with a replaced disk must not reuse the ids of its earlier starts.

        The ids mark the node's operations in the Raft log, so a reused id could give a new client an old operation's result.
        """
        place = Place(1)
        founder = place.open_registry("n1", bootstrap=True)
        assert [founder.boot_id(1), founder.boot_id(2)] == [1, 2]
        newcomer = Place(2).open_registry("n1", bootstrap=False)
        newcomer.record_new_directory("n1", 7, newcomer.directory)
        assert newcomer.boot_id(1) > founder.boot_id(5_000)
        again = Place(3).open_registry("n1", bootstrap=False)
        again.record_new_directory("n1", 9, again.directory)
        assert again.boot_id(1) > newcomer.boot_id(2_000)

    def test_bootstrapping_node_may_vote_only_after_a_handshake_with_all_initial_members(
        self,
    ) -> None:
        """A node of a new cluster may vote only after it has learned the data directory id of every initial member.

        It needs those ids in order to refuse a member whose disk is later wiped or replaced.
        """
        books = self.founders()
        assert handshake(books["n1"], books["n2"])
        assert not books["n1"].may_vote(1)
        assert handshake(books["n1"], books["n3"])
        assert books["n1"].may_vote(1)
        assert not books["n2"].may_vote(1)
        assert books["n1"].build_introduction().state == MEMBER
        assert books["n2"].build_introduction().state == FOUNDER
        assert handshake(books["n2"], books["n3"])
        assert books["n2"].may_vote(1)

    def test_handshake_refuses_a_non_bootstrapping_node_with_an_unknown_data_directory(
        self,
    ) -> None:
        books = self.founders()
        late = Place(7).open_registry("n3", bootstrap=False)
        assert late.build_introduction().state == NEWCOMER
        assert books["n1"].check_peer("n3", late.build_introduction()).code == NEW_DIRECTORY
        assert books["n1"].refused == {"n3": directory_id(7)}
        other = Place(8).open_registry("n2", bootstrap=False)
        assert other.check_peer("n3", late.build_introduction()).code == NEW_DIRECTORY

    def test_handshake_refuses_a_peer_with_different_state_machine_limits(self) -> None:
        """A node must refuse a peer with different capacity limits, such as the maximum number of stored results.

        The two nodes would compute different states from the same Raft log.
        """
        books = self.founders()
        other = HandshakeIdentity(bytes.fromhex(directory_id(2)), b"x" * 16, FOUNDER)
        assert books["n1"].check_peer("n2", other).code == LIMITS_MISMATCH

    def test_corrupt_peer_registry_file_fails_startup(self) -> None:
        """A node must refuse to start if the file that lists its peers' data directory ids is corrupt.

        Without that list, it could not recognize a peer whose disk was wiped or replaced.
        """
        place = Place(1)
        place.open_registry("n1", bootstrap=True)
        data = bytearray(place.disk.file_contents(WHERE, PEERS_FILE_NAME))
        data[20] ^= 1
        place.disk.corrupt_file(WHERE, PEERS_FILE_NAME, bytes(data))
        with pytest.raises(EngineFailure, match="peers has a wrong checksum"):
            place.open_registry("n1", bootstrap=True)

    def test_old_node_stops_when_the_log_says_it_was_replaced(self) -> None:
        book = self.founders()["n3"]
        with pytest.raises(EngineFailure, match="n3 was replaced"):
            book.record_new_directory("n3", 9, directory_id(33))

    def test_replaying_an_older_node_replacement_does_not_undo_a_newer_one(self) -> None:
        book = self.founders()["n1"]
        assert book.record_new_directory("n3", 9, directory_id(33))
        assert book.record_new_directory("n3", 12, directory_id(34))
        assert not book.record_new_directory("n3", 9, directory_id(33))
        assert book.admitted_directories() == [("n3", 12, directory_id(34))]

    def test_data_directory_is_marked_bootstrapped_only_after_initial_members_handshake(
        self, tmp_path: Path
    ) -> None:
        from holdfast_coordinator.raft.storage.disk import OsDisk

        assert not is_bootstrapped(tmp_path / "n1")
        files = OsDisk().open_directory(tmp_path / "n1")
        book = PeerRegistry.open(
            files, node="n1", directory=directory_id(1), members=("n1", "n2"), bootstrap=True
        )
        assert not is_bootstrapped(tmp_path / "n1")
        book.on_peer_accepted(
            "n2", HandshakeIdentity(bytes.fromhex(directory_id(2))), through_verdict(0)
        )
        assert is_bootstrapped(tmp_path / "n1")
        files.close()
