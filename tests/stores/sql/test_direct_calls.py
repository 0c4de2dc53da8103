"""Tests that a blocking client's fast path on SQL stores matches the general path, and falls back to it when needed."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest
import sqlalchemy as sa

import holdfast
from holdfast.runtime import threads
from holdfast.runtime.threads import DaemonThreadPool
from holdfast.stores import direct_calls
from holdfast.stores.connection.hedging import HedgePolicy
from holdfast.stores.connection.requester import ACKNOWLEDGED
from holdfast.stores.sql.call_batches import CallBatcher
from holdfast.stores.sql.calls import acquires
from holdfast.stores.sql.postgresql.fast_path import PostgresLocks
from holdfast.stores.sql.runner.database import Database
from kit.waiting import block_until

pytestmark = [pytest.mark.slow, pytest.mark.sampled("url", per_file=True)]


@pytest.fixture
def responses(monkeypatch):
    """Record the type name of each fast-path response, or of the request if the response was only an acknowledgement."""
    seen, exchange = [], direct_calls.DirectCalls.exchange

    def record(self, endpoint, entry, seconds):
        made = exchange(self, endpoint, entry, 60.0 if seconds > 0.1 else seconds)
        seen.append(made and type(entry if made is ACKNOWLEDGED else made).__name__)
        return made

    monkeypatch.setattr(threads, "has_greenlets", lambda: False)  # other tests import gevent
    monkeypatch.setattr(direct_calls.DirectCalls, "exchange", record)
    return seen


@pytest.fixture
def hf(url, responses):
    with holdfast.connect_sync(url, ttl=3600.0) as client:
        for _ in range(8):  # starts the worker threads
            with client.lock("warm"):
                pass
        responses.clear()
        yield client


def play(hf, prefix):
    """Make calls that cover every kind of outcome, and return their results."""

    @hf.once(prefix + "/{name}", verify=False, recover=lambda name, amount: "found", keep=True)
    def collect(name: str, amount: int) -> str:
        if name == "late":
            raise TimeoutError
        return "paid"

    def hold_twice():
        with hf.lock(prefix) as grant, ThreadPoolExecutor(1) as other:
            return grant.previous and grant.previous.ended, other.submit(
                hf.acquire_lock, prefix
            ).result()

    def complete_too_much():
        with hf.lock(prefix + "/large") as grant:
            grant.complete("x" * 5000, retain=60)

    steps = [
        lambda each=each: collect(*each)
        for each in (("a", 1), ("a", 1), ("a", 2), ("late", 1), ("late", 1))
    ]
    results = []
    for step in (*steps, hold_twice, hold_twice, complete_too_much):
        try:
            results.append(step())
        except (holdfast.HoldfastError, TimeoutError, ValueError) as error:
            results.append(
                (type(error), str(error).replace(prefix, ""), getattr(error, "status", None))
            )
    return results


@pytest.mark.parametrize("is_direct", [True, False])
def test_payment_gets_its_first_age_and_its_note_on_both_paths(
    hf, responses, monkeypatch, is_direct
):
    """On a SQL store, a `payment` handler must finish on its third call after its charge and then its booking fail.

    The second call needs the age of the first attempt to decide that it may resend the charge. The third call needs the
    stored outcome to book it. Both must work whether the client calls the store directly or through its event loop.
    """
    monkeypatch.setattr(DaemonThreadPool, "is_ready", is_direct)
    send = Mock(side_effect=[TimeoutError, holdfast.Paid("ch_1")])
    book = Mock(side_effect=[KeyError, None])

    @hf.payment("k", find=lambda: None, book=book, resend_for=3600)
    def collect() -> holdfast.Outcome:
        return send()

    for error in (TimeoutError, KeyError):
        with pytest.raises(error):
            collect()
    assert collect() == holdfast.Paid("ch_1")
    assert book.call_count == 2
    assert ({"GrantResponse", "MarkEntry"} <= set(responses)) == is_direct


def test_fast_path_gives_the_results_of_the_general_path(hf, responses, monkeypatch):
    fast = play(hf, "fast-path")
    assert {"GrantResponse", "ShortCompleteEntry", "ShortReleaseEntry", "Response"} <= set(
        responses
    )
    responses.clear()
    monkeypatch.setattr(DaemonThreadPool, "is_ready", False)
    assert play(hf, "slow-path") == fast
    assert set(responses) == {None}


def test_acquire_that_must_wait_keeps_its_place_and_is_granted_on_the_event_loop(hf, responses):
    def wait():
        with hf.lock("k", wait=60) as grant:
            return grant.fence

    with ThreadPoolExecutor(1) as other:
        with hf.lock("k") as first:
            second = other.submit(wait)
            block_until(lambda: "UnansweredTry" in responses)
            assert len(hf.read_lock("k").waiters) == 1
        assert second.result() > first.fence


@pytest.mark.parametrize("lost", [1, 2], ids=["acquire", "complete"])
def test_slow_transaction_is_repeated_on_the_event_loop_without_a_second_effect(
    hf, responses, monkeypatch, lost
):
    runs = []

    def lose_response(owner, name):
        run = getattr(owner, name)

        def run_and_lose(*call, **options):
            outcome = run(*call, **options)
            return TimeoutError() if len(responses) + 1 == lost else outcome

        monkeypatch.setattr(owner, name, run_and_lose)

    @hf.once("k/{name}")
    def collect(name: str) -> str:
        runs.append(name)
        return "paid"

    monkeypatch.setattr(HedgePolicy, "delay", lambda *_: 0.0)  # on a cluster, a hedge would be due
    lose_response(DaemonThreadPool, "run_blocking")
    lose_response(Database, "run_on_calling_thread")
    assert collect("a") == "paid"
    paused = [None] if lost == 1 else []
    assert responses == ["GrantResponse"] * (lost - 1) + ["UnansweredTry", *paused]
    assert (collect("a"), runs) == ("paid", ["a"])


@pytest.mark.parametrize("is_granted_first", [True, False])
def test_interrupted_acquire_strands_no_lock_and_loses_no_other(
    hf, url, monkeypatch, is_granted_first
):
    has_batches = not url.startswith(("mysql", "mariadb"))
    runner = CallBatcher if has_batches else DaemonThreadPool
    run_blocking, cancel = runner.run_blocking, acquires.cancel_acquire
    is_cancelled, late = threading.Event(), []

    def interrupt(self, work, seconds):
        late.append(lambda: run_blocking(self, work, seconds))
        if is_granted_first:
            late.pop()()
        raise KeyboardInterrupt

    def cancel_and_tell(*arguments):
        try:
            return cancel(*arguments)
        finally:
            is_cancelled.set()

    with hf.lock("other") as other:
        with monkeypatch.context() as patch:
            patch.setattr(PostgresLocks, "is_decided_by_server", False)
            patch.setattr(runner, "run_blocking", interrupt)
            patch.setattr(acquires, "cancel_acquire", cancel_and_tell)
            with pytest.raises(KeyboardInterrupt), hf.lock("k"):
                pass
            assert is_cancelled.wait(60)
        for each in late:
            each()
        block_until(lambda: not hf.read_lock("k").holders)
        granted = hf._ensure_loop_thread().client._transport._store.granted
        assert [list(granted.keys_by_token(each)) for each in granted._sessions] == [[other.token]]


@pytest.mark.parametrize("is_direct", [True, False])
def test_attempt_whose_record_is_lost_while_it_runs_completes_only_its_own_key(
    hf, url, monkeypatch, is_direct
):
    monkeypatch.setattr(DaemonThreadPool, "is_ready", is_direct)

    @hf.once("payments/{payment}", lock="customers/1")
    def collect(payment: str, amount: int) -> str:
        with sa.create_engine(url, poolclass=sa.NullPool).begin() as connection:
            connection.exec_driver_sql("DROP TABLE holdfast_records")
        return "paid"

    assert collect("p", 1) == collect("p", 1) == "paid"
    assert [each.key for each in hf.all_closures()] == ["payments/p"]
    with pytest.raises(holdfast.PayloadMismatch):
        collect("p", 2)


@pytest.mark.needs("postgres_server")
@pytest.mark.parametrize("url", ["postgres"], indirect=True)
def test_kept_connection_is_idle_on_the_server_and_replaced_when_it_breaks(hf, url, responses):
    others = "FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
    engine = sa.create_engine(url, poolclass=sa.NullPool, isolation_level="AUTOCOMMIT")
    database = hf._ensure_loop_thread().client._transport._store._database
    fences = []
    with engine.connect() as admin:
        for _ in range(3):
            for _ in range(2):
                with hf.lock("k") as grant:
                    fences.append(grant.fence)
            assert len(database._kept) == 1
            assert set(admin.scalars(sa.text(f"SELECT state {others}"))) == {"idle"}
            admin.execute(sa.text(f"SELECT pg_terminate_backend(pid, 60000) {others}"))
    assert fences == sorted(set(fences))
    assert None in responses
