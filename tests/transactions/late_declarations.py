"""A program that makes a client and calls a `payment` while a listener of the application runs, for each event of SQLAlchemy.

Holdfast's listeners stay until the process ends, so each case runs in a fork. The program prints the cases that fail.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import sys
import threading
import traceback

import pytest
import sqlalchemy
import sqlalchemy.dialects.sqlite
from sqlalchemy import Engine, Pool, event, orm, text
from sqlalchemy.ext.asyncio import AsyncSession

import holdfast
import holdfast.api.blocking.client
import holdfast.locks.transactions.sqlalchemy.session_uses
import holdfast.locks.transactions.sqlalchemy.uses  # imported before the forks, which is faster
import holdfast.payments.function
import holdfast.stores.memory.transport

WITHIN_SECONDS = 50
PAID = holdfast.Paid("ch_1")
INSERT = text("INSERT INTO orders VALUES (NULL)")

SESSION_EVENTS = (
    "after_transaction_create after_begin before_attach after_attach do_orm_execute before_commit"
    " after_commit after_rollback after_transaction_end"
)
CONNECTION_EVENTS = "begin after_cursor_execute commit rollback"
DIALECT_EVENTS = "do_execute do_executemany do_execute_no_params handle_error"
EVENTS = {
    "Session": SESSION_EVENTS,
    "sessionmaker": SESSION_EVENTS,
    "scoped": "after_transaction_create after_begin",
    "session": SESSION_EVENTS,
    "Engine": f"{CONNECTION_EVENTS} {DIALECT_EVENTS} engine_connect",
    "engine": f"{CONNECTION_EVENTS} {DIALECT_EVENTS} reset",
    "Pool": "reset",
}
"""The events that Holdfast may listen to, for each target on which the application can listen."""


class Base(orm.DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)


class Application:
    def __init__(self):
        # Each connection has a database of its own, so no request waits for another.
        self.engine = sqlalchemy.create_engine(
            "sqlite://", poolclass=sqlalchemy.QueuePool, connect_args={"check_same_thread": False}
        )
        event.listen(self.engine, "connect", self._create_table)
        self.sessionmaker = orm.sessionmaker(self.engine)
        self.scoped = orm.scoped_session(self.sessionmaker)
        self.session = self.sessionmaker()

    @functools.cached_property
    def hf(self):
        """The client. Making it adds Holdfast's listeners, so that waits for the first call."""
        return holdfast.connect_sync("memory://")

    @staticmethod
    def _create_table(connection, _entry):
        connection.execute("CREATE TABLE orders (id integer PRIMARY KEY)")

    def find_target(self, name):
        classes = {"Session": orm.Session, "Engine": Engine, "Pool": Pool}
        return classes.get(name) or getattr(self, name)

    def serve_request(self):
        """Fire every event of `EVENTS`."""
        with self.session as session:
            session.add(Order())
            session.execute(INSERT)
            session.connection().exec_driver_sql("INSERT INTO orders VALUES (?)", [(7,), (8,)])
            session.connection().execution_options(no_parameters=True).exec_driver_sql("SELECT 1")
            session.commit()
            with contextlib.suppress(sqlalchemy.exc.OperationalError):
                session.execute(text("SELECT nothing"))
            session.rollback()

    def pay(self, key, book=bool, **options):
        declare = self.hf.payment(
            key, find=None, book=lambda outcome: book(), resend_for=0, **options
        )
        return declare(lambda: PAID)()

    def read_state(self, key):
        lock = self.hf.read_lock(key)
        return "held" if lock.holders else lock.closed.by

    def pay_in_transaction(self, key):
        with self.sessionmaker() as session:
            self.pay(key, lambda: session.execute(INSERT), transaction=session)
            assert self.read_state(key) == "held"
            session.commit()
        assert self.read_state(key) == "done"

    def check_detection(self):
        """Check what the listeners are for, each time with a new session."""
        self.pay_in_transaction("committed")
        with self.sessionmaker() as session:
            session.execute(text("SELECT 1"))
            self.pay("only-read", transaction=session)
            assert self.read_state("only-read") == "done"
        with self.sessionmaker() as session:
            session.execute(INSERT)
            self.pay("rolled-back", transaction=session)
            session.execute(text("ROLLBACK"))
            session.commit()
            assert self.read_state("rolled-back") != "done"
        with self.sessionmaker() as session, pytest.raises(TypeError, match="INSERT"):
            self.pay("uncommitted", lambda: session.execute(INSERT))
        with self.sessionmaker() as session, pytest.raises(TypeError, match="not flushed"):
            self.pay("unflushed", lambda: session.add(Order()))


def listen_for_first_event(target, name, action):
    """Run `action` in a listener, the first time that the event is fired. Return a list that then has an entry."""
    calls = []

    def listener(*_):
        if not calls:
            calls.append(name)
            action()

    event.listen(target, name, listener)
    return calls


def declare_on_another_thread(target, name):
    app, errors = Application(), []

    def declare():
        try:
            app.pay_in_transaction("first")
        except BaseException as error:  # noqa: BLE001 - the main thread asserts that there is none
            errors.append(error)

    def wait_for_declaration():
        thread = threading.Thread(target=declare)
        thread.start()
        thread.join(WITHIN_SECONDS)

    # The pool reports a failed reset only by discarding the connection.
    event.listen(app.engine, "invalidate", lambda _, __, error: errors.append(error))
    calls = listen_for_first_event(app.find_target(target), name, wait_for_declaration)
    app.serve_request()
    assert (calls, errors, app.read_state("first")) == ([name], [], "done")
    app.check_detection()


def call_inside_listener_of_own_session(target, name):
    app = Application()
    calls = listen_for_first_event(
        app.find_target(target), name, lambda: app.pay("first", transaction=app.session)
    )
    app.serve_request()
    assert calls == [name]
    app.check_detection()


def call_inside_listener_of_own_connection(_target, name):
    app = Application()
    with app.engine.connect() as connection, orm.Session(connection) as session:
        session.execute(INSERT)
        calls = listen_for_first_event(
            connection, name, lambda: app.pay("first", transaction=session)
        )
        session.execute(INSERT)
        (session.rollback if name == "rollback" else session.commit)()
    assert calls == [name]
    assert (app.read_state("first") == "done") == (name != "rollback")


def declare_inside_listener_of_async_session(_target, name):
    app = Application()

    async def serve_request():
        async with AsyncSession(sync_session_class=app.sessionmaker.class_) as session:
            session.sync_session.bind = app.engine
            await session.execute(INSERT)
            await session.commit()

    calls = listen_for_first_event(app.sessionmaker, name, lambda: app.hf.once("o")(lambda: 1))
    asyncio.run(serve_request())
    assert calls == [name]
    app.check_detection()


def declare_with_idle_listeners_everywhere(_target, _name):
    app = Application()
    for target, names in EVENTS.items():
        for name in names.split():
            event.listen(app.find_target(target), name, lambda *_: None)
    app.check_detection()
    app.session.execute(INSERT)
    app.pay("own-listeners", transaction=app.session)
    app.session.info.clear()
    app.session.commit()
    assert app.read_state("own-listeners") == "done"


def use_sessions_from_before_the_declaration(target, names):
    _other_tenants = [orm.sessionmaker() for _ in range(100)]
    app = Application()
    for name in names.split():
        event.listen(app.find_target(target), name, lambda *_: None)
    reading, begun = app.sessionmaker(), app.sessionmaker()
    changing = app.sessionmaker(expire_on_commit=False)
    order = Order()
    changing.add(order)
    changing.commit()
    begun.begin()
    app.hf.once("first")(lambda: 1)

    reading.execute(text("SELECT 1"))
    app.pay("only-read", transaction=reading)
    assert app.read_state("only-read") == "done"

    begun.execute(INSERT)
    app.pay("rolled-back", transaction=begun)
    begun.execute(text("ROLLBACK"))
    begun.commit()
    assert app.read_state("rolled-back") == "in_doubt"

    with pytest.raises(TypeError, match="not flushed"):
        app.pay("unflushed", lambda: changing.delete(order))


def declare_inside_listener_of_object_beside_one_of_class(target, name):
    app = Application()
    event.listen(app.find_target(target), name, lambda *_: None)
    calls = listen_for_first_event(app.session, name, lambda: app.pay("late"))
    app.serve_request()
    assert calls
    app.check_detection()


def list_cases(kind):
    if kind == "older sessions":
        events = ("after_begin", "after_transaction_create", "after_begin after_transaction_create")
        return [
            (use_sessions_from_before_the_declaration, target, names)
            for target in ("Session", "sessionmaker")
            for names in events
        ]
    places = [(target, name) for target, names in EVENTS.items() for name in names.split()]
    if kind == "another thread":
        return [(declare_on_another_thread, *each) for each in places]
    own = [each for each in places if each[0] in ("sessionmaker", "session", "Engine")]
    return [
        *((call_inside_listener_of_own_session, *each) for each in own),
        *((call_inside_listener_of_own_connection, "connection", each) for each in ("after_cursor_execute", "commit", "rollback")),
        *((declare_inside_listener_of_async_session, "sessionmaker", each) for each in ("after_transaction_create", "after_begin")),
        *((declare_inside_listener_of_object_beside_one_of_class, each, "after_commit") for each in ("Session", "sessionmaker")),
        (declare_with_idle_listeners_everywhere, "all", "all"),
    ]  # fmt: skip


def passes_in_fork(case, target, name):
    if child := os.fork():
        return os.waitpid(child, 0)[1] == 0
    try:
        case(target, name)
    except BaseException:  # noqa: BLE001 - the child must not return to the parent's loop
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


if __name__ == "__main__":
    for case, target, name in list_cases(sys.argv[1]):
        if not passes_in_fork(case, target, name):
            sys.stdout.write(f"{case.__name__} {target} {name}\n")
            sys.stdout.flush()
