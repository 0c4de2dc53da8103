"""The network interface of live runs: node addresses, link faults, and test messages that confirm the faults.

Links are directed. A cut is silent, like an unplugged cable: the sender gets neither an error nor a response. The implementations
are `namespaces` (the Linux network stack; needs root) and `proxies` (TCP proxies inside the harness; needs no privileges).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

Link = tuple[str, str]
"""A directed link as (sender, receiver). Each is a node name or `CLIENTS`."""
CLIENTS = "clients"
"""The name that stands for all clients at one end of a link."""


class Unavailable(Exception):
    """A live run cannot be set up as requested on this machine. The message says what is missing."""


class Network(Protocol):
    """A network between nodes and clients that can inject link faults. `async with` sets it up and tears it down."""

    kind: str
    """The implementation's name in options and reports: `namespaces` or `proxies`."""

    def addresses(self, reader: str) -> Mapping[str, tuple[str, str]]:
        """Return each node's (HTTP, Raft) addresses as node `reader` must configure them. Its own are its listen addresses."""
        ...

    def client_address(self, node: str) -> str:
        """Return the host:port at which clients reach `node`."""
        ...

    def command_prefix(self, node: str) -> Sequence[str]:
        """Return the command prefix that gives a program the node's view of the network, for example by entering its namespace."""
        ...

    def unsupported_faults(self) -> dict[str, str]:
        """Return the fault kinds that this network cannot inject, each with the reason. Call this after setup."""
        ...

    async def cut(self, links: Sequence[Link]) -> None:
        """Silently block all traffic on the given directed links."""
        ...

    async def heal(self, links: Sequence[Link]) -> None:
        """Restore traffic on the given links."""
        ...

    async def set_delay(self, node: str, milliseconds: int) -> str:
        """Delay the node's outgoing traffic by about `milliseconds` (0 ends the delay), and return a description for the report."""
        ...

    async def set_loss(self, node: str, percent: int) -> str:
        """Drop `percent` of the node's outgoing packets (0 ends the loss), and return a description for the report."""
        ...

    async def probe_link(self, link: Link) -> bool:
        """Send a test message over the link and return whether it arrives, to confirm that a cut is in effect or healed."""
        ...

    async def count_impaired(self, node: str) -> int:
        """Return how many of the node's packets or chunks were delayed or dropped since the last `set_delay` or `set_loss`."""
        ...
