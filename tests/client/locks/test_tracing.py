"""Tests of the client's tracing spans, as exported by the OpenTelemetry SDK."""

import asyncio
import subprocess
import sys

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from sqlalchemy.orm import Session

import holdfast
from holdfast import tracing
from kit.payments import PAID, Shop


@pytest.fixture
def provider():
    provider = TracerProvider(shutdown_on_exit=False)
    tracing.instrument(provider)
    yield provider
    tracing.uninstrument()


@pytest.fixture
def spans(provider):
    exporter = InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    return lambda name="": [
        each for each in exporter.get_finished_spans() if each.name.endswith(name)
    ]


def outcomes(spans):
    return [each.attributes.get("holdfast.outcome") for each in spans]


def test_blocking_spans_belong_to_the_trace_of_the_caller(holdfast_cluster, provider, spans):
    hf = holdfast_cluster.connect_sync()
    with (
        provider.get_tracer("test").start_as_current_span("request"),
        hf.lock("k", wait=1) as grant,
    ):
        pass
    wait, acquire, hold, request = spans()
    assert [wait.name, acquire.name, hold.name] == [
        "holdfast.wait",
        "holdfast.acquire",
        "holdfast.hold",
    ]
    assert (wait.parent, acquire.parent, hold.parent) == (
        acquire.context,
        request.context,
        request.context,
    )
    assert hold.attributes["holdfast.token"] == grant.token


async def test_waiters_span_ends_no_earlier_than_the_span_of_the_holder_that_lost_the_lock(
    holdfast_cluster, spans
):
    async with holdfast_cluster as cluster:
        first, second = cluster.connect(), cluster.connect()
        assert await first.acquire_lock("k")
        waiting = asyncio.create_task(second.acquire_lock("k", wait=60))
        await cluster.settle()
        assert spans("wait") == []
        cluster.partition(first)
        assert await cluster.run(waiting)
        assert await second.release_lock("k")
    assert outcomes(spans("hold")) == ["lost", "released"]
    assert spans("wait")[0].end_time >= spans("hold")[0].end_time


@pytest.mark.parametrize("record_keys", [False, True])
def test_once_span_records_outcome_and_includes_keys_only_with_record_keys(
    holdfast_cluster, provider, spans, record_keys
):
    tracing.instrument(provider, record_keys=record_keys)

    @holdfast_cluster.connect_sync().once(
        "{payment}", recover=lambda payment: "found", verify=False
    )
    def collect(payment):
        if payment == "secret":
            raise TimeoutError(payment)

    with pytest.raises(TimeoutError):
        collect("secret")
    assert [collect(each) for each in ("secret", "secret", "other")] == ["found", "found", None]
    assert outcomes(spans("once")) == ["executed", "recovered", "already_done", "executed"]
    assert spans("once")[0].attributes["error.type"] == "TimeoutError"
    assert outcomes(spans("hold")) == ["failed", "released", "released"]
    assert any("secret" in each.to_json() for each in spans()) is record_keys


async def test_spans_started_in_an_async_run_once_function_are_children_of_the_call_span(
    provider, spans
):
    async with holdfast.connect("memory://tracing") as hf:

        @hf.once("k")
        async def collect():
            provider.get_tracer("test").start_span("charge").end()

        await collect()
    assert spans("charge")[0].parent == spans("once")[0].context


@pytest.mark.slow
def test_opentelemetry_is_not_imported_unless_tracing_is_on():
    program = "import sys, holdfast; holdfast.connect_sync('memory://').once('k')(lambda: 1)()"
    program += "; print('opentelemetry' in sys.modules)"
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "False\n"  # noqa: S603 - a constant


def errors(spans):
    return [each.name for each in spans if not each.status.is_ok]


async def test_cancellation_does_not_mark_span_as_error(holdfast_cluster, spans):
    async with holdfast_cluster as cluster:
        hf = cluster.connect()

        @hf.once("k")
        async def collect():
            await asyncio.Event().wait()

        holding, waiting = asyncio.create_task(collect()), asyncio.create_task(collect())
        await cluster.settle()
        for task in (waiting, holding):
            task.cancel()
            await asyncio.wait([task])
    assert outcomes(spans("once")) == ["cancelled", "cancelled"]
    assert outcomes(spans("acquire")) == ["granted", "cancelled"]
    assert outcomes(spans("hold")) == ["cancelled"]
    assert errors(spans()) == []


def test_held_lock_marks_span_as_error_only_if_caller_gets_exception(holdfast_cluster, spans):
    hf = holdfast_cluster.connect_sync()
    assert holdfast_cluster.connect_sync().acquire_lock("k")
    assert hf.locked("k", on_held="skip")(lambda: "ran")() is None
    assert not hf.acquire_lock("k")
    assert (outcomes(spans()), errors(spans())) == (["granted", "skipped", "skipped"], [])
    with pytest.raises(holdfast.NotAcquired):
        hf.locked("k")(lambda: "ran")()
    assert errors(spans()) == ["holdfast.acquire"]


def test_hold_whose_result_waits_for_a_commit_is_no_error(holdfast_cluster, spans):
    with Session() as session, session.begin():
        holdfast_cluster.connect_sync().once("k", transaction=session)(lambda: 1)()
    assert (outcomes(spans("hold")), errors(spans())) == (["released"], [])


@pytest.mark.parametrize(
    ("outcome", "ending"),
    [(holdfast.Processing(), "pending"), (holdfast.Declined("x"), "released"), (PAID, "released")],
    ids=repr,
)
def test_payment_has_an_error_span_only_if_it_raises(holdfast_cluster, spans, outcome, ending):
    hf, shop = holdfast_cluster.connect_sync(), Shop([outcome])
    collect = hf.payment("{payment}", **shop.options)(shop.send)
    assert collect("p", 5) == hf.settle(collect, "p", 5) == outcome
    assert outcomes(spans("hold")) == [ending] * 2
    assert all(each.status.is_ok for each in spans())
    shop.status = None
    shop.fail("response")
    with pytest.raises(TimeoutError):
        collect("q", 5)
    assert not spans("hold")[-1].status.is_ok


def test_every_span_has_the_template_and_an_outcome(holdfast_cluster, spans):
    hf = holdfast_cluster.connect_sync()
    hf.once("payments/{payment}")(lambda payment: None)("secret")
    assert [each.attributes["holdfast.key_template"] for each in spans()] == [
        "payments/{payment}"
    ] * 4
    assert outcomes(spans()) == ["granted", "granted", "released", "executed"]


async def test_spans_of_a_wait_that_ends_have_the_outcome_timeout(holdfast_cluster, spans):
    async with holdfast_cluster as cluster:
        assert await cluster.connect().acquire_lock("k")
        with pytest.raises(holdfast.NotAcquired):
            await cluster.run(cluster.connect().lock("k", wait=1).acquire())
        assert outcomes(spans()) == ["granted", "timeout", "timeout"]
        assert spans()[-1].attributes["error.type"] == "NotAcquired"
        assert {each.attributes["holdfast.key_template"] for each in spans()} == {"(none)"}
