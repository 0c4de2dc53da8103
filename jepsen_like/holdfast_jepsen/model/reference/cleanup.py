"""The reference model's rules for overdue records. From format level 11 on, an entry removes only some of them.

How many it removes is read from the constants of the real lock table, which a simulation may have changed.
"""

from __future__ import annotations

import copy
import math
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from holdfast.table import cleanup as real
from holdfast.table.limits import room
from holdfast.table.operations import (
    Acquire,
    CleanUp,
    ForceRelease,
    ImportRecords,
    OpenSession,
    RedisTransaction,
    Resolve,
    ResolveIfUnchanged,
)
from holdfast_jepsen.model.reference.records import ModelRequest, ModelSession, refused
from holdfast_jepsen.model.reference.redis_keys import measure_sizes
from holdfast_jepsen.model.reference.table import ORDER_LEVEL

if TYPE_CHECKING:
    from holdfast.table.limits.definitions import Quota
    from holdfast.table.operations import Operation
    from holdfast_jepsen.model.reference.records import ModelClosure
    from holdfast_jepsen.model.reference.table import Table

LEVEL = 11


def clean_up_for_entry(table: Table, elapsed_ms: int) -> None:
    """Remove the oldest overdue records. If some remain, also remove what blocks the next waiters."""
    table.crowds_of_entry.clear()
    if table.is_behind:
        table.allowance += real.KEYS_PER_MS * elapsed_ms
    else:
        table.allowance = real.KEYS_PER_ENTRY if table.level >= LEVEL else math.inf
    clean_up_oldest(table)
    if not table.is_behind:
        return
    keys_left = min(real.WAITED_KEYS_PER_MS * (elapsed_ms + 1), real.WAITED_KEYS_MAX)
    allowance = table.allowance
    for request in table.waiting()[table.waiters_examined :]:
        if keys_left > 0 and allowance - table.allowance < real.KEYS_PER_ENTRY:
            keys_left -= len(request.keys)
            _clean_up_for_waiter(table, request)
            table.waiters_examined += request.status == "waiting"
    if table.waiters_examined >= len(table.waiting()):
        table.waiters_examined = 0


def clean_up_for_operation(table: Table, operation: Operation) -> bool:
    """Remove the overdue records that an operation names or needs the room of, and as many others as it has keys.

    Return False if the operation must try again, because one of its keys had too many ended holds.
    """
    op = operation.request if isinstance(operation, ResolveIfUnchanged) else operation
    keys: list[str] = []
    match op:
        case Acquire():
            keys += op.keys
        case RedisTransaction():
            keys += dict.fromkeys([*(r.key for r in op.reads), *(w.key for w in op.writes)])
        case ImportRecords():
            keys += [each.key for each in op.records]
        case ForceRelease() | Resolve():
            keys.append(op.key)
    may_proceed = _clean_up_named_keys(table, op, keys)
    for hold in table.held():
        if hold.token == getattr(op, "token", None) and not hold.redis and table.has_ended(hold):
            table.end_session(table.session_of(hold), "expired", [hold])
    _make_room(table, op)
    table.allowance += 1 if isinstance(op, OpenSession) else len(keys)
    if isinstance(op, CleanUp):
        table.allowance = real.KEYS_PER_ENTRY
    clean_up_oldest(table)
    return may_proceed


def _clean_up_named_keys(table: Table, op: Operation, keys: list[str]) -> bool:
    crowded, obstacle = [], None
    for key in keys:
        if crowd := _clean_up_key(table, key):
            crowded.append(key)
            if not (isinstance(op, Acquire) and _tolerates(op, crowd[0], table.queue(key))):
                obstacle = key
    table.record_latest_ends(tuple(crowded))
    if crowded and obstacle is None and isinstance(op, Acquire) and table.level >= ORDER_LEVEL:
        done = [each.key for each in table.closures if each.by == "done"]  # lists no holders
        taken = [k for k in keys if k not in done and not table.is_available(k, op.terms)]
        is_blocked = taken or any(map(table.queue, keys))
        obstacle = crowded[-1] if is_blocked and op.wait_ms == 0 else None
    table.crowded_key = obstacle or table.crowded_key
    return obstacle is None


def _tolerates(op: Acquire, ended: ModelRequest, queue: list[ModelRequest]) -> bool:
    """Return whether an ended shared hold that remains can at most make an acquire wait."""
    is_shared = op.terms.mode != "exclusive"
    if op.terms.limit != ended.terms.limit or (is_shared and op.terms.require_clean):
        return False
    return op.wait_ms > 0 or (is_shared and op.terms.limit is None and not queue)


def _make_room(table: Table, op: Operation) -> None:
    """Remove overdue records under the quotas and Redis limits that an operation would exceed. A model's limits are all small."""
    wanted: list[tuple[str, str | None]] = []
    if isinstance(op, Acquire):
        session = table.session(op.session)
        owner = session.owner if session and op.owner is None else op.owner
        wanted = [(key, owner) for key in op.keys]
    elif isinstance(op, RedisTransaction):
        new = {w.key: len(w.key.encode() + w.value) for w in op.writes if w.value is not None}
        wanted = [(key, op.owner) for key in new]
        after = [*measure_sizes(table).values(), *new.values()]
        if len(after) > table.limits.redis_keys_max or sum(after) > table.limits.redis_bytes_max:
            for each in [r for r in _list_ended(table) if r.redis]:
                _expire(table, each)
    for quota in table.limits.quotas:
        if isinstance(op, OpenSession) and op.owner is not None and op.owner == quota.owner:
            _free_sessions(table, quota)
        _free_holds(table, quota, wanted)


def _list_ended(table: Table) -> list[ModelRequest]:
    return sorted(filter(table.has_ended, table.held()), key=lambda r: (r.token, r.keys))


def _free_sessions(table: Table, quota: Quota) -> None:
    own = [s for s in table.sessions if s.owner == quota.owner and not (s.implicit or s.ended)]
    if quota.sessions is not None and (excess := len(own) + 1 - quota.sessions) > 0:
        ended = sorted((s for s in own if table.has_passed(s.deadline)), key=lambda s: s.name)
        for session in ended[: excess + room.SPARE_KEYS]:
            table.end_session(session, "expired", [])


def _free_holds(table: Table, quota: Quota, wanted: list[tuple[str, str | None]]) -> None:
    def count(holds: list[ModelRequest], more: list[tuple[str, str | None]]) -> int:
        return sum(
            owner == quota.owner if quota.prefix is None else key.startswith(quota.prefix)
            for key, owner in [(key, r.owner) for r in holds for key in r.keys] + more
        )

    if quota.holds is not None and count([], wanted) and count(table.held(), wanted) > quota.holds:
        for hold in [r for r in _list_ended(table) if count([r], [])]:
            if count(table.held(), wanted) + room.SPARE_KEYS > quota.holds:
                _end_occupant(table, hold)


def clean_up_oldest(table: Table) -> None:
    """Remove overdue records, earliest deadline first, while the allowance lasts."""
    while (due := _list_overdue(table)) and table.allowance > 0:
        record = min(due, key=lambda item: item[:3])[3]
        if table.crowded_key is not None:
            if not _clean_up_key(table, table.crowded_key):
                table.crowded_key = None
        elif table.is_behind and isinstance(record, ModelRequest) and record.status == "waiting":
            _clean_up_for_waiter(table, record)
        else:
            _expire(table, record)
    table.is_behind = bool(due)
    if not due:
        table.waiters_examined, table.crowded_key = 0, None


def preview_key(table: Table, key: str) -> Table:
    """Return the table that a read of `key` must show: a copy in which nothing overdue occupies the key, and nobody was granted."""
    if not table.is_behind or not _list_overdue_occupants(table, key):
        return table
    roomy = replace(table.limits, previous_max=2**62, unclean_max=2**62)
    omitted: dict[str, Any] = {"event_log": [], "endings": [], "out": [], "deadlocks": {}}
    preview = copy.deepcopy(replace(table, limits=roomy, requests=table.held(), **omitted))
    for record in _list_overdue_occupants(preview, key):
        _end_occupant(preview, record)
    return preview


def _list_overdue(table: Table) -> list[tuple[int | None, int, Any, Any]]:
    order = {id(r): number for number, r in enumerate(table.requests)}
    everything: list[tuple[int | None, int, Any, Any]] = [
        *((s.deadline, 0, s.name, s) for s in table.sessions),
        *((r.wait_until, 1, order[id(r)], r) for r in table.waiting()),
        *((c.deadline, 2, c.key, c) for c in table.closures),
        *((r.redis.deadline, 3, r.keys[0], r) for r in table.held() if r.redis),
    ]
    return [each for each in everything if table.has_passed(each[0])]


def _expire(table: Table, record: ModelSession | ModelRequest | ModelClosure) -> None:
    if isinstance(record, ModelSession):
        table.allowance -= not table.requests_of(record)
        table.end_session(record, "expired")
        return
    table.allowance -= len(record.keys) if isinstance(record, ModelRequest) else 1
    if isinstance(record, ModelRequest) and record.redis:
        table.end(record, "expired")
    elif isinstance(record, ModelRequest) and table.seal is not None:
        table.count("wait ended under a seal")
        table.refuse(record, table.seal)
    elif isinstance(record, ModelRequest):
        table.count("wait timeouts")
        table.refuse(record, refused("wait_timeout"))
    else:
        table.closures.remove(record)
        if record.by == "done":
            table.lapsed.append(record)
            table.delete_done_record(record)
    table.grant_waiters()


def _clean_up_for_waiter(table: Table, request: ModelRequest) -> None:
    crowd = []
    for key in request.keys:
        if table.queue(key)[:1] == [request]:
            crowd += _clean_up_key(table, key)
    if request.status == "waiting" and table.has_ended(request):
        table.end_session(table.session_of(request), "expired", [request])
    elif request.status == "waiting" and table.has_passed(request.wait_until) and not crowd:
        _expire(table, request)


def _clean_up_key(table: Table, key: str) -> list[ModelRequest]:
    """Remove the overdue records of a key. If its ended shared holds are too many, remove only some, and return all of them."""
    crowd = table.ended_readers(key)
    overdue = _list_overdue_occupants(table, key)[: real.CROWDED_KEYS + 1]
    if crowd and key in table.crowds_of_entry and table.allowance <= 0:
        overdue = [crowd[-1]]
    elif not _is_crowd(crowd):
        crowd = []
    elif table.level >= ORDER_LEVEL:
        table.crowds_of_entry.add(key)
        first = max(number for number in range(len(crowd)) if _is_crowd(crowd[number:]))
        overdue = [*crowd[first:]]
    for record in overdue:
        _end_occupant(table, record)
        if crowd and table.allowance <= -real.KEYS_PER_ENTRY:
            break
    while (queue := table.queue(key)) and table.has_ended(queue[0]):
        table.end_session(table.session_of(queue[0]), "expired", queue[:1])
    return crowd


def _is_crowd(holds: list[ModelRequest]) -> bool:
    return sum(len(r.keys) for r in holds) > real.CROWDED_KEYS


def _list_overdue_occupants(table: Table, key: str) -> list[ModelRequest | ModelClosure]:
    closures = [c for c in table.closures if c.key == key and table.has_passed(c.deadline)]
    return [*closures, *(table.ended_readers(key) or filter(table.has_ended, table.holding(key)))]


def _end_occupant(table: Table, record: ModelRequest | ModelClosure) -> None:
    if isinstance(record, ModelRequest) and not record.redis:
        table.end_session(table.session_of(record), "expired", [record])
    else:
        _expire(table, record)
