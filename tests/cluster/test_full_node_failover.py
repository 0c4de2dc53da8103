"""Tests that commands and clients pass over a real node at its connection limit, although it answers their health checks."""

from __future__ import annotations

import contextlib

import aiohttp
import pytest
import trustme

import holdfast
from kit.command import holdfast_command
from kit.waiting import until

pytestmark = pytest.mark.timeout(240)

CONNECTIONS_MAX = 8
SETTINGS = f"""
http_tls: {{certificate: node.pem, key: node.key}}
limits: {{connections_max: {CONNECTIONS_MAX}}}
"""


async def test_full_node_is_passed_over_and_never_makes_an_outcome_unknown(tmp_path, new_cluster):
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    certificate = authority.issue_cert("127.0.0.1")
    certificate.cert_chain_pems[0].write_to_path(tmp_path / "node.pem")
    certificate.private_key_pem.write_to_path(tmp_path / "node.key")
    tls = holdfast.tls_context(ca_file=tmp_path / "ca.pem")
    async with (
        new_cluster(settings=SETTINGS, tls=tls) as cluster,
        contextlib.AsyncExitStack() as stack,
    ):
        full = cluster.url("n1")

        http = await stack.enter_async_context(aiohttp.ClientSession())
        for _ in range(CONNECTIONS_MAX):
            stream = await until(
                lambda: http.ws_connect(full + "/v1/stream", ssl=tls),
                ignoring=(aiohttp.ClientError,),
            )
            stack.push_async_callback(stream.close)
        environ = {"HOLDFAST_CA_FILE": str(tmp_path / "ca.pem")}
        status, said = await holdfast_command(
            "step-down", "--endpoints", cluster.endpoints, environ=environ
        )
        assert status == 0, said
        async with holdfast.connect(full, tls=tls, timeout=2) as worker:
            with pytest.raises(holdfast.Unreachable):
                await worker.acquire_lock("k")
            assert (await worker.status()).node == "n1"
