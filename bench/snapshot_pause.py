"""How long the loop of a node stands still while it takes a snapshot, how long that takes, and how large it is.

    python bench/snapshot_pause.py                       100,000 locks
    python bench/snapshot_pause.py --locks 1000000       some minutes

One node that is its own majority, with a real journal on a real disk, holds so many locks under a steady load. The longest
pause of its event loop is measured for a while without a snapshot (that is what the load and the garbage collector cost), and
then while snapshots are taken. At the end the state in the file is compared with that of the machine, byte for byte, and a
restart is timed. The promise: under
50 ms, however many there are. The exit code is 1 if the two states differ: then the figures are worth nothing.

A node that gets such a snapshot from its leader reads it in steps, between which it answers. The longest of them is measured, and
the moment of taking over, in which a state of the same size is let go.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import resource
import secrets
import shutil
import statistics
import sys
import tempfile
import time
from collections.abc import Awaitable
from pathlib import Path
from typing import Any

import uvloop
from measuring import answer, log_to_stderr, parser, say

from holdfast.table import Limits
from holdfast.table.operations import Acquire, Release
from holdfast.table.outcomes import Granted
from holdfast_coordinator.local_cluster import find_free_ports
from holdfast_coordinator.node import Node, compaction
from holdfast_coordinator.node.gc_tuning import GcTuner
from holdfast_coordinator.raft import CompactionConfig, Engine, EngineConfig
from holdfast_coordinator.raft.snapshot.compactor import SnapshotJob, build_snapshot
from holdfast_coordinator.raft.snapshot.snapshots import HEADER_BYTES
from holdfast_coordinator.raft.storage.disk import OsDirectory

PAUSE_MS_MAX = 50.0
QUICK_LOCKS = 20_000
LIMITS = Limits(keys_held_max=1_100_000, sessions_max=1_100_000)
"""Each lock has a session of its own."""
DAY_MS = 24 * 3600 * 1000
AT_ONCE = 2_000
LOAD_AT_ONCE = 5
BASELINE_SECONDS = 8.0
ROUNDS = 3


def build(directory: Path, port: int) -> tuple[Node, Engine]:
    limits = LIMITS
    config = EngineConfig(
        bootstrap=True,
        node="n1",
        cluster="bench",
        secret=b"bench",
        members={"n1": ("127.0.0.1", port)},
        data_dir=directory,
        compaction=CompactionConfig(
            command=compaction.snapshot_subprocess_command(),
            parameters=compaction.serialize_limits(limits),
            after_entries=2**40,  # only when it is told to
            after_bytes=2**60,
            keep_entries=10,  # so that the journal is cut, too
        ),
    )
    engines: list[Engine] = []

    def factory(node: Node) -> Engine:
        engines.append(Engine(config, node))
        return engines[0]

    node = Node(
        "n1",
        factory,
        clock_ns=time.monotonic_ns,
        limits=limits,
        cluster="bench",
        members={"n1": ("", "")},
        session_ref_key=b"bench",
    )
    return node, engines[0]


def acquire(number: int) -> Acquire:
    return Acquire(
        (f"payments/{number:08d}/collect",), secrets.token_hex(16), DAY_MS, owner="bench"
    )


async def fill(node: Node, locks: int) -> None:
    for first in range(0, locks, AT_ONCE):
        last = min(first + AT_ONCE, locks)
        await asyncio.gather(*(node.submit(acquire(number)) for number in range(first, last)))


async def load(node: Node, rate: int, locks: int) -> None:
    """A steady stream of grants and releases of other keys: `rate` operations a second, or as many as can be done."""
    number, due = locks, time.perf_counter()
    while True:
        due = max(due + 2 * LOAD_AT_ONCE / rate, time.perf_counter())
        some = range(number, number + LOAD_AT_ONCE)
        grants = await asyncio.gather(*(node.submit(acquire(each)) for each in some))
        number += LOAD_AT_ONCE
        released = [
            Release(each.session, each.token) for each in grants if isinstance(each, Granted)
        ]
        await asyncio.gather(*(node.submit(each) for each in released))
        await asyncio.sleep(due - time.perf_counter())


class Pauses:
    """The longest time between two turns of the loop, beyond the millisecond that was asked for; and the longest sync of the
    journal, which is a pause of the loop too."""

    def __init__(self) -> None:
        self.longest_ms = 0.0
        self.over_5_ms = 0
        self.sync_ms = 0.0

    def on_sync(self, seconds: float) -> None:
        self.sync_ms = max(self.sync_ms, seconds * 1000)

    def __str__(self) -> str:
        return (
            f"longest pause {self.longest_ms:6.1f} ms   over 5 ms: {self.over_5_ms:3}"
            f"   longest sync {self.sync_ms:5.1f} ms"
        )

    async def watch(self) -> None:
        before = time.perf_counter()
        while True:
            await asyncio.sleep(0.001)
            now = time.perf_counter()
            pause_ms = (now - before) * 1000 - 1
            self.longest_ms = max(self.longest_ms, pause_ms)
            self.over_5_ms += pause_ms > 5
            before = now


async def watched(engine: Engine, work: Awaitable[object]) -> tuple[Pauses, float]:
    pauses = Pauses()
    engine.stats.fsync_observer = pauses.on_sync
    watcher = asyncio.ensure_future(pauses.watch())
    await asyncio.sleep(0.05)
    begun = time.perf_counter()
    await work
    seconds = time.perf_counter() - begun
    watcher.cancel()
    return pauses, seconds


def install(node: Node, payload: bytes) -> str:
    """What a node that lags does with a leader's snapshot, without the network."""
    longest, count = 0.0, 0
    begun = before = time.perf_counter()
    for _ in node.load_snapshot(0, 0, payload):
        now = time.perf_counter()
        longest, before, count = max(longest, now - before), now, count + 1
    ended = time.perf_counter()
    last = ended - before
    return (
        f"longest of {count} steps {longest * 1000:.1f} ms, the last {last * 1000:.1f} ms, "
        f"all {ended - begun:.2f} s"
    )


def replayed(directory: Path, engine: Engine, node: Node) -> bytes:
    """The state that the compactor would make of the newest snapshot and the journal behind it, now."""
    identity = json.loads((directory / "identity.json").read_text())
    job = SnapshotJob(
        data_dir=str(directory),
        directory_id=identity["id"],
        cluster="bench",
        base=engine.snapshot_index,
        index=engine.applied_index,
        term=engine.term,
        output="snapshot-compared.tmp",
        parameters=compaction.serialize_limits(LIMITS),
    )
    build_snapshot(OsDirectory(directory), job, compaction.LockTableReplayer)
    return (directory / job.output).read_bytes()[HEADER_BYTES:]


async def measure(arguments: argparse.Namespace, directory: Path, locks: int) -> dict[str, Any]:
    port = find_free_ports(1)[0]
    node, engine = build(directory, port)
    await node.start()
    begun = time.perf_counter()
    await fill(node, locks)
    say(f"{locks} locks held after {time.perf_counter() - begun:.1f} s")
    loading = asyncio.ensure_future(load(node, arguments.rate, locks))
    without, _ = await watched(engine, asyncio.sleep(BASELINE_SECONDS))
    say(f"no snapshot   {without}")
    found: list[tuple[Pauses, float]] = []
    for _ in range(1 if arguments.quick else ROUNDS):
        found.append(await watched(engine, engine.take_snapshot()))
        size = engine.stats.snapshots.last_bytes / 2**20
        say(f"snapshot      {found[-1][0]}   {size:.1f} MiB in {found[-1][1]:.1f} s")
        await asyncio.sleep(1)
    loading.cancel()
    await asyncio.gather(loading, return_exceptions=True)
    await node.stop()
    equal = replayed(directory, engine, node) == node.machine.snapshot()
    node, engine = build(directory, port)
    begun = time.perf_counter()
    await node.start()
    restart_seconds = time.perf_counter() - begun
    installed = install(node, node.machine.snapshot())
    await node.stop()
    return {
        "what": "snapshot_pause",
        "locks": locks,
        "pause_ms_without": round(without.longest_ms, 1),
        "pause_ms": round(max(pauses.longest_ms for pauses, _ in found), 1),
        "pause_ms_median": round(statistics.median(pauses.longest_ms for pauses, _ in found), 1),
        "sync_ms_without": round(without.sync_ms, 1),
        "sync_ms": round(max(pauses.sync_ms for pauses, _ in found), 1),
        "snapshot_seconds": round(statistics.median(seconds for _, seconds in found), 1),
        "snapshot_mib": round(size, 1),
        "equal": equal,
        "restart_seconds": round(restart_seconds, 2),
        "installing": installed,
        "child_peak_mib": round(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss / 1024),
    }


def table(result: dict[str, Any]) -> str:
    return "\n".join(
        (
            f"{result['locks']:,} locks: the longest pause is {result['pause_ms']:.1f} ms while a snapshot is taken, "
            f"{result['pause_ms_without']:.1f} ms without (promised: under {PAUSE_MS_MAX:.0f} ms)",
            f"of that the longest sync of the journal: {result['sync_ms']:.1f} ms, {result['sync_ms_without']:.1f} ms without",
            f"a snapshot of {result['snapshot_mib']:.1f} MiB takes {result['snapshot_seconds']:.1f} s in a process of at most "
            f"{result['child_peak_mib']} MiB; a restart from it takes {result['restart_seconds']:.1f} s",
            f"snapshot and journal give the state of the machine, byte for byte: {result['equal']}",
            f"installing a leader's snapshot: {result['installing']}",
        )
    )


def main() -> int:
    options = parser(__doc__)
    options.add_argument("--locks", type=int)
    options.add_argument("--rate", type=int, default=500, help="operations a second meanwhile")
    arguments = options.parse_args()
    locks = arguments.locks or (QUICK_LOCKS if arguments.quick else 100_000)
    arguments.directory.mkdir(parents=True, exist_ok=True)
    directory = Path(tempfile.mkdtemp(prefix="run-", dir=arguments.directory))
    try:
        log_to_stderr()
        GcTuner().install()  # as the server does
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            result = runner.run(measure(arguments, directory / "n1", locks))
    finally:
        shutil.rmtree(directory, ignore_errors=True)
    answer(result, as_json=arguments.json, table=table(result))
    return os.EX_OK if result["equal"] else 1


if __name__ == "__main__":
    sys.exit(main())
