"""Outages: long faults of the kind that operators report, under which `sim/checker/availability.py` checks availability.

A run with such a fault uses the product's default timeouts and size limits, and its real Raft engine, HTTP server and client.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from holdfast_jepsen.nemesis.schedule import PROXY_KINDS, Fault
from holdfast_jepsen.sim.checker.availability import SLOW_SYNC_MAX
from holdfast_jepsen.units import MILLISECOND

if TYPE_CHECKING:
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.nemesis.context import Actions, FaultContext
    from holdfast_jepsen.sim.node.server import Server

ONE_SLOW_DISK_MS: Final = (50, 100, 200, 350, 500)
ALL_SLOW_DISKS_MS: Final = (100, 250, 500, 500)
"""The durations of one fsync to draw from when every node's disk is slow."""
FIRST_SYNCS_MS: Final = (30, 330)
GROWTH_FACTORS: Final = (1.2, 1.5, 2.0, 4.0, 4.5)
LAST_SYNCS_MS: Final = (1_000, 4_000)
"""The range of the longest sync of a dying disk, after which the disk hangs or recovers."""
HANG_SHARE: Final = 0.7
TERMS_WHILE_SLOWING_MAX: Final = 1


class Outages:
    """Injects long outages: slow or hung disks, and a powered-off or unreachable leader."""

    def __init__(self, context: FaultContext) -> None:
        self._context = context
        self._cluster = context.cluster
        self.actions: Actions = {
            "slow-leader-disk": lambda f, r: self._slow(self._leader(), ONE_SLOW_DISK_MS, f, r),
            "slow-follower-disk": lambda f, r: self._slow(
                self._follower(r), ONE_SLOW_DISK_MS, f, r
            ),
            "slow-disks": lambda f, r: self._slow(self._cluster.servers, ALL_SLOW_DISKS_MS, f, r),
            "hung-leader-disk": lambda f, r: self._hang(self._leader(), f),
            "hung-follower-disk": lambda f, r: self._hang(self._follower(r), f),
            "dying-leader-disk": lambda f, r: self._wear_out(self._leader(), f, r),
            "dying-disk": lambda f, r: self._wear_out([self._context.any_server(r)], f, r),
            "slowing-disks": self._slow_down_together,
            "power-leader": lambda f, r: context.cut_power(self._leader(), f, r),
            "cut-leader-clients": self._cut_leader_from_clients,
            **dict.fromkeys(PROXY_KINDS, self._count_proxy),
        }

    def _leader(self) -> list[Server]:
        leader = self._cluster.leader
        return [] if leader is None else [leader]

    def _follower(self, rng: Rng) -> list[Server]:
        leader = self._cluster.leader
        return rng.sample([s for s in self._cluster.servers if s.actor and s is not leader], 1)

    def _slow(
        self, servers: list[Server], choices_ms: tuple[int, ...], fault: Fault, rng: Rng
    ) -> bool:
        delay = rng.choice(choices_ms) * MILLISECOND
        for server in servers:
            self._cluster.world.note(f"{server.name} syncs in {delay // MILLISECOND} ms")
            self._context.override(
                fault.duration, ("sync", server.name), server.delay_syncs, delay, 0
            )
        return bool(servers)

    def _wear_out(self, servers: list[Server], fault: Fault, rng: Rng) -> bool:
        """Let the syncs of `servers` grow, until their disks recover or hang for the rest of the fault."""
        longest = rng.between(*LAST_SYNCS_MS) * MILLISECOND
        elapsed = self._grow_syncs(servers, fault, longest, rng)
        if rng.chance(HANG_SHARE):
            rest = replace(fault, duration=fault.duration - elapsed)
            self._context.after(elapsed, self._hang, servers, rest)
        self._context.after(elapsed, self._delay_syncs, servers, 0)
        return bool(servers)

    def _slow_down_together(self, fault: Fault, rng: Rng) -> bool:
        """Let the syncs of all nodes grow alike, and check that leadership does not churn, since no node is a better leader."""
        cluster, term = self._cluster, self._cluster.highest_term
        duration = min(fault.duration, self._context.ends_at - cluster.world.now - 1)

        def finish() -> None:
            self._delay_syncs(cluster.servers, 0)
            if (terms := cluster.highest_term - term) > TERMS_WHILE_SLOWING_MAX:
                cluster.invariants.report_violation(f"{terms} terms began on equally slow disks")

        self._grow_syncs(cluster.servers, fault, SLOW_SYNC_MAX, rng)
        self._context.after(duration, finish)
        return True

    def _grow_syncs(self, servers: list[Server], fault: Fault, longest: int, rng: Rng) -> int:
        """Make each sync longer than the last by one factor, up to `longest`. Return the time that this takes within `fault`."""
        delay, factor = rng.between(*FIRST_SYNCS_MS) * MILLISECOND, rng.choice(GROWTH_FACTORS)
        elapsed, end = 0, self._cluster.world.now + fault.duration
        while elapsed < fault.duration and delay < longest * factor:
            self._context.after(elapsed, self._delay_syncs, servers, min(delay, longest), end)
            elapsed, delay = elapsed + min(delay, longest), int(delay * factor)
        return min(elapsed, fault.duration)

    def _delay_syncs(self, servers: list[Server], delay: int, until: int | None = None) -> None:
        for server in servers:
            self._cluster.world.note(f"{server.name} syncs in {delay // MILLISECOND} ms")
            server.delay_syncs(delay, until)

    def _hang(self, servers: list[Server], fault: Fault) -> bool:
        for server in servers:
            server.hang_disk(min(self._cluster.world.now + fault.duration, self._context.ends_at))
        return bool(servers)

    def _cut_leader_from_clients(self, fault: Fault, _: Rng) -> bool:
        """Drop all packets from clients and the proxy to the leader. Its peers still reach it."""
        leaders, unreachable = self._leader(), self._cluster.gateway.unreachable
        for server in leaders:
            self._context.add_temporarily(fault.duration, unreachable, server.name)
        return bool(leaders)

    def _count_proxy(self, fault: Fault, _: Rng) -> bool:
        """Return whether the "clients are behind a proxy" fault has had an effect: the proxy has forwarded at least one response.

        The proxy is present for the whole run, so there is nothing to inject.
        """
        del fault
        return self._cluster.proxy is not None and self._cluster.proxy.responses > 0
