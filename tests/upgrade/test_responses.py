"""Tests that responses of the previous release, newer nodes and proxies decode into the declared types.

The file in `fixtures/reports` is the report of a one-node cluster that ran the commit in the file's name.
"""

from __future__ import annotations

import json
from pathlib import Path

import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

import holdfast
from holdfast.cli.cluster.status_watch import format_status_line
from holdfast.errors import NotAllowed
from holdfast.monitoring.health.cluster_poll import ClusterPoll
from holdfast.monitoring.health.diagnosis import diagnose
from holdfast.protocol.cluster.node_report import NodeReportView
from holdfast.protocol.decoding import decode_response
from holdfast.results.reports import parse_node_report
from holdfast.stores.connection.error_responses import error_from_response, response_from_http


def read_report():
    return json.loads((Path(__file__).parents[1] / "fixtures/reports/dc8def61.json").read_bytes())


def run_checks(body):
    poll = ClusterPoll((parse_node_report(body, 0.0, 0.0),))
    return {each.check for each in diagnose(poll, poll, now_ms=0)}


def test_report_of_the_previous_release_gets_the_checks_of_every_section():
    body = read_report()
    assert run_checks(body) >= {"doubts", "limits", "snapshots", "backups"}
    report = parse_node_report(body, 0.0, 0.0)
    assert report.raw == read_report()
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


async def test_invalid_report_is_the_error_of_its_endpoint_alone():
    valid = read_report()
    invalid = {name: each for name, each in valid.items() if name != "usage"}

    def serve(body):
        async def respond(request):
            return web.json_response(body)

        return RawTestServer(respond)

    async with serve(valid) as one, serve(invalid) as other:
        urls = [f"http://127.0.0.1:{server.port}" for server in (one, other)]
        async with holdfast.connect(urls) as hf:
            report, error = (await hf.reports()).values()
    assert report.raw == valid
    assert isinstance(error, holdfast.Unsuitable)
    assert urls[1] in str(error)
    assert "`usage`" in str(error)


def test_error_of_a_proxy_with_fields_of_other_types_keeps_its_status_and_text():
    body = {"code": 7, "detail": ["no"], "type": None, "limit": 5, "closed": True}
    error = error_from_response(response_from_http(403, body, 0.0, "url"))
    assert (type(error), str(error)) == (NotAllowed, "7: ['no']")
