"""The listener of the Redis port, which shares connection limits and TLS with the HTTP server."""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING, Final

from holdfast_coordinator.config.listening import explain_listen_error
from holdfast_coordinator.http.server.connection_limits import normalize_peer_address
from holdfast_coordinator.http.server.listener import ConnectionListener
from holdfast_coordinator.redis.connection import CommandDispatcher
from holdfast_coordinator.redis.databases import DatabaseMode
from holdfast_coordinator.redis.handshake import ClientConnectionState
from holdfast_coordinator.redis.requests import SharedRequestServices
from holdfast_coordinator.redis.signals import ReleaseNotifier
from holdfast_coordinator.redis.stream import RedisConnectionProtocol

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_coordinator.access import AccessRules, IdentityRegistry
    from holdfast_coordinator.config.types import RedisDatabases
    from holdfast_coordinator.http import HttpServer
    from holdfast_coordinator.node.types import NodePort
    from holdfast_coordinator.process.server_certificates import ReloadingServerTlsContext

BACKLOG: Final = 1024
"""The listen backlog of the Redis socket, the same as for HTTP."""


class RedisListenError(Exception):
    """The node cannot listen on its Redis address."""


class RedisServer:
    """The server for the Redis clients of one node; call `close` before the node stops."""

    def __init__(self, context: SharedRequestServices, access: AccessRules, nodes: int) -> None:
        self._context = context
        self._access = access
        self._nodes = nodes
        self._notifier = ReleaseNotifier(context.node)
        self._client_ids = itertools.count(1)
        self._streams: set[RedisConnectionProtocol] = set()
        self.listener: ConnectionListener | None = None
        self.port = 0
        access.on_replaced(self._apply_access)

    async def open(
        self, http: HttpServer, host: str, port: int, certificate: ReloadingServerTlsContext | None
    ) -> None:
        """Start listening on `host` and `port`, or raise `OSError`."""
        self.listener = ConnectionListener(
            http.connection_limiter, self._create_stream, certificate, http.handshake_scheduler
        )
        await self.listener.open(host, port, BACKLOG)
        self.port = self.listener.port

    async def close(self) -> None:
        """Stop listening and abort all connections; requests in progress may have taken effect."""
        if self.listener is not None:
            self.listener.close()
        self._notifier.stop()
        self._context.databases.stop()
        for stream in self._streams:
            stream.abort()

    def list_shared_databases(self) -> tuple[int, ...]:
        """Return the database numbers that this node has recently served while they were shared."""
        return self._context.databases.list_shared_in_use()

    def _apply_access(self, registry: IdentityRegistry) -> None:
        for stream in tuple(self._streams):
            stream.apply_access(registry)

    def _create_stream(self) -> RedisConnectionProtocol:
        return RedisConnectionProtocol(self._create_dispatcher)

    def _create_dispatcher(self, stream: RedisConnectionProtocol) -> CommandDispatcher:
        self._streams.add(stream)
        stream.disconnected.add_done_callback(lambda _: self._streams.discard(stream))
        certificate = stream.transport.get_extra_info("peercert")
        peer = normalize_peer_address(stream.transport.get_extra_info("peername"))
        number = next(self._client_ids)
        return CommandDispatcher(
            self._context,
            self._notifier,
            ClientConnectionState(self._access.registry, certificate, peer, number, self._nodes),
            stream.disconnected,
            stream.respond,
            stream.send,
        )


async def start_redis(
    node: NodePort,
    http: HttpServer,
    host: str,
    port: int,
    *,
    unix_ms: Callable[[], int],
    databases: RedisDatabases | None = None,
    certificate: ReloadingServerTlsContext | None = None,
    nodes: int = 1,
) -> RedisServer:
    """Start a Redis server on `host` and `port` (0 for any free port), or raise `RedisListenError`.

    The server shares connection limits, access rules, tenant rate limits and metrics with `http`. `unix_ms` reads the wall
    clock for absolute expiry times, and `databases` is the mode to propose to the cluster.
    """
    context = SharedRequestServices(
        node, http.metrics, http.rates, DatabaseMode(node, databases), unix_ms
    )
    server = RedisServer(context, http.access, nodes)
    try:
        await server.open(http, host, port, certificate)
    except OSError as error:
        await server.close()
        reason = explain_listen_error(error)
        raise RedisListenError(
            f"cannot listen for Redis clients on {host}:{port}: {reason}"
        ) from error
    return server
