"""`holdfast-jepsen stock`: runs the same seeds on Holdfast's corrected engine and on unmodified (stock) pysyncobj.

Both sides have the same clients, workloads, fault schedules, network and checkers; `sim.node.stock_engine` lists which parts are
the library's. No run of the corrected engine may be invalid. For stock pysyncobj, the table counts the invalid runs and gives a
command to replay the first.

With `--seeds 20 --fault-seconds 8`, stock pysyncobj passes under partitions, pauses and kills. Under `partition,power`, it fails in
16 seeds, because it never syncs its log.
"""

from __future__ import annotations

import argparse
import functools
from typing import TYPE_CHECKING, Any, Final

from holdfast_jepsen.exit_codes import EXIT_CODES

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from holdfast_jepsen.sim.options import RunOptions
    from holdfast_jepsen.sim.run import RunResult

FAULT_SETS: Final = ("none", "partition,slow,pause", "partition,kill", "partition,power", "")
"""The `--nemesis` values to compare, from no faults to those that each seed draws. The first three lose no disk writes."""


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

    def list_invalid_runs(nemesis: str, *, is_stock: bool) -> list[RunResult]:
        outcomes = run_many(
            range(options.start, options.start + options.seeds),
            run_options=run_options_factory(nemesis, is_stock=is_stock),
            fault_seconds=options.fault_seconds,
            jobs=options.jobs,
        )
        return [each for each in outcomes if each.verdict == "invalid"]

    print(
        f"{'faults':28}{'seeds':>6}{'shield':>8}{'stock':>7}  first invalid seed without the shield"
    )
    corrected_invalid = stock_invalid = 0
    for nemesis in FAULT_SETS:
        corrected = list_invalid_runs(nemesis, is_stock=False)
        stock = list_invalid_runs(nemesis, is_stock=True)
        corrected_invalid += len(corrected)
        stock_invalid += len(stock)
        print("\n".join(format_row(nemesis, corrected, stock, options)), flush=True)
    verdict = "invalid" if corrected_invalid else "valid" if stock_invalid else "unknown"
    print(f"with the shield: {verdict}")
    return EXIT_CODES[verdict]


def format_row(
    nemesis: str, corrected: list[RunResult], stock: list[RunResult], options: argparse.Namespace
) -> Iterator[str]:
    """Yield the table row for each engine's invalid runs under one set of faults, and the commands that replay the first ones."""
    why = f"  {stock[0].seed}: {_clearest_violation(stock[0].reasons)}" if stock else ""
    yield f"{nemesis or 'as drawn':28}{options.seeds:6}{len(corrected):8}{len(stock):7}{why}"
    for invalid, is_stock in ((corrected, False), (stock, True)):
        if invalid:
            yield "  " + replay_command(
                invalid[0].seed, nemesis, is_stock=is_stock, fault_seconds=options.fault_seconds
            )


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
