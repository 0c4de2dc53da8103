"""The workers that run a pass of `reconcile`: tasks for the asynchronous client, and threads for the blocking one."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import inspect
import threading
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from typing import TYPE_CHECKING, Any

from holdfast.errors import BadRequest, Unsuitable
from holdfast.once.reconcile import UPGRADE_MESSAGE
from holdfast.runtime.boot_clock import boot_seconds

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from holdfast.locking.cluster_calls import ClusterCalls
    from holdfast.locking.flows import Flow
    from holdfast.once.reconcile import KeyLookup, ReconcilePass
    from holdfast.results.closed import Closure
    from holdfast.results.reconciliation import ReconciledKey
    from holdfast.runtime.clock import Clock


async def list_open_keys(client: ClusterCalls, prefixes: list[str]) -> list[Closure]:
    """List the pending keys, then the in-doubt keys. This order cannot miss a pending key that becomes in doubt meanwhile."""
    try:
        return [
            closed
            for prefix in prefixes
            for by in ("pending", "in_doubt")
            async for closed in client.all_closures(prefix, by=by)
        ]
    except BadRequest as refusal:
        if refusal.field == "by":
            raise Unsuitable(UPGRADE_MESSAGE) from refusal
        raise


async def _look_up_in_task(
    lookup: KeyLookup, run_flow: Callable[[Flow], Awaitable[Any]]
) -> tuple[ReconciledKey, Exception | None]:
    """Reconcile one key in its own database transaction. Return the key's report, and the exception if one was raised."""
    failure = commit_error = None
    try:
        try:
            report = await run_flow(lookup.run())
        except Exception as error:  # noqa: BLE001 - reported for the key, or raised again
            report, failure = lookup.report_error(error), error
        try:
            if inspect.isawaitable(commit := lookup.commit(report)):
                await commit
        except Exception as error:  # noqa: BLE001 - reported for the key
            failure = commit_error = error
    finally:
        if inspect.isawaitable(rollback := lookup.roll_back()):
            await rollback
    return lookup.confirm(report, commit_error), failure


def _look_up_in_thread(
    lookup: KeyLookup, run_flow: Callable[[Flow], Any]
) -> tuple[ReconciledKey, Exception | None]:
    """Reconcile one key in its own database transaction. Return the key's report, and the exception if one was raised."""
    failure = commit_error = None
    try:
        try:
            report = run_flow(lookup.run())
        except Exception as error:  # noqa: BLE001 - reported for the key, or raised again
            report, failure = lookup.report_error(error), error
        try:
            lookup.commit(report)
        except Exception as error:  # noqa: BLE001 - reported for the key
            failure = commit_error = error
    finally:
        lookup.roll_back()
    return lookup.confirm(report, commit_error), failure


async def run_in_tasks(
    work: ReconcilePass, run_flow: Callable[[Flow], Awaitable[Any]], clock: Clock
) -> None:
    """Run a pass of `reconcile` in the calling task or, with a `concurrency` above 1, in that many new tasks."""

    async def run_worker() -> None:
        pause = 0.0
        while (closed := work.take_key()) is not None:
            await asyncio.sleep(0)  # a key that gets no lookup would not suspend
            if (lookup := work.plan_lookup(closed)) is None:
                continue
            if pause:  # the timeout ends it where a test has stopped the clock
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(pause):
                        await clock.sleep_until(clock.now() + pause)
            started_at = clock.now()
            report, failure = await _look_up_in_task(lookup, run_flow)
            pause = work.record(report, clock.now() - started_at, failure)

    async def run_or_stop() -> None:
        try:
            await run_worker()
        finally:
            work.stop()

    if work.options.concurrency == 1:
        return await run_worker()
    workers = [run_or_stop() for _ in range(work.options.concurrency)]
    for ending in await asyncio.gather(*workers, return_exceptions=True):
        if ending is not None:
            raise ending


def run_in_threads(work: ReconcilePass, run_flow: Callable[[Flow], Any]) -> None:
    """Run a pass of `reconcile` on the calling thread or, with a `concurrency` above 1, on that many new threads."""
    is_stopped = threading.Event()

    def run_worker() -> None:
        pause = 0.0
        while (closed := work.take_key()) is not None:
            if (lookup := work.plan_lookup(closed)) is None:
                continue
            if is_stopped.wait(pause):
                return
            started_at = boot_seconds()
            report, failure = _look_up_in_thread(lookup, run_flow)
            pause = work.record(report, boot_seconds() - started_at, failure)

    if (count := work.options.concurrency) == 1:
        return run_worker()
    with ThreadPoolExecutor(count, "holdfast reconcile") as pool:
        try:
            workers = [
                pool.submit(contextvars.copy_context().run, run_worker) for _ in range(count)
            ]
            wait(workers, return_when=FIRST_EXCEPTION)
        finally:
            work.stop()
            is_stopped.set()
    for each in workers:
        each.result()
    return None
