"""Tests of the store and the ledger on production-like PostgreSQL setups: roles, schemas, poolers, settings and engines."""

from __future__ import annotations

import asyncio
import itertools
import os
import pickle
import re
import secrets
import socket
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from urllib.parse import quote

import psycopg
import pytest
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from click.testing import CliRunner
from sqlalchemy import MetaData, NullPool, StaticPool, create_engine, event, make_url
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import create_async_engine

import holdfast
from holdfast.cli.app import command
from holdfast.stores.address import parse_store_address
from holdfast.stores.sql.calls.loss_checks import LossDetector
from holdfast.stores.sql.losses import inspection
from holdfast.stores.sql.postgresql import poolers, schemas
from holdfast.stores.sql.runner.database import Database
from holdfast.stores.sql.schema import tables
from holdfast_jepsen.servers.postgres import PostgresServer
from holdfast_ledger import AsyncLedger, Duplicate, Ledger
from holdfast_ledger import schema as ledger_schema
from holdfast_ledger.database import TCP_TIMEOUT_MS
from kit.pgbouncer import PgBouncer
from kit.waiting import block_until, until

pytestmark = [pytest.mark.slow, pytest.mark.sampled("driver", per_file=True)]

PAGE = Path(__file__).parents[3] / "docs" / "operations" / "postgresql.md"
ORDER = {"payment": "p-1", "customer": "c", "amount": 100, "currency": "EUR"}
AWKWARD = """My "s'; 100% :a.b+é"""
DRIVERS = pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
ALL_TABLES = [table.name for table in tables.TABLES]


def execute(url, sql):
    """Run statements on a connection of their own, and return the first column of the result."""
    if url.startswith("sqlite"):
        with closing(sqlite3.connect(make_url(url).database)) as connection:
            connection.executescript(sql)
            return None
    with psycopg.connect(re.sub(r"\+psycopg2?", "", url), autocommit=True) as connection:
        cursor = connection.execute(sql.encode())
        return [row[0] for row in cursor] if cursor.description else None


def schemas_with(url, table):
    return execute(url, f"SELECT schemaname FROM pg_tables WHERE tablename = '{table}' ORDER BY 1")  # noqa: S608


def with_path(url, path):
    return f"{url}?options=-csearch_path%3D{path}"


def print_sql(*arguments):
    result = CliRunner().invoke(command, ["sql-schema", *arguments], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout


def pay(address):
    """Deliver one payment to a new worker, and return whether it was charged."""
    charges = []
    with holdfast.connect_sync(address) as client:

        @client.once("payments/{payment}")
        def charge(payment):
            charges.append(payment)

        charge("p-1")
    return bool(charges)


def book(address):
    """Book one payment in a newly opened ledger, and return whether it was new."""
    with Ledger(address) as ledger:
        try:
            ledger.capture("k", fence=1, **ORDER)
        except Duplicate:
            return False
        return ledger.check_balanced().captures == 1


BOTH = pytest.mark.parametrize(
    ("use", "table", "flags"),
    [(pay, "holdfast_records", ()), (book, "fences", ("--ledger",))],
    ids=["store", "ledger"],
)


@pytest.fixture
def new_role(postgres_url):
    """Return a function that creates a role, with a schema of its own unless told otherwise, and gives its name and URL."""
    names = []

    def create(*, has_schema=True):
        names.append(name := f"Role-{secrets.token_hex(4)}")
        execute(postgres_url, f"""CREATE ROLE "{name}" LOGIN PASSWORD 'test'""")
        if has_schema:
            execute(postgres_url, f'CREATE SCHEMA AUTHORIZATION "{name}"')
        url = make_url(postgres_url).set(username=name, password="test")  # noqa: S106 - of this role
        return name, url.render_as_string(hide_password=False)

    execute(postgres_url, "REVOKE CREATE ON SCHEMA public FROM PUBLIC")
    yield create
    for name in names:
        execute(postgres_url, f'DROP OWNED BY "{name}" CASCADE; DROP ROLE "{name}"')


@pytest.fixture
def pooled(postgres_server, postgres_url, external_programs):
    with PgBouncer(postgres_server) as bouncer:
        yield re.sub(r"127\.0\.0\.1:\d+", f"127.0.0.1:{bouncer.port}", postgres_url)


@pytest.fixture(params=["sqlite", pytest.param("pg", marks=pytest.mark.needs("postgres_server"))])
def url(request, tmp_path):
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path / 'app.db'}"
    return request.getfixturevalue("postgres_url")


@pytest.fixture
def checks(monkeypatch):
    """Record `is_new` and `created` of each check for lost data, once its transaction has committed."""
    seen, check = [], LossDetector.check

    def record(self, connection, *, is_new, created, **others):
        report = check(self, connection, is_new=is_new, created=created, **others)

        def after_commit():
            seen.append((is_new, created, connection.closed))
            report()

        return after_commit

    monkeypatch.setattr(LossDetector, "check", record)
    return seen


# -- schemas


@BOTH
def test_second_role_is_refused_until_the_grants_of_the_error_let_it_share_the_tables(
    postgres_url, new_role, use, table, flags
):
    (web, as_web), (_, as_worker) = new_role(), new_role()
    assert use(as_web)
    with pytest.raises(holdfast.Unsuitable, match=rf"not on the search path.*\?schema={web} "):
        use(as_worker)
    as_worker += f"?schema={web}"
    with pytest.raises(holdfast.Unsuitable, match=f'in the schema "{web}"') as refusal:
        use(as_worker)
    execute(as_web, str(refusal.value).partition("ends with: ")[2])
    assert not use(as_worker)
    assert schemas_with(postgres_url, table) == [web]


@BOTH
def test_roles_that_start_at_once_create_one_set_of_tables(
    postgres_url, new_role, use, table, flags
):
    with ThreadPoolExecutor(3) as threads:
        starts = [threads.submit(use, url) for _, url in [new_role() for _ in range(3)]]
    assert sum(isinstance(each.exception(), holdfast.Unsuitable) for each in starts) == 2
    assert len(schemas_with(postgres_url, table)) == 1


@BOTH
def test_several_sets_outside_public_are_used_only_by_name(
    postgres_url, new_role, caplog, use, table, flags
):
    (one, as_one), (other, as_other) = new_role(), new_role()
    assert use(f"{as_one}?schema={one}")
    assert not caplog.records
    assert use(f"{as_other}?schema={other}")
    assert re.search(
        f'creating the .* "{other}", although there are others in "{one}"', caplog.text
    )
    with pytest.raises(holdfast.Unsuitable, match=rf"each have their own.*\?schema={one} "):
        use(as_one)
    assert not use(f"{as_one}?schema={one}")
    with pytest.raises(holdfast.Unsuitable, match="none is on the search path"):
        use(postgres_url)


@BOTH
@DRIVERS
def test_awkward_schema_in_the_address_is_created_and_found_again(
    postgres_url, driver, use, table, flags
):
    url = postgres_url.replace("psycopg", driver)
    assert use(f"{url}?schema={quote(AWKWARD)}")
    assert not use(make_url(url).update_query_dict({"schema": AWKWARD}))
    with pytest.raises(holdfast.Unsuitable) as refusal:
        use(url)
    assert not use(url + re.search(r"\?schema=\S+", str(refusal.value))[0])
    assert schemas_with(postgres_url, table) == [AWKWARD]


def test_schema_whose_name_looks_like_parameters_is_usable(postgres_url):
    schema = "%(a_key)s %(pause_start_ms)s %s :key $1 ?"
    address = f"{postgres_url}?schema={quote(schema)}"
    assert pay(address)
    assert not pay(address)
    assert schemas_with(postgres_url, "holdfast_locks") == [schema]


@BOTH
def test_search_path_and_temporary_tables_left_in_a_pooled_session_are_ignored(
    postgres_url, pooled, use, table, flags
):
    execute(postgres_url, "CREATE SCHEMA tenant")
    execute(pooled, f"SET search_path = tenant; CREATE TEMP TABLE {table} (other int)")
    assert execute(pooled, "SHOW search_path") == ["tenant"]
    assert use(pooled)
    assert not use(postgres_url)
    assert [each for each in schemas_with(postgres_url, table) if "temp" not in each] == ["public"]
    assert use(f"{postgres_url}?schema=tenant")
    execute(postgres_url, f"DROP TABLE tenant.{table}")
    assert not use(pooled)
    assert execute(pooled, "SHOW search_path") == ["tenant"]


def test_search_path_in_the_address_gives_a_ledger_a_schema_of_its_own(postgres_url):
    execute(postgres_url, "CREATE SCHEMA books; CREATE SCHEMA shop; CREATE TABLE shop.payments ()")
    assert book(postgres_url)
    assert book(f"{postgres_url}?options=-csearch_path%3Dbooks")
    assert schemas_with(postgres_url, "entries") == ["books", "public"]


def test_ledger_keeps_sharing_the_fence_table_of_another_schema(postgres_url):
    execute(
        postgres_url, "CREATE SCHEMA books; CREATE TABLE fences (key text PRIMARY KEY, fence int8)"
    )
    execute(postgres_url, "INSERT INTO fences VALUES ('k', 7)")
    for query in (
        "options=-csearch_path%3Dbooks,public",
        "options=-csearch_path%3Dbooks",
        "schema=books",
    ):
        with Ledger(f"{postgres_url}?{query}") as ledger:
            assert ledger.floor("k") == 7
    assert schemas_with(postgres_url, "fences") == ["public"]


# -- tenants


def test_tenants_that_start_at_once_share_tables_in_public_which_outlast_each(postgres_url, caplog):
    execute(postgres_url, "CREATE SCHEMA acme; CREATE SCHEMA bolt")
    acme, bolt = (with_path(postgres_url, f"{each},public") for each in ("acme", "bolt"))
    with ThreadPoolExecutor(2) as threads:
        assert sum(threads.map(pay, [acme, bolt])) == 1
    assert schemas_with(postgres_url, "holdfast_records") == ["public"]
    execute(postgres_url, "DROP SCHEMA acme CASCADE")
    assert not pay(bolt)
    assert not pay(with_path(postgres_url, "bolt"))
    assert not caplog.records


def test_tables_in_a_tenants_schema_serve_only_that_tenant_until_the_schema_is_copied(postgres_url):
    execute(postgres_url, "CREATE SCHEMA acme; CREATE SCHEMA bolt")
    acme, bolt = (with_path(postgres_url, f"{each},public") for each in ("acme", "bolt"))
    assert pay(with_path(postgres_url, "acme"))
    assert not pay(acme)
    with pytest.raises(holdfast.Unsuitable, match=r"not on the search path.*\?schema=acme"):
        pay(bolt)
    listed = CliRunner().invoke(command, ["ls", "--endpoints", bolt])
    assert (listed.exit_code != 0, "?schema=acme" in listed.output) == (True, True)
    with holdfast.connect_sync(acme) as running:
        assert running.acquire_lock("before")
        execute(postgres_url, print_sql("--schema", "bolt"))
        for address in (acme, bolt):
            with pytest.raises(holdfast.Unsuitable, match='"acme", "bolt" each have their own'):
                pay(address)
        assert running.acquire_lock("after")
    assert not pay(f"{bolt}&schema=acme")


def test_ledgers_that_the_search_paths_of_their_addresses_name_stay_apart(postgres_url):
    execute(postgres_url, "CREATE SCHEMA acme; CREATE SCHEMA bolt")
    addresses = [with_path(postgres_url, f"{each},public") for each in ("acme", "bolt")]
    assert [book(each) for each in addresses * 2] == [True, True, False, False]
    assert schemas_with(postgres_url, "entries") == ["acme", "bolt"]


def choose_like_0_8_0(path, found, emptied):
    """Return the schema that a worker of 0.8.0 takes for tables that exist or existed, or None if it refuses."""
    on_path = [each for each in path if each in (found or emptied)]
    if on_path:
        return on_path[0]
    return next(iter(found or emptied)) if len(found | emptied) == 1 else None


def test_every_search_path_leads_to_the_tables_of_0_8_0_or_is_refused_and_none_splits(postgres_url):
    names = ("public", "acme", "bolt")
    paths = [path for size in (1, 2, 3) for path in itertools.permutations(names, size)]
    execute(postgres_url, "CREATE SCHEMA acme; CREATE SCHEMA bolt")
    contents = {"found": "TABLE {}.holdfast_store ()", "emptied": "SEQUENCE {}.holdfast_tokens"}

    def choose(connection, path):
        connection.exec_driver_sql(f"SET LOCAL search_path = {', '.join(path)}")
        try:
            return schemas.find_placement(connection, tables.TABLE_SET, None, None).schema
        except holdfast.Unsuitable:
            return None

    with create_engine(postgres_url, poolclass=NullPool).connect() as connection:
        for states in itertools.product([*contents, None], repeat=len(names)):
            having = {kind: set() for kind in contents}
            for name, state in zip(names, states, strict=True):
                if state is not None:
                    having[state].add(name)
                    connection.exec_driver_sql(f"CREATE {contents[state].format(name)}")
            chosen = {path: choose(connection, path) for path in paths}
            connection.rollback()
            if not any(states):
                assert all(chosen[p] == ("public" if "public" in p else p[0]) for p in paths)
                continue
            assert len(set(chosen.values()) - {None}) <= 1
            for path, schema in chosen.items():
                former = choose_like_0_8_0(path, **having)
                is_sole = former in path and len(having["found"] or having["emptied"]) == 1
                assert schema == (former if former == "public" or is_sole else None)


# -- tables that vanish


@pytest.mark.parametrize("dropped", [ALL_TABLES, ["holdfast_records"], ["holdfast_locks"]])
@pytest.mark.usefixtures("without_lease_pause")
def test_running_client_makes_dropped_tables_again_and_checks_for_loss(url, checks, dropped):
    with holdfast.connect_sync(url) as client:
        run = client.once("payments/{payment}")(lambda payment: payment)
        run("before")
        execute(url, "".join(f"DROP TABLE {name};" for name in dropped))
        if dropped != ALL_TABLES:  # a store that is gone as a whole has begun anew
            with pytest.raises(holdfast.RecordsLost):
                run("after")
            client.end_verification(reason="nothing is lost", operator="test")
        assert run("after") == "after"
    assert checks[1:] == [(dropped == ALL_TABLES, frozenset(dropped), True)]


def test_client_starts_on_prepared_tables_while_another_holds_the_creation_lock(postgres_url):
    assert pay(postgres_url)
    with psycopg.connect(postgres_url.replace("+psycopg", "")) as stalled:
        stalled.execute("SELECT pg_advisory_xact_lock(%s)", [schemas.CREATION_LOCK])
        assert not pay(postgres_url)


def test_clients_that_wait_for_the_creator_of_the_tables_take_no_turns_at_its_lock(
    postgres_url, checks, monkeypatch
):
    prepare, waiters = tables.prepare_database, "SELECT count(*) FROM pg_locks WHERE NOT granted"

    def prepare_once_others_wait(connection):
        block_until(lambda: checks or execute(postgres_url, waiters) == [3])
        return prepare(connection)

    monkeypatch.setattr(tables, "prepare_database", prepare_once_others_wait)
    with ThreadPoolExecutor(4) as pool:
        assert sum(pool.map(pay, [postgres_url] * 4)) == 1
    assert len(checks) == 1


def test_plan_for_a_small_table_uses_the_index_because_it_outlasts_the_growth(postgres_url):
    with holdfast.connect_sync(postgres_url) as client:
        run = client.once("payments/{payment}")(lambda payment: payment)
        for payment in ("first", *"0123456789"):
            run(payment)
        execute(postgres_url, "VACUUM ANALYZE")
        store = client._ensure_loop_thread().client._transport._store
        lookup = "EXPLAIN SELECT * FROM holdfast_records WHERE key = 'payments/first'"
        plan = store._transact(lambda connection: connection.exec_driver_sql(lookup).scalar())
    assert "Seq Scan" in execute(postgres_url, lookup)[0]
    assert "Index Scan using holdfast_records_pkey" in plan


def test_running_client_follows_a_renamed_schema_and_never_joins_another_set(postgres_url):
    assert pay(f"{postgres_url}?schema=other")
    assert pay(f"{postgres_url}?schema=public")
    with holdfast.connect_sync(postgres_url) as client:
        assert client.acquire_lock("held")
        execute(postgres_url, "ALTER SCHEMA public RENAME TO moved")
        assert client.read_lock("held").holders
        execute(postgres_url, "DROP SCHEMA moved CASCADE")
        assert not client.read_lock("held").holders
    assert schemas_with(postgres_url, "holdfast_locks") == ["moved", "other"]


def drop_tables(url, where):
    execute(url, "DROP TABLE " + ", ".join(f"{where}.{name}" for name in ALL_TABLES))


def list_causes(url):
    with closing(Database(parse_store_address(url))) as database:
        database.transact(lambda _: None)  # the check that precedes a write
    with holdfast.connect_sync(url) as client:
        return [each.cause for each in client.verification_periods()]


@pytest.mark.parametrize(
    "also", ["DOMAIN own.holdfast_origin", "SEQUENCE own.holdfast_tokens, own.holdfast_numbers"]
)
def test_any_remains_locate_the_store(postgres_url, also):
    execute(postgres_url, print_sql("--schema", "own"))
    assert pay(with_path(postgres_url, "public,own"))
    drop_tables(postgres_url, "own")
    execute(postgres_url, f"DROP {also}")
    with pytest.raises(holdfast.Unsuitable, match=r"\?schema=own"):
        pay(postgres_url)
    assert list_causes(with_path(postgres_url, "public,own")) == ["missing_tables"]
    assert schemas_with(postgres_url, "holdfast_records") == ["own"]


def test_error_names_the_schema_of_dropped_tables_and_new_ones_elsewhere_start_a_period(
    postgres_url, new_role
):
    name, as_worker = new_role(has_schema=False)
    execute(postgres_url, print_sql("--schema", "own", "--role", name))
    as_worker = with_path(as_worker, "public,own")
    assert list_causes(as_worker) == []
    drop_tables(postgres_url, "own")
    with pytest.raises(holdfast.Unsuitable, match="sql-schema --schema own"):
        pay(as_worker)
    execute(postgres_url, print_sql("--role", name))
    assert list_causes(as_worker) == ["missing_tables"]


def test_client_whose_tables_were_dropped_does_not_join_another_set(postgres_url):
    assert pay(postgres_url)
    drop_tables(postgres_url, "public")
    assert list_causes(f"{postgres_url}?schema=tenant") == []
    with pytest.raises(holdfast.Unsuitable, match=r'in "public" were dropped.*\?schema='):
        pay(postgres_url)


def test_origin_that_another_role_adds_belongs_to_the_owner_of_the_tables(postgres_url, new_role):
    name, as_owner = new_role()
    assert pay(as_owner)
    execute(as_owner, "DROP DOMAIN holdfast_origin")
    execute(postgres_url, print_sql("--schema", name))
    owner = "SELECT pg_get_userbyid(typowner) FROM pg_type WHERE typname = 'holdfast_origin'"
    assert execute(postgres_url, owner) == [name]


@pytest.mark.parametrize("table", ["holdfast_records", "holdfast_sessions"])
def test_missing_primary_key_is_reported_with_the_statement_that_adds_it(postgres_url, table):
    assert pay(postgres_url)
    execute(postgres_url, f"ALTER TABLE {table} DROP CONSTRAINT {table}_pkey")
    with pytest.raises(holdfast.Unsuitable, match=f"primary key of {table} is missing") as caught:
        pay(postgres_url)
    execute(postgres_url, re.search("`(ALTER.*?)`", str(caught.value))[1])
    assert not pay(postgres_url)


def test_missing_column_is_reported_as_such(url):
    assert pay(url)
    execute(url, "ALTER TABLE holdfast_sessions DROP COLUMN settled")
    with pytest.raises(holdfast.Unsuitable, match=r"lacks a column.*settled"):
        pay(url)


def test_only_the_check_after_a_loss_may_outlast_the_statement_timeout(postgres_url, monkeypatch):
    seen, read = [], inspection.read_highest_stored_token

    def note_timeout(connection):
        seen.append(connection.exec_driver_sql("SHOW statement_timeout").scalar_one())
        return read(connection)

    monkeypatch.setattr(inspection, "read_highest_stored_token", note_timeout)
    assert pay(postgres_url)
    execute(postgres_url, "TRUNCATE holdfast_records")
    database = Database(parse_store_address(postgres_url))
    database.transact(note_timeout)
    database.engine.dispose()
    assert seen == ["1h", "5s"]


def test_verification_start_announces_the_store_that_it_creates(url):
    execute(url, "CREATE TABLE orders (id integer)")
    start = ["verification", "start", "--reason", "new", "--operator", "ops", "--endpoints", url]
    started = CliRunner().invoke(command, start)
    assert (started.exit_code, "creating a new one" in started.output) == (0, True)
    assert CliRunner().invoke(command, ["doctor", "--endpoints", url]).exit_code == 0


def test_address_that_sqlalchemy_rejects_is_a_usage_error():
    address = "postgresql://worker@127.0.0.1:23999/shop?port=abc"
    result = CliRunner().invoke(command, ["doctor", "--endpoints", address])
    assert (result.exit_code, "is not a valid address" in result.output) == (2, True)


@pytest.mark.usefixtures("without_lease_pause")
def test_tables_that_are_made_again_keep_the_grants_of_other_roles(postgres_url, new_role):
    name, as_worker = new_role(has_schema=False)
    execute(postgres_url, print_sql("--role", name))
    assert pay(as_worker)
    execute(postgres_url, "DROP TABLE holdfast_locks; DROP SEQUENCE holdfast_tokens")
    with pytest.raises(holdfast.Unsuitable, match="creates missing tables"):
        pay(as_worker)
    assert not pay(postgres_url)
    with holdfast.connect_sync(f"{as_worker}?fence_floor={2**50}") as client:
        assert client.acquire_lock("k")


# -- roles without CREATE


@BOTH
@DRIVERS
def test_role_without_create_is_told_the_command_whose_output_lets_it_work(
    postgres_url, new_role, driver, use, table, flags
):
    name, as_worker = new_role(has_schema=False)
    as_worker = as_worker.replace("psycopg", driver)
    hint = " ".join(["`holdfast sql-schema", *flags, f"--schema public --role {name}`"])
    with pytest.raises(holdfast.Unsuitable, match=f"permission denied for schema public.*{hint}"):
        use(as_worker)
    script = print_sql(*flags, "--schema", AWKWARD, "--role", name)
    execute(postgres_url, script)
    as_worker += f"?schema={quote(AWKWARD)}"
    assert use(as_worker)
    execute(postgres_url, script)
    assert not use(as_worker)


def test_printed_tables_equal_the_created_ones_and_count_as_a_new_store(
    postgres_url, new_role, checks
):
    name, as_owner = new_role()
    execute(as_owner, print_sql("--schema", name) + print_sql("--schema", name, "--ledger"))
    for where in (name, "public"):
        assert pay(f"{postgres_url}?schema={where}")
        assert book(f"{postgres_url}?schema={where}")
    assert checks[0] == checks[1]
    definitions = """SELECT concat_ws(' ', relname, relkind, attname, atttypid, atttypmod, attnotnull, attcollation)
        FROM pg_class JOIN pg_attribute ON attrelid = oid WHERE relnamespace = '"{0}"'::regnamespace
        UNION SELECT conname FROM pg_constraint WHERE connamespace = '"{0}"'::regnamespace
        UNION SELECT proname FROM pg_proc WHERE pronamespace = '"{0}"'::regnamespace ORDER BY 1"""
    printed, created = (
        execute(postgres_url, definitions.format(each)) for each in (name, "public")
    )
    assert printed == created


def test_privilege_revoked_from_running_workers_is_reported_with_its_grant(postgres_url, new_role):
    name, as_worker = new_role(has_schema=False)
    execute(postgres_url, print_sql("--role", name) + print_sql("--role", name, "--ledger"))
    with holdfast.connect_sync(as_worker, timeout=600) as client, Ledger(as_worker) as ledger:
        ledger.capture("k", fence=1, reference="ch", **ORDER)
        ledger.refund(["k", "k2"], fence=2, **ORDER)
        ledger.reverse_refund("k", payment="p-1", fence=3)
        assert client.acquire_lock("before")
        execute(postgres_url, f'REVOKE INSERT ON holdfast_locks, payments FROM "{name}"')
        with pytest.raises(holdfast.Unreachable, match=r"table holdfast_locks.*GRANT"):
            client.acquire_lock("after")
        with pytest.raises(DBAPIError, match=r"table payments.*GRANT"):
            ledger.capture("k", fence=3, **ORDER | {"payment": "p-2"})


def test_alembic_without_the_plugin_but_with_the_documented_filter_proposes_to_drop_only_other_tables(
    url,
):
    assert pay(url)
    assert book(url)
    execute(url, "CREATE TABLE obsolete (id int)")
    page = {}
    exec(  # noqa: S102 - our own page
        re.search(r"```python\n(LEDGER_TABLES.*?)\n\n\ncontext", PAGE.read_text(), re.DOTALL)[1],
        page,
    )
    assert page["LEDGER_TABLES"] == set(ledger_schema.ALL_TABLES)
    engine = create_engine(url)
    with engine.connect() as connection:
        plugins = ["alembic.autogenerate.*", "~alembic.autogenerate.holdfast"]
        options = {"include_name": page["include_name"], "autogenerate_plugins": plugins}
        context = MigrationContext.configure(connection, opts=options)
        changes = compare_metadata(context, MetaData())
    engine.dispose()
    assert [(change, table.name) for change, table in changes] == [("remove_table", "obsolete")]


# -- durability


def show_commit_mode(connection):
    return connection.exec_driver_sql("SHOW synchronous_commit").scalar_one()


@DRIVERS
def test_own_transactions_commit_synchronously_and_keep_remote_apply(postgres_url, driver):
    for given in ("off", "local", "remote_write", "on", "remote_apply"):
        url = f"{postgres_url.replace('psycopg', driver)}?options=-csynchronous_commit%3D{given}"
        store = Database(parse_store_address(url))
        with Ledger(url) as ledger:
            modes = {store.transact(show_commit_mode), ledger._database.write_txn(show_commit_mode)}
        store.engine.dispose()
        assert modes == {given if given == "remote_apply" else "on"}


def test_synchronous_commit_behind_pgbouncer_ends_with_the_transaction(pooled):
    execute(pooled, "SET synchronous_commit = off")
    store = Database(parse_store_address(pooled))
    with Ledger(pooled) as ledger:
        assert store.transact(show_commit_mode) == "on"
        assert ledger._database.write_txn(show_commit_mode) == "on"
    store.engine.dispose()
    assert execute(pooled, "SHOW synchronous_commit") == ["off"]


def test_reloaded_configuration_can_only_strengthen_commits_and_fsync_off_fails_required_durability(
    external_programs,
):
    with PostgresServer() as server:
        url = server.url()
        execute(url, "ALTER SYSTEM SET fsync = off")
        execute(url, "SELECT pg_reload_conf()")
        block_until(lambda: execute(url, "SHOW fsync") == ["off"])
        store = Database(parse_store_address(url))
        assert store.transact(show_commit_mode) == "on"
        for configured, used in (("off", "on"), ("remote_apply", "remote_apply")):
            execute(url, f"ALTER SYSTEM SET synchronous_commit = {configured}")
            execute(url, "SELECT pg_reload_conf()")
            block_until(lambda now=configured: execute(url, "SHOW synchronous_commit") == [now])
            modes = [
                store.transact(show_commit_mode) for _ in range(poolers.TRANSACTIONS_PER_REVIEW)
            ]
            assert modes[-1] == used
        store.engine.dispose()
        with holdfast.connect_sync(url, require="durability=disk") as client:
            with pytest.raises(holdfast.Unsuitable, match=r"fsync=off.*Turn fsync on"):
                client.acquire_lock("k")
            execute(url, "ALTER SYSTEM SET fsync = on")
            execute(url, "SELECT pg_reload_conf()")
            block_until(lambda: execute(url, "SHOW fsync") == ["on"])
        with holdfast.connect_sync(url, require="durability=disk") as client:
            assert client.acquire_lock("k")


# -- engines and addresses


@DRIVERS
@pytest.mark.parametrize("way", ["connect_args", "creator", "do_connect"])
def test_engine_lends_its_way_to_connect_and_is_left_unchanged(postgres_url, driver, way):
    real = make_url(postgres_url).translate_connect_args(username="user", database="dbname")
    options = {
        "connect_args": {"connect_args": real},
        "creator": {"creator": lambda: engine.dialect.loaded_dbapi.connect(**real)},
        "do_connect": {},
    }[way]
    engine = create_engine(
        f"postgresql+{driver}://127.0.0.1:{real['port']}/absent",
        isolation_level="AUTOCOMMIT",
        pool_size=1,
        max_overflow=0,
        **options,
    )
    if way == "do_connect":
        event.listen(engine, "do_connect", lambda _d, _e, _a, named: named.update(real))
    read_state = "SELECT pg_backend_pid(), array_agg(setting ORDER BY name) FROM pg_settings"
    with engine.connect() as only:
        before = only.exec_driver_sql(read_state).one()
        assert (pay(engine), book(engine)) == (True, True)
    with engine.connect() as only:
        assert only.exec_driver_sql(read_state).one() == before
    engine.dispose()
    assert (pay(postgres_url), book(postgres_url)) == (False, False)


def test_connections_like_an_engines_get_tcp_timeouts_and_prepare_nothing_behind_a_pooler(pooled):
    def read_options(connection):
        driver = connection.connection.driver_connection
        with socket.socket(fileno=os.dup(driver.fileno())) as line:
            timeout_ms = line.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)
        count = "SELECT count(*) FROM pg_prepared_statements"
        return timeout_ms, max(connection.exec_driver_sql(count).scalar() for _ in range(10))

    for arguments, timeout_ms in (({}, TCP_TIMEOUT_MS), ({"tcp_user_timeout": 1234}, 1234)):
        with Ledger(create_engine(pooled, connect_args=arguments)) as ledger:
            assert ledger._database.write_txn(read_options) == (timeout_ms, 0)


def test_cursor_class_of_an_engine_still_sees_the_ledgers_queries_without_their_values(
    postgres_url,
):
    queries = []

    class TracingCursor(psycopg.Cursor):
        def execute(self, query, *arguments, **named):
            queries.append(query)
            return super().execute(query, *arguments, **named)

    engine = create_engine(postgres_url, connect_args={"cursor_factory": TracingCursor})
    with Ledger(engine) as ledger:
        ledger.capture("k", fence=1, payment="p", customer="secret", amount=5, currency="EUR")
    assert any("entries" in each and "INSERT" in each for each in queries)
    assert not any("secret" in each for each in queries)


class BinaryCursor(psycopg.Cursor):
    def __init__(self, *arguments, **named):
        super().__init__(*arguments, **named)
        self.format = psycopg.pq.Format.BINARY


@pytest.mark.parametrize(
    "factory",
    [BinaryCursor, psycopg.ClientCursor, partial(psycopg.Cursor)],
    ids=["binary", "client", "function"],
)
def test_engine_with_a_cursor_factory_of_its_own_locks_and_books(postgres_url, factory):
    engine = create_engine(postgres_url, connect_args={"cursor_factory": factory})
    with holdfast.connect_sync(engine) as hf, Ledger(engine) as ledger, hf.lock("k") as grant:
        ledger.capture(grant, payment="p", customer="c", amount=5, currency="EUR")
        assert ledger.net_amount("p") == 5


async def test_async_engine_lends_its_arguments_hooks_and_schema(postgres_url, new_role):
    name, _ = new_role()
    url = make_url(postgres_url)
    engine = create_async_engine(url.set(database="absent"), connect_args={"dbname": url.database})

    @event.listens_for(engine.sync_engine, "connect")
    def set_role(connection, _entry):
        connection.cursor().execute(f'SET ROLE "{name}"')
        connection.commit()

    listeners = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND query LIKE 'LISTEN%'"
    async with holdfast.connect(engine) as holder, holdfast.connect(engine) as waiter:
        assert await holder.acquire_lock("k")
        waiting = asyncio.create_task(waiter.acquire_lock("k", wait=60))
        await until(lambda: asyncio.to_thread(execute, postgres_url, listeners))
        assert await holder.release_lock("k")
        assert await waiting
    assert schemas_with(postgres_url, "holdfast_locks") == [name]
    execute(postgres_url, f'CREATE SCHEMA books AUTHORIZATION "{name}"')
    async with AsyncLedger(
        engine.execution_options(schema_translate_map={None: "books"})
    ) as ledger:
        await ledger.capture("k", fence=1, **ORDER)
    assert execute(postgres_url, "SELECT payment FROM books.payments") == ["p-1"]


def test_failing_hook_and_shared_connection_of_an_engine_are_reported(postgres_url):
    def fail():
        raise KeyError("PASSWORD")

    with (
        holdfast.connect_sync(create_engine(postgres_url, creator=fail), timeout=0.3) as client,
        pytest.raises(
            (holdfast.Unreachable, holdfast.UnknownOutcome), match="KeyError: 'PASSWORD'"
        ),
    ):
        client.read_lock("k")
    with psycopg.connect(postgres_url.replace("+psycopg", "")) as only:
        engine = create_engine(postgres_url, creator=lambda: only, poolclass=StaticPool)
        with pytest.raises(holdfast.Unsuitable, match="same connection every time"):
            pay(engine)
        assert not only.closed


@DRIVERS
def test_list_of_hosts_leads_to_the_one_that_answers(postgres_url, driver):
    url = postgres_url.replace("psycopg", driver).replace("@", "@%2Fholdfast-absent:1,")
    assert (pay(url), book(url)) == (True, True)


def test_sqlite_engine_and_url_name_their_file(tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path / 'my app.db'}")
    assert (pay(engine), book(engine)) == (True, True)
    assert (pay(engine.url), book(engine.url.set(drivername="sqlite+aiosqlite"))) == (False, False)
    with holdfast.connect_sync(engine) as client, pytest.raises(TypeError, match="as text"):
        pickle.dumps(client)


@pytest.mark.parametrize("use", [pay, book])
def test_unusable_engines_and_other_objects_are_refused_with_the_remedy(tmp_path, use):
    for url in ("sqlite://", "sqlite:///:memory:"):
        with pytest.raises(ValueError, match="as text"):
            use(create_engine(url))
    elsewhere = create_engine(
        f"sqlite:///{tmp_path / 'a.db'}", creator=lambda: sqlite3.connect(tmp_path / "b.db")
    )
    with pytest.raises(holdfast.Unsuitable, match=r"opens .*b\.db"):
        use(elsewhere)
    with pytest.raises(TypeError, match="engine or URL, not MetaData"):
        use(MetaData())


@pytest.mark.parametrize(
    ("given", "host", "port"),
    [
        ("a,b/db", "a,b", ","),
        ("a:5432,b:5433/db?sslmode=require", "a,b", "5432,5433"),
        ("[::1]:5433,b/db?port=6432", "::1,b", "5433,6432"),
        ("%2Frun%2Fpostgresql/db", "/run/postgresql", None),
    ],
)
def test_libpq_hosts_reach_the_driver(given, host, port):
    address = parse_store_address(f"postgres://u:p@ss,1@{given}")
    engine = create_engine(address.url)
    named = engine.dialect.create_connect_args(engine.url)[1]
    assert (named["host"], named.get("port")) == (host, port)
    assert (named["password"], named["dbname"]) == ("p@ss,1", "db")


def test_url_object_keeps_its_password_but_never_shows_it():
    given = make_url("postgresql+asyncpg://u@h/db?ssl=require").set(password="p@ss /%")  # noqa: S106
    address = parse_store_address(given)
    assert make_url(address.url).password == given.password
    assert address.shown == "postgresql+psycopg://u:***@h/db?sslmode=require"


@pytest.mark.parametrize(
    ("address", "reason"),
    [
        ("redis+sentinel://:hunter2@a:26379,b:26379/main", "two holders"),
        ("rediss+sentinel://a/main", "two holders"),
        ("sentinel://a:26379;sentinel://b:26379", "two holders"),
        ("redis+cluster://:hunter2@a", "one Redis server"),
        ("redis://:hunter2@a:6379,b:6379/0", "one Redis server"),
        ("redis+socket:///run/redis.sock", "unix://"),
        ("postgresql://u:hunter2@a:x,b/db", "host1,host2"),
        ("postgresql://a/db?schema=", "1 to 63 bytes"),
        ("postgresql://a/db?schema=pg_temp", "reserved"),
        ("sqlite:///a.db?schema=a", "only to PostgreSQL"),
    ],
)
def test_address_that_cannot_work_is_refused_with_the_reason(address, reason):
    with pytest.raises(ValueError, match=reason) as refusal:
        holdfast.connect(address)
    assert "hunter2" not in str(refusal.value)
