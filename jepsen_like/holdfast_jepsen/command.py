"""Test Holdfast under faults, in a simulator or with real processes, and check the histories.

Exit codes: 0 valid, 1 invalid, 2 unknown. Unknown counts as a failure, because an inconclusive run must not pass.
"""

from __future__ import annotations

import argparse
import sys
import time
import traceback
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

from holdfast.runtime.extras import install_command
from holdfast_jepsen.checker import payments
from holdfast_jepsen.cli import live as live_command
from holdfast_jepsen.cli import mutants as mutation
from holdfast_jepsen.exit_codes import EXIT_CODES
from holdfast_jepsen.mutation import branches
from holdfast_jepsen.mutation.scoreboard import stock_comparison
from holdfast_jepsen.workload.catalog import WORKLOADS

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from holdfast_jepsen.sim.options import RunOptions
    from holdfast_jepsen.sim.run import RunResult
    from holdfast_jepsen.sim.summary import RunSummary

EXAMPLES: Final = """\
examples:
  holdfast-jepsen sim --seeds 1000 --jobs 2
  holdfast-jepsen replay 2003 --out out/
  holdfast-jepsen replay 5 --mutant grants-twice --shrink --out out/
  holdfast-jepsen live --nemesis partition,kill,pause --time 60 --nodes 5
  holdfast-jepsen scoreboard answers-before-sync votes-forgotten
  holdfast-jepsen stock --seeds 20
docs/internals/testing.md explains what is checked and every file that is written.
"""
PROGRESS_INTERVAL_SECONDS = 2.0
"""The time between progress lines when stdout is not a terminal."""
REPORTS_MAX: Final = 20
"""The most HTML reports that one `sim` command writes. A broken build fails every seed, and a report takes a few hundred kB."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Parse the command line, run the subcommand, and return the exit code."""
    parser = argparse.ArgumentParser(
        "holdfast-jepsen",
        description=__doc__,
        epilog=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    commands = parser.add_subparsers(dest="command", required=True)
    sim = commands.add_parser("sim", help="simulate many seeds")
    sim.add_argument("--seeds", type=int, default=100, help="the number of seeds")
    sim.add_argument("--start", type=int, default=0, help="the first seed")
    sim.add_argument(
        "--minutes", type=float, help="stop after this many minutes, even if seeds remain"
    )
    sim.add_argument(
        "--keep-going", action="store_true", help="do not stop at the first invalid seed"
    )
    sim.add_argument(
        "--reports",
        type=Path,
        help="write seeds.txt, verdict.txt and a page for each invalid seed here",
    )
    replay = commands.add_parser("replay", help="run one seed and print its faults and verdict")
    replay.add_argument("seed", type=int)
    weakened = replay.add_mutually_exclusive_group()
    weakened.add_argument("--mutant", help="with this mutant of the scoreboard")
    replay.add_argument(
        "--out", type=Path, help="write report.html, trace.txt and history.jsonl here"
    )
    replay.add_argument(
        "--only", help="inject only the faults with these numbers, such as 3,7,12, or none"
    )
    replay.add_argument(
        "--shrink", action="store_true", help="reduce an invalid run to the faults that it needs"
    )
    board = commands.add_parser("scoreboard", help="let the harness find every mutant")
    board.add_argument(
        "--seeds", type=int, default=200, help="give up on a mutant after this many seeds"
    )
    board.add_argument(
        "--starts",
        type=int,
        default=1,
        choices=(1, 2, 3),
        help="independent searches for each mutant",
    )
    board.add_argument("--no-stock", action="store_true", help="leave out the unchanged library")
    board.add_argument("--table", type=Path, help="also write a summary to this Markdown file")
    board.add_argument("names", nargs="*", help="only these mutants")
    live_command.add_to(commands)
    mutation.add_to(commands)
    branches.add_to(commands)
    stock = stock_comparison.add_to(commands)
    for each in (sim, stock):
        each.add_argument("--jobs", type=int, default=1, help="the number of worker processes")
    stock_comparison.add_options(sim, sim)
    stock_comparison.add_options(replay, weakened)
    for each in (sim, replay):
        each.add_argument(
            "--workload",
            choices=WORKLOADS,
            default="",
            help="run this workload instead of the one that the seed draws",
        )
        each.add_argument(
            "--scenario", type=_validate_scenario, help="steer every seed into this scenario"
        )
    for each in (sim, replay, stock):
        each.add_argument(
            "--fault-seconds",
            type=float,
            default=20.0,
            help="virtual time with faults, of a run at the shipped periods; others last longer",
        )
    options = parser.parse_args(arguments)
    if vars(options).get("scenario") and (options.nemesis or options.workload or options.stock):
        parser.error("a scenario selects its own faults, workload and engine; give it alone")
    try:
        return _run(options)
    except ModuleNotFoundError as error:
        install = install_command("server,ledger")
        print(f"holdfast-jepsen: {error}; it needs the server: {install}", file=sys.stderr)
    except Exception:  # noqa: BLE001 - a harness error makes the verdict unknown, not invalid
        traceback.print_exc()
    return EXIT_CODES["unknown"]


def _validate_scenario(name: str) -> str:
    """Validate a `--scenario` argument, so that argparse reports unknown names."""
    from holdfast_jepsen.sim.reach import SCENARIOS

    if name not in SCENARIOS:
        raise argparse.ArgumentTypeError(f"{name!r} is unknown; choose from {', '.join(SCENARIOS)}")
    return name


def _run(options: argparse.Namespace) -> int:
    if options.command == "sim":
        return _run_sim(options)
    if options.command == "live":
        return live_command.run(options)
    if options.command == "branches":
        return branches.run(options)
    if options.command == "mutants":
        return mutation.run(options)
    if options.command == "stock":
        return stock_comparison.run(options)
    if options.command == "replay":
        return _run_replay(options)
    return _run_scoreboard(options)


def _run_sim(options: argparse.Namespace) -> int:
    from holdfast_jepsen.sim.run import run_many
    from holdfast_jepsen.sim.summary import RunSummary, SummaryWriter

    began, last_line, tally = _now(), 0.0, RunSummary()
    book = SummaryWriter(options.reports) if options.reports else None
    try:
        seeds = range(options.start, options.start + options.seeds)
        for outcome in run_many(
            seeds,
            run_options=_make_options_factory(options),
            fault_seconds=options.fault_seconds,
            jobs=options.jobs,
        ):
            tally.add(outcome)
            elapsed = _now() - began
            if book is not None:
                book.write_run(outcome)
            if outcome.verdict != "valid":
                _report_failure(outcome, options, tally)
            if elapsed - last_line >= (0.2 if sys.stdout.isatty() else PROGRESS_INTERVAL_SECONDS):
                last_line = elapsed
                _print_progress(tally, options.seeds, elapsed)
                if book is not None:
                    book.write_summary(tally.format_lines(elapsed))
            if outcome.verdict == "invalid" and not options.keep_going:
                break
            if options.minutes is not None and elapsed >= options.minutes * 60:
                break
    except KeyboardInterrupt:
        pass  # Ctrl-C still prints the verdict on the seeds that have finished
    _clear_progress_line()
    lines = tally.format_lines(_now() - began)
    print("\n".join(lines))
    if book is not None:
        book.write_summary(lines)
        book.close()
    return EXIT_CODES[tally.verdict]


def _report_failure(outcome: RunResult, options: argparse.Namespace, tally: RunSummary) -> None:
    """Print an invalid or unknown result at once, and write an HTML report for an invalid one if `--reports` is set."""
    from holdfast_jepsen.sim.summary import describe_failure

    _clear_progress_line()
    print(describe_failure(outcome), flush=True)
    if (
        outcome.verdict == "invalid"
        and options.reports
        and tally.verdicts["invalid"] <= REPORTS_MAX
    ):
        _write_report(outcome.seed, options)


def _write_report(seed: int, options: argparse.Namespace) -> None:
    """Rerun a seed and write its HTML report. The rerun is needed because a run of many seeds does not keep their histories."""
    from holdfast_jepsen.report.page import render_page
    from holdfast_jepsen.report.run_summary import summarize_simulated_run
    from holdfast_jepsen.sim.run import run

    options.reports.mkdir(parents=True, exist_ok=True)
    outcome = run(
        seed, run_options=_make_options_factory(options)(), fault_seconds=options.fault_seconds
    )
    text = render_page(summarize_simulated_run(outcome, _format_replay_command(seed, options)))
    (options.reports / f"seed-{seed}.html").write_text(text, encoding="utf-8")


def _print_progress(tally: RunSummary, of: int, elapsed: float) -> None:
    virtual = tally.virtual_hours
    text = (
        f"{sum(tally.verdicts.values())}/{of} seeds  {virtual:.2f} virtual hours  {virtual * 3600 / elapsed:.0f}x  "
        f"{tally.verdicts['invalid']} invalid  {tally.verdicts['unknown']} unknown"
    )
    print(
        f"\r{text}\x1b[K" if sys.stdout.isatty() else text, end="" if sys.stdout.isatty() else "\n"
    )
    sys.stdout.flush()


def _clear_progress_line() -> None:
    if sys.stdout.isatty():
        print("\r\x1b[K", end="")


def _run_replay(options: argparse.Namespace) -> int:
    from holdfast_jepsen.mutation.scoreboard import mutants
    from holdfast_jepsen.report.page import render_page
    from holdfast_jepsen.report.run_summary import summarize_simulated_run
    from holdfast_jepsen.sim.run import run

    run_options = _make_options_factory(options)()
    if options.mutant:
        run_options = mutants.BY_NAME[options.mutant].run_options().with_nemesis(options.nemesis)
        run_options.workload = options.workload or run_options.workload
        run_options.scenario = options.scenario or run_options.scenario
    if options.only is not None:
        numbers = tuple(int(each) for each in options.only.split(",") if each.isdigit())
        run_options = replace(run_options, only=numbers)
    outcome = run(
        options.seed,
        run_options=run_options,
        keep_trace=options.out is not None,
        fault_seconds=options.fault_seconds,
    )
    print(
        f"seed {outcome.seed}: {outcome.workload} on {outcome.nodes} nodes, {len(outcome.plan)} faults"
        + (f", scenario {outcome.scenario}" if outcome.scenario else "")
    )
    for number, fault in enumerate(outcome.plan):
        print(f"{number if run_options.only is None else run_options.only[number]:4} {fault}")
    print(
        f"{outcome.virtual_seconds:.1f} virtual seconds, {outcome.events} events, "
        f"{len(outcome.history.operations)} operations, {outcome.answered} answered"
    )
    if outcome.payments:
        print(payments.format_counts(outcome.payments))
    for situation, count in outcome.situations.items():
        print(f"{count:8}  {situation}")
    print(f"trace {outcome.trace_hash}")
    command = _format_replay_command(options.seed, options)
    command += f" --mutant {options.mutant}" if options.mutant else ""
    shrunk = _shrink_and_print(outcome, options, run_options, command) if options.shrink else []
    command += f" --only {options.only}" if options.only is not None else ""
    if options.out is not None:
        options.out.mkdir(parents=True, exist_ok=True)
        (options.out / "trace.txt").write_text("".join(outcome.trace or []))
        (options.out / "history.jsonl").write_text(outcome.history.to_json_lines())
        text = render_page(summarize_simulated_run(outcome, command, shrunk))
        (options.out / "report.html").write_text(text, encoding="utf-8")
        print(f"written: {options.out}: report.html, trace.txt, history.jsonl")
    for reason in outcome.reasons:
        print(f"  {reason}")
    print(outcome.verdict)
    return EXIT_CODES[outcome.verdict]


def _shrink_and_print(
    outcome: RunResult, options: argparse.Namespace, run_options: RunOptions, command: str
) -> list[str]:
    """Shrink the fault schedule of an invalid run, and print the remaining faults with the command that replays them.

    Returns:
        The printed lines, or an empty list if the run is not invalid or `--only` already selects its faults.
    """
    from holdfast_jepsen.sim.shrink import shrink

    if outcome.verdict != "invalid" or run_options.only is not None:
        return []
    kept = shrink(
        options.seed, run_options, fault_seconds=options.fault_seconds, say=_print_transient
    )
    _clear_progress_line()
    lines = [str(outcome.plan[number]) for number in kept] or ["none: it is invalid without faults"]
    lines.append(f"{command} --only {','.join(map(str, kept)) or 'none'}")
    print(f"the faults that it takes: {len(kept)} of {len(outcome.plan)}")
    for line in lines:
        print(f"  {line}")
    return lines


def _print_transient(line: str) -> None:
    if sys.stdout.isatty():
        print(f"\r{line}\x1b[K", end="", flush=True)


def _run_scoreboard(options: argparse.Namespace) -> int:
    from holdfast_jepsen.mutation.scoreboard import runner

    return runner.run_scoreboard(
        options.names,
        options.seeds,
        options.starts,
        with_stock=not options.no_stock,
        table=options.table,
    )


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


def _now() -> float:
    """Return real elapsed time in seconds, for progress output and the `--minutes` limit. No simulated run depends on it."""
    return time.perf_counter()
