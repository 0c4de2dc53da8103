"""Tests of the refusal of Celery tasks with misnamed options, or without their base class."""

from __future__ import annotations

import re
import threading

import pytest
from celery import Celery, Task
from celery.exceptions import ImproperlyConfigured
from celery.result import allow_join_result
from django.utils.functional import SimpleLazyObject
from sqlalchemy.orm import scoped_session, sessionmaker

from holdfast.contrib.celery import LockedTask, OnceTask, client_of

from .test_celery_outcomes import both_classes, both_orders, payments

__all__ = ["payments"]

Session = scoped_session(sessionmaker())


def look_up(task, payment, amount):
    return "found"


@pytest.mark.parametrize(
    ("kind", "name", "value", "remedy"),
    [
        (LockedTask, "lock_limit", 3, "client_of(app).semaphore"),
        (LockedTask, "lock_mode", "shared", ".shared inside the task"),
        (LockedTask, "lock_shared", True, ".shared inside the task"),
        (LockedTask, "lock_wait_timeout", 5, "write lock_wait"),
        (LockedTask, "lock_timeout", 60, "lock_max_hold for how long"),
        (LockedTask, "lock_blocking", False, "write lock_wait"),
        (LockedTask, "lock_on_lost", print, "pass on_lost= to client_of(app).lock"),
        (LockedTask, "lock_wiat", 5, "write lock_wait"),
        (LockedTask, "lock_max_attempts", 5, "write lock_attempts_max"),
        (LockedTask, "max_hold", 5, "write lock_max_hold"),
        (LockedTask, "transaction", Session, "write lock_transaction"),
        (LockedTask, "once_transaction", Session, "write lock_transaction"),
        (LockedTask, "once_recover", look_up, "use base=OnceTask"),
        (OnceTask, "once_lock", "carrier", "write lock)"),
        (OnceTask, "locks", ["carriers/{payment}"], "write lock)"),
        (OnceTask, "lock_key", "carriers/{payment}", "write lock)"),
        (OnceTask, "once_max_hold", 60, "write lock_max_hold"),
        (OnceTask, "once_wait", 60, "write lock_wait"),
        (OnceTask, "once_context", "note", "no such option"),
        (OnceTask, "once_recovery", look_up, "write once_recover"),
        (OnceTask, "recover", look_up, "write once_recover"),
        (OnceTask, "lock_transaction", Session, "write once_transaction"),
        (OnceTask, "lock_when_held", "ignore", "always requeued"),
    ],
)
def test_misnamed_option_is_refused_with_its_remedy(payments, kind, name, value, remedy):
    with pytest.raises(ImproperlyConfigured, match=re.escape(remedy)) as refusal:
        payments.define(kind, **{name: value}).bind(payments.app)
    assert f"has options that {kind.__name__} does not know: {name} (" in str(refusal.value)


def test_refusal_names_all_misnamed_options_of_a_task(payments):
    class Base(OnceTask):
        once_ttl = 5

    with pytest.raises(
        ImproperlyConfigured, match=re.escape("once_ttl (write lock_ttl); once_lock (write lock)")
    ):
        payments.define(Base, OnceTask, once_lock="carrier").bind(payments.app)


@pytest.fixture
def app():
    with Celery(broker="memory://", set_as_current=False) as app:
        app.conf.holdfast_address = "memory://options"
        yield app


def prepare_worker(app):
    with allow_join_result():  # which restores the global flag that a pool sets
        return app.WorkController(pool_cls="threads", concurrency=1)


class QueueOnce(Task):
    """Stands for the base class of another library, which declares its options."""

    once = lock = None


@pytest.mark.parametrize(
    ("options", "remedy"),
    [
        ({"lock": "accounts/{account}"}, "base=LockedTask"),
        ({"lock": ("a", "b"), "lock_wait": 5}, "base=LockedTask"),
        ({"once": "mails/{account}", "lock": "accounts"}, "base=OnceTask"),
    ],
)
def test_worker_does_not_start_with_a_key_but_no_base(app, options, remedy):
    @app.task(shared=False, bind=True, **options)
    def deposit(self, account):
        return client_of(self.app).lock(account)  # a call is no use of the option

    with pytest.raises(ImproperlyConfigured, match=f"deposit has .* pass {remedy}"):
        prepare_worker(app)


def test_worker_does_not_start_after_the_refusal_of_a_misnamed_option_was_swallowed(app):
    def send(): ...

    with pytest.raises(ImproperlyConfigured):
        app.task(send, shared=False, lazy=False, base=OnceTask, once="mail", once_lock="account")
    with pytest.raises(ImproperlyConfigured, match="once_lock"):
        prepare_worker(app)


def test_worker_starts_with_options_of_the_same_names_that_belong_to_others(app):
    @app.task(shared=False, base=QueueOnce, once="graceful", lock="accounts")
    def declared(): ...

    @app.task(shared=False, bind=True, lock="accounts")
    def read(self):
        return client_of(self.app).lock(self.lock)

    @app.task(shared=False, lock=threading.Lock(), once={"graceful": True})
    def no_key(): ...

    @app.task(shared=False, base=LockedTask, lock="accounts")
    def locked(): ...

    assert {declared.name, read.name, no_key.name, locked.name} <= prepare_worker(
        app
    ).app.tasks.keys()


@both_classes
def test_options_of_holdfast_and_attributes_of_the_application_are_accepted(payments, caplog, kind):
    own = {"lock_reason": "audit", "lock_name": "a", "once_per_day": True, "once_key": "b"}
    own |= {"lock_block": 1, "lock_clock": 2, "lock_expire": 3, "block": "{payment}"}
    own |= {"limit": 3, "wait": 5, "timeout": 5, "ttl": 5, "transaction": True, "locked": True}
    own["client"] = SimpleLazyObject(lambda: pytest.fail("the lazy object was evaluated"))
    payments.define(kind, lock_wait=1, lock_ttl=5, lock_max_hold=9, lock_attempts_max=2, **own)
    assert payments.deliver() == "charged"
    assert caplog.messages == []


@both_classes
@both_orders
def test_name_like_an_option_is_accepted_if_the_application_declares_or_reads_it(
    payments, caplog, kind, order
):
    class Database(Task):
        lock_timeout = 1

    class Base(*(kind, Database)[::order]):
        def lock_context(self):
            return getattr(self, "lock_mode", None)

        @property
        def lock_delay(self):
            return self.lock_blocking

    key = {"once" if kind is OnceTask else "lock": "exports"}
    own = {"lock_timeout": 2, "lock_mode": "NOWAIT", "lock_blocking": True, "lock_limit": 3}

    @payments.app.task(base=Base, bind=True, shared=False, autoretry_for=(OSError,), **key, **own)
    def export(self):
        return self.lock_limit

    assert export.apply().get() == 3
    assert caplog.messages == []
