"""Tests of the benchmark of a secured fleet: its search, its verdict, its publishing, and one small run."""

from __future__ import annotations

import json
import math
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

BENCH = Path(__file__).parents[3] / "bench"
LOST = "a lock was lost"


@pytest.fixture(autouse=True)
def beside(monkeypatch: pytest.MonkeyPatch) -> None:
    """Put bench/ on `sys.path`, so that the benchmark programs can import each other."""
    monkeypatch.syspath_prepend(str(BENCH))


def search(start: int, capacity: int) -> list[int]:
    """Return the sizes that a search tries if exactly those up to `capacity` pass."""
    from reconnecting.search import LADDER, choose_size

    tried: list[int] = []
    for _ in LADDER:
        size = choose_size(LADDER, start, {each: each <= capacity for each in tried})
        if size is None:
            break
        tried.append(size)
    return tried


def trial(contender: str, clients: int, failure: str | None = None, event: str = "kill") -> dict:
    return {
        "contender": contender,
        "event": event,
        "clients": clients,
        "failure": failure,
        "handshakes_begun": 2 * clients,
    }


def build_part(*trials: dict, **changes: object) -> dict:
    """Return a complete run with these trials."""
    import published
    from reconnecting.results import summarize_fleets

    latencies = {
        "this-tree": {"p50_ms": 2.5, "p90_ms": 3},
        "baseline": {"p50_ms": 2, "p90_ms": 4},
    }
    return {
        "at": "2000-01-01T00:00:00+00:00",
        "quick": False,
        "code": "of this test",
        "machine": published.read()["once"][0]["machine"],
        "is_complete": True,
        "versions": {"the baseline": "0.7.0"},
        "missing": {},
        "handshake": {"node_cpu_ms": 1.5, "group": "X25519", "openssl": "OpenSSL 9"},
        "quiet": {"first": latencies, "rare": latencies},
        "trials": list(trials),
        "fleets": summarize_fleets(trials),
    } | changes


def test_search_from_any_start_finds_the_neighbours_of_any_capacity_and_repeats_no_size() -> None:
    from reconnecting.search import LADDER

    for start in LADDER:
        for capacity, above in zip((0, *LADDER), (*LADDER, 0), strict=True):
            tried = search(start, capacity)
            assert {capacity, above} - {0} <= set(tried)
            assert len(tried) == len(set(tried)) <= 2 * math.log2(len(LADDER)) + 1


def test_search_that_starts_at_the_result_takes_two_trials() -> None:
    assert search(2000, 2000) == [2000, 2560]


def test_search_starts_at_the_result_of_the_same_contender_in_the_previous_event() -> None:
    from reconnecting.results import FIRST_SIZES, choose_start

    trials = [trial("baseline", 320), trial("baseline", 400, LOST), trial("this-tree", 1000)]
    assert choose_start(trials, "baseline", "step-down") == 320
    assert choose_start(trials, "baseline", "kill") == FIRST_SIZES["baseline"]


@pytest.mark.parametrize(
    ("sample", "elections", "harm", "failure"),
    [
        ({}, 1, None, None),
        ({"waits_ended": 1}, 1, None, None),
        ({"locks_lost": 1}, 1, LOST, LOST),
        ({}, 2, "an election was needless", "an election was needless"),
        ({"error": "Refused"}, 1, "a client failed with Refused", "a client failed with Refused"),
        ({}, 0, None, "no new leader was elected"),
        ({"stalest_seconds": 6}, 1, None, "renewals stayed late"),
    ],
)
def test_harm_fails_a_fleet_at_once_and_an_unfinished_recovery_only_at_the_end(
    sample, elections, harm, failure
) -> None:
    from reconnecting import verdict

    fleet = verdict.add_samples([verdict.Sample(), verdict.Sample(**sample)])
    assert verdict.find_harm(fleet, elections, needed=1) == harm
    assert verdict.find_failure(fleet, elections, needed=1) == failure


@pytest.mark.parametrize(
    ("responses", "failure"),
    [
        ([{"error": "Refused"}], "not set up: a client failed with Refused"),
        ([{"holders": 3}, {"stalest_seconds": 6}], "not at rest: renewals stayed late"),
        ([{"holders": 3}, {"locks_lost": 1}], f"not at rest: {LOST}"),
    ],
)
async def test_fleet_that_fails_before_the_event_is_reported_with_its_phase(
    responses, failure, monkeypatch
) -> None:
    from reconnecting import trial as trials

    process = MagicMock()
    process.__aenter__.return_value = (None, AsyncMock(side_effect=[{}, *responses]))
    monkeypatch.setattr(trials, "start_client_process", Mock(return_value=process))
    monkeypatch.setattr(trials, "CLIENT_PROCESSES", 1)
    monkeypatch.setattr(trials, "SAMPLE_SECONDS", 0)
    monkeypatch.setattr(trials, "REST_SECONDS", math.inf)
    service = Mock(ports={}, opens_per_second=100, list_leaders=lambda: ["n1"])
    assert (await trials.run_trial(service, "kill", 3)).failure == failure
    service.signal.assert_not_called()


@pytest.mark.parametrize(
    ("successors", "needed"), [({"n2": "n1"}, 1), ({"n2": "n3", "n3": "n1"}, 2)]
)
async def test_restart_needs_one_election_for_each_leader_that_it_stops(
    successors, needed, monkeypatch
) -> None:
    from reconnecting import events

    leaders = ["n2"]

    async def restart(node: str) -> None:
        if node == leaders[-1]:
            leaders.append(successors[node])

    monkeypatch.setattr(events, "RESTART_PAUSE_SECONDS", 0)
    service = Mock(ports=["n1", "n2", "n3"], list_leaders=lambda: leaders, restart=restart)
    event = events.Event("restart", service)
    await event.cause()
    assert event.elections_needed == needed


@pytest.mark.parametrize(("clients", "periods"), [(20, 1), (300, 1), (400, 2)])
def test_clients_open_over_whole_periods_of_renewal(clients: int, periods: int) -> None:
    from reconnecting.trial import plan_opening_seconds
    from reconnecting.verdict import RENEWAL_SECONDS

    assert plan_opening_seconds(clients, 100) == periods * RENEWAL_SECONDS


async def test_resumed_run_continues_its_search_without_repeating_a_trial(
    monkeypatch, tmp_path
) -> None:
    import reconnect
    from reconnecting.trial import Trial

    run_trial = AsyncMock(side_effect=[Trial(250), OSError("interrupted"), Trial(320, LOST)])
    monkeypatch.setattr(reconnect, "run_trial", run_trial)
    monkeypatch.setattr(reconnect.published, "collect_facts", lambda *_, **__: build_part())
    contenders = MagicMock(names=["baseline"], versions={}, missing={})
    options = {"directory": tmp_path, "quick": False, "only": ["kill"]}
    with pytest.raises(OSError, match="interrupted"):
        await reconnect.Run(SimpleNamespace(resume=False, **options), contenders).measure()
    await reconnect.Run(SimpleNamespace(resume=True, **options), contenders).measure()
    assert [call.args[2] for call in run_trial.call_args_list] == [250, 320, 320]
    assert reconnect.read_saved_run(tmp_path)["fleets"]["kill"]["baseline"]["clients"] == 250


def test_table_shows_the_ratio_the_smallest_failure_and_results_beyond_the_ladder(report) -> None:
    part = build_part(
        trial("baseline", 500, "an election was needless"),
        trial("baseline", 320, LOST),
        trial("baseline", 250),
        trial("this-tree", 8000),
        trial("etcd", 20, LOST),
    )
    text = report.render_terminal({"reconnect": part})
    assert "| Holdfast | none | at least 8,000 | at least 32.0 | 2.0 |" in text
    assert f"| Holdfast 0.7.0 | 320: {LOST} | 250 | 1.0 | 2.0 |" in text
    assert f"| etcd | 20: {LOST} | none |  |  |" in text
    assert "| the very first acquire | 2.5 / 3.0 | 2.0 / 4.0 | +0.5 |" in text


def test_table_says_why_etcd_was_not_measured(report) -> None:
    text = report.render_reconnect(build_part(missing={"etcd": "its client"}))
    assert "etcd was not measured, for lack of its client." in " ".join(text.split())


def test_publishing_a_run_twice_adds_it_once_and_keeps_the_other_parts(report) -> None:
    import reconnect

    before, readme = report.published.read(), report.README.read_text()
    part = build_part(trial("this-tree", 1280))
    reconnect.publish(part)
    reconnect.publish(part)
    assert report.published.read() == before | {"reconnect": [part]}
    assert "at least 1,280" in report.RESULTS.read_text()
    assert report.README.read_text() == readme


def test_failure_in_a_repeated_run_is_published(report) -> None:
    import reconnect

    reconnect.publish(build_part(trial("this-tree", 8000)))
    worse = trial("this-tree", 4000), trial("this-tree", 5120, LOST)
    reconnect.publish(build_part(*worse, at="2000-01-02T00:00:00+00:00"))
    assert f"| 5,120: {LOST} | 6,000 |" in report.RESULTS.read_text()


@pytest.mark.parametrize("change", [{"quick": True}, {"is_complete": False}])
def test_quick_or_incomplete_run_is_not_published(report, change) -> None:
    import reconnect

    with pytest.raises(SystemExit, match="quick or incomplete"):
        reconnect.publish(build_part(**change))


@pytest.mark.release
def test_quick_run_takes_both_trees_through_a_step_down(tmp_path: Path) -> None:
    options = ["--quick", "--json", "--only=step-down", "--peers=", f"--directory={tmp_path}"]
    command = [sys.executable, BENCH / "reconnect.py", *options, f"--baseline={BENCH.parent}"]
    part = json.loads(subprocess.check_output(command, timeout=300))  # noqa: S603 - our program
    assert part == json.loads((tmp_path / "reconnect.json").read_text())
    assert [each["contender"] for each in part["trials"]] == ["baseline", "this-tree"]
    for each in part["trials"]:
        assert each["elections_needed"] == 1
        assert sum(each["connections"].values()) >= each["clients"]
    assert not part["handshake"]["group"].startswith("group")
    assert part["quiet"]["first"]["this-tree"]["samples"] == part["trials"][0]["clients"]
