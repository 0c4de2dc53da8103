"""The reference model's request validation, which checks every field against the range documented in docs/guide/http.md."""

from __future__ import annotations

import unicodedata
from typing import TYPE_CHECKING, Final

from holdfast import wire
from holdfast.table.operations import (
    Acquire,
    Cancel,
    ChangeMove,
    Checkpoint,
    Complete,
    ForceRelease,
    ImportRecords,
    MarkAttempt,
    MarkWithNote,
    OpenSession,
    Operation,
    Resolve,
    ResolveDone,
    ResolveIfUnchanged,
    SetVerification,
    Terms,
)
from holdfast.table.portable import RECORDS_PER_IMPORT_MAX, MoveState, PortableDoubt, PortableRecord

if TYPE_CHECKING:
    from holdfast.table.limits.definitions import Limits

FORBIDDEN_CATEGORIES: Final = ("Cc", "Cs")
"""The Unicode categories that text fields must not contain: control characters and surrogates."""


def is_wellformed(op: Operation, limits: Limits) -> bool:
    """Return whether every field of an operation is within its range and the fields are consistent."""
    match op:
        case OpenSession():
            return limits.ttl_ms_min <= op.ttl_ms <= limits.ttl_ms_max and is_owner(op.owner)
        case Acquire():
            return (
                0 < len(op.keys) <= limits.keys_per_acquire_max
                and len(set(op.keys)) == len(op.keys)
                and all(is_text(key, 1, wire.KEY_BYTES_MAX) for key in op.keys)
                and 0 <= op.wait_ms <= limits.wait_ms_max
                and (op.ttl_ms is None or limits.ttl_ms_min <= op.ttl_ms <= limits.ttl_ms_max)
                and (op.request_id is None or is_request_id(op.request_id))
                and (op.settled is None or 0 <= op.settled <= wire.INTEGER_MAX)
                and are_terms_consistent(op.terms)
                and is_attempt_valid(op.terms, op.keys[0])
                and is_owner(op.owner)
                and (op.context is None or is_text(op.context, 0, wire.CONTEXT_BYTES_MAX))
            )
        case Complete():
            return is_result_valid(op)
        case Checkpoint():
            counts = op.number is None or 1 <= op.number <= wire.INTEGER_MAX
            return counts and is_value(op.value, wire.CHECKPOINT_BYTES_MAX)
        case ForceRelease() | Resolve():
            return (
                is_text(op.key, 1, wire.KEY_BYTES_MAX)
                and is_text(op.reason, 1, wire.REASON_BYTES_MAX)
                and is_text(op.operator, 1, wire.OPERATOR_BYTES_MAX)
                and (not isinstance(op, ResolveDone) or is_result_valid(op))
            )
        case ResolveIfUnchanged():
            return is_wellformed(op.request, limits) and is_value(
                op.recorded, wire.RECORDED_BYTES_MAX
            )
        case MarkWithNote() if not is_note(op.note) or op.mark != "pending":
            return False
        case MarkAttempt():
            is_in_range = 0 < op.check_after_ms <= wire.CHECK_AFTER_MS_MAX
            return op.check_after_ms == 0 or (op.mark == "pending" and is_in_range)
        case SetVerification():
            return (
                is_text(op.prefix, 0, wire.KEY_BYTES_MAX)
                and 0 <= op.duration_ms <= wire.VERIFICATION_MS_MAX
                and is_text(op.reason, 1, wire.REASON_BYTES_MAX)
                and is_text(op.operator, 1, wire.OPERATOR_BYTES_MAX)
            )
        case ImportRecords():
            return (
                len({each.key for each in op.records}) == len(op.records) <= RECORDS_PER_IMPORT_MAX
                and all(is_record(each) and each.key.startswith(op.prefix) for each in op.records)
                and 0 <= op.floor <= wire.IMPORTED_FLOOR_MAX
                and is_text(op.prefix, 0, wire.KEY_BYTES_MAX)
                and is_text(op.operator, 1, wire.OPERATOR_BYTES_MAX)
                and (op.move is None or is_move_id(op.move))
            )
        case ChangeMove():
            return is_move(op.new) and (op.expected is None or is_move(op.expected))
        case Cancel():
            return is_request_id(op.request_id)
    return True


def is_move(move: MoveState) -> bool:
    """Return whether the texts of the state of a move are within their ranges."""
    return (
        is_move_id(move.id)
        and is_text(move.other, 1, 500)
        and is_text(move.operator, 1, wire.OPERATOR_BYTES_MAX)
    )


def is_move_id(text: str) -> bool:
    """Return whether `text` has 1 to 64 lower-case letters and digits."""
    return 0 < len(text) <= 64 and set(text) <= set("abcdefghijklmnopqrstuvwxyz0123456789")


def is_record(record: PortableRecord) -> bool:
    """Return whether an imported record is well-formed: it has a result with a retention time, a doubt, or only a generation."""
    fields = ("digest", "result", "retain_ms", "doubt", "generation")
    given = {name for name in fields if getattr(record, name) is not None}
    kinds = ({"result", "retain_ms"}, {"doubt"})
    return (
        (given - {"digest", "generation"} in kinds or given == {"generation"})
        and is_text(record.key, 1, wire.KEY_BYTES_MAX)
        and (record.digest is None or is_text(record.digest, 1, wire.DIGEST_BYTES_MAX))
        and is_value(record.result or "", wire.RESULT_BYTES_MAX)
        and (record.retain_ms is None or 0 < record.retain_ms <= wire.RETAIN_MS_MAX)
        and (record.generation is None or 0 < record.generation <= wire.IMPORTED_FLOOR_MAX)
        and (record.doubt is None or is_doubt(record.doubt, record.digest))
    )


def is_doubt(doubt: PortableDoubt, digest: str | None) -> bool:
    """Return whether the fields of an imported doubt are within their ranges.

    Only a doubt that a `once` attempt left may have arguments, later attempts or pending work.
    """
    of_attempt = doubt.arguments or doubt.later_attempts or doubt.check_after_ms is not None
    of_attempt = of_attempt or doubt.first_age_ms is not None or doubt.note is not None
    errors = (doubt.error or "", doubt.later_error or "")
    return (
        (digest is not None or not of_attempt)
        and (doubt.check_after_ms or 0) <= wire.CHECK_AFTER_MS_MAX
        and is_owner(doubt.owner)
        and is_text(doubt.context or "", 0, wire.CONTEXT_BYTES_MAX)
        and all(is_text(each, 0, wire.ERROR_BYTES_MAX) for each in errors)
        and is_value(doubt.arguments or "", wire.ARGUMENTS_BYTES_MAX)
        and (not doubt.note or (is_note(doubt.note) and doubt.check_after_ms is not None))
    )


def is_note(note: str) -> bool:
    """Return whether `note` is a valid note for a payment: not empty, and within the size limit."""
    return note != "" and is_value(note, wire.NOTE_BYTES_MAX)


def is_result_valid(op: Complete | ResolveDone) -> bool:
    """Return whether the result size and the retention time of a request that marks a key as done are within their limits."""
    is_retained = wire.RETAIN_MS_MIN <= op.retain_ms <= wire.RETAIN_MS_MAX
    return is_retained and is_value(op.result, wire.RESULT_BYTES_MAX)


def is_attempt_valid(terms: Terms, first_key: str) -> bool:
    """Return whether the `attempt` option of an acquire, which marks it as guarding a `once` call, is absent or valid.

    A valid one names the acquire's first key and has a payload digest, and the acquire's other options have their defaults.
    """
    return terms.attempt is None or (
        terms.attempt.key == first_key
        and (terms.attempt.payment or not terms.attempt.reopen)
        and is_text(terms.attempt.digest, 1, wire.DIGEST_BYTES_MAX)
        and is_value(terms.attempt.arguments or "", wire.ARGUMENTS_BYTES_MAX)
        and (terms.mode, terms.on_unclean, terms.require_clean) == ("exclusive", "grant", False)
    )


def is_text(text: str, shortest: int, bytes_max: int) -> bool:
    """Return whether `text` has no control characters or surrogates, and a UTF-8 length within the given bounds."""
    return (
        not any(unicodedata.category(each) in FORBIDDEN_CATEGORIES for each in text)
        and shortest <= len(text.encode()) <= bytes_max
    )


def is_value(text: str, bytes_max: int) -> bool:
    """Return whether an opaque value fits in `bytes_max` bytes of UTF-8. Control characters are allowed."""
    return len(text.encode("utf-8", "replace")) <= bytes_max


def is_owner(owner: str | None) -> bool:
    """Return whether an owner name is absent or valid."""
    return owner is None or is_text(owner, 0, wire.OWNER_BYTES_MAX)


def is_request_id(name: int | str) -> bool:
    """Return whether an integer or string is a valid request id."""
    if isinstance(name, int):
        return 0 <= name <= wire.INTEGER_MAX
    return is_text(name, 1, wire.INTEGER_MAX) and len(name) <= wire.REQUEST_ID_CHARS_MAX


def are_terms_consistent(terms: Terms) -> bool:
    """Return whether an acquire's options fit together: `limit` needs shared mode, and `on_unclean` needs exclusive mode."""
    if terms.mode == "exclusive":
        delayed = terms.on_unclean == "delay"
        in_range = 0 < terms.delay_ms <= wire.DELAY_MS_MAX if delayed else terms.delay_ms == 0
        return terms.limit is None and in_range
    return (
        terms.on_unclean == "grant"
        and terms.delay_ms == 0
        and (terms.limit is None or 0 < terms.limit <= wire.LIMIT_MAX)
    )
