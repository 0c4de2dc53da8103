"""The stream's route, `GET /v1/stream`, and what concerns all its connections on one node.

Rule: what has happened is looked at once for all of them. After each entry they send the answers that they have; seldom, another
node leads, or leases were lost, and whom that concerns is told. What is said on a connection is known to `stream_connection.py`.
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
"""What a client gets to answer the end of its connection. A node that stops does not wait for the dead."""

TELL_SECONDS: Final = 0.05
"""From a lost lease to the telling: what ends meanwhile is told together."""

CONNECTIONS_PER_TURN: Final = 100
"""Written to in one turn of the loop: two milliseconds."""

SESSIONS_PER_TURN: Final = 2_000
"""Looked at in one turn of the loop, for whether they have ended: a millisecond."""


class StreamCalls:
    """The route, and the connections of one node."""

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
        """How many are open."""
        return len(self._connections)

    def routes(self) -> list[web.RouteDef]:
        return [web.get(stream_wire.STREAM_PATH, self.stream)]

    async def stream(self, request: web.Request) -> web.StreamResponse:
        _check_handshake(request)
        socket = web.WebSocketResponse(
            max_msg_size=stream_wire.FRAME_BYTES_MAX + 1,  # what aiohttp takes is below it
            compress=False,  # frames are small and full of random ids
            heartbeat=SILENCE_SECONDS,
            timeout=GOODBYE_SECONDS,
        )
        await socket.prepare(request)
        connection = Connection(self._shared, socket, request)
        if not self._connections:
            # `_applied` looks at nothing without a connection. This one is told the nodes of now, and then what changes.
            self._leader, self._members = self._node.leader, self._node.members_revision
        self._connections.add(connection)
        if self._node.leader is None:
            self._leader = None  # it has been told of none, and is told of the next also if that is the last one
        try:
            await connection.run()
        finally:
            self._connections.discard(connection)
            connection.end()
        return socket

    async def stop(self) -> None:
        """The node stops: every client is told to go on with another."""
        self._unsubscribe()
        for telling in (self._telling_leader, self._telling_losses):
            if telling is not None:
                telling.cancel()
        await asyncio.gather(*(each.go_away() for each in self._connections))

    def _applied(self) -> None:
        """Called after every entry, of which the first is a new leader's own. Leaders and leases are lost seldom."""
        if not self._connections:
            return
        # The client goes on with the answers of this entry while the next one is applied.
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
        """Some connections at a time: there may be twenty thousand."""
        for number, connection in enumerate(tuple(self._connections), 1):
            connection.tell_nodes()
            if number % CONNECTIONS_PER_TURN == 0:
                await asyncio.sleep(0)

    async def _tell_losses(self) -> None:
        """Some sessions at a time: a connection may have a thousand."""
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
    """Raises `Problem`."""
    if request.headers.get(hdrs.UPGRADE, "").lower() != "websocket":
        raise Problem(
            Code.UPGRADE_REQUIRED,
            "this path is a WebSocket; see docs/reference/stream.md",
            headers={"Upgrade": "websocket", "Connection": "Upgrade"},
        )
