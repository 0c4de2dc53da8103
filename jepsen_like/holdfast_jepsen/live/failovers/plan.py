"""Draws from a seed what a run does: its losses, its workers and their jobs."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Literal

from holdfast_jepsen.checker.lost_grants import HANDLERS, PERMITS
from holdfast_jepsen.live.failovers.jobs import Job
from holdfast_jepsen.rng import Rng

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from holdfast_jepsen.checker.lost_grants import Kind
    from holdfast_jepsen.live.failovers.jobs import Stage

type Loss = Literal["promotion", "old-file", "empty"]
type Disturbance = Literal["none", "kill", "short-freeze", "long-freeze"]

STORES: Final = ("postgresql", "mysql", "mariadb", "redis")
REDIS_LOSSES: Final[tuple[Loss, ...]] = ("promotion", "old-file", "empty")
DISTURBANCES: Final[tuple[Disturbance, ...]] = ("none", "kill", "short-freeze", "long-freeze")
DEFAULT_TTL_SECONDS: Final = 10.0
LONG_TTLS_SECONDS: Final = (25.0, 45.0)
"""The long leases. A third of the longer one exceeds the shortest pause, so its holder must renew more often than that."""
HOLDER_WAIT_SECONDS: Final = 60.0
BATCH_HOLDERS: Final = 3
WARM_UP_CALLS: Final = 8
"""A client makes no direct call until all threads of its SQL store run, and each earlier call starts one of them."""
NEWCOMER_WAITS_SECONDS: Final = (0.0, 2.0)

BLOCKING: Final = "blocking"
ASYNC: Final = "async"
VICTIM: Final = "victim"
"""The worker that is frozen or killed. It has the default lease, because the pause need not outlast a longer one."""
LONE: Final = "lone"
"""The blocking worker whose later calls do not overlap, so that they take PostgreSQL's fast path for attempts."""
RUNNING: Final = "running"
"""The newcomer that has used the store before the failover."""
FREE_KEY: Final = "free"
"""The key that only late newcomers take, and whose first grant shows the end of a pause."""


@dataclass(frozen=True, slots=True)
class Failover:
    """The timing of one loss, in seconds.

    Attributes:
        calm: The time from the previous failover until the replica begins to lag.
        lag: The time for which it lags.
    """

    calm: float
    lag: float


@dataclass(frozen=True, slots=True)
class Plan:
    """The choices of one run.

    Attributes:
        longest_ttl: The lease of one holder's client and of some sessions of single locks, in seconds.
        disturbed_after: The seconds from the first failover to the disturbance of `VICTIM`.
    """

    store: str
    seed: int
    loss: Loss
    failovers: tuple[Failover, ...]
    longest_ttl: float
    disturbance: Disturbance
    disturbed_after: float

    def __str__(self) -> str:
        return (
            f"{self.store} seed {self.seed} ({len(self.failovers)} x {self.loss}, "
            f"ttl up to {self.longest_ttl:g} s, disturbance {self.disturbance})"
        )


@dataclass(frozen=True, slots=True)
class WorkerSettings:
    """The client of one worker process."""

    is_blocking: bool
    ttl: float


def draw_plan(store: str, seed: int) -> Plan:
    """Return the plan of a seed. A second failover comes either within the first one's pause, or after the shortest pause."""
    rng = Rng(seed, f"plan/{store}")
    failovers = [Failover(calm=0.0, lag=rng.uniform(0.5, 4.0))]
    if rng.chance(0.4):
        failovers.append(Failover(calm=rng.choice((0.0, 3.0, 13.0)), lag=rng.uniform(1.0, 4.0)))
    return Plan(
        store,
        seed,
        loss=rng.choice(REDIS_LOSSES) if store == "redis" else "promotion",
        failovers=tuple(failovers),
        longest_ttl=rng.choice(LONG_TTLS_SECONDS) if rng.chance(0.4) else DEFAULT_TTL_SECONDS,
        disturbance=rng.choice(DISTURBANCES),
        disturbed_after=rng.uniform(0.0, 4.0),
    )


def list_failover_stages(plan: Plan) -> tuple[Stage, ...]:
    """Return the stage that each failover of the plan begins."""
    stages: tuple[Stage, ...] = ("failover-1", "failover-2")
    return stages[: len(plan.failovers)]


def draw_workers(plan: Plan, jobs: Sequence[Job]) -> dict[str, WorkerSettings]:
    """Return the settings of the workers that have jobs, by name."""
    rng = Rng(plan.seed, f"workers/{plan.store}")
    patient = rng.choice((BLOCKING, ASYNC))
    return {
        name: WorkerSettings(
            is_blocking=name in (BLOCKING, LONE) or (name != ASYNC and rng.chance(0.5)),
            ttl=plan.longest_ttl if name == patient else DEFAULT_TTL_SECONDS,
        )
        for name in sorted({job.worker for job in jobs})
    }


def draw_jobs(plan: Plan) -> list[Job]:
    """Return the jobs of the holders, of the workers that churn, and of the newcomers, who ask for every key of a holder."""
    rng = Rng(plan.seed, f"jobs/{plan.store}")
    holders = list(_draw_holders(plan, rng))
    jobs = [*holders, *_draw_churn(rng)]
    late = {f"late-{stage[-1]}": stage for stage in list_failover_stages(plan)}
    jobs += [Job(name, "lock", (FREE_KEY,), stage) for name, stage in late.items()]
    newcomers: list[tuple[str, Stage]] = [(RUNNING, "lost"), *late.items()]
    for key, kind in {key: job.kind for job in holders for key in job.keys}.items():
        name, begins = rng.choice(newcomers)
        rival = "lock" if kind == "reader" else kind
        jobs.append(Job(name, rival, (key,), begins, wait=rng.choice(NEWCOMER_WAITS_SECONDS)))
    return jobs


def _draw_holders(plan: Plan, rng: Rng) -> Iterator[Job]:
    """Yield holders of each kind: one that holds to the end, one that leaves just after a failover, and one of `VICTIM`."""
    kinds: tuple[Kind, ...] = ("lock", "reader", "permit")
    if plan.store != "redis":
        kinds += HANDLERS
    for kind in kinds:
        leaves_early = rng.choice(list_failover_stages(plan))
        yield from _draw_holders_of(kind, [f"{kind}/stays"], "released", plan, rng)
        yield from _draw_holders_of(kind, [f"{kind}/leaves"], leaves_early, plan, rng)
        if plan.disturbance != "none":
            begins: Stage = rng.choice(("start", "lagging"))
            yield Job(VICTIM, kind, (f"{kind}/victim",), begins, "released", HOLDER_WAIT_SECONDS)
    yield from _draw_holders_of("lock", ["set/a", "set/b"], "released", plan, rng)
    for worker in (BLOCKING, ASYNC):  # they ask at once, so a grant that is lost is one of a batch
        for number in range(BATCH_HOLDERS):
            keys = (f"batch/{worker}/{number}",)
            yield Job(worker, "lock", keys, "lagging", "released", HOLDER_WAIT_SECONDS)
    if plan.store == "postgresql":
        yield from _list_lone_holders()


def _list_lone_holders() -> Iterator[Job]:
    """Yield attempts of which the replica lacks the result, nothing, the grant, and every step."""
    for _ in range(WARM_UP_CALLS):
        yield Job(LONE, "reader", ("lone/warm-up",), "start", "released", HOLDER_WAIT_SECONDS)
    yield Job(LONE, "payment", ("lone/finishes",), "start", "lagging", HOLDER_WAIT_SECONDS)
    yield Job(LONE, "once", ("lone/leaves",), "held", "failover-1", HOLDER_WAIT_SECONDS)
    yield Job(LONE, "payment", ("lone/stays",), "lagging", "released", HOLDER_WAIT_SECONDS)
    # An idle client has no connection to lend, so only a mark that follows its grant at once takes the path.
    # No other job of this worker may begin or end at the same stage, because calls that overlap leave the path too.
    yield Job(LONE, "payment", ("lone/brief",), "lost", "lost", HOLDER_WAIT_SECONDS)


def _draw_holders_of(
    kind: Kind, keys: Sequence[str], until: Stage, plan: Plan, rng: Rng
) -> Iterator[Job]:
    """Yield the holders that fill `keys`. The replica has their grants, or lacks them, or shows earlier holders instead."""

    def draw_job(keys: Sequence[str], begins: Stage, until: Stage) -> Job:
        # `payment` has no option `ttl`.
        ttl = plan.longest_ttl if kind != "payment" and rng.chance(0.3) else None
        worker = rng.choice((BLOCKING, ASYNC))
        return Job(worker, kind, keys, begins, until, HOLDER_WAIT_SECONDS, ttl)

    count = PERMITS if kind in ("reader", "permit") else 1
    has_predecessors = kind not in HANDLERS and rng.chance(0.4)
    for _ in range(count):
        if has_predecessors:
            yield draw_job(keys[:1], "start", "lagging")
            # A holder that begins at "held" is still in the queue on the replica.
            yield draw_job(keys, rng.choice(("held", "lagging")), until)
        else:
            yield draw_job(keys, "start" if rng.chance(0.25) else "lagging", until)


def _draw_churn(rng: Rng) -> Iterator[Job]:
    """Yield jobs that compete throughout the run, so that a failover also meets acquires, hand-overs and releases."""
    for worker in (BLOCKING, ASYNC, RUNNING):
        kind: Kind = "lock" if worker == RUNNING else rng.choice(("lock", "reader"))
        yield Job(worker, kind, ("churn",), "start", wait=rng.choice(NEWCOMER_WAITS_SECONDS))
        yield Job(worker, "permit", ("churn/permits",), "start", wait=max(NEWCOMER_WAITS_SECONDS))
