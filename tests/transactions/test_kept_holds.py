"""Tests that the caller's Django or SQLAlchemy transaction keeps the keys of a `once` call held until it ends."""

from __future__ import annotations

import asyncio
import contextvars
import gc
import threading
from contextlib import nullcontext, suppress

import pytest
import sqlalchemy
from django.db import transaction
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, create_async_engine
from sqlalchemy.orm import Session

import holdfast
from holdfast.contrib.celery import OnceTask, client_of
from holdfast.locks.acquiring import transaction_waits
from holdfast.locks.transactions.statements import StatementWatch
from holdfast.testing import Cluster
from kit.deploys import deploy
from kit.waiting import block_until, until

from ..contrib.celery_tasks.test_celery_outcomes import payments
from .test_transactions import (
    CREATE,
    INSERT,
    KEY,
    Shop,
    ViewFailed,
    both,
    describe_state,
    only_alchemy,
    only_django,
    open_shop,
    rolled_back,
    shop,
    warnings_in,
)

__all__ = ["payments", "shop"]

PAID = {"paid": "o"}


class Refused(Exception):
    """An error that the tests declare as final."""


class Base(orm.DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: orm.Mapped[str] = orm.mapped_column(primary_key=True)


@pytest.fixture
def timed(kind):
    """Yield a `Shop` and the simulated cluster whose virtual clock times its leases."""
    database = kind("sqlite:///:memory:")
    with Cluster() as cluster, cluster.connect_sync() as hf:
        yield Shop(hf, database), cluster
        database.close()


def start_waiting(shop, call, key="orders/o/collect"):
    other = shop.in_other_thread(call)
    block_until(lambda: other.done() or shop.hf.read_lock(key).queue_length)
    assert not other.done()
    return other


def is_held(shop, key="customer"):
    return bool(shop.hf.read_lock(key).holders)


def force_release(shop):
    shop.hf.force_release("orders/o/collect", reason="test", operator="test")


def leave_in_doubt(shop, *orders):
    def time_out(order: str, amount: int = 5) -> dict:
        shop.charges.append(order)
        raise TimeoutError

    for each in orders:
        with pytest.raises(TimeoutError):
            shop.hf.once(KEY, transaction=False)(time_out)(each)


# -- duplicates


@both
@pytest.mark.parametrize("way", ["call", "no recover", "settle"])
def test_duplicate_waits_for_the_commit_and_never_runs_recover(shop, way, caplog):
    recovered = []
    recover = None if way == "no recover" else lambda order, amount: recovered.append(order)
    collect = shop.define(recover=recover)
    with shop.database.begin():
        collect("o")
        other = start_waiting(
            shop, lambda: shop.hf.settle(collect, "o") if way == "settle" else collect("o")
        )
    assert (other.result(50), recovered, shop.totals()) == (PAID, [], (1, 1, "done"))
    assert not warnings_in(caplog)


@both
def test_duplicate_recovers_after_the_rollback_on_postgresql(kind, postgres_url):
    with open_shop(kind, postgres_url, postgres_url) as shop:
        collect = shop.define()
        with rolled_back(shop.database.begin()):
            collect("o")
            other = start_waiting(shop, lambda: collect("o"))
        assert (other.result(50), shop.totals()) == (PAID, (1, 1, "done"))


@both
def test_rollback_frees_the_keys_before_it_returns_without_the_garbage_collector(shop):
    collect = shop.define(lock="customer", wait=0)
    gc.disable()
    try:
        with pytest.raises(ViewFailed), shop.database.begin():  # noqa: PT012 - the view
            collect("o")
            raise ViewFailed
        assert shop.hf.read_lock("orders/o/collect").closed.error == "NotCommitted"
        assert (is_held(shop), collect("o")) == (False, PAID)
    finally:
        gc.enable()


@only_alchemy
def test_collected_session_frees_its_key(shop):
    collect = shop.hf.once(KEY, transaction="session")(lambda order, session: order)
    session = Session()
    session.begin()
    collect("o", session)
    assert shop.state() == "held"
    del session
    gc.collect()
    block_until(lambda: shop.state() == "in_doubt")


@both
@pytest.mark.parametrize("error", [TimeoutError, holdfast.Pending])
def test_failed_call_that_has_written_keeps_its_key_and_can_be_retried(shop, error):
    @shop.hf.once(KEY, recover=shop.find, verify=False, wait=0, **shop.database.options)
    def collect(order: str, amount: int = 5) -> dict:
        shop.charges.append(order)
        shop.book(order)
        raise error

    with shop.database.begin():
        for order in ("o", "p"):
            with pytest.raises(error):
                collect(order)
            assert shop.state(order) == "held"
        assert collect("o") == PAID
    left = "in_doubt" if error is TimeoutError else "pending"
    assert (shop.totals(), shop.state("p")) == ((2, 2, "done"), left)


@only_alchemy
def test_call_in_another_transaction_of_the_thread_is_refused_at_once(shop):
    collect = shop.hf.once(KEY, transaction="session")(lambda order, session: order)
    with Session() as first, Session() as second, first.begin():
        collect("o", first)
        with pytest.raises(holdfast.NotAcquired, match="until an open transaction of the caller"):
            collect("o", second)


@pytest.mark.parametrize("recover", [None, lambda order, session: holdfast.NOT_DONE])
async def test_async_duplicate_waits_for_the_commit(locks, recover):
    charges = []

    async def charge(order: str, session: AsyncSession | None) -> str:
        charges.append(order)
        return order

    async with holdfast.connect(locks.address) as hf, AsyncSession() as session:

        async def is_waiting():
            return (await hf.read_lock("orders/o/collect")).queue_length

        collect = hf.once(
            KEY, transaction="session", recover=recover, verify=False, lock="customer"
        )(charge)
        async with session.begin():
            for order in ("o", "p"):  # each in a task of its own, as under `wait_for`
                await asyncio.create_task(collect(order, session))
            other = asyncio.create_task(collect("o", None))
            await until(is_waiting)
        assert (await other, charges) == ("o", ["o", "p"])


@only_django
def test_transactions_that_take_keys_in_opposite_order_do_not_hang(shop):
    collect = shop.hf.once(KEY, wait=None)(lambda order: order)

    def second():
        with shop.database.begin():
            collect("p")
            return collect("o")

    with shop.database.begin():
        collect("o")
        other = start_waiting(shop, second)
        with pytest.raises(holdfast.Deadlock):
            collect("p")
    assert other.result(50) == "o"


@only_django
def test_unlimited_wait_is_bounded_in_a_transaction_that_keeps_a_key(shop, locks, monkeypatch):
    monkeypatch.setattr(transaction_waits, "KEEPING_WAIT_SECONDS", 0.01)
    collect = shop.define(wait=None)
    with locks.client() as other, other.lock("orders/p/collect"), shop.database.begin():
        collect("o")
        with pytest.raises(holdfast.Deadlock, match="keeps 'orders/o/collect'"):
            collect("p")


# -- further keys


@both
def test_later_calls_borrow_a_further_key_and_their_fences_rise(shop):
    fences = []

    @shop.hf.once(KEY, lock="customer", wait=0, **shop.database.options)
    def collect(order: str) -> None:
        fences.append(holdfast.current_grant().fence_for("customer"))

    with shop.database.begin():
        collect("o")
        with rolled_back(shop.database.savepoint()):
            collect("undone")
        contextvars.Context().run(collect, "p")
        with shop.hf.lock(["customer", "report"]) as grant:
            fences.append(grant.fence_for("customer"))
        with shop.hf.lock("customer") as grant:
            assert (grant.key, grant.fence) == ("customer", fences[-1])
        assert shop.hf.acquire_lock("customer")
        assert shop.hf.release_lock("customer")
        assert shop.in_other_thread(lambda: collect("q")).exception(50).code == "held"
    assert (len(fences), fences) == (4, sorted(set(fences)))
    assert (shop.state(), shop.state("p"), is_held(shop)) == ("done", "done", False)


@only_alchemy
@pytest.mark.parametrize("way", ["once", "lock"])
def test_commit_under_a_borrowed_key_does_not_free_it(shop, way):
    def commit(order: str) -> bool:
        shop.database.session.commit()
        return is_held(shop)

    shop.database.begin()
    shop.define(lock="customer")("o")
    if way == "once":
        assert deploy(shop.hf).once(KEY, lock="customer", **shop.database.options)(commit)("p")
    else:
        assert shop.hf.locked("customer")(commit)("p")
    block_until(lambda: (shop.state(), is_held(shop)) == ("done", False))


@both
def test_keys_of_two_earlier_calls_are_shared_by_one_lock_or_by_nested_ones(shop):
    with shop.database.begin():
        shop.define(lock="payer")("o")
        shop.define(lock="payee")("p")
        with shop.hf.lock(["payer", "payee"]) as grant:
            assert set(grant.keys) == {"payer", "payee"}
        with shop.hf.lock("payer") as outer, shop.hf.lock("payee") as inner:
            assert (outer.key, inner.key) == ("payer", "payee")
    assert (shop.state(), shop.state("p")) == ("done", "done")


@only_django
def test_running_borrower_lends_nothing(shop):
    inner = shop.define(lock="customer")
    outer = deploy(shop.hf).once(KEY, lock="customer")(lambda order: inner("nested"))
    with shop.database.begin():
        inner("o")
        with pytest.raises(holdfast.NotAcquired, match="held by the caller itself"):
            outer("p")


# -- holds that end before the transaction


@both
@pytest.mark.parametrize(("end", "state"), [(nullcontext, "done"), (rolled_back, "in_doubt")])
def test_client_that_closes_inside_the_transaction_leaves_the_key_to_it(
    shop, locks, end, state, caplog
):
    block = shop.database.begin()
    with block if end is nullcontext else end(block):
        with locks.client() as other:
            other.once(KEY, **shop.database.options)(shop.book)("o")
        assert shop.state() == "held"
    assert (shop.state(), warnings_in(caplog)) == (state, [])


@only_django
def test_client_that_closes_inside_the_transaction_on_postgresql_stores_the_result(
    kind, postgres_url, caplog
):
    with open_shop(kind, postgres_url, postgres_url) as shop:
        with shop.database.begin(), holdfast.connect_sync(postgres_url) as other:
            other.once(KEY)(shop.book)("o")
        assert (shop.state(), warnings_in(caplog)) == ("done", [])


@both
def test_result_is_stored_although_the_hold_ended_before_the_commit(timed):
    shop, cluster = timed
    with shop.database.begin():
        shop.define(max_hold=5)("o")
        cluster.advance_sync(60)
        assert shop.state() == "in_doubt"
    assert shop.totals() == (1, 1, "done")


@only_django
def test_key_that_was_reopened_before_the_commit_gets_the_result(shop):
    collect = shop.define(recover=lambda order, amount: holdfast.NOT_DONE)
    with shop.database.begin():
        collect("o")
        force_release(shop)
        shop.in_other_thread(
            lambda: shop.hf.reconcile(collect, older_than=0, reopen_after=0)
        ).result(50)
        assert shop.state() is None
    assert shop.totals() == (1, 1, "done")


@only_django
def test_doubt_of_a_later_attempt_is_logged_and_later_callbacks_run(shop, caplog):
    def time_out(order: str) -> dict:
        raise TimeoutError

    later = shop.hf.once(KEY, recover=lambda order: holdfast.NOT_DONE, verify=False)(time_out)
    called = []
    with shop.database.begin():
        shop.define()("o")
        force_release(shop)
        transaction.on_commit(lambda: called.append(True), shop.database.alias)
        assert isinstance(shop.in_other_thread(lambda: later("o")).exception(50), TimeoutError)
    assert (called, shop.state()) == ([True], "in_doubt")
    assert "has committed, but 'orders/o/collect' may still be in doubt" in caplog.text


@only_django
@pytest.mark.parametrize("is_looked_up", [False, True])
def test_late_outcome_of_a_payment_is_stored_unless_another_call_has_looked(shop, is_looked_up):
    def book(order: str, outcome: holdfast.Outcome) -> None:
        if threading.current_thread() is not threading.main_thread():
            raise ViewFailed

    found = [holdfast.Paid("ch_1"), holdfast.Declined("no_funds")]

    @shop.hf.payment(KEY, find=lambda order: found.pop(), book=book, resend_for=0)
    def collect(order: str) -> holdfast.Outcome:
        raise AssertionError("the lookup has found the payment")

    with shop.database.begin():
        collect("o")
        force_release(shop)
        if is_looked_up:
            error = shop.in_other_thread(lambda: shop.hf.settle(collect, "o")).exception(50)
            assert isinstance(error, ViewFailed)
    assert shop.state() == ("in_doubt" if is_looked_up else "declined")


@only_django
@pytest.mark.parametrize("way", ["retry", "renewals"])
def test_key_is_freed_although_django_skips_its_callback(timed, way):
    shop, cluster = timed
    collect = shop.define()

    def fail():
        raise ViewFailed

    # The exception keeps Django's list of callbacks alive.
    with pytest.raises(ViewFailed) as raised, shop.database.begin():  # noqa: PT012 - the view
        transaction.on_commit(fail, shop.database.alias)
        collect("o")
    assert (raised.type, shop.state()) == (ViewFailed, "held")
    if way == "retry":
        assert shop.define(lock="customer", wait=None)("o") == PAID
    else:
        cluster.advance_sync(10)
    block_until(lambda: shop.state() == ("done" if way == "retry" else "in_doubt"))


@only_django
def test_key_is_held_until_the_last_alias_ends_although_another_has_rolled_back(shop):
    with shop.database.begin():
        with rolled_back(transaction.atomic()):
            shop.define()("o")
        assert shop.state() == "held"
    assert shop.totals() == (1, 1, "in_doubt")


# -- final errors


def define_refusal(shop, write):
    @deploy(shop.hf).once(
        KEY,
        final=Refused,
        recover=lambda order: holdfast.NOT_DONE,
        verify=False,
        **shop.database.options,
    )
    def collect(order: str) -> None:
        shop.charges.append(order)
        write(order)
        raise Refused(order)

    return collect


@both
def test_final_error_with_rows_waits_for_the_commit(shop):
    collect = define_refusal(shop, shop.book)
    with pytest.raises(Refused), shop.database.begin():
        collect("o")
    assert shop.totals() == (1, 0, "in_doubt")
    with shop.database.begin():
        for _ in range(2):
            with pytest.raises(Refused, match=r"^o$"):
                collect("o")
        assert shop.state() == "held"
    assert shop.totals() == (2, 1, "declined")


@both
def test_final_error_is_stored_at_once_if_only_the_caller_has_written(shop):
    def read_and_undo(order):
        shop.database.execute("SELECT count(*) FROM orders")
        with rolled_back(shop.database.savepoint()):
            shop.book(order)

    with pytest.raises(Refused), shop.database.begin():  # noqa: PT012 - the view
        shop.book("earlier")
        define_refusal(shop, read_and_undo)("o")
    assert shop.totals() == (1, 0, "declined")


@only_django
def test_final_error_of_a_celery_task_with_rows_waits_for_the_commit(shop, payments):
    def refuse(*_, **__):
        shop.book("o")
        raise Refused

    payments.define(OnceTask, once_final=Refused)
    payments.body.side_effect, hf = refuse, client_of(payments.app)
    with shop.database.begin():
        for _ in range(2):
            assert isinstance(payments.task.apply(("1", 500)).result, Refused)
        assert describe_state(hf.read_lock("payments/1")) == "held"
    assert (describe_state(hf.read_lock("payments/1")), payments.body.call_count) == ("declined", 1)


@only_alchemy
@pytest.mark.parametrize(("writer", "state"), [("body", "in_doubt"), ("caller", "declined")])
def test_unflushed_object_counts_as_a_write_of_whoever_added_it(shop, writer, state):
    def add(name):
        if name == writer:
            shop.database.session.add(Order(id=name))

    with pytest.raises(Refused), shop.database.begin():  # noqa: PT012 - the view
        add("caller")
        define_refusal(shop, lambda _: add("body"))("o")
    assert shop.state() == state


@pytest.mark.parametrize(
    ("statement", "is_write"),
    [
        ("SELECT COUNT(*) FROM \"update\" WHERE a IN (1) AND b = 'delete(' FOR UPDATE", False),
        ("/* insert */ WITH a AS (SELECT 1) SELECT * FROM a FOR NO KEY UPDATE;", False),
        ("SAVEPOINT a", False),
        ("WITH a AS (UPDATE t SET x = 1 RETURNING x) SELECT * FROM a", True),
        ('SELECT "book_refund"(1)', True),
        ("SELECT 1; TRUNCATE t", True),
        ("SELECT * INTO t FROM u", True),
        ("CALL refund", True),
        ("SELECT ROUND(a), DATE_FORMAT(b, '%Y'), JSON_EXTRACT(c, '$'), IF(d, 1, 2) FROM t", False),
        ("SELECT shop.round(a) FROM t", True),
        ("SELECT round_up_and_book(a) FROM t", True),
    ],
)
def test_statement_on_mysql_counts_as_a_write_unless_it_certainly_reads(statement, is_write):
    watch = StatementWatch("mysql")
    watch.note_statement(statement)
    assert watch.find_last_write(None, None).sql == (statement if is_write else "")


# -- sessions


@only_alchemy
@pytest.mark.parametrize(("is_changed", "state"), [(False, "done"), (True, "in_doubt")])
def test_read_after_the_commit_of_the_body_needs_no_commit(shop, is_changed, state):
    @shop.hf.once(KEY, transaction="session")
    def collect(order: str, session: Session) -> str:
        session.add(row := Order(id=order))
        session.commit()
        found = row.id
        if is_changed:
            row.id = "changed"
        return found

    with Session(shop.database.engine) as session:
        assert collect("o", session) == "o"
    assert shop.totals() == (0, 1, state)


@only_alchemy
def test_write_on_the_cursor_of_the_driver_is_found_on_postgresql(kind, postgres_url, locks):
    with open_shop(kind, postgres_url, locks.address) as shop:

        @shop.hf.once(KEY, transaction="session")
        def collect(order: str, session: Session) -> None:
            session.execute(sqlalchemy.text("SELECT 1"))
            if order == "o":
                session.connection().connection.cursor().execute(INSERT.format(order))

        for order in ("o", "read"):
            with Session(shop.database.engine) as session:
                collect(order, session)
        assert (shop.state(), shop.state("read")) == ("in_doubt", "done")


@only_alchemy
@pytest.mark.parametrize("way", ["binds", "get_bind"])
def test_result_waits_for_a_connection_other_than_bind(shop, way):
    @shop.hf.once(KEY, transaction="session")
    def collect(order: str, session: Session) -> None:
        session.add(Order(id=order))
        session.commit()

    class RoutingSession(Session):
        def get_bind(self, *_, **__):
            return connection

    for order in ("undone", "o"):
        with suppress(ViewFailed), shop.database.engine.begin() as connection:
            with Session(binds={Order: connection}) if way == "binds" else RoutingSession() as it:
                collect(order, it)
            assert shop.state(order) == "held"
            if order == "undone":
                raise ViewFailed
    assert (shop.totals(), shop.state("undone")) == ((0, 1, "done"), "in_doubt")


@only_alchemy
def test_idle_connection_that_has_committed_does_not_keep_the_key(timed):
    shop, cluster = timed
    collect = shop.hf.once(KEY, transaction="session")(lambda order, session: order)
    with shop.database.engine.connect() as connection:
        with connection.begin():
            collect("o", Session(connection))
            cluster.advance_sync(20)
            assert shop.state() == "held"
        assert shop.state() == "done"


async def test_async_session_frees_a_key_before_any_kind_of_rollback_returns(locks, postgres_url):
    async def add(order: str, session: AsyncSession) -> None:
        session.add(Order(id=order))

    engine = create_async_engine(postgres_url)
    async with holdfast.connect(locks.address) as hf, AsyncSession(engine) as session:

        async def read_states():
            return [describe_state(await hf.read_lock(KEY.format(order=each))) for each in "op"]

        collect = hf.once(KEY, transaction="session", lock="customer", wait=0)(add)
        await session.execute(sqlalchemy.text(CREATE))
        await collect("o", session)
        savepoint = await session.begin_nested()
        await collect("p", session)
        await savepoint.rollback()
        assert await read_states() == ["held", "in_doubt"]
        await session.execute(sqlalchemy.text(INSERT.format("twice")))
        session.add(Order(id="twice"))
        with pytest.raises(sqlalchemy.exc.IntegrityError):
            await session.flush()
        assert await read_states() == ["in_doubt", "in_doubt"]
    await engine.dispose()


# -- reconcile


@only_alchemy
def test_reconcile_commits_each_key_and_rolls_back_those_that_fail(shop):
    session = shop.database.session

    def recover(order: str, amount: int = 5) -> dict | holdfast.NotDone:
        session.execute(sqlalchemy.text(INSERT.format(order)))
        if order == "conflict":
            session.add(Order(id=order))  # fails at the commit
        errors = {"fails": TimeoutError, "pending": holdfast.Pending, "refused": Refused}
        if order in errors:
            raise errors[order]
        return {}

    expected = {
        "conflict": ("failed", "in_doubt"),
        "fails": ("failed", "in_doubt"),
        "o": ("settled", "done"),
        "pending": ("pending", "pending"),
        "refused": ("declined", "declined"),
    }
    leave_in_doubt(shop, *expected)
    report = shop.hf.reconcile(shop.define(recover=recover, final=Refused), older_than=0)
    found = {
        it: (each.outcome, shop.state(it)) for it, each in zip(expected, report.keys, strict=True)
    }
    assert (found, session().in_transaction()) == (expected, False)
    assert shop.database.execute("SELECT id FROM orders") == [("o",), ("pending",), ("refused",)]


@only_alchemy
def test_reconcile_commits_the_default_of_the_session_parameter(shop):
    def book(order: str, session=shop.database.session) -> str:
        session.execute(sqlalchemy.text(INSERT.format(order)))
        return "booked"

    collect = shop.hf.once(KEY, transaction="session", recover=book, verify=False)(book)
    collect("o")
    shop.database.session.rollback()
    assert shop.hf.reconcile(collect, older_than=0).settled == ["orders/o/collect"]
    shop.database.session.rollback()
    assert shop.totals() == (0, 1, "done")


@only_alchemy
def test_reconcile_reports_a_result_that_a_hidden_rollback_has_undone(shop):
    def recover(order: str, amount: int = 5) -> dict | holdfast.NotDone:
        session = shop.database.session()
        session.execute(sqlalchemy.text(INSERT.format(order)))
        sqlalchemy.event.listen(
            session, "before_commit", lambda it: it.execute(sqlalchemy.text("ROLLBACK")), once=True
        )
        return {}

    leave_in_doubt(shop, "o")
    (key,) = shop.hf.reconcile(shop.define(recover=recover), older_than=0).keys
    assert (key.outcome, shop.totals()) == ("failed", (1, 0, "in_doubt"))


async def test_async_reconcile_commits_a_scoped_session_for_each_key(locks, postgres_url):
    engine = create_async_engine(postgres_url)
    session = async_scoped_session(lambda: AsyncSession(engine), asyncio.current_task)

    async def book(order: str) -> str:
        await session.execute(sqlalchemy.text(INSERT.format(order)))
        return order

    await session.execute(sqlalchemy.text(CREATE))
    await session.commit()
    async with holdfast.connect(locks.address) as hf:
        collect = hf.once(KEY, transaction=session, recover=book, verify=False, lock="customer")(
            book
        )
        for order in "abc":
            await collect(order)
        await session.close()
        assert len((await hf.reconcile(collect, older_than=0, concurrency=2)).settled) == 3
        assert describe_state(await hf.read_lock("orders/c/collect")) == "done"
    assert await session.scalar(sqlalchemy.text("SELECT count(*) FROM orders")) == 3
    await session.remove()
    await engine.dispose()
