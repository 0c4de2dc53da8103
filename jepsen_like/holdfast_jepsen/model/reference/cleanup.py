"""The reference model's rules for overdue records. From format level 11 on, an entry removes only some of them."""

from __future__ import annotations

import copy
import math
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from holdfast.table import cleanup as real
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
from holdfast.table.rules import lock_rules
from holdfast_jepsen.model.reference.records import ModelRequest, ModelSession, refused

if TYPE_CHECKING:
    from holdfast.table.operations import Operation
    from holdfast_jepsen.model.reference.records import ModelClosure
    from holdfast_jepsen.model.reference.table import Table

LEVEL = 11


@dataclass(frozen=True)
class CleanupSizes:
    """How many keys a log entry cleans up, and how many keys of waiters it examines."""

    keys: int
    keys_per_ms: int
    waited_keys_per_ms: int
    waited_keys_max: int
    close_overdraft: int

    @classmethod
    def of_product(cls) -> CleanupSizes:
        """Return the sizes of the real lock table, which a simulation may have changed."""
        return cls(
            real.KEYS_PER_ENTRY,
            real.KEYS_PER_MS,
            real.WAITED_KEYS_PER_MS,
            real.WAITED_KEYS_MAX,
            lock_rules.CLOSE_OVERDRAFT_KEYS,
        )


def clean_up_for_entry(table: Table, sizes: CleanupSizes, elapsed_ms: int) -> None:
    """Remove the oldest overdue records. If some remain, also remove what blocks the next waiters."""
    if table.is_behind:
        table.allowance += sizes.keys_per_ms * elapsed_ms
    else:
        table.allowance = sizes.keys if table.level >= LEVEL else math.inf
    clean_up_oldest(table)
    if not table.is_behind:
        return
    table.count("entry left overdue records")
    keys_left = min(sizes.waited_keys_per_ms * (elapsed_ms + 1), sizes.waited_keys_max)
    allowance = table.allowance
    for request in table.waiting()[table.waiters_examined :]:
        if keys_left > 0 and allowance - table.allowance < sizes.keys:
            keys_left -= len(request.keys)
            _clean_up_for_waiter(table, request, sizes.keys)
            table.waiters_examined += request.status == "waiting"
    if table.waiters_examined >= len(table.waiting()):
        table.waiters_examined = 0


def clean_up_for_operation(table: Table, sizes: CleanupSizes, operation: Operation) -> None:
    """Remove the overdue records that an operation names by key or token, and as many others as it has keys."""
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
    for key in keys:
        _clean_up_key(table, key)
    for hold in table.held():
        if hold.token == getattr(op, "token", None) and not hold.redis and table.has_ended(hold):
            table.count("token of an ended session touched")
            table.end_session(table.session_of(hold), "expired", [hold])
    table.allowance += 1 if isinstance(op, OpenSession) else len(keys)
    if isinstance(op, CleanUp):
        table.allowance = sizes.keys
    clean_up_oldest(table)


def clean_up_oldest(table: Table) -> None:
    """Remove overdue records, earliest deadline first, while the allowance lasts."""
    while (due := _list_overdue(table)) and table.allowance > 0:
        record = min(due, key=lambda item: item[:3])[3]
        if table.is_behind and isinstance(record, ModelRequest) and record.status == "waiting":
            _clean_up_for_waiter(table, record)
        else:
            _expire(table, record)
    table.is_behind = bool(due)
    if not due:
        table.waiters_examined = 0


def preview_key(table: Table, key: str) -> Table:
    """Return the table that a read of `key` must show: a copy in which nothing overdue occupies the key, and nobody was granted."""
    if not table.is_behind or not _list_overdue_occupants(table, key):
        return table
    table.count("overdue key read")
    roomy = replace(table.limits, previous_max=2**62, unclean_max=2**62)
    requests, closures = table.held(), table.closures
    preview = copy.deepcopy(
        replace(table, limits=roomy, requests=requests, closures=closures, **_OMITTED)
    )
    for record in _list_overdue_occupants(preview, key):
        _end_occupant(preview, record)
    return preview


_OMITTED: dict[str, Any] = {"event_log": [], "endings": [], "out": [], "deadlocks": {}}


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
    elif isinstance(record, ModelRequest):
        table.count("wait timeouts")
        table.refuse(record, refused("wait_timeout"))
    else:
        table.closures.remove(record)
        if record.by == "done":
            table.lapsed.append(record)
            table.delete_done_record(record)
    table.grant_waiters()


def _clean_up_for_waiter(table: Table, request: ModelRequest, keys_max: float = math.inf) -> None:
    is_wait_over = table.has_passed(request.wait_until)
    for key in request.keys:
        if table.queue(key)[:1] == [request]:
            _clean_up_key(table, key, math.inf if is_wait_over else keys_max)
    if request.status == "waiting" and table.has_ended(request):
        table.end_session(table.session_of(request), "expired", [request])
    elif request.status == "waiting" and is_wait_over:
        _expire(table, request)


def _clean_up_key(table: Table, key: str, keys_max: float = math.inf) -> None:
    allowance = table.allowance
    for record in _list_overdue_occupants(table, key):
        if allowance - table.allowance < keys_max:
            table.count("overdue key touched")
            _end_occupant(table, record)
    while (queue := table.queue(key)) and table.has_ended(queue[0]):
        table.end_session(table.session_of(queue[0]), "expired", queue[:1])


def _list_overdue_occupants(table: Table, key: str) -> list[ModelRequest | ModelClosure]:
    closures = [c for c in table.closures if c.key == key and table.has_passed(c.deadline)]
    return [*closures, *filter(table.has_ended, table.holding(key))]


def _end_occupant(table: Table, record: ModelRequest | ModelClosure) -> None:
    if isinstance(record, ModelRequest) and not record.redis:
        table.end_session(table.session_of(record), "expired", [record])
    else:
        _expire(table, record)
