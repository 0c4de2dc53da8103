"""The marker of a SQL store: a reserved row that records the store's database, table file and server.

A store that no longer matches its marker was restored, copied or emptied, and may have lost records; `detection.py` acts on that.

Reserved rows are in `holdfast_requests`. That needs no DDL, and earlier releases reach the rows of that table only through a
session, so they neither list nor sweep them.

On PostgreSQL, the marker's stamp is the id of the transaction that wrote its row, with the path of `holdfast_records`. It changes
if the row or its database is copied or replaced, and if that table is emptied, dropped or rewritten. Every grant compares the
current stamp with the stamp that the client saw at its last check for lost data.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec
import sqlalchemy as sa
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql.functions import FunctionElement

from holdfast.stores.sql.rows.statements import insert_into
from holdfast.stores.sql.schema.tables import requests

if TYPE_CHECKING:
    from sqlalchemy import ColumnElement, Connection, FromClause, Insert

RESERVED_SESSION: Final = "!store"
"""The `session` of the reserved rows. No session can have this id."""
MARKER_ROW: Final = 0
PERIODS_ROW: Final = 1
CHECKED_STAMP: Final = "holdfast_stamp"
"""The key in `Connection.info` of the marker's stamp that the client has last checked."""


class LossSuspected(Exception):
    """The database may have lost data since the client last checked it. The caller must roll back, check again, and retry."""


class Server(msgspec.Struct, frozen=True):
    """The identity of one run of a PostgreSQL server. `system` and `timeline` are None if the server does not report them."""

    started_us: int
    system: int | None = None
    timeline: str | None = None


class Marker(msgspec.Struct, frozen=True, omit_defaults=True):
    """The identity and location of a SQL store, as recorded at its last check for lost records.

    Attributes:
        id: A random name of the store.
        loss_token: The token that was drawn when a loss was last found, or 0.
        loss_ms: The time at which a loss was last found. The row's column `number` repeats it, for `LAST_LOSS_MS`.
        records: The oid of `holdfast_records`, if that table exists. On SQLite it is 1.
        records_file: The file number of `holdfast_records` (PostgreSQL).
        records_path: The file path of `holdfast_records`, which contains the oid of the database (PostgreSQL).
        database: The oid of the database (PostgreSQL).
        writer: The transaction that wrote the marker (PostgreSQL).
        server: The server on which the marker was written (PostgreSQL).
        skipped: The range of tokens that was skipped when `server` started: above the first number, up to the second.
        has_witness_file: Whether a witness file was put beside the database (SQLite).
    """

    id: str
    loss_token: int = 0
    loss_ms: int | None = None
    records: int | None = None
    records_file: int | None = None
    records_path: str | None = None
    database: int | None = None
    writer: str | None = None
    server: Server | None = None
    skipped: tuple[int, int] = (0, 0)
    has_witness_file: bool = False

    @property
    def stamp(self) -> str:
        """A fingerprint of this marker's row and the `holdfast_records` file. If `current_stamp` differs, data may be lost."""
        return f"{self.writer}/{self.records_path or ''}"


class StoredMarker(NamedTuple):
    """The store's identity as read from its row. `is_copy` is true if the row was copied, as by a restore from a dump."""

    marker: Marker
    is_copy: bool


class current_stamp(FunctionElement[str]):
    """A SQL expression for a fingerprint that changes when the store's tables are restored or emptied. It ends in a space."""

    type = sa.Text()
    inherit_cache = True


@compiles(current_stamp, "postgresql")
def _stamp_postgresql(element: object, compiler: object, **options: Any) -> str:
    return "concat(marker.xmin, '/', pg_relation_filepath(CAST(marker.token AS oid)), ' ')"


@compiles(current_stamp, "sqlite")
def _stamp_sqlite(element: object, compiler: object, **options: Any) -> str:
    return "' '"


MARKER: Final = requests.alias("marker")


def is_reserved_row(table: FromClause, number: int) -> ColumnElement[bool]:
    """Return a SQL condition, without bound parameters, that selects the store's metadata row `number` in `table`."""
    return sa.and_(
        table.c.session == sa.literal_column(f"'{RESERVED_SESSION}'"),
        table.c.request_id == sa.literal_column(str(number)),
    )


LAST_LOSS_MS: Final = (
    sa.select(MARKER.c.number).where(is_reserved_row(MARKER, MARKER_ROW)).scalar_subquery()
)
"""A SQL expression for the time at which a loss was last found, or null."""


def build_reserved_upsert(dialect: str, number: int, /, **values: object) -> Insert:
    """Build the upsert that writes `values` to the store's metadata row `number` in `holdfast_requests`, locking that row."""
    values = {"state": "reserved", **values}
    return (
        insert_into(dialect, requests)
        .values(session=RESERVED_SESSION, request_id=number, names="[]", **values)
        .on_conflict_do_update(index_elements=requests.primary_key, set_=values)
    )


def read_marker(connection: Connection) -> StoredMarker | None:
    """Read the marker, the row that records the store's identity for detecting restores. Return None if the row is missing."""
    writer = sa.null() if connection.dialect.name == "sqlite" else _WRITER
    query = sa.select(requests.c.outcome, writer).where(is_reserved_row(requests, MARKER_ROW))
    row = connection.execute(query).first()
    if row is None:
        return None
    marker = msgspec.json.decode(row[0], type=Marker)
    return StoredMarker(marker, is_copy=row[1] != marker.writer)


def write_marker(connection: Connection, marker: Marker) -> Marker:
    """Save `marker` as the store's identity, and return it. On PostgreSQL, its `writer` is set to the current transaction id."""
    dialect = connection.dialect.name
    if dialect == "postgresql":
        locking = build_reserved_upsert(dialect, MARKER_ROW).returning(_WRITER)
        marker = msgspec.structs.replace(marker, writer=connection.execute(locking).scalar_one())
    values = {"token": marker.records, "number": marker.loss_ms, "outcome": encode_marker(marker)}
    connection.execute(build_reserved_upsert(dialect, MARKER_ROW, **values))
    return marker


def encode_marker(marker: Marker) -> str:
    """Encode a marker as the JSON text that its row stores."""
    return msgspec.json.encode(marker).decode()


_WRITER: Final = sa.literal_column("CAST(xmin AS text)", sa.Text)
