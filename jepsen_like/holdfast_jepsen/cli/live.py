"""The `holdfast-jepsen live` subcommand: its options, progress output and result files.

A run writes its report, `history.jsonl` and `faults.txt` to one directory.
The subdirectory `cluster` contains:

    n1.log, n1.yml, ...   each node's log across restarts, and its configuration
    c1.jsonl, ...         each client's history; a later line replaces an earlier line with the same type and number
    old7.jsonl, ...       the histories of the clients of an older release
    end-callers, c1.idle  the harness's order to end the callers, and each client's confirmation
    last-word.jsonl       the history of the client that acquires every key after the faults
    clients.log           other output of the clients, such as warnings of the library
    ledger.db             the SQLite ledger of the ledger workloads
    worker-faults.txt     the kind and step of each fault that a payment worker injected
    data                  the data directories, which are kept if the run was not valid
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
from pathlib import Path
from typing import Any, Final

from holdfast_jepsen.exit_codes import EXIT_CODES
from holdfast_jepsen.nemesis.live_schedule import GROUPS
from holdfast_jepsen.workload.catalog import LIVE_WORKLOADS
from holdfast_jepsen.workload.long_lived import LONG_LIVED

DEFAULT_NEMESIS: Final = "outages,damage,partition,kill,pause"


def add_to(commands: Any) -> None:
    """Add the `live` subcommand and its options to the argument parser."""
    live = commands.add_parser(
        "live", help="disturb real processes, and check what their clients saw"
    )
    live.add_argument(
        "--store",
        default="",
        help="not a cluster, but redis, postgresql, mysql, mariadb or sqlite, started here; "
        "or an address, whose server is left alone",
    )
    live.add_argument(
        "--nemesis",
        help=f"kinds of faults, or groups of them: {', '.join(GROUPS)}, all; {DEFAULT_NEMESIS} if not given, "
        "and all that there are for "
        "a store, except drop-tables; with --workload long-lived, a store also has rewind",
    )
    live.add_argument(
        "--time",
        type=float,
        default=60.0,
        help="seconds with faults; outages and damage come before them, and each outage lasts as long, up to 12 s",
    )
    live.add_argument("--nodes", type=int, default=3, choices=(3, 5))
    live.add_argument(
        "--workload",
        choices=(*LIVE_WORKLOADS, LONG_LIVED),
        help="as in the simulator; many-keys if not given, and hot-key for a store",
    )
    live.add_argument("--seed", type=int, help="of the schedule; a new one each time if not given")
    live.add_argument(
        "--network",
        choices=("auto", "namespaces", "proxies"),
        default="auto",
        help="namespaces need root and iproute2; auto takes them where they can be had",
    )
    live.add_argument(
        "--mutant",
        default="",
        help="nodes, or clients of a store, that lack a guarantee: the run has to be invalid",
    )
    live.add_argument(
        "--beside",
        type=Path,
        metavar="CHECKOUT",
        help="also run clients from this checkout of the previous release; "
        "needs --store and --workload lock-types, many-keys or long-lived",
    )
    live.add_argument(
        "--out", type=Path, help="a directory for its files; live-runs/SEED if not given"
    )


def run(options: argparse.Namespace) -> int:
    """Run a live test, write its files, and return the exit code. A run that cannot start counts as unknown."""
    from holdfast_coordinator.local_cluster import LocalClusterError
    from holdfast_jepsen.cli.output import print_verdict, say, write_files
    from holdfast_jepsen.live.net.network import Unavailable
    from holdfast_jepsen.live.run import LiveOptions, LiveRun
    from holdfast_jepsen.report.run_summary import summarize_live_run

    seed = int.from_bytes(os.urandom(4), "little") if options.seed is None else options.seed
    directory = (options.out or Path("live-runs") / str(seed)).resolve()
    nemesis = options.nemesis or ("all" if options.store else DEFAULT_NEMESIS)
    workload = options.workload or ("hot-key" if options.store else "many-keys")
    asked = LiveOptions(
        directory=directory, seed=seed, nemesis=tuple(nemesis.split(",")), seconds=options.time,
        nodes=options.nodes, workload=workload, network=options.network,
        mutant=options.mutant, store=options.store, beside=options.beside,
    )  # fmt: skip
    try:
        outcome = asyncio.run(LiveRun(asked, say).execute())
    except (Unavailable, LocalClusterError, ValueError) as error:
        print(f"holdfast-jepsen: {error}", file=sys.stderr)
        return EXIT_CODES["unknown"]
    command = (
        f"holdfast-jepsen live {outcome.command_options} --seed {seed} --nemesis {nemesis} --time {options.time:g} "
        f"--workload {workload}"
    )
    command += f" --mutant {options.mutant}" if options.mutant else ""
    command += f" --beside {options.beside}" if options.beside else ""
    summary = summarize_live_run(outcome, seed, command)
    write_files(summary, directory, {"faults.txt": "\n".join([*summary.faults, ""])})
    say(f"the logs of the processes are in {directory / 'cluster'}")
    return print_verdict(summary)
