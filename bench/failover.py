"""Measure the time without grants, and the locks lost, that a client sees when the leader is killed, silent, slow or dying.

    .venv/bin/python bench/failover.py                          Holdfast and etcd, at most five minutes
    .venv/bin/python bench/failover.py --quick --only killed    one short round
    .venv/bin/python bench/failover.py --peers ''               Holdfast alone
    .venv/bin/python bench/failover.py --baseline CHECKOUT      also the nodes and the client of another checkout

Each service runs three nodes with its default timing, and its clients know all endpoints. Holdfast's is the shipped Python
client with its defaults; peers/etcd_failover.py describes etcd's. One client acquires and releases new keys in turn, and a
round's figure is the longest time between two of its grants. The first round of each kind outlasts a lease, while other
clients hold one lock each.

    killed   SIGKILL: the leader's sockets close
    silent   SIGSTOP: its sockets stay open, and nothing answers, as when its machine dies
    slow     each sync of its disk takes 200 ms longer
    dying    its syncs take 0.05, 0.2, 0.8, 3.2 s and so on, and the clients know only one follower
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import asdict, dataclass
from pathlib import Path
from signal import SIGCONT, SIGKILL, SIGSTOP, Signals
from typing import Any, Final, Protocol

from measuring import answer, parser, percentile, say
from peers import etcd
from peers.holdfast_cluster import select_checkout
from peers.holdfast_failover import run_holdfast
from report import render_failover

import holdfast
from holdfast_jepsen.live.disks import slow_disk

LABELS: Final = {
    "killed": "leader killed",
    "silent": "leader silent",
    "slow": "leader's disk takes 200 ms",
    "dying": "leader's disk dies gradually",
}
PLOTTED_KINDS: Final = ("killed", "silent")
SLOW_SYNC_SECONDS: Final = 0.2
DYING_FIRST_SYNC_SECONDS: Final = 0.05
DYING_FACTOR: Final = 4
LONG_FAULT_SECONDS: Final = 11.0
"""Longer than the lease of 10 s that both services' clients use."""
SHORT_FAULT_SECONDS: Final = 2.0
WARM_UP_SECONDS: Final = 1.0
"""Time for a client to open its connections and find the leader."""
GAP_SECONDS_MAX: Final = 15.0
"""How long a fault is extended while the client still has no grant."""
SECONDS_PER_KIND: Final = 26.0
"""No round of a kind starts after this time, so that a whole run ends within five minutes."""
HOLDERS: Final = 8
PAUSE_SECONDS: Final = 0.005
BASELINE_SECONDS_MAX: Final = 1800.0
"""A backstop; the run of a baseline bounds itself."""


class User(Protocol):
    """A client with one lease, which it renews."""

    async def acquire(self, key: str) -> bool:
        """Return whether a key that no other client uses was granted."""

    async def release(self, key: str) -> None:
        """Release a key."""

    async def still_holds(self, key: str) -> bool:
        """Ask the service whether the client has kept a key, which it then no longer needs."""


class Service(Protocol):
    """Three running nodes."""

    disks: dict[str, slow_disk.SlowDisk]

    def connect(self, node: str | None) -> AbstractAsyncContextManager[User]:
        """Return a new client that is given the address of `node`, or else of every node."""

    async def find_leader(self) -> str:
        """Wait until every node names the same leader, and return it."""

    def signal(self, node: str, number: Signals) -> None:
        """Send a signal to a node's process."""

    async def restart(self, node: str) -> None:
        """Start a node that was killed."""


@dataclass(frozen=True, slots=True)
class Round:
    """What the clients saw during one fault."""

    gap_seconds: float
    grants_per_second: float
    locks_lost: int
    grants_ms: list[int]
    """The times of the grants around the start of the fault, relative to that start."""


@dataclass(frozen=True, slots=True)
class Row:
    """The rounds of one service under one kind of fault. The rate and the locks are those of the first round."""

    contender: str
    kind: str
    label: str
    rounds: int
    p50_ms: float
    max_ms: float
    grants_per_second: float
    locks_lost: int
    locks_held: int
    grants_ms: list[int]
    """For the plots of `PLOTTED_KINDS`: the grants of the round with the median gap."""


def longest_gap(grants: Sequence[float], began: float, ended: float) -> float:
    """Return the longest time without a grant between two instants, including the times at both ends."""
    instants = [began, *(at for at in grants if began < at < ended), ended]
    return max(after - before for before, after in itertools.pairwise(instants))


def list_grants_around(grants: Sequence[float], began: float, gap: float) -> list[int]:
    """Return the grants from a second before a fault until after its gap, in milliseconds since the fault began."""
    last = began + gap + SHORT_FAULT_SECONDS
    return [round(1000 * (at - began)) for at in grants if began - WARM_UP_SECONDS <= at <= last]


async def wear_out(disk: slow_disk.SlowDisk) -> None:
    """Make each sync of a disk take `DYING_FACTOR` times as long as the one before, until cancelled."""
    disk.set_delay(DYING_FIRST_SYNC_SECONDS)
    for number in itertools.count(1):
        # A new delay also applies to the sync in progress, so it is set when the next sync has begun.
        while disk.delayed_syncs < (2 if number == 1 else 1):  # noqa: ASYNC110 - another process decides
            await asyncio.sleep(PAUSE_SECONDS)
        disk.set_delay(DYING_FIRST_SYNC_SECONDS * DYING_FACTOR**number)


@contextlib.asynccontextmanager
async def disturb(service: Service, kind: str, node: str) -> AsyncIterator[None]:
    """Keep a node under a fault for the duration of the block."""
    wearing = None
    if kind == "slow":
        service.disks[node].set_delay(SLOW_SYNC_SECONDS)
    elif kind == "dying":
        wearing = asyncio.ensure_future(wear_out(service.disks[node]))
    else:
        service.signal(node, SIGKILL if kind == "killed" else SIGSTOP)
    try:
        yield
    finally:
        if wearing is not None:
            wearing.cancel()
        service.disks[node].set_delay(0.0)
        if kind == "silent":
            service.signal(node, SIGCONT)
    if kind == "killed":
        await service.restart(node)


async def take_locks(user: User, prefix: str, grants: list[float]) -> None:
    """Acquire and release new keys until cancelled, and record the time of each grant."""
    for number in itertools.count():
        if await user.acquire(f"{prefix}/{number}"):
            grants.append(asyncio.get_running_loop().time())
            await user.release(f"{prefix}/{number}")
        await asyncio.sleep(PAUSE_SECONDS)


async def run_round(
    service: Service, kind: str, prefix: str, seconds: float, holders: int
) -> Round:
    """Disturb the leader for `seconds`, and further until grants have resumed."""
    now = asyncio.get_running_loop().time
    grants: list[float] = []
    leader = await service.find_leader()
    node = min(service.disks.keys() - {leader}) if kind == "dying" else None
    async with contextlib.AsyncExitStack() as stack:
        taker = await stack.enter_async_context(service.connect(node))
        taking = asyncio.ensure_future(take_locks(taker, f"{prefix}/taken", grants))
        stack.push_async_callback(asyncio.wait, [taking])
        stack.callback(taking.cancel)
        held = {}
        for key in (f"{prefix}/held/{number}" for number in range(holders)):
            held[key] = await stack.enter_async_context(service.connect(node))
            if not await held[key].acquire(key):
                raise SystemExit(f"the healthy cluster did not grant {key}; run again")
            await asyncio.sleep(WARM_UP_SECONDS / holders)  # spreads their renewals
        await asyncio.sleep(0.0 if holders else WARM_UP_SECONDS)
        if (leader := await service.find_leader()) == node:
            raise SystemExit(f"the follower {node} became leader before the fault; run again")
        began = now()
        async with disturb(service, kind, leader):
            await asyncio.sleep(seconds)
            count = len(grants)
            while len(grants) == count and now() < began + GAP_SECONDS_MAX:  # noqa: ASYNC110 - other processes decide
                await asyncio.sleep(PAUSE_SECONDS)
            ended = now()
            if taking.done():
                taking.result()
            disk = service.disks[leader]
            is_unaffected = {
                "slow": not disk.delayed_syncs,
                "dying": disk.delay <= DYING_FIRST_SYNC_SECONDS,
            }
            if is_unaffected.get(kind):
                raise SystemExit(
                    f"no sync of the leader {leader} was delayed; the figure would be false"
                )
            kept = await asyncio.gather(*(user.still_holds(key) for key, user in held.items()))
    rate = sum(began < at < ended for at in grants) / (ended - began)
    gap = longest_gap(grants, began, ended)
    during = [at for at in grants if at < ended]
    return Round(gap, rate, kept.count(False), list_grants_around(during, began, gap))


async def measure(name: str, service: Service, kind: str, arguments: argparse.Namespace) -> Row:
    """Run the rounds of one kind: a long one with holders, then short ones."""
    now = asyncio.get_running_loop().time
    last_start = now() + SECONDS_PER_KIND
    seconds = SHORT_FAULT_SECONDS if arguments.quick else LONG_FAULT_SECONDS
    rounds = [await run_round(service, kind, f"{kind}/0", seconds, HOLDERS)]
    wanted = arguments.rounds or (1 if arguments.quick else 0)
    while len(rounds) < wanted if wanted else now() < last_start:
        rounds.append(
            await run_round(service, kind, f"{kind}/{len(rounds)}", SHORT_FAULT_SECONDS, 0)
        )
    gaps = sorted(round(1000 * each.gap_seconds, 1) for each in rounds)
    say(f"{name}, {LABELS[kind]}: {gaps} ms without grants")
    median = sorted(rounds, key=lambda each: each.gap_seconds)[(len(rounds) - 1) // 2]
    return Row(
        name, kind, LABELS[kind], len(rounds), percentile(gaps, 0.5), gaps[-1],
        round(rounds[0].grants_per_second, 1), rounds[0].locks_lost, HOLDERS,
        median.grants_ms if kind in PLOTTED_KINDS else [],
    )  # fmt: skip


async def run(arguments: argparse.Namespace, directory: Path) -> dict[str, Any]:
    """Measure one service after the other."""
    services: dict[str, AbstractAsyncContextManager[Service]] = {
        "holdfast": run_holdfast(directory / "holdfast")
    }
    versions, missing = {"Holdfast": holdfast.__version__}, {}
    if "etcd" in arguments.peers.split(","):
        if (reason := etcd.Server().missing()) is None:
            from peers.etcd_failover import run_etcd

            services["etcd"] = run_etcd(directory / "etcd")
            versions["etcd"] = etcd.Server().version()
        else:
            missing["etcd"] = reason
    rows: list[Row] = []
    for name, running in services.items():
        async with running as service:
            rows += [
                await measure(name, service, kind, arguments) for kind in arguments.only or LABELS
            ]
    return {
        "what": "failover",
        "rounds": min(row.rounds for row in rows),
        "versions": versions,
        "missing": missing,
        "rows": [asdict(row) for row in rows],
    }


def measure_baseline(arguments: argparse.Namespace, directory: str) -> list[dict[str, Any]]:
    """Return the rows of another checkout. This program runs again for them, because its own process is the client."""
    command = [sys.executable, __file__, "--json", "--peers=", f"--directory={directory}"]
    command += [f"--only={kind}" for kind in arguments.only or ()]
    command += [f"--rounds={arguments.rounds}"] if arguments.rounds else []
    command += ["--quick"] if arguments.quick else []
    environment = {**os.environ, **select_checkout(arguments.baseline)}
    say("the baseline:")
    told = subprocess.check_output(command, env=environment, timeout=BASELINE_SECONDS_MAX)  # noqa: S603 - this program
    return [row | {"contender": "baseline"} for row in json.loads(told)["rows"]]


def main() -> int:
    """Run the command. The exit code is 0 whatever the figures are, because they depend on the machine."""
    options = parser(__doc__)
    options.add_argument("--rounds", type=int, help="of each kind (default: as many as fit)")
    options.add_argument("--only", choices=list(LABELS), action="append")
    options.add_argument("--peers", default="etcd", help="etcd, or '' for none")
    options.add_argument("--baseline", type=Path, help="a checkout to measure as well")
    arguments = options.parse_args()
    if arguments.baseline and not (arguments.baseline / "client" / "holdfast").is_dir():
        options.error(f"{arguments.baseline} is not a checkout of Holdfast")
    if (reason := slow_disk.unavailable_reason()) is not None:
        options.error(reason)
    arguments.directory.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="run-", dir=arguments.directory) as directory:
        result = asyncio.run(run(arguments, Path(directory)))
        if arguments.baseline:
            result["rows"] += measure_baseline(arguments, directory)
    notes = [f"not found: {reason}" for reason in result["missing"].values()]
    answer(result, as_json=arguments.json, table="\n".join([render_failover(result), *notes]))
    return 0


if __name__ == "__main__":
    sys.exit(main())
