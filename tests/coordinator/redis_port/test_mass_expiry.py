"""Tests that an expired key is absent to every command, although the lock table has not yet cleaned it up."""

from __future__ import annotations

import pytest

from holdfast.table import cleanup
from holdfast.table.operations import Acquire, SetLimits, Terms
from holdfast_coordinator.redis import view
from holdfast_coordinator.redis.commands import listing

from .conftest import said, set_elsewhere

COMMANDS = [
    ("GET", "k"),
    ("MGET", "k", "other"),
    ("EXISTS", "k"),
    ("TYPE", "k"),
    ("PTTL", "k"),
    ("FENCE", "k"),
    ("KEYS", "k"),
    ("SCAN", 0, "MATCH", "k", "COUNT", 1_000),
    ("DEL", "k"),
    ("PEXPIRE", "k", 5_000),
    ("PERSIST", "k"),
    ("SET", "k", "w", "NX"),
    ("SET", "k", "w", "XX"),
    ("INCR", "k"),
    ("EVAL", "return redis.call('GET', KEYS[1]) or redis.call('SET', KEYS[1], 'w')", 1, "k"),
]


@pytest.fixture(autouse=True)
def backlog(node, monkeypatch):
    """Let 30 keys expire just before those of the test, and clean up as slowly as possible."""
    monkeypatch.setattr(cleanup, "KEYS_PER_ENTRY", 1)
    monkeypatch.setattr(cleanup, "KEYS_PER_MS", 0)
    for number in range(30):
        node.apply(set_elsewhere(f"earlier/{number}", "v", 999))


@pytest.mark.parametrize("holder", [set_elsewhere("k", "7", 1_000), Acquire(("k",), "s", 1_000)])
@pytest.mark.parametrize("command", COMMANDS, ids=str)
async def test_expired_key_answers_like_a_key_that_never_existed(node, say, holder, command):
    expected = await say(*command)
    await say("DEL", "k")
    node.apply(holder)
    node.pass_time(1_000)
    assert "k" in node.machine.state.occupants
    assert await say(*command) == expected


async def test_expired_keys_do_not_count_as_matches_of_keys(node, say, monkeypatch):
    monkeypatch.setattr(listing, "WORK_PER_CANDIDATE", view.WORK_MAX // 20)
    assert said(await say("KEYS", "*")).startswith("REFUSED")
    node.pass_time(1_000)
    assert await say("KEYS", "*") == []


async def test_key_that_an_expired_hold_leaves_in_doubt_is_not_free(node, say):
    node.apply(Acquire(("k",), "s", 1_000, terms=Terms(on_unclean="refuse")))
    node.pass_time(1_000)
    assert (await say("EXISTS", "k"), await say("SET", "k", "w", "NX")) == (1, None)


async def test_watch_notices_a_key_that_was_set_and_has_expired_since(node, say):
    await say("WATCH", "k")
    node.apply(set_elsewhere("k", "v", 1_000))
    node.pass_time(1_000)
    await say("MULTI")
    await say("GET", "other")
    assert await say("EXEC") != [None]


@pytest.mark.parametrize("limit", [("redis_keys_max", 1), ("redis_bytes_max", 2)])
async def test_only_live_keys_count_towards_a_limit(node, say, limit):
    node.apply(SetLimits(node.machine.limits_revision, (limit,), ()))
    node.pass_time(1_000)
    assert (await say("SET", "k", "w", "NX")).text == "OK"
    assert said(await say("SET", "l", "w", "NX")).startswith("REFUSED the limit")
