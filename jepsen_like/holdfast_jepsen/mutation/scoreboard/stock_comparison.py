"""`holdfast-jepsen stock`: runs the same seeds on Holdfast's corrected engine and on unmodified (stock) pysyncobj.

Both sides have the same clients, workloads, fault schedules, network and checkers; `sim.node.stock_engine` lists which parts are
the library's. No run of the corrected engine may be invalid. For stock pysyncobj, the table counts the invalid runs and gives a
command to replay the first.
"""

from __future__ import annotations

import argparse
import functools
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from holdfast_jepsen.exit_codes import EXIT_CODES

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from holdfast_jepsen.sim.options import RunOptions
    from holdfast_jepsen.sim.run import RunResult

FAULT_SETS: Final = ("none", "partition,slow,pause", "partition,kill", "partition,power", "")
"""The `--nemesis` values to compare, from no faults to those that each seed draws. The first three lose no disk writes."""


@dataclass(slots=True)
class EngineTally:
    """The counts of all runs and of invalid runs for one engine under one set of faults."""

    seeds: int = 0
    invalid: int = 0
    first: RunResult | None = None
    """The result of the first invalid run."""

    def add(self, outcome: RunResult) -> None:
        """Count one run, and keep its result if it is the first invalid one."""
        self.seeds += 1
        if outcome.verdict == "invalid":
            self.invalid += 1
            self.first = self.first or outcome


def add_to(commands: Any) -> argparse.ArgumentParser:
    """Add the `stock` subcommand and its options to the argument parser, and return its subparser."""
    parser: argparse.ArgumentParser = commands.add_parser(
        "stock", help="the same seeds with the shield, and on the unchanged pysyncobj"
    )
    parser.add_argument("--seeds", type=int, default=20, help="how many, for each mix of faults")
    parser.add_argument("--start", type=int, default=0, help="the first")
    return parser


def add_options(parser: Any, group: Any) -> None:
    """Add `--nemesis` to a command's parser, and `--stock` to `group`: a mutually exclusive group or the parser itself."""
    group.add_argument(
        "--stock", action="store_true", help="on the unchanged pysyncobj, without the shield"
    )
    parser.add_argument(
        "--nemesis",
        type=_validate_fault_kinds,
        default="",
        help="these faults alone, one soon after the other: partition, slow, pause, kill, power, any kind, or none",
    )


def _validate_fault_kinds(names: str) -> str:
    """Validate a `--nemesis` argument, so that argparse reports unknown fault kinds."""
    from holdfast_jepsen.nemesis import schedule

    try:
        schedule.parse_kinds(names)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    return names


def run(options: argparse.Namespace) -> int:
    """Run Holdfast's Raft engine and unmodified pysyncobj under each set of faults, print the table, and return the exit code.

    The exit code means `invalid` if Holdfast's engine had a violation, and `unknown` if neither engine had one, because the seeds
    then show no difference.
    """
    from holdfast_jepsen.sim.run import run_many

    print(
        f"{'faults':28}{'seeds':>6}{'shield':>8}{'stock':>7}  first invalid seed without the shield"
    )
    seeds = range(options.start, options.start + options.seeds)
    corrected_invalid = stock_invalid = 0
    for nemesis in FAULT_SETS:
        sides = EngineTally(), EngineTally()
        for is_stock, side in enumerate(sides):
            run_options = run_options_factory(nemesis, is_stock=bool(is_stock))
            for outcome in run_many(
                seeds,
                run_options=run_options,
                fault_seconds=options.fault_seconds,
                jobs=options.jobs,
            ):
                side.add(outcome)
        corrected_invalid, stock_invalid = (
            corrected_invalid + sides[0].invalid,
            stock_invalid + sides[1].invalid,
        )
        print(
            "\n".join(format_row(nemesis, *sides, fault_seconds=options.fault_seconds)), flush=True
        )
    verdict = "invalid" if corrected_invalid else "valid" if stock_invalid else "unknown"
    print(f"with the shield: {verdict}")
    return EXIT_CODES[verdict]


def format_row(
    nemesis: str, corrected: EngineTally, stock: EngineTally, *, fault_seconds: float
) -> list[str]:
    """Format the table row for one set of faults, followed by the command that replays each engine's first invalid run."""
    why = (
        ""
        if stock.first is None
        else f"{stock.first.seed}: {_clearest_violation(stock.first.reasons)}"
    )
    output = [
        f"{nemesis or 'as drawn':28}{stock.seeds:6}{corrected.invalid:8}{stock.invalid:7}  {why}".rstrip()
    ]
    for side, is_stock in ((corrected, False), (stock, True)):
        if side.first is not None:
            again = replay_command(
                side.first.seed, nemesis, is_stock=is_stock, fault_seconds=fault_seconds
            )
            output.append(f"  {again}")
    return output


def _clearest_violation(reasons: Sequence[str]) -> str:
    """Return the first violation that concerns a lock key, since clients can observe those, or else the first of any kind."""
    return next((reason for reason in reasons if reason.startswith("key ")), reasons[0])


def replay_command(seed: int, nemesis: str, *, is_stock: bool, fault_seconds: float) -> str:
    """Return the command line that replays one seed with the given faults and engine."""
    command = f"holdfast-jepsen replay {seed} --fault-seconds {fault_seconds:g}"
    command += " --stock" if is_stock else ""
    return command + (f" --nemesis {nemesis}" if nemesis else "")


def run_options_factory(nemesis: str, *, is_stock: bool, **more: Any) -> Callable[[], RunOptions]:
    """Return a picklable factory of run options for the given faults and engine. `more` sets other fields of `RunOptions`."""
    return functools.partial(_create_run_options, nemesis, is_stock=is_stock, **more)


def _create_run_options(nemesis: str, *, is_stock: bool, **more: Any) -> RunOptions:
    from holdfast_jepsen.sim.node.stock_engine import stock_run_options
    from holdfast_jepsen.sim.options import RunOptions

    return (stock_run_options if is_stock else RunOptions)(**more).with_nemesis(nemesis)
