"""Tests of membership changes in a serving cluster: one change at a time, and no decision without a real majority."""

from __future__ import annotations

import random

import pytest
from gated_cluster import NAMES, WHERE, Gated, Place
from held_writer import HeldWriter
from recording_host import RecordingHost

from holdfast_coordinator.raft.core.kernel import Kernel, KernelConfig
from holdfast_coordinator.raft.core.messages import encode_members_entry
from holdfast_coordinator.raft.errors import AdminRefused
from holdfast_coordinator.raft.membership.configuration import Member
from holdfast_coordinator.raft.membership.peers import PEERS_FILE_NAME, HandshakeVerdict
from holdfast_jepsen.doubles.memory_cluster import MemoryJournal
from holdfast_jepsen.doubles.raft_driver import VirtualClock

pytestmark = pytest.mark.slow


def place_of(name: str) -> Member:
    return Member(name, (name, 7701), f"http://{name}:7601")


class Changing(Gated):
    """A cluster whose nodes join and leave. Two nodes connect only if the dialing node has the other as an allowed peer."""

    def _connect(self, one: str, other: str) -> None:
        one, other = sorted((one, other))
        if one in self.nodes and other in self.kernel(one).allowed_peers:
            super()._connect(one, other)

    def join(self, name: str, *, bootstrap: bool = False) -> None:
        """Start a new node with an empty disk, configured with the initial members and itself."""
        self.names = sorted({*self.names, name})
        self.places[name] = Place(int(name[1:]))
        self.bootstrap = bootstrap
        self.members = (*NAMES, name)
        self.start(name)

    def change(self, name: str, *, adds: bool) -> None:
        """Ask the leader to add or remove the member `name`, as an operator would."""
        leader = self.elect()
        self.kernel(leader).change_members(adds=adds, member=place_of(name))
        self.run_round_on_node(leader)

    def live(self, seconds: float) -> None:
        """Run the cluster for `seconds`, while disconnected nodes keep trying to connect."""
        for _ in range(int(seconds * 10)):
            self.run_for(0.1)
            self.knock()

    def voters(self, name: str) -> set[str]:
        return set(self.kernel(name).latest_membership.voters)

    def grow(self, name: str) -> None:
        self.join(name)
        self.change(name, adds=True)
        self.live(1)

    def serves(self, payload: bytes) -> None:
        """Propose `payload`, and assert that every running member applies it."""
        leader = self.elect()
        self.propose(leader, payload)
        self.live(0.5)
        for name in self.kernel(leader).latest_membership.names & self.nodes.keys():
            assert self.hosts[name].payloads[-1] == payload


def test_cluster_grows_from_three_to_five_and_survives_two_failures() -> None:
    cluster = Changing()
    cluster.serves(b"A")
    cluster.grow("n4")
    assert all(cluster.voters(name) == {*NAMES, "n4"} for name in cluster.names)
    cluster.grow("n5")
    assert all(cluster.voters(name) == {*NAMES, "n4", "n5"} for name in cluster.names)
    cluster.serves(b"B")
    assert cluster.hosts["n5"].payloads == [b"A", b"B"]
    cluster.crash("n1")
    cluster.crash("n2")
    cluster.serves(b"C")


def test_all_three_members_are_replaced_one_by_one() -> None:
    cluster = Changing()
    for name in ("n4", "n5", "n6"):
        cluster.grow(name)
    for name in NAMES:
        if cluster.elect() == name:
            with pytest.raises(AdminRefused, match="transfer leadership first"):
                cluster.change(name, adds=False)
            cluster.kernel(name).transfer_leadership()
            cluster.live(1)
        cluster.change(name, adds=False)
        cluster.live(1)
        assert name not in cluster.voters(cluster.elect())
        assert not cluster.kernel(name).latest_membership.member(name)
    for name in NAMES:
        cluster.crash(name)
    cluster.serves(b"Z")
    assert cluster.voters("n5") == {"n4", "n5", "n6"}


def test_cluster_grows_from_one_to_three_and_shrinks_back() -> None:
    cluster = Changing(("n1",))
    cluster.serves(b"A")
    cluster.grow("n2")
    cluster.grow("n3")
    cluster.serves(b"B")
    assert cluster.elect() == "n1"
    for name in ("n3", "n2"):
        cluster.change(name, adds=False)
        cluster.live(1)
    cluster.crash("n2")
    cluster.crash("n3")
    cluster.serves(b"C")


def test_learner_does_not_count_toward_quorum() -> None:
    cluster = Changing()
    leader = cluster.elect()
    cluster.join("n4")
    cluster.change("n4", adds=True)
    cluster.run_for(0.3)
    others = [name for name in NAMES if name != leader]
    cluster.live(0.1)  # n4 is connected; nobody has given it a vote yet
    kernel: Kernel = cluster.kernel(leader)
    assert kernel.latest_membership.learner is not None
    for name in others:
        cluster.isolate(name)
    commit = kernel.commit_index
    cluster.propose(leader, b"E")
    cluster.run_for(0.2)
    assert kernel.commit_index == commit
    cluster.live(2)
    assert cluster.leader() is None


def four() -> tuple[Changing, str]:
    """Return a cluster of four voters, and the name of its leader."""
    cluster = Changing()
    cluster.grow("n4")
    leader = cluster.elect()
    assert len(cluster.voters(leader)) == 4
    return cluster, leader


def test_removed_node_receives_removal_entry_only_after_commit() -> None:
    """A node that is being removed must receive the Raft log entry of its removal only after that entry is committed.

    Otherwise, if the leader crashed, the removed node could be the only one with the newest log. It would neither stand
    for election nor vote for a node with an older log, which could leave the cluster without a leader.
    """
    cluster, leader = four()
    removed, *rest = [name for name in cluster.names if name != leader]
    kernel = cluster.kernel(leader)
    for name in rest:
        cluster.pause_link(leader, name)
    kernel.change_members(adds=False, member=place_of(removed))
    cluster.run_for(0.05)
    assert removed not in cluster.voters(leader)
    assert removed in cluster.voters(removed)
    cluster.crash(leader)
    cluster.run_until(lambda: cluster.leader() is not None, within=5)
    cluster.serves(b"E")


def test_removed_node_learns_of_its_removal() -> None:
    cluster, leader = four()
    removed = next(name for name in cluster.names if name != leader)
    cluster.change(removed, adds=False)
    cluster.live(1)
    assert removed not in cluster.kernel(removed).latest_membership.names
    assert not any(cluster.are_connected(removed, name) for name in cluster.names)
    assert cluster.kernel(removed).leader is None, "its callers have to go elsewhere"
    cluster.serves(b"E")


def test_membership_change_is_reverted_when_its_entry_is_truncated() -> None:
    cluster = Changing()
    leader = cluster.elect()
    cluster.isolate(leader)
    cluster.kernel(leader).change_members(adds=True, member=place_of("n4"))
    assert cluster.kernel(leader).latest_membership.member("n4")
    cluster.live(2)
    assert cluster.elect() != leader
    cluster.heal_all()
    cluster.live(1)
    cluster.serves(b"E")
    assert all(cluster.kernel(name).latest_membership.names == set(NAMES) for name in NAMES)
    assert "n4" not in cluster.kernel(leader).allowed_peers


def test_membership_change_completes_under_continuous_load() -> None:
    cluster = Changing()
    cluster.join("n4")
    cluster.change("n4", adds=True)
    leader = cluster.elect()
    for number in range(300):
        cluster.propose(leader, b"%d" % number)
        cluster.run_for(0.01)
        if number % 10 == 0:
            cluster.knock()
    assert "n4" in cluster.voters(leader)


def test_membership_change_survives_truncation_of_later_entries() -> None:
    kernel = Changing().kernel("n1")
    membership = kernel._membership
    for index, name in ((7, "n4"), (9, "n5")):
        membership.on_entry_appended(
            index, encode_members_entry([*kernel.latest_membership.members, place_of(name)], 0)
        )
    membership.on_log_truncated(7)
    assert kernel.latest_membership.index == 7
    assert kernel.latest_membership.names == {*NAMES, "n4"}


def test_second_membership_change_waits_for_first() -> None:
    """A leader must refuse to add or remove a node while an earlier such change is uncommitted.

    Two concurrent changes could create two majorities that do not overlap.
    """
    cluster, leader = four()
    kernel = cluster.kernel(leader)
    others = [name for name in cluster.names if name != leader]
    for name in others:
        cluster.pause_link(leader, name)
    kernel.change_members(adds=False, member=place_of(others[0]))
    with pytest.raises(AdminRefused, match="another membership change is in progress"):
        kernel.change_members(adds=False, member=place_of(others[1]))
    assert len(cluster.voters(leader)) == 3


def test_new_leader_changes_no_members_before_committing_in_its_term() -> None:
    """A new leader must not add or remove nodes until it has committed a Raft log entry of its own.

    Until then, other nodes' logs may still hold a conflicting, uncommitted membership change from the previous leader.
    """
    cluster = Changing()
    cluster.run_until(lambda: any(cluster.kernel(n).is_leader for n in NAMES), within=10)
    leader = next(name for name in NAMES if cluster.kernel(name).is_leader)
    assert not cluster.kernel(leader).has_own_term_commit
    with pytest.raises(AdminRefused, match="has not committed an entry yet"):
        cluster.kernel(leader).change_members(
            adds=False, member=place_of("n2" if leader == "n1" else "n1")
        )


def test_removal_that_would_lose_quorum_is_refused() -> None:
    cluster, leader = four()
    dead, gone, needed = [name for name in cluster.names if name != leader]
    cluster.crash(dead)
    cluster.change(dead, adds=False)
    cluster.live(1)
    cluster.crash(gone)
    cluster.run_for(0.6)
    with pytest.raises(AdminRefused, match=f"removing {needed} would leave no quorum"):
        cluster.change(needed, adds=False)
    cluster.change(gone, adds=False)
    cluster.live(0.5)
    cluster.serves(b"E")


def test_new_node_joins_existing_cluster_despite_bootstrap_flag() -> None:
    """A node that is started with the flag for creating a new cluster must still be able to join an existing one.

    Holdfast's systemd units and Helm chart always pass that flag.
    """
    cluster = Changing()
    cluster.join("n4", bootstrap=True)
    cluster.live(1)
    assert cluster.kernel("n4").leader is None
    cluster.change("n4", adds=True)
    cluster.live(1)
    cluster.serves(b"E")
    assert cluster.voters("n4") == {*NAMES, "n4"}


def test_extra_node_in_cluster_yml_does_not_change_quorum() -> None:
    """A node that is listed in cluster.yml but was never added to the cluster must not count toward a majority.

    An operator may edit that file everywhere and restart the nodes before running the command that adds the new node.
    """
    cluster = Changing()
    cluster.serves(b"A")
    for name in NAMES:
        cluster.crash(name)
    cluster.members = (*NAMES, "n4", "n5")
    for name in NAMES[:2]:
        cluster.start(name)
    cluster.serves(b"B")
    assert cluster.voters("n1") == set(NAMES)


def test_restarted_node_takes_members_from_log_not_cluster_yml() -> None:
    cluster, _ = four()
    for name in (*NAMES, "n4"):
        cluster.crash(name)
    cluster.members = NAMES
    for name in (*NAMES, "n4"):
        cluster.start(name)
    cluster.live(1)
    assert all(cluster.voters(name) == {*NAMES, "n4"} for name in cluster.names)
    cluster.serves(b"E")


def test_editing_cluster_yml_changes_the_initial_members_only_before_bootstrap() -> None:
    place = Place(1)
    assert place.open_registry("n1", bootstrap=True, members=("n1", "n2", "m3")).founding
    book = place.open_registry("n1", bootstrap=True)
    assert book.founders == set(NAMES)
    for number, name in ((2, "n2"), (3, "n3")):
        book.on_peer_accepted(
            name,
            Place(number).open_registry(name, bootstrap=True).build_introduction(),
            HandshakeVerdict(),
        )
    assert not book.founding
    assert place.open_registry("n1", bootstrap=True, members=("n1", "n2")).founders == set(NAMES)


def test_changed_cluster_yml_during_upgrade_does_not_change_quorum() -> None:
    """An upgraded node must not take its initial member list from cluster.yml, which may have been edited since.

    The previous version did not store that list, so the node must derive it from the peers that it has recorded.
    """
    place = Place(1)
    book = place.open_registry("n1", bootstrap=True)
    for number, name in ((2, "n2"), (3, "n3")):
        book.on_peer_accepted(
            name,
            Place(number).open_registry(name, bootstrap=True).build_introduction(),
            HandshakeVerdict(),
        )
    fields = book._to_json_fields()
    del fields["founders"]
    book._to_json_fields = lambda: fields  # type: ignore[method-assign]
    book._save()
    before = place.disk.file_contents(WHERE, PEERS_FILE_NAME)
    for members in ((*NAMES, "n4", "n5"), NAMES, ("n1", "n2")):
        place.disk.corrupt_file(WHERE, PEERS_FILE_NAME, before)
        again = place.open_registry("n1", bootstrap=True, members=members)
        assert again.founders == set(NAMES)
        assert again.may_vote(1)


class Ticking(VirtualClock):
    """A virtual clock that advances by one millisecond on every read."""

    def __call__(self) -> float:
        self.now += 0.001
        return self.now


def test_non_voter_never_campaigns_despite_clock_jumps() -> None:
    """A node that is not a voter must never start an election, even if its clock jumps between two reads.

    The Raft library pysyncobj reads the clock again after Holdfast does, so it could see an election timeout that
    Holdfast's own check missed.
    """
    clock = Ticking()
    book = Place(1).open_registry("n1", bootstrap=False)
    kernel = Kernel(
        KernelConfig(node="n1", peers=("n2", "n3")),
        MemoryJournal(),
        RecordingHost(),
        clock=clock,
        rng=random.Random(1),  # noqa: S311 - a seeded run
        registry=book,
    )
    kernel.on_peer_connected("n2")
    for _ in range(20_000):
        kernel.tick()
    assert kernel.term == 0
    assert kernel.stats.elections == 0


@pytest.mark.parametrize("seconds", [0.1, 0.2, 0.38])
def test_leader_is_replaced_after_a_node_has_joined_during_its_write(seconds: float) -> None:
    cluster = Changing()
    leader = cluster.elect()
    cluster.change("n4", adds=True)
    cluster.live(0.5)
    journal = cluster.places[leader].journal
    journal.writer, journal.clock, start_write = HeldWriter(), cluster.clock, journal.start_write
    journal.start_write = lambda **_: start_write(in_place=False)
    cluster.join("n4")
    for _ in range(round(seconds / 0.02)):
        cluster.run_for(0.02)
        cluster.knock()
    assert cluster.kernel(leader).commit_index > journal.durable_index
    cluster.crash(leader)
    cluster.live(5)
    assert cluster.leader() is not None
    assert "n4" in cluster.voters(cluster.leader())
