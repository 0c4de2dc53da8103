"""What Redis promises of its locks across a failover, which may lose the last grants and renewals.

    time 0  the primary grants the last permit of a semaphore, and the replica does not get that grant
    time 1  the replica takes over, and grants the permit again: the semaphore exceeds its limit
    time 2  the first holder's next renewal is answered, and it learns of its loss: the limit holds again

So a hold is excused from time 1 to time 2, and only if the promoted replica lacks it. A hold whose renewals were lost is excused
from the deadline that the replica knows. At all other times, limits and mutual exclusion hold as on any store.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from holdfast_jepsen.history import History
from holdfast_jepsen.units import SECOND

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from holdfast_jepsen.history import Belief, Lease

NOTICE_NS: Final = SECOND // 2
"""The time from the response to a renewal until a holder's task has been cancelled, on a busy machine."""


@dataclass(frozen=True, slots=True)
class Failover:
    """What a replica knew when it took over, before any client reached it. Times are those of the history."""

    at: int
    last_token: int
    deadlines: Mapping[str, int]
    """The end of the lease of each session."""


def remove_excused_times(history: History, failovers: Sequence[Failover]) -> History:
    """Return the history without the times at which a client relied on a hold, and could not know that a failover had lost it."""
    asked_at = {(each.session, each.token): each.called for each in history.grants()}
    beliefs = []
    for belief in history.beliefs:
        leases = [each for each in history.leases if each.session == belief.process]
        parts = [belief]
        for failover in failovers:
            was_asked = asked_at[belief.process, belief.token] < failover.at
            excused = _find_excused_time(belief, leases, failover, was_asked=was_asked)
            if excused is not None:
                parts = [rest for part in parts for rest in _cut_out(part, *excused)]
        beliefs += parts
    return History(history.operations, history.leases, beliefs)


def _find_excused_time(
    belief: Belief, leases: Sequence[Lease], failover: Failover, *, was_asked: bool
) -> tuple[int, float] | None:
    """Return the time from which the new primary may lack the hold, and the time by which its holder must know."""
    deadline = failover.deadlines.get(belief.process)
    if was_asked and (belief.token > failover.last_token or deadline is None):
        return failover.at, _find_notice(leases, after=max(failover.at, belief.begun))
    if deadline is None:
        return None
    renewals = [each.answered for each in leases if each.sent > failover.at and each.answered]
    if min(renewals, default=math.inf) < deadline:
        return None
    return max(failover.at, deadline), _find_notice(leases, after=failover.at)


def _find_notice(leases: Sequence[Lease], *, after: int) -> float:
    """Return the time by which a client has acted on its first renewal since `after`."""
    answers = (each.answered for each in leases if each.sent > after and each.answered)
    return min(answers, default=math.inf) + NOTICE_NS


def _cut_out(belief: Belief, start: int, end: float) -> list[Belief]:
    """Return the parts of `belief` before `start` and after `end`."""
    parts = []
    if belief.begun < start:
        parts.append(replace(belief, ended=min(belief.ended, start)))
    if end < belief.ended:
        parts.append(replace(belief, begun=int(max(belief.begun, end))))
    return parts
