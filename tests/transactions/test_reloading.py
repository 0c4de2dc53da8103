"""Tests that code under a lock sees what the previous holder committed, although SQLAlchemy had loaded the rows before."""

from __future__ import annotations

import asyncio
import gc
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass

import pytest
from sqlalchemy import (
    JSON,
    ForeignKey,
    NullPool,
    String,
    create_engine,
    event,
    exc,
    insert,
    make_url,
    orm,
    select,
    text,
    update,
)
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.ext.mutable import MutableDict
from sqlalchemy.orm import Mapped, Session, mapped_column, relationship, selectinload

import holdfast
from holdfast.locks.transactions.sqlalchemy import loaded_objects, reloading
from kit.mysql import to_sqlalchemy_url


class Base(orm.DeclarativeBase):
    registry = orm.registry(type_annotation_map={str: String(20)})


@dataclass
class Range:
    low: int
    high: int


class Account(Base):
    __tablename__ = "accounts"
    id: Mapped[int] = mapped_column(primary_key=True)
    kind: Mapped[str] = mapped_column(default="plain")
    name: Mapped[str] = mapped_column(default="old")
    balance: Mapped[int] = mapped_column(default=0)
    limits: Mapped[Range] = orm.composite(
        mapped_column("low", default=0), mapped_column("high", default=0)
    )
    settings: Mapped[dict] = mapped_column(MutableDict.as_mutable(JSON), default=dict)
    note: Mapped[str] = mapped_column(default="old", deferred=True)
    secret: Mapped[str] = mapped_column(default="old", deferred=True, deferred_raiseload=True)
    rank: Mapped[int] = orm.query_expression()
    cards: Mapped[list[Card]] = relationship(cascade="all, delete-orphan", order_by="Card.number")
    guarded_cards: Mapped[list[Card]] = relationship(lazy="raise", viewonly=True)
    __mapper_args__ = {"polymorphic_on": "kind", "polymorphic_identity": "plain"}  # noqa: RUF012 - SQLAlchemy's convention


class Savings(Account):
    __tablename__ = "savings"
    id: Mapped[int] = mapped_column(ForeignKey("accounts.id"), primary_key=True)
    rate: Mapped[int] = mapped_column(default=0)
    __mapper_args__ = {"polymorphic_identity": "savings"}  # noqa: RUF012 - SQLAlchemy's convention


class Card(Base):
    __tablename__ = "cards"
    bank: Mapped[str] = mapped_column(primary_key=True, default="b")
    number: Mapped[int] = mapped_column(primary_key=True)
    account_id: Mapped[int] = mapped_column(ForeignKey("accounts.id"))
    spent: Mapped[int] = mapped_column(default=0)
    account: Mapped[Account] = relationship(viewonly=True)


class Document(Base):
    __tablename__ = "documents"
    id: Mapped[int] = mapped_column(primary_key=True)
    words: Mapped[int] = mapped_column(default=0)
    version: Mapped[int] = mapped_column()
    __mapper_args__ = {"version_id_col": version}  # noqa: RUF012 - SQLAlchemy's convention


DEPOSIT = "UPDATE accounts SET balance = balance + 10"
ADD_CARD = "INSERT INTO cards VALUES ('b', 2, 1, 0)"
REMOVE_ACCOUNT = "DELETE FROM accounts WHERE id = 3"


class Bank:
    """A database with three accounts, of which the first has a card and the second is a savings account."""

    def __init__(self, url):
        self.engine = create_engine(url, poolclass=NullPool)
        Base.metadata.create_all(self.engine)
        with Session(self.engine) as session, session.begin():
            first = Account(id=1, cards=[Card(number=1)])
            session.add_all([first, Savings(id=2), Account(id=3), Document(id=1)])

    def commit(self, *statements):
        """Commit statements as the previous holder of the lock."""
        with self.engine.begin() as connection:
            for each in statements:
                connection.exec_driver_sql(each)

    def read(self, query):
        with self.engine.connect() as connection:
            return connection.exec_driver_sql(query).all()

    def add_accounts(self, count):
        with Session(self.engine) as session, session.begin():
            session.execute(insert(Account.__table__), [{"id": 10 + it} for it in range(count)])


@contextmanager
def record_statements(engine):
    statements = []

    def record(_, __, statement, *___):
        statements.append(statement)

    event.listen(engine, "before_cursor_execute", record)
    yield statements
    event.remove(engine, "before_cursor_execute", record)


def in_other_thread(function):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function).result(50)


# -- blocking sessions


@pytest.fixture
def hf(locks):
    with locks.client() as client:
        yield client


@pytest.fixture
def bank(hf, tmp_path):
    return Bank(f"sqlite:///{tmp_path}/bank.db")


@pytest.fixture
def session(bank):
    with Session(bank.engine) as made:
        yield made


def read_in_block(hf, read, **options):
    with hf.lock("k", **options):
        return read()


def read_after_acquire_lock(hf, read):
    assert hf.acquire_lock("k")
    try:
        return read()
    finally:
        hf.release_lock("k")


def read_in_lookup(hf, read):
    pay = hf.payment(
        "k", find=lambda: holdfast.Paid(str(read())), book=lambda _: None, resend_for=0
    )
    return int(pay(lambda: holdfast.Paid("0"))().reference)


WAYS = {
    "lock": read_in_block,
    "reader": lambda hf, read: read_in_block(hf, read, mode="shared"),
    "locked": lambda hf, read: hf.locked("k")(read)(),
    "acquire_lock": read_after_acquire_lock,
    "once": lambda hf, read: hf.once("k")(read)(),
    "payment": read_in_lookup,
}


@pytest.mark.parametrize("way", WAYS)
def test_each_way_to_lock_shows_the_committed_row(hf, bank, session, way):
    account = session.get(Account, 1)
    bank.commit(DEPOSIT)
    assert WAYS[way](hf, lambda: account.balance) == 10


def test_option_false_reloads_nothing(hf, bank, session):
    account = session.get(Account, 1)
    bank.commit(DEPOSIT)
    assert read_in_block(hf, lambda: account.balance, transaction=False) == 0


def test_session_of_another_thread_is_reloaded_if_named_and_else_by_its_first_query(
    hf, bank, session
):
    account = in_other_thread(lambda: session.get(Account, 1))
    bank.commit(DEPOSIT)
    with hf.lock("unnamed"):
        assert "balance" in vars(account)
        assert session.scalar(select(Account).filter_by(id=1)).balance == 10
    bank.commit(DEPOSIT)
    assert read_in_block(hf, lambda: account.balance, transaction=session) == 20


@pytest.mark.parametrize(
    "next_step", [Session.commit, lambda it: it.get(Account, 3)], ids=["commit", "query"]
)
def test_session_of_another_thread_is_refused_only_if_it_overwrites_a_newer_value(
    hf, bank, session, next_step
):
    account = in_other_thread(lambda: session.get(Account, 1))
    bank.commit(DEPOSIT)
    with hf.lock("k"):
        account.name = "new"
        next_step(session)
    session.commit()
    assert in_other_thread(lambda: account.balance) == 10
    bank.commit(DEPOSIT)
    with hf.lock("k"):
        session.get(Account, 1).balance += 10
        with pytest.raises(holdfast.Unsuitable, match=r"Account\.balance .* transaction="):
            next_step(session)
    session.rollback()
    assert bank.read("SELECT name, balance FROM accounts WHERE id = 1") == [("new", 20)]


def test_session_that_keeps_its_objects_is_reloaded_by_its_latest_user(hf, bank):
    with Session(bank.engine, expire_on_commit=False) as session:
        with session.begin():
            account = session.get(Account, 1)
        bank.commit(DEPOSIT)
        with hf.lock("k"), session.begin():
            assert account.balance == 10
        in_other_thread(session.commit)
        with hf.lock("k"):
            assert "balance" in vars(account)


def test_unflushed_changes_stay_and_the_other_attributes_are_reloaded(hf, bank, session):
    account = session.get(Account, 1)
    account.cards[0].spent, account.name = 5, "new"
    bank.commit(DEPOSIT)
    with hf.lock("k"):
        session.add(half_built := Card(number=7))
        account.balance += 10
        half_built.account_id = 3
        session.commit()
    assert bank.read("SELECT name, balance FROM accounts WHERE id = 1") == [("new", 20)]
    assert bank.read("SELECT spent FROM cards WHERE number = 1") == [(5,)]


def test_block_that_changes_nothing_keeps_no_lock_for_an_earlier_change(hf, session):
    session.get(Account, 1).name = "new"
    with hf.lock("k"):
        pass
    assert not hf.read_lock("k").holders


def test_object_that_has_moved_to_another_collection_is_no_orphan(hf, bank, session):
    first, third = session.get(Account, 1), session.get(Account, 3)
    third.cards.append(first.cards.pop())
    with hf.lock("k"):
        session.commit()
    assert bank.read("SELECT account_id FROM cards") == [(3,)]


def test_change_of_a_versioned_object_still_meets_its_conflict(hf, bank, session):
    document = session.get(Document, 1)
    document.words += 1
    bank.commit("UPDATE documents SET words = 5, version = 2")
    with pytest.raises(orm.exc.StaleDataError), hf.lock("k"):
        session.commit()


def test_version_counter_still_guards_a_value_from_before_the_lock(hf, bank, session):
    document = session.get(Document, 1)
    words = document.words
    bank.commit("UPDATE documents SET words = 5, version = 2")
    with hf.lock("k"):
        document.words = words + 1
        with pytest.raises(orm.exc.StaleDataError):
            session.commit()
    session.rollback()
    assert document.words == 5
    bank.commit("UPDATE documents SET words = 7, version = 3")
    with hf.lock("k"):
        document.words += 1
        session.commit()
    assert bank.read("SELECT words, version FROM documents") == [(8, 4)]


def test_deleted_row_is_not_found(hf, bank, session):
    account = session.get(Account, 3)
    bank.commit(REMOVE_ACCOUNT)
    assert read_in_block(hf, lambda: session.get(Account, account.id)) is None


def test_attributes_that_cannot_load_on_access_stay_readable(hf, bank, session):
    options = (
        selectinload(Account.guarded_cards),
        orm.undefer(Account.secret),
        orm.with_expression(Account.rank, Account.id + 6),
    )
    account = session.scalar(select(Account).filter_by(id=1).options(*options))
    bank.commit(ADD_CARD, "UPDATE accounts SET secret = 'new', high = 9")
    with hf.lock("k"):
        assert (len(account.guarded_cards), account.secret) == (2, "new")
        assert (account.rank, account.limits) == (7, Range(0, 9))


@pytest.mark.parametrize("is_closed", [True, False])
def test_block_that_uses_no_database_leaves_objects_readable_after_their_session(
    hf, bank, is_closed
):
    session = Session(bank.engine, expire_on_commit=False)
    account = session.get(Account, 1, options=[selectinload(Account.cards)])
    session.commit()
    with record_statements(bank.engine) as statements:
        for key in "ab":
            with hf.lock(key):
                assert account.id == 1
    if is_closed:
        session.close()
    del session
    gc.collect()
    assert (account.name, account.cards[0].spent, statements) == ("old", 0, [])


def add_in_sql(session, account):
    account.balance = Account.balance + 1
    session.flush()


@pytest.mark.parametrize(
    "outdate",
    [
        lambda session, _: session.commit(),
        lambda session, _: session.execute(update(Account).values(balance=5)),
        add_in_sql,
    ],
    ids=["commit", "update", "expression"],
)
def test_detached_object_gets_no_value_back_that_the_application_has_outdated(hf, session, outdate):
    account = session.get(Account, 1)
    with hf.lock("k"):
        outdate(session, account)
    session.close()
    with pytest.raises(orm.exc.DetachedInstanceError):
        _ = account.balance


def test_grant_to_another_thread_reloads_nothing_under_this_lock(hf, session):
    with hf.lock("k"):
        account = session.get(Account, 1)
        in_other_thread(hf.locked("other")(lambda: None))
        session.get(Account, 3)
        assert "name" in vars(account)


def test_reentry_and_borrowed_key_reload_nothing(hf, session):
    with hf.lock("k", reentrant=True):
        account = session.get(Account, 1)
        with hf.lock("k", reentrant=True):
            assert "name" in vars(account)
        account.balance += 1
        session.flush()
    with hf.lock("k"):
        assert "name" in vars(account)


def test_streamed_query_with_related_objects_still_runs(hf, session):
    query = select(Account).options(selectinload(Account.cards)).execution_options(yield_per=2)
    with hf.lock("k"):
        assert sum(len(each.cards) for each in session.scalars(query)) == 1


@pytest.mark.parametrize("count", [50, pytest.param(3000, marks=pytest.mark.release)])
def test_key_for_each_object_takes_one_read_for_each(hf, bank, session, count):
    bank.add_accounts(count)
    accounts = session.scalars(select(Account).where(Account.id >= 10)).all()
    bank.commit(DEPOSIT)
    with record_statements(bank.engine) as statements:
        total = sum(hf.locked(f"accounts/{it.id}")(lambda it=it: it.balance)() for it in accounts)
    assert (total, len(statements)) == (10 * count, count)


@pytest.mark.parametrize("autobegin", [True, False])
def test_reading_an_expired_attribute_leaves_a_session_without_a_transaction(hf, bank, autobegin):
    with Session(bank.engine, expire_on_commit=False, autobegin=autobegin) as session:
        with session.begin():
            accounts = session.scalars(select(Account).options(selectinload(Account.cards))).all()
        for each in accounts:
            with hf.lock(f"{each.name}/{len(each.cards)}"), session.begin():
                each.balance += 1
    assert bank.read("SELECT sum(balance) FROM accounts") == [(3,)]


@pytest.mark.parametrize("locking", [True, {"read": True}])
def test_refresh_that_locks_its_row_still_begins_a_transaction(hf, bank, locking):
    with Session(bank.engine, expire_on_commit=False) as session:
        with session.begin():
            first, savings = session.get(Account, 1), session.get(Savings, 2)
        with hf.lock("k"):
            assert (savings.rate, session.in_transaction()) == (0, False)
            session.refresh(first, with_for_update=locking)
            assert session.in_transaction()


def test_session_without_a_transaction_rolls_back_no_writes_on_a_shared_connection(hf):
    Base.metadata.create_all(engine := create_engine("sqlite://"))
    with Session(engine, expire_on_commit=False) as idle, Session(engine) as writer:
        with idle.begin():
            idle.add(account := Account(id=1))
        with hf.lock("k"):
            writer.add(Account(id=2))
            writer.flush()
            assert account.name == "old"
            writer.commit()
        assert writer.scalars(select(Account.id)).all() == [1, 2]
    engine.dispose()


def test_values_that_a_block_has_not_used_are_back_after_it(hf, bank, session):
    account, deleted = session.get(Account, 1), session.get(Account, 3)
    bank.commit(DEPOSIT, REMOVE_ACCOUNT)
    with hf.lock("outer"), hf.lock("inner"):
        pass
    assert (vars(account)["name"], deleted.name) == ("old", "old")
    assert read_in_block(hf, lambda: account.balance) == 10


def test_no_value_comes_back_while_another_grant_needs_it_fresh(hf, bank, session):
    first, second, third = (session.get(Account, each) for each in (1, 2, 3))
    bank.commit(DEPOSIT)
    with hf.lock("outer"):
        read_in_block(hf, int)
        assert first.balance == 10
        assert hf.acquire_lock("later")
    assert second.balance == 10
    hf.release_lock("later")
    with hf.lock("k"):
        first.name = "new"
    assert read_in_block(hf, lambda: third.balance) == 10


def test_deleted_object_stays_readable_with_its_latest_values(hf, bank, session):
    account = session.get(Account, 1)
    card = account.cards[0]
    document = session.get(Document, 1)
    bank.commit("UPDATE documents SET words = 5")
    with hf.lock("k"):
        session.delete(document)
        session.flush()
        assert document.words == 5
        account.cards.clear()
        session.commit()
    assert (document.words, card.spent) == (5, 0)


@pytest.mark.filterwarnings("ignore:This collection has been invalidated")
@pytest.mark.parametrize("is_read_again", [False, True])
def test_collection_in_a_variable_can_still_be_changed(hf, bank, session, is_read_again):
    account = session.get(Account, 1)
    cards = account.cards
    bank.commit(ADD_CARD)
    with hf.lock("k"):
        assert not is_read_again or len(account.cards) == 2
        cards.pop()
        session.flush()
        cards.append(Card(number=3))
        session.commit()
    assert bank.read("SELECT number, account_id FROM cards ORDER BY 1") == [(2, 1), (3, 1)]


@pytest.mark.parametrize("name", ["before_flush", "after_flush", "before_commit", "after_commit"])
def test_listener_can_take_a_lock(hf, bank, session, name):
    account, seen = session.get(Account, 1), []
    event.listen(session, name, lambda *_: seen.append(read_in_block(hf, lambda: account.name)))
    account.balance += 1
    session.commit()
    assert (seen, bank.read("SELECT sum(balance) FROM accounts")) == (["old"], [(1,)])


@pytest.fixture
def many(hf, bank, session):
    """The accounts of a session that is so large that a grant looks only at the objects that have been loaded again."""
    bank.add_accounts(loaded_objects.SCANNED_OBJECTS_MAX)
    accounts = session.scalars(select(Account).order_by(Account.id)).all()
    with hf.lock("first"):
        return accounts


def test_grant_looks_only_at_what_was_loaded_since_the_previous_one(hf, many, monkeypatch):
    counts = []

    def count(session):
        counts.append(len(found := loaded_objects.list_candidates(session)))
        return found

    monkeypatch.setattr(reloading, "list_candidates", count)
    for each in many[:4]:
        with hf.lock(f"accounts/{each.id}"):
            each.balance += 1
    assert counts == [0, 1, 1, 1]


def assign(session, account):
    account.balance = 0
    session.flush()


def attach_again(session, account):
    session.expunge(account)
    session.add(account)


@pytest.mark.parametrize(
    "load",
    [
        lambda _, account: (account.balance, account.cards),
        lambda _, account: account.cards,
        lambda session, account: session.refresh(account),
        lambda session, _: session.scalars(
            select(Account).options(selectinload(Account.cards))
        ).all(),
        assign,
        attach_again,
    ],
    ids=["attributes", "collection", "refresh", "query", "assignment", "attachment"],
)
def test_large_session_reloads_what_was_loaded_between_two_grants(hf, bank, session, many, load):
    session.expire_on_commit = False
    account, document, new = many[0], session.get(Document, 1), Account(id=4)
    load(session, account)
    session.add(new)
    session.commit()
    bank.commit(DEPOSIT, ADD_CARD, "UPDATE documents SET words = 5")
    with hf.lock("k"):
        assert (len(account.cards), account.balance) == (2, 10)
        assert (document.words, new.balance) == (5, 10)


@pytest.mark.parametrize("is_known", [False, True])
def test_stream_that_is_older_than_the_first_grant_gives_no_stale_object(
    hf, bank, session, is_known
):
    bank.add_accounts(size := loaded_objects.SCANNED_OBJECTS_MAX + 1)
    known = session.scalars(select(Account)).all() if is_known else []
    stream = session.scalars(select(Account).execution_options(yield_per=size))
    known += stream.fetchmany(size)
    with hf.lock("first"):
        pass
    rest = stream.all()
    bank.commit(DEPOSIT)
    with hf.lock("k"):
        assert [each.balance for each in rest] == [10] * 3


def test_large_session_reloads_what_it_was_flushing_at_the_previous_grant(hf, bank, session, many):
    session.expire_on_commit = False
    event.listen(session, "after_flush", lambda *_: read_in_block(hf, int))
    many[0].balance = 1
    session.commit()
    bank.commit(DEPOSIT)
    assert read_in_block(hf, lambda: many[0].balance) == 11


def test_lock_in_a_loop_over_a_stream_of_mariadb_ends_no_stream(hf, mariadb_url):
    bank = Bank(to_sqlalchemy_url(mariadb_url))
    engine = bank.engine.execution_options(isolation_level="READ COMMITTED")
    with Session(engine) as session:
        accounts = []
        for each in session.scalars(select(Account).execution_options(yield_per=1)):
            with hf.lock(f"accounts/{each.id}"):
                assert each.name == "old"
                accounts.append(each)
        bank.commit(DEPOSIT)
        with hf.lock("k"):
            assert [each.balance for each in accounts] == [10] * 3


# -- asynchronous sessions


@pytest.fixture
async def client(locks):
    async with holdfast.connect(locks.address) as made:
        yield made


@pytest.fixture
def server_bank(client, postgres_url):
    return Bank(postgres_url)


@pytest.fixture
async def async_session(server_bank, postgres_url):
    url = make_url(postgres_url).set(drivername="postgresql+asyncpg")
    engine = create_async_engine(url, poolclass=NullPool)
    async with AsyncSession(engine, expire_on_commit=False) as made:
        yield made


async def test_async_session_has_every_loaded_attribute_fresh_without_a_flush(
    client, server_bank, async_session
):
    options = selectinload(Account.cards).selectinload(Card.account), orm.undefer(Account.note)
    account = await async_session.get(Account, 1, options=options)
    savings = await async_session.get(Savings, 2)
    account.cards[0].spent, account.name = 5, "mine"
    server_bank.commit(
        DEPOSIT,
        ADD_CARD,
        """UPDATE accounts SET name = 'theirs', note = 'new', high = 9, settings = '{"a": 1}'""",
        "UPDATE savings SET rate = 3",
    )
    async with client.lock("k"):
        assert (account.name, account.balance, account.note) == ("mine", 10, "new")
        assert (savings.name, savings.rate, savings.limits) == ("theirs", 3, Range(0, 9))
        assert [(it.spent, it.account) for it in account.cards] == [(5, account), (0, account)]
        assert len(async_session.dirty) == 2
        savings.settings["b"] = 2
        await async_session.commit()
    assert server_bank.read("SELECT settings FROM accounts WHERE id = 2") == [({"a": 1, "b": 2},)]


@pytest.mark.filterwarnings("ignore:This collection has been invalidated")
async def test_async_collection_in_a_variable_can_still_be_changed(
    client, server_bank, async_session
):
    account = await async_session.get(Account, 1, options=[selectinload(Account.cards)])
    cards = account.cards
    server_bank.commit(ADD_CARD)
    async with client.lock("k"):
        cards.pop()
        await async_session.commit()
    assert server_bank.read("SELECT number FROM cards") == [(2,)]


async def test_async_session_forgets_a_deleted_row_but_not_a_hidden_one(
    client, server_bank, async_session
):
    hidden, deleted = await async_session.get(Account, 1), await async_session.get(Account, 3)

    @event.listens_for(async_session.sync_session, "do_orm_execute")
    def hide_rich_accounts(query):
        if not query.is_column_load:
            criteria = orm.with_loader_criteria(Account, Account.balance == 0)
            query.statement = query.statement.options(criteria)

    server_bank.commit(DEPOSIT, REMOVE_ACCOUNT)
    async with client.lock("k"):
        assert (hidden.balance, await async_session.get(Account, deleted.id)) == (10, None)
        with pytest.raises(orm.exc.DetachedInstanceError):
            _ = deleted.balance


async def test_async_session_without_a_transaction_can_still_begin_one(
    client, server_bank, async_session
):
    async with async_session.begin():
        card = await async_session.get(Card, ("b", 1))

    @client.once("k", transaction=async_session)
    async def spend() -> int:
        async with async_session.begin():
            card.spent += 1
        return card.spent

    server_bank.commit("UPDATE cards SET spent = 10")
    assert await spend() == 11


async def test_blocking_client_leaves_an_async_session_readable_until_its_first_query(
    hf, server_bank, async_session
):
    account = await async_session.get(Account, 1)
    server_bank.commit(DEPOSIT)
    with hf.lock("k"):
        assert account.name == "old"
        assert (await async_session.scalar(select(Account).filter_by(id=1))).balance == 10


async def test_session_that_a_child_task_is_using_is_left_alone(client, async_session):
    account = await async_session.get(Account, 1)
    has_begun, may_end = asyncio.Event(), asyncio.Event()

    async def use_session():
        await async_session.execute(text("SELECT 1"))
        has_begun.set()
        await may_end.wait()
        await async_session.commit()

    child = asyncio.create_task(use_session())
    await has_begun.wait()
    with record_statements(async_session.bind.sync_engine) as statements:
        async with client.lock("k"):
            may_end.set()
            await child
    assert (account.name, statements) == ("old", [])


async def test_child_task_can_read_and_commit_while_its_session_is_reloaded(
    client, server_bank, async_session
):
    account = await async_session.get(Account, 1, options=[selectinload(Account.cards)])
    server_bank.commit(DEPOSIT)
    children = []

    async def read_and_commit():
        account.name = account.name.upper()
        await async_session.commit()

    async def commit_only():
        await async_session.commit()

    for work in (commit_only, read_and_commit):
        await async_session.execute(text("SELECT 1"))

        @event.listens_for(async_session.sync_session, "do_orm_execute", once=True)
        def start_child(_, work=work):
            children.append(asyncio.create_task(work()))

        async with client.lock("k"):
            await children.pop()
            assert (await async_session.scalar(select(Account).filter_by(id=1))).balance == 10
    assert server_bank.read("SELECT name FROM accounts WHERE id = 1") == [("OLD",)]


async def test_lock_can_be_taken_in_an_aborted_transaction(client, async_session):
    account = await async_session.get(Account, 1)
    with pytest.raises(exc.DBAPIError):
        await async_session.execute(text("SELECT 1 / 0"))
    async with client.lock("k"):
        assert account.name == "old"


@pytest.mark.parametrize("count", [20, pytest.param(3000, marks=pytest.mark.release)])
async def test_async_grant_takes_as_many_queries_for_any_number_of_objects(
    client, server_bank, async_session, count
):
    server_bank.add_accounts(count)
    query = select(Account).where(Account.id >= 10).options(selectinload(Account.cards))
    accounts = (await async_session.scalars(query)).all()
    server_bank.commit(DEPOSIT)
    with record_statements(async_session.bind.sync_engine) as statements:
        for key in "ab":
            async with client.lock(key):
                assert {each.balance for each in accounts} == {10}
    assert len(statements) == 3 + 2
