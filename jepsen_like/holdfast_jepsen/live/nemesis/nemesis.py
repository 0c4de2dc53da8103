"""The nemesis for a real cluster, which injects process, network, clock and disk faults and verifies their effects.

* A fault is counted in `fired` only if its effect was observed: the process died of SIGKILL, Linux reports it as stopped, a test
  packet did not arrive, packets were delayed or dropped, the disk had no free block, a power cut lost writes, or a wiped node was
  refused, readmitted and caught up.
* Each fault is undone when it ends, except that a skewed clock stays. After the last fault, `heal` frees every disk, restores
  every link, and restarts or resumes every node.
* The target node is chosen with the fault's own seed or, for leader faults, is the current leader.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import shutil
from collections import Counter
from dataclasses import replace
from signal import SIGCONT, SIGKILL, SIGSTOP, SIGTERM
from typing import TYPE_CHECKING, Any

from holdfast_coordinator.local_cluster import LocalClusterError
from holdfast_jepsen.live.clock import draw_rate
from holdfast_jepsen.live.disks.power import count_unsynced_writes
from holdfast_jepsen.live.nemesis.clients import ClientNemesis
from holdfast_jepsen.live.net.network import CLIENTS, Link
from holdfast_jepsen.live.processes import POLL_SECONDS, is_stopped, poll
from holdfast_jepsen.nemesis.live_schedule import GROUPS
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.units import SECOND

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Sequence

    from holdfast_jepsen.live.cluster import LiveCluster
    from holdfast_jepsen.nemesis.schedule import Fault

SHUTDOWN_TIMEOUT_SECONDS = 30.0
"""The time for a node to transfer leadership, finish its requests and close its files after SIGTERM, on a busy machine."""
LEADER_TIMEOUT_SECONDS = 15.0
"""The time for an election to finish, including the startup of restarted nodes on a busy machine."""
PROGRESS_SECONDS = 1.0
"""How long the cluster works under a leader before the next node is killed."""
STARTUP_TIMEOUT_SECONDS = 10.0
"""The time for a restarted node to write its first line to the log, on a busy machine."""
WRITE_TIMEOUT_SECONDS = 10.0
"""How long a power cut waits for an unsynced write. Nodes under load write continuously."""
REJOIN_TIMEOUT_SECONDS = 60.0
"""The time for a wiped node to be readmitted and catch up. Other faults may hit the cluster meanwhile."""
DELAYS_MS = (20, 80, 300)
LOSSES_PERCENT = (5, 20, 50)
REFUSAL_LOG_TEXT = "refuses this node"
"""The text that a node logs when its peers refuse it because its disk was replaced."""


class ClusterNemesis(ClientNemesis):
    """A nemesis that injects faults into the nodes, links, clocks and disks of a live cluster, as well as into its clients."""

    def __init__(self, cluster: LiveCluster, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._cluster = cluster
        self._disks = cluster.small_disks
        self._cut: Counter[Link] = Counter()
        """The number of active faults that cut each link."""
        self._impairment_lock = asyncio.Lock()
        """Held during a delay or packet loss fault."""
        self._kill_lock = asyncio.Lock()
        """Held while a kill fault waits for the cluster to make progress."""
        self._full: set[str] = set()
        """The nodes whose disk has been full since their last start, and which may therefore exit."""
        self._actions |= {
            **dict.fromkeys(GROUPS["kill"], self._kill),
            **dict.fromkeys(GROUPS["power"], self._cut_power),
            **dict.fromkeys(GROUPS["pause"], self._pause),
            "wipe": self._wipe,
            "rolling-restart": self._rolling_restart,
            "isolate": self._isolate,
            "isolate-leader": self._isolate,
            "halves": self._halves,
            "bridge": self._bridge,
            "one-way": self._one_way,
            "ring": self._ring,
            "swizzle": self._swizzle,
            "cut-clients": self._cut_clients,
            "slow-links": lambda f, r: self._impair(f, r, cluster.network.set_delay, DELAYS_MS),
            "loss": lambda f, r: self._impair(f, r, cluster.network.set_loss, LOSSES_PERCENT),
            "clock": self._skew_clock,
            "disk-full": self._disk_full,
            "hand-over": self._hand_over,
        }

    async def heal(self) -> None:
        """Free all disks, restore all links, resume or restart all nodes, and wait until the nodes are ready."""
        cluster = self._cluster
        for disk in self._disks.values():
            disk.free_space()
        await cluster.network.heal([*self._cut])
        self._cut.clear()
        for name in cluster.names:
            if cluster.is_running(name):
                cluster.signal(name, SIGCONT)
        await self._restart(cluster.names)
        for name in cluster.names:
            with contextlib.suppress(LocalClusterError):  # `check_exits` reports an exit
                await cluster.wait_ready(name)

    def check_exits(self) -> None:
        """Record a violation for each node that exited by itself, unless its disk was full."""
        for name in self._cluster.names:
            status = self._cluster.reap_exited(name)
            if status is None:
                continue
            log_tail = self._cluster.log(name).strip()[-300:]
            could_not_start = status == 2 and os.strerror(errno.ENOSPC) in log_tail
            if name in self._full and (status == 1 or could_not_start):
                self._say(f"{name} stopped itself: its disk is full")
            else:
                self._report(f"{name} ended by itself with {status}: {log_tail}")

    # Processes.

    async def _wait_for_leader(self) -> str | None:
        """Wait for a running leader and return its name, or None after `LEADER_TIMEOUT_SECONDS`."""
        return await poll(self._cluster.leader, LEADER_TIMEOUT_SECONDS)

    async def _choose_nodes(self, fault: Fault, rng: Rng) -> Sequence[str]:
        """Return the nodes that the end of the fault's kind names, as in `kill-leader`, or else one random node."""
        names, target = self._cluster.names, fault.kind.partition("-")[2]
        if target == "leader":
            return [leader] if (leader := await self._wait_for_leader()) else []
        counts = {"": 1, "minority": (len(names) - 1) // 2, "majority": len(names) // 2 + 1}
        return names if target == "all" else rng.sample(names, counts[target])

    async def _send_sigkill(self, names: Sequence[str], fault: Fault) -> list[str]:
        """Kill the named nodes simultaneously, or one other node if all are already down, and return the killed nodes."""
        cluster = self._cluster
        self.check_exits()
        running = [name for name in cluster.names if cluster.is_running(name)]
        victims = [name for name in names if name in running] or running[:1]
        if victims:
            self.record_action(fault, f"kill -9 {', '.join(victims)}")
            await asyncio.gather(*(cluster.kill(name, SIGKILL) for name in victims))
        return victims

    async def _allow_progress(self) -> None:
        """Wait for a leader and then for `PROGRESS_SECONDS`, so that successive kills do not merge into one long outage."""
        async with self._kill_lock:
            await self._wait_for_leader()
            await asyncio.sleep(PROGRESS_SECONDS)

    async def _kill(self, fault: Fault, rng: Rng, names: Sequence[str] = ()) -> bool:
        await self._allow_progress()
        if not (names := names or await self._choose_nodes(fault, rng)):
            return False
        victims = await self._send_sigkill(names, fault)
        await asyncio.sleep(fault.duration / SECOND)
        await self._restart(victims)
        return bool(victims)

    async def _cut_power(self, fault: Fault, rng: Rng) -> bool:
        """Cut the nodes' power while one has unsynced writes, restart them later, and return whether writes were lost."""
        await self._allow_progress()
        cluster, names = self._cluster, await self._choose_nodes(fault, rng)

        def count_writes(nodes: Iterable[str]) -> Counter[str]:
            return +Counter({name: count_unsynced_writes(cluster.data_dir(name)) for name in nodes})

        await poll(
            lambda: count_writes(filter(cluster.is_running, names)), WRITE_TIMEOUT_SECONDS, 0.001
        )
        victims = await self._send_sigkill(names, fault)
        lost = count_writes(victims)
        counts = ", ".join(f"{count} of {name}" for name, count in lost.items())
        self.record_action(fault, f"writes that were lost with the power: {counts or 'none'}")
        await asyncio.sleep(fault.duration / SECOND)
        await self._restart(victims)
        return bool(lost)

    async def _wipe(self, fault: Fault, rng: Rng) -> bool:
        """Restart a random node with an empty data directory, and return whether its peers refused and then readmitted it."""
        await self._allow_progress()
        for name in await self._send_sigkill([rng.choice(self._cluster.names)], fault):
            self._empty_disk(name, fault)
            await asyncio.sleep(fault.duration / SECOND)
            await self._restart([name])
            return await self._readmit(name)
        return False

    def _empty_disk(self, name: str, fault: Fault) -> None:
        for each in self._cluster.data_dir(name).iterdir():
            shutil.rmtree(each) if each.is_dir() else each.unlink()
        self.record_action(fault, f"the disk of {name} is empty")

    async def _readmit(self, name: str) -> bool:
        """Ask the leader to readmit a wiped node until that node is ready, and return whether its peers had refused it before.

        Record a violation if the node was never refused, or is not ready in time.
        """
        cluster, loop = self._cluster, asyncio.get_running_loop()
        end = loop.time() + REJOIN_TIMEOUT_SECONDS
        while loop.time() < end:
            if await cluster.get(name, "/readyz") is not None:
                if REFUSAL_LOG_TEXT in cluster.log(name):
                    return True
                self._report(f"{name} came back on an empty disk, and nobody refused it")
                return False
            if (leader := await cluster.leader()) is not None:
                await cluster.post(leader, "/v1/cluster/replace-node", {"node": name})
            await asyncio.sleep(POLL_SECONDS)
        self._report(f"{name} lost its disk, and was not back after {REJOIN_TIMEOUT_SECONDS:g} s")
        return False

    async def _restart(self, names: Iterable[str]) -> None:
        self.check_exits()
        for name in names:
            if not self._cluster.is_running(name):
                if name in self._full and not self._disks[name].is_full:
                    self._full.discard(name)
                await self._cluster.start_without_waiting(name)

    async def _rolling_restart(self, fault: Fault, rng: Rng) -> bool:
        """Restart each node gracefully with SIGTERM, waiting until it is ready before stopping the next."""
        cluster, ended = self._cluster, 0
        for name in rng.sample(cluster.names, len(cluster.names)):
            self.check_exits()
            if not cluster.is_running(name):
                continue
            self.record_action(fault, f"SIGTERM {name}")
            cluster.signal(name, SIGCONT)  # a stopped process cannot handle SIGTERM
            late = asyncio.get_running_loop().call_later(
                SHUTDOWN_TIMEOUT_SECONDS, self._on_shutdown_timeout, name, cluster.pid(name)
            )
            await cluster.kill(name, SIGTERM)
            late.cancel()
            ended += 1
            await self._restart([name])
            with contextlib.suppress(LocalClusterError):  # another fault has hit it
                await cluster.wait_ready(name)
        return ended > 0

    def _on_shutdown_timeout(self, name: str, pid: int) -> None:
        self._report(f"{name} did not end within {SHUTDOWN_TIMEOUT_SECONDS:g} s of SIGTERM")
        os.kill(pid, SIGKILL)

    async def _pause(self, fault: Fault, rng: Rng) -> bool:
        cluster, names = self._cluster, await self._choose_nodes(fault, rng)
        self.check_exits()
        if not (victims := [name for name in names if cluster.is_running(name)]):
            return False
        self.record_action(fault, f"SIGSTOP {', '.join(victims)}")
        pids = {name: cluster.pid(name) for name in victims}
        for name in victims:
            cluster.signal(name, SIGSTOP)
        stopped = [await is_stopped(pid) for pid in pids.values()]
        await asyncio.sleep(fault.duration / SECOND)
        for name in victims:
            if cluster.is_running(name) and cluster.pid(name) == pids[name]:
                cluster.signal(name, SIGCONT)
        return any(stopped)

    async def _skew_clock(self, fault: Fault, rng: Rng) -> bool:
        """Restart a random node with a new offset and rate of CLOCK_BOOTTIME, as after a reboot, and a wall clock one day off."""
        name = rng.choice(self._cluster.names)
        rate = draw_rate(rng)
        days = rng.choice((-1, 1))
        clock = (rate, float(rng.between(0, 1_000_000)), days * 86_400.0)
        self._cluster.overrides[name] = replace(self._cluster.overrides[name], clock=clock)
        return await self._kill(fault, rng, [name]) and await poll(
            lambda: f"clock runs {rate} times" in self._cluster.log(name), STARTUP_TIMEOUT_SECONDS
        )

    async def _hand_over(self, fault: Fault, _: Rng) -> bool:
        leader = await self._wait_for_leader()
        if leader is None:
            return False
        self.record_action(fault, f"{leader} is asked to hand over")
        return await self._cluster.post(leader, "/v1/cluster/step-down")

    # Clients.

    async def _cut_clients(self, fault: Fault, rng: Rng) -> bool:
        name = rng.choice(self._cluster.names)
        return await self._cut_for(links_between([name], [CLIENTS]), fault)

    # Links.

    async def _cut_for(self, links: Sequence[Link], fault: Fault) -> bool:
        network = self._cluster.network
        self.record_action(fault, f"cut {', '.join(f'{a} -> {b}' for a, b in links)}")
        self._cut.update(links)
        await network.cut(links)
        loop = asyncio.get_running_loop()
        end = loop.time() + fault.duration / SECOND
        was_cut = False
        while not was_cut and loop.time() < end:
            was_cut = any([not await network.probe_link(link) for link in links])
            await asyncio.sleep(POLL_SECONDS)
        await asyncio.sleep(max(0.0, end - loop.time()))
        self._cut.subtract(links)
        await network.heal([link for link in links if self._cut[link] <= 0])
        self._cut = +self._cut
        return was_cut

    async def _isolate(self, fault: Fault, rng: Rng) -> bool:
        alone = await self._choose_nodes(fault, rng)
        return bool(alone) and await self._cut_for(
            links_between(alone, self._others(*alone)), fault
        )

    async def _halves(self, fault: Fault, rng: Rng) -> bool:
        names = self._cluster.names
        side = rng.sample(names, len(names) // 2)
        return await self._cut_for(links_between(side, [n for n in names if n not in side]), fault)

    async def _bridge(self, fault: Fault, rng: Rng) -> bool:
        """Partition the cluster into two sides that are connected only through one node."""
        names = rng.sample(self._cluster.names, len(self._cluster.names))
        middle = len(names) // 2
        return await self._cut_for(links_between(names[:middle], names[middle + 1 :]), fault)

    async def _one_way(self, fault: Fault, rng: Rng) -> bool:
        """Cut either all outgoing or all incoming peer links of a random node."""
        name = rng.choice(self._cluster.names)
        links = [(name, other) for other in self._others(name)]
        if rng.chance(0.5):
            links = [(other, one) for one, other in links]
        return await self._cut_for(links, fault)

    async def _ring(self, fault: Fault, rng: Rng) -> bool:
        """Cut all peer links except those between neighbours in a ring, so that each of five nodes reaches a different majority.

        A ring of three nodes would be fully connected, so one pair is cut instead.
        """
        names = rng.sample(self._cluster.names, len(self._cluster.names))
        count = len(names)
        pairs = [(i, j) for i in range(count) for j in range(i + 2, count) if (j + 1) % count != i]
        return await self._cut_for(
            [link for i, j in pairs or [(0, 1)] for link in links_between([names[i]], [names[j]])],
            fault,
        )

    async def _swizzle(self, fault: Fault, rng: Rng) -> bool:
        """Cut a random node's links one at a time, and restore them in another random order."""
        name = rng.choice(self._cluster.names)
        links = links_between([name], self._others(name))
        step = fault.duration // len(links)
        ends = rng.sample(range(len(links)), len(links))

        async def cut(link: Link, begin: int, end: int) -> bool:
            await asyncio.sleep(begin / SECOND)
            return await self._cut_for([link], replace(fault, duration=end - begin))

        places = zip(rng.sample(links, len(links)), ends, strict=True)
        cuts = [
            cut(link, begin * step, fault.duration + end * step)
            for begin, (link, end) in enumerate(places)
        ]
        return any(await asyncio.gather(*cuts))

    async def _impair(
        self,
        fault: Fault,
        rng: Rng,
        impair: Callable[[str, int], Awaitable[str]],
        amounts: Sequence[int],
    ) -> bool:
        """Apply a delay or packet loss to random nodes, and return whether it affected any traffic.

        These faults run one at a time: a node has one queueing discipline, whose counters cannot tell two faults apart.
        """
        amount = rng.choice(amounts)
        names = rng.sample(self._cluster.names, rng.between(1, len(self._cluster.names)))
        async with self._impairment_lock:
            how = {await impair(name, amount) for name in names}
            self.record_action(fault, f"{', '.join(names)}: {', '.join(how)}")
            await asyncio.sleep(fault.duration / SECOND)
            disturbed = [await self._cluster.network.count_impaired(name) for name in names]
            for name in names:
                await impair(name, 0)
        return any(disturbed)

    def _others(self, name: str) -> list[str]:
        return [other for other in self._cluster.names if other != name]

    # Disks.

    async def _disk_full(self, fault: Fault, rng: Rng) -> bool:
        name = rng.choice(sorted(self._disks))
        disk = self._disks[name]
        self.record_action(fault, f"the disk of {name} is full")
        self._full.add(name)
        disk.fill()
        was_full = os.statvfs(disk.mount_point).f_bavail == 0
        await asyncio.sleep(fault.duration / SECOND)
        disk.free_space()
        await self._restart([name])
        return was_full


def links_between(one: Sequence[str], other: Sequence[str]) -> list[Link]:
    """Return all links between two groups of endpoints, in both directions."""
    return [pair for a in one for b in other for pair in ((a, b), (b, a))]
