"""Tests that the fast paths for uncontended locks equal the general transactions, also when another transaction interferes."""

from __future__ import annotations

import itertools
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
import sqlalchemy as sa
from msgspec.structs import replace

from holdfast.stores.address import parse_store_address
from holdfast.stores.base import (
    PREVIOUS_HOLDS_RETAINED,
    REQUESTS_REMEMBERED_MAX,
    DoneResult,
    StoreAcquireRequest,
)
from holdfast.stores.connection.transport import NotSent
from holdfast.stores.pauses import Pause
from holdfast.stores.sql.calls import (
    acquires,
    endings,
    export_import,
    forcing,
    reads,
    session_calls,
)
from holdfast.stores.sql.connections import pipeline
from holdfast.stores.sql.dialect import fast_conditions
from holdfast.stores.sql.dialect.fast_conditions import ACKNOWLEDGED_MAX
from holdfast.stores.sql.dialect.fast_path import is_plain_request
from holdfast.stores.sql.first_tries import FirstTries
from holdfast.stores.sql.losses.markers import CHECKED_PAUSE
from holdfast.stores.sql.postgresql import batch_statements
from holdfast.stores.sql.postgresql import fast_path as postgres_fast_path
from holdfast.stores.sql.runner.batches import run_batch
from holdfast.stores.sql.runner.database import Database
from holdfast.stores.sql.schema.tables import locks, queue, records, requests, sessions
from holdfast.table.operations import Attempt, ForceRelease, ImportRecords, Release
from holdfast.table.portable import PortableRecord
from kit import mysql
from kit.waiting import block_until

HOUR_MS = 3_600_000
KEY = "k\"'\\%s $1 é😀"
REQUEST = StoreAcquireRequest("own", 1_000, (KEY,), 0, -1, None, None)
NEEDS_POSTGRES = pytest.mark.needs("postgres_server")
POSTGRES = pytest.param("postgres", marks=NEEDS_POSTGRES)
on_postgres = pytest.mark.parametrize("url", [POSTGRES], indirect=True)
on_both = pytest.mark.parametrize("url", ["sqlite", POSTGRES], indirect=True)
on_all = pytest.mark.parametrize("url", ["sqlite", POSTGRES, *mysql.BOTH], indirect=True)
on_servers = pytest.mark.parametrize("url", [POSTGRES, *mysql.BOTH], indirect=True)

request_ids = itertools.count()


@pytest.fixture
def database(url):
    with closing(Database(parse_store_address(url))) as made:
        for session in ("own", "other"):
            made.transact(session_calls.open_session, session, HOUR_MS, f"{session} owner")
        yield made


# -- the histories of a key, as the work of a transaction


def hold(connection, **fields):
    request = replace(REQUEST, session="other", request_id=next(request_ids), **fields)
    return acquires.acquire(connection, request, True)


def release(connection, outcome="no_effect", **fields):
    assert endings.end_hold(connection, "other", hold(connection, **fields).token, outcome)


def complete(connection):
    endings.complete_hold(
        connection, "other", hold(connection).token, DoneResult("r", HOUR_MS), None
    )


def force(connection):
    forcing.force_release(connection, ForceRelease(KEY, hold(connection).token, "why", "who"))


def expire(connection):
    hold(connection)
    connection.execute(sa.update(sessions).where(sessions.c.id == "other").values(ended="expired"))


def expire_and_give_back(connection):
    """Leave a row that itself says "expired", without flags."""
    expire(connection)
    granted = acquires.acquire(connection, replace(REQUEST, request_id=0), True)
    assert endings.end_hold(connection, "own", granted.token, "unused")


def queue_behind_another_key(connection):
    hold(connection, keys=("busy",))
    hold(connection, keys=("busy", KEY), wait_ms=HOUR_MS)


def import_result(connection):
    record = PortableRecord(KEY, result="r", retain_ms=HOUR_MS)
    export_import.import_records(connection, ImportRecords((record,), 0, "", "who"))


def cancel(connection):
    acquires.cancel_acquire(connection, "own", REQUEST.request_id)


def grant_and_release_a_copy(connection):
    granted = acquires.acquire(connection, REQUEST, True)
    endings.end_hold(connection, "own", granted.token, "no_effect")


def change_session(**values):
    return lambda it: it.execute(sa.update(sessions).where(sessions.c.id == "own").values(values))


def note_recent_loss(connection):
    connection.info[CHECKED_PAUSE] = Pause(reads.read_clock_ms(connection) + 60_000, "a loss", 1)


CLEAN = {
    "new": lambda _: None,
    "released": release,
    "released by a reader": lambda it: release(it, mode="shared"),
    "released by a closing session": lambda it: (
        hold(it),
        session_calls.close_session(it, "other"),
    ),
}
UNCLEAN = {
    "failed": lambda it: release(it, "failed"),
    "forced": force,
    "expired and given back": expire_and_give_back,
}
"""The free keys that PostgreSQL's fast path does not know."""
DOUBTFUL = {
    "held": hold,
    "shared": lambda it: hold(it, mode="shared"),
    "with a permit": lambda it: hold(it, mode="shared", limit=2),
    "expired": expire,
    "done": complete,
    "imported": import_result,
    "in doubt": lambda it: release(it, "unclean", attempt=Attempt(KEY, "digest")),
    "awaited": queue_behind_another_key,
    "request cancelled": cancel,
    "request decided": grant_and_release_a_copy,
    "request settled": change_session(settled=REQUEST.request_id),
    "outcomes to delete": change_session(settled=REQUEST.settled - ACKNOWLEDGED_MAX - 1),
    "session ended": change_session(ended="expired"),
    "session overdue": change_session(deadline_ms=1),
    "leases lost": note_recent_loss,
}


def run_without_commit(connection, statements, values):
    return pipeline.first_row([pipeline.send(connection, each, values) for each in statements][-1])


def read_rows(connection):
    """Return the rows that a lock may change, without those that only mark a key's place."""
    queries = [sa.select(locks).where(locks.c.token > 0)]
    queries += [sa.select(each) for each in (requests, queue, records, sessions)]
    return [sorted(map(repr, connection.execute(each))) for each in queries]


def observe(connection, acquire):
    """Call `acquire`, undo its effects, and describe its grant and rows without the new token and the times."""
    with connection.begin_nested() as savepoint:
        began_ms = reads.read_clock_ms(connection)
        granted = acquire()
        text = repr((replace(granted, remaining_ms=0), read_rows(connection)))
        ended_ms = reads.read_clock_ms(connection)
        savepoint.rollback()
    deadline_ms = session_calls.read_session(connection, "own").deadline_ms
    granted_ms = deadline_ms - granted.remaining_ms
    assert began_ms <= granted_ms <= ended_ms
    text = re.sub(rf"\[{granted.token}, ?{granted_ms},", "[DETAILS,", text)
    text = text.replace(str(granted.token - PREVIOUS_HOLDS_RETAINED), "HORIZON")
    return text.replace(str(granted.token), "TOKEN").replace(", ", ",")


@on_all
def test_fast_acquire_equals_the_general_one_or_declines_without_an_effect(database):
    fast_path = database.dialect.create_fast_path()
    known = CLEAN if fast_path.is_decided_by_server else CLEAN | UNCLEAN
    variants = REQUEST, replace(REQUEST, owner="", context='n"é\\😀', wait_ms=5)

    def compare(connection, name, history, request):
        def acquire_fast():
            return fast_path.acquire(connection, run_without_commit, request)

        with connection.begin_nested() as savepoint:
            history(connection)
            if name in known:
                general = observe(connection, lambda: acquires.acquire(connection, request, True))
                assert observe(connection, acquire_fast) == general, name
            else:
                before = read_rows(connection)
                assert acquire_fast() is None, name
                assert read_rows(connection) == before, name
            savepoint.rollback()

    for name, history in (CLEAN | UNCLEAN | DOUBTFUL).items():
        for request in variants:
            database.transact(compare, name, history, request)


@on_all
def test_tokens_rise_while_the_two_paths_alternate(database):
    fast_path = database.dialect.create_fast_path()
    tokens = []
    for number in range(10):
        request = replace(REQUEST, request_id=number, keys=(f"fast/{number}",))
        tokens.append(database.transact(fast_path.acquire, run_batch, request).token)
        assert database.transact(database.dialect.read_last_token) == tokens[-1]
        tokens.append(database.transact(lambda it: hold(it, mode="shared")).token)
    assert tokens == sorted(set(tokens))


@pytest.mark.parametrize(
    "fields",
    [
        {"keys": ("a", "b")},
        {"mode": "shared"},
        {"attempt": Attempt(KEY, "digest")},
        {"request_id": REQUESTS_REMEMBERED_MAX},
    ],
    ids=lambda fields: next(iter(fields)),
)
def test_request_with_a_further_feature_is_left_to_the_general_path(fields):
    assert is_plain_request(REQUEST)
    assert not is_plain_request(replace(REQUEST, **fields))


@on_servers
def test_fast_release_equals_the_general_one(database):
    fast_path = database.dialect.create_fast_path()
    token = database.transact(fast_path.acquire, run_batch, REQUEST).token

    def try_out(connection):
        with connection.begin_nested() as savepoint:
            assert fast_path.release(connection, run_without_commit, "own", token)
            rows = read_rows(connection)
            savepoint.rollback()
        return rows

    after_fast = database.transact(try_out)
    database.transact(endings.release_hold, "own", token)
    assert database.transact(read_rows) == after_fast


@on_postgres
@pytest.mark.parametrize("history", ["new", "released"])
def test_fast_acquire_changes_no_row_of_a_store_that_has_lost_its_records(database, history):
    def read_locks(connection):
        return connection.execute(sa.select(locks)).all()

    database.transact(CLEAN[history])
    before = database.transact(read_locks)
    database.transact(lambda it: it.exec_driver_sql("TRUNCATE holdfast_records"))
    fast_path = database.dialect.create_fast_path()
    assert database.transact(fast_path.acquire, run_batch, REQUEST) is None
    assert database.transact(read_locks) == before


@on_servers
@pytest.mark.parametrize(
    "change", [{"session": "other"}, {"token": 1}, {"ended": "forced"}], ids=str
)
def test_fast_release_spares_another_hold_whose_writer_had_the_same_id(database, change):
    """That can happen after a failover. Here, one transaction writes both."""
    fast_path = database.dialect.create_fast_path()

    def replace_and_release(connection):
        token = fast_path.acquire(connection, run_without_commit, REQUEST).token
        connection.execute(sa.update(locks).values(change))
        return fast_path.release(connection, run_without_commit, "own", token)

    assert not database.transact(replace_and_release)


@on_postgres
def test_no_commit_is_sent_to_a_connection_that_the_server_has_closed(database):
    """Its outcome would be unknown, whereas the general transaction fails definitely."""

    def acquire_after_close(connection):
        backend = connection.scalar(sa.func.pg_backend_pid())
        assert database.transact(
            lambda it: it.scalar(sa.func.pg_terminate_backend(backend, 10_000))
        )
        return FirstTries(database, None).acquire(connection, REQUEST)

    with pytest.raises(NotSent):
        database.transact(acquire_after_close)


COUNT_BLOCKED = sa.text(
    "SELECT count(*) FROM pg_locks WHERE pg_backend_pid() = ANY(pg_blocking_pids(pid))"
)


def race(database, first, second, *arguments):
    """Begin the transaction `first`, commit it once `second` waits for it, and return the result of `second`."""

    def hold_open(connection):
        first(connection)
        assert connection.scalar(COUNT_BLOCKED) == 0  # this also sends the queued statements
        waiting = thread.submit(database.transact, second, run_batch, *arguments)
        block_until(lambda: connection.scalar(COUNT_BLOCKED))
        return waiting

    with ThreadPoolExecutor(1) as thread:
        return database.transact(hold_open).result()


@on_postgres
@pytest.mark.parametrize("rival", [hold, complete, import_result, queue_behind_another_key, cancel])
def test_new_key_is_not_granted_past_a_transaction_that_commits_meanwhile(database, rival):
    assert race(database, rival, database.dialect.create_fast_path().acquire, REQUEST) is None


@on_postgres
@pytest.mark.parametrize("rival", [hold, release, import_result, queue_behind_another_key])
def test_released_key_is_not_granted_on_an_outdated_snapshot(database, rival):
    """The rival begins between the two statements, so that the grant itself waits for it."""
    database.transact(release)

    def acquire(connection, run):
        def run_last(connection, statements, values):
            return run(connection, statements[-1:], values)

        return database.dialect.create_fast_path().acquire(connection, run_last, REQUEST)

    assert race(database, rival, acquire) is None


@on_postgres
def test_release_is_left_to_the_general_path_if_a_waiter_queues_meanwhile(database):
    fast_path = database.dialect.create_fast_path()
    token = database.transact(fast_path.acquire, run_batch, REQUEST).token
    assert not race(database, lambda it: hold(it, wait_ms=HOUR_MS), fast_path.release, "own", token)


@on_servers
@pytest.mark.parametrize("end", ["forced", "overdue"])
def test_release_is_left_to_the_general_path_if_its_hold_was_lost(database, end):
    fast_path = database.dialect.create_fast_path()
    token = database.transact(fast_path.acquire, run_batch, REQUEST).token
    if end == "forced":
        database.transact(forcing.force_release, ForceRelease(KEY, token, "why", "who"))
    else:
        database.transact(change_session(deadline_ms=1))
    assert not database.transact(fast_path.release, run_batch, "own", token)


# -- batches


@pytest.fixture
def without_early_commit(monkeypatch):
    monkeypatch.setattr(postgres_fast_path, "commit_early", lambda _: None)


@pytest.mark.parametrize("url", ["sqlite", POSTGRES], indirect=True)
@pytest.mark.usefixtures("without_early_commit")
def test_acquire_in_a_batch_equals_the_general_one_or_declines_without_an_effect(
    database, monkeypatch
):
    """The batch also has a call that is declined, which must not change the outcome of the other."""
    monkeypatch.setattr(fast_conditions, "ACKNOWLEDGED_IN_BATCH_MAX", ACKNOWLEDGED_MAX)
    fast_path = database.dialect.create_fast_path()
    known = CLEAN if fast_path.is_decided_by_server else CLEAN | UNCLEAN
    declined = replace(REQUEST, session="unknown", keys=("another key",))
    variants = REQUEST, replace(REQUEST, owner='o"é\\😀', context='n"é\\😀', wait_ms=5)

    def compare(connection, name, history, request):
        def acquire_in_batch():
            other, outcome = fast_path.decide_batch(connection, [declined, request])
            assert other is None
            return outcome

        with connection.begin_nested() as savepoint:
            history(connection)
            if name in known:
                general = observe(connection, lambda: acquires.acquire(connection, request, True))
                assert observe(connection, acquire_in_batch) == general, name
            else:
                before = read_rows(connection)
                assert acquire_in_batch() is None, name
                assert read_rows(connection) == before, name
            savepoint.rollback()

    for name, history in (CLEAN | UNCLEAN | DOUBTFUL).items():
        for request in variants:
            database.transact(compare, name, history, request)


@pytest.mark.parametrize("url", ["sqlite", POSTGRES], indirect=True)
def test_release_in_a_batch_equals_the_general_one_and_declines_a_lost_hold(database, monkeypatch):
    fast_path = database.dialect.create_fast_path()
    asked = [replace(REQUEST, request_id=n, keys=(f"{KEY}{n}",)) for n in range(3)]
    forced, *held = (each.token for each in database.transact(fast_path.decide_batch, asked))
    database.transact(forcing.force_release, ForceRelease(f"{KEY}0", forced, "why", "who"))
    monkeypatch.setattr(postgres_fast_path, "commit_early", lambda _: None)

    def try_out(connection):
        with connection.begin_nested() as savepoint:
            releases = [Release("own", token) for token in (forced, *held)]
            outcomes = fast_path.decide_batch(connection, releases)
            assert [each is not None for each in outcomes] == [False, True, True]
            rows = read_rows(connection)
            savepoint.rollback()
        return rows

    after_batch = database.transact(try_out)
    for token in held:
        database.transact(endings.release_hold, "own", token)
    assert database.transact(read_rows) == after_batch


@on_postgres
@pytest.mark.parametrize("rival", [hold, release, import_result, queue_behind_another_key])
def test_batch_grants_no_key_on_an_outdated_snapshot(database, rival, monkeypatch):
    """A trigger stops the batch at its first key, and the rival changes the second key meanwhile."""
    monkeypatch.setattr(batch_statements, "LIMIT_LOCK_WAIT", sa.select(1))
    database.transact(release)
    trigger = """
        CREATE FUNCTION stop() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN PERFORM pg_advisory_xact_lock(7); RETURN NEW; END';
        CREATE TRIGGER stop BEFORE UPDATE ON holdfast_locks FOR EACH ROW WHEN (NEW.key = 'a') EXECUTE FUNCTION stop()"""
    database.transact(lambda it: it.exec_driver_sql(trigger))
    calls = [replace(REQUEST, request_id=1, keys=("a",)), REQUEST]

    def stop_batch(connection):
        connection.scalar(sa.func.pg_advisory_xact_lock(7))
        batch = database.dialect.create_fast_path().decide_batch
        waiting = thread.submit(database.transact, batch, calls)
        block_until(lambda: connection.scalar(COUNT_BLOCKED))
        database.transact(rival)
        return waiting

    with ThreadPoolExecutor(1) as thread:
        first, second = database.transact(stop_batch).result()
    assert first is not None
    assert second is None


@on_postgres
def test_call_that_a_batch_leaves_out_does_not_get_the_grant_of_another(database, monkeypatch):
    monkeypatch.setattr(postgres_fast_path, "may_respell", lambda _, texts: "é" in texts)
    calls = [replace(REQUEST, owner="é"), replace(REQUEST, request_id=1)]
    outcomes = database.transact(database.dialect.create_fast_path().decide_batch, calls)
    assert [each is None for each in outcomes] == [True, False]
