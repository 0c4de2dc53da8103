"""Tests that a Celery task runs only where its work is known not to have happened, and is done only if it has."""

import asyncio
import uuid

import pytest
from celery import Celery
from celery.exceptions import Retry

import holdfast
from holdfast.contrib.celery import LockedTask, OnceTask, client_of

from .test_celery_outcomes import KEY, both_classes, both_orders, layer, payments

__all__ = ["payments"]

PERIOD = {"reason": "restored", "operator": "ops"}


@pytest.mark.parametrize("verify", [True, "always"])
def test_lookup_finds_work_that_has_no_record(payments, verify):
    payments.define(OnceTask, once_verify=verify)
    assert (payments.deliver(), payments.body.call_count) == ("found", 0)


@both_orders
def test_layer_may_test_the_result_of_a_lookup_that_finds_nothing(payments, order):
    payments.define(*(OnceTask, layer(lambda call: call() or "empty"))[::order], once_verify=True)
    payments.find.return_value = holdfast.NOT_DONE
    assert [payments.deliver(), payments.deliver()] == ["charged", "charged"]
    assert (payments.find.call_count, payments.body.call_count) == (1, 1)


@pytest.mark.parametrize("empty", [None, False, ""])
def test_empty_answer_that_a_layer_wraps_does_not_make_the_key_done(payments, empty):
    payments.define(OnceTask, layer(lambda call: {"value": call()}), once_verify=True)
    payments.find.side_effect = [empty, holdfast.NOT_DONE]
    assert [payments.deliver(), payments.deliver()] == [TypeError, {"value": "charged"}]


def test_task_without_a_lookup_is_requeued_until_the_period_after_a_restore_ends(payments):
    payments.define(OnceTask)
    client = client_of(payments.app)
    client.start_verification(**PERIOD)
    with pytest.raises(holdfast.RecordsLost):
        payments.task("1", 500)
    assert (payments.deliver(), len(payments.published), payments.body.call_count) == (Retry, 1, 0)
    client.end_verification(**PERIOD)
    assert payments.deliver() == "charged"


@both_classes
def test_task_is_requeued_with_a_warning_while_the_store_is_sealed(payments, kind, caplog):
    payments.define(kind)
    client = client_of(payments.app)
    sealed = client.change_move(None, holdfast.MoveState("m1", "receiving", "sqlite:///a", "ops"))
    assert (payments.deliver(), len(payments.published), payments.body.call_count) == (Retry, 1, 0)
    assert "the move from sqlite:///a is not verified" in caplog.text
    client.change_move(sealed, holdfast.MoveState("m1", "arrived", "sqlite:///a", "ops"))
    assert payments.deliver() == "charged"


def test_task_with_a_lookup_runs_after_a_restore(payments):
    payments.define(OnceTask, once_verify=True)
    payments.find.return_value = holdfast.NOT_DONE
    client_of(payments.app).start_verification(**PERIOD)
    assert payments.deliver() == "charged"


def test_task_with_too_large_a_result_succeeds_and_never_runs_again(payments):
    payments.define(OnceTask, autoretry_for=(Exception,))
    payments.body.return_value = label = "x" * 5000
    assert [payments.deliver(), payments.deliver()] == [label, holdfast.ResultNotReadable]
    assert (payments.body.call_count, payments.published) == (1, [])


def test_second_function_with_the_same_template_is_refused_and_never_runs():
    def charge(payment: str) -> str:
        return "charged"

    def refund(order: str) -> str:
        return "refunded"

    with Celery("tests", broker="memory://", set_as_current=False) as app:
        app.conf.holdfast_address = f"memory://{uuid.uuid4()}"
        options = {"base": OnceTask, "shared": False, "lazy": False}
        first = app.task(charge, once="work/{payment}", **options)
        again = app.task(charge, name="earlier name", once="work/{payment}", **options)
        with pytest.raises(ValueError, match="same key template"):
            app.task(refund, name="refund", once="work/{order}", **options)
        with client_of(app):
            assert first("1") == again("1") == "charged"
            with pytest.raises(ValueError, match="same key template"):
                app.tasks["refund"]("1")


async def charge_later():
    return "charged"


@both_classes
@pytest.mark.parametrize(
    "around", [lambda call: call(), lambda call: [call()] and "ok"], ids=["returned", "dropped"]
)
def test_returned_coroutine_is_not_taken_for_finished_work(payments, locks, kind, around):
    payments.define(kind, layer(around))
    payments.body.side_effect = lambda task: charge_later()
    assert payments.deliver() is TypeError
    if kind is LockedTask:
        assert locks.decode_last_hold(KEY) == (True, None)
    else:
        assert client_of(payments.app).read_lock(KEY).closed.by == "in_doubt"


@both_classes
@both_orders
def test_base_class_may_run_the_returned_coroutine(payments, kind, order):
    payments.define(*(kind, layer(lambda call: asyncio.run(call())))[::order])
    payments.body.side_effect = lambda task: charge_later()
    assert payments.deliver() == "charged"
