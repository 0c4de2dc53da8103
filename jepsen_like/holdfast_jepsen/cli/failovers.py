"""The `holdfast-jepsen failovers` subcommand: its options and its output.

Each run writes a directory `STORE-SEED` with these files:

    run.json      the plan, the findings, the time of each stage, and the jobs
    calls.jsonl   every call of the workers, with its hold or its error
    WORKER.log    the log of each worker's client
"""

from __future__ import annotations

import argparse
import asyncio
import signal
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Any

from holdfast_jepsen.exit_codes import EXIT_CODES
from holdfast_jepsen.live.failovers.plan import STORES, draw_plan

if TYPE_CHECKING:
    from holdfast_jepsen.live.failovers.run import Result


def add_to(commands: Any) -> None:
    """Add the `failovers` subcommand and its options to the argument parser."""
    failovers = commands.add_parser(
        "failovers", help="check that holders keep their locks while a real store loses writes"
    )
    failovers.add_argument("stores", nargs="+", choices=STORES)
    failovers.add_argument(
        "--seeds", type=_parse_count, default=20, help="the number of seeds for each store"
    )
    failovers.add_argument("--start", type=int, default=0, help="the first seed")
    failovers.add_argument(
        "--jobs", type=_parse_count, default=3, help="the number of runs at a time"
    )
    failovers.add_argument(
        "--client",
        type=_parse_checkout,
        metavar="CHECKOUT",
        help="let the workers use the client of this checkout, such as an earlier release",
    )
    failovers.add_argument(
        "--out", type=Path, default=Path("live-runs"), help="a directory for the runs' files"
    )


def _parse_count(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is not a number of at least 1")
    return int(text)


def _parse_checkout(text: str) -> Path:
    if not (Path(text) / "client" / "holdfast").is_dir():
        raise argparse.ArgumentTypeError(
            f"{text} lacks client/holdfast; name the root of a checkout"
        )
    return Path(text).resolve()


def run(options: argparse.Namespace) -> int:
    """Run the seeds, and return the exit code: invalid if any run is, and otherwise unknown if any run is."""
    verdicts = Counter(each.verdict for each in asyncio.run(_run_seeds(options)))
    print(f"{', '.join(f'{verdicts[name]} {name}' for name in EXIT_CODES)}; files: {options.out}")
    return EXIT_CODES[next(name for name in ("invalid", "unknown", "valid") if verdicts[name])]


async def _run_seeds(options: argparse.Namespace) -> list[Result]:
    from holdfast_jepsen.live.failovers.run import run_plans  # imported late: it needs the drivers

    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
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
    lines += result.doubts
    for kind, count in Counter(each.partition(":")[0] for each in result.violations).items():
        first = next(each for each in result.violations if each.startswith(kind))
        lines.append(f"{count} x {first}")
    print("\n  ".join(lines), flush=True)
