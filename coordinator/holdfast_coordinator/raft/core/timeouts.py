"""Election timeouts and the leader's quorum check, which back off while disks or the network are slow.

Raft's safety depends on no timeout, and neither does a lease: cluster time advances only by what a leader has measured.
A longer timeout only delays a failover, so each one grows only on evidence that the configured value cannot work:

* Slow syncs of this node lengthen all its timeouts. A node with a healthy disk keeps the configured ones, and so
  replaces a leader that is silent or slow as quickly as ever.
* Slow responses from a quorum lengthen the leader's quorum check.
* Repeated elections without a winner double the election timeout until there is a leader.

If a sync takes the time d (up to 3 s) on every disk, the election timeout is at least 5 d. A test in virtual time, with a d of
0.5 s and of 2 s, requires a failover in less than 19 d.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from holdfast_coordinator.raft.core.replica import Replica
    from holdfast_coordinator.raft.core.sync_history import SyncHistory

log = logging.getLogger("holdfast_coordinator.raft.engine")

SYNCS_PER_ELECTION_TIMEOUT = 5
"""The minimum election timeout as a multiple of the sync duration.

A voter may have to finish a sync and then store its vote, which takes up to three more. A leader that completes a
snapshot is silent for as long.
"""

ROUND_TRIPS_PER_QUORUM_CHECK = 3
"""The timeout of the quorum check as a multiple of the time that a quorum needs to respond."""

BACKOFF_FACTOR_MAX = 40
"""The most by which a timeout is multiplied: 16 to 32 s by default, enough for syncs of 3 s."""

ELECTIONS_WITHOUT_BACKOFF = 2
"""Consecutive elections that use the normal timeout, because healthy nodes also split a vote now and then."""

ELECTION_DOUBLINGS_MAX = 3


class AdaptiveTimeouts:
    """The timeouts in force on one node, in seconds."""

    def __init__(self, replica: Replica, syncs: SyncHistory) -> None:
        self._replica = replica
        self._syncs = syncs
        self._round_trips: dict[str, tuple[float, float]] = {}
        """For each peer that was slow to respond, its longest recent response time and when that expires."""
        self._term = -1
        self._is_backoff_logged = False
        self.elections_without_leader = 0
        """The number of terms that this node has entered since it last knew a leader."""
        self.slow_response_seconds = replica.config.election_s[1] / ROUND_TRIPS_PER_QUORUM_CHECK
        """The response time from which `record_response_time` has an effect."""

    @property
    def election_factor(self) -> float:
        """The factor by which the configured election timeouts are multiplied; 1 on a healthy node."""
        syncs = self._syncs
        doublings = self.elections_without_leader - ELECTIONS_WITHOUT_BACKOFF
        if doublings <= 0 and not syncs.has_slow_syncs:
            return 1.0
        for_disk = self._factor_for_sync(max(syncs.latest_seconds, syncs.recurring_seconds))
        return max(for_disk, 2.0 ** min(doublings, ELECTION_DOUBLINGS_MAX))

    @property
    def leader_lease_factor(self) -> float:
        """The factor for the time during which a silent leader is defended; a single slow sync does not raise it."""
        return self._factor_for_sync(self._syncs.recurring_seconds)

    @property
    def quorum_check_seconds(self) -> float:
        """The time without responses from a quorum after which a leader steps down."""
        longest = self._replica.config.election_s[1]
        if not self._round_trips:
            return longest * self.election_factor
        for_peers = ROUND_TRIPS_PER_QUORUM_CHECK * self._quorum_response_seconds()
        return max(longest * self.election_factor, min(for_peers, longest * BACKOFF_FACTOR_MAX))

    def record_response_time(self, peer: str, seconds: float) -> None:
        """Record how long a peer took to acknowledge an append or to grant a vote."""
        longest = self._replica.config.election_s[1]
        if not self.slow_response_seconds < seconds < longest * BACKOFF_FACTOR_MAX:
            return  # a response that no timeout could await shows an outage, not a slow peer
        now = self._replica.clock()
        known, expires_at = self._round_trips.get(peer, (0.0, now))
        if expires_at <= now or seconds >= known / 2:
            seconds = seconds if expires_at <= now else max(seconds, (known + seconds) / 2)
            self._round_trips[peer] = seconds, now + 2 * longest + 4 * seconds

    def on_leader_change(self, leader: str | None, term: int) -> None:
        """Count the terms that pass without a leader."""
        if leader is not None:
            self.elections_without_leader = 0
        elif 0 <= self._term < term:
            self.elections_without_leader += 1
        self._term = term

    def log_if_changed(self) -> None:
        """Log when the timeouts start to back off, and when they have recovered."""
        shortest, longest = self._replica.config.election_s
        quorum_check = self.quorum_check_seconds
        if (quorum_check > longest) == self._is_backoff_logged:
            return
        self._is_backoff_logged = quorum_check > longest
        fields = {
            "election_ms_min": round(shortest * self.election_factor * 1000),
            "quorum_check_ms": round(quorum_check * 1000),
        }
        if self._is_backoff_logged:
            log.warning("timeouts_backed_off", extra=fields)
        else:
            log.info("timeouts_recovered", extra=fields)

    def _factor_for_sync(self, seconds: float) -> float:
        factor = SYNCS_PER_ELECTION_TIMEOUT * seconds / self._replica.config.election_s[0]
        return min(max(factor, 1.0), BACKOFF_FACTOR_MAX)

    def _quorum_response_seconds(self) -> float:
        """Return the response time of the slowest voter that a quorum needs, or 0 if a quorum is not slow."""
        replica = self._replica
        now, voter_set = replica.clock(), replica.voter_set
        slow = self._round_trips = {
            peer: each for peer, each in self._round_trips.items() if each[1] > now
        }
        quorum = {peer for peer in self._prompt_peers() if peer not in slow}
        needed = 0.0
        for peer in sorted(slow.keys() & voter_set.other_voters, key=lambda name: slow[name][0]):
            if voter_set.has_quorum_with(quorum):
                break
            quorum.add(peer)
            needed = slow[peer][0]
        return needed

    def _prompt_peers(self) -> list[str]:
        """Return the peers that were among the last to respond.

        A dead peer is left out, so that a slow one replaces it in the quorum. When this node is cut off, all peers fall
        silent together: the prompt ones still count, and the quorum check keeps its configured timeout.
        """
        replica = self._replica
        raft = replica.raft
        newest = max(raft.heard_at.values(), default=0.0)
        recent = replica.peers_responding_since(newest - self.slow_response_seconds)
        # A new leader counts every peer as just heard, so an acknowledgement in this term is needed too.
        return [name for name in recent if raft.match_index.get(replica.peers[name], 0) > 0]
