"""Message-by-message tests of membership changes: learners, their promotion to voters, and refused changes."""

from __future__ import annotations

import pytest
from gated_cluster import Gated, Place, directory_id
from one_node import HEARTBEAT, JUST, SHORTEST, Node
from test_membership import Changing
from test_replication_rules import acknowledge, established, propose

from holdfast_coordinator.raft.core.messages import MembershipNotice
from holdfast_coordinator.raft.errors import AdminRefused
from holdfast_coordinator.raft.membership.configuration import Configuration, Member
from holdfast_coordinator.raft.membership.peers import (
    FOUNDER,
    MEMBER,
    HandshakeIdentity,
    HandshakeVerdict,
    RegisteredDirectory,
)
from holdfast_coordinator.raft.membership.reconfiguration import Membership

N4 = Member("n4", ("there", 4), "http://there:4")


def joining() -> Node:
    """Return the leader of three voters, with a connected learner n4 that has no entries yet."""
    node = established()
    node.kernel.change_members(adds=True, member=N4)
    acknowledge(node, "n2", "n3", up_to=node.kernel.last_index - 1)
    node.after(0)
    acknowledge(node, "n2", "n3")
    node.kernel.on_peer_connected("n4")
    node.after(JUST)
    return node


def voters(node: Node) -> str:
    return " ".join(sorted(node.kernel.latest_membership.voters))


def beat(node: Node) -> None:
    """Advance to the leader's next heartbeat, at which it checks whether to promote its learner."""
    node.after(HEARTBEAT + JUST)


class TestALearner:
    def test_learner_is_promoted_after_catching_up(self) -> None:
        node = joining()
        beat(node)
        goal = node.kernel.last_index
        acknowledge(node, "n2", "n3")
        beat(node)
        assert voters(node) == "n1 n2 n3"
        acknowledge(node, "n2", "n3")
        acknowledge(node, "n4", up_to=goal - 1)
        beat(node)
        assert voters(node) == "n1 n2 n3"
        acknowledge(node, "n2", "n3", "n4")
        beat(node)
        assert voters(node) == "n1 n2 n3 n4"

    def test_learner_that_caught_up_slowly_is_promoted_only_after_acking_the_newer_entries(
        self,
    ) -> None:
        node = joining()
        beat(node)
        goal = node.kernel.last_index
        for _ in range(int(SHORTEST / HEARTBEAT) + 1):
            propose(node, b"x")
            acknowledge(node, "n2", "n3")
            beat(node)
        acknowledge(node, "n4", up_to=goal)
        beat(node)
        assert voters(node) == "n1 n2 n3"
        acknowledge(node, "n2", "n3")
        acknowledge(node, "n4", up_to=node.kernel.last_index - 1)
        beat(node)
        assert voters(node) == "n1 n2 n3"
        acknowledge(node, "n2", "n3", "n4")
        beat(node)
        assert voters(node) == "n1 n2 n3 n4"

    def test_learner_does_not_inherit_the_catch_up_goal_of_a_removed_learner(self) -> None:
        node = joining()
        beat(node)
        for adds, member in [(False, N4), (True, Member("n5", ("there", 5), "http://there:5"))]:
            node.kernel.change_members(adds=adds, member=member)
            beat(node)
            acknowledge(node, "n2", "n3")
            beat(node)
        last_before_connecting = node.kernel.last_index
        node.kernel.on_peer_connected("n5")
        beat(node)
        acknowledge(node, "n2", "n3", "n5", up_to=last_before_connecting)
        beat(node)
        assert voters(node) == "n1 n2 n3"
        acknowledge(node, "n2", "n3", "n5")
        beat(node)
        assert voters(node) == "n1 n2 n3 n5"

    def test_learner_catches_up_again_after_another_directory_is_admitted_for_it(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        node = joining()
        beat(node)
        first_goal = node.kernel.last_index
        monkeypatch.setattr(Membership, "_find_admit_index", lambda *_: first_goal)
        acknowledge(node, "n2", "n3", "n4")
        beat(node)
        assert voters(node) == "n1 n2 n3"
        acknowledge(node, "n2", "n3", "n4")
        beat(node)
        assert voters(node) == "n1 n2 n3 n4"

    def test_learner_is_not_promoted_while_too_few_voters_are_responsive(self) -> None:
        """A joining node that has caught up must not become a voter while too few of the existing voters respond.

        Going from three voters to four raises the majority to three, which the responding nodes could not provide.
        """
        node = joining()
        beat(node)
        for _ in range(int(SHORTEST / HEARTBEAT) + 1):
            acknowledge(node, "n2")
            beat(node)
        node.kernel.on_peer_disconnected("n2")
        acknowledge(node, "n4")
        beat(node)
        assert voters(node) == "n1 n2 n3"

    def test_learner_that_never_connects_can_be_removed(self) -> None:
        cluster = Changing()
        cluster.change("n4", adds=True)
        cluster.live(0.3)
        assert "n4" in cluster.kernel(cluster.elect()).latest_membership.names
        cluster.change("n4", adds=False)
        cluster.live(0.3)
        assert cluster.voters(cluster.elect()) == {"n1", "n2", "n3"}


class TestWhatIsRefused:
    def test_existing_member_is_not_added_again(self) -> None:
        node = joining()
        last = node.kernel.last_index
        node.kernel.change_members(adds=True, member=N4)
        assert node.kernel.last_index == last
        for wrong in (Member("n4", ("else", 4), N4.http), Member("n4", N4.raft, "http://else")):
            with pytest.raises(AdminRefused, match="n4 is a member already, at there:4"):
                node.kernel.change_members(adds=True, member=wrong)
        with pytest.raises(
            AdminRefused, match="n9 is not a member; the members are n1, n2, n3, n4"
        ):
            node.kernel.change_members(adds=False, member=Member("n9"))

    def test_members_cannot_share_an_address(self) -> None:
        node = joining()
        for _ in range(3):
            beat(node)
            acknowledge(node, "n2", "n3", "n4")
        beat(node)
        for wrong in (Member("n5", N4.raft, "http://else"), Member("n5", ("else", 5), N4.http)):
            with pytest.raises(AdminRefused, match="n4 already uses that address"):
                node.kernel.change_members(adds=True, member=wrong)
        node.kernel.change_members(adds=True, member=Member("n5", ("else", 5)))
        assert node.kernel.latest_membership.learner == Member("n5", ("else", 5), votes=False)


def test_member_list_from_a_peer_updates_allowed_peers_but_not_voters() -> None:
    node = established()

    def told(index: int, *names: str) -> None:
        members = tuple(Member(name, (name, 1)) for name in names)
        node.hears("n2", MembershipNotice(Configuration(index, members)))

    told(17, "n2", "n3", "n7")
    assert sorted(node.kernel.allowed_peers) == ["n2", "n3", "n7"]
    told(9, "n2", "n8")
    assert sorted(node.kernel.allowed_peers) == ["n2", "n3", "n7"]
    told(18, "n3", "n9")
    assert sorted(node.kernel.allowed_peers) == ["n2", "n3", "n9"]
    assert voters(node) == "n1 n2 n3"
    node.kernel.on_peer_connected("n3")
    told_on = [
        each for peer, each in node.after(0) if peer == "n3" and isinstance(each, MembershipNotice)
    ]
    assert [each.configuration.index for each in told_on] == [18]


def test_node_learns_data_directory_ids_from_a_member_list_sent_by_a_peer() -> None:
    """A node that was offline while some peers got new disks must learn their new data directory ids from another node.

    Otherwise it would keep refusing those peers.
    """
    cluster = Gated()
    leader = cluster.elect()
    one, two = (name for name in cluster.names if name != leader)
    members = tuple(
        Member(name, (name, 1), directory=directory_id(number), admit_index=admit_index)
        for name, number, admit_index in ((one, 55, 5), ("n7", 77, 7), ("n8", 88, 0))
    )
    members = (*members, Member("n9", ("n9", 1)))  # it has not come yet
    cluster.kernel(leader).receive(two, MembershipNotice(Configuration(17, members)))
    known = cluster.books[leader].known
    assert known[one] == RegisteredDirectory(directory_id(55), 5)
    assert known["n7"] == RegisteredDirectory(directory_id(77), 7)
    assert known["n8"] == RegisteredDirectory(directory_id(88), 0)
    assert "n9" not in known


def test_duplicate_request_to_replace_a_node_appends_only_one_log_entry() -> None:
    cluster = Gated()
    leader = cluster.elect()
    gone, other = (name for name in cluster.names if name != leader)
    cluster.crash(gone)
    cluster.run_for(0.2)
    cluster.pause_link(leader, other)
    node = cluster.kernel(leader)
    before = node.last_index
    for directory, count in ((77, 1), (77, 1), (78, 2)):
        assert node.propose_new_directory(gone, directory_id(directory))
        assert node.last_index == before + count
    assert not node.propose_new_directory(other, directory_id(79))
    assert not node.propose_new_directory("n9", directory_id(79))


class TestTheBookOnDisk:
    """Tests of how the peer registry persists and counts peers' data directories."""

    def test_peer_registry_changes_survive_restart(self) -> None:
        place = Place(1)
        book = place.open_registry("n1", bootstrap=False)

        def check() -> None:
            again = place.open_registry("n1", bootstrap=False)
            assert again.known == book.known
            assert again.build_introduction() == book.build_introduction()
            assert [again.may_vote(term) for term in range(9)] == [
                book.may_vote(term) for term in range(9)
            ]

        check()
        book.record_new_directory("n1", 7, book.directory)
        check()
        theirs = HandshakeIdentity(
            bytes.fromhex(directory_id(2)), book.build_introduction().limits, MEMBER
        )
        book.on_peer_accepted("n2", theirs, HandshakeVerdict(admit_index=7))
        check()
        book.record_initial_member_directory("n3", directory_id(3))
        check()
        book.record_new_directory("n3", 9, directory_id(33))
        check()
        book.enable_voting_if_caught_up(6, 4)
        assert not book.may_vote(8)
        book.enable_voting_if_caught_up(7, 4)
        check()
        assert [book.may_vote(term) for term in (4, 5)] == [False, True]
        assert book.known["n3"] == RegisteredDirectory(directory_id(33), 9)

    def test_replacement_node_counts_toward_quorum_once_it_has_the_entry_that_added_it(
        self,
    ) -> None:
        book = Place(1).open_registry("n1", bootstrap=True)
        theirs = HandshakeIdentity(
            bytes.fromhex(directory_id(2)), book.build_introduction().limits, FOUNDER
        )
        book.on_peer_accepted("n2", theirs, HandshakeVerdict())
        book.record_new_directory("n3", 9, directory_id(33))
        assert book.can_count_ack("n2", 1, 1)
        assert not book.can_count_ack("n9", 99, 99)
        assert [book.can_count_ack("n3", *at) for at in ((9, 9), (8, 9), (9, 8), (10, 10))] == [
            True,
            False,
            False,
            True,
        ]
        book.pending_replacements["n2"] = directory_id(22)
        assert not book.can_count_ack("n2", 99, 99)
