"""Constants shared by client and server: paths, media types, error codes and request limits.

This module imports only the standard library, so every package may depend on it.
"""

from __future__ import annotations

import contextlib
import json
from enum import StrEnum
from typing import Final, Literal

import msgspec
from msgspec import UNSET, UnsetType

API_PREFIX: Final = "/v1"
HEALTH_PATH: Final = "/healthz"
"""The path of the liveness check, which needs no credential and has no side effects."""
HEADER_EXPORT_FORMAT: Final = "Holdfast-Export-Format"
"""The request header that names the newest format of a history export that the client can verify."""
MEDIA_JSON: Final = "application/json"
MEDIA_MSGPACK: Final = "application/msgpack"
MEDIA_PROBLEM: Final = "application/problem+json"

MS_PER_SECOND: Final = 1000.0
KEY_BYTES_MAX: Final = 512
KEYS_PER_ACQUIRE_MAX: Final = 64
SESSION_ID_CHARS_MIN: Final = 16
SESSION_ID_CHARS_MAX: Final = 64
REQUEST_ID_CHARS_MAX: Final = 128
OWNER_BYTES_MAX: Final = 256
CONTEXT_BYTES_MAX: Final = 128
CHECKPOINT_BYTES_MAX: Final = 4_096
RESULT_BYTES_MAX: Final = 4_096
ARGUMENTS_BYTES_MAX: Final = 4_096
NOTE_BYTES_MAX: Final = RESULT_BYTES_MAX
DIGEST_BYTES_MAX: Final = 128
ERROR_BYTES_MAX: Final = 200
"""The size of the name of an error's class."""
CHECK_AFTER_MS_MAX: Final = 366 * 24 * 3600 * 1000
VERIFICATION_MS_MAX: Final = 366 * 24 * 3600 * 1000
IMPORTED_FLOOR_MAX: Final = 2**52
"""The highest fence floor that an import may set, which leaves half of all tokens."""
REASON_BYTES_MAX: Final = 512
OPERATOR_BYTES_MAX: Final = 256
LIMIT_MAX: Final = 1_000_000
"""The maximum number of permits of a semaphore."""
DELAY_MS_MAX: Final = 3_600_000
RETAIN_MS_MIN: Final = 1_000
RETAIN_MS_MAX: Final = 30 * 24 * 3600 * 1000
WAIT_MS_MAX: Final = 30_000
TTL_MS_MIN: Final = 1_000
TTL_MS_MAX: Final = 24 * 3600 * 1000
BODY_BYTES_MAX: Final = 64 * 1024
LIST_LIMIT_MAX: Final = 1_000
INTEGER_MAX: Final = 2**53 - 1
"""The largest integer that every JSON reader keeps exactly."""

# Event records get no new members, because earlier versions would reject an export that has them.
REASON_FAILED: Final = "failed"
"""The `reason` of the event that records the release of a failed hold."""
REASON_PENDING: Final = "pending"
"""The `reason` of the event that ends an attempt whose work the provider will decide later."""
REASON_LOOKUP: Final = "lookup"
"""The `reason` of the event that ends an attempt that only ran `recover`, and got no result."""
REASON_NO_EFFECT: Final = "no_effect"
"""The `reason` of the event that ends an attempt without effect. A colon and the error's class may follow."""
REASON_DECLINED: Final = "declined"
"""The `reason` of the event that stores an error as the result. A colon and the error's class follow."""
REASON_NOT_DONE: Final = "recover found no effect"
"""The `reason` of the `resolved` event of a key that `reconcile` has reopened."""
REASON_IMPORTED: Final = "imported"
"""The `reason` of the `resolved` event of a key whose record came from another store."""
CONTEXT_IMPORTED: Final = "imported"
"""The `context` of that event if the record has no result."""
CONTEXT_NEW_IDEMPOTENCY_KEY: Final = "new_idempotency_key"
"""The `context` of the `resolved` event that reopens a key under a new provider idempotency key."""
CONTEXT_DONE: Final = "done"
"""The `context` of the `resolved` event that marks a key as done."""

ReleaseOutcome = Literal["failed", "unclean", "no_effect", "unused"]
"""How a hold ended, if its release does not mean that the work was finished."""

AttemptMark = Literal["lookup", "body", "pending", "not_done"]
"""What the holder of an attempt reports about it while it runs."""

FOUNDER: Final = "holdfast found"
"""The operator name that `holdfast found` records for a new cluster's first verification period.

Unlike a period that a person starts, it does not mean that anyone has accepted the loss of an earlier cluster's records.
"""

VerificationCause = Literal[
    "restore", "failover", "missing_tables", "import", "operator", "replaced"
]
"""Why a store may lack records."""

CLUSTER_REPLACED_DETAIL: Final = (
    "a client has used another cluster at this address, whose records this one lacks, so finished work could happen again. "
    "Restarting workers does not bring them back. Check the endpoints, and start the nodes on their earlier data; if that is "
    "lost, use `holdfast restore`. To go on without those records, run `holdfast verification start`"
)
"""The detail of `cluster_replaced`. The lock table stores it, so rewording it needs a new format level."""

ERROR_RESULT_PREFIX: Final = '{"$holdfast":["$error",'
"""The start of a result that is an error. The name of the error's class follows, as a JSON string."""

RESOLVED_NOTE_PREFIX: Final = '{"$holdfast":["$resolved",'
"""The start of a note that has an operator's result, as a JSON string."""

_read_json_value: Final = json.JSONDecoder().raw_decode


def stored_error_name(result: str) -> str | None:
    """Return the class name of an error that is stored as a result, or None for an ordinary result."""
    if not result.startswith(ERROR_RESULT_PREFIX):
        return None
    name = None
    if result.startswith('"', len(ERROR_RESULT_PREFIX)):
        with contextlib.suppress(ValueError):  # without a readable name it is still an error
            name, _ = _read_json_value(result, len(ERROR_RESULT_PREFIX))
    return to_error_label(name or "")


def build_resolved_note(result: str) -> str:
    """Return the note of a payment whose outcome an operator has given as `result`, and which has yet to be booked."""
    return f"{RESOLVED_NOTE_PREFIX}{json.dumps(result, ensure_ascii=False)}]}}"


def build_error_result(name: str) -> str:
    """Return the result that marks a key as declined with an error of the class `name`."""
    return f"{ERROR_RESULT_PREFIX}{json.dumps(name)},{{}}]}}"


def to_error_label(name: str) -> str:
    """Return the name of an error's class without control characters, and within `ERROR_BYTES_MAX`.

    Replicas must agree on it, so it does not depend on the Unicode version of Python.
    """
    kept = "".join(each for each in name if " " <= each < "\x7f" or each > "\x9f")
    encoded = kept.encode(errors="ignore")[:ERROR_BYTES_MAX]
    return encoded.decode(errors="ignore") or "Exception"


class Code(StrEnum):
    """The machine-readable `code` of an error response."""

    BAD_REQUEST = "bad_request"  # 400: correct the field that the response names
    UNAUTHENTICATED = "unauthenticated"  # 401: present a credential
    FORBIDDEN = "forbidden"  # 403: get the missing permission
    NOT_FOUND = "not_found"  # 404: no such path
    NO_SUCH_SESSION = "no_such_session"  # 404: open a session
    METHOD_NOT_ALLOWED = "method_not_allowed"  # 405
    HELD = "held"  # 409: the lock has another holder; skip the work or wait
    WAIT_TIMEOUT = "wait_timeout"  # 409: retry under a new request id
    NOT_HELD = "not_held"  # 409: the hold has ended; `ended` says how
    DEADLOCK = "deadlock"  # 409: `cycle` shows the wait cycle; release a lock first
    CLOSED = "closed"  # 409: the key is delayed after an unclean end; `closed` says for how long
    IN_DOUBT = (
        "in_doubt"  # 409: the last hold ended uncleanly; check its work, then resolve the key
    )
    ALREADY_DONE = "already_done"  # 409: the work was completed; `closed.result` is its result
    DECLINED = "declined"  # 409: the work ended with a final error, which `closed.result` holds
    CLUSTER_REPLACED = "cluster_replaced"  # 409: no attempts until an operator has decided
    PAYLOAD_MISMATCH = "payload_mismatch"  # 409: the key was used with another digest; do not retry
    NO_LONGER_KEPT = "no_longer_kept"  # 410: the events were compacted; read the state again
    CONFLICT = "conflict"  # 409: the same id was used with another body
    SESSION_EXPIRED = "session_expired"  # 410: everything the session held has ended
    TOO_LARGE = "too_large"  # 413: send less
    UNSUPPORTED_MEDIA_TYPE = "unsupported_media_type"  # 415: JSON or msgpack
    UPGRADE_REQUIRED = "upgrade_required"  # 426: this path speaks WebSocket
    LIMIT_REACHED = "limit_reached"  # 429: `limit` names the limit; retry later
    INTERNAL = "internal"  # 500: a fault of the server, which has logged it; may have taken effect
    NO_LEADER = "no_leader"  # 503: took no effect; try again, or another node
    OVERLOADED = "overloaded"  # 503: took no effect; try again after `retry_after_ms`
    UNKNOWN_OUTCOME = "unknown_outcome"  # 504: may have taken effect; retry with the same id


HTTP_STATUS: Final[dict[Code, int]] = {
    Code.BAD_REQUEST: 400,
    Code.UNAUTHENTICATED: 401,
    Code.FORBIDDEN: 403,
    Code.NOT_FOUND: 404,
    Code.NO_SUCH_SESSION: 404,
    Code.METHOD_NOT_ALLOWED: 405,
    Code.HELD: 409,
    Code.WAIT_TIMEOUT: 409,
    Code.NOT_HELD: 409,
    Code.DEADLOCK: 409,
    Code.CLOSED: 409,
    Code.IN_DOUBT: 409,
    Code.ALREADY_DONE: 409,
    Code.DECLINED: 409,
    Code.PAYLOAD_MISMATCH: 409,
    Code.CLUSTER_REPLACED: 409,
    Code.NO_LONGER_KEPT: 410,
    Code.CONFLICT: 409,
    Code.SESSION_EXPIRED: 410,
    Code.TOO_LARGE: 413,
    Code.UNSUPPORTED_MEDIA_TYPE: 415,
    Code.UPGRADE_REQUIRED: 426,
    Code.LIMIT_REACHED: 429,
    Code.INTERNAL: 500,
    Code.NO_LEADER: 503,
    Code.OVERLOADED: 503,
    Code.UNKNOWN_OUTCOME: 504,
}


REDIS_SESSION_PREFIX: Final = "redis:"
"""The prefix of the session id that a key of the Redis port shows as its holder."""


# -- values that the lock table builds and responses contain; a client decodes them without loading the table


class EventGap(msgspec.Struct, frozen=True):
    """A range of revisions whose events an archive has lost to damage, between the wall times of the events around it.

    `from_wall_ms` is None if it is unknown how far back the lost events went.
    """

    first_revision: int
    last_revision: int
    from_wall_ms: int | None
    to_wall_ms: int


class DoubtView(msgspec.Struct, frozen=True, gc=False):
    """The details of a key that is delayed, in doubt or pending.

    Attributes:
        age_ms: The time since the end of the last hold that may have had an effect.
        error: The class of the error that ended the first attempt, if its holder reported one.
        arguments: The kept arguments.
        check_after_ms: The time until a pending key is due for a lookup: 0 if it is overdue, and None if it is not pending.
        later_attempts: The number of attempts that have ended since the first.
        later_age_ms: The time since the last of them ended.
        later_wall_ms: The wall time at which it ended.
        later_error: The class of its error, or `expired` or `forced`.
        recovering: Whether an attempt holds the key now.
        note: What a payment has recorded. It is absent if the key has no note.
    """

    age_ms: int
    error: str | None = None
    arguments: str | None = None
    check_after_ms: int | None = None
    later_attempts: int = 0
    later_age_ms: int | None = None
    later_wall_ms: int | None = None
    later_error: str | None = None
    recovering: bool = False
    note: str | UnsetType = UNSET


class DoubtSummary(msgspec.Struct, frozen=True):
    """The keys that wait for an outcome, counted as a listing classifies them.

    Attributes:
        in_doubt: The keys in doubt, including overdue ones and those that an attempt is recovering.
        overdue: The pending keys whose lookup is due.
        pending: The pending keys that are not yet due.
        oldest_age_ms: The age of the oldest doubt since its first attempt ended, or since it was due. 0 without a doubt, and None
            below format level 8.
    """

    in_doubt: int
    overdue: int
    pending: int
    oldest_age_ms: int | None


class AttemptDetails(msgspec.Struct, frozen=True, gc=False):
    """The fields that only the grant of an attempt has.

    The HTTP body and the stream entry of a grant are derived from this class, and have its fields beside their own. The stream
    identifies a field by its position, so a new field goes last and defaults to None. `describe_inheritance` sets the values.

    Attributes:
        recovering: The token of the in-doubt attempt that this attempt takes over.
        generation: The token that an operator resolved when giving the key a new idempotency key.
        doubt_age_ms: The `age_ms` of the inherited doubt (see `DoubtView`). Below format level 8, no `doubt_` field is set.
        doubt_later_attempts: The `later_attempts` of the inherited doubt.
        doubt_check_after_ms: The `check_after_ms` of the inherited doubt.
        verification: The number of the verification period in which the attempt has found its key without a record. The attempt
            of a payment also gets the number when it inherits a doubt.
        idempotency_key: The key for the provider, which is set only when a grant is encoded. The Python client derives the key
            itself, because older nodes do not send it.
        doubt_first_age_ms: The time since the first attempt of a payment began, if that time is known.
        doubt_note: What the earlier attempts of a payment have recorded.
    """

    recovering: int | None = None
    generation: int | None = None
    doubt_age_ms: int | None = None
    doubt_later_attempts: int = 0
    doubt_check_after_ms: int | None = None
    verification: int | None = None
    idempotency_key: str | None = None
    doubt_first_age_ms: int | None = None
    doubt_note: str | None = None


NO_ATTEMPT_DETAILS: Final = AttemptDetails()
"""The attempt details in the grant of an ordinary lock."""
