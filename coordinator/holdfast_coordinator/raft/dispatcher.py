"""Dispatch of peer network events to the Raft kernel and the host."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from holdfast_coordinator.raft.resources import EngineResources

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from holdfast_coordinator.raft.core.messages import Message
    from holdfast_coordinator.raft.ports import Host


@dataclass(eq=False, repr=False)
class PeerEventDispatcher:
    """Receiver that forwards peer network events to the kernel and the host until the engine fails."""

    _resources: EngineResources
    _host: Host
    _wake: Callable[[], None]
    _fail: Callable[[Exception], None]

    def on_connected(self, peer: str) -> None:
        """Report a new peer connection to the kernel and the host."""
        if (kernel := self._resources.healthy_kernel) is None:
            return
        try:
            kernel.on_peer_connected(peer)
            self._host.on_peer_connected(peer)
        except Exception as error:  # noqa: BLE001 - any error stops the engine
            self._fail(error)
        self._wake()

    def on_disconnected(self, peer: str) -> None:
        """Report a closed peer connection to the kernel."""
        if (kernel := self._resources.healthy_kernel) is not None:
            kernel.on_peer_disconnected(peer)
            self._wake()

    def on_messages(self, peer: str, messages: Sequence[Message]) -> None:
        """Pass a peer's Raft messages to the kernel, and schedule a round if one is needed."""
        if (kernel := self._resources.healthy_kernel) is None:
            return
        limits = self._resources.limits
        if limits is not None and not limits.has_log and not limits.admit_messages(messages):
            return
        is_round_due = False
        try:
            for message in messages:
                is_round_due |= kernel.receive(peer, message)
        except Exception as error:  # noqa: BLE001 - any error stops the engine
            self._fail(error)
        if is_round_due:
            self._wake()

    def on_payloads(self, peer: str, payloads: Sequence[bytes]) -> None:
        """Pass a peer's application messages to the host."""
        if self._resources.healthy_kernel is None:
            return
        try:
            for payload in payloads:
                self._host.on_message(peer, payload)
        except Exception as error:  # noqa: BLE001 - any error stops the engine
            self._fail(error)

    def on_send_buffer_full(self, peer: str) -> None:
        """Pause replication to a peer whose send buffer is full."""
        if (kernel := self._resources.healthy_kernel) is not None:
            kernel.pause_peer(peer)

    def on_send_buffer_drained(self, peer: str) -> None:
        """Resume replication to a peer whose send buffer has drained."""
        if (kernel := self._resources.healthy_kernel) is not None:
            kernel.resume_peer(peer)
            self._wake()
