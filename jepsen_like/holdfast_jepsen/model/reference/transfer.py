"""The reference model's rules for exporting records and for importing those of another store.

An import is first applied to a copy of the closed keys, and is refused if that copy has grown beyond a limit.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

import msgspec

from holdfast.table.entities import VerificationPeriod
from holdfast.table.outcomes import Imported
from holdfast.table.portable import ImportOutcome, PortableDoubt, PortableRecord
from holdfast_jepsen.model.reference import attempts, doubts, periods
from holdfast_jepsen.model.reference.records import ModelClosure, ModelHoldEnd, refused

if TYPE_CHECKING:
    from holdfast.table.operations import ImportRecords
    from holdfast.table.outcomes import Refused, TableOutcome
    from holdfast_jepsen.model.reference.table import Table


TOKENS_PER_INCARNATION: Final = 2**40


def export_records(table: Table) -> list[PortableRecord]:
    """Return the records of all keys in key order, as they would be if every running attempt expired now."""
    closures = [each for each in table.closures if each.by != "delay"]
    for hold in [replace(each, ended="expired") for each in table.held() if each.terms.attempt]:
        if table.level < doubts.LEVEL:
            digest = attempts.digest_of_hold(hold)
            closures.append(
                ModelClosure(hold.keys[0], "in_doubt", 0, "expired", None, None, digest)
            )
        elif doubt := table.find_doubt_after(hold, None):
            closures.append(doubt)
    records = {each.key: PortableRecord(each.key) for each in table.generations}
    records |= {each.key: _export_closure(each, table.now) for each in closures}
    return [
        msgspec.structs.replace(records[key], generation=table.generation(key))
        for key in sorted(records)
    ]


def _export_closure(closure: ModelClosure, now: int) -> PortableRecord:
    if closure.deadline is not None:
        return PortableRecord(closure.key, closure.digest, closure.result, closure.deadline - now)
    fields: dict[str, Any] = {"ended": closure.ended}
    if closure.ends:
        first = closure.ends[0]
        fields |= msgspec.structs.asdict(doubts.build_doubt_view(closure, now, recovering=False))
        fields |= {"owner": first.owner, "context": first.context, "ended_wall_ms": first.wall}
        fields["first_age_ms"] = None if first.began is None else now - first.began
        fields["note"] = closure.note
        del fields["recovering"], fields["has_empty_note"]
    return PortableRecord(closure.key, closure.digest, doubt=PortableDoubt(**fields))


def import_records(table: Table, op: ImportRecords) -> TableOutcome:
    """Apply all records of a batch that are not in conflict with the table, or refuse the batch."""
    token = _choose_token(table, max([op.floor, *(each.generation or 0 for each in op.records)]))
    conflicts = {each.key: _find_obstacle(table, each) for each in op.records}
    accepted = [each for each in op.records if conflicts[each.key] is None]
    trial = replace(table, closures=list(table.closures), lapsed=list(table.lapsed))
    for record in accepted:
        trial.keep_generation(record.key, record.generation)
        if closure := _combine(table, record, token):
            trial.closures = [each for each in trial.closures if each.key != record.key] + [closure]
            trial.lapsed = [each for each in trial.lapsed if each.key != record.key]
    order = _order_period(table, op, token)
    if refusal := table.check_room_for_order(order) or _check_growth(table, trial):
        return refusal
    table.token = token
    table.orders.append(order)
    outcomes = [conflicts[each.key] or _accept(table, each, op.operator) for each in op.records]
    return Imported(tuple(outcomes), token)


def _choose_token(table: Table, floor: int) -> int:
    """Return the token for an import, which must be above `floor`.

    If `floor` may leave few tokens in its incarnation's range, the token is taken from the range of the next incarnation.
    """
    incarnation, used = divmod(floor, TOKENS_PER_INCARNATION)
    if floor <= table.token:
        return table.token + 1
    if incarnation == table.token // TOKENS_PER_INCARNATION and used < TOKENS_PER_INCARNATION / 2:
        return floor + 1
    table.count("import skipped an incarnation")
    return (incarnation + 1) * TOKENS_PER_INCARNATION + 1


def _order_period(table: Table, op: ImportRecords, token: int) -> periods.Order:
    until = table.now + table.period_ms
    running = periods.period_of(table.orders, op.prefix, table.now)
    if running is not None and running.cause == "import":
        return periods.Order(op.prefix, until, running, at=table.now)
    period = VerificationPeriod(token, table.now, until, "import", None, op.operator)
    return periods.order_start(op.prefix, period)


def _find_obstacle(table: Table, record: PortableRecord) -> ImportOutcome | None:
    """Return the import outcome for a record that must not change its key, or None if the record can be imported."""
    key = record.key
    ours, generation = table.closure(key), table.generation(key)
    is_done = ours is not None and ours.by == "done"
    is_own_doubt = ours and any((e.has_acted or e.note) and not e.is_imported for e in ours.ends)
    note = record.doubt and record.doubt.note
    replaces_note = ours and ours.note and note and note != ours.note
    has_news = ours and note and note != ours.result
    opens_to_recovery = ours is not None and ours.digest is None and record.digest is not None
    is_decisive = record.result is not None or record.generation != generation or opens_to_recovery
    obstacles: dict[ImportOutcome, object] = {
        "held": table.holding(key) or table.queue(key) or (ours and ours.by == "delay"),
        "other_arguments": ours and attempts.check_digests(ours.digest, record.digest),
        "already_done": is_done and record.result is None and not has_news,
        "other_result": is_done and ours and ours.result != record.result,
        "unchanged": is_done,
        "other_idempotency_key": generation is not None and generation != record.generation,
        "other_attempt": is_own_doubt and (is_decisive or replaces_note),
    }
    return next((outcome for outcome, applies in obstacles.items() if applies), None)


def _combine(table: Table, record: PortableRecord, token: int) -> ModelClosure | None:
    """Return the closed state of a key after `record` is imported, or None if the record has only an idempotency key generation."""
    key, ours, theirs, now = record.key, table.closure(record.key), record.doubt, table.now
    digest = record.digest or (ours.digest if ours else None)
    if record.retain_ms is not None:
        until = now + record.retain_ms
        return ModelClosure(key, "done", token, "completed", until, record.result, digest)
    if theirs is None:
        return None
    ends = _recall_ends(theirs, now)
    if ours is None:
        return ModelClosure(key, "in_doubt", token, theirs.ended, None, None, digest, ends)
    first = ours.ends[0]
    if theirs.arguments and not doubts.find_kept_arguments(ours):
        first = first._replace(arguments=theirs.arguments)
    if not ours.is_pending:
        first = first._replace(check_at=ends[0].check_at)
    first = first._replace(
        note=theirs.note or first.note, is_payment=first.is_payment and ends[0].is_payment
    )
    if (first.began, ends[0].began) != (None, None):
        offered = replace(ours, ends=ends, unknown_until=None)
        first = first._replace(began=min(doubts.find_first_time(c, now) for c in (ours, offered)))
    until = ends[0].at if ours.unknown_until is None else max(ours.unknown_until, ends[0].at)
    return replace(ours, digest=digest, ends=(first, *ours.ends[1:]), unknown_until=until)


def _recall_ends(doubt: PortableDoubt, now: int) -> tuple[ModelHoldEnd, ...]:
    """Build the hold ends that stand for an imported doubt, because the model derives all details of a doubt from hold ends."""
    first = ModelHoldEnd(
        now - doubt.age_ms,
        wall=doubt.ended_wall_ms,
        owner=doubt.owner,
        context=doubt.context,
        error=doubt.error,
        arguments=doubt.arguments,
        check_at=None if doubt.check_after_ms is None else now + doubt.check_after_ms,
        is_imported=True,
        is_payment=doubt.note is not None,
        began=None if doubt.first_age_ms is None else now - doubt.first_age_ms,
        note=doubt.note,
    )
    if not doubt.later_attempts:
        return (first,)
    at = first.at if doubt.later_age_ms is None else max(first.at, now - doubt.later_age_ms)
    later = ModelHoldEnd(at, has_acted=False, wall=doubt.later_wall_ms, error=doubt.later_error)
    later = later._replace(is_payment=first.is_payment)
    return (first, *(later,) * doubt.later_attempts)


def _measure(table: Table) -> tuple[int, ...]:
    sizes = table.record_sizes()
    unsettled = sum(each.by != "done" for each in table.closures)
    return unsettled, len(table.generations), table.kept_bytes(), len(sizes), sum(sizes.values())


def _check_growth(table: Table, trial: Table) -> Refused | None:
    """Refuse an import batch that raises a usage beyond its limit. Call arguments are accepted until their limit is reached."""
    limits, kept = table.limits, table.kept_bytes()
    bounds = (
        ("in_doubt_max", limits.in_doubt_max),
        ("in_doubt_max", limits.in_doubt_max),
        ("in_doubt_max", kept if kept >= table.room_for_kept_arguments() else float("inf")),
        ("done_max", limits.done_max),
        ("done_bytes_max", limits.done_bytes_max),
    )
    for (name, bound), before, after in zip(bounds, _measure(table), _measure(trial), strict=True):
        if after > max(before, bound):
            table.count(f"import beyond {name}")
            return refused("limit_reached", limit=name)
    return None


def _summarize(table: Table, key: str) -> tuple[object, ...]:
    """Return the fields of a key's state that an import may change, except the age of its doubt."""
    if (found := table.closure(key)) is None:
        return (table.generation(key),)
    kept = doubts.find_kept_arguments(found)
    return table.generation(key), found.result, found.digest, found.check_at, kept, found.note


def _accept(table: Table, record: PortableRecord, operator: str) -> ImportOutcome:
    key, ours, before = record.key, table.closure(record.key), _summarize(table, record.key)
    closure = _combine(table, record, table.token)
    if ours and ours.note and closure and closure.note not in (None, ours.note):
        table.count("import replaced a note")
    if closure is not None or record.generation != table.generation(key):
        table.keep_generation(key, record.generation)
    if closure is not None:
        table.delete_lapsed_record(key)
        table.closures = [each for each in table.closures if each is not ours]
        table.close(closure)
    if record.result is not None:
        table.drop_checkpoint(key)
        if key in table.crashed:  # a done key keeps an unclean end as an ordinary one
            table.remember_ends({key: table.last_ends[key]})
    if _summarize(table, key) == before:
        return "unchanged"
    context = "imported" if record.result is None else "done"
    token = table.token if closure is None else closure.token
    table.log_key_event(
        "resolved", token, key, context=context, operator=operator, reason="imported"
    )
    return "added" if ours is None else "updated"
