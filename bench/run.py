"""Run the parts of the benchmark one after the other, then print their tables or publish them.

    make bench                                    all parts but failover, sustained and reconnect
    make bench ARGS=--quick                       shorter, and approximate
    make bench-publish                            all parts, on an optimized Python; rewrites the figures of the pages
    make bench-publish ARGS="--only payments"     measures and publishes one part; the others stay as published
    make bench-publish ARGS="--only fast-paths --fast-paths http"      the same for single rows of that part

Each part is a program of its own. If one fails, the others still run, and this program exits with 1.
The parts in the README's table are published only together, so naming one of them measures them all.
The latency parts are published as the median of three runs.

Use an idle machine with `wrk`, `strace` and `npm`, and Debian's `golang-go` and `golang-etcd-server-dev` for etcd's fleet.
Publishing all parts takes about 90 minutes, on `python3.14` or the interpreter that `OPTIMIZED=` names. PostgreSQL, MySQL and
MariaDB write below `$TMPDIR`, the others below `--directory`. The docstring of each program has its options, such as `--baseline`.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import published
import report
from fleet import FAST_PATHS, PARTS
from measuring import FOLDER, family, flush_disks, parser, say

NAMED_PARTS = ("failover", "sustained", "reconnect")
"""The parts that run only when they are named or published. Each has a program of that name."""
LATENCY_PARTS = ("datacenter", "latency")
LATENCY_RUNS = 3
"""How often a latency part runs when it is published. One stall of the disk sets the p99 of a run, but not the median of three."""
STEP_SECONDS_MAX = 1800.0
"""A backstop; each program bounds itself."""
END_SECONDS_MAX = 60.0
"""For a program that was told to end, and its servers with it."""


def run_step(command: list[str], directory: Path) -> Any:
    """The answer of one program. Raises RuntimeError if there is none, or if the program says that it is not to be trusted."""
    where = ["--directory", str(directory), "--json"]
    process = subprocess.Popen(  # noqa: S603 - a program of ours
        [sys.executable, str(FOLDER / command[0]), *command[1:], *where],
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        told, _ = process.communicate(timeout=STEP_SECONDS_MAX)
    finally:
        # Whatever has happened here: it ends its servers before it ends.
        if process.poll() is None:
            end(process, END_SECONDS_MAX)
    lines = told.strip().splitlines()
    is_answered = bool(lines) and lines[-1][:1] in ("{", "[")
    if not is_answered or process.returncode != 0:
        raise RuntimeError(f"{command[0]} ended with {process.returncode}")
    return json.loads(lines[-1])


def end(process: subprocess.Popen[str], seconds_max: float) -> None:
    """Tell a program to end. If it does not, end it and all that it started: its servers are in process groups of their own."""
    process.terminate()
    try:
        process.wait(seconds_max)
    except subprocess.TimeoutExpired:
        for pid in family([process.pid]):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        process.wait()


def measure_part(name: str, arguments: argparse.Namespace) -> dict[str, Any]:
    quick = ["--quick"] if arguments.quick else []
    flush_disks()
    if name in NAMED_PARTS:
        return run_step([f"{name}.py", *quick], arguments.directory)
    rows = ["--fast-paths", *arguments.fast_paths] if arguments.fast_paths else []
    return run_step(["fleet.py", name, *quick, *rows], arguments.directory)[name]


def choose_parts(arguments: argparse.Namespace) -> list[str]:
    """Return the parts to measure, in order. Repeats come last, so that one disturbance cannot spoil all runs of a part."""
    if not arguments.publish:
        return list(dict.fromkeys(arguments.only or PARTS))
    names = arguments.only or [*PARTS, *NAMED_PARTS]
    if set(names) & set(report.README_PARTS):
        names = [*report.README_PARTS, *names]
    names = list(dict.fromkeys(names))
    repeated = [name for name in names if name in LATENCY_PARTS]
    return names + repeated * (LATENCY_RUNS - 1)


def publish(runs: published.Runs, planned: list[str]) -> None:
    """Publish the parts that have all their planned runs, but those of the README only together."""
    names = [name for name, parts in runs.items() if len(parts) == planned.count(name)]
    if not set(report.README_PARTS) <= set(names):
        names = [name for name in names if name not in report.README_PARTS]
    if withheld := [name for name in runs if name not in names]:
        say(
            f"not published, because a run or a part of the README is missing: {', '.join(withheld)}"
        )
    for name in names:
        for part in runs[name]:
            published.add_run({name: part})
    report.publish(published.read())


def run(arguments: argparse.Namespace) -> int:
    """Measure the chosen parts, saving each in latest.json as soon as it is complete, and return the number of missing runs."""
    arguments.directory.mkdir(parents=True, exist_ok=True)
    facts = published.collect_facts(arguments.directory, is_quick=arguments.quick)
    latest = published.PATH.with_name("latest.json")
    latest.parent.mkdir(exist_ok=True)
    planned = choose_parts(arguments)
    runs: published.Runs = {}
    for name in planned:
        say(f"-- {name}")
        began = time.perf_counter()
        try:
            part = measure_part(name, arguments) | facts
        except (RuntimeError, subprocess.TimeoutExpired, ValueError) as error:
            say(f"FAILED: {name}: {error}")
            continue
        except KeyboardInterrupt:
            say(f"interrupted during {name}; keeping the parts before it")
            break
        say(f"   {time.perf_counter() - began:.0f} s")
        runs.setdefault(name, []).append(part)
        latest.write_text(json.dumps(runs, indent=1) + "\n")
    if arguments.publish:
        publish(runs, planned)
    results = published.combine_runs(runs)
    print(json.dumps(results) if arguments.json else report.render_terminal(results))
    return len(planned) - sum(map(len, runs.values()))


def main() -> int:
    options = parser(__doc__)
    options.add_argument("--publish", action="store_true", help="rewrite the figures of the pages")
    options.add_argument("--only", nargs="+", choices=[*PARTS, *NAMED_PARTS])
    options.add_argument(
        "--fast-paths", nargs="+", choices=FAST_PATHS, help="only these rows of that part"
    )
    return 1 if run(options.parse_args()) else 0


if __name__ == "__main__":
    sys.exit(main())
