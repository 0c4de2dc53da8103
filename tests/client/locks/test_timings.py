"""Tests of the client's histograms through each interface. `tests/conformance/test_durations.py` has the stores."""

import asyncio
import contextlib
import dataclasses
import logging
import os
import pickle
import signal
import subprocess
import sys
import threading

import pytest
import sqlalchemy
from opentelemetry.sdk.trace import TracerProvider
from prometheus_client import CollectorRegistry
from prometheus_client.multiprocess import MultiProcessCollector
from sqlalchemy.orm import Session

import holdfast
from holdfast.contrib.mutex import Mutex
from holdfast.contrib.prometheus import ClientMetrics
from holdfast.locks import timings, tracing
from holdfast.locks.grant import hold_of
from holdfast.stores.connection import admission
from kit.payments import PAID, Shop
from kit.timings import durations
from kit.waiting import until

__all__ = ["durations"]
NONE = "(none)"


@pytest.fixture
def hf(holdfast_cluster):
    return holdfast_cluster.connect_sync()


@contextlib.contextmanager
def hold_by_key(hf):
    assert hf.acquire_lock("k")
    yield
    assert hf.release_lock("k")


@contextlib.contextmanager
def hold_by_object(hf):
    lock = hf.lock("k")
    lock.acquire()
    yield
    lock.release()


@pytest.mark.parametrize(
    "hold",
    [
        hold_by_key,
        hold_by_object,
        lambda hf: hf.lock("k"),
        lambda hf: hf.lock(["k", "l"], max_hold=60),
        lambda hf: hf.shared("k"),
        lambda hf: hf.semaphore("k", 2),
        lambda hf: Mutex(hf, "k"),
    ],
)
def test_lock_without_a_template_has_one_sample_under_the_fixed_label(hf, durations, hold):
    tracing.instrument(meter_provider=durations.provider, record_keys=True)
    with hold(hf):
        durations.elapse(2)
    assert durations.read("acquire") == {(NONE, "granted"): (1, 0)}
    assert durations.read("hold") == {(NONE, "released"): (1, 2)}


def test_decorated_context_manager_has_its_template(hf, durations):
    @hf.locked("k/{name}")
    @contextlib.contextmanager
    def editing(name):
        yield

    with pytest.raises(ZeroDivisionError), editing("a"):
        raise ZeroDivisionError
    assert durations.read("hold") == {("k/{name}", "failed"): (1, 0)}


def test_reentry_is_no_grant_and_no_second_hold(hf, durations):
    with hf.lock("k"):
        durations.elapse(1)
        hf.locked("{name}", reentrant=True)(lambda name: durations.elapse(2))("k")
        durations.elapse(4)
    assert durations.read("acquire") == {(NONE, "granted"): (1, 0), ("{name}", "reentered"): (1, 0)}
    assert durations.read("hold") == {(NONE, "released"): (1, 7)}


async def test_acquire_lock_tells_a_timeout_from_a_skip(holdfast_cluster, durations):
    async with holdfast_cluster as cluster:
        first, second = cluster.connect(), cluster.connect()
        assert await first.acquire_lock("k")
        assert not await second.acquire_lock("k")
        waiting = asyncio.create_task(second.acquire_lock("k", wait=3))
        await cluster.settle()
        durations.elapse(3)
        assert not await cluster.run(waiting)
        cluster.partition(first)
        await cluster.advance(60)
        with pytest.raises(holdfast.Unreachable):
            await cluster.run(first.acquire_lock("other"))
    assert durations.read("acquire") == {
        (NONE, "granted"): (1, 0),
        (NONE, "skipped"): (1, 0),
        (NONE, "timeout"): (1, 3),
        (NONE, "unreachable"): (1, 0),
    }
    assert durations.read("hold") == {(NONE, "lost"): (1, 3)}


async def test_cancelled_waiter_and_holder_are_recorded(holdfast_cluster, durations):
    async with holdfast_cluster as cluster:

        @cluster.connect().once("k")
        async def collect():
            await asyncio.Event().wait()

        holding, waiting = asyncio.create_task(collect()), asyncio.create_task(collect())
        await cluster.settle()
        for task in (waiting, holding):
            durations.elapse(2)
            task.cancel()
            await asyncio.wait([task])
    assert durations.read("acquire") == {("k", "granted"): (1, 0), ("k", "cancelled"): (1, 2)}
    assert durations.read("hold") == {("k", "cancelled"): (1, 4)}
    assert durations.read("once") == {("k", "cancelled"): (2, 6)}


@pytest.mark.parametrize("kind", ["lock", "locked", "once"])
async def test_wait_includes_the_queue_in_the_client(durations, monkeypatch, kind):
    monkeypatch.setattr(admission, "TABLE_CAPACITY", admission.Capacity(places=1, seats=10))
    async with holdfast.connect(f"memory://queue-{kind}") as hf:

        async def work(name):
            if kind == "lock":
                async with hf.lock(name):
                    pass

        call = work if kind == "lock" else getattr(hf, kind)("{name}")(work)
        places = hf._requester.admission.places
        await places.enter()
        served, cancelled = (asyncio.create_task(call(name)) for name in "ab")
        await until(lambda: len(places.queued) == 2)
        durations.elapse(3)
        cancelled.cancel()
        await asyncio.wait([cancelled])
        durations.elapse(2)
        places.leave()
        await served
    label = NONE if kind == "lock" else "{name}"
    assert durations.read("acquire") == {(label, "granted"): (1, 5), (label, "cancelled"): (1, 3)}
    calls = {(label, "executed"): (1, 5), (label, "cancelled"): (1, 3)}
    assert durations.read("once") == (calls if kind == "once" else {})


@pytest.mark.parametrize("kind", ["locked", "locked with transaction=", "once"])
async def test_hold_that_a_transaction_keeps_lasts_until_the_commit(hf, durations, kind):
    engine = sqlalchemy.create_engine("sqlite://")
    with Session(engine) as session:
        session.execute(sqlalchemy.text("create table t (n)"))
        session.commit()
        options = {"transaction": session} if kind.endswith("=") else {}

        @getattr(hf, kind.split()[0])("{name}", **options)
        def write(name):
            session.execute(sqlalchemy.text("insert into t values (1)"))
            durations.elapse(1)

        write("k")
        assert durations.read("hold") == {}
        durations.elapse(4)
        session.commit()
    engine.dispose()
    await until(lambda: durations.read("hold"))
    assert durations.read("hold") == {("{name}", "released"): (1, 5)}
    assert durations.read("once") == ({("{name}", "executed"): (1, 1)} if kind == "once" else {})


def test_failed_handler_is_not_counted_as_executed(hf, durations):
    @hf.once("{name}", final=KeyError)
    def collect(name):
        raise KeyError if name == "declined" else holdfast.NotAcquired("of a nested lock")

    for name in ("declined", "declined", "broken", "broken"):
        with pytest.raises((KeyError, holdfast.NotAcquired)):
            collect(name)
    counts = {outcome: count for (_, outcome), (count, _) in durations.read("once").items()}
    assert counts == {"failed": 2, "already_done": 1, "in_doubt": 1}


def test_payment_and_its_lookups_have_the_template(hf, durations):
    shop = Shop([PAID])
    collect = hf.payment("payments/{payment}", **shop.options)(shop.send)
    assert collect("p", 5) == collect("p", 5) == hf.settle(collect, "p", 5) == PAID
    label = "payments/{payment}"
    assert set(durations.read("once")) == {
        (label, outcome) for outcome in ("executed", "already_done", "recovered")
    }
    shop.fail("response")
    shop.status = None
    with pytest.raises(TimeoutError):
        collect("q", 5)
    hf.reconcile(collect)
    assert {template for template, _ in durations.read("acquire")} == {label}


def test_function_with_a_template_for_each_id_leaves_labels_for_others(hf, durations, caplog):
    def book():
        pass

    for account in range(150):
        hf.locked(f"accounts/{account}")(book)()
    hf.locked("orders/{order}")(lambda order: None)(1)
    holds = durations.read("hold")
    assert len(holds) == timings.TEMPLATES_PER_FUNCTION_MAX + 2
    assert holds["(other)", "released"] == (150 - timings.TEMPLATES_PER_FUNCTION_MAX, 0)
    assert ("orders/{order}", "released") in holds
    assert caplog.text.count("too many key templates") == 1


def test_labels_of_all_functions_are_bounded(hf, durations):
    for account in range(150):

        def book():
            pass

        book.__name__ = book.__qualname__ = f"book_{account}"
        hf.locked(f"accounts/{account}")(book)()
    assert len(durations.read("hold")) == timings.TEMPLATES_MAX + 1


def test_refusal_is_pickled_with_plain_keys(hf, holdfast_cluster, durations):
    assert holdfast_cluster.connect_sync().acquire_lock("k")
    with pytest.raises(holdfast.NotAcquired) as refusal:
        hf.locked("{name}")(lambda name: None)("k")
    assert refusal.value.keys == ("k",)
    assert b"templated_keys" not in pickle.dumps(refusal.value)


def fail(*_, **__):
    raise OSError("the exporter is broken")


@pytest.mark.parametrize("method", ["Tracer.start_span", "Span.end"])
async def test_failing_exporters_break_no_lock_and_no_other_exporter(
    holdfast_cluster, hf, durations, caplog, monkeypatch, method
):
    provider = TracerProvider(shutdown_on_exit=False)
    monkeypatch.setattr(f"opentelemetry.sdk.trace.{method}", fail)
    tracing.instrument(provider, meter_provider=durations.provider)
    tracing.recorder.export_to("broken", dict.fromkeys(timings.DESCRIPTIONS, fail))
    assert hf.once("a")(lambda: "done")() == "done"
    async with holdfast_cluster.connect() as other, other.lock("b", wait=1):
        pass
    assert holdfast_cluster.held() == {}
    assert set(durations.read("hold")) == {("a", "released"), (NONE, "released")}
    (warning,) = [each for each in caplog.records if each.levelno >= logging.WARNING]
    assert "its exporter failed" in warning.message


@pytest.mark.parametrize("style", ["blocking", "async"])
async def test_interrupt_in_an_exporter_strands_no_lock(holdfast_cluster, hf, durations, style):
    class Interrupt(BaseException):
        pass

    def interrupt(*_):
        raise Interrupt

    tracing.recorder.export_to("interrupted", {"acquire": interrupt, "hold": interrupt})
    async with holdfast_cluster.connect() as other:

        async def acquire():
            return hf.acquire_lock("k") if style == "blocking" else await other.acquire_lock("k")

        with pytest.raises(Interrupt):
            await acquire()
        await until(lambda: not holdfast_cluster.held())


class TimeLimitError(Exception):
    """An ordinary exception of a signal handler, like that of Celery's soft time limit."""


@pytest.fixture
def exceed_time_limit():
    """Yield a histogram during whose first call a signal handler raises."""

    def raise_error(_number, _frame):
        signal.signal(signal.SIGUSR1, signal.SIG_IGN)
        raise TimeLimitError

    before = signal.signal(signal.SIGUSR1, raise_error)
    yield lambda *_: signal.raise_signal(signal.SIGUSR1)
    signal.signal(signal.SIGUSR1, before)


@pytest.mark.parametrize("step", timings.DESCRIPTIONS)
async def test_error_of_a_signal_handler_in_an_exporter_reaches_the_caller(
    holdfast_cluster, durations, exceed_time_limit, step
):
    async def collect() -> None:
        pass

    async def hold(hf) -> None:
        async with hf.lock("k"):
            pass

    histograms = dict.fromkeys(timings.DESCRIPTIONS, lambda *_: None)
    tracing.recorder.export_to("interrupted", histograms | {step: exceed_time_limit})
    async with holdfast_cluster.connect() as hf:
        with pytest.raises(TimeLimitError):
            await (hf.once("k")(collect)() if step == "once" else hold(hf))
        await until(lambda: not holdfast_cluster.held())


async def test_release_in_the_background_is_sent_although_its_exporter_is_interrupted(
    holdfast_cluster, durations, exceed_time_limit
):
    async with holdfast_cluster.connect() as hf:
        lock = hf.lock("k")
        hold = hold_of(await lock.acquire())
        (user,) = hold.users
        hold.leave(user)
        tracing.recorder.export_to("interrupted", {"hold": exceed_time_limit})
        with pytest.raises(TimeLimitError):
            hold.session.clean_up(hold)
        await until(lambda: not holdfast_cluster.held())


def test_frozen_exception_of_a_handler_reaches_its_caller(hf, durations):
    @dataclasses.dataclass(frozen=True)
    class DeclinedError(Exception):
        code: int

    @hf.once("k")
    def collect():
        raise DeclinedError(51)

    with pytest.raises(DeclinedError):
        collect()
    assert set(durations.read("once")) == {("k", "failed")}


def test_release_within_an_exporter_does_not_wait_for_its_mutex(hf, durations):
    """A finalizer or a signal handler may release a lock at any point."""
    mutex, outcomes = threading.Lock(), []

    def record(_seconds, outcome, _template):
        assert mutex.acquire(blocking=False)
        outcomes.append(outcome)
        if len(outcomes) == 1:
            hf.release_lock("first")
        mutex.release()

    assert hf.acquire_lock("first")
    tracing.recorder.export_to("with a mutex", dict.fromkeys(timings.DESCRIPTIONS, record))
    with hf.lock("second"):
        assert outcomes == ["granted", "released"]


def list_calls(address):
    """Return the file and the name of each function that the calling thread runs for a lock, a decorator and a handler."""
    calls = []

    def note_call(frame, event, _):
        if event == "call":
            calls.append((os.path.basename(frame.f_code.co_filename), frame.f_code.co_name))  # noqa: PTH119

    with holdfast.connect_sync(address) as hf:
        book = hf.locked("a/{name}")(lambda name: None)
        collect = hf.once("b/{name}")(lambda name: None)
        book("first")  # it opens the session
        sys.setprofile(note_call)
        try:
            with hold_by_key(hf):
                book("k")
                collect("k")
        finally:
            sys.setprofile(None)
    return calls


MEASURING_FILES = {"tracing.py", "timings.py", "spans.py", "templated_keys.py"}


def test_locks_call_no_measuring_code_while_it_is_off():
    tracing.instrument()
    assert MEASURING_FILES & {file for file, _ in list_calls("memory://on")}
    tracing.uninstrument()
    assert not MEASURING_FILES & {file for file, _ in list_calls("memory://off")}


def test_histograms_alone_leave_the_direct_path_on(durations):
    names = [name for _, name in list_calls("memory://direct")]
    assert (names.count("_acquire_directly"), names.count("_release_directly")) == (3, 2)
    assert "run_coroutine" not in names
    assert sum(count for count, _ in durations.read("hold").values()) == 4


def test_prometheus_gets_the_samples_of_opentelemetry(hf, durations):
    ClientMetrics(registry := CollectorRegistry()).instrument()
    hf.once("k/{name}")(lambda name: durations.elapse(2))("a")
    for step in timings.DESCRIPTIONS:
        (((template, outcome), expected),) = durations.read(step).items()
        name = f"holdfast_client_{step}_duration_seconds"
        labels = {"outcome": outcome, "key_template": template}
        found = [registry.get_sample_value(f"{name}_{each}", labels) for each in ("count", "sum")]
        assert tuple(found) == expected


FORKING_PROGRAM = """
import os, sys, holdfast
from holdfast.contrib.prometheus import ClientMetrics
sys.modules["opentelemetry"] = None
ClientMetrics().instrument()
child = os.fork()
with holdfast.connect_sync("memory://") as hf, hf.lock("k"):
    pass
if child:
    os.waitpid(child, 0)
"""


@pytest.mark.slow
def test_prometheus_adds_up_forked_workers_without_opentelemetry(tmp_path):
    environment = {**os.environ, "PROMETHEUS_MULTIPROC_DIR": str(tmp_path)}
    subprocess.run([sys.executable, "-c", FORKING_PROGRAM], env=environment, check=True)  # noqa: S603 - a constant
    MultiProcessCollector(registry := CollectorRegistry(), tmp_path)
    labels = {"outcome": "released", "key_template": NONE}
    assert registry.get_sample_value("holdfast_client_hold_duration_seconds_count", labels) == 2
