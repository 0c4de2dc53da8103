"""Tests that the alerts and the dashboard are valid, use only existing metrics, and match the runbook."""

from __future__ import annotations

import json
import re
import runpy
import shlex
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import promql_parser
import pytest
import yaml
from deploy_files import KIT, ROOT, run

from holdfast.cli.app import command

if TYPE_CHECKING:
    from collections.abc import Iterator

ALERTS = KIT / "monitoring" / "alerts.yml"
DASHBOARD = KIT / "monitoring" / "dashboard.json"
OF_PROMETHEUS = frozenset({"up"})
"""What Prometheus itself records of each target."""


def rules() -> list[dict[str, Any]]:
    return [
        rule for group in yaml.safe_load(ALERTS.read_text())["groups"] for rule in group["rules"]
    ]


def panels() -> list[dict[str, Any]]:
    return [p for p in json.loads(DASHBOARD.read_text())["panels"] if p["type"] != "row"]


def queries() -> list[str]:
    """Return the dashboard's PromQL queries, with Grafana's variables substituted."""
    return [
        target["expr"].replace("$__rate_interval", "1m").replace("$cluster", ".*")
        for panel in panels()
        for target in panel["targets"]
    ]


def metrics_of(query: str) -> frozenset[str]:
    """Return the metric names in a PromQL query. Raise ValueError if the query is invalid."""
    return frozenset(_names(promql_parser.parse(query)))


def _names(node: Any) -> Iterator[str]:
    if isinstance(node, promql_parser.VectorSelector):
        yield node.name
    parts = [
        getattr(node, name, None) for name in ("expr", "lhs", "rhs", "vector_selector", "param")
    ]
    parts += list(getattr(node, "args", None) or ())
    for part in parts:
        if part is not None:
            yield from _names(part)


def test_metric_names_are_extracted_from_promql() -> None:
    query = 'histogram_quantile(0.9, sum by (le) (rate(a_bucket{x="1"}[5m]))) > 1 and on (i) max(b) / (c + d) < 3'
    assert metrics_of(query) == {"a_bucket", "b", "c", "d"}
    with pytest.raises(ValueError, match=r".+"):
        metrics_of("sum(")


@pytest.mark.parametrize("rule", rules(), ids=lambda rule: str(rule["alert"]))
def test_alerts_use_only_exported_metrics(rule: dict[str, Any], exported: frozenset[str]) -> None:
    found = metrics_of(rule["expr"])
    assert found
    assert found <= exported | OF_PROMETHEUS


@pytest.mark.parametrize("rule", rules(), ids=lambda rule: str(rule["alert"]))
def test_every_alert_has_severity_summary_and_runbook_link(rule: dict[str, Any]) -> None:
    assert rule["labels"]["severity"] in {"critical", "warning"}
    assert rule["annotations"]["summary"].endswith(".")
    assert rule["annotations"]["runbook"] == f"docs/operations/runbook.md#{rule['alert'].lower()}"


def test_alerts_and_runbook_sections_match_one_to_one() -> None:
    text = (ROOT / "docs" / "operations" / "runbook.md").read_text()
    sections = re.findall(r"^## (Holdfast\w+)\n\n[^#]", text, re.MULTILINE)
    assert sorted(sections) == sorted(rule["alert"] for rule in rules())


def test_runbook_mentions_only_exported_metrics(exported: frozenset[str]) -> None:
    named = set(
        re.findall(
            r"`(holdfast_[a-z_]+)", (ROOT / "docs" / "operations" / "runbook.md").read_text()
        )
    )
    histograms = {name.removesuffix("_bucket") for name in exported if name.endswith("_bucket")}
    assert named
    assert named <= exported | histograms


def test_dashboard_json_matches_generator_output() -> None:
    """The committed Grafana dashboard must equal the output of the script that generates it."""
    made = runpy.run_path(str(KIT / "monitoring" / "make_dashboard.py"))["render"]()
    assert DASHBOARD.read_text() == made, "run `make generate`"


def test_dashboard_queries_only_exported_metrics(exported: frozenset[str]) -> None:
    for query in queries():
        assert metrics_of(query) <= exported, query


def test_dashboard_covers_all_metrics_except_listed_exclusions(exported: frozenset[str]) -> None:
    """Every metric that a node exports must appear on the Grafana dashboard or in this test's `left_out` set."""
    left_out = {
        "holdfast_build_info", "holdfast_raft_leader_known", "holdfast_token_last", "holdfast_log_entries",
        "holdfast_journal_segments", "holdfast_snapshot_index", "holdfast_trail_revision", "holdfast_trail_first_revision",
    }  # fmt: skip
    own = {name for name in exported if name.startswith("holdfast_")}
    ends = ("_bucket", "_sum", "_count")
    shown = frozenset().union(*(metrics_of(query) for query in queries()))
    families = {name.removesuffix(end) for end in ends for name in shown if name.endswith(end)}
    unseen = {
        name
        for name in own - shown - left_out
        if not any(name.removesuffix(end) in families for end in ends)
    }
    assert unseen == set()


def test_dashboard_panels_have_descriptions_and_do_not_overlap() -> None:
    taken: set[tuple[int, int]] = set()
    for panel in panels():
        place = panel["gridPos"]
        cells = {
            (x, y)
            for x in range(place["x"], place["x"] + place["w"])
            for y in range(place["y"], place["y"] + place["h"])
        }
        assert not cells & taken
        assert place["x"] + place["w"] <= 24
        taken |= cells
        assert panel["description"].endswith(".")


@pytest.mark.usefixtures("external_programs")
def test_alert_rules_pass_promtool_check_and_unit_tests() -> None:
    run("promtool", "check", "rules", str(ALERTS))
    run(
        "promtool",
        "test",
        "rules",
        "alerts_test.yml",
        "alerts_day_test.yml",
        cwd=KIT / "monitoring",
    )


@pytest.mark.usefixtures("external_programs")
def test_dashboard_queries_pass_promtool(tmp_path: Path) -> None:
    """Every query of the Grafana dashboard must be accepted by promtool, Prometheus's checking tool.

    promtool cannot read dashboards, so the test wraps the queries as recording rules.
    """
    recorded = [{"record": f"q{n}", "expr": query} for n, query in enumerate(queries())]
    file = tmp_path / "dashboard.yml"
    file.write_text(yaml.safe_dump({"groups": [{"name": "dashboard", "rules": recorded}]}))
    run("promtool", "check", "rules", str(file))


@pytest.mark.usefixtures("external_programs")
def test_compose_prometheus_config_passes_promtool(tmp_path: Path) -> None:
    config = KIT / "compose" / "prometheus.yml"
    (tmp_path / "prometheus.yml").write_text(config.read_text())
    (tmp_path / "alerts.yml").write_text(ALERTS.read_text())
    run("promtool", "check", "config", str(tmp_path / "prometheus.yml"))


def test_runbook_commands_parse_with_cli() -> None:
    values = {"TOKEN": "1", "FILE": __file__, "DIRECTORY": "."}
    named = re.findall(
        r"`holdfast ([^`]+)`", (ROOT / "docs" / "operations" / "runbook.md").read_text()
    )
    assert named
    for each in named:
        found: click.Command = command
        words = shlex.split(each)
        while isinstance(found, click.Group) and words and words[0] in found.commands:
            found = found.commands[words.pop(0)]
        assert found is not command, each
        if words:
            found.make_context(each, [values.get(word, word) for word in words])
