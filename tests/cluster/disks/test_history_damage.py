"""Tests that a real node with a damaged history keeps serving, salvages the history and reports the gap."""

import asyncio
import json
import shutil

import aiohttp
import pytest

import holdfast
from kit.command import run
from kit.waiting import until

pytestmark = pytest.mark.timeout(240)


async def command(*arguments):
    return await asyncio.to_thread(run, *arguments)


async def test_node_serves_and_reports_the_gap_after_damage_to_its_history(
    tmp_path, new_cluster, caplog
):
    """If a node's stored history of lock events is damaged, the node must keep serving and report which events are lost.

    This is the hardest case: there is no other node to repair the history from, and the node is idle, so it has to add
    an entry to its Raft log itself before it can write a new snapshot.
    """
    settings, file = "limits: {trail_blocks_max: 1}", tmp_path / "events.jsonl"
    async with new_cluster(tmp_path / "cluster", nodes=1, settings=settings) as cluster:
        endpoints = "--endpoints", cluster.endpoints

        async def lock(client, key):
            async with client.lock(key):
                pass

        # With a long owner, each block of events has a checksum of its own.
        async with holdfast.connect(cluster.endpoints, owner="w" * 100) as client:
            await lock(client, "first")
            for _ in range(4):
                await asyncio.gather(*(lock(client, f"jobs/{number}") for number in range(100)))
        assert (await command("backup", tmp_path / "backup", *endpoints)).exit_code == 0

        table = max(cluster.data_dir("n1").glob("store-*/history/*.sst"))
        with table.open("r+b") as damaged:
            damaged.write(b"\xff" * 16)
        url = f"{cluster.url('n1')}/v1/history?key=first&consistency=local"
        async with aiohttp.ClientSession() as http:
            async with http.get(url) as response:
                assert response.status == 503
                assert "history is damaged" in (await response.json())["detail"]
            await until(lambda: "history_has_gap" in cluster.log("n1"))
            async with http.get(f"{cluster.url('n1')}/metrics") as response:
                metrics = await response.text()
        assert "holdfast_history_gaps 1" in metrics
        assert "holdfast_history_damaged 0" in metrics

        gap = "revisions 1 to 256"
        assert gap in (await command("history", "first", "--json", *endpoints)).stderr
        assert gap in " ".join((await command("doctor", *endpoints)).output.split())
        exported = await command("history", "export", file, *endpoints)
        assert (exported.exit_code, gap in exported.stderr) == (0, True)
        verified = await command("history", "verify", file, "--json")
        assert (verified.exit_code, json.loads(verified.stdout)["gaps"]) == (3, [[1, 256]])
        assert (await command("backup", tmp_path / "backup", *endpoints)).exit_code == 0

        await cluster.kill("n1")
        shutil.rmtree(max(cluster.data_dir("n1").glob("store-*/history")))
        await cluster.start("n1")
        async with holdfast.connect(cluster.endpoints) as client:
            await lock(client, "first")
            await until(lambda: cluster.log("n1").count("history_salvaged") == 2)
            assert [each.revision async for each in client.history("first")] == [803, 804]
        assert "revisions 1 to 512" in caplog.text
        assert "store_damaged" not in cluster.log("n1")
