"""An in-memory cluster whose nodes verify each other's data directories before connecting, as the transport does."""

from __future__ import annotations

import random
from pathlib import Path

from raft_schedules import through_the_codec
from recording_host import RecordingHost

from holdfast_coordinator.raft.core.kernel import Kernel, KernelConfig
from holdfast_coordinator.raft.membership.peers import ACCEPTED, PeerRegistry
from holdfast_jepsen.doubles.memory_cluster import Cluster, MemoryJournal
from holdfast_jepsen.doubles.memory_disk import MemoryDisk
from holdfast_jepsen.doubles.raft_driver import DrivenProcess, VirtualClock

NAMES = ("n1", "n2", "n3")
WHERE = Path("/data")


def directory_id(number: int) -> str:
    return f"{number:032x}"


class Place:
    """The simulated disk of one node: its journal, its peer registry, and the id of its data directory."""

    def __init__(self, number: int) -> None:
        self.id = directory_id(number)
        self.journal = MemoryJournal()
        self.disk = MemoryDisk()

    def open_registry(
        self, node: str, *, bootstrap: bool, members: tuple[str, ...] = NAMES
    ) -> PeerRegistry:
        return PeerRegistry.open(
            self.disk.open_directory(WHERE),
            node=node,
            directory=self.id,
            members=members,
            bootstrap=bootstrap,
        )


class Gated(Cluster):
    """A cluster whose nodes verify each other's data directories before connecting, as the transport does."""

    def __init__(self, names: tuple[str, ...] = NAMES, seed: int = 0) -> None:
        self.places = {name: Place(place) for place, name in enumerate(names, 1)}
        self.books: dict[str, PeerRegistry] = {}
        self.hosts: dict[str, RecordingHost] = {}
        self.random = random.Random(seed)  # noqa: S311 - a seeded run
        self.bootstrap = True
        self.members = names
        super().__init__(names, self._new_kernel, clock=VirtualClock(), carry=through_the_codec)

    def _new_kernel(self, name: str) -> Kernel:
        place = self.places[name]
        self.hosts[name] = RecordingHost()
        self.books[name] = place.open_registry(name, bootstrap=self.bootstrap, members=self.members)
        return Kernel(
            KernelConfig(node=name, peers=tuple(n for n in self.members if n != name)),
            place.journal,
            self.hosts[name],
            clock=self.clock,
            rng=random.Random(self.random.random()),  # noqa: S311 - a seeded run
            registry=self.books[name],
        )

    def kernel(self, name: str) -> Kernel:
        node = self.nodes[name]
        assert isinstance(node, Kernel)
        return node

    def _connect(self, one: str, other: str) -> None:
        if not {one, other} <= self.nodes.keys() or self._is_cut(one, other):
            return
        books = self.books[one], self.books[other]
        told = books[0].build_introduction(), books[1].build_introduction()
        verdicts = books[0].check_peer(other, told[1]), books[1].check_peer(one, told[0])
        if {verdict.code for verdict in verdicts} == {ACCEPTED}:
            books[0].on_peer_accepted(other, told[1], verdicts[1])
            books[1].on_peer_accepted(one, told[0], verdicts[0])
            super()._connect(one, other)

    def knock(self) -> None:
        """Try to connect every pair of nodes that is not connected."""
        for place, one in enumerate(self.names):
            for other in self.names[place + 1 :]:
                if not self.are_connected(one, other):
                    self._connect(one, other)

    def _run_round(self, process: DrivenProcess) -> None:
        super()._run_round(process)
        while process.kernel.to_disconnect:
            self._disconnect(process.name, process.kernel.to_disconnect.pop())

    def leader(self) -> str | None:
        leaders = [name for name in self.nodes if self.kernel(name).has_own_term_commit]
        return max(leaders, key=lambda name: self.kernel(name).term, default=None)

    def elect(self) -> str:
        self.run_until(lambda: self.leader() is not None, within=10)
        return self.leader() or ""

    def propose(self, name: str, payload: bytes) -> None:
        self.hosts[name].queue.append(payload)
        self.run_round_on_node(name)

    def lose_disk(self, name: str) -> None:
        """Crash a node and give it a new, empty disk."""
        self.crash(name)
        self.places[name] = Place(100 + int(name[1:]))

    def replace(self, name: str) -> None:
        """Admit the node's new data directory, as `replace-node` does, and reconnect the node to its peers."""
        leader = self.elect()
        directory = self.books[leader].refused[name]
        assert self.kernel(leader).propose_new_directory(name, directory)
        self.run_for(0.5)
        self.knock()
