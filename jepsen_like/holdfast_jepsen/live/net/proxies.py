"""A `Network` of in-process TCP proxies on loopback, for live runs without root.

Every connection to a node, from a peer or from a client, passes through a proxy. The bytes of each direction may be delayed but
stay in order. A cut link holds them back, and new connections over it hang, as behind a firewall that drops packets. Buffers are
bounded, because a proxy reads only what it can forward. Proxies see no packets, so they cannot inject packet loss.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from typing import TYPE_CHECKING, Self

from holdfast_coordinator.local_cluster import find_free_ports
from holdfast_jepsen.live.net.network import CLIENTS, Link, Unavailable

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

CHUNK_BYTES = 65536
PROBE_TIMEOUT_SECONDS = 1.0
"""The time after which a probe counts as blocked. It exceeds the longest injected delay."""


class ProxyNetwork:
    """A `Network` that cuts and delays links with one TCP proxy for each pair of sender and receiver."""

    kind = "proxies"

    def __init__(self, names: Sequence[str], *, one_port: bool = False) -> None:
        """Choose the nodes' ports. With `one_port`, each server has a single port for clients and peers, as Redis does."""
        self._names = tuple(names)
        ports = find_free_ports(2 * len(names))
        self._http = {name: ports.pop() for name in names}
        self._raft = self._http if one_port else {name: ports.pop() for name in names}
        self._redirects: dict[str, str] = {}
        """Redirections of client connections, from the requested node to the node that receives them."""
        self._proxy_ports: dict[Link, int] = {}
        """The loopback port of each link's proxy."""
        self._servers: list[asyncio.Server] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._cut: set[Link] = set()
        self._healed = asyncio.Event()
        """Set and replaced by each `heal`, to wake the connections that wait on a cut link."""
        self._delay_seconds: dict[str, float] = {}
        self._delayed: Counter[str] = Counter()

    async def __aenter__(self) -> Self:
        for sender in (*self._names, CLIENTS):
            for receiver in self._names:
                if sender != receiver:
                    await self._start_proxy(sender, receiver)
        return self

    async def __aexit__(self, *_: object) -> None:
        for server in self._servers:
            server.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _start_proxy(self, sender: str, receiver: str) -> None:
        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            task = asyncio.current_task()
            assert task is not None
            self._tasks.add(task)
            try:
                # Only the end of the run cancels this task, which the streams of Python 3.11 would log as an error.
                with contextlib.suppress(asyncio.CancelledError):
                    await self._proxy_connection(sender, receiver, reader, writer)
            finally:
                writer.transport.abort()
                self._tasks.discard(task)

        server = await asyncio.start_server(serve, "127.0.0.1", 0)
        self._servers.append(server)
        self._proxy_ports[sender, receiver] = server.sockets[0].getsockname()[1]

    async def _proxy_connection(
        self,
        sender: str,
        receiver: str,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> None:
        if sender == CLIENTS:
            receiver = self._redirects.get(receiver, receiver)
        port = (self._http if sender == CLIENTS else self._raft)[receiver]
        await self._wait_until_healed((sender, receiver))
        try:
            upstream, up = await asyncio.open_connection("127.0.0.1", port)
        except OSError:
            return  # the node is down: close the caller's connection, as if refused
        both = [
            asyncio.ensure_future(self._forward((sender, receiver), reader, up)),
            asyncio.ensure_future(self._forward((receiver, sender), upstream, writer)),
        ]
        try:
            await asyncio.wait(both, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for each in both:
                each.cancel()
            await asyncio.gather(*both, return_exceptions=True)
            up.transport.abort()

    async def _forward(
        self, link: Link, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        with contextlib.suppress(ConnectionError):
            while chunk := await reader.read(CHUNK_BYTES):
                await self._cross(link)
                writer.write(chunk)
                await writer.drain()

    async def _cross(self, link: Link) -> None:
        """Wait as long as a chunk takes to cross the link: for the sender's delay, and for the end of a cut."""
        if late := self._delay_seconds.get(link[0], 0.0):
            self._delayed[link[0]] += 1
            await asyncio.sleep(late)
        await self._wait_until_healed(link)

    async def _wait_until_healed(self, link: Link) -> None:
        while link in self._cut:
            await self._healed.wait()

    # The Network interface.

    def addresses(self, reader: str) -> Mapping[str, tuple[str, str]]:
        """Return each node's (HTTP, Raft) addresses as node `reader` sees them; the Raft addresses of its peers are proxies."""
        return {
            name: (
                f"127.0.0.1:{self._http[name]}",
                f"127.0.0.1:{self._raft[name] if name == reader else self._proxy_ports[reader, name]}",
            )
            for name in self._names
        }

    def client_address(self, node: str) -> str:
        """Return the host:port of the proxy through which clients reach `node`."""
        return f"127.0.0.1:{self._proxy_ports[CLIENTS, node]}"

    def redirect_clients(self, requested: str, target: str) -> None:
        """Route new client connections for node `requested` to node `target`, like a DNS change or a floating IP address."""
        self._redirects[requested] = target

    def command_prefix(self, node: str) -> Sequence[str]:
        """Return an empty command prefix, because all nodes share the host's network namespace."""
        del node
        return ()

    def unsupported_faults(self) -> dict[str, str]:
        """Return the fault kinds that proxies cannot inject, each with the reason."""
        return {"loss": "loss of packets needs network namespaces: a proxy sees no packets"}

    async def cut(self, links: Sequence[Link]) -> None:
        """Hold back all traffic on the given directed links."""
        self._cut.update(links)

    async def heal(self, links: Sequence[Link]) -> None:
        """Restore the given links, and forward the traffic that they held back."""
        self._cut.difference_update(links)
        mended, self._healed = self._healed, asyncio.Event()
        mended.set()

    async def set_delay(self, node: str, milliseconds: int) -> str:
        """Delay the node's outgoing traffic by `milliseconds` (0 ends the delay), and return a description for the report."""
        self._delayed[node] = 0
        self._delay_seconds[node] = milliseconds / 1000
        return f"sent {milliseconds} ms late"

    async def set_loss(self, node: str, percent: int) -> str:
        """Raise `Unavailable`, because a TCP proxy cannot drop single packets."""
        raise Unavailable("a proxy sees no packets")

    async def probe_link(self, link: Link) -> bool:
        """Cross the link as each chunk of its traffic does, and return whether that ends in time."""
        try:
            await asyncio.wait_for(self._cross(link), PROBE_TIMEOUT_SECONDS)
        except TimeoutError:
            return False
        return True

    async def count_impaired(self, node: str) -> int:
        """Return the number of the node's outgoing chunks that were delayed since the last `set_delay`."""
        return self._delayed[node]
