"""The subcommands `sim`, which simulates many seeds, and `replay`, which explains one."""

from __future__ import annotations

import contextlib
import functools
import sys
import time
from typing import TYPE_CHECKING, Final

from holdfast_jepsen.cli.output import print_verdict, say, write_files
from holdfast_jepsen.exit_codes import EXIT_CODES
from holdfast_jepsen.history.violations import (
    format_time,
    time_of,
)
from holdfast_jepsen.mutation.scoreboard import stock_comparison
from holdfast_jepsen.report.page import render_page
from holdfast_jepsen.report.run_summary import summarize_simulated_run
from holdfast_jepsen.sim import run as runs
from holdfast_jepsen.sim.shrink import shrink
from holdfast_jepsen.sim.summary import RunSummary, describe_failure

if TYPE_CHECKING:
    import argparse
    from collections.abc import Callable
    from pathlib import Path

    from holdfast_jepsen.sim.options import RunOptions

PROGRESS_INTERVAL_SECONDS = 2.0
"""The time between progress lines when stdout is not a terminal."""
REPORTS_MAX: Final = 20
"""The most HTML reports that one `sim` command writes. A broken build fails every seed, and a report takes a few hundred kB."""


def run_seeds(options: argparse.Namespace) -> int:
    """Simulate a range of seeds, and return the exit code. Files are written as seeds finish, so a killed batch leaves them."""
    began, last_line, tally = time.perf_counter(), 0.0, RunSummary()
    if options.reports:
        options.reports.mkdir(parents=True, exist_ok=True)
        (options.reports / "seeds.txt").write_text("")
    with contextlib.suppress(KeyboardInterrupt):  # the finished seeds still get their verdict
        for outcome in runs.run_many(
            range(options.start, options.start + options.seeds),
            run_options=_make_options_factory(options),
            fault_seconds=options.fault_seconds,
            jobs=options.jobs,
        ):
            tally.add(outcome)
            _record_seed(outcome, options, tally)
            elapsed = time.perf_counter() - began
            if elapsed - last_line >= (0.2 if sys.stdout.isatty() else PROGRESS_INTERVAL_SECONDS):
                last_line = elapsed
                _print_progress(tally, options.seeds, elapsed)
                _write_summary(tally, elapsed, options.reports)
            if outcome.verdict == "invalid" and not options.keep_going:
                break
            if options.minutes is not None and elapsed >= options.minutes * 60:
                break
    elapsed = time.perf_counter() - began
    _write_summary(tally, elapsed, options.reports)
    say("\n".join(tally.format_lines(elapsed)))
    return EXIT_CODES[tally.verdict]


def _record_seed(outcome: runs.RunResult, options: argparse.Namespace, tally: RunSummary) -> None:
    """Print a failure at once. With `--reports`, add the seed to `seeds.txt`, and write an HTML report if it is invalid."""
    seed, command = outcome.seed, _format_replay_command(outcome.seed, options)
    if outcome.verdict != "valid":
        say(f"{describe_failure(outcome)}\n  run it again: {command}")
    if not options.reports:
        return
    with (options.reports / "seeds.txt").open("a", encoding="utf-8") as seeds:
        seeds.write(
            f"{seed} {outcome.verdict} {outcome.workload} {outcome.nodes} nodes pace {outcome.pace} "
            f"{outcome.virtual_seconds:.0f} virtual seconds {outcome.fired.total()} faults {outcome.trace_hash}\n"
        )
    if outcome.verdict == "invalid" and tally.verdicts["invalid"] <= REPORTS_MAX:
        # A batch keeps no histories, so the seed runs again.
        run_options = _make_options_factory(options)()
        outcome = runs.run(seed, run_options=run_options, fault_seconds=options.fault_seconds)
        page = render_page(summarize_simulated_run(outcome, command))
        (options.reports / f"seed-{seed}.html").write_text(page, encoding="utf-8")


def _print_progress(tally: RunSummary, of: int, elapsed: float) -> None:
    virtual = tally.virtual_hours
    text = (
        f"{tally.verdicts.total()}/{of} seeds  {virtual:.2f} virtual hours  {virtual * 3600 / elapsed:.0f}x  "
        f"{tally.verdicts['invalid']} invalid  {tally.verdicts['unknown']} unknown"
    )
    say(f"\r{text}" if sys.stdout.isatty() else text)


def _write_summary(tally: RunSummary, elapsed: float, directory: Path | None) -> None:
    if directory is not None:
        lines = [*tally.format_tables(), "", *tally.format_lines(elapsed), ""]
        (directory / "verdict.txt").write_text("\n".join(lines), encoding="utf-8")


def replay(options: argparse.Namespace) -> int:
    """Simulate one seed, and return the exit code. After `--shrink`, the output and the files are those of the shrunk run."""
    from holdfast_jepsen.mutation.scoreboard import mutants

    run_options = _make_options_factory(options)()
    command = _format_replay_command(options.seed, options)
    if options.mutant:
        run_options = mutants.BY_NAME[options.mutant].run_options().with_nemesis(options.nemesis)
        run_options.workload = options.workload or run_options.workload
        run_options.scenario = options.scenario or run_options.scenario
        command += f" --mutant {options.mutant}"
    if options.only is not None:
        run_options.only = options.only
    simulate = functools.partial(
        runs.run, options.seed, keep_trace=bool(options.out), fault_seconds=options.fault_seconds
    )
    outcome = whole = simulate(run_options=run_options)
    if options.shrink and whole.verdict == "invalid":
        say(f"{describe_failure(whole)}\nshrinking its schedule")
        run_options.only = shrink(whole, run_options, fault_seconds=options.fault_seconds, say=say)
        outcome = simulate(run_options=run_options)
    if run_options.only is not None:
        command += f" --only {','.join(map(str, run_options.only)) or 'none'}"
    summary = summarize_simulated_run(outcome, command, run_options.only)
    if outcome is not whole:
        summary.facts.insert(0, f"shrunk to {len(outcome.plan)} of {len(whole.plan)} faults")
    say("\n".join([f"scheduled faults: {len(outcome.plan)}", *summary.faults]))
    if options.out:
        write_files(summary, options.out, {"trace.txt": _format_trace(outcome)})
    return print_verdict(summary)


def _format_trace(outcome: runs.RunResult) -> str:
    """Return the trace with its times in seconds, and with the violations that were found afterwards at their places."""
    lines = [(int(at), what) for at, what in (it.split(" ", 1) for it in outcome.trace or ())]
    found = {(at, f"VIOLATION {it}\n") for it in outcome.reasons if (at := time_of(it)) is not None}
    lines += sorted(found.difference(lines))
    lines.sort(key=lambda line: line[0])
    return "".join(f"{format_time(at)} {what}" for at, what in lines)


def _make_options_factory(options: argparse.Namespace) -> Callable[[], RunOptions]:
    """Return a factory for the run options that `--stock`, `--nemesis`, `--workload` and `--scenario` select."""
    return stock_comparison.run_options_factory(
        options.nemesis,
        is_stock=options.stock,
        workload=options.workload,
        scenario=options.scenario,
    )


def _format_replay_command(seed: int, options: argparse.Namespace) -> str:
    """Return the command line that replays a seed with the current options."""
    command = stock_comparison.replay_command(
        seed, options.nemesis, is_stock=options.stock, fault_seconds=options.fault_seconds
    )
    command += f" --scenario {options.scenario}" if options.scenario else ""
    return f"{command} --workload {options.workload}" if options.workload else command
