"""The leader's side of a leadership transfer (Raft thesis, 3.10).

The leader stops proposing and keeps replicating. Once the target has the whole log, the leader sends it `TimeoutNow`.
The target starts an election immediately, exempt from the leader lease check (D36). If the transfer times out, the
leader resumes proposing.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from holdfast_coordinator.raft.core import message_filter
from holdfast_coordinator.raft.core.messages import TimeoutNow

if TYPE_CHECKING:
    from holdfast_coordinator.raft.core.replica import Replica
    from holdfast_coordinator.raft.core.timeouts import AdaptiveTimeouts

TRANSFER_TIMEOUT_SECONDS = 1.0
"""Time after which an unfinished leadership transfer is abandoned. It backs off with the election timeout, unless the
target was chosen for its fast disk."""

TRANSFER_RETRY_SECONDS = 0.25
"""Interval at which the leader repeats `TimeoutNow` until a target starts an election."""


@dataclass(slots=True)
class _PendingTransfer:
    """Term, deadline and next retry time of a leadership transfer in progress."""

    term: int
    until: float
    target: str | None
    """The only acceptable successor, or None for the most up-to-date voter."""
    retry_at: float = float("-inf")


class LeadershipTransfer:
    """Component that hands a leader's role to another connected voter."""

    def __init__(self, replica: Replica, timeouts: AdaptiveTimeouts) -> None:
        self._replica = replica
        self._timeouts = timeouts
        self._transfer: _PendingTransfer | None = None
        self.is_in_progress = False
        """Whether proposals are paused for a leadership transfer."""

    def begin(self, target: str | None = None) -> bool:
        """Start a leadership transfer to `target`, or by default to the most up-to-date voter.

        Returns:
            False if this node is not the leader or no such voter is connected.
        """
        replica = self._replica
        if not replica.raft.is_leader or self._choose_target(target) is None:
            return False
        if self._transfer is None:
            factor = self._timeouts.election_factor if target is None else 1.0
            until = replica.clock() + TRANSFER_TIMEOUT_SECONDS * factor
            self._transfer = _PendingTransfer(replica.raft.term, until, target)
            self.is_in_progress = True
            replica.raft.replicate_soon()
        return True

    def advance(self) -> None:
        """Send `TimeoutNow` once the target has the whole log, and end a completed or expired transfer."""
        transfer = self._transfer
        if transfer is None:
            return
        replica, raft = self._replica, self._replica.raft
        now = replica.clock()
        still_leads = raft.is_leader and raft.term == transfer.term
        target = self._choose_target(transfer.target) if still_leads else None
        if target is None or now > transfer.until:
            self._transfer, self.is_in_progress = None, False
            return
        is_caught_up = raft.match_index[replica.peers[target]] == message_filter.last_index(
            replica.journal
        )
        if is_caught_up and now >= transfer.retry_at:
            transfer.retry_at = now + TRANSFER_RETRY_SECONDS
            replica.send(target, TimeoutNow(raft.term))

    def _choose_target(self, required: str | None) -> str | None:
        """Choose the next leader among connected, undamaged voters: `required` if given, else the most up to date; or None."""
        replica = self._replica
        matches, peers = replica.raft.match_index, replica.peers
        connected = sorted(
            (replica.connected - replica.damaged_peers) & replica.voter_set.other_voters
        )
        if required is not None:
            return required if required in connected else None
        return max(connected, key=lambda name: matches[peers[name]], default=None)
