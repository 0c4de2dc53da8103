"""Prepares a lock table from a backup for a new incarnation: an epoch whose fencing tokens exceed all earlier tokens.

The cluster kept granting tokens after the backup was taken, so a restore does the following, identically on every node:

* Tokens, shared fences and revisions continue above anything that the previous incarnation could have issued.
* Records of cleanly ended locks are treated as evicted, because a later lock on the key may have ended differently. Records of
  unclean ends are kept, and so are done, in-doubt and delayed keys.
* A seal stays, because the other store of its move may be granting.
* No backup counts as confirmed, because the earlier ones are of another incarnation.
* Waiters are removed, and each node's sequence numbers are reset, because the nodes' boot counters restart at 1.
* Kept sessions and Redis keys get a full new lease. Holds that are not kept end as expired.
* Work may have run after the backup. So a verification period begins (`verification.py`), and the age of each in-doubt key restarts
  at zero. For a backup below format level 8, both happen when the cluster reaches that level.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast.table.cleanup import clean_up_everything
from holdfast.table.containers.steps import run_all_steps
from holdfast.table.entities import SharedHoldGroup
from holdfast.table.formats.levels import DOUBT_DETAILS_LEVEL
from holdfast.table.limits.definitions import INCARNATION_BITS
from holdfast.table.once.doubts import restart_age
from holdfast.table.once.import_rules import start_period_after_restore
from holdfast.table.once.succession import retire_cluster_id
from holdfast.table.redis.redis_rules import end_key
from holdfast.table.rules.lock_rules import end_session, withdraw_all_waiters
from holdfast.table.state import OutcomeList, State

if TYPE_CHECKING:
    from holdfast.table.machine import Machine

INCARNATION_MAX: Final = (1 << 53 - INCARNATION_BITS) - 1
"""The maximum number of restores (8,191), which keeps tokens below 2^53 and therefore exact in JSON."""


def incarnation_of(machine: Machine) -> int:
    """Return the incarnation (restore generation) of a lock table, which is 0 if it was never restored."""
    return machine.last_token >> INCARNATION_BITS


def begin_incarnation(machine: Machine, incarnation: int, *, keep_holds: bool) -> None:
    """Move a restored lock table to a new incarnation, in place.

    Raises:
        ValueError: Tokens would repeat or overflow in that incarnation.
    """
    if not incarnation_of(machine) < incarnation <= INCARNATION_MAX:
        raise ValueError(
            f"incarnation {incarnation} must be above {incarnation_of(machine)} and at most {INCARNATION_MAX}"
        )
    state = machine.state
    first = incarnation << INCARNATION_BITS
    state.last_token = first
    state.last_term = None
    state.backup_confirmed_ms = None
    state.origins.last.clear()
    retire_cluster_id(state)
    state.wall_ms = _newest_event_wall_ms(state)
    state.event_log.reset_to_revision(first + 1)
    out: OutcomeList = []
    withdraw_all_waiters(state, out)
    run_all_steps(clean_up_everything(state, out))
    state.history.forget_clean_ends(first)
    if keep_holds:
        _restart_leases(state)
        _raise_shared_hold_fences(state, first)
    else:
        for session in list(state.sessions.values()):
            run_all_steps(end_session(state, session, "expired", out))
        for record in list(state.redis):
            end_key(state, record, "expired")
    if state.level >= DOUBT_DETAILS_LEVEL:
        start_period_after_restore(state)
        _restart_ages_of_doubts(state)
    state.deadlines.sweep()


def _restart_ages_of_doubts(state: State) -> None:
    for doubt in (*state.closures.values(), *state.recoveries.values()):
        if doubt.details is not None:
            doubt.details = restart_age(doubt.details, state.cluster_time_ms)


def _newest_event_wall_ms(state: State) -> int:
    """Return the wall time of the newest event, so that a restore can date its events without reading a clock."""
    event_log = state.event_log
    last = (
        event_log.read(event_log.last_revision - 1, 1)
        if event_log.last_revision >= event_log.first_revision
        else []
    )
    return last[0].wall_ms if last else 0


def _restart_leases(state: State) -> None:
    for session in state.sessions.values():
        state.move_deadline(session, state.cluster_time_ms + session.ttl_ms)
    for record in state.redis:
        if record.ttl_ms is not None:
            record.deadline_ms = state.cluster_time_ms + record.ttl_ms


def _raise_shared_hold_fences(state: State, fence: int) -> None:
    """Raise the fencing token of all shared holds that survive a restore.

    Time 0: the backup contains a reader with fence 3. Time 1: the reader releases, and a writer shows token 9 to the resource.
    Time 2: the restore keeps the reader. Time 3: a new reader joins it; with fence 3, the resource would reject that reader.
    """
    for occupant in state.occupants.values():
        if isinstance(occupant, SharedHoldGroup):
            occupant.fence = fence
