"""The databases of the generated programs: one class for each framework, behind a proxy that can lose a connection."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import threading

import sqlalchemy
from django import db as django_db
from sqlalchemy import orm
from sqlalchemy.ext import asyncio as sqlalchemy_asyncio

from holdfast.fencing.transactions import is_in_transaction
from kit.proxy import Proxy
from kit.waiting import block_until

from ..test_transactions import DjangoDatabase
from .programs import (
    CONNECTION,
    DJANGO,
    IN_SAVEPOINT,
    JOINED,
    ON_OUTER_CONNECTION,
    ROUTED,
    SCOPED,
    SESSION,
)

_COLUMNS = "run int, name varchar(20) CHECK (name <> 'invalid'), parent int"
_DEFERRED = "FOREIGN KEY (parent) REFERENCES notes (id) DEFERRABLE INITIALLY DEFERRED"
_SCHEMAS = {
    "postgresql": [
        f"CREATE TABLE notes (id serial PRIMARY KEY, {_COLUMNS}, {_DEFERRED})",
        "CREATE FUNCTION note(int, text) RETURNS int LANGUAGE sql AS 'INSERT INTO notes (run, name) VALUES ($1, $2); SELECT 1'",
    ],
    "mysql": [
        f"CREATE TABLE notes (id int AUTO_INCREMENT PRIMARY KEY, {_COLUMNS})",
        "CREATE FUNCTION note(r int, n text) RETURNS int DETERMINISTIC "
        "BEGIN INSERT INTO notes (run, name) VALUES (r, n); RETURN 1; END",
    ],
    "sqlite": [
        "PRAGMA journal_mode = WAL",
        f"CREATE TABLE notes (id integer PRIMARY KEY, {_COLUMNS}, {_DEFERRED})",
    ],
}
_STATEMENTS = {
    "read": "SELECT count(*) FROM notes WHERE id = 0",
    "call": "SELECT nullif(replace('a', 'b', 'c'), 'a')",
    "write": "INSERT INTO notes (run, name) VALUES ({run}, '{name}')",
    "hidden write": "SELECT note({run}, '{name}')",
    "fail": "INSERT INTO notes (run, name) VALUES ({run}, 'invalid')",
    "deferred": "INSERT INTO notes (run, name, parent) VALUES ({run}, '{name}', -1)",
}
_OWN_STATEMENTS = {
    ("mysql", "call"): "SELECT get_format(DATE, 'ISO')",
    (
        "sqlite",
        "hidden write",
    ): "WITH one AS (SELECT 1) INSERT INTO notes (run, name) VALUES ({run}, '{name}')",
}
_BUSY = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND state <> 'idle' AND pid <> pg_backend_pid()"
_WITHOUT_PREPARING = {
    "psycopg": {"prepare_threshold": None},
    "psycopg_async": {"prepare_threshold": None},
    "asyncpg": {"prepared_statement_cache_size": 0},
}
"""With these arguments, a statement takes the same number of requests in every run."""


class Base(orm.DeclarativeBase):
    pass


class Note(Base):
    __tablename__ = "notes"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    run: orm.Mapped[int]
    name: orm.Mapped[str]


async def resolve(value):
    """Await `value` if it is awaitable, so that the same code serves blocking and asynchronous drivers."""
    return await value if inspect.isawaitable(value) else value


def run_without_loop(coroutine):
    """Run a coroutine that never suspends."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    raise AssertionError("a blocking program has awaited something")


class Server:
    """A database with the table `notes`, its proxy, and an observer's connection that bypasses the proxy."""

    def __init__(self, url, stack):
        self.url = sqlalchemy.make_url(url)
        self.kind = self.url.get_backend_name().replace("mariadb", "mysql")
        engine = sqlalchemy.create_engine(self.url, isolation_level="AUTOCOMMIT")
        stack.callback(engine.dispose)
        self._observer = stack.enter_context(engine.connect())
        for each in (*_SCHEMAS[self.kind], "CREATE INDEX notes_by_run ON notes (run)"):
            self._observer.exec_driver_sql(each)
        self.proxy = None
        if self.kind != "sqlite":
            self.proxy = stack.enter_context(self._run_proxy(self.url.port))
            self.url = self.url.set(port=self.proxy.port)

    @contextlib.contextmanager
    def _run_proxy(self, port):
        loop = asyncio.new_event_loop()
        thread = threading.Thread(target=loop.run_forever)
        thread.start()
        proxy = asyncio.run_coroutine_threadsafe(Proxy(port).__aenter__(), loop).result()
        try:
            yield proxy
        finally:
            asyncio.run_coroutine_threadsafe(proxy.__aexit__(None, None, None), loop).result()
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            loop.close()

    def write_statement(self, action, run, name):
        statement = _OWN_STATEMENTS.get((self.kind, action)) or _STATEMENTS[action]
        return statement.format(run=run, name=name)

    def read_committed(self, run):
        query = sqlalchemy.select(Note.name).where(Note.run == run)
        return frozenset(self._observer.scalars(query))

    def wait_for_abandoned_requests(self):
        """Wait until PostgreSQL has finished the requests of connections that a cancellation has closed."""
        if self.kind == "postgresql":
            block_until(lambda: not self._observer.exec_driver_sql(_BUSY).scalar())


def _has_transaction(driver_connection):
    if hasattr(driver_connection, "in_transaction"):  # SQLite
        return driver_connection.in_transaction
    if hasattr(driver_connection, "is_in_transaction"):  # asyncpg
        return driver_connection.is_in_transaction()
    return bool(is_in_transaction(driver_connection))


class RoutedSession(orm.Session):
    """A session that names its connection only through `get_bind`, as that of Flask-SQLAlchemy does."""

    def get_bind(self, *_, **__):
        return self.info["connection"]


class AlchemyApplication:
    """The engine of an application, and the session or connection of its current request."""

    owners = (SESSION, SESSION, SCOPED, SCOPED, CONNECTION, JOINED, IN_SAVEPOINT, ROUTED)

    def __init__(self, server, driver):
        self.server, self.driver, self.is_async = server, driver, "async" in driver
        create = (
            sqlalchemy_asyncio.create_async_engine if self.is_async else sqlalchemy.create_engine
        )
        url = server.url.set(drivername=f"{server.url.get_backend_name()}+{driver}")
        options = {"connect_args": _WITHOUT_PREPARING.get(driver, {})}
        if server.kind == "mysql":  # at its default level, a read under a lock can be refused
            options["isolation_level"] = "READ COMMITTED"
        self._engine = create(url, pool_size=1, **options)
        self._blocking_engine = getattr(self._engine, "sync_engine", self._engine)
        if server.kind == "sqlite":
            sqlalchemy.event.listen(self._engine, "connect", self._configure_sqlite)
        self._kind = self._owner = self._connection = self._note = None

    @staticmethod
    def _configure_sqlite(connection, _):
        connection.execute("PRAGMA foreign_keys = ON")
        connection.execute("PRAGMA synchronous = OFF")

    @property
    def transaction_option(self):
        return self._owner

    @property
    def owner(self):
        return self._owner() if self._kind == SCOPED else self._owner

    async def start_request(self, owner):
        self._kind, self._connection, self._note = owner, None, None
        if owner not in (SESSION, SCOPED):
            self._connection = await resolve(self._engine.connect())
        if owner in ON_OUTER_CONNECTION:
            await resolve(self._connection.begin())
        self._owner = self._connection if owner == CONNECTION else self._open_session()

    def _open_session(self):
        session_class = sqlalchemy_asyncio.AsyncSession if self.is_async else orm.Session
        if self._kind == SESSION:
            return session_class(self._engine)
        if self._kind == SCOPED:
            scoped = (
                sqlalchemy_asyncio.async_scoped_session if self.is_async else orm.scoped_session
            )
            maker = sqlalchemy_asyncio.async_sessionmaker if self.is_async else orm.sessionmaker
            return scoped(maker(self._engine), scopefunc=lambda: "request")
        if self._kind == ROUTED and self.is_async:
            info = {"connection": self._connection.sync_connection}
            return session_class(sync_session_class=RoutedSession, info=info)
        if self._kind == ROUTED:
            return RoutedSession(info={"connection": self._connection})
        mode = "create_savepoint" if self._kind == IN_SAVEPOINT else "rollback_only"
        return session_class(self._connection, join_transaction_mode=mode)

    async def _replace_session(self):
        await resolve(self._owner.close())
        self._owner = self._open_session()

    async def finish_request(self):
        """Leave the `with` statements of the session and of the connection."""
        try:
            if self.owner is not self._connection:
                await self._leave(self.owner)
        finally:
            if self._connection is not None:
                await self._leave(self._connection)

    async def _leave(self, manager):
        await resolve((manager.__aexit__ if self.is_async else manager.__exit__)(None, None, None))

    def is_in_transaction(self):
        return any(each.in_transaction() for each in (self.owner, self._connection) if each)

    def awaits_rollback(self):
        return not getattr(self.owner, "is_active", True)

    def is_connection_open(self):
        return self._connection is not None and not self._connection.closed

    async def find_connection(self):
        return self._connection or await resolve(self.owner.connection())

    def open_block(self, kind):
        return self.owner.begin() if kind == "begin" else self.owner.begin_nested()

    def act(self, action, run, name):
        if action in ("add", "add invalid"):
            self._note = Note(run=run, name=name if action == "add" else "invalid")
            return self.owner.add(self._note)
        if action == "attribute":
            return self._note and self._call_blocking(lambda: self._note.name)
        if action == "remove":
            return self._owner.remove()
        if action == "repeat":
            return self._replace_session()
        if action.startswith("outer "):
            return getattr(self._connection, action.removeprefix("outer "))()
        if action in ("flush", "commit", "rollback", "close"):
            return getattr(self.owner, action)()
        return self.owner.execute(sqlalchemy.text(self.server.write_statement(action, run, name)))

    def _call_blocking(self, function):
        return sqlalchemy.util.greenlet_spawn(function) if self.is_async else function()

    async def serve_stranger(self):
        """Commit an unrelated request on the pooled connection. Return what was wrong with the pool before, or None."""
        return await resolve(self._call_blocking(self._serve_stranger))

    def _serve_stranger(self):
        engine = self._blocking_engine
        if engine.pool.checkedout():
            return "a connection was not returned"
        with engine.connect() as connection:
            was_open = _has_transaction(connection.connection.driver_connection)
            try:
                connection.exec_driver_sql(_STATEMENTS["read"])
                connection.commit()
            except sqlalchemy.exc.DBAPIError:
                connection.invalidate()
                return "a connection is unusable"
        return "a connection is in a transaction" if was_open else None

    async def close(self):
        await resolve(self._engine.dispose())


class DjangoApplication:
    """A database alias of Django, with a persistent connection."""

    owners, driver, is_async, transaction_option = (DJANGO,), "django", False, True

    def __init__(self, server):
        self.server = server
        self._database = DjangoDatabase(server.url)
        settings = django_db.connections.settings[self._database.alias]
        settings["CONN_MAX_AGE"] = None
        if server.kind == "sqlite":
            settings["OPTIONS"] = {"init_command": "PRAGMA synchronous = OFF"}

    @property
    def _connection(self):
        return django_db.connections[self._database.alias]

    async def start_request(self, _):
        self._connection.close_if_unusable_or_obsolete()

    async def finish_request(self):
        self._connection.close_if_unusable_or_obsolete()

    def is_in_transaction(self):
        connection = self._connection
        has_failed_to_commit = connection.connection is not None and not connection.autocommit
        return connection.in_atomic_block or has_failed_to_commit

    def awaits_rollback(self):
        return False

    def open_block(self, _):
        return self._database.begin()

    def act(self, action, run, name):
        if action == "callback":
            self._connection.on_commit(lambda: self._catch_failed_statement(run))
        else:
            self._database.execute(self.server.write_statement(action, run, name))

    def _catch_failed_statement(self, run):
        with contextlib.suppress(django_db.Error), self._database.begin():
            self.act("fail", run, "")

    async def serve_stranger(self):
        # Django stays in an atomic block if MySQL fails to turn autocommit on.
        if self._connection.in_atomic_block:
            self._connection.close()
            del django_db.connections[self._database.alias]
            return "a connection is unusable"
        driver_connection = self._connection.connection
        was_open = driver_connection is not None and _has_transaction(driver_connection)
        with self._database.begin():
            self._database.execute(_STATEMENTS["read"])
        return "a connection is in a transaction" if was_open else None

    async def close(self):
        self._database.close()
