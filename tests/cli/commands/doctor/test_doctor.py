"""Tests of the findings and advice that `holdfast doctor` and `holdfast status --watch` derive from node reports."""

from __future__ import annotations

import copy
import json
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner
from rich.console import Console

import holdfast
from holdfast.cli.app import command
from holdfast.cli.cluster import status_watch
from holdfast.cli.commands import doctor
from holdfast.monitoring.health.cluster_poll import ClusterPoll, has_quorum
from holdfast.monitoring.health.diagnosis import (
    CLOCK_DRIFT_BAD,
    DAY_MS,
    Finding,
    diagnose,
    relative_clock_rate_bounds,
)
from holdfast.results.reports import NodeReport, parse_node_report

NAMES = ("n1", "n2", "n3")
NOW_MS = 1_800_000_000_000
ON_THE_WAY = 0.001


def raw(node: str, **changed: Any) -> dict[str, Any]:
    """Return the JSON report of a healthy node with the `changed` fields; `a__b` names the nested field `b` of `a`."""
    peers = [
        {"name": name, "connected": True, "version": "0.1.0", "format_level_max": 2}
        for name in NAMES
        if name != node
    ]
    made: dict[str, Any] = {
        "cluster": "test",
        "node": node,
        "version": "0.1.0",
        "format_levels": {"current": 2, "min": 1, "max": 2},
        "leader": "n1",
        "term": 3,
        "ready": True,
        "lag_ms": 0,
        "commit_index": 9,
        "applied_index": 9,
        "leader_changes": 1,
        "clock_us": 0,
        "boot": 1,
        "stalls": 0,
        "peers": peers,
        "syncs": {"count": 100, "median_us": 500, "p99_us": 900, "longest_us": 5_000},
        "storage": {
            "journal_bytes": 1,
            "log_entries": 1,
            "snapshot_index": 0,
            "free_bytes": 9 << 30,
        },
        "certificates": [
            {"use": "raft_tls.certificate", "file": "n.pem", "not_after_ms": NOW_MS + 99 * DAY_MS, "error": None}
        ],
        "settings": {"timing": "100 ms"},
        "locks": {
            "sessions": 5,
            "holds": 4,
            "keys": 4,
            "waiters": 3,
            "grants_total": 100,
            "releases_total": 90,
            "expired_total": 2,
            "forced_total": 0,
        },
        "timing": {},
        "backlog": {},
        "doubts": {"in_doubt": 0, "overdue": 0, "pending": 0, "oldest_age_ms": 0},
        "reconcilers": {},
        "backups": {"age_ms": 0},
        "limits": {"done_max": 100, "done_bytes_max": 1_000, "changeable": True},
        "redis_databases": {"mode": "shared", "in_use": []},
        "usage": [],
        "history": {"bytes": 0, "bytes_max": 1 << 30, "needed_bytes": 0, "retention_ms": 30 * DAY_MS},
        "config": {"outdated_limits": [], "reload_refused": False, "secondary_secret": False},
        "incarnation": {"configured": 0, "of_tokens": 0},
        "refused_directories": {},
    }  # fmt: skip
    for path, value in changed.items():
        inside = made
        *parents, last = path.split("__")
        for parent in parents:
            inside = inside[parent]
        inside[last] = value
    return made


def report(node: str, at: float, rate: float = 1.0, **changed: Any) -> NodeReport:
    """Return a node's report as requested at time `at`, with the node's clock running at `rate` times the local speed."""
    body = raw(node, **changed)
    body["clock_us"] = int((1_000 + (at + ON_THE_WAY / 2) * rate) * 1e6)
    return parse_node_report(body, at, at + ON_THE_WAY)


def look(
    at: float = 10.0, *, without: tuple[str, ...] = (), **changed: dict[str, Any]
) -> ClusterPoll:
    reports = tuple(
        report(name, at, **changed.get(name, {})) for name in NAMES if name not in without
    )
    return ClusterPoll(
        reports, {f"http://{name}": holdfast.Unreachable("connection refused") for name in without}
    )


def wrong(first: ClusterPoll, second: ClusterPoll | None = None) -> list[Finding]:
    found = diagnose(first, second or first, now_ms=NOW_MS)
    assert all(each.advice for each in found if each.severity != "ok"), "each says what to do"
    return [each for each in found if each.severity != "ok"]


def cut_off(node: str, *others: str) -> dict[str, Any]:
    """Return the `peers` field of the report of `node` when the nodes in `others` are disconnected from all peers."""
    peers = raw(node)["peers"]
    return {"peers": [p | {"connected": not {node, p["name"]} & set(others)} for p in peers]}


def test_healthy_cluster_passes_every_check() -> None:
    found = diagnose(look(0.0), look(3.0), now_ms=NOW_MS)
    assert {each.severity for each in found} == {"ok"}
    assert {each.check for each in found} == {
        *("answers", "leader", "majority", "lag", "versions", "format level", "disk", "settings"),
        *("clocks", "certificates", "limits", "doubts", "backups", "reconcilers", "snapshots"),
    }


@pytest.mark.parametrize(
    ("changed", "check", "severity", "words"),
    [
        ({"leader": None}, "leader", "bad", "knows no leader, although other nodes do"),
        ({"leader": "n2"}, "leader", "warning", "different leaders: n1, n2"),
        ({"ready": False, "lag_ms": 4_000}, "lag", "bad", "4000 ms"),
        ({"ready": False, "lag_ms": None}, "lag", "bad", "has not caught up"),
        ({"version": "0.2.0"}, "versions", "warning", "0.1.0, 0.2.0"),
        ({"cluster": "other"}, "cluster", "bad", "test has n1, n3; other has n2"),
        ({"cluster": "test#2"}, "cluster", "bad", "different incarnations"),
        ({"syncs__p99_us": 30_000}, "disk", "warning", "30.0 ms"),
        ({"syncs__p99_us": 300_000}, "disk", "bad", "300.0 ms"),
        ({"syncs__count": 0}, "disk", "warning", "no fsync has been measured"),
        ({"storage__free_bytes": 1 << 30}, "disk space", "warning", "1.00 GiB"),
        ({"storage__used_bytes": 36 << 30, "storage__store_bytes": 5 << 30}, "disk space", "warning", "80 % full; the store"),
        ({"storage__free_bytes": 1 << 20}, "disk space", "bad", "0.00 GiB"),
        ({"settings": {"timing": "50 ms"}}, "settings", "warning", "timing differs"),
    ],
)  # fmt: skip
def test_doctor_reports_exactly_one_finding_for_a_problem_on_one_node(
    changed: dict[str, Any], check: str, severity: str, words: str
) -> None:
    found = wrong(look(0.0, n2=changed), look(3.0, n2=changed))
    assert [(each.check, each.severity) for each in found] == [(check, severity)]
    assert words in found[0].seen


def test_founding_is_suggested_only_if_all_nodes_respond() -> None:
    """`holdfast doctor` may advise founding a new cluster only if every node responds and none ever had a leader.

    A node that cannot be reached may have the only remaining copy of an existing cluster's data.
    """
    new = {"leader": None, "term": 0, "ready": False, "lag_ms": None}
    (found,) = wrong(look(n1=new, n2=new, n3=new))
    assert "never had a leader" in found.seen
    assert "holdfast found" in found.advice
    partly = wrong(look(without=("n3",), n1=new, n2=new))
    assert not any("holdfast found" in each.advice for each in partly)


@pytest.mark.parametrize(("is_waiting", "advice"), [(False, "wait"), (True, "still votes")])
def test_damaged_node_gets_one_finding_and_no_advice_to_replace_it(
    is_waiting: bool, advice: str
) -> None:
    storage = raw("n2")["storage"] | {"damage": "a.sst is corrupt", "waiting_for_copy": is_waiting}
    levels = raw("n2")["format_levels"] | {"current": 1}
    damaged = {"storage": storage, "ready": False, "format_levels": levels, "settings": {}}
    (finding,) = wrong(look(10, n2=damaged), look(15, n2=damaged))
    assert (finding.check, finding.severity, finding.nodes) == ("store", "bad", ("n2",))
    assert "a.sst is corrupt" in finding.seen
    assert advice in finding.advice
    assert "replace" not in finding.advice


def test_node_that_removed_its_store_to_make_room_is_not_suspected_of_a_failing_disk() -> None:
    fields = {
        "damage": "the store was removed",
        "removed_for_room": True,
        "waiting_for_copy": False,
    }
    removed = {"storage": raw("n2")["storage"] | fields, "ready": False}
    (finding,) = wrong(look(10, n2=removed), look(15, n2=removed))
    assert finding.advice.endswith("Then enlarge its disk")


def test_doctor_warns_of_a_store_that_was_not_verified_for_a_day() -> None:
    overdue = {"storage": raw("n2")["storage"] | {"scrub_age_seconds": 90_000}}
    (finding,) = wrong(look(10, n2=overdue), look(15, n2=overdue))
    assert (finding.severity, finding.nodes) == ("warning", ("n2",))
    assert "25 hours" in finding.seen


def test_doctor_warns_with_one_of_three_nodes_down_and_reports_lost_quorum_with_two() -> None:
    gone = [{"name": "n3", "connected": False, "version": None, "format_level_max": None}]
    partly = {"peers": [*raw("n1")["peers"][:1], *gone]}
    at_risk = look(without=("n3",), n1=partly, n2={"peers": [raw("n2")["peers"][0], *gone]})
    found = {each.check: each for each in wrong(at_risk)}
    assert "the loss of one more stops the cluster" in found["majority"].seen
    assert found["majority"].nodes == ("n3",)
    assert found["answers"].nodes == ("http://n3",)
    assert has_quorum(at_risk)
    alone = look(
        without=("n2", "n3"),
        n1={"peers": [{**peer, "connected": False} for peer in raw("n1")["peers"]]},
    )
    found = {each.check: each for each in wrong(alone)}
    assert "a quorum needs 2: locks cannot be granted" in found["majority"].seen
    assert not has_quorum(alone)
    unseen = look(without=("n3",))
    assert [each.check for each in wrong(unseen)] == ["answers"]


def test_doctor_reports_no_leader_when_an_isolated_node_still_names_its_old_leader() -> None:
    peers = [{**peer, "connected": False} for peer in raw("n2")["peers"]]
    alone = look(without=("n1", "n3"), n2={"peers": peers})
    assert alone.reports[0].leader is None
    assert "no node knows a leader" in {each.check: each.seen for each in wrong(alone)}["leader"]


def test_lost_data_directory_is_reported_without_blaming_network() -> None:
    """If a node has lost its data directory, `holdfast doctor` must say so and advise replacing the node.

    The other nodes refuse connections from such a node, which could be mistaken for a network fault.
    """
    peers = {
        name: [
            {**peer, "connected": "n3" not in (name, peer["name"])} for peer in raw(name)["peers"]
        ]
        for name in NAMES
    }
    emptied = {"leader": None, "term": 0, "ready": False, "lag_ms": None, "peers": peers["n3"]}
    refusing = {"peers": peers["n1"], "refused_directories": {"n3": "another data directory"}}
    found = wrong(look(n1=refusing, n2={"peers": peers["n2"]}, n3=emptied))
    assert [(each.check, each.nodes) for each in found] == [
        ("data directory", ("n3",)),
        ("majority", ("n3",)),
    ]
    assert found[0].advice.endswith("run: holdfast replace-node n3")


NOT_READY = {"leader": None, "ready": False, "lag_ms": None}


@pytest.mark.parametrize("reporter", ["n1", "n3"])
def test_doctor_reports_node_with_rolled_back_data_and_excludes_it_from_the_quorum(
    reporter: str,
) -> None:
    reports = {name: cut_off(name, "n3") for name in NAMES}
    reports["n3"] |= NOT_READY
    reports[reporter]["refused_directories"] = {"n3": "rolled back"}
    directory, majority = wrong(look(**reports))
    assert (directory.check, directory.nodes) == ("data directory", ("n3",))
    assert "rolled back" in directory.seen
    assert directory.advice.endswith(
        "start it with an empty one, and run: holdfast replace-node n3"
    )
    assert majority.seen.startswith("2 of 3 nodes can be reached")
    assert "start" not in majority.advice


@pytest.mark.parametrize("verdict", ["rolled back", "another data directory"])
@pytest.mark.parametrize("original", ["n1", "n2"])
@pytest.mark.parametrize("polled", [NAMES, ("n3",)])
def test_refusal_of_a_clone_changes_no_finding_about_its_connected_original(
    verdict: str, original: str, polled: tuple[str, ...]
) -> None:
    """Nodes of 0.5.0 report such a refusal under the original's name."""
    marked = look(n3={"refused_directories": {original: verdict}}).by_node
    found = wrong(ClusterPoll(tuple(marked[name] for name in polled)))
    assert found == wrong(ClusterPoll(tuple(look().by_node[name] for name in polled)))


@pytest.mark.parametrize("state", [{"refused_directories": {"n1": "rolled back"}}, {"term": 0}, {}])
def test_polled_clone_is_reported_once_and_its_original_stays_in_the_quorum(
    state: dict[str, Any],
) -> None:
    clone = report("n1", 10.0, **cut_off("n1", "n1"), **NOT_READY, **state)
    for reports in ((clone, *look().reports), (*look().reports, clone)):
        (found,) = wrong(ClusterPoll(reports))
        assert (found.check, found.nodes) == ("members", ("n1",))
        assert found.advice.startswith("keep both data directories")


def test_node_that_a_clone_has_displaced_is_reported_as_one_of_two_processes() -> None:
    displaced = cut_off("n2", "n2") | NOT_READY | {"refused_directories": {"n2": "rolled back"}}
    (found,) = wrong(look(n2=displaced))
    assert found.seen.startswith("two processes run as this node")


@pytest.mark.parametrize("state", [{}, cut_off("n3", "n3") | NOT_READY])
def test_node_polled_at_two_addresses_is_not_taken_for_a_clone(state: dict[str, Any]) -> None:
    reports = look(n3=state).reports
    assert "members" not in {each.check for each in wrong(ClusterPoll((*reports, reports[2])))}


def test_doctor_advises_an_offline_backup_when_only_one_node_still_has_its_data() -> None:
    reports = {name: cut_off(name, *NAMES) | NOT_READY | {"term": 0} for name in NAMES}
    reports["n1"]["term"] = 3
    reports["n1"]["refused_directories"] = dict.fromkeys(NAMES[1:], "another data directory")
    found = wrong(look(**reports))
    assert [each.check for each in found] == [*["data directory"] * 2, "leader", "majority"]
    assert "holdfast backup --data-dir" in found[-1].advice


@pytest.mark.parametrize("is_connected", [False, True])
def test_doctor_reports_a_learner_once_and_excludes_it_from_the_quorum(is_connected: bool) -> None:
    learner = {"name": "n4", "connected": is_connected, "version": None, "format_level_max": None}
    members = [{"name": n, "raft": f"{n}:7701", "votes": n != "n4"} for n in (*NAMES, "n4")]
    voters = look(**{n: {"peers": [*raw(n)["peers"], learner], "members": members} for n in NAMES})
    own_peers = [peer | {"connected": is_connected} for peer in raw("n4")["peers"]]
    joining = report("n4", 10.0, term=0, peers=own_peers, syncs__count=0, **NOT_READY)
    poll = ClusterPoll((*voters.reports, joining))
    (found,) = wrong(poll)
    assert (found.check, found.nodes) == ("members", ("n4",))
    assert ("n4:7701" in found.seen, found.severity == "bad") == (not is_connected,) * 2
    seen = [each.seen for each in diagnose(poll, poll, now_ms=NOW_MS) if each.check == "majority"]
    assert seen == ["the cluster tolerates one node failure"]


@pytest.mark.parametrize(
    ("nodes", "expected"), [("n1 raft a; n4 raft d", []), ("n1 raft b", ["settings"])]
)
def test_doctor_accepts_extra_nodes_in_a_config_but_reports_conflicting_addresses(
    nodes: str, expected: list[str]
) -> None:
    poll = look(n1={"settings__nodes": "n1 raft a"}, n2={"settings__nodes": nodes})
    assert [each.check for each in wrong(poll)] == expected


def test_restart_during_upgrade_is_not_blamed_on_network_or_config() -> None:
    """A node that restarts for an upgrade while `holdfast doctor` runs must not be reported as misconfigured.

    `doctor` polls all nodes twice. Between the polls, node n3 restarts with a newer version that has different default
    settings. `doctor` must advise waiting for n3 and finishing the upgrade.
    """
    reports = {name: cut_off(name, "n3") for name in NAMES}
    reports["n3"] |= NOT_READY | {"boot": 2, "version": "0.2.0", "settings__timing": "50 ms"}
    found = {each.check: each for each in wrong(look(0.0), look(3.0, **reports))}
    assert found.pop("majority").advice.startswith("wait for n3")
    assert {name: each.severity for name, each in found.items()} == dict.fromkeys(
        ("lag", "versions", "settings"), "warning"
    )
    assert "started during the check" in found["lag"].seen
    assert "finish the upgrade" in found["settings"].advice


def test_doctor_advises_upgrading_an_unpolled_node_that_blocks_a_newer_data_format() -> None:
    newer = {"format_levels": {"current": 2, "min": 1, "max": 3}}
    mixed, found = wrong(ClusterPoll(look(n1=newer, n2=newer).reports[:2]))
    assert mixed.check == "versions"
    assert (found.nodes, "upgrade these nodes" in found.advice) == (("n3",), True)


def test_doctor_gives_only_a_membership_warning_for_a_removed_node_that_still_runs() -> None:
    def known(*names: str, connected: bool = True) -> dict[str, Any]:
        peers = [{"name": n, "connected": connected, "version": None, "format_level_max": None} for n in names]  # fmt: skip
        return {"peers": peers}

    removed = {
        **known("n1", "n2", connected=False),
        "leader": None,
        "ready": False,
        "lag_ms": 9_000,
    }
    now = look(n1=known("n2", "n4"), n2=known("n1", "n4"), n3=removed)
    found = wrong(now)
    assert [(each.check, each.severity, each.nodes) for each in found] == [
        ("members", "warning", ("n3",))
    ]
    assert "holdfast members add n3" in found[0].advice
    assert has_quorum(now)
    answers = next(each for each in diagnose(now, now, now_ms=NOW_MS) if each.check == "answers")
    assert "omits n4" in answers.seen


def test_missing_connection_between_responding_nodes_is_reported() -> None:
    peers = [raw("n2")["peers"][0], {**raw("n2")["peers"][1], "connected": False}]
    found = wrong(look(n2={"peers": peers}))
    assert [(each.check, each.nodes) for each in found] == [
        ("connections", ("n2 and n3",)),
        ("tolerance", ()),
    ]


def test_doctor_names_the_node_that_keeps_the_cluster_on_an_older_data_format() -> None:
    low = {"format_levels": {"current": 1, "min": 1, "max": 2}}
    held = {"format_levels": {"current": 1, "min": 1, "max": 1}}
    mixed, found = wrong(look(n1=low, n2=held, n3=low))
    assert "differ in format_level_max" in mixed.seen
    assert (found.check, found.severity, found.nodes) == ("format level", "warning", ("n2",))
    n1, n2 = (low | cut_off(name, "n3") for name in ("n1", "n2"))
    away = {each.check: each for each in wrong(look(without=("n3",), n1=n1, n2=n2))}
    assert away["format level"].nodes == ("n3",)
    assert "support level 2" in away["format level"].seen


@pytest.mark.parametrize("rate", [0.9, 0.97, 0.995, 1.0, 1.0004, 1.006, 1.02, 1.5])
def test_clock_drift_is_detected_despite_response_latency(rate: float) -> None:
    """`holdfast doctor` must detect a node whose clock runs too fast or too slow, without false alarms.

    Network latency blurs the measurement, so `doctor` computes a lower and an upper bound for the speed of one node's
    clock relative to another's. The true speed must lie between these bounds.
    """
    first, second = look(0.0, n2={"rate": rate}), look(3.0, n2={"rate": rate})
    pairs = {name: (first.by_node[name], second.by_node[name]) for name in NAMES}
    slow, fast = relative_clock_rate_bounds(pairs["n2"], pairs["n1"])
    assert slow <= rate <= fast
    assert fast - slow < 0.003
    found = [each for each in wrong(first, second) if each.check == "clocks"]
    if abs(rate - 1) > CLOCK_DRIFT_BAD * 1.2:
        assert [each.severity for each in found] == ["bad", "bad"]
        assert all("n2" in each.nodes for each in found)
    elif abs(rate - 1) < 0.001:
        assert found == []


def test_doctor_warns_that_the_clock_check_is_inconclusive_when_responses_are_slow() -> None:
    """`holdfast doctor` measures clock drift by reading each node's clock twice, a few seconds apart.

    If responses take almost as long as that interval, it must call the check inconclusive. A node that restarted
    between the two readings must be left out of the check.
    """
    slow_way = [
        ClusterPoll(
            tuple(
                parse_node_report(copy.deepcopy(dict(each.raw)), at, at + 1.0)
                for each in look(at).reports
            )
        )
        for at in (0.0, 2.0)
    ]
    (found,) = wrong(*slow_way)
    assert (found.check, found.severity) == ("clocks", "warning")
    assert "inconclusive" in found.seen
    restarted = diagnose(look(0.0), look(3.0, n2={"boot": 2}), now_ms=NOW_MS)
    clocks = next(each for each in restarted if each.check == "clocks")
    assert "n2" not in clocks.nodes


@pytest.mark.parametrize(
    ("days", "severity", "words"),
    [
        (-1, "bad", "has expired"),
        (3, "bad", "expires in 3.0 days"),
        (20, "warning", "expires in 20.0 days"),
    ],
)
def test_expiring_certificate_is_reported(days: int, severity: str, words: str) -> None:
    ending = {"use": "raft_tls.ca", "file": "ca.pem", "not_after_ms": NOW_MS + days * DAY_MS, "error": None}  # fmt: skip
    (found,) = wrong(look(n3={"certificates": [ending]}))
    assert (found.check, found.severity, found.nodes) == ("certificates", severity, ("n3",))
    assert f"raft_tls.ca (ca.pem) {words}" in found.seen


def test_unreadable_certificate_is_reported() -> None:
    lost = {"use": "raft_tls.ca", "file": "ca.pem", "not_after_ms": None, "error": "No such file"}
    (found,) = wrong(look(n3={"certificates": [lost]}))
    assert (found.severity, found.seen) == ("bad", "raft_tls.ca (ca.pem): No such file")


def test_leader_changes_and_stalls_between_polls_are_reported() -> None:
    later = look(3.0, n2={"leader_changes": 2, "term": 4}, n3={"stalls": 1}, n1={"term": 4})
    assert [(each.check, each.nodes) for each in wrong(look(0.0), later)] == [
        ("leader changes", ("n2",)),
        ("stalls", ("n3",)),
    ]
    assert wrong(look(0.0), look(3.0, n2={"leader_changes": 9, "boot": 2})) == []


# -- the commands --------------------------------------------------------------------------------------------------------


class FakeClient:
    """A fake client that returns the given cluster polls in order and then repeats the last one."""

    def __init__(self, rounds: list[ClusterPoll]) -> None:
        self.rounds = rounds

    async def __aenter__(self) -> FakeClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        return None

    async def reports(self) -> dict[str, NodeReport | holdfast.HoldfastError]:
        now = self.rounds.pop(0) if len(self.rounds) > 1 else self.rounds[0]
        return {
            **{f"http://{each.node}": each for each in now.reports},
            **now.errors_by_url,
        }

    async def statuses(self) -> dict[str, holdfast.ClusterInfo | holdfast.HoldfastError]:
        return {}

    async def verification_periods(self) -> list[holdfast.VerificationPeriod]:
        return []

    async def read_move(self) -> None:
        return None


def invoke(monkeypatch: pytest.MonkeyPatch, rounds: list[ClusterPoll], *words: str) -> Any:
    client = FakeClient(rounds)
    for module in (doctor, status_watch):
        monkeypatch.setattr(module, "connect_cluster", lambda endpoints: client)
    return CliRunner().invoke(command, [*words, "--seconds", "0.1"])


NOBODY = ClusterPoll((), {"http://n1": holdfast.Unreachable("connection refused")})


def test_doctor_prints_advice_and_exits_1_when_it_finds_a_severe_problem(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    full = {"n2": {"storage__free_bytes": 1 << 20}}
    result = invoke(monkeypatch, [look(0.0, **full), look(3.0, **full)], "doctor")
    assert result.exit_code == 1
    first, advice, *others = result.output.splitlines()
    assert first.startswith("BAD     disk space: n2: only 0.00 GiB")
    assert "-> free up disk space" in advice
    assert "ok      leader: n1 is the leader" in others


def test_doctor_exits_0_on_healthy_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    good = {name: {"certificates": []} for name in NAMES}
    result = invoke(monkeypatch, [look(0.0, **good), look(3.0, **good)], "doctor", "--json")
    assert result.exit_code == 0
    findings = json.loads(result.output)["findings"]
    assert {each["severity"] for each in findings} == {"ok"}


def test_doctor_exits_69_when_no_node_responds(monkeypatch: pytest.MonkeyPatch) -> None:
    result = invoke(monkeypatch, [NOBODY], "doctor", "--json")
    assert result.exit_code == 69
    assert "connection refused" in result.output


def test_doctor_measures_local_fsync_latency(tmp_path: Path) -> None:
    found = doctor.measure_fsync_latency(tmp_path)
    assert found.check == "disk here"
    assert "fsync takes" in found.seen
    assert list(tmp_path.iterdir()) == []
    assert doctor.measure_fsync_latency(tmp_path / "missing").severity == "bad"


def test_watch_prints_one_line_per_poll_without_terminal(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    more = {name: {"locks__grants_total": 400} for name in NAMES}
    rounds = [look(0.0), look(3.0, without=("n3",), **more)]
    result = invoke(monkeypatch, rounds, "status", "--watch", "--rounds", "2")
    assert result.exit_code == 0
    first, second = result.output.splitlines()
    assert first.startswith(
        "leader n1, term 3; 5 sessions, 4 holds, 3 waiters; n1 leader lag 0 ms; n2"
    )
    assert "100.0 grants/s, 0.0 expired/s" in second
    assert "http://n3 unreachable" in second


@pytest.mark.parametrize("json_option", [[], ["--json"]])
def test_watch_keeps_polling_unreachable_cluster_and_exits_69(
    monkeypatch: pytest.MonkeyPatch, json_option: list[str]
) -> None:
    words = ["status", "--watch", "--rounds", "3", *json_option]
    result = invoke(monkeypatch, [look(0.0), NOBODY, NOBODY], *words)
    assert result.exit_code == 69
    lines = result.output.splitlines()
    assert len(lines) == 3
    if json_option:
        assert json.loads(lines[0])["leader"] == "n1"
        assert json.loads(lines[2])["leader"] is None
    else:
        assert lines[2] == "no node responds; http://n1 unreachable"


def test_watch_draws_a_table_on_a_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    console = Console(force_terminal=True, width=200, record=True, color_system=None)
    monkeypatch.setattr(status_watch, "create_console", lambda: console)
    result = invoke(monkeypatch, [look(0.0, without=("n3",))], "status", "--watch", "--rounds", "1")
    assert result.exit_code == 0
    shown = console.export_text()
    assert "leader n1, term 3" in shown
    rows = {row.split()[-1]: row.split()[:2] for row in shown.splitlines() if "http://" in row}
    assert rows["http://n1"] == ["n1", "leader"]
    assert rows["http://n2"] == ["n2", "follower"]
    assert rows["http://n3"] == ["-", "unreachable"]


def test_doctor_and_status_watch_exit_2_when_the_endpoint_is_a_missing_sqlite_file(
    tmp_path,
) -> None:
    for words in (["doctor"], ["status", "--watch"]):
        address = f"sqlite:///{tmp_path / 'locks.db'}"
        result = CliRunner().invoke(command, [*words, "--endpoints", address])
        assert result.exit_code == 2, result.output
    assert isinstance(command, click.Group)


@pytest.mark.parametrize(
    ("error", "advice", "word"),
    [
        (holdfast.Unreachable("refused"), "start the node", "unreachable"),
        (holdfast.NotAllowed("forbidden: no", code="forbidden", status=403), "credential", "forbidden"),
        (holdfast.Refused("not_found: no such path", code="not_found"), "leads to a node", "not_found"),
        (holdfast.Unsuitable("not a valid NodeReportView"), "leads to a node", "unreachable"),
    ],
)  # fmt: skip
def test_doctor_advice_for_a_node_that_cannot_be_polled_matches_the_request_error(
    error: holdfast.HoldfastError, advice: str, word: str
) -> None:
    now = ClusterPoll(look(without=("n3",)).reports, {"http://n3": error})
    (found,) = wrong(now)
    assert (found.check, found.nodes) == ("answers", ("http://n3",))
    assert advice in found.advice
    shown: status_watch.ReportsByUrl = {
        **{f"http://{r.node}": r for r in now.reports},
        "http://n3": error,
    }
    assert status_watch.format_status_line({}, shown).endswith(f"http://n3 {word}")


def test_doctor_warns_of_a_nearly_full_limit_using_the_node_with_the_highest_applied_index() -> (
    None
):
    """`holdfast doctor` must warn when the number of stored results nears its limit, using the newest figures it has.

    Here node n1 lags behind, so the figures must come from another node.
    """
    lagging = usage_and_config(("done_max", "replicated", 0, 100)) | {"applied_index": 1}
    current = usage_and_config(("done_max", "replicated", 80, 100))
    (found,) = wrong(look(n1=lagging, n2=current, n3=current))
    assert (found.check, found.severity) == ("done records", "warning")
    assert found.seen.startswith("done_max is 80 % used (80 of 100)")
    assert found.advice.endswith(
        "shorten retain, or raise the limit: holdfast limits set done_max=200"
    )


def usage_and_config(*usage: tuple[str, str, int, int], **config: Any) -> dict[str, Any]:
    """Return the `usage` and `config` fields of a report."""
    names = ("limit", "kind", "used", "maximum")
    return {
        "usage": [dict(zip(names, each, strict=True)) for each in usage],
        "config": {"outdated_limits": [], "reload_refused": False, "secondary_secret": False}
        | config,
    }


@pytest.mark.parametrize(
    ("usage", "expected"),
    [
        (("sessions_max", "replicated", 79, 100), None),
        (("previous_max", "cache", 100, 100), None),
        (("sessions_max", "replicated", 80, 100), ("limits", (), "holdfast limits set sessions_max=200")),
        (("done_max", "replicated", 500, 100), ("done records", (), "holdfast limits set done_max=1000")),
        (("watchers_max", "node", 8, 10), ("limits", ("n2",), "limits.watchers_max to 20, then restart the nodes one at a time")),
        (("quota.acquires_per_second:2", "node", 8, 10), ("limits", ("n2",), "of quota 2 to 20, then run: holdfast reload")),
    ],
)  # fmt: skip
def test_doctor_warns_and_suggests_a_fix_when_a_resource_limit_is_80_percent_used(
    usage: tuple[str, str, int, int], expected: tuple[str, tuple[str, ...], str] | None
) -> None:
    found = wrong(look(n2=usage_and_config(usage) | {"applied_index": 10}))
    if expected is None:
        assert found == []
    else:
        (finding,) = found
        assert (finding.check, finding.nodes) == expected[:2]
        assert finding.seen.startswith(usage[0])
        assert finding.advice.endswith(expected[2])


@pytest.mark.parametrize(
    ("used", "needed", "warns"), [(79, 300, False), (99, 100, False), (80, 300, True)]
)
def test_doctor_warns_only_if_history_will_hit_its_size_limit_before_its_retention_time(
    used: int, needed: int, warns: bool
) -> None:
    sizes = {"bytes": used << 20, "bytes_max": 100 << 20, "needed_bytes": needed << 20}
    found = wrong(look(n3={"history": sizes | {"retention_ms": 30 * DAY_MS}}))
    assert [(each.check, each.nodes) for each in found] == [("history", ("n3",))] * warns
    for each in found:
        assert "hold 10 of the 30 days" in each.seen
        assert "set history.size_mib_max to at least 375" in each.advice


def test_doctor_warns_of_outdated_config_files_and_of_refused_config_reloads() -> None:
    outdated = usage_and_config(outdated_limits=["done_max", "quotas"])
    differs, refused = wrong(
        look(n1=outdated, n2=usage_and_config(reload_refused=True), n3=outdated)
    )
    assert (differs.check, differs.severity, differs.nodes) == ("cluster.yml", "warning", ("n1", "n3"))  # fmt: skip
    assert differs.seen.endswith("in done_max, quotas")
    assert "holdfast limits apply" in differs.advice
    assert (refused.check, refused.severity, refused.nodes) == ("cluster.yml", "warning", ("n2",))


def test_doctor_reports_no_settings_mismatch_during_secret_rotation_or_rolling_upgrade() -> None:
    rotating = usage_and_config(secondary_secret=True)
    rotating["settings"] = {"format_level_max": "7", "added_later": "1"}
    poll = look(n1=rotating, n2={"settings__format_level_max": "6"})
    assert wrong(poll) == []
    (note,) = [each for each in diagnose(poll, poll, now_ms=NOW_MS) if each.check == "secret"]
    assert note.seen.endswith("a second secret is valid on n1")


def redis_report(keys=0, mode="shared", in_use=(), configured="-"):
    locks = {"done": 0, "attempts": 0, "done_bytes": 0, "redis_keys": keys, "redis_bytes": 0}
    databases = {"mode": mode, "in_use": list(in_use)}
    settings = {"redis_databases": configured}
    return {
        **usage_and_config(("redis_keys_max", "replicated", keys, 100)),
        "locks": raw("n1")["locks"] | locks,
        "redis_databases": databases,
        "settings": settings,
    }


@pytest.mark.parametrize(
    ("one", "other", "expected"),
    [
        ({"in_use": [1], "keys": 79}, {"in_use": [1]}, None),
        ({"in_use": [1]}, {"in_use": [2]}, "databases 1, 2 are in use and share"),
        ({"keys": 80}, {"keys": 80}, "redis_keys_max is 80 % used (80 of 100)"),
        ({"in_use": [1], "configured": "separate"}, {}, "are shared, although cluster.yml"),
        ({"configured": "separate"}, {}, None),  # no node has a Redis port
    ],
)
def test_doctor_combines_all_node_reports_to_find_problems_with_redis_protocol_usage(
    one, other, expected
) -> None:
    findings = wrong(look(n1=redis_report(**one), n2=redis_report(**other)))
    found = [each.seen for each in findings if each.check.startswith("redis")]
    assert [expected in each for each in found] == ([] if expected is None else [True])
