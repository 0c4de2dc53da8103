"""Tests of the incarnation number that `install.sh --restore` chooses."""

from __future__ import annotations

import json
from datetime import timedelta
from pathlib import Path

import pytest

from holdfast.protocol.cluster.node_report import NodeReportView
from holdfast.protocol.decoding import decode_response
from holdfast_coordinator.cli.machine_restore import DAY_ZERO, choose_incarnation
from holdfast_coordinator.offline.backups import BackupError, Origin


def report(incarnation, index=50, term=3, leader=None):
    body = json.loads((Path(__file__).parents[2] / "fixtures/reports/dc8def61.json").read_bytes())
    body["storage"]["snapshot_index"], body["incarnation"]["configured"] = index, incarnation
    return decode_response({**body, "term": term, "leader": leader}, NodeReportView)


def choose(*reports, day=400, used=0):
    named = {f"n{number}": each for number, each in enumerate(reports)}
    return choose_incarnation(Origin(50, 3, 17, ""), used, DAY_ZERO + timedelta(day), named)


def test_incarnation_rises_with_the_day_and_exceeds_every_known_one():
    assert [choose(), choose(day=401), choose(used=400), choose(day=-1)] == [400, 401, 401, 18]


def test_machine_restored_after_midnight_agrees_with_the_running_nodes():
    assert choose(report(0, index=0, term=0), report(400), day=401) == 400


@pytest.mark.parametrize(
    ("reports", "message"),
    [
        ([report(400, leader="n2")], "replace-node"),
        ([report(400, index=49)], "not from this backup"),
        ([report(400, term=4)], "not from this backup"),
        ([report(17)], "not from this backup"),
        ([report(399)], "at least 400"),
        ([report(400), report(401)], "400 and 401"),
    ],
)
def test_running_node_with_other_data_or_a_used_incarnation_stops_the_restore(reports, message):
    with pytest.raises(BackupError, match=message):
        choose(*reports, used=399)
