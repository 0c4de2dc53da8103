"""Runs one simulation: derives a cluster, a workload and a fault schedule from a seed, and returns a verdict.

After a warm-up, a run has three phases: the faults, the heal, and the final check. In the final check a new client must acquire
every key within `FINAL_CHECK_TIMEOUT`, which shows that old leases have ended and the cluster serves again. A run is `valid` only
if every checker passes and the run was meaningful: faults fired, and operations completed before, during and after them.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import gc
import logging
import multiprocessing
import time
import traceback
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

import structlog

from holdfast.table import check_invariants
from holdfast.table.levels import HIGHEST_LEVEL
from holdfast_jepsen.checker import (
    ledger,
    linearizability,
    ordering,
    transactions,
    unclean_ends,
    watches,
)
from holdfast_jepsen.history import History
from holdfast_jepsen.nemesis import generators
from holdfast_jepsen.nemesis import schedule as plans
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.sim import pace as paces
from holdfast_jepsen.sim import restore, sizes
from holdfast_jepsen.sim.checker.availability import BrokenPromise, Promise
from holdfast_jepsen.sim.client import SimClient
from holdfast_jepsen.sim.cluster import Cluster, session_ref
from holdfast_jepsen.sim.membership import ChangingCluster
from holdfast_jepsen.sim.nemesis.nemesis import Nemesis
from holdfast_jepsen.sim.net import codec, http_stack
from holdfast_jepsen.sim.net.proxy import PROXIES
from holdfast_jepsen.sim.node.message_engine import SimEngine
from holdfast_jepsen.sim.node.server import Settings
from holdfast_jepsen.sim.node.stream_engine import WiredEngine
from holdfast_jepsen.sim.workload import random_operations
from holdfast_jepsen.sim.workload.admin_calls import ask_operator_calls
from holdfast_jepsen.sim.workload.inspection import People
from holdfast_jepsen.sim.workload.operator import Operator, told_by_fences
from holdfast_jepsen.sim.workload.random_operations import Stranger
from holdfast_jepsen.sim.world import World
from holdfast_jepsen.units import MILLISECOND, SECOND
from holdfast_jepsen.workload import catalog as workloads
from holdfast_jepsen.workload import redis_transactions

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Callable, Iterable, Iterator

    from holdfast_jepsen.history.history import Operation


QUIET = 2 * SECOND
"""The time before the first fault, in which a leader is elected and the clients start."""
FAULT_SECONDS = 20.0
SETTLE = 3 * SECOND
"""The time between the heal and the final check. It exceeds an election, and the longest node pause still in progress."""
LAST_WORD = 12 * SECOND
NEEDS_SNAPSHOTS = ("lost-chunks",)
"""The faults that affect only snapshot transfers. In runs with these, nodes take snapshots and compact their logs fully."""
NEEDS_OLD_VERSIONS = ("upgrade",)
"""Faults that need a node which runs an older version."""
NEEDS_MESSAGES = ("lost-chunks", "duplicates", *plans.STEERED)
"""The faults that act on individual messages, and so cannot run on a network of byte streams."""
NEEDS_CHANGES = (*plans.CHANGES, plans.MOVE, "truncated-members")
"""Faults that need a cluster whose members can change."""
STEERING = 0.1
"""The share of the seeds whose faults are the scripts of `sim.nemesis.steering`."""
WIRED = 0.5
"""The share of the runs that use the product's Raft driver and transport on byte streams, if their faults allow it."""
AWAY = 0.4
"""The share of the runs in which a minority stays down after the heal, until a client has acquired every key without it."""
LATE_VOTES = 0.3
"""The share of the runs in which, until the heal, votes may be delayed into a later election round."""
RESTORED = 0.3
"""The share of the runs that end with a restore from a backup."""
FORCING, FORCES = 0.3, 0.1
"""The share of the runs in which an operator force-releases locks, and the chance that it does so at each poll."""
REFEREED = 0.5
"""The share of the runs that check every log entry against the reference model, which makes events about 20 % slower."""
CHANGING = 0.2
"""The share of the runs with membership changes."""
LIMITING = 0.25
"""The share of the runs in which the limits and quotas change. These runs are also checked against the reference model."""
OUTAGE_RUNS = 0.125
"""The share of the seeds that are outage runs (`sim.nemesis.outages`)."""
OUTAGE_STRETCH = 2
"""The factor by which the fault phase of an outage run is longer."""
OUTAGE_CLIENTS = 2
"""The number of workload clients in an outage run, in addition to those of the availability checker."""
OURS = (SimEngine, WiredEngine)
"""The engines with Holdfast's corrections to pysyncobj: an entry has the same index on every node, and applied entries stay."""
LAST_WORD_TTL_MS = 2_000
ANSWERED_MIN = 1
"""The minimum number of operations completed before the first fault. With fewer, the verdict is unknown."""
DURING_MIN = 2
AFTER_MIN = 2
"""The minimum number of operations completed after the faults: the final check's own acquire and release.

The minimums are low because a queue of slow clients completes only about thirty operations in a run, and most faults stall it.
"""


@dataclass(slots=True)
class Variant:
    """The options of a simulated run: overrides of what the seed would draw, and hooks that install mutants or stock parts."""

    settings: Callable[[Settings], Settings] = lambda settings: settings
    """Transforms the node settings that were drawn from the seed."""
    client_class: type[SimClient] = SimClient
    size: int = 0
    """The number of nodes, or 0 to draw it from the seed."""
    workload: str = ""
    """The name of the workload, or empty to draw it from the seed."""
    pace: int = 0
    """The factor on every period, or 0 to draw it from the seed."""
    kinds: tuple[str, ...] = ()
    """The only kinds of fault to inject, in quick succession, or empty to draw them from the seed."""
    only: tuple[int, ...] | None = None
    """The indexes of the scheduled faults to keep, or None to keep all."""
    plan: tuple[plans.Fault, ...] | None = None
    """An explicit fault schedule with times at pace 1, or None to draw it from the seed."""
    changing: float = CHANGING
    """The share of the runs with membership changes, unless the faults are given."""
    limiting: float = LIMITING
    """The share of the runs with changes of the limits, unless the faults are given."""
    steering: float = STEERING
    """The share of the runs with scripted faults (`sim.nemesis.steering`), unless the faults are given."""
    around: Callable[[], contextlib.AbstractContextManager[Any]] = contextlib.nullcontext
    """Creates a context manager that encloses the run, for example to patch in a mutant."""
    refereed: float = REFEREED
    """The share of the runs that are checked against the reference model."""
    outages: float = OUTAGE_RUNS
    """The share of the seeds that are outage runs, unless the faults, the pace or the workload are given."""

    def is_outage_run(self, seed: int) -> bool:
        """Return whether this seed is an outage run: shipped periods and sizes, long faults, and the availability checker."""
        if self.kinds or self.plan is not None:
            named = {*self.kinds, *(fault.kind for fault in self.plan or ())}
            return not named.isdisjoint(plans.OUTAGE_KINDS)
        return not self.pace and not self.workload and Rng(seed, "outage").chance(self.outages)

    def under(self, nemesis: str) -> Variant:
        """Return a copy of these options with the faults that a value of `--nemesis` selects."""
        kinds = plans.kinds_of(nemesis)
        return replace(self, only=()) if kinds is None else replace(self, kinds=kinds or self.kinds)


@dataclass(slots=True)
class Outcome:
    """The result of one simulated run: its verdict, statistics and history."""

    seed: int
    verdict: str
    """One of "valid", "invalid" and "unknown"."""
    reasons: list[str]
    workload: str
    nodes: int
    virtual_seconds: float
    events: int
    answered: int
    fired: Counter[str]
    """The number of faults that had an effect, by kind."""
    plan: list[plans.Fault]
    trace_hash: str
    history: History
    culprits: tuple[Operation, ...] = ()
    """The operations, on any key, that the linearizability checker could not place in a legal order."""
    trace: list[str] | None = field(default=None, repr=False)
    points: Counter[tuple[str, str]] = field(default_factory=collections.Counter)
    """The number of fired faults, by kind of fault and crash point."""
    pace: int = 1
    """The factor by which the run's periods were multiplied."""
    cpu_seconds: float = 0.0
    """The CPU time of the run, or 0 if it was not measured."""
    payments: Counter[str] = field(default_factory=collections.Counter)
    """The counts of `checker.payments`, under the `once` workload."""


def run(
    seed: int,
    *,
    variant: Variant | None = None,
    keep_trace: bool = False,
    fault_seconds: float = FAULT_SECONDS,
) -> Outcome:
    """Simulate one seed and check the result. The same arguments and code produce the same trace in any process.

    Args:
        seed: The source of every random choice in the run.
        variant: Overrides of what the seed would draw.
        keep_trace: Whether the result includes the trace lines, and not only their hash.
        fault_seconds: The length of the fault phase at pace 1.
    """
    variant = variant or Variant()
    with _quiet(), variant.around():
        gc_was_on = gc.isenabled()
        gc.disable()  # a run makes many small objects but few cycles, so collect between runs
        try:
            return _run(seed, variant, keep_trace, int(fault_seconds * SECOND))
        finally:
            if gc_was_on:
                gc.enable()


def run_many(
    seeds: Iterable[int],
    *,
    variant: Callable[[], Variant] = Variant,
    fault_seconds: float = FAULT_SECONDS,
    jobs: int = 1,
) -> Iterator[Outcome]:
    """Run the seeds in `jobs` processes, and yield their results without histories, in the order of `seeds`.

    `variant` is called for each run, in the process that performs it.
    """
    one = functools.partial(run_briefly, variant=variant, fault_seconds=fault_seconds)
    if jobs == 1:
        yield from map(one, seeds)
        return
    with multiprocessing.get_context("spawn").Pool(jobs) as pool:
        yield from pool.imap(one, seeds)


def run_briefly(
    seed: int,
    *,
    variant: Callable[[], Variant] = Variant,
    fault_seconds: float = FAULT_SECONDS,
) -> Outcome:
    """Run one seed, measure its CPU time, and drop the large history, so that the result is cheap to keep or pickle."""
    began = time.process_time()
    outcome = run(seed, variant=variant(), fault_seconds=fault_seconds)
    outcome.cpu_seconds = time.process_time() - began
    outcome.history, outcome.culprits = History(), ()
    return outcome


def _run(seed: int, variant: Variant, keep_trace: bool, faults: int) -> Outcome:
    is_outage = variant.is_outage_run(seed)
    pace = 1 if is_outage else variant.pace or paces.draw(Rng(seed, "pace"))
    faults *= OUTAGE_STRETCH if is_outage else pace
    with contextlib.ExitStack() as stack:
        if not is_outage:
            stack.enter_context(paces.stretched(pace))
            stack.enter_context(sizes.cut(sizes.draw(Rng(seed, "sizes"))))
        if pace == 1:
            stack.enter_context(http_stack.simulated_sockets())
        return _run_in_new_world(seed, variant, keep_trace, pace, faults)


def _run_in_new_world(
    seed: int, variant: Variant, keep_trace: bool, pace: int, faults: int
) -> Outcome:
    with contextlib.closing(World(keep_trace=keep_trace, pace=pace)) as world:
        return _run_at(seed, variant, world, faults)


def _build_cluster(
    seed: int, variant: Variant, world: World, planned: set[str]
) -> tuple[Cluster, Settings]:
    """Draw the cluster of a seed. Also return its settings as they were before the run options changed them."""
    rng = Rng(seed, "run")
    pace = world.pace
    mix = (
        workloads.make(variant.workload, rng)
        if variant.workload
        else workloads.draw(rng, Rng(seed, "ledgers"))
    )
    if not variant.workload:
        mix = workloads.with_rare(mix, Rng(seed, "rare"))
    size = 5 if rng.chance(0.15) else 3
    settings = Settings.at_pace(
        pace,
        engine_class=SimEngine,
        remembered=sizes.remembered(Rng(seed, "remembered")),
        sync_ns=rng.choice((100_000, 500_000, 8_000_000)) * pace,
        compact_after=rng.choice((0, 0, 50, 300)),
        compact_keep=rng.choice((1, 20)),
        uncommitted_max=Rng(seed, "uncommitted").choice((1, 3, 1024)),
        steps_per_turn=Rng(seed, "steps").choice((1, 8, 512)),
    )
    if not planned & set(NEEDS_MESSAGES) and Rng(seed, "wired").chance(WIRED):
        settings = replace(settings, engine_class=WiredEngine)
    if planned & set(NEEDS_SNAPSHOTS):
        settings = replace(settings, compact_after=settings.compact_after or 300, compact_keep=1)
    if is_outage := variant.is_outage_run(seed):
        settings = Settings(engine_class=WiredEngine)
        mix = replace(mix, clients=OUTAGE_CLIENTS, crowd=0)
    varied = variant.settings(settings)
    cluster_class = ChangingCluster if planned & set(NEEDS_CHANGES) else Cluster
    cluster = cluster_class(
        world,
        seed,
        size=variant.size or size,
        settings=varied,
        mix=mix.stretched(pace),
        carry=codec.through_the_codec if rng.chance(0.25) else None,
        client_class=variant.client_class,
        on_sockets=pace == 1 and varied.engine_class in OURS,
        proxy=next((PROXIES[kind] for kind in plans.PROXY_KINDS if kind in planned), None),
    )
    refereed = 1.0 if variant.refereed and plans.LIMIT_CHANGE in planned else variant.refereed
    if varied.engine_class in OURS and not is_outage and Rng(seed, "referee").chance(refereed):
        cluster.watch.referee = sizes.referee(varied.limits, pace)
    if isinstance(cluster, ChangingCluster) and planned & set(plans.SPOILING):
        cluster.voters_min = 3
    if planned & set(NEEDS_OLD_VERSIONS):
        cluster.begin_with_old_versions(Rng(seed, "versions"))
    return cluster, settings


def _run_at(seed: int, variant: Variant, world: World, faults: int) -> Outcome:
    pace, is_outage = world.pace, variant.is_outage_run(seed)
    quiet = QUIET * pace
    plan = _plan(seed, variant, begin=quiet, end=quiet + faults, pace=pace)
    cluster, settings = _build_cluster(seed, variant, world, {fault.kind for fault in plan})
    if not is_outage and Rng(seed, "votes").chance(LATE_VOTES):
        latest = int(2 * settings.election_s[1] * SECOND)
        world.at(quiet, setattr, cluster.network, "votes_late_by", latest)
    nemesis = Nemesis(cluster, plan)
    promise = Promise(cluster)
    nemesis.ends_at, nemesis.on_fault = quiet + faults, promise.on_fault
    _look_after_locks(cluster, seed, may_force=not is_outage)
    if cluster.payments is not None:
        cluster.payments.schedule_faults(quiet, quiet + faults)
    phases: list[int] = []
    last: _LastWord | None = None
    try:
        cluster.start()
        if is_outage:
            promise.start()
        for until in (quiet, quiet + faults):
            world.run(until)
            phases.append(cluster.done)
        promise.stop()
        ending = Rng(seed, "ending")
        away = cluster.may_be_away(ending) if ending.chance(AWAY) else []
        nemesis.heal(away)
        world.run(world.now + SETTLE * pace)
        phases.append(cluster.done)
        backup = restore.taken(cluster) if ending.chance(RESTORED) else None
        last = _LastWord(cluster)
        last.run(lambda: last.has_every_key)
        for server in away:
            server.start()
        last.run(lambda: last.is_spoken)
        if last.is_spoken and cluster.payments is not None:
            cluster.payments.finish(cluster.clients[0])
        for server in cluster.servers:
            if server.node is not None and server.node.is_table_readable:
                check_invariants(server.node.machine)
        if last.is_spoken and cluster.servers[0].settings.engine_class is WiredEngine:
            ask_operator_calls(cluster, ending)
        if last.is_spoken and backup is not None:
            _restore(cluster, backup, seed, ending, settings)
    except BrokenPromise as broken:
        cluster.watch.violated(str(broken))
    except Exception as error:  # noqa: BLE001 - any exception from the product is a violation
        where = traceback.extract_tb(error.__traceback__)[-1]
        cluster.watch.violated(f"{error!r} at {where.filename.rsplit('/', 1)[-1]}:{where.lineno}")
    promise.stop()
    phases.append(cluster.done)
    return _judge(seed, cluster, nemesis, plan, phases, last)


def _restore(
    cluster: Cluster, backup: restore.Backup, seed: int, rng: Rng, settings: Settings
) -> None:
    """Restore a new cluster from `backup`, and check that a client acquires every key there with higher tokens than before."""
    new = restore.restored(cluster, backup, seed, rng, settings)
    _look_after_locks(new, seed)
    last = _LastWord(new)
    last.run(lambda: last.is_spoken)
    new.clients[0].crash()
    if new.payments is not None:
        new.payments.backend.close()
    if not last.is_spoken:
        new.watch.violated(f"after a restore {last.missing}")
    lowest = min(new.watch.tokens, default=cluster.watch.last_token + 1)
    if lowest <= cluster.watch.last_token:
        new.watch.violated(f"token {lowest} was granted a second time after a restore")
    for violation in new.watch.violations:
        cluster.watch.violated(violation)


def _look_after_locks(cluster: Cluster, seed: int, *, may_force: bool = True) -> None:
    rng = Rng(seed, "operator of locks")
    Operator(cluster, rng, forces=FORCES if may_force and rng.chance(FORCING) else 0.0).start()
    People(cluster, Rng(seed, "people")).start()
    is_busy = cluster.mix.crowd > 0  # a crowd of sessions already saturates some drawn settings
    if cluster.watch.referee is not None and not is_busy:
        Stranger(cluster, Rng(seed, "stranger"), Rng(seed, "stranger's Redis keys")).start()


def _plan(seed: int, variant: Variant, *, begin: int, end: int, pace: int) -> list[plans.Fault]:
    plan = plans.draw(Rng(seed, "faults"), begin=begin, end=end, kinds=variant.kinds, pace=pace)
    if not variant.kinds and Rng(seed, "changing").chance(variant.changing):
        plan += generators.draw_membership_changes(
            Rng(seed, "changes"), begin=begin, end=end, pace=pace
        )
    if not variant.kinds and Rng(seed, "steering").chance(variant.steering):
        plan = generators.draw_steered(Rng(seed, "scripts"), begin=begin, end=end, pace=pace)
    if not variant.kinds and Rng(seed, "limiting").chance(variant.limiting):
        plan += generators.draw_limit_changes(Rng(seed, "limits"), begin=begin, end=end, pace=pace)
    if variant.is_outage_run(seed):
        plan = generators.draw_outages(
            Rng(seed, "outages"), begin=begin, end=end, kinds=variant.kinds
        )
    if variant.plan is not None:
        plan = [replace(f, at=f.at * pace, duration=f.duration * pace) for f in variant.plan]
    if variant.only is not None:
        plan = [plan[number] for number in variant.only if number < len(plan)]
    return plan


def _judge(
    seed: int,
    cluster: Cluster,
    nemesis: Nemesis,
    plan: list[plans.Fault],
    phases: list[int],
    last: _LastWord | None,
) -> Outcome:
    history, watch, world = cluster.history, cluster.watch, cluster.world
    for client in cluster.clients:
        client.crash()  # ends the clients' open operations and holds
    history.finish()
    history.waits(watch.waited_since)
    told_by_fences(history)
    found = watch.violations + history.wrong
    if (payments := cluster.payments) is not None:
        payments.backend.close()
        found += payments.audit.violations
        nemesis.points.update(payments.backend.worker_faults)
    found += unclean_ends.check(history, cluster.story)
    found += ordering.token_order(history)
    granted = {
        token: (session_ref(session), keys)
        for token, (session, keys) in watch.tokens.items()
        if not keys[0].startswith((random_operations.PREFIX, redis_transactions.PREFIX))
    }
    found += ordering.nothing_happened(history, granted)
    found += ordering.sessions_last(history)
    found += ordering.beliefs(history)
    found += ordering.first_come_first_served(history)
    found += watches.check(history, cluster.story)
    if (shop := cluster.gateway.shop) is not None:
        found += ledger.check(history, shop.writes, shop.messages.settled) + shop.books.close()
    doubts = []
    culprits: list[Operation] = []
    for verdict in linearizability.check(history):
        if verdict.answer == "illegal":
            found.append(str(verdict))
            culprits += verdict.culprits
        elif verdict.answer == "unknown":
            doubts.append(str(verdict))
    answer, why = transactions.check(history.transactions)
    if answer != "ok":
        (found if answer == "illegal" else doubts).append(why)
    if last is not None and not last.is_spoken:
        found.append(f"{LAST_WORD * world.pace // SECOND} s after the heal {last.missing}")
    if phases[0] < ANSWERED_MIN:
        doubts.append(f"only {phases[0]} answers before the first fault")
    if len(phases) > 3:
        doubts += _slow_phases(phases)
    if plan and not nemesis.fired:
        doubts.append("no fault fired")
    return Outcome(
        seed=seed,
        verdict="invalid" if found else "unknown" if doubts else "valid",
        reasons=found + doubts,
        workload=cluster.mix.name,
        nodes=len(cluster.names),
        pace=world.pace,
        virtual_seconds=world.now / SECOND,
        events=world.events,
        answered=phases[-1],
        fired=nemesis.fired,
        points=nemesis.points,
        plan=plan,
        trace_hash=world.trace_hash,
        history=history,
        culprits=tuple(culprits),
        trace=world.trace,
        payments=collections.Counter() if payments is None else payments.audit.counts,
    )


def _slow_phases(phases: list[int]) -> list[str]:
    """Return a message for each phase, during or after the faults, that completed too few operations to prove anything."""
    doubts = []
    for name, answers, floor in (
        ("during", phases[1] - phases[0], DURING_MIN),
        ("after", phases[3] - phases[1], AFTER_MIN),
    ):
        if answers < floor:
            doubts.append(f"only {answers} answers {name} the faults")
    return doubts


class _LastWord:
    """The final check after the heal: a new client acquires and releases every key, and the format level reaches the highest."""

    def __init__(self, cluster: Cluster) -> None:
        self._keys = list(cluster.mix.keys)
        self._cluster = cluster
        self._client = cluster.new_client()
        for client in cluster.clients:
            cluster.done_before += client.done
            client.crash()
        cluster.clients[:] = [self._client]
        self._is_spoken = False
        self._client.start(self._work)

    def run(self, is_over: Callable[[], bool]) -> None:
        """Advance the simulation until `is_over()` is true, a violation is found, or `FINAL_CHECK_TIMEOUT` expires."""
        world, watch = self._cluster.world, self._cluster.watch
        end = world.now + LAST_WORD * world.pace
        while not is_over() and world.now < end and not watch.violations:
            world.run(world.now + 100 * MILLISECOND * world.pace)

    @property
    def has_every_key(self) -> bool:
        """Return whether the client has acquired every key once."""
        return not self._keys

    @property
    def is_spoken(self) -> bool:
        """Return whether every key was acquired and the leader reached the highest format level. Once true, it stays true."""
        self._is_spoken = self._is_spoken or (not self._keys and self._is_raised)
        return self._is_spoken

    @property
    def missing(self) -> str:
        """Return a message that says which part of the final check has not passed."""
        if self._keys:
            return f"not every key could be had: {self._keys}"
        return "the format level is still not the highest, though every node knows it"

    @property
    def _is_raised(self) -> bool:
        leader = self._cluster.leader
        return leader is not None and leader.level == HIGHEST_LEVEL

    async def _work(self, client: SimClient) -> None:
        await client.get_every_key(self._keys, LAST_WORD_TTL_MS * client.mix.pace)


@contextlib.contextmanager
def _quiet() -> Iterator[None]:
    """Silence the logs of nodes and clients, which would otherwise dominate a run's output and CPU time."""
    before = structlog.get_config()
    loggers = [
        logging.getLogger(name) for name in ("holdfast_coordinator", "holdfast", "pysyncobj")
    ]
    levels = [logger.level for logger in loggers]
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    for logger in loggers:
        logger.setLevel(logging.CRITICAL + 1)
    try:
        yield
    finally:
        structlog.configure(**before)
        for logger, level in zip(loggers, levels, strict=True):
            logger.setLevel(level)
