"""Tests of how the lock table distinguishes a client of an unrelated cluster from a client of a cluster that it replaced."""

from __future__ import annotations

import pytest

from holdfast.table.formats.levels import CLUSTER_ID_LEVEL, STRAY_CLIENTS_LEVEL
from holdfast.table.incarnations import begin_incarnation
from holdfast.table.invariants import check_invariants
from holdfast.table.limits.definitions import Limits
from holdfast.table.machine import Machine
from holdfast.table.operations import (
    Acquire,
    Attempt,
    Barrier,
    CloseSession,
    Complete,
    Entry,
    ImportRecords,
    OpenSession,
    Origin,
    Release,
    RenewSession,
    ReopenSession,
    ReopenWithSilence,
    Terms,
)
from holdfast.table.outcomes import Granted
from holdfast.table.portable import PortableRecord

OTHER = "0" * 32
TTL_MS = 60_000


class Table:
    """A lock table with the session `own`, which is loaded from its snapshot after every operation."""

    def __init__(self, level=STRAY_CLIENTS_LEVEL):
        self.machine, self.level = Machine(Limits()), level
        self.id = self.do(OpenSession("own", TTL_MS)).cluster_id

    def do(self, operation, elapsed_ms=0):
        origin = Origin("n1", 1, self.machine.last_sequence("n1", 1) + 1)
        outcomes = self.machine.apply(Entry(1, elapsed_ms, ((origin, operation),), 1, self.level))
        check_invariants(self.machine)
        self.machine = Machine.restore(self.machine.snapshot())
        return outcomes[-1][1]

    def attempt(self, session, key):
        return self.do(Acquire((key,), session, terms=Terms(attempt=Attempt(key, "d", True))))

    def finish(self, key="first", retain_ms=TTL_MS):
        self.do(Complete("own", self.attempt("own", key).token, "1", retain_ms))

    def wait(self, seconds):
        for _ in range(2 * seconds):
            self.do(Barrier(), 500)

    def report(self, silence_ms, session="late"):
        return self.do(ReopenWithSilence(session, TTL_MS, None, OTHER, ("",), silence_ms))

    def is_blocked(self):
        return not isinstance(self.attempt("own", f"probe/{self.machine.last_token}"), Granted)


@pytest.fixture
def table():
    """Return a table that finished its first attempt ten seconds ago, and another just now."""
    table = Table()
    table.finish()
    table.wait(10)
    table.finish("second")
    return table


def test_stray_is_refused_attempts_and_the_id_but_not_plain_locks(table):
    assert table.report(1_000).cluster_id is None
    assert table.do(RenewSession("late")).cluster_id is None
    refusal = table.attempt("late", "first")
    assert (refusal.code, "only its own attempts" in refusal.detail) == ("cluster_replaced", True)
    assert isinstance(table.do(Acquire(("plain",), "late")), Granted)
    assert not table.is_blocked()
    assert table.do(RenewSession("own")).cluster_id == table.id
    assert (table.machine.state.periods, table.machine.state.predecessors) == ({}, [])


@pytest.mark.parametrize(
    ("silence_ms", "blocks"), [(0, False), (9_979, False), (9_980, True), (10_001, True)]
)
def test_silence_must_be_shorter_than_the_age_less_the_drift(table, silence_ms, blocks):
    table.report(silence_ms)
    assert table.is_blocked() == blocks


def test_repeated_report_of_a_stray_counts_once_and_blocks_nobody(table):
    assert [table.report(1_000).created for _ in range(2)] == [True, False]
    assert (table.machine.state.stray_sessions, table.is_blocked()) == (1, False)


def test_late_copy_of_a_report_that_has_blocked_makes_no_stray(table):
    table.report(10_000)
    table.wait(1)
    table.report(10_000)
    assert table.machine.state.stray_sessions == 0


def test_report_without_a_time_blocks_after_a_stray_of_the_same_cluster(table):
    table.report(1_000)
    table.do(ReopenSession("old", TTL_MS, None, OTHER))
    assert "`holdfast verification start --reason TEXT" in table.attempt("own", "third").detail


def test_client_of_this_cluster_is_no_stray(table):
    opened = table.do(ReopenWithSilence("back", TTL_MS, None, table.id, ("",), 0))
    assert opened.cluster_id == table.id
    assert isinstance(table.attempt("back", "third"), Granted)


def test_imports_plain_results_and_unfinished_attempts_are_no_evidence():
    table = Table()
    table.do(ImportRecords((PortableRecord("in/1", "d", "1", TTL_MS),), 0, "in/", "ivan"))
    table.do(Complete("own", table.do(Acquire(("plain",), "own")).token, "1", TTL_MS))
    table.do(Release("own", table.attempt("own", "unknown").token))
    table.wait(10)
    table.report(0)
    assert table.is_blocked()


def test_restored_cluster_has_strays_only_after_an_attempt_of_its_own(table):
    begin_incarnation(table.machine, 1, keep_holds=True)
    table.wait(2)
    assert table.report(0).cluster_id not in (None, table.id)
    table.finish("third")
    table.wait(2)
    assert table.report(0, "later").cluster_id is None


def test_cluster_without_sessions_or_records_keeps_counting_its_age():
    table = Table()
    table.finish(retain_ms=1_000)
    table.do(CloseSession("own"))
    table.wait(3)
    assert (table.machine.state.done_count, table.machine.has_deadlines) == (0, True)


def test_level_9_knows_no_strays_and_keeps_its_stored_refusal():
    table = Table(CLUSTER_ID_LEVEL)
    table.finish()
    table.wait(2)
    assert (table.report(0).code, table.machine.state.first_done_ms) == ("bad_request", None)
    table.do(ReopenSession("old", TTL_MS, None, OTHER))
    assert table.attempt("own", "second").detail.endswith(
        "use `holdfast restore`. To go on without those records, run `holdfast verification start`"
    )
