"""The default cluster transport: one WebSocket stream for each endpoint in use, with plain HTTP as the fallback.

When a stream breaks, its requests raise `NoResponse`. The client retries them elsewhere under the same request ids, and
watches resume after their last revision. If a node or a proxy refuses the stream, HTTP is used and the stream is
retried later. A stream that has fallen silent keeps its open requests, but gets no new ones.

A TLS handshake costs a node as much as dozens of renewals, and the clients of a failed node all need one within seconds. If they
answered a slow handshake with further ones, the remaining nodes would never catch up. So a client opens no needless connection:

* All requests and probes for an endpoint wait for one handshake. It is abandoned once nobody needs it.
* An overdue handshake may be slow, or lost in an outage, and nothing tells which. While several are pending, the client keeps
  one to its end, and starts any other anew when a request returns to it.
* A stream to a node's own address is replaced only if it is silent, because the next one would reach the same node.

Behind a proxy, a new connection is the only way past a frozen node, so there a hedge still opens one.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import TYPE_CHECKING, Any, Final

import aiohttp

from holdfast.errors import ClientClosed, Refused
from holdfast.protocol import stream_wire
from holdfast.runtime.background import start_task, stop_tasks
from holdfast.runtime.logs import log
from holdfast.runtime.root_spans import suppress_root_spans
from holdfast.stores.connection.connect_errors import CONNECT_ERRORS, classify_connect_error
from holdfast.stores.connection.hedging import HEDGE_DELAY_SECONDS
from holdfast.stores.connection.http import (
    CONNECT_SECONDS_MAX,
    HANDSHAKE_SECONDS_MAX,
    RESPONSE_BYTES_MAX,
)
from holdfast.stores.connection.leader_endpoint import LeaderTracker
from holdfast.stores.connection.rebalancing import Rebalancer
from holdfast.stores.connection.stream.stream_connection import StreamConnection
from holdfast.stores.connection.stream.stream_frames import encode_request
from holdfast.stores.connection.transport import EventFeed, NoResponse, NotSent
from holdfast.wire import Code

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from holdfast.protocol.requests import Request
    from holdfast.runtime.clock import Clock
    from holdfast.stores.connection.endpoints import Endpoints
    from holdfast.stores.connection.http import HttpTransport
    from holdfast.stores.connection.stream.stream_frames import Entry
    from holdfast.stores.connection.transport import ByteStream, Response


CLOSE_SECONDS: Final = 1.0
"""The timeout of the WebSocket close handshake, which a frozen node never completes."""

RETRY_AFTER_REFUSAL_SECONDS: Final = 60.0
"""How long to use plain HTTP after a node or proxy refused the WebSocket upgrade."""
RETRY_AFTER_FAILURE_SECONDS: Final = 5.0
"""How long to use plain HTTP after a transient failure to open a stream."""

type _Opening = asyncio.Task[StreamConnection | float]


class StreamTransport:
    """A transport that multiplexes requests over WebSocket streams. It belongs to one event loop."""

    def __init__(self, plain: HttpTransport, clock: Clock) -> None:
        self._plain = plain
        self._clock = clock
        self.connections: dict[str, StreamConnection] = {}
        """The open stream connections by endpoint. The fast path (`Requester.send_on_fast_path`) uses them directly."""
        self._retired: set[StreamConnection] = set()
        """The connections that take no new requests and close after their last response."""
        self._closing: set[asyncio.Task[None]] = set()
        self._abandoned: set[_Opening] = set()
        """The handshakes that were cancelled, until they have closed their sockets."""
        self._opening: dict[str, _Opening] = {}
        self._opening_since: dict[str, float] = {}
        self._opening_waiters: Counter[_Opening] = Counter()
        self._kept_opening: _Opening | None = None
        """The handshake that is not started anew, in case all are merely slow."""
        self._refused_until: dict[str, float] = {}
        self._has_streamed = False
        self._endpoints: Endpoints | None = None
        self._push_callbacks: dict[str, Callable[[tuple[int, ...] | None], None]] = {}
        self._is_closed = False
        self._leader_tracker = LeaderTracker(clock, self._try_leader, self._retire_if_no_watches)
        self._rebalancer = Rebalancer(clock, self._try_home, self._retire_if_no_watches)
        plain.on_leader = self._set_leader_unless_streaming

    def send_once(
        self, endpoint: str, request: Request, *, seconds: float
    ) -> Coroutine[Any, Any, Response]:
        """Send one request over the stream if possible, and otherwise over HTTP.

        Returning the connection's own coroutine saves a stack frame for each request.
        """
        entry = encode_request(request)
        if entry is None:
            return self._plain.send_once(endpoint, request, seconds=seconds)
        connection = self.connections.get(endpoint)
        if connection is None:
            return self._connect_and_send(endpoint, request, entry, seconds)
        return connection.request(entry, request, seconds)

    async def _connect_and_send(
        self, endpoint: str, request: Request, entry: Entry, seconds: float
    ) -> Response:
        """Open a stream to the endpoint and send one request, falling back to HTTP."""
        give_up_at = self._clock.now() + seconds
        try:
            connection = await self._open_connection(endpoint, seconds)
        except asyncio.CancelledError:  # usually because another node has answered the request
            self._abandon_handshake_if_needless(endpoint)
            raise
        seconds = max(0.0, give_up_at - self._clock.now())
        if connection is None:
            return await self._plain.send_once(endpoint, request, seconds=seconds)
        return await connection.request(entry, request, seconds)

    async def read_members(self, endpoint: str, *, seconds: float) -> list[str]:
        """Return the URLs of the members of the endpoint's cluster. The greeting of an open stream saves a further connection."""
        connection = self.connections.get(endpoint)
        if connection is not None and connection.members:
            return connection.members
        return await self._plain.read_members(endpoint, seconds=seconds)

    async def send_plain(self, endpoint: str, request: Request, *, seconds: float) -> Response:
        """Send one request over HTTP."""
        return await self._plain.send_once(endpoint, request, seconds=seconds)

    async def probe(self, endpoint: str, *, seconds: float) -> bool:
        """Return whether the endpoint responds within `seconds`, on its stream if it has one."""
        connection = self.connections.get(endpoint)
        if connection is not None:
            return await connection.probe(seconds)
        if not self._may_bypass_handshake(endpoint):
            try:
                if await self._open_connection(endpoint, seconds) is not None:
                    return True
            except NotSent:
                return False
        return await self._plain.probe(endpoint, seconds=seconds)

    def distrust_connection(self, endpoint: str, since: float) -> None:
        """Suspend the endpoint's stream if no request has succeeded on it after `since`. A later success reinstates the stream.

        At a node's own address, anything that the node sends counts as a success.
        """
        connection = self.connections.get(endpoint)
        if connection is None or connection.has_succeeded_since(since):
            return
        is_direct = self._has_node_addresses()
        if is_direct and connection.has_received_since(since):
            return
        del self.connections[endpoint]
        self._retired.add(connection)
        connection.retire_unless_it_recovers(
            lambda: self._reinstate(endpoint, connection), by_any_frame=is_direct
        )

    def _has_node_addresses(self) -> bool:
        """Return whether each endpoint is known to lead to one node only."""
        endpoints = self._endpoints
        return (
            endpoints is not None and endpoints.has_node_addresses and not endpoints.may_hide_nodes
        )

    def _reinstate(self, endpoint: str, connection: StreamConnection) -> bool:
        """Put a suspended stream back into use and return True, unless a newer stream to the endpoint is open or opening."""
        if endpoint in self.connections or endpoint in self._opening:
            return False
        self._retired.discard(connection)
        self.connections[endpoint] = connection
        return True

    async def open_export(self, endpoint: str, after: int, *, seconds: float) -> ByteStream:
        """Start downloading the event log over HTTP."""
        return await self._plain.open_export(endpoint, after, seconds=seconds)

    async def open_feed(
        self, endpoint: str, prefix: str, after: int | None, *, seconds: float
    ) -> EventFeed:
        """Open an event feed on the stream, falling back to server-sent events."""
        from holdfast.stores.connection.stream.stream_feed import StreamFeed

        give_up_at = self._clock.now() + seconds
        connection = self.connections.get(endpoint) or await self._open_connection(
            endpoint, seconds
        )
        if connection is None or not connection.can_watch:
            # A frozen node has already used up part of the try, by ignoring the handshake.
            left = max(give_up_at - self._clock.now(), HEDGE_DELAY_SECONDS)
            return await self._plain.open_feed(endpoint, prefix, after, seconds=left)
        feed = StreamFeed(connection, self._clock, endpoint)
        try:
            await feed.start_watch(prefix, after, seconds)
        except Refused as refusal:
            if refusal.code == Code.NO_LEADER and not self._has_node_addresses():
                # The endpoint may be a proxy, which gives a new connection to another node.
                self.distrust_connection(endpoint, self._clock.now())
            raise
        return feed

    def subscribe_session(
        self, session: str, callback: Callable[[tuple[int, ...] | None], None]
    ) -> None:
        """Register a callback for pushed notifications about a session."""
        self._push_callbacks[session] = callback

    def unsubscribe_session(self, session: str) -> None:
        """Remove the push callback of a session."""
        self._push_callbacks.pop(session, None)

    def track_leader(self, endpoints: Endpoints) -> None:
        """Start redirecting `endpoints` to the leader that the nodes report while it is busy, and otherwise to its home."""
        self._endpoints = endpoints
        self._leader_tracker.track_leader(endpoints)
        self._rebalancer.rebalance(endpoints)

    async def aclose(self) -> None:
        """Close all streams and HTTP connections."""
        self._is_closed = True
        self._plain.close_sockets_of_closed_loop()  # first, because the next steps may need that loop
        await self._leader_tracker.aclose()
        await self._rebalancer.aclose()
        await stop_tasks(*self._opening.values(), *self._abandoned)
        connections = [*self.connections.values(), *self._retired]
        try:
            await asyncio.gather(*(each.aclose() for each in connections), *self._closing)
        finally:
            await self._plain.aclose()

    async def _open_connection(self, endpoint: str, seconds: float) -> StreamConnection | None:
        """Open one stream for all concurrent callers; return None if the endpoint offers none, or raise `NotSent`."""
        if self._is_closed:
            raise ClientClosed("the client was closed")
        if self._clock.now() < self._refused_until.get(endpoint, 0.0):
            return None
        opening = self._opening.get(endpoint)
        if opening is None:
            opening = self._start_handshake(endpoint)
        elif not self._may_bypass_handshake(endpoint):
            opening = self._restart_handshake_if_due(endpoint)
        elif self._is_handshake_overdue(endpoint):
            # A hedge must not wait for the same handshake, because a proxy may choose another node. The check keeps the
            # outcome definite if the address is silent. One request at a time goes this way, or a crowd of resent waiters
            # would each open a connection and starve the handshake.
            self._opening_since[endpoint] = self._clock.now()
            await self._plain.require_reachable(endpoint, seconds)
            return None
        # A caller's cancellation or timeout must not cancel the shared handshake.
        self._opening_waiters[opening] += 1
        try:
            await asyncio.wait({opening}, timeout=seconds)
        finally:
            self._opening_waiters -= Counter([opening])
        if not opening.done():
            raise NotSent(f"{endpoint} cannot be reached in {seconds:.3g} s")
        if opening.cancelled():
            if self._is_closed:
                raise ClientClosed("the client was closed")
            raise NotSent(f"{endpoint} did not complete its handshake")
        connection = opening.result()
        return None if isinstance(connection, float) else connection

    def _may_bypass_handshake(self, endpoint: str) -> bool:
        """Return whether a further connection may succeed where the pending one does not, as through a proxy."""
        if self._endpoints is None or self._endpoints.may_hide_nodes:
            return True
        return endpoint in self._refused_until and not self._has_streamed

    def _is_handshake_overdue(self, endpoint: str) -> bool:
        return self._clock.now() >= self._opening_since[endpoint] + HEDGE_DELAY_SECONDS

    def _start_handshake(self, endpoint: str, *, replaced: _Opening | None = None) -> _Opening:
        async def connect() -> StreamConnection | float:
            if replaced is not None:
                await asyncio.wait({replaced})  # until its socket is closed
            return await self._connect(endpoint)

        opening = self._opening[endpoint] = start_task(connect(), "stream")
        self._opening_since[endpoint] = self._clock.now()
        opening.add_done_callback(lambda task: self._on_stream_open(endpoint, task))
        return opening

    def _restart_handshake_if_due(self, endpoint: str) -> _Opening:
        """Return the endpoint's handshake, and start it anew if it is overdue and not the client's only one.

        Raises:
            NotSent: It is the overdue handshake that the client keeps, so the request should go on to another endpoint.
        """
        opening = self._opening[endpoint]
        others_by_age = [each for each in self._opening.values() if each is not opening]
        if opening.done() or not others_by_age or not self._is_handshake_overdue(endpoint):
            return opening
        if opening is self._kept_opening:
            raise NotSent(f"{endpoint} has not completed its handshake")
        if self._kept_opening not in others_by_age:
            self._kept_opening = others_by_age[0]
        self._abandon_handshake(endpoint)
        return self._start_handshake(endpoint, replaced=opening)

    def _abandon_handshake_if_needless(self, endpoint: str) -> None:
        """Cancel the endpoint's handshake if nobody waits for it, and the client has a stream at its current endpoint.

        Without such a stream the handshake goes on, or callers with little time would never get one.
        """
        opening = self._opening.get(endpoint)
        if opening is None or opening in self._opening_waiters:
            return
        has_stream = self._endpoints is not None and self._endpoints.current in self.connections
        if has_stream and not opening.done():
            self._abandon_handshake(endpoint)

    def _abandon_handshake(self, endpoint: str) -> None:
        opening = self._opening.pop(endpoint)
        opening.cancel()
        self._abandoned.add(opening)
        opening.add_done_callback(self._abandoned.discard)

    def _on_stream_open(self, endpoint: str, task: _Opening) -> None:
        if self._opening.get(endpoint) is task:
            del self._opening[endpoint]
        if task.cancelled() or task.exception() is not None:
            return  # the waiting callers get the error from the task
        connection = task.result()
        if isinstance(connection, float):
            self._refused_until[endpoint] = self._clock.now() + connection
        elif not connection.is_closed:
            self._has_streamed = True
            self.connections[endpoint] = connection
            connection.on_closed = lambda: self._on_closed(endpoint, connection)

    def _set_leader_unless_streaming(self, leader: str) -> None:
        """Record the leader that a plain HTTP response names. An open stream reports it by itself."""
        if not self.connections:
            self._leader_tracker.suggest_leader(leader)

    async def _try_leader(self, endpoint: str) -> bool:
        """Return whether the client can switch to the leader at `endpoint`, and open a stream there; may raise `NotSent`.

        A client that has a stream does not give it up for plain HTTP.
        """
        if endpoint in self.connections:  # the report of the leader may be as old as this stream
            return await self._plain.confirm_leader(endpoint)
        await self._open_connection(endpoint, CONNECT_SECONDS_MAX)
        if self.connections:
            return endpoint in self.connections
        return await self._plain.confirm_leader(endpoint)

    async def _try_home(self, endpoint: str) -> bool:
        """Return whether the node at `endpoint` responds and knows a leader, and open a stream there; may raise `NotSent`."""
        if endpoint in self.connections:  # a node does not report that it has lost its leader
            return await self._plain.confirm_member(endpoint)
        connection = await self._open_connection(endpoint, CONNECT_SECONDS_MAX)
        if connection is None:
            return not self.connections and await self._plain.confirm_member(endpoint)
        is_leader = any(each.named_leader == connection.node for each in self.connections.values())
        return is_leader or bool(connection.named_leader)

    def _retire_if_no_watches(self, endpoint: str) -> None:
        """Retire the connection to the previous endpoint, unless it still carries watches."""
        connection = self.connections.get(endpoint)
        if connection is not None and connection.has_watches:
            return
        if connection is not None:
            del self.connections[endpoint]
            self._retired.add(connection)
            connection.close_when_idle()
        for callback in list(self._push_callbacks.values()):
            callback(())

    def _on_closed(self, endpoint: str, connection: StreamConnection) -> None:
        self._retired.discard(connection)
        if self.connections.get(endpoint) is connection:
            del self.connections[endpoint]
            if connection.is_node_stopping and self._endpoints is not None:
                self._endpoints.fail_over_from(endpoint)  # its port may stay open for some seconds
        if not self._is_closed:
            closing = start_task(connection.aclose(), "close")
            self._closing.add(closing)
            closing.add_done_callback(self._closing.discard)

    async def _connect(self, endpoint: str) -> StreamConnection | float:
        """Return a new stream connection, or the seconds for which to use HTTP instead; may raise `NotSent`."""
        expects_stream = self._has_streamed and not self._may_bypass_handshake(endpoint)
        try:
            async with asyncio.timeout(
                HANDSHAKE_SECONDS_MAX if expects_stream else CONNECT_SECONDS_MAX
            ):
                with suppress_root_spans():
                    socket = await self._plain.long_lived_http_session().ws_connect(
                        endpoint + stream_wire.STREAM_PATH,
                        headers=self._plain.refresh_headers() | {stream_wire.HEADER_MEMBERS: "1"},
                        max_msg_size=RESPONSE_BYTES_MAX,
                        timeout=aiohttp.ClientWSTimeout(ws_close=CLOSE_SECONDS),
                    )
                connection = StreamConnection(
                    socket,
                    endpoint=endpoint,
                    clock=self._clock,
                    on_session_push=self._dispatch_push,
                    on_leader=self._leader_tracker.set_leader,
                    on_members=self._leader_tracker.update_members,
                )
                await connection.start()
                return connection
        except CONNECT_ERRORS as error:
            raise classify_connect_error(endpoint, error) from error
        except TimeoutError:
            # The host is down or busy, or a proxy has swallowed the upgrade. Only in the last case does plain HTTP help.
            if not self._may_bypass_handshake(endpoint):
                await self._plain.require_reachable(endpoint, HANDSHAKE_SECONDS_MAX)
            log.info("opening a stream to %s timed out; falling back to plain HTTP", endpoint)
            return RETRY_AFTER_REFUSAL_SECONDS
        except (aiohttp.ClientError, OSError, ValueError, NoResponse) as error:
            log.info("cannot open a stream to %s (%s); falling back to plain HTTP", endpoint, error)
            is_refused = isinstance(error, ValueError) or (
                isinstance(error, aiohttp.WSServerHandshakeError) and error.status < 500
            )
            return RETRY_AFTER_REFUSAL_SECONDS if is_refused else RETRY_AFTER_FAILURE_SECONDS

    def _dispatch_push(self, session: str, tokens: tuple[int, ...] | None) -> None:
        callback = self._push_callbacks.get(session)
        if callback is not None:
            callback(tokens)
