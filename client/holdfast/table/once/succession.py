"""Detects that this cluster has replaced an earlier cluster, and therefore lacks the records of work that is already done.

    time 0  a worker opens a session, and is told the cluster's id
    time 1  all nodes lose their disks, and an empty cluster is founded at the same addresses
    time 2  the worker opens a new session, and names the id that it knows
    time 3  the new cluster starts a period with the cause `replaced`, in which it refuses the attempts of every client

The period is in the lock table, so it outlasts the worker. An operator's command or an import ends it, or changes its cause.
A cluster that had finished an attempt before the client last heard from the other one has not replaced it. That client is a
*stray*: only its session is refused attempts, and is never told the id. Cluster time can only run slow, which favours the period.
The margin of that comparison is one second, plus 0.2 % of the time since the first attempt, plus all time without a leader.

Invariants:
* The session and the period begin in one operation, so the worker's first acquire already meets the period.
* A client affects only keys that it may acquire, and could therefore block anyway, unless the periods exceed their limit.
* Each predecessor counts once, so a late worker does not undo an operator's decision. A stray's report does not count.
* Keys that are already in a verification period stay in that period, unless `holdfast found` started it.
* A restore is deliberate, so a restored cluster starts an ordinary verification period, in which lookups go on.
"""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING, Final

from holdfast import wire
from holdfast.table.entities import Session, VerificationPeriod
from holdfast.table.formats.levels import (
    CLUSTER_ID_LEVEL,
    REFUSING_PERIODS_LEVEL,
    STRAY_CLIENTS_LEVEL,
)
from holdfast.table.limits.definitions import INCARNATION_BITS
from holdfast.table.once import verification
from holdfast.table.operations import OpenSession, ReopenSession, ReopenWithSilence
from holdfast.table.outcomes import Refused

if TYPE_CHECKING:
    from holdfast.table.state import State

PREDECESSORS_MAX: Final = 1_024
"""The maximum number of remembered pairs of earlier cluster id and key prefix. Clients supply them, so they need a bound."""

AGE_PERMILLE: Final = 998
"""The part of the cluster's age that counts. The rest covers clock drift, which NTP limits to 0.05 % on each machine."""

_OLD_DETAIL: Final = (
    "a client has used another cluster at this address, whose records this one lacks, so finished work could happen again. "
    "Restarting workers does not bring them back. Check the endpoints, and start the nodes on their earlier data; if that is "
    "lost, use `holdfast restore`. To go on without those records, run `holdfast verification start`"
)
_LEVEL_10_DETAIL: Final = (
    "a client has used another cluster at this address, whose records this one lacks, so finished work could happen again. "
    "Restarting workers does not bring them back. If data is missing, start the nodes on their earlier data, or restore it. "
    "If this is the right cluster, end the block with `holdfast verification start --reason TEXT --operator NAME`"
)
_STRAY_DETAIL: Final = (
    "this process has used another cluster, which ran at the same time as this one, so only its own attempts are refused. "
    "Correct its endpoints; if it belongs to this cluster, restart the process"
)


def tell_cluster_id(state: State, session: Session) -> str | None:
    """Return the cluster id to send to a client, or None for a stray session and while this cluster is blocked as a replacement.

    The id is a hash of the first session's id. The hash includes the time, because heartbeat sessions have no random ids.
    """
    if state.cluster_id is None and state.level >= CLUSTER_ID_LEVEL:
        seed = f"{state.wall_ms} {state.last_token} {session.id}".encode(errors="replace")
        state.cluster_id = hashlib.blake2b(seed, digest_size=16).hexdigest()
    return None if session.is_stray or is_replacing_another(state) else state.cluster_id


def is_replacing_another(state: State) -> bool:
    """Return whether `once` is blocked on some keys, because a client has reported that this cluster replaced an earlier one."""
    periods, now_ms = state.periods.values(), state.cluster_time_ms
    return any(each.cause == "replaced" and each.deadline_ms > now_ms for each in periods)


def compare_cluster_ids(state: State, operation: OpenSession, is_new: bool) -> str | None:
    """Return the cluster id for a new session. If the client last used a different cluster, first flag possible record loss."""
    session = state.sessions[operation.session]
    if isinstance(operation, ReopenSession):
        if operation.cluster_id == state.cluster_id:
            return state.cluster_id
        if isinstance(operation, ReopenWithSilence) and (is_new or session.is_stray):
            age_ms = 0 if (first := state.first_done_ms) is None else state.cluster_time_ms - first
            if 0 <= operation.silence_ms < age_ms * AGE_PERMILLE // 1_000:
                session.is_stray, state.stray_sessions = True, state.stray_sessions + is_new
                return None
        known = tuple(prefix for name, prefix in state.predecessors if name == operation.cluster_id)
        if prefixes := tuple(each for each in operation.prefixes if not each.startswith(known)):
            _add_predecessor(state, operation.cluster_id, prefixes)
            _start_period(state, prefixes)
    return tell_cluster_id(state, session)


def retire_cluster_id(state: State) -> None:
    """Retire the cluster id of a restored table, so that clients can tell the restored cluster from the original cluster."""
    state.first_done_ms = None
    if state.cluster_id is not None:
        _add_predecessor(state, state.cluster_id, ("",))
        state.cluster_id = None


def check_attempt(state: State, session: Session | None, key: str) -> Refused | None:
    """Return the refusal of an attempt on `key` if the key is blocked or `session` is a stray, or None."""
    period = verification.find_period(state.periods, key, state.cluster_time_ms)
    if period is not None and period.cause == "replaced":
        return Refused(wire.Code.CLUSTER_REPLACED, _explain_replacement(state.level))
    is_stray = session is not None and session.is_stray
    return Refused(wire.Code.CLUSTER_REPLACED, _STRAY_DETAIL) if is_stray else None


def _explain_replacement(level: int) -> str:
    """Return the detail of `cluster_replaced` that a format level stores."""
    if level >= REFUSING_PERIODS_LEVEL:
        return wire.CLUSTER_REPLACED_DETAIL
    return _LEVEL_10_DETAIL if level >= STRAY_CLIENTS_LEVEL else _OLD_DETAIL


def _add_predecessor(state: State, cluster_id: str, prefixes: tuple[str, ...]) -> None:
    state.predecessors += [(cluster_id, prefix) for prefix in prefixes]
    del state.predecessors[:-PREDECESSORS_MAX]


def _start_period(state: State, prefixes: tuple[str, ...]) -> None:
    was_restored = state.event_log.last_revision >> INCARNATION_BITS
    cause: wire.VerificationCause = "restore" if was_restored else "replaced"
    now_ms = state.cluster_time_ms
    period = VerificationPeriod(state.last_token + 1, now_ms, now_ms + wire.RETAIN_MS_MAX, cause)
    refuses = cause == "restore" and state.level >= REFUSING_PERIODS_LEVEL
    period = verification.add_refusal(period, refuses=refuses)
    periods = verification.fill_gaps(state.periods, prefixes, period)
    if verification.check_period_count(periods) is not None:
        periods = verification.fill_gaps(state.periods, ("",), period)
    state.periods = periods
