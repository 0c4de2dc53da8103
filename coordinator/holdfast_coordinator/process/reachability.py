"""Detects listen addresses that other machines cannot reach because they resolve to loopback.

The result is only a warning, since a single-machine cluster may be intended.
"""

from __future__ import annotations

import asyncio
import ipaddress
import socket
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from holdfast_coordinator.config.types import Address, NodeConfig


async def find_loopback_hostnames(node: NodeConfig) -> list[Address]:
    """Return the node's addresses whose host names resolve to loopback on this machine.

    Debian, for example, maps the machine's own name to 127.0.1.1 in /etc/hosts.
    """
    return [
        address
        for address in node.addresses.values()
        if not address.is_loopback and await _resolves_to_loopback(address)
    ]


async def _resolves_to_loopback(address: Address) -> bool:
    loop = asyncio.get_running_loop()
    try:
        known = await loop.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)
    except OSError:
        return False  # reported when the listener is bound
    return all(
        ipaddress.ip_address(str(sockaddr[0]).partition("%")[0]).is_loopback
        for *_, sockaddr in known
    )
