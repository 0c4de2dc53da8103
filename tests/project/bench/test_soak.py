"""Tests that each check of the soak can fail."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

import holdfast

BENCH = Path(__file__).parents[3] / "bench"


@pytest.fixture
def soak(monkeypatch):
    monkeypatch.syspath_prepend(str(BENCH))
    import soak

    return soak


@pytest.fixture
def steady(soak):
    return soak.Minute({"lock": 99, "once": 1}, {"n1": 90, "n2": 100}, {"n1": 40, "n2": 50})


def test_slow_minutes_outside_the_compared_windows_pass(soak, steady):
    slow = replace(steady, rates={"lock": 1, "once": 1}, peak_mib={"n1": 900})
    assert soak.check_minutes([slow] * 10 + [steady] * 10 + [slow] * 15 + [steady] * 10) == []


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"rates": {"lock": 88, "once": 1}}, "calls a second went from 100 to 89"),
        ({"peak_mib": {"n1": 116, "n2": 90}}, "peak MiB of a node went from 100 to 116"),
        ({"descriptors": {"n1": 61, "n2": 40}}, "descriptors of a node went from 50 to 61"),
        ({"rates": {"lock": 100, "once": 0}}, "once starved after minute 35"),
    ],
)
def test_worse_figure_in_the_last_ten_minutes_fails_and_is_named(soak, steady, change, expected):
    (failure,) = soak.check_minutes([steady] * 35 + [replace(steady, **change)] * 10)
    assert failure.startswith(expected)


def test_errors_and_tracebacks_in_a_log_fail_but_warnings_pass(soak):
    assert soak.check_log("n1", '{"level": "warning", "error": "reset"}') == []
    (failure,) = soak.check_log("n1", '{"level": "error"}\nTraceback (most recent call last):')
    assert failure.startswith("n1 logged 2 errors")


async def test_each_mistake_in_the_books_is_counted(soak):
    async with holdfast.connect("memory://") as client:
        load = soak.MixedLoad(client)
    load.charges.extend([1, 2, 0])
    load.bookings.extend([1, 1, 0])
    load.labels.extend([1, 2])
    load.faults["wrong bookings"] += 1
    assert load.check_books() == [
        "payments not charged exactly once: 2",
        "payments not booked: 1",
        "labels not printed exactly once: 1",
        "wrong bookings: 1",
    ]
