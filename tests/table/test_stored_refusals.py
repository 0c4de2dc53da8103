"""Tests that a refusal which is stored for retries keeps no result beyond that result's own record."""

from __future__ import annotations

import pytest
from driver import Driver

from holdfast import wire
from holdfast.table.formats.levels import REFUSAL_RETENTION_LEVEL
from holdfast.table.operations import (
    Acquire,
    Attempt,
    Complete,
    OpenSession,
    ReleaseWithOutcome,
    Resolve,
    Terms,
)

RETAIN_MS = 2_000
RESULT = '"12 Main Street"'
DECLINE = f'{wire.ERROR_RESULT_PREFIX},"message":{RESULT}}}'
REOPEN = Attempt("label", "digest", recover=True, lookup=True, payment=True, reopen=True)
LOOKUP = Acquire(("label",), "live", terms=Terms(attempt=REOPEN))


@pytest.fixture(
    params=[
        Acquire(("label",), "implicit", 60_000, request_id=1),
        Acquire(("label",), "live", request_id="order-1"),
        Acquire(("label",), "implicit", 60_000, wait_ms=500, request_id=1),
        Acquire(("other", "label"), "live", wait_ms=500, request_id=1),
    ],
    ids=["no session", "session", "waiter without a session", "waiter"],
)
def duplicate(request):
    return request.param


def refuse_with_result(table, duplicate, result=RESULT):
    table.apply(OpenSession("live", 60_000), Acquire(("label",), "holder", 60_000))
    complete = Complete("holder", 1, result, RETAIN_MS)
    if duplicate.wait_ms:
        number = table.apply(duplicate)
        table.apply(complete)
    else:
        number = table.apply(complete, duplicate)
    assert table.answers[number].closed.result == result
    return table.answers[number]


def has_result(table):
    return RESULT.encode() in table.machine.snapshot()


@pytest.mark.parametrize(("result", "code"), [(RESULT, "already_done"), (DECLINE, "declined")])
def test_retry_gets_the_result_until_its_deadline_and_is_then_refused_without_it(
    duplicate, result, code
):
    table = Driver()
    first = refuse_with_result(table, duplicate, result)
    table.pass_time(RETAIN_MS - 1)
    assert table.ask(duplicate) == first
    late = table.ask(duplicate, ms=1)
    assert (late.code, late.closed) == (code, None)
    assert not has_result(table)


def test_retry_of_an_attempt_does_not_get_the_result_of_later_work_with_other_arguments():
    table = Driver()
    duplicate = Acquire(
        ("label",), "live", request_id=1, terms=Terms(attempt=Attempt("label", "a"))
    )
    refuse_with_result(table, duplicate)
    table.apply(Resolve("label", 1, "wrong address", "olga"))
    token = table.ask(Acquire(("label",), "live", terms=Terms(attempt=Attempt("label", "b")))).token
    table.apply(Complete("live", token, "another", RETAIN_MS))
    late = table.ask(duplicate)
    assert (late.code, late.closed) == ("already_done", None)


@pytest.mark.parametrize("result", [RESULT, '"refunded"'])
def test_retry_gets_the_result_that_a_lookup_has_stored_under_a_new_token(duplicate, result):
    table = Driver()
    refuse_with_result(table, duplicate)
    token = table.ask(LOOKUP).token
    table.apply(Complete("live", token, result, RETAIN_MS))
    late = table.ask(duplicate)
    assert (late.code, late.closed.result) == ("already_done", result)


def test_retry_gets_the_result_during_and_after_a_lookup_that_changes_nothing(duplicate):
    table = Driver()
    first = refuse_with_result(table, duplicate)
    token = table.ask(LOOKUP).token
    assert table.ask(duplicate) == first
    table.apply(ReleaseWithOutcome("live", token, "no_effect"))
    assert table.ask(duplicate) == first


def test_upgrade_removes_an_expired_result_that_the_older_format_level_has_kept(duplicate):
    table = Driver(level=REFUSAL_RETENTION_LEVEL - 1)
    first = refuse_with_result(table, duplicate)
    table.pass_time(RETAIN_MS)
    assert (table.ask(duplicate), has_result(table)) == (first, True)
    table.level = REFUSAL_RETENTION_LEVEL
    assert (table.ask(duplicate).code, has_result(table)) == ("already_done", False)


def test_upgrade_keeps_the_answer_while_the_result_is_retained(duplicate):
    table = Driver(level=REFUSAL_RETENTION_LEVEL - 1)
    first = refuse_with_result(table, duplicate)
    table.level = REFUSAL_RETENTION_LEVEL
    assert table.ask(duplicate) == first
