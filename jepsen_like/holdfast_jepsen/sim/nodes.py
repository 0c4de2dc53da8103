"""The nodes of a simulated cluster and their networks, with a simulated operator who readmits nodes that lost their disks."""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast_coordinator.raft.membership.peers import ACCEPTED
from holdfast_jepsen.history import History
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.sim.checker.raft_invariants import RaftInvariants
from holdfast_jepsen.sim.net.gateway import Gateway
from holdfast_jepsen.sim.node.server import Server
from holdfast_jepsen.units import SECOND
from holdfast_jepsen.workload import ledger

if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from holdfast.table.event_log import EventRecord
    from holdfast_jepsen.sim.client import SimClient
    from holdfast_jepsen.sim.node.server import NodeSettings
    from holdfast_jepsen.sim.world import World
    from holdfast_jepsen.workload.parameters import WorkloadParameters

CLOCK_DRIFT_MAX = 0.004
"""The largest relative error of a clock's rate. Any two clocks then drift apart by less than the client's safety margin."""


class Nodes:
    """The simulated nodes with their peer and client networks, operation history and Raft invariant checker, but no workloads."""

    def __init__(
        self,
        world: World,
        seed: int,
        *,
        size: int,
        settings: NodeSettings,
        mix: WorkloadParameters,
        carry: Callable[[Any], Any] | None,
    ) -> None:
        self.world = world
        self.names = tuple(f"n{number}" for number in range(1, size + 1))
        self.history = History()
        self.invariants = RaftInvariants(self.names, world.note, lambda: world.now)
        new_network = settings.engine_class.network_class
        self.network = new_network(world, Rng(seed, "network"), carry=carry)
        rates = Rng(seed, "rates")
        self._seed, self._settings = seed, settings
        self.servers = [self._create_server(name, self.names, rates) for name in self.names]
        for server in self.servers:
            self.network.add(server.name)
        self.network.handshake = self._perform_handshake
        self.gateway = Gateway(world, self.network, self.servers, Rng(seed, "gateway"))
        self.gateway.ledger_services = ledger.create_ledger_services(
            mix.name, mix.keys, Rng(seed, "shop"), ttl_ms=mix.ttl_ms[0]
        )
        self.mix = mix
        self.watch_events: dict[int, EventRecord] = {}
        """The events that watchers have received, by revision."""
        self.clients: list[SimClient] = []
        self._is_admitting = False

    def _create_server(self, name: str, names: tuple[str, ...], rates: Rng) -> Server:
        server = self.invariants.servers[name] = Server(
            name,
            names,
            world=self.world,
            network=self.network,
            invariants=self.invariants,
            settings=self._settings,
            rng=Rng(self._seed, name),
            rate=rates.uniform(1 - CLOCK_DRIFT_MAX, 1 + CLOCK_DRIFT_MAX),
        )
        return server

    @property
    def are_most_endpoints_members(self) -> bool:
        """Return whether most nodes in the clients' endpoint lists are members. If not, releasing a lock may take several tries."""
        return True

    @property
    def leader(self) -> Server | None:
        """Return the node that considers itself leader in the highest term, or None if no node does."""
        leaders = [each for each in self.servers if each.engine and each.engine.is_leader]
        return max(leaders, key=lambda each: each.engine.term, default=None)  # type: ignore[union-attr]

    def find_successor(self, old: Server) -> Server | None:
        """Return the leader, unless that is still `old`."""
        return None if (leader := self.leader) is old else leader

    @property
    def highest_term(self) -> int:
        """Return the highest Raft term of any running node."""
        return max((each.engine.term for each in self.servers if each.engine), default=0)

    def _perform_handshake(self, one: str, other: str) -> bool:
        """Perform the peer handshake between two nodes, and return whether both accept it."""
        by_name = self.gateway.servers
        near, far = by_name[one], by_name[other]
        first = near.engine.peer_registry if near.engine else None
        second = far.engine.peer_registry if far.engine else None
        if first is None or second is None:
            return False
        dialer, dialed = sorted((one, other))
        kernel = by_name[dialer].engine.kernel  # type: ignore[union-attr]
        if kernel is not None and dialed not in kernel.allowed_peers:
            return False  # the dialer does not know the peer's address
        theirs, ours = second.build_introduction(), first.build_introduction()
        by_first, by_second = first.check_peer(other, theirs), second.check_peer(one, ours)
        if by_first.code != ACCEPTED or by_second.code != ACCEPTED:
            return False
        is_stored = near.try_call(first.on_peer_accepted, other, theirs, by_second)
        return is_stored and far.try_call(second.on_peer_accepted, one, ours, by_first)

    def begin_with_old_versions(self, rng: Rng) -> None:
        """Make one or more nodes run an old version, which supports format levels up to the second highest."""
        for server in rng.sample(self.servers, rng.between(1, len(self.servers))):
            server.install_old_version()

    # Disk replacement.

    def replace_disk(self, server: Server) -> None:
        """Give a stopped node an empty disk, and start the simulated operator who readmits such nodes to the cluster."""
        server.lose_disk()
        if not self._is_admitting:
            self._is_admitting = True
            self._admit_refused_nodes()

    def replace_if_refused(self, server: Server) -> None:
        """Restart a node with an empty disk if it has refused to run on damaged files, or runs on an outdated copy of its disk."""
        if server.older_copy is not None or (server.failure is not None and server.is_damaged):
            server.kill()
            self.replace_disk(server)
            server.start()

    def _admit_refused_nodes(self) -> None:
        """Periodically readmit every node whose data directory the leader rejects, as `holdfast replace-node` does."""
        for server in self.servers:
            self._check_admitted_vote(server)
        leader = self.leader
        if leader is not None and leader.actor is not None and leader.engine is not None:
            engine = leader.engine
            refused = {} if engine.peer_registry is None else engine.peer_registry.refused
            for name in sorted(refused):
                engine.admit(name)
        self.world.after(SECOND * self.world.pace, self._admit_refused_nodes)

    def _check_admitted_vote(self, server: Server) -> None:
        """Check that a node readmitted with a new disk cannot vote in the term of its readmission, as it may have voted already."""
        registry = server.engine and server.engine.peer_registry
        own = registry and registry.known.get(server.name)
        term = own and self.invariants.committed.get(own.admit_index)
        if registry and term and registry.may_vote(term):
            self.invariants.report_violation(
                f"{server.name} may vote in term {term}, in which it was admitted"
            )
