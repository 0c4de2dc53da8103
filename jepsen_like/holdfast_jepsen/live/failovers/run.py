"""One run: holders and newcomers work on real servers while the store loses its latest writes.

The stages of a run begin and end the jobs of `plan.py`:

    start       the first holders take their keys, and the churn begins
    held        they have their keys, and some successors queue behind them
    lagging     the replica gets no more writes. The predecessors release, and the remaining holders take their keys
    lost        all holders have their keys, and the running newcomer asks for them
    failover-1  a server without those writes serves. Some holders leave, and a late newcomer connects
    failover-2  in some seeds, the same again
    released    the pause and one more lease have passed, and the last holders leave

The run ends when newcomers have got every key. `checker/lost_grants.py` then judges it.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Final

from holdfast_jepsen.checker import lost_grants
from holdfast_jepsen.checker.lost_grants import Call, Observations
from holdfast_jepsen.live.failovers import plan as plans
from holdfast_jepsen.live.failovers.deployments import deploy
from holdfast_jepsen.live.net.network import Unavailable
from holdfast_jepsen.live.processes import poll
from holdfast_jepsen.live.reported_calls import (
    LOAD_PER_CORE_MAX,
    Worker,
    read_load_per_core,
    start_worker,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from holdfast_jepsen.live.failovers.deployments import Deployment
    from holdfast_jepsen.live.failovers.jobs import Stage
    from holdfast_jepsen.live.failovers.plan import Failover, Plan, WorkerSettings

POLL_SECONDS: Final = 0.1
SETUP_TIMEOUT_SECONDS: Final = 60.0
QUEUEING_SECONDS: Final = 0.3
"""The time for successors to reach the queue. One that needs longer is merely unknown to the replica."""
OUTAGE_SECONDS_MAX: Final = 4.0
"""The longest failover after which a holder with the default lease must still have time to renew."""
PAUSE_TIMEOUT_SECONDS: Final = 75.0
"""The longest pause, with time for its detection."""
HELD_AFTER_PAUSE_SECONDS: Final = 2.0
"""The time in which the newcomers would get a key whose hold was not put back."""
HELD_AFTER_FAILOVER_SECONDS: Final = plans.DEFAULT_TTL_SECONDS + 2.0
RESUME_TIMEOUT_SECONDS: Final = 30.0
"""The time for newcomers to get every key. It includes the lease of a worker that was killed."""
FREEZE_SECONDS: Final = {"short-freeze": 2.0, "long-freeze": plans.DEFAULT_TTL_SECONDS + 4.0}


@dataclass(slots=True)
class Result:
    """The findings of a run.

    Attributes:
        pause_seconds: The time from the last failover to the first grant of a free key, if there was one.
        fast_steps: How many steps PostgreSQL's fast path for attempts has decided, by the type of their outcome.
        doubts: The reasons why the run is inconclusive, even if it has violations.
    """

    plan: Plan
    version: str = "unknown"
    holds: int = 0
    pause_seconds: float | None = None
    fast_steps: dict[str, int] = field(default_factory=dict)
    violations: list[str] = field(default_factory=list)
    doubts: list[str] = field(default_factory=list)

    @property
    def verdict(self) -> str:
        """Return `valid`, `invalid` or `unknown`."""
        return "unknown" if self.doubts else "invalid" if self.violations else "valid"


class FailoverRun:
    """Executes a plan, and writes its files to `directory`.

    Args:
        checkout: The checkout whose client the workers use, or None for the harness's own.
    """

    def __init__(self, plan: Plan, directory: Path, checkout: Path | None = None) -> None:
        self._plan = plan
        self._directory = directory
        self._checkout = checkout
        self._jobs = plans.draw_jobs(plan)
        self._result = Result(plan)
        self._origin = time.monotonic()
        self._workers: dict[str, Worker] = {}
        self._stages: dict[Stage, float] = {}
        self._load_per_core = 0.0
        """The highest load average at the beginning of a stage."""

    async def execute(self) -> Result:
        """Return the result. A run whose servers or holders do not get ready is unknown."""
        plan, result = self._plan, self._result
        self._directory.mkdir(parents=True, exist_ok=True)
        try:
            async with contextlib.AsyncExitStack() as stack:
                deploying = deploy(plan.store, plan.loss, len(plan.failovers))
                deployment = await stack.enter_async_context(deploying)
                for name, settings in plans.draw_workers(plan, self._jobs).items():
                    self._workers[name] = await self._start_worker(name, settings, deployment.url)
                    stack.push_async_callback(self._workers[name].kill)
                await self._take_keys(deployment)
                await self._lose_writes(deployment)
                await self._release_keys()
        except Unavailable as error:
            result.doubts.append(str(error))
        else:
            self._judge()
        for name, worker in self._workers.items():
            if (code := worker.failure) is not None:
                result.violations.append(f"failed worker: {name} ended with {code}; see {name}.log")
                result.doubts.clear()  # the failure is certain, and explains them
        result.holds = sum(call.hold is not None for call in self._list_calls())
        fast_steps = (each.fast_steps for each in self._workers.values())
        result.fast_steps = dict(sum(fast_steps, Counter[str]()))
        self._write_files()
        return result

    def _judge(self) -> None:
        seen = self._observe()
        self._result.violations += lost_grants.find_violations(seen)
        if self._load_per_core > LOAD_PER_CORE_MAX and any(lost_grants.find_lost_locks(seen)):
            self._result.doubts.append(
                f"a lock was lost at a load of {self._load_per_core:.1f} per core; repeat the run on a quieter machine"
            )

    async def _start_worker(self, name: str, settings: WorkerSettings, url: str) -> Worker:
        arguments = [url, f"--ttl={settings.ttl}", f"--seed={self._plan.seed}"]
        arguments += ["--blocking"] if settings.is_blocking else []
        module, log_file = "holdfast_jepsen.live.failovers.worker", self._directory / f"{name}.log"
        return await start_worker(module, arguments, log_file, self._origin, self._checkout)

    async def _take_keys(self, deployment: Deployment) -> None:
        workers = self._workers.values()
        await self._require("the workers did not start", lambda: all(it.version for it in workers))
        self._result.version = self._workers[plans.RUNNING].version
        self._reach("start")
        await self._wait_for_holders()
        self._reach("held")
        await asyncio.sleep(QUEUEING_SECONDS)
        await deployment.begin_lag()
        self._reach("lagging")
        await self._wait_for_holders()
        self._reach("lost")

    async def _wait_for_holders(self) -> None:
        """Wait until each holder whose job has begun has entered its block."""
        holders = [job for job in self._jobs if job.until and job.begins in self._stages]
        keys = {key for job in holders for key in job.keys}

        def have_all_entered() -> bool:
            calls = [each for each in self._list_calls() if each.keys[0] in keys]
            if errors := [each.error for each in calls if each.error]:
                raise Unavailable(f"a holder failed before the failover: {errors[0]}")
            return sum(each.hold is not None for each in calls) == len(holders)

        await self._require("the holders did not get their keys", have_all_entered)

    async def _lose_writes(self, deployment: Deployment) -> None:
        """Make the failovers of the plan and its disturbance, and return when the holders have outlasted the pause."""
        first, *others = zip(
            self._plan.failovers, plans.list_failover_stages(self._plan), strict=True
        )
        await self._fail_over(deployment, *first)
        disturbing = asyncio.create_task(self._disturb())
        try:
            for failover, stage in others:
                await asyncio.sleep(failover.calm)
                await deployment.begin_lag()
                await self._fail_over(deployment, failover, stage)
            await self._outlast_pause()
            await disturbing
        finally:
            disturbing.cancel()

    async def _fail_over(self, deployment: Deployment, failover: Failover, stage: Stage) -> None:
        await asyncio.sleep(failover.lag)
        crashed = self._read_clock()
        await deployment.fail_over()
        self._reach(stage)
        if (outage := self._stages[stage] - crashed) > OUTAGE_SECONDS_MAX:
            raise Unavailable(f"the failover took {outage:.1f} s, so a lease may have run out")

    async def _disturb(self) -> None:
        if self._plan.disturbance == "none":
            return
        await asyncio.sleep(self._plan.disturbed_after)
        if self._plan.disturbance == "kill":
            await self._workers[plans.VICTIM].kill()
        else:
            await self._workers[plans.VICTIM].freeze(FREEZE_SECONDS[self._plan.disturbance])

    async def _outlast_pause(self) -> None:
        failed_over = self._list_failovers()[-1]

        def list_free_grants() -> list[float]:
            holds = [each.hold for each in self._list_calls() if plans.FREE_KEY in each.keys]
            return [hold.begun for hold in holds if hold and hold.begun > failed_over]

        if grants := await poll(list_free_grants, PAUSE_TIMEOUT_SECONDS, POLL_SECONDS):
            self._result.pause_seconds = min(grants) - failed_over
        else:
            self._result.violations.append(
                f"endless pause: no grant for {PAUSE_TIMEOUT_SECONDS:g} s"
            )
        rest = failed_over + HELD_AFTER_FAILOVER_SECONDS - self._read_clock()
        await asyncio.sleep(max(rest, HELD_AFTER_PAUSE_SECONDS))

    async def _release_keys(self) -> None:
        self._reach("released")

        def is_finished() -> bool:
            seen = self._observe()
            return not any(lost_grants.find_stuck_keys(seen)) and not any(
                lost_grants.find_hanging_holders(seen)
            )

        await poll(is_finished, RESUME_TIMEOUT_SECONDS, POLL_SECONDS)

    def _reach(self, stage: Stage) -> None:
        self._stages[stage] = self._read_clock()
        self._load_per_core = max(self._load_per_core, read_load_per_core())
        for worker in self._workers.values():
            worker.send(stage=stage)
        for name, worker in self._workers.items():
            jobs = [each for each in self._jobs if (each.worker, each.begins) == (name, stage)]
            if jobs:
                worker.send(jobs=list(map(asdict, jobs)))

    async def _require(self, failure: str, condition: Callable[[], bool]) -> None:
        if not await poll(condition, SETUP_TIMEOUT_SECONDS, POLL_SECONDS):
            raise Unavailable(f"{failure} within {SETUP_TIMEOUT_SECONDS:g} s")

    def _read_clock(self) -> float:
        return time.monotonic() - self._origin

    def _list_calls(self) -> list[Call]:
        calls = [call for worker in self._workers.values() for call in worker.list_calls()]
        return sorted(calls, key=lambda call: call.asked)

    def _list_failovers(self) -> list[float]:
        return [self._stages[stage] for stage in plans.list_failover_stages(self._plan)]

    def _observe(self) -> Observations:
        disturbed = frozenset({plans.VICTIM} & self._workers.keys())
        return Observations(
            self._list_calls(), self._list_failovers(), disturbed, self._stages["released"]
        )

    def _write_files(self) -> None:
        run = {
            "result": asdict(self._result),
            "stages": self._stages,
            "jobs": [asdict(job) for job in self._jobs],
        }
        (self._directory / "run.json").write_text(json.dumps(run, indent=1))
        lines = (f"{json.dumps(asdict(call))}\n" for call in self._list_calls())
        (self._directory / "calls.jsonl").write_text("".join(lines))


async def run_plans(
    chosen: Sequence[Plan],
    directory: Path,
    *,
    jobs: int,
    checkout: Path | None = None,
    on_result: Callable[[Result], object] = lambda _: None,
) -> list[Result]:
    """Execute the plans, `jobs` at a time, each in the subdirectory `STORE-SEED`."""
    # A run uses one thread at a time, and must not wait for another run's server to start.
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(jobs + 1))
    places = asyncio.Semaphore(jobs)

    async def execute(plan: Plan) -> Result:
        async with places:
            run = FailoverRun(plan, directory / f"{plan.store}-{plan.seed}", checkout)
            result = await run.execute()
        on_result(result)
        return result

    async with asyncio.TaskGroup() as tasks:
        runs = [tasks.create_task(execute(plan)) for plan in chosen]
    return [each.result() for each in runs]
