"""The HTTP transport.

This module maps typed requests to methods and paths, and status codes to responses. Retries are in `requester.py`.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
import weakref
from enum import Enum
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote

import aiohttp
import msgpack
import msgspec

from holdfast import wire
from holdfast.errors import ClientClosed
from holdfast.protocol import bodies
from holdfast.protocol.decoding import decode_response
from holdfast.protocol.requests import (
    CloseSessionBody,
    RenewBody,
    Request,
    StatusBody,
    request_fields,
)
from holdfast.protocol.routes import PATHS
from holdfast.protocol.views import ClusterView
from holdfast.runtime.root_spans import suppress_root_spans
from holdfast.stores.connection import connect_errors
from holdfast.stores.connection.credentials import build_authorization
from holdfast.stores.connection.error_responses import error_from_response, response_from_http
from holdfast.stores.connection.leader_endpoint import LeaderTracker
from holdfast.stores.connection.rebalancing import Rebalancer
from holdfast.stores.connection.resolver import Resolver
from holdfast.stores.connection.transport import Encoding, NoResponse, NotSent, Response

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from holdfast.runtime.clock import Clock
    from holdfast.stores.connection.endpoints import Endpoints
    from holdfast.stores.connection.transport import ByteStream, EventFeed

CONNECT_SECONDS_MAX: Final = 2.0
"""The TCP connect timeout. A host that is down never responds, and another endpoint may be available."""
HANDSHAKE_SECONDS_MAX: Final = 6.0
"""The timeout for opening a stream while a whole fleet may be doing so: about what is left of the default lease at a renewal."""
RESPONSE_BYTES_MAX: Final = 16 * 1024 * 1024
"""The maximum response size, enough for a page of 1,000 locks with long keys, owners and queues."""
KEEPALIVE_SECONDS: Final = 30.0
"""How long idle connections stay open; shorter than the idle timeout of common servers and proxies."""


class PoolKind(Enum):
    """The connection pool for a kind of request. Separate pools keep waiting acquires from delaying renewals."""

    ACQUIRE = "acquire"
    CONTROL = "control"
    RENEW = "renew"
    STREAM = "stream"


CONNECTIONS_MAX: Final = {
    PoolKind.ACQUIRE: 1000,
    PoolKind.CONTROL: 64,
    PoolKind.RENEW: 32,
    PoolKind.STREAM: 64,
}
"""The size of each pool per endpoint, so that a silent node cannot exhaust the pool. A waiting acquire occupies one connection."""


_POOL_BY_REQUEST: Final[dict[type[Request], PoolKind]] = {
    bodies.AcquireBody: PoolKind.ACQUIRE,
    bodies.OpenSessionBody: PoolKind.RENEW,
    RenewBody: PoolKind.RENEW,
    CloseSessionBody: PoolKind.RENEW,
}

PROBLEM_BYTES_MAX: Final = 64 * 1024


class HttpTransport:
    """A transport that sends each request as one HTTP exchange. It belongs to one event loop."""

    def __init__(
        self,
        *,
        clock: Clock,
        encoding: Encoding = "json",
        token: str | None = None,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        self._clock = clock
        self._encoding = encoding
        self._token, self._tls = token, tls
        self._sessions: dict[PoolKind, aiohttp.ClientSession] = {}
        self._is_closed = False
        self._resolver = Resolver()
        self._probed: set[str] = set()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()
        self._leader_tracker = LeaderTracker(clock, self.confirm_leader, lambda _: None)
        self._rebalancer = Rebalancer(clock, self.confirm_member, lambda _: None)
        self.on_leader: Callable[[str], None] = self._leader_tracker.suggest_leader
        """A callback that gets the leader's URL from each response that names it."""
        self.refresh_headers()

    def refresh_headers(self) -> dict[str, str]:
        """Update and return the headers of every request, with the bearer token that its file holds now."""
        media = wire.MEDIA_JSON if self._encoding == "json" else wire.MEDIA_MSGPACK
        self._headers = {"Accept": media} | build_authorization(self._token)
        self._write_headers = self._headers | {"Content-Type": media}
        return self._headers

    async def send_once(self, endpoint: str, request: Request, *, seconds: float) -> Response:
        """Send one HTTP request and return its response, or raise `NotSent` or `NoResponse`."""
        session = self._session_for_pool(_POOL_BY_REQUEST.get(type(request), PoolKind.CONTROL))
        if endpoint not in self._probed:
            # With TLS 1.3 the client sends its request before the node checks the certificate. A rejection closes the
            # connection without a response, which would look like an unknown outcome.
            if endpoint.startswith("https:"):
                needs_room = type(request) in _POOL_BY_REQUEST
                await self._check_health(session, endpoint, seconds, needs_room=needs_room)
            self._probed.add(endpoint)
            self.refresh_headers()
        headers = common_headers = self._headers
        data: bytes | None = None
        if request.__struct_fields__:
            data = encode_body(self._encoding, request_fields(request))
            headers = self._write_headers
        sent_at = self._clock.now()
        try:
            with suppress_root_spans():
                async with (
                    self._clock.timeout(seconds),
                    session.request(
                        "GET" if data is None else "POST",
                        endpoint + PATHS[type(request)],
                        data=data,
                        headers=headers,
                        allow_redirects=False,
                    ) as response,
                ):
                    raw = await _read_body(response, RESPONSE_BYTES_MAX)
                    body = decode_body(response.content_type, raw)
                    if leader := response.headers.get(wire.HEADER_LEADER):
                        self.on_leader(leader)
                    if response.status != 401 or self.refresh_headers() == common_headers:
                        return response_from_http(response.status, body, sent_at, endpoint)
        except (aiohttp.ClientError, OSError, ValueError) as error:
            if not isinstance(error, (*connect_errors.CONNECT_ERRORS, TimeoutError)):
                self._probed.discard(endpoint)  # the node may reject the next connection too
            raise _classify_http_error(endpoint, error, seconds) from error
        return await self.send_once(endpoint, request, seconds=seconds)  # with the file's new token

    def track_leader(self, endpoints: Endpoints) -> None:
        """Start redirecting `endpoints` to the leader that the responses name while it is busy, and otherwise to its home."""
        self._leader_tracker.track_leader(endpoints)
        self._rebalancer.rebalance(endpoints)

    async def confirm_leader(self, endpoint: str) -> bool:
        """Return whether the node at `endpoint` accepts the client's credential and says that it leads. Raise like `send_once`."""
        status = await self._read_status(endpoint)
        return status is not None and status.leader == status.node

    async def confirm_member(self, endpoint: str) -> bool:
        """Return whether the node at `endpoint` accepts the client's credential and knows a leader. Raise like `send_once`."""
        status = await self._read_status(endpoint)
        return status is not None and status.leader is not None

    async def read_members(self, endpoint: str, *, seconds: float) -> list[str]:
        """Return the URLs of the members of the endpoint's cluster, or none if the request for them is refused."""
        status = await self._read_status(endpoint, seconds)
        return [] if status is None else [each.http for each in status.nodes if each.http]

    async def send_plain(self, endpoint: str, request: Request, *, seconds: float) -> Response:
        """Send one HTTP request, like `send_once`."""
        return await self.send_once(endpoint, request, seconds=seconds)

    async def _read_status(
        self, endpoint: str, seconds: float = CONNECT_SECONDS_MAX
    ) -> ClusterView | None:
        response = await self.send_once(endpoint, StatusBody(), seconds=seconds)
        return None if response.code is not None else decode_response(response.body, ClusterView)

    async def probe(self, endpoint: str, *, seconds: float) -> bool:
        """Return whether the endpoint passes a health check within `seconds`."""
        session = self._session_for_pool(PoolKind.CONTROL)
        try:
            return await self._check_health(session, endpoint, seconds) < 500
        except NotSent:
            return False

    async def require_reachable(self, endpoint: str, seconds: float) -> None:
        """Raise `NotSent` unless the endpoint responds to a health check within `seconds`."""
        await self._check_health(self._session_for_pool(PoolKind.CONTROL), endpoint, seconds)

    def distrust_connection(self, endpoint: str, since: float) -> None:
        """Do nothing: an unanswered request occupies its HTTP connection, so the next request uses another connection anyway."""

    async def _check_health(
        self,
        session: aiohttp.ClientSession,
        endpoint: str,
        seconds: float,
        *,
        needs_room: bool = True,
    ) -> int:
        """Return the HTTP status of the endpoint's health check, or raise `NotSent`. A full node still serves some reads."""
        try:
            with suppress_root_spans():
                async with (
                    self._clock.timeout(seconds),
                    session.get(endpoint + wire.HEALTH_PATH, allow_redirects=False) as response,
                ):
                    await _read_body(response, RESPONSE_BYTES_MAX)
                    if needs_room:
                        connect_errors.require_room(endpoint, response)
                    return response.status
        except connect_errors.CONNECT_ERRORS as error:
            raise connect_errors.classify_connect_error(endpoint, error) from error
        except TimeoutError as error:
            raise NotSent(f"{endpoint} did not respond within {seconds:.3g} s") from error
        except (aiohttp.ClientError, OSError, ValueError) as error:
            raise connect_errors.classify_probe_error(endpoint, error, self._tls) from error

    async def open_feed(
        self, endpoint: str, prefix: str, after: int | None, *, seconds: float
    ) -> EventFeed:
        """Open an event feed that uses server-sent events."""
        from holdfast.stores.connection.sse_feed import SseFeed

        headers = {"Accept": "text/event-stream"}
        if after is not None:
            headers["Last-Event-ID"] = str(after)
        path = f"/events?prefix={quote(prefix, safe='')}"
        feed = SseFeed(await self._open_download(endpoint, path, headers, seconds), self._clock)
        try:
            await feed.wait_until_started(seconds)
        except BaseException:
            feed.close()
            raise
        return feed

    async def open_export(self, endpoint: str, after: int, *, seconds: float) -> ByteStream:
        """Start downloading the event log after a revision."""
        path = f"/history/export?after={after}"
        headers = {"Accept": "*/*", wire.HEADER_EXPORT_FORMAT: "3"}
        return await self._open_download(endpoint, path, headers, seconds)

    async def _open_download(
        self, endpoint: str, path: str, headers: dict[str, str], seconds: float
    ) -> ByteStream:
        session, url = (self._session_for_pool(PoolKind.STREAM), endpoint + wire.API_PREFIX + path)
        try:
            async with self._clock.timeout(seconds):
                with suppress_root_spans():
                    reply = await session.get(
                        url, headers=self.refresh_headers() | headers, allow_redirects=False
                    )
                if reply.status == 200:
                    return HttpStream(reply, self._clock)
                async with reply:
                    body = decode_body(
                        reply.content_type, await _read_body(reply, PROBLEM_BYTES_MAX)
                    )
        except (aiohttp.ClientError, OSError, ValueError) as error:
            raise _classify_http_error(endpoint, error, seconds) from error
        raise error_from_response(
            response_from_http(reply.status, body, self._clock.now(), endpoint)
        )

    def long_lived_http_session(self) -> aiohttp.ClientSession:
        """Return the aiohttp session for long-lived connections."""
        return self._session_for_pool(PoolKind.STREAM)

    async def aclose(self) -> None:
        """Close all connection pools and reject further requests."""
        self._is_closed = True
        self.close_sockets_of_closed_loop()
        try:
            await self._leader_tracker.aclose()
            await self._rebalancer.aclose()
        finally:
            for session in self._sessions.values():
                await session.close()
            self._sessions.clear()

    def close_sockets_of_closed_loop(self) -> None:
        """Close all sockets if their event loop has closed, because asyncio would leave them to the garbage collector."""
        if self._loop is not None and self._loop.is_closed():
            for each in list(self._sockets):
                each.close()

    def _create_socket(self, address: aiohttp.AddrInfoType) -> socket.socket:
        family, kind, protocol, _, _ = address
        created = socket.socket(family, kind, protocol)
        self._loop = asyncio.get_running_loop()
        self._sockets.add(created)
        return created

    def _session_for_pool(self, pool: PoolKind) -> aiohttp.ClientSession:
        if self._is_closed:
            raise ClientClosed("the client was closed")
        session = self._sessions.get(pool)
        if session is None:
            connector = aiohttp.TCPConnector(
                limit=0,
                limit_per_host=CONNECTIONS_MAX[pool],
                keepalive_timeout=KEEPALIVE_SECONDS,
                ssl=self._tls if self._tls is not None else True,
                resolver=self._resolver,
                socket_factory=self._create_socket,
            )
            seconds = HANDSHAKE_SECONDS_MAX if pool is PoolKind.STREAM else CONNECT_SECONDS_MAX
            session = self._sessions[pool] = aiohttp.ClientSession(
                connector=connector,
                timeout=aiohttp.ClientTimeout(total=None, sock_connect=seconds),
                cookie_jar=aiohttp.DummyCookieJar(),
                auto_decompress=True,
            )
        return session


class HttpStream:
    """The body of an HTTP response, read in chunks."""

    def __init__(self, response: aiohttp.ClientResponse, clock: Clock) -> None:
        self._response = response
        self._clock = clock

    async def read(self, seconds: float) -> bytes:
        """Return the next chunk of the body; raise `NoResponse` on a timeout or a broken connection."""
        try:
            async with self._clock.timeout(seconds):
                return await self._response.content.readany()
        except TimeoutError as error:
            raise NoResponse(f"the node sent no data for {seconds:.3g} s") from error
        except (aiohttp.ClientError, OSError) as error:
            raise NoResponse(f"the stream broke: {type(error).__name__}: {error}") from error

    def close(self) -> None:
        """Close the connection of the HTTP response."""
        self._response.close()


def _classify_http_error(endpoint: str, error: Exception, seconds: float) -> NotSent | NoResponse:
    if isinstance(error, connect_errors.CONNECT_ERRORS):
        return connect_errors.classify_connect_error(endpoint, error)
    if isinstance(error, TimeoutError):
        return NoResponse(f"{endpoint} did not respond within {seconds:.3g} s")
    return NoResponse(f"{endpoint}: {type(error).__name__}: {error}")


def encode_body(encoding: Encoding, body: Mapping[str, Any]) -> bytes:
    """Serialize a request body as JSON or MessagePack."""
    if encoding == "msgpack":
        packed: bytes = msgpack.packb(dict(body))
        return packed
    return msgspec.json.encode(body)


def decode_body(content_type: str, raw: bytes) -> Mapping[str, Any]:
    """Parse a response body; raise `ValueError` if it cannot be from a node, such as a proxy's error page."""
    if content_type in (wire.MEDIA_JSON, wire.MEDIA_PROBLEM):
        body = msgspec.json.decode(raw)
    elif content_type == wire.MEDIA_MSGPACK or content_type.endswith("+msgpack"):
        body = msgpack.unpackb(raw)
    else:
        raise ValueError(
            f"unexpected content type {content_type!r}; check that the endpoint is a Holdfast node"
        )
    if not isinstance(body, dict):
        raise ValueError("the response body is not an object")  # noqa: TRY004 - one error for one meaning
    return body


async def _read_body(response: aiohttp.ClientResponse, bytes_max: int) -> bytes:
    content = response.content
    raw = bytearray(content.read_nowait())
    while len(raw) <= bytes_max and not content.at_eof():
        raw += await content.readany()
    if len(raw) > bytes_max:
        raise ValueError(f"the response exceeds the limit of {bytes_max} bytes")
    return bytes(raw)
