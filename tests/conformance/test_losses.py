"""Tests that a SQL store starts exactly one verification period after each loss of records, and none without a loss.

The period must start before the store's next attempt. The fake provider has no idempotency keys, so its charges show
every repeated payment. On PostgreSQL the workers use an unprivileged role.
"""

from __future__ import annotations

import contextlib
import shutil
import sqlite3
import subprocess
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from signal import SIGINT

import pytest
from sqlalchemy import NullPool, create_engine, make_url

import holdfast
from holdfast.stores.sql.calls import loss_checks
from holdfast.stores.sql.schema import tables
from holdfast.table.portable import PortableDoubt, PortableRecord
from holdfast_jepsen.servers.postgres import PostgresServer
from kit.command import run as run_command
from kit.pgbouncer import PgBouncer
from kit.postgres import Standby
from kit.waiting import block_until

from .shop import EITHER_CLIENT, is_paused, lose, run_suite

pytestmark = [pytest.mark.timeout(120), pytest.mark.sampled("is_live", per_file=True)]

FAST = ("fsync=off",)
TABLES = [each.name for each in tables.TABLES]
DROP_ALL = [f"DROP TABLE {name}" for name in TABLES]
DELETE_ALL = [f"DELETE FROM {name}" for name in TABLES]  # noqa: S608 - constants


def execute(url, *statements):
    engine = create_engine(url, poolclass=NullPool, isolation_level="AUTOCOMMIT")
    with engine.connect() as connection:
        for statement in statements:
            connection.exec_driver_sql(statement)


def run(*command):
    subprocess.run(command, check=True, capture_output=True)  # noqa: S603 - on the test's own files and servers


# -- SQLite


def copy_by_backup_api(source, target):
    with (
        contextlib.closing(sqlite3.connect(source)) as one,
        contextlib.closing(sqlite3.connect(target)) as other,
    ):
        one.backup(other)


def remove(file, suffixes=("", "-wal", "-shm")):
    for suffix in suffixes:
        file.with_name(file.name + suffix).unlink(missing_ok=True)


def move_over(backup, file):
    remove(file)
    backup.rename(file)


def copy_in_place(backup, file):
    execute(f"sqlite:///{file}", "PRAGMA wal_checkpoint(TRUNCATE)")
    # Closing the file in this process would drop the locks of its connections.
    run("cp", backup, file)


def copy_to_empty_folder(backup, file):
    remove(file, ["-holdfast"])
    move_over(backup, file)


def replace_by_another_store(backup, file):
    remove(backup)
    with holdfast.connect_sync(f"sqlite:///{backup}") as other, other.lock("k"):
        pass
    copy_by_backup_api(backup, file)


def drop_and_create_records(_backup, file):
    engine = create_engine(f"sqlite:///{file}", poolclass=NullPool)
    tables.records.drop(engine)
    tables.records.create(engine)


SQLITE_HARMS = {
    "backup_api": (copy_by_backup_api, "restore"),
    "moved_over": (move_over, "restore"),
    "copied_in_place": (copy_in_place, "restore"),
    "empty_folder": (copy_to_empty_folder, "restore"),
    "another_store": (replace_by_another_store, "restore"),
    "deleted": (lambda _, file: remove(file), "missing_tables"),
    "all_dropped": (lambda _, file: execute(f"sqlite:///{file}", *DROP_ALL), "missing_tables"),
    "records_dropped": (
        lambda _, file: execute(f"sqlite:///{file}", "DROP TABLE holdfast_records"),
        "missing_tables",
    ),
    "records_made_again": (drop_and_create_records, "missing_tables"),
}


@pytest.mark.slow
@EITHER_CLIENT
@pytest.mark.parametrize("name", SQLITE_HARMS)
def test_sqlite_store_starts_one_period_after_a_loss(shop, tmp_path, name, is_live):
    file, backup = tmp_path / "locks.db", tmp_path / "backup.db"
    url, (harm, cause) = f"sqlite:///{file}", SQLITE_HARMS[name]
    steps = lambda: copy_by_backup_api(file, backup), lambda: harm(backup, file)
    client = lose(shop, url, *steps, is_live=is_live)
    shop.assert_one_period(client, url, cause, refuses=name != "all_dropped")


def drop_and_create_tables(url):
    engine = create_engine(url, poolclass=NullPool)
    execute(url, *DROP_ALL)
    for table in tables.TABLES:
        table.create(engine)


def replace_folder(file):
    shutil.rmtree(file.parent)
    file.parent.mkdir()


SQLITE_CLEANUPS = {
    "rows_deleted": lambda file: execute(f"sqlite:///{file}", *DELETE_ALL),
    "rows_deleted_but_the_version": lambda file: execute(
        f"sqlite:///{file}", *(each for each in DELETE_ALL if not each.endswith("_store"))
    ),
    "dropped": lambda file: execute(f"sqlite:///{file}", *DROP_ALL, "VACUUM"),
    "dropped_and_created": lambda file: drop_and_create_tables(f"sqlite:///{file}"),
    "folder_deleted": replace_folder,
}


@pytest.mark.slow
@EITHER_CLIENT
@pytest.mark.parametrize("name", SQLITE_CLEANUPS)
@pytest.mark.usefixtures("without_lease_pause")
def test_suite_that_empties_a_sqlite_store_runs_handlers_without_a_lookup(tmp_path, name, is_live):
    (tmp_path / "test").mkdir()
    file = tmp_path / "test" / "locks.db"
    run_suite(f"sqlite:///{file}", partial(SQLITE_CLEANUPS[name], file), is_live=is_live)


@pytest.mark.parametrize("has_own_tables", [False, True], ids=["alone", "shared"])
def test_newcomer_who_deletes_only_the_sqlite_database_is_told_to_delete_both_files(
    tmp_path, has_own_tables
):
    url = f"sqlite:///{(file := tmp_path / 'jobs.db')}"

    def run_program():
        if has_own_tables:
            execute(url, "CREATE TABLE IF NOT EXISTS orders (id TEXT PRIMARY KEY)")
        with holdfast.connect_sync(url) as client:
            return client.once("reports/{day}")(lambda day: "written")("monday")

    run_program()
    remove(file)
    with pytest.raises(holdfast.RecordsLost, match=r"jobs\.db-holdfast .* delete both files"):
        run_program()
    remove(file, ("", "-wal", "-shm", "-holdfast"))
    assert run_program() == "written"


def test_sqlite_store_that_is_vacuumed_and_moved_with_its_folder_starts_no_period(shop, tmp_path):
    (tmp_path / "old").mkdir()
    with shop.connect(url := f"sqlite:///{tmp_path}/old/locks.db") as client:
        shop.assert_no_period(client)
        execute(url, "VACUUM")
        shop.assert_no_period(client)
    shutil.copytree(tmp_path / "old", tmp_path / "new")
    shop.assert_no_period(shop.connect(f"sqlite:///{tmp_path}/new/locks.db"))


def test_no_attempt_is_granted_while_the_period_cannot_be_recorded(shop, tmp_path):
    url = f"sqlite:///{tmp_path}/locks.db"
    with shop.connect(url) as client:
        shop.pay(client, "first")
    refuse = (
        "BEFORE INSERT ON holdfast_requests WHEN new.session = '!store' BEGIN SELECT json('{'); END"
    )
    execute(url, "DROP TABLE holdfast_records", f"CREATE TRIGGER refuse {refuse}")
    with holdfast.connect_sync(url, timeout=0.2) as client, pytest.raises(holdfast.HoldfastError):
        shop.pay(client, "first")
    execute(url, "DROP TRIGGER refuse")
    shop.assert_one_period(shop.connect(url), url, "missing_tables")


def assert_doubt_ages_anew_after_a_loss(shop, url):
    client, hour_ms = shop.connect(url), 3_600_000
    doubt = PortableRecord("payments/p", "digest", doubt=PortableDoubt("expired", age_ms=hour_ms))
    client.import_records([doubt], floor=0, operator="on-call")
    assert client.closures().closed[0].doubt.age >= 3600
    execute(url, "DROP TABLE holdfast_queue")
    shop.pay(shop.connect(url), "other")
    assert client.closures("payments/p").closed[0].doubt.age < 120
    assert client.import_records([doubt], floor=0, operator="on-call").outcomes == ["unchanged"]


def test_sqlite_doubt_ages_anew_after_a_loss_since_its_body_may_have_run_again(shop, tmp_path):
    assert_doubt_ages_anew_after_a_loss(shop, f"sqlite:///{tmp_path}/locks.db")


# -- PostgreSQL


def as_worker(url):
    """Return the database's URL for an unprivileged role that may create tables."""
    role = "DO $$ BEGIN CREATE ROLE loss_worker LOGIN; EXCEPTION WHEN duplicate_object THEN END $$"
    execute(url, role, "GRANT ALL ON SCHEMA public TO loss_worker")
    return make_url(url).set(username="loss_worker").render_as_string()


def run_tool(server, program, url, *arguments):
    run(server._binaries / program, "--dbname", url.replace("+psycopg", ""), *arguments)


TRUNCATE_ALL = f"TRUNCATE {', '.join(TABLES)}"
POSTGRES_HARMS = {
    "clean": ([], ["--clean"], "restore"),
    "data_only": ([TRUNCATE_ALL], ["--data-only"], "restore"),
    "schema_only": ([], ["--clean", "--schema-only"], "missing_tables"),
    "sequences_dropped_too": (
        [*DROP_ALL, "DROP SEQUENCE holdfast_tokens, holdfast_numbers"],
        None,
        "missing_tables",
    ),
    "only_records_restored": (
        ["TRUNCATE holdfast_records"],
        ["--data-only", "--table=holdfast_records"],
        "missing_tables",
    ),
    "all_dropped": (DROP_ALL, None, "missing_tables"),
    "records_dropped": (["DROP TABLE holdfast_records"], None, "missing_tables"),
    "all_truncated": ([TRUNCATE_ALL], None, "missing_tables"),
    "records_truncated": (
        ["TRUNCATE holdfast_records", "ANALYZE holdfast_records"],
        None,
        "missing_tables",
    ),
}


@EITHER_CLIENT
@pytest.mark.parametrize("name", POSTGRES_HARMS)
def test_postgres_store_starts_one_period_after_a_loss(
    postgres_server, postgres_url, shop, tmp_path, name, is_live
):
    url, dump = as_worker(postgres_url), tmp_path / "dump"
    statements, options, cause = POSTGRES_HARMS[name]

    def back_up():
        if options:
            run_tool(postgres_server, "pg_dump", url, "--format=custom", "--file", dump)

    def harm():
        execute(url, *statements)
        if options:
            run_tool(postgres_server, "pg_restore", url, *options, dump)

    is_empty = name in ("schema_only", "sequences_dropped_too", "all_dropped", "all_truncated")
    client = lose(shop, url, back_up, harm, is_live=is_live)
    shop.assert_one_period(client, url, cause, refuses=not is_empty)


POSTGRES_CLEANUPS = {
    "rows_deleted": DELETE_ALL,
    "truncated": [f"{TRUNCATE_ALL} RESTART IDENTITY"],
    "dropped": DROP_ALL,
    "schema_made_again": ["DROP SCHEMA public CASCADE", "CREATE SCHEMA public"],
}


@EITHER_CLIENT
@pytest.mark.parametrize("name", POSTGRES_CLEANUPS)
@pytest.mark.usefixtures("without_lease_pause")
def test_suite_that_empties_a_postgres_store_runs_handlers_without_a_lookup(
    postgres_url, name, is_live
):
    run_suite(
        postgres_url, partial(execute, postgres_url, *POSTGRES_CLEANUPS[name]), is_live=is_live
    )


def test_postgres_doubt_ages_anew_after_a_loss(shop, postgres_url):
    assert_doubt_ages_anew_after_a_loss(shop, as_worker(postgres_url))


def test_clients_that_notice_a_loss_together_start_one_period(postgres_url, shop):
    url = as_worker(postgres_url)
    clients = [shop.connect(url) for _ in range(3)]
    for number, client in enumerate(clients):
        shop.pay(client, str(number))
    execute(url, *DROP_ALL)
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda each: shop.provider.handler(each)("0"), clients))
    shop.assert_one_period(clients[0], url, "missing_tables", refuses=False)


def test_grant_of_another_thread_during_a_check_starts_no_period(postgres_url, shop, monkeypatch):
    shop.assert_no_period(client := shop.connect(postgres_url))
    store = client._ensure_loop_thread().client._transport._store
    database, inspect = store._database, loss_checks._Findings

    def inspect_then_grant(*arguments, **named):
        found = inspect(*arguments, **named)
        shop.pay(client)
        return found

    monkeypatch.setattr(loss_checks, "_Findings", inspect_then_grant)
    with database.engine.begin() as connection:
        database._prepare_database(connection)
    shop.assert_no_period(client)


def test_live_client_reports_the_loss_of_a_store_that_a_new_client_took_for_new(postgres_url, shop):
    url = as_worker(postgres_url)
    shop.pay(live := shop.connect(url), "first")
    execute(url, *DROP_ALL, "DROP SEQUENCE holdfast_tokens, holdfast_numbers")
    execute(url, "DROP DOMAIN holdfast_origin")
    assert shop.connect(url).verification_periods() == []
    shop.assert_one_period(live, url, "restore", refuses=False)


def test_role_that_may_not_set_the_sequence_gets_a_period_and_higher_fences_and_a_warning(
    postgres_url, shop, caplog
):
    url = as_worker(postgres_url)
    shop.assert_no_period(shop.connect(postgres_url))
    execute(
        postgres_url,
        "REVOKE CREATE ON SCHEMA public FROM loss_worker",
        "GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO loss_worker",
        "GRANT USAGE ON ALL SEQUENCES IN SCHEMA public TO loss_worker",
        "SELECT setval('holdfast_tokens', nextval('holdfast_tokens') - 10000000)",
    )
    shop.fence = 0
    client = shop.connect(url)
    shop.assert_no_period(client)
    execute(
        postgres_url,
        "TRUNCATE holdfast_records",
        f"SELECT setval('holdfast_tokens', {shop.fence - 3})",
    )
    shop.assert_one_period(client, url, "missing_tables")
    assert "GRANT UPDATE ON SEQUENCE" in caplog.text
    with pytest.raises(holdfast.Unsuitable, match="GRANT UPDATE ON SEQUENCE"):
        client.import_records([], floor=2 * shop.fence, operator="on-call")


def test_tables_made_by_hand_and_rewritten_by_vacuum_full_start_no_period(postgres_url, shop):
    url = as_worker(postgres_url)
    engine = create_engine(url, poolclass=NullPool)
    for each in (tables.metadata, tables.records.metadata, tables.generations.metadata):
        each.create_all(engine)
    client = shop.connect(url)
    assert client.verification_periods() == []
    for _ in ("empty", "with records"):
        execute(url, f"VACUUM (FULL, FREEZE) {', '.join(TABLES)}")
        shop.assert_no_period(client)


@pytest.fixture(scope="module")
def primary(external_programs):
    with PostgresServer((*FAST, "wal_level=logical", "wal_retrieve_retry_interval=10ms")) as server:
        yield server


def on_server(url, server):
    return make_url(url).set(port=server.port).render_as_string()


def stop_cleanly(server):
    server.process.send_signal(SIGINT)
    server.process.wait()


@pytest.mark.parametrize("verify", [True, False], ids=["verify", "control"])
def test_failover_to_a_lagging_replica_charges_twice_only_without_verify(shop, primary, verify):
    """A PostgreSQL failover loses the stored results of three payments, and then every order is delivered again.

    With the `verify` option, the handler asks the payment provider first and must charge nobody twice. Without it, those
    three are charged again. The worker keeps running throughout, with a URL that lists both servers.
    """
    orders = [f"orders/{number}" for number in range(6)]
    url = as_worker(primary.new_database())
    with Standby(primary, FAST) as standby:
        both = url.replace(f":{primary.port}/", f":{primary.port},127.0.0.1:{standby.port}/")
        with shop.connect(both) as client:
            pay = shop.provider.handler(client, verify=verify)
            receipts = [pay(order) for order in orders[:3]]
            standby.catch_up()
            standby.fall_behind()
            receipts += [pay(order) for order in orders[3:]]
            primary.crash()
            standby.take_over()
            repeats = [pay(order) for order in orders]
            assert [each.cause for each in client.verification_periods()] == ["failover"]
    primary.start()
    assert shop.provider.charges == (orders if verify else orders + orders[3:])
    assert (repeats == receipts) == verify


@EITHER_CLIENT
def test_database_that_is_replaced_by_its_copy_starts_one_period(shop, primary, is_live):
    url, admin = primary.new_database(), primary.new_database()
    name = make_url(url).database
    with shop.connect(url) as client:
        shop.pay(client, "before the copy")
    execute(admin, f"CREATE DATABASE {name}_copy TEMPLATE {name}")
    swap = f"DROP DATABASE {name} WITH (FORCE)", f"ALTER DATABASE {name}_copy RENAME TO {name}"
    client = lose(shop, url, lambda: None, lambda: execute(admin, *swap), is_live=is_live)
    shop.assert_one_period(client, url, "restore")


def test_lost_connection_starts_a_period_only_if_the_store_has_stepped_back(postgres_url, shop):
    """After a reconnect, a client must suspect lost data only if PostgreSQL's fencing token counter has gone backwards.

    That is the only sign of a server that was resumed from a VM snapshot. The client must then start a verification
    period, in which handlers ask the payment provider before they charge.
    """
    cut = (
        "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity"
        " WHERE datname = current_database() AND pid <> pg_backend_pid()"
    )
    shop.assert_no_period(client := shop.connect(postgres_url))
    execute(postgres_url, cut)
    shop.assert_no_period(client)
    execute(postgres_url, f"SELECT setval('holdfast_tokens', {shop.fence - 1})", cut)
    shop.assert_one_period(client, postgres_url, "restore")


def test_standby_that_is_promoted_under_open_pooler_connections_starts_one_period(shop, primary):
    url = primary.new_database()
    shop.pay(client := shop.connect(url), "first")
    with Standby(primary, FAST) as standby, PgBouncer(standby) as bouncer:
        standby.catch_up()
        standby.fall_behind()
        shop.pay(client, "second")
        pooled = f"{on_server(url, bouncer)}?target_session_attrs=any"
        with holdfast.connect_sync(pooled, timeout=30.0) as early:
            assert early.read_lock("first").closed.by == "done"
            standby.take_over()
            shop.assert_one_period(early, pooled, "failover")
        shop.close()


class BaseBackup(Standby):
    """A copy made with pg_basebackup that is started as an independent server."""

    def _initialize(self):
        super()._initialize()
        (self.directory / "data" / "standby.signal").unlink()


def test_base_backup_that_is_started_as_a_server_starts_one_period(shop, primary):
    url = as_worker(primary.new_database())
    shop.pay(client := shop.connect(url), "first")
    with BaseBackup(primary, FAST) as copy:
        shop.pay(client, "second")
        shop.assert_one_period(shop.connect(on_server(url, copy)), on_server(url, copy), "restore")
        shop.close()


def test_logical_replica_starts_one_period_although_it_lacks_the_sequence(shop, primary, tmp_path):
    source, replica, dump = primary.new_database(), primary.new_database(), tmp_path / "dump"
    shop.pay(client := shop.connect(source), "first")
    run_tool(primary, "pg_dump", source, "--schema-only", "--format=custom", "--file", dump)
    run_tool(primary, "pg_restore", replica, dump)
    slot = "SELECT pg_create_logical_replication_slot('replica', 'pgoutput')"
    execute(source, "CREATE PUBLICATION everything FOR ALL TABLES", slot)
    where = f"CONNECTION '{source.replace('+psycopg', '')}' PUBLICATION everything"
    execute(replica, f"CREATE SUBSCRIPTION replica {where} WITH (create_slot = false)")
    copying = "SELECT count(*) FROM pg_subscription_rel WHERE srsubstate NOT IN ('s', 'r')"
    with create_engine(
        replica, poolclass=NullPool, isolation_level="AUTOCOMMIT"
    ).connect() as looker:
        block_until(lambda: not looker.exec_driver_sql(copying).scalar())
    execute(replica, "DROP SUBSCRIPTION replica")
    shop.pay(client, "second")
    (reader := shop.connect(replica)).list_locks()
    assert reader.read_records().floor > shop.fence
    shop.assert_one_period(reader, replica, "restore")


def test_clean_restart_starts_no_period_but_an_older_data_folder_does(shop, primary):
    """A running client must notice if PostgreSQL restarts with an older copy of its data, but ignore a clean restart.

    It must notice even after a new client, which cannot detect the change, has taken a lock with a higher fencing token.
    It then starts a verification period, in which handlers ask the payment provider before they charge.
    """
    url, data = as_worker(primary.new_database()), primary.directory / "data"
    shop.assert_no_period(client := shop.connect(url))
    stop_cleanly(primary)
    run("cp", "-a", data, data.with_name("older"))
    primary.start()
    shop.assert_no_period(client)
    stop_cleanly(primary)
    shutil.rmtree(data)
    data.with_name("older").rename(data)
    primary.start()
    with shop.connect(url).lock("other") as grant:
        assert grant.fence > shop.fence
    shop.assert_one_period(client, url, "restore")


@pytest.mark.parametrize("has_lost_commits", [False, True], ids=["crash", "disk_snapshot"])
def test_recovery_at_the_same_address_starts_one_period(shop, primary, has_lost_commits):
    """After PostgreSQL recovers from a crash, a new client must assume that stored payment results may be lost.

    It cannot tell a plain crash from a restored disk snapshot. Both must start a verification period, in which handlers
    ask the payment provider before they charge.
    """
    url, data = as_worker(primary.new_database()), primary.directory / "data"

    def back_up():
        primary.crash()
        run("cp", "-a", data, data.with_name("snapshot"))
        primary.start()

    with shop.connect(url) as client:
        shop.pay(client, "first")
    back_up()
    if has_lost_commits:
        with shop.connect(url) as client:
            shop.pay(client, "second")
        primary.crash()
        shutil.rmtree(data)
        run("cp", "-a", data.with_name("snapshot"), data)
        primary.start()
        shop.clear_log()
    shutil.rmtree(data.with_name("snapshot"))
    shop.assert_one_period(shop.connect(url), url, "failover")


def test_crash_pauses_nothing_and_doctor_reports_it_but_once_does_not_warn(primary, caplog):
    store = ("--endpoints", url := primary.new_database())
    assert not is_paused(url)
    primary.crash()
    primary.start()
    assert "PostgreSQL has recovered at its start" in run_command("doctor", *store).stdout
    caplog.clear()
    ran = run_command("once", *store, "nightly/1", "--", "true")
    assert (ran.exit_code, ran.stderr, caplog.text) == (0, "", "")
    assert not is_paused(url)
    assert "PostgreSQL has recovered at its start" in run_command("doctor", *store).stdout
    execute(url, "TRUNCATE holdfast_records")
    assert not is_paused(url)
    primary.crash()
    primary.start()
    ran = run_command("once", *store, "nightly/2", "--", "true")
    assert "holdfast verification end" in ran.stderr, "a crash has lifted the refusal"
    assert ran.exit_code != 0, "a crash has hidden a real loss"


POSTGRES_PAUSES = {
    "VACUUM FULL": False,
    "CLUSTER holdfast_records USING holdfast_records_pkey": False,
    "TRUNCATE holdfast_records": False,
    "DROP TABLE holdfast_records": False,
    "TRUNCATE holdfast_records, holdfast_locks": True,
    "TRUNCATE holdfast_records, holdfast_sessions": True,
    "CREATE TABLE kept AS TABLE holdfast_locks; TRUNCATE holdfast_records, holdfast_locks;"
    " INSERT INTO holdfast_locks TABLE kept": True,
}


@pytest.mark.parametrize(("statement", "expected"), POSTGRES_PAUSES.items())
def test_postgres_pauses_grants_only_if_locks_or_sessions_may_be_lost(
    postgres_url, statement, expected
):
    assert not is_paused(postgres_url)
    execute(postgres_url, statement.replace("FULL", f"FULL {', '.join(TABLES)}"))
    assert is_paused(postgres_url) == expected


def test_promotion_and_base_backup_pause_grants_at_any_address(primary):
    moved, replaced, promoted = (primary.new_database() for _ in range(3))
    with Standby(primary, FAST) as standby:
        assert [is_paused(each) for each in (moved, replaced, promoted)] == [False] * 3
        standby.catch_up()
        standby.take_over()
        assert is_paused(on_server(promoted, standby))
    with BaseBackup(primary, FAST) as copy:
        assert is_paused(on_server(moved, copy))
    data = primary.directory / "data"
    backup = ("--pgdata", data.with_name("backup"), "--checkpoint=fast", "--no-sync")
    run_as_server(primary, "pg_basebackup", "--dbname", moved.replace("+psycopg", ""), *backup)
    stop_cleanly(primary)
    shutil.rmtree(data)
    data.with_name("backup").rename(data)
    primary.start()
    assert is_paused(replaced)


def run_as_server(server, program, *arguments):
    options = server._process_options | {"cwd": server.directory}
    command = [server._binaries / program, *arguments]
    subprocess.run(command, check=True, capture_output=True, **options)  # noqa: S603 - the server's own program


def test_pg_upgrade_starts_a_period_without_a_pause(external_programs):
    with PostgresServer(FAST) as old, PostgresServer(FAST) as new:
        assert not is_paused(old.url())
        stop_cleanly(old)
        stop_cleanly(new)
        folders = (
            "-b",
            old._binaries,
            "-d",
            old.directory / "data",
            "-D",
            new.directory / "data",
        )
        ports = ("-p", str(old.port), "-P", str(new.port))
        run_as_server(new, "pg_upgrade", *folders, *ports, "--username=holdfast", "--no-sync")
        new.start()
        assert not is_paused(new.url())
        with holdfast.connect_sync(new.url()) as client:
            assert "pg_upgrade" in client.verification_periods()[0].reason


def test_standby_that_is_restarted_as_a_primary_starts_one_period(shop, primary):
    """A client must notice when a lagging PostgreSQL standby is restarted as a primary, since results may be lost.

    Unlike `pg_promote`, such a restart does not change PostgreSQL's timeline id. The client must still start a
    verification period, in which handlers ask the payment provider before they charge.
    """
    shop.pay(client := shop.connect(url := as_worker(primary.new_database())), "first")
    with Standby(primary, FAST) as standby:
        shop.pay(client, "replicated")
        standby.catch_up()
        standby.fall_behind()
        shop.pay(client, "second")
        stop_cleanly(standby)
        (standby.directory / "data" / "standby.signal").unlink()
        standby.start()
        moved = on_server(url, standby)
        shop.assert_one_period(shop.connect(moved), moved, "failover")
        shop.close()


@EITHER_CLIENT
def test_pg_repack_starts_no_period_but_a_later_restore_does(
    postgres_server, postgres_url, shop, tmp_path, is_live
):
    url, dump = postgres_url, tmp_path / "dump"
    execute(url, "CREATE EXTENSION pg_repack")
    where = (
        "-h",
        "127.0.0.1",
        "-p",
        str(postgres_server.port),
        "-U",
        "holdfast",
        make_url(url).database,
    )
    repack = partial(run, postgres_server._binaries / "pg_repack", *where)
    shop.assert_no_period(client := lose(shop, url, repack, repack, is_live=is_live))
    run_tool(
        postgres_server, "pg_dump", url, "--format=custom", "--table=holdfast_*", "--file", dump
    )
    shop.pay(client, "after the dump")
    execute(url, TRUNCATE_ALL)
    run_tool(postgres_server, "pg_restore", url, "--data-only", "--single-transaction", dump)
    shop.assert_one_period(client, url, "restore")
