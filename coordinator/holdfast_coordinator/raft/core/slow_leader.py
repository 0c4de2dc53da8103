"""Transfer of leadership from a node with a slow disk to a voter with a faster one.

There is one rule. A leader hands over when its followers commit without it, and at least three times as fast as it syncs. Its sync
time is the age of a sync that has outlasted the configured election timeout, or else the typical sync of a disk that counts as slow
(`sync_history`). The followers' time is the slowest recent commit, so disks that are equally or randomly slow cause no transfer.

Neither figure grows with this node's backed-off timeouts. Until the transfer, clients are served at the speed of the followers,
but the cluster cannot keep that speed if it loses another node.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from holdfast_coordinator.raft.core import message_filter, sync_history

if TYPE_CHECKING:
    from holdfast_coordinator.raft.core.leadership_transfer import LeadershipTransfer
    from holdfast_coordinator.raft.core.replica import Replica
    from holdfast_coordinator.raft.core.sync_history import SyncHistory

log = logging.getLogger("holdfast_coordinator.raft.engine")

SPEEDUP_MIN = 3
"""How many times faster than the leader's sync the followers must commit."""

COMMIT_PERIOD_SECONDS = 4.0
"""The length of a period of samples. The slowest commit of the current and the previous period counts."""

HOLD_DOWN_SECONDS = (10.0, 600.0)
"""The first and the longest time between two transfers that this node starts. It doubles, in case the fault follows the leader."""


class SlowLeaderTransfer:
    """The leader's component that times commits, and transfers leadership when its own disk is much slower."""

    def __init__(self, replica: Replica, syncs: SyncHistory, transfer: LeadershipTransfer) -> None:
        self._replica = replica
        self._syncs = syncs
        self._transfer = transfer
        self._hold_down_seconds = 0.0
        self._held_down_until = float("-inf")
        self.reset()

    def reset(self) -> None:
        """Discard all measurements of the followers, because the leader or term has changed."""
        self._sample: tuple[int, float] | None = None
        """The index and send time of the entry whose commit is being timed."""
        self._slowest_commit = self._previous_slowest_commit = self._period_ends_at = 0.0
        self._fast_voters: list[str] = []
        """The voters that last committed a timed entry without this node."""

    def discard_sample(self) -> None:
        """Stop timing the current commit, because this node was blocked and could not read the acknowledgements."""
        self._sample = None

    def advance(self) -> None:
        """Time the followers' commits, and hand over if they are much faster than this node's disk; called at each leader tick."""
        replica, journal, now = self._replica, self._replica.journal, self._replica.clock()
        self._time_commit(now)
        write = journal.write_in_flight
        if write is None or replica.raft.commit_index <= journal.durable_index:
            return
        sync_seconds = now - write.sync_started_at
        if sync_seconds <= replica.config.election_s[0]:
            is_still_slow = (
                self._syncs.latest_seconds or sync_seconds >= sync_history.SLOW_SYNC_SECONDS
            )
            sync_seconds = self._syncs.slow_disk_seconds if is_still_slow else 0.0
        commit_seconds = max(self._slowest_commit, self._previous_slowest_commit)
        may_transfer = now >= self._held_down_until and not self._transfer.is_in_progress
        if may_transfer and sync_seconds > SPEEDUP_MIN * commit_seconds:
            # The target is fixed, because a retry would call a second voter while the first stores its vote, and split the vote.
            for target in self._fast_voters:
                if self._transfer.begin(target):
                    self._on_transfer_started(target, sync_seconds, commit_seconds)
                    return

    def _time_commit(self, now: float) -> None:
        """Time the commit of one entry after the other. An entry that is still uncommitted counts with its age."""
        replica, raft = self._replica, self._replica.raft
        if now >= self._period_ends_at:
            self._period_ends_at = now + COMMIT_PERIOD_SECONDS
            self._previous_slowest_commit, self._slowest_commit = self._slowest_commit, 0.0
        if self._sample is not None:
            index, sent_at = self._sample
            self._slowest_commit = max(self._slowest_commit, now - sent_at)
            if index > raft.commit_index:
                return
            if raft.commit_index > replica.journal.durable_index:
                matches, voters = raft.match_index, sorted(replica.voter_set.other_voters)
                self._fast_voters = [
                    name for name in voters if matches[replica.peers[name]] >= raft.commit_index
                ]
        last_index = message_filter.last_index(replica.journal)
        self._sample = (last_index, now) if last_index > raft.commit_index else None

    def _on_transfer_started(self, target: str, sync_seconds: float, commit_seconds: float) -> None:
        now, (first, longest) = self._replica.clock(), HOLD_DOWN_SECONDS
        is_repeated = now < self._held_down_until + 3 * self._hold_down_seconds
        self._hold_down_seconds = (
            min(2 * self._hold_down_seconds, longest) if is_repeated else first
        )
        self._held_down_until = now + self._hold_down_seconds
        self._replica.stats.slow_disk_transfers += 1
        log.warning(
            "leader_disk_slow",
            extra={
                "sync_ms": round(sync_seconds * 1000),
                "action": f"transferring leadership to {target}",
                "target": target,
                "target_response_ms": round(commit_seconds * 1000, 1),
            },
        )
