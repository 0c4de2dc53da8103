"""Tests that `holdfast doctor` can examine a node that is at its connection limit."""

from __future__ import annotations

import asyncio
import contextlib
import json
from urllib.parse import urlsplit

from click.testing import CliRunner

from holdfast.cli.app import command

CONNECTIONS_MAX = 8
SETTINGS = f"limits: {{connections_max: {CONNECTIONS_MAX}, head_read_ms_max: 120000}}"


async def test_doctor_completes_its_checks_on_a_full_node_and_names_the_limit(new_cluster):
    async with new_cluster(nodes=1, settings=SETTINGS) as cluster:
        address = urlsplit(cluster.endpoints)
        with contextlib.ExitStack() as stack:
            for _ in range(2 * CONNECTIONS_MAX):
                with contextlib.suppress(ConnectionResetError):
                    _, writer = await asyncio.open_connection(
                        address.hostname, address.port, local_addr=("127.0.0.2", 0)
                    )
                    stack.callback(writer.close)
            words = ["doctor", "--seconds", "0.1", "--json", "--endpoints", cluster.endpoints]
            result = await asyncio.to_thread(CliRunner().invoke, command, words)
    findings = {each["check"]: each for each in json.loads(result.stdout)["findings"]}
    assert findings["answers"]["severity"] == findings["verification"]["severity"] == "ok"
    assert "connections_max is" in findings["limits"]["seen"]
