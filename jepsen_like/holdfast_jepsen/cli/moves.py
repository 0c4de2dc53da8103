"""The `holdfast-jepsen moves` subcommand: its options and its output.

Each run writes a directory `SOURCE-TARGET-SEED` with these files:

    run.json        the plan, the findings, and the times at which each store was seen sealed
    calls.jsonl     every call of the workers, with its hold or its error
    command-N.log   the output of each `holdfast` command
    NAME.log        the log of each worker and node
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from holdfast_jepsen.cli import seeded_runs
from holdfast_jepsen.live.moves.plan import STORES, draw_plan

if TYPE_CHECKING:
    import argparse

    from holdfast_jepsen.live.moves.run import Result


def add_to(commands: Any) -> None:
    """Add the `moves` subcommand and its options to the argument parser."""
    moves = commands.add_parser(
        "moves", help="check that `holdfast move` lets no running payment be charged twice"
    )
    moves.add_argument("source", choices=STORES)
    moves.add_argument("target", choices=STORES)
    seeded_runs.add_options(moves, seeds=5, workers="the forgotten workers")
    moves.add_argument(
        "--control",
        action="store_true",
        help="export and import the records without a seal instead, which must be invalid",
    )


def run(options: argparse.Namespace) -> int:
    """Run the seeds one after the other, and return the exit code."""
    return seeded_runs.run(_run_seeds(options), options.out)


async def _run_seeds(options: argparse.Namespace) -> list[Result]:
    from holdfast_jepsen.live.moves.run import MoveRun  # imported late: it needs the server

    results = []
    for seed in range(options.start, options.start + options.seeds):
        plan = replace(draw_plan(options.source, options.target, seed), is_control=options.control)
        directory = options.out / f"{plan.source}-{plan.target}-{seed}"
        result = await MoveRun(plan, directory, options.client).execute()
        counts = ", ".join(f"{count} {name}" for name, count in sorted(result.counts.items()))
        summary = [f"{plan}: {result.verdict}", *result.events, counts]
        seeded_runs.print_findings(list(filter(None, summary)), result)
        results.append(result)
    return results
