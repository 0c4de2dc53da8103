"""Tests of how the tables of release 0.5.0 get the column and the table for shared locks, and of what works without them."""

from __future__ import annotations

import asyncio
import secrets
from contextlib import closing

import pytest
from sqlalchemy import NullPool, create_engine, event, make_url

import holdfast
from holdfast.stores.address import parse_store_address
from holdfast.stores.base import Refusal, StoreAcquireRequest
from holdfast.stores.sql.calls import acquires, obsolete_rows, session_calls
from holdfast.stores.sql.mysql import tables as mysql_tables
from holdfast.stores.sql.postgresql import tables as postgres_tables
from holdfast.stores.sql.rows.access import can_share
from holdfast.stores.sql.runner.database import EXTENSION_PAUSE_SECONDS, Database
from holdfast.stores.sql.schema import tables
from holdfast.testing.clock import VirtualTime

pytestmark = pytest.mark.slow

ON_SERVERS = pytest.mark.parametrize(
    "url",
    [
        pytest.param(each, marks=pytest.mark.needs(f"{each}_server"))
        for each in ("postgres", "mysql", "mariadb")
    ],
    indirect=True,
)
REMOVE_EXTENSIONS = (
    "DROP TABLE holdfast_shares",
    "ALTER TABLE holdfast_locks DROP COLUMN hold_details",
)


def execute(url, *statements):
    with create_engine(url, poolclass=NullPool).begin() as connection:
        for each in statements:
            connection.exec_driver_sql(each, execution_options={"no_parameters": True})


@pytest.fixture
def old_url(url):
    """Return the address of a store that has the tables of release 0.5.0, and no verification period."""
    with holdfast.connect_sync(url) as client:
        client.end_verification(reason="a new store", operator="test")
    execute(url, *REMOVE_EXTENSIONS)
    return url


@pytest.fixture
def role(old_url):
    """Create a role that may only use the existing tables. Yield its address, and the statements of its `sql-schema`."""
    name = f"worker_{secrets.token_hex(4)}"
    address = make_url(old_url).set(username=name, password=name).render_as_string(False)
    grant = "GRANT SELECT, INSERT, UPDATE, DELETE ON"
    if old_url.startswith("postgres"):
        execute(
            old_url,
            f"CREATE ROLE {name} LOGIN PASSWORD '{name}'",
            f"GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO {name}",
            *(f"{grant} {each.name} TO {name}" for each in tables.TABLES),
        )
        yield address, [postgres_tables.build_creation_script("public", [name])]
        execute(old_url, f"DROP OWNED BY {name}", f"DROP ROLE {name}")
    else:
        account = f"{name}@'127.0.0.1'"
        execute(
            old_url,
            f"CREATE USER {account} IDENTIFIED BY '{name}'",
            *(f"{grant} {each.name} TO {account}" for each in mysql_tables.TABLES),
        )
        yield address, mysql_tables.build_mysql_script([f"{name}@127.0.0.1"]).split(";\n")[:-1]
        execute(old_url, f"DROP USER {account}")


def read_note_of_own_lock(client):
    with client.lock("noted", context="größe"):
        note = client.read_lock("noted").holders[0].context
    return note and note[:5]


async def test_concurrent_first_readers_extend_the_tables_without_a_verification_period(old_url):
    async def read():
        async with holdfast.connect(old_url, timeout=60) as client, client.shared("k"):
            return await client.verification_periods()

    assert await asyncio.gather(*(read() for _ in range(6))) == [[]] * 6


@ON_SERVERS
def test_role_without_ddl_rights_lacks_only_shared_locks_and_notes_until_the_script_has_run(
    old_url, role
):
    address, script = role
    with holdfast.connect_sync(address) as worker:
        assert read_note_of_own_lock(worker) is None
        assert worker.once("paid")(lambda: 5)() == 5
        with pytest.raises(holdfast.LockLost), worker.lock("stuck"):
            worker.force_release("stuck", reason="stuck", operator="test")
        for lock in (worker.shared("k"), worker.semaphore("k", 2)):
            with pytest.raises(holdfast.Unsuitable, match="holdfast sql-schema"), lock:
                pytest.fail("the body ran")
        execute(old_url, *script, *script)
        with worker.shared("k"):
            assert worker.read_lock("k").holders[0].mode == "shared"
        assert worker.verification_periods() == []
    with holdfast.connect_sync(address) as restarted:
        assert read_note_of_own_lock(restarted) == "größe"


@ON_SERVERS
def test_role_without_ddl_rights_respects_the_readers_of_an_owner_that_starts_later(old_url, role):
    with holdfast.connect_sync(role[0]) as worker, holdfast.connect_sync(old_url) as owner:
        assert worker.acquire_lock("first")
        with owner.shared("k"):
            assert not worker.acquire_lock("k")
        assert worker.acquire_lock("k")
        assert owner.read_lock("k").holders[0].held == 0.0  # and not the time since the group began


@ON_SERVERS
def test_exclusive_locks_work_while_a_running_dump_keeps_the_column_from_being_added(old_url):
    with holdfast.connect_sync(old_url) as client:
        with create_engine(old_url, poolclass=NullPool).begin() as dump:
            dump.exec_driver_sql("SELECT * FROM holdfast_locks").all()
            assert read_note_of_own_lock(client) is None
        with client.shared("k") as grant:
            assert grant.fence == grant.token
        assert read_note_of_own_lock(client) == "größe"


@ON_SERVERS
def test_client_lets_the_workers_run_between_its_tries_to_add_the_column(old_url, monkeypatch):
    time = VirtualTime()
    monkeypatch.setattr("holdfast.stores.sql.runner.database.BootClock", time)
    statements = []
    with closing(Database(parse_store_address(old_url))) as database:
        event.listen(database.engine, "before_cursor_execute", lambda *it: statements.append(it[2]))
        with create_engine(old_url, poolclass=NullPool).begin() as dump:
            dump.exec_driver_sql("SELECT * FROM holdfast_locks").all()
            for _ in range(5):
                with pytest.raises(Refusal, match="a dump or another long transaction"):
                    database.extend_tables()
        assert sum("ADD COLUMN" in each for each in statements) == 2  # one is the client's start
        time.move_to(time.now() + EXTENSION_PAUSE_SECONDS)
        database.extend_tables()
        assert database.transact(can_share)


@ON_SERVERS
@pytest.mark.parametrize("privileges", ["REFERENCES", "SELECT", "SELECT, INSERT, UPDATE"])
def test_role_that_sees_the_new_table_but_may_not_use_it_keeps_its_exclusive_locks(
    old_url, role, privileges
):
    address = role[0]
    grantee = make_url(address).username
    with closing(Database(parse_store_address(old_url))) as owner:
        owner.transact(session_calls.open_session, "reader", 60_000, None)
        request = StoreAcquireRequest("reader", 1, ("k",), 0, -1, None, None, mode="shared")
        owner.transact(acquires.acquire, request, True)
    execute(old_url, "UPDATE holdfast_sessions SET deadline_ms = 1")
    if old_url.startswith("postgres"):
        execute(old_url, f"REVOKE ALL ON holdfast_shares FROM {grantee}")
        execute(old_url, f"GRANT {privileges} ON holdfast_shares TO {grantee}")
    else:
        execute(old_url, f"GRANT {privileges} ON * TO {grantee}@'127.0.0.1'")
    with holdfast.connect_sync(address) as worker:
        assert worker.acquire_lock("k")
        with pytest.raises(holdfast.Unsuitable, match="holdfast sql-schema"), worker.shared("s"):
            pytest.fail("the body ran")
    with closing(Database(parse_store_address(address))) as database:
        database.transact(session_calls.open_session, "worker", 60_000, None)
        assert database.transact(session_calls.renew_session, "worker").confirm() == 60_000
        sweep = obsolete_rows.KINDS["lost members"]
        batch = obsolete_rows.Batch(0, 0, 10)
        found = database.transact(sweep.find, batch, "", read_only=True)
        assert not database.transact(sweep.remove, batch, found.keys)


def test_running_client_goes_on_when_the_extensions_disappear_as_in_an_older_dump(url):
    with holdfast.connect_sync(url) as client:
        assert read_note_of_own_lock(client) == "größe"
        execute(url, *REMOVE_EXTENSIONS)
        assert read_note_of_own_lock(client) is None
        with client.shared("k") as grant:
            assert grant.fence == grant.token
        assert read_note_of_own_lock(client) == "größe"


async def test_reader_that_is_the_first_to_miss_the_extensions_adds_them_again(url):
    async with holdfast.connect(url, ttl=600) as client, client.lock("opens the session"):
        execute(url, *REMOVE_EXTENSIONS)
        async with client.shared("k") as grant:
            assert grant.fence == grant.token
