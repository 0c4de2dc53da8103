"""Transfer of leadership from a node with a slow disk to a voter with a faster one.

A slow leader times how long its followers take to acknowledge a new entry, which is called a probe. A follower that does so in a
fraction of the leader's own sync is up to date and has a much faster disk, network delay included. This needs no new message, and
so works with followers of any version.

Three rules prevent flapping. The disk must be slow for a while (`sync_history`), or very slow for several syncs in a row.
The target must win several probes, and a lost probe outweighs them. After a transfer, this node starts no other for a
hold-down time that doubles.

A write that seems to hang needs no probe, if a quorum of followers commits entries without it, and much faster.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from holdfast_coordinator.raft.core import message_filter
from holdfast_coordinator.raft.membership.configuration import is_majority

if TYPE_CHECKING:
    from holdfast_coordinator.raft.core.leadership_transfer import LeadershipTransfer
    from holdfast_coordinator.raft.core.replica import Replica
    from holdfast_coordinator.raft.core.sync_history import SyncHistory
    from holdfast_coordinator.raft.core.timeouts import AdaptiveTimeouts
    from holdfast_coordinator.raft.storage.writer import JournalWrite

log = logging.getLogger("holdfast_coordinator.raft.engine")

SPEEDUP_MIN = 3
"""How many times faster than the leader's sync a follower must acknowledge an entry."""

SCORE_FOR_TRANSFER = 3
"""The score at which a voter becomes the target. A won probe usually adds one point, and a lost one removes this many."""

SCORE_MIN = -6
POINTS_MIN = 0.25

LONG_SYNC_SECONDS = 0.275
"""The duration above which three consecutive syncs suffice, because a lock cycle then takes well over a second."""

PROBE_PAUSE_SECONDS = 1.0
"""The least time for which a voter is not probed after a lost probe, so that it cannot win by being asked often enough."""

HOLD_DOWN_SECONDS = (10.0, 600.0)
"""The first and the longest time between two transfers that this node starts."""


@dataclass(slots=True)
class _Probe:
    """An entry that the leader has just sent, and the voters that should acknowledge it before `until`."""

    index: int
    sent_at: float
    until: float
    awaited: set[str]
    previous_sync_seconds: float
    response_seconds: dict[str, float] = field(default_factory=dict)
    sync_seconds: float | None = None
    """The leader's sync time that the responses are compared with, or None until one of its syncs ends during the probe."""


class SlowLeaderTransfer:
    """The leader's component that finds a voter with a much faster disk, and transfers leadership to it."""

    def __init__(
        self,
        replica: Replica,
        syncs: SyncHistory,
        timeouts: AdaptiveTimeouts,
        transfer: LeadershipTransfer,
    ) -> None:
        self._replica = replica
        self._syncs = syncs
        self._timeouts = timeouts
        self._transfer = transfer
        self.probe: _Probe | None = None
        self._sent_index = 0
        """The end of the log after the last tick."""
        self._timed_entry: tuple[int, float] | None = None
        """The index and send time of the entry whose commit latency is being sampled."""
        self._first_responder: tuple[int, str] = (0, "")
        """The latest sampled entry's index, and the voter that acknowledged it first, which takes over if a write hangs."""
        self._timed_write: JournalWrite | None = None
        self._commit_seconds = 0.0
        """The highest commit latency sampled since the leader's current write, `_timed_write`, began."""
        self._scores: dict[str, float] = {}
        self._next_probe_at: dict[str, float] = {}
        self._hold_down_seconds = 0.0
        self._held_down_until = float("-inf")

    def advance(self) -> None:
        """Judge a finished probe, start the next, or hand over because of a hanging write; called at the end of a leader's tick."""
        replica = self._replica
        index, sent_index = message_filter.last_index(replica.journal), self._sent_index
        self._sent_index = index
        self._time_commit(index)
        if replica.raft.commit_index > replica.journal.durable_index:
            self._transfer_if_write_hangs()
        if not self._syncs.has_slow_syncs:
            return
        if (
            (probe := self.probe)
            and probe.sync_seconds is not None
            and (not probe.awaited or replica.clock() > probe.until)
        ):
            self.probe = None
            self._judge_probe(probe, probe.sync_seconds)
        if self.probe is None and index > max(sent_index, replica.journal.durable_index):
            self._start_probe_if_due(index)

    def on_ack(self, peer: str) -> None:
        """Record a voter's response to the probe, after its acknowledgement was validated and counted."""
        probe, replica = self.probe, self._replica
        if probe is None or peer not in probe.awaited:
            return
        now = replica.clock()
        if now <= probe.until and replica.raft.match_index[replica.peers[peer]] >= probe.index:
            probe.awaited.remove(peer)
            probe.response_seconds[peer] = now - probe.sent_at

    def on_synced(self, seconds: float) -> None:
        """Record a sync of the leader for the probe. Waiting for the probed entry's own sync would halve the rate of probes."""
        self._forget_outdated_scores()
        if (probe := self.probe) is not None and probe.sync_seconds is None:
            probe.sync_seconds = seconds

    def reset(self) -> None:
        """Discard all measurements of the followers, because the leader or term has changed, or the disk has recovered."""
        self.probe = self._timed_entry = None
        self._first_responder = (0, "")
        self._scores.clear()
        self._next_probe_at.clear()

    def _judge_probe(self, probe: _Probe, seconds: float) -> None:
        """Compare the leader's sync during the probe with the responses, and transfer leadership to a clear winner."""
        replica, scores, now = self._replica, self._scores, self._replica.clock()
        for peer in probe.awaited:
            scores[peer] = max(scores.get(peer, 0) - SCORE_FOR_TRANSFER, SCORE_MIN)
            self._next_probe_at[peer] = now + max(PROBE_PAUSE_SECONDS, 5 * seconds)
        if not self._syncs.latest_seconds:
            return  # the leader was fast too
        is_quorum_fast = is_majority(probe.response_seconds, replica.voter_set.voters)
        if not is_quorum_fast and seconds > replica.config.election_s[1]:
            return  # the election would wait for a slow voter, and take so long that holders lose their locks
        # If only some syncs are slow, a voter with the same kind of disk wins many probes by chance.
        points = max(self._syncs.slow_fraction, POINTS_MIN)
        if (shorter := min(probe.previous_sync_seconds, seconds)) > LONG_SYNC_SECONDS:
            # Syncs that reach the election timeout would soon cause an election anyway.
            points = SCORE_FOR_TRANSFER / (1 if shorter > replica.config.election_s[0] else 2)
        by_speed = sorted(probe.response_seconds.items(), key=lambda item: (item[1], item[0]))
        for peer, response_seconds in by_speed:
            if response_seconds * SPEEDUP_MIN <= seconds:
                scores[peer] = scores.get(peer, 0) + points
                if scores[peer] >= SCORE_FOR_TRANSFER and self._transfer.begin(peer):
                    response_ms = round(response_seconds * 1000, 1)
                    self._on_transfer_started(peer, seconds, target_response_ms=response_ms)
                    return

    def _time_commit(self, last_index: int) -> None:
        """Sample the commit latency and the fastest voter, to tell a hanging write of the leader from a slow cluster."""
        replica = self._replica
        commit_index, write = replica.raft.commit_index, replica.journal.write_in_flight
        if write is not self._timed_write:
            self._timed_write, self._commit_seconds = write, 0.0
        if self._timed_entry is not None:
            index, sent_at = self._timed_entry
            self._commit_seconds = max(self._commit_seconds, replica.clock() - sent_at)
            if write is not None and self._first_responder[0] != index:
                for peer in sorted(replica.voter_set.other_voters):
                    if replica.raft.match_index[replica.peers[peer]] >= index:
                        self._first_responder = index, peer
                        break
            if index > commit_index:
                return
        self._timed_entry = (last_index, replica.clock()) if last_index > commit_index else None

    def _transfer_if_write_hangs(self) -> None:
        """Hand over after the shortest election timeout, as soon as the followers could have replaced a silent leader."""
        replica, now = self._replica, self._replica.clock()
        if (write := replica.journal.write_in_flight) is None:
            return
        seconds = now - write.started_at
        timeout = replica.config.election_s[0] * self._timeouts.election_factor
        if seconds <= max(timeout, SPEEDUP_MIN * self._commit_seconds):
            return
        # The target is fixed, because a retry would call a second voter while the first stores its vote, and split the vote.
        target = self._first_responder[1]
        if self._may_transfer(now) and self._transfer.begin(target):
            self._on_transfer_started(target, seconds)

    def _may_transfer(self, now: float) -> bool:
        return now >= self._held_down_until and not self._transfer.is_in_progress

    def _forget_outdated_scores(self) -> None:
        """Discard the wins after a fast sync unless the disk still counts as slow, and the losses once it has recovered."""
        syncs = self._syncs
        if not syncs.has_slow_syncs:
            self.reset()
        elif not (syncs.latest_seconds or syncs.slow_disk_seconds):
            self._scores = {peer: min(score, 0) for peer, score in self._scores.items()}

    def _start_probe_if_due(self, index: int) -> None:
        replica, latest, now = self._replica, self._syncs.latest_seconds, self._replica.clock()
        sync_seconds = self._syncs.slow_disk_seconds or (
            latest if latest > LONG_SYNC_SECONDS else 0.0
        )
        if not sync_seconds or not self._may_transfer(now):
            return
        voters = replica.connected & replica.voter_set.other_voters
        if awaited := {peer for peer in voters if self._next_probe_at.get(peer, now) <= now}:
            until = now + min(sync_seconds / SPEEDUP_MIN, replica.config.heartbeat_s)
            self.probe = _Probe(index, now, until, awaited, latest)

    def _on_transfer_started(self, target: str, sync_seconds: float, **fields: object) -> None:
        now, (first, longest) = self._replica.clock(), HOLD_DOWN_SECONDS
        is_repeated = now < self._held_down_until + 3 * self._hold_down_seconds
        self._hold_down_seconds = (
            min(2 * self._hold_down_seconds, longest) if is_repeated else first
        )
        self._held_down_until = now + self._hold_down_seconds
        self._replica.stats.slow_disk_transfers += 1
        self.reset()
        log.warning(
            "leader_disk_slow",
            extra={
                "sync_ms": round(sync_seconds * 1000),
                "action": f"transferring leadership to {target}",
                "target": target,
                **fields,
            },
        )
