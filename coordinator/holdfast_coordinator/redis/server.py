"""The listener of the Redis port, which shares connection limits and TLS with the HTTP server."""

from __future__ import annotations

import asyncio
import itertools
import os
from typing import TYPE_CHECKING, Final

from holdfast_coordinator.http.server.app import SESSION_ID_BYTES
from holdfast_coordinator.http.server.connections import Guest, Listener, peer_of
from holdfast_coordinator.redis.connection import Client
from holdfast_coordinator.redis.handshake import Introduction
from holdfast_coordinator.redis.lease_renewal import keep
from holdfast_coordinator.redis.requests import Requests
from holdfast_coordinator.redis.signals import Signals
from holdfast_coordinator.redis.stream import Stream

if TYPE_CHECKING:
    from collections.abc import Iterator

    from holdfast.table import Limits
    from holdfast_coordinator.access import Access
    from holdfast_coordinator.http import HttpServer
    from holdfast_coordinator.node.types import NodePort
    from holdfast_coordinator.server_certificates import ServerCertificate

BACKLOG: Final = 1024
"""The listen backlog of the Redis socket, the same as for HTTP."""


IDS_AT_ONCE: Final = 64
"""Session ids generated per `os.urandom` call; one system call per id would take a third of a request's time."""


class RedisFailure(Exception):
    """The node cannot listen on its Redis address."""


class RedisServer:
    """The server for the Redis clients of one node; call `close` before the node stops."""

    def __init__(
        self, requests: Requests, access: Access | None, nodes: int, ttl_ms_max: int
    ) -> None:
        self._requests = requests
        self._access = access
        self._nodes = nodes
        self._signals = Signals(requests.node)
        self._numbers = itertools.count(1)
        self._streams: set[Stream] = set()
        self._keeper = asyncio.create_task(keep(requests.node, ttl_ms_max))
        self._listener: Listener | None = None
        self.port = 0

    async def open(
        self, http: HttpServer, host: str, port: int, certificate: ServerCertificate | None
    ) -> None:
        """Start listening on `host` and `port`, or raise `OSError`."""
        self._listener = Listener(http.doors, self._connection, certificate)
        await self._listener.open(host, port, BACKLOG)
        self.port = self._listener.port

    async def close(self) -> None:
        """Stop listening and abort all connections; requests in progress may have taken effect."""
        if self._listener is not None:
            self._listener.close()
        self._signals.stop()
        for stream in self._streams:
            stream.abort()
        self._keeper.cancel()
        await asyncio.gather(self._keeper, return_exceptions=True)

    def _connection(self) -> Guest:
        return Stream(self._begin, self._requests.together)

    def _begin(self, stream: Stream) -> Client:
        self._streams.add(stream)
        stream.gone.add_done_callback(lambda _: self._streams.discard(stream))
        certificate = stream.transport.get_extra_info("peercert")
        peer = peer_of(stream.transport.get_extra_info("peername"))
        number = next(self._numbers)
        return Client(
            self._requests,
            self._signals,
            Introduction(self._access, certificate, peer, number, self._nodes),
            stream.gone,
            stream.answered,
            stream.send,
        )


async def start_redis(
    node: NodePort,
    http: HttpServer,
    host: str,
    port: int,
    *,
    machine_limits: Limits,
    access: Access | None = None,
    certificate: ServerCertificate | None = None,
    nodes: int = 1,
) -> RedisServer:
    """Start a Redis server on `host` and `port` (0 for any free port), or raise `RedisListenError`.

    The server shares connection limits, tenant rate limits and metrics with `http`.
    """
    requests = Requests(node, http.metrics, http.rates, _session_ids().__next__)
    server = RedisServer(requests, access, nodes, machine_limits.ttl_ms_max)
    try:
        await server.open(http, host, port, certificate)
    except OSError as error:
        await server.close()
        reason = error.strerror or str(error)
        raise RedisFailure(f"cannot listen for Redis clients on {host}:{port}: {reason}") from error
    return server


def _session_ids() -> Iterator[str]:
    """Yield cryptographically random session ids."""
    digits = 2 * SESSION_ID_BYTES
    while True:
        drawn = os.urandom(IDS_AT_ONCE * SESSION_ID_BYTES).hex()
        for begin in range(0, len(drawn), digits):
            yield drawn[begin : begin + digits]
