"""Decoding of requests and encoding of responses for the WebSocket protocol, without I/O.

A frame is a msgpack array of entries. An entry is an array that starts with a type tag and the client's call number.
Entries have the fields of the equivalent HTTP request bodies and are validated by the same functions. msgspec decodes a
whole frame at once; if that fails, the entries are decoded one by one, so that only the invalid ones are rejected.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, ClassVar, Final, Literal, NamedTuple, get_args

import msgspec

from holdfast.protocol import stream_wire
from holdfast.protocol.bodies import OnceAttemptBody, raise_validation_problem
from holdfast.protocol.calls import CALLS
from holdfast.protocol.problems import Problem
from holdfast.table.operations import ReleaseOutcome
from holdfast.table.outcomes import (
    Cancelled,
    Checkpointed,
    Closed,
    Completed,
    Granted,
    Released,
    Renewed,
    SessionOpened,
)
from holdfast.wire import MS_PER_SECOND

if TYPE_CHECKING:
    from collections.abc import Sequence

    from holdfast.table import Limits
    from holdfast.table.operations import Operation
    from holdfast.table.outcomes import Outcome
    from holdfast_coordinator.node.types import ClusterStatus, Unknown

CALL_NUMBER_MAX: Final = 2**63 - 1


class RequestEntry(msgspec.Struct, array_like=True, forbid_unknown_fields=True, frozen=True):
    """One request in a WebSocket frame; `call` is a client-chosen number that the response echoes."""

    call: int


class OpenSessionEntry(RequestEntry, frozen=True, tag=stream_wire.OPEN):
    """A stream request to open a session."""

    session: str
    ttl_ms: int
    owner: str | None = None


class RenewSessionEntry(RequestEntry, frozen=True, tag=stream_wire.RENEW):
    """A stream request to renew a session's lease."""

    session: str


class CloseSessionEntry(RequestEntry, frozen=True, tag=stream_wire.CLOSE):
    """A stream request to close a session and release its locks."""

    session: str


class AcquireEntry(RequestEntry, frozen=True, tag=stream_wire.ACQUIRE):
    """A stream request to acquire a lock on `names`, which is one key or a list of keys.

    The attributes match those of the HTTP request body, so that both share one validator.
    """

    session: str
    request_id: int | str
    names: str | list[str]
    wait_ms: int = 0
    settled: int | None = None
    owner: str | None = None
    context: str | None = None
    mode: Literal["exclusive", "shared"] = "exclusive"
    limit: int | None = None
    on_unclean: Literal["grant", "delay", "refuse"] = "grant"
    delay_ms: int | None = None
    require_clean: bool = False
    attempt: OnceAttemptBody | None = None

    ttl_ms: ClassVar[None] = None
    """Always None: the stream has no implicit sessions, because their acquires cannot be retried by request id."""

    @property
    def key(self) -> str | None:
        """The requested lock key, or None if the request has a list of keys."""
        return self.names if isinstance(self.names, str) else None

    @property
    def keys(self) -> list[str] | None:
        """The requested list of lock keys, or None if the request has a single key."""
        return None if isinstance(self.names, str) else self.names


class ReleaseEntry(RequestEntry, frozen=True, tag=stream_wire.RELEASE):
    """A stream request to release a held lock."""

    session: str
    token: int
    outcome: ReleaseOutcome | None = None


class CancelEntry(RequestEntry, frozen=True, tag=stream_wire.CANCEL):
    """A stream request to cancel an earlier acquire, identified by its request id."""

    session: str
    request_id: int | str


class CompleteEntry(RequestEntry, frozen=True, tag=stream_wire.COMPLETE):
    """A stream request to release a lock and store the result of the work done under it."""

    session: str
    token: int
    result: str
    retain_ms: int
    keys: list[str] | None = None


class CheckpointEntry(RequestEntry, frozen=True, tag=stream_wire.CHECKPOINT):
    """A stream request to save the lock holder's progress for a later holder."""

    session: str
    token: int
    value: str
    number: int | None = None


class WatchControlEntry(RequestEntry, frozen=True):
    """The base class of stream requests that control an event watch."""


class WatchEntry(WatchControlEntry, frozen=True, tag=stream_wire.WATCH):
    """A stream request to watch lock events under a key prefix."""

    prefix: str = ""
    after: int | None = None
    window: int = stream_wire.EVENTS_WINDOW_MAX


class WatchCreditEntry(WatchControlEntry, frozen=True, tag=stream_wire.EVENTS):
    """A flow-control message that lets the watch numbered `call` send `count` more events."""

    count: int


class UnwatchEntry(WatchControlEntry, frozen=True, tag=stream_wire.UNWATCH):
    """A stream request to cancel the event watch numbered `call`."""


AnyOperationEntry = (
    OpenSessionEntry
    | RenewSessionEntry
    | CloseSessionEntry
    | AcquireEntry
    | ReleaseEntry
    | CancelEntry
    | CompleteEntry
    | CheckpointEntry
)
AnyWatchEntry = WatchEntry | WatchCreditEntry | UnwatchEntry
AnyEntry = AnyOperationEntry | AnyWatchEntry

_decode_frame = msgspec.msgpack.Decoder(list[AnyEntry]).decode
_decode_raw = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode
_decode_entry = msgspec.msgpack.Decoder(AnyEntry).decode
_decode_any = msgspec.msgpack.Decoder(list[Any]).decode
encode_frame: Final = msgspec.msgpack.Encoder().encode


class InvalidEntry(NamedTuple):
    """A frame entry that failed type validation, with the error to send back."""

    call: int
    problem: Problem


class MalformedFrameError(Exception):
    """A frame so malformed that no error response can be matched to a request."""


def decode_frame(data: bytes) -> Sequence[AnyEntry | InvalidEntry]:
    """Decode a frame into its entries, substituting an `InvalidEntry` for each one that fails validation.

    Raises:
        MalformedFrameError: The frame is not a msgpack array of entries with call numbers.
    """
    try:
        return _decode_frame(data)
    except msgspec.ValidationError:
        return [_decode_or_reject_entry(raw) for raw in _split_frame_into_raw_entries(data)]
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise MalformedFrameError("the frame is not valid msgpack") from error


def _split_frame_into_raw_entries(data: bytes) -> list[msgspec.Raw]:
    try:
        return _decode_raw(data)
    except msgspec.ValidationError as error:
        raise MalformedFrameError("the frame is not a msgpack array") from error
    except (msgspec.DecodeError, RecursionError) as error:
        raise MalformedFrameError("the frame is not valid msgpack") from error


def _decode_or_reject_entry(raw: msgspec.Raw) -> AnyEntry | InvalidEntry:
    try:
        entry: AnyEntry = _decode_entry(raw)
    except msgspec.ValidationError as error:
        message = str(error)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise MalformedFrameError("the frame is not valid msgpack") from error
    else:
        return entry
    try:
        items = _decode_any(raw)
        kind, call, *_ = items
    except (msgspec.DecodeError, UnicodeDecodeError, ValueError, RecursionError) as error:
        raise MalformedFrameError("a frame entry has no valid call number") from error
    if type(call) is not int or not 0 < call <= CALL_NUMBER_MAX:
        raise MalformedFrameError("a frame entry has no valid call number")
    # As in HTTP bodies, null selects an optional field's default. This is rare, so it is handled last.
    defaults = _ENTRY_FIELD_DEFAULTS.get(kind, {}) if type(kind) is int else {}
    filled = [defaults.get(at) if each is None else each for at, each in enumerate(items)]
    if filled != items:
        try:
            entry = msgspec.convert(filled, AnyEntry)
        except msgspec.ValidationError as error:
            message = str(error)
        else:
            return entry
    try:
        raise_validation_problem(_replace_index_with_field_name(kind, message))
    except Problem as problem:
        return InvalidEntry(call, problem)


def _replace_index_with_field_name(kind: object, message: str) -> str:
    """Replace the array index in a msgspec error message with the field's name."""
    place = _ARRAY_INDEX_PATTERN.search(message)
    if place is None or type(kind) is not int or kind not in ENTRY_FIELD_NAMES:
        return message
    name = ENTRY_FIELD_NAMES[kind][int(place[1]) - 1]
    return message.replace(place[0], "`$." + {"names": "keys"}.get(name, name))


_ARRAY_INDEX_PATTERN: Final = re.compile(r"`\$\[(\d+)\]")
ENTRY_FIELD_NAMES: Final = {
    struct.__struct_config__.tag: struct.__struct_fields__ for struct in get_args(AnyEntry)
}
_ENTRY_FIELD_DEFAULTS: Final = {
    struct.__struct_config__.tag: {
        at: each.default
        for at, each in enumerate(msgspec.structs.fields(struct), start=1)
        if not each.required
    }
    for struct in get_args(AnyEntry)
}
"""Default values of optional entry fields, by entry type and array index."""


def get_requested_keys(entry: AnyOperationEntry) -> Sequence[str] | None:
    """Return the lock keys of an acquire entry, or None for other entries."""
    if type(entry) is not AcquireEntry:
        return None
    return (entry.names,) if isinstance(entry.names, str) else entry.names


ENTRY_ROUTES: Final[dict[type, str]] = {
    OpenSessionEntry: "POST /v1/sessions",
    RenewSessionEntry: "POST /v1/sessions/renew",
    CloseSessionEntry: "POST /v1/sessions/close",
    AcquireEntry: "POST /v1/locks/acquire",
    ReleaseEntry: "POST /v1/locks/release",
    CancelEntry: "POST /v1/locks/cancel",
    CompleteEntry: "POST /v1/locks/complete",
    CheckpointEntry: "POST /v1/locks/checkpoint",
}


def build_operation(entry: AnyOperationEntry, limits: Limits) -> Operation:
    """Convert a stream entry to a lock table operation, raising `Problem` if a field is invalid."""
    return _OPERATIONS[type(entry)](entry, _forbid_implicit_session, limits)


def _forbid_implicit_session() -> str:
    raise AssertionError("internal error: a stream request must include a session id")


_OPERATIONS: Final = {
    kind: CALLS[route.removeprefix("POST ")].operation for kind, route in ENTRY_ROUTES.items()
}


# Responses


def build_greeting(node: str, heartbeat_seconds: float) -> list[Any]:
    """Build the first entry of a connection, which announces the protocol version, limits and heartbeat interval."""
    payload = {
        "version": stream_wire.STREAM_VERSION,
        "node": node,
        "window": stream_wire.WINDOW,
        "frame_operations_max": stream_wire.FRAME_OPERATIONS_MAX,
        "frame_bytes_max": stream_wire.FRAME_BYTES_MAX,
        "heartbeat_ms": round(heartbeat_seconds * MS_PER_SECOND),
    }
    return [stream_wire.HELLO, 0, payload]


def build_leader_notice(status: ClusterStatus) -> tuple[Any, ...] | None:
    """Build the entry that announces the leader's address, or return None if this node leads or no leader is known."""
    for node in status.nodes:
        if node.name == status.leader != status.node:
            return (stream_wire.LEADER, 0, node.name, node.http)
    return None


def build_members_notice(status: ClusterStatus) -> tuple[Any, ...] | None:
    """Build the entry that lists the members' URLs, or return None if the membership has never changed."""
    if not status.has_changed:
        return None
    return (stream_wire.MEMBERS, 0, [node.http for node in status.nodes])


SUCCESS_OUTCOME_TYPES: Final = frozenset(
    {Granted, Released, Renewed, SessionOpened, Closed, Cancelled, Completed, Checkpointed}
)


def build_success_response(call: int, outcome: Outcome | Unknown) -> tuple[Any, ...] | None:
    """Build the response entry for one outcome, or return None if the outcome is a failure."""
    entry: tuple[Any, ...] | None = None
    if type(outcome) is Released:
        entry = (stream_wire.RELEASE, call)
    elif type(outcome) is Granted:
        # Keys and mode are omitted. Previous holds and checkpoints follow the order of the requested keys.
        before: list[tuple[Any, ...] | None] = []
        for each in outcome.previous:
            if each is None:
                before.append(None)
            elif each.failed:
                before.append((each.token, each.ended, each.floor, each.resolved, True))
            elif each.floor is None and not each.resolved:
                before.append((each.token, each.ended))
            else:
                before.append((each.token, each.ended, each.floor, each.resolved))
        entry = (
            stream_wire.ACQUIRE,
            call,
            outcome.token,
            outcome.remaining_ms,
            outcome.fence,
            outcome.previous_horizon,
            before,
        )
        if outcome.checkpoints or outcome.recovering:
            checkpoints = [
                None if each is None else (each.token, each.value)
                for each in outcome.checkpoints or (None,) * len(before)
            ]
            entry = (*entry, checkpoints)
            if outcome.recovering:
                entry = (*entry, outcome.recovering)
    elif type(outcome) is Renewed:
        entry = (stream_wire.RENEW, call, outcome.remaining_ms, outcome.forced)
    elif type(outcome) is SessionOpened:
        entry = (stream_wire.OPEN, call, outcome.ttl_ms, outcome.remaining_ms)
    elif type(outcome) is Closed:
        entry = (stream_wire.CLOSE, call, outcome.released)
    elif type(outcome) is Cancelled:
        entry = (stream_wire.CANCEL, call, outcome.released)
    elif type(outcome) is Completed:
        entry = (stream_wire.COMPLETE, call, outcome.remaining_ms)
    elif type(outcome) is Checkpointed:
        entry = (stream_wire.CHECKPOINT, call)
    return entry


def build_error_entry(call: int, problem: Problem) -> tuple[Any, ...]:
    """Build the error response entry for request number `call`."""
    return (stream_wire.REFUSED, call, problem.status, problem.body())
