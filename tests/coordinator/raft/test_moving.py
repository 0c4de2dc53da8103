"""Tests that a peer that moves to a new address is dialed there without a restart, and must authenticate again."""

from __future__ import annotations

import asyncio
import os
import random
from typing import TYPE_CHECKING

from holdfast_coordinator.local_cluster import find_free_ports
from holdfast_coordinator.raft.transport.peer_connection import TransportConfig
from holdfast_coordinator.raft.transport.peer_network import PeerNetwork
from kit.waiting import until

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from holdfast_coordinator.raft.core.messages import Message


class Ears:
    """A network listener that tracks which peers are connected."""

    def __init__(self) -> None:
        self.connected: set[str] = set()
        self.news = asyncio.Event()

    def on_connected(self, peer: str) -> None:
        self.connected.add(peer)
        self.news.set()

    def on_disconnected(self, peer: str) -> None:
        self.connected.discard(peer)
        self.news.set()

    def on_messages(self, peer: str, messages: Sequence[Message]) -> None: ...
    def on_payloads(self, peer: str, payloads: Sequence[bytes]) -> None: ...
    def on_send_buffer_full(self, peer: str) -> None: ...
    def on_send_buffer_drained(self, peer: str) -> None: ...

    async def until(self, condition: Callable[[set[str]], bool]) -> None:
        async with asyncio.timeout(30):
            while not condition(self.connected):
                self.news.clear()
                await self.news.wait()


def network(node: str, ports: Sequence[int], secret: bytes = b"secret") -> tuple[PeerNetwork, Ears]:
    members = {"n1": ("127.0.0.1", ports[0]), "n2": ("127.0.0.1", ports[1])}
    config = TransportConfig("c", node, secret, members, entry_bytes_max=1000)
    ears = Ears()
    rng = random.Random(0)  # noqa: S311 - a seeded run
    return PeerNetwork(config, ears, rng=rng, new_nonce=os.urandom), ears


async def test_moved_peer_is_dialed_at_new_address() -> None:
    here, old, new = find_free_ports(3)
    one, ears = network("n1", (here, old))
    two, _ = network("n2", (here, old))
    await two.start()
    await one.start()
    await ears.until(lambda connected: connected == {"n2"})
    await two.stop()
    await ears.until(lambda connected: not connected)
    moved, _ = network("n2", (here, new))
    await moved.start()
    one.set_members({"n2": ("127.0.0.1", new)})
    await ears.until(lambda connected: connected == {"n2"})
    await one.stop()
    await moved.stop()


async def test_peer_at_a_new_address_is_refused_if_it_has_the_wrong_secret() -> None:
    here, old, new = find_free_ports(3)
    one, ears = network("n1", (here, old))
    stranger, _ = network("n2", (here, new), secret=b"another")
    await stranger.start()
    await one.start()
    one.set_members({"n2": ("127.0.0.1", new)})
    await until(lambda: one.stats.rejected)
    assert not ears.connected
    await one.stop()
    await stranger.stop()
