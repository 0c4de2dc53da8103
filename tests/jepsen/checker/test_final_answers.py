"""Tests of the check that the final answer to an acquire is final, and of the exception that it makes."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from holdfast.stores.connection.error_responses import response_from_http
from holdfast.table.limits.definitions import Limits
from holdfast.wire import HTTP_STATUS, Code
from holdfast_jepsen.checker.ordering import check_session_lifetimes
from holdfast_jepsen.history import History, Lease, Operation
from holdfast_jepsen.sim.checker.final_answers import FinalAnswerChecker
from holdfast_jepsen.sim.checker.reused_sessions import session_ref
from holdfast_jepsen.workload.recorder import ACQUIRE, CANCEL

IMPLICIT = ACQUIRE(key="k", session="s", request_id=1, ttl_ms=1000)
OPENED = ACQUIRE(key="k", session="s", request_id=1)
FORGETFUL = {"ended_sessions_max": 3}


def check(request, events, **limits):
    """Return the violations after `events`: `grant` in the log, `ok` or a code for the acquire, or `cancel:CODE`."""
    log = SimpleNamespace(tokens={}, last_token=0)
    server = SimpleNamespace(settings=SimpleNamespace(limits=Limits(**limits)))
    history = History([Operation("c", "acquire", ("k",), session_ref("s"), 0)])
    checker = FinalAnswerChecker(SimpleNamespace(servers=[server], invariants=log, history=history))
    checker.record_request(request)
    for event in events.split():
        cancel, _, code = event.rpartition(":")
        if code == "grant":
            log.last_token += 1
            log.tokens[log.last_token] = "s", ("k",)
            continue
        status = 200 if code == "ok" else HTTP_STATUS[Code(code)]
        body = {"token": log.last_token} if code == "ok" else {"code": code}
        response = response_from_http(status, body, 0.0, "n1")
        checker.record_response(CANCEL("s", 1) if cancel else request, response)
    return checker.check()


@pytest.mark.parametrize(
    ("acquire", "events", "options"),
    [
        (IMPLICIT, "held grant", {}),
        (IMPLICIT, "held grant", FORGETFUL),
        (IMPLICIT, "grant held", {}),
        (IMPLICIT, "held already_done", {}),
        (IMPLICIT, "limit_reached grant ok", {}),
        (IMPLICIT, "cancel:no_such_session grant", {}),
        (IMPLICIT, "cancel:no_such_session grant ok", FORGETFUL),
        (IMPLICIT, "grant ok grant", {}),
        (IMPLICIT, "grant grant", {}),
        (OPENED, "wait_timeout grant", {}),
        (OPENED, "conflict grant", {}),
        (OPENED, "cancel:ok grant", FORGETFUL),
    ],
)
def test_answer_that_was_not_final_is_a_violation(acquire, events, options):
    assert check(acquire, events, **options)


@pytest.mark.parametrize(
    ("acquire", "events", "options"),
    [
        (IMPLICIT, "held held cancel:no_such_session", {}),
        (IMPLICIT, "unknown_outcome no_leader grant ok ok session_expired", {}),
        (IMPLICIT, "grant cancel:ok session_expired", {}),
        (IMPLICIT, "grant ok grant", FORGETFUL),
        (OPENED, "grant cancel:ok not_held", {}),
    ],
)
def test_final_answers_and_documented_exceptions_pass(acquire, events, options):
    assert check(acquire, events, **options) == []


@pytest.mark.parametrize(("ttl_ns", "violations"), [(100, 0), (0, 1)])
def test_only_an_implicit_session_may_end_with_its_release(ttl_ns, violations):
    operations = [
        Operation("c", "acquire", ("k",), "s", 0, 1, "ok", 1, ttl_ns=ttl_ns),
        Operation("c", "release", ("k",), "s", 2, 3, "ok", 1),
        Operation("c", "told over", (), "s", 4, 5, "not_held"),
    ]
    assert len(check_session_lifetimes(History(operations, [Lease("s", 0, 100)]))) == violations
