"""Tests that docs/reference/metrics.md lists exactly the existing metrics, with their types and labels."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry

import holdfast
from holdfast import tracing
from holdfast.contrib.prometheus import ClientMetrics
from holdfast.errors import LossCode
from kit.scripted_node import metrics_of_a_node

PAGE = Path(__file__).parents[3] / "docs" / "reference" / "metrics.md"
LABELS = {
    "version",
    "reason",
    "use",
    "state",
    "action",
    "outcome",
    "by",
    "route",
    "method",
    "status",
    "limit",
    "kind",
    "code",
    "key_template",
}
"""All of them have few values. Those of `key_template` have a limit, and the others are known before anybody asks for a lock."""
OF_EVERY_PROCESS = "process_"


class LostGrant:
    lost_code = LossCode.NOT_RENEWED


def of_a_client() -> CollectorRegistry:
    registry = CollectorRegistry()
    metrics = ClientMetrics(registry)
    hooks = metrics.hooks()
    hooks["on_renewed"](6.5)
    hooks["on_lost"](LostGrant())  # type: ignore[arg-type]
    metrics.fence_refused(None)  # type: ignore[arg-type]
    metrics.instrument()
    try:
        with holdfast.connect_sync("memory://metrics-page") as hf:
            hf.once("work")(lambda: None)()
            with hf.lock("key"):
                pass
    finally:
        tracing.uninstrument()
    return registry


def exposed(*registries: CollectorRegistry) -> dict[str, tuple[str, tuple[str, ...]]]:
    """Return the type and labels of each metric in the registries, keyed by the name that a scrape shows."""
    found = {}
    for registry in registries:
        for family in registry.collect():
            if family.name.startswith(OF_EVERY_PROCESS):
                continue
            assert family.samples, f"{family.name}: not counted above"
            labels = {name: None for sample in family.samples for name in sample.labels}
            labels.pop("le", None)
            name = f"{family.name}_total" if family.type == "counter" else family.name
            found[name] = (family.type, tuple(labels))
    return found


def described() -> dict[str, tuple[str, tuple[str, ...]]]:
    """Return the type and labels of each metric that an item of the page names before its colon."""
    found = {}
    for names in re.findall(r"^\* (`holdfast_[^:]+):", PAGE.read_text(), re.MULTILINE):
        for name, labels in re.findall(r"`(\w+)(?:\{([\w,]+)\})?`", names):
            plain = "counter" if name.endswith("_total") else "gauge"
            kind = "histogram" if "(histogram" in names else plain
            found[name] = (kind, tuple(labels.split(",")) if labels else ())
    return found


def test_every_metric_is_described_and_every_description_is_a_metric() -> None:
    assert described() == exposed(metrics_of_a_node().registry, of_a_client())


def test_metrics_have_no_unbounded_labels() -> None:
    for name, (_, labels) in exposed(metrics_of_a_node().registry, of_a_client()).items():
        assert set(labels) <= LABELS, name


def test_client_lock_losses_are_counted_by_reason() -> None:
    assert (
        of_a_client().get_sample_value("holdfast_client_lost_total", {"code": "not_renewed"}) == 1
    )


@pytest.mark.parametrize(
    "name",
    [
        *("build_info", "raft_leader", "raft_term", "raft_commit_lag_entries"),
        *("raft_leader_changes_total", "journal_fsync_duration_seconds", "apply_duration_seconds"),
        *("http_request_duration_seconds", "locks_held", "waiters", "acquire_wait_seconds"),
        *("lease_expired_total", "token_last", "rejected_total", "client_lease_margin_seconds"),
        *("client_lost_total", "fence_refused_total"),
    ],
)
def test_metric_names_used_by_dashboards_are_stable(name: str) -> None:
    """Metrics that users' dashboards and alerts rely on must keep their names, or an upgrade would silently break them."""
    assert f"holdfast_{name}" in described()


def test_client_lock_losses_start_at_zero() -> None:
    ClientMetrics(registry := CollectorRegistry())
    for code in holdfast.LossCode:
        assert registry.get_sample_value("holdfast_client_lost_total", {"code": code.value}) == 0
