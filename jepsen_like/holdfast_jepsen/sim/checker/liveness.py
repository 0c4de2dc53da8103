"""Availability while some nodes are down: a majority that is well has a leader that serves, and keeps it.

A node is *well* since it was started, or last stood still for longer than half of the shortest election time; a link is since its
connection was made, or last lost, held back or damaged something. Both are told by what happens to them (`Server`, `Network`),
and not by the plan of faults.

* When a majority of nodes and the links between them have been well for `SERVES_WITHIN`, and all other nodes have been dead or
  cut off for as long, one of the majority leads, an entry of its own term is committed, and so is what was appended
  `SERVES_WITHIN` ago.
* A leader that has been well for `KEEPS_AFTER`, with a majority that it reaches, goes on to lead, whatever the others do. Unless
  it gives the leadership away.

Rule: it watches, and changes nothing. Nodes on disks that were replaced count for neither side: they may not vote for a while.
"""

from __future__ import annotations

from itertools import combinations
from typing import TYPE_CHECKING, Final

from holdfast_jepsen.units import MILLISECOND, SECOND

if TYPE_CHECKING:
    from holdfast_jepsen.sim.node.server import Server
    from holdfast_jepsen.sim.nodes import Nodes

LOOK_EVERY: Final = 250 * MILLISECOND
SERVES_WITHIN: Final = 4 * SECOND
"""Some five elections, of which any may end in a split vote."""
KEEPS_AFTER: Final = 2 * SECOND


class Health:
    """Of one cluster. Times at the periods as shipped."""

    def __init__(self, cluster: Nodes) -> None:
        self._cluster = cluster
        self._pace = cluster.world.pace
        self._pending: dict[str, tuple[int, int]] = {}
        """By node: the last entry when it had committed all, or a part; and when that was."""
        self.is_founded = False
        """Whether all nodes have met once: before that, a cluster cannot do without any."""

    def start(self) -> None:
        """Look from now on."""
        self._cluster.world.after(LOOK_EVERY * self._pace, self._look)

    def majority(self, period: int) -> list[Server]:
        """Nodes that have been well for this long, each with each; none, if they are no majority."""
        world, network = self._cluster.world, self._cluster.network
        since = world.now - period * self._pace
        well = [each for each in self._cluster.servers if each.is_well_since(since)]
        for size in range(len(well), len(self._cluster.servers) // 2, -1):
            for some in combinations(well, size):
                names = [each.name for each in some]
                if all(network.is_well_since(*pair, since) for pair in combinations(names, 2)):
                    return list(some)
        return []

    def _look(self) -> None:
        self.start()
        self.is_founded = self.is_founded or all(each.is_founded for each in self._cluster.servers)
        majority = self.majority(SERVES_WITHIN)
        since = self._cluster.world.now - SERVES_WITHIN * self._pace
        if not majority or not all(
            each in majority or self._is_away(each, majority, since)
            for each in self._cluster.servers
        ):
            self._pending.clear()
            return
        kernels = {each.name: each.engine.kernel for each in majority if each.engine is not None}
        leaders = [
            name for name, kernel in kernels.items() if kernel and kernel.has_own_term_commit
        ]
        if not leaders and any(each.handed_over_at > since for each in self._cluster.servers):
            return  # one has given the leadership away, and the next one is not elected yet
        if not leaders:
            names = ", ".join(kernels)
            self._cluster.watch.violated(
                f"{names} are a majority, and well, and have had no leader that serves for {SERVES_WITHIN / SECOND:.0f} s"
            )
            return
        leader = max(leaders, key=lambda name: kernels[name].term)  # type: ignore[union-attr]
        self._commits(leader, kernels[leader])

    def _commits(self, leader: str, kernel: object) -> None:
        """What stood at the end of the log some time ago is committed."""
        last, commit = kernel.last_index, kernel.commit_index  # type: ignore[attr-defined]
        now = self._cluster.world.now
        waits_for, since = self._pending.setdefault(leader, (last, now))
        if commit >= waits_for:
            self._pending[leader] = last, now
        elif now - since > SERVES_WITHIN * self._pace:
            self._cluster.watch.violated(
                f"{leader} leads a majority that is well, and has not committed entry {waits_for} since"
            )

    def _is_away(self, server: Server, majority: list[Server], since: int) -> bool:
        """Dead, or cut off from all of them, for so long."""
        if server.actor is None:
            return server.disturbed_at <= since
        network = self._cluster.network
        return all(network.is_cut_since(server.name, each.name, since) for each in majority)

    def on_deposed(self, server: Server, led_since: int) -> None:
        """It led, and leads no more."""
        world, network = self._cluster.world, self._cluster.network
        since = world.now - KEEPS_AFTER * self._pace
        if led_since > since or not server.is_well_since(since) or server.handed_over_at > since:
            return
        with_it = [
            each.name
            for each in self._cluster.servers
            if each is not server
            and each.is_well_since(since)
            and network.is_well_since(server.name, each.name, since)
        ]
        if 2 * (len(with_it) + 1) > len(self._cluster.servers):
            self._cluster.watch.violated(
                f"{server.name} was deposed, though it was well and {', '.join(with_it)} heard it"
            )
