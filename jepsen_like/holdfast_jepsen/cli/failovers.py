"""The `holdfast-jepsen failovers` subcommand: its options and its output.

Each run writes a directory `STORE-SEED` with these files:

    run.json      the plan, the findings, the time of each stage, and the jobs
    calls.jsonl   every call of the workers, with its hold or its error
    WORKER.log    the log of each worker's client
"""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING, Any

from holdfast_jepsen.cli import seeded_runs
from holdfast_jepsen.live.failovers.plan import STORES, draw_plan

if TYPE_CHECKING:
    from holdfast_jepsen.live.failovers.run import Result


def add_to(commands: Any) -> None:
    """Add the `failovers` subcommand and its options to the argument parser."""
    failovers = commands.add_parser(
        "failovers", help="check that holders keep their locks while a real store loses writes"
    )
    failovers.add_argument("stores", nargs="+", choices=STORES)
    seeded_runs.add_options(failovers, seeds=20, workers="the workers")
    failovers.add_argument(
        "--jobs", type=seeded_runs.parse_count, default=3, help="the number of runs at a time"
    )


def run(options: argparse.Namespace) -> int:
    """Run the seeds, and return the exit code: invalid if any run is, and otherwise unknown if any run is."""
    return seeded_runs.run(_run_seeds(options), options.out)


async def _run_seeds(options: argparse.Namespace) -> list[Result]:
    from holdfast_jepsen.live.failovers.run import run_plans  # imported late: it needs the drivers

    seeds = range(options.start, options.start + options.seeds)
    plans = [draw_plan(store, seed) for seed in seeds for store in dict.fromkeys(options.stores)]
    return await run_plans(
        plans, options.out, jobs=options.jobs, checkout=options.client, on_result=_print_result
    )


def _print_result(result: Result) -> None:
    """Print the verdict, the doubts, and the first violation of each kind."""
    pause = "not measured" if result.pause_seconds is None else f"{result.pause_seconds:.1f} s"
    lines = [
        f"{result.plan}: {result.verdict}; client {result.version}, {result.holds} holds, pause {pause}"
    ]
    if result.fast_steps:
        counts = ", ".join(f"{count} {name}" for name, count in sorted(result.fast_steps.items()))
        lines.append(f"from the fast path for attempts: {counts}")
    seeded_runs.print_findings(lines, result)
