"""Tests of reconciler heartbeats on SQLite and PostgreSQL, as reported by `doctor` and `ReconcilerMetrics`."""

from __future__ import annotations

import json

import pytest
import sqlalchemy as sa
from click.testing import CliRunner
from prometheus_client import CollectorRegistry

import holdfast
from holdfast import wire
from holdfast.cli.app import command
from holdfast.contrib.prometheus import ReconcilerMetrics
from holdfast.once import heartbeat
from holdfast.once.backlog import LoadMeter
from holdfast.protocol.cluster.node_report import Backlog
from holdfast.stores.sql.schema.tables import sessions

pytestmark = pytest.mark.sampled("url", per_file=True)

AGE, UNCOVERED = "holdfast_reconciler_age_seconds", "holdfast_keys_without_reconciler"


@pytest.fixture
def hf(url):
    with holdfast.connect_sync(url) as client:
        yield client


@pytest.fixture
def registry(hf):
    registry = CollectorRegistry()
    ReconcilerMetrics(hf, registry)
    return registry


def answer_later(item: str) -> str:
    raise holdfast.Pending(check_after=3_600) if item == "pending" else TimeoutError


def declare(hf, template):
    return hf.once(template, recover=answer_later, verify=False)(answer_later)


def age_heartbeats(url, seconds, owner="holdfast reconcile"):
    earlier = sessions.update().values(deadline_ms=sessions.c.deadline_ms - seconds * 1_000)
    with sa.create_engine(url, poolclass=sa.NullPool).begin() as connection:
        connection.execute(earlier.where(sessions.c.owner.startswith(owner)))


def run_doctor(url, *words):
    return CliRunner().invoke(command, ["doctor", "--endpoints", url, *words]).stdout


def test_live_reconciler_does_not_hide_a_stopped_one(url, hf, registry):
    collect, send = declare(hf, "pay/{item}"), declare(hf, "mail/{item}")
    hf.reconcile(collect, send)
    age_heartbeats(url, 7_200)
    hf.reconcile(send)
    output = run_doctor(url)
    assert "warning reconcilers: the reconciler of pay/{} last ran 2 h ago\n" in output
    assert "ok      reconcilers: the reconciler of mail/{} last ran" in output
    stopped, live = json.loads(run_doctor(url, "--json"))["reconcilers"]["heartbeats"]
    assert (stopped["template"], live["template"]) == ("pay/{}", "mail/{}")
    assert 0 <= live["age_seconds"] < 600
    assert 7_200 <= stopped["age_seconds"] <= registry.get_sample_value(AGE) < 7_800


@pytest.mark.slow
def test_retired_reconciler_is_forgotten_after_a_day_unless_keys_wait_for_it(url, hf, registry):
    collect = declare(hf, "pay/{item}")
    hf.reconcile(collect)
    age_heartbeats(url, 86_400)
    assert "ok      reconcilers: none has run in the last day, and no key waits" in run_doctor(url)
    assert registry.get_sample_value(AGE) is None
    for item, error in (("pending", holdfast.Pending), ("lost", TimeoutError)):
        with pytest.raises(error):
            collect(item)
    hf.reconcile(declare(hf, "mail/{item}"))
    assert "warning reconcilers: none has run in the last day for 2 keys" in run_doctor(url)
    assert registry.get_sample_value(UNCOVERED) == 2
    hf.reconcile(collect)
    assert "warning reconcilers" not in run_doctor(url)
    assert registry.get_sample_value(UNCOVERED) == 0


def test_heartbeat_is_no_lock_closed_key_or_exported_record(hf, registry):
    hf.reconcile(declare(hf, "pay/{item}"))
    assert registry.get_sample_value(AGE) is not None
    assert not hf.list_locks().locks
    assert not hf.closures().closed
    assert not hf.read_records().records


def test_scrape_leaves_the_metrics_out_if_the_client_fails(hf, registry, caplog):
    hf.close()
    assert list(registry.collect()) == []
    assert "left out of this scrape" in caplog.text


def test_metrics_refuse_a_store_that_is_not_sql():
    with holdfast.connect_sync("memory://") as hf, pytest.raises(ValueError, match="not memory"):
        ReconcilerMetrics(hf, CollectorRegistry())


def test_backlog_report_reaches_doctor_and_expires(url, hf, monkeypatch):
    def report_backlog(meter, *_, **__):
        meter.backlog = Backlog("slow", 250_000, 75_000, 300, 27)

    monkeypatch.setattr(LoadMeter, "measure", report_backlog)
    monkeypatch.setattr(heartbeat, "REPEAT_SECONDS", 0)
    collect = declare(hf, "pay/{item}")
    for item in "12":
        with pytest.raises(TimeoutError):
            collect(item)
    hf.reconcile(collect, older_than=0)
    assert "run `holdfast reconcile` with --concurrency 27\n" in run_doctor(url)
    age_heartbeats(url, 60, "holdfast backlog")
    assert "warning reconcilers" not in run_doctor(url)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("template", "pages_max", "count"),
    [
        ("pay/{item}", 10, "1 key"),
        ("pay/{item}/x", 10, "1 key"),
        ("pay/{item}/x", 1, "at least 1 key"),
    ],
)
def test_key_without_a_reconciler_is_found_behind_many_that_have_one(
    url, hf, monkeypatch, template, pages_max, count
):
    monkeypatch.setattr(wire, "LIST_LIMIT_MAX", 2)
    monkeypatch.setattr(heartbeat, "COMPARED_PAGES_MAX", pages_max)
    collect = declare(hf, template)
    hf.reconcile(collect)
    for function, item in (
        *((collect, each) for each in "1234é"),
        (declare(hf, "pay0{item}"), "1"),
    ):
        with pytest.raises(TimeoutError):
            function(item)
    assert f"none has run in the last day for {count} that" in run_doctor(url)
