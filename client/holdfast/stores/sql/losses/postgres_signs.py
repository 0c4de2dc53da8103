"""Queries that look for signs of a restore, a failover or emptied tables on PostgreSQL. They need no special privileges."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any, Final

import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError

from holdfast.stores.sql.connections.driver_errors import get_sqlstate
from holdfast.stores.sql.losses.inspection import has_completed_key, has_rows
from holdfast.stores.sql.losses.markers import MARKER_ROW, Loss, Server, is_reserved_row
from holdfast.stores.sql.schema.namespaces import qualify_name
from holdfast.stores.sql.schema.postgres_tables import read_access
from holdfast.stores.sql.schema.tables import records, requests

if TYPE_CHECKING:
    from sqlalchemy import Connection

log = logging.getLogger("holdfast")

_UNAVAILABLE: Final = ("42501", "42883", "0A000", "55000", "XX000")
"""The SQLSTATEs with which hosted servers deny a function: no privilege, undefined, unsupported, wrong state, and internal."""
_SYSTEM: Final = "SELECT system_identifier FROM pg_control_system()"
# The timeline in `pg_control_checkpoint()` changes only minutes after a promotion.
_TIMELINE: Final = "SELECT substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8)"
_ADDRESS: Final = "SELECT host(inet_server_addr()) || ':' || inet_server_port()"
_HAS_REPLAYED: Final = "SELECT pg_last_wal_replay_lsn() IS NOT NULL"
# A base backup ends by switching to a new segment. The log of a crashed server ends anywhere.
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
_CREATORS: Final = sa.text(
    "SELECT CAST(own.xmin AS text) AS own, CAST(toast.xmin AS text) AS toast FROM pg_catalog.pg_class AS tables"
    " JOIN pg_catalog.pg_attribute AS own ON own.attrelid = tables.oid AND own.attname = 'ctid'"
    " JOIN pg_catalog.pg_attribute AS toast ON toast.attrelid = reltoastrelid AND toast.attname = 'ctid'"
    " WHERE tables.oid = to_regclass(:name)"
)
_REWRITE: Final = sa.text(
    "SELECT age(xmin) AS age, reltuples >= 0 AS is_counted FROM pg_class WHERE oid = to_regclass(:name)"
)


def describe_server(connection: Connection, started_us: int) -> Server:
    """Return the identity of the PostgreSQL server that started at `started_us`."""
    system, timeline, address = (
        _ask_server(connection, each) for each in (_SYSTEM, _TIMELINE, _ADDRESS)
    )
    return Server(started_us, system, timeline, address=address)


def identify_database(connection: Connection) -> int:
    """Return the oid of the current PostgreSQL database, which changes when the database is copied but not when it is renamed."""
    return int(connection.execute(_DATABASE).scalar_one())


def find_loss_of_server(connection: Connection, before: Server, now: Server) -> Loss | None:
    """Return a `Loss` if the run `now` of a server may lack commits of the run `before`. Only a clean restart certainly has all."""
    if before.system and now.system and before.system != now.system:
        return Loss("restore", "the tables come from another PostgreSQL installation")
    if before.timeline and now.timeline and before.timeline != now.timeline:
        return Loss("failover", "PostgreSQL was promoted, or recovered to a point in time")
    if _ask_server(connection, _RECOVERED_TO_SEGMENT_END):
        return Loss("restore", "PostgreSQL was started from a base backup")
    if _ask_server(connection, _HAS_REPLAYED):
        reason = "PostgreSQL has recovered at its start, as it does after a crash, from a disk snapshot or as a former standby"
        return Loss("failover", reason, is_unlikely=before.address == now.address)
    return None


def was_marker_repacked(connection: Connection) -> bool:
    """Return whether the marker's row was copied by pg_repack, which loses nothing.

    pg_repack fills a new table in the transaction that creates it, and then gives its files and its TOAST table to the old one.
    So the row is as old as the TOAST table, but not as the table. A restore creates both or neither.
    """
    creators = connection.execute(
        _CREATORS, {"name": qualify_name(connection, requests.name)}
    ).first()
    writer = sa.select(sa.literal_column("CAST(xmin AS text)", sa.Text)).where(
        is_reserved_row(requests, MARKER_ROW)
    )
    return creators is not None and creators.own != creators.toast == connection.scalar(writer)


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
    """Return the oid, file number and path of `holdfast_records`."""
    row = connection.execute(_RECORDS, {"name": qualify_name(connection, records.name)}).first()
    return (None, None, None) if row is None else (row[0], row[1], row[2])


def was_records_table_truncated(connection: Connection) -> bool:
    """Return whether the data file of `holdfast_records` was replaced by TRUNCATE, rather than by a harmless VACUUM FULL."""
    if not read_access(connection)[records.name]:
        return True
    rewrite = connection.execute(_REWRITE, {"name": qualify_name(connection, records.name)}).one()
    if has_rows(connection, records, sa.func.age(sa.literal_column("xmin")) > rewrite.age):
        return False
    return not rewrite.is_counted or has_rows(connection, records) or has_completed_key(connection)
