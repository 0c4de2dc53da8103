"""Tests of the warning about misnamed options of a Celery task."""

from __future__ import annotations

import pytest
from celery import Task
from django.utils.functional import SimpleLazyObject
from sqlalchemy.orm import scoped_session, sessionmaker

from holdfast.contrib.celery import LockedTask, OnceTask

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
        (OnceTask, "once_max_hold", 60, "write lock_max_hold"),
        (OnceTask, "once_wait", 60, "write lock_wait"),
        (OnceTask, "once_context", "note", "no such option"),
        (OnceTask, "once_recovery", look_up, "write once_recover"),
        (OnceTask, "recover", look_up, "write once_recover"),
        (OnceTask, "lock_transaction", Session, "write once_transaction"),
        (OnceTask, "lock_when_held", "ignore", "always requeued"),
    ],
)
def test_misnamed_option_is_reported_with_its_remedy_and_the_task_still_runs(
    payments, caplog, kind, name, value, remedy
):
    payments.define(kind, **{name: value})
    assert payments.deliver() == "charged"
    (message,) = caplog.messages
    assert f"{payments.task.name} has options that {kind.__name__} ignores: {name} (" in message
    assert remedy in message


def test_task_gets_one_warning_for_all_its_misnamed_options_even_if_it_is_bound_again(
    payments, caplog
):
    class Base(OnceTask):
        once_ttl = 5

    payments.define(Base, OnceTask, once_lock="carrier")
    payments.task.bind(payments.app)
    (message,) = caplog.messages
    assert message.endswith("once_ttl (write lock_ttl); once_lock (write lock)")


@both_classes
def test_options_of_holdfast_and_attributes_of_the_application_cause_no_warning(
    payments, caplog, kind
):
    own = {"lock_reason": "audit", "lock_name": "a", "once_per_day": True, "once_key": "b"}
    own |= {"lock_block": 1, "lock_clock": 2, "lock_expire": 3}
    own |= {"limit": 3, "wait": 5, "timeout": 5, "ttl": 5, "transaction": True, "locked": True}
    own["client"] = SimpleLazyObject(lambda: pytest.fail("the lazy object was evaluated"))
    payments.define(kind, lock_wait=1, lock_ttl=5, lock_max_hold=9, lock_attempts_max=2, **own)
    assert payments.deliver() == "charged"
    assert caplog.messages == []


@both_classes
@both_orders
def test_name_like_an_option_causes_no_warning_if_the_application_declares_or_reads_it(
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
