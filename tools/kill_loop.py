"""Kill nodes under load repeatedly with SIGKILL, and verify that no acknowledged write is lost.

    python tools/kill_loop.py [--kills 200] [--all] [--compaction] [--power] [--minutes 20] [--seed 1]

Three node processes run on loopback. Several clients acquire and release locks over HTTP through random nodes, and repeat each
request until they know its outcome. They also complete payments, leave some in doubt, reopen some, and end holds uncleanly.
A random node, or with `--all` every node, is killed and restarted. After each restart the clients pause for these checks:

* The lock table, read through the restarted node, has exactly the acknowledged grants, with their tokens.
* The done records and their results, the keys in doubt and the unclean ends are also exactly those that were acknowledged.
* Every grant had a higher token than all grants that were acknowledged before its request was sent.
* At equal applied indices, the three nodes have equal state hashes.

`--compaction` makes the nodes write a snapshot every second or two, which moves records into the store on disk, and aims half of
the kills at a node that is writing one. The loop then continues beyond `--kills` until a kill has hit a snapshot, up to
`EXTRA_KILLS_MAX` times. `--power` makes each kill also discard all unsynced writes (it needs `make setup`).

The exit code is 0 if all checks passed, 1 if one failed, and 2 if time ran out. After a failure, the data and logs are kept.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import random
import shutil
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from long_runs import DAY_MS, CheckFailed, NodeApi, log, now, report_verdict, wait_until

from holdfast_coordinator.local_cluster import LocalCluster

EXTRA_KILLS_MAX = 100
CLIENTS = 6
TTL_MS = 3_600_000
"""A lease that outlasts the run, so that a hold ends only when a client releases it."""
OWN_KEYS = 25
"""The number of keys that only one client uses, so that an acquire of them must never be refused."""
SHARED_KEYS = 4
"""The number of keys for which all clients compete."""
WAIT_MS = 200
THINK_SECONDS = 0.02
"""The longest pause of a client between two requests. The pauses leave CPU time for nodes that are starting."""
LOAD_SECONDS = (0.05, 0.25)
"""The range of the random delay before a kill, and between a kill and the restart."""
COMPACTING_SECONDS_MAX = 4.0
"""The longest time that a kill waits for the chosen node to start writing a snapshot."""
COMPACTION = "snapshots: {after_entries: 200, keep_entries: 10}"
PAYMENT_SHARE = 0.2
"""The share of steps that make or reopen a payment."""
JOB_SHARE = 0.1
"""The share of steps that acquire one of the client's `JOB_KEYS` and release it, in most cases uncleanly."""
JOB_KEYS = 8
POWERED_NODE = (sys.executable, "-m", "holdfast_jepsen.live.node", '{"has_power": true}')


@dataclass
class Acknowledged:
    """The writes that the cluster has acknowledged. Its state must match them whenever no request is in flight."""

    held: dict[str, int] = field(default_factory=dict)
    """The token of each held key. A key is removed as soon as its release is sent."""
    closed: dict[str, tuple[str, int, str | None]] = field(default_factory=dict)
    """The state, token and result of each payment that is done or in doubt."""
    jobs: dict[str, tuple[int, bool]] = field(default_factory=dict)
    """The token of each job's last hold, and whether it ended uncleanly."""
    highest_token: int = 0
    grants: int = 0
    releases: int = 0

    def record_grant(self, key: str, token: int, above: int) -> None:
        """Record a grant, and raise `CheckFailed` if the key is held or the token does not exceed `above`."""
        if token <= above:
            raise CheckFailed(f"{key}: token {token} after token {above} had been acknowledged")
        if key in self.held:
            raise CheckFailed(f"{key}: granted as {token} while {self.held[key]} holds it")
        self.held[key] = token
        self.highest_token = max(self.highest_token, token)
        self.grants += 1


class Client:
    """A client with one session, which sends one request at a time and records what the cluster acknowledged."""

    def __init__(self, number: int, api: NodeApi, acked: Acknowledged, rng: random.Random) -> None:
        self.session = f"kill-loop-client-{number:016d}-of-this-run"
        self.busy = asyncio.Lock()
        """The mutex that the client holds during each step. Acquiring it pauses the client."""
        self._api = api
        self._acked = acked
        self._rng = rng
        self._request_id = 0
        self._held: dict[str, int] = {}
        self._own = [f"own/{number}/{each}" for each in range(OWN_KEYS)]
        self._jobs = [f"job/{number}/{each}" for each in range(JOB_KEYS)]
        self._payment_prefix = f"payment/{number}/"
        self._payments: list[str] = []
        self._shared = [f"shared/{each}" for each in range(SHARED_KEYS)]

    async def run(self) -> None:
        """Open the session, and run random steps until cancelled."""
        async with self.busy:
            await self._api.post("/v1/sessions", {"session": self.session, "ttl_ms": TTL_MS})
        while True:
            async with self.busy:
                await self._step()
            await asyncio.sleep(THINK_SECONDS * self._rng.random())

    async def _step(self) -> None:
        """Make or reopen a payment, run a job, or acquire or release a lock."""
        chance = self._rng.random()
        if chance < PAYMENT_SHARE:
            await (self._reopen() if self._payments and self._rng.random() < 0.15 else self._pay())
        elif chance < PAYMENT_SHARE + JOB_SHARE:
            await self._run_job(self._rng.choice(self._jobs))
        else:
            await self._toggle_lock()

    async def _pay(self) -> None:
        key = f"{self._payment_prefix}{self._request_id}"
        await self._acquire(key, attempt={"digest": "amount"})
        token, result = self._held[key], f'{{"receipt":{self._rng.getrandbits(256)}}}'
        if self._rng.random() < 0.9:
            await self._release(key, "complete", result=result, retain_ms=DAY_MS)
            self._acked.closed[key] = ("done", token, result)
        else:
            await self._release(key, outcome="failed")
            self._acked.closed[key] = ("in_doubt", token, None)
        self._payments.append(key)

    async def _reopen(self) -> None:
        """Delete the record of an earlier payment. Later checks fail if the record reappears."""
        key = self._payments.pop(self._rng.randrange(len(self._payments)))
        _, token, _ = self._acked.closed.pop(key)
        body = {"key": key, "token": token, "reason": "refunded", "operator": "kill loop"}
        await self._api.post("/v1/locks/resolve", body, may_conflict=True)

    async def _run_job(self, key: str) -> None:
        await self._acquire(key)
        token, is_unclean = self._held[key], self._rng.random() < 0.8
        await (self._release(key, outcome="unclean") if is_unclean else self._release(key))
        self._acked.jobs[key] = (token, is_unclean)

    async def _toggle_lock(self) -> None:
        key = self._rng.choice(self._own if self._rng.random() < 0.7 else self._shared)
        if key in self._held:
            await self._release(key)
        else:
            await self._acquire(key)

    async def _acquire(self, key: str, **terms: Any) -> None:
        self._request_id += 1
        body = {
            "key": key,
            "session": self.session,
            "request_id": self._request_id,
            "settled": self._request_id - 1,
            "wait_ms": self._rng.choice((0, WAIT_MS)),
            **terms,
        }
        above = self._acked.highest_token
        response = await self._api.post("/v1/locks/acquire", body, may_conflict=key in self._shared)
        if "code" not in response:
            self._acked.record_grant(key, response["token"], above)
            self._held[key] = response["token"]

    async def _release(self, key: str, call: str = "release", **fields: Any) -> None:
        body = {"token": self._held.pop(key), "session": self.session, **fields}
        del self._acked.held[key]
        await self._api.post(f"/v1/locks/{call}", body)
        self._acked.releases += 1


class Checker:
    """Compares the state of the nodes with what was acknowledged. No request may be in flight meanwhile."""

    def __init__(self, api: NodeApi, acked: Acknowledged) -> None:
        self._api = api
        self._acked = acked

    async def verify_locks(self, node: str) -> None:
        self._compare(node, self._acked.held, await self._read_holders(node))

    async def verify_records(self, node: str) -> None:
        self._compare(node, self._acked.closed | self._acked.jobs, await self._read_records(node))

    async def verify_state_hashes(self) -> None:
        """Wait until all nodes have applied the same index, and raise `CheckFailed` if their states differ at any index."""

        async def have_converged() -> bool:
            api, nodes = self._api, self._api.cluster.names
            reads = (api.get(node, "/v1/cluster", state_hash="true") for node in nodes)
            states = {(s["applied_index"], s["state_hash"]) for s in await asyncio.gather(*reads)}
            if len(dict(states)) < len(states):
                raise CheckFailed(f"states differ at the same index: {sorted(states)}")
            return len(states) == 1

        await wait_until("the nodes have applied the same index", have_converged)

    async def _read_all_pages(self, node: str, listing: str) -> list[dict[str, Any]]:
        items, query = [], {"limit": "1000"}
        while True:
            page = await self._api.get(node, f"/v1/{listing}", **query)
            items += page[listing]
            if page["next"] is None:
                return items
            query["after"] = page["next"]

    async def _read_holders(self, node: str) -> dict[str, int]:
        locks = await self._read_all_pages(node, "locks")
        if shared := [lock["key"] for lock in locks if len(lock["holders"]) > 1]:
            raise CheckFailed(f"these keys have several holders: {shared}")
        return {lock["key"]: holder["token"] for lock in locks for holder in lock["holders"]}

    async def _read_records(self, node: str) -> dict[str, tuple[Any, ...]]:
        """Read all closed keys, and the last hold of each job."""
        closed = await self._read_all_pages(node, "closed")
        records = {each["key"]: (each["by"], each["token"], each["result"]) for each in closed}
        for key in self._acked.jobs:
            if previous := (await self._api.get(node, "/v1/locks", key=key))["previous"]:
                records[key] = (previous["token"], previous.get("failed", False))
        return records

    def _compare(self, node: str, expected: dict[str, Any], found: dict[str, Any]) -> None:
        lost = {key: value for key, value in expected.items() if found.get(key) != value}
        extra = {key: value for key, value in found.items() if expected.get(key) != value}
        if lost or extra:
            raise CheckFailed(f"read through {node}: acknowledged {lost}, but found {extra}")


class KillLoop:
    """One run of kills and checks, with the counters for its summary."""

    def __init__(self, options: argparse.Namespace, api: NodeApi) -> None:
        self._acked = Acknowledged()
        self._kills = self._leader_kills = self._snapshot_kills = 0
        self._options, self._api, self._cluster = options, api, api.cluster
        self._rng = random.Random(options.seed)  # noqa: S311 - a schedule, not a secret
        self._clients = [
            Client(number, api, self._acked, random.Random(f"{options.seed}/{number}"))  # noqa: S311 - a seeded load
            for number in range(CLIENTS)
        ]

    async def run(self) -> None:
        """Run the clients and perform all kills. Raise `CheckFailed`, in an exception group, if a check fails."""
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(client.run()) for client in self._clients]
            # A power cut tests the record store only if the node already has one.
            if self._options.compaction and self._options.power:
                await self._wait_for_snapshots()
            while self._needs_another_kill():
                victims = await self._kill_and_restart()
                await self._pause_and_verify(self._rng.choice(victims))
                if not self._options.quiet:
                    log(f"killed {'+'.join(victims)}: {self.summarize()}")
            # The kills may have interrupted every snapshot so far, so verify that each node can still complete one.
            if self._options.compaction:
                await self._wait_for_snapshots()
                await self._pause_and_verify(*self._cluster.names)
            for task in tasks:
                task.cancel()

    def summarize(self) -> str:
        acked = self._acked
        return (
            f"{self._kills} kills ({self._leader_kills} with the leader, {self._snapshot_kills} while a snapshot was written), "
            f"{acked.grants} grants, {acked.releases} releases, {len(acked.closed)} payments, "
            f"{self._api.retries} retries, highest token {acked.highest_token}"
        )

    def _needs_another_kill(self) -> bool:
        has_missed_all_snapshots = self._options.compaction and not self._snapshot_kills
        extra_kills = EXTRA_KILLS_MAX if has_missed_all_snapshots else 0
        return self._kills < self._options.kills + extra_kills

    async def _kill_and_restart(self) -> tuple[str, ...]:
        cluster = self._cluster
        victims = cluster.names if self._options.all else (self._rng.choice(cluster.names),)
        await asyncio.sleep(self._rng.uniform(*LOAD_SECONDS))
        leader = (await self._api.get("n1", "/v1/cluster"))["leader"]
        if self._options.compaction and self._kills % 2 == 0:
            await self._wait_until_compacting(victims[0])
        self._snapshot_kills += any(self._is_compacting(name) for name in victims)
        await asyncio.gather(*(cluster.kill(name) for name in victims))
        self._kills += 1
        self._leader_kills += leader in victims
        if not self._options.all:
            await asyncio.sleep(self._rng.uniform(*LOAD_SECONDS))
        await cluster.start(*victims)
        return victims

    async def _pause_and_verify(self, *nodes: str) -> None:
        checker = Checker(self._api, self._acked)
        async with contextlib.AsyncExitStack() as paused:
            for client in self._clients:
                await paused.enter_async_context(client.busy)
            for node in nodes:
                await checker.verify_locks(node)
                await checker.verify_records(node)
            await checker.verify_state_hashes()

    def _is_compacting(self, name: str) -> bool:
        return any(self._cluster.data_dir(name).glob("snapshot-*.tmp"))

    async def _wait_until_compacting(self, name: str) -> None:
        end = now() + COMPACTING_SECONDS_MAX
        while not self._is_compacting(name) and now() < end:  # noqa: ASYNC110 - polls another process
            await asyncio.sleep(0.005)
        await asyncio.sleep(self._rng.uniform(0, 0.05))

    async def _wait_for_snapshots(self) -> None:
        while not all(self._has_snapshot(name) for name in self._cluster.names):  # noqa: ASYNC110 - polls another process
            await asyncio.sleep(0.05)

    def _has_snapshot(self, name: str) -> bool:
        """Return whether a node has committed a snapshot together with its record store."""
        directory = self._cluster.data_dir(name)
        stores = [each.name for each in directory.glob("store-*") if each.suffix != ".tmp"]
        return any((directory / each.replace("store", "snapshot")).exists() for each in stores)


class PoweredCluster(LocalCluster):
    """A cluster whose nodes lose their unsynced writes when they are killed."""

    def build_command(self, name: str) -> Sequence[str]:
        return (*POWERED_NODE, *self.build_arguments(name, self.config_path))


async def run_kill_loop(options: argparse.Namespace, directory: Path) -> int:
    """Run the loop on a new cluster, log the verdict, and return the exit code."""
    start, cluster_class = now(), PoweredCluster if options.power else LocalCluster
    cluster = cluster_class(directory, settings=COMPACTION if options.compaction else "")
    async with cluster, NodeApi(cluster) as api:
        loop = KillLoop(options, api)
        try:
            code = await asyncio.wait_for(report_verdict(loop.run()), options.minutes * 60)
        except TimeoutError:
            code = 2
    verdict = ("nothing was lost", "A CHECK FAILED", "time ran out")[code]
    log(f"{verdict}. {loop.summarize()}, {now() - start:.0f} s")
    return code


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--kills", type=int, help="default: 200, with --all 50")
    parser.add_argument("--all", action="store_true", help="kill all three nodes at once")
    parser.add_argument("--compaction", action="store_true", help="write snapshots continuously")
    parser.add_argument("--power", action="store_true", help="a kill also loses unsynced writes")
    parser.add_argument(
        "--minutes", type=float, default=20.0, help="end after this time (exit code 2)"
    )
    parser.add_argument(
        "--seed", type=int, default=1, help="seed of the schedule; timing still varies"
    )
    parser.add_argument("--directory", type=Path, help="keep data and logs in this directory")
    parser.add_argument("--quiet", action="store_true", help="print only the verdict")
    options = parser.parse_args(arguments)
    if options.kills is None:
        options.kills = 50 if options.all else 200
    directory = options.directory or Path(tempfile.mkdtemp(prefix="holdfast-kill-loop-"))
    code = asyncio.run(run_kill_loop(options, directory))
    if options.directory is None and code != 1:
        shutil.rmtree(directory)
    elif code == 1:
        log(f"data and logs: {directory}")
    return code


if __name__ == "__main__":
    sys.exit(main())
