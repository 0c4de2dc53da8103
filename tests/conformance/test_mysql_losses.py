"""MySQL and MariaDB start one verification period after each loss of records, and their fences keep rising."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import make_url

from holdfast.stores.sql.dialects import mysql
from holdfast.stores.sql.schema import mysql_tables
from holdfast_jepsen.servers.mysql import MariadbServer
from kit.mysql import EPHEMERAL, SERVERS
from kit.waiting import block_until

from .shop import EITHER_CLIENT, lose

STORES = tuple(SERVERS)
NAMES = [each.name for each in mysql_tables.TABLES]
DROP_ALL = f"DROP TABLE {', '.join(NAMES)};"
TRUNCATE_ALL = "".join(f"TRUNCATE {name};" for name in NAMES)

HARMS = {
    "restored": ([], "", "restore"),
    "only_records_restored": (["holdfast_records"], "", "restore"),
    "only_rows_restored": (["--no-create-info"], TRUNCATE_ALL, "restore"),
    "restored_without_rows": (["--no-data"], "", "missing_tables"),
    "all_dropped": (None, DROP_ALL, "missing_tables"),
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
    """Wait until a table would get another creation time than the existing ones."""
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

    shop.assert_one_period(lose(shop, address, back_up, harm, is_live=is_live), address, cause)


def test_clients_that_start_together_start_no_period_and_those_that_notice_a_loss_together_start_one(
    server, address, shop
):
    clients = [shop.connect(address) for _ in range(4)]
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda each: shop.provider.handler(each)("0"), clients))
        shop.assert_no_period(clients[0])
        server.query(DROP_ALL, address)
        list(pool.map(lambda each: shop.provider.handler(each)("0"), clients))
    shop.assert_one_period(clients[0], address, "missing_tables")


@pytest.mark.parametrize("dropped", ["holdfast_locks", ", ".join(NAMES)], ids=["one", "all"])
def test_loss_is_noticed_although_the_client_that_made_the_tables_again_has_died(
    server, address, shop, dropped
):
    """The script has the statements of a client, without its check for lost data."""
    harm = f"DROP TABLE {dropped};{mysql_tables.build_mysql_script([])}".encode()
    client = lose(
        shop, address, lambda: None, lambda: server.run_script(address, harm), is_live=False
    )
    shop.assert_one_period(client, address, "missing_tables")


def test_table_that_is_replaced_by_an_exact_older_copy_starts_one_period(
    server, address, shop, monkeypatch
):
    monkeypatch.setattr(mysql, "REVIEW_SECONDS", 0)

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
    """The client must not create a table between the dump's DROP and CREATE."""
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
    shop.assert_one_period(client, address, "missing_tables")


@pytest.mark.needs("mariadb_server")
def test_crash_starts_a_period_only_without_flushing_and_another_server_always_does(shop):
    with MariadbServer((*EPHEMERAL, "innodb-flush-log-at-trx-commit=1")) as server:
        client = shop.connect(url := server.new_database())

        def restart(*settings):
            wait_for_next_second(server)
            server.crash()
            server.settings += settings
            server.start()
            shop.clear_log()

        shop.assert_no_period(client)
        assert client.acquire_lock("held")
        restart()
        shop.assert_no_period(client)
        assert not shop.connect(url).acquire_lock("held")
        restart("server-id=2")
        shop.assert_one_period(client, url, "failover")
        server.query("SET GLOBAL innodb_flush_log_at_trx_commit = 2")
        shop.pay(client)
        restart()
        assert [each.cause for each in shop.connect(url).verification_periods()] == ["failover"]
        shop.close()
