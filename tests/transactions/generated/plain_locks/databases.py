"""The table of accounts, and one worker's access to it through each framework. A method may return an awaitable."""

from __future__ import annotations

import contextlib

import sqlalchemy
from django import db as django_db
from django.db import models
from sqlalchemy import orm
from sqlalchemy.ext import asyncio as sqlalchemy_asyncio

from ...test_transactions import DjangoDatabase
from ..databases import resolve
from .programs import ACCOUNTS, CONNECTION, DJANGO


class Base(orm.DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "accounts"
    name: orm.Mapped[str] = orm.mapped_column(sqlalchemy.String(1), primary_key=True)
    balance: orm.Mapped[int] = orm.mapped_column(sqlalchemy.BigInteger)


class DjangoAccount(models.Model):
    name = models.CharField(primary_key=True, max_length=1)
    balance = models.BigIntegerField()

    class Meta:
        app_label, db_table = "plain_locks", "accounts"


class Bank:
    """A database with the accounts, the application's engine or alias, and an observer's connection."""

    def __init__(self, url, owner, driver, stack, **engine_options):
        url = sqlalchemy.make_url(url)
        self.owner, self.is_async = owner, "async" in driver
        is_mysql = url.get_backend_name() != "postgresql"
        self.has_snapshots = is_mysql and owner != DJANGO and not engine_options
        """Whether transactions run at REPEATABLE READ, the default of MySQL and MariaDB except under Django."""
        observer = sqlalchemy.create_engine(url, isolation_level="AUTOCOMMIT")
        stack.callback(observer.dispose)
        self._observer = stack.enter_context(observer.connect())
        Base.metadata.create_all(self._observer)
        rows = [{"name": each, "balance": 0} for each in ACCOUNTS]
        self._observer.execute(sqlalchemy.insert(Account), rows)
        if owner == DJANGO:
            self._database = DjangoDatabase(url)
            stack.callback(self._database.close)
            return
        create = (
            sqlalchemy_asyncio.create_async_engine if self.is_async else sqlalchemy.create_engine
        )
        self._engine = create(
            url.set(drivername=f"{url.get_backend_name()}+{driver}"), **engine_options
        )

    def reset(self):
        self._observer.exec_driver_sql("UPDATE accounts SET balance = 0")

    def read_balances(self):
        return dict(self._observer.exec_driver_sql("SELECT name, balance FROM accounts").all())

    def open_access(self, program, note_commit):
        """Return the access of one request. It calls `note_commit` after each commit."""
        if self.owner == DJANGO:
            return DjangoAccess(self._database.alias, note_commit)
        if self.owner == CONNECTION:
            return ConnectionAccess(self._engine, note_commit)
        session_class = sqlalchemy_asyncio.AsyncSession if self.is_async else orm.Session
        session = session_class(self._engine, expire_on_commit=program.expires_on_commit)
        return SessionAccess(session, note_commit)

    async def disconnect(self):
        """Close the connections that the calling thread may have used."""
        await resolve(
            self._database.disconnect() if self.owner == DJANGO else self._engine.dispose()
        )


@contextlib.asynccontextmanager
async def enter(manager):
    """Enter a blocking or an asynchronous transaction."""
    if hasattr(manager, "__aenter__"):
        async with manager:
            yield
    else:
        with manager:
            yield


class DjangoAccess:
    """Django's models. An object is always loaded under its lock, because that rule stays with the user."""

    actions, has_unflushed_changes = (), False

    def __init__(self, alias, note_commit):
        self._alias, self._note_commit = alias, note_commit
        self._accounts = DjangoAccount.objects.using(alias)

    def open(self):
        pass

    def close(self):
        pass

    def is_in_transaction(self):
        return django_db.connections[self._alias].in_atomic_block

    @property
    def commits_each_write(self):
        return not self.is_in_transaction()

    @contextlib.asynccontextmanager
    async def begin(self):
        with django_db.transaction.atomic(self._alias):
            yield
            # As the last callback, this one is lost if an earlier one raises.
            django_db.transaction.on_commit(self._note_commit, self._alias)

    def begin_savepoint(self):
        return enter(django_db.transaction.atomic(self._alias))

    def read(self, name):
        return self._accounts.get(name=name).balance

    def write(self, name, balance):
        DjangoAccount(name=name, balance=balance).save(using=self._alias)


class AlchemyAccess:
    """What a session and a connection have in common."""

    commits_each_write, errors = False, (sqlalchemy.exc.InvalidRequestError,)

    def __init__(self, owner, note_commit):
        self._owner, self._note_commit = owner, note_commit

    def is_in_transaction(self):
        return self._owner.in_transaction()

    @contextlib.asynccontextmanager
    async def begin(self):
        async with enter(self._owner.begin()):
            yield
        self._note_commit()

    def begin_savepoint(self):
        return enter(self._owner.begin_nested())

    async def commit(self):
        await resolve(self._owner.commit())
        self._note_commit()

    def rollback(self):
        return self._owner.rollback()

    def close(self):
        return self._owner.close()


class ConnectionAccess(AlchemyAccess):
    actions, has_unflushed_changes = ("commit", "rollback", "close"), False

    def __init__(self, engine, note_commit):
        super().__init__(None, note_commit)
        self._engine = engine

    async def open(self):
        self._owner = await resolve(self._engine.connect())

    def read(self, name):
        return self._owner.scalar(sqlalchemy.select(Account.balance).filter_by(name=name))

    def write(self, name, balance):
        return self._owner.execute(
            sqlalchemy.update(Account).filter_by(name=name).values(balance=balance)
        )


class SessionAccess(AlchemyAccess):
    """A session whose objects stay in its identity map, and whose changes wait for a flush."""

    actions = ("flush", "commit", "rollback", "close")

    def open(self):
        self._objects = {}

    @property
    def has_unflushed_changes(self):
        return bool(self._owner.dirty)

    def flush(self):
        return self._owner.flush()

    async def read(self, name):
        self._objects[name] = await resolve(self._owner.get(Account, name))
        return self._objects[name].balance

    def write(self, name, balance):
        self._objects[name].balance = balance
