"""Checks the timing rules of docs/internals/engine.md: timeouts, the leader lease, responses and transfers away from slow leaders.

Breaking one of these rules loses no data, but deposes a healthy leader or prolongs an outage. The limits are copied from that
document, and deliberately not imported from the product.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final, NoReturn

from holdfast_coordinator.raft.core.messages import (
    Ack,
    Message,
    PreVote,
    PreVoteRequest,
    SnapshotResponse,
    TermNotice,
    Vote,
    VoteRequest,
)
from holdfast_jepsen.kernels.history import History, Situation, Violation
from holdfast_jepsen.kernels.safety import FROM_LEADER, is_quorum, is_up_to_date

if TYPE_CHECKING:
    from holdfast_coordinator.raft.storage.writer import JournalWrite
    from holdfast_jepsen.kernels.node import Node

LEASE_FRACTION: Final = 0.75
SLOW_SYNC_SECONDS: Final = 0.025
SYNCS_PER_ELECTION_TIMEOUT: Final = 5
BACKOFF_FACTOR_MAX: Final = 40
HOLD_DOWN_SECONDS: Final = 10.0
SLACK_SECONDS: Final = 0.003
"""The tolerance for rounding to milliseconds, and for the lateness of a timer."""

_RESPONSES: Final = (Ack, SnapshotResponse)


class TimingChecker:
    """Checks that one Raft node starts elections, votes, responds, steps down and writes neither too early nor too late."""

    def __init__(self, node: Node, history: History) -> None:
        self._node = node
        self._history = history
        self._shortest, self._longest = node.config.election_s
        self._term = node.kernel.term
        self._is_leader = False
        self._led_term = -1
        self._leader_heard_at = -math.inf
        self._has_lost_connection = False
        """Whether the connection to the leader has closed since its last message, which permits an early election."""
        self._elected_at = self._resumed_at = 0.0
        self._responded_at: dict[str, float] = {}
        """For each peer, when this leader sent the latest message to which that peer has responded."""
        self._overdue_since = math.inf
        self._transfers = 0
        self._transferred_at = -math.inf
        self._stood_at = math.inf
        self._deposed_by_stale_log_in = -1
        self._is_disk_fast = True
        """Whether this process has never had a slow sync."""
        self._defended_term: int | None = None
        """The term that the vote request being handled must leave unchanged, because a leader is live."""
        self._pre_votes_allowed: set[tuple[str, int]] = set()
        self._owed: dict[tuple[str, type], int] = {}
        """The peer and type of each message that this node must send, and how many writes it had finished by then."""

    # Inputs.

    def before_connection_change(self, peer: str, *, is_open: bool) -> None:
        """Record that a connection to a peer has closed or replaced an older one."""
        kernel = self._node.kernel
        self._owed = {key: since for key, since in self._owed.items() if key[0] != peer}
        if peer == kernel.leader:
            self._leader_heard_at, self._has_lost_connection = -math.inf, True
        if is_open and self._is_candidate and peer in kernel.latest_membership.voters:
            self._owe(peer, VoteRequest)

    def before_receive(self, peer: str, message: Message) -> None:
        """Record an incoming message before the node handles it, and note which response the node must send."""
        node, term = self._node, self._term
        if isinstance(message, _RESPONSES):
            if message.term == term == self._led_term:
                known = self._responded_at.get(peer, 0.0)
                self._responded_at[peer] = max(known, message.stamp / 1e6)
        elif isinstance(message, FROM_LEADER):
            if message.term < term:
                self._owe(peer, TermNotice)
            else:
                self._leader_heard_at, self._has_lost_connection = node.now, False
        elif isinstance(message, PreVoteRequest):
            if message.term <= term:
                self._owe(peer, TermNotice)
            elif is_up_to_date(message, node.journal.log) and not self._has_live_leader(peer):
                self._pre_votes_allowed.add((peer, message.term))
                if self._is_free_to_vote(message.term):
                    self._owe(peer, PreVote)
        elif isinstance(message, VoteRequest):
            self._before_vote_request(peer, message)

    def _before_vote_request(self, peer: str, request: VoteRequest) -> None:
        node = self._node
        if request.term < self._term:
            self._owe(peer, TermNotice)
        elif not request.is_transfer and self._has_live_leader(peer):
            self._defended_term = self._term
        elif request.is_transfer or self._is_free_to_vote(request.term):
            is_unspent = request.term > self._term or node.journal.getVotedForNodeId() == peer
            is_electable = is_up_to_date(request, node.journal.log)
            if is_unspent and is_electable and node.registry.may_vote(request.term):
                self._owe(peer, Vote)

    def _owe(self, peer: str, kind: type) -> None:
        self._owed.setdefault((peer, kind), self._node.journal.sync_count)

    def after_receive(self, peer: str, message: Message) -> None:
        """Check any change of role that a message caused, and that the node postpones its next election after a slow split vote."""
        node, kernel = self._node, self._node.kernel
        self.after_step()
        if not isinstance(message, VoteRequest) or message.term < kernel.term:
            return
        log = node.journal.log
        if message.term == self._led_term + 1 and not is_up_to_date(message, log):
            self._deposed_by_stale_log_in = message.term
        is_rival = self._is_candidate and message.term == kernel.term
        if is_rival and self._is_free_to_vote(kernel.term):
            delay = min(node.now - self._stood_at, 2 * self._longest)
            own_rank = log.term, log.index, node.name
            is_better = (message.last_term, message.last_index, peer) > own_rank
            if is_better and delay > self._shortest / 4 + SLACK_SECONDS:
                self._check_next_election(6 * delay, math.inf, f"a slow split vote with {peer}")

    def after_step(self) -> None:
        """Check that any change of term or role in the node's last step obeys the leader lease, quorum check and back-off rules."""
        node, kernel = self._node, self._node.kernel
        term, is_leader = kernel.term, kernel.is_leader
        if self._defended_term is not None:
            if term != self._defended_term:
                self._fail("leader lease", f"followed a candidate of term {term} against a leader")
            self._defended_term = None
        if is_leader and term != self._led_term:
            self._led_term, self._elected_at, self._responded_at = term, node.now, {}
        elif is_leader and not self._is_leader:
            self._resumed_at = node.now
            if not self._has_quorum_within(kernel.timing.quorum_check_ms / 1000 + SLACK_SECONDS):
                self._fail("quorum check", "leads again without recent responses of a quorum")
        is_step_down = self._is_leader and not is_leader and term == self._term
        if is_step_down and self._has_counted_quorum_within(self._longest - SLACK_SECONDS):
            self._fail("quorum check", "stepped down although a quorum responds")
        if term != self._term and node.journal.getVotedForNodeId() == node.name:
            self._stood_at = node.now
        if term != self._term and self._owed:
            self._owed = {key: at for key, at in self._owed.items() if key[1] is not VoteRequest}
        if term != self._term and node.host.announced == (None, term):
            self.check_timeouts()
        self._term, self._is_leader = term, is_leader

    # Outputs.

    def on_send(self, peer: str, message: Message) -> None:
        """Mark a required response as sent, and check that no pre-vote is granted against a live leader or to a stale log."""
        self._owed.pop((peer, type(message)), None)
        if isinstance(message, PreVote) and (peer, message.term) not in self._pre_votes_allowed:
            self._fail("pre-vote", f"supported {peer} against a live leader or a newer log")

    def after_tick(self, leader_before: str | None) -> None:
        """Check that a leader without a quorum steps down, and that a follower does not give up its leader early."""
        node, kernel = self._node, self._node.kernel
        self.after_step()
        if self._is_leader:
            self._check_step_down()
            return
        self._overdue_since = math.inf
        is_given_up = kernel.leader is None and leader_before not in (None, node.name)
        if is_given_up and self._is_disk_fast and node.journal.getVotedForNodeId() != node.name:
            silence = node.now - self._leader_heard_at
            is_early = silence < self._shortest and not self._has_lost_connection
            if is_early and node.name in kernel.latest_membership.names:
                self._fail("election timeout", f"gave up its leader after {silence:.3f} s")

    def after_round(self, blocked_seconds: float) -> None:
        """Check the node's timeouts, writes, overdue responses and leadership transfers after a round.

        `blocked_seconds` is the time for which the round has waited for the disk.
        """
        node, kernel, journal = self._node, self._node.kernel, self._node.journal
        if self._is_disk_fast and node.sync_durations:
            self._is_disk_fast = max(node.sync_durations) < SLOW_SYNC_SECONDS
        if (write := journal.finished_write) is not None and write.seconds >= SLOW_SYNC_SECONDS:
            self.check_timeouts(write.sync_seconds)
            if write.seconds > node.config.heartbeat_s:
                self._after_long_write(write, blocked_seconds)
        is_idle = journal.write_in_flight is None
        if is_idle and journal.is_changed:
            self._fail("idle disk", "has changes, but no write in flight")
        for (peer, kind), writes in self._owed.items():
            # A response waits at most for the write that was in flight, and for the next.
            if is_idle or journal.sync_count >= writes + 2:
                self._fail("response", f"owes {peer} a {kind.__name__}")
        if kernel.stats.slow_disk_transfers != self._transfers:
            self._check_slow_disk_transfer()

    def check_timeouts(self, sync_seconds: float = 0.0) -> None:
        """Check that the timeouts have backed off as far as the last sync and the failed elections demand, and no further."""
        node, timing = self._node, self._node.kernel.timing
        doublings = min(max(node.host.terms_without_leader - 2, 0), 3)
        self._history.situations[Situation.ELECTION_BACKOFF] += doublings > 0

        def find_timeout(seconds: float) -> float:
            wanted = max(self._shortest * 2.0**doublings, SYNCS_PER_ELECTION_TIMEOUT * seconds)
            return min(wanted, self._shortest * BACKOFF_FACTOR_MAX)

        low = find_timeout(sync_seconds if sync_seconds >= SLOW_SYNC_SECONDS else 0.0)
        high = find_timeout(max(node.sync_durations, default=0.0))
        if not low - SLACK_SECONDS <= timing.election_ms_min / 1000 <= high + SLACK_SECONDS:
            self._fail("back-off", f"has {timing}; expected a timeout of {low:.3f} to {high:.3f} s")
        limit_ms = self._longest * BACKOFF_FACTOR_MAX * 1000
        if not timing.election_ms_max - 1 <= timing.quorum_check_ms <= limit_ms + 1:
            self._fail("back-off", f"has a quorum check out of range: {timing}")

    # Rules.

    def _after_long_write(self, write: JournalWrite, blocked_seconds: float) -> None:
        node, kernel = self._node, self._node.kernel
        self._leader_heard_at = min(self._leader_heard_at + blocked_seconds, node.now)
        if kernel.leader is None and kernel.term == self._deposed_by_stale_log_in:
            if node.registry.may_vote(kernel.term):
                self._check_next_election(
                    0.0, 2 * write.sync_seconds, "a candidate with an older log deposed it"
                )
        elif not self._is_leader and not self._has_lost_connection:
            self._check_next_election(
                kernel.timing.election_ms_min / 1000, math.inf, "a long write"
            )

    def _check_next_election(self, earliest: float, latest: float, cause: str) -> None:
        node = self._node
        deadline, write = node.kernel.next_deadline(), node.journal.write_in_flight
        longest = node.kernel.timing.election_ms_max / 1000
        hung_at = math.inf if write is None else write.sync_started_at + longest
        if deadline and deadline < hung_at - SLACK_SECONDS:  # else it may be that of other work
            wait = deadline - node.now
            if not earliest - SLACK_SECONDS <= wait <= latest + SLACK_SECONDS:
                self._fail("election timeout", f"would stand {wait:.3f} s after {cause}")

    @property
    def _is_candidate(self) -> bool:
        """Whether this process is a candidate in its current term, which has no leader yet."""
        node = self._node
        has_stood = self._stood_at < math.inf and node.journal.getVotedForNodeId() == node.name
        return has_stood and node.kernel.term not in self._history.leaders

    def _has_live_leader(self, candidate: str) -> bool:
        """Return whether this node must refuse `candidate` its vote, because another leader's lease is certainly still valid."""
        lease = self._shortest * LEASE_FRACTION - SLACK_SECONDS
        if self._is_leader:
            return self._has_counted_quorum_within(lease)
        node = self._node
        return node.now - self._leader_heard_at < lease and candidate != node.kernel.leader

    def _is_free_to_vote(self, term: int) -> bool:
        """Return whether this node may vote in `term`, and the lease of its last leader has certainly expired."""
        node = self._node
        is_silent = node.now - self._leader_heard_at > self._shortest * LEASE_FRACTION
        is_fast = max(node.sync_durations, default=0.0) < SLOW_SYNC_SECONDS and self._is_disk_fast
        return is_silent and is_fast and not self._is_leader and node.registry.may_vote(term)

    def _has_quorum_within(self, seconds: float) -> bool:
        """Return whether this node was elected in the last `seconds`, or a quorum has responded to messages sent since then."""
        node = self._node
        since = node.now - seconds
        recent = [peer for peer, at in self._responded_at.items() if at > since]
        return self._elected_at > since or is_quorum([node.name, *recent], node.journal.log)

    def _has_counted_quorum_within(self, seconds: float) -> bool:
        """Return whether a quorum has responded to messages sent in the last `seconds`, excluding ignorable responses.

        A leader may ignore peers whose disk was replaced, and responses to messages from before it resumed leading.
        """
        node, log = self._node, self._node.journal.log
        since = max(node.now - seconds, self._resumed_at)
        doubtful = log.admitted.keys() | node.registry.pending_replacements.keys()
        doubtful |= {name for name, known in node.registry.known.items() if known.admit_index}
        recent = {peer for peer, at in self._responded_at.items() if at > since}
        return is_quorum([node.name, *(recent - doubtful)], log)

    def _check_step_down(self) -> None:
        node = self._node
        if self._has_quorum_within(self._longest) or self._has_quorum_within(
            node.kernel.timing.quorum_check_ms / 1000 + SLACK_SECONDS
        ):
            self._overdue_since = math.inf
        elif node.now > self._overdue_since + 2 * node.config.heartbeat_s:
            self._fail("quorum check", "still leads without responses of a quorum")
        else:
            self._overdue_since = min(self._overdue_since, node.now)

    def _check_slow_disk_transfer(self) -> None:
        node = self._node
        if node.now < self._transferred_at + HOLD_DOWN_SECONDS:
            self._fail("slow-disk transfer", "started a second transfer within the hold-down time")
        if node.kernel.commit_index <= node.journal.durable_index:
            self._fail("slow-disk transfer", "started a transfer, but no commit had overtaken it")
        write = node.journal.write_in_flight
        is_hanging = write is not None and node.now - write.sync_started_at > self._shortest
        slow = [seconds for seconds in node.sync_durations if seconds >= SLOW_SYNC_SECONDS]
        if not is_hanging and not slow:
            self._fail("slow-disk transfer", "started a transfer without a slow sync")
        self._transfers, self._transferred_at = node.kernel.stats.slow_disk_transfers, node.now
        self._history.situations[Situation.SLOW_DISK_TRANSFER] += 1

    def _fail(self, rule: str, detail: str) -> NoReturn:
        raise Violation(f"{rule}: {self._node.name} {detail}")
