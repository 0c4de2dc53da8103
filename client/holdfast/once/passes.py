"""The drivers of `scheduler.py`, which read the pages and run the lookups that it chooses: in tasks, or in threads."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import inspect
import math
import time
from concurrent.futures import FIRST_COMPLETED, Future, wait
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from msgspec.structs import replace

from holdfast import errors
from holdfast.locks.acquiring import flows
from holdfast.once.due_keys import PAGE_KEYS
from holdfast.once.heartbeat import HeartbeatWriter
from holdfast.once.scheduler import HANGING_MAX
from holdfast.protocol.bodies import ListClosedKeysBody
from holdfast.protocol.decoding import decode_response
from holdfast.protocol.views import ClosedKeyView, ClosedPage
from holdfast.runtime.boot_clock import boot_seconds
from holdfast.runtime.late_threads import WorkerThreads
from holdfast.wire import LIST_LIMIT_MAX

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine, Mapping

    from holdfast.locks.acquiring.cluster_calls import ClusterCalls
    from holdfast.locks.acquiring.flows import Flow
    from holdfast.once.due_keys import Sweep
    from holdfast.once.scheduler import Handler, Scheduler, Turn
    from holdfast.runtime.clock import Clock

RECOVER_SECONDS_MAX: Final = 300.0
"""The time after which an asynchronous `recover` or `find` is cancelled, so that lookups which never end do not pile up."""


def _is_transient(error: Exception) -> bool:
    """Return whether a running reconciler waits for `error` to pass. `ClusterReplaced` stops it, since a stray needs a restart."""
    return isinstance(error, errors.TryAgain) and not isinstance(error, errors.ClusterReplaced)


class ClientLink(NamedTuple):
    """The means by which `TaskDriver` uses one client."""

    heartbeats: HeartbeatWriter
    run_turn: Callable[[Turn], Awaitable[None]]
    send: Callable[[Callable[[ClusterCalls], Coroutine[Any, Any, Any]]], Awaitable[Any]]
    """Runs a coroutine function on the client's event loop, with the asynchronous client as its argument."""


def link_async_client(client: ClusterCalls, scheduler: Scheduler, clock: Clock) -> ClientLink:
    """Return the link of an asynchronous client whose event loop runs the driver."""
    heartbeats = HeartbeatWriter(scheduler.handlers_by_client[client], clock.now)
    return ClientLink(heartbeats, lambda it: run_turn_in_task(it, clock), lambda work: work(client))


async def list_open_keys(client: ClusterCalls, prefixes: list[str]) -> list[ClosedKeyView]:
    """List the pending keys, then the in-doubt keys. This order cannot miss a pending key that becomes in doubt meanwhile.

    The entries stay in their wire form, because a `Closure` for each key that is not due would double the cost of a pass.

    Raises:
        Sealed: The store's records have moved, or are moving.
    """
    for prefix in prefixes[:1]:  # a sealed store refuses only the listing of due keys
        await client._read_due_keys(prefix, "doubts", None, 1)  # noqa: SLF001 - no public call
    listed: list[ClosedKeyView] = []
    limit: int | None = LIST_LIMIT_MAX
    requests = [ListClosedKeysBody(it, by) for it in prefixes for by in ("in_doubt", "pending")]
    while requests:
        try:
            body = await client._send_read_request(replace(requests[-1], limit=limit))  # noqa: SLF001 - the wire form
        except errors.BadRequest as refusal:
            if refusal.field != "limit" or limit is None:
                raise
            limit = None  # the node allows fewer
        else:
            page, request = decode_response(body, ClosedPage), requests.pop()
            listed += page.closed
            requests += [replace(request, after=page.next)] if page.next is not None else []
    return listed


async def run_turn_in_task(turn: Turn, clock: Clock) -> None:
    """Reconcile the key of `turn` in its own database transaction."""
    if (lookup := turn.plan_lookup()) is None:
        return
    flow = _limit_first_call(lookup.run(), clock) if lookup.has_recover else lookup.run()
    commit_error = None
    with contextlib.closing(lookup):
        try:
            try:
                await lookup.check_blocking_caller()
                report = await flows.run_flow(flow, turn.handler.client)
            except Exception as error:  # noqa: BLE001 - reported for the key, or raised again
                report, turn.error = lookup.report_error(error), error
            try:
                if inspect.isawaitable(commit := lookup.commit(report)):
                    await commit
            except Exception as error:  # noqa: BLE001 - reported for the key
                turn.error = commit_error = error
        finally:
            if inspect.isawaitable(rollback := lookup.roll_back()):
                await rollback
    turn.report = lookup.confirm(report, commit_error)


def run_turn_in_thread(turn: Turn, run_flow: Callable[[Flow, Any], Any]) -> None:
    """Reconcile the key of `turn` in its own database transaction."""
    if (lookup := turn.plan_lookup()) is None:
        return
    commit_error = None
    with contextlib.closing(lookup):
        try:
            try:
                report = run_flow(lookup.run(), turn.handler.client)
            except Exception as error:  # noqa: BLE001 - reported for the key, or raised again
                report, turn.error = lookup.report_error(error), error
            try:
                lookup.commit(report)
            except Exception as error:  # noqa: BLE001 - reported for the key
                turn.error = commit_error = error
        finally:
            lookup.roll_back()
    turn.report = lookup.confirm(report, commit_error)


def _limit_first_call(flow: Flow, clock: Clock) -> Flow:
    """Yield the steps of `flow`, with a time limit on its first call of the user's code."""

    async def call_with_limit(call: flows.Call) -> Any:
        async with clock.timeout(RECOVER_SECONDS_MAX):
            result = call.function(*call.args, **call.kwargs)
            return await result if inspect.isawaitable(result) else result

    step, is_first = flows.resume(flow, None), True
    while not isinstance(step, flows.Finished):
        if is_first and isinstance(step, flows.Call):
            step, is_first = flows.Call(call_with_limit, (step,), {}), False
        try:
            result = yield step
        except BaseException as error:  # noqa: BLE001 - the flow handles or raises it
            step = flows.resume_after_error(flow, error)
        else:
            step = flows.resume(flow, result)
    return step.result


class TaskDriver:
    """Runs a scheduler on an event loop. `notify` gets a message when a running reconciler's store fails or answers again."""

    def __init__(
        self,
        scheduler: Scheduler,
        links: Mapping[Any, ClientLink],
        clock: Clock,
        notify: Callable[[str], object] = lambda _: None,
    ) -> None:
        self._scheduler = scheduler
        self._links = links
        self._clock = clock
        self._notify = notify
        self._tasks: list[asyncio.Task[None]] = []  # ordered, so that a simulated run repeats
        self._waited_until = -math.inf
        self.wake: asyncio.Event = asyncio.Event()
        """Set this after stopping the scheduler."""
        self.errors: list[BaseException] = []
        """The errors that have ended the run, or a single pass for one client."""

    @property
    def is_idle(self) -> bool:
        """Whether no read or lookup runs, and no key waits."""
        return not (self._tasks or self._scheduler.has_keys)

    async def run(
        self, *, in_calling_task: bool = False, before_wait: Callable[[], object] = lambda: None
    ) -> None:
        """Run until the scheduler has finished and all lookups have ended. `in_calling_task` allows one lookup at a time."""
        scheduler = self._scheduler
        try:
            if scheduler.every is None:
                for client in self._links:
                    await self._await_and_handle_error(client, self._list_keys(client))
            while self._tasks or not scheduler.is_finished:
                now = self._read_time()
                for handler, sweep in scheduler.start_reads(now):
                    self._start_task(handler.client, self._read_page, handler, sweep)
                if (turn := scheduler.start_turn(now)) is None:
                    before_wait()
                    await self._wait_until(scheduler.find_wake_time(now))
                elif in_calling_task:
                    await self._await_and_handle_error(turn.handler.client, self._run_turn(turn))
                    await asyncio.sleep(0)  # a key that gets no lookup would not suspend
                else:
                    self._start_task(turn.handler.client, self._run_turn, turn)
        finally:
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)

    def _read_time(self) -> float:
        return max(self._clock.now(), self._waited_until)

    async def _wait_until(self, instant: float) -> None:
        """Wait until `instant` or the end of a task. A single pass also goes on if a test has stopped the clock."""
        has_limit = self._scheduler.every is None and math.isfinite(instant)
        seconds = instant - self._read_time() if has_limit else None
        try:
            async with asyncio.timeout(seconds), self._clock.timeout(instant - self._clock.now()):
                await self.wake.wait()
        except TimeoutError:
            self._waited_until = instant
        self.wake.clear()

    def _start_task(self, client: Any, work: Callable[..., Awaitable[None]], *args: Any) -> None:
        async def run_work() -> None:
            await self._await_and_handle_error(client, work(*args))

        task = asyncio.create_task(run_work())
        self._tasks.append(task)
        task.add_done_callback(self._end_task)

    def _end_task(self, task: asyncio.Task[None]) -> None:
        self._tasks.remove(task)
        self.wake.set()
        if error := (asyncio.CancelledError() if task.cancelled() else task.exception()):
            self.errors.append(error)
            self._scheduler.is_stopped = True

    async def _await_and_handle_error(self, client: Any, work: Awaitable[None]) -> None:
        """Await `work`. After an error, pause `client`, end its pass, or stop altogether."""
        scheduler = self._scheduler
        try:
            await work
        except Exception as error:  # noqa: BLE001 - the caller of `run` gets it from `errors`
            if scheduler.every is not None and _is_transient(error):
                if (seconds := scheduler.pause_client(client, self._read_time())) is not None:
                    self._notify(f"{error}; trying again in {seconds:g} s")
                return
            self.errors.append(error)
            scheduler.drop_keys(client)
            if scheduler.every is not None or not isinstance(error, errors.HoldfastError):
                scheduler.is_stopped = True

    async def _list_keys(self, client: Any) -> None:
        link, scheduler = self._links[client], self._scheduler
        prefixes = scheduler.list_prefixes(client)
        scheduler.add_keys(client, await link.send(lambda calls: list_open_keys(calls, prefixes)))
        await self._write_heartbeats(link)

    async def _read_page(self, handler: Handler, sweep: Sweep) -> None:
        link, prefix = self._links[handler.client], handler.templates.prefix
        try:
            page, cursor = await link.send(
                lambda calls: calls._read_due_keys(prefix, sweep.due, sweep.cursor, PAGE_KEYS)  # noqa: SLF001 - no public call
            )
            self._scheduler.add_page(handler, sweep, page, cursor, self._read_time())
        finally:
            sweep.requested_at = None
        if self._scheduler.resume_client(handler.client, self._read_time()):
            self._notify("the store answers again")
        self.wake.set()
        await self._write_heartbeats(link)

    async def _run_turn(self, turn: Turn) -> None:
        link = self._links[turn.handler.client]
        try:
            await self._write_heartbeats(link)
            await link.run_turn(turn)
        finally:
            self._scheduler.end_turn(turn, self._read_time())

    async def _write_heartbeats(self, link: ClientLink) -> None:
        if link.heartbeats.is_due:
            await link.send(link.heartbeats.write)


def run_in_threads(scheduler: Scheduler, run_turn: Callable[[Turn], None]) -> None:
    """Run a single pass on the calling thread or, with a `concurrency` above 1, its lookups on other threads."""
    concurrency, running = scheduler.options.concurrency, dict[Future[None], "Turn"]()
    handler_count = sum(map(len, scheduler.handlers_by_client.values()))
    threads_max = handler_count * (concurrency + HANGING_MAX)
    with WorkerThreads(threads_max, "holdfast reconcile") as pool:
        while running or not scheduler.is_finished:
            turn = scheduler.start_turn(now := boot_seconds())
            if turn is not None and concurrency == 1:
                run_turn(turn)
                scheduler.end_turn(turn, boot_seconds())
            elif turn is not None:
                running[pool.submit(contextvars.copy_context().run, run_turn, turn)] = turn
            elif running:
                seconds = scheduler.find_wake_time(now) - now
                ended, _ = wait(running, None if math.isinf(seconds) else seconds, FIRST_COMPLETED)
                for each in ended:
                    each.result()
                    scheduler.end_turn(running.pop(each), boot_seconds())
            else:
                time.sleep(scheduler.find_wake_time(now) - now)
