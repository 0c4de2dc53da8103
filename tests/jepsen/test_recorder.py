"""Tests of the recorder that turns the client's requests and responses into a history for the checkers."""

from __future__ import annotations

import contextlib
from typing import Any

import pytest

from holdfast.protocol.requests import Request
from holdfast.stores.connection.error_responses import response_from_http
from holdfast.stores.connection.transport import NoResponse, NotSent, Response
from holdfast_jepsen.checker import linearizability, ordering
from holdfast_jepsen.history import History, Lease, ObservedHolder, Operation
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.workload.catalog import make
from holdfast_jepsen.workload.recorded_transport import RecordedTransport
from holdfast_jepsen.workload.recorder import ACQUIRE, CANCEL, CLOSE, OPEN, RELEASE, RENEW, Recorder

SESSION = "c1-0123456789abcdef"
SECOND, MILLISECOND = 1_000_000_000, 1_000_000
NOT_SENT, SILENCE = NotSent("nobody listens"), NoResponse("silence")


class Script:
    """A fake transport that returns scripted responses in order. Each attempt takes one second."""

    def __init__(self, *told: tuple[int, dict[str, Any]] | Exception) -> None:
        self.told = list(told)
        self.now = 0

    async def send_once(self, endpoint: str, request: Request, *, seconds: float) -> Response:
        self.now += SECOND
        told = self.told.pop(0)
        if isinstance(told, Exception):
            raise told
        return response_from_http(told[0], told[1], self.now / SECOND, endpoint)

    async def aclose(self) -> None: ...


async def recorded(
    call: type, body: dict[str, Any], *told: tuple[int, dict[str, Any]] | Exception
) -> Operation:
    """Send one request once for each scripted response, and return the single operation that is recorded."""
    history, script = History(), Script(*told)
    transport = made(history, script)
    for _ in told:
        await attempt(transport, call, body)
    [operation] = history.operations
    return operation


def made(history: History, script: Script) -> RecordedTransport:
    recorder = Recorder(history, "c1", lambda: script.now, "ref of {}".format, MILLISECOND)
    return RecordedTransport(script, recorder, is_shared=True)


async def attempt(transport: RecordedTransport, call: type, body: dict[str, Any]) -> None:
    with contextlib.suppress(NotSent, NoResponse):
        await transport.send_once("n1", call(**body), seconds=9.0)


ACQUIRING = {"session": SESSION, "request_id": 3, "key": "k", "wait_ms": 0}
RELEASING = {"session": SESSION, "token": 7}
GRANTED = (200, {"token": 7, "fence": 7, "remaining_ms": 900})
BUSY = (503, {"code": "no_leader", "detail": ""})
UNKNOWN = (504, {"code": "unknown_outcome", "detail": ""})
HOLDER = {"token": 5, "session_ref": "s", "mode": "exclusive", "limit": None}
HELD = (409, {"code": "held", "detail": "", "holders": [HOLDER]})
LIMIT = (429, {"code": "limit_reached", "detail": ""})
NOT_HELD = (409, {"code": "not_held", "detail": ""})


@pytest.mark.parametrize(("later", "reports"), [(HELD, 1), (NOT_SENT, 0), (SILENCE, 0)])
async def test_excessive_retries_are_reported_only_if_the_retries_received_responses(
    later: Any, reports: int
) -> None:
    """The test harness must report a client that keeps retrying an answered request, but only if nodes answer again.

    A stalled client can miss the first response, and may then legitimately try many nodes that are down.
    """
    history = History()
    transport = made(history, Script(HELD, *[later] * 6))
    for _ in range(7):
        await attempt(transport, ACQUIRE, ACQUIRING)
    assert len(history.client_violations) == reports


async def test_retries_of_one_request_are_recorded_as_one_operation() -> None:
    operation = await recorded(ACQUIRE, ACQUIRING, SILENCE, BUSY, NOT_SENT, GRANTED)
    assert (operation.kind, operation.result, operation.token) == ("acquire", "ok", 7)
    assert (operation.called, operation.returned) == (0, 4 * SECOND)
    assert (operation.session, operation.keys, operation.request) == (
        f"ref of {SESSION}",
        ("k",),
        3,
    )


@pytest.mark.parametrize("told", [(SILENCE,), (UNKNOWN,), (BUSY,), (NOT_SENT,), (SILENCE, BUSY)])
async def test_operation_stays_pending_in_the_history_after_an_inconclusive_response(
    told: tuple[Any, ...],
) -> None:
    operation = await recorded(ACQUIRE, ACQUIRING, *told)
    assert (operation.result, operation.returned) == ("pending", None)


async def test_refusal_after_a_timeout_is_recorded_as_unknown_unless_it_says_the_lock_is_held() -> (
    None
):
    """If an acquire times out and its retry fails on a limit, the test harness must record the outcome as unknown.

    The attempt that timed out may have been granted. A retry that is refused with `held` proves that it was not.
    """
    held = await recorded(ACQUIRE, ACQUIRING, SILENCE, HELD)
    assert (held.result, held.holders) == ("held", (ObservedHolder(5, "s"),))
    assert (await recorded(ACQUIRE, ACQUIRING, SILENCE, LIMIT)).result == "unknown"
    assert (await recorded(ACQUIRE, ACQUIRING, LIMIT)).result == "refused"
    assert (await recorded(ACQUIRE, ACQUIRING, BUSY, LIMIT)).result == "refused"


async def test_release_is_recorded_as_unknown_if_it_times_out_and_its_retry_returns_not_held() -> (
    None
):
    """If a release times out and its retry returns `not_held`, the test harness must record the outcome as unknown.

    The first attempt may have released the lock, so `not_held` does not prove that the lock had been lost before.
    """
    assert (await recorded(RELEASE, RELEASING, NOT_HELD)).result == "not_held"
    assert (await recorded(RELEASE, RELEASING, SILENCE, NOT_HELD)).result == "unknown"
    assert (await recorded(RELEASE, RELEASING, SILENCE, (200, {"released": True}))).result == "ok"


async def test_two_tokens_for_one_request_raise_assertion() -> None:
    other = (200, {"token": 8, "fence": 8, "remaining_ms": 900})
    with pytest.raises(AssertionError, match="two tokens"):
        await recorded(ACQUIRE, ACQUIRING, GRANTED, other)


async def test_lease_is_recorded_from_send_time_with_server_reported_duration() -> None:
    """The test harness must record a lease only when a node acknowledges the opening or renewal of a client session.

    The lease must have the duration that the node reports, because reopening a session yields only its remaining time.
    """
    history, script = (
        History(),
        Script((201, {"remaining_ms": 700}), SILENCE, (200, {"remaining_ms": 1_000})),
    )
    transport = made(history, script)
    await attempt(transport, OPEN, {"session": SESSION, "ttl_ms": 1_000})
    await attempt(transport, RENEW, {"session": SESSION})
    await attempt(transport, RENEW, {"session": SESSION})
    session = f"ref of {SESSION}"
    assert history.leases == [
        Lease(session, 0, 700 * MILLISECOND, answered=SECOND),
        Lease(session, 2 * SECOND, 1_000 * MILLISECOND, answered=3 * SECOND),
    ]
    assert history.operations == []


@pytest.mark.parametrize(("session", "kinds"), [(SESSION, ["told over"]), ("5e" * 32, [])])
async def test_refused_renewal_is_recorded_as_the_end_of_any_session_but_a_heartbeat(
    session: str, kinds: list[str]
) -> None:
    history = History()
    transport = made(history, Script((404, {"code": "no_such_session", "detail": ""})))
    await attempt(transport, RENEW, {"session": session})
    assert [each.kind for each in history.operations] == kinds


async def test_killed_client_sends_and_records_nothing() -> None:
    """A simulated client that was killed must send no more requests, although its cleanup code may still run.

    A real process that is killed would not release its locks.
    """
    history, script = History(), Script()
    transport = made(history, script)
    transport._recorder.is_dead = True
    await attempt(transport, RELEASE, RELEASING)
    assert (history.operations, script.now) == ([], 0)


async def test_session_close_and_acquire_cancellation_are_recorded_in_the_history() -> None:
    cancel = await recorded(CANCEL, {"session": SESSION, "request_id": 3}, SILENCE)
    assert (cancel.kind, cancel.request, cancel.returned) == ("cancel", 3, None)
    close = await recorded(CLOSE, {"session": SESSION}, (200, {"released": 1}))
    assert (close.kind, close.returned) == ("end", SECOND)


def grant(token: int, called: int, session: str, request: int) -> Operation:
    return Operation(
        session, "acquire", ("k",), session, called, called + 1, "ok", token, request=request
    )


def test_checker_does_not_treat_a_cancelled_acquire_as_releasing_the_sessions_other_locks() -> None:
    """Cancelling one acquire must not count as releasing a lock that the same client session got by another request.

    The linearizability checker must therefore report this history as a double grant:
    time 1: request 1 of session a is cancelled
    time 10: request 2 of session a is granted
    time 20: session b is granted the same key, although the lease of session a lasts a minute
    """
    history = History(leases=[Lease("a", 0, 60 * SECOND)])
    history.operations += [
        Operation("a", "cancel", (), "a", 1, request=1),
        grant(1, 10, "a", 2),
        grant(2, 20, "b", 1),
    ]
    assert [each.answer for each in linearizability.check(history)] == ["illegal"]
    history.operations[0].request = 2
    assert [each.answer for each in linearizability.check(history)] == ["ok"]


def test_release_acknowledged_after_session_close_is_legal() -> None:
    """The linearizability checker must accept a successful release of a lock that closing its session already freed.

    time 10: client session a is granted a key
    time 20: session a is closed; without this step, the history is illegal
    time 25: session b is granted the same key
    time 30: the release by session a is acknowledged
    """
    history = History(leases=[Lease("a", 0, 60 * SECOND), Lease("b", 0, 60 * SECOND)])
    release = Operation("a", "release", ("k",), "a", 29, 30, "ok", 1)
    history.operations += [grant(1, 10, "a", 1), release, grant(2, 25, "b", 1)]
    assert [each.answer for each in linearizability.check(history)] == ["illegal"]
    history.operations.append(Operation("a", "end", (), "a", 20, 21))
    assert [each.answer for each in linearizability.check(history)] == ["ok"]


def test_logged_grant_without_matching_acquire_is_detected() -> None:
    """The checker must report a grant in the cluster's log that no acquire recorded by a client can explain.

    An acquire with an unknown outcome can explain one grant of its key. A refused acquire explains none.
    """
    unknown = grant(0, 10, "a", 2)
    unknown.result, unknown.returned = "unknown", None
    refused = grant(0, 20, "a", 3)
    refused.result = "refused"
    history = History([grant(1, 5, "a", 1), unknown, refused])
    log = {1: ("a", ("k",)), 2: ("a", ("k",))}
    assert ordering.check_refusals_had_no_effect(history, log) == []
    [found] = ordering.check_refusals_had_no_effect(history, log | {3: ("a", ("k",))})
    assert "token 3 was granted to session a on k" in found
    assert (
        len(ordering.check_refusals_had_no_effect(history, {1: ("a", ("k",)), 2: ("a", ("j",))}))
        == 1
    )


async def test_premature_session_expiry_is_detected() -> None:
    """The test harness must report a client session that the cluster expires before its lease has run out.

    This needs its own check, because to the client it looks like an ordinary lost lock.
    """
    history, script = (
        History(),
        Script((201, {"remaining_ms": 60_000}), (410, {"code": "session_expired"})),
    )
    transport = made(history, script)
    await attempt(transport, OPEN, {"session": SESSION, "ttl_ms": 60_000})
    await attempt(transport, RENEW, {"session": SESSION})
    [found] = ordering.check_session_lifetimes(history)
    assert "was told that its session was over, 57.400 s early" in found
    history.operations.append(Operation("c1", "end", (), f"ref of {SESSION}", SECOND))
    assert ordering.check_session_lifetimes(history) == []


def test_unknown_workload_name_raises_value_error_listing_the_valid_names() -> None:
    with pytest.raises(ValueError, match="no workload 'hot-kex'; there are hot-key, many-keys"):
        make("hot-kex", Rng(1))
