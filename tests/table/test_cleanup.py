"""Tests that a session ends at once, while the cleanup of its holds is spread over log entries."""

from __future__ import annotations

import pytest
from driver import Driver

from holdfast.table import cleanup
from holdfast.table.containers.swept_heap import STALE_ITEMS_SLACK
from holdfast.table.formats.levels import GRADUAL_CLEANUP_LEVEL
from holdfast.table.incarnations import begin_incarnation
from holdfast.table.limits.definitions import Quota
from holdfast.table.once.import_rules import read_portable_record
from holdfast.table.operations import (
    Acquire,
    Attempt,
    Checkpoint,
    CleanUp,
    CloseSession,
    Complete,
    OpenSession,
    RedisTransaction,
    RedisWrite,
    Release,
    RenewSession,
    Terms,
)
from holdfast.table.outcomes import Closed, Granted, Overloaded, Queued, Refused, SessionOpened
from holdfast.table.rules import lock_rules

ALLOWANCE = 3
KEYS = [f"k{number:02}" for number in range(40)]
LAST = KEYS[-1]


@pytest.fixture(autouse=True)
def small_allowance(monkeypatch):
    monkeypatch.setattr(cleanup, "KEYS_PER_ENTRY", ALLOWANCE)
    monkeypatch.setattr(cleanup, "KEYS_PER_MS", 0)
    monkeypatch.setattr(lock_rules, "CLOSE_OVERDRAFT_KEYS", 0)
    monkeypatch.setattr(cleanup, "WAITED_KEYS_MAX", 12)


def fill(*more, **options):
    """Return a table in which the session `dead` holds `KEYS`, and then has sent the acquires `more`."""
    table = Driver(**options)
    table.apply(OpenSession("dead", 1_000, "batch"), OpenSession("live", 60_000))
    table.apply(*(Acquire((key,), "dead") for key in KEYS), *more)
    return table


def fill_with_sessions():
    table = Driver()
    table.apply(OpenSession("live", 60_000), *(Acquire((key,), key, 1_000) for key in KEYS))
    return table


def fill_with_redis_keys():
    table, writes = Driver(), tuple(RedisWrite(key, b"v", 1_000) for key in KEYS)
    table.apply(OpenSession("live", 60_000), RedisTransaction(writes))
    return table


EVERY_KIND = pytest.mark.parametrize("build", [fill, fill_with_sessions, fill_with_redis_keys])


@EVERY_KIND
def test_keys_end_together_at_their_deadline_and_are_cleaned_up_in_portions(build):
    table = build()
    table.pass_time(999)
    assert len(table.machine.locks("", None, 100)[0]) == len(KEYS)
    table.pass_time(1)
    assert table.machine.locks("", None, 100) == ([], None)
    view = table.machine.lock(LAST)
    assert (view.holders, view.previous.ended) == ((), "expired")
    assert not table.machine.is_key_held_by_token(LAST, len(KEYS))
    for left in range(len(KEYS) - ALLOWANCE, 0, -ALLOWANCE):
        assert table.machine.counts().holds == left
        table.apply(CleanUp())
    assert (table.machine.counts().expired_total, table.machine.state.is_behind) == (40, False)


@EVERY_KIND
def test_waiter_is_granted_by_the_entry_that_ends_the_holder(build):
    table = build()
    waiter = table.apply(Acquire((LAST,), "live", wait_ms=5_000))
    table.pass_time(1_000)
    assert table.answers[waiter].previous[0].ended == "expired"


@EVERY_KIND
def test_acquire_gets_a_key_that_is_not_cleaned_up_yet(build):
    table = build()
    table.pass_time(1_000)
    assert type(table.ask(Acquire((LAST,), "live"))) is Granted


def test_time_alone_finishes_the_cleanup_slowly(monkeypatch):
    table = fill()
    table.apply(CloseSession("dead"))
    monkeypatch.setattr(cleanup, "KEYS_PER_MS", 1)
    table.pass_time(10)
    assert table.machine.counts().holds == len(KEYS) - ALLOWANCE - 10
    table.pass_time(30)
    assert table.machine.counts().holds == 0


def test_acquire_of_one_key_cleans_up_one_key_on_average_also_of_large_holds():
    groups = [tuple(f"{group}/{key}" for key in range(8)) for group in range(5)]
    table = Driver()
    table.apply(OpenSession("dead", 1_000), *(Acquire(keys, "dead") for keys in groups))
    table.pass_time(1_000)
    for number in range(16):
        table.apply(Acquire((f"new/{number}",), f"session-{number}", 60_000))
    assert table.machine.counts().expired_total == 3


def test_waiter_behind_many_other_waiters_is_reached_before_the_cleanup_ends():
    table = fill(Acquire(("busy",), "live"))
    table.apply(*[Acquire(("busy",), "live", wait_ms=9_000)] * 30)
    waiter = table.apply(Acquire((LAST,), "live", wait_ms=9_000))
    table.pass_time(2_000)
    assert (type(table.answers[waiter]), table.machine.state.is_behind) == (Granted, True)


def test_wait_times_out_on_time_behind_a_mass_expiry():
    table = fill_with_redis_keys()
    waiter = table.apply(Acquire(("busy",), "live"), Acquire(("busy",), "live", wait_ms=1_200))
    table.pass_time(1_200)
    assert table.answers[waiter].code == "wait_timeout"


@pytest.mark.parametrize("how", ["expired", "released"])
def test_ended_session_can_do_nothing(how):
    table = fill()
    if how == "expired":
        table.pass_time(1_000)
    else:
        assert table.ask(CloseSession("dead")) == Closed(tuple(range(1, 41)))
        assert table.ask(CloseSession("dead")) == Closed(())
    assert table.machine.has_session_ended("dead")
    for operation in (RenewSession("dead"), OpenSession("dead", 1_000), Acquire(("x",), "dead")):
        refusal = table.ask(operation)
        assert (refusal.code, refusal.ended) == ("session_expired", how)
    for operation in (Complete("dead", 40, "paid", 60_000), Checkpoint("dead", 39, "half")):
        refusal = table.ask(operation)
        assert (refusal.code, refusal.ended) == ("not_held", how)
    assert table.machine.state.is_behind


def test_session_behind_other_expiries_is_neither_renewed_nor_granted():
    table = fill_with_redis_keys()
    table.apply(OpenSession("dead", 1_001), Acquire(("b",), "dead", context="task"))
    token = table.ask(Acquire(("a",), "live", context="task")).token
    table.apply(*[Acquire(("b",), "live", wait_ms=9_000)] * 40)
    waiter = table.apply(Acquire(("a",), "dead", wait_ms=9_000, context="task"))
    table.pass_time(1_001)
    table.apply(RenewSession("dead"), Release("live", token))
    assert table.answers[waiter + 1].code == "session_expired"
    assert type(table.answers[waiter]) is Queued
    assert type(table.ask(Acquire(("a",), "live"))) is Granted
    assert table.answers[waiter].code == "session_expired"


@pytest.mark.parametrize(
    ("terms", "code", "closed"),
    [
        (Terms(on_unclean="refuse"), "in_doubt", ["a", "b"]),
        (Terms(on_unclean="delay", delay_ms=5_000), "closed", ["a", "b"]),
        (Terms(attempt=Attempt("a", "digest")), "in_doubt", ["a"]),
    ],
)
def test_touch_ends_the_whole_hold_and_closes_its_keys_as_a_read_has_shown(terms, code, closed):
    table = fill(Acquire(("a", "b"), "dead", terms=terms))
    table.pass_time(1_000)
    shown = [table.machine.lock(key).closed for key in "ab"]
    assert [each.key for each in shown if each] == closed
    assert table.ask(Acquire(("a",), "live")).code == code
    assert list(table.machine.state.closures) == closed
    assert 41 not in table.machine.state.holds


def test_semaphore_counts_only_the_permits_of_open_sessions():
    terms = Terms("shared", limit=2)
    table = fill(Acquire(("pool",), "dead", terms=terms), Acquire(("pool",), "live", terms=terms))
    table.pass_time(1_000)
    assert [each.session for each in table.machine.lock("pool").holders] == ["live"]
    assert type(table.ask(Acquire(("pool",), "live", terms=terms))) is Granted
    assert table.ask(Acquire(("pool",), "live", terms=terms)).code == "held"


class TestCrowdedKey:
    @pytest.fixture
    def table(self, monkeypatch):
        """Return a table in which 20 readers of one key are about to expire behind other keys."""
        monkeypatch.setattr(cleanup, "CROWDED_KEYS", 5)
        return fill(*[Acquire(("prices",), "dead", terms=Terms("shared"))] * 20)

    def count_readers(self, table):
        return sum(each.terms.mode == "shared" for each in table.machine.state.holds.values())

    @pytest.mark.parametrize("was_waiting", [True, False])
    def test_writer_that_resends_its_acquire_is_granted_after_small_portions(
        self, table, was_waiting
    ):
        acquire = Acquire(("prices",), "live", wait_ms=9_000, request_id=1)
        table.apply(*[acquire] * was_waiting)
        table.pass_time(1_000)
        while before := self.count_readers(table):
            answer = table.ask(acquire)
            assert 0 < before - self.count_readers(table) <= 6
        assert (type(answer), table.machine.state.is_behind) == (Granted, True)

    def test_writer_whose_wait_ends_during_the_portions_is_granted(self, table):
        writer = table.apply(Acquire(("prices",), "live", wait_ms=1_001))
        table.pass_time(1_001)
        assert self.count_readers(table) > 10
        for _ in range(15):
            table.pass_time(1)
        assert type(table.answers[writer]) is Granted

    def test_wait_behind_a_live_reader_times_out_after_the_portions(self, table):
        table.apply(Acquire(("prices",), "live", terms=Terms("shared")))
        writer = table.apply(Acquire(("prices",), "live", wait_ms=1_001))
        table.pass_time(1_001)
        for _ in range(15):
            table.pass_time(1)
        assert table.answers[writer].code == "wait_timeout"

    def test_key_of_a_refused_try_is_cleaned_up_ahead_of_older_keys(self, table):
        table.pass_time(1_000)
        assert type(table.ask(Acquire(("prices",), "live"))) is Overloaded
        table.apply(*[CleanUp()] * 3)
        assert (self.count_readers(table), LAST in table.machine.state.occupants) == (0, True)

    @pytest.mark.parametrize(
        "operation",
        [
            Acquire(("prices",), "live", request_id=1),
            Acquire(("prices",), "new", 5_000, request_id=1),
            Acquire(("prices",), "live", wait_ms=9_000, terms=Terms("shared", limit=2)),
            RedisTransaction((RedisWrite("prices", b"v", 5_000),)),
        ],
    )
    def test_request_that_cannot_wait_is_told_to_retry_until_it_succeeds(self, table, operation):
        table.pass_time(1_000)
        assert table.ask(operation).retry_after_ms > 0
        answers = (table.ask(operation) for _ in range(20))
        final = next(each for each in answers if type(each) is not Overloaded)
        assert not isinstance(final, Refused)

    def test_reader_joins_at_once_and_learns_of_the_expiry(self, table):
        table.pass_time(1_000)
        grant = table.ask(Acquire(("prices",), "live", terms=Terms("shared")))
        assert grant.previous[0].ended == "expired"
        assert self.count_readers(table) > 10

    def test_live_readers_make_no_key_crowded(self, table):
        table.apply(*[Acquire(("rates",), "live", terms=Terms("shared"))] * 20)
        table.pass_time(1_000)
        assert table.ask(Acquire(("rates",), "live")).code == "held"


@pytest.mark.parametrize(
    ("quota", "take"),
    [
        (Quota(owner="shop", sessions=2), lambda name: OpenSession(name, 1_001, "shop")),
        (Quota(owner="shop", holds=2), lambda name: Acquire((name,), name, 1_001, owner="shop")),
        (Quota(prefix="shop", holds=2), lambda name: Acquire((name,), name, 1_001)),
        (
            Quota(prefix="shop", holds=2),
            lambda name: RedisTransaction((RedisWrite(name, b"v", 1_001),)),
        ),
    ],
)
def test_quota_counts_only_live_records_behind_the_expiries_of_another_tenant(quota, take):
    table = Driver(quotas=(quota,))
    table.apply(*(Acquire((key,), key, 1_000) for key in KEYS), take("shop-1"), take("shop-2"))
    table.pass_time(1_001)
    answers = [table.ask(take(f"shop-{number}")) for number in (3, 4, 5)]
    assert [getattr(each, "code", None) for each in answers] == [None, None, "limit_reached"]
    assert table.machine.state.is_behind


def test_ended_session_leaves_room_under_the_limits_and_quotas():
    quota = Quota(owner="batch", sessions=1, holds=len(KEYS))
    table = fill(keys_held_max=len(KEYS), quotas=(quota,))
    table.apply(CloseSession("dead"))
    assert type(table.ask(OpenSession("restarted", 1_000, "batch"))) is SessionOpened
    assert type(table.ask(Acquire(tuple(f"new/{each}" for each in KEYS), "restarted"))) is Granted


def test_ordinary_close_does_not_wait_for_a_mass_expiry(monkeypatch):
    monkeypatch.setattr(lock_rules, "CLOSE_OVERDRAFT_KEYS", 20)
    table = fill_with_redis_keys()
    table.apply(*(Acquire((f"own/{number}",), "live") for number in range(10)))
    table.pass_time(1_000)
    table.apply(CloseSession("live"))
    assert (table.machine.counts().releases_total, table.machine.state.is_behind) == (10, True)


def test_export_has_the_doubt_of_a_hold_that_is_not_cleaned_up_yet():
    table = fill(Acquire(("a",), "dead", terms=Terms(on_unclean="refuse")))
    table.pass_time(1_000)
    assert read_portable_record(table.machine.state, "a").doubt.ended == "expired"


def test_restore_that_keeps_holds_revives_no_ended_session():
    table = fill()
    table.pass_time(1_000)
    begin_incarnation(table.machine, 1, keep_holds=True)
    assert (list(table.machine.state.sessions), table.machine.counts().holds) == (["live"], 0)


def test_older_format_level_cleans_up_in_one_entry_as_its_older_nodes_do():
    table = fill(level=GRADUAL_CLEANUP_LEVEL - 1)
    table.pass_time(1_000)
    assert table.machine.counts().holds == 0


def test_key_that_is_set_again_and_again_with_one_deadline_does_not_grow_the_expiry_heap():
    table = Driver()
    delete, write = RedisWrite("k", None), RedisWrite("k", b"v", 1_000)
    for _ in range(3 * STALE_ITEMS_SLACK):
        table.apply(RedisTransaction((delete,)), RedisTransaction((write,)))
    assert len(table.machine.state.deadlines.heap) <= STALE_ITEMS_SLACK + 2
    table.pass_time(1_000)
    assert table.machine.counts().expired_total == 1


def test_key_without_a_holder_is_listed_while_its_waiters_await_the_cleanup(monkeypatch):
    monkeypatch.setattr(cleanup, "WAITED_KEYS_MAX", 0)
    table = fill()
    table.apply(OpenSession("waiter", 1_000))
    table.apply(*(Acquire((KEYS[0],), each, wait_ms=5_000) for each in ("waiter", "live")))
    table.pass_time(1_000)
    view = table.machine.lock(KEYS[0])
    assert (view.holders, view.waiters[-1].session) == ((), "live")
    assert table.machine.locks("", None, 100) == ([view], None)
