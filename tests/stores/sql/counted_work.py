"""A SQL store whose tables tests fill directly, and which counts the work that the database does for a call."""

from __future__ import annotations

from contextlib import closing, contextmanager

import sqlalchemy as sa

from holdfast.runtime.clock import BootClock
from holdfast.stores.address import parse_store_address
from holdfast.stores.sql import sweeping
from holdfast.stores.sql.calls import listings, reads
from holdfast.stores.sql.dialect import get_dialect
from holdfast.stores.sql.rows import once_codec
from holdfast.stores.sql.rows.details import HoldDetails, encode_details
from holdfast.stores.sql.runner.database import Database
from holdfast.stores.sql.schema import tables
from holdfast.stores.sql.schema.holder_codec import encode_group_id
from holdfast.table.entities import Closure, DoubtDetails
from kit.mysql import to_sqlalchemy_url
from stores.sql.sweeps import make_due
from stores.sql.workload import FAR_FUTURE_MS, HOUR_MS, Workload

TABLES = (tables.locks, tables.sessions, tables.queue, tables.shares, tables.records)
SQLITE_STEPS_PER_CALLBACK = 10


@contextmanager
def open_counted_store(url):
    engine = sa.create_engine(to_sqlalchemy_url(url), poolclass=sa.NullPool)
    with closing(Database(parse_store_address(url))) as database, engine.connect() as admin:
        yield CountedStore(database, admin)


def name_keys(prefix, count):
    """Return long names in key order, so that a scan of an index reads many pages."""
    return [f"{prefix}{number:060}" for number in range(count)]


class CountedStore:
    """Counts SQLite's steps, PostgreSQL's pages (with `pg_stat_statements`), or the rows that MySQL's handlers read."""

    def __init__(self, database, admin):
        self._database, self._admin = database, admin
        self._last_token = 0
        self.kind = admin.dialect.name.replace("mariadb", "mysql")
        if self.kind == "postgresql":
            self._execute(sa.text("CREATE EXTENSION pg_stat_statements"))
            name = admin.engine.url.database
            self._execute(
                sa.text(f"ALTER DATABASE {name} SET plan_cache_mode = force_generic_plan")
            )
        self.workload = Workload(database)

    def _execute(self, statement, rows=None):
        result = self._admin.execute(statement, rows)
        found = result.all() if result.returns_rows else None
        self._admin.commit()
        return found

    def analyze(self):
        """Update a server's statistics. SQLite has none, because the store removes them."""
        if self.kind == "postgresql":
            self._execute(sa.text("ANALYZE"))
        elif self.kind == "mysql":
            self._execute(sa.text(f"ANALYZE TABLE {', '.join(each.name for each in TABLES)}"))

    # -- rows

    def add_sessions(self, ids, **columns):
        row = {"ttl_ms": HOUR_MS, "deadline_ms": FAR_FUTURE_MS, "settled": -1} | columns
        self._execute(sa.insert(tables.sessions), [row | {"id": each} for each in ids])

    def add_locks(self, keys, sessions, ended=None):
        """Add a row for each key. The `sessions` take turns."""
        rows = [
            {"key": key, "token": token, "session": sessions[token % len(sessions)], "ended": ended}
            for token, key in self._draw_tokens(keys)
        ]
        self._execute(sa.insert(tables.locks), rows)

    def add_groups(self, keys, session):
        """Let a group with one member of `session` hold each key."""
        rows = [
            {
                "key": key,
                "token": token,
                "hold_details": encode_details(HoldDetails(token, 1, None)),
            }
            for token, key in self._draw_tokens(keys)
        ]
        groups = [(encode_group_id(row["token"], 0), row) for row in rows]
        self.add_sessions([group for group, _ in groups], ttl_ms=0)
        self._execute(sa.insert(tables.locks), [row | {"session": group} for group, row in groups])
        members = [row | {"group_id": group, "session": session} for group, row in groups]
        self._execute(sa.insert(tables.shares), members)

    def add_waiters(self, keys, session, deadline_ms=FAR_FUTURE_MS):
        row = {"session": session, "names": "[]", "deadline_ms": deadline_ms}
        rows = [row | {"key": key, "number": number} for number, key in self._draw_tokens(keys)]
        self._execute(sa.insert(tables.queue), rows)

    def add_results(self, keys, expires_ms=FAR_FUTURE_MS):
        self._add_records(keys, Closure("", "done", 1, "completed", expires_ms, "1", "d"))

    def add_doubts(self, keys, check_at_ms=None):
        details = DoubtDetails(1, ended_wall_ms=1, check_at_ms=check_at_ms)
        self._add_records(keys, Closure("", "in_doubt", 1, "released", None, None, "d", 0, details))

    def _add_records(self, keys, closure):
        row = once_codec.encode_closure(closure)
        rows = [row | {"key": key, "token": token} for token, key in self._draw_tokens(keys)]
        self._execute(sa.insert(tables.records), rows)

    def _draw_tokens(self, keys):
        first, self._last_token = self._last_token + 1, self._last_token + len(keys)
        return enumerate(keys, first)

    def sweep_twice(self):
        """Run two rounds of the sweep, as if the store itself had drawn the tokens of all rows."""
        self._database.transact(draw_tokens, self._last_token)
        for _ in range(2):
            assert any(self._run_batch() > sweeping.PAUSE_MS for _ in range(100))
        if self.kind == "postgresql":  # as autovacuum would
            self._admin.execution_options(isolation_level="AUTOCOMMIT")
            self._execute(sa.text("VACUUM holdfast_locks"))

    def _run_batch(self):
        self._database.transact(make_due)
        return sweeping.Sweeper(self._database, None, BootClock(), "the store").run_batch()

    # -- calls

    def read(self, work, *arguments):
        return self._database.transact(work, *arguments, read_only=True)

    def count(self, work, *arguments):
        """Return the result of a read-only transaction, and its work. A first run prepares its statements."""
        self.read(work, *arguments)
        if self.kind != "postgresql":
            counter = count_sqlite_steps if self.kind == "sqlite" else count_mysql_rows
            return self.read(counter, work, *arguments)
        self._execute(sa.text("SELECT pg_stat_statements_reset()"))
        result = self.read(work, *arguments)
        pages = "SELECT sum(shared_blks_hit + shared_blks_read) FROM pg_stat_statements"
        return result, int(self._execute(sa.text(pages))[0][0])


def draw_tokens(connection, count):
    get_dialect(connection).draw_tokens(connection, count)


def count_sqlite_steps(connection, work, *arguments):
    callbacks, driver = [], connection.connection.driver_connection
    driver.set_progress_handler(lambda: callbacks.append(None), SQLITE_STEPS_PER_CALLBACK)
    try:
        return work(connection, *arguments), len(callbacks) * SQLITE_STEPS_PER_CALLBACK
    finally:
        driver.set_progress_handler(None, 0)


def count_mysql_rows(connection, work, *arguments):
    def read_counter():
        status = connection.execute(sa.text("SHOW SESSION STATUS LIKE 'Handler%'"))
        counted = ("Handler_read", "Handler_icp_attempts")
        return sum(int(value) for name, value in status if name.startswith(counted))

    before = read_counter()
    return work(connection, *arguments), read_counter() - before


def list_locks(connection, prefix, after, limit):
    keys = reads.keys_in_use(connection, prefix, after, limit)
    return [each.key for each in reads.read_lock_views(connection, keys)] if keys else []


def list_closed(connection, by, prefix, after, limit):
    listing = listings.list_closed_keys(connection, prefix, by, after, limit)
    return [each.key for each in listing.closed]
