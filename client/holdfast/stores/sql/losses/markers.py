"""The marker of a SQL store: a reserved row that records the store's database, table file and server.

A store that no longer matches its marker was restored, copied or emptied, and may have lost records.
`calls/loss_checks.py` acts on that.

Reserved rows are in `holdfast_requests`. Listings and the sweep reach the rows of that table only through a session, so they
leave these alone.

On PostgreSQL, the marker's stamp is the id of the transaction that wrote its row, with the path of `holdfast_records`. It changes
if the row or its database is copied or replaced, and if that table is emptied, dropped or rewritten. Every grant compares the
current stamp with the stamp that the client saw at its last check for lost data. On MySQL, the stamp has the sentinel row of
`holdfast_records` and the server's settings.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar, Final, NamedTuple

import msgspec
import sqlalchemy as sa

from holdfast.stores.sql.connections.engines import MYSQL_IS_DURABLE
from holdfast.stores.sql.schema.tables import DialectExpression, requests

if TYPE_CHECKING:
    from sqlalchemy import ColumnElement, FromClause

    from holdfast.wire import VerificationCause

RESERVED_SESSION: Final = "!store"
"""The `session` of the reserved rows. No session can have this id."""
MARKER_ROW: Final = 0
PERIODS_ROW: Final = 1
PAUSE_ROW: Final = 2
CHECKED_STAMP: Final = "holdfast_stamp"
"""The key in `Connection.info` of the value that `current_stamp` has while the store matches the last checked marker."""
CHECKED_PAUSE: Final = "holdfast_pause"
"""The key in `Connection.info` of the latest `Pause` at the last check, or of None. It is absent while a client has only read."""
CHECKED_SEAL: Final = "holdfast_seal"
"""The key in `Connection.info` of whether the store was sealed for a move at the last check."""
TOKENS_DRAWN_MAX: Final = 1_000_000
"""The most tokens that a role without the right to set the counter skips by drawing them, which takes less than a second."""

MYSQL_CANARY: Final = 2**24 - 1
"""A number that a FLOAT column stores exactly, but that the server rounds to six digits when it sends it to a dump."""
MYSQL_SENTINEL_STATE: Final = (
    f"(SELECT IF(canary = {MYSQL_CANARY}, 1 + coalesce(recovering, 0), 0)"  # noqa: S608 - a constant
    " FROM holdfast_records WHERE `key` = '')"
)
"""A SQL expression that changes when the rows of `holdfast_records` are loaded anew. It is null without the sentinel row."""
MYSQL_IS_READ_ONLY: Final = "(concat(@@read_only) NOT IN ('0', 'OFF'))"
"""Whether the server is read-only. From MariaDB 12 on, the variable is text."""


class Loss(NamedTuple):
    """A sign that `once` records may have been lost. `cause` is a code such as `restore`, and `reason` explains it to operators.

    `is_unlikely` marks a sign that an ordinary crash or maintenance leaves too, so its verification period is only a precaution.
    `may_lack_holds` is false if the locks and sessions have survived, so that grants need no pause.
    `is_fresh_start` marks a store that has begun anew as a whole, as it does between the tests of an application.
    `is_late` marks a sign that only some clients see, so that others may have been granted keys since the loss.
    """

    cause: VerificationCause
    reason: str
    is_unlikely: bool = False
    may_lack_holds: bool = True
    is_fresh_start: bool = False
    is_late: bool = False

    @property
    def refuses(self) -> bool:
        """Whether the verification period after this loss refuses attempts without a lookup."""
        return self.cause != "failover" and not (self.is_unlikely or self.is_fresh_start)


COPIED: Final = Loss("restore", "the tables were restored from a dump, or are a logical replica")
TABLES_LOST: Final = Loss("missing_tables", "the tables were dropped or emptied")
RECORDS_LOST: Final = Loss("missing_tables", "holdfast_records was dropped or emptied")


class LossSuspected(Exception):
    """The database may have lost data since the client last checked it. The caller must roll back, check again, and retry."""


class Server(msgspec.Struct, frozen=True, omit_defaults=True):
    """The identity of one run of a server. `system` and `timeline` are None if the server does not report them.

    `address` is where PostgreSQL accepted the connection. On MySQL, `timeline` is the server's id, and `is_durable` tells
    whether it flushes each commit.
    """

    started_us: int
    system: int | None = None
    timeline: str | None = None
    is_durable: bool = True
    address: str | None = None

    @property
    def run(self) -> tuple[int, str | None]:
        """What tells this run from every other. A setting may change within a run."""
        return self.started_us, self.timeline


class Marker(msgspec.Struct, frozen=True, omit_defaults=True):
    """The identity and location of a SQL store, as recorded at its last check for lost records.

    Attributes:
        id: A random name of the store.
        loss_token: The token that was drawn when a loss was last found, or 0.
        loss_ms: The time at which a loss was last found. The row's column `number` repeats it, for `LAST_LOSS_MS`.
        is_loss_unlikely: Whether no pause was running after that loss.
        records: The oid of `holdfast_records`, if that table exists. On SQLite and MySQL it is 1.
        records_file: The file number of `holdfast_records` (PostgreSQL), or its creation time (MySQL).
        records_path: The file path of `holdfast_records`, which contains the oid of the database (PostgreSQL), or
            `MYSQL_SENTINEL_STATE`.
        database: The oid of the database (PostgreSQL).
        writer: The transaction that wrote the marker (PostgreSQL).
        server: The server on which the marker was written (PostgreSQL and MySQL).
        skipped: The range of tokens that was skipped when `server` started: above the first number, up to the second.
        has_witness_file: Whether a witness file was put beside the database (SQLite).
    """

    id: str
    loss_token: int = 0
    loss_ms: int | None = None
    is_loss_unlikely: bool = False
    records: int | None = None
    records_file: int | None = None
    records_path: str | None = None
    database: int | None = None
    writer: str | None = None
    server: Server | None = None
    skipped: tuple[int, int] = (0, 0)
    has_witness_file: bool = False


class StoredMarker(NamedTuple):
    """The store's identity as read from its row. `is_copy` is true if the row was copied, as by a restore from a dump."""

    marker: Marker
    is_copy: bool


class current_stamp(DialectExpression):
    """A SQL expression for a fingerprint that changes when the store's tables are restored or emptied. It ends in a space."""

    type = sa.Text()
    inherit_cache = True
    texts: ClassVar = {
        "postgresql": "concat(marker.xmin, '/', pg_relation_filepath(CAST(marker.token AS oid)), ' ')",
        "mysql": "concat(concat_ws('/', coalesce(marker.number, 0),"
        f" {MYSQL_SENTINEL_STATE}, {MYSQL_IS_READ_ONLY}, {MYSQL_IS_DURABLE}), ' ')",
        "sqlite": "' '",
    }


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


def _or_default(query: sa.Select[Any], default: str) -> ColumnElement[str]:
    found = query.correlate(None).scalar_subquery()
    return sa.func.coalesce(found, sa.literal_column(f"'{default}'"), type_=sa.Text)


_STAMP: Final = sa.select(current_stamp()).where(is_reserved_row(MARKER, MARKER_ROW))
STAMP: Final = _STAMP.correlate(None).scalar_subquery()
"""A SQL expression for the marker's `current_stamp`, or null if there is no marker."""
_PERIODS: Final = sa.select(requests.c.outcome).where(is_reserved_row(requests, PERIODS_ROW))
STORED_PERIODS: Final = (_or_default(_STAMP, " ") + _or_default(_PERIODS, "{}")).label("periods")
"""A SQL expression for the marker's current stamp followed by the verification periods, as text for `decode_periods`.

Run it after reading `holdfast_records`, which blocks a TRUNCATE.
"""


def encode_marker(marker: Marker) -> str:
    """Encode a marker as the JSON text that its row stores."""
    return msgspec.json.encode(marker).decode()
