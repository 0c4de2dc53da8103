"""Tests of three real nodes that serve HTTPS and require authentication."""

from __future__ import annotations

import asyncio
import hashlib
import json
from pathlib import Path
from signal import Signals

import aiohttp
import pytest
import trustme

import holdfast
from kit.cluster import ClusterFactory
from kit.command import holdfast_command
from kit.waiting import until

pytestmark = pytest.mark.timeout(240)

TRIES = 10
UNREACHABLE = 69
OPERATOR = "holdfast_the-operator-of-a-test"

SETTINGS = f"""
http_tls: {{certificate: "tls/{{node}}.pem", key: "tls/{{node}}.key", ca: callers.pem}}
access:
  identities:
    - name: worker
      certificate_names: [worker.example]
      may: [{{rights: [acquire], prefixes: [payments/]}}]
    - name: operator
      bearer_sha256: [{hashlib.sha256(OPERATOR.encode()).hexdigest()}]
      may: [{{rights: [read, force]}}, {{rights: [admin]}}]
"""


def issue(ca: trustme.CA, path: Path, name: str) -> None:
    leaf = ca.issue_cert(name)
    leaf.cert_chain_pems[0].write_to_path(path.with_suffix(".pem"))
    leaf.private_key_pem.write_to_path(path.with_suffix(".key"))


async def answer(environ: dict[str, str], *arguments: str) -> str:
    """Run a `holdfast` command, retrying while the cluster is unreachable, and return its output."""
    for _ in range(TRIES):
        exit_code, said = await holdfast_command(*arguments, environ=environ)
        if exit_code != UNREACHABLE:
            break
    assert exit_code == 0, said
    return said


def gets_a_stream_of_its_own(endpoints: str, tls: object) -> bool:
    """Acquire locks repeatedly, and return whether the calling thread eventually gets its own TLS stream."""
    with holdfast.connect_sync(endpoints, tls=tls, ttl=60, timeout=40) as worker:
        for _ in range(200):
            with worker.lock("payments/blocking"):
                streams = worker._thread.driver._streams
            if streams._local.slot.stream is not None:
                return True
    return False


async def test_https_clients_survive_failover_and_certificate_rotation(
    tmp_path: Path, new_cluster: ClusterFactory
) -> None:
    """On an HTTPS cluster, a worker with a client certificate must keep its lock when the leader is killed.

    An operator with an access token must be able to release a lock by force, and callers without credentials must be
    refused. All nodes must then switch to certificates of another authority without a restart.
    """
    ca, callers, newer = trustme.CA(), trustme.CA(), trustme.CA()
    (tmp_path / "tls").mkdir()
    callers.cert_pem.write_to_path(tmp_path / "callers.pem")
    ca.cert_pem.write_to_path(tmp_path / "ca.pem")
    for node in ("n1", "n2", "n3"):
        issue(ca, tmp_path / "tls" / node, "127.0.0.1")
    issue(callers, tmp_path / "worker", "worker.example")
    (tmp_path / "bearer").write_text(OPERATOR)
    probe = holdfast.tls_context(ca_file=tmp_path / "ca.pem")
    shown = holdfast.tls_context(
        ca_file=tmp_path / "ca.pem",
        certificate_file=tmp_path / "worker.pem",
        key_file=tmp_path / "worker.key",
    )
    environ = {
        "HOLDFAST_BEARER_FILE": str(tmp_path / "bearer"),
        "HOLDFAST_CA_FILE": str(tmp_path / "ca.pem"),
    }
    async with new_cluster(settings=SETTINGS, tls=probe) as cluster:
        assert cluster.endpoints.startswith("https://")
        environ["HOLDFAST_ENDPOINTS"] = cluster.endpoints
        assert await asyncio.to_thread(gets_a_stream_of_its_own, cluster.endpoints, shown)
        async with holdfast.connect(cluster.endpoints, tls=shown, ttl=60, timeout=40) as worker:
            async with worker.lock("payments/1") as grant:
                said = await answer(environ, "status", "--json")
                await cluster.kill(json.loads(said)["leader"], Signals.SIGKILL)
                async with worker.lock("payments/2", wait=40):
                    assert grant.remaining() > 0
                assert "payments/1" in await answer(environ, "ls", "--json")
                with pytest.raises(holdfast.NotAllowed):
                    await worker.read_lock("payments/1")
                with pytest.raises(holdfast.NotAllowed):
                    await worker.acquire_lock("invoices/1")
            assert await worker.acquire_lock("payments/3")
            token = json.loads(await answer(environ, "show", "payments/3", "--json"))["holders"][0]
            force = ("force", "payments/3", "--reason", "a test", "--operator", "Ann")
            await answer(environ, *force, "--token", str(token["token"]))  # may be said again
        logs = await until(
            lambda: "".join(map(cluster.log, cluster.names)),
            lambda text: '"outcome": "done"' in text,
        )
        audits = [json.loads(line) for line in logs.splitlines() if '"event": "audit"' in line]
        assert ("operator", "done") in [(each["identity"], each["outcome"]) for each in audits]
        assert "payments" not in logs
        assert OPERATOR not in logs
        exit_code, said = await holdfast_command(
            "ls", environ=environ | {"HOLDFAST_BEARER_FILE": ""}
        )
        assert (exit_code, "unauthenticated" in said) == (1, True), said
        for node in cluster.running:
            issue(newer, tmp_path / "tls" / node, "127.0.0.1")
        newer.cert_pem.write_to_path(tmp_path / "newer.pem")
        await answer(environ | {"HOLDFAST_CA_FILE": str(tmp_path / "newer.pem")}, "ls")
        plain = cluster.url(cluster.running[0]).replace("https", "http")
        async with aiohttp.ClientSession() as http, http.get(plain) as refusal:
            assert (refusal.status, "write https://" in await refusal.text()) == (400, True)
