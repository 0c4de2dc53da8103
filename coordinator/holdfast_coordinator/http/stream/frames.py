"""The frames of the stream: what a client may put into one, and what an outcome looks like in an answer.

Rule: pure. A frame is a msgpack array of entries, an entry an array that begins with the number of its kind and the client's
number of the call. What an entry may contain is what the body of the plain call may contain, checked by the same functions
(`requests`); only the spelling differs. msgspec decodes and checks a whole frame in C; an entry that is wrong costs a second look
at its frame, and then only that one is refused. This module knows no socket and no node.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, ClassVar, Final, Literal, NamedTuple, Protocol, get_args

import msgspec

from holdfast.protocol import stream_wire
from holdfast.protocol.bodies import AttemptBody, refuse_invalid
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
    from collections.abc import Iterable, Sequence

    from holdfast.table import Limits
    from holdfast.table.operations import Operation
    from holdfast.table.outcomes import Outcome
    from holdfast_coordinator.node.types import ClusterStatus, Unknown

CALL_MAX: Final = 2**63 - 1


class Entry(msgspec.Struct, array_like=True, forbid_unknown_fields=True, frozen=True):
    """`call` is the client's number, repeated in the answer."""

    call: int


class OpenEntry(Entry, frozen=True, tag=stream_wire.OPEN):
    session: str
    ttl_ms: int
    owner: str | None = None


class RenewEntry(Entry, frozen=True, tag=stream_wire.RENEW):
    session: str


class CloseEntry(Entry, frozen=True, tag=stream_wire.CLOSE):
    session: str


class AcquireEntry(Entry, frozen=True, tag=stream_wire.ACQUIRE):
    """`names`: one key, or an array of several. Reads like the body of the plain call."""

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
    attempt: AttemptBody | None = None

    ttl_ms: ClassVar[None] = None
    """A session that belongs to one lock cannot be asked for again under a request id, so the stream has none."""

    @property
    def key(self) -> str | None:
        return self.names if isinstance(self.names, str) else None

    @property
    def keys(self) -> list[str] | None:
        return None if isinstance(self.names, str) else self.names


class ReleaseEntry(Entry, frozen=True, tag=stream_wire.RELEASE):
    session: str
    token: int
    outcome: ReleaseOutcome | None = None


class CancelEntry(Entry, frozen=True, tag=stream_wire.CANCEL):
    session: str
    request_id: int | str


class CompleteEntry(Entry, frozen=True, tag=stream_wire.COMPLETE):
    session: str
    token: int
    result: str
    retain_ms: int
    keys: list[str] | None = None


class CheckpointEntry(Entry, frozen=True, tag=stream_wire.CHECKPOINT):
    session: str
    token: int
    value: str
    number: int | None = None


class Watching(Entry, frozen=True):
    """What is no operation, and says something about a watch."""


class WatchEntry(Watching, frozen=True, tag=stream_wire.WATCH):
    prefix: str = ""
    after: int | None = None
    window: int = stream_wire.EVENTS_WINDOW_MAX


class MoreEntry(Watching, frozen=True, tag=stream_wire.EVENTS):
    """`call` is that of the watch."""

    count: int


class UnwatchEntry(Watching, frozen=True, tag=stream_wire.UNWATCH):
    """`call` is that of the watch."""


AnyOperation = (
    OpenEntry
    | RenewEntry
    | CloseEntry
    | AcquireEntry
    | ReleaseEntry
    | CancelEntry
    | CompleteEntry
    | CheckpointEntry
)
AnyWatch = WatchEntry | MoreEntry | UnwatchEntry
AnyEntry = AnyOperation | AnyWatch

_decode_frame = msgspec.msgpack.Decoder(list[AnyEntry]).decode
_decode_raw = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode
_decode_entry = msgspec.msgpack.Decoder(AnyEntry).decode
_decode_any = msgspec.msgpack.Decoder(list[Any]).decode
encode_frame: Final = msgspec.msgpack.Encoder().encode


class Wrong(NamedTuple):
    """An entry that is refused before anybody looks at what it means."""

    call: int
    problem: Problem


class Unreadable(Exception):
    """This is no frame: nobody could be answered."""


def decode_frame(data: bytes) -> Sequence[AnyEntry | Wrong]:
    """The entries in their order; in place of one that is wrong, what is wrong with it. Raises `Unreadable`."""
    try:
        return _decode_frame(data)
    except msgspec.ValidationError:
        return [_one(raw) for raw in _raws(data)]
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Unreadable("not msgpack") from error


def _raws(data: bytes) -> list[msgspec.Raw]:
    try:
        return _decode_raw(data)
    except msgspec.ValidationError as error:
        raise Unreadable("not an array") from error


def _one(raw: msgspec.Raw) -> AnyEntry | Wrong:
    try:
        entry: AnyEntry = _decode_entry(raw)
    except msgspec.ValidationError as error:
        message = str(error)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Unreadable("not msgpack") from error
    else:
        return entry
    try:
        items = _decode_any(raw)
        kind, call, *_ = items
    except (msgspec.DecodeError, UnicodeDecodeError, ValueError) as error:
        raise Unreadable("an entry without a call") from error
    if type(call) is not int or not 0 < call <= CALL_MAX:
        raise Unreadable("an entry without a call")
    # An optional field that is null is as if absent, as in the body of a plain call. Few send one.
    defaults = _DEFAULTS.get(kind, {}) if type(kind) is int else {}
    filled = [defaults.get(at) if each is None else each for at, each in enumerate(items)]
    if filled != items:
        try:
            entry = msgspec.convert(filled, AnyEntry)
        except msgspec.ValidationError as error:
            message = str(error)
        else:
            return entry
    try:
        refuse_invalid(_with_names(kind, message))
    except Problem as problem:
        return Wrong(call, problem)


def _with_names(kind: object, message: str) -> str:
    """msgspec tells the place in the array; callers know the field by its name."""
    place = _PLACE.search(message)
    if place is None or type(kind) is not int or kind not in FIELDS:
        return message
    name = FIELDS[kind][int(place[1]) - 1]
    return message.replace(place[0], "`$." + {"names": "keys"}.get(name, name))


_PLACE: Final = re.compile(r"`\$\[(\d+)\]")
FIELDS: Final = {
    struct.__struct_config__.tag: struct.__struct_fields__ for struct in get_args(AnyEntry)
}
_DEFAULTS: Final = {
    struct.__struct_config__.tag: {
        at: each.default
        for at, each in enumerate(msgspec.structs.fields(struct), start=1)
        if not each.required
    }
    for struct in get_args(AnyEntry)
}
"""Of each kind: what an optional field is where nobody gives it, by its place in the entry."""


def call_of(entry: AnyOperation) -> str:
    """The plain call that asks the same, as `rights.CALLS` names it."""
    return ENTRY_ROUTES[type(entry)]


def keys_of(entry: AnyOperation) -> Sequence[str] | None:
    """Those that it names; None: it names a session instead."""
    if type(entry) is not AcquireEntry:
        return None
    return (entry.names,) if isinstance(entry.names, str) else entry.names


ENTRY_ROUTES: Final[dict[type, str]] = {
    OpenEntry: "POST /v1/sessions",
    RenewEntry: "POST /v1/sessions/renew",
    CloseEntry: "POST /v1/sessions/close",
    AcquireEntry: "POST /v1/locks/acquire",
    ReleaseEntry: "POST /v1/locks/release",
    CancelEntry: "POST /v1/locks/cancel",
    CompleteEntry: "POST /v1/locks/complete",
    CheckpointEntry: "POST /v1/locks/checkpoint",
}


def operation_of(entry: AnyOperation, limits: Limits) -> Operation:
    """What the machine is asked. Raises `Problem` that names the field."""
    return _OPERATIONS[type(entry)](entry, _no_new_session, limits)


def _no_new_session() -> str:
    raise AssertionError("an entry brings its session")


_OPERATIONS: Final = {
    kind: CALLS[route.removeprefix("POST ")].operation for kind, route in ENTRY_ROUTES.items()
}


# -- answers ---------------------------------------------------------------------------------------------------------------


def hello(node: str, heartbeat_seconds: float) -> list[Any]:
    """`heartbeat_seconds`: a watch hears something at least so often."""
    told = {
        "version": stream_wire.STREAM_VERSION,
        "node": node,
        "window": stream_wire.WINDOW,
        "frame_operations_max": stream_wire.FRAME_OPERATIONS_MAX,
        "frame_bytes_max": stream_wire.FRAME_BYTES_MAX,
        "heartbeat_ms": round(heartbeat_seconds * MS_PER_SECOND),
    }
    return [stream_wire.HELLO, 0, told]


def leader(status: ClusterStatus) -> tuple[Any, ...] | None:
    """None: this node itself leads, or it knows no leader."""
    for node in status.nodes:
        if node.name == status.leader != status.node:
            return (stream_wire.LEADER, 0, node.name, node.http)
    return None


def members(status: ClusterStatus) -> tuple[Any, ...] | None:
    """None: they are those of the beginning, and clients were given their addresses."""
    if not status.has_changed:
        return None
    return (stream_wire.MEMBERS, 0, [node.http for node in status.nodes])


class Answered(Protocol):
    """A call and its outcome, which is a success."""

    @property
    def number(self) -> int: ...
    @property
    def outcome(self) -> Any: ...


class Answer(NamedTuple):
    """See `Answered`."""

    number: int
    outcome: Any


SUCCESSES: Final = frozenset(
    {
        *(Granted, Released, Renewed, SessionOpened),
        *(Closed, Cancelled, Completed, Checkpointed),
    }
)


def answer_of(call: int, outcome: Outcome | Unknown) -> tuple[Any, ...] | None:
    """The entry that tells a success; None: it is none."""
    return answers([Answer(call, outcome)])[0] if type(outcome) in SUCCESSES else None


def answers(calls: Iterable[Answered]) -> list[tuple[Any, ...]]:
    """The entries that tell these successes, in one call for a whole frame."""
    told: list[tuple[Any, ...]] = []
    for call in calls:
        number, outcome = call.number, call.outcome
        kind = type(outcome)
        if kind is Released:
            entry: tuple[Any, ...] = (stream_wire.RELEASE, number)
        elif kind is Granted:
            # The caller knows the keys, in whose order are `before` and the checkpoints, and the mode.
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
                number,
                outcome.token,
                outcome.remaining_ms,
                outcome.fence,
                outcome.previous_horizon,
                before,
            )
            if outcome.checkpoints or outcome.recovering:
                notes = [
                    None if each is None else (each.token, each.value)
                    for each in outcome.checkpoints or (None,) * len(before)
                ]
                entry = (*entry, notes)
                if outcome.recovering:
                    entry = (*entry, outcome.recovering)
        elif kind is Renewed:
            entry = (stream_wire.RENEW, number, outcome.remaining_ms, outcome.forced)
        elif kind is SessionOpened:
            entry = (stream_wire.OPEN, number, outcome.ttl_ms, outcome.remaining_ms)
        elif kind is Closed:
            entry = (stream_wire.CLOSE, number, outcome.released)
        elif kind is Cancelled:
            entry = (stream_wire.CANCEL, number, outcome.released)
        elif kind is Completed:
            entry = (stream_wire.COMPLETE, number, outcome.remaining_ms)
        else:
            entry = (stream_wire.CHECKPOINT, number)
        told.append(entry)
    return told


def refused(call: int, problem: Problem) -> tuple[Any, ...]:
    return (stream_wire.REFUSED, call, problem.status, problem.body())


def ended(session: str) -> tuple[Any, ...]:
    return (stream_wire.ENDED, 0, session)


def forced(session: str, tokens: tuple[int, ...]) -> tuple[Any, ...]:
    return (stream_wire.FORCED, 0, session, tokens)
