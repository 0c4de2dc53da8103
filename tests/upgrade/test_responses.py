"""Tests that responses of older nodes, newer nodes and proxies decode into the declared types.

Each file in `fixtures/reports` is the report of a one-node cluster that ran the commit in the file's name.
"""

from __future__ import annotations

import json
from pathlib import Path

import msgspec
import pytest

from holdfast.cli.cluster.status_watch import format_status_line
from holdfast.connection.error_responses import error_from_response, response_from_http
from holdfast.errors import NotAllowed
from holdfast.health.cluster_poll import ClusterPoll
from holdfast.health.diagnosis import diagnose
from holdfast.protocol.cluster.node_report import NodeReportView
from holdfast.protocol.decoding import decode_response
from holdfast.results.reports import parse_node_report


def read_report(release="ef995336"):
    return json.loads((Path(__file__).parents[1] / f"fixtures/reports/{release}.json").read_bytes())


def run_checks(body):
    poll = ClusterPoll((parse_node_report(body, 0.0, 0.0),))
    return {each.check for each in diagnose(poll, poll, now_ms=0)}


@pytest.mark.parametrize(
    ("release", "checks"),
    [
        ("b3ce5fc", set()),
        ("4c5322a", {"doubts"}),
        ("cc0b7a0", {"doubts", "limits"}),
        ("ef995336", {"doubts", "limits", "snapshots"}),
    ],
)
def test_report_of_an_older_release_gets_only_the_checks_for_which_it_has_data(release, checks):
    body = read_report(release)
    assert run_checks(body) & {"doubts", "limits", "snapshots", "backups", "reconcilers"} == checks
    report = parse_node_report(body, 0.0, 0.0)
    assert report.raw == read_report(release)
    assert format_status_line({}, {"url": report}).startswith("leader n1, term ")


def test_report_is_encoded_with_the_fields_and_the_order_of_the_last_release():
    body = read_report()
    encoded = msgspec.to_builtins(decode_response(body, NodeReportView))
    assert json.dumps({name: each for name, each in encoded.items() if name in body}) == json.dumps(
        body
    )


def test_report_of_a_newer_node_may_have_unknown_fields_and_values():
    body = read_report()
    body["new"] = body["storage"]["new"] = 1
    body["throttle"]["state"] = body["usage"][0]["kind"] = body["members"][0]["state"] = "new"
    assert "throttle" in run_checks(body)


def test_report_with_a_missing_or_invalid_field_raises_an_error_that_names_the_field():
    body = read_report()
    with pytest.raises(ValueError, match="clock_us"):
        run_checks(body | {"clock_us": "soon"})
    del body["peers"]
    with pytest.raises(KeyError, match="peers"):
        run_checks(body)


def test_error_of_a_proxy_with_fields_of_other_types_keeps_its_status_and_text():
    body = {"code": 7, "detail": ["no"], "type": None, "limit": 5, "closed": True}
    error = error_from_response(response_from_http(403, body, 0.0, "url"))
    assert (type(error), str(error)) == (NotAllowed, "7: ['no']")
