"""Host name resolution for node addresses, using the system resolver.

A DNS timeout is reported separately from a node timeout, because nothing was sent. A slow lookup continues in the
background and serves the next request for that name.
"""

from __future__ import annotations

import asyncio
import socket
from typing import Any, Final

from aiohttp.abc import AbstractResolver, ResolveResult

from holdfast.runtime.threads import NAMES

NAME_SECONDS_MAX: Final = 1.5
"""The DNS timeout of one attempt; shorter than the connect timeout, so that the error blames DNS."""


class Resolver(AbstractResolver):
    """An aiohttp DNS resolver that shares concurrent lookups. It belongs to one event loop."""

    def __init__(self) -> None:
        self._under_way: dict[tuple[str, int, int], asyncio.Future[list[Any]]] = {}

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        """Return the addresses of a host; raise `OSError` if the name is unknown or the lookup times out."""
        asked = (host, port, int(family))
        looking = self._under_way.get(asked)
        if looking is None:
            looking = asyncio.get_running_loop().run_in_executor(
                NAMES, _look_up, host, port, int(family)
            )
            self._under_way[asked] = looking
            looking.add_done_callback(lambda done: self._found(asked, done))
        await asyncio.wait({looking}, timeout=NAME_SECONDS_MAX)
        if not looking.done():
            told = f"no name server has answered for {NAME_SECONDS_MAX:g} s"
            raise socket.gaierror(socket.EAI_AGAIN, told)
        return [
            ResolveResult(
                hostname=host,
                host=address,
                port=found_port,
                family=kind,
                proto=protocol,
                flags=socket.AI_NUMERICHOST | socket.AI_NUMERICSERV,
            )
            for kind, protocol, address, found_port in looking.result()
        ]

    async def close(self) -> None:
        """Forget the running DNS lookups, which finish on their own."""
        self._under_way.clear()

    def _found(self, asked: tuple[str, int, int], done: asyncio.Future[list[Any]]) -> None:
        self._under_way.pop(asked, None)
        if not done.cancelled():
            done.exception()  # the callers have the error, or were cancelled


def _look_up(host: str, port: int, family: int) -> list[tuple[int, int, str, int]]:
    """Resolve a host on the calling thread, and return the family, protocol, address and port of each result."""
    found = []
    for kind, _, protocol, _, address in socket.getaddrinfo(
        host, port, family=family, type=socket.SOCK_STREAM, flags=socket.AI_ADDRCONFIG
    ):
        shown, shown_port = str(address[0]), int(address[1])
        if kind == socket.AF_INET6 and address[-1]:  # a link-local address needs its scope id
            numeric = socket.NI_NUMERICHOST | socket.NI_NUMERICSERV
            shown, _ = socket.getnameinfo(address, numeric)
        found.append((int(kind), protocol, shown, shown_port))
    return found
