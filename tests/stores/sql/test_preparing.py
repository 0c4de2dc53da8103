"""Tests of prepared statements on PostgreSQL: directly, and behind poolers whose server connections may lack them."""

from __future__ import annotations

import contextlib
import re

import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import create_async_engine

import holdfast
from holdfast.stores.address import parse_store_address
from holdfast.stores.sql.connections import pipeline
from holdfast.stores.sql.postgresql import preparing
from holdfast.stores.sql.runner.database import Database
from holdfast_ledger import Ledger
from kit.pgbouncer import PgBouncer

pytestmark = pytest.mark.usefixtures("external_programs")

NOTES = sa.Table("notes", sa.MetaData(), sa.Column("text", sa.Text, unique=True))
ADD_NOTE = sa.insert(NOTES).values(text=sa.bindparam("text"))
READ_NOTES = sa.select(NOTES).order_by("text")
ONE, TWO = sa.select(sa.literal_column("1")), sa.select(sa.literal_column("2"))
MISSES_MAX = 20
"""Enough for each statement of a lock cycle to back off beyond a test's cycles."""


@pytest.fixture
def stack(postgres_url):
    with contextlib.ExitStack() as entered:
        yield entered


@pytest.fixture
def start_pooler(postgres_server, stack):
    """Return a function that starts a pooler with one server connection, which all clients therefore share."""

    def start(server=postgres_server, *, is_current=True, tracks=None):
        pooler = PgBouncer(server, pool_size=1, is_current=is_current)
        if tracks is not None:
            pooler.settings.append(f"max_prepared_statements = {tracks}")
        return stack.enter_context(pooler)

    return start


@pytest.fixture
def open_database(postgres_url, stack):
    query(postgres_url, "CREATE TABLE notes (text text UNIQUE)")

    def open_at(url):
        return stack.enter_context(contextlib.closing(Database(parse_store_address(url))))

    return open_at


def query(url, text):
    address = url.replace("+psycopg", "")
    with psycopg.connect(address, autocommit=True, prepare_threshold=None) as connection:
        cursor = connection.execute(text)
        return [each[0] for each in cursor] if cursor.description else None


def list_prepared(url):
    return query(url, "SELECT statement FROM pg_prepared_statements")


def is_prepared(url, text):
    return any(each.endswith(f" AS {text}") for each in list_prepared(url))


def count_misses(server):
    return len(re.findall(r"ERROR: +prepared statement", (server.directory / "log").read_text()))


def read_until_trusted(database, statement):
    for _ in range(preparing.POOLED_PREPARATIONS):
        read(database, statement)


def read(database, statement):
    return database.transact(lambda it: [each[0] for each in pipeline.send(it, statement, {})])


def add_notes(database, *texts):
    database.transact(lambda it: [pipeline.send(it, ADD_NOTE, {"text": each}) for each in texts])


def cycle(hf, key="k"):
    with hf.lock(key) as grant:
        return grant.token


def count_executions(url):
    (count,) = query(url, "SELECT sum(generic_plans + custom_plans) FROM pg_prepared_statements")
    return count or 0


@pytest.mark.parametrize("tracks", [None, 2], ids=["default", "tiny_cache"])
def test_locks_use_prepared_statements_behind_a_tracking_pooler(start_pooler, postgres_url, tracks):
    url = start_pooler(tracks=tracks).redirect(postgres_url)
    with holdfast.connect_sync(url, ttl=3600) as hf:
        tokens = [cycle(hf) for _ in range(10)]
        assert any("holdfast_locks" in each for each in list_prepared(url))
    assert tokens == sorted(set(tokens))
    assert count_executions(url) >= 20


@pytest.mark.parametrize(
    "options", [{"is_current": False}, {"tracks": 0}], ids=["older", "turned_off"]
)
@pytest.mark.parametrize("threshold", [5, 0])
def test_other_pooler_gets_no_prepared_statement_and_its_server_no_error(
    start_pooler, postgres_server, postgres_url, options, threshold
):
    url = start_pooler(**options).redirect(postgres_url)
    engine = sa.create_engine(url)
    # After SQLAlchemy's own first queries, which psycopg would prepare too.
    sa.event.listen(engine, "connect", lambda it, _: setattr(it, "prepare_threshold", threshold))
    log = postgres_server.directory / "log"
    errors = log.read_text().count("prepared statement")
    with holdfast.connect_sync(engine) as first, holdfast.connect_sync(engine) as second:
        tokens = [cycle(each) for each in (first, second) * 6]
        assert list_prepared(url) == []
    assert tokens == sorted(set(tokens))
    assert log.read_text().count("prepared statement") == errors


def test_probe_that_remains_from_a_time_of_tracking_is_no_evidence(
    start_pooler, open_database, postgres_url
):
    pooler = start_pooler()
    url = pooler.redirect(postgres_url)
    assert read(open_database(url), ONE) == [1]
    pooler.change_setting("max_prepared_statements", 0)
    before = set(list_prepared(url))
    assert read(open_database(url), TWO) == [2]
    assert set(list_prepared(url)) == before


@pytest.mark.parametrize("create_engine", [sa.create_engine, create_async_engine])
@pytest.mark.parametrize("threshold", [None, 0, 5])
def test_engine_decides_whether_statements_may_be_prepared(
    start_pooler, postgres_url, create_engine, threshold
):
    url = start_pooler().redirect(postgres_url)
    engine = create_engine(url, connect_args={"prepare_threshold": threshold})
    with holdfast.connect_sync(engine, ttl=3600) as hf:
        cycle(hf)
        assert bool(list_prepared(url)) == (threshold is not None)


@pytest.mark.parametrize("value", ["false", "off", "0", "true"])
def test_address_decides_whether_statements_may_be_prepared(start_pooler, postgres_url, value):
    url = start_pooler().redirect(postgres_url)
    with holdfast.connect_sync(f"{url}?prepare={value}", ttl=3600) as hf:
        assert cycle(hf) < cycle(hf)
        assert bool(list_prepared(url)) == (value == "true")


@pytest.mark.parametrize("value", ["false", "true"])
def test_address_turns_preparing_off_without_a_pooler(open_database, postgres_url, value):
    database = open_database(f"{postgres_url}?prepare={value}")
    assert read(database, ONE) == [1]
    names = read(
        database, sa.select(sa.column("name")).select_from(sa.table("pg_prepared_statements"))
    )
    assert bool(names) == (value == "true")


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_waiter_and_ledger_work_with_an_address_that_turns_preparing_off(postgres_url, driver):
    url = sa.make_url(f"{postgres_url}?prepare=false").set(drivername=f"postgresql+{driver}")
    with holdfast.connect_sync(url) as first, holdfast.connect_sync(url) as second:
        with first.lock("k"):
            assert not second.acquire_lock("k", wait=0.2)
        with second.lock("k") as grant, Ledger(url) as ledger:
            ledger.capture(grant, payment="p", customer="c", amount=5, currency="EUR")
            assert ledger.net_amount("p") == 5


def test_transaction_on_a_server_connection_without_its_statement_takes_effect_once(
    start_pooler, open_database, postgres_url
):
    url = start_pooler().redirect(postgres_url)
    database, tries = open_database(url), []
    read_until_trusted(database, ONE)
    query(url, f"DEALLOCATE {preparing.derive_name('SELECT 1').decode()}")

    def write_and_read(connection):
        tries.append(list(pipeline.send(connection, ADD_NOTE, {"text": "once"})))
        pipeline.send(connection, ONE, {})

    database.transact(write_and_read)
    assert (len(tries), read(database, READ_NOTES)) == (2, ["once"])
    assert is_prepared(url, "SELECT 1")


@pytest.mark.release
def test_pooler_that_resets_its_server_connections_causes_few_errors_and_no_failure(
    start_pooler, postgres_server, postgres_url
):
    pooler, cycles = start_pooler(), 400
    pooler.change_setting("server_reset_query_always", 1)
    before = count_misses(postgres_server)
    with holdfast.connect_sync(pooler.redirect(postgres_url), ttl=3600) as hf:
        tokens = [cycle(hf) for _ in range(cycles)]
    assert tokens == sorted(set(tokens))
    assert 1 <= count_misses(postgres_server) - before <= MISSES_MAX


def test_application_that_removes_the_statements_of_a_shared_pool_causes_few_errors(
    start_pooler, postgres_server, postgres_url
):
    url = start_pooler().redirect(postgres_url)
    before = count_misses(postgres_server)
    with holdfast.connect_sync(url, ttl=3600) as hf:
        for _ in range(100):
            for _ in range(4):
                cycle(hf)
            query(url, "DEALLOCATE ALL")  # psycopg does that at a rollback
    assert 1 <= count_misses(postgres_server) - before <= MISSES_MAX


def test_connections_of_a_client_share_their_preparations_only_behind_a_pooler():
    for is_pooled in (True, False):
        switch = preparing.PreparingSwitch()
        first, second = (
            preparing.PreparedStatements(switch, bytes, is_pooled=is_pooled) for _ in range(2)
        )
        for _ in range(preparing.POOLED_PREPARATIONS):
            first.note_success(["SELECT 1"])
        assert second.needs_preparation("SELECT 1") != is_pooled


def count_preparations(switch, text):
    for count in range(preparing.POOLED_PREPARATIONS_MAX + 1):
        if not switch.is_preparation_due(text):
            return count
        switch.note_success([text])
    raise AssertionError("the preparations do not end")


def test_backoff_of_a_statement_grows_with_each_early_miss_and_ends_with_a_rare_one():
    switch, lengths = preparing.PreparingSwitch(), []
    assert count_preparations(switch, "other") == preparing.POOLED_PREPARATIONS
    for plain_trips in (0, 0, 0, 0, 0, 0, preparing.RARE_MISS_TRIPS, 0):
        for _ in range(plain_trips):
            switch.note_success([])
        assert switch.note_failure("missed", "26000", "", "")
        lengths.append(count_preparations(switch, "missed"))
        assert count_preparations(switch, "other") == preparing.PREPARATIONS_AFTER_MISS
    assert lengths == [80, 320, 1_280, 5_120, 20_000, 20_000, 80, 320]


def test_direct_connection_prepares_again_after_its_statements_were_removed(
    open_database, postgres_url
):
    database = open_database(postgres_url)
    assert [read(database, ONE), read(database, TWO)] == [[1], [2]]
    database.transact(lambda it: it.exec_driver_sql("DEALLOCATE ALL").close())
    assert [read(database, ONE), read(database, TWO)] == [[1], [2]]


def test_full_server_connection_keeps_its_statements_and_a_further_client_prepares_none(
    start_pooler, open_database, postgres_server, postgres_url, monkeypatch
):
    url = start_pooler().redirect(postgres_url)
    first, second = open_database(url), open_database(url)
    read_until_trusted(first, ONE)
    names = "SELECT name FROM pg_prepared_statements WHERE name ~ '^holdfast_' ORDER BY 1"
    kept, misses = query(url, names), count_misses(postgres_server)
    monkeypatch.setattr(preparing, "SHARED_STATEMENTS_MAX", len(kept))
    for number in range(2, 20):
        assert read(second, sa.select(sa.literal_column(str(number)))) == [number]
    executions = count_executions(url)
    assert read(first, ONE) == [1]
    assert count_executions(url) > executions
    assert (query(url, names), count_misses(postgres_server)) == (kept, misses)


def test_statements_beyond_the_limit_of_a_connection_run_unprepared(open_database, postgres_url):
    database = open_database(postgres_url)
    for number in range(preparing.PREPARED_STATEMENTS_MAX + 5):
        assert read(database, sa.select(sa.literal_column(str(number)))) == [number]
    counting = sa.text("SELECT count(*) FROM pg_prepared_statements")
    assert read(database, counting) == [preparing.PREPARED_STATEMENTS_MAX]


def test_locks_work_in_a_database_without_the_language_of_the_preparations(postgres_url):
    with holdfast.connect_sync(postgres_url) as hf:
        first = cycle(hf)
    query(postgres_url, "DROP EXTENSION plpgsql")
    with holdfast.connect_sync(postgres_url) as hf:
        assert cycle(hf) > first


def test_calls_go_on_while_tracking_is_turned_off_and_on(start_pooler, postgres_url):
    pooler = start_pooler()
    url, runs = pooler.redirect(postgres_url), []
    with holdfast.connect_sync(url) as first, holdfast.connect_sync(url) as second:
        tokens = [cycle(first)]
        first.once("first")(lambda: runs.append("first"))()
        second.once("second")(lambda: runs.append("second"))()
        tokens.append(cycle(second))
        assert first.acquire_lock("held")
        for tracks in (0, 200):
            pooler.change_setting("max_prepared_statements", tracks)
            tokens += [cycle(first), cycle(second)]
            for each in (second, first):
                each.once(f"after/{tracks}")(lambda: runs.append("after"))()
            assert not second.acquire_lock("held", wait=0)
        assert first.release_lock("held")
    assert runs == ["first", "second", "after", "after"]
    assert tokens == sorted(set(tokens))


@pytest.mark.parametrize("is_pooled", [True, False])
def test_statement_that_was_skipped_after_an_error_is_prepared_for_its_next_use(
    start_pooler, open_database, postgres_url, is_pooled
):
    database = open_database(start_pooler().redirect(postgres_url) if is_pooled else postgres_url)
    listing = sa.text("SELECT statement FROM pg_prepared_statements")
    add_notes(database, "taken")
    with database.engine.connect() as connection:
        pipeline.send(connection, ADD_NOTE, {"text": "taken"})
        with pytest.raises(IntegrityError):
            list(pipeline.send(connection, ONE, {}))
    assert read(database, ONE) == [1]
    assert any(each.endswith(" AS SELECT 1") for each in read(database, listing))


def test_changed_type_of_a_column_does_not_break_the_statements_that_a_pooler_keeps(
    start_pooler, open_database, postgres_url
):
    url = start_pooler().redirect(postgres_url)
    assert read(open_database(url), READ_NOTES) == []
    query(postgres_url, "ALTER TABLE notes ALTER text TYPE varchar(9)")
    assert read(open_database(url), READ_NOTES) == []


def test_clients_run_their_own_statements_behind_two_poolers_in_a_row(
    start_pooler, open_database, postgres_url
):
    central = start_pooler(tracks=0)
    urls = [start_pooler(central).redirect(central.redirect(postgres_url)) for _ in range(2)]
    first, second = map(open_database, urls)
    for _ in range(2 * preparing.POOLED_PREPARATIONS):
        assert [read(first, ONE), read(second, TWO)] == [[1], [2]]
    assert [read(first, TWO), read(second, ONE)] == [[2], [1]]


def test_clients_with_different_calls_keep_their_locks_behind_two_poolers_in_a_row(
    start_pooler, postgres_url, postgres_server
):
    """The clients begin with different statements, which poolers that number them would give the same names."""
    central = start_pooler(tracks=0)
    urls = [start_pooler(central).redirect(central.redirect(postgres_url)) for _ in range(2)]
    log = postgres_server.directory / "log"
    mismatches = log.read_text().count("bind message supplies")
    with holdfast.connect_sync(urls[0]) as mailer, holdfast.connect_sync(urls[1]) as shop:
        send = mailer.once("mails/{number}")(lambda number: f"sent {number}")
        for number in range(preparing.POOLED_PREPARATIONS + 5):
            assert send(number) == f"sent {number}"
            with shop.lock(f"orders/{number}") as grant:
                assert not mailer.acquire_lock(f"orders/{number}")
                assert shop.read_lock(f"orders/{number}").holders[0].token == grant.token
    assert log.read_text().count("bind message supplies") == mismatches


def test_client_works_if_a_second_pooler_hides_the_tracking_one(
    start_pooler, open_database, postgres_url
):
    inner = start_pooler()
    url = start_pooler(inner, tracks=0).redirect(inner.redirect(postgres_url))
    add_notes(open_database(url), "a")
    add_notes(open_database(url), "b")
    assert query(postgres_url, "SELECT text FROM notes ORDER BY 1") == ["a", "b"]


def test_role_that_may_not_list_prepared_statements_is_not_probed(
    start_pooler, open_database, postgres_url
):
    role = f"worker_{sa.make_url(postgres_url).database}"
    query(postgres_url, f"CREATE ROLE {role}; GRANT ALL ON SCHEMA public TO {role}")
    query(postgres_url, "REVOKE SELECT ON pg_prepared_statements FROM PUBLIC")
    url = start_pooler(tracks=0).redirect(postgres_url)
    query(url, f"SET ROLE {role}")  # on the only server connection
    try:
        assert read(open_database(url), ONE) == [1]
        query(url, "RESET ROLE")
        assert list_prepared(url) == []
    finally:
        query(postgres_url, f"DROP OWNED BY {role} CASCADE; DROP ROLE {role}")
