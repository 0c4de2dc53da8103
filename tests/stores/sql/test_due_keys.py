"""Tests of listing open keys in a SQL store: due marks, rows from earlier releases, and a missing index."""

from __future__ import annotations

import asyncio
import secrets

import pytest
from sqlalchemy import create_engine, event, insert, make_url, select, update

import holdfast
from holdfast.stores.base import overloaded_refusal
from holdfast.stores.sql.calls import listings, obsolete_rows
from holdfast.stores.sql.dialect import get_dialect
from holdfast.stores.sql.postgresql import tables as postgres_tables
from holdfast.stores.sql.rows import due_marks, due_rows, once_codec
from holdfast.stores.sql.schema.tables import due_index, records
from holdfast.table.entities import Closure, DoubtDetails
from kit.waiting import until
from stores.sql.sweeps import run_round

pytestmark = [pytest.mark.slow, pytest.mark.sampled("url", per_file=True)]

RIPE_MS, LATER_MS = 1_000, 2**50
on_postgres = pytest.mark.parametrize(
    "url", [pytest.param("postgres", marks=pytest.mark.needs("postgres_server"))], indirect=True
)
only_sqlite = pytest.mark.parametrize("url", ["sqlite"], indirect=True)


@pytest.fixture
def engine(url):
    made = create_engine(url)
    with made.begin() as connection:
        get_dialect(connection).prepare_tables(connection)
    yield made
    made.dispose()


def add_keys(connection, keys, check_at_ms, note="", **columns):
    details = DoubtDetails(1, ended_wall_ms=1, check_at_ms=check_at_ms, note=note)
    row = once_codec.encode_closure(
        Closure("", "in_doubt", 1, "released", None, None, "d", 0, details)
    )
    connection.execute(insert(records), [row | columns | {"key": each} for each in keys])


def list_keys(connection, prefix, by, limit=2, *, updates_marks=False):
    keys, after = [], None
    for _ in range(200):
        listing = listings.list_closed_keys(connection, prefix, by, after, limit)
        keys += [each.key for each in listing.closed]
        if updates_marks:
            listings.update_marks(connection, listing)
        if (after := listing.following) is None:
            return keys
    raise AssertionError(f"the listing does not end: {keys}")


def has_index(engine):
    with engine.connect() as connection:
        return get_dialect(connection).has_due_index(connection)


def test_listings_are_the_same_with_any_marks_and_without_the_index(engine, monkeypatch):
    monkeypatch.setattr(listings, "FURTHER_READS", (2,))
    monkeypatch.setattr(listings, "RIPE_ROWS_MIN", 1)
    monkeypatch.setattr(obsolete_rows, "SEARCHED_ROWS", 5)
    kinds = [
        ("doubts", None, ""),
        ("doubts", RIPE_MS, "paid"),
        ("checks", RIPE_MS, ""),
        ("checks", 1, ""),
        ("pending", LATER_MS, ""),
        ("pending", LATER_MS, "paid"),
    ]
    expected = {"doubts": [], "checks": [], "pending": []}

    def compare(**options):
        for by, keys in expected.items():
            assert list_keys(connection, "b/", by, **options) == sorted(keys)

    with engine.begin() as connection:
        for writer, mark in enumerate(({}, {"recovering": None}, {"recovering": 7})):
            for number, (group, *state) in enumerate(kinds):
                keys = [f"{prefix}/{writer}{number}".removesuffix("00") for prefix in "abc"]
                add_keys(connection, keys, *state, **mark)
                expected[group].append(keys[1])
        expected["in_doubt"] = expected["doubts"] + expected["checks"]
        compare()
        with monkeypatch.context() as patch:
            patch.setattr(due_rows, "UNSORTED_ROWS_MAX", 2)
            compare()
        compare(updates_marks=True)
        stale = due_marks.IS_UNMARKED | due_marks.build_ripe_condition(RIPE_MS)
        assert not connection.execute(select(records).where(stale, records.c.key.like("b%"))).all()
        compare()
        due_index.drop(connection)
        compare()
        connection.execute(update(records).values(recovering=None))
        compare()


@only_sqlite
def test_polls_and_the_idle_sweep_take_no_more_steps_beside_ten_times_the_open_keys(engine):
    """Polling a SQL store for unfinished payments that are due for a check must not get slower as more are stored.

    Cost is measured in SQLite virtual machine steps. Keys under `a/` are due for a check; those under `b/` are not.
    """
    costs, steps = [], []
    with engine.begin() as connection:
        for numbers in (range(200), range(200, 2_000)):
            add_keys(connection, [f"a/{each:04}" for each in numbers], RIPE_MS)
            add_keys(connection, [f"b/{each:04}" for each in numbers], LATER_MS, recovering=None)
            assert list_keys(connection, "b/", "checks", 100, updates_marks=True) == []
            steps.clear()
            driver = connection.connection.driver_connection
            driver.set_progress_handler(lambda: steps.append(1), 10)
            assert list_keys(connection, "", "doubts") == []
            assert list_keys(connection, "b/", "checks") == []
            assert listings.list_closed_keys(connection, "a/", "checks", "a/01", 10).following
            run_round(connection)
            driver.set_progress_handler(None, 0)
            costs.append(len(steps))
    assert costs[1] < 1.2 * costs[0]


@only_sqlite
def test_one_call_decodes_a_bounded_number_of_unmarked_rows(engine, monkeypatch):
    monkeypatch.setattr(listings, "FURTHER_READS", (5,))
    with engine.begin() as connection:
        add_keys(connection, [f"k{each:03}" for each in range(100)], LATER_MS, recovering=None)
        listing = listings.list_closed_keys(connection, "k", "doubts", None, 1)
    assert (listing.closed, listing.following) == ([], listing.unmarked[-1])
    assert len(listing.unmarked) < 10


@only_sqlite
def test_marking_leaves_a_row_that_an_attempt_has_taken_since_the_listing(engine, monkeypatch):
    monkeypatch.setattr(listings, "RIPE_ROWS_MIN", 1)
    with engine.begin() as connection:
        add_keys(connection, ["ripe"], RIPE_MS)
        add_keys(connection, ["unmarked"], RIPE_MS, recovering=None)
        listing = listings.list_closed_keys(connection, "", "checks", None, 10)
        assert (listing.ripe, listing.unmarked) == (["ripe"], ["unmarked"])
        connection.execute(update(records).values(token=2, recovering=1, session="s"))
        listings.update_marks(connection, listing)
        assert connection.scalars(select(records.c.recovering)).all() == [1, 1]


@only_sqlite
async def test_listing_marks_rows_of_earlier_releases_and_outlasts_a_failure_to_do_so(
    url, engine, monkeypatch
):
    def refuse(*_):
        raise overloaded_refusal("the database is busy")

    def read_mark():
        with engine.connect() as connection:
            return connection.scalar(select(due_marks.MARK))

    async def is_marked_by_a_listing():
        assert await hf._read_due_keys("", "checks", None, 10) == ([], None)
        return read_mark() == -LATER_MS

    with engine.begin() as connection:
        add_keys(connection, ["k"], LATER_MS, recovering=None)
    async with holdfast.connect(url) as hf:
        with monkeypatch.context() as patch:
            patch.setattr(listings, "update_marks", refuse)
            assert not await is_marked_by_a_listing()
        await until(is_marked_by_a_listing)


@on_postgres
def test_only_the_search_for_due_keys_uses_their_index(engine):
    """A SQL store has an index of keys that are due for a check, which other listings of keys must not use.

    The test's table statistics make that index look empty, so the query planner would choose it wherever it could.
    """
    plans, queries = {}, []
    with engine.begin() as connection:
        add_keys(connection, [f"k{each}" for each in range(2_000)], None, expires_ms=LATER_MS)
        connection.exec_driver_sql("ANALYZE holdfast_records")
        event.listen(connection, "before_cursor_execute", lambda *args: queries.append(args[2:4]))
        for by in ("pending", "checks"):
            queries.clear()
            listings.list_closed_keys(connection, "k", by, None, 10)
            reads = [each for each in queries if "FROM holdfast_records" in each[0]]
            explained = [connection.exec_driver_sql(f"EXPLAIN {q}", p).all() for q, p in reads]
            plans[by] = {due_index.name in str(list(map(tuple, each))) for each in explained}
    assert plans == {"pending": {False}, "checks": {True}}


async def test_reading_due_keys_adds_the_missing_index_or_names_the_statement(url, engine, caplog):
    async with holdfast.connect(url) as hf:
        with engine.begin() as connection:
            add_keys(connection, ["lost"], None)
            due_index.drop(connection)
        assert len((await hf.closures(by="in_doubt")).closed) == 1
        assert not has_index(engine)
        (lost,), following = await hf._read_due_keys("", "doubts", None, 10)
        assert (lost.key, following) == ("lost", None)
        if engine.name == "mysql":
            await until(lambda: "CREATE INDEX" in caplog.text)
            assert not has_index(engine)
            with engine.begin() as connection:
                statement = caplog.text.partition("run `")[2].rpartition("`")[0]
                connection.exec_driver_sql(statement)
        await until(lambda: asyncio.to_thread(has_index, engine))


@on_postgres
async def test_workers_write_while_the_index_is_built_in_place_of_an_invalid_one(url, engine):
    def is_build_waiting():
        with engine.connect() as connection:
            query = (
                "SELECT 1 FROM pg_stat_progress_create_index WHERE phase LIKE 'waiting for old%%'"
            )
            return connection.exec_driver_sql(query).first()

    async with holdfast.connect(url) as hf:
        with engine.begin() as connection:
            invalid = f"indisvalid = false WHERE indexrelid = to_regclass('{due_index.name}')"
            connection.exec_driver_sql(f"UPDATE pg_index SET {invalid}")  # noqa: S608 - a constant
        with engine.connect().execution_options(isolation_level="REPEATABLE READ") as old:
            old.exec_driver_sql("SELECT 1")
            assert await hf._read_due_keys("", "doubts", None, 10) == ([], None)
            await until(lambda: asyncio.to_thread(is_build_waiting))
            async with hf.lock("k") as grant:
                await grant.complete("r", retain=600)
            assert not has_index(engine)
        await until(lambda: asyncio.to_thread(has_index, engine))


@on_postgres
async def test_role_without_ddl_rights_finds_due_keys_and_logs_the_owners_statement(
    url, engine, caplog
):
    role = f"worker_{secrets.token_hex(4)}"
    script = postgres_tables.build_creation_script("public", [role])
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as owner:
        owner.exec_driver_sql(f"CREATE ROLE {role} LOGIN PASSWORD 'test'")
        try:
            add_keys(owner, ["lost"], None, recovering=None)
            due_index.drop(owner)
            owner.exec_driver_sql(script, execution_options={"no_parameters": True})
            assert not has_index(engine), "the script would have blocked the workers"
            async with holdfast.connect(make_url(url).set(username=role, password="test")) as hf:  # noqa: S106 - of this test
                assert len((await hf._read_due_keys("", "doubts", None, 10))[0]) == 1
                await until(lambda: "have the owner run" in caplog.text)
            owner.exec_driver_sql(caplog.text.partition("owner run `")[2].partition("`")[0])
            assert has_index(engine)
        finally:
            owner.exec_driver_sql(f"DROP OWNED BY {role}; DROP ROLE {role}")
