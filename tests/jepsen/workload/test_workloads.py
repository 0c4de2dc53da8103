"""Tests that the harness's workloads produce the operations that they are meant to exercise."""

from __future__ import annotations

from collections import Counter

import pytest

from holdfast.table.redis import redis_rules
from holdfast_coordinator.redis.view import KeyspaceView
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.run import run
from holdfast_jepsen.workload import catalog
from holdfast_jepsen.workload.careless import CARELESS
from holdfast_jepsen.workload.redis_port import REDIS_PORT

pytestmark = pytest.mark.timeout(300)
SECONDS = 4.0


def test_seeds_select_every_workload_except_the_deliberately_incorrect_ones() -> None:
    drawn = Counter(catalog.draw(Rng(n, "run"), Rng(n, "ledgers")).name for n in range(3000))
    seldom = (*catalog.RARE_WORKLOADS, REDIS_PORT)
    assert set(drawn) == {
        *catalog.BASIC_WORKLOADS,
        *seldom,
        catalog.ledger.FENCED,
        catalog.PLAIN_HTTP,
        catalog.once.ONCE,
        catalog.once.PAYMENT,
        catalog.once.WITH_OPERATOR,
    }
    assert all(0 < drawn[each] < drawn["queue"] / 2 for each in catalog.RARE_WORKLOADS)
    assert drawn[REDIS_PORT] > 3000 / 15


@pytest.mark.release
def test_renewal_storm_workload_renews_many_sessions_at_once() -> None:
    run_options = RunOptions(workload=catalog.RENEW_STORM, kinds=("kill-leader", "pause-client"))
    outcome = run(1, run_options=run_options, fault_seconds=SECONDS)
    assert outcome.verdict == "valid", outcome.reasons
    batcher = Counter(lease.sent for lease in outcome.history.leases)
    assert sum(count >= catalog.STORM_SESSIONS // 2 for count in batcher.values()) > 3


@pytest.mark.slow
def test_history_stays_valid_when_clients_cancel_close_sessions_and_release_late() -> None:
    run_options = RunOptions(workload=CARELESS, kinds=("kill-leader", "pause"))
    outcome = run(3, run_options=run_options, fault_seconds=SECONDS)
    assert outcome.verdict == "valid", outcome.reasons
    results = Counter((each.kind, each.result) for each in outcome.history.operations)
    assert results["cancel", "ok"]
    assert results["end", "ok"]
    assert results["release", "not_held"]


@pytest.mark.slow
def test_redis_clients_and_the_library_take_the_same_locks() -> None:
    run_options = RunOptions(workload=REDIS_PORT, kinds=("kill-leader", "pause-client"))
    outcome = run(1, run_options=run_options, fault_seconds=SECONDS)
    assert outcome.verdict == "valid", outcome.reasons
    results = Counter((each.kind, each.result) for each in outcome.history.operations)
    for seen in (("acquire", "ok"), ("acquire", "held"), ("release", "ok"), ("read", "ok")):
        assert results[seen], seen
    answered = [each for each in outcome.history.transactions if each.seen and any(each.seen)]
    assert {what for each in answered for _, what in each.reads} == {"value", "ttl"}


@pytest.mark.release
def test_checker_detects_stale_reads_served_over_the_redis_protocol(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The simulator must detect a planted bug in which a node answers Redis reads from its own outdated state."""
    monkeypatch.setattr(KeyspaceView, "has_read_lock_table", False)
    run_options = RunOptions(workload=REDIS_PORT, kinds=("isolate-leader",))
    verdicts = (run(seed, run_options=run_options, fault_seconds=8.0).verdict for seed in range(5))
    assert "invalid" in verdicts


@pytest.mark.release
@pytest.mark.parametrize("condition", ["is_read_current", "is_listing_current"])
def test_checker_detects_a_redis_transaction_applied_without_checking_its_preconditions(
    monkeypatch, condition
) -> None:
    """The simulator must detect a planted bug that breaks the atomicity of Redis scripts.

    The bug applies a script's writes even if the values that the script read have changed in the meantime.
    """
    monkeypatch.setattr(redis_rules, condition, lambda *_: True)
    run_options = RunOptions(workload=REDIS_PORT, kinds=("pause",), model_checked_share=0.0)
    outcomes = (run(seed, run_options=run_options, fault_seconds=SECONDS) for seed in range(20))
    assert any("no order of the Redis transactions" in str(each.reasons) for each in outcomes)
