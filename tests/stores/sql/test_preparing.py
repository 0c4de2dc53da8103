"""Tests of prepared statements behind poolers that track them, that do not, and that stop doing so."""

from __future__ import annotations

import contextlib

import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import create_async_engine

import holdfast
from holdfast.connection.transport import NoResponse, NotSent
from holdfast.stores.address import parse_store_address
from holdfast.stores.sql.connections import pipeline
from holdfast.stores.sql.postgresql import preparing
from holdfast.stores.sql.runner.database import Database
from kit.pgbouncer import PgBouncer

pytestmark = pytest.mark.usefixtures("external_programs")

NOTES = sa.Table("notes", sa.MetaData(), sa.Column("text", sa.Text, unique=True))
ADD_NOTE = sa.insert(NOTES).values(text=sa.bindparam("text"))
READ_NOTES = sa.select(NOTES).order_by("text")
ONE, TWO = sa.select(sa.literal_column("1")), sa.select(sa.literal_column("2"))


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
    assert not query(url, "SELECT name FROM pg_prepared_statements WHERE name LIKE 'holdfast%'")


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


def test_clients_with_different_orders_run_their_own_statements_after_tracking_ends(
    start_pooler, open_database, postgres_url
):
    pooler = start_pooler()
    url = pooler.redirect(postgres_url)
    first, second = open_database(url), open_database(url)
    assert read(second, TWO) == [2]
    with first.engine.connect():
        pooler.change_setting("max_prepared_statements", 0)
    # Numbered in order, ONE would now get the name under which the second client knows TWO.
    assert read(first, ONE) == [1]
    assert "SELECT 1" in list_prepared(url)
    assert [read(second, TWO), read(second, ONE), read(first, TWO)] == [[2], [1], [2]]


@pytest.mark.parametrize("fault", ["unknown", "duplicate"])
def test_transaction_with_a_lost_statement_takes_effect_once_and_ends_the_preparing(
    start_pooler, open_database, postgres_url, fault
):
    pooler = start_pooler()
    url = pooler.redirect(postgres_url)
    database, tries = open_database(url), []
    if fault == "unknown":
        read(database, ONE)
    else:
        name = preparing.derive_name("SELECT 1").decode()
        query(url, f"PREPARE {name} AS SELECT 1")

    def write_across_the_change(connection):
        tries.append(list(pipeline.send(connection, ADD_NOTE, {"text": "once"})))
        pooler.change_setting("max_prepared_statements", 0)
        pipeline.send(connection, ONE, {})

    database.transact(write_across_the_change)
    assert (len(tries), read(database, READ_NOTES)) == (2, ["once"])
    pooler.change_setting("max_prepared_statements", 200)
    executions = count_executions(url)
    assert (read(database, TWO), count_executions(url)) == ([2], executions)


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
    assert "SELECT 1" in read(database, listing)


def test_changed_type_of_a_column_does_not_break_the_statements_that_a_pooler_keeps(
    start_pooler, open_database, postgres_url
):
    url = start_pooler().redirect(postgres_url)
    assert read(open_database(url), READ_NOTES) == []
    query(postgres_url, "ALTER TABLE notes ALTER text TYPE varchar(9)")
    assert read(open_database(url), READ_NOTES) == []


def test_client_stops_preparing_if_a_second_pooler_hides_the_tracking_one(
    start_pooler, open_database, postgres_url
):
    inner = start_pooler()
    url = start_pooler(inner, tracks=0).redirect(inner.redirect(postgres_url))
    first, second = open_database(url), open_database(url)
    add_notes(first, "a")
    with pytest.raises((NoResponse, NotSent), match="already in use"):
        add_notes(second, "b")
    add_notes(second, "b")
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
