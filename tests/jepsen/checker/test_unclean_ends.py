"""Tests of the checker for holds that end uncleanly, and of the simulator's branch coverage report."""

from __future__ import annotations

import argparse

import pytest

from holdfast.table.event_log import EventRecord
from holdfast_jepsen.checker import unclean_ends
from holdfast_jepsen.history import History, Operation
from holdfast_jepsen.mutation import branches

K = ("k",)


def granted(revision: int, token: int, at_ms: int = 0) -> EventRecord:
    return EventRecord(revision, "granted", at_ms, 0, token, K)


def ended(revision: int, token: int, how: str, at_ms: int = 0) -> EventRecord:
    return EventRecord(revision, "ended", at_ms, 0, token, K, ended=how)


def cleaned_up_late(revision: int, mode: str, lease_end_ms: int) -> EventRecord:
    return ended(revision, 1, "expired", 90)._replace(mode=mode, held_ms=lease_end_ms)


def resolved(revision: int, token: int) -> EventRecord:
    return EventRecord(revision, "resolved", 0, 0, token, K)


REFUSE = Operation("c1", "acquire", K, "s1", 0, token=1, on_unclean="refuse")
DELAY = Operation("c1", "acquire", K, "s1", 0, token=1, on_unclean="delay", delay_ms=100)
CLEAN = Operation("c2", "acquire", K, "s2", 0, token=2, require_clean=True)
FORGOTTEN = Operation("c2", "acquire", K, "s2", 0, token=2, require_clean=True, horizon=1)


@pytest.mark.parametrize(
    ("asked", "then", "is_wrong"),
    [
        (REFUSE, [ended(2, 1, "expired"), granted(3, 2)], True),
        (REFUSE, [ended(2, 1, "expired"), resolved(3, 1), granted(4, 2)], False),
        (REFUSE, [ended(2, 1, "released"), granted(3, 2)], False),
        (REFUSE, [ended(2, 1, "expired"), granted(4, 2)], False),  # a watcher missed the third
        (DELAY, [ended(2, 1, "forced", 50), granted(3, 2, 149)], True),
        (DELAY, [ended(2, 1, "forced", 50), granted(3, 2, 150)], False),
        (CLEAN, [ended(2, 1, "expired"), granted(3, 2)], True),
        (CLEAN, [ended(2, 1, "completed"), granted(3, 2)], False),
        (DELAY, [cleaned_up_late(2, "exclusive", 50), granted(3, 2, 149)], True),
        (DELAY, [cleaned_up_late(2, "exclusive", 50), granted(3, 2, 150)], False),
        (
            CLEAN,
            [ended(2, 7, "released", 50), cleaned_up_late(3, "shared", 51), granted(4, 2)],
            True,
        ),
        (
            CLEAN,
            [ended(2, 7, "released", 50), cleaned_up_late(3, "shared", 50), granted(4, 2)],
            False,
        ),
        (FORGOTTEN, [ended(2, 1, "expired"), granted(3, 2)], False),
    ],
)
def test_checker_reports_a_grant_that_ignores_the_previous_holders_crash_policy(
    asked: Operation, then: list[EventRecord], is_wrong: bool
) -> None:
    story = {each.revision: each for each in [granted(1, 1), *then]}
    assert bool(unclean_ends.check(History([asked]), story)) == is_wrong


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
def test_branch_coverage_report_lists_unreached_branches(
    capsys: pytest.CaptureFixture[str],
) -> None:
    branches.run(argparse.Namespace(seeds=1, start=10, only="table/limits/quotas"))
    left, scenarios, areas, said = capsys.readouterr().out.split("\n\n")
    _, _, reached, only_here = scenarios.splitlines()[1].split()
    assert areas.splitlines()[1].split()[:2] == ["table", reached]
    assert int(only_here) == int(reached) > 0
    assert "branches reached" in said
    assert all(
        each.startswith("client/holdfast/table/limits/quotas.py:") for each in left.splitlines()
    )
