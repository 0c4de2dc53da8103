"""Deliberate bugs (mutants) that only a plain HTTP caller meets, because the client library opens its sessions.

The workload `plain-http` must detect each, without help from the reference model of the lock table.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from holdfast.table.refused_acquires import RefusedAcquires
from holdfast_jepsen.mutation.scoreboard.mutant import Edit, Mutant
from holdfast_jepsen.workload.catalog import PLAIN_HTTP

_mutant = partial(Mutant, weakens="G9", workload=PLAIN_HTTP, model_checked_share=0.0)
HTTP_MUTANTS: Final = (
    _mutant("refusal-forgotten", "a late copy of a refused acquire with an implicit session is granted",
            (RefusedAcquires, "remember", Edit("in self.by_name:", "in self.by_name or fingerprint is not None:"))),
    _mutant("early-cancel-forgotten", "an acquire with an implicit session is granted after its cancel",
            (RefusedAcquires, "remember", Edit("in self.by_name:", "in self.by_name or fingerprint is None:"))),
)  # fmt: skip
