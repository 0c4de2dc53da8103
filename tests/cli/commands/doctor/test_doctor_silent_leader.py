"""Tests of `holdfast doctor` and `holdfast status --watch` when the nodes name a leader that sends no report."""

import json
from dataclasses import replace

import pytest

import holdfast

from .test_doctor import NAMES, cut_off, invoke, look, wrong
from .test_doctor_quorum import list_members

WATCH = ("status", "--watch", "--rounds", "1")
WITHOUT_LEADER = look(without=("n1",), **{name: list_members() for name in NAMES})


def test_leader_that_was_asked_in_vain_is_reported_as_not_responding(monkeypatch):
    [finding] = [each for each in wrong(WITHOUT_LEADER) if each.check == "leader"]
    assert (finding.severity, finding.nodes) == ("bad", ("n1",))
    assert invoke(monkeypatch, [WITHOUT_LEADER], *WATCH).output.startswith("n1 does not respond")
    result = invoke(monkeypatch, [WITHOUT_LEADER], *WATCH, "--json")
    assert (result.exit_code, json.loads(result.output)["leader"]) == (0, None)


@pytest.mark.parametrize("errors", [{}, {"http://n1": holdfast.NotAllowed("no such token")}])
def test_leader_that_was_not_asked_or_refuses_the_credential_keeps_its_name(monkeypatch, errors):
    poll = replace(WITHOUT_LEADER, errors_by_url=errors)
    assert json.loads(invoke(monkeypatch, [poll], *WATCH, "--json").output)["leader"] == "n1"


def test_node_that_reaches_no_majority_is_not_called_the_leader(monkeypatch):
    alone = look(without=("n2", "n3"), n1=cut_off("n1", "n2", "n3"))
    result = invoke(monkeypatch, [alone], *WATCH, "--json")
    assert (result.exit_code, json.loads(result.output)["leader"]) == (69, None)
