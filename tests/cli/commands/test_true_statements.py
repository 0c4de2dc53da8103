"""Tests that `force`, `show` and `resolve` say what they have done, and store no blank result."""

from __future__ import annotations

import asyncio
import json
import shlex

import pytest

import holdfast
from holdfast_ledger import Ledger
from kit.command import run
from kit.payments import Payment
from kit.raw import Raw

pytestmark = pytest.mark.slow

OPERATOR = ("--reason", "hung", "--operator", "olga")


@pytest.fixture
def address(tmp_path, monkeypatch) -> str:
    address = f"sqlite:///{tmp_path / 'locks.db'}"
    monkeypatch.setenv("HOLDFAST_ENDPOINTS", address)
    return address


async def test_force_names_the_other_keys_of_the_hold_and_tells_a_repeat(address):
    async with holdfast.connect(address) as hf:
        raw = Raw(hf)
        token = (await raw.acquire(await raw.session(), "a", "b")).body["token"]
        words = ("force", "a", "--token", str(token), *OPERATOR)
        first, repeat = [await asyncio.to_thread(run, *words) for _ in range(2)]
        as_json = await asyncio.to_thread(run, *words, "--json")
    assert "b: taken away too" in first.stdout
    assert (repeat.exit_code, "had already ended" in repeat.stdout) == (0, True)
    assert "lock released" not in repeat.stderr
    assert json.loads(as_json.stdout)["is_repeat"] is True


async def test_force_gives_the_ledger_no_floor_that_refuses_a_spared_reader(
    address, tmp_path, monkeypatch
):
    floors = []
    monkeypatch.setattr(Ledger, "raise_floor", lambda _, key, _floor: floors.append(key))

    async def force(*words):
        ledger = ("--ledger", f"sqlite:///{tmp_path / 'ledger.db'}")
        return await asyncio.to_thread(run, "force", *words, *OPERATOR, *ledger)

    async with holdfast.connect(address) as hf:
        raw = Raw(hf)
        token = str((await raw.acquire(await raw.session(), "a", "b", mode="shared")).body["token"])
        await raw.acquire(await raw.session(), "b", mode="shared")
        first = await force("a")
        assert (first.exit_code, "freed" in first.stdout) == (0, False)
        refused = await force("b", "--token", token)
        assert (refused.exit_code, "other readers of b" in refused.stderr) == (1, True)
        assert floors == ["a"]

        await raw.acquire(await raw.session(), "a", mode="shared")  # its fence is above the floor
        assert (await force("a", "--token", token)).exit_code == 0
        assert (await force("b")).exit_code == 0
        assert floors == ["a", "a", "b"]


async def test_show_names_the_command_that_lists_the_further_holders(address):
    async with holdfast.connect(address) as hf:
        raw = Raw(hf)
        session = await raw.session()
        for _ in range(103):
            await raw.acquire(session, "a b", mode="shared", limit=200)
        first = await asyncio.to_thread(run, "show", "a b")
        following = shlex.split(first.stderr.rpartition("run: holdfast ")[2])
        rest = await asyncio.to_thread(run, *following)
    assert [each.stdout.count("held as one of 200") for each in (first, rest)] == [100, 3]


@pytest.mark.parametrize("blank", ["", " ", "\u00a0\u200b", '" "'])
def test_resolve_refuses_a_blank_result(address, blank):
    with holdfast.connect_sync(address) as hf:
        Payment(hf, "k", find=None).call(fail="response")
        before = hf.read_lock("k").closed
        result = run("resolve", "k", "--token", str(before.token), "--result", blank, *OPERATOR)
        assert (result.exit_code, "--result is blank" in result.stderr) == (2, True)
        assert hf.read_lock("k").closed.recorded == before.recorded
