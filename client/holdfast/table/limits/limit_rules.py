"""Changes the lock table's limits and quotas through the Raft log, and reports how much of each limit is used.

The handler never raises, and appends one outcome to `out`. Lowering a limit deletes nothing: only further growth is refused.
"""

from __future__ import annotations

import dataclasses
from itertools import islice
from typing import Final

from holdfast.table.containers.steps import Steps, run_first_steps
from holdfast.table.formats.record_store import UNCLEAN_END
from holdfast.table.limits import quotas
from holdfast.table.limits.definitions import LIMIT_NAMES, Limits, Quota
from holdfast.table.operations import Origin, QuotaValues, SetLimits
from holdfast.table.outcomes import Applied, Refused
from holdfast.table.rules.refusals import bad_request, field_conflict_refusal
from holdfast.table.state import OutcomeList, State

SESSIONS_MEASURED_MAX: Final = 10_000
"""The number of sessions whose request ids are counted for the usage: the oldest, where ids pile up."""


def build_set_limits(limits: Limits, revision: int) -> SetLimits:
    """Build the operation that replaces the limits of `revision` with `limits`."""
    return SetLimits(
        revision,
        tuple([(name, getattr(limits, name)) for name in LIMIT_NAMES]),
        tuple([QuotaValues(*dataclasses.astuple(quota)) for quota in limits.quotas]),
    )


def read_new_limits(operation: SetLimits, current: Limits) -> Limits:
    """Return the limits that an operation sets. Those that it does not name keep their `current` value."""
    found = [Quota(q.prefix, q.owner, q.sessions, q.holds, q.waiters) for q in operation.quotas]
    return dataclasses.replace(current, **dict(operation.values), quotas=tuple(found))


def set_limits(
    state: State, origin: Origin, operation: SetLimits, out: OutcomeList
) -> Steps | None:
    """Replace the limits unless they have changed since `revision`. Setting the current limits again succeeds."""
    if (refusal := _check_values(operation)) is not None:
        out.append((origin, refusal))
        return None
    limits = read_new_limits(operation, state.limits)
    if limits == state.limits:
        out.append((origin, Applied()))
        return None
    if operation.revision != state.limits_revision:
        detail = f"the limits have changed since revision {operation.revision}; read them again"
        out.append((origin, field_conflict_refusal("revision", detail)))
        return None
    out.append((origin, Applied()))
    return run_first_steps(replace_limits(state, limits))


def _check_values(operation: SetLimits) -> Refused | None:
    """Refuse unknown or negative limits, and quotas without exactly one of prefix and owner. The node checks the other bounds."""
    for name, value in operation.values:
        if name not in LIMIT_NAMES or value < 0:
            return bad_request("limits", "a limit is unknown or negative")
    if any((quota.prefix is None) == (quota.owner is None) for quota in operation.quotas):
        return bad_request("quotas", "a quota needs either a prefix or an owner")
    return None


def replace_limits(state: State, limits: Limits) -> Steps:
    """Put new limits in force under the next revision, and recount the usage of changed quotas."""
    have_quotas_changed = limits.quotas != state.limits.quotas
    state.limits = limits
    state.limits_revision += 1
    state.history.set_limits(limits)
    state.event_log.blocks_max = limits.trail_blocks_max
    state.event_log.bytes_max = limits.trail_bytes_max
    if have_quotas_changed:
        yield from quotas.rebuild_usage(state)


def measure_usage(state: State) -> dict[str, int]:
    """Return the usage of each limit that refuses a request or loses a record when it is reached."""
    caches = (each.requests for each in islice(state.sessions.values(), SESSIONS_MEASURED_MAX))
    return {
        "sessions_max": len(state.sessions),
        "keys_held_max": state.keys_in_use,
        "waiters_max": len(state.waiters),
        "waiters_per_key_max": max(map(len, state.queues.values()), default=0),
        "request_ids_per_session_max": max((len(c.by_id) for c in caches if c), default=0),
        "done_max": state.done_records_in_use,
        "done_bytes_max": state.done_bytes_in_use,
        "in_doubt_max": state.tally.closed["in_doubt"] + state.tally.closed["delay"],
        "unclean_max": state.records.counts[UNCLEAN_END],
        "checkpoints_max": len(state.checkpoints),
        "checkpoint_bytes_max": state.tally.checkpoint_bytes,
        "redis_keys_max": state.redis.count,
        "redis_bytes_max": state.redis.size,
    }


def measure_cache_usage(state: State) -> dict[str, int]:
    """Return the usage of each limit that bounds a cache, which is full in normal operation."""
    return {
        "previous_max": len(state.history.previous),
        "endings_max": len(state.history.endings),
        "ended_sessions_max": len(state.history.ended_sessions),
        "trail_blocks_max": len(state.event_log.blocks),
        "trail_bytes_max": state.event_log.size,
    }
