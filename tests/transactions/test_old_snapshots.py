"""Tests that no code under a lock reads from a snapshot of MySQL or MariaDB that is older than the grant."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext

import psycopg
import pymysql
import pytest
import sqlalchemy
from django.db import connections
from sqlalchemy import orm, text

import holdfast
from holdfast.locks.transactions.snapshot_watch import reads_snapshot
from kit.deploys import deploy

from .test_transaction_questions import MYSQL, PAID, POSTGRES, READ, define_payment, shop, url
from .test_transactions import (
    KEY,
    AlchemyDatabase,
    DjangoDatabase,
    only_alchemy,
    only_django,
    rolled_back,
    warnings_in,
)

__all__ = ["shop", "url"]

on_both = pytest.mark.parametrize("database", MYSQL)
on_mariadb = pytest.mark.parametrize("database", MYSQL[:1])


def set_level(shop, level):
    """Configure the isolation level as a program would, before its connection opens."""
    database = shop.database
    database.disconnect()
    if isinstance(database, AlchemyDatabase):
        database.engine.dispose()
        database.engine = sqlalchemy.create_engine(database.engine.url, isolation_level=level)
        database.session.configure(bind=database.engine)
        return
    del connections[database.alias]
    settings = connections.settings[database.alias]
    on_postgresql = {"READ COMMITTED": 2, "REPEATABLE READ": 3, "SERIALIZABLE": 4}
    is_mysql = settings["ENGINE"].endswith("mysql")
    settings["OPTIONS"] = {"isolation_level": level if is_mysql else on_postgresql[level]}


def refused():
    return pytest.raises(holdfast.Unsuitable, match="READ COMMITTED")


def is_refused(shop, statement=READ):
    try:
        with shop.hf.lock("k"):
            shop.database.execute(statement)
    except holdfast.Unsuitable:
        return True
    return False


@pytest.mark.parametrize(
    ("statement", "expected"),
    [
        (READ, True),
        ("/* for update */ SELECT 'for update' FROM orders", True),
        ("SET @a = (SELECT count(*) FROM orders)", True),
        ("SELECT * FROM a WHERE id IN (SELECT id FROM b) FOR UPDATE", True),
        ("SELECT count(*) FROM (SELECT id FROM orders FOR UPDATE) AS a", False),
        ("SELECT extract(year FROM day) FROM orders LOCK IN SHARE MODE", False),
        ("SELECT 1 FROM DUAL", False),
        ("DELETE FROM orders", False),
    ],
)
def test_only_a_read_without_a_row_lock_uses_the_snapshot(statement, expected):
    assert reads_snapshot(statement) is expected


@only_alchemy
@on_both
def test_lock_is_refused_at_each_read_of_an_old_snapshot_and_at_no_other_statement(shop):
    hf, database = shop.hf, shop.database
    with database.begin():
        database.execute(READ)
        with hf.lock("k"):
            database.execute(f"{READ} FOR UPDATE")
            shop.book("o")
            for _ in range(2):
                with refused():
                    database.execute(READ)
            shop.in_other_thread(lambda: database.execute(READ)).result(50)
        with hf.lock("file", transaction=False):
            database.execute(READ)
    assert len(database.execute(READ)) == 2


@only_alchemy
@on_mariadb
def test_key_that_nobody_else_has_held_since_the_snapshot_is_not_refused(shop, locks):
    with shop.database.begin():
        assert [is_refused(shop) for _ in range(3)] == [False] * 3
        with locks.client() as other, other.lock("k"):
            pass
        assert is_refused(shop)
    with shop.database.begin():
        with shop.hf.lock("k"):
            shop.book("o")
        shop.database.execute(READ)
        assert not is_refused(shop)


@only_alchemy
@on_both
def test_refusal_depends_on_the_level_and_the_earlier_statements(shop):
    cases = {
        ("READ COMMITTED", READ): False,
        ("READ COMMITTED", "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ", READ): True,
        ("SERIALIZABLE", READ): False,
        ("AUTOCOMMIT", READ): False,
        ("REPEATABLE READ", "SET TRANSACTION ISOLATION LEVEL READ COMMITTED", READ): False,
        ("REPEATABLE READ", "SELECT 1"): False,
        ("REPEATABLE READ", READ, "COMMIT"): False,
        ("REPEATABLE READ", "SAVEPOINT a", READ, "ROLLBACK TO a"): True,
        ("REPEATABLE READ", "START TRANSACTION WITH CONSISTENT SNAPSHOT"): True,
    }
    found = {}
    for case in cases:
        set_level(shop, case[0])
        with shop.database.begin():
            for each in case[1:]:
                shop.database.execute(each)
            found[case] = is_refused(shop)
    assert found == cases


@only_alchemy
@on_both
@pytest.mark.parametrize(
    "statement",
    ["SELECT * FROM orders WHERE id = 'first' FOR UPDATE", "DELETE FROM orders WHERE id = 'first'"],
)
def test_read_after_an_earlier_locking_statement_is_fresh_or_refused(shop, database, statement):
    with shop.database.begin():
        shop.database.execute(statement)
        shop.in_other_thread(lambda: shop.book("other")).result(50)
        if not is_refused(shop):
            assert ("other",) in shop.database.execute(READ)


@only_alchemy
@on_mariadb
def test_reload_does_not_read_an_old_snapshot(shop):
    class Order(orm.declarative_base()):
        __tablename__ = "orders"
        id = orm.mapped_column(sqlalchemy.String, primary_key=True)
        loud_id = orm.column_property(sqlalchemy.func.upper(id))

    session = shop.database.session
    with session.begin():
        order = session.get(Order, "first")
        with shop.hf.lock("k"):
            with refused():
                _ = order.loud_id
            assert session.get(Order, order.id, with_for_update=True).loud_id == "FIRST"


@only_alchemy
@on_mariadb
def test_attempt_is_refused_before_it_starts_and_leaves_its_key_as_it_was(shop):
    hf, database, options = shop.hf, shop.database, shop.database.options
    with pytest.raises(ZeroDivisionError):
        define_payment(hf, lambda: 1 / 0)("unbooked")
    collect, earlier_state = shop.define(), shop.state("unbooked")
    pay = define_payment(hf, lambda: database.execute(READ), **options)
    assert pay("paid") == PAID
    with database.begin():
        database.execute(READ)
        assert pay("paid") == PAID
        calls = [lambda: collect("o"), lambda: pay("o"), lambda: pay("unbooked")]
        for call in (*calls, lambda: hf.settle(pay, "o"), lambda: hf.settle(pay, "paid")):
            with refused():
                call()
        with refused():
            hf.reconcile(pay, older_than=0)
    states = [shop.state(each) for each in ("o", "paid", "unbooked")]
    assert (shop.charges, states) == ([], [None, "done", earlier_state])


@only_alchemy
@on_mariadb
def test_book_may_read_from_the_snapshot_that_find_has_taken(shop):
    def read(order=None):
        shop.database.execute(READ)

    with shop.database.begin():
        assert define_payment(shop.hf, read, read, **shop.database.options)("o") == PAID


@only_alchemy
@on_mariadb
@pytest.mark.parametrize(
    "way", ["connection", "session of another thread", "level set by a listener"]
)
def test_default_level_refuses_an_attempt_unless_the_connection_has_another(shop, way):
    engine = shop.database.engine
    if way == "level set by a listener":
        statement = "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED"
        sqlalchemy.event.listen(engine, "connect", lambda it, _: it.query(statement))
        engine.dispose()
    collect = deploy(shop.hf).once(KEY, transaction="session")(lambda order, session: order)
    with (
        engine.connect() if way == "connection" else nullcontext() as connection,
        orm.Session(engine) as session,
    ):
        if connection:
            connection.execute(text(READ))
        else:
            shop.in_other_thread(lambda: session.execute(text(READ))).result(50)
        with nullcontext() if way == "level set by a listener" else refused():
            assert collect("o", session) == "o"


@only_alchemy
@on_mariadb
def test_attempt_is_refused_only_in_the_task_that_has_the_snapshot(shop, locks):
    async def read_and_call():
        async with holdfast.connect(locks.address) as hf:

            @hf.once(KEY)
            async def collect(order: str) -> str:
                return order

            with shop.database.begin():
                shop.database.execute(READ)
                with refused():
                    await collect("o")
                return await asyncio.create_task(collect("o"))

    assert asyncio.run(read_and_call()) == "o"


@pytest.mark.parametrize(
    ("kind", "database"),
    [
        pytest.param(AlchemyDatabase, "postgres", marks=POSTGRES.marks),
        pytest.param(DjangoDatabase, "postgres", marks=POSTGRES.marks),
        pytest.param(DjangoDatabase, "mariadb", marks=MYSQL[0].marks),
    ],
)
def test_level_that_is_not_watched_gets_no_query_wrapper_or_warning(
    shop, kind, database, caplog, monkeypatch
):
    sent = []
    cursor = psycopg.Cursor if database == "postgres" else pymysql.cursors.Cursor
    execute = cursor.execute

    def record(self, statement, *arguments, **options):
        sent.append(statement)
        return execute(self, statement, *arguments, **options)

    set_level(shop, "REPEATABLE READ" if database == "postgres" else "READ COMMITTED")
    with shop.database.begin():
        shop.database.execute(
            "SET @a = 1" if database == "mariadb" else "SET a.b = 1"
        )  # connects, and takes no snapshot
    monkeypatch.setattr(cursor, "execute", record)
    with shop.database.begin():
        shop.database.execute(READ)
        shop.define()("o")
    assert (sent[0], len(sent), warnings_in(caplog), shop.state()) == (READ, 2, [], "done")
    if kind is DjangoDatabase:
        wrappers = connections[shop.database.alias].execute_wrappers
        assert [type(each).__name__ for each in wrappers] == ["_UseWrapper"]


@only_django
@on_mariadb
@pytest.mark.parametrize("level", ["repeatable read", None])
def test_django_is_refused_only_in_a_transaction_that_has_read_before_the_grant(shop, level):
    set_level(shop, level)
    database, collect = shop.database, shop.define()
    for _ in range(2):
        with database.begin():
            assert not is_refused(shop)
        with database.begin():
            with rolled_back(database.savepoint()):
                database.execute(READ)
            assert (is_refused(shop), is_refused(shop, f"{READ} FOR UPDATE")) == (True, False)
            with refused():
                collect("o")
    database.execute(READ)
    assert (is_refused(shop), shop.state()) == (False, None)
