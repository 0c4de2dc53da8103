"""Deliberate bugs (mutants) that let a node answer a duplicate from a stale lock table."""

from __future__ import annotations

from functools import partial
from typing import Final

from holdfast_coordinator.raft.core.confirmation import ReadConfirmation
from holdfast_jepsen.mutation.scoreboard.mutant import Edit, Mutant
from holdfast_jepsen.sim.reach.duplicates import STALE_LEADERS

_of_read = partial(Mutant, weakens="once", scenario=STALE_LEADERS)
DUPLICATE_MUTANTS: Final = (
    _of_read("read-unconfirmed", "a leader answers a duplicate without a quorum",
             (ReadConfirmation, "_confirm_reads", Edit("not self._replica.voter_set.has_quorum_with(peers)", "False"))),
    _of_read("read-on-old-acks", "acknowledgements from before a read confirm it",
             (ReadConfirmation, "_confirm_reads", Edit(" if stamp > read_at", ""))),
)  # fmt: skip
