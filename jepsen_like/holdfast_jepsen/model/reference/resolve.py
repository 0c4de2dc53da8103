"""The reference model's rules for `resolve`, with which an operator reopens a blocked key or marks its work as done."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from holdfast.table import EventRecord, Resolved
from holdfast_jepsen.model.reference.records import ModelClosure, refused
from holdfast_jepsen.model.reference.table import STORE_LEVEL

if TYPE_CHECKING:
    from holdfast.table import Outcome, Resolve, ResolveDone
    from holdfast_jepsen.model.reference.table import Table


def reopen(table: Table, op: Resolve) -> Outcome:
    """Apply an operator's request to reopen a key that the ended hold `op.token` left blocked or marked as ended uncleanly."""
    if any(r.doubt is not None and r.doubt.key == op.key for r in table.held()):
        return Resolved(False)
    was_unclean = _mark_resolved(table, op)
    closure = table.closure(op.key)
    if closure is None or closure.token != op.token:
        if was_unclean:
            _log(table, op, None)
        return Resolved(was_unclean)
    table.closures.remove(closure)
    if closure.by == "in_doubt" and closure.ended == "released":
        table.keep_checkpoint(op.key, evictable=True)
    _log(table, op, closure.ended)
    return Resolved(True)


def mark_done(table: Table, op: ResolveDone) -> Outcome:
    """Mark a key as done with an operator's result, if the hold `op.token` left the key blocked or its work unfinished."""
    closure = table.closure(op.key)
    if closure is not None and closure.result == op.result and closure.token >= op.token:
        return Resolved(True)
    end = closure or (table.last_ends[op.key] if table.is_unfinished(op.key) else None)
    if end is None or end.token != op.token or table.holding(op.key):
        return Resolved(False)
    table.delete_lapsed_record(op.key)
    is_counted = closure is None and table.level < STORE_LEVEL
    if is_counted and table.keys_in_use() >= table.limits.keys_held_max:
        return refused("limit_reached", limit="keys_held_max")
    if refusal := table.check_done_limits((op.key,), len(op.result.encode())):
        return refusal
    table.token += 1
    done = ModelClosure(
        op.key, "done", table.token, "completed", table.now + op.retain_ms, op.result
    )
    if closure is not None:
        table.closures.remove(closure)
        done.digest = closure.digest
    _mark_resolved(table, op)
    table.drop_checkpoint(op.key)
    _log(table, op, end.ended, context="done")
    table.close(done)
    table.count("marked done" if closure is None else f"marked done after {closure.by}")
    return Resolved(True)


def _mark_resolved(table: Table, op: Resolve) -> bool:
    if not table.has_unresolved_unclean_end(op.key) or table.last_ends[op.key].token != op.token:
        return False
    table.remember_ends({op.key: replace(table.last_ends[op.key], resolved=True)})
    return True


def _log(table: Table, op: Resolve, ended: Any, context: str | None = None) -> None:
    revision = len(table.event_log) + 1
    table.event_log.append(
        EventRecord(
            revision,
            "resolved",
            table.now,
            table.wall,
            op.token,
            (op.key,),
            context=context,
            ended=ended,
            operator=op.operator,
            reason=op.reason,
        )
    )
