"""Tests of an upgrade with an outage: real nodes of this release start on the data directories of each earlier one."""

from __future__ import annotations

import kept
import pytest
from long_runs import NodeApi

import holdfast
from holdfast.table.formats.levels import HIGHEST_LEVEL, LOWEST_SERVED_LEVEL
from kit.waiting import until

pytestmark = pytest.mark.timeout(240)


async def read_held(api, name):
    """Return the token of each frozen lock at a node, and the checkpoints."""
    locks = (await api.get(name, "/v1/locks", prefix="", limit="1000"))["locks"]
    locks = [each for each in locks if "kept" in each["key"]]
    held = {each["key"]: each["holders"][0]["token"] for each in locks if each["holders"]}
    notes = {each["key"]: each["checkpoint"]["value"] for each in locks if each["checkpoint"]}
    return held, notes


async def read_level(api, name):
    return (await api.get(name, "/v1/cluster/node"))["format_levels"]["current"]


@pytest.mark.sampled("is_one_down")
@pytest.mark.parametrize("is_one_down", [False, True], ids=["all-nodes", "one-node-down"])
@pytest.mark.parametrize(("level", "release"), kept.RELEASES)
async def test_nodes_serve_the_locks_in_the_directories_of_an_earlier_release(
    level, release, is_one_down, tmp_path, new_cluster
):
    told = kept.read_json(level, "cluster.json", release)
    kept.unpack_directories(level, tmp_path, release)
    cluster = new_cluster(name="kept", settings="epoch: 1")  # the log has the ports of its time
    late = [cluster.names[level % 3]] if is_one_down else []
    first = [name for name in cluster.names if name not in late]
    charges = []
    cluster.write_config()
    try:
        await cluster.start(*first)
        async with NodeApi(cluster) as api, holdfast.connect(cluster.endpoints) as client:

            @client.once("payments/{order}")
            async def collect(order):
                charges.append(order)
                return holdfast.current_grant().token

            for name in first:
                assert await read_level(api, name) >= LOWEST_SERVED_LEVEL
                assert await read_held(api, name) == (told["held"], told["checkpoint"])
            assert not await client.acquire_lock("kept/3")
            token = await collect("after the upgrade")
            assert token > max(told["held"].values())

            for name in late:
                await cluster.start(name)
                assert await read_held(api, name) == (told["held"], told["checkpoint"])

            async def is_at_highest_level():
                return {await read_level(api, name) for name in cluster.names} == {HIGHEST_LEVEL}

            await until(is_at_highest_level)
            await cluster.kill(first[0])
            assert await collect("after the upgrade") == token
            assert charges == ["after the upgrade"]
            release_request = {"session": told["session"], "token": told["held"]["kept/3"]}
            await api.post("/v1/locks/release", release_request)
            assert await client.acquire_lock("kept/3")
            await client.release_lock("kept/3")
    finally:
        await cluster.stop()
