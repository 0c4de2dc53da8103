"""Deliberate bugs (mutants) that only a plain HTTP caller meets, because the client library opens its sessions.

The workload `plain-http` must detect each, without help from the reference model of the lock table.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from holdfast.table.refused_acquires import RefusedAcquires
from holdfast_jepsen.mutation.scoreboard.mutant import Mutant
from holdfast_jepsen.workload.catalog import PLAIN_HTTP

_remember = RefusedAcquires.remember


def _remember_only(*, early_cancels: bool) -> Any:
    """Return a `remember` that keeps only the cancels which precede their acquire, or only the other refusals."""

    def remember(
        memory: Any, session: str, request_id: Any, fingerprint: Any, refusal: Any
    ) -> None:
        if (fingerprint is None) == early_cancels:
            _remember(memory, session, request_id, fingerprint, refusal)

    return remember


_mutant = partial(Mutant, weakens="G9", workload=PLAIN_HTTP, model_checked_share=0.0)
HTTP_MUTANTS: Final = (
    _mutant("refusal-forgotten", "a late copy of a refused acquire with an implicit session is granted",
            (RefusedAcquires, "remember", _remember_only(early_cancels=True))),
    _mutant("early-cancel-forgotten", "an acquire with an implicit session is granted after its cancel",
            (RefusedAcquires, "remember", _remember_only(early_cancels=False))),
)  # fmt: skip
