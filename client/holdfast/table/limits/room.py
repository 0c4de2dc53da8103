"""The cleanup of overdue records that take up the room which an operation needs under a quota or a limit of the Redis port.

    time 0  a million keys of one tenant expire, and their cleanup will take a minute
    time 1  all five keys that the quota of another tenant allows expire too
    time 2  that tenant asks for a key, and must not be refused

No index finds those five among the overdue records, so the records under the quota are searched, if there are few enough.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from holdfast.table.containers.steps import Steps
from holdfast.table.entities import Hold, Session
from holdfast.table.limits.quotas import SEARCHED_RECORDS_MAX, count_matching_keys
from holdfast.table.operations import Acquire, OpenSession, Operation, RedisTransaction
from holdfast.table.rules.lock_rules import end_session, expire_due_record
from holdfast.table.state import OutcomeList, QuotaKind, QuotaRecord, State

SPARE_KEYS: Final = 32
"""The room that is made beyond the need, so that the next operations need no search."""


def make_room(state: State, operation: Operation, out: OutcomeList) -> Steps:
    """Clean up overdue records under each small limit that `operation` would exceed."""
    limits, redis = state.limits, state.redis
    if isinstance(operation, OpenSession):
        for index, quota in enumerate(limits.quotas):
            yield from _free_quota(state, "sessions", index, quota.owner == operation.owner, out)
        return
    if type(operation) is Acquire:
        keys, owner = operation.keys, operation.owner
        if owner is None and (session := state.find_open_session(operation.session)):
            owner = session.owner
    elif type(operation) is RedisTransaction:
        values = {each.key: each.value for each in operation.writes if each.value is not None}
        keys, owner = tuple(values), operation.owner
        size = redis.size + sum(len(key.encode()) + len(values[key]) for key in keys)
        is_full = redis.count + len(keys) > limits.redis_keys_max or size > limits.redis_bytes_max
        if is_full and redis.count <= SEARCHED_RECORDS_MAX:
            for record in _list_overdue(state, redis):
                yield from _remove(state, record, out)
    else:
        return
    for index, quota in enumerate(limits.quotas):
        needed = count_matching_keys(state, quota, keys, owner)
        yield from _free_quota(state, "holds", index, needed, out)


def _free_quota(state: State, kind: QuotaKind, index: int, needed: int, out: OutcomeList) -> Steps:
    """If `needed` more sessions or keys would exceed a quota, clean up its overdue records until they fit with some to spare."""
    tally, maximum = state.tally, getattr(state.limits.quotas[index], kind)
    used = tally.quota_sessions if kind == "sessions" else tally.quota_holds
    records = tally.quota_records.get((kind, index), ())
    if needed and 0 < len(records) <= SEARCHED_RECORDS_MAX and used[index] + needed > maximum:
        for record in _list_overdue(state, records):
            if used[index] + needed + SPARE_KEYS <= maximum:
                return
            yield from _remove(state, record, out)


def _list_overdue(state: State, records: Iterable[QuotaRecord]) -> list[QuotaRecord]:
    """Return the records that have ended, in an order on which all replicas agree."""
    sessions, is_overdue = state.sessions, state.is_overdue
    found = [r for r in records if is_overdue(sessions[r.session] if type(r) is Hold else r)]
    return sorted(found, key=_rank)


def _rank(record: QuotaRecord) -> tuple[int, str]:
    if type(record) is Session:
        return 0, record.id
    # Redis keys that were migrated from one hold share its token.
    return record.token, "" if type(record) is Hold else record.key


def _remove(state: State, record: QuotaRecord, out: OutcomeList) -> Steps:
    if type(record) is Session:
        yield from end_session(state, record, "expired", out, ())
    elif type(record) is Hold:
        yield from end_session(state, state.sessions[record.session], "expired", out, (record,))
    else:
        yield from expire_due_record(state, record, out) or ()
    yield
