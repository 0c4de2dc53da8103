"""Tests of the key templates of Celery tasks: items of a message, repeated keys, and equal values with different texts."""

import uuid
from decimal import Decimal

import pydantic
import pytest
from celery import Celery

import holdfast
from holdfast.contrib.celery import LockedTask, OnceTask, client_of

BASES = pytest.mark.parametrize(
    "options", [{"base": LockedTask}, {"base": OnceTask, "once": "work"}], ids=["locked", "once"]
)


class Line(pydantic.BaseModel):
    id: uuid.UUID = pydantic.Field(default_factory=uuid.uuid4)


class Order(pydantic.BaseModel):
    lines: dict[str, Line]


@pytest.fixture
def define(locks):
    with Celery("tests", broker="memory://", set_as_current=False) as app:
        app.conf.holdfast_address = locks.address
        yield lambda function, **options: app.task(function, shared=False, lazy=False, **options)
        client_of(app).close()


def list_accounts(event) -> list[str]:
    return [key for key in holdfast.current_grant().keys if key.startswith("accounts/")]


@BASES
def test_task_takes_a_key_once_that_two_items_of_its_message_give(define, options):
    task = define(
        list_accounts, lock=["accounts/{event.payer}", "accounts/{event.payee}"], **options
    )
    assert task.apply([{"payer": 7, "payee": 7}]).get() == ["accounts/7"]


@BASES
def test_task_also_locks_the_plain_form_of_a_value(define, options):
    task = define(list_accounts, lock="accounts/{event.payer}", **options)
    assert task.apply([{"payer": Decimal("7.0")}]).get() == ["accounts/7.0", "accounts/7"]


def test_generated_default_of_a_model_in_a_dict_is_refused(define):
    def ship(order: Order) -> None:
        pytest.fail("ran under a key that no other delivery has")

    task = define(ship, base=LockedTask, lock="{order.lines.first.id}", pydantic=True)
    with pytest.raises(ValueError, match="not in the message"):
        task.apply([{"lines": {"first": {}}}]).get()
