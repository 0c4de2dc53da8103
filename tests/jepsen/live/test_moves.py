"""Tests of the runs in which `holdfast move` takes a running payment workload to another store."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from holdfast_jepsen.command import main
from holdfast_jepsen.live.moves import plan as plans
from holdfast_jepsen.live.moves.run import MoveRun

SERVERS = {"postgresql": "postgres_server", "mysql": "mysql_server", "mariadb": "mariadb_server"}
PAIRS = [
    pytest.param(*pair, marks=[pytest.mark.needs(SERVERS[it]) for it in pair if it in SERVERS])
    for pair in (
        ("sqlite", "postgresql"),
        ("postgresql", "cluster"),
        ("cluster", "mysql"),
        ("mysql", "mariadb"),
        ("mariadb", "sqlite"),
    )
]
TRIES = 3


def assert_valid(plan, directory):
    """Run the plan, and repeat it after the verdict `unknown`, which a busy machine can cause. Both seals must have been met."""
    for _ in range(TRIES):
        if (result := asyncio.run(MoveRun(plan, directory).execute())).verdict != "unknown":
            break
    assert (result.doubts, result.violations) == ([], [])
    assert result.counts.keys() >= {
        f"{what} the {side}"
        for what, side in [
            ("holds of", "source"),
            ("holds of", "target"),
            ("refusals by", "sealed source"),
            ("refusals by", "sealed target"),
        ]
    }


@pytest.mark.slow
@pytest.mark.timeout(740)
def test_move_that_is_killed_in_its_copy_charges_nothing_twice(tmp_path):
    plan = replace(
        plans.draw_plan("sqlite", "cluster", seed=0),
        interruptions=(plans.Interruption("copying"),),
        copied_records=1,
        slow_seconds=0,
        kills_at_seal=False,
        kills_after_move=False,
    )
    assert_valid(plan, tmp_path)


@pytest.mark.release
@pytest.mark.timeout(740)
def test_export_and_import_without_a_seal_are_found_to_charge_twice(tmp_path, capsys):
    code = main(["moves", "sqlite", "sqlite", "--control", "--seeds=1", f"--out={tmp_path}"])
    output = capsys.readouterr().out
    assert code == 1
    assert " x double charge: " in output
    assert " x two stores: " in output


@pytest.mark.release
@pytest.mark.timeout(740)
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize(("source", "target"), PAIRS)
def test_first_seeds_are_valid(tmp_path, source, target, seed):
    assert_valid(plans.draw_plan(source, target, seed), tmp_path)


def test_seeds_kill_and_freeze_the_command_at_every_point_and_call_off_in_both_ways():
    drawn = {
        interruption
        for seed in range(100)
        for interruption in plans.draw_plan("postgresql", "cluster", seed).interruptions
    }
    both = (False, True)
    assert drawn >= {plans.Interruption(point, it) for point in plans.POINTS for it in both}
    assert {each.freezes for each in drawn if each.calls_off} == set(both)
