"""Executes a fault schedule on a simulated cluster, and counts the faults that had an effect.

A fault counts as fired only if it hits something: a running process, an open connection, a message or a disk operation. A fault
that waits for its target counts when it hits, and not at all if it expires first.
"""

from __future__ import annotations

import functools
from collections.abc import Generator
from dataclasses import replace
from itertools import pairwise
from typing import TYPE_CHECKING

from holdfast_jepsen.nemesis.schedule import SUSPENSION_NS_MIN
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.sim.nemesis.context import FaultContext
from holdfast_jepsen.sim.nemesis.damage import DamageFaults
from holdfast_jepsen.sim.nemesis.disasters import Disasters
from holdfast_jepsen.sim.nemesis.disk_losses import DiskLosses
from holdfast_jepsen.sim.nemesis.leadership import LeadershipScripts
from holdfast_jepsen.sim.nemesis.limits import LimitChanges
from holdfast_jepsen.sim.nemesis.machines import MachineFaults
from holdfast_jepsen.sim.nemesis.membership import MembershipFaults
from holdfast_jepsen.sim.nemesis.outages import Outages
from holdfast_jepsen.sim.nemesis.scripts import ScriptRunner
from holdfast_jepsen.sim.nemesis.steering import Steering
from holdfast_jepsen.sim.net.messages import links
from holdfast_jepsen.units import SECOND

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from holdfast_jepsen.nemesis.schedule import Fault
    from holdfast_jepsen.sim.cluster import Cluster
    from holdfast_jepsen.sim.nemesis.context import Actions
    from holdfast_jepsen.sim.node.server import Server

Link = tuple[str, str]

REPEATED_OUTAGE_CHANCE = 0.2
"""The probability that a majority fails again although no operation has completed since it last failed."""


class Nemesis(FaultContext):
    """Injects each fault of a schedule into a simulated cluster at its start time."""

    def __init__(self, cluster: Cluster, plan: Sequence[Fault]) -> None:
        super().__init__(cluster)
        self._done_at_outage = -1
        """The number of operations that had completed when a majority last failed."""
        self._waiting: dict[str, set[Fault]] = {}
        """The active message faults that have not yet hit a message, by kind."""
        cluster.network.on_fault_hit = self._hit
        self._actions: Actions = {
            "kill": lambda f, r: self._kill([self.any_server(r)], f),
            "kill-leader": lambda f, r: self._kill([self.cluster.leader], f),
            "kill-minority": lambda f, r: self._kill(self._minority(r), f),
            "kill-majority": lambda f, r: self._kill(self._majority(r), f),
            "kill-all": lambda f, r: self._kill(self._all(r), f),
            "power": lambda f, r: self.cut_power([self.any_server(r)], f, r),
            "power-all": lambda f, r: self.cut_power(self._all(r), f, r),
            "pause": lambda f, r: self._pause([self.any_server(r)], f),
            "pause-leader": lambda f, r: self._pause([self.cluster.leader], f),
            "pause-minority": lambda f, r: self._pause(self._minority(r), f),
            "pause-majority": lambda f, r: self._pause(self._majority(r), f),
            "pause-all": lambda f, r: self._pause(self._all(r), f),
            "pause-client": lambda f, r: self._pause_client(f.duration, r),
            "suspend-client": self._suspend_client,
            "crash-client": self._crash_client,
            "isolate": lambda f, r: self._isolate(self.any_server(r), f),
            "isolate-leader": lambda f, r: self._isolate(self.cluster.leader, f),
            "halves": self._halves,
            "bridge": self._bridge,
            "one-way": lambda f, r: self._block([r.choice(links(cluster.names))], f),
            "ring": self._ring,
            "slow-links": self._slow_links,
            "slow-client": self._slow_client,
            "cut-client": self._cut_client,
            "hand-over": lambda f, r: self.request_transfer(cluster.leader),
            "duplicates": lambda f, r: self._disturb_messages("duplicates", (0.02, 0.3), f, r),
            "losses": lambda f, r: self._disturb_messages("losses", (0.02, 0.3), f, r),
            "corrupt": lambda f, r: self._disturb_messages("corruption", (0.002, 0.02), f, r),
            "lost-chunks": self._lost_chunks,
            "swizzle": self._swizzle,
            "reset": lambda f, r: cluster.network.reset(*r.choice(links(cluster.names))),
            "supersede": lambda f, r: cluster.network.supersede(*r.choice(links(cluster.names))),
        }
        damage = DamageFaults(self)
        self._actions |= damage.actions | Disasters(self, damage).actions | DiskLosses(self).actions
        self._actions |= MachineFaults(self).actions | Outages(self).actions
        self._actions |= MembershipFaults(self).actions | LimitChanges(self).actions
        self._actions |= Steering(self).actions | LeadershipScripts(self).actions
        self._scripts = ScriptRunner(self)
        for fault in plan:
            cluster.world.at(fault.at, self._inject, fault)

    def heal(self, away: Sequence[Server] = ()) -> None:
        """End the fault phase, undo all reversible faults, and start every node except those in `away`."""
        self._scripts.stop()
        self.cluster.heal(away)

    def _inject(self, fault: Fault) -> None:
        if self.cluster.is_healed:
            return
        self.cluster.world.note(f"fault {fault.kind}")
        self.on_fault()
        result = self._actions[fault.kind](fault, Rng(fault.draw))
        if isinstance(result, Generator):
            self.cluster.network.votes_late_by = 0  # late votes stretch each election of a script
            self._scripts.submit(result)
        elif result:
            self.count(fault.kind)

    def _wait_for_a_hit(self, fault: Fault) -> None:
        """Count the network fault `fault` as effective only if it affects a message within its duration."""
        waiting = self._waiting.setdefault(fault.kind, set())
        waiting.add(fault)
        self.after_fault(fault, waiting.discard, fault)

    def _hit(self, kind: str) -> None:
        """Record that a fault of this kind has affected a message, and count all pending faults of the kind as effective."""
        if waiting := self._waiting.get(kind):
            self.fired[kind] += len(waiting)
            waiting.clear()

    # Processes.

    def _minority(self, rng: Rng) -> list[Server]:
        """Choose a random minority of the largest possible size."""
        servers = self.cluster.servers
        return rng.sample(servers, (len(servers) - 1) // 2)

    def _majority(self, rng: Rng) -> list[Server]:
        """Choose a random smallest majority of the nodes, or none if it is too soon to take a majority down again."""
        servers = self.cluster.servers
        return [] if self._is_too_soon(rng) else rng.sample(servers, len(servers) // 2 + 1)

    def _all(self, rng: Rng) -> list[Server]:
        return [] if self._is_too_soon(rng) else list(self.cluster.servers)

    def _is_too_soon(self, rng: Rng) -> bool:
        """Return whether to skip a fault that takes down a majority.

        It is usually skipped if no client operation has completed since the previous such fault. Otherwise a schedule with many of
        them would keep the cluster down for the whole run.
        """
        done = self.cluster.completed_operations
        if done == self._done_at_outage and not rng.chance(REPEATED_OUTAGE_CHANCE):
            return True
        self._done_at_outage = done
        return False

    def _kill(self, servers: Iterable[Server | None], fault: Fault) -> bool:
        hit = [server for server in servers if server is not None and server.actor is not None]
        for server in hit:
            server.kill()
            self.after_fault(fault, server.start)
        return bool(hit)

    def _pause(self, servers: Iterable[Server | None], fault: Fault) -> bool:
        hit = [
            s for s in servers if s is not None and s.actor is not None and not s.actor.is_paused
        ]
        for server in hit:
            server.pause(fault.duration)
        return bool(hit)

    # Clients.

    def _pause_client(self, duration: int, rng: Rng) -> bool:
        actor = rng.choice(self.cluster.clients).actor
        if actor.is_paused:
            return False
        actor.pause(duration)
        return True

    def _suspend_client(self, fault: Fault, rng: Rng) -> bool:
        """Suspend a random client's machine for longer than most leases, while its clock keeps running."""
        return self._pause_client(fault.duration + SUSPENSION_NS_MIN * self.cluster.world.pace, rng)

    def _crash_client(self, _: Fault, rng: Rng) -> bool:
        self.cluster.replace_client(rng.below(len(self.cluster.clients)))
        return True

    def _slow_client(self, fault: Fault, rng: Rng) -> bool:
        slow, name = self.cluster.gateway.slow, rng.choice(self.cluster.clients).name
        put = functools.partial(slow.__setitem__, name)
        self.override(fault.duration, ("slow-client", name), put, 1 + fault.duration // 4, 0)
        return True

    def _cut_client(self, fault: Fault, rng: Rng) -> bool:
        pair = rng.choice(self.cluster.clients).name, self.any_server(rng).name
        self.add_temporarily(fault.duration, self.cluster.gateway.cut, pair)
        return True

    # Links between nodes.

    def _block(self, blocked: Iterable[Link], fault: Fault) -> bool:
        is_new = [self.block_link(link, fault.duration) for link in blocked]
        return any(is_new)

    def _separate(self, one: Sequence[str], other: Sequence[str], fault: Fault) -> bool:
        """Cut the nodes in `one` off from the remaining nodes in `other`, in both directions."""
        pairs = [(a, b) for a in one for b in other if b not in one]
        return self._block([link for a, b in pairs for link in ((a, b), (b, a))], fault)

    def _isolate(self, server: Server | None, fault: Fault) -> bool:
        return server is not None and self._separate([server.name], self.cluster.names, fault)

    def _halves(self, fault: Fault, rng: Rng) -> bool:
        names = self.cluster.names
        return self._separate(rng.sample(names, len(names) // 2), names, fault)

    def _bridge(self, fault: Fault, rng: Rng) -> bool:
        """Partition the nodes into two sides that are connected only through one bridge node."""
        names = rng.sample(self.cluster.names, len(self.cluster.names))
        middle = len(names) // 2
        return self._separate(names[:middle], names[middle + 1 :], fault)

    def _ring(self, fault: Fault, rng: Rng) -> bool:
        """Connect each node only to its two neighbours in a ring.

        With five nodes, each then reaches a different majority. With three, one link is cut instead.
        """
        names = rng.sample(self.cluster.names, len(self.cluster.names))
        neighbours = [set(pair) for pair in pairwise([*names, names[0]])]
        cut = [link for link in links(names) if set(link) not in neighbours]
        return self._block(cut or links(names[:2]), fault)

    def _slow_links(self, fault: Fault, rng: Rng) -> None:
        """Delay each link with probability one half. The fault counts as fired when a message is delayed."""
        network = self.cluster.network
        for link in links(self.cluster.names):
            if rng.chance(0.5):
                put = functools.partial(network.delay, *link)
                self.override(fault.duration, ("delay", link), put, 1 + fault.duration // 8, 0)
        self._wait_for_a_hit(fault)

    def _disturb_messages(
        self, what: str, parts: tuple[float, float], fault: Fault, rng: Rng
    ) -> None:
        """Duplicate, drop or corrupt (as `what` says) a fraction of the peer messages. The fraction is one of `parts`, at random.

        The fault is counted when it first affects a message.
        """
        self._wait_for_a_hit(fault)
        put = functools.partial(setattr, self.cluster.network, what)
        self.override(fault.duration, what, put, rng.choice(parts), 0.0)

    def _lost_chunks(self, fault: Fault, rng: Rng) -> bool | None:
        """Keep a follower down until its peers compact their logs, and then drop chunks of the snapshot that it needs."""
        leader = self.cluster.leader
        followers = [s for s in self.cluster.servers if s.actor is not None and s is not leader]
        if leader is None or 2 * len(followers) <= len(self.cluster.servers):
            return False  # the other nodes need a quorum while the follower is down
        server = rng.choice(followers)
        second = SECOND * self.cluster.world.pace
        away = max(fault.duration // 2, second)
        duration = away + fault.duration // 2 + 2 * second
        self._disturb_messages("lost_chunks", (0.3, 0.8), replace(fault, duration=duration), rng)
        server.kill()
        for other in self.cluster.servers:
            self.after(away - second // 4, other.take_snapshot)
        self.after(away, server.start)
        return None

    def _swizzle(self, fault: Fault, rng: Rng) -> bool:
        """Block the links of one node one by one, and unblock them in another random order."""
        name = self.any_server(rng).name
        pairs = [pair for pair in links(self.cluster.names) if name in pair]
        step = fault.duration // len(pairs)
        begins = {link: place * step for place, link in enumerate(rng.sample(pairs, len(pairs)))}
        is_new = not all(self.cluster.network.is_blocked(*link) for link in pairs)
        for place, link in enumerate(rng.sample(pairs, len(pairs))):
            end = fault.duration + place * step
            self.after(begins[link], self.block_link, link, end - begins[link])
        return is_new
