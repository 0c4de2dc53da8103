"""Accounting and enforcement of per-tenant quotas.

The `adjust_*` functions must be called wherever a record is added or removed. A quota is checked once, when a request arrives.
Nothing here runs unless quotas are configured.

From format level 8 on, quotas match key prefixes as access rights do (`prefixes.py`). At lower levels, a key set through the Redis
port is matched without its database prefix, and any other lock is matched by its whole key.
"""

from __future__ import annotations

from typing import Final

from holdfast.table.containers.steps import Steps
from holdfast.table.entities import Hold, RedisKey, Session, Waiter
from holdfast.table.formats.levels import DOUBT_DETAILS_LEVEL
from holdfast.table.limits.definitions import Quota
from holdfast.table.limits.prefixes import covers_key
from holdfast.table.outcomes import Refused
from holdfast.table.redis.redis_keys import DATABASE_PREFIX, strip_database_prefix
from holdfast.table.rules.refusals import limit_reached
from holdfast.table.state import QuotaKind, QuotaRecord, State

SEARCHED_RECORDS_MAX: Final = 5_000
"""The largest limit whose records are searched for overdue ones (`room.py`). That takes under a millisecond."""


def adjust_session_usage(state: State, session: Session, by: int) -> None:
    """Add a session to (`by` = 1) or remove it from (`by` = -1) the usage of matching quotas."""
    is_counted = not (session.implicit or session.ended)
    for index, quota in enumerate(state.limits.quotas):
        if quota.owner is not None and quota.owner == session.owner and is_counted:
            state.tally.quota_sessions[index] += by
            _index_record(state, "sessions", index, session, by)


def adjust_hold_usage(state: State, hold: Hold, by: int) -> None:
    """Add a hold to (`by` = 1) or remove it from (`by` = -1) the usage of matching quotas."""
    for index, quota in enumerate(state.limits.quotas):
        if count := count_matching_keys(state, quota, hold.keys, hold.owner):
            state.tally.quota_holds[index] += by * count
            _index_record(state, "holds", index, hold, by)


def adjust_redis_usage(state: State, record: RedisKey, by: int) -> None:
    """Add a Redis key to (`by` = 1) or remove it from (`by` = -1) the usage of matching quotas."""
    for index, quota in enumerate(state.limits.quotas):
        if _count_redis_key(state, quota, record.key, record.owner):
            state.tally.quota_holds[index] += by
            _index_record(state, "holds", index, record, by)


def adjust_waiter_usage(state: State, waiter: Waiter, by: int) -> None:
    """Add a waiter to (`by` = 1) or remove it from (`by` = -1) the usage of matching quotas."""
    for index, quota in enumerate(state.limits.quotas):
        state.tally.quota_waiters[index] += by * count_matching_keys(
            state, quota, waiter.keys, waiter.owner
        )


def rebuild_usage(state: State) -> Steps:
    """Count the usage of all quotas anew, in steps, after the quotas or the format level have changed."""
    count, tally = len(state.limits.quotas), state.tally
    tally.quota_sessions, tally.quota_holds = [0] * count, [0] * count
    tally.quota_waiters, tally.quota_records = [0] * count, {}
    if not count:
        return
    for session in state.sessions.values():
        adjust_session_usage(state, session, 1)
        yield
    for hold in state.holds.values():
        adjust_hold_usage(state, hold, 1)
        yield
    for record in state.redis:
        adjust_redis_usage(state, record, 1)
        yield
    for waiter in state.waiters.values():
        adjust_waiter_usage(state, waiter, 1)
        yield


def recount_usage(state: State) -> tuple[list[int], list[int], list[int]]:
    """Recount the sessions, holds and waiters of each quota from the records, to verify the cached counts."""
    holds, waiters = state.holds.values(), state.waiters.values()
    sessions = [each for each in state.sessions.values() if not (each.implicit or each.ended)]
    found = state.limits.quotas
    return (
        [sum(q.owner is not None and each.owner == q.owner for each in sessions) for q in found],
        [
            sum(count_matching_keys(state, q, each.keys, each.owner) for each in holds)
            + sum(_count_redis_key(state, q, each.key, each.owner) for each in state.redis)
            for q in found
        ],
        [
            sum(count_matching_keys(state, q, each.keys, each.owner) for each in waiters)
            for q in found
        ],
    )


def check_session_quota(state: State, owner: str | None) -> Refused | None:
    """Return a refusal if another session of `owner` would exceed a quota, or None."""
    for quota, used in zip(state.limits.quotas, state.tally.quota_sessions, strict=True):
        matches = quota.owner is not None and quota.owner == owner
        if matches and quota.sessions is not None and used >= quota.sessions:
            return limit_reached(f"quota.sessions:{quota.name}", quota.sessions, "sessions")
    return None


def check_key_quota(
    state: State, keys: tuple[str, ...], owner: str | None, *, waiting: bool
) -> Refused | None:
    """Return a refusal if holding, or waiting for, these keys would exceed a quota, or None."""
    tally = state.tally
    used_by_quota = tally.quota_waiters if waiting else tally.quota_holds
    for index, quota in enumerate(state.limits.quotas):
        maximum = quota.waiters if waiting else quota.holds
        share = count_matching_keys(state, quota, keys, owner)
        if maximum is not None and share and used_by_quota[index] + share > maximum:
            what = "waiters" if waiting else "holds"
            return limit_reached(f"quota.{what}:{quota.name}", maximum, f"{what} of this tenant")
    return None


def check_redis_quota(
    state: State, added: list[str], owner: str, removed: list[RedisKey]
) -> Refused | None:
    """Return a refusal if adding and removing these Redis keys would exceed a quota, or None."""
    for quota, used in zip(state.limits.quotas, state.tally.quota_holds, strict=True):
        growth = sum(_count_redis_key(state, quota, key, owner) for key in added)
        growth -= sum(_count_redis_key(state, quota, each.key, each.owner) for each in removed)
        if quota.holds is not None and growth > 0 and used + growth > quota.holds:
            return limit_reached(f"quota.holds:{quota.name}", quota.holds, "holds of this tenant")
    return None


def _index_record(state: State, kind: QuotaKind, index: int, record: QuotaRecord, by: int) -> None:
    maximum = getattr(state.limits.quotas[index], kind)
    if maximum is not None and maximum <= SEARCHED_RECORDS_MAX:
        records = state.tally.quota_records.setdefault((kind, index), {})
        if by > 0:
            records[record] = None
        else:
            records.pop(record, None)


def _count_redis_key(state: State, quota: Quota, key: str, owner: str) -> int:
    """Return 1 if a key of the Redis port counts against a quota, or else 0."""
    counted = key if state.level >= DOUBT_DETAILS_LEVEL else strip_database_prefix(key)
    return count_matching_keys(state, quota, (counted,), owner)


def count_matching_keys(
    state: State, quota: Quota, keys: tuple[str, ...], owner: str | None
) -> int:
    """Return how many of `keys` count against a quota."""
    prefix = quota.prefix
    if prefix is None:
        return len(keys) if quota.owner == owner else 0
    count = 0
    # A loop takes a third of the time of `sum` over a generator, and this runs three times for each hold.
    for key in keys:
        if key.startswith(DATABASE_PREFIX) and state.level >= DOUBT_DETAILS_LEVEL:
            count += covers_key(prefix, key)
        elif key.startswith(prefix):
            count += 1
    return count
