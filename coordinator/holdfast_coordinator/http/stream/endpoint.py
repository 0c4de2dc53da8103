"""The WebSocket endpoint `GET /v1/stream`, and notifications to all of its connections.

After each applied log entry the endpoint flushes queued responses, and checks once for all connections whether the
leader or members changed or leases were lost. `connection` handles the individual client.
"""

from __future__ import annotations

import asyncio
import math
from typing import Final

from aiohttp import hdrs, web

from holdfast.protocol import stream_wire
from holdfast.protocol.problems import Problem
from holdfast.wire import Code
from holdfast_coordinator.http.stream.connection import (
    IDLE_PING_SECONDS,
    StreamConnection,
    StreamContext,
)

CLOSE_TIMEOUT_SECONDS: Final = 1.0
"""Time allowed for a client to acknowledge a WebSocket close, so that dead clients cannot delay shutdown."""

LOSS_NOTIFICATION_DELAY_SECONDS: Final = 0.05
"""Delay before clients are notified of lost leases, so that nearby losses are batched."""

CONNECTIONS_PER_ITERATION: Final = 100
"""Connections notified per event loop iteration, which takes about 2 ms."""

SESSIONS_PER_ITERATION: Final = 2_000
"""Sessions checked for loss per event loop iteration, which takes about 1 ms."""

DRAIN_STREAMS_MIN: Final = 200
"""Streams that a stopping node may close at once. With TLS, the other nodes take their clients in about a second."""

DRAIN_STREAMS_PER_SECOND: Final = 100
"""The pace at which it closes further streams, which costs each of two other nodes a fifth of a core."""

DRAIN_SECONDS_MAX: Final = 7.0
"""The longest time for that, whatever the pace must then be. `holdfast up` gives a node 10 s to stop, and systemd 30 s."""

DRAIN_STEP_SECONDS: Final = 0.1


def plan_drain(streams: int) -> list[int]:
    """Return how many streams a stopping node closes in each step, so that `DRAIN_STREAMS_MIN` are left in the end."""
    excess = max(streams - DRAIN_STREAMS_MIN, 0)
    seconds = min(excess / DRAIN_STREAMS_PER_SECOND, DRAIN_SECONDS_MAX)
    steps = math.ceil(seconds / DRAIN_STEP_SECONDS)
    return [(excess + step) // steps for step in range(steps)]


class StreamEndpoint:
    """The handler of a node's WebSocket endpoint, which tracks all open connections."""

    def __init__(self, shared: StreamContext) -> None:
        self._node = shared.context.node
        self._shared = shared
        self._connections: set[StreamConnection] = set()
        self._losses = self._losses_notified = self._node.machine.losses
        self._leader = self._node.leader
        self._members = self._node.members_revision
        self._topology_task: asyncio.Task[None] | None = None
        self._losses_task: asyncio.Task[None] | None = None
        self._unsubscribe = self._node.on_applied(self._on_entry_applied)

    def __len__(self) -> int:
        """Return the number of open WebSocket connections."""
        return len(self._connections)

    def routes(self) -> list[web.RouteDef]:
        """Return the HTTP route of the WebSocket endpoint."""
        return [web.get(stream_wire.STREAM_PATH, self.serve_websocket)]

    async def serve_websocket(self, request: web.Request) -> web.StreamResponse:
        """Upgrade the request to a WebSocket and serve the client until the connection closes."""
        _require_websocket_upgrade(request)
        socket = web.WebSocketResponse(
            max_msg_size=stream_wire.FRAME_BYTES_MAX + 1,  # aiohttp's limit is exclusive
            compress=False,  # frames are small and full of random ids
            heartbeat=IDLE_PING_SECONDS,
            timeout=CLOSE_TIMEOUT_SECONDS,
        )
        await socket.prepare(request)
        connection = StreamConnection(self._shared, socket, request)
        if not self._connections:
            # Changes are not tracked while there are no connections, so refresh the baseline.
            self._leader, self._members = self._node.leader, self._node.members_revision
        self._connections.add(connection)
        if self._node.leader is None:
            self._leader = None  # announce the next leader even if it is the previous one
        try:
            await connection.run()
        finally:
            self._connections.discard(connection)
            connection.on_closed()
        return socket

    async def drain(self) -> None:
        """Close most WebSockets a few at a time, so that their clients do not all reconnect at once."""
        remaining = list(self._connections)
        async with asyncio.TaskGroup() as closing:
            for count in plan_drain(len(remaining)):
                for _ in range(count):
                    if (connection := remaining.pop()) in self._connections:
                        closing.create_task(connection.close_for_shutdown())
                await asyncio.sleep(DRAIN_STEP_SECONDS)

    async def stop(self) -> None:
        """Close all WebSockets at shutdown, so that their clients fail over to another node."""
        self._unsubscribe()
        for task in (self._topology_task, self._losses_task):
            if task is not None:
                task.cancel()
        await asyncio.gather(*(each.close_for_shutdown() for each in self._connections))

    def _on_entry_applied(self) -> None:
        """Flush responses after a log entry is applied, and announce any leader change, member change or lost lease.

        A new leader always appends an entry, so no leader change is missed.
        """
        if not self._connections:
            return
        # Flush now, so that clients work while the next log entry is applied.
        self._shared.flush_connections()
        leader, members = self._node.leader, self._node.members_revision
        if members != self._members or leader not in (self._leader, None):
            self._leader, self._members = leader, members
            if self._topology_task is not None:
                self._topology_task.cancel()
            self._topology_task = asyncio.create_task(
                self._broadcast_topology(), name="stream: nodes"
            )
        self._losses = self._node.machine.losses
        if self._losses != self._losses_notified and self._losses_task is None:
            self._losses_task = asyncio.create_task(
                self._broadcast_lost_leases(), name="stream: losses"
            )

    async def _broadcast_topology(self) -> None:
        """Send the current leader and members to all clients, yielding to the event loop between batches."""
        for number, connection in enumerate(tuple(self._connections), 1):
            connection.notify_topology()
            if number % CONNECTIONS_PER_ITERATION == 0:
                await asyncio.sleep(0)

    async def _broadcast_lost_leases(self) -> None:
        """Notify all clients of their lost sessions and holds, yielding to the event loop between batches."""
        while self._losses != self._losses_notified:
            await asyncio.sleep(LOSS_NOTIFICATION_DELAY_SECONDS)
            self._losses_notified = self._losses
            checked = 0
            for connection in tuple(self._connections):
                checked += connection.notify_lost_leases(await self._node.readable_table())
                if checked >= SESSIONS_PER_ITERATION:
                    checked = 0
                    await asyncio.sleep(0)
        self._losses_task = None


def _require_websocket_upgrade(request: web.Request) -> None:
    """Reject the request with status 426 unless it asks for a WebSocket upgrade."""
    if request.headers.get(hdrs.UPGRADE, "").lower() != "websocket":
        raise Problem(
            Code.UPGRADE_REQUIRED,
            "this path requires a WebSocket upgrade; see docs/reference/stream.md",
            headers={"Upgrade": "websocket", "Connection": "Upgrade"},
        )
