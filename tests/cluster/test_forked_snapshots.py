"""Tests that real nodes fork their snapshots safely under load, with TLS, and under the restrictions of the systemd unit."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import aiohttp
import pytest
import trustme

import holdfast
from holdfast_coordinator.local_cluster import LocalCluster
from kit import unit_sandbox
from kit.strict_clusters import SandboxedCluster, WarningCluster, build_sandbox_command
from kit.waiting import until

pytestmark = [pytest.mark.timeout(240), pytest.mark.usefixtures("node_processes")]

SNAPSHOTS = 3
WORKERS = 8
SETTINGS = """
snapshots: {after_entries: 100}
http_tls: {certificate: "{node}.pem", key: "{node}.key"}
raft_tls: {certificate: "{node}.pem", key: "{node}.key", ca: ca.pem}
"""
CONTROL = """
import ctypes, errno, os, sys
libc = ctypes.CDLL(None, use_errno=True)
for call in (
    lambda: libc.chown(sys.argv[1].encode(), -1, -1),  # in @privileged
    lambda: libc.mincore(None, 0, None),  # not in @system-service
    lambda: libc.mmap(None, 4096, 7, 0x22, -1, None),  # writable and executable
    lambda: libc.syscall(435, None, 0),  # clone3, without arguments
    lambda: libc.access(os.path.dirname(sys.argv[1]).encode() + b"/writable", os.W_OK),
):
    print(errno.errorcode[ctypes.get_errno()] if call() == -1 else "ok")
"""


@pytest.fixture
def sandbox(root_privileges: None, external_programs: None) -> None:
    """Skip the test on a machine that cannot build the sandbox."""
    if not shutil.which("systemd-analyze") or subprocess.call(["unshare", "--mount", "true"]):  # noqa: S607 - of the system
        pytest.skip("the sandbox needs systemd-analyze and the privilege to mount")


def issue_certificates(directory: Path) -> None:
    ca = trustme.CA()
    ca.cert_pem.write_to_path(directory / "ca.pem")
    for node in ("n1", "n2", "n3"):
        leaf = ca.issue_cert(node, "127.0.0.1")
        leaf.cert_chain_pems[0].write_to_path(directory / f"{node}.pem")
        leaf.private_key_pem.write_to_path(directory / f"{node}.key")


def find_complaints(cluster: LocalCluster) -> list[str]:
    """Return the nodes' errors, which include failed snapshots, their Python warnings, and any output that is no log record."""
    return [
        line
        for node in cluster.names
        for line in cluster.log(node).split("\n")[:-1]  # the last line may be unfinished
        if not line.startswith("{")
        or json.loads(line)["level"] not in ("info", "warning")
        or "Warning" in line
    ]


async def read_states(cluster: LocalCluster, http: aiohttp.ClientSession) -> set[tuple[int, str]]:
    async def read_state(node: str) -> tuple[int, str]:
        async with http.get(f"{cluster.url(node)}/v1/cluster?state_hash=true") as response:
            view = await response.json()
        return view["applied_index"], view["state_hash"]

    return set(await asyncio.gather(*map(read_state, cluster.names)))


async def check_snapshots(cluster_type: type[LocalCluster], directory: Path) -> None:
    """Load a cluster until every node has taken snapshots, then kill and restart all nodes, and compare their states."""
    issue_certificates(directory)
    tls = holdfast.tls_context(ca_file=directory / "ca.pem")
    receipts: dict[int, str] = {}
    tokens: list[int] = []
    orders, stop = itertools.count(), asyncio.Event()
    async with (
        cluster_type(directory, settings=SETTINGS, tls=tls) as cluster,
        holdfast.connect(cluster.endpoints, tls=tls, ttl=120, timeout=60) as client,
        aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=tls)) as http,
        client.lock("held") as held,
    ):

        @client.once("payments/{order}")
        async def charge(order: int) -> str:
            return os.urandom(20).hex()

        async def work() -> None:
            while not stop.is_set():
                order = next(orders)
                receipts[order] = await charge(order)
                async with client.lock("contended", wait=60) as grant:
                    tokens.append(grant.token)

        def count_snapshots() -> list[int]:
            assert find_complaints(cluster) == []
            return [cluster.log(node).count('"snapshot_taken"') for node in cluster.names]

        async with asyncio.TaskGroup() as tasks:
            for _ in range(WORKERS):
                tasks.create_task(work())
            await until(count_snapshots, lambda counts: min(counts) >= SNAPSHOTS, seconds_max=120)
            stop.set()

        await asyncio.gather(*map(cluster.kill, cluster.names))
        await cluster.start(*cluster.names)

        states = await until(lambda: read_states(cluster, http), lambda got: len(dict(got)) == 1)
        assert len(states) == 1, "the states differ at the same index"
        assert await asyncio.gather(*map(charge, receipts)) == list(receipts.values())
        async with client.lock("contended", wait=60) as grant:
            tokens.append(grant.token)
        assert tokens == sorted(set(tokens))
        async with http.get(f"{cluster.url('n1')}/v1/locks?key=held") as response:
            assert (await response.json())["holders"][0]["token"] == held.token
    assert find_complaints(cluster) == []


async def test_snapshots_under_load_with_tls_survive_a_kill_of_all_nodes(tmp_path: Path) -> None:
    await check_snapshots(WarningCluster, tmp_path)


@pytest.mark.release
@pytest.mark.usefixtures("sandbox")
async def test_snapshots_in_the_units_sandbox_survive_a_kill_of_all_nodes(tmp_path: Path) -> None:
    await check_snapshots(SandboxedCluster, tmp_path)
    assert (tmp_path / "data" / "n1").stat().st_uid == unit_sandbox.NOBODY


@pytest.mark.usefixtures("sandbox")
def test_sandbox_refuses_calls_that_work_outside_it(tmp_path: Path) -> None:
    def run(*command: str) -> str:
        return " ".join(subprocess.check_output(command, text=True).split())  # noqa: S603 - ours

    (tmp_path / "writable").touch()
    (tmp_path / "writable").chmod(0o666)
    inside = build_sandbox_command(tmp_path / "data")
    control = (sys.executable, "-c", CONTROL, str(tmp_path / "data"))
    assert run(*inside, *control) == "EPERM EPERM EPERM ENOSYS EROFS"
    assert run(*control) == "ok ok ok EINVAL ok"
    status = run(*inside, "/bin/cat", "/proc/self/status")
    for field in (f"CapEff: {0:016}", f"CapBnd: {0:016}", "NoNewPrivs: 1"):
        assert field in status
