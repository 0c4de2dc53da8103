"""Two real nodes with their real HTTP and stream handlers on one event loop, each behind a relay that can fail.

Only Raft is replaced, by a log that advances one stage in each loop iteration.
"""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING, Any, cast

from holdfast.table.limits.definitions import Limits
from holdfast.table.operations import Acquire, OpenSession, Release
from holdfast.table.outcomes import Granted
from holdfast_coordinator.http import start_http
from holdfast_coordinator.node.node import Node
from holdfast_jepsen.doubles.scripted_engine import ScriptedEngine, ScriptedLog

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from holdfast_coordinator.raft.ports import Host

HOST = "127.0.0.1"
LEADER, FOLLOWER = "n1", "n2"
TTL_SECONDS = 3600.0
"""Longer than any sweep, so that no expiry hides a stranded lock."""
RIVAL = "r" * 32
"""The session that holds the keys for which callers wait."""
RIVAL_STEPS = 8
"""The loop iterations for which the rival keeps a key after a caller has queued for it."""


class _SelfDrivenEngine(ScriptedEngine):
    def send_to_peer(self, peer: str, payload: bytes) -> bool:
        asyncio.get_running_loop().call_soon(self.log.deliver_messages)
        return super().send_to_peer(peer, payload)

    def request_round(self) -> None:
        asyncio.get_running_loop().call_soon(self.log.append_pending_entries)


class _SelfDrivenLog(ScriptedLog):
    def attach_host(self, name: str, host: Host) -> ScriptedEngine:
        self.engines[name] = _SelfDrivenEngine(self, name, host)
        return self.engines[name]

    def append_pending_entries(self) -> None:
        super().append_pending_entries()
        if len(self.entries) > self.committed:
            asyncio.get_running_loop().call_soon(self.commit_and_apply)

    def commit_and_apply(self) -> None:
        super().commit_and_apply()
        self.engines[LEADER].request_round()


class Relay:
    """A TCP relay in front of one node."""

    def __init__(self) -> None:
        self.url = ""
        self.node_port = 0
        self.is_refusing = False
        """Whether new connections are closed at once."""
        self.is_mute = False
        """Whether responses are held back, while requests still reach the node."""
        self.ends: set[_RelayEnd] = set()

    def drop_connections(self) -> None:
        """Break every connection, with the data in transit."""
        for end in list(self.ends):
            end.abort()

    def unmute(self) -> None:
        """Deliver the responses that were held back."""
        self.is_mute = False
        for end in list(self.ends):
            end.forward()


class _RelayEnd(asyncio.Protocol):
    """One socket of a relayed connection. The socket that faces the client has no `peer` at first."""

    def __init__(self, relay: Relay, peer: _RelayEnd | None = None) -> None:
        self._relay = relay
        self._peer = peer
        self._faces_node = peer is not None
        self._received = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self._relay.ends.add(self)
        if self._relay.is_refusing or (self._peer and self._peer.transport.is_closing()):
            self.abort()
        elif self._peer is None:
            self._dialing = asyncio.ensure_future(self._dial())
        else:
            self._peer._peer = self
            self._peer.forward()

    async def _dial(self) -> None:
        await asyncio.get_running_loop().create_connection(
            lambda: _RelayEnd(self._relay, self), HOST, self._relay.node_port
        )

    def data_received(self, data: bytes) -> None:
        self._received += data
        self.forward()

    def forward(self) -> None:
        if self._peer is not None and not (self._faces_node and self._relay.is_mute):
            data, self._received = self._received, b""
            if not self._peer.transport.is_closing():
                self._peer.transport.write(data)

    def abort(self) -> None:
        self.transport.abort()
        if self._peer is not None:
            self._peer.transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self._relay.ends.discard(self)
        if self._peer is not None:
            self._peer.transport.close()


class LocalNodes:
    """A leader and a follower node, each behind a TCP relay, and a rival session that can occupy keys."""

    def __init__(self) -> None:
        self.nodes: dict[str, Node] = {}
        self.relays = {LEADER: Relay(), FOLLOWER: Relay()}
        self._rival_tokens: dict[str, int] = {}
        self._yielding: dict[str, asyncio.Task[None] | None] = {}

    @property
    def urls(self) -> list[str]:
        """The addresses of the relays, with the leader's first."""
        return [relay.url for relay in self.relays.values()]

    def drop_connections(self) -> None:
        """Break every connection of every client."""
        for relay in self.relays.values():
            relay.drop_connections()

    async def occupy(self, key: str, *, yields: bool = True) -> None:
        """Acquire a key for the rival session. With `yields`, the rival releases it soon after a caller has queued."""
        granted = await self.nodes[LEADER].submit(Acquire((key,), RIVAL))
        assert isinstance(granted, Granted)
        self._rival_tokens[key] = granted.token
        if yields:
            self._yielding[key] = None

    async def vacate(self) -> None:
        """Release all keys of the rival session, so that a leaked waiter is granted its lock and can be detected."""
        await asyncio.gather(*(self._release(key, 0) for key in list(self._rival_tokens)))

    def yield_to_waiters(self) -> None:
        """Start the release of each key of the rival for which a caller has queued."""
        for key in self._yielding.keys() & self.nodes[LEADER].machine.state.queues.keys():
            if self._yielding[key] is None:
                self._yielding[key] = asyncio.ensure_future(self._release(key, RIVAL_STEPS))

    async def _release(self, key: str, steps: int) -> None:
        for _ in range(steps):
            await asyncio.sleep(0)
        if (token := self._rival_tokens.pop(key, None)) is not None:
            await self.nodes[LEADER].submit(Release(RIVAL, token))

    def keys_in_use(self) -> set[str]:
        """Return the keys that a caller holds or waits for."""
        state = self.nodes[LEADER].machine.state
        held = {key for hold in state.holds.values() if hold.session != RIVAL for key in hold.keys}
        return held | set(state.queues)


@asynccontextmanager
async def local_nodes() -> AsyncIterator[LocalNodes]:
    """Run the nodes on the current event loop, and on its clock."""
    loop, log, local = asyncio.get_running_loop(), _SelfDrivenLog(), LocalNodes()
    async with AsyncExitStack() as stack:
        listeners = []
        for relay in local.relays.values():
            listeners.append(await loop.create_server(lambda r=relay: _RelayEnd(r), HOST, 0))
            stack.callback(listeners[-1].close)
            relay.url = f"http://{HOST}:{listeners[-1].sockets[0].getsockname()[1]}"
        members = {name: (relay.url, name) for name, relay in local.relays.items()}
        for name, relay in local.relays.items():
            node: Any = Node(
                name,
                lambda host, name=name: log.attach_host(name, host),
                clock_ns=lambda: int(loop.time() * 1e9),
                limits=Limits(),
                cluster="test",
                members=members,
                session_ref_key=b"test",
            )
            local.nodes[name] = node
            await node.start()
            stack.push_async_callback(node.stop)
            server = await start_http(node, HOST, 0, console=False)
            stack.push_async_callback(server.close)
            relay.node_port = server.port
        stack.callback(local.drop_connections)
        log.elect(LEADER)
        for name, other in ((LEADER, FOLLOWER), (FOLLOWER, LEADER)):
            local.nodes[name].on_peer_connected(other)
        local.nodes[LEADER].on_applied(local.yield_to_waiters)
        await local.nodes[FOLLOWER].submit(OpenSession(RIVAL, int(TTL_SECONDS * 1000)))
        yield local
