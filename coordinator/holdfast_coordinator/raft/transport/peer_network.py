"""A node's peer network, which listens, dials and keeps one connection to each peer.

* The node with the lower name dials, so the two never race.
* A new connection replaces the older one, which delivers nothing more (D4 in docs/internals/engine.md). Another process must wait
  until the older one has closed or missed a keepalive, so that a clone cannot displace a live node.
* The number of unauthenticated connections is bounded.
* The set of peers can change at run time (`set_members`). A non-member learns that it is rejected only after proving
  that it knows the secret.
* A connection uses the acceptor's primary secret. When that changes, the acceptor asks for a new connection, and the old one
  serves until it is replaced: followers that lose their connection to the leader would start an election at once.

The handshake and framing are in peer_connection.py.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
from typing import TYPE_CHECKING

import msgpack
import msgspec

from holdfast_coordinator.raft.core.messages import Message, encode
from holdfast_coordinator.raft.membership.peers import HandshakeIdentity, HandshakeVerdict
from holdfast_coordinator.raft.transport import frames, run_frames
from holdfast_coordinator.raft.transport.peer_connection import (
    FRAME_TARGET_BYTES,
    NetworkListener,
    PeerConnection,
    PeerPolicy,
    TransportConfig,
    TransportStats,
)
from holdfast_coordinator.raft.transport.rejections import RejectionLog

if TYPE_CHECKING:
    import random
    from collections.abc import Callable, Mapping, Sequence

    from holdfast_coordinator.config.certificates import PeerCertificates
    from holdfast_coordinator.raft.membership.rollback import RollbackDetector

log = logging.getLogger("holdfast_coordinator.raft.transport")

_encode_msgpack = msgspec.msgpack.Encoder().encode

UNAUTHENTICATED_MAX = 64
"""The maximum number of incoming connections that have not yet authenticated.

Beyond it the oldest is closed. A peer authenticates in milliseconds, so idle connections cannot lock it out.
"""
DIAL_SECONDS = 2.0
REDIAL_SECONDS = (0.05, 0.25)
"""The range of the random delay between connection attempts, which keeps nodes from dialing in step."""
REFUSED_REDIAL_SECONDS = (0.5, 1.0)
"""The range of the longer reconnect delay after a rejection, which only an operator can resolve."""


class AcceptAllPeers:
    """The default peer policy, which accepts every peer that knows the cluster secret."""

    def build_introduction(self) -> HandshakeIdentity:
        """Return an empty identity for the handshake."""
        return HandshakeIdentity()

    def check_peer(self, peer: str, theirs: HandshakeIdentity) -> HandshakeVerdict:
        """Accept the peer unconditionally."""
        return HandshakeVerdict()

    def on_peer_accepted(
        self, peer: str, theirs: HandshakeIdentity, verdict: HandshakeVerdict
    ) -> bool:
        """Keep the connection open without recording the peer."""
        return True

    def on_refused_by_peer(self, peer: str, code: str) -> None:
        """Ignore a peer's rejection of this node."""


class PeerNetwork:
    """The manager of one node's connections to its peers."""

    def __init__(
        self,
        config: TransportConfig,
        receiver: NetworkListener,
        *,
        rng: random.Random,
        new_nonce: Callable[[int], bytes],
        gate: PeerPolicy | None = None,
        certificates: PeerCertificates | None = None,
        rollback_detector: RollbackDetector | None = None,
    ) -> None:
        """Create the network, which uses TLS on every connection if `certificates` are given."""
        self.config = config
        self.certificates = certificates
        self.gate: PeerPolicy = gate if gate is not None else AcceptAllPeers()
        self.rollback_detector = rollback_detector
        self._is_gated = gate is not None
        self.receiver = receiver
        self.idle_allowance_seconds = 0.0
        """The time added to the idle timeout while slow disks keep healthy peers silent."""
        self.older_runs: dict[str, bytes] = {}
        """For each peer, the id of the last of its processes that has reported too old a release."""
        self._rejections = RejectionLog(config.node)
        self.stats = TransportStats(rejected=self._rejections.counts)
        self._rng = rng
        self._new_nonce = new_nonce
        self._addresses = dict(config.members)
        self._connections: dict[str, PeerConnection] = {}
        self._unauthenticated: dict[PeerConnection, None] = {}
        """The connections that have not completed the handshake, oldest first."""
        self._server: asyncio.Server | None = None
        self._dialers: dict[str, asyncio.Task[None]] = {}
        self._stopped = False

    @property
    def connected_peers(self) -> frozenset[str]:
        """The names of the currently connected peers."""
        return frozenset(self._connections)

    async def start(self, listen: tuple[str, int] | None = None) -> None:
        """Start listening and dialing peers, raising `OSError` if the address cannot be bound.

        The network listens on `listen`, or else on the address at which its peers dial it.
        """
        host, port = listen or self.config.members[self.config.node]
        self._server = await asyncio.get_running_loop().create_server(
            lambda: PeerConnection(self, None), host, port, reuse_address=True
        )
        self._update_dialers()

    def _update_dialers(self) -> None:
        """Start and cancel dialer tasks to match the current set of peers."""
        for peer in self._dialers.keys() - self._addresses.keys():
            self._dialers.pop(peer).cancel()
        loop = asyncio.get_running_loop()
        for peer in sorted(self._addresses.keys() - self._dialers.keys()):
            if peer > self.config.node:
                task = loop.create_task(self._run_reconnect_loop(peer), name=f"raft dials {peer}")
                self._dialers[peer] = task

    async def stop(self) -> None:
        """Close the listening socket and all connections; no callback runs afterwards."""
        self._stopped = True
        if self._server is not None:
            # asyncio leaks a socket that it has accepted but not yet wrapped when its server closes (CPython issue 109564).
            # A task that a timer wakes runs after those wrappers, and before the next accept.
            await asyncio.sleep(1e-6)
            self._server.close()
        dialers, self._dialers = list(self._dialers.values()), {}
        for task in dialers:
            task.cancel()
        await asyncio.gather(*dialers, return_exceptions=True)
        connections = [*self._connections.values(), *self._unauthenticated]
        self._connections.clear()
        self._unauthenticated.clear()
        for connection in connections:
            connection.close()
        for connection in connections:
            await connection.closed.wait()
        if self._server is not None:
            await self._server.wait_closed()

    def set_members(self, addresses: Mapping[str, tuple[str, int]]) -> None:
        """Replace the set of peers and their addresses, leaving existing connections open."""
        own = self.config.node
        self._addresses = {**addresses, own: self._addresses[own]}
        if self._server is not None and not self._stopped:
            self._update_dialers()

    def close_connections(self) -> None:
        """Close all connections and refuse new ones; `stop` must still be called."""
        self._stopped = True
        self.disconnect_all()

    def disconnect_all(self) -> None:
        """Close all connections, including those still in their handshake."""
        for connection in [*self._connections.values(), *self._unauthenticated]:
            connection.close()

    def set_secrets(self, secret: bytes, secondary: bytes | None) -> None:
        """Replace the secrets, and replace the connections that use an outdated one."""
        self.config = dataclasses.replace(self.config, secret=secret, secondary_secret=secondary)
        for connection in [*self._connections.values(), *self._unauthenticated]:
            connection.check_secret()

    def send_messages(self, peer: str, messages: Sequence[Message]) -> None:
        """Send Raft messages to `peer` in order, dropping them if it is not connected."""
        connection = self._connections.get(peer)
        if connection is None:
            return
        if len(messages) == 1:
            connection.send_frame(_encode_msgpack((frames.KIND_RAFT, (encode(messages[0]),))))
            return
        packed: list[bytes] = []
        size = 0
        for message in messages:
            packed.append(_encode_msgpack(encode(message)))
            size += len(packed[-1])
            if size >= FRAME_TARGET_BYTES:
                connection.send_frame(frames.pack_body(frames.KIND_RAFT, packed))
                packed, size = [], 0
        if packed:
            connection.send_frame(frames.pack_body(frames.KIND_RAFT, packed))

    def send_application_messages(self, peer: str, payloads: Sequence[bytes]) -> None:
        """Send application messages to `peer` in one frame, dropping them if it is not connected."""
        connection = self._connections.get(peer)
        if connection is not None and payloads:
            connection.send_frame(msgpack.packb([frames.KIND_APPLICATION, list(payloads)]))

    def unsent_bytes(self, peer: str) -> int:
        """Return the number of bytes waiting in the send buffer for `peer`."""
        connection = self._connections.get(peer)
        return 0 if connection is None else connection.unsent_bytes

    # The `ConnectionOwner` interface.

    def build_hello(self, peer: str) -> bytes:
        """Build a handshake hello for `peer` with a fresh nonce."""
        marker = b"" if self.rollback_detector is None else run_frames.NONCE_MARKER
        nonce = marker + self._new_nonce(frames.NONCE_BYTES - len(marker))
        return frames.encode_hello(
            self.config.cluster, self.config.node, peer, nonce, self.gate.build_introduction()
        )

    def check_hello(self, data: bytes) -> tuple[str, HandshakeIdentity]:
        """Verify that a hello is addressed to this node, and return its sender and introduction.

        Raises:
            ConnectionRejected: The hello is malformed, or names the wrong cluster or node.
        """
        cluster, sender, receiver, introduction = frames.parse_hello(data)
        if cluster != self.config.cluster:
            raise frames.ConnectionRejected("another cluster")
        is_known_or_checked_later = self._is_gated or sender in self._addresses
        if receiver != self.config.node or sender == receiver or not is_known_or_checked_later:
            raise frames.ConnectionRejected("another node")
        return sender, introduction

    def disconnect(self, peer: str) -> None:
        """Close the connection to `peer`, forcing a new handshake."""
        connection = self._connections.get(peer)
        if connection is not None:
            connection.close()

    def refuse_older_peer(self, peer: str, release: str) -> None:
        """Close the connection to a peer whose `release` is too old, and refuse it until it has restarted."""
        connection = self._connections.get(peer)
        if connection is not None:
            connection.refuse_older_release(release)

    def find_connection(self, peer: str) -> PeerConnection | None:
        """Return the established connection to `peer`, or None."""
        return self._connections.get(peer)

    def register_connection(self, connection: PeerConnection) -> bool:
        """Register a new unauthenticated connection, returning False if the network has stopped.

        Outgoing connections are few, and do not count towards `UNAUTHENTICATED_MAX`.
        """
        if self._stopped:
            connection.close()
            return False
        if not connection.dialed:
            incoming = [each for each in self._unauthenticated if not each.dialed]
            if len(incoming) >= UNAUTHENTICATED_MAX:
                del self._unauthenticated[incoming[0]]
                incoming[0].reject("too many strangers")
        self._unauthenticated[connection] = None
        return True

    def record_rejection(self, reason: str, peer: str | None, address: object, detail: str) -> None:
        """Count a rejected connection, and log it if an operator can fix the cause."""
        at = str(address[0]) if isinstance(address, tuple) else "an unknown address"
        now = asyncio.get_running_loop().time()
        self._rejections.record(reason, peer=peer, at=at, detail=detail, now=now)

    def on_established(self, connection: PeerConnection) -> None:
        """Activate an authenticated connection, replacing any older one to the same peer."""
        peer = connection.peer or ""
        self._unauthenticated.pop(connection, None)
        older = self._connections.pop(peer, None)
        if older is not None:
            older.close()
            self.receiver.on_disconnected(peer)
        self._connections[peer] = connection
        self.stats.connections += 1
        self._rejections.reset_suppression(peer)
        log.info("peer_connected", extra={"peer": peer})
        self.receiver.on_connected(peer)
        connection.check_secret()  # it may have changed during the handshake

    def on_closed(self, connection: PeerConnection) -> None:
        """Unregister a closed connection, and notify the listener if it was the peer's active one."""
        self._unauthenticated.pop(connection, None)
        peer = connection.peer or ""
        if self._connections.get(peer) is connection:
            del self._connections[peer]
            log.info("peer_lost", extra={"peer": peer, "reason": connection.close_reason})
            self.receiver.on_disconnected(peer)

    async def _run_reconnect_loop(self, peer: str) -> None:
        loop = asyncio.get_running_loop()
        while True:
            host, port = self._addresses[peer]
            try:
                async with asyncio.timeout(DIAL_SECONDS):
                    _, connection = await loop.create_connection(
                        lambda: PeerConnection(self, peer), host, port
                    )
            except OSError:  # includes the timeout; the peer is not reachable yet
                connection = None
            pause = REDIAL_SECONDS
            if connection is not None:
                await connection.needs_replacement.wait()
                if not connection.close_reason:
                    continue  # still open: the secret has changed
                if connection.was_refused:
                    pause = REFUSED_REDIAL_SECONDS
            await asyncio.sleep(self._rng.uniform(*pause))
