"""The listener of the Redis port, which shares connection limits and TLS with the HTTP server."""

from __future__ import annotations

import asyncio
import itertools
from itertools import islice
from typing import TYPE_CHECKING, Final

from holdfast.runtime.session_ids import new_session_id
from holdfast.table.formats.levels import REDIS_KEYS_LEVEL
from holdfast.table.operations import RenewSession
from holdfast.table.redis.redis_keys import SESSION_PREFIX
from holdfast.table.table import remaining_lease_ms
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

    from holdfast.table.machine import Machine
    from holdfast_coordinator.access import AccessRules, IdentityRegistry
    from holdfast_coordinator.config.types import RedisDatabases
    from holdfast_coordinator.http import HttpServer
    from holdfast_coordinator.node.types import NodePort
    from holdfast_coordinator.process.server_certificates import ReloadingServerTlsContext

BACKLOG: Final = 1024
"""The listen backlog of the Redis socket, the same as for HTTP."""

SCANS_PER_LEASE: Final = 24
"""Renewal scans per lease period: hourly for a lease of one day."""

RENEWAL_BATCH_SIZE: Final = 100
"""Number of renewals submitted together, which share one or two log entries."""

SCAN_BATCH_SIZE: Final = 1_000
"""Number of sessions scanned before yielding to the event loop, about 0.1 ms of work."""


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
        self._renewal_task = asyncio.create_task(run_renewal_loop(context.node))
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
        self._renewal_task.cancel()
        await asyncio.gather(self._renewal_task, return_exceptions=True)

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
        node, http.metrics, http.rates, DatabaseMode(node, databases), new_session_id, unix_ms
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


async def run_renewal_loop(node: NodePort) -> None:
    """Periodically renew all Redis locks without a TTL, while the cluster is below format level 6.

    Such a lock has the maximum lease. Every node renews all of them, so one running node is enough; duplicate renewals are
    harmless. The lock ends only when it is deleted, or when no node has served a Redis port for a whole lease.
    """
    while (machine := await node.readable_table()).level < REDIS_KEYS_LEVEL:
        await asyncio.sleep(machine.limits.ttl_ms_max / 1000 / SCANS_PER_LEASE)
        await renew_locks_without_ttl(node)


async def renew_locks_without_ttl(node: NodePort) -> None:
    """Renew the Redis locks without a TTL that no node has renewed recently."""
    due = []
    for session in await _find_sessions_without_ttl(node):
        machine = await node.readable_table()
        if _is_renewal_due(machine, session):
            due.append(session)
    for begin in range(0, len(due), RENEWAL_BATCH_SIZE):
        # Outcomes are ignored: the next scan retries a failed renewal long before the lease expires.
        batch = due[begin : begin + RENEWAL_BATCH_SIZE]
        await asyncio.gather(*(node.submit(RenewSession(session)) for session in batch))


async def _find_sessions_without_ttl(node: NodePort) -> list[str]:
    names = list((await node.readable_table()).state.sessions)
    found = []
    for begin in range(0, len(names), SCAN_BATCH_SIZE):
        machine = await node.readable_table()
        sessions, ttl_ms_max = machine.state.sessions, machine.state.limits.ttl_ms_max
        for name in islice(names, begin, begin + SCAN_BATCH_SIZE):
            session = sessions.get(name) if name.startswith(SESSION_PREFIX) else None
            if session is not None and session.ttl_ms >= ttl_ms_max:
                found.append(name)
        await asyncio.sleep(0)
    return found


def _is_renewal_due(machine: Machine, name: str) -> bool:
    session = machine.state.sessions.get(name)
    if session is None:
        return False
    return remaining_lease_ms(machine.state, session) < session.ttl_ms * (1 - 2 / SCANS_PER_LEASE)
