"""Tests of `holdfast force`, `show` and shared locks of `lock` on SQL and Redis stores."""

from __future__ import annotations

import asyncio
import re
import sys
from typing import TYPE_CHECKING

import pytest

import holdfast
from holdfast.fencing import Stale
from holdfast_ledger import Ledger
from kit.command import holdfast_command, run, run_for_json
from kit.waiting import until

if TYPE_CHECKING:
    from pathlib import Path

FORCE = ("force", "k", "--reason", "it hangs", "--operator", "olga")


@pytest.fixture(params=["sqlite", pytest.param("redis", marks=pytest.mark.needs("redis_server"))])
def address(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "redis":
        return request.getfixturevalue("redis_url")
    return f"sqlite:///{tmp_path / 'locks.db'}"


def test_force_obeys_the_token_and_tells_the_ledger(address: str, tmp_path: Path) -> None:
    ledger_url = f"sqlite:///{tmp_path / 'ledger.db'}"
    words = (*FORCE, "--endpoints", address)
    with holdfast.connect_sync(address, ttl=3600.0) as hf:
        token = hf.lock("k").acquire().token
        assert run(*words, "--token", token + 1).exit_code == 1
        forced = run(*words)
    repeated = run_for_json(*words, "--token", token, "--ledger", ledger_url)
    assert f"token {token}; the floor is {repeated['floor']}" in forced.stdout
    with Ledger(ledger_url) as ledger, pytest.raises(Stale):
        ledger.raise_floor("k", token)


@pytest.mark.slow
async def test_force_logs_the_operator_and_the_reason(address: str) -> None:
    async with holdfast.connect(address, ttl=3600.0) as hf:
        assert await hf.acquire_lock("k")
        code, output = await holdfast_command(*FORCE, "--endpoints", address)
    assert (code, output.count("olga"), output.count("it hangs")) == (0, 1, 1)


async def test_show_prints_notes_and_elapsed_times(address: str) -> None:
    async with holdfast.connect(address) as holder, holdfast.connect(address) as waiter:
        async with holder.lock("k", context="import"):
            waiting = asyncio.create_task(waiter.acquire_lock("k", wait=None))
            await until(
                lambda: holder.read_lock("k"), lambda lock: lock.waiters and lock.waiters[0].waited
            )
            shown = await asyncio.to_thread(run, "show", "k", "--endpoints", address)
        await waiting
    assert "import" in shown.stdout
    held, waited = re.findall(r"has (?:been held for|waited) (\S+) s", shown.stdout)
    assert float(held) >= float(waited) > 0


@pytest.mark.slow
@pytest.mark.parametrize(("option", "limit"), [("--shared", None), ("--holders=2", 2)])
async def test_lock_runs_beside_another_shared_holder_on_sqlite(
    tmp_path: Path, option: str, limit: int | None
) -> None:
    address = f"sqlite:///{tmp_path / 'locks.db'}"
    words = ("lock", "-n", option, "--endpoints", address, "k", "--")
    async with holdfast.connect(address) as hf, hf.lock("k", mode="shared", limit=limit):
        assert await holdfast_command(*words, sys.executable, "-c", "print(7)") == (0, "7\n")
