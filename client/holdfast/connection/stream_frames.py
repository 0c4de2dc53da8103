"""Conversion of typed requests to stream entries, and of stream entries to responses.

Values are not validated here. A request that its entry cannot represent exactly is sent over plain HTTP, so a field added
to a request type is never dropped.
"""

from __future__ import annotations

from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final

from holdfast.connection.attempts import Answer
from holdfast.connection.http import response_from_http
from holdfast.protocol import bodies, stream_wire
from holdfast.protocol.requests import CloseBody, RenewBody, Request, request_fields

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

Entry = list[Any]

_LOCK_OPTION_FIELDS: Final = ("mode", "limit", "on_unclean", "delay_ms", "require_clean")
LOCK_OPTION_DEFAULTS: Final = attrgetter(*_LOCK_OPTION_FIELDS)(bodies.AcquireBody())

_ACQUIRE_FIELDS: Final = ("session", "request_id", "key", "wait_ms", "settled", "owner", "context")

_LAYOUTS: Final[dict[type[Request], tuple[int, tuple[str, ...], str | None]]] = {
    bodies.OpenBody: (stream_wire.OPEN, ("session", "ttl_ms"), "owner"),
    RenewBody: (stream_wire.RENEW, ("session",), None),
    CloseBody: (stream_wire.CLOSE, ("session",), None),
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


def entry_of(request: Request) -> Entry | None:
    """Return the stream entry `[kind, 0, ...]` for a request, or None if the request needs plain HTTP.

    The connection replaces the 0 with the call number.
    """
    layout = _LAYOUTS.get(type(request))
    unsent = request_fields(request)
    if layout is None or "session" not in unsent:
        return None
    kind, positional, optional = layout
    if kind == stream_wire.ACQUIRE:
        if "request_id" not in unsent or ("key" in unsent) == ("keys" in unsent):
            return None
        if "keys" in unsent:
            unsent["key"] = unsent.pop("keys")
    entry = [kind, 0, *[unsent.pop(name, None) for name in positional]]
    if kind == stream_wire.ACQUIRE and unsent:
        entry += map(unsent.pop, _LOCK_OPTION_FIELDS, LOCK_OPTION_DEFAULTS)
    if optional in unsent:
        entry.append(unsent.pop(optional))
    return None if unsent else entry


def answer_of(entry: Entry, request: Request | None, sent_at: float, endpoint: str) -> Answer:
    """Convert a stream entry to the response that the same request would get over HTTP.

    A malformed entry raises `ValueError`, `LookupError`, `TypeError` or `AttributeError`.
    """
    if entry[0] == stream_wire.REFUSED:
        return response_from_http(int(entry[2]), dict(entry[3]), sent_at, endpoint)
    return Answer(_RESPONSE_DECODERS[entry[0]](entry, request), sent_at, endpoint)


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
        "previous": _by_key(keys, [_decode_previous_hold(each) for each in previous]),
        "previous_horizon": horizon,
        "checkpoint": _by_key(keys, [_decode_checkpoint(each) for each in checkpoints]),
    }
    if request.limit is not None:
        response["limit"] = request.limit
    if len(rest) > 1:
        response["recovering"] = rest[1]
    return response


def _by_key(keys: list[str], values: list[Any]) -> Any:
    return values[0] if len(keys) == 1 else dict(zip(keys, values, strict=True))


def _decode_previous_hold(fields: list[Any] | None) -> dict[str, Any] | None:
    if fields is None:
        return None
    token, ended, *more = fields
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


def _decode_checkpoint(fields: list[Any] | None) -> dict[str, Any] | None:
    return None if fields is None else {"token": fields[0], "value": fields[1]}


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
