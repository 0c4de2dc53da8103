"""Tests of changing access rights, the cluster secret and limits while real nodes serve."""

from __future__ import annotations

import hashlib
import itertools
import json
import signal
from typing import Any

import aiohttp
import pytest
from redis import asyncio as redis

import holdfast
from holdfast_coordinator.config import load as load_config
from holdfast_coordinator.local_cluster import LocalCluster
from kit.cluster import ClusterFactory
from kit.nodes import load
from kit.waiting import until

pytestmark = pytest.mark.timeout(300)

OLD, NEW = "the-old-secret-of-the-cluster", "the-new-secret-of-the-cluster"
ANN = "ann"
HEADERS = {"Authorization": f"Bearer {ANN}"}


def access(*names: str) -> str:
    may = [{"rights": ["acquire", "read"]}, {"rights": ["admin"]}]
    identities = [
        {"name": name, "bearer_sha256": [hashlib.sha256(name.encode()).hexdigest()], "may": may}
        for name in names
    ]
    return f"access: {json.dumps({'identities': identities})}\n"


def edit(cluster: LocalCluster, old: str, new: str) -> None:
    text = cluster.config_path.read_text()
    assert old in text
    cluster.config_path.write_text(text.replace(old, new))


async def send_sighup(cluster: LocalCluster, event: str = "config_reloaded") -> None:
    before = {name: cluster.log(name).count(event) for name in cluster.running}
    for name in before:
        cluster.signal(name, signal.SIGHUP)
    await until(lambda: all(cluster.log(name).count(event) > before[name] for name in before))


async def call(cluster: LocalCluster, name: str, path: str, body: Any = None) -> Any:
    method = "GET" if body is None else "POST"
    async with aiohttp.request(method, cluster.url(name) + path, json=body, headers=HEADERS) as got:
        return await got.json(content_type=None)


async def revoke_a_redis_client(cluster: LocalCluster) -> None:
    async with (
        redis.from_url(f"redis://:bob@{cluster.redis['n1']}", single_connection_client=True) as bob,
        redis.from_url(f"redis://:ann@{cluster.redis['n1']}", single_connection_client=True) as ann,
    ):
        connection = await ann.client_id()
        edit(cluster, access("ann", "bob"), "")
        await send_sighup(cluster, "config_reload_refused")
        assert await bob.set("bob", "1", nx=True, px=60_000)
        edit(cluster, "limits:", access("ann") + "limits:")
        await send_sighup(cluster)
        with pytest.raises(redis.ConnectionError):
            await bob.get("bob")
        assert await ann.client_id() == connection


async def rotate_the_secret(cluster: LocalCluster) -> None:
    steps = [
        f"secret: {OLD}\n",
        f"secret: {OLD}\nsecondary_secret: {NEW}\n",
        f"secret: {NEW}\nsecondary_secret: {OLD}\n",
        f"secret: {NEW}\n",
    ]
    for before, after in itertools.pairwise(steps):
        edit(cluster, before, after)
        await send_sighup(cluster)


async def test_changing_settings_of_a_running_cluster_loses_no_lock_and_causes_no_election(
    new_cluster: ClusterFactory,
) -> None:
    """Revoking a credential and changing the nodes' shared secret must cost a running cluster no lock and no election.

    At the end, a node joins that knows only the new secret, and whose config file allows only one held lock. It must
    adopt the cluster's limits, or it would compute different lock holders from the Raft log than the other nodes.
    """
    timing = "timing: {heartbeat_ms: 200, election_ms_min: 1000, election_ms_max: 1300}\n"
    settings = f"{timing}secret: {OLD}\n{access('ann', 'bob')}limits: {{sessions_max: 500}}"
    async with (
        new_cluster(settings=settings, redis=True) as cluster,
        holdfast.connect(cluster.endpoints, ttl=60, timeout=60, token=ANN) as client,
        client.lock("held") as held,
    ):
        await until(lambda: all("limits_changed" in cluster.log(name) for name in cluster.names))
        term = (await call(cluster, "n1", "/v1/cluster"))["term"]
        async with load(client) as tokens:
            await revoke_a_redis_client(cluster)
            await rotate_the_secret(cluster)
            granted = len(tokens)
            await until(lambda granted=granted: len(tokens) > granted + 5)
        assert not any("limits_differ_from_file" in cluster.log(name) for name in cluster.names)
        edit(cluster, "sessions_max: 500", "keys_held_max: 1")
        cluster.add_node_to_config("n4")
        await cluster.start_without_waiting("n4")
        await until(lambda: '"serving"' in cluster.log("n4"))
        assert (await call(cluster, "n1", "/v1/cluster"))["term"] == term
        n4 = load_config(cluster.config_path, {}).node("n4")
        member = {"node": "n4", "raft": str(n4.raft), "http": cluster.url("n4")}

        async def try_to_add() -> bool:
            return "code" not in await call(cluster, "n1", "/v1/cluster/members/add", member)

        await until(try_to_add)
        await until(lambda: "limits_differ_from_file" in cluster.log("n4"))
        assert "initial_limits_adopted" in cluster.log("n4")
        for key, token in (("held", held.token), ("bob", None)):
            holders = [
                (await call(cluster, name, f"/v1/locks?key={key}"))["holders"][0]
                for name in ("n1", "n4")
            ]
            assert len({(each["token"], each["session_ref"]) for each in holders}) == 1
            assert token in (None, holders[0]["token"])
