"""A simulated cluster with membership changes: spare machines, and an operator who adds and removes nodes during faults.

The operator makes one change at a time, and retries until the change is seen to be committed. A new node is started before it is
added. A removed node is either stopped or left running. Requests come at any time, so the product must refuse the unsafe ones.

`Cluster.servers` holds the members and the nodes being added, and only those are targets of faults. The other machines are spares.
"""

from __future__ import annotations

import contextlib
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from holdfast.table.formats.levels import HIGHEST_LEVEL
from holdfast_coordinator.raft.errors import AdminRefused
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.sim.checker.liveness import STABLE_PERIOD, LivenessChecker
from holdfast_jepsen.sim.cluster import Cluster
from holdfast_jepsen.sim.node.engine import member_of
from holdfast_jepsen.sim.node.server import Server
from holdfast_jepsen.sim.node.stream_engine import StreamEngine
from holdfast_jepsen.units import MILLISECOND

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Sequence

    from holdfast_coordinator.raft.core.kernel import Kernel
    from holdfast_jepsen.sim.world import Actor, World

VOTERS_MIN = 2
"""The default minimum number of voters. Runs that may lose a disk raise it to three."""
VOTERS_MAX = 7
RETRY_INTERVAL = 50 * MILLISECOND
"""The operator's retry interval. It is short, so that requests also reach leaders that were just elected."""
SPARES = 4
KEPT_DISK_SHARE = 0.5
"""The share of the removed nodes that still have their old disk when they are added again."""
STOPPED_NODE_SHARE = 0.7
"""The share of the removed nodes that the operator stops."""


class ChangingCluster(Cluster):
    """A simulated cluster with spare machines, whose members an operator adds and removes one at a time."""

    def __init__(self, world: World, seed: int, **options: Any) -> None:
        super().__init__(world, seed, **options)
        self._rng = Rng(seed, "operator")
        self.voters_min = VOTERS_MIN
        self.liveness = MembershipLivenessChecker(self)
        self.invariants.on_deposed = self.liveness.on_deposed
        rates = Rng(seed, "spare rates")
        first = len(self.names) + 1
        self.spares = [self._create_spare(f"n{first + each}", rates) for each in range(SPARES)]
        self.changed_at = -(1 << 62)
        """The time at which the operator last saw a membership change committed."""
        self.on_changed: Callable[[], None] = lambda: None
        """Called when the operator sees a membership change committed."""
        self._change: tuple[Server, bool] | None = None
        """The change in progress: the node, and whether it is being added."""
        self._latest_request: tuple[Actor, asyncio.Task[None]] | None = None
        """The operator's latest request: the process that handles it, and its task."""

    def _create_spare(self, name: str, rates: Rng) -> Server:
        server = self._create_server(name, (*self.names, name), rates)
        server.is_newcomer = True
        self._connect_to_clients(server)
        self.invariants.add_node(name)
        self.gateway.servers[name] = server
        return server

    @property
    def are_most_endpoints_members(self) -> bool:
        """Return whether most of the nodes in the clients' endpoint lists are voting members of the cluster."""
        return 2 * len(self.invariants.configurations.voters) > len(self.gateway.servers)

    # The operator.

    @property
    def is_membership_settled(self) -> bool:
        """Return whether no node's log can hold an undecided membership change."""
        return self.invariants.configurations.are_changes_committed(
            self.invariants.highest_committed
        )

    @property
    def is_changing(self) -> bool:
        """Return whether the operator still waits for a membership change."""
        return self._change is not None

    def may_change(self, *, adds: bool) -> bool:
        """Return whether the operator may now start to add a member (if `adds` is true) or to remove one.

        That requires a leader that writes the newest log format, no change in progress, and a voter count that stays within bounds.
        """
        leader = self.leader
        if self._change is not None or leader is None or leader.level < HIGHEST_LEVEL:
            return False
        voters = self.invariants.configurations.voters
        if adds:
            return len(voters) < VOTERS_MAX and bool(self.spares)
        return len(voters) > self.voters_min

    def begin_change(self, server: Server, *, adds: bool) -> None:
        """Start to add the spare `server` to the cluster, or to remove the member `server` from it."""
        self._change = server, adds
        if adds:
            self.spares.remove(server)
            if not server.start_count:
                self.network.add(server.name)
            if server.start_count and not self._rng.chance(KEPT_DISK_SHARE):
                server.kill()
                self.replace_disk(server)
            self._set_members([*self.servers, server])
            server.start()
        self.world.note(f"operator {'adds' if adds else 'removes'} {server.name}")
        self._request_change()

    def abandon_change(self) -> None:
        """Stop retrying the current membership change. An entry that is already in a log may still commit."""
        self._change = None

    def _request_change(self) -> None:
        """Request the current membership change, and retry until it is committed."""
        if self._change is None:
            return
        server, adds = self._change
        if (server.name in self.invariants.configurations.voters) == adds:
            self._finish_change(server, adds=adds)
            return
        leader = self.leader
        if self._settings.engine_class is StreamEngine:
            self._request_at_random_node(server, adds=adds)
        elif leader is not None and leader.actor is not None:
            self.world.at(self.world.now, self._request_at_leader, leader, actor=leader.actor)
        self.world.after(RETRY_INTERVAL * self.world.pace, self._request_change)

    def _request_at_random_node(self, server: Server, *, adds: bool) -> None:
        """Ask a random node to add or remove `server`, unless such a request is already in flight.

        A leader that is to be removed transfers its leadership first.
        """
        server.transfer_requested_at = self.world.now
        asked = self._rng.choice(self.servers)
        engine = cast("StreamEngine | None", asked.engine)
        if self._latest_request is not None and not (
            self._latest_request[0].is_dead or self._latest_request[1].done()
        ):
            return
        if asked.actor is None or engine is None or engine.failure is not None:
            return
        if engine.kernel is not None:
            call = engine.change_membership(member_of(server.name), adds=adds)
            self._latest_request = asked.actor, call

    def _request_at_leader(self, leader: Server) -> None:
        if self._change is None or leader.engine is None or leader.engine.kernel is None:
            return
        server, adds = self._change
        kernel = leader.engine.kernel
        change = partial(kernel.change_members, adds=adds, member=member_of(server.name))
        if server is leader and not adds:
            with contextlib.suppress(AdminRefused):  # a leader must refuse its own removal
                leader.try_call(change)
            leader.transfer_leadership()
            return
        try:
            leader.try_call(change)
            self._request_concurrent_removal(leader, kernel)
        except AdminRefused as refused:
            self.world.note(f"{leader.name} refuses: {refused}")
        if leader.engine is not None:
            leader.engine.request_round()

    @staticmethod
    def _request_concurrent_removal(leader: Server, kernel: Kernel) -> None:
        """Request the removal of another node while a change is uncommitted, which the leader must refuse."""
        configuration = kernel.latest_membership
        others = sorted(configuration.voters - {leader.name})
        if others and configuration.index > kernel.commit_index:
            other = member_of(others[0])
            leader.try_call(lambda: kernel.change_members(adds=False, member=other))

    def _finish_change(self, server: Server, *, adds: bool) -> None:
        self._change = None
        self.changed_at = self.world.now
        self.on_changed()
        self.world.note(f"{server.name} {'belongs' if adds else 'is removed'}")
        if adds:
            server.is_newcomer = False
            return
        self.spares.append(server)
        self._set_members([each for each in self.servers if each is not server])
        if self._rng.chance(STOPPED_NODE_SHARE):
            server.kill()

    def _set_members(self, servers: Sequence[Server]) -> None:
        self.servers = list(servers)
        self.names = tuple([server.name for server in servers])

    def choose_stopped_minority(self, rng: Rng) -> list[Server]:
        """Choose a minority that can stay down, or no node while a pending membership change might need its vote."""
        voters = self.invariants.configurations.voters
        if not self.is_membership_settled or len(voters) < 3 or len(voters) != len(self.servers):
            return []
        return super().choose_stopped_minority(rng)


class MembershipLivenessChecker(LivenessChecker):
    """The liveness checker for a cluster with membership changes, which may cost a leader its leadership."""

    _cluster: ChangingCluster

    def on_deposed(self, server: Server, led_since: int) -> None:
        """Check that `server` did not lose the leadership without cause, unless a membership change is pending or recent."""
        cluster = self._cluster
        voters = cluster.invariants.configurations.voters
        is_old = cluster.changed_at <= cluster.world.now - STABLE_PERIOD * self._pace
        if cluster.is_membership_settled and len(voters) == len(cluster.servers) and is_old:
            super().on_deposed(server, led_since)
