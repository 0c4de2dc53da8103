"""What a move promises to the workers of its two stores: at most one store grants, and the locks are one history.

A run sees a store's stage only by reading it, so a seal is judged only between two reads that both showed it:

    time 0  a read of the source returns `leaving`
    time 1  a worker asks the source for a key
    time 2  the worker enters its block
    time 3  a further read begins, and shows the seal of the same move

`lost_grants` checks the holds of both stores together, and `payments` checks the money. All times are seconds of one clock.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from holdfast_jepsen.checker import lost_grants

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from holdfast_jepsen.checker.lost_grants import Call, Hold

SOURCE: Final = "source"
"""The name of the source. Every other store is a target, and a move that was called off may leave one behind."""
STALE_FENCE: Final = "StaleFence"
"""The name of the error that a worker raises when the ledger refuses its fence."""


@dataclass(frozen=True, slots=True)
class Seal:
    """The time in which a store was certainly sealed for one move: from the end of the first read to the start of the last."""

    store: str
    since: float
    until: float


@dataclass(frozen=True, slots=True)
class Observations:
    """What happened in a run.

    Attributes:
        stores: The store of each worker.
    """

    calls: Sequence[Call]
    stores: Mapping[str, str]
    seals: Sequence[Seal]


def find_violations(seen: Observations) -> list[str]:
    """Return a message for each broken promise of exclusion or fencing. A holder counts until its grant reports a loss."""
    trusted = [call for call, hold in _list_holds(seen) if hold.trusted_until > hold.begun]
    both_stores = lost_grants.Observations(trusted, (), frozenset(seen.stores), math.inf)
    return [
        *_find_sealed_grants(seen),
        *_find_late_holders(seen),
        *lost_grants.find_conflicting_holds(both_stores),
        *_find_refused_fences(seen),
    ]


def find_lost_locks(seen: Observations) -> Iterator[str]:
    """Report each hold whose grant has reported a loss. A seal must let holders renew."""
    for call, hold in _list_holds(seen):
        if hold.is_lost:
            yield f"lost lock: {_describe(call, hold)}"


def _find_sealed_grants(seen: Observations) -> Iterator[str]:
    """Report each grant of the source within a seal, and each grant of a target before the end of one."""
    for call, hold in _list_holds(seen):
        store = seen.stores[call.worker]
        seals = [each for each in seen.seals if each.store == store and hold.begun < each.until]
        if store != SOURCE and seals:
            yield f"early grant: {_describe(call, hold)}, before the move had arrived at {store}"
        elif any(each.since < call.asked for each in seals):
            yield f"sealed grant: {_describe(call, hold)}, although it asked after the seal"


def _find_late_holders(seen: Observations) -> Iterator[str]:
    """Report each hold of the source, whatever its key, that outlasts the first grant of a target."""
    holds = _list_holds(seen)
    begins = [hold.begun for call, hold in holds if seen.stores[call.worker] != SOURCE]
    opened = min(begins, default=math.inf)
    for call, hold in holds:
        if seen.stores[call.worker] == SOURCE and hold.trusted_until > opened:
            yield f"two stores: {_describe(call, hold)}, but the target granted from {opened:.2f} s"


def _find_refused_fences(seen: Observations) -> Iterator[str]:
    for call, hold in _list_holds(seen):
        if call.error.startswith(STALE_FENCE) and not hold.is_lost:
            yield f"refused fence: {_describe(call, hold)}, but the ledger had a higher fence"


def _list_holds(seen: Observations) -> list[tuple[Call, Hold]]:
    return [(call, call.hold) for call in seen.calls if call.hold is not None]


def _describe(call: Call, hold: Hold) -> str:
    return f"{call.worker} held {', '.join(call.keys)} from {hold.begun:.2f} s to {hold.trusted_until:.2f} s"
