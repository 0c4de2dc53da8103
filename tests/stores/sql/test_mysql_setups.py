"""Tests of the store on varied MySQL and MariaDB setups: collations, SQL modes, limited accounts, replicas and engines."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import secrets
import socket
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pymysql
import pytest
import trustme
from sqlalchemy import NullPool, create_engine, event, make_url

import holdfast
from holdfast.stores.address import parse_store_address
from holdfast.stores.base import Refusal, overloaded_refusal
from holdfast.stores.connection.transport import NotSent
from holdfast.stores.sql.calls import session_calls
from holdfast.stores.sql.connections.deadlines import DEADLINE_OPTION
from holdfast.stores.sql.dialect import get_dialect
from holdfast.stores.sql.runner.database import Database
from holdfast_coordinator.local_cluster import find_free_ports
from holdfast_jepsen.servers.mysql import MariadbServer
from holdfast_ledger import Ledger
from kit.command import run, run_for_json
from kit.mysql import BOTH, EPHEMERAL, set_globally, to_sqlalchemy_url
from kit.proxy import Proxy
from kit.waiting import block_until
from stores.sql.sweeps import run_round

pytestmark = pytest.mark.sampled("server", per_file=True)


@pytest.fixture(params=BOTH)
def server(request):
    return request.getfixturevalue(f"{request.param}_server")


@pytest.fixture
def url(server, request):
    return request.getfixturevalue(f"{server.scheme}_url")


def pay(url, payment="p", **settings):
    with holdfast.connect_sync(url, **settings) as hf:
        return hf.once("payments/{payment}")(lambda payment: payment)(payment)


def test_keys_owners_and_results_stay_exact_whatever_the_defaults_of_the_server(server, url):
    keys = [
        "pay/aB",
        "pay/Ab",
        "pay/ab c",
        "pay/ab",
        "pay/áb",
        "pay/😀",
        "pay/😁",
        "pay/\\'%s;--",
        "pay/" + "é" * 254,
    ]
    result, owner = "\\'\0%s😀" * 400, "Wörker " + "😀" * 62
    hostile = {
        "sql_mode": "ANSI,NO_BACKSLASH_ESCAPES",
        "time_zone": "-11:00",
        "sql_select_limit": 1,
        "autocommit": 0,
    }
    with (
        set_globally(server, sql_safe_updates=1, **hostile),
        holdfast.connect_sync(f"{url}?charset=latin1", owner=owner) as hf,
    ):
        assert all(hf.acquire_lock(key) for key in keys)
        assert [each.key for each in hf.list_locks("pay/").locks] == sorted(keys)
        assert [each.key for each in hf.list_locks("pay/á").locks] == ["pay/áb"]
        assert hf.read_lock(keys[0]).holders[0].owner == owner
        for key in keys:
            hf.grant_of(key).complete(result, retain=600)
        assert [(each.key, each.result) for each in hf.all_closures()] == [
            (key, result) for key in sorted(keys)
        ]


def test_connection_outlives_a_short_wait_timeout_but_a_silent_transaction_does_not(server, url):
    with set_globally(server, wait_timeout=1), holdfast.connect_sync(url) as hf:
        assert hf.acquire_lock("k")
        database = hf._ensure_loop_thread().client._transport._store._database
        assert (
            database.transact(
                lambda connection: connection.exec_driver_sql("SELECT @@wait_timeout").scalar()
            )
            == 5
        )
        with (
            contextlib.closing(database.engine.raw_connection()) as pooled,
            pooled.cursor() as cursor,
        ):
            cursor.execute("SELECT @@wait_timeout")
            assert cursor.fetchone()[0] > 3600


def test_read_only_server_is_refused_although_the_account_could_write_to_it(server, url):
    lost = []
    with holdfast.connect_sync(url, ttl=1.5, timeout=2.0, on_lost=lost.append) as hf:
        assert hf.acquire_lock("k")
        with set_globally(server, read_only=1):
            with pytest.raises(holdfast.Unreachable, match="read-only"):
                pay(url)
            block_until(lambda: lost)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ("ENGINE=MyISAM", "ENGINE=InnoDB"),
        ("MODIFY `key` VARCHAR(200) NOT NULL", "compare as bytes"),
        ("DROP PRIMARY KEY", "primary key"),
    ],
)
def test_table_that_was_made_unsafe_is_refused(server, url, change, message):
    pay(url)
    server.query(f"ALTER TABLE holdfast_locks {change}", url)
    with pytest.raises(holdfast.Unsuitable, match=message):
        pay(url, "other")


def test_account_without_ddl_is_told_to_run_the_script_and_then_works_as_a_new_store(server, url):
    user = f"worker_{secrets.token_hex(4)}"
    server.query(f"CREATE USER {user}@'127.0.0.1' IDENTIFIED BY 'p@ss€'")
    server.query("CREATE TABLE orders (id integer)", url)
    server.query(f"GRANT SELECT ON orders TO {user}@'127.0.0.1'", url)
    as_worker = url.replace("root@", f"{user}:p@ss€@")
    with pytest.raises(holdfast.Unsuitable, match="sql-schema --mysql"):
        pay(as_worker)
    assert "there is no store in" in run("doctor", "--endpoints", as_worker).output
    for _ in ("at first", "again"):
        server.run_script(
            url, run("sql-schema", "--mysql", "--role", f"{user}@127.0.0.1").stdout_bytes
        )
        assert pay(as_worker) == "p"
    (period,) = run_for_json("verification", "--endpoints", as_worker)["periods"]
    assert period["reason"].startswith("the store is new")
    assert run("doctor", "--endpoints", as_worker).exit_code == 0
    with pytest.raises(holdfast.Unreachable, match="Access denied") as refused:
        pay(as_worker.replace("p@ss", "wr0ng"))
    assert "wr0ng" not in str(refused.value)


def test_engine_of_the_application_lends_its_parameters_and_hooks(server, url):
    engine = create_engine(
        "mysql+pymysql://root@127.0.0.1:1",
        connect_args={"unix_socket": str(server.directory / "socket")},
    )
    event.listen(
        engine, "connect", lambda connection, _: connection.select_db(make_url(url).database)
    )
    assert pay(engine) == "p"
    assert server.query(
        "SELECT count(*) FROM holdfast_records WHERE `key` = 'payments/p'", url
    ) == [(1,)]
    assert engine.pool.checkedin() == 0


@pytest.mark.parametrize(
    ("address", "message"),
    [
        ("mysql://u:secret@host", "names no database"),
        ("mariadb://u:secret@one,two/shop", "several hosts"),
        ("mysql+mysqldb://u:secret@host/shop", r"write mysql://u:\*\*\*@host/shop"),
        ("mysql+aiomysql://u:secret@host", "names no database"),
        ("mysql://u:secret@host/shop?ssl_ca=/no/ca.pem", "ssl_ca=/no/ca.pem"),
    ],
)
def test_invalid_address_is_refused_without_connecting(address, message):
    with pytest.raises(ValueError, match=message) as refused:
        holdfast.connect(address)
    assert "secret" not in str(refused.value)


@pytest.mark.parametrize(
    ("options", "is_accepted"),
    [
        ("ssl=true", True),
        ("ssl_ca={ca}&ssl_verify_cert=true&ssl_verify_identity=false", True),
        ("ssl_ca={ca}", False),  # the generated certificate names no host
        ("ssl_verify_identity=true", False),
    ],
)
def test_tls_options_verify_what_they_name(mysql_server, mysql_url, options, is_accepted):
    url = f"{mysql_url}?{options.format(ca=mysql_server.directory / 'data' / 'ca.pem')}"
    with (
        contextlib.nullcontext()
        if is_accepted
        else pytest.raises(holdfast.Unreachable, match="certificate")
    ):
        assert pay(url) == "p"


def test_plain_address_uses_offered_tls_with_one_context_and_no_certificates(
    server, url, monkeypatch
):
    monkeypatch.delattr(ssl.SSLContext, "load_default_certs")
    database = Database(parse_store_address(url))
    with database.engine.connect() as first, database.engine.connect() as second:
        assert first.connection.ctx is second.connection.ctx
        cipher = second.exec_driver_sql("SHOW SESSION STATUS LIKE 'Ssl_cipher'").one()[1]
        assert bool(cipher) == (server.scheme == "mysql")
    database.close()


def test_new_connection_uses_the_tls_files_as_they_are_now(mysql_server, mysql_url, tmp_path):
    ca = tmp_path / "ca.pem"
    trustme.CA().cert_pem.write_to_path(ca)
    with holdfast.connect_sync(f"{mysql_url}?ssl-ca={ca}") as hf:
        with pytest.raises(holdfast.Unreachable, match="certificate"):
            hf.acquire_lock("k")
        ca.write_bytes((mysql_server.directory / "data" / "ca.pem").read_bytes())
        assert hf.acquire_lock("k")


def test_file_of_options_keeps_its_tls_requirement(mariadb_url, tmp_path):
    trustme.CA().cert_pem.write_to_path(tmp_path / "ca.pem")
    (tmp_path / "my.cnf").write_text(f"[client]\nssl-ca={tmp_path / 'ca.pem'}\n")
    with pytest.raises(holdfast.Unreachable, match="SSL is required"):
        pay(f"{mariadb_url}?read_default_file={tmp_path / 'my.cnf'}")


def test_socket_login_without_tls_works_before_the_server_has_cached_the_password(
    mysql_server, mysql_url
):
    user, name = f"worker_{secrets.token_hex(4)}", make_url(mysql_url).database
    mysql_server.query(f"CREATE USER {user} IDENTIFIED BY 'example'")
    mysql_server.query(f"GRANT ALL ON {name}.* TO {user}")
    socket_path = mysql_server.directory / "socket"
    assert pay(f"mysql://{user}:example@/{name}?unix_socket={socket_path}&ssl-mode=DISABLED") == "p"


def test_engine_is_asked_again_when_its_former_parameters_fail(mariadb_server, mariadb_url):
    user, name = f"worker_{secrets.token_hex(4)}", make_url(mariadb_url).database
    login = {"user": user, "password": "first"}
    mariadb_server.query(f"CREATE USER {user}@'127.0.0.1' IDENTIFIED BY 'first'")
    mariadb_server.query(f"GRANT ALL ON {name}.* TO {user}@'127.0.0.1'")
    engine = create_engine(
        to_sqlalchemy_url(f"{mariadb_url.replace('mariadb:', 'mysql:')}?ssl_disabled=true")
    )
    event.listen(engine, "do_connect", lambda _dialect, _entry, _args, named: named.update(login))
    database = Database(parse_store_address(engine))
    with database.engine.connect():
        mariadb_server.query(f"ALTER USER {user}@'127.0.0.1' IDENTIFIED BY 'second'")
        login["password"] = "second"  # noqa: S105 - of a temporary server
        with database.engine.connect() as second:
            assert second.exec_driver_sql("SELECT CURRENT_USER()").scalar().startswith(user)
    database.close()


def create_tunnel_engine(url, port):
    """Return an engine that gives PyMySQL a ready socket, as cloud connectors do, with settings that Holdfast cannot use."""

    def connect():
        connection = pymysql.Connection(
            unix_socket="/no/socket", user="root", database=make_url(url).database, charset="latin1", autocommit=True,
            ssl_disabled=True, defer_connect=True,
        )  # fmt: skip
        connection.connect(socket.create_connection(("127.0.0.1", port)))
        return connection

    return create_engine("mysql+pymysql://", creator=connect)


def test_engine_with_a_tunnel_shares_the_store_and_the_ledger_with_an_address(server, url):
    engine = create_tunnel_engine(url, server.port)
    assert pay(engine, "😀") == "😀"
    with holdfast.connect_sync(engine) as hf, holdfast.connect_sync(url) as other:
        assert [each.key for each in other.all_closures()] == ["payments/😀"]
        assert hf.acquire_lock("k")
        assert not other.acquire_lock("k")
        assert hf.release_lock("k")
        assert other.acquire_lock("k")
    with Ledger(engine) as ledger:
        ledger.capture("k", payment="p", customer="c", amount=1, currency="EUR", fence=7)
    with Ledger(url) as ledger:
        assert ledger.floor("k") == 7

    def have_threads_ended():
        gc.collect()
        return not any("tunnel" in each.name for each in threading.enumerate())

    block_until(have_threads_ended)


def test_renewal_that_leaves_the_deadline_unchanged_succeeds_through_a_tunnel(
    mariadb_server, mariadb_url
):
    def renew_at_once(connection):
        connection.exec_driver_sql("SET timestamp = 2000000000")
        session_calls.open_session(connection, "s", 10_000, None)
        return session_calls.renew_session(connection, "s")

    database = Database(parse_store_address(create_tunnel_engine(mariadb_url, mariadb_server.port)))
    assert database.transact(renew_at_once).confirm() == 10_000
    database.close()


def test_renewal_that_waits_for_its_row_does_not_undo_a_later_renewal(server, url):
    """MySQL reads its clock when a statement begins, and not when it gets its row."""
    with closing(Database(parse_store_address(url))) as database, ThreadPoolExecutor(1) as pool:
        database.transact(session_calls.open_session, "s", 60_000, None)
        with database.engine.begin() as other:
            other.exec_driver_sql("SELECT 1 FROM holdfast_sessions FOR UPDATE").all()
            waiting = pool.submit(database.transact, session_calls.renew_session, "s")
            block_until(
                lambda: (
                    server.query("SHOW GLOBAL STATUS LIKE 'Innodb_row_lock_current_waits'")[0][1]
                    != "0"
                )
            )
            later = session_calls.renew_session(other, "s")
        assert waiting.result().deadline_ms >= later.deadline_ms


async def test_round_trip_that_hangs_in_a_tunnel_ends_at_its_deadline(mariadb_server, mariadb_url):
    async with Proxy(mariadb_server.port) as proxy:
        database = Database(parse_store_address(create_tunnel_engine(mariadb_url, proxy.port)))

        def hang(connection):
            proxy.interrupt(0, "request", "freeze")
            connection.exec_driver_sql("SELECT 1", execution_options={DEADLINE_OPTION: 0.2})

        def select(connection):
            return connection.exec_driver_sql("SELECT 1").scalar()

        with pytest.raises(NotSent, match=r"did not respond within 0\.2 s"):
            await asyncio.to_thread(database.transact, hang)
        assert await asyncio.to_thread(database.transact, select) == 1
        await asyncio.to_thread(database.close)


def test_engine_that_lends_one_connection_is_refused_and_keeps_it(mariadb_server, mariadb_url):
    with mariadb_server.connect(mariadb_url) as only:
        with pytest.raises(holdfast.Unsuitable, match="same connection"):
            pay(create_engine("mysql+pymysql://", creator=lambda: only))
        assert only.open


def test_sweep_keeps_only_the_highest_token_row(server, url):
    pay(url)
    with create_engine(
        to_sqlalchemy_url(url.replace("mariadb:", "mysql:")), poolclass=NullPool
    ).begin() as connection:
        drawn = get_dialect(connection).draw_tokens(connection, 4_500)
        run_round(connection)
    assert len(set(drawn)) == 4_500
    assert server.query("SELECT token FROM holdfast_tokens", url) == [(drawn[-1],)]


class GaleraNode(MariadbServer):
    """A node of a Galera cluster on loopback. A joiner counts as a member, although it skips the state transfer."""

    def join(self, group_port, peer):
        transfers = f"ist.recv_addr=127.0.0.1:{find_free_ports(1)[0]}"  # codespell:ignore ist
        options = f"gmcast.listen_addr=tcp://127.0.0.1:{group_port};{transfers};gcache.size=1M"
        self.settings += [
            *(
                "wsrep-on=ON",
                "wsrep-sst-method=skip",
                "binlog-format=ROW",
                f"wsrep-provider={self.home}/lib/libgalera_smm.so",
            ),
            *(
                "wsrep-node-address=127.0.0.1",
                f"wsrep-provider-options={options}",
                f"wsrep-cluster-address=gcomm://{peer}",
            ),
        ]
        self.start()


@pytest.mark.needs("mariadb_server")
def test_galera_node_is_refused_once_there_is_a_second_writer():
    ports = find_free_ports(2)
    with GaleraNode(EPHEMERAL) as first, GaleraNode(EPHEMERAL) as second:
        url = first.new_database()
        for each in (first, second):
            each.crash()
        first.join(ports[0], "")
        assert pay(url) == "p"
        second.join(ports[1], f"127.0.0.1:{ports[0]}")
        with pytest.raises(holdfast.Unsuitable, match="several writers"):
            pay(url)


def test_refusal_is_reported_although_the_connection_is_lost_before_the_rollback(server, url):
    database = Database(parse_store_address(url))

    def refuse(connection):
        server.query(f"KILL {connection.exec_driver_sql('SELECT CONNECTION_ID()').scalar()}")
        raise overloaded_refusal("the refusal")

    with pytest.raises(Refusal, match="the refusal"):
        database.transact(refuse)
    assert database.engine.pool.checkedout() == 0
    database.close()
