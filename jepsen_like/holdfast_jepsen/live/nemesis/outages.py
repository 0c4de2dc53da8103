"""Injects outages that leave a working quorum, and checks that healthy clients lose none of their locks during them.

Outages never overlap with each other or with other faults, because a lock is guaranteed to last only while its client can reach a
quorum. Each outage gets new clients: some connect to the nodes directly, and some only through a round-robin proxy. The longest
time without a new grant is reported but not checked, since it depends on the load of the machine.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
from signal import SIGHUP
from typing import TYPE_CHECKING, Final

import holdfast
from holdfast_jepsen.live.disks import slow_disk
from holdfast_jepsen.live.lock_holders import run_holders
from holdfast_jepsen.live.nemesis.nemesis import ClusterNemesis, links_between
from holdfast_jepsen.live.net.network import CLIENTS
from holdfast_jepsen.live.net.round_robin_proxy import round_robin_proxy
from holdfast_jepsen.live.processes import poll
from holdfast_jepsen.nemesis.live_schedule import DISK_OUTAGES, UNREAD_LOGS
from holdfast_jepsen.units import SECOND

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from typing import Any

    from holdfast_jepsen.nemesis.schedule import Fault
    from holdfast_jepsen.rng import Rng

    Outage = Callable[[Fault, Rng, str], Awaitable[bool]]
    """Runs an outage, given the leader's name, and returns whether it had an effect."""

SLOW_LEADER_SECONDS: Final = (0.05, 0.15, 0.35)
SLOW_DISKS_SECONDS: Final = 0.5
RECOVERY_SECONDS: Final = 2.0
"""How long the holders stay after an outage."""
BACKLOG_TIMEOUT_SECONDS: Final = 10.0
"""The time for a node to write the lines that it has kept back, on a busy machine."""


def unsupported_faults() -> dict[str, str]:
    """Return the outage kinds that this machine cannot inject, each with the reason."""
    reason = slow_disk.unavailable_reason()
    return {} if reason is None else dict.fromkeys(DISK_OUTAGES, reason)


class OutageNemesis(ClusterNemesis):
    """A cluster nemesis that also injects slow or hung disks, silent leaders and unread logs while healthy clients hold locks."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        outages: dict[str, Outage] = {
            **dict.fromkeys(DISK_OUTAGES, self._delay_syncs),
            "silent-leader": self._silence_leader,
            "silent-address": self._silence_leader,
            UNREAD_LOGS: self._stop_log_collectors,
        }
        for kind, outage in outages.items():
            self._actions[kind] = functools.partial(self._with_holders, outage)

    async def _with_holders(self, outage: Outage, fault: Fault, rng: Rng) -> bool:
        """Run an outage while healthy clients hold locks, report any lost lock, and return whether the outage had an effect."""
        urls = self._cluster.urls
        async with contextlib.AsyncExitStack() as stack:
            proxy = await stack.enter_async_context(round_robin_proxy(urls))
            groups = {}
            try:
                for name, endpoints in (("direct", urls), ("proxied", [proxy])):
                    prefix = f"outage/{fault.at}/{name}"
                    groups[name] = await stack.enter_async_context(run_holders(endpoints, prefix))
            except holdfast.HoldfastError as error:
                self._report(f"before {fault.kind} a holder got no lock: {error}")
                return False
            if (leader := await self._wait_for_leader()) is None:
                return False
            began = asyncio.get_running_loop().time()
            had_effect = await outage(fault, rng, leader)
            await asyncio.sleep(RECOVERY_SECONDS)
            for name, holders in groups.items():
                lost = f"{len(holders.losses())} of {len(holders.grants)} locks"
                summary = f"{name} clients lost {lost}; at most {holders.longest_gap(began):.1f} s without a grant"
                self.record_action(fault, summary)
                self._say(f"  {summary}")
                if holders.losses():
                    self._report(f"healthy {name} holders lost {lost} in {fault.kind}")
        return had_effect

    async def _silence_leader(self, fault: Fault, _: Rng, leader: str) -> bool:
        peers = [] if fault.kind == "silent-address" else self._others(leader)
        return await self._cut_for(links_between([leader], [*peers, CLIENTS]), fault)

    async def _stop_log_collectors(self, fault: Fault, _: Rng, leader: str) -> bool:
        """Leave the logs of all nodes unread, and return whether a line of the leader had to wait until the end."""
        cluster = self._cluster
        self.record_action(fault, "the log collectors of all nodes stop reading")
        for name in filter(cluster.is_running, cluster.names):
            cluster.log_collectors[name].stop_reading()
            cluster.signal(name, SIGHUP)  # makes the node log a line
        await asyncio.sleep(fault.duration / SECOND)
        logged = len(cluster.log(leader))
        for collector in cluster.log_collectors.values():
            collector.resume_reading()
        return await poll(
            lambda: "config_reloaded" in cluster.log(leader)[logged:], BACKLOG_TIMEOUT_SECONDS
        )

    async def _delay_syncs(self, fault: Fault, rng: Rng, leader: str) -> bool:
        names, seconds = {
            "slow-leader-disk": ([leader], rng.choice(SLOW_LEADER_SECONDS)),
            "slow-disks": ([*self._cluster.names], SLOW_DISKS_SECONDS),
            "hung-leader-disk": ([leader], slow_disk.HUNG),
            "hung-follower-disk": ([rng.choice(self._others(leader))], slow_disk.HUNG),
        }[fault.kind]
        disks = [self._cluster.slow_disks[name] for name in names]
        how = "hang" if seconds == slow_disk.HUNG else f"take {seconds * 1000:.0f} ms"
        self.record_action(fault, f"the syncs of {', '.join(names)} {how}")
        try:
            for disk in disks:
                disk.set_delay(seconds)
            await asyncio.sleep(fault.duration / SECOND)
            return all(disk.delayed_syncs for disk in disks)
        finally:
            for disk in disks:
                disk.set_delay(0.0)
