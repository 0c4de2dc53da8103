"""Tests of three real nodes whose machines do not have the addresses that they announce."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import shutil
import subprocess
from pathlib import Path

import pytest
import trustme

import holdfast
from holdfast_coordinator.local_cluster import LocalClusterError, find_free_ports
from holdfast_jepsen.live.net import namespaces
from holdfast_jepsen.live.net.network import CLIENTS
from kit.command import holdfast_command, wait_for_healthy_members
from kit.proxy import Proxy
from kit.requirements import cannot_run
from kit.waiting import until

pytestmark = pytest.mark.timeout(240)

NAMES = ("n1", "n2", "n3")
BEARER = "holdfast_the-operator-of-a-test"
SECURITY = f"""
secret: correct-horse-battery-staple
raft_tls: {{ca: ca.pem, certificate: "{{node}}.pem", key: "{{node}}.key"}}
http_tls: {{certificate: "{{node}}.pem", key: "{{node}}.key"}}
access:
  identities:
    - name: operator
      bearer_sha256: ["{hashlib.sha256(BEARER.encode()).hexdigest()}"]
      may: [{{rights: [acquire, read, force, admin]}}]
"""


async def serve_through_a_failover(cluster):
    """Take locks at every announced address, reload, kill the leader, and bring it back."""
    for name in NAMES:
        credentials = holdfast.credentials_from_environment(os.environ)
        options = {"token": credentials.token, "tls": credentials.tls, "timeout": 60}
        async with holdfast.connect(cluster.url(name), **options) as hf, hf.lock(name) as grant:
            assert grant.fence > 0
    async with holdfast.connect(timeout=60) as hf:
        status = await until(hf.status, lambda status: status.leader)
    assert [node.http for node in status.nodes] == [cluster.url(name) for name in NAMES]
    exit_code, output = await holdfast_command("reload")
    assert (exit_code, "restart" in output) == (0, False), output

    async with holdfast.connect(ttl=60, timeout=60) as hf, hf.lock("held") as held:
        await cluster.kill(status.leader)
        await cluster.start(status.leader)
        async with hf.lock("later") as later:
            assert later.token > held.token
        assert held.remaining() > 0
    await wait_for_healthy_members()


@pytest.mark.parametrize(
    "old_node", [None, pytest.param("n2", marks=pytest.mark.release)], ids=["new", "mixed"]
)
async def test_nodes_serve_behind_forwarded_ports(
    new_prefixed_cluster, monkeypatch, checkout, old_node
):
    """The proxies stand for `docker run -p`. A node of the previous release must not notice that its peers are behind them."""
    cluster = new_prefixed_cluster()
    async with contextlib.AsyncExitStack() as stack:
        for name in NAMES:
            if name == old_node:
                source_roots = f"{checkout}/client:{checkout}/coordinator"
                cluster.prefixes[name] = ("env", f"PYTHONPATH={source_roots}")
                continue
            http, raft = find_free_ports(2)
            for announced, port in ((cluster._http, http), (cluster._raft, raft)):
                proxy = await stack.enter_async_context(Proxy(port))
                announced[name] = f"127.0.0.1:{proxy.port}"
            listen = f"http=127.0.0.1:{http},raft=127.0.0.1:{raft}"
            cluster.prefixes[name] = ("env", f"HOLDFAST_LISTEN={listen}")
        monkeypatch.setenv("HOLDFAST_ENDPOINTS", cluster.endpoints)
        async with cluster:
            await serve_through_a_failover(cluster)


def run_command(*words, text=""):
    subprocess.run(words, input=text, text=True, check=True, timeout=60)  # noqa: S603 - ours


def translate_addresses(network, public_hosts):
    """Make the clients' namespace a NAT router. It also changes the Raft port, and lets no node reach its own public address."""
    router = network.client_address(CLIENTS).partition(":")[0]
    rules = []
    for name, public in public_hosts.items():
        private = network.client_address(name).partition(":")[0]
        others = f"ip saddr != {private} ip daddr {public}"
        rules.append(f"{others} tcp dport 17701 dnat to {private}:7701")
        rules.append(f"{others} tcp dport {{ 7601, 7801 }} dnat to {private}")
        run_command(*network.command_prefix(name), "ip", "route", "add", "default", "via", router)
        run_command("ip", "route", "add", public, "dev", "br0")
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
    translations = "; ".join(rules)
    table = f"""
    table ip nat {{
      chain forwarded {{ type nat hook prerouting priority -100; {translations}; }}
      chain local {{ type nat hook output priority -100; {translations}; }}
      chain source {{ type nat hook postrouting priority 100; masquerade; }}
    }}
    """
    run_command("nft", "--file", "-", text=table)


@pytest.mark.release
@pytest.mark.usefixtures("external_programs", "root_privileges")
async def test_nodes_serve_behind_nat_once_they_are_told_where_to_listen(
    new_prefixed_cluster, tmp_path, monkeypatch
):
    if (reason := namespaces.unavailable_reason()) or not shutil.which("nft"):
        cannot_run("nat", reason or "nft is missing; run `make programs`")
    public_hosts = {name: f"198.51.100.{number}" for number, name in enumerate(NAMES, 1)}
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    tls = holdfast.tls_context(ca_file=tmp_path / "ca.pem")
    cluster = new_prefixed_cluster(settings=SECURITY, tls=tls, redis=True)
    for name, host in public_hosts.items():
        leaf = authority.issue_cert(name, host)
        leaf.cert_chain_pems[0].write_to_path(tmp_path / f"{name}.pem")
        leaf.private_key_pem.write_to_path(tmp_path / f"{name}.key")
        cluster._http[name], cluster._raft[name] = f"{host}:7601", f"{host}:17701"
        cluster.redis[name] = f"{host}:7801"
    monkeypatch.setenv("HOLDFAST_ENDPOINTS", cluster.endpoints)
    monkeypatch.setenv("HOLDFAST_BEARER", BEARER)
    monkeypatch.setenv("HOLDFAST_CA_FILE", str(tmp_path / "ca.pem"))

    async with namespaces.NamespaceNetwork(NAMES) as network:
        translate_addresses(network, public_hosts)
        cluster.prefixes = {name: network.command_prefix(name) for name in NAMES}
        with pytest.raises(LocalClusterError, match=r"no such address.*HOLDFAST_LISTEN=0\.0\.0\.0"):
            await cluster.__aenter__()

        for name in NAMES:
            cluster.prefixes[name] += ("env", "HOLDFAST_LISTEN=0.0.0.0,raft=0.0.0.0:7701")
        async with cluster:
            await serve_through_a_failover(cluster)
            reader, writer = await asyncio.open_connection(public_hosts["n1"], 7801, ssl=tls)
            writer.write(b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n")
            assert (await reader.readline()).startswith(b"-NOAUTH")
            writer.transport.abort()
