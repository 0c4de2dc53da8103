"""Follows "Secure a cluster that already serves" of docs/operations/security.md, and checks what it says is interrupted."""

from __future__ import annotations

import asyncio
import re
import shutil
from pathlib import Path

import aiohttp
import pytest
import yaml

import holdfast
from holdfast_coordinator.config import INSECURE
from kit.command import holdfast_command, run_for_json, wait_for_healthy_members

pytestmark = pytest.mark.timeout(240)

PAGE = (Path(__file__).parents[2] / "docs/operations/security.md").read_text(encoding="utf-8")


def prepare_files(cluster, bundles):
    """Do steps 1 and 2, and return the path of secure.yml. One folder stands for all three machines."""
    settings = yaml.safe_load(cluster.config_path.read_text())
    hosts = [f"{node['http']}:{node['raft'].partition(':')[2]}" for node in settings["nodes"]]
    run_for_json("init", *hosts, "--directory", bundles)
    for name in cluster.names:
        shutil.copy(bundles / name / "cluster.secret", cluster.directory)
        shutil.copytree(bundles / name / "tls", cluster.directory / "tls", dirs_exist_ok=True)
    (sections,) = re.findall(r"remove `insecure`, and add the bundle's (.*?)\. ", PAGE)
    issued = yaml.safe_load((bundles / "n1/cluster.yml").read_text())
    del settings["insecure"]
    settings |= {name: issued[name] for name in re.findall(r"`(\w+)`", sections)}
    secure = cluster.directory / "secure.yml"
    secure.write_text(yaml.safe_dump(settings))
    assert run_for_json("config", "check", secure)["warnings"] == []
    return secure


def use_bundle(bundle, cluster, monkeypatch):
    monkeypatch.setenv("HOLDFAST_ENDPOINTS", cluster.endpoints)
    monkeypatch.setenv("HOLDFAST_CA_FILE", str(bundle / "ca.pem"))
    monkeypatch.setenv("HOLDFAST_BEARER_FILE", str(bundle / f"{bundle.name}.token"))


async def fetch_cluster_id(cluster, **headers):
    url, body = f"{cluster.url('n1')}/v1/sessions", {"owner": "test", "ttl_ms": 1_000}
    async with (
        aiohttp.ClientSession(headers=headers, raise_for_status=True) as http,
        http.post(url, json=body, ssl=cluster._tls or True) as response,
    ):
        return (await response.json())["cluster_id"]


async def test_secured_cluster_keeps_its_records_and_ends_the_work_that_was_not_stopped(
    new_cluster, tmp_path, monkeypatch
):
    bundles, runs, is_running = tmp_path / "bundles", [], asyncio.Event()

    def define_job(client):
        @client.once("jobs/{name}")
        async def job(name):
            runs.append(name)
            if name == "unfinished":
                is_running.set()
                await asyncio.Event().wait()
            return holdfast.current_grant().token

        return job

    cluster = new_cluster(tmp_path / "cluster", settings=f"insecure: {INSECURE}")
    async with cluster, holdfast.connect(cluster.endpoints, ttl=5, timeout=30) as forgotten:
        secure = prepare_files(cluster, bundles)
        async with holdfast.connect(cluster.endpoints, timeout=60) as worker:
            token_before = await define_job(worker)("done")
        cluster_id = await fetch_cluster_id(cluster)
        unfinished = asyncio.create_task(define_job(forgotten)("unfinished"))
        await is_running.wait()

        await cluster.stop()
        secure.replace(cluster.config_path)
        cluster._tls = holdfast.tls_context(ca_file=bundles / "operator/ca.pem")
        await cluster.start(*cluster.names)

        use_bundle(bundles / "operator", cluster, monkeypatch)
        await wait_for_healthy_members()
        with pytest.raises(holdfast.LockLost):
            await unfinished

        use_bundle(bundles / "workers", cluster, monkeypatch)
        async with holdfast.connect(timeout=60) as worker:
            job = define_job(worker)
            assert await job("done") == token_before
            assert await job("later") > token_before
            with pytest.raises(holdfast.InDoubt):
                await job("unfinished")
            info = await worker.status()
        assert runs == ["done", "unfinished", "later"]
        token = (bundles / "workers/workers.token").read_text().strip()
        assert await fetch_cluster_id(cluster, Authorization=f"Bearer {token}") == cluster_id
        assert [node.http for node in info.nodes] == [cluster.url(name) for name in cluster.names]
        monkeypatch.delenv("HOLDFAST_BEARER_FILE")
        exit_code, output = await holdfast_command("ls")
        assert (exit_code, "unauthenticated" in output) == (1, True), output
