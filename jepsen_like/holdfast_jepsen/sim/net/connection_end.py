"""What the simulated sockets of clients (`tcp`) and of peers (`streams`) have in common."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from holdfast_jepsen.sim.world import Actor


class ConnectionEnd(asyncio.Transport):
    """One end of a simulated connection, which `process` has to the host `peer`."""

    def __init__(self, process: Actor, peer: str) -> None:
        super().__init__({"peername": (peer, 1)})
        self.process = process
        self.peer = peer
        self.protocol: Any = None
        self.is_open = True

    def is_closing(self) -> bool:
        """Return whether this end is closing or closed."""
        return not self.is_open

    def report_loss(self, error: OSError | None) -> None:
        """Mark this end as closed, and call the protocol's `connection_lost` at most once."""
        self.is_open = False
        protocol, self.protocol = self.protocol, None
        if protocol is not None:
            protocol.connection_lost(error)


def finish_connecting(connected: asyncio.Future[Any], socket: ConnectionEnd | None) -> None:
    """Give the dialer its socket, or None for a refusal. Close the socket if the dialer has given up."""
    if not connected.done():
        connected.set_result(socket)
    elif socket is not None:
        socket.close()
