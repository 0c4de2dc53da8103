"""Tests of the lock table's read-only views: holders, waiters, durations, statistics and truncated lists."""

from __future__ import annotations

import pytest

from holdfast.protocol.history.history_details import ExplanationSearch
from holdfast.protocol.history.history_views import DurationsView, GrantStatistics, explanation_view
from holdfast.table.machine import Machine
from holdfast.table.operations import (
    Acquire,
    Complete,
    Entry,
    ForceRelease,
    OpenSession,
    Operation,
    Origin,
    Release,
    Terms,
)
from holdfast.table.outcomes import Blocker, Refused

ALICE, BOB, CAROL = "a" * 32, "b" * 32, "c" * 32


class Table:
    """A lock table with three sessions that applies one operation per log entry, after an optional delay."""

    def __init__(self) -> None:
        self.machine, self.sequence = Machine(), 0
        for session in (ALICE, BOB, CAROL):
            self.do(OpenSession(session, 60_000, owner=f"worker {session[0]}"))

    def do(self, operation: Operation, after_ms: int = 0) -> None:
        self.sequence += 1
        entry = Entry(1, after_ms, ((Origin("n1", 1, self.sequence), operation),))
        self.machine.apply(entry)


@pytest.fixture
def table() -> Table:
    return Table()


def test_lock_view_lists_holders_and_waiters_with_times(table: Table) -> None:
    table.do(Acquire(("k",), ALICE, context="pay"))
    table.do(Acquire(("k", "l"), BOB, wait_ms=1_000, context="ship"), after_ms=100)
    table.do(OpenSession(ALICE, 60_000), after_ms=30)
    view = table.machine.lock("k")
    (holder,), (waiter,) = view.holders, view.waiters
    assert (holder.token, holder.session, holder.owner, holder.context) == (
        1,
        ALICE,
        "worker a",
        "pay",
    )
    assert (holder.held_ms, holder.remaining_ms) == (130, 59_870)
    assert (waiter.session, waiter.owner, waiter.context) == (BOB, "worker b", "ship")
    assert (waiter.keys, waiter.mode, waiter.limit) == (("k", "l"), "exclusive", None)
    assert (waiter.waited_ms, waiter.remaining_wait_ms) == (30, 970)
    assert (view.more_holders, view.more_waiters) == (0, 0)


@pytest.mark.parametrize(
    ("shown", "holders", "waiters"), [(None, 3, 2), (3, 3, 2), (2, 2, 2), (1, 1, 1), (0, 0, 0)]
)
def test_truncated_list_reports_omitted_count(
    table: Table, shown: int | None, holders: int, waiters: int
) -> None:
    shared = Terms("shared")
    for session in (ALICE, BOB, CAROL):
        table.do(Acquire(("k",), session, terms=shared))
    for session in (ALICE, BOB):
        table.do(Acquire(("k",), session, wait_ms=9_000))
    view = table.machine.lock("k", shown)
    assert [each.token for each in view.holders] == [1, 2, 3][:holders]
    assert [each.session for each in view.waiters] == [ALICE, BOB][:waiters]
    assert (view.more_holders, view.more_waiters) == (3 - holders, 2 - waiters)


def test_explain_query_lists_the_holders_that_block_a_waiter_on_each_requested_key(
    table: Table,
) -> None:
    table.do(Acquire(("k",), ALICE, context="pay"))
    table.do(Acquire(("l",), BOB))
    table.do(Acquire(("k", "l"), CAROL, wait_ms=9_000))
    (blockers,) = table.machine.explain("k").blockers
    assert blockers == (
        Blocker("k", 1, ALICE, "worker a", "pay"),
        Blocker("l", 2, BOB, "worker b", None),
    )


def test_key_statistics_report_median_and_max_wait_and_hold_times(table: Table) -> None:
    def statistics() -> GrantStatistics:
        log = table.machine.event_log
        view = explanation_view(table.machine.explain("k"), str, 10)
        search = ExplanationSearch(view, log.last_revision)
        assert search.scan_blocks(log)
        return search.view.grants

    assert statistics().held_ms is None
    for number, held_ms in enumerate((40, 10, 30, 20), 1):
        table.do(Acquire(("k",), ALICE))
        table.do(Release(ALICE, number), after_ms=held_ms)
    table.do(Acquire(("other",), ALICE))
    table.do(Release(ALICE, 5), after_ms=500)
    told = statistics()
    assert (told.count, told.since_revision) == (4, 1)
    assert (told.waited_ms, told.held_ms) == (DurationsView(0, 0), DurationsView(20, 40))
    table.do(Acquire(("k",), ALICE))
    table.do(Acquire(("k",), BOB, wait_ms=9_000))
    table.do(Release(ALICE, 6), after_ms=70)
    assert (statistics().count, statistics().waited_ms) == (6, DurationsView(0, 70))


def test_view_of_a_completed_key_shows_its_result_and_remaining_retention(table: Table) -> None:
    table.do(Acquire(("k",), ALICE))
    table.do(Complete(ALICE, 1, "receipt 7", 5_000))
    table.do(OpenSession(ALICE, 60_000), after_ms=200)
    closed = table.machine.lock("k").closed
    assert closed is not None
    assert (closed.by, closed.token, closed.result, closed.remaining_ms) == (
        "done",
        1,
        "receipt 7",
        4_800,
    )
    assert table.machine.closures("", None, None, 9) == ([closed], None)
    assert table.machine.closures("", "delay", None, 9) == ([], None)
    assert table.machine.lock("other").closed is None


def test_refusal_reports_longest_queue_among_requested_keys(table: Table) -> None:
    table.do(Acquire(("k",), ALICE))
    table.do(Acquire(("l",), ALICE))
    for session in (ALICE, BOB):
        table.do(Acquire(("l",), session, wait_ms=9_000))
    table.sequence += 1
    entry = Entry(1, 0, ((Origin("n1", 1, table.sequence), Acquire(("k", "l"), CAROL)),))
    ((_, refused),) = table.machine.apply(entry)
    assert isinstance(refused, Refused)
    assert (refused.queue_length, [each.token for each in refused.holders]) == (2, [1, 2])


def test_counters_track_released_forced_and_expired_locks_separately(table: Table) -> None:
    dying = "d" * 32
    table.do(OpenSession(dying, 1_000))
    table.do(OpenSession("e" * 32, 1_000))
    for key in ("a", "b", "c"):
        table.do(Acquire((key, key + "2"), dying))
    for key in ("d", "e", "f", "g"):
        table.do(Acquire((key,), ALICE))
    table.do(Release(ALICE, 4))
    for token in (5, 6):
        table.do(ForceRelease("e" if token == 5 else "f", token, "stuck", "operator"))
    table.do(Acquire(("g",), BOB, wait_ms=400))
    counts = table.machine.counts()
    assert (counts.holds, counts.keys, counts.waiters, counts.sessions) == (4, 7, 1, 5)
    for _ in range(3):
        table.do(OpenSession(ALICE, 60_000), after_ms=400)
    counts = table.machine.counts()
    assert (counts.holds, counts.keys, counts.waiters, counts.sessions) == (1, 1, 0, 3)
    assert (counts.grants_total, counts.releases_total, counts.forced_total) == (7, 1, 2)
    assert (counts.expired_total, counts.sessions_expired_total) == (3, 2)
    assert (counts.wait_timeouts_total, counts.deadlocks_total) == (1, 0)
    assert table.machine.losses == 4
