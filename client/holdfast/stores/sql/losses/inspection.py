"""Queries that look for signs of a restore, a failover or emptied tables. They need no special database privileges."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any, Final

import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError

from holdfast.stores.sql.connections.driver_errors import get_sqlstate
from holdfast.stores.sql.losses.markers import Server
from holdfast.stores.sql.rows.statements import FLAG_SEPARATOR
from holdfast.stores.sql.rows.token_counter import qualify_name
from holdfast.stores.sql.schema.migration import can_use_records_table
from holdfast.stores.sql.schema.tables import locks, records

if TYPE_CHECKING:
    from sqlalchemy import Connection

log = logging.getLogger("holdfast")

TAG: Final = "holdfast_records_tag"
"""The name of an empty SQLite index whose absence shows that `holdfast_records` was dropped. No earlier release creates it."""
HAS_TAG_SQL: Final = f"SELECT 1 FROM sqlite_master WHERE name = '{TAG}'"  # noqa: S608 - a constant

_UNAVAILABLE: Final = ("42501", "42883", "0A000", "55000", "XX000")
"""The SQLSTATEs with which hosted servers deny a function: no privilege, undefined, unsupported, wrong state, and internal."""
_SYSTEM: Final = "SELECT system_identifier FROM pg_control_system()"
# The timeline in `pg_control_checkpoint()` changes only minutes after a promotion.
_TIMELINE: Final = "SELECT substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8)"
_RECOVERED_TO_SEGMENT_END: Final = (
    "SELECT mod(pg_last_wal_replay_lsn() - '0/0', bytes_per_wal_segment) = 0 FROM pg_control_init()"
)
_RECORDS: Final = sa.text(
    "SELECT CAST(oid AS bigint), CAST(pg_relation_filenode(oid) AS bigint), pg_relation_filepath(oid)"
    " FROM pg_class WHERE oid = to_regclass(:name)"
)
_DATABASE: Final = sa.text(
    "SELECT CAST(oid AS bigint) FROM pg_catalog.pg_database WHERE datname = current_database()"
)
_ALLOW_SCANS: Final = sa.text(
    "SELECT set_config('statement_timeout', '1h', true), set_config('enable_seqscan', 'on', true)"
)
_REWRITE: Final = sa.text(
    "SELECT age(xmin) AS age, reltuples >= 0 AS is_counted FROM pg_class WHERE oid = to_regclass(:name)"
)


def describe_server(connection: Connection, started_us: int) -> Server:
    """Return the identity of the PostgreSQL server that started at `started_us`."""
    return Server(started_us, _ask_server(connection, _SYSTEM), _ask_server(connection, _TIMELINE))


def identify_database(connection: Connection) -> int:
    """Return the oid of the current PostgreSQL database, which changes when the database is copied but not when it is renamed."""
    return int(connection.execute(_DATABASE).scalar_one())


def allow_scans(connection: Connection) -> None:
    """Allow long sequential scans in this transaction, because a check for lost data that timed out would repeat for ever."""
    if connection.dialect.name == "postgresql":
        connection.execute(_ALLOW_SCANS)


def has_started_from_base_backup(connection: Connection) -> bool:
    """Return whether PostgreSQL started from a base backup, judged by its WAL replay having ended exactly at a segment boundary.

    A base backup ends by switching to a new segment. The log of a crashed server ends anywhere, and a clean start replays none.
    """
    return bool(_ask_server(connection, _RECOVERED_TO_SEGMENT_END))


def _ask_server(connection: Connection, query: str) -> Any:
    try:
        with connection.begin_nested():
            return connection.execute(sa.text(query)).scalar()
    except DBAPIError as error:
        if get_sqlstate(error) not in _UNAVAILABLE:
            raise
        log.info("a failover or restore of this server may go unnoticed: %s", error.orig)
        return None


def identify_records_table(connection: Connection) -> tuple[int | None, int | None, str | None]:
    """Return the oid, file number and path of `holdfast_records`. On SQLite, the oid is 1 if `tag_records_table` has marked it."""
    if connection.dialect.name == "sqlite":
        return connection.exec_driver_sql(HAS_TAG_SQL).scalar(), None, None
    row = connection.execute(_RECORDS, {"name": qualify_name(connection, records.name)}).first()
    return (None, None, None) if row is None else (row[0], row[1], row[2])


def tag_records_table(connection: Connection) -> None:
    """Mark SQLite's `holdfast_records` table with a dummy index. A table without this index has been dropped and created again."""
    connection.exec_driver_sql(
        f"CREATE INDEX IF NOT EXISTS {TAG} ON {records.name} (token) WHERE 0"
    )


def was_records_table_truncated(connection: Connection) -> bool:
    """Return whether the data file of `holdfast_records` was replaced by TRUNCATE, rather than by a harmless VACUUM FULL."""
    if not can_use_records_table(connection):
        return True
    rewrite = connection.execute(_REWRITE, {"name": qualify_name(connection, records.name)}).one()
    if _has_rows(connection, records, sa.func.age(sa.literal_column("xmin")) > rewrite.age):
        return False
    return not rewrite.is_counted or _has_rows(connection, records) or has_completed_key(connection)


def has_completed_key(connection: Connection) -> bool:
    """Return whether `holdfast_locks` shows that a result was stored."""
    return _has_rows(connection, locks, locks.c.session.startswith(f"{FLAG_SEPARATOR}completed"))


def has_key_rows(connection: Connection) -> bool:
    """Return whether `holdfast_locks` has any row."""
    return _has_rows(connection, locks)


def _has_rows(connection: Connection, table: sa.Table, *where: sa.ColumnElement[bool]) -> bool:
    return connection.execute(sa.select(table.c.key).where(*where).limit(1)).first() is not None


def read_highest_stored_token(connection: Connection) -> int:
    """Return the highest fencing token in any row. Logical replication copies rows but not sequences, so the counter may lag."""
    tables = (locks, records) if can_use_records_table(connection) else (locks,)
    return max(connection.scalar(sa.select(sa.func.max(each.c.token))) or 0 for each in tables)
