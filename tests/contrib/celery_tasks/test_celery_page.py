"""Tests that run the programs of docs/guide/celery.md. Each control removes one remedy from them, and must lose a deposit."""

from __future__ import annotations

import re
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import ModuleType
from unittest.mock import Mock

import pytest
from celery import _state
from celery.signals import (
    task_postrun,
    task_prerun,
    task_retry,
    worker_process_shutdown,
    worker_shutdown,
)
from sqlalchemy import event

import holdfast
from holdfast.contrib.celery import client_of
from kit.mysql import to_sqlalchemy_url
from kit.payments import PAID, Shop
from kit.waiting import block_until

pytestmark = pytest.mark.sampled("database")

PAGE = Path(__file__).parents[3] / "docs" / "guide" / "celery.md"
WORKER, PAYMENT_TASK, ONCE_TASK = re.findall(
    r"^```python\n(.*?)^```$", PAGE.read_text(), flags=re.MULTILINE | re.DOTALL
)
LATE_COMMIT = """
@task_postrun.connect
def end_session(state, **_):
    try:
        if state == "SUCCESS":
            Session.commit()
    finally:
        Session.remove()
"""
KEY = "accounts/1"
WITHIN_SECONDS = 50

POSTGRES = pytest.param("postgres_url", marks=pytest.mark.needs("postgres_server"))
MARIADB = pytest.param("mariadb_url", marks=pytest.mark.needs("mariadb_server"))


class AddressRefused(Exception):
    """The shipping carrier refused the address."""


def remove(source, text):
    assert source.count(text) == 1
    return source.replace(text, "")


def move_commit_after_task(source):
    handler = "@task_postrun.connect\ndef end_session(**_) -> None:\n    Session.remove()\n"
    return remove(remove(source, "    Session.commit()\n"), handler) + LATE_COMMIT


@pytest.fixture
def environment(locks, monkeypatch):
    monkeypatch.setenv("BROKER_URL", "memory://")
    monkeypatch.setenv("HOLDFAST_ENDPOINTS", locks.address)
    monkeypatch.setenv("DATABASE_URL", "sqlite://")


@pytest.fixture(params=[POSTGRES, MARIADB])
def database(request, environment, monkeypatch):
    monkeypatch.setenv("DATABASE_URL", to_sqlalchemy_url(request.getfixturevalue(request.param)))


@contextmanager
def run_program(source, **names):
    """Yield the program as a module. Celery's signals and shared tasks are global, so they are unregistered afterwards."""
    tasks, finalizers = ModuleType("celery_page"), set(_state._on_app_finalizers)
    del tasks.__spec__  # Python 3.15 warns of an empty one when it formats a traceback
    vars(tasks).update(names)
    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        patch.setitem(sys.modules, tasks.__name__, tasks)
        exec(compile(source, PAGE.name, "exec", dont_inherit=True), vars(tasks))  # noqa: S102 - our own page
        stack.callback(_state._on_app_finalizers.intersection_update, finalizers)
        stack.callback(task_postrun.disconnect, tasks.end_session)
        stack.callback(worker_process_shutdown.disconnect, tasks.close_client)
        stack.callback(worker_shutdown.disconnect, tasks.close_client)
        stack.callback(tasks.engine.dispose)
        stack.callback(worker_shutdown.send, sender=None)
        yield tasks


def create_account(tasks):
    tasks.Base.metadata.create_all(tasks.engine)
    with tasks.Session() as session, session.begin():
        session.add(tasks.Account(id=1, balance=0))


def race_two_deposits(source):
    """Return the balance after two deposits of 1, in a project that loads the account before each task.

    The commit of the first task is held back until the second one waits for the lock, or has read the row and is writing it.
    """
    is_committing, may_commit, updates = threading.Event(), threading.Event(), []

    def load_account(task, **_):
        task.request.account = tasks.Session.get_one(tasks.Account, 1)

    def delay_commit(_connection):
        is_committing.set()
        assert may_commit.wait(WITHIN_SECONDS)

    def note_update(_connection, _cursor, statement, *_):
        if statement.startswith("UPDATE"):
            updates.append(statement)

    with run_program(source) as tasks, ExitStack() as stack:
        create_account(tasks)
        event.listen(tasks.engine, "commit", delay_commit)
        event.listen(tasks.engine, "before_cursor_execute", note_update)
        task_prerun.connect(load_account)
        stack.callback(task_prerun.disconnect, load_account)
        tasks.app.finalize()
        with ThreadPoolExecutor(2) as workers:
            first = workers.submit(tasks.deposit.apply, (1, 1))
            assert is_committing.wait(WITHIN_SECONDS)
            second = workers.submit(tasks.deposit.apply, (1, 1))
            block_until(lambda: len(updates) == 2 or client_of(tasks.app).read_lock(KEY).waiters)
            may_commit.set()
        assert [first.result().state, second.result().state] == ["SUCCESS"] * 2
        assert not client_of(tasks.app).is_locked(KEY)
        with tasks.Session() as session:
            return session.get_one(tasks.Account, 1).balance


@pytest.mark.usefixtures("database")
@pytest.mark.parametrize(
    ("source", "balance"),
    [
        pytest.param(WORKER, 2, id="commit in the body"),
        pytest.param(move_commit_after_task(WORKER), 2, id="commit after the task"),
        pytest.param(
            move_commit_after_task(WORKER).replace(
                "lock_wait=5", "lock_wait=5, lock_transaction=False"
            ),
            1,
            id="control: the option False",
        ),
    ],
)
def test_concurrent_deposits_count_unless_the_option_is_false(source, balance):
    assert race_two_deposits(source) == balance


@pytest.mark.usefixtures("database")
@pytest.mark.parametrize("database", [MARIADB], indirect=True)
def test_deposit_after_an_earlier_read_is_refused_on_mariadb_without_read_committed():
    with run_program(remove(WORKER, ", isolation_level=ISOLATION")) as tasks:
        create_account(tasks)
        tasks.Session.get_one(tasks.Account, 1)
        error = tasks.deposit.apply((1, 1)).result
    assert "READ COMMITTED" in str(error)


@pytest.mark.usefixtures("database")
@pytest.mark.parametrize(
    "source", [WORKER, move_commit_after_task(WORKER)], ids=["body", "handler"]
)
def test_task_that_fails_before_its_commit_frees_the_key(source, locks):
    with run_program(source) as tasks:
        create_account(tasks)
        assert isinstance(tasks.deposit.apply((1, "five")).result, TypeError)
        assert not locks.is_held(KEY)


@pytest.mark.usefixtures("environment")
def test_documented_once_task_stores_a_refusal_and_recovers_after_a_timeout():
    carrier = Mock()
    carrier.create_label.side_effect = [AddressRefused, TimeoutError]
    carrier.find_label.side_effect = [None, None, {"id": "L1"}]
    with run_program(WORKER + ONCE_TASK, carrier=carrier, AddressRefused=AddressRefused) as tasks:
        for _ in range(2):
            with pytest.raises(AddressRefused):
                tasks.create_label.apply(("o-0",)).get()
        for _ in range(2):
            assert tasks.create_label.apply(("o-1",)).get() == {"id": "L1"}
    assert (carrier.create_label.call_count, carrier.find_label.call_count) == (2, 3)


@pytest.mark.usefixtures("environment")
def test_documented_task_retries_a_payment_whose_response_was_lost(locks, monkeypatch):
    shop = Shop()
    shop.fail("response")
    monkeypatch.setitem(sys.modules, "payments", Mock())
    with locks.client() as hf, run_program(WORKER + PAYMENT_TASK) as tasks:
        tasks.collect = hf.payment("payments/{payment}", **shop.options)(shop.send)
        assert tasks.collect_later.apply(("p-1", 500)).get() == PAID
        with pytest.raises(holdfast.PayloadMismatch):
            tasks.collect_later.apply(("p-1", 600)).get()
    assert (len(shop.sent), shop.booked) == (1, [PAID])


@pytest.mark.usefixtures("environment")
def test_documented_payment_task_never_retries_at_once(monkeypatch):
    """Another worker could finish an immediate retry before this one has stored the state RETRY."""
    monkeypatch.setitem(sys.modules, "payments", Mock())
    monkeypatch.setattr("random.randrange", lambda _stop: 0)
    delays = []

    def note_delay(reason, **_):
        delays.append(reason.when)

    with run_program(WORKER + PAYMENT_TASK) as tasks, ExitStack() as stack:
        task_retry.connect(note_delay)
        stack.callback(task_retry.disconnect, note_delay)
        tasks.collect = Mock(side_effect=[TimeoutError, TimeoutError, PAID])
        assert tasks.collect_later.apply(("p-1", 500)).get() == PAID
    assert delays == [1, 2]
