"""Tests of bookings that the database rolls back although Django or a SQLAlchemy session reports a commit."""

from __future__ import annotations

import contextvars
import gc
import weakref
from contextlib import nullcontext, suppress

import pytest
import sqlalchemy
from django import db
from django.db import transaction
from psycopg import sql
from sqlalchemy.orm import Session

from holdfast.locks.transactions import handlers
from holdfast.locks.transactions.sqlalchemy import tracking
from holdfast.locks.transactions.sqlalchemy.handler_writes import HandlerWrites
from kit.waiting import block_until

from .test_transactions import (
    INSERT,
    KEY,
    ViewFailed,
    both,
    only_alchemy,
    only_django,
    open_shop,
    rolled_back,
    shop,
    warnings_in,
)

__all__ = ["shop"]

DUPLICATE = "INSERT INTO orders VALUES ('o')"


@pytest.fixture
def postgres_shop(kind, postgres_url, locks):
    with open_shop(kind, postgres_url, locks.address) as made:
        yield made


def catch_error(shop, statement=DUPLICATE, block=None):
    with pytest.raises((db.Error, sqlalchemy.exc.DBAPIError)), block or nullcontext():
        shop.database.execute(statement)


def assert_retry_books(shop, collect):
    assert shop.totals() == (1, 0, "in_doubt")
    with shop.database.begin():
        collect("o")
    assert shop.totals() == (1, 1, "done")


@only_django
def test_savepoint_rollback_discards_only_the_later_results(shop):
    collect, alias = shop.define(), shop.database.alias
    with shop.database.begin():
        collect("before")
        savepoint = db.transaction.savepoint_create(alias)
        collect("o")
        collect("again")
        db.transaction.savepoint_rollback(savepoint, alias)
        collect("again")
    assert shop.totals() == (3, 2, "in_doubt")
    assert shop.state("before") == shop.state("again") == "done"


@both
@pytest.mark.parametrize(
    "statements",
    [
        ["/* undo */ rollback transaction to A -- all"],
        ["SAVEPOINT a", "RELEASE a", 'ROLLBACK TO SAVEPOINT "a"'],
        ["ROLLBACK"],
    ],
)
def test_raw_rollback_leaves_the_doubt(shop, statements):
    collect = shop.define()
    with shop.database.begin():
        shop.database.execute("SAVEPOINT a")
        collect("o")
        for each in statements:
            shop.database.execute(each)
    assert_retry_books(shop, collect)


@both
def test_statements_that_keep_the_booking_let_the_key_become_done(shop):
    with shop.database.begin():
        shop.define()("o")
        catch_error(shop)  # SQLite goes on
        for each in ("SELECT '; ROLLBACK'", "SAVEPOINT a", "ROLLBACK TO a", "ROLLBACK TO a"):
            shop.database.execute(each)
    assert shop.totals() == (1, 1, "done")


@both
def test_caught_error_that_rolls_sqlite_back_leaves_the_doubt(shop):
    collect = shop.define()
    with shop.database.begin():
        collect("o")
        catch_error(shop, "INSERT OR ROLLBACK INTO orders VALUES ('o')")
    assert_retry_books(shop, collect)


@both
@pytest.mark.parametrize("is_in_body", [False, True])
def test_caught_error_on_postgresql_leaves_the_doubt_and_warns(postgres_shop, is_in_body, caplog):
    shop = postgres_shop

    @shop.hf.once(KEY, recover=shop.find, verify=False, **shop.database.options)
    def collect(order: str) -> dict:
        shop.charges.append(order)
        booked = shop.book(order)
        if is_in_body:
            catch_error(shop)
        return booked

    with shop.database.begin():
        collect("o")
        if not is_in_body:
            catch_error(shop)
    assert_retry_books(shop, collect)
    (warning,) = warnings_in(caplog)
    assert "a statement failed in its transaction" in warning


@both
def test_error_in_a_later_savepoint_on_postgresql_lets_the_key_become_done(postgres_shop):
    with postgres_shop.database.begin():
        postgres_shop.define()("o")
        catch_error(postgres_shop, block=postgres_shop.database.savepoint())
    assert postgres_shop.totals() == (1, 1, "done")


@only_django
def test_composed_rollback_leaves_the_doubt(postgres_shop):
    collect, database = postgres_shop.define(), postgres_shop.database
    with database.begin():
        database.execute("SAVEPOINT a")
        collect("o")
        database.execute(sql.SQL("SELECT 1; ROLLBACK TO {}").format(sql.Identifier("a")))
    assert_retry_books(postgres_shop, collect)


@only_django
@pytest.mark.parametrize("end", [lambda block: block, rolled_back])
def test_execute_wrapper_goes_with_the_transaction_and_spares_the_callers(shop, end):
    connection = db.connections[shop.database.alias]

    def own(execute, *arguments):
        return execute(*arguments)

    before = list(connection.execute_wrappers)
    with end(shop.database.begin()):
        with connection.execute_wrapper(own):
            shop.define()("o")
            shop.define()("p")
        (left,) = {*connection.execute_wrappers} - {*before}
        assert left is not own
    assert connection.execute_wrappers == before


@only_alchemy
def test_caught_error_in_a_transaction_older_than_the_tracking_leaves_the_doubt(postgres_shop):
    collect = postgres_shop.define()
    with postgres_shop.database.begin():
        postgres_shop.database.execute("SELECT 1")
        tracking._connections.clear()
        tracking._tracked.clear()
        collect("o")
        catch_error(postgres_shop)
    assert_retry_books(postgres_shop, collect)


def define_with_session(shop):
    def book(order: str, session: Session) -> str:
        session.execute(sqlalchemy.text(INSERT.format(order)))
        return order

    @shop.hf.once(KEY, transaction="session", recover=book, verify=False)
    def collect(order: str, session: Session) -> str:
        shop.charges.append(order)
        return book(order, session)

    return collect


def call_in_session(collect, connection, **options):
    with Session(connection, **options) as session:
        collect("o", session)
        session.commit()


@only_alchemy
@pytest.mark.parametrize("mode", ["conditional_savepoint", "create_savepoint"])
def test_session_on_a_connection_waits_for_the_commit_of_the_connection(postgres_shop, mode):
    shop, engine = postgres_shop, postgres_shop.database.engine
    collect = define_with_session(shop)
    with suppress(ViewFailed), engine.begin() as connection:
        call_in_session(collect, connection, join_transaction_mode=mode)
        raise ViewFailed
    with engine.begin() as connection, rolled_back(connection.begin_nested()):
        call_in_session(collect, connection, join_transaction_mode=mode)
    with engine.begin() as connection:
        call_in_session(collect, connection, join_transaction_mode=mode)
        with pytest.raises(sqlalchemy.exc.IntegrityError):
            connection.exec_driver_sql(DUPLICATE)
    with engine.connect() as connection:
        connection.begin()
        call_in_session(collect, connection, join_transaction_mode=mode)
        connection.exec_driver_sql("CREATE TABLE late (id int UNIQUE INITIALLY DEFERRED)")
        connection.exec_driver_sql("INSERT INTO late VALUES (1), (1)")
        with pytest.raises(sqlalchemy.exc.IntegrityError):
            connection.commit()
    block_until(lambda: shop.totals() == (1, 0, "in_doubt"))
    with engine.begin() as connection:
        call_in_session(collect, connection, join_transaction_mode=mode)
        assert shop.state() == "held"
    assert shop.totals() == (1, 1, "done")


@only_alchemy
def test_sessions_on_one_connection_share_a_result_until_it_begins_again(shop):
    collect = shop.hf.once(KEY, transaction="session")(lambda order, session: order)
    with shop.database.engine.connect() as connection:
        with connection.begin():
            call_in_session(collect, connection)
            call_in_session(collect, connection)
            assert shop.state() == "held"
        connection.begin()
        assert shop.state() == "done"


@only_alchemy
def test_session_that_begins_the_transaction_of_its_connection_stores_at_its_commit(shop):
    with shop.database.engine.connect() as connection:
        call_in_session(define_with_session(shop), connection)
        assert shop.state() == "done"


def test_handler_whose_end_an_interrupt_has_skipped_keeps_no_watch():
    def enter_without_exit():
        HandlerWrites(()).watch().__enter__()
        entry = handlers.running_handler.get()
        handlers.running_handlers.discard(entry)
        return entry.list_watches()

    assert contextvars.copy_context().run(enter_without_exit) == []


@only_alchemy
def test_abandoned_connection_with_a_waiting_result_is_collected(postgres_shop):
    connection = postgres_shop.database.engine.connect()
    connection.begin()
    call_in_session(define_with_session(postgres_shop), connection)
    reference = weakref.ref(connection)
    del connection
    gc.collect()
    assert reference() is None
    block_until(lambda: postgres_shop.totals() == (1, 0, "in_doubt"))


@only_django
def test_call_in_a_block_that_must_roll_back_warns_once(shop, caplog):
    with shop.database.begin():
        transaction.set_rollback(True, shop.database.alias)
        shop.hf.once("alert")(lambda: "sent")()
    (warning,) = warnings_in(caplog)
    assert "'alert' stays in doubt, because its atomic() block could only roll back" in warning


@both
def test_call_in_an_aborted_transaction_warns_although_the_caller_rolls_back(postgres_shop, caplog):
    shop = postgres_shop
    with rolled_back(shop.database.begin()):
        catch_error(shop, "SELECT 1 / 0")
        shop.hf.once("alert", **shop.database.options)(lambda: "sent")()
    (warning,) = warnings_in(caplog)
    assert "'alert' stays in doubt, because a statement failed in its transaction" in warning


@only_django
def test_failure_in_a_commit_callback_counts_only_for_a_call_in_that_callback(postgres_shop):
    shop, collect = postgres_shop, postgres_shop.define()

    def collect_another():
        with shop.database.begin():
            collect("other")
            catch_error(shop)

    with shop.database.begin():
        transaction.on_commit(collect_another, shop.database.alias)
        collect("o")
    assert (shop.state("o"), shop.state("other")) == ("done", "in_doubt")
