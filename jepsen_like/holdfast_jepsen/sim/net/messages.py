"""The simulated network that carries message objects between nodes, on ordered connections that can break, stall or be replaced.

The network guarantees only what the product's transport does:

* Each pair of nodes has one connection. Messages arrive in order, or the connection breaks.
* The newest connection wins: messages in flight on an older one are never delivered.
* A blocked direction stalls its messages, as TCP would retransmit them. After `SILENCE_TIMEOUT_NS` the connection breaks.

The network inspects a message's type only for faults that target one type. All times are in nanoseconds.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partialmethod
from typing import TYPE_CHECKING, Any

from holdfast_coordinator.raft.core.messages import (
    PreVote,
    PreVoteRequest,
    SnapshotChunk,
    Vote,
    VoteRequest,
)
from holdfast_coordinator.raft.transport.peer_connection import NetworkListener, TransportStats
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.sim.net import codec
from holdfast_jepsen.sim.world import Actor, World
from holdfast_jepsen.units import MILLISECOND, SECOND

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

SILENCE_TIMEOUT_NS = 3 * SECOND
"""The time without traffic after which a connection breaks, as in the product's transport."""
RETRANSMISSION_NS = 200 * MILLISECOND
"""TCP's retransmission timeout, which is the delay that each packet loss adds."""
REDIAL_DELAY_NS = (50 * MILLISECOND, 250 * MILLISECOND)
LATE_VOTE_PROBABILITY = 0.3
"""The probability that an election message is delayed, in a run that delays them."""
ELECTION_MESSAGES = frozenset((PreVoteRequest, PreVote, VoteRequest, Vote))


class MessageTransport:
    """A substitute for one process's `PeerNetwork`. An `epoch` is the serial number of a connection."""

    stats = TransportStats()

    def __init__(self, network: Network, process: Actor, receiver: NetworkListener) -> None:
        self.process, self.receiver, self._network = process, receiver, network
        self._epochs: dict[str, int] = {}

    # The part of `PeerNetwork` that seeds use. Their processes are killed, and never shut down.

    async def start(self, _listen: tuple[str, int]) -> None:
        """Let the network connect this process to its peers."""
        self._network.transports[self.process.name] = self

    @property
    def connected_peers(self) -> frozenset[str]:
        """Return the names of the peers with an open connection."""
        return frozenset(self._epochs)

    def send_messages(self, peer: str, content: Sequence[Any], kind: str = "raft") -> None:
        """Send messages once the process no longer blocks."""
        late = max(0, self.process.present - self._network.world.now)
        self._network.send(self.process.name, peer, kind, list(content), after=late)

    send_application_messages = partialmethod(send_messages, kind="application")

    def unsent_bytes(self, _peer: str) -> int:
        """Return 0, because there is no send buffer."""
        return 0

    def disconnect(self, peer: str) -> None:
        """Break the connection to a peer."""
        self._network.reset(self.process.name, peer)

    def close_connections(self) -> None:
        """Stop sending and receiving."""
        self._epochs.clear()

    def set_members(self, _addresses: Any) -> None:
        """Do nothing, because `Network.handshake` decides which nodes connect."""

    # Network events.

    def on_connected(self, peer: str, epoch: int) -> None:
        """Use a new connection to a peer, unless a newer one exists."""
        self._network.world.note(f"{self.process.name} connected {peer} {epoch}")
        if epoch >= self._epochs.get(peer, 0):
            self._epochs[peer] = epoch
            self.receiver.on_connected(peer)

    def on_disconnected(self, peer: str, epoch: int) -> None:
        """Report the end of the current connection to a peer."""
        if self._epochs.get(peer) == epoch:
            del self._epochs[peer]
            self.receiver.on_disconnected(peer)

    def on_delivery(self, peer: str, epoch: int, kind: str, content: list[Any]) -> None:
        """Pass on what a peer has sent on its current connection."""
        self._network.world.note(f"{self.process.name} {peer} {kind} {len(content)}")
        if self._epochs.get(peer) == epoch:
            receiver = self.receiver
            (receiver.on_payloads if kind == "application" else receiver.on_messages)(peer, content)


@dataclass(slots=True)
class _Connection:
    epoch: int
    arrivals: dict[str, int] = field(default_factory=dict)
    stalled: dict[str, list[tuple[str, Any]]] = field(default_factory=dict)


class Network:
    """A network that carries message objects between nodes, with methods and rates to inject faults.

    `carry`, if given, transforms each Raft message in transit, for example by a round trip through the codec.
    """

    def __init__(
        self, world: World, rng: Rng, *, carry: Callable[[Any], Any] | None = None
    ) -> None:
        self.world = world
        self.latency = (200_000 * world.pace, 800_000 * world.pace)
        """The minimum and maximum one-way latency, in nanoseconds."""
        self.duplicates = 0.0
        """The probability that Raft messages arrive twice. TCP never duplicates, but the kernel must tolerate it."""
        self._rng = rng
        self._carry = carry
        self._machines: set[str] = set()
        self.transports: dict[str, MessageTransport] = {}
        """The transport of each machine's latest process."""
        self._connections: dict[tuple[str, str], _Connection] = {}
        self._blocked: set[tuple[str, str]] = set()
        self._delays: dict[tuple[str, str], int] = {}
        self._epoch = 0
        self.handshake: Callable[[str, str], bool] = lambda one, other: True
        """Runs the handshake of two nodes, and returns whether they accept each other. The cluster sets it."""
        self.losses = 0.0
        """The probability that a transmission is lost, and so delayed by a retransmission."""
        self.corruption = 0.0
        """The probability that a transmission is corrupted. If the receiver rejects it, the connection breaks."""
        self.lost_chunks = 0.0
        """The probability that a snapshot chunk is dropped."""
        self.votes_late_by = 0
        """The maximum delay of an election message and all that follow it, which makes it arrive during the next election."""
        self.rewrite: Callable[[str, Sequence[Any]], list[Any]] | None = None
        """Given a sender and its Raft messages, returns those that arrive."""
        self.on_fault_hit: Callable[[str], None] = lambda kind: None
        """Called with the fault kind each time a fault affects a message."""
        self._silence = SILENCE_TIMEOUT_NS * world.pace
        self._disturbed: dict[tuple[str, str], int] = {}
        """The time of each pair's last connect, disconnect, delay or corruption. During a delay it lies in the future."""
        self._blocked_since: dict[tuple[str, str], int] = {}
        """The time at which each direction was last blocked."""

    def add(self, name: str) -> None:
        """Attach a machine to the network, and start connecting it to all others."""
        for other in sorted(self._machines):
            self._redial(_pair(name, other))
        self._machines.add(name)

    # Faults.

    def block(self, sender: str, receiver: str) -> None:
        """Stall all traffic from `sender` to `receiver` until `unblock` is called."""
        self._blocked.add((sender, receiver))
        self._blocked_since[sender, receiver] = self.world.now
        self._record_disturbance(_pair(sender, receiver))
        connection = self._connections.get(_pair(sender, receiver))
        if connection is not None:
            self.world.after(
                self._silence, self._break_if_blocked, sender, receiver, connection.epoch
            )

    def unblock(self, sender: str, receiver: str) -> None:
        """Reopen the direction from `sender` to `receiver`, and deliver its stalled messages in order."""
        if (sender, receiver) not in self._blocked:
            return
        self._blocked.discard((sender, receiver))
        self._record_disturbance(_pair(sender, receiver))
        self._send_stalled(sender, receiver)

    def _send_stalled(self, sender: str, receiver: str) -> None:
        if (connection := self._connections.get(_pair(sender, receiver))) is not None:
            for kind, content in connection.stalled.pop(receiver, []):
                self._deliver_later(sender, receiver, kind, content, 0)

    def heal(self) -> None:
        """Unblock all links, and end all delays and message faults."""
        for sender, receiver in sorted(self._blocked):
            self.unblock(sender, receiver)
        self._delays.clear()
        self.duplicates = self.losses = self.corruption = self.lost_chunks = 0.0
        self.votes_late_by, self.rewrite = 0, None

    def _record_disturbance(self, pair: tuple[str, str], until: int = 0) -> None:
        self._disturbed[pair] = max(self._disturbed.get(pair, 0), self.world.now, until)

    def is_healthy_since(self, one: str, other: str, instant: int) -> bool:
        """Return whether two nodes have stayed on the same connection since time `instant`, with no network fault between them."""
        pair = _pair(one, other)
        is_calm = self._is_open(pair) and self._disturbed.get(pair, 0) <= instant
        return is_calm and self._has_one_connection(pair)

    def _has_one_connection(self, pair: tuple[str, str]) -> bool:
        return pair in self._connections

    def _is_open(self, pair: tuple[str, str]) -> bool:
        return pair not in self._blocked and pair[::-1] not in self._blocked

    def is_cut_since(self, one: str, other: str, instant: int) -> bool:
        """Return whether both directions between two nodes have been blocked since `instant`."""
        return all(
            link in self._blocked and self._blocked_since[link] <= instant
            for link in ((one, other), (other, one))
        )

    def is_blocked(self, sender: str, receiver: str) -> bool:
        """Return whether traffic from `sender` to `receiver` is blocked."""
        return (sender, receiver) in self._blocked

    @property
    def is_slow(self) -> bool:
        """Return whether a fault delays, loses or corrupts traffic on any link."""
        return any((self.losses, self.corruption, self.lost_chunks, *self._delays.values()))

    def delay(self, sender: str, receiver: str, nanoseconds: int) -> None:
        """Add a random latency of up to `nanoseconds` to one direction until `heal` is called. 0 removes it."""
        self._delays[sender, receiver] = nanoseconds

    def reset(self, one: str, other: str) -> bool:
        """Break the connection between two nodes and notify both ends. Return False if they are not connected."""
        pair = _pair(one, other)
        connection = self._connections.pop(pair, None)
        if connection is None:
            return False
        self._notify_disconnected(pair, connection.epoch)
        self._redial(pair)
        return True

    def supersede(self, one: str, other: str) -> bool:
        """Replace the connection between two nodes with a new one, without first telling them that the old one has closed.

        Return False if they are not connected, or if the new handshake fails.
        """
        pair = _pair(one, other)
        if pair not in self._connections or not self.handshake(*pair):
            return False
        del self._connections[pair]
        self._connect(pair)
        return True

    def on_process_died(self, name: str, *, silently: bool) -> None:
        """Break the connections of a dead process. With `silently`, its machine lost power and the peers must time out."""
        for pair in sorted(self._connections):
            if name not in pair:
                continue
            if silently:
                epoch = self._connections.pop(pair).epoch
                self.world.after(self._silence, self._break, pair, epoch)
                self._redial(pair)
            else:
                self.reset(*pair)

    def on_process_stalled(self, name: str, duration: int) -> None:
        """Schedule the timeout of a stalled node's connections, if the stall's `duration` exceeds `SILENCE_TIMEOUT_NS`."""
        if duration > self._silence:
            for pair in sorted(self._connections):
                if name in pair:
                    self.world.after(
                        self._silence, self._break, pair, self._connections[pair].epoch
                    )

    # Traffic.

    def send(self, sender: str, receiver: str, kind: str, content: Any, *, after: int = 0) -> bool:
        """Send Raft messages or payloads, `after` nanoseconds from now. Return False if the nodes are not connected."""
        pair = (sender, receiver) if sender < receiver else (receiver, sender)
        connection = self._connections.get(pair)
        if connection is None:
            return False
        if self.corruption and self._rng.chance(self.corruption):
            self.on_fault_hit("corrupt")
            self._record_disturbance(_pair(sender, receiver))
            # Corruption has its own random stream, so that it affects only this message.
            content = codec.round_trip_corrupted(kind, content, Rng(self.world.now, "damage"))
            if content is None:
                self.reset(sender, receiver)
                return True
        if self.lost_chunks and kind == "raft":
            self._record_disturbance(pair)
            content = self._without_chunks(content)
        if self.rewrite is not None and kind == "raft":
            self._record_disturbance(pair)
            content = self.rewrite(sender, content)
        if kind == "raft" and self._carry is not None:
            content = [self._carry(message) for message in content]
        if (sender, receiver) in self._blocked:
            connection.stalled.setdefault(receiver, []).append((kind, content))
        else:
            self._deliver_later(sender, receiver, kind, content, after)
        return True

    def draw_latency(self) -> int:
        """Return a random one-way latency in nanoseconds."""
        return self._rng.between(*self.latency)

    # Delivery and connection management.

    def _without_chunks(self, content: list[Any]) -> list[Any]:
        chance, share = self._rng.chance, self.lost_chunks
        left = [m for m in content if not (isinstance(m, SnapshotChunk) and chance(share))]
        if len(left) < len(content):
            self.on_fault_hit("lost-chunks")
        return left

    def _deliver_later(
        self, sender: str, receiver: str, kind: str, content: Any, after: int
    ) -> None:
        connection = self._connections[_pair(sender, receiver)]
        at = expected = self.world.now + after + self.draw_latency()
        if self._delays and (delay := self._delays.get((sender, receiver), 0)):
            self.on_fault_hit("slow-links")
            at, expected = at + self._rng.below(delay), 0
        may_be_late = self.votes_late_by and content and type(content[0]) in ELECTION_MESSAGES
        if may_be_late and self._rng.chance(LATE_VOTE_PROBABILITY):
            at += self._rng.below(self.votes_late_by)
        while self.losses and self._rng.chance(self.losses):
            self.on_fault_hit("losses")
            at += RETRANSMISSION_NS * self.world.pace
        if at > expected:
            self._record_disturbance(_pair(sender, receiver), at)
        if at < (earliest := connection.arrivals.get(receiver, 0)):
            at = earliest  # waiting behind an earlier message is no fault of the link
        connection.arrivals[receiver] = at
        end, epoch, put = self.transports[receiver], connection.epoch, self.world.at
        put(at, end.on_delivery, sender, epoch, kind, content, actor=end.process)
        if self.duplicates and kind == "raft" and self._rng.chance(self.duplicates):
            self.on_fault_hit("duplicates")
            at += self.draw_latency()
            put(at, end.on_delivery, sender, epoch, kind, content, actor=end.process)

    def _notify_disconnected(self, pair: tuple[str, str], epoch: int) -> None:
        for name, other in (pair, pair[::-1]):
            end, latency = self.transports[name], self.draw_latency()
            self.world.after(latency, end.on_disconnected, other, epoch, actor=end.process)

    def _break(self, pair: tuple[str, str], epoch: int) -> None:
        connection = self._connections.get(pair)
        if connection is not None and connection.epoch == epoch:
            self.reset(*pair)
        else:
            self._notify_disconnected(pair, epoch)  # an end may have missed the newer connection

    def _break_if_blocked(self, sender: str, receiver: str, epoch: int) -> None:
        if (sender, receiver) in self._blocked:
            self._break(_pair(sender, receiver), epoch)

    def _redial(self, pair: tuple[str, str]) -> None:
        delay = self._rng.between(*REDIAL_DELAY_NS) * self.world.pace
        self.world.after(delay, self._dial, pair)

    def _dial(self, pair: tuple[str, str]) -> None:
        if pair in self._connections:
            return
        is_up = all(end and not end.process.is_paused for end in map(self.transports.get, pair))
        if self._is_open(pair) and is_up and self.handshake(*pair):
            self._connect(pair)
        else:
            self._redial(pair)

    def _connect(self, pair: tuple[str, str]) -> None:
        """Establish a connection. As in the product's handshake, one end is ready before the other."""
        self._epoch += 1
        connection = self._connections[pair] = _Connection(self._epoch)
        self._record_disturbance(pair)
        at = self.world.now
        for name, other in (pair, (pair[1], pair[0])):
            at += 2 * self.draw_latency()
            end = self.transports[name]
            connection.arrivals[name] = at
            self.world.at(at, end.on_connected, other, self._epoch, actor=end.process)


def _pair(one: str, other: str) -> tuple[str, str]:
    return (one, other) if one < other else (other, one)


def links(names: Sequence[str]) -> list[tuple[str, str]]:
    """Return every ordered pair of distinct node names."""
    return [(one, other) for one in names for other in names if one != other]
