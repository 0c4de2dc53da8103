"""Tests of `lock_transaction`, with which a `LockedTask` keeps its lock until a transaction ends."""

from __future__ import annotations

import pytest
from celery import Task
from celery.exceptions import Ignore, Retry
from django.db import transaction
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import create_engine, text
from sqlalchemy.orm import scoped_session, sessionmaker

from holdfast.contrib.celery import LockedTask, client_of

from .test_celery_outcomes import KEY, both_orders, layer, payments

__all__ = ["payments"]


@pytest.fixture
def session(payments):
    """Yield a scoped session, in which the task's body begins a transaction."""
    engine = create_engine("sqlite://")
    made = scoped_session(sessionmaker(engine))
    payments.body.side_effect = lambda _task: made.scalar(text("SELECT 'charged'"))
    yield made
    made.remove()
    engine.dispose()


@pytest.mark.parametrize("form", ["scoped session", "session", "getter"])
@pytest.mark.parametrize(("end", "has_failed"), [("commit", False), ("remove", True)])
def test_lock_lasts_until_the_session_ends_after_the_task(
    payments, locks, session, form, end, has_failed
):
    given = {"scoped session": session, "session": session(), "getter": lambda: session()}[form]  # noqa: PLW0108 - a function, unlike the object, could become a method
    payments.define(LockedTask, lock_transaction=given)
    assert payments.deliver() == "charged"
    assert locks.is_held(KEY)
    getattr(session, end)()
    assert locks.decode_last_hold(KEY) == (has_failed, None)


@pytest.mark.parametrize("options", [{}, {"lock_transaction": False}])
def test_lock_ends_with_the_task_by_default(payments, locks, session, options):
    payments.define(LockedTask, **options)
    assert payments.deliver() == "charged"
    assert session().in_transaction()
    assert not locks.is_held(KEY)


@both_orders
@pytest.mark.parametrize("uses_super", [False, True])
def test_lock_lasts_until_the_commit_beside_another_base_class(
    payments, locks, session, order, uses_super
):
    held = []

    class Committing(Task):
        def after_return(self, *_):
            held.append(locks.is_held(KEY))
            session.commit()

    bases = (LockedTask, layer(lambda call: call(), uses_super=uses_super))[::order]
    payments.define(Committing, *bases, lock_transaction=session)
    assert payments.deliver() == "charged"
    assert (held, locks.decode_last_hold(KEY)) == ([True], (False, None))


def test_failed_task_keeps_its_lock_while_its_rows_can_commit(payments, locks, session):
    def fail(_task):
        session.execute(text("SELECT 1"))
        raise OSError

    payments.body.side_effect = fail
    payments.define(LockedTask, lock_transaction=session)
    assert payments.deliver() is OSError
    assert locks.is_held(KEY)
    session.commit()
    assert locks.decode_last_hold(KEY) == (True, None)


@pytest.mark.parametrize(("when_held", "outcome"), [("retry", Retry), ("ignore", Ignore)])
def test_held_key_requeues_or_drops_the_task(payments, locks, session, when_held, outcome):
    payments.define(LockedTask, lock_transaction=session, lock_when_held=when_held)
    with locks.client() as client, client.lock(KEY):
        assert payments.deliver() is outcome
    assert payments.body.call_count == 0


def test_task_called_in_a_transaction_borrows_the_keys_that_it_keeps(payments, locks, session):
    payments.define(LockedTask, lock=[KEY, "further"], lock_transaction=session)
    with client_of(payments.app).lock(KEY, transaction=session):
        session.execute(text("SELECT 1"))
    assert payments.task("1", 500) == "charged"
    assert [locks.is_held(KEY), locks.is_held("further")] == [True, True]
    payments.body.side_effect = lambda _task: session.commit()
    payments.task("1", 500)
    assert [locks.is_held(KEY), locks.is_held("further")] == [False, False]


def test_true_keeps_the_lock_for_the_transaction_of_django(payments, locks):
    payments.define(LockedTask, lock_transaction=True)
    with transaction.atomic():
        assert payments.deliver() == "charged"
        assert locks.is_held(KEY)
    assert not locks.is_held(KEY)


def test_session_of_flask_is_found_if_the_application_context_comes_first(payments, locks):
    app = Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = "sqlite://"
    db = SQLAlchemy(app)

    class FlaskTask(Task):
        def __call__(self, *args, **kwargs):
            with app.app_context():
                return self.run(*args, **kwargs)

    def body(_task):
        db.session.execute(text("SELECT 1"))
        db.session.commit()
        return locks.is_held(KEY)

    payments.body.side_effect = body
    payments.define(FlaskTask, LockedTask, lock_transaction=db.session)
    assert payments.deliver() is True
    assert locks.decode_last_hold(KEY) == (False, None)
    with app.app_context():
        db.engine.dispose()


def test_unusable_value_fails_before_any_lock_is_taken(payments):
    with pytest.raises(TypeError, match="the transaction of the lock is a str"):
        payments.define(LockedTask, name="text", lock_transaction="session")
    payments.define(LockedTask, lock_transaction=lambda: None)
    assert payments.deliver() is TypeError
    assert payments.body.call_count == 0
    assert not client_of(payments.app).is_locked(KEY)
