"""A transport wrapper that records a client's requests, including those that the library queues directly on a WebSocket."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

from msgspec.structs import asdict

from holdfast.connection.transport import (
    FailedTry,
    HedgingTransport,
    LeaderAwareTransport,
    PushTransport,
)
from holdfast.protocol.stream_entries import ENTRY_TYPES, Entry

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable

    from holdfast.connection.endpoints import Endpoints
    from holdfast.connection.stream.pending_call import PendingCall
    from holdfast.connection.stream.stream_connection import StreamConnection
    from holdfast.connection.transport import Response, Transport
    from holdfast.protocol.requests import Request
    from holdfast_jepsen.workload.recorder import Recorder


class RecordedTransport:
    """A transport that records each request that it sends, retries included, and otherwise behaves as the one that it wraps."""

    def __init__(self, inner: Transport, recorder: Recorder, *, is_shared: bool) -> None:
        self._inner = inner
        self._recorder = recorder
        self._is_shared = is_shared

    @property
    def connections(self) -> dict[str, _RecordedStream]:
        """Return the open WebSocket connections by endpoint, wrapped so that requests queued directly on them are recorded too."""
        streams = getattr(self._inner, "connections", {})
        return {name: _RecordedStream(each, self._recorder) for name, each in streams.items()}

    async def send_once(self, endpoint: str, request: Request, *, seconds: float) -> Response:
        """Send a request to `endpoint` without retrying, and record it and its outcome in the history."""
        return await self._recorder.send_through(self._inner, endpoint, request, seconds)

    def subscribe_session(
        self, session: str, callback: Callable[[tuple[int, ...] | None], None]
    ) -> None:
        """Register a callback for the server's notifications about a session, if the wrapped transport supports them."""
        if isinstance(self._inner, PushTransport):
            self._inner.subscribe_session(session, callback)

    def unsubscribe_session(self, session: str) -> None:
        """Remove the callback for the server's notifications about a session."""
        if isinstance(self._inner, PushTransport):
            self._inner.unsubscribe_session(session)

    def track_leader(self, endpoints: Endpoints) -> None:
        """Let the wrapped transport point `endpoints` at the Raft leader, if it supports leader tracking."""
        if isinstance(self._inner, LeaderAwareTransport):
            self._inner.track_leader(endpoints)

    async def aclose(self) -> None:
        """Close the transport's connections, unless other clients share them."""
        if not self._is_shared:
            await self._inner.aclose()


class _RecordedHedgingTransport(RecordedTransport):
    """A `RecordedTransport` for a transport that supports hedged requests. Its endpoint health checks are not recorded."""

    async def probe(self, endpoint: str, *, seconds: float) -> bool:
        return await cast("HedgingTransport", self._inner).probe(endpoint, seconds=seconds)

    def distrust_connection(self, endpoint: str, since: float) -> None:
        cast("HedgingTransport", self._inner).distrust_connection(endpoint, since)


def record_transport(inner: Transport, recorder: Recorder, *, is_shared: bool) -> RecordedTransport:
    """Return a wrapper of `inner` that records its requests, and that supports hedged requests only if `inner` does."""
    hedges = isinstance(inner, HedgingTransport)
    return (_RecordedHedgingTransport if hedges else RecordedTransport)(
        inner, recorder, is_shared=is_shared
    )


class _RecordedStream:
    """A wrapper of a WebSocket connection that records the requests which the client library queues directly on it."""

    def __init__(self, inner: StreamConnection, recorder: Recorder) -> None:
        self._inner = inner
        self._recorder = recorder

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    def try_queue_request(self, entry: Entry, seconds: float) -> PendingCall | None:
        """Queue a request on the connection and record it. Return the pending call, or None if the request was not queued."""
        call = None if self._recorder.is_dead else self._inner.try_queue_request(entry, seconds)
        if call is None:
            return None
        request = _decode_request(entry)
        finish = self._recorder.begin_try(call.endpoint, request)

        def record(future: asyncio.Future[Any]) -> None:
            result: Any = None if future.cancelled() else future.result()
            if future is not call.future:  # the call is slow, and stays open under a new future
                call.future.add_done_callback(record)
                return
            if isinstance(result, Entry):
                result = call.decode_outcome(result, request)
            finish(result.error if isinstance(result, FailedTry) else result)

        call.future.add_done_callback(record)
        return call


def _decode_request(entry: Entry) -> Request:
    """Convert a request from the form in which it is queued on a WebSocket back into an ordinary request object."""
    fields = asdict(entry)
    del fields["call"]
    if (names := fields.pop("names", None)) is not None:
        fields["key" if isinstance(names, str) else "keys"] = names
    (request_type,) = (body for body, each in ENTRY_TYPES.items() if issubclass(each, type(entry)))
    return request_type(**fields)
