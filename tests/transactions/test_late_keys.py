"""Tests of keys that are taken after the database transaction has ended, but before the session has left it.

A session stays in that state after a failed flush, and passes through it while its `after_commit` listeners run.
"""

from __future__ import annotations

from contextlib import nullcontext, suppress

import pytest
import sqlalchemy
from sqlalchemy import event, exc, text
from sqlalchemy.orm import Session, sessionmaker

from holdfast.testing import Cluster

from .test_kept_holds import Order
from .test_transaction_locks import describe

SUCCESS = {"lock": "released", "once": "done"}
FAILURE = {"lock": "failed", "once": "in_doubt"}


@pytest.fixture
def engine(tmp_path):
    engine = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/orders.db")
    with engine.begin() as connection:
        Order.__table__.create(connection)
        connection.execute(sqlalchemy.insert(Order).values(id="existing"))
    yield engine
    engine.dispose()


@pytest.fixture
def cluster():
    with Cluster() as cluster:
        yield cluster


@pytest.fixture
def hf(cluster):
    """A client whose leases are so long that no renewal tidies up after a missed event. SQLAlchemy is watched from the start."""
    client = cluster.connect_sync(ttl=600)
    client.once("unused", transaction=Session())(lambda: None)
    return client


def run_guarded(hf, guard, key, session, work=lambda: None):
    if guard == "once":
        hf.once(key, transaction=session)(work)()
    else:
        with hf.lock(key, transaction=session):
            work()


def read_state(hf, key):
    info = hf.read_lock(key)
    return info.closed.by if info.closed and not info.holders else describe(info)


def fail_a_flush(session):
    session.add(Order(id="existing"))
    with pytest.raises(exc.IntegrityError):
        session.flush()


def interrupt_the_return_to_the_pool(engine):
    def interrupt(*_):
        raise KeyboardInterrupt

    event.listen(engine, "reset", interrupt, once=True)


# -- after a failed flush


@pytest.mark.parametrize(
    ("guard", "end"), [("lock", "close"), ("lock", "rollback"), ("once", "close")]
)
def test_interrupted_return_to_the_pool_frees_the_key(cluster, hf, engine, guard, end):
    session = Session(engine)
    fail_a_flush(session)
    run_guarded(hf, guard, "k", session, lambda: guard == "once" and session.add(Order(id="o")))
    cluster.advance_sync(1)
    assert read_state(hf, "k") == "held"

    interrupt_the_return_to_the_pool(engine)
    with pytest.raises(KeyboardInterrupt):
        getattr(session, end)()
    cluster.advance_sync(1)
    assert read_state(hf, "k") == FAILURE[guard]


@pytest.mark.parametrize(("is_rolled_back", "expected"), [(False, "in_doubt"), (True, "done")])
def test_call_that_catches_the_sessions_refusal_is_done_only_with_its_row(
    hf, engine, is_rolled_back, expected
):
    def insert():
        with suppress(exc.SQLAlchemyError):
            session.execute(text("INSERT INTO orders (id) VALUES ('o')"))

    with Session(engine) as session:
        fail_a_flush(session)
        if is_rolled_back:
            session.rollback()
        run_guarded(hf, "once", "k", session, insert)
        with suppress(exc.PendingRollbackError):
            session.commit()
    with Session(engine) as session:
        assert (session.get(Order, "o") is not None) == is_rolled_back
    assert read_state(hf, "k") == expected


def test_key_waits_for_the_next_transaction_of_a_connection_from_get_bind(cluster, hf, engine):
    class RoutingSession(Session):
        def get_bind(self, *_, **__):
            return connection

    with engine.connect() as connection:
        session = RoutingSession()
        fail_a_flush(session)
        with hf.lock("k", transaction=session):
            connection.execute(text("INSERT INTO orders (id) VALUES ('o')"))
        session.rollback()
        cluster.advance_sync(1)
        assert read_state(hf, "k") == "held"
        connection.commit()
    cluster.advance_sync(1)
    assert not cluster.held()


# -- in an `after_commit` listener


@pytest.mark.parametrize("has_begin", [False, True])
@pytest.mark.parametrize("listens_on", ["session", "sessionmaker"])
@pytest.mark.parametrize("guard", ["lock", "once"])
def test_key_of_a_listener_ends_with_the_commit(hf, engine, guard, listens_on, has_begin):
    def listener(session):
        run_guarded(hf, guard, "k", session)

    create_session = sessionmaker(engine)
    with create_session() as session:
        target = session if listens_on == "session" else create_session
        event.listen(target, "after_commit", listener)
        try:
            with session.begin() if has_begin else nullcontext():
                session.add(Order(id="o"))
                session.commit()
        finally:
            event.remove(target, "after_commit", listener)
        assert read_state(hf, "k") == SUCCESS[guard]


def test_call_that_adds_an_object_after_the_commit_is_in_doubt(hf, engine):
    def listener(session):
        run_guarded(hf, "once", "late", session, lambda: session.add(Order(id="late")))

    with Session(engine) as session:
        run_guarded(hf, "once", "early", session, lambda: session.add(Order(id="early")))
        event.listen(session, "after_commit", listener)
        session.commit()
    with Session(engine) as session:
        assert {each.id for each in session.query(Order)} == {"existing", "early"}
    assert (read_state(hf, "early"), read_state(hf, "late")) == ("done", "in_doubt")


@pytest.mark.parametrize("guard", ["lock", "once"])
def test_connection_that_is_lost_after_the_commit_fails_no_key(cluster, hf, engine, guard):
    def listener(session):
        run_guarded(hf, "lock", "late", session)
        driver_connection.close()

    with Session(engine) as session:
        run_guarded(hf, guard, "early", session, lambda: session.add(Order(id="early")))
        driver_connection = session.connection().connection.driver_connection
        event.listen(session, "after_commit", listener)
        session.commit()
    cluster.advance_sync(1)
    assert (read_state(hf, "early"), read_state(hf, "late")) == (SUCCESS[guard], "released")
