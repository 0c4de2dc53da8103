"""Tests that MySQL and MariaDB start one verification period after each loss of records, and keep tokens rising."""

from __future__ import annotations

import contextlib
import re
from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import make_url

from holdfast.stores.sql.mysql import dialect as mysql_dialect
from holdfast.stores.sql.mysql import tables as mysql_tables
from holdfast_jepsen.servers.mysql import MariadbServer
from kit.command import run
from kit.mysql import EPHEMERAL, SERVERS
from kit.waiting import block_until

from .shop import EITHER_CLIENT, OPERATOR, Shop, is_paused, lose, run_suite

pytestmark = pytest.mark.sampled("is_live", per_file=True)

STORES = tuple(SERVERS)
NAMES = ["holdfast_shares", *(each.name for each in mysql_tables.TABLES)]
DROP_ALL = f"DROP TABLE {', '.join(NAMES)};"
TRUNCATE_ALL = "".join(f"TRUNCATE {name};" for name in NAMES)
ADD_ORIGIN = "CREATE PROCEDURE holdfast_origin() DO 0;"
COPY_ALL = "".join(
    f"CREATE TABLE copy_{name} LIKE {name}; INSERT INTO copy_{name} SELECT * FROM {name};"  # noqa: S608 - constants
    for name in NAMES
)
SWAP_ALL = DROP_ALL + "".join(f"RENAME TABLE copy_{name} TO {name};" for name in NAMES)

HARMS = {
    "restored": ([], "", "restore"),
    "only_records_restored": (["holdfast_records"], "", "restore"),
    "only_rows_restored": (["--no-create-info"], TRUNCATE_ALL, "restore"),
    "restored_without_rows": (["--no-data"], "", "missing_tables"),
    "all_dropped_beside_the_procedure": (None, ADD_ORIGIN + DROP_ALL, "missing_tables"),
    "all_truncated": (None, TRUNCATE_ALL, "missing_tables"),
    "records_deleted": (None, "DELETE FROM holdfast_records;", "missing_tables"),
    "locks_dropped": (None, "DROP TABLE holdfast_locks;", "missing_tables"),
    "marker_dropped": (None, "DROP TABLE holdfast_requests;", "missing_tables"),
    "tokens_dropped": (None, "DROP TABLE holdfast_tokens;", "missing_tables"),
}


@pytest.fixture
def server(store, request, monkeypatch):
    monkeypatch.setattr(mysql_tables, "POLLS_BEFORE_REPAIR", 2)
    return request.getfixturevalue(f"{store}_server")


def wait_for_next_second(server):
    """Wait for the next second on the server's clock, so that new tables get later timestamps than existing ones."""
    ((now,),) = server.query("SELECT UNIX_TIMESTAMP()")
    margin = 0.02  # MariaDB takes the time from the file system, whose clock is coarse
    block_until(lambda: server.query("SELECT UNIX_TIMESTAMP(NOW(3))")[0][0] >= now + 1 + margin)


@EITHER_CLIENT
@pytest.mark.parametrize("name", HARMS)
def test_store_starts_one_period_after_a_loss(server, address, shop, name, is_live):
    options, script, cause = HARMS[name]
    dumps = []

    def back_up():
        if options is not None:
            dumps.append(server.dump(address, *options))

    def harm():
        if name == "only_records_restored":
            wait_for_next_second(server)  # so that two signs change at once
        server.run_script(address, script.encode() + b"".join(dumps))

    is_empty = name == "restored_without_rows" or name.startswith("all_")
    client = lose(shop, address, back_up, harm, is_live=is_live)
    shop.assert_one_period(client, address, cause, refuses=not is_empty)


CLEANUPS = {
    "rows_deleted": "".join(f"DELETE FROM {name};" for name in NAMES),  # noqa: S608 - constants
    "truncated": TRUNCATE_ALL,
    "dropped": DROP_ALL,
    "dropped_and_created": DROP_ALL + mysql_tables.build_mysql_script([]),
}


@EITHER_CLIENT
@pytest.mark.parametrize("name", CLEANUPS)
@pytest.mark.usefixtures("without_lease_pause")
def test_suite_that_empties_the_store_runs_handlers_without_a_lookup(
    server, address, name, is_live
):
    run_suite(address, lambda: server.run_script(address, CLEANUPS[name].encode()), is_live=is_live)


def test_clients_that_start_together_warn_of_nothing_and_those_that_notice_a_loss_together_start_one_period(
    server, address, shop
):
    clients = [shop.connect(address) for _ in range(4)]
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda each: shop.provider.handler(each)("0"), clients))
        server.query(DROP_ALL, address)
        list(pool.map(lambda each: shop.provider.handler(each)("0"), clients))
    shop.assert_one_period(clients[0], address, "missing_tables", refuses=False)


def test_new_store_looks_first_without_a_warning_or_a_pause_so_dropped_tables_repeat_nothing(
    server, address, caplog
):
    with Shop(caplog) as shop:
        lose(shop, address, lambda: None, lambda: server.query(DROP_ALL, address), is_live=False)
        assert not is_paused(address)
        shop.pay(client := shop.connect(address), "first", "second")
        shop.provider.handler(client, verify=False)("unverified")
    assert shop.provider.charges == ["first", "second", "unverified"]
    assert "may have lost" not in caplog.text
    assert server.query("SHOW PROCEDURE STATUS WHERE db = DATABASE()", address) == []
    assert "PROCEDURE" not in mysql_tables.build_mysql_script(["worker"])


def test_doctor_prints_the_statement_that_drops_the_procedure_which_is_no_loss(
    server, address, shop
):
    server.run_script(address, (mysql_tables.build_mysql_script([]) + ADD_ORIGIN).encode())
    (client := shop.connect(address)).end_verification(**OPERATOR)
    advice = run("doctor", "--endpoints", address).stdout.partition("run: ")[2]
    server.query(advice.splitlines()[0], address)
    assert "holdfast_origin" not in run("doctor", "--endpoints", address).stdout
    shop.assert_no_period(client)
    shop.assert_no_period(shop.connect(address))


def test_pause_after_maintenance_and_after_losses(server, store):
    """A MySQL store must pause new grants after its tables are restored or emptied, but not after mere maintenance.

    All cases share one test, so that they share the waits for the server's clock.
    """
    optimize = f"OPTIMIZE TABLE {', '.join(NAMES)};"
    cases = {
        "optimized": (optimize, False),
        "rebuilt": ("ALTER TABLE holdfast_records FORCE", False),
        "rebuilt_by_copying": ("ALTER TABLE holdfast_records ENGINE=InnoDB, ALGORITHM=COPY", False),
        "exact_copy_swapped_in": (SWAP_ALL, True),
        "restored": ("{dump}", True),
        "restored_and_optimized": ("{dump}" + optimize, True),
        "truncated": (TRUNCATE_ALL, True),
        "restored_without_rows": (DROP_ALL + "{definitions}", True),
    }
    with contextlib.ExitStack() as stack:
        urls = {name: server.new_database() for name in cases}
        for url in urls.values():
            stack.callback(server.drop_database, url)
            assert not is_paused(url)
        wait_for_next_second(server)
        server.run_script(urls["exact_copy_swapped_in"], COPY_ALL.encode())
        for name, (script, _) in cases.items():
            dump = server.dump(urls[name], "--hex-blob").decode() if "{" in script else ""
            definitions = "".join(
                re.findall(r"^CREATE TABLE .*?;$", dump, re.MULTILINE | re.DOTALL)
            )
            server.run_script(
                urls[name], script.format(dump=dump, definitions=definitions).encode()
            )
        wait_for_next_second(server)
        found = {name: is_paused(url) for name, url in urls.items()}
        assert found == {name: expected for name, (_, expected) in cases.items()}
        server.query(optimize, urls["truncated"])
        assert is_paused(urls["truncated"]), "maintenance has ended the pause of an earlier loss"


@pytest.mark.parametrize("dropped", ["holdfast_locks", ", ".join(NAMES[:-1])], ids=["one", "most"])
def test_loss_is_noticed_although_the_client_that_made_the_tables_again_has_died(
    server, address, shop, dropped
):
    """The loss of MySQL tables must be noticed even if a client recreates them and dies before it checks for lost data.

    The test imitates that client with an SQL script that drops the tables and creates them again.
    """
    harm = f"DROP TABLE {dropped};{mysql_tables.build_mysql_script([])}".encode()
    client = lose(
        shop, address, lambda: None, lambda: server.run_script(address, harm), is_live=False
    )
    shop.assert_one_period(client, address, "missing_tables", refuses=dropped == "holdfast_locks")


def test_table_that_is_replaced_by_an_exact_older_copy_starts_one_period(
    server, address, shop, monkeypatch
):
    monkeypatch.setattr(mysql_dialect, "REVIEW_SECONDS", 0)

    def back_up():
        wait_for_next_second(server)
        server.run_script(
            address,
            b"CREATE TABLE copy LIKE holdfast_records; INSERT INTO copy SELECT * FROM holdfast_records",
        )

    swap = b"DROP TABLE holdfast_records; RENAME TABLE copy TO holdfast_records"
    client = lose(shop, address, back_up, lambda: server.run_script(address, swap), is_live=True)
    shop.assert_one_period(client, address, "restore")


def test_slow_restore_beside_a_running_client_ends_and_repeats_nothing(
    server, address, shop, monkeypatch
):
    """While a MySQL dump is being restored, a running client must not recreate a table that the dump has just dropped.

    The dump's own CREATE TABLE statement would then fail, and abort the restore.
    """
    monkeypatch.setattr(mysql_tables, "POLLS_BEFORE_REPAIR", 200)
    shop.pay(client := shop.connect(address), "first")
    dump = server.dump(address).replace(
        b"CREATE TABLE `holdfast_s", b"DO SLEEP(0.4); CREATE TABLE `holdfast_s"
    )
    shop.pay(client, "second")
    with ThreadPoolExecutor() as pool:
        restore = pool.submit(server.run_script, address, dump)
        block_until(lambda: client.verification_periods() and restore.done())
        restore.result()
    shop.pay(client, "first", "second")
    assert shop.provider.charges == ["first", "second"]


def test_live_client_notices_that_its_database_was_made_again(server, address, shop):
    shop.pay(client := shop.connect(address), "first")
    server.drop_database(address)
    server.query(f"CREATE DATABASE {make_url(address).database}")
    shop.assert_one_period(client, address, "missing_tables", refuses=False)


@pytest.mark.needs("mariadb_server")
def test_crash_starts_a_period_only_without_flushing_and_another_server_always_does(shop):
    with MariadbServer(EPHEMERAL) as server:
        client = shop.connect(url := server.new_database())

        def restart(*settings):
            wait_for_next_second(server)
            server.crash()
            server.settings += settings
            server.start()
            shop.clear_log()

        client.end_verification(**OPERATOR)
        shop.assert_no_period(client)
        assert client.acquire_lock("held")
        restart()
        shop.assert_no_period(client)
        assert not shop.connect(url).acquire_lock("held")
        wait_for_next_second(server)
        server.query(
            "ALTER TABLE holdfast_records FORCE", url
        )  # a replica has its own creation times
        restart("server-id=2")
        shop.assert_one_period(client, url, "failover")
        server.query("SET GLOBAL innodb_flush_log_at_trx_commit = 2")
        assert client.acquire_lock("notices the change")
        restart()
        assert [each.cause for each in shop.connect(url).verification_periods()] == ["failover"]
        shop.close()
