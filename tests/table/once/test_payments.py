"""Tests of the lock table's payment rules at limits, across outages and in imports.

The transcripts `a_payment_*` cover the usual cases.
"""

from __future__ import annotations

import pytest

from holdfast import wire
from holdfast.table.formats.levels import PAYMENTS_LEVEL, TAKEOVER_AT_LIMIT_LEVEL
from holdfast.table.invariants import check_invariants
from holdfast.table.limits.definitions import Limits
from holdfast.table.machine import Machine
from holdfast.table.once import attempts
from holdfast.table.operations import (
    Acquire,
    Attempt,
    Complete,
    Entry,
    ForceRelease,
    ImportRecords,
    MarkWithNote,
    OpenSession,
    Origin,
    Release,
    ResolveDone,
    Terms,
)
from holdfast.table.outcomes import Granted
from holdfast.table.portable import PortableDoubt, PortableRecord

HOUR_MS = 3_600_000


class Table:
    """A lock table with one session, which is loaded from its snapshot before every operation."""

    def __init__(self, level=PAYMENTS_LEVEL, **limits):
        self.level = level
        self.limits = Limits(**limits)
        self.machine = Machine(self.limits)
        self.sequence, self.wall_ms = 0, 1_700_000_000_000
        self.do(OpenSession("s", 60_000))

    def do(self, operation):
        self.sequence += 1
        self.machine = Machine.restore(self.machine.snapshot(), self.limits)
        addressed = ((Origin("n1", 1, self.sequence), operation),)
        outcomes = self.machine.apply(Entry(1, 0, addressed, self.wall_ms, self.level))
        check_invariants(self.machine)
        return outcomes[-1][1]

    def take(self, key="k", *, payment=True):
        attempt = Attempt(key, "d", True, payment=payment, reopen=payment)
        return self.do(Acquire((key,), "s", terms=Terms(attempt=attempt)))

    def record(self, note):
        token = self.take().token
        self.do(MarkWithNote("s", token, "pending", 0, note))
        self.do(Release("s", token))

    def load(self, record):
        return self.do(ImportRecords((record,), 0, "", "ivan")).outcomes[0]


def recorded(note):
    return PortableRecord("k", "d", doubt=PortableDoubt("expired", check_after_ms=0, note=note))


def test_reopening_fits_when_done_records_and_their_bytes_are_at_the_limit():
    table = Table(done_max=1, done_bytes_max=wire.RESULT_BYTES_MAX)
    table.do(Complete("s", table.take().token, "ch_1", 9_000))
    assert table.take().attempt.doubt_note == "ch_1"


@pytest.mark.parametrize(
    ("limit", "value", "kept_bytes"),
    [("in_doubt_max", 1, 100), ("in_doubt_max", 100, 1), ("done_bytes_max", 8_191, 100)],
)
def test_keys_with_a_record_are_granted_at_a_limit_from_level_10_on(
    monkeypatch, limit, value, kept_bytes
):
    monkeypatch.setattr(attempts, "KEPT_BYTES_PER_KEY", 0)
    monkeypatch.setattr(attempts, "KEPT_BYTES_MIN", kept_bytes)
    table = Table(**{limit: value})
    table.do(Complete("s", table.take("done").token, "ch_1", 9_000))
    table.record("paid")
    table.take("running")
    assert table.take("done").limit == limit
    table.level = TAKEOVER_AT_LIMIT_LEVEL
    reopened, recovered = table.take("done"), table.take()
    assert (reopened.attempt.doubt_note, recovered.attempt.doubt_note) == ("ch_1", "paid")
    table.do(Release("s", recovered.token))
    table.do(Complete("s", reopened.token, "r" * wire.RESULT_BYTES_MAX, 9_000))
    assert len(table.machine.closure("done").result) == wire.RESULT_BYTES_MAX
    assert table.take("new").limit == limit


def test_reopened_key_with_an_empty_result_does_not_read_as_one_without_an_outcome():
    table = Table()
    table.do(Complete("s", table.take().token, "", 9_000))
    assert table.take().attempt.doubt_note == "null"


def test_payment_that_waits_for_a_delayed_key_reopens_it_when_an_operator_marks_it_done():
    table = Table()
    token = table.do(Acquire(("k",), "s", terms=Terms(on_unclean="delay", delay_ms=9_000))).token
    table.do(ForceRelease("k", token, "hung", "olga"))
    attempt = Attempt("k", "d", True, payment=True, reopen=True)
    table.do(Acquire(("k",), "s", wait_ms=9_000, terms=Terms(attempt=attempt)))
    granted = table.do(ResolveDone("k", token, "found it", "olga", "ch_1", 9_000))
    assert granted.attempt.doubt_note == "ch_1"


@pytest.mark.parametrize("is_running", [True, False])
def test_first_age_includes_an_outage_during_or_after_the_first_attempt(is_running):
    table = Table()
    token = table.take().token
    table.wall_ms += HOUR_MS * is_running
    table.do(Release("s", token))
    table.wall_ms += HOUR_MS * (not is_running)
    assert table.take().attempt.doubt_first_age_ms == HOUR_MS


@pytest.mark.parametrize(("is_payment", "note"), [(True, ""), (False, None)])
def test_empty_note_remains_only_while_every_attempt_is_that_of_a_payment(is_payment, note):
    table = Table()
    table.do(Release("s", table.take().token))
    table.do(Release("s", table.take(payment=is_payment).token))
    granted = table.take()
    assert (type(granted), granted.attempt.doubt_note) == (Granted, note)


def test_later_export_replaces_an_imported_note():
    table = Table()
    outcomes = [table.load(recorded(each)) for each in ("paid", "paid", "reversed")]
    assert (outcomes, table.take().attempt.doubt_note) == (
        ["added", "unchanged", "updated"],
        "reversed",
    )


@pytest.mark.parametrize("record", [recorded("paid"), PortableRecord("k", "d", "ch_1", 9_000)])
def test_import_does_not_replace_an_outcome_that_was_recorded_after_an_earlier_import(record):
    table = Table()
    table.load(recorded("paid"))
    table.record("reversed")
    assert (table.load(record), table.take().attempt.doubt_note) == ("other_attempt", "reversed")


@pytest.mark.parametrize(
    ("note", "outcome"),
    [("", "already_done"), ("ch_1", "already_done"), ("reversed", "other_result")],
)
def test_imported_outcome_that_a_done_key_lacks_is_a_conflict(note, outcome):
    table = Table()
    table.do(Complete("s", table.take().token, "ch_1", 9_000))
    assert table.load(recorded(note)) == outcome


def test_imported_note_of_a_key_that_is_not_pending_is_refused():
    """An import must refuse an unfinished payment that has a recorded outcome but is not marked as pending.

    Without that mark, a worker could run the function that charges the customer again.
    """
    record = PortableRecord("k", "d", doubt=PortableDoubt("expired", note="paid"))
    assert "needs check_after_ms" in Table().do(ImportRecords((record,), 0, "", "ivan")).detail
