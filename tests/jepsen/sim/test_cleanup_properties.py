"""Tests of the two properties of the cleanup: it changes no answer, and the work of an entry stays bounded."""

from __future__ import annotations

from typing import get_args

import pytest

from holdfast.table.formats.levels import HIGHEST_LEVEL, ORDERED_CLEANUP_LEVEL
from holdfast.table.readers import ReaderIndex
from holdfast_jepsen.sim.table import bounded_work, slow_cleanup
from holdfast_jepsen.sim.table.bounded_work import Population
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
