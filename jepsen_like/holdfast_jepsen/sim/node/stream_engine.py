"""A simulated engine that also runs the product's peer transport and rollback detector, on simulated byte streams."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, cast

from holdfast_coordinator.raft.core.messages import Ack, Append, Message
from holdfast_jepsen.sim.net.streams import StreamEnd, StreamNetwork
from holdfast_jepsen.sim.node.engine import SimulatedEngine
from holdfast_jepsen.sim.node.observed_rollback_detector import ObservedRollbackDetector

if TYPE_CHECKING:
    from collections.abc import Sequence

    from holdfast_jepsen.sim.net.messages import Network


class StreamEngine(SimulatedEngine):
    """An engine on byte streams, which checks that each peer decodes exactly what was sent."""

    network_class: ClassVar[type[Network]] = StreamNetwork

    def _list_replacements(self) -> dict[str, Any]:
        detector = partial(ObservedRollbackDetector, server=self.server)
        return super()._list_replacements() | {"RollbackDetector": detector}

    def _check_outgoing(self, peer: str, messages: Sequence[Message]) -> None:
        super()._check_outgoing(peer, messages)
        self._check_no_resend(peer, messages)
        highest = self.server.acknowledged_by_term
        for each in messages:
            if type(each) is Ack and each.success:
                highest[each.term] = max(highest.get(each.term, 0), each.next_index - 1)
        if (half := self.stream_to(peer)) is not None:
            half.messages_in_flight.extend(messages)

    def _receive_checked_messages(self, peer: str, messages: Sequence[Message]) -> None:
        """Check that the received Raft messages are the next ones that the peer sent, and pass them to the Raft engine."""
        server = self.server
        if (half := self.stream_to(peer)) is not None:
            sent = half.other.messages_in_flight
            if list(messages) != [sent.popleft() for _ in messages if sent]:
                server.invariants.report_violation(
                    f"{server.name} hears {messages} from {peer}, which has said something else"
                )
        server.witness.on_messages(peer, messages)
        super()._receive_checked_messages(peer, messages)

    def stream_to(self, peer: str) -> StreamEnd | None:
        """Return this node's end of the stream to a peer, or None if they are not connected."""
        network = cast("Any", self._resources.network)
        connection = None if network is None else network._connections.get(peer)
        return None if connection is None else connection._transport

    def _check_no_resend(self, peer: str, messages: Sequence[Message]) -> None:
        """Report a violation if the leader resends entries that the peer has already acknowledged."""
        for message in messages:
            if type(message) is not Append or not message.entries or not self.is_leader:
                continue
            last = message.prev_index + len(message.entries)
            known = self.status.match_index.get(peer, 0)
            if last <= known:
                self.server.invariants.report_violation(
                    f"{self.node} sends entry {last} to {peer}, which has acknowledged {known}"
                )
