"""Tests of how Holdfast detects whether an application's transaction has written."""

from __future__ import annotations

import subprocess
import sys
from contextlib import nullcontext, suppress

import pytest
import sqlalchemy
from django.db import connections
from psycopg import sql
from sqlalchemy import orm, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

import holdfast
from holdfast.locks.transactions.statements import StatementWatch
from kit.deploys import deploy
from kit.mysql import to_sqlalchemy_url

from .test_kept_holds import Refused, define_refusal
from .test_transactions import (
    CREATE,
    INSERT,
    KEY,
    AlchemyDatabase,
    both,
    only_alchemy,
    open_shop,
)

READ = "SELECT * FROM orders"
PAID = holdfast.Paid("ch_1")
MYSQL = [
    pytest.param(each, marks=pytest.mark.needs(f"{each}_server")) for each in ("mariadb", "mysql")
]
POSTGRES = pytest.param("postgres", marks=pytest.mark.needs("postgres_server"))
WRITING_FUNCTIONS = {
    "postgres": "CREATE FUNCTION log(text) RETURNS int LANGUAGE sql AS 'INSERT INTO orders VALUES ($1); SELECT 1'",
    "mariadb": "CREATE FUNCTION note(name text) RETURNS int BEGIN INSERT INTO orders VALUES (name); RETURN 1; END",
}
STATEMENTS = {
    "sqlite": (
        "SELECT printf('%s', id), julianday('now') FROM orders",
        "WITH a AS (SELECT 'x') INSERT INTO orders SELECT * FROM a",
    ),
    "postgres": ("SELECT initcap(id) FROM orders FOR UPDATE", "SELECT log('x')"),
    "mariadb": (
        "WITH t(x) AS (SELECT cast(1 AS binary(2))) SELECT ifnull(left(id, 1), year(curdate())) FROM orders, t FOR UPDATE",
        "SELECT note('x')",
    ),
}
"""For each database, a read that looks like a write, and a write that looks like a read."""

ask_each = pytest.mark.parametrize("database", ["sqlite", POSTGRES, MYSQL[0]])


@pytest.fixture
def url(request, database):
    if database == "sqlite":
        return "sqlite:///:memory:"
    found = request.getfixturevalue(f"{database}_url")
    return found if database == "postgres" else to_sqlalchemy_url(found)


@pytest.fixture
def shop(kind, database, url, locks):
    with open_shop(kind, url, locks.address) as made:
        made.define()  # starts the watching
        made.book("first")
        if database in WRITING_FUNCTIONS:
            made.database.execute(WRITING_FUNCTIONS[database])
        yield made


def define_payment(hf, book, find=lambda order: None, **options):
    return deploy(hf).payment(
        KEY, find=find, book=lambda order, outcome: book(), resend_for=60, **options
    )(lambda order: PAID)


# -- writes


@only_alchemy
@ask_each
def test_book_may_read_after_its_commit_but_a_hidden_write_is_quoted(shop, database):
    session, (read, write) = shop.database.session, STATEMENTS[database]

    def run_after_commit(statement):
        shop.book("booked")
        if database == "sqlite":  # the driver begins no transaction before a WITH
            session.execute(text("BEGIN"))
        session.execute(text(statement))

    assert define_payment(shop.hf, lambda: run_after_commit(read))("o") == PAID
    session.remove()
    with pytest.raises(TypeError, match="uncommitted changes") as raised:
        define_payment(shop.hf, lambda: run_after_commit(write))("p")
    assert repr(write) in str(raised.value)
    assert shop.state("p") == "held"
    session.remove()
    assert (shop.state(), shop.state("p")) == ("done", "in_doubt")


@only_alchemy
@ask_each
@pytest.mark.parametrize("is_named", [False, True])
def test_write_in_an_autocommit_session_counts_as_committed_unless_it_follows_a_begin(
    shop, is_named
):
    engine = shop.database.session.get_bind().execution_options(isolation_level="AUTOCOMMIT")
    with orm.Session(engine) as session:
        options = {"transaction": session} if is_named else {}
        collect = define_payment(
            shop.hf, lambda: session.execute(text(INSERT.format(orders.pop()))), **options
        )
        orders = ["p", "o"]
        assert (collect("o"), shop.state()) == (PAID, "done")
        session.execute(text("BEGIN"))
        with nullcontext() if is_named else pytest.raises(TypeError, match="uncommitted changes"):
            collect("p")
        assert shop.state("p") != "done"


@only_alchemy
@ask_each
def test_failed_insert_in_book_is_no_uncommitted_change(shop):
    def book():
        with pytest.raises(sqlalchemy.exc.IntegrityError):
            shop.database.session.execute(text("INSERT INTO orders VALUES ('first')"))

    assert define_payment(shop.hf, book)("o") == PAID


@only_alchemy
@pytest.mark.parametrize("database", ["sqlite"])
@pytest.mark.parametrize("reads", [0, 100])
def test_write_in_book_is_noticed_after_further_reads_and_a_failure(shop, reads):
    session, insert = shop.database.session, text("INSERT INTO orders VALUES (:id)")

    def book():
        session.execute(insert, {"id": "o"})
        for _ in range(reads):
            session.execute(text(STATEMENTS["sqlite"][0]))
        with pytest.raises(sqlalchemy.exc.StatementError, match="value is required"):
            session.execute(insert)

    with pytest.raises(TypeError, match="INSERT INTO orders"):
        define_payment(shop.hf, book)("o")


@both
@ask_each
def test_final_error_waits_for_the_commit_only_after_a_real_write(shop, database):
    for order, statement in zip("op", STATEMENTS[database], strict=True):
        collect = define_refusal(shop, lambda _, it=statement: shop.database.execute(it))
        with suppress(Refused), shop.database.begin():
            if (
                database == "sqlite"
            ):  # the call is not blamed for this, which also begins the driver's transaction
                shop.book(f"caller of {order}")
            collect(order)
    assert (shop.state(), shop.state("p")) == ("declined", "in_doubt")


@only_alchemy
@pytest.mark.parametrize(
    ("database", "function"),
    [("sqlite", "hex"), pytest.param("postgres", "md5", marks=POSTGRES.marks)],
)
def test_refresh_of_a_computed_column_after_the_commit_lets_the_key_become_done(shop, function):
    class Base(orm.DeclarativeBase):
        pass

    class Order(Base):
        __tablename__ = "orders"
        id = orm.mapped_column(sqlalchemy.Text, primary_key=True)
        code = orm.column_property(getattr(sqlalchemy.func, function)(id))

    @deploy(shop.hf).once(KEY, **shop.database.options)
    def collect(order: str) -> str:
        shop.database.session.add(row := Order(id=order))
        shop.database.session.commit()
        return row.code

    assert collect("o")
    assert shop.state() == "done"


async def test_async_session_is_asked_whether_it_has_written(locks, postgres_url):
    engine, (read, write) = create_async_engine(postgres_url), STATEMENTS["postgres"]
    async with holdfast.connect(locks.address) as hf, AsyncSession(engine) as session:
        for each in (CREATE, INSERT.format("first"), WRITING_FUNCTIONS["postgres"]):
            await session.execute(text(each))
        await session.commit()

        async def book(order: str, outcome: holdfast.Outcome) -> None:
            await session.execute(text(read if order == "o" else write))

        @hf.payment(KEY, find=lambda order: None, book=book, resend_for=60)
        async def collect(order: str) -> holdfast.Outcome:
            return PAID

        assert await collect("o") == PAID
        with pytest.raises(TypeError, match="SELECT log"):
            await collect("p")
    await engine.dispose()


def test_answer_does_not_cover_a_statement_that_is_noted_during_the_question():
    watch, (read, write) = StatementWatch("postgresql"), STATEMENTS["postgres"]

    def deny_after_another_tasks_statement():
        watch.note_statement(write)
        return False

    watch.note_statement(read)
    assert watch.find_last_write(None, deny_after_another_tasks_statement).sql == write
    assert watch.find_last_write(None, lambda: True).sql == write


def run_on_driver(shop, statement):
    if isinstance(shop.database, AlchemyDatabase):
        shop.database.session.connection().exec_driver_sql(statement).close()
    else:
        shop.database.execute(statement)


def compose(statement):
    return sql.Composed([sql.SQL(statement)])


class UnhashableText(str):
    __slots__ = ()
    __hash__ = None


class Unreadable:
    def __str__(self, *_):
        raise AssertionError("a listener has read the statement")

    as_string = __str__


@both
@pytest.mark.parametrize("database", [POSTGRES])
@pytest.mark.parametrize("convert", [str, UnhashableText, str.encode, compose])
@pytest.mark.parametrize(
    ("statement", "state"), [(READ, "declined"), ("DELETE FROM orders", "in_doubt")]
)
def test_read_and_write_are_told_apart_in_every_readable_form(shop, convert, statement, state):
    collect = define_refusal(shop, lambda _: run_on_driver(shop, convert(statement)))
    with pytest.raises(Refused), shop.database.begin():
        collect("o")
    assert shop.state() == state


@both
@pytest.mark.parametrize("database", [POSTGRES])
@pytest.mark.parametrize("convert", [str.encode, compose])
@pytest.mark.parametrize(
    ("verb", "totals"), [("ROLLBACK TO", (1, 1, "in_doubt")), ("RELEASE", (1, 2, "done"))]
)
def test_savepoint_is_followed_in_statements_that_are_no_text(shop, convert, verb, totals):
    with shop.database.begin():
        run_on_driver(shop, convert("SAVEPOINT a"))
        shop.define()("o")
        run_on_driver(shop, convert(f"{verb} a"))
    assert shop.totals() == totals


@both
@ask_each
@pytest.mark.parametrize("statement", [None, 5, Unreadable()], ids=["None", "int", "object"])
def test_unreadable_statement_reaches_the_applications_own_hook_and_counts_as_a_write(
    shop, statement
):
    def run(_):
        if isinstance(shop.database, AlchemyDatabase):
            engine, name = shop.database.engine, "before_cursor_execute"
            sqlalchemy.event.listen(engine, name, lambda *_: (statement, ()), retval=True)
            sqlalchemy.event.listen(engine, "do_execute", lambda *_: True)
            run_on_driver(shop, READ)
            return
        connection = connections[shop.database.alias]
        with connection.execute_wrapper(lambda *_: None), connection.cursor() as cursor:
            cursor.execute(statement)

    with pytest.raises(Refused), shop.database.begin():
        define_refusal(shop, run)("o")
    assert shop.state() == "in_doubt"


COUNT_CALLS = """
import cProfile, pstats, holdfast
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

engine, query = create_engine("sqlite://"), text("SELECT 1")

def count(begin):
    for _ in range(2):
        with cProfile.Profile() as profile:
            for _ in range(20):
                with begin() as it:
                    it.execute(query).all()
                    it.commit()
    return pstats.Stats(profile).total_calls / 20

kinds = (lambda: Session(engine), engine.connect)
before = [count(each) for each in kinds]
with holdfast.connect_sync("memory://") as hf, Session(engine) as session:
    options = {"find": None, "book": lambda _: session.execute(query), "resend_for": 0, "transaction": session}
    with session.begin():
        hf.payment("p", **options)(lambda: holdfast.Paid("p"))()
print(*(count(each) - calls for each, calls in zip(kinds, before)))
"""


@pytest.mark.slow
def test_handler_adds_few_calls_to_unrelated_transactions():
    output = subprocess.check_output([sys.executable, "-c", COUNT_CALLS], text=True)  # noqa: S603 - this Python
    of_session, of_connection = map(float, output.split())
    assert (of_session < 68, of_connection < 13) == (True, True), output
