"""Tests of the live workload `lock-types` on SQL and Redis, and of how its forced releases are judged."""

from __future__ import annotations

import pytest
from live_runs import live

from holdfast_jepsen.command import main
from holdfast_jepsen.history import Belief, History, Lease, ObservedHolder, Operation
from holdfast_jepsen.live.nemesis.forces import Force, add_to_history
from holdfast_jepsen.live.verdict import (
    LiveResult,
    check_fast_grants,
    check_history,
    check_lock_types,
)
from kit.mysql import BOTH

pytestmark = pytest.mark.timeout(740)

WORKLOAD = ("--workload", "lock-types", "--seed", "1")
ON_REDIS = ("--store", "redis", "--nemesis", "clients,force", "--time", "20")
SERVERS = (pytest.param("postgresql", marks=pytest.mark.needs("postgres_server")), *BOTH)


@pytest.mark.release
def test_short_run_on_sqlite_beside_older_clients_is_valid(tmp_path, checkout):
    options = ("--store", "sqlite", "--time", "8", "--beside", str(checkout))
    done = live(*WORKLOAD, *options, out=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "to older clients" in done.stdout
    assert "by the fast path" in done.stdout


@pytest.mark.release
@pytest.mark.parametrize("store", SERVERS)
def test_run_on_a_server_beside_older_clients_is_valid(tmp_path, checkout, store):
    options = ("--store", store, "--time", "30", "--beside", str(checkout))
    done = live(*WORKLOAD, *options, out=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.release
@pytest.mark.parametrize("mutant", ["extra-permit", "unrenewed-group"])
def test_run_with_a_planted_bug_is_invalid(tmp_path, checkout, mutant):
    options = ("--store", "sqlite", "--time", "40", "--beside", str(checkout))
    done = live(*WORKLOAD, *options, "--mutant", mutant, out=tmp_path)
    assert done.returncode == 1, done.stdout + done.stderr
    assert "no order explains the answers" in done.stdout


@pytest.mark.release
@pytest.mark.usefixtures("redis_server")
def test_run_on_redis_without_a_failover_is_valid_beside_older_clients(tmp_path, checkout):
    done = live(*WORKLOAD, *ON_REDIS, "--beside", str(checkout), out=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "to older clients" in done.stdout


@pytest.mark.release
@pytest.mark.usefixtures("redis_server")
@pytest.mark.parametrize(
    ("mutant", "violation"),
    [("extra-permit", "whose limit is 2"), ("unrenewed-group", "no order explains the answers")],
)
def test_run_on_redis_with_a_planted_bug_is_invalid(tmp_path, mutant, violation):
    done = live(*WORKLOAD, *ON_REDIS, "--mutant", mutant, out=tmp_path)
    assert done.returncode == 1, done.stdout + done.stderr
    assert violation in done.stdout


@pytest.mark.release
@pytest.mark.parametrize("store", ["sqlite", *SERVERS])
@pytest.mark.parametrize("mutant", ["", "overlooked-holder"])
def test_run_of_the_fast_path_is_invalid_only_with_a_planted_bug(tmp_path, checkout, store, mutant):
    options = ("--store", store, "--time", "20", "--beside", str(checkout))
    done = live(
        "--workload", "many-keys", "--seed", "1", *options, "--mutant", mutant, out=tmp_path
    )
    assert done.returncode == (1 if mutant else 0), done.stdout + done.stderr
    assert ("no order explains the answers" in done.stdout) == bool(mutant)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (("--beside", "nowhere"), "--beside needs --store"),
        (("--store", "sqlite", "--beside", "nowhere"), "nowhere lacks client/holdfast"),
        (("--store", "sqlite", "--mutant", "fast-time"), "this store has no mutant 'fast-time'"),
        (("--store", "memory://"), "needs a cluster, a SQL store or Redis"),
    ],
)
def test_run_that_cannot_be_set_up_is_refused(tmp_path, capsys, options, message):
    assert main(["live", *WORKLOAD, *options, "--out", str(tmp_path)]) == 2
    assert message in capsys.readouterr().err


def grant(process, key, token, fence=0):
    """Return a grant at the time `10 * token`. With a `fence`, it is shared."""
    granted = Operation(
        process, "acquire", (key,), process, 10 * token, 10 * token + 1, "ok", token
    )
    granted.shared = bool(fence)
    granted.fences = (fence,) if fence else ()
    return granted


def judge_force(grants, released):
    """Return the verdict if token 1 is forced at time 25, and no hold ends otherwise. No `released` is no response."""
    first = grants[0]
    seen = ObservedHolder(1, first.session, first.shared)
    response = (26, "ok") if released else (None, "unknown")
    asked = Operation("operator", "force", ("a",), first.session, 25, *response, 1, (seen,))
    leases = [Lease(each.session, 0, 1_000) for each in grants]
    beliefs = [
        Belief(it.session, it.keys[0], it.token, it.returned, 900, not it.shared) for it in grants
    ]
    result = LiveResult(history=History(grants, leases, beliefs))
    add_to_history(result.history, [Force(asked, released)])
    check_history(result)
    return result.verdict


def test_force_may_end_no_other_lock_of_the_client():
    grants = [grant("c1", "a", 1), grant("c1", "b", 2), grant("c2", "b", 3)]
    assert judge_force(grants, (1,)) == "invalid"


@pytest.mark.parametrize(
    ("released", "verdict"), [((1, 2), "valid"), ((), "valid"), ((1,), "invalid")]
)
def test_force_may_end_the_readers_that_it_lists_or_without_a_response_all(released, verdict):
    grants = [grant("c1", "a", 1, fence=1), grant("c2", "a", 2, fence=1), grant("c3", "a", 3)]
    assert judge_force(grants, released) == verdict


def test_force_of_an_older_reader_may_end_the_readers_that_it_lists():
    grants = [grant("old1", "a", 1, fence=1), grant("c2", "a", 2, fence=1), grant("c3", "a", 3)]
    assert judge_force(grants, (1, 2)) == "valid"


def test_force_ends_a_hold_on_all_its_keys():
    grants = [grant("c1", "a", 1), grant("c2", "b", 3)]
    grants[0].keys = ("a", "b")
    assert judge_force(grants, (1,)) == "valid"


def test_force_without_a_response_does_not_excuse_the_end_of_a_later_group():
    grants = [grant("c1", "a", 1, fence=1), grant("c2", "a", 3), grant("c3", "a", 4, fence=4)]
    history = History(grants)
    seen = ObservedHolder(1, "c1", shared=True)
    asked = Operation("operator", "force", ("a",), "c1", 25, None, "unknown", 1, (seen,))
    add_to_history(history, [Force(asked)])
    assert [each.token for each in history.operations if each.kind == "force"] == [1]


def test_run_without_some_type_of_grant_is_inconclusive():
    result = LiveResult(history=History([grant("old1", "a", 1), grant("c1", "b", 2, fence=2)]))
    check_lock_types(result, has_older_clients=True)
    assert result.doubts == ["there was no grant into a group", "there was no grant of permits"]


@pytest.mark.parametrize(("fast_tokens", "verdict"), [({1}, "valid"), ({2}, "unknown")])
def test_run_is_inconclusive_unless_a_client_received_a_fast_grant(fast_tokens, verdict):
    result = LiveResult(history=History([grant("c1", "a", 1)]))
    check_fast_grants(result, fast_tokens, is_expected=True)
    assert result.verdict == verdict
