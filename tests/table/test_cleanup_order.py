"""Tests that the time of a cleanup does not change what a later caller is told about how the holds of a key have ended."""

from __future__ import annotations

import pytest
from driver import Driver

from holdfast.table import cleanup, readers
from holdfast.table.formats.levels import ORDERED_CLEANUP_LEVEL
from holdfast.table.operations import (
    Acquire,
    CleanUp,
    CloseSession,
    ForceRelease,
    OpenSession,
    Release,
    ReleaseWithOutcome,
    RenewSession,
    Terms,
)
from holdfast.table.outcomes import Granted, Overloaded, Previous
from holdfast.table.rules import lock_rules

READ = Terms("shared")
CLEAN_READ = Acquire(("psp",), "live", terms=Terms("shared", require_clean=True))


@pytest.fixture(autouse=True, params=["indexed", "unindexed"])
def slow_cleanup(request, monkeypatch):
    monkeypatch.setattr(cleanup, "KEYS_PER_ENTRY", 3)
    monkeypatch.setattr(cleanup, "KEYS_PER_MS", 0)
    monkeypatch.setattr(lock_rules, "CLOSE_OVERDRAFT_KEYS", 0)
    if request.param == "indexed":
        monkeypatch.setattr(readers, "UNINDEXED_HOLDS_MAX", 0)


def start(**options):
    table = Driver(**options)
    table.apply(OpenSession("live", 60_000))
    return table


def hold_in_large_session(table, session, ttl_ms, keys=("psp",), terms=READ):
    """Open a session with many holds, of which the cleanup reaches that of `keys` last. Return its token."""
    ballast = [Acquire((f"{session}/{number}",), session) for number in range(30)]
    table.apply(OpenSession(session, ttl_ms), *ballast)
    return table.ask(Acquire(keys, session, terms=terms)).token


def read_previous_throughout_the_cleanup(table):
    assert table.machine.state.is_behind
    shown = {table.machine.lock("psp").previous}
    while table.machine.state.is_behind:
        table.apply(CleanUp())
        shown.add(table.machine.lock("psp").previous)
    return shown


def close_then_crash(table):
    crashed = table.ask(Acquire(("psp",), "crashing", 1_000, terms=READ)).token
    hold_in_large_session(table, "batch", 60_000)
    table.apply(CloseSession("batch"), ms=500)
    table.pass_time(500)
    return Previous(crashed, "expired")


def crash_then_release(table):
    token = table.ask(Acquire(("psp",), "live", terms=READ)).token
    hold_in_large_session(table, "batch", 1_000)
    table.pass_time(1_000)
    table.apply(Release("live", token))
    return Previous(token, "released")


def crash_then_close_in_the_same_millisecond(table):
    token = hold_in_large_session(table, "a-closing", 60_000)
    hold_in_large_session(table, "batch", 1_000)
    table.pass_time(1_000)
    table.apply(CloseSession("a-closing"))
    return Previous(token, "released")


def crash_then_give_back_unused(table):
    token = table.ask(Acquire(("psp",), "live", terms=READ)).token
    crashed = hold_in_large_session(table, "batch", 1_000)
    table.pass_time(1_000)
    table.apply(ReleaseWithOutcome("live", token, "unused"))
    return Previous(crashed, "expired")


def crash_then_fail(table):
    token = table.ask(Acquire(("psp",), "live", terms=READ)).token
    hold_in_large_session(table, "batch", 1_000)
    table.pass_time(1_000)
    table.apply(ReleaseWithOutcome("live", token, "failed"))
    return Previous(token, "released", failed=True, unclean=True)


def close_then_force_through_another_key(table):
    token = table.ask(Acquire(("other", "psp"), "live", terms=READ)).token
    hold_in_large_session(table, "batch", 60_000)
    table.apply(CloseSession("batch"))
    floor = table.ask(ForceRelease("other", token, "stuck", "olga")).floor
    return Previous(token, "forced", floor)


def close_then_crash_and_ask_for_another_key(table):
    crashed = hold_in_large_session(table, "crashing", 1_000, ("other", "psp"))
    hold_in_large_session(table, "batch", 60_000)
    table.apply(CloseSession("batch"))
    table.pass_time(1_000)
    table.apply(Acquire(("other",), "live"))
    return Previous(crashed, "expired")


CLEAN_STORIES = [crash_then_release, crash_then_close_in_the_same_millisecond]
UNCLEAN_STORIES = [
    close_then_crash,
    crash_then_give_back_unused,
    crash_then_fail,
    close_then_force_through_another_key,
    close_then_crash_and_ask_for_another_key,
]


@pytest.mark.parametrize("story", CLEAN_STORIES + UNCLEAN_STORIES)
def test_key_shows_the_hold_that_ended_last_at_every_step_of_the_cleanup(story):
    table = start()
    last = story(table)
    assert read_previous_throughout_the_cleanup(table) == {last}


@pytest.mark.parametrize("story", UNCLEAN_STORIES)
def test_require_clean_is_refused_if_the_last_end_was_unclean(story):
    table = start()
    last = story(table)
    refusal = table.ask(CLEAN_READ)
    assert (refusal.code, refusal.closed.token) == ("in_doubt", last.token)


@pytest.mark.parametrize("story", CLEAN_STORIES)
def test_require_clean_is_granted_if_the_last_end_was_clean(story):
    table = start()
    last = story(table)
    assert table.ask(CLEAN_READ).previous == (last,)


def test_older_format_level_ends_holds_in_the_order_of_its_older_nodes():
    table = start(level=ORDERED_CLEANUP_LEVEL - 1)
    close_then_crash(table)
    assert type(table.ask(CLEAN_READ)) is Granted


def test_crash_after_an_upgrade_outlasts_the_cleanup_that_began_before_it():
    table = start(level=ORDERED_CLEANUP_LEVEL - 1)
    crashed = table.ask(Acquire(("psp",), "a-crashing", 1_000, terms=READ)).token
    hold_in_large_session(table, "batch", 60_000)
    table.apply(CloseSession("batch"))
    table.level = ORDERED_CLEANUP_LEVEL
    table.pass_time(1_000)
    assert read_previous_throughout_the_cleanup(table) == {Previous(crashed, "expired")}


def test_waiter_for_a_permit_learns_of_a_crash_that_awaits_the_cleanup(monkeypatch):
    monkeypatch.setattr(cleanup, "WAITED_KEYS_MAX", 0)
    table = start()
    permit = Terms("shared", 2)
    crashed = hold_in_large_session(table, "crashing", 1_000, terms=permit)
    closed = hold_in_large_session(table, "batch", 60_000, terms=permit)
    waiter = table.apply(Acquire(("psp",), "live", wait_ms=9_000, terms=permit))
    table.apply(CloseSession("batch"))
    table.pass_time(1_000)
    table.apply(Release("batch", closed))
    assert crashed in table.machine.state.holds
    assert table.answers[waiter].previous == (Previous(crashed, "expired"),)


def test_renewed_reader_keeps_its_hold_beside_one_that_has_expired():
    table = start()
    renewed = hold_in_large_session(table, "renewed", 1_000)
    crashed = hold_in_large_session(table, "crashing", 1_200)
    table.apply(RenewSession("renewed"), ms=500)
    table.pass_time(700)
    assert table.machine.is_key_held_by_token("psp", renewed)
    assert not table.machine.is_key_held_by_token("psp", crashed)
    assert [each.token for each in table.ask(Acquire(("psp",), "live")).holders] == [renewed]


def test_reader_of_a_crowded_key_and_a_held_one_gets_its_refusal_after_the_crowd(monkeypatch):
    monkeypatch.setattr(cleanup, "CROWDED_KEYS", 5)
    table = start()
    hold_in_large_session(table, "batch", 1_000)
    table.apply(Acquire(("taken",), "live"), *[Acquire(("psp",), "batch", terms=READ)] * 30)
    table.pass_time(1_000)
    assert type(table.ask(Acquire(("psp", "free"), "live", terms=READ))) is Granted
    answers = [table.ask(Acquire(("psp", "taken"), "live", terms=READ)) for _ in range(15)]
    assert type(answers[0]) is Overloaded
    assert answers[-1].code == "held"


class TestDelayAfterAnExpiry:
    @pytest.fixture
    def table(self):
        table = start()
        hold_in_large_session(table, "batch", 1_000, terms=Terms(on_unclean="delay", delay_ms=700))
        return table

    def test_key_stays_closed_for_the_rest_of_the_delay(self, table):
        table.pass_time(1_699)
        assert table.machine.lock("psp").closed.remaining_ms == 1
        assert table.ask(Acquire(("psp",), "live")).closed.remaining_ms == 1

    def test_key_is_free_if_the_delay_has_passed_before_the_cleanup(self, table):
        table.pass_time(1_700)
        assert table.machine.lock("psp").closed is None
        assert table.ask(Acquire(("psp",), "live")).previous[0].ended == "expired"
        events = table.machine.event_log.read(0, 100)
        assert {each.held_ms for each in events if each.kind == "ended"} == {1_000}
