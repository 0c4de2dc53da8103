"""Tests of the two properties of the cleanup: it changes no answer, and the work of an entry stays bounded."""

from __future__ import annotations

from typing import get_args

import pytest

from holdfast.table.formats.levels import HIGHEST_LEVEL, ORDERED_CLEANUP_LEVEL
from holdfast.table.operations import Acquire, CloseSession, OpenSession, RenewSession
from holdfast.table.readers import ReaderIndex
from holdfast_jepsen.sim.table import bounded_work, slow_cleanup
from holdfast_jepsen.sim.table.bounded_work import READ, MeasuredTable, Population
from holdfast_jepsen.sim.table.pair import Mismatch

OLDER_LEVEL = ORDERED_CLEANUP_LEVEL - 1
READERS_BESIDE_A_CLOSE = [
    Population("readers", "renewed", False),
    Population("holds", "closed", True),
]


def test_slow_cleanup_gives_the_answers_of_a_prompt_one():
    assert slow_cleanup.check_runs(seed=1, runs=5) == []


def test_slow_cleanup_changes_an_answer_under_the_rules_of_the_older_format_level():
    (violation,) = slow_cleanup.check_runs(seed=1, level=OLDER_LEVEL)
    assert "Mismatch" in violation


@pytest.mark.parametrize("level", [OLDER_LEVEL, HIGHEST_LEVEL])
def test_work_does_not_grow_with_healthy_readers(level):
    bounded_work.compare_sizes(READERS_BESIDE_A_CLOSE, level)


def test_growth_is_reported_if_requests_visit_all_readers(monkeypatch):
    monkeypatch.setattr(ReaderIndex, "note_added_hold", lambda *_: None)
    with pytest.raises(Mismatch, match="lines in a small table"):
        bounded_work.compare_sizes(READERS_BESIDE_A_CLOSE, HIGHEST_LEVEL)


@pytest.mark.slow
@pytest.mark.parametrize("kind", get_args(bounded_work.Kind))
@pytest.mark.parametrize(("fate", "has_one_session"), [("expired", False), ("closed", True)])
def test_work_grows_neither_with_ended_records_nor_with_healthy_ones(kind, fate, has_one_session):
    healthy = [Population(each, "renewed", False) for each in get_args(bounded_work.Kind)]
    populations = [*healthy, Population(kind, fate, has_one_session)]
    bounded_work.compare_sizes(populations, HIGHEST_LEVEL)


def start_fleet(table, name, sessions, key_count, ttl_ms):
    keys = tuple(f"{name}/{number}" for number in range(key_count))
    table.prepare(
        *(Acquire(keys, f"{name}-{each}", ttl_ms, terms=READ) for each in range(sessions))
    )
    return keys


def count_lines(table, *operations, elapsed_ms=0):
    table.measure(*operations, elapsed_ms=elapsed_ms)
    return table.work[-1][1]


def expire_a_fleet(sessions, key_count):
    table = MeasuredTable(HIGHEST_LEVEL)
    table.prepare(OpenSession("caller", 60_000))
    keys = start_fleet(table, "ended", sessions, key_count, 1_000)
    table.measure(elapsed_ms=500)
    table.measure(elapsed_ms=500)
    return table, keys


def test_readers_of_many_keys_are_not_visited_again_and_again_beside_an_ended_fleet():
    table, _ = expire_a_fleet(2_000, 3)
    keys = start_fleet(table, "healthy", 1_000, 3, 60_000)
    join = Acquire(keys[:1], "caller", terms=READ)
    table.prepare(join, RenewSession("healthy-0"), CloseSession("healthy-1"))
    assert table.machine.state.is_behind
    assert count_lines(table, join) < 1_000


def test_few_readers_of_many_keys_are_not_searched_among_all_sessions_of_an_ended_fleet():
    table = MeasuredTable(HIGHEST_LEVEL)
    start_fleet(table, "ended", 3_000, 3, 1_000)
    keys = start_fleet(table, "healthy", 40, 3, 60_000)
    table.measure(elapsed_ms=500)
    table.measure(elapsed_ms=500)
    assert count_lines(table, Acquire(keys[:1], "caller", 1_000, terms=READ)) < 2_000


def test_renewal_does_not_grow_with_the_shared_keys_of_its_session():
    table = MeasuredTable(HIGHEST_LEVEL)
    start_fleet(table, "few", 40, 3, 60_000)
    start_fleet(table, "many", 40, 30, 60_000)
    few = count_lines(table, RenewSession("few-0"), elapsed_ms=1)
    assert count_lines(table, RenewSession("many-0"), elapsed_ms=1) < few + 20


def test_entry_counts_a_crowd_once_however_many_readers_join_its_key():
    table, keys = expire_a_fleet(4_000, 1)
    join = Acquire(keys, "caller", terms=READ)
    table.prepare(join)
    assert count_lines(table, *[join] * 20) < 2 * count_lines(table, join)
