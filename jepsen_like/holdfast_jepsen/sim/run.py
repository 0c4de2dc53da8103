"""Runs one simulation: derives a cluster, a workload and a fault schedule from a seed, and returns a verdict.

After a warm-up, a run has three phases: the faults, the heal, and the final check. In the final check a new client must acquire
every key within `FINAL_CHECK_TIMEOUT`, which shows that old leases have ended and the cluster serves again. A run is `valid` only
if every checker passes and the run was meaningful: faults hit a cluster that had a leader, and operations completed during and
after them.

A cluster has three or five nodes, and its faults usually last `FAULT_SECONDS` at pace 1. An unexpected exception or a livelock
makes a run invalid too.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import gc
import logging
import multiprocessing
import signal
import time
import traceback
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

import structlog

from holdfast.table.invariants import check_invariants
from holdfast_jepsen.history import History
from holdfast_jepsen.history.violations import (
    Violation,
    time_of,
)
from holdfast_jepsen.nemesis import generators, schedule
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.sim import pace as paces
from holdfast_jepsen.sim import probes, reach, restore, sizes
from holdfast_jepsen.sim.checker.availability import AvailabilityChecker, AvailabilityViolation
from holdfast_jepsen.sim.checker.progress import ProgressChecker
from holdfast_jepsen.sim.cluster import Cluster
from holdfast_jepsen.sim.membership import ChangingCluster
from holdfast_jepsen.sim.nemesis.disasters import DISASTERS
from holdfast_jepsen.sim.nemesis.nemesis import Nemesis
from holdfast_jepsen.sim.net import codec, http_stack
from holdfast_jepsen.sim.net.proxy import PROXIES
from holdfast_jepsen.sim.node.engine import MessageEngine
from holdfast_jepsen.sim.node.scrub import simulated_scrub
from holdfast_jepsen.sim.node.server import NodeSettings
from holdfast_jepsen.sim.node.stores import simulated_stores
from holdfast_jepsen.sim.node.stream_engine import StreamEngine
from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.verdict import FinalCheck, check_cluster
from holdfast_jepsen.sim.workload.admin_calls import check_admin_requests
from holdfast_jepsen.sim.workload.inspection import InspectionWorkload
from holdfast_jepsen.sim.workload.operator import Operator
from holdfast_jepsen.sim.workload.random_operations import RandomOperationsWorkload
from holdfast_jepsen.sim.world import World
from holdfast_jepsen.units import MILLISECOND, SECOND
from holdfast_jepsen.workload import catalog as workloads
from holdfast_jepsen.workload import once
from holdfast_jepsen.workload.once.worker import shorten_payment_waits

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Callable, Iterable, Iterator
    from pathlib import Path

    from holdfast_jepsen.history.history import Operation


WARM_UP = 2 * SECOND
"""The time before the first fault, in which a leader is elected and the clients start."""
FAULT_SECONDS = 20.0
SETTLE_TIME = 3 * SECOND
"""The time between the heal and the final check. It exceeds an election, and the longest node pause still in progress."""
NEEDS_SNAPSHOTS = ("lost-chunks",)
"""The faults that affect only snapshot transfers. In runs with these, nodes take snapshots and compact their logs fully."""
NEEDS_OLD_VERSIONS = ("upgrade",)
"""Faults that need a node which runs an older version."""
NEEDS_MESSAGES = ("lost-chunks", "duplicates", *schedule.STEERED_KINDS)
"""The faults that act on individual messages, and so cannot run on a network of byte streams."""
NEEDS_CHANGES = (
    *schedule.MEMBERSHIP_KINDS, schedule.MOVE, schedule.JOIN_DURING_WRITE, "truncated-members", DISASTERS,
)  # fmt: skip
"""Faults that need a cluster whose members can change."""
STREAM_ENGINE_SHARE = 0.5
"""The share of the runs that use the product's peer transport on byte streams, if their faults allow it."""
STOPPED_MINORITY_SHARE = 0.4
"""The share of the runs in which a minority stays down after the heal, until a client has acquired every key without it."""
LATE_VOTE_RUN_SHARE = 0.3
"""The share of the runs in which, until the heal, votes may be delayed into a later election round."""
RESTORE_RUN_SHARE = 0.3
"""The share of the runs that end with a restore from a backup."""
LAST_PAYMENTS_TIME = 1500 * MILLISECOND
"""The time for which payments resume before their cluster is lost, so that it has attempts and doubts that no backup has."""
RESTORED_PAYMENTS_TIME = 5 * SECOND
"""The time for which faulty workers get old and new messages on the restored cluster."""
RESTORE_FAULT_RATE = 0.08
"""The probability of a worker fault at each step in these two periods. They are short, and workers must die in a lookup."""
FORCE_RELEASE_RUN_SHARE, FORCE_RELEASE_CHANCE = 0.3, 0.1
"""The share of the runs in which an operator force-releases locks, and the chance that it does so at each poll."""
OUTAGE_STRETCH = 2
"""The factor by which the fault phase of an outage run is longer."""
OUTAGE_CLIENTS = 2
"""The number of workload clients in an outage run, in addition to those of the availability checker."""
CORRECTED_ENGINES = (MessageEngine, StreamEngine)
"""The engines with Holdfast's corrections to pysyncobj: an entry has the same index on every node, and applied entries stay."""
OPERATIONS_DURING_MIN = 2
OPERATIONS_AFTER_MIN = 2
"""The minimum number of operations completed after the faults: the final check's own acquire and release.

The minimums are low because a queue of slow clients completes only about thirty operations in a run, and most faults stall it.
"""


@dataclass(slots=True)
class RunResult:
    """The result of one simulated run: its verdict, statistics and history."""

    seed: int
    verdict: str
    """One of "valid", "invalid" and "unknown"."""
    reasons: list[str]
    """The violations of an invalid run, or the doubts about an unknown one."""
    workload: str
    nodes: int
    virtual_seconds: float
    events: int
    answered: int
    """The number of operations in the history that got a definite response."""
    fired: Counter[str]
    """The number of faults that had an effect, by kind."""
    plan: list[schedule.Fault]
    trace_hash: str
    history: History
    culprits: tuple[Operation, ...] = ()
    """The operations, on any key, that the linearizability checker could not place in a legal order."""
    trace: list[str] | None = field(default=None, repr=False)
    points: Counter[tuple[str, str]] = field(default_factory=collections.Counter)
    """The number of fired faults, by kind of fault and crash point."""
    pace: int = 1
    """The factor by which the run's periods were multiplied."""
    heal_at: int = 0
    """The time in nanoseconds for which the heal was scheduled. It ends the faults, except that pauses run out."""
    cpu_seconds: float = 0.0
    """The CPU time of the run, or 0 if it was not measured."""
    payments: Counter[str] = field(default_factory=collections.Counter)
    """The counts of `checker.payments`, under the `once` workload."""
    scenario: str = ""
    """The name of the scenario of `sim.reach` that the run followed, if any."""
    situations: Counter[str] = field(default_factory=collections.Counter)
    """The number of times that the run met each probed situation."""


def run(
    seed: int,
    *,
    run_options: RunOptions | None = None,
    keep_trace: bool = False,
    fault_seconds: float = FAULT_SECONDS,
) -> RunResult:
    """Simulate one seed and check the result. The same arguments and code produce the same trace in any process.

    Args:
        seed: The source of every random choice in the run.
        run_options: Overrides of what the seed would draw.
        keep_trace: Whether the result includes the trace lines, and not only their hash.
        fault_seconds: The length of the fault phase at pace 1.
    """
    run_options = run_options or RunOptions()
    scenario = run_options.scenario
    if scenario is None:
        scenario = reach.choose_scenario(seed) if run_options.is_left_to_seed else ""
    if scenario:
        run_options = run_options.with_scenario(reach.SCENARIOS[scenario])
    with silence_logs(), run_options.around(), probes.count_situations(reach.PROBES) as situations:
        gc_was_on = gc.isenabled()
        gc.disable()  # a run makes many small objects but few cycles, so collect between runs
        try:
            result = _run(seed, run_options, keep_trace, int(fault_seconds * SECOND))
        finally:
            if gc_was_on:
                gc.enable()
        if violations := run_options.also_check(seed):
            # These lose their times, which are not those of this run's trace.
            found = [f"in a separate simulation, {each}" for each in violations]
            found += result.reasons if result.verdict == "invalid" else []
            result.verdict, result.reasons = "invalid", found
    result.scenario, result.situations = scenario, situations
    return result


def run_many(
    seeds: Iterable[int],
    *,
    run_options: Callable[[], RunOptions] = RunOptions,
    fault_seconds: float = FAULT_SECONDS,
    jobs: int = 1,
) -> Iterator[RunResult]:
    """Run the seeds in `jobs` processes, and yield their results without histories, in the order of `seeds`.

    `run_options` is called for each run, in the process that performs it.
    """
    one = functools.partial(_run_without_history, run_options, fault_seconds)
    if jobs == 1:
        yield from map(one, seeds)
        return
    ignore_ctrl_c = functools.partial(signal.signal, signal.SIGINT, signal.SIG_IGN)
    with multiprocessing.get_context("spawn").Pool(jobs, ignore_ctrl_c) as pool:
        yield from pool.imap(one, seeds)


def _run_without_history(
    run_options: Callable[[], RunOptions], fault_seconds: float, seed: int
) -> RunResult:
    """Run one seed, measure its CPU time, and drop the large history, so that the result is cheap to keep or pickle."""
    began = time.process_time()
    outcome = run(seed, run_options=run_options(), fault_seconds=fault_seconds)
    outcome.cpu_seconds = time.process_time() - began
    outcome.history, outcome.culprits = History(), ()
    return outcome


def _run(seed: int, run_options: RunOptions, keep_trace: bool, faults: int) -> RunResult:
    is_outage = run_options.is_outage_run(seed)
    pace = 1 if is_outage else run_options.pace or Rng(seed, "pace").choice(paces.PACES)
    faults *= OUTAGE_STRETCH if is_outage else pace * run_options.fault_stretch
    with contextlib.ExitStack() as stack:
        stack.enter_context(simulated_stores())
        stack.enter_context(simulated_scrub(pace))
        if not is_outage:
            stack.enter_context(paces.scale_periods(pace))
            drawn = sizes.draw(Rng(seed, "sizes"), run_options.thresholds)
            stack.enter_context(sizes.patch_thresholds(drawn))
        if pace == 1:
            stack.enter_context(http_stack.simulated_sockets())
        world = stack.enter_context(contextlib.closing(World(keep_trace=keep_trace, pace=pace)))
        return _run_phases(seed, run_options, world, faults, stack)


def _build_cluster(
    seed: int, run_options: RunOptions, world: World, planned: set[str]
) -> tuple[Cluster, NodeSettings]:
    """Build the random cluster of a seed. Return it with the node settings as drawn, before `run_options` changed them."""
    rng = Rng(seed, "run")
    pace = world.pace
    if run_options.workload:
        mix = workloads.make(run_options.workload, rng)
    else:
        mix = workloads.draw(rng, Rng(seed, "ledgers"))
        mix = workloads.with_rare_options(mix, Rng(seed, "rare"))
    size = 5 if rng.chance(0.15) else 3
    settings = NodeSettings.at_pace(
        pace,
        engine_class=MessageEngine,
        remembered=sizes.draw_limits(Rng(seed, "remembered")),
        sync_ns=rng.choice((100_000, 500_000, 8_000_000)) * pace,
        compact_after=rng.choice((0, 0, 50, 300)),
        compact_keep=rng.choice((1, 20)),
        uncommitted_max=Rng(seed, "uncommitted").choice((1, 3, 1024)),
        steps_per_turn=Rng(seed, "steps").choice((1, 8, 512)),
    )
    stream_share = 1.0 if schedule.ROLLBACK in planned else STREAM_ENGINE_SHARE
    if not planned & set(NEEDS_MESSAGES) and Rng(seed, "wired").chance(stream_share):
        settings = replace(settings, engine_class=StreamEngine)
    if planned & set(NEEDS_SNAPSHOTS):
        settings = replace(settings, compact_after=settings.compact_after or 300, compact_keep=1)
    if is_outage := run_options.is_outage_run(seed):
        settings = NodeSettings(engine_class=StreamEngine)
        mix = replace(mix, clients=OUTAGE_CLIENTS, crowd=0)
    varied = run_options.settings(settings)
    is_corrected = varied.engine_class in CORRECTED_ENGINES
    cluster_class = ChangingCluster if planned & set(NEEDS_CHANGES) else Cluster
    cluster = cluster_class(
        world,
        seed,
        size=run_options.size or size,
        settings=varied,
        mix=run_options.parameters(mix, Rng(seed, "parameters")).at_pace(pace),
        carry=codec.round_trip if rng.chance(0.25) else None,
        client_class=run_options.client_class,
        on_sockets=pace == 1 and is_corrected,
        proxy=next((PROXIES[kind] for kind in schedule.PROXY_KINDS if kind in planned), None),
    )
    share = run_options.model_checked_share
    if share and schedule.LIMIT_CHANGE in planned:
        share = 1.0
    if is_corrected and not is_outage and Rng(seed, "referee").chance(share):
        cluster.invariants.model_checker = sizes.create_model_checker(varied.limits, pace)
    if isinstance(cluster, ChangingCluster) and planned & set(schedule.DISK_LOSS_KINDS):
        cluster.voters_min = 3
    if planned & set(NEEDS_OLD_VERSIONS):
        cluster.begin_with_old_versions(Rng(seed, "versions"))
    return cluster, settings


def _run_phases(
    seed: int, run_options: RunOptions, world: World, faults: int, stack: contextlib.ExitStack
) -> RunResult:
    pace, is_outage = world.pace, run_options.is_outage_run(seed)
    warm_up = WARM_UP * pace
    plan = _draw_schedule(seed, run_options, begin=warm_up, end=warm_up + faults, pace=pace)
    cluster, settings = _build_cluster(seed, run_options, world, {fault.kind for fault in plan})
    stack.enter_context(shorten_payment_waits(cluster.mix))
    if not is_outage and Rng(seed, "votes").chance(LATE_VOTE_RUN_SHARE):
        latest = int(2 * settings.election_s[1] * SECOND)
        world.at(warm_up, setattr, cluster.network, "votes_late_by", latest)
    nemesis = Nemesis(cluster, plan)
    availability, progress = AvailabilityChecker(cluster), ProgressChecker(cluster)
    nemesis.ends_at, nemesis.on_fault = warm_up + faults, availability.on_fault
    _start_background_workloads(cluster, seed, may_force=not is_outage)
    if cluster.payments is not None:
        cluster.payments.schedule_faults(warm_up, warm_up + faults)
        cluster.payments.backend.has_true_wall_clocks = all(it.kind != "wall-jump" for it in plan)
    older = _schedule_older_backup(cluster, seed, run_options, plan, warm_up, warm_up + faults)
    phases: list[int] = []
    has_warmed_up = False
    try:
        run_options.on_start(cluster, Rng(seed, "scenario"))
        cluster.start()
        if is_outage:
            availability.start(ties_clients=any(it.kind in schedule.DYING_DISKS for it in plan))
        if _checks_progress(run_options, cluster):
            progress.start()
        world.run(warm_up)
        phases.append(cluster.completed_operations)
        has_warmed_up = cluster.invariants.highest_committed > 1  # every log begins with entry 1
        world.run(warm_up + faults)
        phases.append(cluster.completed_operations)
        availability.stop()
        progress.stop_calls()
        ending = Rng(seed, "ending")
        stopped = (
            cluster.choose_stopped_minority(ending) if ending.chance(STOPPED_MINORITY_SHARE) else []
        )
        nemesis.heal(stopped)
        world.run(world.now + SETTLE_TIME * pace)
        backup = restore.take_backup(cluster) if ending.chance(RESTORE_RUN_SHARE) else None
        final_check = FinalCheck(cluster)
        final_check.run(lambda: final_check.has_every_key)
        # A node whose disk was replaced at the heal does not count, so the others may lack a quorum.
        if (
            stopped
            and final_check.has_timed_out
            and cluster.liveness.find_healthy_majority(SETTLE_TIME)
        ):
            cluster.invariants.report_violation(f"without a minority {final_check.failure_message}")
        for server in stopped:
            server.start()
            if server.is_damaged:
                world.after(SECOND * pace, cluster.replace_if_refused, server)
        final_check.run(lambda: final_check.has_passed)
        if final_check.has_timed_out:
            cluster.invariants.report_violation(f"after the heal {final_check.failure_message}")
        if final_check.has_passed:
            progress.check_last_events()
        progress.stop()
        if final_check.has_passed and cluster.payments is not None:
            cluster.payments.finish(cluster.clients[0])
        for watcher in cluster.watchers:
            watcher.catch_up()
        for server in cluster.servers:
            if server.node is not None and server.node.is_table_readable:
                check_invariants(server.node.machine)
        if final_check.has_passed and cluster.servers[0].settings.engine_class is StreamEngine:
            check_admin_requests(cluster, ending)
        if final_check.has_passed and older is not None and older.path is not None:
            _restore_payments(cluster, older.path, seed, ending, settings, run_options)
        elif final_check.has_passed and backup is not None:
            new = restore.restore_cluster(cluster, backup, seed, ending, settings, on_sockets=False)
            new.start()
            _start_background_workloads(new, seed)
            _check_restored_cluster(cluster, new)
            if new.payments is not None:
                new.payments.backend.close()
    except AvailabilityViolation as broken:
        cluster.invariants.report_violation(str(broken))
    except Exception as error:  # noqa: BLE001 - any exception from the product is a violation
        where = traceback.extract_tb(error.__traceback__)[-1]
        cluster.invariants.report_violation(
            f"{error!r} at {where.filename.rsplit('/', 1)[-1]}:{where.lineno}"
        )
    availability.stop()
    progress.stop()
    phases.append(cluster.completed_operations)
    return _check_run(seed, cluster, nemesis, plan, phases, has_warmed_up)


def _checks_progress(run_options: RunOptions, cluster: Cluster) -> bool:
    """Return whether the run has the clients of `sim.checker.progress`.

    A crowd of sessions overloads some drawn settings, and a proxy may choose a faulty node any number of times in a row.
    """
    if run_options.checks_progress is not None:
        return run_options.checks_progress
    is_corrected = cluster.servers[0].settings.engine_class in CORRECTED_ENGINES
    return is_corrected and not (run_options.workload or cluster.mix.crowd or cluster.proxy)


def _schedule_older_backup(
    cluster: Cluster,
    seed: int,
    run_options: RunOptions,
    plan: list[schedule.Fault],
    begin: int,
    end: int,
) -> restore.OlderBackup | None:
    """Schedule a backup between `begin` and `end`, if this run is to restore an outdated backup and so lose payment records."""
    rng, name = Rng(seed, "older backup"), cluster.mix.name
    # The handler of an order from before an upgrade cannot verify.
    if name not in once.RECONCILED or any(each.kind in NEEDS_OLD_VERSIONS for each in plan):
        return None
    if not rng.chance(1.0 if name == once.UNVERIFIED else run_options.older_backup_share):
        return None
    return restore.OlderBackup(cluster, rng.between(begin, end))


def _restore_payments(
    old: Cluster, backup: Path, seed: int, rng: Rng, settings: NodeSettings, run_options: RunOptions
) -> None:
    """Kill the cluster and its workers during payments, continue on a restore of the older backup, and audit the payments again."""
    world, lost = old.world, old.payments
    assert lost is not None
    if lost.audit.violations:
        return
    lost.backend.prepare_for_loss()
    _run_faulty_workers(old, old.mix.clients, LAST_PAYMENTS_TIME)
    old.crash_clients()
    new = restore.restore_cluster(old, backup, seed, rng, settings, on_sockets=old.tcp is not None)
    assert new.payments is not None
    new.payments.take_over(lost)
    world.note("the payments continue on an older backup")
    run_options.on_restore(new, rng)
    new.start()
    _start_background_workloads(new, seed, may_force=False)
    _run_faulty_workers(new, old.mix.clients, RESTORED_PAYMENTS_TIME)
    new.heal()
    _check_restored_cluster(old, new, with_payments=True)
    lost.audit = new.payments.audit
    lost.audit.violations[:] = [
        Violation(f"after a restore {each}", time_of(each)) for each in lost.audit.violations
    ]


def _run_faulty_workers(cluster: Cluster, count: int, duration: int) -> None:
    world = cluster.world
    assert cluster.payments is not None
    end = world.now + duration * world.pace
    cluster.payments.schedule_faults(world.now, end, RESTORE_FAULT_RATE)
    cluster.start_clients(count)
    world.run(end)


def _check_restored_cluster(cluster: Cluster, new: Cluster, *, with_payments: bool = False) -> None:
    """Check that a client acquires every key of the restored cluster `new`, with higher tokens than before the restore.

    Violations are recorded on the original `cluster`.
    """
    final_check = FinalCheck(new)
    final_check.run(lambda: final_check.has_passed)
    if final_check.has_passed and with_payments and new.payments is not None:
        new.payments.finish(new.clients[0])
    new.crash_clients()
    if final_check.has_timed_out:
        new.invariants.report_violation(f"after a restore {final_check.failure_message}")
    lowest = min(new.invariants.tokens, default=cluster.invariants.last_token + 1)
    if lowest <= cluster.invariants.last_token:
        new.invariants.report_violation(f"token {lowest} was granted a second time after a restore")
    for violation in new.invariants.violations + new.history.client_violations:
        cluster.invariants.report_violation(violation)


def _start_background_workloads(cluster: Cluster, seed: int, *, may_force: bool = True) -> None:
    rng = Rng(seed, "operator of locks")
    Operator(
        cluster,
        rng,
        forces=FORCE_RELEASE_CHANCE if may_force and rng.chance(FORCE_RELEASE_RUN_SHARE) else 0.0,
    ).start()
    InspectionWorkload(cluster, Rng(seed, "people")).start()
    is_busy = cluster.mix.crowd > 0  # a crowd of sessions already saturates some drawn settings
    if cluster.invariants.model_checker is not None and not is_busy:
        RandomOperationsWorkload(
            cluster, Rng(seed, "stranger"), Rng(seed, "stranger's Redis keys")
        ).start()


def _draw_schedule(
    seed: int, run_options: RunOptions, *, begin: int, end: int, pace: int
) -> list[schedule.Fault]:
    kinds, span = run_options.kinds, {"begin": begin, "end": end, "pace": pace}
    plan = schedule.draw(Rng(seed, "faults"), kinds=kinds, **span)
    if not kinds and Rng(seed, "changing").chance(run_options.membership_share):
        plan += generators.draw_membership_changes(Rng(seed, "changes"), **span)
    if not kinds and Rng(seed, "steering").chance(run_options.steered_share):
        plan = generators.draw_steered(Rng(seed, "scripts"), **span)
    if not kinds and Rng(seed, "limiting").chance(run_options.limit_change_share):
        plan += generators.draw_limit_changes(Rng(seed, "limits"), **span)
    if run_options.is_outage_run(seed):
        plan = generators.draw_outages(Rng(seed, "outages"), begin=begin, end=end, kinds=kinds)
    plan += run_options.more_faults(Rng(seed, "more faults"), **span)
    if run_options.plan is not None:
        plan = [replace(f, at=f.at * pace, duration=f.duration * pace) for f in run_options.plan]
    if run_options.only is not None:
        plan = [plan[number] for number in run_options.only if number < len(plan)]
    return plan


def _check_run(
    seed: int,
    cluster: Cluster,
    nemesis: Nemesis,
    plan: list[schedule.Fault],
    phases: list[int],
    has_warmed_up: bool,
) -> RunResult:
    history, world, payments = cluster.history, cluster.world, cluster.payments
    found, doubts, culprits = check_cluster(cluster)
    if payments is not None:
        nemesis.points.update(payments.backend.worker_faults)
    if not (phases[0] or has_warmed_up):  # slow clients may not have sent a request yet
        doubts.append("the cluster committed nothing before the first fault")
    if not found:  # a violation may have ended the run early
        doubts += _slow_phases(phases)
    if plan and not nemesis.fired:
        doubts.append("no fault fired")
    return RunResult(
        seed=seed,
        verdict="invalid" if found else "unknown" if doubts else "valid",
        reasons=found or doubts,
        workload=cluster.mix.name,
        nodes=len(cluster.names),
        pace=world.pace,
        heal_at=nemesis.ends_at,
        virtual_seconds=world.now / SECOND,
        events=world.events,
        answered=len(history.answer_times()),
        fired=nemesis.fired,
        points=nemesis.points,
        plan=plan,
        trace_hash=world.trace_hash,
        history=history,
        culprits=culprits,
        trace=world.trace,
        payments=collections.Counter() if payments is None else payments.audit.counts,
    )


def _slow_phases(phases: list[int]) -> list[str]:
    """Return a message for each phase, during or after the faults, that completed too few operations to prove anything."""
    doubts = []
    for name, answers, floor in (
        ("during", phases[1] - phases[0], OPERATIONS_DURING_MIN),
        ("after", phases[2] - phases[1], OPERATIONS_AFTER_MIN),
    ):
        if answers < floor:
            doubts.append(f"only {answers} answers {name} the faults")
    return doubts


@contextlib.contextmanager
def silence_logs() -> Iterator[None]:
    """Silence the logs of nodes and clients, which would otherwise dominate a run's output and CPU time."""
    with contextlib.ExitStack() as stack:
        stack.callback(structlog.configure, **structlog.get_config())
        structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
        for logger in map(logging.getLogger, ("holdfast_coordinator", "holdfast", "pysyncobj")):
            stack.callback(logger.setLevel, logger.level)
            logger.setLevel(logging.CRITICAL + 1)
        yield
