"""Message-by-message tests of Raft replication: what is sent, what counts as acknowledged, and what is committed."""

from __future__ import annotations

import itertools
from collections import Counter

import pytest
from one_node import HEARTBEAT, JUST, LONGEST, SHORTEST, Node, follower, leader
from raft_schedules import append, own

from holdfast_coordinator.raft.core.leadership_transfer import (
    TRANSFER_RETRY_SECONDS,
    TRANSFER_TIMEOUT_SECONDS,
)
from holdfast_coordinator.raft.core.messages import (
    Ack,
    Append,
    Message,
    PreVote,
    PreVoteRequest,
    TermNotice,
    TimeoutNow,
)
from holdfast_coordinator.raft.core.replication import REPLICATION_BYTES_PER_TICK
from holdfast_coordinator.raft.errors import EngineFailure


def appends(said: list[tuple[str, Message]]) -> dict[str, Append]:
    """Return the last `Append` sent to each peer."""
    return {peer: each for peer, each in said if isinstance(each, Append)}


def acknowledge(node: Node, *peers: str, up_to: int | None = None, term: int = 1) -> None:
    """Make `peers` acknowledge the leader's whole log, or only the entries through `up_to`."""
    last = node.kernel.last_index if up_to is None else up_to
    for peer in peers:
        node.hears(peer, Ack(term, last + 1, True, False, node.stamps[peer]))


def established(*peers: str, **config: int) -> Node:
    """Return a leader whose first entry is committed."""
    node = leader(*peers, **config)
    node.after(JUST)
    acknowledge(node, *(peers or ("n2", "n3")))
    node.after(0)
    assert node.kernel.commit_index == node.kernel.last_index
    return node


def propose(node: Node, *payloads: bytes) -> list[tuple[str, Message]]:
    node.host.queue += payloads
    return node.after(JUST)


class TestWhatIsSent:
    def test_new_entries_go_to_every_connected_peer_at_once(self) -> None:
        node = established()
        last = node.kernel.last_index
        sent = appends(propose(node, b"a", b"b"))
        assert sorted(sent) == ["n2", "n3"]
        assert [command[1:] for _, command in sent["n2"].entries] == [b"a", b"b"]
        assert (sent["n2"].prev_index, sent["n2"].prev_term) == (last, 1)
        node.kernel.on_peer_disconnected("n3")
        assert sorted(appends(propose(node, b"c"))) == ["n2"]
        node.kernel.on_peer_connected("n3")
        missed = appends(node.after(0))["n3"]
        assert (missed.prev_index, len(missed.entries)) == (last + 2, 1)

    def test_heartbeat_is_sent_only_when_due(self) -> None:
        node = established()
        node.after(HEARTBEAT + JUST)
        assert node.after(HEARTBEAT) == []
        due = appends(node.after(JUST))
        assert sorted(due) == ["n2", "n3"]
        assert due["n2"].entries == ()

    def test_proposals_stop_at_uncommitted_entry_limit(self) -> None:
        node = established(max_uncommitted_entries=3)
        propose(node, *[b"x"] * 5)
        assert node.kernel.last_index - node.kernel.commit_index == 3
        propose(node)
        assert len(node.host.queue) == 2
        acknowledge(node, "n2", up_to=node.kernel.last_index - 1)
        node.after(0)
        assert node.kernel.last_index - node.kernel.commit_index == 3
        assert node.host.queue == type(node.host.queue)()

    def test_leader_stops_with_an_error_when_an_oversized_entry_is_proposed(self) -> None:
        """A leader must stop with an error instead of appending a Raft log entry that exceeds the size limit.

        Its followers would reject the entry, so it could never be committed.
        """
        node = established(max_entry_bytes=10)
        assert appends(propose(node, bytes(10)))
        with pytest.raises(EngineFailure, match="11 bytes was proposed; the limit is 10"):
            propose(node, bytes(11))

    def test_replication_pauses_while_peer_connection_is_full(self) -> None:
        node = established()
        node.kernel.pause_peer("n3")
        assert sorted(appends(propose(node, b"a"))) == ["n2"]
        assert sorted(appends(node.after(HEARTBEAT + JUST))) == ["n2"]
        node.kernel.resume_peer("n3")
        sent = appends(node.after(0))
        assert len(sent["n3"].entries) == 1
        node.kernel.resume_peer("n3")
        assert node.after(0) == []

    def test_long_backlog_is_sent_in_bounded_batches(self) -> None:
        payload = bytes(REPLICATION_BYTES_PER_TICK // 4)
        node = established(max_entry_bytes=len(payload))
        node.host.queue += [payload] * 10
        shares: dict[str, list[int]] = {"n2": [], "n3": []}
        for _ in range(4):
            sent = Counter[str]()
            for peer, each in node.after(0):
                assert isinstance(each, Append)
                sent[peer] += len(each.entries)
            for peer, share in shares.items():
                share.append(sent[peer])
        for share in shares.values():
            assert sum(share) == 10
            assert max(share) < 8

    def test_disconnect_discards_pending_appends(self) -> None:
        node = established()
        node.host.queue.append(b"a")
        node.kernel.tick()
        node.kernel.on_peer_disconnected("n3")
        node.kernel.on_peer_connected("n3")
        first = [each for each in node.hears("n2", TermNotice(0)) if isinstance(each[1], Append)]
        assert [peer for peer, _ in first] == ["n2"]

    def test_disconnect_discards_pending_responses(self) -> None:
        node = follower()
        node.clock.now += SHORTEST
        for peer in ("n2", "n3"):
            node.kernel.receive(peer, PreVoteRequest(2, 2, 1))
        node.kernel.on_peer_disconnected("n3")
        node.kernel.on_peer_connected("n3")
        assert node.hears("n2", TermNotice(0)) == [("n2", PreVote(2))]


class TestWhatIsCommitted:
    def test_entry_commits_exactly_at_quorum(self) -> None:
        node = established("n2", "n3", "n4", "n5")
        before = node.kernel.commit_index
        propose(node, b"a", b"b")
        acknowledge(node, "n4", up_to=before + 2)
        node.after(0)
        assert node.kernel.commit_index == before
        acknowledge(node, "n2", up_to=before + 1)
        node.after(0)
        assert (node.kernel.commit_index, node.host.payloads) == (before + 1, [b"a"])
        acknowledge(node, "n5", up_to=before + 2)
        node.after(0)
        assert node.host.payloads == [b"a", b"b"]

    def test_duplicate_acks_from_one_peer_count_once(self) -> None:
        node = established("n2", "n3", "n4", "n5")
        before = node.kernel.commit_index
        propose(node, b"a")
        acknowledge(node, "n2")
        acknowledge(node, "n2")
        acknowledge(node, "n2", up_to=before)
        node.after(0)
        assert node.kernel.commit_index == before
        assert node.kernel.match_index == {
            "n2": before + 1,
            "n3": before,
            "n4": before,
            "n5": before,
        }

    @pytest.mark.parametrize(("term", "beyond", "later"), [(0, 0, 0), (1, 1, 0), (1, 0, 1)])
    def test_stale_term_or_unsolicited_ack_does_not_commit(
        self, term: int, beyond: int, later: int
    ) -> None:
        node = established()
        propose(node, b"a")
        stamp = max(node.stamps.values())
        node.hears("n2", Ack(term, node.kernel.last_index + 1 + beyond, True, False, stamp + later))
        node.after(0)
        assert node.host.payloads == []
        node.hears("n2", Ack(1, node.kernel.last_index + 1, True, False, stamp))
        node.after(0)
        assert node.host.payloads == [b"a"]

    def test_leader_steps_down_on_response_from_higher_term(self) -> None:
        node = established()
        node.hears("n2", Ack(3, 2, True, False, 1))
        assert (node.kernel.term, node.kernel.is_leader, node.kernel.leader) == (3, False, None)


class TestWithoutAMajority:
    def test_leader_without_quorum_steps_down_after_max_election_timeout(self) -> None:
        """A leader must step down if no majority acknowledges its messages for the longest election timeout.

        This holds even while its connections to the followers stay open.
        """
        node = established()
        heard_at = node.clock.now
        while node.clock.now < heard_at + LONGEST - HEARTBEAT:
            node.after(HEARTBEAT / 2)
            assert node.kernel.is_leader
        while node.clock.now < heard_at + LONGEST + 2 * HEARTBEAT:
            node.after(HEARTBEAT / 2)
        assert not node.kernel.is_leader

    def test_delayed_old_ack_does_not_shorten_leader_lease(self) -> None:
        """A leader that a majority has recently acknowledged must refuse to support an election.

        A delayed acknowledgement of an older message must not make it forget the recent ones.
        """
        node = established()
        old = node.stamps["n2"]
        last = node.kernel.last_index
        node.after(SHORTEST)
        acknowledge(node, "n2", "n3")
        for peer in ("n2", "n3"):
            node.hears(peer, Ack(1, last + 1, False, True, old))
        node.clock.now += SHORTEST / 2
        assert node.hears("n2", PreVoteRequest(2, 99, 1)) == []
        assert node.dropped("pre-vote against a live leader") == 1


class TestAFollower:
    def test_follower_trusts_commit_index_once_leader_commits_in_its_term(self) -> None:
        """A follower uses the leader's commit index to judge whether it has caught up, but a new leader's may be too low.

        The follower must trust the index only if it points to an entry of the leader's own Raft term, or lies beyond the
        follower's log, which proves that the follower is behind.
        """
        node = follower(entries=2)
        node.clock.now += SHORTEST
        node.hears("n3", Append(2, 3, 3, 1, 1, ()))
        assert node.kernel.leader_commit_index is None
        node.hears("n3", Append(2, 9, 3, 1, 2, ()))
        assert node.kernel.leader_commit_index == 9
        node.hears("n3", Append(2, 4, 3, 1, 3, own(4, 4, term=2)))
        assert node.kernel.leader_commit_index == 4
        node.after(SHORTEST + JUST)
        assert node.kernel.leader is None
        assert node.kernel.leader_commit_index is None

    def test_follower_commits_only_prefix_matching_leader(self) -> None:
        """A follower must commit only the part of its Raft log that is known to match the current leader's.

        Its later entries may come from an earlier leader, even if the current leader's commit index covers their positions.
        """
        node = follower(entries=5)
        node.clock.now += SHORTEST
        node.hears("n3", Append(2, 6, 3, 1, 1, ()))
        assert node.kernel.commit_index == 3
        assert node.kernel.last_index == 6

    def test_follower_commit_index_is_capped_at_its_last_entry(self) -> None:
        node = follower(entries=1)
        node.hears("n2", append(2, 4, commit=99, stamp=2))
        assert node.kernel.commit_index == 4

    def test_follower_skips_duplicate_entries_in_append(self) -> None:
        node = follower(entries=4)
        assert node.hears("n2", append(3, 7, stamp=2)) == [("n2", Ack(1, 8, True, False, 2))]
        assert node.kernel.last_index == 7

    def test_follower_applies_committed_entries_on_an_immediate_next_tick(self) -> None:
        node = follower()
        node.kernel.receive("n2", append(2, 3, commit=3, stamp=2))
        assert node.kernel.next_deadline() == 0.0
        node.after(0)
        assert node.kernel.applied_index == 3
        assert (node.kernel.next_deadline() or 0.0) > node.clock.now

    def test_pending_ack_to_former_leader_is_dropped_on_term_change(self) -> None:
        node = follower()
        node.kernel.receive("n2", append(2, 3, stamp=2))
        assert node.hears("n3", TermNotice(4)) == []
        assert node.dropped("ack of an older term") == 1


def test_leader_reports_a_follower_as_lagging_only_while_the_follower_is_connected() -> None:
    """A leader keeps old Raft log entries for a lagging follower only while that follower is connected.

    A disconnected follower can catch up from a snapshot later.
    """
    node = established()
    has = node.kernel.last_index
    propose(node, b"a", b"b", b"c")
    acknowledge(node, "n2")
    assert not node.kernel.has_follower_behind_index(has + 1)
    assert node.kernel.has_follower_behind_index(has + 2)
    node.kernel.on_peer_disconnected("n3")
    assert not node.kernel.has_follower_behind_index(has + 2)


class TestATransferOfTheLeadership:
    def test_leader_resends_timeout_now_until_the_transfer_times_out(self) -> None:
        node = established()
        propose(node, b"a")
        acknowledge(node, "n3")
        assert node.kernel.transfer_leadership()
        node.host.queue.append(b"b")
        asked = []
        began = node.clock.now
        while node.kernel.is_transferring_leadership:
            asked += [
                (peer, node.clock.now - began)
                for peer, each in node.after(1 / 64)
                if isinstance(each, TimeoutNow)
            ]
            acknowledge(node, "n3")
        assert {peer for peer, _ in asked} == {"n3"}
        times = [at for _, at in asked]
        pauses = [after - before for before, after in itertools.pairwise(times)]
        assert set(pauses) == {TRANSFER_RETRY_SECONDS}
        assert (
            TRANSFER_TIMEOUT_SECONDS < node.clock.now - began <= TRANSFER_TIMEOUT_SECONDS + 1 / 32
        )
        assert list(node.host.queue) == [b"b"]
        node.after(0)
        assert not node.host.queue

    def test_leadership_transfer_ends_on_term_change(self) -> None:
        node = established()
        assert node.kernel.transfer_leadership()
        node.hears("n2", append(node.kernel.last_index, node.kernel.last_index + 1, term=2))
        node.after(0)
        assert not node.kernel.is_transferring_leadership
        assert not node.kernel.transfer_leadership()
