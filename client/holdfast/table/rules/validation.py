"""Range checks for the fields of lock table operations.

The API layer validates requests first. The machine checks again, so that the log cannot introduce values that it cannot store.
"""

from __future__ import annotations

import dataclasses
import re
from typing import Final

from holdfast import wire
from holdfast.table import operations
from holdfast.table.limits.definitions import (
    KEY_CHARS_WITHIN_BYTE_LIMIT,
    KEYS_PER_ACQUIRE_CEILING,
    Limits,
)
from holdfast.table.operations import DEFAULT_TERMS, Acquire, Terms
from holdfast.table.outcomes import Refused
from holdfast.table.portable import (
    MOVE_ADDRESS_BYTES_MAX,
    MOVE_ID_PATTERN,
    RECORDS_PER_IMPORT_MAX,
    MoveState,
    PortableDoubt,
    PortableRecord,
)
from holdfast.table.redis import redis_keys
from holdfast.table.rules.refusals import bad_request

CONTEXT_CHARS_WITHIN_BYTE_LIMIT: Final = wire.CONTEXT_BYTES_MAX // 4
"""The context length in characters that always fits the UTF-8 byte limit, at four bytes per character."""

FORBIDDEN_CHARACTERS: Final = re.compile("[\x00-\x1f\x7f-\x9f\ud800-\udfff]")
"""A pattern for control characters and lone surrogates. Printable text has neither and can skip this check."""


def relax_for_retry(limits: Limits) -> Limits:
    """Return `limits` with the widest ranges for TTL, wait and key count, so that a lowered limit cannot refuse a retry."""
    most = wire.INTEGER_MAX
    return dataclasses.replace(
        limits,
        ttl_ms_min=1,
        ttl_ms_max=most,
        wait_ms_max=most,
        keys_per_acquire_max=KEYS_PER_ACQUIRE_CEILING,
    )


def check_open_session(operation: operations.OpenSession, limits: Limits) -> Refused | None:
    """Return a refusal if the TTL or owner of a new session is invalid, or None."""
    return _check_ttl(operation.ttl_ms, limits) or _check_text(
        "owner", operation.owner, wire.OWNER_BYTES_MAX
    )


def check_acquire(operation: Acquire, limits: Limits) -> Refused | None:
    """Return a refusal for the first invalid field of an acquire, or None.

    Every acquire passes here, so a field's check is called only if the field may be invalid.
    """
    request_id = operation.request_id
    is_plain_id = type(request_id) is int and 0 <= request_id <= wire.INTEGER_MAX
    context = operation.context or ""
    is_plain_context = len(context) <= CONTEXT_CHARS_WITHIN_BYTE_LIMIT and context.isprintable()
    settled = operation.settled

    refusal = _check_keys(operation.keys, limits)
    if refusal is None and not 0 <= operation.wait_ms <= limits.wait_ms_max:
        refusal = _check_range("wait_ms", operation.wait_ms, 0, limits.wait_ms_max)
    if refusal is None and operation.ttl_ms is not None:
        refusal = _check_ttl(operation.ttl_ms, limits)
    if refusal is None and request_id is not None and not is_plain_id:
        refusal = _check_request_id(request_id)
    if refusal is None and settled is not None and not 0 <= settled <= wire.INTEGER_MAX:
        refusal = _check_range("settled", settled, 0, wire.INTEGER_MAX)
    if refusal is None and operation.terms is not DEFAULT_TERMS:
        refusal = _check_lock_options(operation.terms, operation.keys[0])
    if refusal is None and operation.owner is not None:
        refusal = _check_text("owner", operation.owner, wire.OWNER_BYTES_MAX)
    if refusal is None and not is_plain_context:
        refusal = _check_text("context", context, wire.CONTEXT_BYTES_MAX)
    return refusal


def _check_keys(keys: tuple[str, ...], limits: Limits) -> Refused | None:
    """Return a refusal if an acquire has no keys or too many, an invalid key, or the same key twice."""
    count = len(keys)
    if not 0 < count <= limits.keys_per_acquire_max:
        return bad_request("keys", f"expected 1 to {limits.keys_per_acquire_max} keys, not {count}")
    for key in keys:
        is_plain = 0 < len(key) <= KEY_CHARS_WITHIN_BYTE_LIMIT and key.isprintable()
        if is_plain:
            continue
        refusal = check_key(key)
        if refusal is not None:
            return refusal
    if count > 1 and len(set(keys)) != count:
        return bad_request("keys", "a key is listed twice")
    return None


def _check_lock_options(terms: Terms, first_key: str) -> Refused | None:
    if (attempt := terms.attempt) is not None:
        if attempt.key != first_key or not attempt.digest or terms != Terms(attempt=attempt):
            return bad_request(
                "attempt",
                "an attempt must name the first key and a digest, and allows no other lock options",
            )
        if attempt.reopen and not attempt.payment:
            return bad_request("attempt", "reopen requires payment")
        return _check_text("attempt", attempt.digest, wire.DIGEST_BYTES_MAX) or (
            _check_result_or_checkpoint_text(
                "attempt", attempt.arguments or "", wire.ARGUMENTS_BYTES_MAX
            )
        )
    if terms.limit is not None:
        if terms.mode != "shared":
            return bad_request("limit", "limit requires mode=shared")
        if not 1 <= terms.limit <= wire.LIMIT_MAX:
            return bad_request("limit", f"limit must be 1 to {wire.LIMIT_MAX}, not {terms.limit}")
    if terms.on_unclean != "grant" and terms.mode != "exclusive":
        return bad_request("on_unclean", "on_unclean requires mode=exclusive")
    if terms.on_unclean == "delay":
        return _check_range("delay_ms", terms.delay_ms, 1, wire.DELAY_MS_MAX)
    if terms.delay_ms != 0:
        return bad_request("delay_ms", "delay_ms requires on_unclean=delay")
    return None


def check_result_and_retention(
    operation: operations.Complete | operations.ResolveDone,
) -> Refused | None:
    """Return a refusal if a result or its retention time is invalid, or None."""
    if not wire.RETAIN_MS_MIN <= operation.retain_ms <= wire.RETAIN_MS_MAX:
        bounds = f"{wire.RETAIN_MS_MIN} to {wire.RETAIN_MS_MAX} ms"
        return bad_request("retain_ms", f"retain_ms must be {bounds}, not {operation.retain_ms}")
    return _check_result_or_checkpoint_text("result", operation.result, wire.RESULT_BYTES_MAX)


def check_checkpoint(operation: operations.Checkpoint) -> Refused | None:
    """Return a refusal if the number or value of a checkpoint is invalid, or None."""
    number = operation.number
    if number is not None and not 1 <= number <= wire.INTEGER_MAX:
        return bad_request("number", f"number must be 1 to {wire.INTEGER_MAX}, not {number}")
    return _check_result_or_checkpoint_text("value", operation.value, wire.CHECKPOINT_BYTES_MAX)


def check_mark(operation: operations.MarkAttempt) -> Refused | None:
    """Return a refusal if the `check_after_ms` or `note` field of an attempt's progress report is invalid, or None."""
    if type(operation) is operations.MarkWithNote:
        if operation.mark != "pending":
            return bad_request("note", "a note requires mark=pending")
        if not operation.note:
            return bad_request("note", "a note must not be empty")
        if refusal := _check_result_or_checkpoint_text("note", operation.note, wire.NOTE_BYTES_MAX):
            return refusal
    delay_ms_max = wire.CHECK_AFTER_MS_MAX if operation.mark == "pending" else 0
    return _check_range("check_after_ms", operation.check_after_ms, 0, delay_ms_max)


def check_operator_request(
    operation: operations.ForceRelease | operations.Resolve,
) -> Refused | None:
    """Return a refusal unless an operator's request has a valid key, reason and operator name."""
    if refusal := check_key(operation.key):
        return refusal
    return _check_attribution(operation.reason, operation.operator)


def check_conditional_resolve(operation: operations.ResolveIfUnchanged) -> Refused | None:
    """Return a refusal for the first invalid field of a `resolve` that names a recorded outcome, or None."""
    request = operation.request
    refusal = check_operator_request(request)
    if refusal is None and type(request) is operations.ResolveDone:
        refusal = check_result_and_retention(request)
    return refusal or _check_result_or_checkpoint_text(
        "recorded", operation.recorded, wire.RECORDED_BYTES_MAX
    )


def _check_attribution(reason: str, operator: str) -> Refused | None:
    for field, text, maximum in (
        ("reason", reason, wire.REASON_BYTES_MAX),
        ("operator", operator, wire.OPERATOR_BYTES_MAX),
    ):
        if not text:
            return bad_request(field, f"{field} must not be empty; it is recorded in the history")
        if refusal := _check_text(field, text, maximum):
            return refusal
    return None


def check_verification_request(operation: operations.SetVerification) -> Refused | None:
    """Return a refusal for the first invalid field of a request to start or end a verification period, or None."""
    return (
        _check_text("prefix", operation.prefix, wire.KEY_BYTES_MAX)
        or _check_range("duration_ms", operation.duration_ms, 0, wire.VERIFICATION_MS_MAX)
        or _check_attribution(operation.reason, operation.operator)
    )


def check_move_change(operation: operations.ChangeMove) -> Refused | None:
    """Return a refusal for the first invalid field of a request to change the state of a move, or None."""
    expected = operation.expected
    refusal = None if expected is None else _check_move_state("expected", expected)
    return refusal or _check_move_state("new", operation.new)


def _check_move_state(name: str, move: MoveState) -> Refused | None:
    for field, text, maximum in (
        (f"{name}.other", move.other, MOVE_ADDRESS_BYTES_MAX),
        (f"{name}.operator", move.operator, wire.OPERATOR_BYTES_MAX),
    ):
        if not text:
            return bad_request(field, f"{field} must not be empty")
        if refusal := _check_text(field, text, maximum):
            return refusal
    return _check_move_id(f"{name}.id", move.id)


def _check_move_id(field: str, move_id: str) -> Refused | None:
    if re.fullmatch(MOVE_ID_PATTERN, move_id):
        return None
    return bad_request(field, f"{field} must be 1 to 64 of the characters a to z and 0 to 9")


def check_import(operation: operations.ImportRecords) -> Refused | None:
    """Return a refusal for the first invalid field or record of an import, or None."""
    records = operation.records
    if refusal := (
        _check_text("prefix", operation.prefix, wire.KEY_BYTES_MAX)
        or _check_range("floor", operation.floor, 0, wire.IMPORTED_FLOOR_MAX)
        or _check_attribution(wire.REASON_IMPORTED, operation.operator)
        or (None if operation.move is None else _check_move_id("move", operation.move))
    ):
        return refusal
    if len(records) > RECORDS_PER_IMPORT_MAX:
        return bad_request("records", f"an import takes {RECORDS_PER_IMPORT_MAX} records at most")
    if len({each.key for each in records}) != len(records):
        return bad_request("records", "a key is listed twice")
    for number, record in enumerate(records):
        if refusal := check_portable_record(record, operation.prefix):
            return bad_request(f"records[{number}]", refusal.detail)
    return None


def check_portable_record(record: PortableRecord, prefix: str) -> Refused | None:
    """Return a refusal if the imported `record` is malformed or its key does not start with `prefix`, or None."""
    if refusal := check_key(record.key) or _check_text(
        "digest", record.digest, wire.DIGEST_BYTES_MAX
    ):
        return refusal
    if not record.key.startswith(prefix):
        return bad_request("key", "the key is not below the prefix")
    if record.digest == "":
        return bad_request("digest", "the digest is empty")
    if record.generation is not None and (
        refusal := _check_range("generation", record.generation, 1, wire.IMPORTED_FLOOR_MAX)
    ):
        return refusal
    if record.result is not None and record.doubt is None:
        return _check_range(
            "retain_ms", record.retain_ms or 0, 1, wire.RETAIN_MS_MAX
        ) or _check_result_or_checkpoint_text("result", record.result, wire.RESULT_BYTES_MAX)
    if record.result is None and record.retain_ms is None:
        if record.doubt is not None:
            return _check_portable_doubt(record.doubt, has_digest=record.digest is not None)
        if record.generation is not None and record.digest is None:
            return None
    return bad_request("result", "a record has a result, or a doubt, or only a generation")


IMPORTED_TIME_MS_MAX: Final = 2**47
"""The bound on the times and counts of an imported doubt. It is in the year 6429, so that listings can still convert them."""


def _check_portable_doubt(doubt: PortableDoubt, *, has_digest: bool) -> Refused | None:
    is_attempt = doubt.arguments or doubt.later_attempts or doubt.check_after_ms is not None
    if (is_attempt or doubt.is_of_payment) and not has_digest:
        return bad_request("digest", "the doubt of an attempt needs a digest")
    if doubt.note and doubt.check_after_ms is None:
        return bad_request("note", "a doubt with a note is pending, and needs check_after_ms")
    return _check_numbers_of_doubt(doubt) or _check_texts_of_doubt(doubt)


def _check_numbers_of_doubt(doubt: PortableDoubt) -> Refused | None:
    for field, value, maximum in (
        ("age_ms", doubt.age_ms, IMPORTED_TIME_MS_MAX),
        ("ended_wall_ms", doubt.ended_wall_ms, IMPORTED_TIME_MS_MAX),
        ("later_attempts", doubt.later_attempts, IMPORTED_TIME_MS_MAX),
        ("later_age_ms", doubt.later_age_ms, IMPORTED_TIME_MS_MAX),
        ("later_wall_ms", doubt.later_wall_ms, IMPORTED_TIME_MS_MAX),
        ("first_age_ms", doubt.first_age_ms, IMPORTED_TIME_MS_MAX),
        ("check_after_ms", doubt.check_after_ms, wire.CHECK_AFTER_MS_MAX),
    ):
        refusal = _check_range(field, value or 0, 0, maximum)
        if refusal is not None:
            return refusal
    return None


def _check_texts_of_doubt(doubt: PortableDoubt) -> Refused | None:
    return (
        _check_text("owner", doubt.owner, wire.OWNER_BYTES_MAX)
        or _check_text("context", doubt.context, wire.CONTEXT_BYTES_MAX)
        or _check_text("error", doubt.error, wire.ERROR_BYTES_MAX)
        or _check_text("later_error", doubt.later_error, wire.ERROR_BYTES_MAX)
        or _check_result_or_checkpoint_text(
            "arguments", doubt.arguments or "", wire.ARGUMENTS_BYTES_MAX
        )
        or _check_result_or_checkpoint_text("note", doubt.note or "", wire.NOTE_BYTES_MAX)
    )


def _check_range(field: str, value: int, low: int, high: int) -> Refused | None:
    if low <= value <= high:
        return None
    return bad_request(field, f"{field} must be {low} to {high}, not {value}")


def check_redis_transaction(operation: operations.RedisTransaction, level: int) -> Refused | None:
    """Return a refusal for the first invalid field of a Redis transaction at a format level, or None."""
    writes, value_bytes_max = operation.writes, redis_keys.get_value_bytes_max(level)
    if len(writes) > 1 and len({write.key for write in writes}) != len(writes):
        return bad_request("keys", "a key is listed twice")
    for write in writes:
        is_plain = 0 < len(write.key) <= KEY_CHARS_WITHIN_BYTE_LIMIT and write.key.isprintable()
        if not is_plain and (refusal := check_key(write.key)):
            return refusal
        if len(write.value or b"") > value_bytes_max:
            return bad_request("value", f"a value exceeds {value_bytes_max} bytes")
        if not 0 <= (write.ttl_ms or 0) <= redis_keys.TTL_MS_MAX:
            return bad_request("ttl_ms", f"ttl_ms must be 0 to {redis_keys.TTL_MS_MAX}")
    return _check_text("owner", operation.owner, wire.OWNER_BYTES_MAX)


def check_cancel(operation: operations.Cancel) -> Refused | None:
    """Return a refusal if the request id to cancel is invalid, or None."""
    return _check_request_id(operation.request_id)


def check_key(key: str) -> Refused | None:
    """Return a refusal if a key is empty, too long or contains a control character, or None."""
    if not key:
        return bad_request("keys", "a key is empty")
    if FORBIDDEN_CHARACTERS.search(key):
        return bad_request("keys", "a key contains a control character")
    if len(key) > KEY_CHARS_WITHIN_BYTE_LIMIT and len(key.encode()) > wire.KEY_BYTES_MAX:
        return bad_request("keys", f"a key is longer than {wire.KEY_BYTES_MAX} bytes")
    return None


def check_new_session_id(session: str) -> Refused | None:
    """Return a refusal if the id for a new session is invalid, or None."""
    if not 0 < len(session) <= wire.SESSION_ID_CHARS_MAX:
        return bad_request(
            "session", f"a session id needs 1 to {wire.SESSION_ID_CHARS_MAX} characters"
        )
    if FORBIDDEN_CHARACTERS.search(session):
        return bad_request("session", "the session id contains a control character")
    return None


def _check_ttl(ttl_ms: int, limits: Limits) -> Refused | None:
    return _check_range("ttl_ms", ttl_ms, limits.ttl_ms_min, limits.ttl_ms_max)


def _check_text(field: str, text: str | None, bytes_max: int) -> Refused | None:
    if text is None or (len(text) <= bytes_max // 4 and text.isprintable()):
        return None
    if FORBIDDEN_CHARACTERS.search(text):
        return bad_request(field, f"{field} contains a control character")
    if len(text) > bytes_max // 4 and len(text.encode()) > bytes_max:
        return bad_request(field, f"{field} is longer than {bytes_max} bytes")
    return None


def _check_result_or_checkpoint_text(field: str, text: str, bytes_max: int) -> Refused | None:
    """Return a refusal if a result or checkpoint is too long or not valid UTF-8. Control characters are allowed."""
    try:
        size = len(text.encode())
    except UnicodeEncodeError:
        return bad_request(field, f"{field} is not valid UTF-8")
    return bad_request(field, f"{field} exceeds {bytes_max} bytes") if size > bytes_max else None


def _check_request_id(request_id: int | str) -> Refused | None:
    if isinstance(request_id, int):
        return _check_range("request_id", request_id, 0, wire.INTEGER_MAX)
    if FORBIDDEN_CHARACTERS.search(request_id):
        return bad_request("request_id", "request_id contains a control character")
    if 0 < len(request_id) <= wire.REQUEST_ID_CHARS_MAX:
        return None
    return bad_request(
        "request_id", f"request_id needs 1 to {wire.REQUEST_ID_CHARS_MAX} characters"
    )
