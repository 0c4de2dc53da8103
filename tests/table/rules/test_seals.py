"""Tests of a sealed lock table: its waiters, its Redis keys, and the routine work that must not lift the seal."""

from __future__ import annotations

import pytest
from driver import Driver
from msgspec.structs import replace

from holdfast.table.incarnations import begin_incarnation
from holdfast.table.limits.definitions import Limits, Quota
from holdfast.table.limits.limit_rules import build_set_limits
from holdfast.table.machine import Machine
from holdfast.table.operations import (
    Acquire,
    ChangeMove,
    OpenSession,
    RedisTransaction,
    RedisWrite,
    Release,
    ReplaceHold,
)
from holdfast.table.outcomes import Applied, Granted, Queued
from holdfast.table.portable import MoveState
from holdfast.table.rules import seals
from holdfast.table.rules.refusals import sealed_refusal

LEAVING = MoveState("m1", "leaving", "sqlite:///other.db", "olga")
SEAL, REFUSAL = ChangeMove(None, LEAVING), sealed_refusal(LEAVING)
LATCH = "redisson_unlock_latch:{k}:1"


@pytest.fixture
def queued(monkeypatch):
    """Return a table that refuses two waiters in each entry, the token of its one hold, and the numbers of seven waiters."""
    monkeypatch.setattr(seals, "REFUSED_KEYS_PER_ENTRY", 2)
    table = Driver()
    table.apply(OpenSession("s", 60_000))
    token = table.ask(Acquire(("k",), "s")).token
    waiters = [table.apply(Acquire(("k",), "s", wait_ms=400, request_id=n)) for n in range(7)]
    return table, token, waiters


def test_each_entry_refuses_a_bounded_number_of_waiters_until_none_is_left(queued):
    table, _, waiters = queued
    table.apply(SEAL)

    left = []
    while table.machine.state.waiters:
        left.append(len(table.machine.state.waiters))
        assert table.machine.next_deadline_ms == table.machine.cluster_time_ms
        table.apply()

    assert left == [5, 3, 1]
    assert [table.answers[each] for each in waiters] == [REFUSAL] * 7


@pytest.mark.parametrize("event", ["release", "timeout"])
def test_waiter_whose_wait_ends_before_its_turn_gets_the_refusal_of_the_seal(queued, event):
    table, token, waiters = queued
    table.apply(SEAL)

    table.apply(Release("s", token)) if event == "release" else table.apply(ms=400)

    assert [table.answers[each] for each in waiters] == [REFUSAL] * 7
    assert table.machine.last_token == token


def test_waiter_keeps_its_place_if_the_seal_is_lifted_before_its_turn(queued):
    table, token, waiters = queued

    table.apply(SEAL, ChangeMove(LEAVING, replace(LEAVING, stage="called_off")))
    table.apply(Release("s", token))

    assert [type(table.answers[each]) for each in waiters[:2]] == [Granted, Queued]


def test_hold_is_not_handed_to_a_successor():
    table = Driver()
    token = table.ask(Acquire(("k",), "first", 60_000)).token
    table.apply(SEAL)

    assert table.ask(ReplaceHold("first", token, "second", 60_000)) == REFUSAL


@pytest.mark.parametrize(
    ("writes", "outcome"),
    [
        ([RedisWrite("k", b"mine", 9_000)], Applied()),
        ([RedisWrite("k", None)], Applied()),
        ([RedisWrite("k", None), RedisWrite(LATCH, b"1", 9_000)], Applied()),
        ([RedisWrite("k", b"theirs")], REFUSAL),
        ([RedisWrite("k", b"mine", is_new=True)], REFUSAL),
        ([RedisWrite("new", b"mine")], REFUSAL),
        ([RedisWrite("k", None), RedisWrite("new", b"mine")], REFUSAL),
        ([RedisWrite(LATCH, b"1")], REFUSAL),
    ],
)
def test_redis_key_can_be_extended_and_deleted_but_not_taken(writes, outcome):
    table = Driver()
    table.apply(RedisTransaction((RedisWrite("k", b"mine", 1_000),)), SEAL)

    assert table.ask(RedisTransaction(tuple(writes))) == outcome


def test_seal_outlasts_a_change_of_the_limits():
    table = Driver()
    table.apply(SEAL, build_set_limits(Limits(quotas=(Quota(prefix="k", holds=5),)), 0))

    assert table.machine.limits_revision == 1
    assert table.ask(Acquire(("k",), "s", 60_000)) == REFUSAL


@pytest.mark.parametrize("keep_holds", [False, True])
def test_table_that_is_restored_from_a_backup_stays_sealed(keep_holds):
    table = Driver()
    table.apply(SEAL)

    table.machine, table.sent = Machine.restore(table.machine.snapshot()), 0
    begin_incarnation(table.machine, 1, keep_holds=keep_holds)
    table.apply()

    assert table.machine.state.move == LEAVING
    assert table.ask(Acquire(("k",), "s", 60_000)) == REFUSAL
