"""The tables, and how they are created.

Rules: they are created on first use, in one transaction for which concurrent clients wait. `holdfast_store` has the version; a
library that does not know it refuses to continue. Instants are milliseconds by the clock of the DATABASE (`now_ms`), so that
clients need not agree on the time. No table grows with the number of locks there ever were: see `sweeping.py`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import (
    BigInteger,
    Column,
    Index,
    Integer,
    LargeBinary,
    MetaData,
    Sequence,
    String,
    Table,
    Text,
    insert,
    select,
    text,
    update,
)
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql.functions import FunctionElement

from holdfast import wire
from holdfast.stores.base import Refusal
from holdfast.stores.fence_recovery import first_fence
from holdfast.wire import Code

if TYPE_CHECKING:
    from sqlalchemy import Connection

VERSION: Final = 1
FENCES_LOST_MAX: Final = 100_000
"""Grants that a standby may lack when it takes over: those of minutes, and it takes milliseconds to count so far."""
CREATION_LOCK: Final = 0x686F6C64
"""The name ("hold") of PostgreSQL's transaction-level lock for the creation of the tables; it ends with that transaction."""

metadata = MetaData()

_KEY = String(wire.KEY_BYTES_MAX).with_variant(
    String(wire.KEY_BYTES_MAX, collation="C"), "postgresql"
)  # bytes, in the order in which Python sorts text: several keys are always locked in one order

store = Table(
    "holdfast_store",
    metadata,
    Column("id", Integer, primary_key=True, autoincrement=False),
    Column("version", Integer, nullable=False),
    Column("token", BigInteger, nullable=False),
    Column("number", BigInteger, nullable=False),
    Column("swept_ms", BigInteger, nullable=False),
)
"""One row. `token` and `number` are the counters where there are no sequences (SQLite). On PostgreSQL `token` is the server that
counted last, or 0 if nobody has noted it."""

sessions = Table(
    "holdfast_sessions",
    metadata,
    Column("id", String(wire.SESSION_ID_CHARS_MAX), primary_key=True),
    Column("ttl_ms", BigInteger, nullable=False),
    Column("owner", Text),
    Column("deadline_ms", BigInteger, nullable=False),
    Column("settled", BigInteger, nullable=False),
    Column("ended", String(8)),
)
"""`ended`: null, `released`, or `expired` once another session has acted on it."""

locks = Table(
    "holdfast_locks",
    metadata,
    Column("key", _KEY, primary_key=True),
    Column("token", BigInteger, nullable=False),
    Column("session", String(wire.SESSION_ID_CHARS_MAX)),
    Column("owner", Text),
    Column("ended", String(8)),
)
"""The last hold of each key. `ended` null: it lasts as long as its session; `never`: there was none, only a row to be locked.
After the end, `session` may hold details instead of an id: see `key_rows.py`."""
Index("holdfast_locks_session", locks.c.session, locks.c.token)

requests = Table(
    "holdfast_requests",
    metadata,
    Column("session", String(wire.SESSION_ID_CHARS_MAX), primary_key=True),
    Column("request_id", BigInteger, primary_key=True, autoincrement=False),
    Column("fingerprint", String(32)),
    Column("names", Text, nullable=False),
    Column("state", String(8), nullable=False),
    Column("token", BigInteger),
    Column("number", BigInteger),
    Column("outcome", Text),
)
"""What became of an acquire: `waiting` (with its number), `granted` (token, also when it was released since), `done`
(granted and completed), `refused`. `fingerprint` null: cancelled before it came."""

queue = Table(
    "holdfast_queue",
    metadata,
    Column("key", _KEY, primary_key=True),
    Column("number", BigInteger, primary_key=True, autoincrement=False),
    Column("session", String(wire.SESSION_ID_CHARS_MAX), nullable=False),
    Column("owner", Text),
    Column("names", Text, nullable=False),
    Column("deadline_ms", BigInteger, nullable=False),
)
"""Waiters: one row for each key that one waits for. Numbers are the order of arrival."""
Index("holdfast_queue_session", queue.c.session)
Index("holdfast_queue_number", queue.c.number)

records = Table(
    "holdfast_records",
    MetaData(),  # not part of `metadata`: `migration.py` creates it, if the role may
    Column("key", _KEY, primary_key=True),
    Column("token", BigInteger, nullable=False),
    Column("digest", Text),
    Column("recovering", BigInteger),
    Column("session", String(wire.SESSION_ID_CHARS_MAX)),
    Column("result", LargeBinary),
    Column("expires_ms", BigInteger),
)
"""Attempts (`expires_ms` is null) and done records. `recovering`: the token of the doubt that an attempt inherited. `session`: the
one that completed the key. `result` is UTF-8 in a binary column, because PostgreSQL's text cannot hold NUL."""
Index("holdfast_records_expiry", records.c.expires_ms, records.c.key)
Index("holdfast_records_token", records.c.token)

tokens = Sequence("holdfast_tokens", metadata=metadata, start=1)
numbers = Sequence("holdfast_numbers", metadata=metadata, start=1)


class now_ms(FunctionElement[int]):
    """Milliseconds by the database's clock at this moment (not at the beginning of the transaction)."""

    type = BigInteger()
    inherit_cache = True


@compiles(now_ms, "postgresql")
def _now_postgresql(element: object, compiler: object, **options: Any) -> str:
    return "CAST(EXTRACT(EPOCH FROM clock_timestamp()) * 1000 AS BIGINT)"


@compiles(now_ms, "sqlite")
def _now_sqlite(element: object, compiler: object, **options: Any) -> str:
    return "CAST((julianday('now') - 2440587.5) * 86400000 AS INTEGER)"


def create(connection: Connection, server: int = 0, fence_floor: int = 0) -> None:
    """Make what is missing, and see to it that no fence repeats. Raises `Refusal` if the tables are of another version.

    `server`: which PostgreSQL this is (`poolers.server_of`). Every fence that is granted afterwards is above `fence_floor`.
    """
    if connection.dialect.name == "postgresql":
        connection.execute(text("SELECT pg_advisory_xact_lock(:lock)"), {"lock": CREATION_LOCK})
    metadata.create_all(connection)
    found = connection.execute(select(store.c.version, store.c.token)).first()
    if found is None:
        row = {"id": 1, "version": VERSION, "token": server, "number": 0, "swept_ms": 0}
        connection.execute(insert(store).values(row))
        fence_floor = max(
            fence_floor, first_fence(connection.execute(select(now_ms())).scalar_one())
        )
    elif found.version != VERSION:
        raise Refusal(
            Code.CONFLICT,
            f"the tables of the store have version {found.version}, and this library knows version {VERSION}",
            field="version",
        )
    if connection.dialect.name == "postgresql":
        if found is not None and found.token != server:
            _count_on(connection, was_known=found.token != 0, server=server)
        _raise_sequence(connection, fence_floor)
    elif fence_floor:
        below = store.c.token < fence_floor
        connection.execute(update(store).where(below).values(token=fence_floor))


def _count_on(connection: Connection, *, was_known: bool, server: int) -> None:
    """The server was restarted, or another one took over, which may lack the last grants. By counting, because `nextval` needs no
    right that a client does not have, and nobody can come in between."""
    if was_known:
        counted = f"SELECT max(nextval('{tokens.name}')) FROM generate_series(1, {FENCES_LOST_MAX})"  # noqa: S608
        connection.execute(text(counted))
    connection.execute(update(store).values(token=server))


def _raise_sequence(connection: Connection, fence_floor: int) -> None:
    """Nobody may count between the look and the setting, or the counter would go back; every grant writes to `locks` before."""
    last = text(f"SELECT last_value FROM {tokens.name}")  # noqa: S608 - a constant
    if int(connection.execute(last).scalar_one()) >= fence_floor:
        return
    connection.execute(text(f"LOCK TABLE {locks.name} IN SHARE ROW EXCLUSIVE MODE"))
    if int(connection.execute(last).scalar_one()) < fence_floor:
        connection.execute(text(f"SELECT setval('{tokens.name}', {int(fence_floor)})"))
