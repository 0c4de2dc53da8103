"""Tests of three real nodes whose snapshots fail, first on all of them and then only on the leader."""

from __future__ import annotations

import asyncio
import contextlib
import sys

import aiohttp
import pytest

import holdfast
from kit.waiting import until

pytestmark = pytest.mark.timeout(600)

SITE_CUSTOMIZE = """
import os, sys
if "holdfast_coordinator.node.compaction" in sys.orig_argv:
    if os.path.exists(os.path.join(os.path.dirname(__file__), f"broken-{os.getppid()}")):
        print("the installation is broken", flush=True)
        os._exit(1)
elif "--config" in sys.orig_argv:
    from holdfast_coordinator.raft.snapshot import compaction
    compaction.DUE_BYTES_MIN, compaction.URGENT_RETRY_SECONDS = 1 << 20, 0.5
"""
"""A snapshot subprocess fails while its node has a marker file. A node's backlog is full at 2.25 MiB."""

RESULT = "r" * 4_000
PAYMENTS_FOR_FULL_BACKLOG = 330


async def run_doctor(cluster):
    command = ("-m", "holdfast", "doctor", "--json", "--endpoints", cluster.endpoints)
    process = await asyncio.create_subprocess_exec(
        sys.executable, *command, stdout=asyncio.subprocess.PIPE
    )
    return (await process.communicate())[0].decode()


async def test_failing_snapshots_stop_new_work_only_while_a_quorum_needs_their_node(
    new_cluster, tmp_path, monkeypatch
):
    (tmp_path / "sitecustomize.py").write_text(SITE_CUSTOMIZE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    async with (
        new_cluster(tmp_path / "cluster", settings="snapshots: {after_mib: 1}") as cluster,
        aiohttp.ClientSession() as http,
        holdfast.connect(cluster.endpoints, ttl=60) as client,
        contextlib.AsyncExitStack() as stack,
    ):
        markers = {name: tmp_path / f"broken-{cluster.pid(name)}" for name in cluster.names}

        async def read_report(name):
            async with http.get(f"{cluster.url(name)}/v1/cluster/node") as response:
                return await response.json()

        async def read_states():
            return {name: (await read_report(name))["throttle"]["state"] for name in cluster.names}

        async def pay(key):
            async with client.lock(key, wait=60) as grant:
                await grant.complete(RESULT, retain=3_600)

        # Work that has begun is never refused, so it can fill the backlog at once.
        locks = [client.lock(f"a/{each}") for each in range(PAYMENTS_FOR_FULL_BACKLOG + 1)]
        grants = await asyncio.gather(*map(stack.enter_async_context, locks))
        last = grants.pop()
        for marker in markers.values():
            marker.touch()
        await asyncio.gather(*(each.complete(RESULT, retain=3_600) for each in grants))
        await until(read_states, lambda states: set(states.values()) == {"refusing"})
        for name in cluster.names:
            await until(lambda name=name: "taking a snapshot failed" in cluster.log(name))
        body = {"keys": ["new"], "ttl_ms": 10_000}
        async with http.post(f"{cluster.url('n2')}/v1/locks/acquire", json=body) as response:
            assert response.status == 503
            assert "because the snapshots of n" in (await response.json())["detail"]
        await last.complete(RESULT, retain=3_600)
        assert (await run_doctor(cluster)).count("the installation is broken") == 3

        broken = (await read_report("n1"))["leader"]
        for name in set(cluster.names) - {broken}:
            markers[name].unlink()
        expected = dict.fromkeys(cluster.names, "none") | {broken: "paused"}
        await until(read_states, expected.__eq__, seconds_max=200)
        await asyncio.gather(*(pay(f"b/{each}") for each in range(20)))
        paused = await read_report(broken)
        assert (paused["ready"], paused["locks"]["done"]) == (False, PAYMENTS_FOR_FULL_BACKLOG + 1)

        markers[broken].unlink()
        await until(
            lambda: read_report(broken),
            lambda report: report["ready"] and report["locks"]["done"] == len(grants) + 21,
            seconds_max=200,
        )
