"""Detects listen addresses that other machines cannot reach: those that resolve to loopback, or have the wrong IP family.

The results are only warnings, since a single-machine cluster or a translating proxy may be intended.
"""

from __future__ import annotations

import asyncio
import ipaddress
import socket
from typing import TYPE_CHECKING, Final

from holdfast_coordinator.config.listening import find_family_mismatch
from holdfast_coordinator.config.types import parse_ip_or_none

if TYPE_CHECKING:
    from holdfast_coordinator.config.listening import ResolvedNames
    from holdfast_coordinator.config.types import Address, NodeConfig

LOOKUP_SECONDS_MAX: Final = 2.0
"""Time for the lookups that only improve a message. A node on a wildcard must start even if no name server responds."""


async def find_loopback_hostnames(node: NodeConfig) -> list[Address]:
    """Return the node's addresses whose host names resolve to loopback on this machine.

    Debian, for example, maps the machine's own name to 127.0.1.1 in /etc/hosts.
    """
    return [
        address
        for address in node.addresses.values()
        if not address.is_loopback and await _resolves_to_loopback(address)
    ]


async def explain_wrong_family(announced: NodeConfig, listening: NodeConfig) -> str | None:
    """Return a warning if the node listens on a wildcard that does not serve the IP family of its announced address."""
    if not any(each.is_unspecified for each in listening.addresses.values()):
        return None
    return find_family_mismatch(announced, listening, await resolve_names(announced))


async def resolve_names(node: NodeConfig) -> ResolvedNames:
    """Return the addresses of the node's host names, or of none if that takes longer than `LOOKUP_SECONDS_MAX`."""
    names = {each.host for each in node.addresses.values() if parse_ip_or_none(each.host) is None}
    try:
        async with asyncio.timeout(LOOKUP_SECONDS_MAX):
            return {name: await _resolve(name) for name in names}
    except TimeoutError:
        return {}


async def _resolves_to_loopback(address: Address) -> bool:
    known = await _resolve(address.host)
    return bool(known) and all(each.is_loopback for each in known)


async def _resolve(host: str) -> list[ipaddress.IPv4Address | ipaddress.IPv6Address]:
    try:
        known = await asyncio.get_running_loop().getaddrinfo(host, 0, type=socket.SOCK_STREAM)
    except OSError:
        return []  # reported if a listener is bound to this name
    return [ipaddress.ip_address(str(sockaddr[0]).partition("%")[0]) for *_, sockaddr in known]
