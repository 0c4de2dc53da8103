"""Tests of a message that the broker delivers again while its task still runs, as after a visibility timeout."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from unittest.mock import Mock

import pytest
from celery.app.trace import build_tracer
from celery.exceptions import Retry

import holdfast
from holdfast.contrib import celery as contrib
from holdfast.contrib.celery import ATTEMPTS_HEADER, WAITS_HEADER, LockedTask, OnceTask, client_of

from .test_celery_outcomes import KEY, payments

pytestmark = pytest.mark.sampled("on_each_store", per_file=True)

__all__ = ["payments"]

WITHIN_SECONDS = 50


def deliver(payments, task_id, **request):
    """Return the result of one delivery, or the type of its exception."""
    trace = build_tracer(payments.task.name, payments.task, app=payments.app)
    traced = trace(task_id, ("1", 500), {}, {"id": task_id, **request})
    return traced.retval if traced.info is None else type(traced.info.retval)


@contextmanager
def run_original(payments, task_id="id"):
    """Keep the body of a delivery running on another thread during the block, and yield the future of its outcome."""
    has_begun, may_end = threading.Event(), threading.Event()

    def body(_task):
        has_begun.set()
        assert may_end.wait(WITHIN_SECONDS)
        return "charged"

    payments.body.side_effect = body
    with ThreadPoolExecutor(1) as worker:
        outcome = worker.submit(deliver, payments, task_id)
        try:
            assert has_begun.wait(WITHIN_SECONDS)
            yield outcome
        finally:
            may_end.set()


@pytest.fixture(
    params=[
        "memory",
        "sqlite",
        pytest.param("postgres_url", marks=pytest.mark.needs("postgres_server")),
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
def test_copy_is_requeued_past_the_attempt_limit_and_the_expiry_while_its_original_runs(
    payments, wait
):
    failure = Mock()
    key = f"copies/{wait}/{{payment}}"
    payments.define(OnceTask, once=key, lock_attempts_max=0, lock_wait=wait, on_failure=failure)
    with run_original(payments) as original:
        assert deliver(payments, "id", expires="2100-01-01T00:00:00+00:00") is Retry
        assert deliver(payments, "id", **{WAITS_HEADER: 1, ATTEMPTS_HEADER: 7}) is Retry
    assert original.result() == deliver(payments, "id") == "charged"
    assert [(each["task_id"], each["expires"], each["headers"]) for each in payments.published] == [
        ("id", None, {WAITS_HEADER: waits, ATTEMPTS_HEADER: 0}) for waits in (1, 2)
    ]
    assert (payments.body.call_count, failure.call_count) == (1, 0)


@pytest.mark.parametrize("task_id", ["id", "x" * 300, "two\nlines", "ü" * 60, "id (thread 1)"])
def test_only_the_same_task_id_counts_as_a_copy(payments, task_id):
    payments.define(OnceTask, lock_attempts_max=0)
    with run_original(payments, task_id):
        assert deliver(payments, task_id) is Retry
        for other in (task_id[:-1], f"{task_id}2", "id (thread"):
            assert deliver(payments, other) is holdfast.KeyHeld


def test_copy_finishes_the_work_after_its_original_has_lost_the_key(payments, locks):
    payments.define(OnceTask, lock_attempts_max=0)
    with run_original(payments):
        assert deliver(payments, "id") is Retry
        locks.expire_all()
        assert deliver(payments, "id", **payments.published[0]["headers"]) == "found"


def test_copy_fails_at_the_bound_on_its_requeues(payments):
    payments.define(OnceTask)
    with run_original(payments):
        assert deliver(payments, "id", **{WAITS_HEADER: contrib.WAITS_MAX}) is holdfast.KeyHeld


@pytest.mark.parametrize("wait", [0, 0.05])
def test_holder_without_a_task_id_uses_up_the_attempts_and_keeps_the_expiry(payments, locks, wait):
    payments.define(OnceTask, lock_attempts_max=1, lock_wait=wait)
    expires = "2100-01-01T00:00:00+00:00"
    with locks.client() as client, client.lock(KEY):
        assert deliver(payments, "id", expires=expires) is Retry
        (sent,) = payments.published
        assert (sent["expires"], sent["headers"]) == (expires, {ATTEMPTS_HEADER: 1})
        assert deliver(payments, "id", **sent["headers"]) is holdfast.KeyHeld


def test_copy_counts_as_an_ordinary_duplicate_if_the_holder_cannot_be_read(payments, monkeypatch):
    payments.define(OnceTask, lock_wait=0.05)
    monkeypatch.setattr(
        holdfast.Client, "read_lock", Mock(side_effect=holdfast.Unreachable("down"))
    )
    with run_original(payments):
        assert deliver(payments, "id") is Retry
    assert payments.published[0]["headers"] == {ATTEMPTS_HEADER: 1}


def test_copy_of_a_locked_task_uses_up_its_attempts_because_it_would_run_again(payments):
    payments.define(LockedTask, lock_attempts_max=0)
    with run_original(payments):
        assert deliver(payments, "id") is holdfast.KeyHeld
