"""Transfer of leadership from a node with a slow disk to a voter with a faster one.

A leader cannot time its followers during its own sync, which blocks the event loop. So a slow leader probes: it sends
a new entry, and waits for a fraction of its usual sync time before it syncs. A follower that acknowledges the entry in
that time is up to date and has a much faster disk, network delay included. This needs no new message, and so works
with followers of any version.

The kernel does not tick during a probe, because pysyncobj would count the leader's unsynced copy towards a quorum (D5).

Three rules prevent flapping. The disk must be slow for a while (`sync_history`), or very slow for several syncs in a row.
The target must win several probes, and a lost probe outweighs them. After a transfer, this node starts no other for a
hold-down time that doubles.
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
"""The least time for which a voter is not probed after a lost probe; each lost probe delays one entry."""

HOLD_DOWN_SECONDS = (10.0, 600.0)
"""The first and the longest time between two transfers that this node starts."""


@dataclass(slots=True)
class _Probe:
    """An entry that the leader has sent but not synced, and the voters that should acknowledge it."""

    index: int
    sent_at: float
    until: float
    awaited: set[str]
    previous_sync_seconds: float
    response_seconds: dict[str, float] = field(default_factory=dict)


class SlowLeaderTransfer:
    """The leader's component that finds a voter with a much faster disk, and transfers leadership to it."""

    def __init__(self, replica: Replica, syncs: SyncHistory, transfer: LeadershipTransfer) -> None:
        self._replica = replica
        self._syncs = syncs
        self._transfer = transfer
        self._probe: _Probe | None = None
        self._scores: dict[str, float] = {}
        self._next_probe_at: dict[str, float] = {}
        self._hold_down_seconds = 0.0
        self._held_down_until = float("-inf")
        self.probe_deadline: float | None = None
        """The time until which the leader defers its sync and its ticks, or None if it does not."""

        self._has_started_transfer = False
        self.handover_deadline: float | None = None
        """The time until which the former leader defers storing the new term, or None.

        That write takes up to three slow syncs. Before it, the node forwards its clients' requests to the new leader,
        responds to them, and tells them who leads. It sends no vote or acknowledgement meanwhile.
        """

    def should_defer_sync(self) -> bool:
        """Return whether the journal sync must wait for a handover or a probe, starting a probe if one is due."""
        if self.handover_deadline is not None:
            if self._replica.clock() < self.handover_deadline:
                return True
            self.handover_deadline = None
        if self._probe is None:
            self._start_probe_if_due()
        if self.probe_deadline is not None and self._replica.clock() >= self.probe_deadline:
            self.probe_deadline = None
        return self.probe_deadline is not None

    def on_ack(self, peer: str) -> None:
        """Record a voter's response to the probe, after its acknowledgement was validated and counted."""
        probe, replica = self._probe, self._replica
        if probe is None or peer not in probe.awaited:
            return
        now = replica.clock()
        if now <= probe.until and replica.raft.match_index[replica.peers[peer]] >= probe.index:
            probe.awaited.remove(peer)
            probe.response_seconds[peer] = now - probe.sent_at
            if not probe.awaited:
                self.probe_deadline = now

    def on_synced(self, seconds: float) -> None:
        """Compare the leader's sync of the probed entry with the responses, and transfer leadership to a clear winner."""
        probe, self._probe = self._probe, None
        self.probe_deadline = self.handover_deadline = None
        self._forget_outdated_scores()
        if probe is None:
            return
        scores, now = self._scores, self._replica.clock()
        for peer in probe.awaited:
            scores[peer] = max(scores.get(peer, 0) - SCORE_FOR_TRANSFER, SCORE_MIN)
            self._next_probe_at[peer] = now + max(PROBE_PAUSE_SECONDS, 5 * seconds)
        if not self._syncs.latest_seconds:
            return  # the leader was fast too
        replica = self._replica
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
                    self._on_transfer_started(peer, response_seconds)
                    return

    def on_leader_change(self) -> None:
        """Discard the probe and the scores of the previous term, and begin the handover after a transfer."""
        replica = self._replica
        self._reset()
        if replica.raft.is_leader:
            self.handover_deadline = None
        elif self._has_started_transfer and self._syncs.has_slow_syncs:
            self.handover_deadline = replica.clock() + replica.config.heartbeat_s
        self._has_started_transfer = False

    def _reset(self) -> None:
        self._probe = self.probe_deadline = None
        self._scores.clear()
        self._next_probe_at.clear()

    def _forget_outdated_scores(self) -> None:
        """Discard the wins after a fast sync unless the disk still counts as slow, and the losses once it has recovered."""
        syncs = self._syncs
        if not syncs.has_slow_syncs:
            self._scores.clear()
        elif not (syncs.latest_seconds or syncs.slow_disk_seconds):
            self._scores = {peer: min(score, 0) for peer, score in self._scores.items()}

    def _start_probe_if_due(self) -> None:
        replica, latest = self._replica, self._syncs.latest_seconds
        sync_seconds = self._syncs.slow_disk_seconds or (
            latest if latest > LONG_SYNC_SECONDS else 0.0
        )
        if not sync_seconds or not replica.raft.is_leader or self._transfer.is_in_progress:
            return
        now, index = replica.clock(), message_filter.last_index(replica.journal)
        if now < self._held_down_until or index <= replica.journal.durable_index:
            return
        voters = replica.connected & replica.voter_set.other_voters
        if awaited := {peer for peer in voters if self._next_probe_at.get(peer, now) <= now}:
            self.probe_deadline = now + min(sync_seconds / SPEEDUP_MIN, replica.config.heartbeat_s)
            self._probe = _Probe(index, now, self.probe_deadline, awaited, latest)

    def _on_transfer_started(self, target: str, response_seconds: float) -> None:
        now, (first, longest) = self._replica.clock(), HOLD_DOWN_SECONDS
        is_repeated = now < self._held_down_until + 3 * self._hold_down_seconds
        self._hold_down_seconds = (
            min(2 * self._hold_down_seconds, longest) if is_repeated else first
        )
        self._held_down_until = now + self._hold_down_seconds
        self._replica.stats.slow_disk_transfers += 1
        self._reset()
        self._has_started_transfer = True
        log.warning(
            "leader_disk_slow",
            extra={
                "sync_ms": round(self._syncs.latest_seconds * 1000),
                "action": f"transferring leadership to {target}",
                "target": target,
                "target_response_ms": round(response_seconds * 1000, 1),
            },
        )
