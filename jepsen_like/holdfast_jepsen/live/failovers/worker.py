"""A worker process of a run: it makes the calls of its jobs with one client, and reports each call on standard output.

Its calls use only the public API, so that it also runs on the client of an earlier release. It ends when it is killed, or when its
standard input is closed.
"""

from __future__ import annotations

import argparse
import asyncio
import faulthandler
import json
import logging
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from unittest import mock

import holdfast
from holdfast_jepsen.checker.lost_grants import HANDLERS, PERMITS
from holdfast_jepsen.live.failovers.jobs import Job
from holdfast_jepsen.live.reported_calls import ReportedCall, report
from holdfast_jepsen.rng import Rng

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from holdfast_jepsen.live.failovers.jobs import Stage
    from holdfast_jepsen.live.reported_calls import Clock

TICK_SECONDS: Final = 0.05
"""The interval at which a holder looks at its grant."""
BRIEF_HOLD_SECONDS: Final = (0.1, 0.6)
THINK_SECONDS: Final = (0.2, 0.8)
RESEND_FOR_SECONDS: Final = 3_600
THREADS_MAX: Final = 64
"""The limit of threads, which must exceed a worker's number of jobs."""


def _report_fast_steps() -> None:
    """Report each step that PostgreSQL's fast path for attempts decides from now on, because a response does not show its path."""
    try:
        from holdfast.stores.sql.postgresql import fast_attempts
    except ImportError:  # the client of 0.8.0
        return

    def run_and_report(step: Callable[..., object], *arguments: object) -> object:
        outcome = step(*arguments)
        if outcome is not None:
            report(fast_step=type(outcome).__name__)
        return outcome

    for name in ("_acquire", "_mark", "_complete"):
        reporting = partial(run_and_report, getattr(fast_attempts, name))
        mock.patch.object(fast_attempts, name, reporting).start()


class RecordedCall(ReportedCall):
    """One call of a job, which stays in its block until its work is done."""

    def __init__(self, job: Job, clock: Clock, is_work_done: Callable[[float], bool]) -> None:
        """`is_work_done` gets the seconds that the call has spent in its block."""
        super().__init__(job.worker, job.kind, job.keys, clock)
        self._is_work_done = is_work_done

    def work(self, grant: holdfast.Grant) -> None:
        """Stay in the block until the work is done, even if the lock is lost."""
        hold = self.enter(grant)
        while not self._is_work_done(self._clock() - hold.begun):
            time.sleep(TICK_SECONDS)
            hold = self.look_at(grant, hold)
        self.leave(grant, hold)

    async def work_async(self, grant: holdfast.Grant) -> None:
        """Stay in the block until the work is done, or until the client cancels the task."""
        hold = self.enter(grant)
        try:
            while not self._is_work_done(self._clock() - hold.begun):
                await asyncio.sleep(TICK_SECONDS)
                hold = self.look_at(grant, hold)
        finally:
            self.leave(grant, hold)


def _build_options(job: Job) -> dict[str, Any]:
    options: dict[str, Any] = {"wait": job.wait}
    if job.ttl is not None:
        options["ttl"] = job.ttl
    if job.kind in ("reader", "permit"):
        options["mode"] = "shared"
    if job.kind == "permit":
        options["limit"] = PERMITS
    return options


class Caller:
    """Makes the calls of one job, on a blocking or an asynchronous client."""

    def __init__(
        self, client: holdfast.Client | holdfast.AsyncClient, job: Job, clock: Clock
    ) -> None:
        self._clock = clock
        self._job = job
        self._current: RecordedCall
        self._call: Callable[[], Awaitable[object]]
        if isinstance(client, holdfast.Client):
            blocking_call = self._declare_blocking_call(client)
            self._call = lambda: asyncio.to_thread(blocking_call)
        else:
            self._call = self._declare_async_call(client)

    async def call(self, is_work_done: Callable[[float], bool]) -> None:
        """Make one call, and report it. An exception that is not Holdfast's ends the process."""
        self._current = RecordedCall(self._job, self._clock, is_work_done)
        try:
            await self._call()
        except holdfast.HoldfastError as error:
            self._current.end(f"{type(error).__name__}: {error}")
        else:
            self._current.end()

    def _declare_blocking_call(self, client: holdfast.Client) -> Callable[[], object]:
        job, options = self._job, _build_options(self._job)

        def hold() -> None:
            with client.lock(job.keys, **options) as grant:
                self._current.work(grant)

        def handle() -> holdfast.Paid:
            self._current.work(holdfast.current_grant())
            return holdfast.Paid(job.worker)

        def do_nothing(*_: object) -> None:
            pass

        return _decorate(client, job, handle, do_nothing) if job.kind in HANDLERS else hold

    def _declare_async_call(self, client: holdfast.AsyncClient) -> Callable[[], Awaitable[object]]:
        job, options = self._job, _build_options(self._job)

        async def hold() -> None:
            async with client.lock(job.keys, **options) as grant:
                await self._current.work_async(grant)

        async def handle() -> holdfast.Paid:
            await self._current.work_async(holdfast.current_grant())
            return holdfast.Paid(job.worker)

        async def do_nothing(*_: object) -> None:
            pass

        return _decorate(client, job, handle, do_nothing) if job.kind in HANDLERS else hold


def _decorate[F](client: Any, job: Job, handler: F, do_nothing: object) -> F:
    """Return `handler` under `once` or `payment`. No lookup finds its work, so only the store prevents a second run."""
    [key], options = job.keys, _build_options(job)
    if job.kind == "once":
        decorator = client.once(key, **options)
    else:
        options |= {"find": do_nothing, "book": do_nothing, "resend_for": RESEND_FOR_SECONDS}
        decorator = client.payment(key, **options)
    decorated: F = decorator(handler)
    return decorated


async def _do_job(caller: Caller, job: Job, reached: set[Stage], rng: Rng) -> None:
    if job.until is not None:
        await caller.call(lambda _: job.until in reached)
        return
    hold_seconds = rng.uniform(*BRIEF_HOLD_SECONDS)
    while True:
        await caller.call(lambda seconds: seconds >= hold_seconds)
        await asyncio.sleep(rng.uniform(*THINK_SECONDS))


async def _serve(options: argparse.Namespace) -> None:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(THREADS_MAX))
    if options.url.startswith("postgresql"):
        _report_fast_steps()
    connect = holdfast.connect_sync if options.blocking else holdfast.connect
    client = connect(options.url, ttl=options.ttl)  # it connects only at its first call
    reached: set[Stage] = set()
    report(version=holdfast.__version__)
    async with asyncio.TaskGroup() as tasks:
        while line := await asyncio.to_thread(sys.stdin.readline):
            order = json.loads(line)
            if "stage" in order:
                reached.add(order["stage"])
            for fields in order.get("jobs", ()):
                job = Job(**fields)
                rng = Rng(options.seed, json.dumps(fields))
                caller = Caller(client, job, lambda: time.monotonic() - options.origin)
                tasks.create_task(_do_job(caller, job, reached, rng))
        os._exit(0)  # the threads of the jobs would keep the process alive


def main() -> None:
    """Serve the orders on standard input."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("url")
    parser.add_argument("--blocking", action="store_true")
    parser.add_argument("--ttl", type=float, required=True)
    parser.add_argument("--seed", type=int, required=True)
    parser.add_argument(
        "--origin", type=float, required=True, help="the run's start, by `time.monotonic`"
    )
    faulthandler.enable()
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    with asyncio.Runner() as runner:
        try:
            runner.run(_serve(parser.parse_args()))
        except Exception:
            logging.getLogger(__name__).exception("the worker has failed")
            os._exit(1)


if __name__ == "__main__":
    main()
