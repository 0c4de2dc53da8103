"""Tests of a rolling upgrade under load from real nodes of the previous release, and of the way back."""

from __future__ import annotations

import asyncio
import shutil
from signal import Signals

import aiohttp
import pytest
from long_runs import FREQUENT_SNAPSHOTS, LockLoad, NodeApi, RecordLoad
from previous_release import PREVIOUS

import holdfast
from holdfast.table.formats.levels import HIGHEST_LEVEL, LOWEST_SERVED_LEVEL
from kit.command import run, run_for_json
from kit.nodes import leader_of
from kit.waiting import until

pytestmark = pytest.mark.timeout(300)


class Upgrade:
    """The nodes of a cluster of the previous release, each of which can be restarted with either release."""

    def __init__(self, new_prefixed_cluster, checkout, settings="", **options):
        self.cluster = new_prefixed_cluster(settings=f"{FREQUENT_SNAPSHOTS}\n{settings}", **options)
        self._previous = ("env", f"PYTHONPATH={checkout}/client:{checkout}/coordinator")
        self.cluster.prefixes = dict.fromkeys(self.cluster.names, self._previous)

    async def restart(self, name, version, api, load):
        """Restart a node as `version`, and check that the load goes on for a further snapshot without losing a lock."""
        async with load.measure(f"{name} runs {version}"):
            await self.cluster.kill(name, Signals.SIGTERM)
            self.cluster.prefixes[name] = self._previous if version == PREVIOUS.version else ()
            await self.cluster.start(name)
        assert (await api.get(name, "/v1/cluster/node"))["version"] == version

    async def list_leader_first(self):
        async with aiohttp.ClientSession() as http:
            leader = await leader_of(self.cluster, http)
        return sorted(self.cluster.names, key=leader.__ne__)

    async def wait_for_level(self, api, level):
        async def is_reached():
            reports = [await api.get(name, "/v1/cluster/node") for name in self.cluster.names]
            return all(each["format_levels"]["current"] == level for each in reports)

        await until(is_reached)


async def test_cluster_of_the_previous_release_upgrades_node_by_node_and_loses_no_lock_or_record(
    new_prefixed_cluster, checkout
):
    upgrade = Upgrade(new_prefixed_cluster, checkout)
    cluster = upgrade.cluster
    async with cluster, NodeApi(cluster) as api, LockLoad(cluster.endpoints).run() as load:
        async with RecordLoad(api).run() as records:
            await load.wait_for_grants()
            assert (await api.get("n1", "/v1/cluster/node"))["version"] == PREVIOUS.version
            for name in reversed(await upgrade.list_leader_first()):
                await upgrade.restart(name, holdfast.__version__, api, load)
            await upgrade.wait_for_level(api, HIGHEST_LEVEL)
        await records.verify_after_restarts()
    assert not any("older release" in cluster.log(name) for name in cluster.names)


@pytest.mark.release
async def test_upgraded_nodes_lead_a_previous_one_and_go_back_while_the_level_is_pinned(
    new_prefixed_cluster, checkout
):
    upgrade = Upgrade(new_prefixed_cluster, checkout, f"format_level_max: {PREVIOUS.level}")
    cluster = upgrade.cluster
    async with cluster, NodeApi(cluster) as api, LockLoad(cluster.endpoints).run() as load:
        async with RecordLoad(api).run() as records:
            *upgraded, previous = await upgrade.list_leader_first()
            for name in upgraded:
                await upgrade.restart(name, holdfast.__version__, api, load)
            await upgrade.restart(previous, PREVIOUS.version, api, load)
            assert (await upgrade.list_leader_first())[0] in upgraded
            for name in upgraded:
                await upgrade.restart(name, PREVIOUS.version, api, load)
        for name in upgraded:
            await records.verify(api, name, list(records.expected), name)


async def test_backup_succeeds_at_the_previous_level_and_counts_once_the_level_has_risen(
    new_prefixed_cluster, checkout, tmp_path
):
    async def command(*words):
        return await asyncio.to_thread(run, *words, "--endpoints", cluster.endpoints)

    async def back_up():
        result = await command("backup", tmp_path / "the.backup")
        assert result.exit_code == 0, result.output
        return "may not know of it" not in result.stderr

    async def has_age():
        return (await api.get("n1", "/v1/cluster/node"))["backups"]["age_ms"] is not None

    async def restart():
        await cluster.kill("n1", Signals.SIGTERM)
        await cluster.start("n1")

    pin = f"format_level_max: {PREVIOUS.level}"
    upgrade = Upgrade(new_prefixed_cluster, checkout, pin, nodes=1)
    cluster = upgrade.cluster
    async with cluster, NodeApi(cluster) as api:
        async with holdfast.connect(cluster.endpoints) as client, client.lock("used"):
            assert (await back_up(), await has_age()) == (True, True)
        cluster.prefixes["n1"] = ()
        await restart()
        assert (await back_up(), await has_age()) == (False, False)
        assert "let the level rise" in (await command("doctor", "--seconds", 0.1)).stdout
        cluster.config_path.write_text(cluster.config_path.read_text().replace(pin, ""))
        await restart()
        await upgrade.wait_for_level(api, HIGHEST_LEVEL)
        assert (await back_up(), await has_age()) == (True, True)
        await restart()
        assert await has_age()


async def test_node_refuses_peers_below_the_served_level_names_the_steps_and_can_go_back(
    new_prefixed_cluster, checkout
):
    pin = f"format_level_max: {LOWEST_SERVED_LEVEL - 1}"
    upgrade = Upgrade(new_prefixed_cluster, checkout, pin)
    cluster = upgrade.cluster
    async with cluster, NodeApi(cluster) as api, holdfast.connect(cluster.endpoints) as client:
        assert await client.acquire_lock("kept")
        grant = client.grant_of("kept")
        name = (await upgrade.list_leader_first())[-1]
        pinned, previous = cluster.config_path.read_text(), cluster.prefixes[name]
        await cluster.kill(name, Signals.SIGTERM)
        cluster.config_path.write_text(pinned.replace(pin, ""))
        cluster.prefixes[name] = ()
        await cluster.start_without_waiting(name)
        await until(lambda: cluster.log(name).count("older release") >= 2)
        assert "stop all nodes, and start this release on their data directories" in cluster.log(
            name
        )

        await cluster.kill(name, Signals.SIGTERM)
        cluster.config_path.write_text(pinned)
        cluster.prefixes[name] = previous
        await cluster.start(name)
        await upgrade.wait_for_level(api, LOWEST_SERVED_LEVEL - 1)
        assert [each.token for each in (await client.read_lock("kept")).holders] == [grant.token]
        await client.release_lock("kept")


async def test_cluster_of_the_previous_release_keeps_shared_redis_databases_also_when_restored(
    new_prefixed_cluster, checkout, tmp_path
):
    """The node has no snapshot, so it leads with an empty lock table, as in a new cluster."""

    async def read_mode():
        await cluster.start("n1")
        async with NodeApi(cluster) as api:
            mode = (await api.get("n1", "/v1/cluster/node"))["redis_databases"]["mode"]
        await cluster.kill("n1", Signals.SIGTERM)
        return mode

    cluster = new_prefixed_cluster(nodes=1, redis=True)
    cluster.prefixes = {"n1": ("env", f"PYTHONPATH={checkout}/client:{checkout}/coordinator")}
    async with cluster:
        await cluster.kill("n1", Signals.SIGTERM)
        cluster.prefixes["n1"] = ()
        assert await read_mode() == "shared"

        backup, original = tmp_path / "the.backup", cluster.config_path.read_text()
        run_for_json("backup", "--data-dir", cluster.data_dir("n1"), backup)
        for incarnation, source, mode in (
            (1, (backup, "--holds", "drop"), "shared"),
            (2, ("--without-backup",), "separate"),
        ):
            shutil.rmtree(cluster.data_dir("n1"))
            cluster.config_path.write_text(f"{original}incarnation: {incarnation}\n")
            run_for_json("restore", *source, "--config", cluster.config_path)
            assert await read_mode() == mode
