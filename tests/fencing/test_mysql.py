"""Tests of the fencing guards on MySQL and MariaDB, with various application settings and tables."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pymysql
import pytest
from pymysql.constants import CLIENT
from sqlalchemy import MetaData, create_engine, select
from sqlalchemy.orm import Session

from holdfast.errors import Unsuitable
from holdfast.fencing import Stale
from holdfast.fencing.dbapi import DbapiGuard
from holdfast.fencing.sql import SqlGuard, fences_table, insert_into
from kit.mysql import BOTH, to_sqlalchemy_url

if TYPE_CHECKING:
    from holdfast_jepsen.servers.mysql import MysqlServer

pytestmark = pytest.mark.sampled("server", per_file=True)

GUARD = DbapiGuard(pymysql)


@pytest.fixture(params=BOTH)
def server(request: pytest.FixtureRequest) -> Any:
    return request.getfixturevalue(f"{request.param}_server")


@pytest.fixture
def url(request: pytest.FixtureRequest, server: MysqlServer) -> Any:
    return request.getfixturevalue(f"{server.scheme}_url")


@pytest.mark.parametrize(
    "options",
    [
        {"client_flag": CLIENT.FOUND_ROWS, "cursorclass": pymysql.cursors.DictCursor},
        {"charset": "latin1", "use_unicode": False, "cursorclass": pymysql.cursors.SSCursor},
        {"sql_mode": "ANSI,TRADITIONAL,NO_BACKSLASH_ESCAPES,ONLY_FULL_GROUP_BY"},
        {"init_command": "SET sql_select_limit = 0, sql_safe_updates = 1"},
    ],
)
def test_higher_fence_wins_with_any_connection_settings(
    server: MysqlServer, url: str, options: dict[str, Any]
) -> None:
    with server.connect(url, autocommit=False, **options) as connection:
        GUARD.create(connection)
        for keys, fence in (("é😀", 5), ("é😀", 5), (["é😀", "é😁"], 6), ("é😁 ", 1)):
            GUARD.raise_floor(connection, keys, fence)
        with pytest.raises(Stale, match="fence 6 has"):
            GUARD.raise_floor(connection, ["a", "é😀"], 5)
        connection.commit()
        assert GUARD.highest(connection, "é😀") == 6
    stored = {key.decode(): fence for key, fence in server.query("SELECT * FROM fences", url)}
    assert stored == {"é😀": 6, "é😁": 6, "é😁 ": 1}


@pytest.mark.parametrize("floor_before", [None, 3])
def test_stale_fence_is_refused_in_a_transaction_with_an_older_snapshot(
    server: MysqlServer, url: str, floor_before: int | None
) -> None:
    with (
        server.connect(url, autocommit=False) as later,
        server.connect(url, autocommit=False) as early,
    ):
        GUARD.create(later)
        if floor_before is not None:
            GUARD.raise_floor(later, "k", floor_before)
        later.commit()
        assert GUARD.highest(early, "k") == floor_before
        GUARD.raise_floor(later, "k", 9)
        later.commit()
        # With `innodb_snapshot_isolation`, the default from MariaDB 11.6 on, the server refuses first.
        with pytest.raises(
            (Stale, pymysql.OperationalError), match=r"fence 9 has|Record has changed"
        ):
            GUARD.raise_floor(early, "k", 7)


def test_guard_takes_no_snapshot_before_it_has_locked_its_row(
    server: MysqlServer, url: str
) -> None:
    """On MySQL, a fencing token check must lock its key's row before any read fixes the transaction's snapshot.

    Otherwise a lock holder that had to wait for that row would not see what the previous holder wrote in the meantime.
    """
    server.query("CREATE TABLE writes (fence BIGINT)", url)

    class WriteBeforeTheUpsert(pymysql.cursors.Cursor):
        def execute(self, query: str, args: object = None) -> int:
            if query.startswith("INSERT"):
                server.query("INSERT INTO writes VALUES (7)", url)
            return super().execute(query, args)

    with server.connect(url, autocommit=False, cursorclass=WriteBeforeTheUpsert) as connection:
        GUARD.create(connection)
        GUARD.raise_floor(connection, "k", 9)
        assert connection.cursor().execute("SELECT * FROM writes") == 1


def test_autocommit_is_accepted_only_after_an_explicit_begin(server: MysqlServer, url: str) -> None:
    with server.connect(url) as connection:
        GUARD.create(connection)
        connection.begin()
        GUARD.raise_floor(connection, ["a", "k"], 5)
        connection.rollback()
        with pytest.raises(RuntimeError, match="begin a transaction first"):
            GUARD.raise_floor(connection, "k", 5)
        assert GUARD.highest(connection, "k") is None


def test_table_that_cannot_protect_a_write_is_refused(server: MysqlServer, url: str) -> None:
    for definition, message in (
        ("(`key` VARBINARY(512) PRIMARY KEY, fence BIGINT) ENGINE=MyISAM", "not an InnoDB table"),
        ("(`key` VARCHAR(512) PRIMARY KEY, fence BIGINT)", "does not compare keys as bytes"),
        ("(`key` VARCHAR(512) COLLATE utf8mb4_bin PRIMARY KEY, fence BIGINT)", "as bytes"),
        ("(`key` BINARY(200) PRIMARY KEY, fence BIGINT)", "as bytes"),
        ("(`key` VARBINARY(5) PRIMARY KEY, fence BIGINT)", "keys of 5 bytes, and this key has 6"),
        ("(`key` VARBINARY(512), fence BIGINT)", "only unique index"),
        ("(`key` VARBINARY(512), fence BIGINT, PRIMARY KEY (`key`(3)))", "only unique index"),
        ("(`key` VARBINARY(512) PRIMARY KEY, fence INT)", "cannot hold every fence"),
    ):
        server.query(f"CREATE TABLE fences {definition}", url)
        with server.connect(url, autocommit=False) as connection:
            with pytest.raises(Unsuitable, match=message):
                GUARD.raise_floor(connection, ["a", "pay/aB"], 5)
            connection.commit()
        assert "MyISAM" in definition or not server.query("SELECT * FROM fences", url)
        server.query("DROP TABLE fences", url)
    with (
        server.connect(url, autocommit=False) as connection,
        pytest.raises(pymysql.ProgrammingError, match="doesn't exist"),
    ):
        GUARD.raise_floor(connection, "k", 5)


def test_session_guards_a_table_in_another_database_despite_a_myisam_default(url: str) -> None:
    address, _, name = to_sqlalchemy_url(url).rpartition("/")
    engine = create_engine(
        address, connect_args={"init_command": "SET default_storage_engine = MyISAM"}
    )
    table = fences_table(MetaData(schema=name))
    table.create(engine)
    with Session(engine) as session:
        statement = insert_into(session.connection(), table).values(key=b"k", fence=9)
        session.execute(statement.on_duplicate_key_update(fence=9))
        with pytest.raises(Stale):
            SqlGuard(table).raise_floor(session, "k", 5)
        assert session.execute(select(table)).all() == [(b"k", 9)]
    engine.dispose()
