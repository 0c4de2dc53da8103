"""The `holdfast reconcile` command, which periodically settles the in-doubt keys of an application's `once` handlers."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import math
import signal
import threading
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

import click

import holdfast
from holdfast.cli import exit_codes
from holdfast.cli.arguments import SecondsRange
from holdfast.cli.errors import print_error_and_get_exit_code
from holdfast.cli.options import json_option
from holdfast.cli.output import print_notice, print_warning
from holdfast.cli.records.once_discovery import find_functions_by_client, load_django_hooks
from holdfast.cli.records.pass_report import NoticeHandler, PassReporter, is_in_doubt
from holdfast.cli.records.worker_threads import WorkerThreads
from holdfast.once.heartbeat import HeartbeatWriter
from holdfast.once.passes import (
    ClientLink,
    TaskDriver,
    link_async_client,
    run_turn_in_task,
    run_turn_in_thread,
)
from holdfast.once.reconcile import CONCURRENCY_MAX, ReconcileOptions, bind_functions
from holdfast.once.scheduler import Scheduler
from holdfast.runtime.clock import BootClock

if TYPE_CHECKING:
    from holdfast.cli.records.once_discovery import FoundFunction
    from holdfast.once.scheduler import Turn

EVERY_SECONDS: Final = 10.0

_DEFAULTS: Final = ReconcileOptions()


@click.command(
    short_help="Finish the keys in doubt of `payment` and `once`.",
    context_settings={"show_default": True},
)
@click.argument("targets", metavar="MODULE[:NAME]...", nargs=-1, required=True)
@click.option("--once", "is_single", is_flag=True, help="Make one pass and exit.")
@click.option(
    "--every",
    type=SecondsRange(0, min_open=True),
    default=EVERY_SECONDS,
    help="Time between polls for due keys.",
)
@click.option(
    "--older-than",
    type=SecondsRange(0),
    default=_DEFAULTS.older_than,
    help="Leave younger attempts to redelivery.",
)
@click.option(
    "--reopen-after",
    type=SecondsRange(0),
    default=_DEFAULTS.reopen_after,
    help="Age from which NOT_DONE reopens a key, because a late request is implausible.",
)
@click.option("--rerun", is_flag=True, help="Run the handler instead of reopening the key.")
@click.option(
    "--rerun-within",
    type=SecondsRange(0),
    default=_DEFAULTS.rerun_within,
    help="Age of the first attempt from which --rerun leaves a key to a person.",
)
@click.option(
    "--rate",
    type=click.FloatRange(0, min_open=True),
    metavar="N",
    default=_DEFAULTS.rate,
    help="Most lookups a second.",
)
@click.option(
    "--concurrency",
    type=click.IntRange(1, CONCURRENCY_MAX),
    metavar="N",
    default=_DEFAULTS.concurrency,
    help="Lookups at a time, without those that hang.",
)
@json_option
def reconcile(
    targets: tuple[str, ...], is_single: bool, every: float, as_json: bool, **options: Any
) -> None:
    """Finish the open keys of the `payment` handlers, `once` handlers and Celery tasks in each MODULE, until stopped.

    Modules are imported from the current directory, and each function uses its own client. For Django, set
    DJANGO_SETTINGS_MODULE. SIGTERM or Ctrl-C lets the running lookups finish.

    \b
      holdfast reconcile shop.payments shop.refunds:refund

    \b
    Exit codes:
      0      stopped by a signal; --once: no key stays in doubt
      1      a store refused; --once: keys stay in doubt
      2      invalid arguments, a failed import, or no function
      69     --once: a store is unreachable
      128+n  signal n cut --once short, or came twice
    """
    try:
        checked = ReconcileOptions(**options)
    except ValueError as error:
        raise click.UsageError(str(error)) from error
    by_client = find_functions_by_client(targets)
    names = ", ".join(each.name for functions in by_client.values() for each in functions)
    print_notice(f"reconciling {names}" + ("" if is_single else f" every {every:g} s"))
    with contextlib.ExitStack() as stack:
        if not (log := logging.getLogger("holdfast")).hasHandlers():
            log.addHandler(handler := NoticeHandler())
            stack.callback(log.removeHandler, handler)
        runner = stack.enter_context(asyncio.Runner())
        reporter = PassReporter(as_json=as_json)
        reconciler = _Reconciler(by_client, checked, None if is_single else every, runner, reporter)
        for number in (signal.SIGINT, signal.SIGTERM):
            stack.callback(signal.signal, number, signal.signal(number, reconciler.handle_signal))
        stack.callback(reconciler.close_clients)
        exit_code = reconciler.run()
    raise click.exceptions.Exit(exit_code)


class _Reconciler:
    """One run of `holdfast reconcile`. Async functions share the scheduler's event loop, and blocking ones run outside it."""

    def __init__(
        self,
        by_client: dict[Any, list[FoundFunction]],
        options: ReconcileOptions,
        every: float | None,
        runner: asyncio.Runner,
        reporter: PassReporter,
    ) -> None:
        self._runner = runner
        self._loop = runner.get_loop()
        self._reporter = reporter
        self._clock = BootClock()
        self._django = load_django_hooks()
        self._thread_state = threading.local()
        self._workers = WorkerThreads()
        self._signal: int | None = None
        self._printed_at = self._clock.now()
        if every is None:
            options = replace(options, on_progress=reporter.print_progress)
        functions = {
            client: bind_functions([it.decorated for it in found], is_async=_is_async(client))
            for client, found in by_client.items()
        }
        self._scheduler = Scheduler(functions, options, every)
        self._links = {client: self._link_client(client) for client in by_client}
        self._driver = TaskDriver(self._scheduler, self._links, self._clock, print_warning)

    def handle_signal(self, number: int, _frame: object) -> None:
        """Handle a stop signal. The first signal lets running provider lookups finish; a second one exits immediately."""
        if self._signal is not None:
            raise SystemExit(128 + number)
        self._signal, self._scheduler.is_stopped = number, True
        self._loop.call_soon_threadsafe(self._begin_stop)

    def _begin_stop(self) -> None:
        """Wake the driver. Print what is known now, because a lookup that hangs may keep the process until it is killed."""
        self._driver.wake.set()
        if count := len(self._scheduler.running):
            if self._scheduler.every is not None:
                self._print_reports()
            print_notice(
                f"stopping after the running lookups ({count}); a second signal stops at once"
            )

    def run(self) -> int:
        """Reconcile until the single pass ends, a stop signal comes or a store refuses. Return the command's exit code."""
        work = self._driver.run(before_wait=self._print_if_due)
        if all(map(_is_async, self._links)):
            self._runner.run(work)
        else:
            self._workers.serve_during(self._loop, work)
        keys, errors = self._scheduler.reports, self._driver.errors
        self._reporter.print_pass(keys, is_complete=not errors and self._signal is None)
        codes = {}
        for error in errors:
            if not isinstance(error, holdfast.HoldfastError):
                raise error
            if str(error) not in codes:  # several reads may have failed at once
                codes[str(error)] = print_error_and_get_exit_code(error)
        if codes or self._scheduler.every is not None:
            return max(codes.values(), default=exit_codes.OK)
        if self._signal is not None:
            return 128 + self._signal
        return exit_codes.FAILED if any(map(is_in_doubt, keys)) else exit_codes.OK

    def close_clients(self) -> None:
        """Close the Holdfast clients of the imported application, ending their sessions."""
        for client in self._links:
            if _is_async(client):
                self._runner.run(client.aclose())
            else:
                client.close()

    def _print_if_due(self) -> None:
        """Print the outcomes of a running reconciler when it has nothing more to do, and otherwise once in each interval."""
        scheduler, now = self._scheduler, self._clock.now()
        if scheduler.every is None or scheduler.is_stopped:
            return
        if self._driver.is_idle or now >= self._printed_at + scheduler.every:
            self._print_reports()

    def _print_reports(self) -> None:
        scheduler = self._scheduler
        keys, scheduler.reports, self._printed_at = scheduler.reports, [], self._clock.now()
        is_complete = not (scheduler.has_paused_client or scheduler.is_stopped)
        self._reporter.print_pass(keys, is_complete=is_complete)

    def _link_client(self, client: Any) -> ClientLink:
        if _is_async(client):
            link = link_async_client(client, self._scheduler, self._clock)
            return link._replace(run_turn=self._run_async_turn)

        def send(work: Any) -> Any:
            thread = client._ensure_loop_thread()  # noqa: SLF001 - our own client
            return thread.run_coroutine(work(thread.client))

        return ClientLink(
            HeartbeatWriter(self._scheduler.handlers_by_client[client], self._clock.now),
            functools.partial(self._workers.call, self._run_blocking_turn, prefers_main=True),
            functools.partial(self._workers.call, send, prefers_main=False),
        )

    async def _run_async_turn(self, turn: Turn) -> None:
        if self._django is not None and self._start_cleanup():
            await self._django.aclose_old_connections()
        await run_turn_in_task(turn, self._clock)

    def _run_blocking_turn(self, turn: Turn) -> None:
        # `--help` must not load the network libraries.
        from holdfast.api.blocking.flows import run_flow

        if self._django is not None and self._start_cleanup():
            self._django.close_old_connections()
        run_turn_in_thread(turn, run_flow)

    def _start_cleanup(self) -> bool:
        """Return whether this thread must close Django's old connections, which it does once in each interval."""
        now = self._clock.now()
        if now < getattr(self._thread_state, "cleanup_at", -math.inf):
            return False
        self._thread_state.cleanup_at = now + (self._scheduler.every or EVERY_SECONDS)
        return True


def _is_async(client: object) -> bool:
    return isinstance(client, holdfast.AsyncClient)
