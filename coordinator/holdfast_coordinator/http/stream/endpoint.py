"""The WebSocket endpoint `GET /v1/stream`, and notifications to all of its connections.

After each applied log entry the endpoint flushes queued responses, and checks once for all connections whether the
leader or members changed or leases were lost. `connection` handles the individual client.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from aiohttp import hdrs, web

from holdfast.protocol import stream_wire
from holdfast.protocol.problems import Problem
from holdfast.wire import Code
from holdfast_coordinator.http.stream.connection import SILENCE_SECONDS, Connection, Shared

if TYPE_CHECKING:
    from holdfast_coordinator.http.routes.calls import Calls
    from holdfast_coordinator.http.server.chunked_response import Patience
    from holdfast_coordinator.http.server.rate_limits import Rates
    from holdfast_coordinator.http.stream.watchers import Watchers

GOODBYE_SECONDS: Final = 1.0
"""Time allowed for a client to acknowledge a WebSocket close, so that dead clients cannot delay shutdown."""

TELL_SECONDS: Final = 0.05
"""Delay before clients are notified of lost leases, so that nearby losses are batched."""

CONNECTIONS_PER_TURN: Final = 100
"""Connections notified per event loop iteration, which takes about 2 ms."""

SESSIONS_PER_TURN: Final = 2_000
"""Sessions checked for loss per event loop iteration, which takes about 1 ms."""


class StreamCalls:
    """The handler of a node's WebSocket endpoint, which tracks all open connections."""

    def __init__(self, calls: Calls, rates: Rates, watchers: Watchers, patience: Patience) -> None:
        self._node = calls.node
        self._shared = Shared(calls, rates, watchers, patience)
        self._connections: set[Connection] = set()
        self._losses = self._losses_told = self._node.machine.losses
        self._leader = self._node.leader
        self._members = self._node.members_revision
        self._telling_leader: asyncio.Task[None] | None = None
        self._telling_losses: asyncio.Task[None] | None = None
        self._unsubscribe = self._node.on_applied(self._applied)

    def __len__(self) -> int:
        """Return the number of open WebSocket connections."""
        return len(self._connections)

    def routes(self) -> list[web.RouteDef]:
        """Return the HTTP route of the WebSocket endpoint."""
        return [web.get(stream_wire.STREAM_PATH, self.stream)]

    async def stream(self, request: web.Request) -> web.StreamResponse:
        """Upgrade the request to a WebSocket and serve the client until the connection closes."""
        _check_handshake(request)
        socket = web.WebSocketResponse(
            max_msg_size=stream_wire.FRAME_BYTES_MAX + 1,  # aiohttp's limit is exclusive
            compress=False,  # frames are small and full of random ids
            heartbeat=SILENCE_SECONDS,
            timeout=GOODBYE_SECONDS,
        )
        await socket.prepare(request)
        connection = Connection(self._shared, socket, request)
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
            connection.end()
        return socket

    async def stop(self) -> None:
        """Close all WebSockets at shutdown, so that their clients fail over to another node."""
        self._unsubscribe()
        for telling in (self._telling_leader, self._telling_losses):
            if telling is not None:
                telling.cancel()
        await asyncio.gather(*(each.go_away() for each in self._connections))

    def _applied(self) -> None:
        """Flush responses after a log entry is applied, and announce any leader change, member change or lost lease.

        A new leader always appends an entry, so no leader change is missed.
        """
        if not self._connections:
            return
        # Flush now, so that clients work while the next log entry is applied.
        for connection in tuple(self._shared.answering):
            connection.flush()
        leader, members = self._node.leader, self._node.members_revision
        if members != self._members or leader not in (self._leader, None):
            self._leader, self._members = leader, members
            if self._telling_leader is not None:
                self._telling_leader.cancel()
            self._telling_leader = asyncio.create_task(self._tell_nodes(), name="stream: nodes")
        self._losses = self._node.machine.losses
        if self._losses != self._losses_told and self._telling_losses is None:
            self._telling_losses = asyncio.create_task(self._tell_losses(), name="stream: losses")

    async def _tell_nodes(self) -> None:
        """Send the current leader and members to all clients, yielding to the event loop between batches."""
        for number, connection in enumerate(tuple(self._connections), 1):
            connection.tell_nodes()
            if number % CONNECTIONS_PER_TURN == 0:
                await asyncio.sleep(0)

    async def _tell_losses(self) -> None:
        """Notify all clients of their lost sessions and holds, yielding to the event loop between batches."""
        while self._losses != self._losses_told:
            await asyncio.sleep(TELL_SECONDS)
            self._losses_told = self._losses
            looked_at = 0
            for connection in tuple(self._connections):
                looked_at += connection.tell_losses(await self._node.whole())
                if looked_at >= SESSIONS_PER_TURN:
                    looked_at = 0
                    await asyncio.sleep(0)
        self._telling_losses = None


def _check_handshake(request: web.Request) -> None:
    """Reject the request with status 426 unless it asks for a WebSocket upgrade."""
    if request.headers.get(hdrs.UPGRADE, "").lower() != "websocket":
        raise Problem(
            Code.UPGRADE_REQUIRED,
            "this path requires a WebSocket upgrade; see docs/reference/stream.md",
            headers={"Upgrade": "websocket", "Connection": "Upgrade"},
        )
