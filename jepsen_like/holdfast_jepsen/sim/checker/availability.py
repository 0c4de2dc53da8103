"""Checks that clients with the library's default settings keep their locks and get new ones during long faults.

A node is *working* if its process runs, and its disk is not hung and syncs within `SLOW_SYNC_MAX`. It is *healthy* if, in addition,
its disk has not been slow during the last `RECOVERY`, which a hang within that time restarts. A client *reaches a quorum* if a
majority of the voters are working and linked to each other, and no packet between the client and any of them is dropped. Behind a
proxy, they must all be among the proxy's active backends. A plain HTTP client learns no addresses, so they must all be among its
configured endpoints. A client that is *tied* to one node knows no other address, so that node must be one of them.

The same quorum must meet these conditions throughout a rule's period, and for `WARM_UP` before it:

* Working quorum: the client loses no lock, and gets a grant within `SLOW_GRANT_WITHIN`. If a fault removes the leader while most
  disks are slow, the failover can outlast a lease (docs/guide/limitations.md), and the grant may take twice that time.
* Healthy quorum: the client gets a grant within `GRANT_WITHIN`, plus one election timeout for each of up to two split votes.
  A proxy may choose the faulty node any number of times in a row, so each such choice after the first two adds 1 s.
  A WebSocket that already leads to that node counts as two choices: an isolated leader takes most of the limit to give up.
  So does a handshake that the proxy has sent there shortly before, because each request first waits for it.
* Healthy quorum, and no other fault than hung disks, for `REFUSES_WITHIN`: no request waits for a hung node.
* Healthy quorum for `TRANSFER_WITHIN`: no node with a slow disk leads.
* Healthy quorum for `FAST_WITHIN`: a client that uses the stream protocol without a proxy gets fast grants again.

Each new fault restarts these periods, except in the rule against lost locks. The conditions are read from the state of the
simulated machines, not from the fault schedule or from what the product reports.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, replace
from functools import partial
from itertools import combinations
from typing import TYPE_CHECKING, Final

from holdfast.locks.settings import TIMEOUT_SECONDS, TTL_SECONDS
from holdfast.stores.connection.http import CONNECT_SECONDS_MAX
from holdfast_jepsen.sim.net.addresses import url_of
from holdfast_jepsen.units import MILLISECOND, SECOND

if TYPE_CHECKING:
    from holdfast_jepsen.sim.client import SimClient
    from holdfast_jepsen.sim.cluster import Cluster
    from holdfast_jepsen.sim.node.server import Server
    from holdfast_jepsen.workload.client import Hold

POLL_INTERVAL: Final = 50 * MILLISECOND
WARM_UP: Final = 2 * SECOND
"""The time for nodes to connect again after a restart or a partition."""
RECOVERY: Final = 6 * SECOND
"""The time for election timeouts and hedge delays to shrink again after a slow disk."""
SLOW_SYNC_MAX: Final = 500 * MILLISECOND
GRANT_WITHIN: Final = 1_500 * MILLISECOND
SLOW_GRANT_WITHIN: Final = 10 * SECOND
SPLIT_VOTES_MAX: Final = 2
HANDSHAKE_WITHIN: Final = int(CONNECT_SECONDS_MAX * SECOND)
MISROUTED_FREE: Final = 2
MISROUTED_DELAY: Final = SECOND
REFUSES_WITHIN: Final = 4 * SECOND
WAITED_FOR_NODE: Final = 300 * MILLISECOND
"""An acquire and release that take longer than this must have waited for a node. It is below the client's hedge delay."""
TRANSFER_WITHIN: Final = 10 * SECOND
FAST_WITHIN: Final = 15 * SECOND
FAST_GRANT: Final = 50 * MILLISECOND
SLOW_GRANTS_MAX: Final = 5
"""The number of consecutive acquires that may take longer than `FAST_GRANT`."""

TTL: Final = int(TTL_SECONDS * SECOND)
HOLDERS: Final = 4
"""The number of long-held locks of each probe. Each has its own library client, and renews at a different time."""
PROBE_PAUSE_SECONDS: Final = 0.1
PROBE_WAITS_MS: Final = (0, 5_000)
NEVER: Final = 1 << 62


class AvailabilityViolation(Exception):
    """Raised to end the run when the availability guarantee is violated."""


@dataclass(slots=True)
class Probe:
    """A client process that measures availability: it holds several locks for good, and takes and releases others in a loop."""

    client: SimClient
    granted_at: int = 0
    term: int = 0
    """The highest Raft term at the time when the current wait for a grant began."""
    slow_grants: int = 0
    tied_to: str = ""
    """The only node that the client knows, if any."""

    def __str__(self) -> str:
        route = "stream" if self.client.uses_stream else "plain HTTP"
        return f"{self.client.name} ({route}{self.tied_to and f' to {self.tied_to} alone'})"


class AvailabilityChecker:
    """Checks that clients keep their locks and get timely grants during an outage, as long as they can reach a quorum."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._probes: list[Probe] = []
        self._fault_at = 0
        self._failed_at: dict[tuple[str, ...], int] = {}
        """When a node, or the link between two nodes, was last seen not working."""
        self._slow_at: dict[str, int] = {}
        self._other_fault_at = 0
        """When a member or a link last had a fault other than a hung disk."""
        self._slow_failover_at = -NEVER
        """When a fault last kept the cluster from its leader while most disks were slow, or were recovering from that."""

    def start(self, *, ties_clients: bool = False) -> None:
        """Start the periodic checks, and two clients that measure availability: one on the stream protocol, one on plain HTTP.

        With `ties_clients` and no proxy, two clients use plain HTTP. Each is tied to another node, so one outlives any one disk.
        """
        cluster = self._cluster
        mix = replace(cluster.mix, attempts=1, timeout_ns=int(TIMEOUT_SECONDS * SECOND))
        ties = cluster.names[:2] if ties_clients and cluster.proxy is None else ("",)
        for uses_stream, node in ((True, ""), *((False, each) for each in ties)):
            client = cluster.new_client(mix)
            client.uses_stream = uses_stream
            if cluster.proxy is None:
                client.endpoints = tuple(map(url_of, (node,) if node else cluster.names))
            self._probes.append(probe := Probe(client, tied_to=node))
            client.start(partial(self._work, probe))
        self._poll()

    def stop(self) -> None:
        """Stop the periodic checks, and kill the clients that measure availability."""
        while self._probes:
            self._probes.pop().client.crash()

    def on_fault(self) -> None:
        """Restart the time limits of the availability rules, because a new fault begins."""
        self._fault_at = self._world.now
        for probe in self._probes:
            probe.term = self._cluster.highest_term

    # The clients.

    async def _work(self, probe: Probe, _: SimClient) -> None:
        holders = [self._hold(probe, number) for number in range(HOLDERS)]
        await asyncio.gather(self._acquire_repeatedly(probe), *holders)

    async def _hold(self, probe: Probe, number: int) -> None:
        client = probe.client
        await asyncio.sleep(1 + 2 * client.rng.random())
        library, key = client.connect(TTL // MILLISECOND), f"{client.name}-held-{number}"

        async def keep(_: Hold) -> None:
            await asyncio.Event().wait()

        while True:
            if await client.hold(library, (key,), keep, wait_ms=TTL // MILLISECOND):
                since = self._reaches_quorum_since(probe, healthy=False)
                if self._world.now - max(since, self._slow_failover_at) >= TTL:
                    self._report(f"{probe} lost the lock {key}", "working", since)
            await asyncio.sleep(PROBE_PAUSE_SECONDS)

    async def _acquire_repeatedly(self, probe: Probe) -> None:
        client = probe.client
        library = client.connect(TTL // MILLISECOND)

        async def record_grant(asked_at: int, _: Hold) -> None:
            now = self._world.now
            probe.granted_at, probe.term = now, self._cluster.highest_term
            probe.slow_grants = probe.slow_grants + 1 if now - asked_at > FAST_GRANT else 0

        while True:
            asked_at = self._world.now
            body = partial(record_grant, asked_at)
            # A new key each time, so that an earlier acquire with an unknown outcome is not in the way.
            key = f"{client.name}-probe-{asked_at // MILLISECOND}"
            await client.hold(library, (key,), body, wait_ms=client.rng.choice(PROBE_WAITS_MS))
            if self._world.now - asked_at > WAITED_FOR_NODE:
                self._check_hung_nodes_refuse(probe, asked_at)
            await asyncio.sleep(PROBE_PAUSE_SECONDS)

    # The rules.

    def _poll(self) -> None:
        if not self._probes:
            return
        self._world.after(POLL_INTERVAL, self._poll)
        self._record_conditions()
        for probe in self._probes:
            self._check_gap(probe)
            self._check_speed(probe)

    def _check_gap(self, probe: Probe) -> None:
        now, began = self._world.now, max(probe.granted_at, self._fault_at)
        if now - began <= GRANT_WITHIN:
            return
        split_votes = min(max(self._cluster.highest_term - probe.term - 1, 0), SPLIT_VOTES_MAX)
        election = int(self._cluster.servers[0].settings.election_s[1] * SECOND)
        misrouted = max(self._count_misrouted(probe, began) - MISROUTED_FREE, 0)
        for healthy, limit in (
            (True, GRANT_WITHIN + split_votes * election + misrouted * MISROUTED_DELAY),
            (False, SLOW_GRANT_WITHIN * (2 if self._slow_failover_at >= began else 1)),
        ):
            since = self._reaches_quorum_since(probe, healthy=healthy)
            if now - max(began, since) > limit:
                what = f"{probe} got no grant for {(now - probe.granted_at) / SECOND:.1f} s"
                self._report(what, "healthy" if healthy else "working", since)

    def _check_hung_nodes_refuse(self, probe: Probe, asked_at: int) -> None:
        now, since = self._world.now, self._reaches_quorum_since(probe, healthy=True)
        hung = [each.name for each in self._cluster.servers if each.disk_hung_until > now]
        if hung and asked_at - max(since, self._fault_at, self._other_fault_at) > REFUSES_WITHIN:
            took_ms = (now - asked_at) // MILLISECOND
            what = f"{probe} needed {took_ms} ms to take and release a lock while the disk of {hung[0]} hung"
            self._report(what, "healthy", since)

    def _check_speed(self, probe: Probe) -> None:
        now, leader = self._world.now, self._cluster.leader
        if now - self._fault_at <= TRANSFER_WITHIN:
            return
        since = self._reaches_quorum_since(probe, healthy=True)
        calm = now - max(since, self._fault_at)
        if calm > TRANSFER_WITHIN and leader and leader.sync_delay and self._is_working(leader):
            what = f"{leader.name} leads with syncs of {leader.sync_delay // MILLISECOND} ms"
            self._report(what, "healthy", since)
        follows_leader = probe.client.uses_stream and self._cluster.proxy is None
        if calm > FAST_WITHIN and follows_leader and probe.slow_grants > SLOW_GRANTS_MAX:
            what = f"{probe} needed over {FAST_GRANT // MILLISECOND} ms for each of its last {probe.slow_grants} grants"
            self._report(what, "healthy", since)

    def _report(self, what: str, quorum: str, since: int) -> None:
        """End the run with a violation."""
        reach = f"with a {quorum} quorum in reach since {since / SECOND:.1f} s"
        violation = AvailabilityViolation(f"{what} at {self._world.now / SECOND:.1f} s, {reach}")
        self._world.after(0, _raise, violation)

    # The conditions.

    def _record_conditions(self) -> None:
        cluster, now = self._cluster, self._world.now
        for name, server in cluster.gateway.servers.items():
            if not self._is_working(server) or not self._is_reachable(name):
                self._failed_at[name,] = now
            is_recovering = now - self._slow_at.get(name, -NEVER) < RECOVERY
            if server.sync_delay or (is_recovering and server.disk_hung_until > now):
                self._slow_at[name] = now
        for one, other in combinations(sorted(cluster.names), 2):
            if cluster.network.is_blocked(one, other) or cluster.network.is_blocked(other, one):
                self._failed_at[one, other] = self._other_fault_at = now
        for server in cluster.servers:
            if server.sync_delay or not self._runs(server) or not self._is_reachable(server.name):
                self._other_fault_at = now
        if self._is_failing_over_on_slow_disks():
            self._slow_failover_at = now

    def _is_failing_over_on_slow_disks(self) -> bool:
        cluster, now = self._cluster, self._world.now
        slow = [name for name in cluster.names if now - self._slow_at.get(name, -NEVER) < RECOVERY]
        faulty = {name for names, at in self._failed_at.items() if at == now for name in names}
        is_leader_lost = bool(faulty) if cluster.leader is None else cluster.leader.name in faulty
        return is_leader_lost and 2 * len(slow) > len(cluster.names)

    def _runs(self, server: Server) -> bool:
        return server.is_bootstrapped and server.paused_until <= self._world.now

    def _is_working(self, server: Server) -> bool:
        return (
            self._runs(server)
            and server.sync_delay <= SLOW_SYNC_MAX
            and server.disk_hung_until <= self._world.now
        )

    def _is_reachable(self, node: str) -> bool:
        proxy = self._cluster.proxy
        is_in_rotation = proxy is None or proxy.is_in_rotation(node)
        return is_in_rotation and node not in self._cluster.gateway.unreachable

    def _reaches_quorum_since(self, probe: Probe, *, healthy: bool) -> int:
        """Return the time since which the client has been able to reach the same quorum, plus `WARM_UP` for reconnecting."""
        return min(self._find_quorums(probe, healthy=healthy).values(), default=NEVER)

    def _find_quorums(self, probe: Probe, *, healthy: bool) -> dict[tuple[str, ...], int]:
        """Map each majority of voters whose addresses the client can know to the time from which that majority counts as available.

        With `healthy`, its nodes must also have recovered from any slow disk.
        """
        voters = sorted(self._cluster.invariants.configurations.voters)
        client, found = probe.client, {}
        learns_addresses = client.uses_stream or self._cluster.proxy is not None
        for quorum in combinations(voters, len(voters) // 2 + 1):
            knows_all = all(url_of(name) in client.endpoints for name in quorum)
            if learns_addresses or knows_all or probe.tied_to in quorum:
                parts = [*combinations(quorum, 1), *combinations(quorum, 2)]
                times = [self._failed_at.get(part, 0) + WARM_UP for part in parts]
                if healthy:
                    times += [self._slow_at.get(name, -RECOVERY) + RECOVERY for name in quorum]
                found[quorum] = max(times)
        return found

    def _count_misrouted(self, probe: Probe, since: int) -> int:
        """Return how many of the client's requests the proxy has sent to a node outside every healthy quorum."""
        if (proxy := self._cluster.proxy) is None:
            return 0
        quorums = self._find_quorums(probe, healthy=True)
        healthy = {
            name for quorum, at in quorums.items() if at <= self._world.now for name in quorum
        }
        own = probe.client.name
        routed_at = [at for at, name, node in proxy.routes if name == own and node not in healthy]
        has_faulty_tunnel = any(
            at >= since and name == own and node not in healthy
            for (name, node), at in proxy.tunnel_uses.items()
        )
        if probe.client.uses_stream:
            has_faulty_tunnel |= any(since - HANDSHAKE_WITHIN <= at < since for at in routed_at)
        return MISROUTED_FREE * has_faulty_tunnel + sum(at >= since for at in routed_at)


def _raise(error: AvailabilityViolation) -> None:
    raise error
