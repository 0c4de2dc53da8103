"""What a restore does to the state of a backup, so that a cluster can continue from it: its next incarnation.

The backup does not know what happened after it, but it did happen: tokens were granted, holds ended, callers got responses. So:

* Tokens, fences of shared phases and revisions continue above everything that the previous incarnation can ever have given out.
* Records of holds that ended cleanly are deleted, and the horizon says so, because a later hold of that key may have ended
  otherwise. Records of holds that ended uncleanly, and closed keys, stay.
* Waiters are removed, and `origins` begins anew, because the nodes start with boot 1.
* A session that is kept gets its whole lease again. Holds that are not kept end as if their session had expired.

Rule: pure, and the same on every node: the result depends on the arguments alone.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast.table.limits import INCARNATION_BITS
from holdfast.table.records import Phase
from holdfast.table.rules import end_session, withdraw_everybody
from holdfast.table.state import Out, State
from holdfast.table.steps import finish

if TYPE_CHECKING:
    from holdfast.table.machine import Machine

INCARNATION_MAX: Final = (1 << 53 - INCARNATION_BITS) - 1
"""Tokens stay below 2^53, so that readers of JSON keep them exact: a cluster can be restored 8,191 times."""


def incarnation_of(machine: Machine) -> int:
    """0 for a cluster that was never restored."""
    return machine.last_token >> INCARNATION_BITS


def begin_incarnation(machine: Machine, incarnation: int, *, keep_holds: bool) -> None:
    """Change the state in place. Raises ValueError if tokens could repeat, or would leave the numbers there are."""
    if not incarnation_of(machine) < incarnation <= INCARNATION_MAX:
        raise ValueError(
            f"incarnation {incarnation} is not above {incarnation_of(machine)}, or above {INCARNATION_MAX}"
        )
    state = machine.state
    first = incarnation << INCARNATION_BITS
    state.last_token = first
    state.last_term = None
    state.origins.last.clear()
    state.wall_ms = _last_wall_ms(state)
    state.event_log.begin_again(first + 1)
    out: Out = []
    withdraw_everybody(state, out)
    state.history.forget_clean_ends(first)
    if keep_holds:
        _lease_anew(state)
        _raise_fences(state, first)
    else:
        for session in list(state.sessions.values()):
            state.totals.expired_sessions += 1
            finish(end_session(state, session, "expired", out))
    state.deadlines.sweep()


def _last_wall_ms(state: State) -> int:
    """The time in the records of holds that a restore ends: no clock is read for it."""
    event_log = state.event_log
    last = (
        event_log.read(event_log.last_revision - 1, 1)
        if event_log.last_revision >= event_log.first_revision
        else []
    )
    return last[0].wall_ms if last else 0


def _lease_anew(state: State) -> None:
    for session in state.sessions.values():
        session.deadline_ms = state.cluster_time_ms + session.ttl_ms


def _raise_fences(state: State, fence: int) -> None:
    """time 0: the backup, with a reader of phase 3; time 1: it goes, a writer gets token 9, and the resource remembers 9; time 2:
    the restore keeps the reader; time 3: a second reader joins its phase. With fence 3 it would be refused, though it is new."""
    for stands in state.standing.values():
        if isinstance(stands, Phase):
            stands.fence = fence
