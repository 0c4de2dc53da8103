"""The table definitions of the SQL store, and their creation.

Tables are created on first use (`migration.py`, `mysql/tables.py`). `holdfast_store` has the schema version.
Times are milliseconds of the database's clock, so clients need not agree on the time. `sweeping.py` keeps the tables bounded.

Before you store something new:
* Workers of the previous release use the same tables, and write rows without the columns that they do not know. So they grant a key
  without clearing a new field of its row, which then seems to describe their hold. Store the hold's token in the field, and
  ignore the field if the row has another token, as `rows/details.py` does.
* A new column or table is added by `migration.py`, before a client's first call. No statement has to work without it.
  A new column must be nullable. The schema version is the same in every release.

Many columns have a second meaning, which needed no DDL. Only these modules spell their values:

| columns | module |
| --- | --- |
| `holdfast_locks.session`, `.ended` | `schema/holder_codec.py` |
| `holdfast_locks.hold_details` | `rows/details.py` |
| `holdfast_records.result`, `.expires_ms`, `.token`, `.session`, `.digest` | `rows/once_codec.py` |
| `holdfast_records.recovering` | `rows/due_marks.py` |
| `holdfast_requests.outcome`, `.fingerprint` | `rows/outcomes.py`, and `rows/details.py` for a waiter |
| `holdfast_store.token`, `.number` | `rows/server_trace.py` |
| `holdfast_store.swept_ms` | `sweeping.py` |

The exception is PostgreSQL's fast path, which builds the JSON of `hold_details` and of a grant a second time, in SQL.
`tests/stores/sql/test_encodings.py` has the stored values. `rows/reserved_rows.py` lists the rows with the store's own data.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar, Final

import sqlalchemy as sa
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql.functions import FunctionElement

from holdfast import wire
from holdfast.stores.base import Refusal
from holdfast.stores.sql.schema.column_types import ExactText, MediumBlob, MediumText
from holdfast.stores.sql.schema.namespaces import TableSet
from holdfast.wire import Code

if TYPE_CHECKING:
    from sqlalchemy import Connection

VERSION: Final = 1

metadata = sa.MetaData()

# The C collation matches Python's order, so keys are always locked in the same order.
_KEY = (
    sa.String(wire.KEY_BYTES_MAX)
    .with_variant(sa.String(wire.KEY_BYTES_MAX, collation="C"), "postgresql")
    .with_variant(ExactText(wire.KEY_BYTES_MAX), "mysql")
)
_OWNER = sa.Text().with_variant(ExactText(wire.OWNER_BYTES_MAX), "mysql")
_TEXT = sa.Text().with_variant(MediumText(), "mysql")
_BYTES = sa.LargeBinary().with_variant(MediumBlob(), "mysql")

store = sa.Table(
    "holdfast_store",
    metadata,
    sa.Column("id", sa.Integer, primary_key=True, autoincrement=False),
    sa.Column("version", sa.Integer, nullable=False),
    sa.Column("token", sa.BigInteger, nullable=False),
    sa.Column("number", sa.BigInteger, nullable=False),
    sa.Column("swept_ms", sa.BigInteger, nullable=False),
)
"""The single-row table of schema version and counters.

On SQLite, `token` and `number` stand in for sequences. On a server, they are evidence of lost data (`rows/server_trace.py`).
"""

sessions = sa.Table(
    "holdfast_sessions",
    metadata,
    sa.Column("id", sa.String(wire.SESSION_ID_CHARS_MAX), primary_key=True),
    sa.Column("ttl_ms", sa.BigInteger, nullable=False),
    sa.Column("owner", _OWNER),
    sa.Column("deadline_ms", sa.BigInteger, nullable=False),
    sa.Column("settled", sa.BigInteger, nullable=False),
    sa.Column("ended", sa.String(8)),
)
"""The table of sessions. `ended` is null, `released`, or `expired` once another transaction has acted on the expiry."""

locks = sa.Table(
    "holdfast_locks",
    metadata,
    sa.Column("key", _KEY, primary_key=True),
    sa.Column("token", sa.BigInteger, nullable=False),
    sa.Column("session", sa.String(wire.SESSION_ID_CHARS_MAX)),
    sa.Column("owner", _OWNER),
    sa.Column("ended", sa.String(8)),
    sa.Column("hold_details", _TEXT),
)
"""The table with the current or last hold of each key.

`ended` is null while the hold lasts as long as its session, and `never` for a row created only to be locked. After the end,
`session` may hold details instead of an id (`holder_codec.py`).
"""
holder_index = sa.Index("holdfast_locks_session", locks.c.session, locks.c.token)

requests = sa.Table(
    "holdfast_requests",
    metadata,
    sa.Column("session", sa.String(wire.SESSION_ID_CHARS_MAX), primary_key=True),
    sa.Column("request_id", sa.BigInteger, primary_key=True, autoincrement=False),
    sa.Column("fingerprint", sa.String(32)),
    sa.Column("names", _TEXT, nullable=False),
    sa.Column("state", sa.String(8), nullable=False),
    sa.Column("token", sa.BigInteger),
    sa.Column("number", sa.BigInteger),
    sa.Column("outcome", _TEXT),
)
"""The table of acquire outcomes, for answering retries.

`state` is `waiting`, `granted` (even if released since), `done` or `refused`. A null `fingerprint` means that the request was
cancelled before it arrived, or refused by a seal.
"""

queue = sa.Table(
    "holdfast_queue",
    metadata,
    sa.Column("key", _KEY, primary_key=True),
    sa.Column("number", sa.BigInteger, primary_key=True, autoincrement=False),
    sa.Column("session", sa.String(wire.SESSION_ID_CHARS_MAX), nullable=False),
    sa.Column("owner", _OWNER),
    sa.Column("names", _TEXT, nullable=False),
    sa.Column("deadline_ms", sa.BigInteger, nullable=False),
)
"""The table of waiters, with one row per awaited key, numbered in arrival order."""
sa.Index("holdfast_queue_session", queue.c.session)
sa.Index("holdfast_queue_number", queue.c.number)

records = sa.Table(
    "holdfast_records",
    sa.MetaData(),  # not part of `metadata`, whose tables every release has created
    sa.Column("key", _KEY, primary_key=True),
    sa.Column("token", sa.BigInteger, nullable=False),
    sa.Column("digest", _TEXT),
    sa.Column("recovering", sa.BigInteger),
    sa.Column("session", sa.String(wire.SESSION_ID_CHARS_MAX)),
    sa.Column("result", _BYTES),
    sa.Column("expires_ms", sa.BigInteger),
)
"""The table of `once` attempts and doubts (`expires_ms` is null; see `once_codec.py`) and stored results.

`session`: the one that completed the key. `result` is UTF-8 in a binary column, because PostgreSQL's text cannot hold NUL.
"""
expiry_index = sa.Index("holdfast_records_expiry", records.c.expires_ms, records.c.key)
sa.Index("holdfast_records_token", records.c.token)
IS_IN_DUE_INDEX: Final = sa.text("expires_ms + 0 IS NULL")
"""The condition of `due_index`. The addition keeps planners from that index in queries that do not state this condition."""
due_index = sa.Index(
    "holdfast_records_due",
    records.c.expires_ms,
    records.c.recovering,
    records.c.key,
    sqlite_where=IS_IN_DUE_INDEX,
    info={"is_optional": True},
)
"""The index of open keys by their due mark (`due_rows.py`).

It only saves time, and a table may lack it: building it can take an hour, so `add_due_index` does that apart from the migration.
"""

generations = sa.Table(
    "holdfast_generations",
    sa.MetaData(),  # likewise
    sa.Column("key", _KEY, primary_key=True),
    sa.Column("generation", sa.BigInteger, nullable=False),
    sa.Column("expires_ms", sa.BigInteger, nullable=False),
)
"""The table of keys that an operator has given a new provider idempotency key."""
sa.Index("holdfast_generations_expiry", generations.c.expires_ms)

shares = sa.Table(
    "holdfast_shares",
    sa.MetaData(),  # likewise
    sa.Column("group_id", sa.String(wire.SESSION_ID_CHARS_MAX), primary_key=True),
    sa.Column("session", sa.String(wire.SESSION_ID_CHARS_MAX), primary_key=True),
    sa.Column("token", sa.BigInteger, primary_key=True, autoincrement=False),
    sa.Column("key", _KEY, nullable=False),
    sa.Column("owner", _OWNER),
    sa.Column("hold_details", _TEXT),
)
"""The table of shared holds and permits, with one row for each of their keys (`groups.py`)."""
sa.Index("holdfast_shares_session", shares.c.session, shares.c.token)


class _next_value(sa.sql.functions.next_value):
    """A `nextval` expression that escapes apostrophes in the schema name, which SQLAlchemy's own version fails to do."""

    inherit_cache = True


@compiles(_next_value, "postgresql")
def _next_value_postgresql(element: _next_value, compiler: Any, **options: Any) -> str:
    return f"nextval($holdfast${compiler.preparer.format_sequence(element.sequence)}$holdfast$)"


class _Sequence(sa.Sequence):
    def next_value(self) -> _next_value:
        return _next_value(self)


tokens = _Sequence("holdfast_tokens", metadata=metadata, start=1)
numbers = _Sequence("holdfast_numbers", metadata=metadata, start=1)

TABLES: Final = (*metadata.sorted_tables, records, generations)
"""The tables that make a store complete. `shares` is not among them, because its absence is no sign of lost data."""
DETAILS_COLUMN: Final = locks.c.hold_details.name
SEQUENCES: Final = (tokens, numbers)
ORIGIN: Final = "holdfast_origin"
"""The name of the domain that `postgresql/tables.py` describes, and of the procedure that `mysql/tables.py` does."""

TABLE_SET: Final = TableSet(
    title="lock tables",
    markers={table.name: () for table in TABLES},
    privileges={
        ("TABLE", table.name): "SELECT, INSERT, UPDATE, DELETE" for table in (*TABLES, shares)
    }
    # UPDATE allows `setval`, which raises the tokens after a restore.
    | {("SEQUENCE", sequence.name): "USAGE, SELECT, UPDATE" for sequence in SEQUENCES},
    command="holdfast sql-schema",
    remains=(*(sequence.name for sequence in SEQUENCES), ORIGIN),
    prefers_public=True,
)


class DialectExpression(FunctionElement[Any]):
    """A SQL expression that each kind of database spells differently. `texts` has the SQL by SQLAlchemy's name of the dialect."""

    texts: ClassVar[dict[str, str]]


@compiles(DialectExpression)
def _compile_expression(element: DialectExpression, compiler: Any, **options: Any) -> str:
    return element.texts[compiler.dialect.name]


class now_ms(DialectExpression):
    """A SQL expression for the database's current time in Unix milliseconds, which advances within a transaction."""

    type = sa.BigInteger()
    inherit_cache = True
    texts: ClassVar = {
        # Unlike EXTRACT, `date_part` avoids the slow type `numeric`.
        "postgresql": "CAST(date_part('epoch', clock_timestamp()) * 1000 AS BIGINT)",
        "mysql": "(TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6)) DIV 1000)",
        "sqlite": "CAST((julianday('now') - 2440587.5) * 86400000 AS INTEGER)",
    }


def inline(value: str | int) -> sa.ColumnElement[Any]:
    """Return a constant as SQL text, which unlike a parameter costs nothing at each execution. A text must have no apostrophe."""
    if isinstance(value, str):
        return sa.literal_column(f"'{value}'", sa.Text)
    return sa.literal_column(str(value), sa.BigInteger)


def prepare_database(connection: Connection) -> bool:
    """Create missing tables, and return whether the store is new. Tables of another schema version raise `Refusal`."""
    metadata.create_all(connection)
    if is_new := read_version(connection) is None:
        row = {"id": 1, "version": VERSION, "token": 0, "number": 0, "swept_ms": 0}
        connection.execute(sa.insert(store).values(row))
    return is_new


def read_version(connection: Connection) -> int | None:
    """Return the schema version, or None if `holdfast_store` is empty. Raise `Refusal` for a version of another library."""
    version: int | None = connection.scalar(sa.select(store.c.version))
    if version not in (None, VERSION):
        raise Refusal(
            Code.CONFLICT,
            f"the store's tables have schema version {version}, but this library supports version {VERSION}; use "
            "a matching Holdfast release",
            field="version",
        )
    return version
