"""Runs one test on real processes: starts a cluster or another lock backend and its clients, injects faults, and gives a verdict.

    start        the nodes elect a leader, and every client gets a response
    baseline     no faults, to measure the normal throughput
    outages      faults that leave a quorum, one at a time, during which healthy clients must lose no lock
    damage       flipped bits in one node's record store at a time, which must heal with no lock or done record lost
    faults       the fault schedule
    recovery     all faults are healed, and the clients continue
    final check  a new client acquires and releases every key; all nodes must have the same state hash

A run is `valid` if all checkers pass, every scheduled fault kind had an effect, and operations completed before, during and after
the faults. A run that finds no violation but misses one of these conditions is `unknown`, which also counts as a failure.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import signal
import time
from collections import Counter
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import aiohttp

from holdfast.stores.capabilities import SupportedOperations
from holdfast_jepsen.checker import ledger as checker
from holdfast_jepsen.checker.payments import Audit
from holdfast_jepsen.history import History
from holdfast_jepsen.live import dropped_tables, ledger, mutant, payments, stores
from holdfast_jepsen.live import verdict as verdicts
from holdfast_jepsen.live.client import LiveClient, PersistentHistory, RunClock, read_histories
from holdfast_jepsen.live.client_pool import ClientPool
from holdfast_jepsen.live.cluster import LiveCluster
from holdfast_jepsen.live.disks import small_disk
from holdfast_jepsen.live.disks.slow_disk import SlowDisk
from holdfast_jepsen.live.disks.small_disk import SmallDisk
from holdfast_jepsen.live.dropped_tables import DROP_TABLES
from holdfast_jepsen.live.nemesis import outages
from holdfast_jepsen.live.nemesis.clients import ClientNemesis
from holdfast_jepsen.live.nemesis.damage import DamageNemesis
from holdfast_jepsen.live.net import namespaces
from holdfast_jepsen.live.net.namespaces import NamespaceNetwork
from holdfast_jepsen.live.net.network import Network, Unavailable
from holdfast_jepsen.live.net.proxies import ProxyNetwork
from holdfast_jepsen.live.node import NodeOverrides
from holdfast_jepsen.live.verdict import DamageReport, FinalStateReport
from holdfast_jepsen.live.worker import ClientSpecification, live_workload_parameters
from holdfast_jepsen.nemesis import live_schedule as plan
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.units import SECOND
from holdfast_jepsen.workload import once
from holdfast_jepsen.workload.catalog import STORE_WORKLOADS
from holdfast_jepsen.workload.once.backend import Backend

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping, Sequence
    from pathlib import Path

    from holdfast_jepsen.nemesis.schedule import Fault
    from holdfast_jepsen.workload.parameters import WorkloadParameters

QUIET_PHASE_SECONDS = (1.5, 5.0)
"""The bounds of the fault-free phases before and after the faults, which each last a fifth of the fault phase."""
FINAL_CHECK_TIMEOUT_SECONDS = 60.0
"""The time for all leases to expire and the nodes to grant every key. A cluster that needs longer has failed to recover."""
FINAL_CHECK_TTL_MS = 5_000
POLL_SECONDS = 0.2
HTTP_TIMEOUT_SECONDS = 2.0


@dataclass(frozen=True, slots=True)
class LiveOptions:
    """The settings of one live run. `network` is `namespaces`, `proxies` or `auto`."""

    directory: Path
    seed: int
    nemesis: tuple[str, ...] = ("partition", "kill", "pause")
    seconds: float = 60.0
    nodes: int = 3
    workload: str = "many-keys"
    network: str = "auto"
    mutant: str = ""
    """The name of a scoreboard mutant to apply to the nodes, under which the run must be invalid."""
    store: str = ""
    """The kind or address of a store to test instead of a cluster (`live.stores`). `nodes`, `network` and `mutant` are ignored."""


@dataclass(slots=True)
class LiveResult:
    """The verdict, history and faults of one live run."""

    options: LiveOptions
    subject: SystemUnderTest
    verdict: verdicts.LiveVerdict
    history: History
    fired: Counter[str]
    acts: list[tuple[Fault, int, str]]
    phases: tuple[int, int, int]
    """When the faults, the healing and the final check began, in nanoseconds since the run began."""
    payments: Counter[str]
    """The counts of `checker.payments`, under the `once` workload."""
    damage: DamageReport | None


@dataclass(frozen=True, slots=True)
class SystemUnderTest:
    """The cluster or store that the clients of a live run call.

    Attributes:
        description: A description for reports.
        command_options: The command-line options that select this system.
        urls: The URLs of the nodes, or the address of the store.
        guarantees: A summary of a store's guarantees; empty for a cluster.
        tokens_rise: Whether fencing tokens must increase across keys.
        check_final_state: Checks the system's final state, and reads its events for the given keys. A store has no such check.
    """

    description: str
    command_options: str
    urls: list[str]
    guarantees: str = ""
    tokens_rise: bool = True
    check_final_state: Callable[[Sequence[str]], Awaitable[FinalStateReport]] | None = None


def choose_network(options: LiveOptions, say: Callable[[str], None]) -> Network:
    """Choose the run's network, preferring namespaces. Raise `Unavailable` if they are required and cannot be created."""
    names = [f"n{number}" for number in range(1, options.nodes + 1)]
    reason = None if options.network == "proxies" else namespaces.unavailable_reason()
    if options.network == "namespaces" and reason is not None:
        raise Unavailable(f"network namespaces cannot be had here: {reason}")
    if reason is not None:
        say(f"no network namespaces: {reason}")
    if options.network == "proxies" or reason is not None:
        return ProxyNetwork(names)
    return NamespaceNetwork(names)


@dataclass(frozen=True, slots=True)
class _RunContext:
    """The state that all phases of a live run share. `directory` holds the files of its processes."""

    options: LiveOptions
    directory: Path
    world: RunClock
    mix: WorkloadParameters
    say: Callable[[str], None]
    payments: payments.LivePayments | None

    def set_worker_fault_rate(self, rate: float) -> None:
        """Set the probability that a client of the payment workload injects a fault into itself at each step of a payment."""
        if self.payments is not None:
            self.payments.backend.fault_rate = rate

    def create_clients(self, urls: list[str], *, skewed: bool = False) -> ClientPool:
        """Create the run's pool of client processes, without starting it."""
        seed, backend = self.options.seed, self.payments.address if self.payments else ""
        template = ClientSpecification(
            seed, self.options.workload, urls, self.world.began_ns, backend
        )
        return ClientPool(self.directory, template, count=self.mix.clients, skewed=skewed)


def select_fault_kinds(
    nemesis: Sequence[str], cannot: Mapping[str, str], say: Callable[[str], None]
) -> tuple[str, ...]:
    """Return the fault kinds requested in `nemesis`, without the unsupported ones in `cannot`, and report each omission to `say`.

    Raises:
        Unavailable: An unsupported kind was requested by its name or its group, rather than through `all`.
    """
    named = plan.parse_kinds(name for name in nemesis if name != "all")
    if missing := [cannot[kind] for kind in named if kind in cannot]:
        raise Unavailable(missing[0])
    kinds = plan.parse_kinds(nemesis)
    for kind in kinds:
        if kind in cannot:
            say(f"without {kind}: {cannot[kind]}")
    return tuple(kind for kind in kinds if kind not in cannot)


async def run(options: LiveOptions, say: Callable[[str], None]) -> LiveResult:
    """Execute one live run and return its result. All processes are stopped and all system changes undone, also on errors.

    Raises:
        Unavailable: The requested network, store, mutant or fault cannot be set up here.
        ValueError: A fault kind is unknown.
    """
    world = RunClock(time.clock_gettime_ns(time.CLOCK_BOOTTIME))
    mix = live_workload_parameters(options.workload, options.seed, on_store=bool(options.store))
    directory = options.directory / "cluster"
    async with contextlib.AsyncExitStack() as stack:
        served = None
        if mix.name in once.NAMES:
            backend = Backend(mix, options.seed, lambda: world.now)
            served = await stack.enter_async_context(payments.serve_backend(backend, directory))
        stage = _RunContext(options, directory, world, mix, say, served)
        outcome = await (_run_on_store(stage) if options.store else _run_on_cluster(stage))
    if outcome.verdict.verdict == "valid":
        shutil.rmtree(stage.directory / "data", ignore_errors=True)
    return outcome


def _recreate_directory(directory: Path) -> None:
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)


async def _run_on_store(stage: _RunContext) -> LiveResult:
    """Run the clients and checkers against Redis or a SQL database as the lock backend, instead of a Holdfast cluster."""
    options, say = stage.options, stage.say
    groups = stores.fault_groups(options.store)
    if DROP_TABLES in options.nemesis:  # only by name, because it suspends the checkers of locks
        if options.store not in dropped_tables.STORES or options.workload not in once.RECONCILED:
            raise Unavailable(
                f"{DROP_TABLES} needs --store {' or '.join(dropped_tables.STORES)}, and --workload {' or '.join(once.RECONCILED)}"
            )
        groups = {**groups, DROP_TABLES: (DROP_TABLES,)}
    kinds = plan.parse_kinds(options.nemesis, groups)
    if options.workload not in STORE_WORKLOADS:
        raise Unavailable(f"a store has no {options.workload}; it has {', '.join(STORE_WORKLOADS)}")
    _recreate_directory(stage.directory)
    async with contextlib.AsyncExitStack() as stack:
        store = await stack.enter_async_context(stores.run_store(options.store, stage.directory))
        if (
            stage.payments is not None
            and store.address.capabilities.calls is SupportedOperations.LOCKS
        ):
            raise Unavailable(
                f"the workload {options.workload} needs done records; use a cluster, postgresql, mysql, mariadb or sqlite"
            )
        subject = SystemUnderTest(
            f"{store.address.capabilities.store}, {store.description}",
            f"--store {store.address.shown if '://' in options.store else options.store}", [store.address.url],
            guarantees=store.guarantees, tokens_rise=store.tokens_rise,
        )  # fmt: skip
        say(f"seed {options.seed}: {subject.description}")
        clients = stage.create_clients(subject.urls)
        stack.push_async_callback(clients.stop)
        faults = dict(store.faults)
        if DROP_TABLES in kinds and stage.payments is not None:
            backend = stage.payments.backend
            backend.prepare_for_loss()
            faults[DROP_TABLES] = dropped_tables.build_fault(store, backend)
        nemesis = ClientNemesis(clients, say, lambda: int(stage.world.now), faults)
        return await _run_phases(stage, subject, clients, nemesis, kinds)


async def _run_on_cluster(stage: _RunContext) -> LiveResult:
    options, directory, say = stage.options, stage.directory, stage.say
    kinds = plan.parse_kinds(options.nemesis)
    if options.mutant and not mutant.is_available(options.mutant, kinds):
        raise Unavailable(f"no live node can be the mutant {options.mutant!r} (with these faults)")
    around = NodeOverrides(
        has_power=any(kind in plan.GROUPS["power"] for kind in kinds), mutant=options.mutant
    )
    if stage.payments is not None:
        stage.payments.backend.has_true_wall_clocks = "clock" not in kinds
    network = choose_network(options, say)
    _recreate_directory(directory)
    shown = f"{options.nodes} nodes, network: {network.kind}"
    say(f"seed {options.seed}: {shown}")
    async with contextlib.AsyncExitStack() as stack:
        limit = aiohttp.ClientTimeout(total=HTTP_TIMEOUT_SECONDS)
        await stack.enter_async_context(network)  # type: ignore[arg-type]
        kinds = select_fault_kinds(
            options.nemesis,
            network.unsupported_faults()
            | small_disk.unsupported_faults()
            | outages.unsupported_faults(),
            say,
        )
        cluster = LiveCluster(directory, network, nodes=options.nodes, overrides=around)
        if any(kind in plan.DISK_OUTAGES for kind in kinds):
            cluster.slow_disks = {
                name: SlowDisk(directory / f"{name}.disk") for name in cluster.names
            }
        disks: dict[str, SmallDisk] = {}
        if "disk-full" in kinds:
            for name in cluster.names:
                disks[name] = await stack.enter_async_context(SmallDisk(cluster.data_dir(name)))
        http = await stack.enter_async_context(aiohttp.ClientSession(timeout=limit))
        await stack.enter_async_context(cluster)
        subject = SystemUnderTest(
            shown, f"--nodes {options.nodes} --network {network.kind}",
            [cluster.url(name) for name in cluster.names],
            check_final_state=lambda keys: verdicts.check_final_state(cluster, http, keys),
        )  # fmt: skip
        clients = stage.create_clients(subject.urls, skewed="clock" in kinds)
        stack.push_async_callback(clients.stop)
        nemesis = DamageNemesis(cluster, clients, http, disks, say, lambda: int(stage.world.now))
        return await _run_phases(stage, subject, clients, nemesis, kinds)


async def _run_phases(
    stage: _RunContext,
    subject: SystemUnderTest,
    clients: ClientPool,
    nemesis: ClientNemesis,
    kinds: tuple[str, ...],
) -> LiveResult:
    options, world, mix, say = stage.options, stage.world, stage.mix, stage.say
    say("ready; clients start")
    await clients.start()
    say("every client has been answered")
    quiet_seconds = min(max(options.seconds / 5, QUIET_PHASE_SECONDS[0]), QUIET_PHASE_SECONDS[1])
    await asyncio.sleep(quiet_seconds)
    begin = world.now
    faults = []
    for drawn in (
        *plan.draw_outages(Rng(options.seed, "outages"), seconds=options.seconds, kinds=kinds),
        *plan.draw_damage(Rng(options.seed, "damage"), kinds=kinds),
    ):
        faults.append(replace(drawn, at=world.now - begin))
        await nemesis.inject(faults[-1])
    faults += await nemesis.retry_missed(faults, begin)
    offset = world.now - begin if faults else 0
    kinds = tuple(kind for kind in kinds if kind not in (*plan.OUTAGES, *plan.DAMAGE))
    length = offset + (int(options.seconds * SECOND) if kinds or not faults else 0)
    others = plan.draw(Rng(options.seed, "live faults"), begin=offset, end=length, kinds=kinds)
    faults += others
    stage.set_worker_fault_rate(payments.FAULT_RATE)
    await _inject_faults(others, begin, begin + length, stage, nemesis, clients)
    stage.set_worker_fault_rate(0.0)
    await clients.restart_exited()
    faults += await nemesis.retry_missed(others, begin)
    healing = world.now
    say("healing")
    await nemesis.heal()
    await clients.restart_exited()
    await asyncio.sleep(quiet_seconds)
    phases = (begin, healing, world.now)
    await clients.stop()
    for error in clients.harness_errors:
        say(f"error in the harness: {error}")
    say("final check: a new client acquires every key")
    missing = await _run_final_check(stage, subject)
    history = read_histories(sorted(stage.directory.glob("*.jsonl")))
    damage = await nemesis.audit_damage()
    nemesis.check_exits()
    check_state = subject.check_final_state
    afterwards = await check_state(history.keys()) if check_state else FinalStateReport()
    may_have_gaps = damage is not None and damage.may_have_lost_events
    writes, unbalanced = ledger.read_accepted_writes(mix, stage.directory, history)
    audit = Audit()
    if stage.payments is not None:
        audit = stage.payments.audit
        nemesis.fired.update(stage.payments.worker_faults())
    say(f"checking {len(history.operations)} operations")
    verdict = await asyncio.to_thread(
        verdicts.check_run,
        history,
        events=afterwards.events_after_gaps if may_have_gaps else afterwards.events,
        failures=[
            *nemesis.failures,
            *(damage.failures if damage else ()),
            *afterwards.failures,
            *checker.check(history, writes, ()),
            *unbalanced,
            *audit.violations,
        ],
        missing=missing,
        planned=Counter(fault.kind for fault in faults),
        fired=nemesis.fired,
        phases=phases,
        harness_errors=[
            *clients.harness_errors,
            *afterwards.doubts,
            *(damage.doubts if damage else ()),
        ],
        tokens_rise=subject.tokens_rise,
        keeps_locks=not nemesis.fired[DROP_TABLES],
    )
    return LiveResult(
        options,
        subject,
        verdict,
        history,
        nemesis.fired,
        nemesis.acts,
        phases,
        audit.counts,
        damage,
    )


async def _inject_faults(
    faults: list[Fault],
    begin: int,
    end: int,
    stage: _RunContext,
    nemesis: ClientNemesis,
    clients: ClientPool,
) -> None:
    """Start each fault at its scheduled time, and wait until all have ended."""
    world, say = stage.world, stage.say
    acting: list[asyncio.Task[None]] = []
    left = list(faults)
    while world.now < end or not all(task.done() for task in acting):
        while left and world.now >= begin + left[0].at:
            acting.append(asyncio.ensure_future(nemesis.inject(left.pop(0))))
        nemesis.check_exits()
        await clients.restart_exited()
        seconds = (world.now - begin) / SECOND
        say(
            f"\r{seconds:5.0f} s of {(end - begin) / SECOND:.0f}  {len(acting)} faults of {len(faults)}"
        )
        await asyncio.sleep(POLL_SECONDS)
    for task in acting:
        await task


async def _run_final_check(stage: _RunContext, subject: SystemUnderTest) -> list[str]:
    """Acquire and release every key with a new client, and return the keys that it could not acquire."""
    mix, world = stage.mix, stage.world
    kept = PersistentHistory(stage.directory / "last-word.jsonl")
    client = LiveClient(
        "last-word",
        world=world,
        urls=subject.urls,
        history=kept,
        mix=mix,
        rng=Rng(stage.options.seed, "last word"),
    )
    missing = list(mix.keys)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(FINAL_CHECK_TIMEOUT_SECONDS):
            await client.acquire_every_key(missing, FINAL_CHECK_TTL_MS)
    if stage.payments is not None and not missing:
        await stage.payments.finish(client, subject.urls)
    client.flush_history()
    kept.close(world.now)
    await client.aclose()
    return missing


def run_blocking(options: LiveOptions, say: Callable[[str], None]) -> LiveResult:
    """Execute a live run from synchronous code. SIGINT and SIGTERM cancel it after a full cleanup."""

    async def main() -> LiveResult:
        task = asyncio.current_task()
        assert task is not None
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
        return await run(options, say)

    return asyncio.run(main())
