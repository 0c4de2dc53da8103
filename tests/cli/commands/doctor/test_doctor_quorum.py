"""Tests that `holdfast doctor` judges the quorum from the leader's view and recognizes removed and empty nodes."""

from dataclasses import replace

import pytest

import holdfast
from holdfast.monitoring.health.diagnosis import diagnose

from .test_doctor import NAMES, NOW_MS, cut_off, look, wrong

DAMAGED = {"storage__damage": "a bad file", "storage__waiting_for_copy": False}


def list_members(**matches):
    return {
        "members": [
            {"name": name, "http": f"http://{name}", "match_index": matches.get(name, 9)}
            for name in NAMES
        ]
    }


@pytest.mark.parametrize("leader", [cut_off("n1", "n2"), list_members(n2=0), list_members(n2=8)])
def test_running_node_that_does_not_replicate_is_no_spare(leader):
    [found] = [it for it in wrong(look(0, n1=leader), look(3, n1=leader)) if it.check == "majority"]
    assert (found.severity, found.nodes) == ("bad", ("n2",))
    assert "start" not in found.advice


def test_follower_that_is_slightly_behind_under_load_counts():
    assert wrong(look(0, n1=list_members(n2=7)), look(3, n1=list_members(n2=8))) == []


@pytest.mark.parametrize(
    "changed",
    [
        {"without": ("n1",)},
        {"n2": cut_off("n2", "n3")},
        {"n2": DAMAGED, "n3": DAMAGED},
        {name: {"leader": None} for name in NAMES},
    ],
)
def test_tolerance_is_not_claimed_if_it_is_unknown_or_the_leader_is_irreplaceable(changed):
    found = diagnose(look(0, **changed), look(3, **changed), now_ms=NOW_MS)
    assert not any("tolerates" in each.seen for each in found)


@pytest.mark.parametrize("down", [(), ("n3",)])
def test_endpoint_of_a_removed_node_is_only_a_warning(down):
    poll = look(without=down, n1=list_members() | cut_off("n1", *down), n2=cut_off("n2", *down))
    errors = {**poll.errors_by_url, "http://n4": holdfast.Unreachable("refused")}
    found = {each.nodes: each for each in wrong(replace(poll, errors_by_url=errors))}
    assert found["http://n4",].severity == "warning"
    assert "start" not in found["http://n4",].advice
    assert all(found[f"http://{name}",].severity == "bad" for name in down)


def test_empty_nodes_get_one_finding_whose_advice_ends_with_founding():
    empty = {"leader": None, "term": 0, "ready": False, "syncs__count": 0}
    [found] = wrong(look(**{name: empty | cut_off(name, *NAMES) for name in NAMES}))
    positions = [found.advice.index(each) for each in ("mounted", "restore", "holdfast found")]
    assert positions == sorted(positions)
