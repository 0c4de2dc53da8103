"""Confirms that a leader's state is current, without a log entry. This is the read index of section 6.4 of the Raft thesis.

A node may believe that it leads while another already does:

    time 0  n1 leads term 1, and is cut off
    time 1  n2 is elected in term 2, and commits an entry
    time 2  n1 reads its own state, which lacks that entry

So the host reads first, and uses what it has read only when a quorum has acknowledged an append that was built after the read.
Those voters were still in the leader's term, so no later leader existed at the time of the read. No clock decides that: an
append's stamp serves only as a sequence number.

Other linearizable reads go through the log, as a `Barrier` operation.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_coordinator.raft.core.replica import Replica

WAITING_MAX: Final = 1_024
"""The number of unconfirmed reads at which a leader accepts no more."""


class ReadConfirmation:
    """The reads of a leader that wait for the acknowledgements of a quorum."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._waiting: deque[tuple[int, Callable[[], None]]] = deque()
        """For each read, oldest first: the last stamp before it, and its callback."""
        self._acknowledged: dict[str, int] = {}
        """The latest stamp that each peer has acknowledged in this term."""

    @property
    def is_awaited(self) -> bool:
        """Whether a read waits, so that followers must acknowledge even an empty append."""
        return bool(self._waiting)

    def add_read(self, on_confirmed: Callable[[], None]) -> bool:
        """Call `on_confirmed` when a quorum has acknowledged a later append. Return False if too many reads wait."""
        if len(self._waiting) >= WAITING_MAX:
            return False
        self._waiting.append((self._replica.stamp, on_confirmed))
        self._replica.raft.replicate_soon()
        self._confirm_reads()  # a sole voter is its own quorum
        return True

    def on_ack(self, peer: str, stamp: int) -> None:
        """Count an acknowledgement of this term that may count towards a quorum."""
        if self._waiting:
            self._acknowledged[peer] = stamp
            self._confirm_reads()

    def reset(self) -> None:
        """Drop the waiting reads, because the leader or the term has changed."""
        self._waiting.clear()
        self._acknowledged.clear()

    def _confirm_reads(self) -> None:
        while self._waiting:
            read_at, on_confirmed = self._waiting[0]
            peers = [peer for peer, stamp in self._acknowledged.items() if stamp > read_at]
            if not self._replica.voter_set.has_quorum_with(peers):
                return
            self._waiting.popleft()
            on_confirmed()
