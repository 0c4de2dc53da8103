"""Tests of the `verify` option of `once` in the clients, in Celery tasks and in traces."""

import pytest
from celery import Celery

import holdfast
from holdfast.contrib.celery import OnceTask, client_of

from ..locks.test_tracing import outcomes, provider, spans

__all__ = ["provider", "spans"]

KEY = "payments/{payment}"


def charge(payment: str) -> str:
    return "charged"


def find(payment: str) -> str | holdfast.NotDone:
    return "found" if payment.startswith("old") else holdfast.NOT_DONE


@pytest.mark.parametrize("value", ["yes", "Always", 1, 0, ("always",)])
def test_invalid_verify_value_is_rejected_at_decoration(holdfast_cluster, value):
    with pytest.raises(ValueError, match="verify must be True or False"):
        holdfast_cluster.connect_sync().once(KEY, recover=find, verify=value)(charge)


def test_recover_without_verify_is_rejected_with_both_choices(holdfast_cluster):
    with pytest.raises(TypeError, match=r"verify=True if .* verify=False if"):
        holdfast_cluster.connect_sync().once(KEY, recover=find)(charge)


@pytest.mark.parametrize("value", [True, "always"])
def test_verify_without_recover_is_rejected_for_functions_and_tasks(holdfast_cluster, value):
    with pytest.raises(TypeError, match="verify needs a recover"):
        holdfast_cluster.connect_sync().once(KEY, verify=value)(charge)
    with Celery(set_as_current=False) as app, pytest.raises(TypeError, match="needs a recover"):
        app.task(charge, base=OnceTask, once=KEY, once_verify=value, shared=False, lazy=False)


cases = pytest.mark.parametrize(
    ("verify", "results"),
    [
        (False, ["charged", "charged"]),
        (True, ["found", "charged"]),
        ("always", ["found", "charged"]),
    ],
)


@cases
async def test_async_function_looks_up_as_verify_says(holdfast_cluster, verify, results):
    hf = holdfast_cluster.connect()

    @hf.once(KEY, recover=find, verify=verify)
    async def collect(payment: str) -> str:
        return "charged"

    assert [await collect("old"), await collect("new")] == results


@cases
def test_celery_task_looks_up_as_verify_says(verify, results):
    with Celery(set_as_current=False) as app:
        app.conf.holdfast_address = f"memory://verify-option-{verify}"
        options = {"once": KEY, "once_recover": find, "once_verify": verify}
        task = app.task(charge, base=OnceTask, shared=False, lazy=False, **options)
        with client_of(app):
            assert [task.apply((each,)).get() for each in ("old", "new")] == results


def test_handler_with_a_lookup_is_not_repeated_after_its_record_has_expired(holdfast_cluster):
    charges = []

    def charge_once(payment: str) -> str:
        charges.append(payment)
        return "charged"

    def look_up(payment: str) -> str | holdfast.NotDone:
        return "found" if charges else holdfast.NOT_DONE

    for expected in ("charged", "found"):
        with holdfast_cluster.connect_sync() as hf:
            assert (
                hf.once(KEY, recover=look_up, verify=True, retain=60)(charge_once)("1") == expected
            )
        holdfast_cluster.advance_sync(61)
    assert charges == ["1"]


def test_span_tells_a_verified_result_from_an_executed_one(holdfast_cluster, spans):
    hf = holdfast_cluster.connect_sync()
    collect = hf.once(KEY, recover=find, verify=True)(charge)
    assert [collect(each) for each in ("old", "new", "old")] == ["found", "charged", "found"]
    assert outcomes(spans("once")) == ["recovered", "executed", "already_done"]
