"""Tests that PostgreSQL's fast path for attempts equals the general transactions, even if rows change between its round trips."""

from __future__ import annotations

import itertools
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from unittest.mock import Mock

import pytest
import sqlalchemy as sa
from msgspec.structs import replace

import holdfast
from holdfast.runtime import threads, work_queue
from holdfast.stores import direct_calls
from holdfast.stores.address import parse_store_address
from holdfast.stores.base import DoneResult, Refusal
from holdfast.stores.connection.transport import NoResponse
from holdfast.stores.granted_holds import GrantedHolds
from holdfast.stores.pauses import Pause
from holdfast.stores.sql.calls import acquires, endings, forcing, reads, session_calls
from holdfast.stores.sql.losses.markers import CHECKED_PAUSE, MARKER_ROW, is_reserved_row
from holdfast.stores.sql.postgresql import payloads
from holdfast.stores.sql.postgresql.pipeline import LibpqPipeline
from holdfast.stores.sql.rows import generations, key_rows, periods
from holdfast.stores.sql.runner.database import Database
from holdfast.stores.sql.schema.tables import numbers, records, requests
from holdfast.stores.transport import convert_acquire
from holdfast.table.operations import (
    Acquire,
    Attempt,
    Complete,
    ForceRelease,
    MarkAttempt,
    MarkWithNote,
    OpenSession,
    SetVerification,
    Terms,
)
from holdfast.table.outcomes import Completed, Granted, Marked
from kit.waiting import block_until
from stores.sql import test_uncontended as histories
from stores.sql.test_uncontended import HOUR_MS, KEY, REQUEST, read_rows, run_without_commit

TEXT = ' "é" \\ %1$s, \' 😀'
PAYMENT = Attempt(KEY, "digest", True, TEXT, verify=True, payment=True, confirms=True)
ATTEMPTS = (
    PAYMENT,
    Attempt(KEY, "digest"),
    Attempt(KEY, "other", lookup=True),
    Attempt(KEY, "other", any_digest=True),
)


@pytest.fixture
def database(postgres_url):
    with closing(Database(parse_store_address(postgres_url))) as made:
        for session in ("own", "other"):
            made.transact(session_calls.open_session, session, HOUR_MS, f"{session} owner")
        yield made


@pytest.fixture
def granted():
    holds = GrantedHolds(lambda: 0.0)
    holds.record_request(OpenSession("own", HOUR_MS, None))
    return holds


def build_acquire(attempt, **fields):
    terms = Terms(attempt=attempt)
    return Acquire((KEY,), "own", request_id=REQUEST.request_id, terms=terms, **fields)


def run_general(connection, operation):
    try:
        match operation:
            case Acquire():
                return acquires.acquire(connection, convert_acquire(operation), True)
            case MarkAttempt():
                endings.mark_attempt(connection, operation)
                return Marked(operation.token)
            case Complete(session, token, result, retain_ms):
                done = DoneResult(result, retain_ms)
                return Completed(
                    token, endings.complete_hold(connection, session, token, done, None)
                )
    except Refusal as refusal:
        return refusal


def describe(connection, outcome):
    """Return an outcome and the rows as text, without tokens, stored refusals and other clients' requests. Times are in hours."""

    def count_hours(found):
        number = int(found[0])
        return f"{round((number - now_ms) / HOUR_MS)} h" if len(found[0]) == 13 else "NUMBER"

    now_ms = reads.read_clock_ms(connection)
    is_left_out = (requests.c.state == "refused") | (requests.c.session == "other")
    connection.execute(sa.delete(requests).where(is_left_out))
    shown = outcome.body() if isinstance(outcome, Refusal) else outcome
    text = repr((shown, read_rows(connection))).replace(", ", ",")
    if isinstance(outcome, Granted):
        text = text.replace(str(outcome.token), "TOKEN")
    return re.sub(r"\b\d{7,}\b", count_hours, text)


def compare_paths(connection, step, operation, change, *, is_late):
    """Check that `step` equals the general transaction or has no effect, and return whether it has decided.

    `change` comes before the step, or between its round trips if it `is_late`. As a subtransaction, it has an `xmin` of its own.
    """
    trips, rows = [], []

    def run(connection, statements, values):
        if len(trips) == is_late:
            with connection.begin_nested():
                change(connection)
            rows.append(read_rows(connection))
        trips.append(statements)
        return run_without_commit(connection, statements, values)

    pause = connection.info[CHECKED_PAUSE]
    with connection.begin_nested() as savepoint:
        outcome = step(connection, run)
        if not isinstance(outcome, Granted | Marked | Completed):
            assert read_rows(connection) == rows[0]
        fast = describe(connection, outcome)
        savepoint.rollback()
    if outcome is not None:
        with connection.begin_nested() as savepoint:
            change(connection)
            assert fast == describe(connection, run_general(connection, operation))
            savepoint.rollback()
    connection.info[CHECKED_PAUSE] = pause
    return outcome is not None


def list_decided(database, granted, operation, changes, *, is_late):
    """Compare the paths after each of `changes`, and return the names of those after which the fast path has decided."""
    step = database.dialect.create_fast_attempts(granted).find_step(operation)

    def compare(connection, change):
        return compare_paths(connection, step, operation, make_repeatable(change), is_late=is_late)

    return {name for name, change in changes.items() if database.transact(compare, change)}


def make_repeatable(change):
    """Return `change` for use after a rollback to a savepoint, which undoes the binding of payloads, but no draw of a number."""

    def run(connection):
        payloads.forget_payloads(connection)
        connection.execute(sa.select(sa.func.setval(numbers.name, 1)))
        change(connection)

    return run


# -- acquire


def finish(result):
    def change(connection):
        token = histories.hold(connection, attempt=PAYMENT).token
        endings.complete_hold(connection, "other", token, DoneResult(result, HOUR_MS), None)

    return change


def expire_result(connection):
    finish("paid")(connection)
    connection.execute(sa.update(records).values(expires_ms=1))


def finish_and_then(change):
    return lambda it: (finish("paid")(it), change(it))


def start_verification(connection):
    periods.set_verification(connection, SetVerification("start", "", HOUR_MS, "why", "who"))


def rewrite_marker(connection):
    is_marker = is_reserved_row(requests, MARKER_ROW)
    connection.execute(sa.update(requests).where(is_marker).values(state=requests.c.state))


RESULTS = {
    "paid": finish(TEXT),
    "declined": finish('["$error","Declined",{"message":"no"}]'),
    "paid before a pause": finish_and_then(histories.note_recent_loss),
    "paid before a verification": finish_and_then(start_verification),
}
KEY_HISTORIES = {
    **histories.CLEAN,
    **histories.UNCLEAN,
    **histories.DOUBTFUL,
    **RESULTS,
    "result expired": expire_result,
    "paid, but the request is cancelled": finish_and_then(histories.cancel),
    "paid, but the session is overdue": finish_and_then(histories.change_session(deadline_ms=1)),
    "new idempotency key": lambda it: generations.start_generation(it, KEY, 5),
    "verification": start_verification,
    "store restored": rewrite_marker,
}


@pytest.mark.parametrize(
    "attempt", [PAYMENT, *(pytest.param(each, marks=pytest.mark.release) for each in ATTEMPTS[1:])]
)
def test_acquire_grants_a_new_key_and_refuses_a_done_one_like_the_general_transaction(
    database, granted, attempt
):
    operation = build_acquire(attempt, context=TEXT, wait_ms=5)
    decided = list_decided(database, granted, operation, KEY_HISTORIES, is_late=False)
    has_lookup = attempt.verify or attempt.lookup
    assert decided == {"new", "done", "imported", *RESULTS, *["verification"] * has_lookup}


def test_duplicate_with_other_arguments_is_refused_like_in_the_general_transaction(
    database, granted
):
    operation = build_acquire(replace(PAYMENT, digest="other"), owner="")
    changes = {"new": histories.CLEAN["new"], **RESULTS}
    assert list_decided(database, granted, operation, changes, is_late=False) == set(changes)


def test_grant_declines_after_any_change_since_its_look(database, granted):
    operation = build_acquire(PAYMENT)
    changes = KEY_HISTORIES | {"leases lost": rewrite_marker}  # a client learns of a pause by that
    assert list_decided(database, granted, operation, changes, is_late=True) == {"new"}


def test_duplicate_is_not_answered_by_a_server_that_cannot_write(database, granted):
    def ask(connection):
        connection.exec_driver_sql("SET LOCAL transaction_read_only = on")
        return step(connection, run_without_commit)

    step = database.dialect.create_fast_attempts(granted).find_step(build_acquire(PAYMENT))
    database.transact(finish("paid"))
    assert database.transact(step, run_without_commit).code == "already_done"
    assert database.transact(ask) is None


@pytest.mark.parametrize(
    "forged", [{"stage_id": "another"}, {"looked_ms": 1}], ids=["other_session", "old_look"]
)
def test_no_write_follows_a_look_that_is_too_old_or_was_made_in_another_session(
    database, granted, forged
):
    def run(connection, statements, values):
        return run_without_commit(connection, statements, values | forged)

    fast_attempts = database.dialect.create_fast_attempts(granted)
    assert database.transact(fast_attempts.find_step(build_acquire(PAYMENT)), run) is None
    for operation in begin_attempt(database, granted, PAYMENT):
        assert database.transact(fast_attempts.find_step(operation), run) is None


# -- mark and complete


def begin_attempt(database, granted, attempt):
    """Grant `attempt`, and return its mark and its completion."""
    operation = build_acquire(attempt)
    outcome = database.transact(run_general, operation)
    granted.record_success(operation, outcome, 0.0)
    token = outcome.token
    return MarkWithNote("own", token, "pending", 0, TEXT * 2), Complete("own", token, TEXT, HOUR_MS)


def list_hold_changes(mark, completion):
    def take_over(connection):
        histories.change_session(deadline_ms=1)(connection)
        histories.hold(connection, attempt=PAYMENT)

    def resolve(connection):
        histories.change_session(deadline_ms=1)(connection)
        done = DoneResult("by an operator", HOUR_MS)
        assert endings.resolve_closed_key(connection, KEY, mark.token, done, False, None)

    return {
        "none": lambda _: None,
        "awaited": lambda it: histories.hold(it, wait_ms=HOUR_MS),
        "marked": lambda it: run_general(it, MarkAttempt("own", mark.token, "body")),
        "completed": lambda it: run_general(it, completion),
        "released": lambda it: endings.release_hold(it, "own", mark.token, "failed"),
        "forced": lambda it: forcing.force_release(it, ForceRelease(KEY, mark.token, "why", "who")),
        "session ended": histories.change_session(ended="expired"),
        "session overdue": histories.change_session(deadline_ms=1),
        "taken over": take_over,
        "resolved": resolve,
    }


@pytest.mark.parametrize("is_late", [False, True], ids=["before", "between"])
def test_mark_and_completion_equal_the_general_transactions_or_decline(database, granted, is_late):
    mark, completion = begin_attempt(database, granted, PAYMENT)
    changes = list_hold_changes(mark, completion)
    marked = list_decided(database, granted, mark, changes, is_late=is_late)
    assert marked == {"none", "awaited", *["marked"] * (not is_late)}
    database.transact(run_general, mark)
    assert list_decided(database, granted, completion, changes, is_late=is_late) == {
        "none",
        "marked",
    }


def race_with_write(database, step, change):
    """Lock the key after the look of `step`, commit `change` once the write waits for it, and return the outcome of `step`."""

    def run(connection, statements, values):
        if statements[0] is payloads.STAGE:
            return run_without_commit(connection, statements, values)
        return database.transact(hold_open, connection, statements, values).result()

    def hold_open(rival, *write):
        key_rows.create_and_lock_rows(rival, [KEY])
        assert rival.scalar(histories.COUNT_BLOCKED) == 0  # this also sends the queued statements
        waiting = thread.submit(run_without_commit, *write)
        block_until(lambda: rival.scalar(histories.COUNT_BLOCKED))
        change(rival)
        return waiting

    with ThreadPoolExecutor(1) as thread:
        return database.transact(step, run)


@pytest.mark.parametrize(
    ("name", "rival"),
    [
        *itertools.product(["mark", "completion"], ["forced", "taken over", "resolved"]),
        ("mark", "marked"),
        ("completion", "awaited"),
    ],
)
def test_write_declines_after_it_has_waited_for_a_transaction_that_its_snapshot_lacks(
    database, granted, name, rival
):
    mark, completion = begin_attempt(database, granted, PAYMENT)
    operation = mark if name == "mark" else completion
    step = database.dialect.create_fast_attempts(granted).find_step(operation)
    assert race_with_write(database, step, list_hold_changes(mark, completion)[rival]) is None


def test_completion_keeps_the_digest_of_an_inherited_doubt_whose_payloads_a_mark_lacks(
    database, granted
):
    database.transact(lambda it: histories.release(it, "failed", attempt=PAYMENT))
    later = replace(PAYMENT, digest="other", any_digest=True, arguments="other")
    mark, completion = begin_attempt(database, granted, later)
    unchanged = {"none": lambda _: None}
    assert not list_decided(database, granted, mark, unchanged, is_late=False)
    assert list_decided(database, granted, completion, unchanged, is_late=False)


def test_attempt_from_before_a_pause_is_left_to_the_general_transaction(database, granted):
    def run_after_pause(connection, operation):
        connection.info[CHECKED_PAUSE] = Pause(0, "a loss", operation.token + 1)
        step = database.dialect.create_fast_attempts(granted).find_step(operation)
        return step(connection, run_without_commit)

    for operation in begin_attempt(database, granted, PAYMENT):
        assert database.transact(run_after_pause, operation) is None


def test_connection_serves_again_after_a_look_whose_response_was_late(
    database, granted, postgres_url
):
    def ask(seconds):
        return database.run_on_calling_thread(step, seconds=seconds, pool=pool)

    step = database.dialect.create_fast_attempts(granted).find_step(build_acquire(PAYMENT))
    pool = Mock()
    database.transact(finish("paid"), keeps_connection=True)
    assert ask(60).code == "already_done"
    with sa.create_engine(postgres_url, poolclass=sa.NullPool).begin() as migration:
        migration.exec_driver_sql("LOCK TABLE holdfast_records")
        assert isinstance(ask(0.01), NoResponse)
    (reclaim, _) = pool.run_blocking.call_args.args
    reclaim()
    database.transact(reads.read_clock_ms, keeps_connection=True)
    assert ask(60).code == "already_done"
    assert database._kept.lost == 0


# -- through the client


@pytest.mark.parametrize("options", ["", "?prepare=false"], ids=["prepared", "unprepared"])
def test_payment_takes_six_round_trips_and_its_duplicate_one_that_stores_nothing(
    postgres_url, monkeypatch, options
):
    trips, run = [], LibpqPipeline.run_unattended

    def record(pipeline, _seconds, *call):
        trips.append(run(pipeline, 60.0, *call))
        return trips[-1]

    def count_trips(order):
        trips.clear()
        assert collect(order, TEXT) == holdfast.Paid(TEXT)
        return len(trips) if None not in trips else None

    monkeypatch.setattr(threads, "has_greenlets", lambda: False)  # other tests import gevent
    monkeypatch.setattr(work_queue, "has_greenlets", lambda: False)
    monkeypatch.setattr(direct_calls, "PAUSE_SECONDS", 0.0)
    monkeypatch.setattr(LibpqPipeline, "run_unattended", record)
    orders = map(str, range(10_000))
    engine = sa.create_engine(postgres_url, poolclass=sa.NullPool, isolation_level="AUTOCOMMIT")
    with (
        holdfast.connect_sync(postgres_url + options, ttl=3_600.0) as hf,
        engine.connect() as admin,
    ):

        @hf.payment("pay/{order}", find=lambda *_: None, book=lambda *_: None, resend_for=60)
        def collect(order: str, iban: str):
            return holdfast.Paid(iban)

        def is_duplicate_only_read():
            before = read_rows(admin)
            return count_trips("0") == 1 and read_rows(admin) == before

        # A thread of the store may have the connection, as for the first sweep.
        block_until(lambda: count_trips(next(orders)) == 6)
        block_until(is_duplicate_only_read)
        with pytest.raises(holdfast.PayloadMismatch):
            collect("0", "another")
