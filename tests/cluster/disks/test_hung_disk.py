"""Tests that a real node whose disk hangs refuses clients, is diagnosed by `holdfast doctor`, and later resumes."""

from __future__ import annotations

import asyncio
import fcntl
import json
import os
from typing import TYPE_CHECKING

import aiohttp
import pytest
from click.testing import CliRunner

from holdfast.cli.app import command
from kit.waiting import until

if TYPE_CHECKING:
    from pathlib import Path

GATED_SYNC = """
import fcntl, os
def fdatasync(descriptor, sync=os.fdatasync):
    with open({gate!r}) as gate:
        fcntl.flock(gate, fcntl.LOCK_SH)
    sync(descriptor)
os.fdatasync = fdatasync
"""
"""A `sitecustomize` module with which every sync waits while the test locks the file `gate`."""


async def test_node_returns_503_while_its_disk_hangs_and_grants_again_when_it_recovers(
    tmp_path: Path, monkeypatch, new_cluster
):
    gate = tmp_path / "gate"
    gate.touch()
    (tmp_path / "sitecustomize.py").write_text(GATED_SYNC.format(gate=str(gate)))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    async with new_cluster(nodes=1) as cluster, aiohttp.ClientSession() as http:

        async def acquire(key: str) -> int:
            body = {"key": key, "ttl_ms": 60_000}
            async with http.post(f"{cluster.endpoints}/v1/locks/acquire", json=body) as response:
                return response.status

        assert await acquire("before") == 200
        with gate.open() as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            with pytest.raises(aiohttp.ClientConnectionError):
                await acquire("on the established connection")
            assert await acquire("on a new connection") == 503
            words = ["doctor", "--json", "--seconds", "0.1", "--endpoints", cluster.endpoints]
            result = await asyncio.to_thread(CliRunner().invoke, command, words)
        findings = json.loads(result.stdout)["findings"]
        assert [(each["check"], each["nodes"]) for each in findings] == [("disk", ["n1"])]
        await cluster.wait_ready("n1")
        assert (await acquire("before"), await acquire("on a new connection")) == (409, 200)
        await until(lambda: "node_resumed" in cluster.log("n1"))  # at the watchdog's next sample
    assert '"cause": "disk"' in cluster.log("n1")
