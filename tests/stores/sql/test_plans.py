"""Tests that the cost of a call depends neither on a table's statistics nor on the rows that a long transaction keeps."""

from __future__ import annotations

from contextlib import closing, contextmanager

import pytest
import sqlalchemy as sa

from holdfast.stores.address import parse_store_address
from holdfast.stores.sql.rows.outcomes import ACKNOWLEDGED_KEPT, DELETION_BATCH_SIZE
from holdfast.stores.sql.runner.database import Database
from holdfast.stores.sql.schema import tables
from holdfast.stores.sql.sqlite.statistics import TRANSACTIONS_PER_CHECK
from stores.sql.workload import KINDS, SESSION, Workload, add_rows

OTHER_ROWS = 4_000
PAGES_PER_STATEMENT_MAX = 36
"""More than a statement needs to write two rows with their index entries, and less than an index on `OTHER_ROWS` names has."""
PAGES_OF_NEW_ATTEMPT = 18
"""What the fast path's grant of an attempt may add for its third row. A scan of an index would exceed that too."""


@pytest.fixture
def admin(counting_server):
    """Yield a connection in autocommit mode to an empty database."""
    url = counting_server.new_database()
    engine = sa.create_engine(url, poolclass=sa.NullPool, isolation_level="AUTOCOMMIT")
    with engine.connect() as connection:
        connection.exec_driver_sql("CREATE EXTENSION pg_stat_statements")
        yield connection
    counting_server.drop_database(url)


def open_database(admin):
    address = admin.engine.url.render_as_string(hide_password=False)
    return closing(Database(parse_store_address(address)))


def count_pages(admin, work, *arguments):
    """Run `work`, and return each statement that it has sent, with the sums of its `calls`, `rows` and `pages`."""
    admin.exec_driver_sql("SELECT pg_stat_statements_reset()")
    work(*arguments)
    return admin.exec_driver_sql(
        "SELECT query, calls, rows, shared_blks_hit + shared_blks_read AS pages FROM pg_stat_statements"
    ).all()


def find_expensive_statements(admin, workload):
    """Make every kind of call, and return the statements that read too many pages, besides one for each of their rows."""
    statements = count_pages(admin, workload.run_all)
    assert len(statements) > len(KINDS)
    pages = {each.query: (each.pages - each.rows) // each.calls for each in statements}
    return {
        query: count
        for query, count in pages.items()
        if count > PAGES_PER_STATEMENT_MAX + PAGES_OF_NEW_ATTEMPT * ("new_attempt" in query)
    }


def keep_empty(admin, workload):
    pass


def add_one_row(admin, workload):
    add_rows(admin, [OTHER_ROWS])


def use_briefly(admin, workload):
    workload.run_all()


def add_dead_rows(admin, workload):
    """Leave pages without a live row. The planner then expects no rows in a table of any size."""
    add_one_row(admin, workload)
    for table in (tables.locks, tables.queue, tables.records, tables.generations, tables.shares):
        admin.execute(sa.delete(table))


@pytest.mark.parametrize("plans", ["generic", pytest.param("custom", marks=pytest.mark.release)])
@pytest.mark.parametrize(
    "prepare_tables",
    [
        add_dead_rows,
        *(
            pytest.param(each, marks=pytest.mark.release)
            for each in (keep_empty, add_one_row, use_briefly)
        ),
    ],
)
def test_no_statement_scans_a_table_that_was_analyzed_while_small(admin, prepare_tables, plans):
    name = admin.engine.url.database
    admin.exec_driver_sql(f"ALTER DATABASE {name} SET plan_cache_mode = force_{plans}_plan")
    with open_database(admin) as database:
        workload = Workload(database)
        prepare_tables(admin, workload)
        admin.exec_driver_sql("ANALYZE")
        workload.run_all()
        add_rows(admin, range(OTHER_ROWS))
        assert find_expensive_statements(admin, workload) == {}


@contextmanager
def keep_snapshot(admin):
    """Keep PostgreSQL from removing dead rows, as pg_dump does."""
    with admin.engine.connect().execution_options(isolation_level="REPEATABLE READ") as dump:
        dump.exec_driver_sql("SELECT 1")
        yield


def test_calls_on_new_keys_do_not_read_the_rows_that_a_long_transaction_keeps(admin):
    with open_database(admin) as database:
        workload = Workload(database)
        with keep_snapshot(admin):
            add_rows(admin, range(OTHER_ROWS))
            admin.execute(sa.delete(tables.queue))
            request = {"session": SESSION, "names": "[]", "state": "granted", "outcome": "x" * 200}
            ids = workload.skip_request_ids(OTHER_ROWS)
            admin.execute(sa.insert(tables.requests), [request | {"request_id": n} for n in ids])
            admin.exec_driver_sql("ANALYZE")
            workload.run_all()
            kept = sa.select(sa.func.count()).where(tables.requests.c.session == SESSION)
            assert admin.scalar(kept) <= ACKNOWLEDGED_KEPT + DELETION_BATCH_SIZE
            assert find_expensive_statements(admin, workload) == {}


def test_permit_on_a_busy_key_adds_no_more_index_entries_than_a_lock(admin):
    def count_entries(kind):
        workload.run(kind, kind.__name__)
        before = admin.exec_driver_sql(query).scalar()
        for _ in range(5):
            workload.run(kind, kind.__name__)
        return admin.exec_driver_sql(query).scalar() - before

    admin.exec_driver_sql("CREATE EXTENSION pageinspect")
    query = "SELECT live_items FROM bt_page_stats('holdfast_locks_pkey', 1)"
    with open_database(admin) as database:
        workload = Workload(database)
        with keep_snapshot(admin):
            assert count_entries(Workload.semaphore) == count_entries(Workload.lock) == 5


@pytest.mark.slow
@pytest.mark.parametrize("is_connected_first", [True, False])
def test_no_statement_scans_a_sqlite_table_that_was_analyzed_while_small(
    tmp_path, is_connected_first
):
    url = f"sqlite:///{tmp_path / 'shop.db'}"
    engine = sa.create_engine(url, poolclass=sa.NullPool)
    with closing(Database(parse_store_address(url))) as database:
        workload = Workload(database)
        with engine.begin() as connection:
            add_one_row(connection, workload)
            connection.exec_driver_sql("CREATE TABLE orders AS SELECT 1")
            connection.exec_driver_sql("ANALYZE")
            add_rows(connection, range(OTHER_ROWS))
        with closing(Database(parse_store_address(url))) as later:
            if is_connected_first:
                for _ in range(TRANSACTIONS_PER_CHECK):
                    workload.run(Workload.lock)
            else:
                workload = Workload(later)
            steps = workload.call(count_sqlite_steps)
            workload.run_all()
    assert len(steps) > len(KINDS)
    assert {query: count for query, count in steps.items() if count > 2 * OTHER_ROWS} == {}
    with engine.connect() as connection:
        assert connection.exec_driver_sql("SELECT tbl FROM sqlite_stat1").all() == [("orders",)]


def count_sqlite_steps(connection):
    """Return a dict that gets each later statement of `connection`, with its virtual machine's steps. A scan takes 3 per row."""
    steps, interval = {}, 100

    def begin_statement(query):
        steps.pop(query, None)
        steps[query] = 0

    def add_steps():
        steps[next(reversed(steps))] += interval

    driver = connection.connection.driver_connection
    driver.set_trace_callback(begin_statement)
    driver.set_progress_handler(add_steps, interval)
    return steps
