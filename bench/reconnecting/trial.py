"""One trial: a fleet of one size on new nodes, through one event.

    set-up   the clients open at an even pace, over whole periods of renewal, so that their renewals are spread over the period
    rest     for more than one period, every renewal must be on time
    event    see events.py
    watch    for longer than a lease, and then until every renewal is on time again

A lost lock or a needless election in any phase ends the trial as failed.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from time import perf_counter
from typing import Final

import aiohttp
from measuring import cpu_seconds, say, stolen_seconds
from peers.processes import ServerError

from holdfast_coordinator.local_cluster import LocalClusterError
from reconnecting.client_process import Ask, ClientProcessError, start_client_process
from reconnecting.events import Event
from reconnecting.service import Service
from reconnecting.verdict import (
    RENEWAL_SECONDS,
    TTL_SECONDS,
    Sample,
    add_samples,
    find_failure,
    find_harm,
)

CLIENT_PROCESSES: Final = 3
"""More than the cores of a small machine, so that no single event loop paces the clients' handshakes."""
SAMPLE_SECONDS: Final = 0.5
"""Seldom enough to add no load, and often enough to end a failed trial soon."""
SETUP_SLACK: Final = 3
"""Set-up fails if it takes this many times as long as planned, and a lease more."""
REST_SECONDS: Final = RENEWAL_SECONDS + SAMPLE_SECONDS
"""Every client renews once."""
WATCH_SECONDS: Final = TTL_SECONDS + 2.0
"""A lease that was last renewed at the event has run out by then."""
WATCH_SECONDS_MAX: Final = 3.0 * TTL_SECONDS
"""How long renewals may stay late after the event."""
EVENT_SECONDS_MAX: Final = 120.0
"""A backstop; three restarts take about 20 s."""
TCP_ESTABLISHED: Final = "01"
"""The state in /proc/net/tcp."""
NODE_ERRORS: Final = (LocalClusterError, ServerError, aiohttp.ClientConnectionError, TimeoutError)
"""What an overloaded node causes when it is told to step down or restart. These fail the trial instead of ending the benchmark."""


@dataclass(slots=True)
class Trial:
    """The outcome of a trial. The figures cover its last phase; in a trial that got so far, that is the event and the watch.

    Attributes:
        failure: Why the fleet failed, or None if it passed.
        connections: The open connections of each node at the end.
        cpu_seconds: Of each node, of all client processes together, and what a hypervisor took.
    """

    clients: int
    failure: str | None = None
    seconds: float = 0.0
    locks_lost: int = 0
    waits_ended: int = 0
    leaders: list[str] = field(default_factory=list)
    elections_needed: int = 0
    handshakes_begun: int = 0
    handshakes_finished: int = 0
    least_margin_seconds: float = TTL_SECONDS
    lag_seconds: float = 0.0
    connections: dict[str, int] = field(default_factory=dict)
    cpu_seconds: dict[str, float] = field(default_factory=dict)


class FleetFailed(Exception):
    """The fleet has failed its trial. The message says why."""


def plan_opening_seconds(clients: int, opens_per_second: float) -> float:
    """Return the fewest whole periods of renewal in which the clients can open."""
    return math.ceil(clients / opens_per_second / RENEWAL_SECONDS) * RENEWAL_SECONDS


def count_connections(service: Service) -> dict[str, int]:
    """Return the established connections at each node's port for clients."""
    rows = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:])
    local_ports = (int(row[1].partition(":")[2], 16) for row in rows if row[3] == TCP_ESTABLISHED)
    counts = collections.Counter(local_ports)
    return {node: counts[port] for node, port in service.ports.items()}


class Observer:
    """Samples a fleet, and keeps the figures of the current phase."""

    def __init__(self, service: Service, processes: Sequence[tuple[int, Ask]]) -> None:
        self._service, self._processes = service, processes
        self._cpu_by_process: dict[tuple[str, int], float] = {}
        self.latest = Sample()
        self._leaders = service.list_leaders()
        self.begin_phase()

    def begin_phase(self) -> None:
        """Count everything from the latest sample on."""
        self._began = perf_counter()
        self._samples = [self.latest]
        self._leaders = self._leaders[-1:]
        self._earlier_terms = len(self._service.list_leaders()) - 1
        self._cpu_before = self._read_cpu_seconds()

    @property
    def seconds(self) -> float:
        """The time since the phase began."""
        return perf_counter() - self._began

    @property
    def elections(self) -> int:
        """The elections in this phase, up to the latest sample."""
        return len(self._leaders) - 1

    async def sample(self) -> None:
        """Wait for one interval, and then ask the clients and read the nodes' logs."""
        await asyncio.sleep(SAMPLE_SECONDS)
        responses = await asyncio.gather(*(ask(None) for _, ask in self._processes))
        self.latest = add_samples(Sample(**each) for each in responses)
        self._samples.append(self.latest)
        self._leaders = self._service.list_leaders()[self._earlier_terms :]
        self._read_cpu_seconds()  # while the processes exist

    def summarize(self, clients: int, failure: str | None, elections_needed: int) -> Trial:
        """Return the outcome of a trial that ends in this phase."""
        first, last = self._samples[0], self.latest
        worst = add_samples(self._samples[1:] or [first])
        cpu = self._read_cpu_seconds()
        return Trial(
            clients=clients,
            failure=failure,
            seconds=round(self.seconds, 1),
            locks_lost=last.locks_lost,
            waits_ended=last.waits_ended,
            leaders=self._leaders,
            elections_needed=elections_needed,
            handshakes_begun=last.handshakes_begun - first.handshakes_begun,
            handshakes_finished=last.handshakes_finished - first.handshakes_finished,
            least_margin_seconds=round(worst.least_margin_seconds, 2),
            lag_seconds=round(worst.lag_seconds, 2),
            connections=count_connections(self._service),
            cpu_seconds={name: round(cpu[name] - self._cpu_before[name], 2) for name in cpu},
        )

    def _read_cpu_seconds(self) -> dict[str, float]:
        """Return the CPU times so far. A process that has ended counts with its last reading."""
        pids = [(node, self._service.find_pid(node)) for node in self._service.ports]
        pids += [("clients", pid) for pid, _ in self._processes]
        for name, pid in pids:
            if pid is not None and (seconds := cpu_seconds([pid])):
                self._cpu_by_process[name, pid] = seconds
        totals = dict.fromkeys((name for name, _ in pids), 0.0)
        for (name, _), seconds in self._cpu_by_process.items():
            totals[name] += seconds
        return totals | {"stolen": stolen_seconds()}


class Phases:
    """The phases of one trial. Each raises `FleetFailed` if the fleet fails in it."""

    def __init__(self, observer: Observer, event: Event, *, ends_early: bool) -> None:
        self._observer, self._event, self._ends_early = observer, event, ends_early

    async def set_up(self, clients: int, planned_seconds: float) -> None:
        """Wait until every client holds its lock."""
        observer, limit = self._observer, SETUP_SLACK * planned_seconds + TTL_SECONDS
        await self._observe(lambda: observer.latest.holders == clients, limit, ends_early=True)
        if observer.latest.holders < clients:
            raise FleetFailed(f"only {observer.latest.holders:,} clients opened in {limit:.0f} s")

    async def rest(self) -> None:
        """Check that the undisturbed fleet renews on time."""
        observer = self._observer
        observer.begin_phase()
        await self._observe(lambda: not observer.latest.is_at_rest, REST_SECONDS, ends_early=True)
        self._judge()

    async def disturb(self) -> None:
        """Cause the event, and watch the fleet until it is at rest again."""
        observer = self._observer
        observer.begin_phase()
        causing = asyncio.ensure_future(self._event.cause())
        try:
            await self._observe(causing.done, EVENT_SECONDS_MAX, ends_early=self._ends_early)
            if not causing.done():
                raise FleetFailed(f"the event took more than {EVENT_SECONDS_MAX:.0f} s")
            causing.result()
        finally:
            causing.cancel()
            await asyncio.wait([causing])
        watched_at = observer.seconds + WATCH_SECONDS

        def has_settled() -> bool:
            return observer.seconds >= watched_at and observer.latest.is_at_rest

        await self._observe(has_settled, WATCH_SECONDS_MAX, ends_early=self._ends_early)
        self._judge()

    async def _observe(
        self, is_over: Callable[[], bool], seconds: float, *, ends_early: bool
    ) -> None:
        observer, deadline = self._observer, perf_counter() + seconds
        while not is_over() and perf_counter() < deadline:
            await observer.sample()
            harm = find_harm(observer.latest, observer.elections, self._event.elections_needed)
            if harm and ends_early:
                raise FleetFailed(harm)

    def _judge(self) -> None:
        observer, needed = self._observer, self._event.elections_needed
        if failure := find_failure(observer.latest, observer.elections, needed):
            raise FleetFailed(failure)


async def run_trial(
    service: Service, event_name: str, clients: int, *, ends_early: bool = True
) -> Trial:
    """Take a new fleet through an event. Without `ends_early`, the watch goes on after the fleet has failed."""
    opening_seconds = plan_opening_seconds(clients, service.opens_per_second)
    async with contextlib.AsyncExitStack() as stack:
        processes = []
        for _ in range(CLIENT_PROCESSES):
            starting = start_client_process(service.client_command, service.client_environment)
            processes.append(await stack.enter_async_context(starting))
        order = {"address": service.address, "clients": clients, "seconds": opening_seconds}
        shares = ({"first": n, "step": CLIENT_PROCESSES} for n in range(CLIENT_PROCESSES))
        await asyncio.gather(
            *(ask(order | share) for (_, ask), share in zip(processes, shares, strict=True))
        )
        observer, event = Observer(service, processes), Event(event_name, service)
        phases = Phases(observer, event, ends_early=ends_early)
        failure, context = None, "not set up: "
        try:
            await phases.set_up(clients, opening_seconds)
            context = "not at rest: "
            await phases.rest()
            context = ""
            await phases.disturb()
        except (FleetFailed, ClientProcessError) as error:
            failure = f"{context}{error}"
        except NODE_ERRORS as error:
            say(f"{event_name}: {error!r}")
            failure = f"{context}a node did not step down or restart"
        return observer.summarize(clients, failure, event.elections_needed)
