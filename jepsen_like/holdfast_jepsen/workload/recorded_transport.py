"""A transport wrapper that records a client's requests, including those that the library queues directly on a WebSocket."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import asdict

from holdfast.protocol.stream_entries import ENTRY_TYPES, Entry
from holdfast.stores.connection.transport import FailedTry, NotSent

if TYPE_CHECKING:
    import asyncio

    from holdfast.protocol.requests import Request
    from holdfast.stores.connection.stream.pending_call import PendingCall
    from holdfast.stores.connection.stream.stream_connection import StreamConnection
    from holdfast.stores.connection.transport import Response, Transport
    from holdfast_jepsen.workload.recorder import Recorder

OPTIONAL_METHODS: Final = (
    "subscribe_session",
    "unsubscribe_session",
    "track_leader",
    "probe",
    "distrust_connection",
)
"""The methods for pushes, leader tracking and hedging. The library uses those that a transport has. They are not recorded."""


class RecordedTransport:
    """A transport that records each request that it sends, retries included, and otherwise behaves as the one that it wraps."""

    def __init__(self, inner: Transport, recorder: Recorder, *, is_shared: bool) -> None:
        self._inner = inner
        self._recorder = recorder
        self._is_shared = is_shared
        self.can_go_back: bool = getattr(inner, "can_go_back", False)
        """Whether the library searches the store for holds that a failover has revived."""
        for name in OPTIONAL_METHODS:  # since Python 3.12, protocol checks ignore `__getattr__`
            if hasattr(inner, name):
                setattr(self, name, getattr(inner, name))

    @property
    def connections(self) -> dict[str, _RecordedStream]:
        """Return the open WebSocket connections by endpoint, wrapped so that requests queued directly on them are recorded too."""
        streams = getattr(self._inner, "connections", {})
        return {name: _RecordedStream(each, self._recorder) for name, each in streams.items()}

    async def send_once(self, endpoint: str, request: Request, *, seconds: float) -> Response:
        """Send a request to `endpoint` without retrying, and record it and its outcome in the history."""
        if self._recorder.is_dead:
            raise NotSent("the process is gone")
        finish = self._recorder.begin_try(endpoint, request)
        try:
            answer = await self._inner.send_once(endpoint, request, seconds=seconds)
        except BaseException as error:
            finish(error)
            raise
        finish(answer)
        return answer

    async def aclose(self) -> None:
        """Close the transport's connections, unless other clients share them."""
        if not self._is_shared:
            await self._inner.aclose()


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
    fields.pop("first_try", None)
    if (names := fields.pop("names", None)) is not None:
        fields["key" if isinstance(names, str) else "keys"] = names
    (request_type,) = (body for body, each in ENTRY_TYPES.items() if issubclass(each, type(entry)))
    return request_type(**fields)
