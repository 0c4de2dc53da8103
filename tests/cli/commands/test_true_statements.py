"""Tests that `force`, `show` and `resolve` say what they have done, and store no blank result."""

from __future__ import annotations

import asyncio
import json
import shlex

import pytest

import holdfast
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


async def test_force_names_the_other_freed_keys_and_tells_a_repeat(address):
    async with holdfast.connect(address) as hf:
        raw = Raw(hf)
        token = (await raw.acquire(await raw.session(), "a", "b")).body["token"]
        words = ("force", "a", "--token", str(token), *OPERATOR)
        first, repeat = [await asyncio.to_thread(run, *words) for _ in range(2)]
        as_json = await asyncio.to_thread(run, *words, "--json")
    assert "b: freed too" in first.stdout
    assert (repeat.exit_code, "had already ended" in repeat.stdout) == (0, True)
    assert "lock released" not in repeat.stderr
    assert json.loads(as_json.stdout)["is_repeat"] is True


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
