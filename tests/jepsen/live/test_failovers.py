"""Tests of the runs in which real stores lose their latest writes while workers hold locks."""

from __future__ import annotations

import asyncio
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

import holdfast
from holdfast_jepsen.command import main
from holdfast_jepsen.live.failovers import plan as plans
from holdfast_jepsen.live.failovers.run import run_plans

SERVERS = {
    "postgresql": "postgres_server",
    "mysql": "mysql_server",
    "mariadb": "mariadb_server",
    "redis": "redis_server",
}
STORES = [pytest.param(store, marks=pytest.mark.needs(name)) for store, name in SERVERS.items()]
TRIES = 3


def draw_short_plan(store):
    """Return a plan with one promotion and the shortest pause."""
    return replace(
        plans.draw_plan(store, seed=3),
        loss="promotion",
        failovers=(plans.Failover(calm=0, lag=0.5),),
        longest_ttl=plans.DEFAULT_TTL_SECONDS,
        disturbance="none",
    )


def run_until_conclusive(chosen, directory, **options):
    """Run the plans, and return their results. Repeat those with the verdict `unknown`, which a busy machine can cause.

    One plan runs at a time, because the servers and workers of three starve each other on two cores.
    """
    results = {}
    for _ in range(TRIES):
        finished = asyncio.run(run_plans(chosen, directory, jobs=1, **options))
        results |= {each.plan: each for each in finished}
        if not (chosen := [each.plan for each in finished if each.verdict == "unknown"]):
            break
    return list(results.values())


@pytest.mark.timeout(740)
@pytest.mark.usefixtures("redis_server")
def test_holders_keep_their_locks_through_a_promotion(tmp_path):
    [result] = run_until_conclusive([draw_short_plan("redis")], tmp_path)
    assert (result.doubts, result.violations) == ([], [])


@pytest.mark.release
@pytest.mark.timeout(740)
@pytest.mark.parametrize("store", STORES)
def test_first_seeds_are_valid(tmp_path, store):
    results = run_until_conclusive([plans.draw_plan(store, seed) for seed in range(3)], tmp_path)
    assert [(each.doubts, each.violations) for each in results] == [([], [])] * 3
    if store == "postgresql":  # a renewal can keep a step of one run from the fast path
        reached = {step for each in results for step in each.fast_steps}
        assert reached >= {"Granted", "Marked", "Completed"}


@pytest.mark.release
@pytest.mark.timeout(740)
@pytest.mark.usefixtures("redis_server")
def test_run_with_a_client_that_puts_nothing_back_finds_lost_locks_and_overlaps(tmp_path):
    client = shutil.copytree(Path(holdfast.__file__).parent, tmp_path / "client" / "holdfast")
    with (client / "stores" / "granted_holds.py").open("a") as source:
        source.write("GrantedHolds.find_live_holder = lambda *_: None\n")
    [result] = asyncio.run(
        run_plans([draw_short_plan("redis")], tmp_path, jobs=1, checkout=tmp_path)
    )
    assert {each.partition(":")[0] for each in result.violations} >= {"lost lock", "overlap"}


@pytest.mark.parametrize("store", plans.STORES)
def test_default_seeds_make_every_choice(store):
    drawn = [plans.draw_plan(store, seed) for seed in range(20)]
    losses = plans.REDIS_LOSSES if store == "redis" else ("promotion",)
    assert {(each.loss, len(each.failovers)) for each in drawn} == {
        (loss, count) for loss in losses for count in (1, 2)
    }
    assert {each.disturbance for each in drawn} == set(plans.DISTURBANCES)
    assert {each.longest_ttl for each in drawn} == {10, *plans.LONG_TTLS_SECONDS}


def test_short_plan_loses_a_grant_of_each_kind_under_a_blocking_holder():
    """An asynchronous holder is cancelled when it loses its lock, so only a blocking one shows an overlap."""
    jobs = plans.draw_jobs(draw_short_plan("redis"))
    stages = ("lagging", "released")
    lost = [
        job for job in jobs if (job.begins, job.until) == stages and job.worker == plans.BLOCKING
    ]
    assert {job.kind for job in lost} == {"lock", "reader", "permit"}


@pytest.mark.parametrize(
    ("options", "message"),
    [(("--seeds", "0"), "at least 1"), (("--client", "nowhere"), "lacks client/holdfast")],
)
def test_command_rejects_options_with_which_it_would_test_nothing(capsys, options, message):
    with pytest.raises(SystemExit):
        main(["failovers", "redis", *options])
    assert message in capsys.readouterr().err
