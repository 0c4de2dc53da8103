"""The typed interface through which the client reaches a cluster, a store or the test cluster.

A transport never retries. One try returns a `Response`, or raises `NotSent` or `NoResponse`; `requester.py` decides
what happens next. HTTP methods, paths and status codes are not part of this interface.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal, Protocol, cast, runtime_checkable

from msgspec import Struct

from holdfast.runtime.values import hashable_dataclass

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from holdfast.protocol.requests import Request
    from holdfast.results.records import Record
    from holdfast.stores.connection.endpoints import Endpoints

Encoding = Literal["json", "msgpack"]


@hashable_dataclass
class Response:
    """The response of a node or store to one request.

    Attributes:
        body: The fields of the result, or of the error.
        sent_at: The time on the client's clock just before the request was sent.
        endpoint: The address that responded.
        code: The error code (`wire.Code`), or None on success.
    """

    body: Mapping[str, Any]
    sent_at: float
    endpoint: str
    code: str | None = None


class NotSent(Exception):
    """The request never reached a node, so it had no effect.

    Attributes:
        is_lasting: Whether an immediate retry would fail in the same way.
        may_be_starting: Whether the cause could be a cluster that is still starting.
        is_tls_failure: Whether a server answered, but TLS failed.
        remedy: Advice for the user, or an empty string.
    """

    def __init__(
        self,
        message: str,
        *,
        is_lasting: bool = False,
        may_be_starting: bool = False,
        is_tls_failure: bool = False,
        remedy: str = "",
    ) -> None:
        super().__init__(message)
        self.is_lasting: bool = is_lasting
        self.may_be_starting: bool = may_be_starting
        self.is_tls_failure: bool = is_tls_failure
        self.remedy: str = remedy


class NoResponse(Exception):
    """No usable response arrived, so the request may or may not have taken effect."""


class FailedTry(Struct, frozen=True):
    """The endpoint and the error of a request that could not be sent, or got no response."""

    endpoint: str
    error: NotSent | NoResponse
    sent_at: float | None = None
    """The send time of a first try that may have taken long to fail."""


class UnansweredTry(Struct, frozen=True):
    """The endpoint and send time of a request whose connection has since closed, so that its response will never arrive."""

    endpoint: str
    sent_at: float


class Transport(Protocol):
    """The interface for sending one typed request to one endpoint."""

    async def send_once(self, endpoint: str, request: Request, *, seconds: float) -> Response:
        """Send a request once and return its response within `seconds`, or raise `NotSent` or `NoResponse`."""

    async def aclose(self) -> None:
        """Close all connections of the transport."""


@runtime_checkable
class PushTransport(Protocol):
    """A transport on which the cluster pushes session expiries and forced releases.

    Without pushes, a client learns of a lost lock at its next renewal.
    """

    def subscribe_session(
        self, session: str, callback: Callable[[tuple[int, ...] | None], None]
    ) -> None:
        """Register a callback for pushed notifications about a session.

        The callback gets None when the session ends, and tokens when an operator force-releases holds. An empty tuple means
        that the client has switched to a node that pushes nothing until it sees a request of the session. Notifications may
        be duplicated or lost.
        """

    def unsubscribe_session(self, session: str) -> None:
        """Remove the push callback of a session."""


@runtime_checkable
class LeaderAwareTransport(Protocol):
    """A transport that learns the leader's address and can redirect the client there."""

    def track_leader(self, endpoints: Endpoints) -> None:
        """Let the transport switch the current endpoint of `endpoints` to the leader while it is busy, and otherwise back home."""


@runtime_checkable
class HedgingTransport(Protocol):
    """A transport to a cluster that supports hedging: several tries of one request may be in flight at once."""

    async def probe(self, endpoint: str, *, seconds: float) -> bool:
        """Return whether the endpoint responds within `seconds` to a request that costs the node no log entry."""

    def distrust_connection(self, endpoint: str, since: float) -> None:
        """Use a new connection for further requests to the endpoint, unless a request has succeeded there after `since`."""


@runtime_checkable
class ClusterTransport(Protocol):
    """A transport over the network, whose endpoints may lead to different clusters. Its methods raise like `send_once`."""

    async def read_members(self, endpoint: str, *, seconds: float) -> list[str]:
        """Return the URLs of the members of the endpoint's cluster, or none if the request for them is refused."""

    async def send_plain(self, endpoint: str, request: Request, *, seconds: float) -> Response:
        """Send a request once, without opening a stream to an endpoint that the client may not use again."""


class ByteStream(Protocol):
    """A response of unknown length that is read in chunks."""

    async def read(self, seconds: float) -> bytes:
        """Return the next chunk, or empty bytes at the end of the response.

        Raises `NoResponse` if the connection breaks or stays idle for `seconds`. A cancelled read loses no data.
        """

    def close(self) -> None:
        """Stop reading the response and free its connection."""


class EventFeed(Protocol):
    """The events that one node delivers to one watch. Only one task may read at a time."""

    revision: int
    """The revision up to which all matching events have been read."""

    async def read(self, seconds: float) -> list[Record]:
        """Return the next batch of events, which is empty if only `revision` advanced.

        Raises `NoResponse` if the feed breaks, misses a heartbeat or stays idle for `seconds`, and `Refused` if the node
        ends it with an error. A cancelled read loses no events.
        """

    def close(self) -> None:
        """Stop the event feed, locally and on the node."""


@runtime_checkable
class EventTransport(Transport, Protocol):
    """A transport with access to an event log: a cluster or the memory store.

    Its methods raise `NotSent` or `NoResponse` if they do not succeed within `seconds`, and `Refused` for an error
    response.
    """

    async def open_feed(
        self, endpoint: str, prefix: str, after: int | None, *, seconds: float
    ) -> EventFeed:
        """Open a feed of the events under `prefix` after a revision, or from now on if `after` is None."""

    async def open_export(self, endpoint: str, after: int, *, seconds: float) -> ByteStream:
        """Start downloading the event log after a revision, as JSON Lines."""


class LazyTransport:
    """A wrapper that creates the real transport on first use."""

    def __init__(self, factory: Callable[[], Transport]) -> None:
        self._factory = factory
        self._inner: Transport | None = None
        self._endpoints: Endpoints | None = None

    async def send_once(self, endpoint: str, request: Request, *, seconds: float) -> Response:
        """Send one request through the real transport, creating it if necessary."""
        return await self._transport().send_once(endpoint, request, seconds=seconds)

    async def open_feed(
        self, endpoint: str, prefix: str, after: int | None, *, seconds: float
    ) -> EventFeed:
        """Open an event feed on the real transport."""
        return await self._require_event_transport().open_feed(
            endpoint, prefix, after, seconds=seconds
        )

    async def open_export(self, endpoint: str, after: int, *, seconds: float) -> ByteStream:
        """Start an event log export on the real transport."""
        return await self._require_event_transport().open_export(endpoint, after, seconds=seconds)

    @property
    def connections(self) -> object:
        """The open streams of the real transport, for the fast path, or None."""
        return getattr(self._inner, "connections", None)

    async def probe(self, endpoint: str, *, seconds: float) -> bool:
        """Probe an endpoint through the real transport, which must be a `HedgingTransport`."""
        return await cast("HedgingTransport", self._transport()).probe(endpoint, seconds=seconds)

    def distrust_connection(self, endpoint: str, since: float) -> None:
        """Forward `distrust_connection` to the real transport, which must be a `HedgingTransport`."""
        cast("HedgingTransport", self._transport()).distrust_connection(endpoint, since)

    async def read_members(self, endpoint: str, *, seconds: float) -> list[str]:
        """Read the members through the real transport, which must be a `ClusterTransport`."""
        inner = cast("ClusterTransport", self._transport())
        return await inner.read_members(endpoint, seconds=seconds)

    async def send_plain(self, endpoint: str, request: Request, *, seconds: float) -> Response:
        """Send a request without a stream through the real transport, which must be a `ClusterTransport`."""
        inner = cast("ClusterTransport", self._transport())
        return await inner.send_plain(endpoint, request, seconds=seconds)

    def _require_event_transport(self) -> EventTransport:
        inner = self._transport()
        if not isinstance(inner, EventTransport):
            raise NotSent("this store keeps no events; use a cluster or memory://")
        return inner

    def track_leader(self, endpoints: Endpoints) -> None:
        """Store the endpoint list to pass to the real transport when it is created."""
        self._endpoints = endpoints

    def _transport(self) -> Transport:
        if self._inner is None:
            self._inner = self._factory()
            inner: object = self._inner
            if self._endpoints is not None and isinstance(inner, LeaderAwareTransport):
                inner.track_leader(self._endpoints)
        return self._inner

    def subscribe_session(
        self, session: str, callback: Callable[[tuple[int, ...] | None], None]
    ) -> None:
        """Register a session's push callback, if the real transport supports pushes."""
        inner: object = self._inner
        if isinstance(inner, PushTransport):
            inner.subscribe_session(session, callback)

    def unsubscribe_session(self, session: str) -> None:
        """Remove a session's push callback from the real transport."""
        inner: object = self._inner
        if isinstance(inner, PushTransport):
            inner.unsubscribe_session(session)

    async def aclose(self) -> None:
        """Close the real transport if it was created."""
        if self._inner is not None:
            await self._inner.aclose()
