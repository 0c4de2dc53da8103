"""The connections of one node with its peers: listen, dial, and keep one connection for each pair of nodes.

Rules:
* The node with the lower name dials, so the two never race.
* The newest connection wins: the older one is closed, and delivers nothing from that moment (D4).
* Connections that have not proved the cluster secret yet are bounded in number.
* With whom there may be connections changes while the node runs (`meet`). The gate tells a node that it does not belong, once that
  has proved the secret.

Not known here: handshake and frames (`peer_connection`), and what a message means.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING

import msgpack
import msgspec

from holdfast_coordinator.raft.core.messages import Ack, Append, Message, encode
from holdfast_coordinator.raft.membership.peers import Introduction, Verdict
from holdfast_coordinator.raft.transport.frames import (
    KIND_APPLICATION,
    KIND_RAFT,
    NONCE_BYTES,
    Rejected,
    hello,
    pack_body,
    parse_hello,
)
from holdfast_coordinator.raft.transport.peer_connection import (
    FRAME_TARGET_BYTES,
    Gate,
    NetworkListener,
    PeerConnection,
    TransportConfig,
    TransportStats,
)
from holdfast_coordinator.raft.transport.rejections import Rejections

if TYPE_CHECKING:
    import random
    from collections.abc import Callable, Mapping, Sequence

    from holdfast_coordinator.config.certificates import Certificates

log = logging.getLogger("holdfast_coordinator.raft.transport")

_encode_msgpack = msgspec.msgpack.Encoder().encode

STRANGERS_MAX = 64
"""Connections from outside that have not proved the secret yet. A peer needs milliseconds for it, so beyond this number the oldest
is closed: silent connections cannot keep a peer out."""
DIAL_SECONDS = 2.0
REDIAL_SECONDS = (0.05, 0.25)
"""Between attempts, random, so that nodes that start together do not dial in step."""
REFUSED_REDIAL_SECONDS = (0.5, 1.0)
"""After a refusal, which only an operator can change."""


class OpenGate:
    """Accepts everybody who knows the secret."""

    def introduce(self) -> Introduction:
        return Introduction()

    def judge(self, peer: str, theirs: Introduction) -> Verdict:
        return Verdict()

    def met(self, peer: str, theirs: Introduction, verdict: Verdict) -> bool:
        return True

    def refused_by(self, peer: str, code: str) -> None: ...


class Network:
    """All connections of one node."""

    def __init__(
        self,
        config: TransportConfig,
        receiver: NetworkListener,
        *,
        rng: random.Random,
        new_nonce: Callable[[int], bytes],
        gate: Gate | None = None,
        certificates: Certificates | None = None,
    ) -> None:
        """`certificates`: every connection is TLS; without them, none is."""
        self.config = config
        self.certificates = certificates
        self.gate: Gate = gate if gate is not None else OpenGate()
        self._is_gated = gate is not None
        self.receiver = receiver
        self._rejections = Rejections(config.node)
        self.stats = TransportStats(rejected=self._rejections.counts)
        self._rng = rng
        self._new_nonce = new_nonce
        self._addresses = dict(config.members)
        self._live: dict[str, PeerConnection] = {}
        self._strangers: dict[PeerConnection, None] = {}
        """In the order in which they came."""
        self._server: asyncio.Server | None = None
        self._dialers: dict[str, asyncio.Task[None]] = {}
        self._stopped = False
        self._last_message: Message | None = None
        """What was sent last, alone in its frame; a leader mostly sends the same append to all, one after the other."""
        self._last_body = b""

    @property
    def connected(self) -> frozenset[str]:
        """The peers with a live connection."""
        return frozenset(self._live)

    async def start(self) -> None:
        """Listen and dial. Raises `OSError` if the address cannot be used."""
        host, port = self.config.members[self.config.node]
        self._server = await asyncio.get_running_loop().create_server(
            lambda: PeerConnection(self, None), host, port, reuse_address=True
        )
        self._dial()

    def _dial(self) -> None:
        """One task for each peer that this node dials."""
        for peer in self._dialers.keys() - self._addresses.keys():
            self._dialers.pop(peer).cancel()
        loop = asyncio.get_running_loop()
        for peer in sorted(self._addresses.keys() - self._dialers.keys()):
            if peer > self.config.node:
                task = loop.create_task(self._keep_dialing(peer), name=f"raft dials {peer}")
                self._dialers[peer] = task

    async def stop(self) -> None:
        """Close everything; no callback comes after this."""
        self._stopped = True
        if self._server is not None:
            self._server.close()
        dialers, self._dialers = list(self._dialers.values()), {}
        for task in dialers:
            task.cancel()
        await asyncio.gather(*dialers, return_exceptions=True)
        connections = [*self._live.values(), *self._strangers]
        self._live.clear()
        self._strangers.clear()
        for connection in connections:
            connection.close()
        for connection in connections:
            await connection.closed.wait()
        if self._server is not None:
            await self._server.wait_closed()

    def move(self, peer: str, address: tuple[str, int]) -> None:
        """The peer is dialed at this address from now on. Who it is, is not a matter of where it is: it proves that anew."""
        self._addresses[peer] = address

    def meet(self, addresses: Mapping[str, tuple[str, int]]) -> None:
        """From now on there may be connections with these. What is open stays so, until somebody closes it."""
        own = self.config.node
        self._addresses = {**addresses, own: self._addresses[own]}
        if self._server is not None and not self._stopped:
            self._dial()

    def silence(self) -> None:
        """Close every connection and accept none; `stop` still has to be called."""
        self._stopped = True
        for connection in [*self._live.values(), *self._strangers]:
            connection.close()

    def send_messages(self, peer: str, messages: Sequence[Message]) -> None:
        """Raft messages, in order. Without a connection they are dropped, as the network may."""
        connection = self._live.get(peer)
        if connection is None:
            return
        if len(messages) == 1:
            message = messages[0]
            if message is not self._last_message:
                self._last_message = message
                said = message if isinstance(message, Append | Ack) else encode(message)
                self._last_body = _encode_msgpack((KIND_RAFT, (said,)))
            connection.send_body(self._last_body)
            return
        packed: list[bytes] = []
        size = 0
        for message in messages:
            packed.append(_encode_msgpack(encode(message)))
            size += len(packed[-1])
            if size >= FRAME_TARGET_BYTES:
                connection.send_body(pack_body(KIND_RAFT, packed))
                packed, size = [], 0
        if packed:
            connection.send_body(pack_body(KIND_RAFT, packed))

    def send_payloads(self, peer: str, payloads: Sequence[bytes]) -> None:
        """Application messages, in order, in one frame."""
        connection = self._live.get(peer)
        if connection is not None and payloads:
            connection.send_body(msgpack.packb([KIND_APPLICATION, list(payloads)]))

    def unsent_bytes(self, peer: str) -> int:
        """What waits in the peer's send buffer."""
        connection = self._live.get(peer)
        return 0 if connection is None else connection.unsent_bytes

    # What connections tell.

    def hello_to(self, peer: str) -> bytes:
        """A fresh hello."""
        nonce = self._new_nonce(NONCE_BYTES)
        return hello(self.config.cluster, self.config.node, peer, nonce, self.gate.introduce())

    def check_hello(self, data: bytes) -> tuple[str, Introduction]:
        """The peer that a hello is from, if it is meant for us, and what it says of itself. Raises
        `Rejected`."""
        cluster, sender, receiver, introduction = parse_hello(data)
        if cluster != self.config.cluster:
            raise Rejected("another cluster")
        is_judged = self._is_gated or sender in self._addresses
        if receiver != self.config.node or sender == receiver or not is_judged:
            raise Rejected("another node")
        return sender, introduction

    def disconnect(self, peer: str) -> None:
        """Close the connection with a peer; it will have to introduce itself again."""
        connection = self._live.get(peer)
        if connection is not None:
            connection.close()

    def admit(self, connection: PeerConnection) -> bool:
        """A new connection that has proved nothing yet. Those that this node dials are few, and do not count."""
        if self._stopped:
            connection.close()
            return False
        if not connection.dialed:
            at_the_door = [each for each in self._strangers if not each.dialed]
            if len(at_the_door) >= STRANGERS_MAX:
                del self._strangers[at_the_door[0]]
                at_the_door[0].reject("too many strangers")
        self._strangers[connection] = None
        return True

    def note_rejected(self, reason: str, peer: str | None, address: object, detail: str) -> None:
        """A connection is closed because of what its other end sent."""
        at = str(address[0]) if isinstance(address, tuple) else "an address unknown"
        now = asyncio.get_running_loop().time()
        self._rejections.add(reason, peer=peer, at=at, detail=detail, now=now)

    def established(self, connection: PeerConnection) -> None:
        """Both sides have proved the secret: this is now the one connection with the peer."""
        peer = connection.peer or ""
        self._strangers.pop(connection, None)
        older = self._live.pop(peer, None)
        if older is not None:
            older.close()
            self.receiver.on_disconnected(peer)
        self._live[peer] = connection
        self.stats.connections += 1
        self._rejections.forget(peer)
        log.info("peer_connected", extra={"peer": peer})
        self.receiver.on_connected(peer)

    def lost(self, connection: PeerConnection) -> None:
        """The socket is gone."""
        self._strangers.pop(connection, None)
        peer = connection.peer or ""
        if self._live.get(peer) is connection:
            del self._live[peer]
            log.info("peer_lost", extra={"peer": peer, "reason": connection.ended})
            self.receiver.on_disconnected(peer)

    async def _keep_dialing(self, peer: str) -> None:
        loop = asyncio.get_running_loop()
        while True:
            host, port = self._addresses[peer]
            try:
                async with asyncio.timeout(DIAL_SECONDS):
                    _, connection = await loop.create_connection(
                        lambda: PeerConnection(self, peer), host, port
                    )
            except OSError:  # includes the timeout; the peer is simply not there yet
                connection = None
            pause = REDIAL_SECONDS
            if connection is not None:
                await connection.closed.wait()
                if connection.was_refused:
                    pause = REFUSED_REDIAL_SECONDS
            await asyncio.sleep(self._rng.uniform(*pause))
