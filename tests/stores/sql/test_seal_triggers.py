"""Tests of how a SQL store enforces the seal of a move. `tests/conformance/test_seals.py` has what all stores share."""

from __future__ import annotations

import asyncio
import itertools
import secrets
import sqlite3
import subprocess
from contextlib import closing

import pytest
import sqlalchemy as sa
from msgspec.structs import replace

import holdfast
from holdfast import MoveState
from holdfast.stores.address import parse_store_address
from holdfast.stores.base import Refusal
from holdfast.stores.sql.calls import moves
from holdfast.stores.sql.mysql import tables as mysql_tables
from holdfast.stores.sql.postgresql import tables as postgres_tables
from holdfast.stores.sql.rows import move_rows
from holdfast.stores.sql.runner.database import Database
from holdfast.stores.sql.schema import seal_triggers
from holdfast.table.operations import ChangeMove
from holdfast_jepsen.servers.mysql import MysqlServer
from kit import mysql
from kit.cutting import POSTGRES_ROUTES, open_route
from kit.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.sampled("kind", per_file=True)]

OTHER = 'postgresql://db/it\'s "100%" \\ größer 🔒?a=%s&b=$1 $holdfast$ no such column'
LEAVING = MoveState("m1", "leaving", OTHER, "olga")
CALLED_OFF = replace(LEAVING, stage="called_off")
SERVERS = ("postgres", "mysql", "mariadb")
PATIENCE = 60.0
GRANT = (
    "INSERT INTO holdfast_requests (session, request_id, fingerprint, names, state)"
    " VALUES ('earlier', 1, 'f', '[]', 'granted')"
)
"""The statement with which a grant of any release meets the triggers."""


def on(*kinds):
    def declare(kind):
        return pytest.param(
            kind, marks=() if kind == "sqlite" else pytest.mark.needs(f"{kind}_server")
        )

    return pytest.mark.parametrize("kind", [declare(each) for each in kinds])


ON_ALL, ON_SERVERS = on("sqlite", *SERVERS), on(*SERVERS)


@pytest.fixture(autouse=True)
def no_pause_after_a_blocked_try(monkeypatch):
    for tables in (mysql_tables, postgres_tables):
        monkeypatch.setattr(tables, "MIGRATION_PAUSE_SECONDS", 0)


@pytest.fixture
def url(kind, request, tmp_path):
    is_file = kind == "sqlite"
    return (
        f"sqlite:///{tmp_path / 'locks.db'}" if is_file else request.getfixturevalue(f"{kind}_url")
    )


def connect(url):
    return holdfast.connect_sync(url, timeout=PATIENCE, ttl=PATIENCE)


@pytest.fixture
def hf(url):
    with connect(url) as client:
        client.end_verification(reason="a new store", operator="olga")
        yield client


@pytest.fixture
def database(url, hf):
    with closing(Database(parse_store_address(url))) as opened:
        opened.transact(lambda _: None)
        yield opened


@pytest.fixture
def engine(url, hf):
    return sa.create_engine(mysql.to_sqlalchemy_url(url), poolclass=sa.NullPool)


def execute(engine, *statements):
    with engine.begin() as connection:
        for each in statements:
            connection.exec_driver_sql(each)


def list_triggers(database):
    return database.transact(database.dialect.list_seal_triggers)


def leave_idle_triggers(database):
    """Leave the store as a client does that is killed before it drops the triggers, or before it seals the row."""
    database.transact(moves.change_move, ChangeMove(None, LEAVING))
    database.transact(moves.change_move, ChangeMove(LEAVING, CALLED_OFF))
    assert list_triggers(database) == seal_triggers.NAMES


def assert_sealed(client):
    with pytest.raises(holdfast.Sealed) as refused:
        client.acquire_lock("sealed")
    assert OTHER in str(refused.value)


@ON_ALL
def test_triggers_exist_only_under_the_seal_and_look_like_no_loss(url, hf, database):
    assert not list_triggers(database)
    hf.change_move(None, LEAVING)
    assert list_triggers(database) == seal_triggers.NAMES
    with connect(url) as newcomer:
        assert_sealed(newcomer)

    hf.change_move(LEAVING, CALLED_OFF)

    assert not list_triggers(database)
    with connect(url) as newcomer:
        assert newcomer.acquire_lock("k")
        assert (newcomer.verification_periods(), newcomer.status().pause) == ([], None)


def check_fast_paths(url):
    """Each kind of call is the first that a busy client makes after a seal, so that it still takes its fast path."""
    with connect(url) as operator, connect(url) as worker:
        work = worker.once("work/{number}")(lambda number: number)
        calls = (lambda: worker.acquire_lock("k"), lambda: work(0), lambda: work("new"))
        for call in calls:
            for number in range(12):
                assert work(number) == number
            operator.change_move(operator.read_move(), LEAVING)
            with pytest.raises(holdfast.Sealed):
                call()
            operator.change_move(LEAVING, CALLED_OFF)
        assert not operator.read_lock("k").holders
        assert len(operator.read_records().records) == 12


@on("sqlite", "mysql", "mariadb")
def test_fast_paths_grant_nothing_under_the_seal(url):
    check_fast_paths(url)


@pytest.mark.parametrize("route", POSTGRES_ROUTES)
def test_fast_paths_grant_nothing_under_the_seal_by_any_route_to_postgres(request, route):
    with open_route(request, route) as url:
        check_fast_paths(f"{url}?schema=it%27s%20Mine")


@on("sqlite", "postgres")
async def test_each_call_of_a_batch_is_refused_and_its_releases_succeed(url):
    async with holdfast.connect(url, timeout=PATIENCE, ttl=PATIENCE) as hf:
        held, new = ([f"{name}/{number}" for number in range(6)] for name in ("held", "new"))
        assert all(await asyncio.gather(*map(hf.acquire_lock, held)))
        await hf.change_move(None, LEAVING)

        calls = [*map(hf.acquire_lock, new), *map(hf.release_lock, held)]
        outcomes = await asyncio.gather(*calls, return_exceptions=True)

        assert [type(each) for each in outcomes if isinstance(each, Exception)] == [
            holdfast.Sealed
        ] * 6
        assert not any([(await hf.read_lock(key)).holders for key in held + new])


@ON_ALL
async def test_waiters_are_refused_in_several_batches(url, monkeypatch):
    monkeypatch.setattr(moves, "WAITERS_PER_BATCH", 2)
    async with (
        holdfast.connect(url) as hf,
        holdfast.connect(url) as other,
        hf.lock("a"),
        hf.lock("b"),
    ):
        locks = [other.lock(["a", "b", f"c/{number}"], wait=600) for number in range(5)]
        waiters = [asyncio.ensure_future(each.acquire()) for each in locks]
        await until(lambda: hf.read_lock("b"), lambda it: it.queue_length == len(locks))

        await hf.change_move(None, LEAVING)

        assert [(await hf.read_lock(key)).queue_length for key in ("a", "b", "c/4")] == [0] * 3
        errors = await asyncio.gather(*waiters, return_exceptions=True)
        assert [type(each) for each in errors] == [holdfast.Sealed] * len(locks)


@ON_SERVERS
@pytest.mark.parametrize("has_idle_triggers", [False, True])
def test_seal_waits_for_a_grant_that_has_not_committed(database, engine, has_idle_triggers):
    if has_idle_triggers:
        leave_idle_triggers(database)
    before = database.transact(move_rows.read_move)
    with engine.connect().execution_options(isolation_level="READ COMMITTED") as grant:
        grant.exec_driver_sql(GRANT)
        with pytest.raises(Refusal, match="another long transaction"):
            database.transact(moves.change_move, ChangeMove(before, LEAVING))
        grant.commit()
    assert database.transact(move_rows.read_move) == before
    assert database.transact(moves.change_move, ChangeMove(before, LEAVING)) == LEAVING


@ON_SERVERS
def test_seal_waits_for_a_resolve_or_an_import_that_has_found_the_store_open(database):
    def resolve(connection):
        assert move_rows.lock_move(connection) is None
        with pytest.raises(Refusal, match="another long transaction"):
            database.transact(moves.change_move, ChangeMove(None, LEAVING))

    database.transact(resolve)


@ON_SERVERS
def test_grant_that_began_before_the_seal_fails(hf, database, engine):
    leave_idle_triggers(database)
    with engine.connect().execution_options(isolation_level="READ COMMITTED") as grant:
        grant.exec_driver_sql("SELECT * FROM holdfast_requests").all()
        assert hf.change_move(CALLED_OFF, LEAVING) == LEAVING
        with pytest.raises(sa.exc.DBAPIError, match="this store is sealed"):
            grant.exec_driver_sql(GRANT)


@ON_SERVERS
def test_seal_is_lifted_during_a_dump_and_a_repeat_drops_the_triggers(hf, database, engine, caplog):
    hf.change_move(None, LEAVING)
    with engine.begin() as dump:
        dump.exec_driver_sql("SELECT * FROM holdfast_requests").all()
        assert hf.change_move(LEAVING, CALLED_OFF) == CALLED_OFF
        assert "holdfast_seal_insert and holdfast_seal_update remain" in caplog.text
        assert hf.acquire_lock("k")
    hf.change_move(CALLED_OFF, CALLED_OFF)
    assert not list_triggers(database)


class Killed(Exception):
    pass


@ON_ALL
def test_store_is_sealed_exactly_if_its_row_says_so_wherever_a_change_is_killed(database, engine):
    def kill_when_due(*_):
        if next(statements_left) == 0:
            raise Killed

    def is_enforced():
        with engine.connect() as grant:
            try:
                grant.exec_driver_sql(GRANT)
            except sa.exc.DBAPIError as error:
                return "this store is sealed" in str(error)
        return False

    statements_left, kills = itertools.repeat(1), 0
    sa.event.listen(database.engine, "after_cursor_execute", kill_when_due)
    for change in (ChangeMove(None, LEAVING), ChangeMove(LEAVING, CALLED_OFF)):
        for point in range(100):
            statements_left = itertools.count(point, -1)
            try:
                database.transact(moves.change_move, change)
                database.transact(moves.remove_triggers)
                break
            except Killed:
                kills += 1
                database.engine.dispose()
            finally:
                statements_left = itertools.repeat(1)
                assert is_enforced() == (database.transact(move_rows.read_move) == LEAVING)
        assert database.transact(move_rows.read_move) == change.new
    assert kills > 10
    assert not list_triggers(database)


@ON_ALL
def test_store_that_has_lost_its_triggers_refuses_this_release_and_a_repeat_puts_them_back(
    url, hf, database
):
    hf.change_move(None, LEAVING)
    database.transact(database.dialect.drop_seal_triggers)
    with connect(url) as newcomer:
        assert_sealed(newcomer)

    assert hf.change_move(LEAVING, LEAVING) == LEAVING

    assert list_triggers(database) == seal_triggers.NAMES


def dump_and_restore(kind, url, request, tmp_path):
    if kind == "sqlite":
        with closing(sqlite3.connect(tmp_path / "locks.db")) as file:
            script = "\n".join(file.iterdump())
            tables = file.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall()
            file.executescript("".join(f"DROP TABLE {name};" for (name,) in tables) + script)
        return
    server = request.getfixturevalue(f"{kind}_server")
    if kind != "postgres":
        server.run_script(url, server.dump(url))
        return
    where, dump = f"--dbname={url.replace('+psycopg', '')}", tmp_path / "dump"
    for program, *options in (
        ("pg_dump", "-Fc", f"--file={dump}"),
        ("pg_restore", "--clean", dump),
    ):
        subprocess.run([server._binaries / program, where, *options], check=True)  # noqa: S603 - the server's own


@ON_ALL
def test_restored_store_stays_sealed_and_a_repeat_starts_its_pause(
    kind, url, hf, engine, request, tmp_path
):
    hf.change_move(None, LEAVING)
    dump_and_restore(kind, url, request, tmp_path)

    assert hf.change_move(LEAVING, LEAVING) == LEAVING

    assert (hf.status().pause is None) == (
        kind == "sqlite"
    )  # whose witness shows that nothing is lost
    assert_sealed(hf)
    with pytest.raises(sa.exc.DBAPIError, match="this store is sealed"):
        execute(engine, GRANT)


@pytest.fixture
def worker_url(kind, url, engine):
    """Yield the address of a role that has only the privileges of a worker."""
    name = f"role_{secrets.token_hex(4)}"
    if kind == "postgres":
        grantee, removal = name, [f"DROP OWNED BY {name}", f"DROP ROLE {name}"]
        execute(engine, f"CREATE ROLE {name} LOGIN PASSWORD '{name}'")
        execute(engine, f"GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO {name}")
    else:
        grantee = f"{name}@'127.0.0.1'"
        removal = [f"DROP USER {grantee}"]
        execute(engine, f"CREATE USER {grantee} IDENTIFIED BY '{name}'")
    for table in sa.inspect(engine).get_table_names():
        execute(engine, f"GRANT SELECT, INSERT, UPDATE, DELETE ON {table} TO {grantee}")
    yield sa.make_url(url).set(username=name, password=name).render_as_string(hide_password=False)
    execute(engine, *removal)


@ON_SERVERS
def test_role_of_a_worker_cannot_seal_but_is_told_of_the_seal(kind, hf, worker_url):
    remedy = "Connect as that table's owner" if kind == "postgres" else "GRANT TRIGGER ON"
    with connect(worker_url) as worker:
        with pytest.raises(holdfast.Unsuitable, match=f"was not sealed.*{remedy}"):
            worker.change_move(None, LEAVING)
        assert worker.read_move() is None
        with worker.lock("held"):
            hf.change_move(None, LEAVING)
            assert_sealed(worker)
        assert not hf.read_lock("held").holders


@pytest.mark.release
@pytest.mark.needs("mysql_server")
@pytest.mark.timeout(300)
def test_server_with_a_binary_log_is_sealed_by_an_ordinary_account_after_the_named_remedy():
    settings = [each for each in mysql.EPHEMERAL if each != "skip-log-bin"]
    with MysqlServer(settings) as server:
        url = sa.make_url(server.new_database()).set(username="ordinary")
        server.query("CREATE USER ordinary@'127.0.0.1'")
        server.query(f"GRANT ALL ON {url.database}.* TO ordinary@'127.0.0.1'")
        with connect(str(url)) as hf:
            with pytest.raises(holdfast.Unsuitable, match="log_bin_trust_function_creators=1"):
                hf.change_move(None, LEAVING)
            assert hf.read_move() is None
            server.query("SET GLOBAL log_bin_trust_function_creators = 1")
            assert hf.change_move(None, LEAVING) == LEAVING
            assert_sealed(hf)
