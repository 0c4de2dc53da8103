"""Tests that real nodes, and `holdfast up`, start, serve and stop while nobody reads their output."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import signal
import sys

import aiohttp
import pytest
import redis.asyncio

import holdfast
from holdfast_coordinator.local_cluster import find_free_ports
from holdfast_jepsen.live.log_collector import LogCollector
from holdfast_jepsen.live.processes import list_children
from kit.waiting import is_listening, until

pytestmark = pytest.mark.usefixtures("node_processes")

NOISY_SCRIPT = "for i = 1, 16 do redis.log(redis.LOG_WARNING, string.rep('\\1', 1000)) end"


@pytest.fixture
async def collector(tmp_path):
    """Yield the collector of n1.log, which has stopped reading."""
    with contextlib.closing(LogCollector(tmp_path / "n1.log")) as collector:
        collector.stop_reading()
        yield collector


async def read_metric(cluster, name):
    async with aiohttp.request("GET", f"{cluster.url('n1')}/metrics") as response:
        return float(re.search(f"\nholdfast_{re.escape(name)} (.*)", await response.text())[1])


@contextlib.asynccontextmanager
async def run_command(output, *arguments):
    with output:
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "holdfast", *arguments, stdout=output, stderr=output
        )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def test_node_with_an_unread_log_serves_takes_snapshots_reports_its_loss_and_stops(
    new_collected_cluster, collector
):
    settings = "snapshots: {after_entries: 20, keep_entries: 10}"
    async with new_collected_cluster(collector, settings=settings, redis=True) as cluster:
        async with redis.asyncio.from_url(f"redis://{cluster.redis['n1']}") as scripts:

            async def log_and_count_drops():
                for _ in range(20):
                    await scripts.eval(NOISY_SCRIPT, 0)
                return await read_metric(cluster, 'log_lines_dropped_total{kind="routine"}')

            await until(log_and_count_drops)
        cluster.signal("n1", signal.SIGHUP)
        before = await read_metric(cluster, "snapshot_index")
        async with holdfast.connect(cluster.endpoints) as client:

            async def lock_and_read_snapshot_index():
                async with client.lock("job"):
                    return await read_metric(cluster, "snapshot_index")

            await until(lock_and_read_snapshot_index, lambda index: index > before)
        assert cluster.log("n1") == ""

        collector.resume_reading()
        events = ("log_lines_dropped", "config_reloaded", "snapshot_taken")
        await until(
            lambda: cluster.log("n1"),
            lambda log: all(event in log for event in events),
        )

        collector.stop_reading()
        cluster.signal("n1", signal.SIGTERM)
        assert await cluster.wait_for_exit("n1") == 0


async def test_node_with_a_bad_configuration_exits_although_its_log_is_unread(tmp_path, collector):
    config = tmp_path / "cluster.yml"
    config.write_text("nodes: 3\n")
    async with run_command(
        collector.open_pipe(), "serve", "--node", "n1", "--config", config
    ) as node:
        assert await node.wait() == 2


@pytest.mark.parametrize("pipe", ["full", "closed"])
async def test_up_restarts_and_stops_its_node_although_its_output_is_unread(
    tmp_path, collector, pipe
):
    http, raft = find_free_ports(2)
    config = tmp_path / "cluster.yml"
    config.write_text(
        f"cluster: c\ndata_dir: data\nnodes: [{{name: n1, http: '127.0.0.1:{http}', raft: '127.0.0.1:{raft}'}}]\n"
    )
    if pipe == "full":
        output = collector.open_pipe()
    else:
        reader, writer = os.pipe()
        os.close(reader)
        output = os.fdopen(writer, "wb")
    async with run_command(output, "up", "--logs", "--config", config) as up:
        await until(lambda: is_listening(http))
        (node,) = list_children(up.pid)
        os.kill(node, signal.SIGKILL)
        await until(lambda: set(list_children(up.pid)) - {node})
        up.terminate()
        assert await up.wait() == 0
