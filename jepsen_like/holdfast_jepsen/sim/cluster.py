"""A simulated cluster: its nodes together with the clients, the background workloads and the online checkers."""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast_jepsen.rng import Rng
from holdfast_jepsen.sim.checker.latency import LatencyChecker
from holdfast_jepsen.sim.checker.leaked_holds import LeakedHoldChecker
from holdfast_jepsen.sim.checker.liveness import LivenessChecker
from holdfast_jepsen.sim.client import SimClient
from holdfast_jepsen.sim.net.http_stack import HttpPort
from holdfast_jepsen.sim.net.proxy import Proxy, ProxySettings
from holdfast_jepsen.sim.net.tcp import TcpNetwork
from holdfast_jepsen.sim.node.server import SESSION_REF_KEY, Server
from holdfast_jepsen.sim.nodes import CLOCK_DRIFT_MAX, Nodes
from holdfast_jepsen.sim.workload.payments import SimPayments
from holdfast_jepsen.sim.workload.plain_http.worker import PlainHttpWorkload
from holdfast_jepsen.sim.workload.reader import Reader
from holdfast_jepsen.sim.workload.watcher import Watcher
from holdfast_jepsen.workload import catalog as workloads
from holdfast_jepsen.workload import once
from holdfast_jepsen.workload.recorder import session_refs

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from typing import Any

    from holdfast_jepsen.sim.node.server import NodeSettings
    from holdfast_jepsen.sim.world import World
    from holdfast_jepsen.workload.parameters import WorkloadParameters

WATCHERS = 2
"""The number of watchers. With more than one, the events that they receive can be compared."""


session_ref = session_refs(SESSION_REF_KEY)


class Cluster(Nodes):
    """The nodes of one simulated run, with their clients, background workloads and online checkers."""

    def __init__(
        self,
        world: World,
        seed: int,
        *,
        size: int,
        settings: NodeSettings,
        mix: WorkloadParameters,
        carry: Callable[[Any], Any] | None,
        client_class: type[SimClient] = SimClient,
        on_sockets: bool = False,
        proxy: ProxySettings | None = None,
    ) -> None:
        super().__init__(world, seed, size=size, settings=settings, mix=mix, carry=carry)
        self.completed_by_crashed_clients = 0
        """The number of operations completed by clients that have since crashed."""
        self.is_healed = False
        """Whether `heal` has ended the fault phase."""
        self._client_class = client_class
        self._client_rates = Rng(seed, "client rates")
        self._clients_made = 0
        self.payments = (
            SimPayments(self, seed, self.replace_client) if mix.name in once.NAMES else None
        )
        self._work = workloads.run_workload if self.payments is None else self.payments.work
        self.plain_http: PlainHttpWorkload | None = None
        if mix.name == workloads.PLAIN_HTTP:
            self.plain_http = PlainHttpWorkload(self, Rng(seed, "provider"))
            self._work = self.plain_http.work
        names = (f"w{number}" for number in range(1, WATCHERS + 1))
        self.watchers = [Watcher(each, self, Rng(seed, each), self.watch_events) for each in names]
        self.liveness = LivenessChecker(self)
        self.invariants.on_deposed = self.liveness.on_deposed
        self.leaks = LeakedHoldChecker(self, self._majority)
        self.tcp = TcpNetwork(self.gateway) if on_sockets else None
        self.proxy = Proxy(self.tcp, proxy, lambda: self.names) if self.tcp and proxy else None
        latency_checker = LatencyChecker(self, self._majority)
        for server in self.servers:
            self._connect_to_clients(server)
            server.time_request = latency_checker.time_request

    @property
    def is_changing(self) -> bool:
        """Return whether an operator waits for a membership change. The members of this cluster are fixed."""
        return False

    def _connect_to_clients(self, server: Server) -> None:
        server.on_abandoned_acquire = self.leaks.record_disconnect
        if self.tcp is not None:
            server.http_port = HttpPort(server, self.tcp)

    def _majority(self, period: int) -> list[Server]:
        return self.liveness.find_healthy_majority(period)

    @property
    def completed_operations(self) -> int:
        """Return the number of client operations that got a definite response so far."""
        return self.completed_by_crashed_clients + sum(
            client.completed_count for client in self.clients
        )

    def start(self) -> None:
        """Start the nodes, the checkers, the clients, and the background workloads that watch events and perform reads."""
        for server in self.servers:
            server.start()
        self.liveness.start()
        if not self.mix.crowd:  # a crowd of sessions may overload the nodes and delay releases
            self.leaks.start()
        self.start_clients(self.mix.clients)
        for watcher in self.watchers:
            watcher.start()
        reader = Reader("r1", self, Rng(self._seed, "r1"))
        reader.start()
        self.invariants.on_elected = reader.on_elected

    def start_clients(self, count: int) -> None:
        """Start `count` more clients that run the workload."""
        for _ in range(count):
            self.clients.append(self.new_client())
            self.clients[-1].start(self._work)

    def crash_clients(self) -> None:
        """Crash all clients, without replacing them."""
        for client in self.clients:
            self.completed_by_crashed_clients += client.completed_count
            client.crash()
        self.clients.clear()

    def new_client(self, mix: WorkloadParameters | None = None, name: str = "") -> SimClient:
        """Create a simulated client process with the workload parameters `mix`, which default to those of the cluster."""
        self._clients_made += 1
        name = name or f"c{self._clients_made}"
        return self._client_class(
            name,
            world=self.world,
            gateway=self.gateway,
            history=self.history,
            mix=mix or self.mix,
            rng=Rng(self._seed, name),
            rate=self._client_rates.uniform(1 - CLOCK_DRIFT_MAX, 1 + CLOCK_DRIFT_MAX),
            ref=session_ref,
            tcp=self.tcp,
        )

    def replace_client(self, place: int) -> None:
        """Crash the client at index `place` of `clients`, and start a new one in its position."""
        self.clients[place].crash()
        self.completed_by_crashed_clients += self.clients[place].completed_count
        self.clients[place] = self.new_client()
        self.clients[place].start(self._work)

    def choose_stopped_minority(self, rng: Rng) -> list[Server]:
        """Choose a minority of the nodes that can stay down while the others keep a quorum.

        If a node has a replaced or damaged disk, that node is chosen, because its vote may not count yet.
        The list is empty until the cluster has bootstrapped, and while a node may need every peer to repair its record store.
        """
        if not self.liveness.is_founded or any(each.has_store_damage for each in self.servers):
            return []
        replaced = [each for each in self.servers if each.is_newcomer or each.is_damaged]
        count = (len(self.servers) - 1) // 2
        return replaced or rng.sample(self.servers, rng.between(1, count))

    def heal(self, away: Sequence[Server] = ()) -> None:
        """Undo every reversible fault and start all nodes, except that the nodes in `away` are killed and stay down."""
        self.is_healed = True
        self.network.heal()
        self.gateway.cut.clear()
        self.gateway.slow.clear()
        self.gateway.unreachable.clear()
        if self.tcp is not None:
            self.tcp.silent.clear()
        for server in self.servers:
            server.clear_disk_errors()
            server.clear_trap()
            if server.runs_old_version:
                server.upgrade()
            server.sync_slowdown = 1
            server.delay_syncs(0)
            if server in away:
                server.kill()
                continue
            self.replace_if_refused(server)
            server.start()
