"""Conversion of typed requests to stream entries, and of stream entries to responses.

Values are not validated here. A request that its entry cannot represent exactly is sent over plain HTTP, so a field added
to a request type is never dropped.
"""

from __future__ import annotations

import functools
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import fields

from holdfast.connection.http import response_from_http
from holdfast.connection.transport import FailedAttempt, NoResponse, Response
from holdfast.protocol import bodies, stream_wire
from holdfast.protocol.requests import CloseSessionBody, RenewBody, Request
from holdfast.results.closed import Checkpoint
from holdfast.results.granted import GrantResponse, parse_grant_body
from holdfast.results.locks import MS_PER_SECOND, Previous

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

Entry = list[Any]

_OPTION_FIELDS: Final = ("mode", "limit", "on_unclean", "delay_ms", "require_clean")
_get_options: Final = attrgetter(*_OPTION_FIELDS)
LOCK_OPTION_DEFAULTS: Final = _get_options(bodies.AcquireBody())

_ACQUIRE_FIELDS: Final = ("session", "request_id", "key", "wait_ms", "settled", "owner", "context")

_LAYOUTS: Final[dict[type[Request], tuple[int, tuple[str, ...], str | None]]] = {
    bodies.OpenSessionBody: (stream_wire.OPEN, ("session", "ttl_ms"), "owner"),
    RenewBody: (stream_wire.RENEW, ("session",), None),
    CloseSessionBody: (stream_wire.CLOSE, ("session",), None),
    bodies.AcquireBody: (stream_wire.ACQUIRE, _ACQUIRE_FIELDS, "attempt"),
    bodies.ReleaseBody: (stream_wire.RELEASE, ("session", "token"), "outcome"),
    bodies.CancelBody: (stream_wire.CANCEL, ("session", "request_id"), None),
    bodies.CompleteBody: (
        stream_wire.COMPLETE,
        ("session", "token", "result", "retain_ms"),
        "keys",
    ),
    bodies.CheckpointBody: (stream_wire.CHECKPOINT, ("session", "token", "value"), "number"),
}
"""The entry layout by request type: the operation code, the positional fields, and an optional last field.

The last field is sent only when it is set, because older nodes reject the longer entry.
"""


def is_session_request(request: Request) -> bool:
    """Return whether a request concerns a session or its holds, unlike a read or an operator's command."""
    return type(request) in _LAYOUTS


def encode_request(request: Request) -> Entry | None:
    """Return the stream entry `[kind, 0, ...]` for a request, or None if the request needs plain HTTP.

    The connection replaces the 0 with the call number.
    """
    layout = _LAYOUTS.get(type(request))
    if layout is None:
        return None
    for name, default in _unsupported_field_defaults(request.__class__):
        if getattr(request, name) != default:
            return None
    kind, positional, optional = layout
    entry = [kind, 0, *[getattr(request, name) for name in positional]]
    last = optional and getattr(request, optional)
    if isinstance(request, bodies.AcquireBody):
        if request.request_id is None or (request.key is None) == (request.keys is None):
            return None
        if request.key is None:
            entry[4] = request.keys
        if (options := _get_options(request)) != LOCK_OPTION_DEFAULTS or last is not None:
            entry += options
    if last is not None:
        entry.append(last)
    return None if entry[2] is None else entry  # every entry needs a session


def acquire_entry(
    session: str,
    request_id: int,
    keys: tuple[str, ...],
    wait_ms: int,
    settled: int,
    context: str | None,
    terms: dict[str, Any] | None,
) -> Entry | None:
    """Build the entry of an acquire for the fast path, or return None if `terms`, its further fields, need the general path."""
    names = keys[0] if len(keys) == 1 else keys
    entry = [
        stream_wire.ACQUIRE,
        0,
        session,
        request_id,
        names,
        wait_ms,
        settled or None,
        None,
        context,
    ]
    if terms and (attempt := terms.pop("attempt", None)) is not None:
        entry += (*LOCK_OPTION_DEFAULTS, attempt)
    return None if terms else entry


def release_entry(session: str, token: int) -> Entry:
    """Build the entry of a clean release for the fast path."""
    return [stream_wire.RELEASE, 0, session, token]


def complete_entry(session: str, token: int, result: str, retain_ms: int) -> Entry:
    """Build the entry that completes all keys of a hold, for the fast path."""
    return [stream_wire.COMPLETE, 0, session, token, result, retain_ms]


def is_acknowledgement(response: object, request: Entry) -> bool:
    """Return whether the outcome of a call on the fast path reports its success."""
    return isinstance(response, list) and response[0] == request[0]


@functools.cache
def _unsupported_field_defaults(request_type: type[Request]) -> list[tuple[str, object]]:
    """Return the name and default of each request field that has no position in the stream entry."""
    kind, positional, optional = _LAYOUTS[request_type]
    encoded = {*positional, optional}
    if kind == stream_wire.ACQUIRE:
        encoded |= {"keys", *_OPTION_FIELDS}
    return [(each.name, each.default) for each in fields(request_type) if each.name not in encoded]


def decode_response(
    entry: Entry, request: Request | None, sent_at: float, endpoint: str
) -> Response:
    """Convert a stream entry to the response that the same request would get over HTTP.

    A malformed entry raises `ValueError`, `LookupError`, `TypeError` or `AttributeError`.
    """
    if entry[0] == stream_wire.REFUSED:
        return response_from_http(int(entry[2]), dict(entry[3]), sent_at, endpoint)
    return Response(_RESPONSE_DECODERS[entry[0]](entry, request), sent_at, endpoint)


def decode_outcome(
    entry: Entry, request: Request | None, sent_at: float, endpoint: str
) -> Response | FailedAttempt:
    """Convert a stream entry to a response, or to a failed attempt if it is malformed."""
    try:
        return decode_response(entry, request, sent_at, endpoint)
    except (AttributeError, ValueError, LookupError, TypeError) as error:
        return _unreadable_response_failure(endpoint, error)


def decode_acquire_outcome(
    entry: Entry, keys: tuple[str, ...], session: str, sent_at: float, endpoint: str
) -> GrantResponse | Response | FailedAttempt:
    """Convert the response to an exclusive acquire. The grant of a single key needs no response body in between."""
    if entry[0] != stream_wire.ACQUIRE:
        return decode_outcome(entry, None, sent_at, endpoint)
    try:
        if len(keys) > 1:
            request = bodies.AcquireBody(keys=list(keys), session=session)
            return parse_grant_body(sent_at, _decode_grant(entry, request))
        (key,) = keys
        # Fields that a newer node adds at the end are ignored.
        token, remaining_ms, fence, horizon, (previous,) = entry[2:7]
        checkpoint = entry[7][0] if len(entry) > 7 and entry[7] else None
        parts = (
            sent_at,
            remaining_ms / MS_PER_SECOND,
            int(token),
            {key: int(fence)},
            keys,
            "exclusive",
            {key: None if previous is None else Previous(*previous[:5])},
            horizon,
            {key: None if checkpoint is None else Checkpoint(*checkpoint[:2])},
            None,
            entry[8] if len(entry) > 8 else None,
        )
        return tuple.__new__(GrantResponse, parts)  # skips the Python-level constructor
    except (AttributeError, ValueError, LookupError, TypeError) as error:
        return _unreadable_response_failure(endpoint, error)


def _unreadable_response_failure(endpoint: str, error: Exception) -> FailedAttempt:
    unreadable = NoResponse(f"{endpoint} sent a response that cannot be read")
    unreadable.__cause__ = error
    return FailedAttempt(endpoint, unreadable)


def _decode_grant(entry: Entry, request: bodies.AcquireBody) -> Mapping[str, Any]:
    _, _, token, remaining_ms, fence, horizon, previous, *rest = entry
    keys = list(request.keys or ()) if request.key is None else [request.key]
    checkpoints = rest[0] if rest and rest[0] else [None] * len(keys)
    response = {
        "token": token,
        "fence": dict(zip(keys, fence, strict=True)) if isinstance(fence, list) else fence,
        "keys": keys,
        "mode": request.mode,
        "session": request.session,
        "remaining_ms": remaining_ms,
        "previous": _decode_values_by_key(keys, previous, _decode_previous_hold),
        "previous_horizon": horizon,
        "checkpoint": _decode_values_by_key(keys, checkpoints, _decode_checkpoint),
    }
    if request.limit is not None:
        response["limit"] = request.limit
    if len(rest) > 1:
        response["recovering"] = rest[1]
    return response


def _decode_values_by_key(keys: list[str], values: list[Any], decode: Callable[[Any], Any]) -> Any:
    if len(keys) == len(values) == 1:
        return decode(values[0])
    return dict(zip(keys, map(decode, values), strict=True))


def _decode_previous_hold(values: list[Any] | None) -> dict[str, Any] | None:
    if values is None:
        return None
    token, ended, *more = values
    previous = {"token": token, "ended": ended}
    if more:
        floor, resolved, *rest = more
        if floor is not None:
            previous["floor"] = floor
        if resolved:
            previous["resolved"] = True
        if rest and rest[0]:
            previous["failed"] = True
    return previous


def _decode_checkpoint(values: list[Any] | None) -> dict[str, Any] | None:
    return None if values is None else {"token": values[0], "value": values[1]}


_RESPONSE_DECODERS: Final[dict[int, Callable[[Entry, Any], Mapping[str, Any]]]] = {
    stream_wire.ACQUIRE: _decode_grant,
    stream_wire.RELEASE: lambda entry, _: {"released": True},
    stream_wire.CANCEL: lambda entry, _: {"released": entry[2]},
    stream_wire.COMPLETE: lambda entry, _: {"completed": True, "remaining_ms": entry[2]},
    stream_wire.CHECKPOINT: lambda entry, _: {"written": True},
    stream_wire.RENEW: lambda entry, _: {"remaining_ms": entry[2], "forced": entry[3]},
    stream_wire.CLOSE: lambda entry, _: {"released": entry[2]},
    stream_wire.OPEN: lambda entry, request: {
        "session": request.session,
        "ttl_ms": entry[2],
        "remaining_ms": entry[3],
    },
}
