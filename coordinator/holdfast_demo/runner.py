"""Setup and cleanup of a demo run: arguments, temporary directory, signal handlers and cluster.

Ctrl-C and SIGTERM clean up like a successful run. The directory is kept, and its path printed, only after an error.
"""

from __future__ import annotations

import asyncio
import json
import secrets
import shutil
import signal
import sys
import tempfile
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from rich.console import Console

import holdfast
from holdfast.runtime.signals import signals_to_handle
from holdfast_coordinator.local_cluster import LocalCluster, LocalClusterError
from holdfast_demo import handler
from holdfast_demo.books import FencedBooks, NaiveBooks
from holdfast_demo.director import DemoDirector, DemoError, DemoPlan
from holdfast_demo.follow_up import list_open_keys
from holdfast_demo.messages.message_file import (
    MESSAGES_MAX,
    MessageFileError,
    ParsedMessageFile,
    read_messages,
)
from holdfast_demo.output.display import ProgressDisplay, print_malformed_lines
from holdfast_demo.output.report import show_summary
from holdfast_demo.output.summary import Summary
from holdfast_demo.provider.provider_client import NoResponse, ProviderClient
from holdfast_demo.provider.provider_rules import TEST_CUSTOMERS
from holdfast_demo.provider.provider_server import run_provider_subprocess
from holdfast_demo.reconciliation import reconcile
from holdfast_demo.sample import SAMPLE_FILE

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_demo.books import Books

WORKERS_MIN: Final = 2
"""Minimum number of workers: a second one must take over from the frozen one."""

WORKERS_MAX: Final = 64
"""Maximum number of workers; each is a Python process of about 50 MB."""


STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class _PipeAwareConsole(Console):
    """A console that calls `on_pipe_closed` when its reader exits, as in `holdfast demo | head`."""

    on_pipe_closed: Callable[[], object] = sys.exit

    def on_broken_pipe(self) -> None:
        with suppress(SystemExit):
            super().on_broken_pipe()  # discards all further output
        self.on_pipe_closed()


class _Interrupted(Exception):
    """A signal asked the demo to end."""

    def __init__(self, number: int) -> None:
        self.number = number


def run(
    messages: Path | None,
    workers: int,
    *,
    without_fence: bool,
    json_output: bool,
    seed: int | None,
    ui: bool = False,
    without_once: bool = False,
    without_reconciler: bool = False,
) -> int:
    """Validate the arguments of `run_demo`, run the demo, print its report and return the exit code."""
    out, err = _PipeAwareConsole(), Console(stderr=True)
    print_error = partial(err.print, markup=False, soft_wrap=True)
    if not WORKERS_MIN <= workers <= WORKERS_MAX:
        err.print(
            f"the demo needs {WORKERS_MIN} to {WORKERS_MAX} workers, not {workers}", markup=False
        )
        return 2
    try:
        parsed = _read_with_progress(SAMPLE_FILE if messages is None else messages, err)
    except MessageFileError as error:
        print_error(str(error))
        return 2
    view = ProgressDisplay(out, quiet=json_output)
    print_malformed_lines(view, parsed)
    if not any(message.action == "collect" for message in parsed.messages):
        found = "no collect" if parsed.messages else "not one usable message"
        print_error(f"{messages}: {found} in it, so there is nothing to show")
        return 2
    if all(each.customer in TEST_CUSTOMERS for each in parsed.messages if each.action == "collect"):
        print_error(f"{messages}: every collect is for a test customer; add one that can succeed")
        return 2
    chosen = secrets.randbits(32) if seed is None else seed
    plan = DemoPlan(
        parsed.messages,
        workers,
        without_fence,
        chosen,
        has_ui=ui,
        without_once=without_once,
        without_reconciler=without_reconciler,
    )
    directory = Path(tempfile.mkdtemp(prefix="holdfast-demo-"))
    try:
        summary = asyncio.run(_run_until_signalled(plan, parsed, directory, view, out))
    except (DemoError, LocalClusterError, NoResponse, holdfast.HoldfastError) as error:
        err.print(
            f"the demo could not continue: {error}\nthe process logs are in {directory}",
            markup=False,
        )
        return 1
    except _Interrupted as interrupted:
        shutil.rmtree(directory, ignore_errors=True)
        print_error("interrupted; everything was stopped")
        return 128 + interrupted.number
    if json_output:
        out.file.write(json.dumps(summary.as_json() | {"seed": plan.seed}) + "\n")
    else:
        show_summary(out, summary)
        view.print_line(_report_footer(plan))
    if summary.ok or plan.is_control:
        shutil.rmtree(directory, ignore_errors=True)
    else:
        print_error(f"the process logs are in {directory}")
    return 0 if summary.ok else 1


def _report_footer(plan: DemoPlan) -> str:
    if plan.is_control:
        return "\nThis run is a control and is expected to fail. Compare with: holdfast demo"
    return (
        f"\nThe handlers: {handler.__file__}\n"
        "See a plain lock charge twice under these faults: holdfast demo --without-once\n"
        "See payments stay in doubt: holdfast demo --without-reconciler"
    )


async def _wait_until_cancelled() -> None:
    """Wait for Ctrl-C and suppress the cancellation, so that the finished demo still prints its report."""
    with suppress(asyncio.CancelledError):
        await asyncio.Event().wait()


def _read_with_progress(messages: Path, err: Console) -> ParsedMessageFile:
    """Read the message file, showing progress on a terminal."""

    def show_progress(share: float) -> None:
        if err.is_terminal:
            err.print(f"reading the messages: {share:4.0%}", end="\r")

    try:
        return read_messages(messages, show_progress)
    finally:
        if err.is_terminal:
            err.print(" " * 30, end="\r")


async def _run_until_signalled(
    plan: DemoPlan,
    parsed: ParsedMessageFile,
    directory: Path,
    view: ProgressDisplay,
    out: _PipeAwareConsole,
) -> Summary:
    """Run the demo in a task that only the first signal cancels, so that a second Ctrl-C cannot abort the cleanup."""
    loop = asyncio.get_running_loop()
    task = asyncio.ensure_future(_run_scenario(plan, parsed, directory, view))
    received: list[int] = []

    def interrupt(number: int) -> None:
        if number == signal.SIGHUP:
            out.quiet = True  # writing to a closed terminal would fail
        if not received:
            task.cancel()
        received.append(number)

    signals = signals_to_handle(STOP_SIGNALS)
    for number in signals:
        loop.add_signal_handler(number, interrupt, number)
    out.on_pipe_closed = partial(interrupt, signal.SIGPIPE)
    try:
        with suppress(asyncio.CancelledError):
            return await task
    finally:
        for number in signals:
            loop.remove_signal_handler(number)
    raise _Interrupted(received[0] if received else signal.SIGINT)


async def _run_scenario(
    plan: DemoPlan, parsed: ParsedMessageFile, directory: Path, view: ProgressDisplay
) -> Summary:
    path = directory / "books.db"
    books: Books = NaiveBooks(path) if plan.without_fence else FencedBooks(path)
    handlers = "`lock` and `complete`" if plan.without_once else "`payment`"
    with closing(books):
        view.print_line(
            f"Running {len(plan.messages)} payment messages through {handlers} (seed {plan.seed})."
        )
        view.print_line(
            f"Starting 3 nodes, a payment provider and {plan.workers} workers in {directory}"
        )
        limits = f"limits: {{done_max: {MESSAGES_MAX}}}"  # `payment` needs a record for every order
        async with (
            run_provider_subprocess(
                plan.provider_seconds,
                directory / "provider.log",
                has_webhooks=not plan.without_once,
            ) as provider_url,
            LocalCluster(directory / "cluster", settings=limits) as cluster,
        ):
            provider = ProviderClient(provider_url)
            await provider.fetch_statement()  # wait until it has started
            director = DemoDirector(plan, cluster, path, provider_url, view.update)
            if plan.has_ui:
                view.print_line(f"watch it at {cluster.url(cluster.names[0])}/ui/")
            with view:
                await director.run()
            statement = await provider.fetch_statement()
            async with holdfast.connect(cluster.endpoints) as client:
                open_keys = await list_open_keys(client)
            if plan.has_ui:
                view.print_line(
                    "the cluster keeps running for the console; Ctrl-C ends it and shows the report"
                )
                await _wait_until_cancelled()
        findings = reconcile(plan.messages, statement, books.charges_and_refunds(), open_keys)
        return Summary(
            director.state,
            findings,
            books.is_balanced(),
            statement,
            parsed.malformed_count,
            len(open_keys),
        )
