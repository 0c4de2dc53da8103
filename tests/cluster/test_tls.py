"""Tests of three real nodes that use TLS for their Raft connections."""

from __future__ import annotations

import re
from datetime import UTC, datetime
from pathlib import Path
from signal import Signals

import aiohttp
import pytest
import trustme

from kit.cluster import ClusterFactory
from kit.nodes import acquire_with_retries, leader_of

pytestmark = pytest.mark.timeout(300)

SETTINGS = "raft_tls:\n  ca: ca.pem\n  certificate: tls/{node}.pem\n  key: tls/{node}.key"


def issue(ca: trustme.CA, directory: Path, node: str, *, ends: datetime | None = None) -> None:
    begins = None if ends is None else datetime(2019, 1, 1, tzinfo=UTC)
    leaf = ca.issue_cert(node, not_before=begins, not_after=ends)
    leaf.cert_chain_pems[0].write_to_path(directory / "tls" / f"{node}.pem")
    leaf.private_key_pem.write_to_path(directory / "tls" / f"{node}.key")


async def acquire(http: aiohttp.ClientSession, url: str, key: str) -> int:
    """Acquire `key`, retrying until it is granted, and return the token."""
    body = {"key": key, "ttl_ms": 20_000, "wait_ms": 1_000}
    return int((await acquire_with_retries(http, url, body))["token"])


async def test_tls_cluster_survives_a_leader_kill_and_node_with_expired_certificate_cannot_start(
    tmp_path: Path, new_cluster: ClusterFactory
) -> None:
    ca = trustme.CA()
    (tmp_path / "tls").mkdir()
    ca.cert_pem.write_to_path(tmp_path / "ca.pem")
    for node in ("n1", "n2", "n3"):
        issue(ca, tmp_path, node)
    async with (
        new_cluster(settings=SETTINGS) as cluster,
        aiohttp.ClientSession() as http,
    ):
        tokens = [await acquire(http, cluster.url(node), f"key {node}") for node in cluster.names]
        assert tokens == sorted(set(tokens))
        leader = await leader_of(cluster, http)
        await cluster.kill(leader, Signals.SIGKILL)
        other = cluster.running[0]
        tokens.append(await acquire(http, cluster.url(other), "after the leader"))
        issue(ca, tmp_path, leader, ends=datetime(2020, 1, 1, tzinfo=UTC))
        await cluster.start_without_waiting(leader)
        assert await cluster.wait_for_exit(leader) == 2
        assert f"$.raft_tls.certificate: '{tmp_path}/tls/{leader}.pem'" in cluster.log(leader)
        assert "certificate has expired" in cluster.log(leader)
        issue(ca, tmp_path, leader)
        await cluster.start(leader)
        tokens.append(await acquire(http, cluster.url(leader), "with a new certificate"))
        assert tokens == sorted(set(tokens))
        for node in cluster.running:
            async with http.get(f"{cluster.url(node)}/metrics") as response:
                text = await response.text()
            assert "holdfast_raft_frames_rejected" in text
            assert set(re.findall(r'reason="TLS.* (.+)', text)) == {"0.0"}
            assert "with a new certificate" not in text
