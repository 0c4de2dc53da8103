"""Host name resolution for node addresses, using the system resolver.

A DNS timeout is reported separately from a node timeout, because nothing was sent. A slow lookup continues in the
background and serves the next request for that name.
"""

from __future__ import annotations

import asyncio
import socket
from typing import Any, Final

from aiohttp.abc import AbstractResolver, ResolveResult

from holdfast.runtime.threads import DNS_EXECUTOR

DNS_TIMEOUT_SECONDS: Final = 1.5
"""The DNS timeout of one try; shorter than the connect timeout, so that the error blames DNS."""


class Resolver(AbstractResolver):
    """An aiohttp DNS resolver that shares concurrent lookups. It belongs to one event loop."""

    def __init__(self) -> None:
        self._lookups: dict[tuple[str, int, int], asyncio.Future[list[Any]]] = {}

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        """Return the addresses of a host; raise `OSError` if the name is unknown or the lookup times out."""
        query = (host, port, int(family))
        lookup = self._lookups.get(query)
        if lookup is None:
            lookup = asyncio.get_running_loop().run_in_executor(
                DNS_EXECUTOR, _resolve_blocking, host, port, int(family)
            )
            self._lookups[query] = lookup
            lookup.add_done_callback(lambda done: self._on_lookup_done(query, done))
        await asyncio.wait({lookup}, timeout=DNS_TIMEOUT_SECONDS)
        if not lookup.done():
            message = f"no name server has answered for {DNS_TIMEOUT_SECONDS:g} s"
            raise socket.gaierror(socket.EAI_AGAIN, message)
        return [
            ResolveResult(
                hostname=host,
                host=address,
                port=found_port,
                family=kind,
                proto=protocol,
                flags=socket.AI_NUMERICHOST | socket.AI_NUMERICSERV,
            )
            for kind, protocol, address, found_port in lookup.result()
        ]

    async def close(self) -> None:
        """Forget the running DNS lookups, which finish on their own."""
        self._lookups.clear()

    def _on_lookup_done(self, query: tuple[str, int, int], done: asyncio.Future[list[Any]]) -> None:
        self._lookups.pop(query, None)
        if not done.cancelled():
            done.exception()  # the callers have the error, or were cancelled


def _resolve_blocking(host: str, port: int, family: int) -> list[tuple[int, int, str, int]]:
    """Resolve a host on the calling thread, and return the family, protocol, address and port of each result."""
    found = []
    for kind, _, protocol, _, address in socket.getaddrinfo(
        host, port, family=family, type=socket.SOCK_STREAM, flags=socket.AI_ADDRCONFIG
    ):
        ip, resolved_port = str(address[0]), int(address[1])
        if kind == socket.AF_INET6 and address[-1]:  # a link-local address needs its scope id
            numeric = socket.NI_NUMERICHOST | socket.NI_NUMERICSERV
            ip, _ = socket.getnameinfo(address, numeric)
        found.append((int(kind), protocol, ip, resolved_port))
    return found
