"""Write a fixture with which later versions test that they can read this version's SQL tables.

    python tools/sql_fixtures.py store tests/fixtures/stores/VERSION
    python tools/sql_fixtures.py ledger tests/fixtures/ledger/VERSION

Run it once, in a checkout of the release whose tables you want to keep, and never edit the output. It imports private modules of
the store, so each release needs its own copy of this tool.

It writes a SQLite file (`*.db.gz`), and the dumps of PostgreSQL, MySQL and MariaDB (`*.sql`). The locks are held by sessions
that practically never expire.

tests/fixtures/sql has both for the builds of 0.1.0: `first` was made by commit b3ce5fc, `second` by 4c5322a and `third` by cc0b7a0.
"""

from __future__ import annotations

import argparse
import contextlib
import gzip
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Final

from sqlalchemy import create_engine, update
from sqlalchemy.engine import make_url

import holdfast
from holdfast.stores.base import DoneResult, Refusal, StoreAcquireRequest
from holdfast.stores.sql.calls import acquires, endings, session_calls
from holdfast.stores.sql.schema import tables
from holdfast.stores.waiting import QueuedAcquireState
from holdfast.table.operations import Attempt, ForceRelease
from holdfast_jepsen.servers.mysql import MariadbServer, MysqlServer
from holdfast_jepsen.servers.postgres import PostgresServer
from holdfast_ledger import Ledger

if TYPE_CHECKING:
    from sqlalchemy import Connection

FOR_EVER_MS: Final = 10**14
"""A lease of three thousand years, so that the locks in a fixture never expire."""
HOLDER: Final = "a-session-that-is-kept"
OTHER: Final = "another-session-of-then"
CRASHED: Final = "a-session-that-crashed"


def fill_store(url: str) -> None:
    """Fill the store with held and released locks, a waiting request, a refused request, done records and keys in doubt."""
    _call_once(url)
    address = make_url(url)
    if address.drivername in ("mysql", "mariadb"):
        address = address.set(drivername="mysql+pymysql")
    engine = create_engine(address)
    with engine.begin() as connection:
        session_calls.open_session(connection, HOLDER, FOR_EVER_MS, "keeper")
        session_calls.open_session(connection, OTHER, FOR_EVER_MS, None)
        for number in range(1, 6):
            released = _acquire(connection, HOLDER, number, "often")
            endings.release_hold(connection, HOLDER, released)
        _acquire(connection, HOLDER, 10, "held")
        _acquire(connection, HOLDER, 11, "held/a", "held/b")
        refused = StoreAcquireRequest(OTHER, 1, ("held",), 0, -1, None, None)
        acquires.acquire(connection, refused, True)
        waits = StoreAcquireRequest(OTHER, 2, ("held/a",), FOR_EVER_MS, -1, "waiter", None)
        acquires.acquire(connection, waits, True)
        done = _acquire(connection, HOLDER, 12, "done")
        endings.complete_hold(connection, HOLDER, done, DoneResult('"receipt"', FOR_EVER_MS), None)
        failed = _acquire(
            connection, HOLDER, 13, "doubt", attempt=Attempt("doubt", "digest", False)
        )
        endings.release_hold(connection, HOLDER, failed, "failed")
        session_calls.open_session(connection, CRASHED, FOR_EVER_MS, "crashed")
        _acquire(connection, CRASHED, 1, "crashed", attempt=Attempt("crashed", "digest", False))
        crashed = tables.sessions.c.id == CRASHED
        connection.execute(update(tables.sessions).where(crashed).values(deadline_ms=1))
        if hasattr(tables, "shares"):
            _add_shared_and_forced_locks(connection)
        is_done = tables.records.c.expires_ms < FOR_EVER_MS
        connection.execute(update(tables.records).where(is_done).values(expires_ms=FOR_EVER_MS))
    engine.dispose()


def _call_once(url: str) -> None:
    """Create one done payment and one in doubt through `once`, so that the records have real payload digests."""
    with holdfast.connect_sync(url, owner="payer") as client:

        @client.once("payments/{payment}")
        def collect(payment: str, amount: int) -> int:
            if payment == "unknown":
                raise TimeoutError
            return amount

        collect("paid", 1999)
        with contextlib.suppress(TimeoutError):
            collect("unknown", 1999)


def _acquire(
    connection: Connection, session: str, number: int, *keys: str, attempt: Attempt | None = None
) -> int:
    granted = acquires.acquire(
        connection, StoreAcquireRequest(session, number, keys, 0, -1, None, None, attempt), True
    )
    if isinstance(granted, QueuedAcquireState | Refusal):
        raise SystemExit(f"{keys} was not granted: {granted}")
    return granted.token


def _add_shared_and_forced_locks(connection: Connection) -> None:
    from holdfast.stores.sql.calls import forcing  # release 0.5.0 lacks it

    for session in (HOLDER, OTHER):
        for number, key, limit in ((20, "read", None), (21, "permits", 1)):
            request = StoreAcquireRequest(
                session, number, (key,), FOR_EVER_MS, -1, None, "größe", mode="shared", limit=limit
            )
            acquires.acquire(connection, request, True)
    acquires.acquire(
        connection, StoreAcquireRequest(HOLDER, 22, ("noted",), 0, -1, None, "größe"), True
    )
    token = _acquire(connection, HOLDER, 23, "forced")
    forcing.force_release(connection, ForceRelease("forced", token, "stuck", "operator"))


def fill_ledger(url: str) -> None:
    """Fill the ledger with two captures, a partial refund, and a fencing floor for a key without a payment."""
    with Ledger(url) as ledger:
        for fence, payment in ((7, "p-1"), (9, "p-2")):
            ledger.capture(
                "k", payment=payment, customer="größe", amount=1999, currency="EUR", fence=fence
            )
        ledger.refund(
            "k/refund", payment="p-1", customer="größe", amount=999, currency="EUR", fence=10
        )
        ledger.raise_floor("k/2", 2**41)


def write(what: str, directory: Path) -> None:
    """Write the "store" or the "ledger" on all databases."""
    fill = fill_store if what == "store" else fill_ledger
    directory.mkdir(parents=True)
    with tempfile.TemporaryDirectory() as name:
        file = Path(name) / f"{what}.db"
        fill(f"sqlite:///{file}")
        (directory / f"{what}.db.gz").write_bytes(gzip.compress(file.read_bytes(), mtime=0))
    with PostgresServer() as server:
        url = server.new_database()
        fill(url)
        (directory / f"{what}.sql").write_text(_dump(server, url))
    for kind in (MysqlServer, MariadbServer):
        with kind() as mysql:
            url = mysql.new_database()
            fill(url)
            own = ["--set-gtid-purged=OFF"] if kind is MysqlServer else []
            dump = mysql.dump(url, "--skip-comments", "--hex-blob", *own)
            (directory / f"{what}.{kind.scheme}.sql").write_bytes(dump.strip() + b"\n")


def _dump(server: PostgresServer, url: str) -> str:
    where = make_url(url).set(drivername="postgresql").render_as_string(hide_password=False)
    made = subprocess.run(  # noqa: S603 - the server's own program
        [server._binaries / "pg_dump", "--inserts", "--no-owner", "--no-privileges", where],
        capture_output=True, text=True, check=True, **server._process_options,
    )  # fmt: skip
    # Omit psql meta-commands, pg_dump's version comments, and session settings, which other PostgreSQL versions may reject.
    settings = ("\\", "--", "SET ", "SELECT pg_catalog.set_config")
    lines = [each for each in made.stdout.splitlines() if each and not each.startswith(settings)]
    return "\n".join(lines) + "\n"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("what", choices=("store", "ledger"))
    parser.add_argument("directory", type=Path)
    options = parser.parse_args()
    write(options.what, options.directory)
    return 0


if __name__ == "__main__":
    sys.exit(main())
