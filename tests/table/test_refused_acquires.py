"""Tests that the refusal of an acquire with `ttl_ms`, `session` and `request_id` is final (G9), within a bounded memory."""

from __future__ import annotations

import pytest
from driver import Driver
from msgspec.structs import replace

from holdfast.table import refused_acquires
from holdfast.table.formats.levels import REFUSED_ACQUIRES_LEVEL
from holdfast.table.operations import Acquire, Cancel, Release, Withdraw
from holdfast.table.outcomes import Granted, Queued

HOLDER = Acquire(("pay",), "holder", 60_000)
REQUEST = Acquire(("pay",), "worker", 60_000, request_id=1)
WAITING = replace(REQUEST, wait_ms=500)


def refuse_at_once(table):
    return table.ask(REQUEST)


def let_wait_time_out(table):
    number = table.apply(WAITING)
    table.pass_time(500)
    return table.answers[number]


def cancel_waiter(table):
    number = table.apply(WAITING)
    table.apply(Cancel("worker", 1))
    return table.answers[number]


def cancel_before_arrival(table):
    assert table.ask(Cancel("worker", 1)).code == "no_such_session"
    return table.ask(WAITING)


def cancel_beside_another_waiter(table):
    table.apply(replace(WAITING, request_id=7), Cancel("worker", 1))
    refusal = table.ask(REQUEST)
    table.pass_time(500)
    return refusal


def refuse_beside_another_waiter(table):
    table.apply(replace(WAITING, request_id=7))
    refusal = table.ask(REQUEST)
    table.pass_time(500)
    return refusal


@pytest.mark.parametrize(
    ("refuse", "code"),
    [
        (refuse_at_once, "held"),
        (let_wait_time_out, "wait_timeout"),
        (cancel_waiter, "wait_timeout"),
        (cancel_before_arrival, "wait_timeout"),
        (cancel_beside_another_waiter, "wait_timeout"),
        (refuse_beside_another_waiter, "conflict"),
    ],
)
def test_late_copy_gets_the_same_refusal_and_a_new_request_id_gets_the_free_key(refuse, code):
    table = Driver(ended_sessions_max=0)
    token = table.ask(HOLDER).token
    refusal = refuse(table)
    table.apply(Release("holder", token))
    assert refusal.code == code
    assert table.ask(WAITING) == refusal
    assert type(table.ask(replace(REQUEST, request_id="1"))) is Granted
    assert table.ask(REQUEST) == refusal


def test_refusal_at_the_limit_on_sessions_is_final():
    table = Driver(sessions_max=1)
    token = table.ask(HOLDER).token
    refusal = table.ask(REQUEST)
    table.apply(Release("holder", token))
    assert (refusal.limit, table.ask(REQUEST)) == ("sessions_max", refusal)


def test_refused_request_id_with_another_key_is_a_conflict():
    table = Driver()
    table.apply(HOLDER, REQUEST)
    assert table.ask(replace(REQUEST, keys=("other",))).code == "conflict"
    assert table.ask(REQUEST).code == "held"


def test_withdrawn_waiter_had_no_answer_and_queues_again():
    table = Driver()
    table.apply(Withdraw("n1", 1, table.apply(HOLDER, WAITING)))
    assert type(table.ask(WAITING)) is Queued


@pytest.mark.parametrize(("bound", "value"), [("REFUSALS_MAX", 2), ("REFUSAL_BYTES_MAX", 200)])
def test_full_memory_forgets_the_oldest_refusal_and_no_ended_session(bound, value, monkeypatch):
    monkeypatch.setattr(refused_acquires, bound, value)
    table = Driver(ended_sessions_max=1)
    token = table.ask(HOLDER).token
    table.apply(Release("ended", table.ask(Acquire(("other",), "ended", 1_000)).token))
    requests = [replace(REQUEST, session=f"worker-{number}") for number in range(3)]
    assert [table.ask(each).code for each in requests] == ["held"] * 3
    assert table.machine.has_session_ended("ended")
    table.apply(Release("holder", token))
    assert [table.ask(each).code for each in requests[1:]] == ["held"] * 2
    assert type(table.ask(requests[0])) is Granted


def test_older_format_level_grants_the_late_copy_as_its_older_nodes_do():
    table = Driver(REFUSED_ACQUIRES_LEVEL - 1)
    token = table.ask(HOLDER).token
    table.apply(REQUEST, Release("holder", token))
    assert type(table.ask(REQUEST)) is Granted
