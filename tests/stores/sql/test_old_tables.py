"""Tests of how a client migrates the frozen tables of earlier releases, and of what it says if it may not or cannot."""

from __future__ import annotations

import asyncio
import gzip
import os
import secrets
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import psycopg
import pytest
from sqlalchemy import NullPool, create_engine, event, inspect, make_url
from sqlalchemy.exc import DBAPIError

import holdfast
from holdfast.cli.store_console.existence import ExistenceCheck
from holdfast.stores.address import parse_store_address
from holdfast.stores.base import Refusal
from holdfast.stores.sql.calls import session_calls
from holdfast.stores.sql.mysql import tables as mysql_tables
from holdfast.stores.sql.postgresql import tables as postgres_tables
from holdfast.stores.sql.runner.database import Database
from kit.command import run
from kit.mysql import to_sqlalchemy_url
from kit.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.sampled("site", per_file=True)]

FIXTURES = Path(__file__).parents[2] / "fixtures"
FIRST, THIRD, BEFORE_SHARES = "sql/first", "sql/third", "stores/0.5.0"
"""Tables that lack all additions; all but `holdfast_records`; and only those for shared locks."""
WORKER = "SELECT, INSERT, UPDATE, DELETE"
SERVERS = ("postgres", "mysql", "mariadb")
PREVIOUS_WORKER = """
import os, sys
import holdfast
assert holdfast.__file__.startswith(os.environ["PYTHONPATH"])
with holdfast.connect_sync(sys.argv[1]) as client:
    client.end_verification(reason="a restored fixture", operator="test")
    with client.lock("previous"):
        print("holding", flush=True)
        input()
        print(client.acquire_lock("current"), client.acquire_lock("read"), client.acquire_lock("free"))
"""


def on(*kinds, also=()):
    """Run a test on the tables of 0.5.0 in these databases, and on the folders `also` in PostgreSQL."""
    cases = [*((each, BEFORE_SHARES) for each in kinds), *(("postgres", each) for each in also)]
    return pytest.mark.parametrize(
        "site",
        [
            pytest.param(
                case,
                id="-".join(case),
                marks=() if case[0] == "sqlite" else pytest.mark.needs(f"{case[0]}_server"),
            )
            for case in cases
        ],
        indirect=True,
    )


class Site:
    """A database with the frozen tables in `folder`. `url` is the address of its administrator."""

    def __init__(self, request, kind, folder):
        self.kind, self._request = kind, request
        if kind == "sqlite":
            file = request.getfixturevalue("tmp_path") / "store.db"
            file.write_bytes(gzip.decompress((folder / "store.db.gz").read_bytes()))
            self.url = f"sqlite:///{file}"
        else:
            self.url = request.getfixturevalue(f"{kind}_url")
            name = "store.sql" if kind == "postgres" else f"store.{kind}.sql"
            self.run_script((folder / name).read_text(encoding="utf-8"))
        self.engine = create_engine(to_sqlalchemy_url(self.url), poolclass=NullPool)

    def run_script(self, script):
        if self.kind == "postgres":
            with psycopg.connect(self.url.replace("+psycopg", ""), autocommit=True) as connection:
                connection.execute(script.encode())
        else:
            server = self._request.getfixturevalue(f"{self.kind}_server")
            server.run_script(self.url, script.encode())

    def execute(self, *statements):
        with self.engine.begin() as connection:
            for each in statements:
                connection.exec_driver_sql(each)

    def list_columns(self):
        found = inspect(self.engine).get_multi_columns()
        return {(table, each["name"]) for (_, table), listed in found.items() for each in listed}

    def add_role(self, privileges):
        """Create a role with `privileges` on each table that exists now, and return its address and its name in a GRANT."""
        name = f"role_{secrets.token_hex(4)}"
        if self.kind == "postgres":
            grantee, removal = name, [f"DROP OWNED BY {name}", f"DROP ROLE {name}"]
            self.execute(f"CREATE ROLE {name} LOGIN PASSWORD '{name}'")
            if privileges == WORKER:
                self.execute(f"GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO {name}")
        else:
            grantee = f"{name}@'127.0.0.1'"
            removal = [f"DROP USER {grantee}"]
            self.execute(f"CREATE USER {grantee} IDENTIFIED BY '{name}'")
        self._request.addfinalizer(lambda: self.execute(*removal))
        tables = inspect(self.engine).get_table_names()
        self.execute(*(f"GRANT {privileges} ON {each} TO {grantee}" for each in tables))
        address = make_url(self.url).set(username=name, password=name)
        return address.render_as_string(hide_password=False), grantee

    def migrate(self):
        with holdfast.connect_sync(self.url) as owner:
            end_pause(owner)


@pytest.fixture
def site(request, monkeypatch):
    monkeypatch.setattr(mysql_tables, "POLLS_BEFORE_REPAIR", 2)
    monkeypatch.setattr(mysql_tables, "MIGRATION_PAUSE_SECONDS", 1.5)
    kind, folder = request.param
    return Site(request, kind, FIXTURES / folder)


def end_pause(client):
    """End the pause of grants that follows the restore of a fixture."""
    client.end_verification(reason="a restored fixture", operator="test")


def use_all_tables(client):
    end_pause(client)
    with client.lock("noted", context="größe"), client.shared("read"):
        assert client.read_lock("noted").holders[0].context.startswith("größe")
        assert client.read_lock("read").holders[0].mode == "shared"
    assert client.once("new")(lambda: 5)() == 5
    assert not client.acquire_lock("held")
    assert client.verification_periods() == []


def list_script_options(site, grantee):
    options = ["--role", grantee.replace("'", "")]
    return options if site.kind == "postgres" else [*options, "--mysql"]


def read_statements(call):
    """Return the statements with which `call` is refused."""
    with pytest.raises(holdfast.Unsuitable, match="holdfast sql-schema") as refused:
        call()
    return str(refused.value).partition("these statements: ")[2]


@on("sqlite", *SERVERS, also=[FIRST])
async def test_concurrent_openers_all_succeed(site):
    async def open_and_read():
        async with holdfast.connect(site.url, timeout=60) as client:
            return (await client.read_lock("held")).holders[0].token

    assert len(set(await asyncio.gather(*(open_and_read() for _ in range(6))))) == 1
    assert {("holdfast_locks", "hold_details"), ("holdfast_shares", "key")} <= site.list_columns()


@on(*SERVERS, also=[FIRST, THIRD])
def test_role_without_ddl_rights_is_refused_with_statements_after_which_the_same_client_works(site):
    address, _ = site.add_role(WORKER)
    before = site.list_columns()
    with holdfast.connect_sync(address) as worker:
        statements = read_statements(lambda: worker.acquire_lock("k"))
        assert read_statements(lambda: worker.read_lock("k")) == statements
        assert site.list_columns() == before
        site.run_script(statements)
        use_all_tables(worker)


@on("postgres", "mysql")
def test_command_that_locks_prints_statements_that_run_as_they_stand(site):
    address, _ = site.add_role(WORKER)
    refused = run("lock", "--endpoints", address, "k", "true")
    site.run_script(refused.stderr.partition("these statements: ")[2])
    with holdfast.connect_sync(address) as worker:
        use_all_tables(worker)


@on(*SERVERS, also=[FIRST])
def test_script_of_sql_schema_migrates_for_a_role_without_ddl_rights(site):
    address, grantee = site.add_role(WORKER)
    script = run("sql-schema", *list_script_options(site, grantee)).stdout
    site.run_script(script * 2)
    with holdfast.connect_sync(address) as worker:
        use_all_tables(worker)


@on(*SERVERS)
@pytest.mark.parametrize("by", ["owner", "previous_script"])
def test_running_worker_of_the_previous_release_without_ddl_rights_goes_on_after_the_migration(
    site, checkout, by
):
    """After the script of that release, this release's worker needs no DDL rights either."""
    address, grantee = site.add_role(WORKER)
    previous = {"env": os.environ | {"PYTHONPATH": str(checkout / "client")}, "text": True}
    command = [sys.executable, "-c", PREVIOUS_WORKER, address]
    with subprocess.Popen(  # noqa: S603 - a fixed program
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, **previous
    ) as worker:
        assert worker.stdout.readline() == "holding\n"
        if by == "previous_script":
            options = list_script_options(site, grantee)
            printing = [sys.executable, "-m", "holdfast", "sql-schema", *options]
            site.run_script(subprocess.check_output(printing, timeout=60, **previous))  # noqa: S603 - a fixed program
        with holdfast.connect_sync(site.url if by == "owner" else address) as client:
            assert not client.acquire_lock("previous")
            with client.lock("current"), client.shared("read"):
                assert worker.communicate("\n", timeout=60)[0] == "False False True\n"
            assert client.verification_periods() == []
    assert worker.returncode == 0


@on(*SERVERS)
def test_statements_for_a_role_that_only_reads_let_it_read_and_not_write(site):
    address, _ = site.add_role("SELECT")
    with holdfast.connect_sync(address) as reader:
        site.run_script(read_statements(reader.list_locks))
        assert [each.key for each in reader.list_locks("held/").locks] == ["held/a", "held/b"]
    assert run("ls", "--endpoints", address).exit_code == 0
    with (
        create_engine(to_sqlalchemy_url(address), poolclass=NullPool).connect() as connection,
        pytest.raises(DBAPIError, match="denied"),
    ):
        connection.exec_driver_sql("DELETE FROM holdfast_shares")


@on(*SERVERS)
def test_role_that_may_not_write_the_added_table_is_refused_before_it_gets_a_lock(site):
    """It could not renew that lock."""
    site.migrate()
    address, grantee = site.add_role(WORKER)
    site.execute(f"REVOKE DELETE ON holdfast_shares FROM {grantee}")
    with holdfast.connect_sync(address) as worker:
        with pytest.raises(holdfast.Unsuitable, match=r"GRANT .*holdfast_shares"):
            worker.acquire_lock("k")
        site.execute(f"GRANT DELETE ON holdfast_shares TO {grantee}")
        use_all_tables(worker)


@on("mysql", "mariadb")
def test_account_whose_grants_are_older_than_the_migration_gets_the_missing_grant(site):
    address, _ = site.add_role(WORKER)
    site.migrate()
    with holdfast.connect_sync(address) as worker:
        statements = read_statements(lambda: worker.acquire_lock("k"))
        assert "ALTER" not in statements
        site.run_script(statements)
        use_all_tables(worker)


@on("sqlite", *SERVERS, also=[FIRST])
async def test_commands_and_the_console_change_nothing_and_say_what_to_do(site):
    before = site.list_columns()
    with closing(ExistenceCheck(parse_store_address(site.url))) as console:
        messages = [await console.describe_absence()]
    for command in ("doctor", "ls"):
        result = await asyncio.to_thread(run, command, "--endpoints", site.url)
        assert result.exit_code == 1
        messages.append(" ".join(result.stderr.split()))
    for message in messages:
        assert "earlier release" in message
        assert "`holdfast sql-schema`" in message
        assert "lost" not in message
    assert site.list_columns() == before


@on(*SERVERS)
async def test_blocked_migration_fails_clearly_lets_workers_run_and_succeeds_later(site):
    """While one client pauses after its vain try, no other one tries, so nobody waits behind an ALTER TABLE."""
    statements = []

    def open_session(database):
        database.transact(session_calls.open_session, "a-session", 60_000, None)

    with ExitStack() as stack:
        first, second = (
            stack.enter_context(closing(Database(parse_store_address(site.url)))) for _ in range(2)
        )
        for each in (first, second):
            event.listen(each.engine, "before_cursor_execute", lambda *it: statements.append(it[2]))
        with site.engine.begin() as dump, ThreadPoolExecutor(1) as thread:
            dump.exec_driver_sql("SELECT * FROM holdfast_locks").all()
            blocked = thread.submit(open_session, first)
            await until(lambda: any("sleep(" in each.lower() for each in statements))
            with pytest.raises(Refusal, match="another client is migrating"):
                open_session(second)
            site.execute("UPDATE holdfast_locks SET owner = owner")
            with pytest.raises(Refusal, match="a dump or another long transaction"):
                blocked.result(timeout=30)
        assert sum("ADD COLUMN" in each for each in statements) == 1
        open_session(first)
    assert ("holdfast_locks", "hold_details") in site.list_columns()


@on("postgres")
def test_call_that_times_out_behind_a_dump_names_the_cause_and_a_later_call_succeeds(
    site, monkeypatch
):
    monkeypatch.setattr(postgres_tables, "MIGRATION_PAUSE_SECONDS", 0)
    with holdfast.connect_sync(site.url, timeout=3) as client:
        with site.engine.begin() as dump:
            dump.exec_driver_sql("SELECT * FROM holdfast_locks").all()
            with pytest.raises(holdfast.Unreachable, match="a dump or another long transaction"):
                client.acquire_lock("k")
        use_all_tables(client)


@on("sqlite", *SERVERS)
@pytest.mark.parametrize("dropped", [None, "holdfast_records"])
def test_running_client_migrates_again_and_finds_a_loss_only_if_the_records_are_gone(site, dropped):
    with holdfast.connect_sync(site.url) as client:
        use_all_tables(client)
        site.execute(
            "DROP TABLE holdfast_shares", "ALTER TABLE holdfast_locks DROP COLUMN hold_details"
        )
        if dropped:
            site.execute(f"DROP TABLE {dropped}")
        assert client.read_lock("held").holders
        causes = [each.cause for each in client.verification_periods()]
        assert causes == (["missing_tables"] if dropped else [])


@on(also=[THIRD])
def test_dropped_records_of_a_store_without_a_marker_count_as_lost_although_it_looks_older(site):
    site.execute("DROP TABLE holdfast_records")
    with holdfast.connect_sync(site.url) as client:
        assert [each.cause for each in client.verification_periods()] == ["missing_tables"]
