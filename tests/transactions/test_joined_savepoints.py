"""Tests of a write on the driver's own cursor, in the savepoint in which a session has joined the caller's transaction."""

from __future__ import annotations

import pytest
from sqlalchemy import create_engine, make_url
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import holdfast
from kit.mysql import to_sqlalchemy_url

from .test_selected_sessions import COUNT, CREATE, INSERT, hf, read_state
from .test_transactions import describe_state

__all__ = ["hf"]

WORK = pytest.mark.parametrize(
    ("writes_on_cursor", "state"), [(False, "done"), (True, "in_doubt")], ids=["read", "cursor"]
)


def commit_and_read(session, *, writes_on_cursor):
    session.execute(INSERT)
    session.commit()
    session.scalar(COUNT)
    if writes_on_cursor:
        session.connection().connection.cursor().execute(str(INSERT))


@pytest.fixture(
    params=[
        "sqlite",
        pytest.param("mariadb", marks=pytest.mark.needs("mariadb_server")),
        pytest.param("mysql", marks=[pytest.mark.needs("mysql_server"), pytest.mark.release]),
    ]
)
def engine(request, tmp_path):
    if request.param == "sqlite":
        made = create_engine(f"sqlite:///{tmp_path}/notes.db")
    else:
        made = create_engine(to_sqlalchemy_url(request.getfixturevalue(f"{request.param}_url")))
    with made.begin() as connection:
        connection.execute(CREATE)
    yield made
    made.dispose()


@WORK
def test_result_outlasts_the_savepoint_only_if_it_is_empty(hf, engine, writes_on_cursor, state):
    with engine.begin() as connection:
        connection.execute(INSERT)
        with Session(connection, join_transaction_mode="create_savepoint") as session:

            @hf.once("k", transaction=session)
            def run() -> None:
                commit_and_read(session, writes_on_cursor=writes_on_cursor)

            run()
        assert connection.scalar(COUNT) == 2
    assert read_state(hf) == state


@WORK
@pytest.mark.parametrize("driver", ["asyncpg", "psycopg_async"])
async def test_result_outlasts_an_async_savepoint_only_if_it_is_empty(
    locks, postgres_url, driver, writes_on_cursor, state
):
    url = make_url(to_sqlalchemy_url(postgres_url)).set(drivername=f"postgresql+{driver}")
    engine = create_async_engine(url)
    async with holdfast.connect(locks.address) as hf:
        async with engine.begin() as connection:
            await connection.execute(CREATE)
            async with AsyncSession(
                connection, join_transaction_mode="create_savepoint"
            ) as session:

                @hf.once("k", transaction=session)
                async def run() -> None:
                    await session.run_sync(commit_and_read, writes_on_cursor=writes_on_cursor)

                await run()
            assert await connection.scalar(COUNT) == 1
        assert describe_state(await hf.read_lock("k")) == state
    await engine.dispose()
