"""Tests that `lock_when_held="ignore"` never drops a message whose key may be held by a run of that same message."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest
from celery.exceptions import Ignore, Retry

import holdfast
from holdfast.contrib.celery import ATTEMPTS_HEADER, LockedTask, client_of
from kit.waiting import block_until

from .test_celery_copies import deliver, run_original
from .test_celery_outcomes import KEY, layer, payments

pytestmark = pytest.mark.sampled("on_each_store", per_file=True)

__all__ = ["payments"]

REDELIVERY = {"delivery_info": {"redelivered": True}}
RETRY = {"retries": 1}


@pytest.fixture(
    params=[
        "memory",
        "sqlite",
        pytest.param("postgres_url", marks=pytest.mark.needs("postgres_server")),
        pytest.param("redis_url", marks=pytest.mark.needs("redis_server")),
        pytest.param("mysql_url", marks=[pytest.mark.needs("mysql_server"), pytest.mark.release]),
        pytest.param("cluster_endpoints", marks=pytest.mark.needs("node_processes")),
    ]
)
def on_each_store(request, payments, tmp_path):
    if request.param == "sqlite":
        payments.app.conf.holdfast_address = f"sqlite:///{tmp_path}/locks.db"
    elif request.param != "memory":
        payments.app.conf.holdfast_address = request.getfixturevalue(request.param)
    yield
    client_of(payments.app).close()


@pytest.mark.usefixtures("on_each_store")
@pytest.mark.parametrize("wait", [0, 0.05])
def test_only_the_message_that_meets_its_own_id_is_requeued(payments, wait, monkeypatch):
    monkeypatch.setattr(holdfast.Client, "read_lock", Mock(side_effect=AssertionError("no right")))
    keys = [f"ignored/{wait}/customer", f"ignored/{wait}/{{payment}}"]
    payments.define(LockedTask, lock=keys, lock_when_held="ignore", lock_wait=wait)
    with run_original(payments):
        assert deliver(payments, "id") is Retry
        assert deliver(payments, "other") is Ignore
    (sent,) = payments.published
    assert (sent["task_id"], sent["headers"][ATTEMPTS_HEADER]) == ("id", 1)
    assert deliver(payments, "id", **sent["headers"]) == "charged"


@pytest.mark.parametrize("task_id", ["x" * 300, "two\nlines", "id (thread 1)"])
def test_unusual_task_id_is_recognized(payments, task_id):
    payments.define(LockedTask, lock_when_held="ignore")
    with run_original(payments, task_id):
        assert deliver(payments, task_id) is Retry
        assert deliver(payments, task_id[:-1]) is Ignore


def test_retry_that_arrives_before_the_release_is_requeued(payments, monkeypatch):
    outcomes = []

    def deliver_at_once(signature):
        monkeypatch.setattr("celery.canvas.Signature.apply_async", Mock())
        with ThreadPoolExecutor(1) as worker:
            retries = signature.options["retries"]
            outcomes.append(worker.submit(deliver, payments, "id", retries=retries).result())

    monkeypatch.setattr("celery.canvas.Signature.apply_async", deliver_at_once)
    payments.define(LockedTask, lock_when_held="ignore")
    payments.body.side_effect = lambda task: task.retry(countdown=0)
    assert deliver(payments, "id") is Retry
    assert outcomes == [Retry]


@pytest.mark.parametrize("wait", [0, 0.05])
def test_own_id_is_found_among_several_holders(payments, locks, wait):
    payments.define(LockedTask, lock=["a", "b"], lock_when_held="ignore", lock_wait=wait)
    with (
        locks.client() as one,
        locks.client() as own,
        one.lock("a", context="celery task other"),
        own.lock("b", context="celery task id"),
    ):
        assert deliver(payments, "id") is Retry


@pytest.mark.parametrize(
    "context",
    [None, "nightly sync", "celery task earlier"],
    ids=["older worker", "own note", "note of another task"],
)
@pytest.mark.parametrize("history", [REDELIVERY, RETRY], ids=["redelivery", "retry"])
def test_holder_without_the_task_id_drops_only_a_message_that_has_never_run(
    payments, locks, context, history
):
    payments.define(LockedTask, lock_when_held="ignore")
    with locks.client() as client, client.lock(KEY, context=context):
        assert deliver(payments, "id") is Ignore
        assert deliver(payments, "id", **history) is Retry
        assert deliver(payments, "id", **payments.published[0]["headers"]) is Retry


@pytest.mark.parametrize("context", ["tenant", "celery task earlier"])
@pytest.mark.parametrize("history", [REDELIVERY, RETRY], ids=["redelivery", "retry"])
def test_message_is_requeued_if_an_outer_lock_hides_the_id_of_its_original(
    payments, context, history
):
    def under_outer_lock(call):
        with client_of(payments.app).shared("tenant", context=context):
            return call()

    payments.define(layer(under_outer_lock, uses_super=True), LockedTask, lock_when_held="ignore")
    with run_original(payments):
        assert deliver(payments, "id", **history) is Retry


def test_message_that_has_met_its_own_id_is_not_dropped_for_a_later_holder(payments):
    payments.define(LockedTask, lock_when_held="ignore")
    with run_original(payments):
        assert deliver(payments, "id") is Retry
    with run_original(payments, "other"):
        assert deliver(payments, "id", **payments.published[0]["headers"]) is Retry


def test_message_that_meets_only_a_waiter_is_requeued(payments, locks):
    payments.define(LockedTask, lock_when_held="ignore")
    with locks.client() as holder, locks.client() as waiter, ThreadPoolExecutor(1) as pool:
        with holder.lock("customer"):
            waiting = pool.submit(waiter.lock(["customer", KEY], wait=50).acquire)
            block_until(lambda: holder.read_lock(KEY).waiters)
            assert deliver(payments, "id") is Retry
        assert waiter.release_lock(waiting.result())


def test_message_that_meets_its_own_id_fails_visibly_after_its_last_requeue(payments):
    payments.define(LockedTask, lock_when_held="ignore", lock_attempts_max=0)
    with run_original(payments):
        assert deliver(payments, "id") is holdfast.KeyHeld
