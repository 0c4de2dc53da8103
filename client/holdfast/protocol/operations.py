"""Conversion of request bodies to validated lock table operations and reads.

Invalid ranges, lengths and combinations raise a 400 `Problem` that names the field, before the request reaches the node.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING

from holdfast import wire
from holdfast.protocol import fields
from holdfast.protocol.problems import bad_request
from holdfast.table import operations
from holdfast.table.operations import DEFAULT_TERMS, Acquire, Attempt, Complete, Release, Terms

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.protocol import bodies
    from holdfast.table.limits.definitions import Limits
    from holdfast.table.outcomes import ClosedBy
    from holdfast.table.queries.top import RankBy


@dataclass(frozen=True, slots=True)
class SingleLockQuery:
    """A validated request for the state of one key."""

    key: str
    holders_after: int | None = None


@dataclass(frozen=True, slots=True)
class LockPageQuery:
    """A validated request for a page of the locks under a prefix."""

    prefix: str
    after: str | None
    limit: int


@dataclass(frozen=True, slots=True)
class ClosedKeysQuery:
    """A validated request for a page of delayed, in-doubt or done keys."""

    prefix: str
    by: ClosedBy | wire.Due | None
    after: str | None
    limit: int


@dataclass(frozen=True, slots=True)
class TopLocksQuery:
    """A validated request for the most contended or longest-held locks."""

    prefix: str
    by: RankBy
    limit: int


@dataclass(frozen=True, slots=True)
class SessionsQuery:
    """A validated request for one session by `session_ref` or `token`, or else for sessions by `owner` prefix."""

    owner: str
    session_ref: str | None
    token: int | None
    limit: int


@dataclass(frozen=True, slots=True)
class KeyHistoryQuery:
    """A validated request for a key's events after revision `after`, within an inclusive range of Unix milliseconds.

    With `before`, it asks for the events before that revision, newest first.
    """

    key: str
    from_ms: int | None
    to_ms: int | None
    after: int
    limit: int
    before: int | None = None

    def includes_time(self, wall_ms: int) -> bool:
        """Return whether a wall-clock time is in the requested range."""
        is_early = self.from_ms is not None and wall_ms < self.from_ms
        return not is_early and (self.to_ms is None or wall_ms <= self.to_ms)


# -- sessions --------------------------------------------------------------------------------------------------------------


def parse_open_session_request(
    body: bodies.OpenSessionBody, new_session: Callable[[], str], limits: Limits
) -> operations.OpenSession:
    """Build a validated `OpenSession`, calling `new_session` for an id if the body has none."""
    session = new_session() if body.session is None else fields.validate_session_id(body.session)
    fields.validate_ttl(body.ttl_ms, limits)
    owner = fields.validate_owner(body.owner)
    fields.validate_range("silence_ms", body.silence_ms or 0, 0, wire.INTEGER_MAX)
    if body.cluster_id is None:
        return operations.OpenSession(session, body.ttl_ms, owner)
    if not re.fullmatch("[0-9a-f]{32}", body.cluster_id):
        raise bad_request("cluster_id", "must be the cluster_id of an earlier response")
    known = (session, body.ttl_ms, owner, body.cluster_id)
    if body.silence_ms is None:
        return operations.ReopenSession(*known)
    return operations.ReopenWithSilence(*known, silence_ms=body.silence_ms)


def parse_renew_session_request(body: bodies.SessionBody) -> operations.RenewSession:
    """Build a validated `RenewSession` from a request body."""
    return operations.RenewSession(fields.validate_session_id(body.session))


def parse_close_session_request(body: bodies.SessionBody) -> operations.CloseSession:
    """Build a validated `CloseSession` from a request body."""
    return operations.CloseSession(fields.validate_session_id(body.session))


# -- locks -----------------------------------------------------------------------------------------------------------------


def is_attempt(operation: operations.Operation) -> bool:
    """Return whether `operation` acquires a lock for a `once` attempt."""
    return type(operation) is Acquire and operation.terms.attempt is not None


def parse_acquire_request(
    body: bodies.AcquireBody, new_session: Callable[[], str], limits: Limits
) -> Acquire:
    """Build a validated `Acquire`, calling `new_session` for an implicit session's id if the body has none."""
    keys = _parse_keys(body, limits.keys_per_acquire_max)
    if body.session is None and body.ttl_ms is None:
        raise bad_request("session", "is required unless ttl_ms is given")
    session = new_session() if body.session is None else fields.validate_session_id(body.session)
    if body.ttl_ms is not None:
        fields.validate_ttl(body.ttl_ms, limits)
    if body.wait_ms != 0:
        fields.validate_range("wait_ms", body.wait_ms, 0, limits.wait_ms_max)
    terms = _parse_mode_and_unclean_policy(body)
    if (attempt := body.attempt) is not None:
        if terms is not DEFAULT_TERMS:
            raise bad_request(
                "attempt", "cannot be combined with mode shared, on_unclean or require_clean"
            )
        terms = Terms(attempt=_parse_attempt(keys[0], attempt))
    _check_request_id(body)
    return Acquire(
        keys,
        session,
        body.ttl_ms,
        body.wait_ms,
        body.request_id,
        body.settled,
        None if body.owner is None else fields.validate_owner(body.owner),
        fields.validate_label("context", body.context, wire.CONTEXT_BYTES_MAX),
        terms,
    )


def _parse_attempt(key: str, body: bodies.OnceAttemptBody) -> Attempt:
    if not body.digest:
        raise bad_request("attempt.digest", "is empty")
    fields.validate_label("attempt.digest", body.digest, wire.DIGEST_BYTES_MAX)
    if body.arguments is not None:
        fields.validate_payload_size("attempt.arguments", body.arguments, wire.ARGUMENTS_BYTES_MAX)
    if body.reopen and not body.payment:
        raise bad_request("attempt.reopen", "requires payment")
    recover = bool(body.recover or body.lookup or body.verify or body.payment)
    flags = (body.lookup, body.any_digest, body.verify, body.payment, body.reopen, body.confirms)
    return Attempt(key, body.digest, recover, body.arguments, *map(bool, flags))


def _parse_keys(body: bodies.AcquireBody, count_max: int) -> tuple[str, ...]:
    key, keys = body.key, body.keys
    if keys is None:
        if key is None:
            raise bad_request("key", "is required unless keys is given")
        return (fields.validate_key_to_acquire("key", key),)
    if key is not None:
        raise bad_request("keys", "cannot be combined with key; give only one")
    return fields.validate_keys(keys, count_max)


def _parse_mode_and_unclean_policy(body: bodies.AcquireBody) -> Terms:
    if body.limit is not None:
        if body.mode == "exclusive":
            raise bad_request("limit", "requires mode=shared")
        fields.validate_range("limit", body.limit, 1, wire.LIMIT_MAX)
    if body.on_unclean == "delay":
        if body.delay_ms is None:
            raise bad_request("delay_ms", "is required with on_unclean=delay")
        fields.validate_range("delay_ms", body.delay_ms, 1, wire.DELAY_MS_MAX)
    elif body.delay_ms is not None:
        raise bad_request("delay_ms", "requires on_unclean=delay")
    if body.on_unclean != "grant" and body.mode == "shared":
        detail = "requires mode=exclusive"
        raise bad_request("on_unclean", detail)
    terms = Terms(body.mode, body.limit, body.on_unclean, body.delay_ms or 0, body.require_clean)
    return DEFAULT_TERMS if terms == DEFAULT_TERMS else terms


def _check_request_id(body: bodies.AcquireBody) -> None:
    if body.request_id is not None:
        if body.session is None:
            raise bad_request("request_id", "requires session, because request ids are per session")
        fields.validate_request_id(body.request_id)
    if body.settled is not None:
        if body.session is None:
            raise bad_request("settled", "needs session")
        fields.validate_range("settled", body.settled, 0, wire.INTEGER_MAX)


def parse_release_request(body: bodies.ReleaseBody) -> Release:
    """Build a validated `Release` from a request body."""
    session, token = fields.validate_session_id(body.session), fields.validate_token(body.token)
    if body.outcome is None:
        if body.error is not None:
            raise bad_request("error", "requires outcome")
        return Release(session, token)
    if body.error is None:
        return operations.ReleaseWithOutcome(session, token, body.outcome)
    error = fields.validate_required_label("error", body.error, wire.ERROR_BYTES_MAX)
    return operations.ReleaseWithError(session, token, body.outcome, error)


def parse_mark_request(body: bodies.MarkBody) -> operations.MarkAttempt:
    """Build a validated `MarkAttempt` from a request body."""
    if (body.check_after_ms is None) == (body.mark == "pending"):
        raise bad_request("check_after_ms", "must be given with mark=pending, and only then")
    delay_ms = body.check_after_ms or 0
    fields.validate_range("check_after_ms", delay_ms, 0, wire.CHECK_AFTER_MS_MAX)
    session, token = fields.validate_session_id(body.session), fields.validate_token(body.token)
    if body.note is None:
        return operations.MarkAttempt(session, token, body.mark, delay_ms)
    if body.mark != "pending":
        raise bad_request("note", "requires mark=pending")
    if not body.note:
        raise bad_request("note", "must not be empty")
    fields.validate_payload_size("note", body.note, wire.NOTE_BYTES_MAX)
    note = wire.normalize_prefix(body.note)
    return operations.MarkWithNote(session, token, body.mark, delay_ms, note)


def parse_complete_request(body: bodies.CompleteBody) -> Complete:
    """Build a validated `Complete` from a request body."""
    result = _parse_result(body.result, body.retain_ms)
    session, token = fields.validate_session_id(body.session), fields.validate_token(body.token)
    if body.keys is None:
        return Complete(session, token, result, body.retain_ms)
    keys = fields.validate_keys(body.keys, wire.KEYS_PER_ACQUIRE_MAX)
    return operations.CompleteKeys(session, token, result, body.retain_ms, keys)


def _parse_result(result: str, retain_ms: int) -> str:
    """Validate a result and its retention, and return the text to store."""
    fields.validate_range("retain_ms", retain_ms, wire.RETAIN_MS_MIN, wire.RETAIN_MS_MAX)
    fields.validate_payload_size("result", result, wire.RESULT_BYTES_MAX)
    return wire.normalize_prefix(result)


def parse_checkpoint_request(body: bodies.CheckpointBody) -> operations.Checkpoint:
    """Build a validated `Checkpoint` from a request body."""
    value = fields.validate_payload_size("value", body.value, wire.CHECKPOINT_BYTES_MAX)
    if body.number is not None:
        fields.validate_range("number", body.number, 1, wire.INTEGER_MAX)
    return operations.Checkpoint(
        fields.validate_session_id(body.session),
        fields.validate_token(body.token),
        value,
        body.number,
    )


def parse_cancel_request(body: bodies.CancelBody) -> operations.Cancel:
    """Build a validated `Cancel` from a request body."""
    fields.validate_request_id(body.request_id)
    return operations.Cancel(fields.validate_session_id(body.session), body.request_id)


def validate_stale_write_report(body: bodies.StaleWriteReportBody) -> bodies.StaleWriteReportBody:
    """Validate and return a resource's report of a write with a stale fencing token."""
    fields.validate_key("key", body.key)
    fields.validate_range("highest", body.highest, 2, wire.INTEGER_MAX)
    fields.validate_range("fence", body.fence, 1, body.highest - 1)  # only a lower token is stale
    return body


# -- what an operator does -------------------------------------------------------------------------------------------------


def parse_force_release_request(body: bodies.ForceReleaseBody) -> operations.ForceRelease:
    """Build a validated `ForceRelease` from a request body."""
    token = None if body.token is None else fields.validate_token(body.token)
    key = fields.validate_key("key", body.key)
    reason, operator = _validate_reason_and_operator(body.reason, body.operator)
    if not body.alone:
        return operations.ForceRelease(key, token, reason, operator)
    if token is None:
        raise bad_request("alone", "needs token")
    return operations.ForceReleaseWithin(key, token, reason, operator, ("",), alone=True)


def parse_resolve_request(
    body: bodies.ResolveClosedKeyBody,
) -> operations.Resolve | operations.ResolveIfUnchanged:
    """Build a validated `Resolve` from a request body, with a condition if the body names a recorded outcome."""
    request = _parse_resolution(body)
    if body.recorded is None:
        if body.pending is not None:
            raise bad_request(
                "pending", "requires recorded, which is empty for a key without an outcome"
            )
        return request
    recorded = fields.validate_payload_size("recorded", body.recorded, wire.RECORDED_BYTES_MAX)
    if recorded in (wire.RECORDED_PENDING, wire.RECORDED_OVERDUE):
        # A program in another language has passed on a `Closure.recorded` as it is.
        recorded = ""
    return operations.ResolveIfUnchanged(request, recorded, body.pending)


def _parse_resolution(body: bodies.ResolveClosedKeyBody) -> operations.Resolve:
    key, token = fields.validate_key("key", body.key), fields.validate_token(body.token)
    reason, operator = _validate_reason_and_operator(body.reason, body.operator)
    if body.result is None:
        if body.retain_ms is not None:
            raise bad_request("retain_ms", "requires result; without a result the key is reopened")
        if body.new_idempotency_key:
            return operations.ResolveWithNewIdempotencyKey(key, token, reason, operator)
        return operations.Resolve(key, token, reason, operator)
    if body.new_idempotency_key:
        raise bad_request("new_idempotency_key", "reopens the key, so it cannot have a result")
    retain_ms = wire.RETAIN_MS_MAX if body.retain_ms is None else body.retain_ms
    result = _parse_result(body.result, retain_ms)
    return operations.ResolveDone(key, token, reason, operator, result, retain_ms)


def _validate_reason_and_operator(reason: str, operator: str) -> tuple[str, str]:
    return (
        fields.validate_required_label("reason", reason, wire.REASON_BYTES_MAX),
        fields.validate_required_label("operator", operator, wire.OPERATOR_BYTES_MAX),
    )


# -- reads -----------------------------------------------------------------------------------------------------------------


def parse_read_locks_request(
    body: bodies.ReadLocksBody, limit_max: int
) -> SingleLockQuery | LockPageQuery:
    """Validate a request for one lock or a page of locks."""
    holders_after = body.holders_after
    if holders_after is not None:
        fields.validate_range("holders_after", holders_after, 0, wire.INTEGER_MAX)
        if body.key is None:
            raise bad_request("holders_after", "needs key")
    if body.key is not None:
        for name in ("prefix", "limit", "after"):
            if getattr(body, name) is not None:
                raise bad_request(name, "cannot be combined with key")
        return SingleLockQuery(fields.validate_key("key", body.key), holders_after)
    prefix = fields.validate_prefix(body.prefix)
    after = None if body.after is None else fields.validate_key("after", body.after)
    return LockPageQuery(prefix, after, fields.validate_page_size(body.limit, limit_max))


def parse_closed_keys_request(body: bodies.ListClosedKeysBody, limit_max: int) -> ClosedKeysQuery:
    """Validate a request for a page of closed keys."""
    after = None if body.after is None else fields.validate_key("after", body.after)
    limit = fields.validate_page_size(body.limit, limit_max)
    if body.by is not None and body.due is not None:
        raise bad_request("due", "cannot be combined with by")
    return ClosedKeysQuery(fields.validate_prefix(body.prefix), body.by or body.due, after, limit)


def parse_top_locks_request(body: bodies.TopLocksBody, limit_max: int) -> TopLocksQuery:
    """Validate a request for the most contended or longest-held locks."""
    limit = fields.validate_page_size(body.limit, limit_max)
    return TopLocksQuery(fields.validate_prefix(body.prefix), body.by, limit)


def parse_sessions_request(body: bodies.ListSessionsBody, limit_max: int) -> SessionsQuery:
    """Validate a request for one session or a list of sessions."""
    named = [name for name in ("session_ref", "token") if getattr(body, name) is not None]
    for name in ("owner", "limit", "token"):
        if named and name != named[0] and getattr(body, name) is not None:
            raise bad_request(name, f"cannot be combined with {named[0]}")
    if body.session_ref is not None:
        fields.validate_label("session_ref", body.session_ref, wire.OWNER_BYTES_MAX)
    if body.token is not None:
        fields.validate_token(body.token)
    limit = fields.validate_page_size(body.limit, limit_max)
    owner = fields.validate_owner(body.owner) or ""
    return SessionsQuery(owner, body.session_ref, body.token, limit)


def parse_step_down_request(body: bodies.StepDownBody) -> dict[str, str]:
    """Validate a step-down request and return its reason and operator, where given."""
    bounds = {"reason": wire.REASON_BYTES_MAX, "operator": wire.OPERATOR_BYTES_MAX}
    values = {name: getattr(body, name) for name in bounds}
    return {
        name: fields.validate_required_label(name, value, bounds[name])
        for name, value in values.items()
        if value is not None
    }


def parse_explain_request(body: bodies.ExplainBody) -> str:
    """Validate an explain request and return its key."""
    return fields.validate_key("key", body.key)


def parse_history_request(body: bodies.HistoryBody, limit_max: int) -> KeyHistoryQuery:
    """Validate a request for the event history of a key."""
    key = fields.validate_key("key", body.key)
    for name in ("from_ms", "to_ms", "after", "before"):
        value = getattr(body, name)
        if value is not None:
            fields.validate_range(name, value, 0, wire.INTEGER_MAX)
    if body.from_ms is not None and body.to_ms is not None and body.to_ms < body.from_ms:
        raise bad_request("to_ms", "must not be before from_ms")
    limit = fields.validate_page_size(body.limit, limit_max)
    return KeyHistoryQuery(key, body.from_ms, body.to_ms, body.after or 0, limit, body.before)
