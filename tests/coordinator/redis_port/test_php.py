"""Tests that phpredis raises exceptions for the Redis port's refusals and unknown outcomes.

If it returned `false` instead, lock libraries would conclude that another client holds the lock.
"""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from holdfast.table.outcomes import Refused
from holdfast_coordinator.node.types import Unknown
from kit.requirements import cannot_run
from kit.web_servers import ROOT

from .test_connection import Port

pytestmark = pytest.mark.release

PHP = Path(sys.prefix) / "lib" / "php"
PROGRAM = Path(__file__).parent / "programs" / "phpredis.php"
ACQUIRES = ("setnx", "set", "script", "pipeline")


@pytest.fixture(scope="module")
def php(external_programs):
    if not (PHP / "php").exists():
        script = ROOT / "tools" / "install" / "get_php.sh"
        result = subprocess.run([script], capture_output=True, text=True, check=False)  # noqa: S603 - our script
        if result.returncode != 0:
            cannot_run("php", f"{script.name}: {result.stderr.strip()[-300:]}")
    extensions = [f"-dextension={PHP / name}.so" for name in ("igbinary", "redis")]
    return [PHP / "php", "-n", *extensions, PROGRAM]


async def call(php, port, *names):
    """Serve `port` on loopback, and return the result of each named call of the PHP program."""
    loop = asyncio.get_running_loop()
    async with await loop.create_server(port.create_stream, "127.0.0.1", 0) as server:
        process = await asyncio.create_subprocess_exec(
            *php,
            str(server.sockets[0].getsockname()[1]),
            *names,
            env={**os.environ, "LD_LIBRARY_PATH": str(PHP)},
            stdout=subprocess.PIPE,
        )
        return json.loads((await process.communicate())[0])


async def test_phpredis_returns_false_only_for_a_held_lock_or_an_error_of_redis(php):
    results = await call(php, Port(), *ACQUIRES, "syntax")
    assert results == {
        "setnx": True,
        "set": False,
        "script": 0,
        "pipeline": [False],
        "syntax": False,
    }


async def test_phpredis_raises_every_kind_of_refusal(php):
    names = (
        "name",
        "name in script",
        "name in transaction",
        "command",
        "command in transaction",
        "size",
    )
    results = await call(php, Port(), *names)
    assert {name: str(result)[:14] for name, result in results.items()} == dict.fromkeys(
        names, "raised REFUSED"
    )


@pytest.mark.parametrize(
    ("failure", "text"),
    [
        (
            Unknown("no quorum"),
            "UNKNOWN the outcome is unknown, it may have taken effect: no quorum",
        ),
        (Refused("limit_reached", "the limit is reached"), "REFUSED the limit is reached"),
    ],
)
async def test_phpredis_raises_when_an_acquire_fails_in_the_cluster(php, failure, text):
    port = Port()
    port.node.failure = failure
    assert await call(php, port, *ACQUIRES) == dict.fromkeys(ACQUIRES, f"raised {text}")
