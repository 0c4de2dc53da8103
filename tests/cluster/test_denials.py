"""Tests that commands report a refused credential or a TLS failure as such, and not as an outage."""

from __future__ import annotations

import asyncio
import gc
import hashlib
import json

import aiohttp
import pytest
import trustme
from click.testing import CliRunner

import holdfast
from holdfast.cli.app import command
from holdfast_coordinator.cli.replacement import (
    HttpReplacementApi,
    NodeAddresses,
    UnsafeReplacementError,
)
from kit.command import holdfast_command

TOKEN = "a" * 43
SETTINGS = f"""
http_tls: {{certificate: node.pem, key: node.key, ca: ca.pem}}
access:
  identities:
    - name: shop
      bearer_sha256: [{hashlib.sha256(TOKEN.encode()).hexdigest()}]
      may: [{{rights: [acquire], prefixes: [pay/]}}]
"""
COMMANDS = [
    "status",
    "status --json",
    "status --watch --rounds 1",
    "status --watch --rounds 1 --json",
    "doctor --seconds 0.1",
    "doctor --seconds 0.1 --json",
    "members",
    "reload",
    "limits",
    "step-down",
    "ls",
]


async def run(words, environ):
    return await asyncio.to_thread(CliRunner().invoke, command, words.split(), env=environ)


# A command leaves the shutdown of its TLS connections to the end of its process, which here goes on.
@pytest.mark.filterwarnings("ignore:unclosed:ResourceWarning")
async def test_commands_report_401_403_and_tls_failures_with_a_remedy(tmp_path, new_cluster):
    ca = trustme.CA()
    ca.cert_pem.write_to_path(tmp_path / "ca.pem")
    leaf = ca.issue_cert("127.0.0.1")
    leaf.cert_chain_pems[0].write_to_path(tmp_path / "node.pem")
    leaf.private_key_pem.write_to_path(tmp_path / "node.key")
    foreign = trustme.CA().issue_cert("shop.example")
    foreign.private_key_and_cert_chain_pem.write_to_path(tmp_path / "foreign.pem")
    tls = holdfast.tls_context(ca_file=tmp_path / "ca.pem")
    async with new_cluster(nodes=1, settings=SETTINGS, tls=tls) as cluster:
        untrusting = {"HOLDFAST_ENDPOINTS": cluster.endpoints}
        stranger = untrusting | {"HOLDFAST_CA_FILE": str(tmp_path / "ca.pem")}
        refused = stranger | {"HOLDFAST_CERTIFICATE_FILE": str(tmp_path / "foreign.pem")}
        plain = {"HOLDFAST_ENDPOINTS": cluster.endpoints.replace("https", "http")}
        for environ, commands, remedy, codes in (
            (stranger, COMMANDS, "--bearer-file", {1}),
            (untrusting, [*COMMANDS, "ui --print"], "--ca", {1}),
            (refused, ["status", "members", "ls", "ui --print"], "--cert", {1}),
            (plain, ["status", "doctor --seconds 0.1", "members"], "write https://", {1, 2}),
        ):
            for words in commands:
                result = await run(words, environ)
                assert result.exit_code in codes, (words, result.output)
                assert remedy in result.output, (words, result.output)
                for claim in ("unreachable", "no node", "no leader", "start the node"):
                    assert claim not in result.output, (words, result.output)

        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=tls)) as http:
            api = HttpReplacementApi(http, {"n1": NodeAddresses(cluster.endpoints, "")}, 1)
            with pytest.raises(UnsafeReplacementError, match="--bearer-file"):
                await api.fetch_status("n1")  # None would mean that the node may be lost

        for environ, code in ((stranger, "unauthenticated"), (untrusting, "tls_failed")):
            shown = json.loads((await run("status --json", environ)).stdout)
            assert shown["endpoints"][cluster.endpoints]["code"] == code
        assert (await holdfast_command("lock", "k", "--", "true", environ=untrusting))[0] == 2

        shop = stranger | {"HOLDFAST_BEARER": TOKEN}
        for words, missing in (
            ("force other --token 1 --reason test --operator Ann", "'force' for the key 'other'"),
            ("show pay/1", "'read' for the key 'pay/1'"),
            ("step-down", "'admin'"),
        ):
            assert f"'shop' lacks the right {missing}" in (await run(words, shop)).stderr
        assert (await run("status", shop)).exit_code == 0
    gc.collect()
