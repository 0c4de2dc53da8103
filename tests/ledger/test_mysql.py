"""Tests of the ledger on MySQL and MariaDB: auto-committing DDL, unsuitable tables, accounts, and InnoDB's locks."""

from __future__ import annotations

import secrets
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any

import pytest
from sqlalchemy import Engine, create_engine, event, make_url
from sqlalchemy.exc import DBAPIError

from holdfast.errors import Unsuitable
from holdfast_ledger import Ledger, NotCaptured
from holdfast_ledger.migration import build_mysql_script
from holdfast_ledger.schema import ALL_TABLES
from kit.mysql import BOTH, set_globally, to_sqlalchemy_url

if TYPE_CHECKING:
    from holdfast_jepsen.servers.mysql import MysqlServer

pytestmark = pytest.mark.sampled("server", per_file=True)

ORDER: dict[str, Any] = {"payment": "p-1", "customer": "größe", "amount": 1999, "currency": "EUR"}
WORKERS = 8


@pytest.fixture(params=BOTH)
def server(request: pytest.FixtureRequest) -> Any:
    return request.getfixturevalue(f"{request.param}_server")


@pytest.fixture
def url(request: pytest.FixtureRequest, server: MysqlServer) -> Any:
    return request.getfixturevalue(f"{server.scheme}_url")


def test_ledger_opens_from_a_url_object_and_from_an_engine_with_other_settings(url: str) -> None:
    address = make_url(to_sqlalchemy_url(url))
    engine = create_engine(
        address.set(database=None), connect_args={"database": address.database, "charset": "latin1"}
    )
    with Ledger(address) as one, Ledger(engine) as other:
        booked = other.capture("k", **ORDER | {"customer": "😀"}, fence=1)
        assert one.payment("p-1") == booked
    engine.dispose()


def test_concurrent_openers_complete_a_creation_that_was_interrupted_after_each_table(
    server: MysqlServer, url: str
) -> None:
    def interrupt(_connection: object, _cursor: object, statement: str, *_: object) -> None:
        if statement.startswith("CREATE TABLE"):
            raise InterruptedError

    def open_and_capture(number: int) -> None:
        with Ledger(url) as ledger:
            ledger.capture(f"k{number}", **ORDER | {"payment": f"p-{number}"}, fence=1)

    event.listen(Engine, "after_cursor_execute", interrupt)
    try:
        for created in range(1, len(ALL_TABLES)):
            with pytest.raises(InterruptedError):
                Ledger(url)
            assert len(server.query("SHOW TABLES", url)) == created
    finally:
        event.remove(Engine, "after_cursor_execute", interrupt)
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(open_and_capture, range(4)))
    with Ledger(url) as ledger:
        assert ledger.check_balanced().captures == 4


def test_unsuitable_tables_are_refused_by_name(server: MysqlServer, url: str) -> None:
    for change, error, message in (
        ("ENGINE=MyISAM", Unsuitable, "'payment_locks' has the engine MyISAM"),
        ("MODIFY payment VARCHAR(256)", Unsuitable, r"payment is varchar\(256\), and must be varbinary\(256\)"),
        ("MODIFY payment VARBINARY(25)", Unsuitable, r"payment is varbinary\(25\), and must be"),
        ("DROP PRIMARY KEY", Unsuitable, "payment_locks.payment must be part of the primary key"),
        ("RENAME COLUMN payment TO id", ValueError, "'payment_locks' of this database is not the ledger's"),
    ):  # fmt: skip
        server.query("CREATE TABLE payment_locks (payment VARBINARY(256) PRIMARY KEY)", url)
        server.query(f"ALTER TABLE payment_locks {change}", url)
        with pytest.raises(error, match=message):
            Ledger(url)
        assert server.query("SHOW TABLES", url) == [("payment_locks",)]
        server.query("DROP TABLE payment_locks", url)


def test_account_without_ddl_is_told_of_the_script_and_books_after_it(
    server: MysqlServer, url: str
) -> None:
    user = f"worker_{secrets.token_hex(4)}"
    own = url.replace("root@", f"{user}@")
    server.query(f"CREATE USER {user}@'127.0.0.1'")
    server.query(f"GRANT SHOW VIEW ON * TO {user}@'127.0.0.1'", url)  # lets it connect
    with pytest.raises(Unsuitable, match=r"CREATE command denied.*sql-schema --mysql --ledger"):
        Ledger(own)
    for _ in range(2):
        server.run_script(url, build_mysql_script([f"{user}@127.0.0.1"]).encode())
    with Ledger(own) as ledger:
        ledger.capture(["a", "b"], **ORDER, reference="ch_1", fence=1)
        ledger.refund("a", **ORDER, fence=2)
        ledger.reverse_refund("a", payment="p-1", fence=3)
        assert ledger.check_balanced().entries == 6
        server.query(f"REVOKE INSERT ON entries FROM {user}@'127.0.0.1'", url)
        with pytest.raises(DBAPIError, match="sql-schema --mysql --ledger"):
            ledger.capture("a", **ORDER | {"payment": "p-2"}, fence=3)
        assert ledger.payment("p-2") is None


def test_opening_and_writes_are_refused_without_flushing_unless_the_address_vouches_for_it(
    server: MysqlServer, url: str
) -> None:
    second: dict[str, Any] = ORDER | {"payment": "p-2"}
    with Ledger(url) as ledger:
        booked = ledger.capture("k", **ORDER, fence=1)
        with set_globally(server, innodb_flush_log_at_trx_commit=2):
            for write in (
                lambda: Ledger(url),
                lambda: ledger.raise_floor("k", 9),
                lambda: ledger.capture("k", **second, fence=9),
                lambda: ledger.refund("k", **ORDER, fence=9),
            ):
                with pytest.raises(Unsuitable, match=r"commit=2.*bookings.*assume_safe=true"):
                    write()
            assert (ledger.payment("p-1"), ledger.payment("p-2")) == (booked, None)
            with Ledger(f"{url}?assume_safe=true") as vouched:
                vouched.capture("k", **second, fence=2)
        ledger.refund("k", **ORDER, fence=3)


def test_writers_that_wait_for_a_row_that_is_rolled_back_get_their_refusal_and_no_deadlock(
    url: str,
) -> None:
    """Concurrent refunds of a payment that was never charged must all get `NotCaptured` on MySQL, not a deadlock error.

    Each refused refund rolls back a new row that the other writers wait for. MySQL then leaves each of them with a gap
    lock, so they can block each other.
    """
    start = threading.Barrier(WORKERS, timeout=60)

    def refund_too_early(number: int) -> None:
        start.wait()
        for _ in range(5):
            with pytest.raises(NotCaptured):
                ledger.refund(f"k{number % 4}", **ORDER, fence=1)

    with Ledger(url) as ledger, ThreadPoolExecutor(WORKERS) as pool:
        list(pool.map(refund_too_early, range(WORKERS)))


def test_open_booking_delays_no_booking_of_another_payment_and_customer(url: str) -> None:
    with Ledger(url) as one, Ledger(url, lock_wait_ms=1000) as other:
        one.capture("k0", **ORDER, fence=1)
        booked = []

        @event.listens_for(one._database.engine, "commit")
        def book_meanwhile(_connection: object) -> None:
            order = ORDER | {"payment": "p-3", "customer": "c-3"}
            booked.append(other.capture("k3", **order, reference="r-3", fence=1))

        one.capture("k2", **ORDER | {"payment": "p-2", "customer": "c-2"}, reference="r-2", fence=1)
        assert len(booked) == 1
