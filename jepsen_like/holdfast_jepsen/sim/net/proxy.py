"""A round-robin HTTP proxy in front of the nodes, modelled on the default settings of nginx and HAProxy.

Both balance each request separately, and neither repeats a request that a node may have received. The model buffers
responses, and opens one upstream connection for each request.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter, deque
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, cast

from holdfast_jepsen.sim.net.addresses import PROXY
from holdfast_jepsen.sim.world import Actor

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_jepsen.sim.net.tcp import Socket, TcpNetwork

END_OF_HEADERS: Final = b"\r\n\r\n"
CONNECTION_HEADER: Final = re.compile(rb"\r\nconnection:[^\r]*", re.IGNORECASE)
UPGRADE_HEADER: Final = re.compile(rb"\r\nupgrade:[^\r]*", re.IGNORECASE)
CONTENT_LENGTH: Final = re.compile(rb"\r\ncontent-length: *(\d+)", re.IGNORECASE)
BAD_GATEWAY: Final = (
    b"HTTP/1.1 502 Bad Gateway\r\nContent-Type: text/html\r\nContent-Length: 11\r\n\r\nBad Gateway"
)
ROUTES_KEPT: Final = 2_000
CHECK_SECONDS: Final = 2.0
"""The interval and the timeout of HAProxy's TCP health check."""
CHECKS_TO_FALL, CHECKS_TO_RISE = 3, 2
"""The numbers of consecutive health check results after which HAProxy marks a node as down, and as up again."""


@dataclass(frozen=True, slots=True)
class ProxySettings:
    """The WebSocket support, timeouts and failure handling of one simulated reverse proxy, such as nginx or HAProxy."""

    passes_websocket: bool
    connect_seconds: float
    response_seconds: float
    ban_seconds: float
    """How long a node gets no requests after a failed one. With 0, health checks decide instead."""


PROXIES: Final = {
    "nginx": ProxySettings(False, connect_seconds=60.0, response_seconds=60.0, ban_seconds=10.0),
    "haproxy": ProxySettings(True, connect_seconds=5.0, response_seconds=50.0, ban_seconds=0.0),
}


class Proxy:
    """A simulated round-robin HTTP proxy that never fails. `upstreams` returns the names of the nodes behind it."""

    def __init__(
        self, tcp: TcpNetwork, settings: ProxySettings, upstreams: Callable[[], tuple[str, ...]]
    ) -> None:
        self.settings = settings
        self.responses = 0
        """The number of responses passed on to clients."""
        self.routes: deque[tuple[int, str, str]] = deque(maxlen=ROUTES_KEPT)
        """The time, the client and the node of the latest requests."""
        self.tunnel_uses: dict[tuple[str, str], int] = {}
        """By client and node: when a WebSocket last carried data of the client."""
        self._tcp = tcp
        self._upstreams = upstreams
        self._turn = 0
        self._banned_until: dict[str, float] = {}
        self._down: set[str] = set()
        self._contrary_checks: Counter[str] = Counter()
        world = tcp.world
        self.process = Actor(world, PROXY, clock=lambda: world.now, rate=1.0)
        tcp.listen(self.process, lambda socket: socket.attach(_ClientConnection(self)))
        if not settings.ban_seconds:
            self.process.call_soon(self._check_nodes)

    def is_in_rotation(self, node: str) -> bool:
        """Return whether the proxy sends requests to this node."""
        return node not in self._down and self._banned_until.get(node, 0.0) <= self.process.time()

    def record_tunnel_use(self, client: str, node: str) -> None:
        """Record that a client has sent data to a node through a WebSocket."""
        self.tunnel_uses[client, node] = self._tcp.world.now

    def record_failure(self, node: str) -> None:
        """Take a node that failed a request out of rotation for `ban_seconds`, which is 0 for a proxy that uses health checks."""
        self._banned_until[node] = self.process.time() + self.settings.ban_seconds

    async def connect_to_next_node(self, client: str) -> Socket | None:
        """Return a connection to the next node that accepts one, or None."""
        nodes = self._upstreams()
        for _ in nodes:
            self._turn += 1
            node = nodes[self._turn % len(nodes)]
            if self.is_in_rotation(node):
                self.routes.append((self._tcp.world.now, client, node))
                if socket := await self._connect(node, self.settings.connect_seconds):
                    return socket
                self.record_failure(node)
        return None

    async def _connect(self, node: str, seconds: float) -> Socket | None:
        try:
            async with asyncio.timeout(seconds):
                return await self._tcp.connect(self.process, node)
        except TimeoutError, ConnectionRefusedError:
            return None

    def _check_nodes(self) -> None:
        self.process.call_later(CHECK_SECONDS, self._check_nodes)
        for node in self._upstreams():
            self.process.create_task(self._check(node))

    async def _check(self, node: str) -> None:
        socket = await self._connect(node, CHECK_SECONDS)
        if socket is not None:
            socket.close()
        is_down = node in self._down
        is_contrary = (socket is not None) == is_down
        count = self._contrary_checks[node] = self._contrary_checks[node] + 1 if is_contrary else 0
        if count >= (CHECKS_TO_RISE if is_down else CHECKS_TO_FALL):
            self._down ^= {node}
            self._contrary_checks[node] = 0


class _ClientConnection(asyncio.Protocol):
    """A client's connection, which carries one request at a time or one WebSocket."""

    def __init__(self, proxy: Proxy) -> None:
        self.proxy = proxy
        self.upstream: Socket | None = None
        self.is_tunnel = False
        self._buffer = b""
        self._forwarding: asyncio.Task[None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.socket = cast("Socket", transport)

    def data_received(self, data: bytes) -> None:
        if self.is_tunnel and self.upstream is not None:
            self.proxy.record_tunnel_use(self.socket.peer, self.upstream.peer)
            self.upstream.write(data)
            return
        self._buffer += data
        if (request := _split_complete_message(self._buffer)) is not None:
            self._buffer = b""
            self._forwarding = self.proxy.process.create_task(self._forward(*request))

    def connection_lost(self, exc: Exception | None) -> None:
        if self._forwarding is not None:
            self._forwarding.cancel()
        if self.upstream is not None:
            self.upstream.close()

    async def _forward(self, head: bytes, body: bytes) -> None:
        if not self.proxy.settings.passes_websocket:
            head = UPGRADE_HEADER.sub(b"", CONNECTION_HEADER.sub(b"", head))
        self.upstream = await self.proxy.connect_to_next_node(self.socket.peer)
        if self.upstream is None:
            self.socket.write(BAD_GATEWAY)
            return
        self.upstream.attach(_NodeConnection(self))
        self.upstream.write(head + END_OF_HEADERS + body)


class _NodeConnection(asyncio.Protocol):
    """The proxy's connection to a node for one request, which relays the response or the WebSocket's data to the client."""

    def __init__(self, client: _ClientConnection) -> None:
        self._client = client
        self._proxy = client.proxy
        self._buffer = b""
        self._has_responded = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._socket = cast("Socket", transport)
        seconds = self._proxy.settings.response_seconds
        self._timeout = self._proxy.process.call_later(seconds, transport.close)

    def data_received(self, data: bytes) -> None:
        client = self._client
        if client.is_tunnel:
            client.socket.write(data)
            return
        self._buffer += data
        if (response := _split_complete_message(self._buffer)) is None:
            return
        head, body = response
        self._has_responded = True
        self._proxy.responses += 1
        self._timeout.cancel()
        client.is_tunnel = head.startswith(b"HTTP/1.1 101")
        if not client.is_tunnel:
            head = CONNECTION_HEADER.sub(b"", head)
            self._socket.close()
        client.socket.write(head + END_OF_HEADERS + body)

    def connection_lost(self, exc: Exception | None) -> None:
        self._timeout.cancel()
        client = self._client
        if self._has_responded:
            if client.is_tunnel and client.upstream is self._socket:
                client.socket.close()
        elif not client.socket.is_closing():
            self._proxy.record_failure(self._socket.peer)
            client.socket.write(BAD_GATEWAY)


def _split_complete_message(data: bytes) -> tuple[bytes, bytes] | None:
    """Split `data` into the head and body of an HTTP message, or return None if the message is still incomplete."""
    head, separator, body = data.partition(END_OF_HEADERS)
    length = CONTENT_LENGTH.search(head)
    return (head, body) if separator and len(body) >= (int(length[1]) if length else 0) else None
