"""Tests of a `payment` handler as a Celery task, with a real worker and result backend."""

from __future__ import annotations

import subprocess
import sys
import uuid

import pytest
from celery import Celery
from celery.contrib.testing.worker import start_worker
from kombu.serialization import dumps

import holdfast
from holdfast import Declined, Processing, Reversed
from kit.frameworks import WITHIN_SECONDS
from kit.payments import PAID, Shop


@pytest.fixture
def shop():
    return Shop()


@pytest.fixture
def hf():
    with holdfast.connect_sync(f"memory://{uuid.uuid4().hex}") as client:
        yield client


@pytest.fixture
def collect(hf, shop):
    app = Celery("shop", broker="memory://", backend="cache+memory://", set_as_current=False)
    app.conf.broker_transport_options = {"polling_interval": 0.01}

    @app.task(shared=False, acks_late=True, autoretry_for=(Exception,), default_retry_delay=0)
    @hf.payment("payments/{payment}", **shop.options)
    def collect(payment: str, amount: int) -> holdfast.Outcome:
        return shop.send(payment, amount)

    yield collect
    app.close()


@pytest.mark.slow
def test_worker_retries_unknown_outcomes_and_the_backend_returns_each_outcome(collect, shop):
    outcomes = [PAID, Declined("no_funds"), Processing(60), Reversed()]
    with start_worker(collect.app, pool="threads", concurrency=1, perform_ping_check=False):
        for number, outcome in enumerate(outcomes):
            shop.status, shop.responses = None, [outcome]
            shop.fail("response")
            result = collect.delay(f"p-{number}", 5)
            assert result.get(WITHIN_SECONDS, interval=0.01) == outcome
            assert collect.backend.get_task_meta(result.id, cache=False)["result"] == outcome
    assert len(shop.sent) == len(outcomes)
    assert shop.booked == [PAID, Declined("no_funds"), Declined("reversed")]


@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_result_of_a_task_leaves_out_the_action(collect, shop, serializer):
    shop.responses = [Processing(60, action="the-secret")]
    outcome = collect("p", 5)
    assert outcome.action == "the-secret"
    assert "the-secret" not in str(dumps(outcome, serializer))


def test_settle_and_reconcile_take_the_task(hf, collect, shop):
    shop.fail("book")
    with pytest.raises(TimeoutError):
        collect("p", 5)
    assert hf.reconcile(collect, older_than=0).settled == ["payments/p"]
    shop.status = Reversed()
    assert hf.settle(collect, "p", 5) == Reversed()
    assert shop.booked == [PAID, Reversed()]


@pytest.mark.slow
@pytest.mark.parametrize(
    "setup",
    [
        "import holdfast.contrib.celery",
        "import celery; holdfast.connect_sync('memory://').payment('k', find=None, book=id, resend_for=0)(lambda: 0)",
    ],
)
def test_new_process_reads_outcomes_after_an_import_or_a_decoration(setup):
    check = "assert json.loads(json.dumps(holdfast.Declined('x'))) == holdfast.Declined('x')"
    program = f"import holdfast; {setup}; from kombu.utils import json; {check}"
    done = subprocess.run(  # noqa: S603 - our own program
        [sys.executable, "-c", program], capture_output=True, timeout=WITHIN_SECONDS, check=False
    )
    assert (done.returncode, done.stderr) == (0, b"")
