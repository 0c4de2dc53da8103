"""Tests that the Redis transaction checker accepts serial histories and rejects the usual anomalies."""

from __future__ import annotations

import math

import pytest

from holdfast_jepsen.checker.transactions import check
from holdfast_jepsen.history.transactions import Transaction


def take(number, key, other, seen, times=(0, 9)):
    """Return a transaction that sets `key` unless `other` is held. `seen=None` means that its outcome is unknown."""
    called, returned = (times[0], math.inf) if seen is None else times
    result = None if seen is None else (seen,)
    return Transaction(
        number, ((other, "value"),), ((key, "set"),), other, called, returned, result
    )


def read(key, what, seen, at):
    return Transaction(99, ((key, what),), (), None, at, at + 1, (seen,))


EXTEND = Transaction(2, (), (("a", "expire"),), None, 10, 11, ())


@pytest.mark.parametrize(
    ("history", "answer"),
    [
        ([take(1, "a", "b", 0), take(2, "b", "a", 1)], "ok"),
        ([take(1, "a", "b", 0), take(2, "b", "a", 0)], "illegal"),
        ([take(1, "a", "b", 0), read("a", "value", 0, at=5)], "ok"),
        ([take(1, "a", "b", 0), read("a", "value", 0, at=10)], "illegal"),
        ([take(1, "a", "b", 0), EXTEND, read("a", "ttl", 2, at=12)], "ok"),
        ([take(1, "a", "b", 0), EXTEND, read("a", "ttl", 1, at=12)], "illegal"),
        (
            [take(1, "a", "b", None), read("a", "value", 0, at=20), read("a", "value", 1, at=30)],
            "ok",
        ),
        (
            [take(1, "a", "b", None), read("a", "value", 1, at=20), read("a", "value", 0, at=30)],
            "illegal",
        ),
        ([take(1, "a", "b", None, times=(5, 0)), read("a", "value", 1, at=0)], "illegal"),
    ],
)
def test_checker_accepts_serial_histories_and_rejects_anomalies(history, answer):
    assert check(history)[0] == answer


def test_exhausted_search_budget_gives_unknown_verdict():
    assert check([take(1, "a", "b", 0), take(2, "b", "a", 1)], steps_max=1)[0] == "unknown"
