"""Converts typed requests to WebSocket messages (entries), and received frames to responses.

Request values are not validated here. A request that no entry can represent exactly is sent over plain HTTP, so a field added
to a request type is never dropped.
"""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Any, Final, get_args

import msgspec

from holdfast.protocol import stream_entries as entries
from holdfast.protocol.bodies import AcquireBody
from holdfast.protocol.requests import Request, request_fields
from holdfast.protocol.stream_entries import Entry as Entry
from holdfast.protocol.stream_entries import (
    GrantEntry,
    ShortAcquireEntry,
    ShortCompleteEntry,
    ShortReleaseEntry,
)
from holdfast.results.granted import GrantBody, GrantResponse, build_grant_response
from holdfast.stores.connection.error_responses import response_from_http
from holdfast.stores.connection.transport import FailedTry, NoResponse, Response
from holdfast.wire import UNSTATED_FORMAT_LEVEL

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.wire import AttemptMark

# Requests. Entries are built with the call number 0, which the connection replaces.


def is_session_request(request: Request) -> bool:
    """Return whether a request concerns a session or its holds, unlike a read or an operator's command."""
    return type(request) in entries.ENTRY_TYPES


def encode_request(request: Request) -> Entry | None:
    """Convert `request` to the most compact WebSocket message that can represent it, or return None if it needs plain HTTP."""
    if (layouts := _entry_layouts(request.__class__)) is None:
        return None
    given = request_fields(request)
    if isinstance(request, AcquireBody):
        if request.request_id is None or (request.key is None) == (request.keys is None):
            return None
        given["names"] = given.pop("keys" if request.key is None else "key")
    if given.get("session") is not None:
        for entry_type, names in layouts:
            if names.issuperset(given):
                return entry_type(0, **given)
    return None


@functools.cache
def _entry_layouts(request_type: type[Request]) -> list[tuple[type[Entry], frozenset[str]]] | None:
    """Return the WebSocket message types for `request_type` with their field names, shortest first, or None if there are none."""
    if request_type not in entries.ENTRY_TYPES:
        return None
    bases = entries.ENTRY_TYPES[request_type].__mro__
    types = bases[: bases.index(entries.RequestEntry)]
    return [
        (each, frozenset(each.__struct_fields__))
        for each in reversed(types)
        if issubclass(each, Entry)
    ]


def acquire_entry(
    session: str,
    request_id: int,
    keys: tuple[str, ...],
    wait_ms: int,
    settled: int,
    context: str | None,
    terms: dict[str, Any] | None,
    format_level: int,
) -> Entry | None:
    """Build the first try of a simple acquire. Return None if `terms` has options that this fast path does not support."""
    names = keys[0] if len(keys) == 1 else list(keys)
    if not terms:
        return ShortAcquireEntry(
            0, session, request_id, names, wait_ms, settled or None, None, context
        )
    if len(terms) > 1 or (attempt := terms.get("attempt")) is None:
        return None
    fields = (0, session, request_id, names, wait_ms, settled or None, None, context)
    if format_level > UNSTATED_FORMAT_LEVEL:
        return entries.AcquireEntry(*fields, attempt=attempt, first_try=True)
    return entries.AcquireWithAttemptEntry(*fields, attempt=attempt)


def release_entry(session: str, token: int) -> Entry:
    """Build the WebSocket message that releases a lock normally, without reporting a failure."""
    return ShortReleaseEntry(0, session, token)


def complete_entry(session: str, token: int, result: str, retain_ms: int) -> Entry:
    """Build the WebSocket message that stores `result` for all keys locked under `token`, and releases them."""
    return ShortCompleteEntry(0, session, token, result, retain_ms)


def mark_entry(
    session: str, token: int, mark: AttemptMark, check_after_ms: int | None, note: str
) -> Entry:
    """Build the WebSocket message that records the progress of a `once` attempt, together with `note`."""
    return entries.MarkEntry(0, session, token, mark, check_after_ms, note)


# Responses


class UnreadableEntry(Entry):
    """A placeholder for a received WebSocket message that is malformed, or of a kind that only newer clients know."""

    reason: str
    is_known_kind: bool


class _EntryHead(msgspec.Struct, array_like=True):
    kind: Any
    call: int


_decode_head: Final = msgspec.msgpack.Decoder(_EntryHead).decode
_decode_one_entry: Final = msgspec.msgpack.Decoder(entries.AnyNodeEntry).decode
_decode_entries: Final = msgspec.msgpack.Decoder(list[entries.AnyNodeEntry]).decode
_KNOWN_KINDS: Final = [each.__struct_config__.tag for each in get_args(entries.AnyNodeEntry)]


def decode_frame(data: bytes | bytearray | memoryview) -> list[Entry]:
    """Decode a WebSocket frame into its messages. Raise `ValueError` if `data` is not a MessagePack array of messages."""
    try:
        try:
            return _decode_entries(data)  # type: ignore[return-value]  # lists are invariant
        except msgspec.ValidationError:
            return list(map(_decode_entry, msgspec.msgpack.decode(data, type=list[msgspec.Raw])))
    except RecursionError as error:
        raise ValueError("the frame is nested too deeply") from error


def _decode_entry(raw: msgspec.Raw) -> Entry:
    try:
        entry: Entry = _decode_one_entry(raw)
    except msgspec.ValidationError as error:
        head = _decode_head(raw)
        return UnreadableEntry(head.call, str(error), head.kind in _KNOWN_KINDS)
    return entry


_ACKNOWLEDGEMENTS: Final[dict[type[Entry], type[Entry]]] = {
    ShortReleaseEntry: entries.ReleasedEntry,
    ShortCompleteEntry: entries.CompletedEntry,
    entries.MarkEntry: entries.MarkedEntry,
}


def is_acknowledgement(response: object, request: Entry) -> bool:
    """Return whether `response` is the success message for `request`, which is a release, a completion or a progress update."""
    return type(response) is _ACKNOWLEDGEMENTS[type(request)]


def _cluster_field(entry: entries.SessionOpenedEntry | entries.RenewedEntry) -> dict[str, str]:
    return {} if entry.cluster_id is None else {"cluster_id": entry.cluster_id}


_BODY_BUILDERS: Final[dict[type[Entry], Callable[[Any, Any], Any]]] = {
    GrantEntry: lambda entry, request: GrantBody(
        entry,
        tuple(request.keys or (request.key,)),
        request.mode,
        request.limit,
        request.session,
        request.attempt is not None,
    ),
    entries.ReleasedEntry: lambda entry, _: {"released": True},
    entries.CancelledEntry: lambda entry, _: {"released": entry.released},
    entries.CompletedEntry: lambda entry, _: {
        "completed": True,
        "remaining_ms": entry.remaining_ms,
    },
    entries.CheckpointedEntry: lambda entry, _: {"written": True},
    entries.MarkedEntry: lambda entry, _: {"marked": True},
    entries.RenewedEntry: lambda entry, _: {
        "remaining_ms": entry.remaining_ms,
        "forced": list(entry.forced),
        "format_level": entry.format_level,
        **_cluster_field(entry),
    },
    entries.SessionClosedEntry: lambda entry, _: {"released": list(entry.released)},
    entries.SessionOpenedEntry: lambda entry, request: {
        "session": request.session,
        "ttl_ms": entry.ttl_ms,
        "remaining_ms": entry.remaining_ms,
        "format_level": entry.format_level,
        **_cluster_field(entry),
    },
}


def decode_outcome(
    entry: Entry, request: Request | None, sent_at: float, endpoint: str
) -> Response | FailedTry:
    """Convert a received WebSocket message to the equivalent HTTP response, or to a `FailedTry` if the message is malformed."""
    if type(entry) is entries.ProblemEntry:
        return response_from_http(entry.status, entry.problem, sent_at, endpoint)
    if type(entry) is UnreadableEntry:
        return _unreadable_response_failure(endpoint, ValueError(entry.reason))
    try:
        return Response(_BODY_BUILDERS[type(entry)](entry, request), sent_at, endpoint)
    except (KeyError, AttributeError) as error:  # the response to another kind of request
        return _unreadable_response_failure(endpoint, error)


def decode_acquire_outcome(
    entry: Entry, keys: tuple[str, ...], sent_at: float, endpoint: str
) -> GrantResponse | Response | FailedTry:
    """Decode the WebSocket response to an exclusive acquire into a grant, another response, or a `FailedTry` if it is malformed."""
    if type(entry) is not GrantEntry:
        return decode_outcome(entry, None, sent_at, endpoint)
    try:
        return build_grant_response(sent_at, entry, keys, "exclusive", None)
    except ValueError as error:
        return _unreadable_response_failure(endpoint, error)


def _unreadable_response_failure(endpoint: str, error: Exception) -> FailedTry:
    unreadable = NoResponse(f"{endpoint} sent a response that cannot be read")
    unreadable.__cause__ = error
    return FailedTry(endpoint, unreadable)
