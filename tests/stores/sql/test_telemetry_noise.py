"""Tests that the SQL store and the ledger keep their internals out of the application's logs and traces."""

import logging
import sys
import threading
from contextlib import contextmanager
from contextvars import ContextVar
from types import SimpleNamespace

import pytest
from opentelemetry.sdk.trace import TracerProvider
from sqlalchemy import Engine, event

import holdfast
from holdfast.fencing import Stale
from holdfast_ledger import Ledger

IS_TRACED = ContextVar("is_traced", default=True)


@pytest.fixture
def traced(monkeypatch):
    """Imitate an instrumentor, and yield a list that says for each statement whether it would get a span."""

    @contextmanager
    def suppress():
        token = IS_TRACED.set(False)
        try:
            yield
        finally:
            IS_TRACED.reset(token)

    def record(*_):
        seen.append(IS_TRACED.get())

    seen, utils = [], SimpleNamespace(suppress_instrumentation=suppress)
    monkeypatch.setitem(sys.modules, "opentelemetry.instrumentation.utils", utils)
    event.listen(Engine, "before_cursor_execute", record)
    yield seen
    event.remove(Engine, "before_cursor_execute", record)


@pytest.mark.slow
def test_lock_and_renewal_start_no_trace_but_callback_may(traced, tmp_path):
    renewed = threading.Event()
    options = {"ttl": 2, "on_renewed": lambda _: IS_TRACED.get() and renewed.set()}
    with holdfast.connect_sync(f"sqlite:///{tmp_path}/a.db", **options) as hf, hf.lock("a"):
        assert IS_TRACED.get()
        assert renewed.wait(20)
    assert set(traced) == {False}


def test_ledger_is_traced_only_within_a_span_and_its_callback_always(traced):
    in_callback = []
    with Ledger(":memory:", on_refused=lambda _: in_callback.append(IS_TRACED.get())) as ledger:
        ledger.raise_floor("a", 2)
        with pytest.raises(Stale):
            ledger.raise_floor("a", 1)
        assert (set(traced), in_callback) == ({False}, [True])
        with TracerProvider().get_tracer("shop").start_as_current_span("checkout"):
            ledger.raise_floor("a", 3)
        assert traced[-1]


def test_sqlite_pool_logs_nothing_at_info(caplog, tmp_path):
    with caplog.at_level(logging.INFO):
        Ledger(tmp_path / "a.db").close()
    assert [each.name for each in caplog.records if "Pool" in each.name] == []
