"""Tests of how the Raft engine handles its connections: redial intervals, and pausing replication to a full one."""

from __future__ import annotations

import os
import random
from pathlib import Path

import pytest
from raft_schedules import kernel
from test_engine import Nodes, three  # noqa: F401 - a fixture
from test_transport import Ears

from holdfast_coordinator.local_cluster import find_free_ports
from holdfast_coordinator.raft.core import pysyncobj_adapter
from holdfast_coordinator.raft.membership.peers import (
    NEW_DIRECTORY,
    HandshakeIdentity,
    HandshakeVerdict,
)
from holdfast_coordinator.raft.transport.peer_connection import TransportConfig
from holdfast_coordinator.raft.transport.peer_network import (
    REDIAL_SECONDS,
    REFUSED_REDIAL_SECONDS,
    AcceptAllPeers,
    PeerNetwork,
)
from holdfast_jepsen.doubles.raft_driver import VirtualClock
from kit.waiting import until


@pytest.mark.slow
async def test_replication_pauses_on_full_connection_and_resumes(three: Nodes) -> None:  # noqa: F811
    leader = await three.leader()
    slow, quick = (name for name in three.members if name != leader)
    engine = three.engines[leader]
    await until(lambda: engine.status.match_index[slow] >= engine.status.last_index)
    before = three.engines[slow].status.last_index
    assert engine._resources.network is not None
    engine._resources.network.receiver.on_send_buffer_full(slow)
    for number in range(5):
        three.hosts[leader].queue.append(b"%d" % number)
        engine.request_round()
        await three.hosts[quick].until(
            lambda count=number + 1: len(three.hosts[quick].applied) == count
        )  # type: ignore[misc]
    assert three.engines[slow].status.last_index == before
    engine._resources.network.receiver.on_send_buffer_drained(slow)
    await three.hosts[slow].until(lambda: len(three.hosts[slow].applied) == 5)


class Pauses(random.Random):
    """A random number generator that skips redial pauses, and records the range of each pause in `drawn`."""

    def __init__(self) -> None:
        super().__init__(0)
        self.drawn: list[tuple[float, float]] = []

    def uniform(self, a: float, b: float) -> float:
        self.drawn.append((a, b))
        return 0.0


class Closed(AcceptAllPeers):
    """A handshake gate that refuses every peer."""

    def check_peer(self, peer: str, theirs: HandshakeIdentity) -> HandshakeVerdict:
        return HandshakeVerdict(NEW_DIRECTORY)


async def test_refusing_peer_is_redialed_less_often_than_unreachable_peer() -> None:
    """A node must retry a peer that refused its connection less often than a peer that it could not reach.

    A refusal lasts until an operator intervenes, whereas an unreachable peer may return at any moment.
    """
    ports = find_free_ports(2)
    members = {"n1": ("127.0.0.1", ports[0]), "n2": ("127.0.0.1", ports[1])}
    pauses = Pauses()

    def network(node: str, gate: AcceptAllPeers) -> PeerNetwork:
        config = TransportConfig("c", node, b"secret", members, entry_bytes_max=1000)
        return PeerNetwork(config, Ears(), rng=pauses, new_nonce=os.urandom, gate=gate)

    one, two = network("n1", AcceptAllPeers()), network("n2", Closed())
    await one.start()
    await until(lambda: len(pauses.drawn) >= 3)
    assert set(pauses.drawn) == {REDIAL_SECONDS}
    await two.start()
    await until(lambda: REFUSED_REDIAL_SECONDS in pauses.drawn)
    await one.stop()
    await two.stop()
    assert one.connected_peers == two.connected_peers == frozenset()


@pytest.mark.skipif(not Path("/proc/self/fd").exists(), reason="needs the list of descriptors")
def test_creating_the_raft_core_opens_no_socket_or_pipe() -> None:
    before = set(Path("/proc/self/fd").iterdir())
    kernels = [kernel("n1", ("n2", "n3"), clock=VirtualClock()) for _ in range(5)]
    assert (
        set(Path("/proc/self/fd").iterdir()) <= before
    )  # what others have left may be closed meanwhile
    assert len(kernels) == 5


def test_creating_the_raft_core_leaves_pysyncobj_module_globals_unchanged() -> None:
    """Holdfast patches module globals of the Raft library pysyncobj while it creates a node, and must restore them.

    The exception is the library's clock function, `monotonicTime`, which Holdfast sets whenever it calls the library.
    """
    names = set(pysyncobj_adapter.REQUIRED_GLOBALS) - {"monotonicTime"}
    before = {name: getattr(pysyncobj_adapter.library, name) for name in names}
    kernel("n1", ("n2",), clock=VirtualClock())
    assert {name: getattr(pysyncobj_adapter.library, name) for name in names} == before
