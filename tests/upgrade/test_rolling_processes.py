"""Tests of rolling upgrades under load on real node processes, starting from an earlier version's data directories."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path
from signal import Signals
from typing import Any

import aiohttp
import kept
import pytest
import redis.asyncio

import holdfast
from holdfast.portable import PortableRecord
from holdfast.table.formats.levels import HIGHEST_LEVEL
from holdfast_coordinator.local_cluster import LocalCluster
from kit.cluster import ClusterFactory
from kit.nodes import leader_of, stop_the_leader
from kit.waiting import until

pytestmark = pytest.mark.timeout(240)


def hold_at(cluster: LocalCluster, level: int | None) -> None:
    """Set or remove `format_level_max` for the nodes that are started from now on."""
    lines = cluster.config_path.read_text().splitlines()
    lines = [line for line in lines if not line.startswith("format_level_max:")]
    if level is not None:
        lines.append(f"format_level_max: {level}")
    cluster.config_path.write_text("\n".join([*lines, ""]))


class Work:
    """A background load that acquires and releases locks in sequence and records each token."""

    def __init__(self, client: holdfast.AsyncClient) -> None:
        self._client = client
        self.tokens: list[int] = []

    async def go_on(self) -> None:
        while True:
            try:
                async with self._client.lock("worked", wait=5) as grant:
                    self.tokens.append(grant.token)
            except (holdfast.NotAcquired, holdfast.Unreachable, holdfast.UnknownOutcome):
                continue  # definite, or withdrawn by the client


async def step_down(cluster: LocalCluster, http: aiohttp.ClientSession, work: Work) -> None:
    """Run `holdfast step-down`, and assert that it reports a new leader and that the load continues."""
    before, done = await leader_of(cluster, http), len(work.tokens)
    command = ("-m", "holdfast", "step-down", "--endpoints", cluster.endpoints)
    process = await asyncio.create_subprocess_exec(
        sys.executable, *command, stdout=asyncio.subprocess.PIPE
    )
    said = (await process.communicate())[0].decode().split()
    assert process.returncode == 0
    assert said[1:] == ["is", "now", "the", "leader"]
    assert said[0] in set(cluster.names) - {before}
    await until(lambda: len(work.tokens) > done)


async def restart_each(cluster: LocalCluster, http: aiohttp.ClientSession, work: Work) -> None:
    """Restart each node with SIGTERM, the leader last, and wait for the load to progress after each restart."""

    async def start(name: str) -> None:
        before = len(work.tokens)
        await cluster.start(name)
        await until(lambda: len(work.tokens) > before)

    *others, leader = sorted(cluster.names, key=(await leader_of(cluster, http)).__eq__)
    for name in others:
        await cluster.kill(name, Signals.SIGTERM)
        await start(name)
    stopped = await stop_the_leader(cluster, http)
    await start(stopped)
    if stopped != leader:  # another one had been elected meanwhile
        await cluster.kill(leader, Signals.SIGTERM)
        await start(leader)


async def test_rolling_upgrade_from_the_first_data_format_keeps_held_locks_under_load(
    tmp_path: Path, new_cluster: ClusterFactory
) -> None:
    """Locks that Holdfast's first version granted must stay held through a rolling upgrade to the newest data format.

    time 0: three nodes that are limited to format 1 start from the first version's data
    time 1: each node is restarted without that limit; a leader hands over before it stops
    time 2: all nodes switch to the newest format; the old locks are still held, and their holder can release them
    time 3: a node that is limited to format 1 again refuses to start, and the others continue
    """
    told = kept.read_json(1, "cluster.json")
    kept.unpack_directories(1, tmp_path)
    cluster = new_cluster(name="kept", settings="format_level_max: 1")
    lost: list[object] = []
    async with (
        cluster,
        aiohttp.ClientSession() as http,
        holdfast.connect(cluster.endpoints, ttl=30.0, on_lost=lost.append) as client,
    ):
        await check_held(cluster, http, told)
        async with client.lock("held through it all") as grant:
            work = Work(client)
            working = asyncio.ensure_future(work.go_on())
            await until(lambda: bool(work.tokens))
            assert min(work.tokens) > max(told["held"].values()), "tokens go on where they were"
            await step_down(cluster, http, work)
            hold_at(cluster, None)
            await restart_each(cluster, http, work)
            raised = f'"format_level": {HIGHEST_LEVEL}'
            await until(lambda: all(raised in cluster.log(name) for name in cluster.names))
            before = len(work.tokens)
            await until(lambda: len(work.tokens) > before)
            await check_refused(cluster, "n3")
            assert grant.remaining() > 0
            working.cancel()
            await asyncio.gather(working, return_exceptions=True)
        assert lost == []
        assert work.tokens == sorted(set(work.tokens))
        await check_held(cluster, http, told)
        await release(cluster, http, told)


async def test_cluster_upgraded_from_format_4_under_load_serves_run_once_calls(
    tmp_path: Path, new_cluster: ClusterFactory
) -> None:
    """`once` must be refused on a cluster with data format 4, and must work after a rolling upgrade.

    The refusal must come before the decorated function runs. After the upgrade, what `once` stores must survive restarts.
    Locks taken through the Redis protocol must stay held, and records written in format 4 must stay readable.
    """
    kept.unpack_directories(1, tmp_path)
    told = kept.read_json(1, "cluster.json")
    cluster = new_cluster(name="kept", settings="format_level_max: 4", redis=True)
    charges, raised = [], f'"format_level": {HIGHEST_LEVEL}'
    async with (
        cluster,
        aiohttp.ClientSession() as http,
        holdfast.connect(cluster.endpoints, ttl=30.0) as client,
    ):

        @client.once("payments/{payment}")
        async def collect(payment):
            charges.append(payment)
            if payment == "timeout":
                raise TimeoutError
            return payment

        async def is_failure_recorded():
            with pytest.raises(KeyError):
                async with client.lock("failing"):
                    raise KeyError
            async with client.lock("failing") as grant:
                return grant.previous.failed

        await until(lambda: all('"format_level": 4' in cluster.log(name) for name in cluster.names))
        assert not await is_failure_recorded()
        with pytest.raises(holdfast.Refused, match="format level 5"):
            await collect("early")
        redis_locks = await take_redis_locks(cluster)
        tokens = await leave_records(cluster, http)

        work = Work(client)
        working = asyncio.ensure_future(work.go_on())
        hold_at(cluster, None)
        await restart_each(cluster, http, work)
        await until(lambda: all(raised in cluster.log(name) for name in cluster.names))
        assert await read_redis_locks(cluster) == redis_locks
        assert await is_failure_recorded()
        assert await collect("paid") == "paid"
        with pytest.raises(TimeoutError):
            await collect("timeout")

        working.cancel()  # the snapshot processes have the lowest priority
        await asyncio.gather(working, return_exceptions=True)
        await asyncio.gather(*(write_store(cluster, http, name) for name in cluster.names))
        working = asyncio.ensure_future(work.go_on())
        await restart_each(cluster, http, work)
        working.cancel()
        await asyncio.gather(working, return_exceptions=True)
        assert await collect("paid") == "paid"
        with pytest.raises(holdfast.InDoubt):
            await collect("timeout")
        assert charges == ["paid", "timeout"]
        await check_records(cluster, http, tokens)
        assert await read_redis_locks(cluster) == redis_locks
        assert work.tokens == sorted(set(work.tokens))
        await check_held(cluster, http, told)


async def test_doubts_of_format_7_are_finished_after_a_rolling_upgrade(
    new_cluster: ClusterFactory,
) -> None:
    """`once` calls whose outcome was left unknown under data format 7 must be finishable after a rolling upgrade.

    Before the upgrade, plain `once` calls must work, and features that need format 8 must be refused.
    """
    cluster = new_cluster(settings="format_level_max: 7")
    raised = f'"format_level": {HIGHEST_LEVEL}'
    responses: list[Exception] = []
    found: dict[str, str] = {}

    async def find(payment: str) -> str | holdfast.NotDone:
        return found.get(payment, holdfast.NOT_DONE)

    async def charge(payment: str) -> str:
        raise responses.pop()

    async def expect(call: Any, payment: str, response: Exception, error: type[Exception]) -> None:
        responses[:] = [response]
        with pytest.raises(error):
            await call(payment)

    async with (
        cluster,
        aiohttp.ClientSession() as http,
        holdfast.connect(cluster.endpoints, ttl=30.0, owner="worker") as client,
    ):
        options = {"recover": find, "final": KeyError, "no_effect": IndexError}
        collect = client.once("payments/{payment}", **options)(charge)
        keeping = client.once("payments/{payment}", keep=True, **options)(charge)
        verifying = client.once("checked/{payment}", verify=True, **options)(charge)
        moved = [PortableRecord("checked/moved", None, '"paid elsewhere"', 3_600_000)]
        await until(lambda: all('"format_level": 7' in cluster.log(name) for name in cluster.names))
        await expect(collect, "late", TimeoutError(), TimeoutError)
        await expect(collect, "late", IndexError(), IndexError)
        await expect(collect, "debit", holdfast.Pending(), holdfast.Unsuitable)
        await expect(collect, "declined", KeyError(), KeyError)
        await expect(collect, "declined", TimeoutError(), KeyError)
        await expect(keeping, "kept", TimeoutError(), holdfast.Unsuitable)
        for call in (client.settle(collect, "late"), client.reconcile(collect), verifying("late")):
            with pytest.raises(holdfast.Unsuitable, match="format level 8"):
                await call
        for call in (
            client.start_verification(reason="too early", operator="olga"),
            client.import_records(moved, floor=0, operator="olga"),
        ):
            with pytest.raises(holdfast.Refused, match="format level 8"):
                await call
        assert await client.verification_periods() == []
        exported = [each.key for each in (await client.read_records("payments/")).records]
        assert exported == ["payments/debit", "payments/declined", "payments/late"]

        work = Work(client)
        working = asyncio.ensure_future(work.go_on())
        hold_at(cluster, None)
        await restart_each(cluster, http, work)
        await until(lambda: all(raised in cluster.log(name) for name in cluster.names))
        await expect(keeping, "kept", holdfast.Pending(check_after=0), holdfast.Pending)
        assert await client.verification_periods() == []
        await client.import_records(moved, floor=10**9, operator="olga", prefix="checked/")
        await restart_each(cluster, http, work)
        working.cancel()
        await asyncio.gather(working, return_exceptions=True)

        assert work.tokens == sorted(set(work.tokens))
        assert work.tokens[-1] > 10**9
        assert await verifying("moved") == "paid elsewhere"
        listed = [(each.by, each.owner) async for each in client.all_closures("payments/")]
        assert listed == [("in_doubt", "worker"), ("declined", None), *[("in_doubt", "worker")] * 2]
        found |= dict.fromkeys(("debit", "kept", "late"), "paid")
        result = await client.reconcile(keeping, older_than=0)
        assert result.settled == [f"payments/{each}" for each in found]
        assert await verifying("late") == "paid"
        await expect(collect, "declined", TimeoutError(), KeyError)


async def leave_records(cluster: LocalCluster, http: aiohttp.ClientSession) -> dict[str, int]:
    """Leave a done record, a key in doubt and an unclean end, and return their tokens."""

    async def post(call: str, **body: object) -> dict[str, Any]:
        async with http.post(f"{cluster.url('n1')}/v1/locks/{call}", json=body) as response:
            assert response.status == 200, await response.text()
            return await response.json()

    grants = {
        key: await post("acquire", key=key, ttl_ms=60_000, on_unclean=on_unclean)
        for key, on_unclean in (("done", "grant"), ("doubt", "refuse"), ("unclean", "grant"))
    }
    tokens = {key: grant["token"] for key, grant in grants.items()}
    session = grants["done"]["session"]
    await post("complete", session=session, token=tokens["done"], result="7", retain_ms=3_600_000)
    for key in ("doubt", "unclean"):
        await post("force-release", key=key, token=tokens[key], reason="hung", operator="olga")
    return tokens


async def write_store(cluster: LocalCluster, http: aiohttp.ClientSession, name: str) -> None:
    """Make a node take a snapshot, by asking it for a backup."""
    async with http.post(f"{cluster.url(name)}/v1/cluster/backup") as response:
        assert response.status == 200
        await response.read()
    assert any(cluster.data_dir(name).glob("store-*/records/*.sst"))


async def check_records(
    cluster: LocalCluster, http: aiohttp.ClientSession, tokens: dict[str, int]
) -> None:
    """Check that every node knows what `leave_records` left."""
    for name in cluster.names:
        locks = {}
        for key in tokens:
            async with http.get(f"{cluster.url(name)}/v1/locks", params={"key": key}) as response:
                locks[key] = await response.json()
        assert {key: lock["previous"]["token"] for key, lock in locks.items()} == tokens
        assert locks["done"]["closed"]["result"] == "7"
        assert locks["doubt"]["closed"]["by"] == "in_doubt"
        assert locks["unclean"]["previous"]["ended"] == "forced"


def connect_redis(cluster: LocalCluster) -> redis.asyncio.Redis:
    return redis.asyncio.from_url(f"redis://{cluster.redis['n2']}/1")


async def take_redis_locks(cluster: LocalCluster) -> list[Any]:
    async with connect_redis(cluster) as client:
        assert await client.set("timed", b"\xff", nx=True, ex=3_600)
        assert await client.msetnx({"one": "me", "other": "me"})
    return await read_redis_locks(cluster)


async def read_redis_locks(cluster: LocalCluster) -> list[Any]:
    """Assert that each Redis lock is still held, and return its value, its fence and whether it has no TTL."""
    found = []
    async with connect_redis(cluster) as client:
        for key in ("timed", "one", "other"):
            assert not await client.set(key, "you", nx=True)
            fence = await client.execute_command("FENCE", key)
            found.append((await client.get(key), fence, await client.ttl(key) == -1))
    return found


async def check_held(
    cluster: LocalCluster, http: aiohttp.ClientSession, told: dict[str, Any]
) -> None:
    """Assert that the locks and checkpoints in the first version's data still exist, with the same tokens."""
    url = f"{cluster.url('n1')}/v1/locks?prefix=kept/&limit=1000"
    async with http.get(url) as response:
        locks = (await response.json())["locks"]
    held = {lock["key"]: lock["holders"][0]["token"] for lock in locks}
    assert held == told["held"]
    notes = {lock["key"]: lock["checkpoint"]["value"] for lock in locks if lock["checkpoint"]}
    assert notes == told["checkpoint"]


async def check_refused(cluster: LocalCluster, name: str) -> None:
    """Assert that a node limited to format level 1 refuses to start on data of a higher level."""
    hold_at(cluster, 1)
    await cluster.kill(name, Signals.SIGTERM)
    await cluster.start_without_waiting(name)
    assert await cluster.wait_for_exit(name) == 2
    last = cluster.log(name).strip().splitlines()[-1]
    assert "cannot start" in last
    assert "remove format_level_max" in last
    hold_at(cluster, None)
    await cluster.start(name)


async def release(cluster: LocalCluster, http: aiohttp.ClientSession, told: dict[str, Any]) -> None:
    """Release a lock through the session that acquired it before the upgrade."""
    key, token = next(iter(told["held"].items()))
    body = {"session": told["session"], "token": token}
    async with http.post(f"{cluster.url('n2')}/v1/locks/release", json=body) as response:
        assert response.status == 200, key
