"""Whether other machines can reach the addresses on which this node listens.

Rule: only names are looked up here, as the sockets did a moment before. What comes of it is a warning: a cluster on one machine may
be meant.
"""

from __future__ import annotations

import asyncio
import ipaddress
import socket
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from holdfast_coordinator.config.types import Address, NodeConfig


async def only_here(node: NodeConfig) -> list[Address]:
    """The addresses of `node` whose names are those of loopback on this machine. Debian writes a machine's own name into its
    /etc/hosts so, as 127.0.1.1."""
    return [
        address
        for address in (node.http, node.raft, node.redis)
        if address is not None and not address.is_loopback and await _resolves_to_loopback(address)
    ]


async def _resolves_to_loopback(address: Address) -> bool:
    loop = asyncio.get_running_loop()
    try:
        known = await loop.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)
    except OSError:
        return False  # the sockets knew it
    return all(
        ipaddress.ip_address(str(sockaddr[0]).partition("%")[0]).is_loopback
        for *_, sockaddr in known
    )
