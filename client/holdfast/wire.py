"""Constants and types shared by client and server: paths, media types, error codes and request limits.

This module imports only the standard library and msgspec, so every package may depend on it.

The types of the requests and responses are in `protocol/`. This module is not, because the lock table needs it too, and
`protocol/` imports the lock table.
"""

from __future__ import annotations

import contextlib
import json
import re
from enum import StrEnum
from typing import Annotated, Any, Final, Literal, TypeVar

import msgspec
from msgspec import UNSET, UnsetType

API_PREFIX: Final = "/v1"
HEALTH_PATH: Final = "/healthz"
"""The path of the liveness check, which needs no credential and has no side effects."""
HEADER_EXPORT_FORMAT: Final = "Holdfast-Export-Format"
"""The request header that names the newest format of a history export that the client can verify."""
HEADER_FULL: Final = "Holdfast-Full"
"""The header of a response from a node at its connection limit, which would reset a connection with any other request."""
HEADER_LEADER: Final = "Holdfast-Leader"
"""The response header in which a follower names the leader's URL."""
MEDIA_JSON: Final = "application/json"
MEDIA_MSGPACK: Final = "application/msgpack"
MEDIA_PROBLEM: Final = "application/problem+json"

MS_PER_SECOND: Final = 1000.0
KEY_BYTES_MAX: Final = 512
KEYS_PER_ACQUIRE_CEILING: Final = 256
KEYS_PER_ACQUIRE_MAX: Final = 64
SESSION_ID_CHARS_MIN: Final = 16
SESSION_ID_CHARS_MAX: Final = 64
HEARTBEAT_OWNER_PREFIX: Final = "holdfast "
"""The beginning of the owner names of reconcilers' heartbeats and backlog reports. These sessions never have a hold."""
REQUEST_ID_CHARS_MAX: Final = 128
OWNER_BYTES_MAX: Final = 256
CONTEXT_BYTES_MAX: Final = 128
CHECKPOINT_BYTES_MAX: Final = 4_096
RESULT_BYTES_MAX: Final = 4_096
ARGUMENTS_BYTES_MAX: Final = 4_096
NOTE_BYTES_MAX: Final = RESULT_BYTES_MAX
RECORDED_BYTES_MAX: Final = max(RESULT_BYTES_MAX, NOTE_BYTES_MAX)
DIGEST_BYTES_MAX: Final = 128
ERROR_BYTES_MAX: Final = 200
"""The maximum size of the name of an error's class."""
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
DISK_LIMIT: Final = "disk"
"""The `limit` that a store names when its disk is full."""

BODY_BYTES_MAX: Final = 64 * 1024
LIST_LIMIT_MAX: Final = 1_000
REPORTED_FORCED_TOKENS_MAX: Final = 1_000
"""The maximum number of force-released tokens that a session reports until its client releases them."""
INTEGER_MAX: Final = 2**53 - 1
"""The largest integer that every JSON reader keeps exactly."""

# Event records get no new members, because the previous release would reject an export that has them.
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
"""The `context` of the `resolved` event of an imported record that has no result."""
CONTEXT_NEW_IDEMPOTENCY_KEY: Final = "new_idempotency_key"
"""The `context` of the `resolved` event that reopens a key under a new provider idempotency key."""
CONTEXT_DONE: Final = "done"
"""The `context` of the `resolved` event that marks a key as done."""

ReleaseOutcome = Literal["failed", "unclean", "no_effect", "unused"]
"""How a hold ended, if its release does not mean that the work was finished."""

AttemptMark = Literal["lookup", "body", "pending", "not_done"]
"""What the holder of an attempt reports about the progress of the work."""

PendingState = Literal["no", "yes", "overdue"]
"""Whether a key waits for its provider's decision. An overdue key does so, but the time for its next lookup has passed."""

FOUNDER: Final = "holdfast found"
"""The operator name that `holdfast found` records for a new cluster's first verification period.

Unlike a period that a person starts, it does not mean that anyone has accepted the loss of an earlier cluster's records.
"""

NEW_CLUSTER_ADVICE: Final = (
    "if no other store has ever served your keys, end the period now; otherwise end it once no message that the other "
    "store has handled can return: holdfast verification end --reason TEXT --operator NAME"
)
"""When to end the period that `FOUNDER` has started. The text is only shown, and never stored."""

REFUSING_PERIOD_ADVICE: Final = (
    "handlers without a lookup get RecordsLost for every key without a record. End the period once no message whose record is "
    "lost can return: holdfast verification end --reason TEXT --operator NAME"
)
"""What a period that refuses means, and when to end it. The text is only shown, and never stored."""

NEW_CLUSTER_HINT: Final = (
    "`holdfast verification` says which. If it is new, and no other store has ever served your keys, end the period: "
    "holdfast verification end --reason TEXT --operator NAME"
)
"""The end of a worker's warning about a verification period. A grant does not say why the period has begun."""

PRECAUTION_PERIOD: Final = INTEGER_MAX
"""The id of a verification period that a SQL store starts although a loss is unlikely. No attempt warns of such a period."""

VerificationCause = Literal[
    "restore", "failover", "missing_tables", "import", "operator", "replaced"
]
"""Why a store may lack records."""

CLUSTER_REPLACED_DETAIL: Final = (
    "a client has used another cluster at this address, whose records this one lacks, so finished work could happen again. "
    "Restarting workers does not bring them back. If data is missing, start the nodes on their earlier data, or restore it. "
    "If this is the right cluster, end the block with `holdfast verification start --reason TEXT --operator NAME`. "
    "Handlers without a lookup then get new keys only after `holdfast verification end`"
)
"""The detail of `cluster_replaced`. The lock table stores it, so rewording it needs a new format level."""

RECORDS_LOST_FIELD: Final = "verify"
"""The `field` of a `cluster_replaced` that refuses an attempt without a lookup, because its key's record may have been lost."""

SEALED_FIELD: Final = "seal"
"""The `field` of a `cluster_replaced` from a store that is sealed for a move."""

UNSTATED_FORMAT_LEVEL: Final = 12
"""The format level of a store whose response to opening or renewing a session has no `format_level`."""

ERROR_RESULT_PREFIX: Final = '{"$holdfast":["$error",'
"""The start of a result that is an error. The name of the error's class follows, as a JSON string."""

RESOLVED_NOTE_PREFIX: Final = '{"$holdfast":["$resolved",'
"""The start of a note that has an operator's result, as a JSON string."""

RECORDED_PENDING: Final = '{"$holdfast": ["$pending"]}'
RECORDED_OVERDUE: Final = '{"$holdfast": ["$overdue"]}'
PENDING_BY_RECORDED: Final[dict[str, PendingState]] = {
    "": "no",
    RECORDED_PENDING: "yes",
    RECORDED_OVERDUE: "overdue",
}
"""The values of `Closure.recorded` for a key without a result or a note.

A result cannot be mistaken for a marker, because `normalize_prefix` would have removed its space.
"""

_read_json_value: Final = json.JSONDecoder().raw_decode


def _match_json_string(text: str) -> str:
    """Return a pattern for the JSON string of the ASCII `text`, in which each character may be escaped."""
    return '"' + "".join(rf"(?:{re.escape(each)}|\\u(?i:{ord(each):04x}))" for each in text) + '"'


_SPACE: Final = r"[ \t\n\r]*+"
_TAGS: Final = "|".join(map(_match_json_string, ("$error", "$payment", "$resolved")))
_match_tagged_prefix: Final = re.compile(
    rf"{_SPACE}\{{{_SPACE}{_match_json_string('$holdfast')}{_SPACE}:{_SPACE}"
    rf"(?:\[{_SPACE}({_TAGS}){_SPACE},{_SPACE})?"
).match


def normalize_prefix(text: str) -> str:
    """Remove white space and escapes from the prefix that marks a result or a note as tagged, as an error or as a payment's.

    The lock table compares these prefixes exactly, so a request is normalized before it enters the log. Other text is unchanged.
    """
    may_be_tagged = "$" in text or "\\" in text  # far cheaper than the pattern
    if not may_be_tagged or (found := _match_tagged_prefix(text)) is None:
        return text
    tag = "" if found[1] is None else f'["{json.loads(found[1])}",'
    return f'{{"$holdfast":{tag}{text[found.end() :]}'


def read_error_name(result: str) -> str | None:
    """Return the name of the final error in `result`, or None. Clients use this, because stored results may have any spelling."""
    return stored_error_name(normalize_prefix(result))


def stored_error_name(result: str) -> str | None:
    """Return the class name of an error that is stored as a result, or None for an ordinary result.

    This is a rule of the lock table, so it accepts only the exact prefix, and old logs replay to the same state.
    """
    if not result.startswith(ERROR_RESULT_PREFIX):
        return None
    name = None
    if result.startswith('"', len(ERROR_RESULT_PREFIX)):
        with contextlib.suppress(ValueError):  # without a readable name it is still an error
            name, _ = _read_json_value(result, len(ERROR_RESULT_PREFIX))
    return to_error_label(name or "")


def build_resolved_note(result: str) -> str:
    """Encode an operator's `result` as the text that is stored with a pending payment until the result is booked."""
    return f"{RESOLVED_NOTE_PREFIX}{json.dumps(result, ensure_ascii=False)}]}}"


def build_error_result(name: str) -> str:
    """Return the result that marks a key as declined with an error of the class `name`."""
    return f"{ERROR_RESULT_PREFIX}{json.dumps(name)},{{}}]}}"


def to_error_label(name: str) -> str:
    """Return the exception class name `name` without control characters, truncated to `ERROR_BYTES_MAX` bytes.

    All replicas must compute the same label. So the filter uses fixed character ranges, as Unicode tables vary by Python version.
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
    HELD = "held"  # 409: the lock has another holder; wait, or try again later
    WAIT_TIMEOUT = "wait_timeout"  # 409: retry under a new request id
    NOT_HELD = "not_held"  # 409: the hold has ended; `ended` says how
    DEADLOCK = "deadlock"  # 409: `cycle` shows the wait cycle; release a lock first
    CLOSED = "closed"  # 409: the key is delayed after an unclean end; `closed` says for how long
    IN_DOUBT = (
        "in_doubt"  # 409: the last hold ended uncleanly; check its work, then resolve the key
    )
    ALREADY_DONE = "already_done"  # 409: the work was completed; `closed.result` is its result
    DECLINED = "declined"  # 409: the work ended with a final error, which `closed.result` holds
    CLUSTER_REPLACED = "cluster_replaced"  # 409: records may be lost or moved; see `field`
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


DONE_CODES: Final = frozenset({Code.ALREADY_DONE, Code.DECLINED})
"""The refusals of a duplicate, whose work has a stored result."""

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


# -- the types of fields; `tools/wire_types.py` publishes their bounds and docstrings in openapi.yaml


def document(name: str | None = None, **keywords: Any) -> msgspec.Meta:
    """Return an annotation with JSON Schema keywords. Decoding ignores the keywords, and the validators enforce the bounds.

    A type with a `name` is published as a schema of its own. A value of the form `module:NAME` stands for a constant in a module
    that clients must not load.
    """
    return msgspec.Meta(title=name, extra_json_schema=keywords)


_T = TypeVar("_T")
SetByNodes = Annotated[_T, msgspec.Meta(extra={"set_by_nodes": True})]
"""A response field that a node never leaves None or unset, although another store may."""

_CONTROL: Final = r"\u0000-\u001f\u007f-\u009f"
_PRINTABLE: Final = document(minLength=1, pattern=f"^[^{_CONTROL}]+$")
_NOT_BLANK: Final = rf"^[^{_CONTROL}]*[^\s{_CONTROL}][^{_CONTROL}]*$"
_UNSIGNED: Final = document(minimum=0, maximum=INTEGER_MAX)
_SESSION_ID_LENGTH: Final = document(minLength=SESSION_ID_CHARS_MIN, maxLength=SESSION_ID_CHARS_MAX)

Label = Annotated[str, document(pattern=f"^[^{_CONTROL}]*$")]
Printable = Annotated[str, _PRINTABLE]
NotBlank = Annotated[str, document(minLength=1, pattern=_NOT_BLANK)]
Positive = Annotated[int, document(minimum=1, maximum=INTEGER_MAX)]
OnlyTrue = Annotated[bool, document(const=True)]
Token = Annotated[Positive, document("Token")]
Count = Annotated[int, _UNSIGNED, document("Count")]
Milliseconds = Annotated[int, _UNSIGNED, document("Milliseconds")]
Mode = Annotated[str, document("Mode", enum="holdfast.table.operations:Mode")]
HistoryGaps = Annotated[_T, document("HistoryGaps")]
"""The events, of any key, that the responding node has lost to damage."""
Prefix = Annotated[Label, document("Prefix", maxLength=KEY_BYTES_MAX)]
Key = Annotated[Printable, document("Key", maxLength=KEY_BYTES_MAX)]
"""The name of a lock: at most 512 bytes of UTF-8, compared as bytes, without control characters. `/` separates its levels."""
Due = Literal["doubts", "checks"]
SessionId = Annotated[str, _SESSION_ID_LENGTH, document("SessionId", pattern="^[A-Za-z0-9._~-]+$")]
"""A secret that identifies a session. Generate it from 128 random bits."""
SessionRef = Annotated[str, document("SessionRef")]
"""A keyed hash of a session's id; the same on every node."""
Ttl = Annotated[int, document("Ttl", minimum=TTL_MS_MIN, maximum=TTL_MS_MAX)]
"""The length of a session's lease, in milliseconds."""
Delay = Annotated[int, document("Delay", minimum=1, maximum=DELAY_MS_MAX)]
"""How long a key stays closed, in milliseconds."""
RequestId = Annotated[
    int | str, _UNSIGNED, _PRINTABLE, document("RequestId", maxLength=REQUEST_ID_CHARS_MAX)
]
"""The idempotency key of one acquire within its session. Never derive it from the message being processed.

Prefer increasing integers, which `settled` frees. Strings are kept until the session ends and count towards
`request_ids_per_session_max`.
"""
Owner = Annotated[Label, document("Owner", maxLength=OWNER_BYTES_MAX)]
"""A display name for the holder. At most 256 bytes, without control characters."""
Context = Annotated[Label, document("Context", maxLength=CONTEXT_BYTES_MAX)]
"""Identifies a task or thread within the session, for deadlock detection.

An acquire that would complete a cycle of waiting tasks is refused with `deadlock`. Requests without a context are not checked.
At most 128 bytes, without control characters.
"""
Permits = Annotated[int, document("Permits", minimum=1, maximum=LIMIT_MAX)]
"""The maximum number of concurrent holders."""
Ended = Annotated[str, document("Ended", enum="holdfast.table.outcomes:Ended")]
"""How a hold ended. A failed hold is `released`."""
ClosedBy = Annotated[str, document("ClosedBy", enum="holdfast.table.outcomes:ClosedBy")]
"""Why a key is closed. `delay`: until `delay_ms` has passed. `in_doubt`: until it is resolved or recovered.

`pending`: the provider will decide later; once overdue, the key is `in_doubt` in reads, and still `pending` in refusals.
`done`: until the stored result expires. `declined`: the same, and the result is a final error.
"""
ErrorClass = Annotated[str | None, document("ErrorClass", maxLength=ERROR_BYTES_MAX)]
"""The name of an error's class."""
Value = Annotated[str, document("Value", maxLength=RESULT_BYTES_MAX)]
"""Application data, at most 4096 bytes of UTF-8."""
Reason = Annotated[NotBlank, document("Reason", maxLength=REASON_BYTES_MAX)]
"""The reason for the intervention, recorded in the history. Not blank."""
Operator = Annotated[NotBlank, document("Operator", maxLength=OPERATOR_BYTES_MAX)]
"""The operator's name, recorded in the history. Not blank."""
NodeName = Annotated[str, document("NodeName", pattern="^[A-Za-z0-9][A-Za-z0-9._-]{0,62}$")]
"""The unique name of a node."""
ClusterId = Annotated[str, document("ClusterId", pattern="^[0-9a-f]{32}$")]
"""The id that distinguishes a cluster from another cluster at the same address.

Send the last id that you received whenever you open a session. Another cluster then refuses every client's attempts on the
keys that you may acquire, with `cluster_replaced`, and omits its own id, until an operator starts or ends a verification
period. A restored cluster only verifies, and `silence_ms` can confine the refusal to your session.
"""
SessionFormatLevel = Annotated[int, document("SessionFormatLevel", minimum=UNSTATED_FORMAT_LEVEL)]
"""The store's format level, which only rises. Absent means 12. An attempt may set `confirms` from level 13 on."""
Local = Annotated[str | UnsetType, document("Local", const="local")]
"""The mark of a response that may be stale. Present only with `consistency=local`."""
Age = Annotated[Milliseconds | UnsetType | None, document("Age")]
"""Only with `consistency=local`: the time since the node last knew that it had applied all commits; null if it never has."""


# -- values that the lock table builds and responses contain; a client decodes them without loading the table


class EventGap(msgspec.Struct, frozen=True):
    """A range of lost events. The two times come from the events before and after the range."""

    first_revision: Count
    last_revision: Count
    from_wall_ms: Count | None
    """Null if it is unknown how far back the lost events went."""
    to_wall_ms: Count


class DoubtView(msgspec.Struct, frozen=True, gc=False):
    """The details of a key that is delayed, in doubt or pending. Absent in refusals."""

    age_ms: Milliseconds
    """The time since the end of the last hold that may have had an effect."""
    error: ErrorClass = None
    """The `error` of the first attempt's release."""
    arguments: Value | None = None
    """The kept arguments."""
    check_after_ms: Count | None = None
    """The time until a pending key is due; 0 if it is overdue, null if it is not pending."""
    later_attempts: Count = 0
    """The attempts and lookups that have ended since the first."""
    later_age_ms: Count | None = None
    """The time since the last of the later attempts ended."""
    later_wall_ms: Count | None = None
    """When the last of the later attempts ended, in Unix milliseconds."""
    later_error: ErrorClass = None
    """The `error` of the last of the later attempts, or `expired` or `forced`."""
    recovering: bool = False
    """Whether an attempt holds the key now."""
    note: Value | UnsetType = UNSET
    """What a payment has recorded. Absent if the key has no note."""
    has_empty_note: OnlyTrue | UnsetType = UNSET
    """Present if a payment has begun or adopted the doubt, and has recorded no outcome. An operator's result is then booked."""


class DoubtSummary(msgspec.Struct, frozen=True):
    """The counts of keys that wait for an outcome. With more than 5,000 such keys, the figures may be 20 s old."""

    in_doubt: Count
    """The keys in doubt, including overdue keys and keys that an attempt is recovering."""
    overdue: Count
    """Pending keys whose lookup is due."""
    pending: Count
    """Pending keys that are not yet due."""
    oldest_age_ms: Count | None
    """The age of the oldest doubt, since its first attempt ended or since it was due. 0 without one."""


class AttemptDetails(msgspec.Struct, frozen=True, gc=False):
    """The fields that only the grant of an attempt has.

    The HTTP body and the stream entry of a grant are derived from this class, and have its fields beside their own. The stream
    identifies a field by its position, so a new field goes last and defaults to None. `describe_inheritance` sets the values,
    except for `idempotency_key`, which is added when a grant is encoded.
    """

    recovering: Token | None = None
    """The token of the earlier attempt, if the key was in doubt. Find out what that attempt did before doing the work."""
    generation: Token | None = None
    """Only for an attempt at a key that was reopened with `new_idempotency_key`. It changes `idempotency_key`."""
    doubt_age_ms: Milliseconds | None = None
    """With `recovering`: `age_ms` of the `Doubt`."""
    doubt_later_attempts: Count = 0
    """With `doubt_age_ms`: `later_attempts` of the `Doubt`."""
    doubt_check_after_ms: Milliseconds | None = None
    """Only if the key is pending: the time until the key is due for a lookup, or 0 if it is overdue."""
    verification: Token | None = None
    """The current verification period's number, for a payment or an attempt whose key has no record.

    The work may have been done.
    """
    idempotency_key: Annotated[str, document(format="uuid")] | None = None
    """Only for an attempt: the idempotency key to send to the payment provider.

    The value is the same in every attempt at the first key, until `generation` changes.
    """
    doubt_first_age_ms: Milliseconds | None = None
    """Only for a payment: the time since its first attempt, if known."""
    doubt_note: Annotated[str, document(maxLength=NOTE_BYTES_MAX)] | None = None
    """Only for a payment: the note of the key. It is empty if a payment has begun or adopted the doubt, and left no note."""
    unconfirmed: OnlyTrue | None = None
    """Only for an attempt with `confirms` that has waited. It began with the mark `lookup`, so mark `body` before the work."""


NO_ATTEMPT_DETAILS: Final = AttemptDetails()
"""The attempt details in the grant of an ordinary lock."""


def prepare_structs(*candidates: object) -> None:
    """Let msgspec analyze the struct types among `candidates` now. Call this at the end of the module that defines them.

    msgspec shares its analysis of a type before it is complete, so two threads that first decode it together crash the process.
    """
    for each in candidates:
        if isinstance(each, type) and issubclass(each, msgspec.Struct):
            msgspec.msgpack.Decoder(each)


prepare_structs(*globals().values())
