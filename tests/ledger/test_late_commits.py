"""Tests that the ledger's rules hold while the server hides the commit of an earlier booking (`kit/late_commits.py`)."""

from __future__ import annotations

from functools import partial

import pytest

from holdfast_ledger import CaptureRefused, Duplicate, Ledger
from kit.late_commits import commit_unseen_before
from kit.mysql import BOTH

pytestmark = pytest.mark.sampled("ledger", per_file=True)

ORDER = {"payment": "p-1", "customer": "ann", "amount": 100, "currency": "EUR", "fence": 1}


@pytest.fixture(params=BOTH)
def ledger(request, monkeypatch):
    """Return a ledger whose next write does not see the capture of `ORDER`, which commits just before it under another key."""
    url = request.getfixturevalue(f"{request.param}_url")
    with Ledger(url) as first, Ledger(url) as second:
        capture = partial(first.capture, "k1", **ORDER, capture_id="c-1", reference="ch-1")
        commit_unseen_before(monkeypatch, second._guard, "raise_floor", capture)
        yield second


@pytest.mark.parametrize(
    ("changes", "error"),
    [
        ({"capture_id": "c-1"}, Duplicate),
        ({"capture_id": "c-2", "customer": "bob"}, CaptureRefused),
        ({"payment": "p-2", "reference": "ch-1"}, Duplicate),
    ],
    ids=["same_capture", "other_customer", "same_reference"],
)
def test_capture_that_conflicts_with_a_hidden_one_is_refused(ledger, changes, error):
    with pytest.raises(error):
        ledger.capture("k2", **ORDER | changes)
    assert ledger.check_balanced().captures == 1


def test_refund_of_a_hidden_capture_is_booked(ledger):
    assert ledger.refund("k2", **ORDER).amount == ORDER["amount"]
