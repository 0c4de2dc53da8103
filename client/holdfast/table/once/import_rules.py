"""Imports and exports `once` records, and sets verification periods, in which a missing record is not trusted.

Each handler appends exactly one outcome to `out`, and never raises.
"""

from __future__ import annotations

from typing import Final

from holdfast import wire
from holdfast.table.checkpoints import drop_checkpoint
from holdfast.table.containers.steps import Steps, run_first_steps
from holdfast.table.entities import Closure, Hold
from holdfast.table.formats.levels import REFUSING_PERIODS_LEVEL
from holdfast.table.limits.definitions import INCARNATION_BITS, INCARNATION_TOKENS_MAX
from holdfast.table.once import done_records, generations, portable_records, verification
from holdfast.table.once.attempts import check_result_capacity, check_room_for_kept_arguments
from holdfast.table.once.portable_records import ImportDecision
from holdfast.table.operations import ImportRecords, Origin, SetVerification
from holdfast.table.outcomes import Imported, Refused, VerificationChanged
from holdfast.table.overdue import read_occupant
from holdfast.table.portable import PortableRecord
from holdfast.table.queries.key_index import Candidates
from holdfast.table.queries.scanning import KeyFilter
from holdfast.table.rules.refusals import check_move_admits_import, limit_reached, tokens_exhausted
from holdfast.table.rules.validation import check_import, check_verification_request
from holdfast.table.state import OutcomeList, State
from holdfast.table.table import close_key, reopen_key


def set_verification(
    state: State, origin: Origin, operation: SetVerification, out: OutcomeList
) -> None:
    """Start or shorten a verification period, in which missing `once` records under `operation.prefix` are not trusted."""
    refusal = check_verification_request(operation)
    if refusal is None:
        periods = verification.apply_operator_request(
            state.periods,
            operation,
            state.last_token + 1,
            state.cluster_time_ms,
            may_refuse=state.level >= REFUSING_PERIODS_LEVEL,
        )
        if (refusal := verification.check_period_count(periods)) is None:
            state.periods = periods
    out.append((origin, refusal or VerificationChanged()))


def start_period_after_restore(state: State) -> None:
    """Start a verification period, in which missing records are not trusted, if the table was ever restored from a backup."""
    if state.event_log.last_revision >> INCARNATION_BITS:
        state.periods = verification.start_after_loss(
            state.periods,
            state.last_token + 1,
            state.cluster_time_ms,
            "restore",
            None,
            refuses=state.level >= REFUSING_PERIODS_LEVEL,
        )


def import_records(
    state: State, origin: Origin, operation: ImportRecords, out: OutcomeList
) -> Steps | None:
    """Import the records of another store, raise the token counter above that store's tokens, and start a verification period.

    A batch that does not fit is refused as a whole.
    """
    refusal = check_import(operation) or check_move_admits_import(state.move, operation.move)
    if refusal is not None:
        out.append((origin, refusal))
        return None
    return run_first_steps(_import_in_steps(state, origin, operation, out))


def _import_in_steps(
    state: State, origin: Origin, operation: ImportRecords, out: OutcomeList
) -> Steps:
    floor = max([operation.floor, *[each.generation or 0 for each in operation.records]])
    token, now_ms = _find_token_above(state.last_token, floor), state.cluster_time_ms
    decisions = []
    for record in operation.records:
        decisions.append(_decide(state, record, token))
        yield
    periods = verification.start_for_import(
        state.periods, operation.prefix, operation.operator, token, now_ms
    )
    refusal = verification.check_period_count(periods) or _check_room(state, operation, decisions)
    if token & INCARNATION_TOKENS_MAX == 0:
        refusal = tokens_exhausted()
    out.append((origin, refusal or Imported(tuple([each.outcome for each in decisions]), token)))
    if refusal is not None:
        return
    state.periods, state.last_token = periods, token
    for record, decision in zip(operation.records, decisions, strict=True):
        if decision.closure is not None or decision.outcome in portable_records.CHANGES:
            yield from _write(state, record, decision, operation.operator)
        yield


def _find_token_above(last_token: int, floor: int) -> int:
    """Return a token above `last_token` and `floor`. Skip to the next token epoch if the epoch of `floor` may be nearly full."""
    if floor <= last_token:
        return last_token + 1
    is_own_incarnation = floor >> INCARNATION_BITS == last_token >> INCARNATION_BITS
    if is_own_incarnation and floor & INCARNATION_TOKENS_MAX <= INCARNATION_TOKENS_MAX // 2:
        return floor + 1
    return (floor | INCARNATION_TOKENS_MAX) + 2


def _decide(state: State, record: PortableRecord, token: int) -> ImportDecision:
    key = record.key
    present = state.find_occupant(key)
    if key in state.queues or not (present is None or type(present) is Closure):
        return ImportDecision("held")
    if present is not None and present.by == "delay":
        return ImportDecision("held")
    generation = generations.find_generation(state, key)
    return portable_records.decide_import(record, present, generation, token, state.cluster_time_ms)


def _check_room(
    state: State, operation: ImportRecords, decisions: list[ImportDecision]
) -> Refused | None:
    """Refuse an import batch that would exceed a limit. Records that the batch replaces, even expired ones, count as freed."""
    records = size = doubts = kept = renewed = 0
    for record, (outcome, closure) in zip(operation.records, decisions, strict=True):
        if outcome not in portable_records.CHANGES:
            continue
        renewed += record.generation is not None and record.key not in state.generations
        if closure is None:
            continue
        present = state.closures.get(record.key) or state.records.find_done(record.key)
        for each, sign in ((closure, 1), (present, -1)):
            if each is not None:
                records += sign * (each.result is not None or each.digest is not None)
                doubts += sign * (each.result is None)
                size += sign * len((each.result or "").encode())
                kept += sign * each.kept_bytes
    count_max = state.limits.in_doubt_max
    if doubts > 0 and len(state.closures) + doubts > count_max:
        return limit_reached("in_doubt_max", count_max, "keys in doubt or delayed")
    if renewed and len(state.generations) + renewed > count_max:
        return limit_reached("in_doubt_max", count_max, "keys with a new idempotency key")
    refusal = check_room_for_kept_arguments(state) if kept > 0 else None
    return refusal or check_result_capacity(state, max(0, records), size)


def _write(state: State, record: PortableRecord, decision: ImportDecision, operator: str) -> Steps:
    key, closure = record.key, decision.closure
    generations.keep_generation(state, key, record.generation)
    if closure is not None:
        done_records.forget_if_expired(state, key)
        if (present := state.closures.get(key)) is not None:
            reopen_key(state, present)
        if closure.result is not None:
            drop_checkpoint(state, key)
        yield from close_key(state, closure, {}, [])  # the key has no waiters
    if decision.outcome in portable_records.CHANGES:
        is_done = record.result is not None
        token = state.last_token if closure is None else closure.token
        head = ("resolved", state.cluster_time_ms, state.wall_ms, token, (key,))
        context = wire.CONTEXT_DONE if is_done else wire.CONTEXT_IMPORTED
        details = (None, context, None, None, None, None, None)
        state.event_log.append((*head, *details, operator, wire.REASON_IMPORTED), 1)


def read_portable_record(state: State, key: str) -> PortableRecord | None:
    """Return the `once` record of `key` in export form, or None if the key has no record."""
    found = read_occupant(state, key)
    is_attempt = type(found) is Hold and found.terms.attempt is not None and found.keys[0] == key
    own = found if type(found) is Closure or (type(found) is Hold and is_attempt) else None
    return portable_records.export_record(state, key, own, generations.find_generation(state, key))


WITH_RECORD: Final = KeyFilter(
    lambda state: Candidates((state.occupants, state.generations, state.records.changed_keys())),
    lambda state, key: read_portable_record(state, key) is not None,
    reads_store=True,
)
"""The listing filter for the keys of an export."""
