"""Leadership transfer, the leader's side (Raft's thesis, 3.10): another node becomes leader without an election time in between
(D36).

    leader   proposes nothing more, and continues to replicate
    leader   -> target   TimeoutNow, once the target has the whole log
    target   starts an election at once (`election`); its requests for votes are exempt from the leader lease check

Rule: it ends after `TRANSFER_SECONDS` in any case; then the leader continues as before.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from holdfast_coordinator.raft.core import message_filter as shield
from holdfast_coordinator.raft.core.messages import TimeoutNow

if TYPE_CHECKING:
    from holdfast_coordinator.raft.core.replica import Replica

TRANSFER_SECONDS = 1.0
"""A transfer that has not succeeded by then is given up."""

TRANSFER_REPEAT_SECONDS = 0.25
"""A target that has not started an election by then is asked again; or another one, if it is disconnected."""


@dataclass(slots=True)
class _Transfer:
    """In which term, until when, and when to ask the target next."""

    term: int
    until: float
    ask_at: float = float("-inf")


class LeadershipTransfer:
    """See the module's docstring."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._transfer: _Transfer | None = None
        self.is_under_way = False
        """Whether this leader proposes nothing, because another node is to lead."""

    def begin(self) -> bool:
        """False: this node does not lead, or no peer is connected."""
        replica = self._replica
        if not replica.raft.is_leader or self._target() is None:
            return False
        if self._transfer is None:
            self._transfer = _Transfer(replica.raft.term, replica.clock() + TRANSFER_SECONDS)
            self.is_under_way = True
            replica.raft.replicate_soon()
        return True

    def advance(self) -> None:
        """After each tick: ask the target, once it has everything; end the transfer when it is over."""
        transfer = self._transfer
        if transfer is None:
            return
        replica, raft = self._replica, self._replica.raft
        now = replica.clock()
        target = self._target() if raft.is_leader and raft.term == transfer.term else None
        if target is None or now > transfer.until:
            self._transfer, self.is_under_way = None, False
            return
        has_all = raft.match_index[replica.peers[target]] == shield.last_index(replica.journal)
        if has_all and now >= transfer.ask_at:
            transfer.ask_at = now + TRANSFER_REPEAT_SECONDS
            replica.send(target, TimeoutNow(raft.term))

    def _target(self) -> str | None:
        """The connected voter that has most of the log."""
        matches, peers = self._replica.raft.match_index, self._replica.peers
        connected = sorted(self._replica.connected & self._replica.electorate.others)
        return max(connected, key=lambda name: matches[peers[name]], default=None)
