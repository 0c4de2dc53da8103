"""Tests of endpoints that lead to different clusters, and of the nearest cases in which they do not."""

from __future__ import annotations

import pytest

from holdfast.cli.cluster import status_watch
from holdfast.cli.cluster.proxied_poll import _merge_polls
from holdfast.monitoring.health.cluster_poll import ClusterPoll
from holdfast.monitoring.health.diagnosis import diagnose
from holdfast.monitoring.health.mixed_clusters import find_mixed_clusters

from .test_doctor import NAMES, NOW_MS, look, report

OURS = {"cluster_id": "a" * 32, "directories": ["1", "2", "3"]}
THEIRS = {"cluster_id": "b" * 32, "directories": ["7"]}
NO_ID = {"cluster_id": None}
OUTSIDE = {"ready": False, "leader": None}


def poll_with(ours, node, other):
    reports = [report(name, 0.0, **ours) for name in NAMES]
    return ClusterPoll((*reports, report(node, 0.0, **other)))


@pytest.mark.parametrize("node", ["n1", "n9"])
@pytest.mark.parametrize(
    ("ours", "other"),
    [
        pytest.param(OURS, THEIRS | {"applied_index": 99, "peers": []}, id="longer log"),
        pytest.param(OURS, THEIRS | OUTSIDE, id="no leader there"),
        pytest.param(OURS | NO_ID, THEIRS, id="one never had a session"),
        pytest.param(OURS | NO_ID, THEIRS | NO_ID, id="neither had a session"),
        pytest.param({}, {"cluster": "other"}, id="another name"),
    ],
)
def test_nodes_of_different_clusters_are_the_only_finding(ours, node, other):
    poll = poll_with(ours, node, other)
    (found,) = diagnose(poll, poll, now_ms=NOW_MS)
    assert (found.check, found.severity) == ("cluster", "bad")
    assert "different clusters" in found.seen
    assert "n1, n2, n3; " in found.seen


@pytest.mark.parametrize(
    "other",
    [
        pytest.param(NO_ID | OUTSIDE | {"directories": ["4"], "term": 0}, id="not joined"),
        pytest.param(OURS | NO_ID, id="has not applied the first session"),
        pytest.param(NO_ID | {"directories": ["1", "4"]}, id="knows only the leader"),
        pytest.param(OURS | {"directories": ["9"]}, id="same id"),
    ],
)
def test_node_without_evidence_of_another_cluster_is_not_reported(other):
    assert find_mixed_clusters(poll_with(OURS, "n4", other).views) is None


def test_unreachable_node_is_not_taken_for_another_cluster():
    poll = look(without=("n3",), n1=OURS, n2=OURS)
    assert "cluster" not in {each.check for each in diagnose(poll, poll, now_ms=NOW_MS)}


def test_polls_through_a_proxy_keep_a_namesake_only_if_it_is_of_another_cluster():
    ours, theirs = (ClusterPoll((report("n1", 0.0, **each),)) for each in (OURS, THEIRS))
    assert len(_merge_polls(ours, ours).reports) == 1
    assert len(_merge_polls(_merge_polls(ours, theirs), theirs).reports) == 2


def test_watched_status_names_no_leader_for_different_clusters():
    now = {"http://a": report("n1", 0.0, **OURS), "http://b": report("n1", 0.0, **THEIRS)}
    assert status_watch.format_summary({}, now).startswith("the addresses belong to different")
    assert status_watch.status_to_json({}, now)["leader"] is None
