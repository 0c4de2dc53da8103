"""The `holdfast reconcile` command, which periodically settles the in-doubt keys of an application's `once` functions."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import signal
from typing import TYPE_CHECKING, Any, Final

import click

import holdfast
from holdfast.cli import exit_codes
from holdfast.cli.arguments import SecondsRange
from holdfast.cli.errors import print_error_and_get_exit_code
from holdfast.cli.options import json_option
from holdfast.cli.output import print_notice
from holdfast.cli.records.once_discovery import find_functions_by_client, load_django_hooks
from holdfast.cli.records.pass_report import NoticeHandler, PassReporter, is_in_doubt
from holdfast.once.reconcile import CONCURRENCY_MAX, ReconcileOptions

if TYPE_CHECKING:
    from holdfast.cli.records.once_discovery import FoundFunction
    from holdfast.results.reconciliation import ReconciledKey

EVERY_SECONDS: Final = 10.0
RETRY_SECONDS_MAX: Final = 60.0
"""While a store is unreachable, the pause between passes doubles up to this, or stays at `--every` if that is longer."""

_DEFAULTS: Final = ReconcileOptions()
_TRANSIENT_ERRORS: Final = (
    holdfast.Unreachable,
    holdfast.UnknownOutcome,
    holdfast.SessionLost,
    holdfast.LimitReached,
)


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
    help="Pause between passes.",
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
@click.option("--rerun", is_flag=True, help="Run the body instead of reopening the key.")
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
    help="Lookups at a time.",
)
@json_option
def reconcile(
    targets: tuple[str, ...], is_single: bool, every: float, as_json: bool, **options: Any
) -> None:
    """Finish the open keys of the `payment` handlers, `once` functions and Celery tasks in each MODULE, until stopped.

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
        ReconcileOptions(**options)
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
        passes = _PassLoop(by_client, options, runner, PassReporter(as_json=as_json))
        for number in (signal.SIGINT, signal.SIGTERM):
            stack.callback(signal.signal, number, signal.signal(number, passes.handle_signal))
        stack.callback(passes.close_clients)
        exit_code = passes.run_single() if is_single else passes.repeat(every)
    raise click.exceptions.Exit(exit_code)


class _Stopped(Exception):
    """Raised after a stop signal, to end a pass of `reconcile` between two keys."""


class _PassLoop:
    """The main loop of `holdfast reconcile`. Async `once` functions share one event loop, and blocking ones run outside it."""

    def __init__(
        self,
        by_client: dict[Any, list[FoundFunction]],
        options: dict[str, Any],
        runner: asyncio.Runner,
        reporter: PassReporter,
    ) -> None:
        self._by_client = by_client
        self._options = options
        self._runner = runner
        self._loop = runner.get_loop()
        self._reporter = reporter
        self._django = load_django_hooks()
        self._signal: int | None = None
        self._stop_requested = asyncio.Event()
        self._keys: list[ReconciledKey] = []

    def handle_signal(self, number: int, _frame: object) -> None:
        """Handle a stop signal. The first signal lets running provider lookups finish; a second one exits immediately."""
        if self._signal is not None:
            raise SystemExit(128 + number)
        self._signal = number
        self._loop.call_soon_threadsafe(self._stop_requested.set)

    def run_single(self) -> int:
        """Run `reconcile` once on each client, and return the command's exit code."""
        if errors := self._run_pass():
            return max(map(print_error_and_get_exit_code, errors))
        if self._signal is not None:
            return 128 + self._signal
        return exit_codes.FAILED if any(map(is_in_doubt, self._keys)) else exit_codes.OK

    def repeat(self, every: float) -> int:
        """Run `reconcile` with pauses of `every` seconds until a stop signal or a permanent error, and return the exit code."""
        pause, was_failing = every, False
        while self._signal is None:
            errors = self._run_pass()
            if refusals := [each for each in errors if not isinstance(each, _TRANSIENT_ERRORS)]:
                return max(map(print_error_and_get_exit_code, refusals))
            is_repeated = was_failing and bool(errors)
            pause = max(every, min(2 * pause, RETRY_SECONDS_MAX)) if is_repeated else every
            for message in dict.fromkeys(map(str, errors)):  # clients may share a store
                print_notice(f"{message}; trying again in {pause:g} s")
            if was_failing and not errors:
                print_notice("the store answers again")
            was_failing = bool(errors)
            with contextlib.suppress(TimeoutError):
                self._runner.run(asyncio.wait_for(self._stop_requested.wait(), pause))
        return exit_codes.OK

    def close_clients(self) -> None:
        """Close the Holdfast clients of the imported application, ending their sessions."""
        for client in self._by_client:
            if isinstance(client, holdfast.AsyncClient):
                self._runner.run(client.aclose())
            else:
                client.close()

    def _run_pass(self) -> list[holdfast.HoldfastError]:
        """Run `reconcile` once on each client, print the results, and return any store errors."""
        self._keys, errors = [], []
        self._reporter.begin_pass()
        for client, functions in self._by_client.items():
            if self._signal is not None:
                break
            try:
                self._reconcile(client, [each.decorated for each in functions])
            except _Stopped:
                break
            except holdfast.HoldfastError as error:
                errors.append(error)
        self._reporter.print_pass(self._keys, is_complete=not errors and self._signal is None)
        return errors

    def _reconcile(self, client: Any, functions: list[Any]) -> None:
        options = {**self._options, "on_progress": self._record_key}
        if isinstance(client, holdfast.AsyncClient):
            if self._django is not None:
                self._runner.run(self._django.aclose_old_connections())
            self._runner.run(client.reconcile(*functions, **options))
        else:
            if self._django is not None:
                self._django.close_old_connections()
            client.reconcile(*functions, **options)

    def _record_key(self, key: ReconciledKey, count: int, total: int) -> None:
        self._keys.append(key)
        if self._signal is not None:
            raise _Stopped
        self._reporter.print_progress(count, total)
