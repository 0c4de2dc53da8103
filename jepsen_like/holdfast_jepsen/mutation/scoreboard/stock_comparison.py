"""`holdfast-jepsen stock`: the same seeds with the shield and without it, side by side.

Rule: both have the same clients, workloads, plans of faults, network and checkers; `sim.node.stock_engine` says what is
the library's and what
is ours. With the shield nothing may be invalid; without it, the table says how often something was, and how to see it.
"""

from __future__ import annotations

import argparse
import functools
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from holdfast_jepsen.exit_codes import EXIT_CODES

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from holdfast_jepsen.sim.run import Outcome, Variant

MIXES: Final = ("none", "partition,slow,pause", "partition,kill", "partition,power", "")
"""As `--nemesis` takes them, from mild to whatever the seeds draw. In the first three every disk keeps what was written."""


@dataclass(slots=True)
class Side:
    """Of one mix, with the shield or without it."""

    seeds: int = 0
    invalid: int = 0
    first: Outcome | None = None
    """The first that was invalid."""

    def add(self, outcome: Outcome) -> None:
        """One more run."""
        self.seeds += 1
        if outcome.verdict == "invalid":
            self.invalid += 1
            self.first = self.first or outcome


def add_to(commands: Any) -> argparse.ArgumentParser:
    """The sub-command and its own options."""
    parser: argparse.ArgumentParser = commands.add_parser(
        "stock", help="the same seeds with the shield, and on the unchanged pysyncobj"
    )
    parser.add_argument("--seeds", type=int, default=20, help="how many, for each mix of faults")
    parser.add_argument("--start", type=int, default=0, help="the first")
    return parser


def add_options(parser: Any, group: Any) -> None:
    """For a command that runs seeds. `group`: what `--stock` cannot be combined with, or the parser itself."""
    group.add_argument(
        "--stock", action="store_true", help="on the unchanged pysyncobj, without the shield"
    )
    parser.add_argument(
        "--nemesis",
        type=_known,
        default="",
        help="these faults alone, one soon after the other: partition, slow, pause, kill, power, any kind, or none",
    )


def _known(names: str) -> str:
    """Refuse unknown faults where the command line is read."""
    from holdfast_jepsen.nemesis import schedule

    try:
        schedule.kinds_of(names)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    return names


def run(options: argparse.Namespace) -> int:
    """Print the table, a line as soon as it is known. The exit code is that of the side with the shield; unknown, if the other one
    was never invalid either: then the seeds have shown nothing."""
    from holdfast_jepsen.sim.run import run_many

    print(
        f"{'faults':28}{'seeds':>6}{'shield':>8}{'stock':>7}  first invalid seed without the shield"
    )
    seeds = range(options.start, options.start + options.seeds)
    shielded = bare = 0
    for nemesis in MIXES:
        sides = Side(), Side()
        for is_stock, side in enumerate(sides):
            variant = variant_of(nemesis, is_stock=bool(is_stock))
            for outcome in run_many(
                seeds, variant=variant, fault_seconds=options.fault_seconds, jobs=options.jobs
            ):
                side.add(outcome)
        shielded, bare = shielded + sides[0].invalid, bare + sides[1].invalid
        print("\n".join(lines(nemesis, *sides, fault_seconds=options.fault_seconds)), flush=True)
    verdict = "invalid" if shielded else "valid" if bare else "unknown"
    print(f"with the shield: {verdict}")
    return EXIT_CODES[verdict]


def lines(nemesis: str, shield: Side, stock: Side, *, fault_seconds: float) -> list[str]:
    """A row, and below it how to see what is invalid."""
    why = "" if stock.first is None else f"{stock.first.seed}: {_most_telling(stock.first.reasons)}"
    told = [
        f"{nemesis or 'as drawn':28}{stock.seeds:6}{shield.invalid:8}{stock.invalid:7}  {why}".rstrip()
    ]
    for side, is_stock in ((shield, False), (stock, True)):
        if side.first is not None:
            again = replay(side.first.seed, nemesis, is_stock=is_stock, fault_seconds=fault_seconds)
            told.append(f"  {again}")
    return told


def _most_telling(reasons: Sequence[str]) -> str:
    """What clients were told says more than the state of a replica: a sentence about a key, if there is one."""
    return next((reason for reason in reasons if reason.startswith("key ")), reasons[0])


def replay(seed: int, nemesis: str, *, is_stock: bool, fault_seconds: float) -> str:
    """The command that runs one of them again."""
    command = f"holdfast-jepsen replay {seed} --fault-seconds {fault_seconds:g}"
    command += " --stock" if is_stock else ""
    return command + (f" --nemesis {nemesis}" if nemesis else "")


def variant_of(nemesis: str, *, is_stock: bool, workload: str = "") -> Callable[[], Variant]:
    """What makes the variant, in whichever process it is to run."""
    return functools.partial(_make, nemesis, is_stock=is_stock, workload=workload)


def _make(nemesis: str, *, is_stock: bool, workload: str) -> Variant:
    from holdfast_jepsen.sim.node import stock_engine as stock
    from holdfast_jepsen.sim.run import Variant

    return (stock.variant if is_stock else Variant)(workload=workload).under(nemesis)
