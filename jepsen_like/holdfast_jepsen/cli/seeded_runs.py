"""The options and the output that `holdfast-jepsen failovers` and `moves` share."""

from __future__ import annotations

import argparse
import asyncio
import signal
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from holdfast_jepsen.exit_codes import EXIT_CODES

if TYPE_CHECKING:
    from collections.abc import Awaitable, Sequence


class Findings(Protocol):
    """The result of one run. A violation begins with its kind and a colon, and a doubt says why the run is inconclusive."""

    violations: list[str]
    doubts: list[str]

    @property
    def verdict(self) -> str:
        """Return `valid`, `invalid` or `unknown`."""


def add_options(parser: argparse.ArgumentParser, *, seeds: int, workers: str) -> None:
    """Add the shared options. `seeds` is their default number, and `workers` names those that may use another client."""
    parser.add_argument("--seeds", type=parse_count, default=seeds, help="the number of seeds")
    parser.add_argument("--start", type=int, default=0, help="the first seed")
    parser.add_argument(
        "--client",
        type=_parse_checkout,
        metavar="CHECKOUT",
        help=f"let {workers} use the client of this checkout, such as an earlier release",
    )
    parser.add_argument(
        "--out", type=Path, default=Path("live-runs"), help="a directory for the runs' files"
    )


def parse_count(text: str) -> int:
    """Parse the value of an option that must be at least 1."""
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is not a number of at least 1")
    return int(text)


def _parse_checkout(text: str) -> Path:
    if not (Path(text) / "client" / "holdfast").is_dir():
        raise argparse.ArgumentTypeError(
            f"{text} lacks client/holdfast; name the root of a checkout"
        )
    return Path(text).resolve()


def run(runs: Awaitable[Sequence[Findings]], directory: Path) -> int:
    """Await the runs, which SIGTERM cancels. Return the exit code: invalid if any run is, and otherwise unknown if any run is."""

    async def await_runs() -> Sequence[Findings]:
        task = asyncio.current_task()
        assert task is not None
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
        return await runs

    verdicts = Counter(each.verdict for each in asyncio.run(await_runs()))
    print(f"{', '.join(f'{verdicts[name]} {name}' for name in EXIT_CODES)}; files: {directory}")
    return EXIT_CODES[next(name for name in ("invalid", "unknown", "valid") if verdicts[name])]


def print_findings(summary: Sequence[str], result: Findings) -> None:
    """Print the lines of `summary`, the doubts, and the first violation of each kind."""
    lines = [*summary, *result.doubts]
    for kind, count in Counter(each.partition(":")[0] for each in result.violations).items():
        first = next(each for each in result.violations if each.startswith(kind))
        lines.append(f"{count} x {first}")
    print("\n  ".join(lines), flush=True)
