"""Test Holdfast under faults, in a simulator or with real processes, and check the histories.

Exit codes: 0 valid, 1 invalid, 2 unknown. Unknown counts as a failure, because an inconclusive run must not pass.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import traceback
from pathlib import Path
from typing import TYPE_CHECKING, Final

from holdfast.runtime.extras import install_command
from holdfast_jepsen.cli import failovers, moves
from holdfast_jepsen.cli import live as live_command
from holdfast_jepsen.cli import mutants as mutation
from holdfast_jepsen.exit_codes import EXIT_CODES
from holdfast_jepsen.mutation import branches
from holdfast_jepsen.mutation.scoreboard import stock_comparison
from holdfast_jepsen.workload.catalog import WORKLOADS

if TYPE_CHECKING:
    from collections.abc import Sequence


EXAMPLES: Final = """\
examples:
  holdfast-jepsen stories --seed 0 --mutant hopeful-renewals
  holdfast-jepsen sim --seeds 1000 --jobs 2
  holdfast-jepsen replay 2003 --out out/
  holdfast-jepsen replay 5 --mutant grants-twice --shrink --out out/
  holdfast-jepsen live --nemesis partition,kill,pause --time 60 --nodes 5
  holdfast-jepsen failovers postgresql mariadb redis --seeds 20
  holdfast-jepsen moves postgresql cluster --seeds 5
  holdfast-jepsen scoreboard answers-before-sync votes-forgotten
  holdfast-jepsen stock --seeds 20
docs/internals/testing.md explains what is checked, and jepsen_like/README.md how to read a failure.
"""


def main(arguments: Sequence[str] | None = None) -> int:
    """Parse the command line, run the subcommand, and return the exit code."""
    try:
        return _run(_parse_arguments(arguments))
    except KeyboardInterrupt, asyncio.CancelledError:  # SIGTERM cancels a live run
        print("holdfast-jepsen: interrupted", file=sys.stderr)
    except ModuleNotFoundError as error:
        install = install_command("server,ledger")
        print(f"holdfast-jepsen: {error}; it needs the server: {install}", file=sys.stderr)
    except Exception:  # noqa: BLE001 - a harness error makes the verdict unknown, not invalid
        traceback.print_exc()
    return EXIT_CODES["unknown"]


def _parse_arguments(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "holdfast-jepsen",
        description=__doc__,
        epilog=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    commands = parser.add_subparsers(dest="command", required=True)
    stories = commands.add_parser("stories", help="let Hypothesis drive a simulated cluster")
    stories.add_argument("--examples", type=int, default=100, help="the number of stories")
    stories.add_argument("--seed", type=int, help="the seed of the search (default: a new one)")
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
        help="write seeds.txt, verdict.txt with the tables of faults and probes, and a page for each invalid seed here",
    )
    replay = commands.add_parser("replay", help="run one seed and print its faults and verdict")
    replay.add_argument("seed", type=int)
    weakened = replay.add_mutually_exclusive_group()
    for group in (weakened, stories):
        group.add_argument(
            "--mutant", type=_validate_mutant, help="with this mutant of the scoreboard"
        )
    replay.add_argument(
        "--out", type=Path, help="write report.html, trace.txt and history.jsonl here"
    )
    replay.add_argument(
        "--only",
        type=_parse_fault_numbers,
        help="inject only the faults with these numbers, such as 3,7,12, or none",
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
    failovers.add_to(commands)
    moves.add_to(commands)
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
    if vars(options).get("examples", 1) < 1:
        parser.error("--examples must be at least 1")
    return options


def _validate_scenario(name: str) -> str:
    """Validate a `--scenario` argument, so that argparse reports unknown names."""
    from holdfast_jepsen.sim.reach import SCENARIOS

    if name not in SCENARIOS:
        raise argparse.ArgumentTypeError(f"{name!r} is unknown; choose from {', '.join(SCENARIOS)}")
    return name


def _validate_mutant(name: str) -> str:
    from holdfast_jepsen.mutation.scoreboard.mutants import BY_NAME

    if name not in BY_NAME:
        raise argparse.ArgumentTypeError(f"{name!r} is unknown; choose from {', '.join(BY_NAME)}")
    return name


def _parse_fault_numbers(text: str) -> tuple[int, ...]:
    numbers = [each.strip() for each in text.split(",") if each not in ("", "none")]
    if not all(each.isdecimal() for each in numbers):
        raise argparse.ArgumentTypeError(f"{text!r} is neither numbers, such as 3,7,12, nor none")
    return tuple(sorted(set(map(int, numbers))))


def _run(options: argparse.Namespace) -> int:
    if options.command in ("sim", "replay"):
        from holdfast_jepsen.cli import simulation  # imported late: it needs the server

        return (simulation.run_seeds if options.command == "sim" else simulation.replay)(options)
    if options.command == "stories":
        from holdfast_jepsen.cli import stories

        return stories.run(options)
    commands = {
        "live": live_command.run,
        "failovers": failovers.run,
        "moves": moves.run,
        "branches": branches.run,
        "mutants": mutation.run,
        "stock": stock_comparison.run,
        "scoreboard": _run_scoreboard,
    }
    return commands[options.command](options)


def _run_scoreboard(options: argparse.Namespace) -> int:
    from holdfast_jepsen.mutation.scoreboard import runner

    return runner.run_scoreboard(
        options.names,
        options.seeds,
        options.starts,
        with_stock=not options.no_stock,
        table=options.table,
    )
