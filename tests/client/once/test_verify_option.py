"""Tests of the `verify` option of `once` in the clients, in Celery tasks and in traces."""

import pytest
from celery import Celery

import holdfast
from holdfast.contrib.celery import OnceTask, client_of

from ..test_tracing import outcomes, provider, spans

__all__ = ["provider", "spans"]

KEY = "payments/{payment}"
PERIOD = {"reason": "restored", "operator": "test"}


def charge(payment: str) -> str:
    return "charged"


def find(payment: str) -> str | holdfast.NotDone:
    return "found" if payment.startswith("old") else holdfast.NOT_DONE


@pytest.mark.parametrize("value", ["yes", "Always", 1, 0, None, ("always",)])
def test_invalid_verify_value_is_rejected_at_decoration(holdfast_cluster, value):
    with pytest.raises(ValueError, match='verify must be True, False or "always"'):
        holdfast_cluster.connect_sync().once(KEY, recover=find, verify=value)(charge)


@pytest.mark.parametrize("value", [True, "always"])
def test_verify_without_recover_is_rejected_for_functions_and_tasks(holdfast_cluster, value):
    with pytest.raises(TypeError, match="verify needs a recover"):
        holdfast_cluster.connect_sync().once(KEY, verify=value)(charge)
    with Celery(set_as_current=False) as app, pytest.raises(TypeError, match="needs a recover"):
        app.task(charge, base=OnceTask, once=KEY, once_verify=value, shared=False, lazy=False)


cases = pytest.mark.parametrize(
    ("verify", "results"),
    [
        (False, ["charged", "charged", "charged"]),
        (True, ["charged", "found", "charged"]),
        ("always", ["found", "found", "charged"]),
    ],
)


@cases
async def test_async_function_looks_up_as_verify_says(holdfast_cluster, verify, results):
    hf = holdfast_cluster.connect()

    @hf.once(KEY, recover=find, verify=verify)
    async def collect(payment: str) -> str:
        return "charged"

    before = await collect("old-1")
    await hf.start_verification(**PERIOD)
    assert [before, await collect("old-2"), await collect("new")] == results


@cases
def test_celery_task_looks_up_as_verify_says(verify, results, caplog):
    with Celery(set_as_current=False) as app:
        app.conf.holdfast_address = f"memory://verify-option-{verify}"
        options = {"once": KEY, "once_recover": find, "once_verify": verify}
        task = app.task(charge, base=OnceTask, shared=False, lazy=False, **options)
        with client_of(app) as hf:
            before = task.apply(("old-1",)).get()
            hf.start_verification(**PERIOD)
            assert [before, *(task.apply((each,)).get() for each in ("old-2", "new"))] == results
    assert caplog.text.count("without a lookup") == (verify is False)
    assert caplog.text.count("The store is a new cluster, or") == (verify is False)


def test_span_tells_a_verified_result_from_an_executed_one(holdfast_cluster, spans):
    hf = holdfast_cluster.connect_sync()
    hf.start_verification(**PERIOD)
    collect = hf.once(KEY, recover=find, verify=True)(charge)
    assert [collect(each) for each in ("old", "new", "old")] == ["found", "charged", "found"]
    assert outcomes(spans("once")) == ["recovered", "executed", "already_done"]
