"""Queries that look for signs of a restore, a failover or emptied tables on PostgreSQL. They need no special privileges."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import sqlalchemy as sa
from msgspec.structs import replace
from sqlalchemy.exc import DBAPIError

from holdfast.runtime.logs import log
from holdfast.stores.sql.connections.driver_errors import get_sqlstate
from holdfast.stores.sql.connections.engines import PLACE
from holdfast.stores.sql.losses.inspection import describe_lost_records, has_completed_key, has_rows
from holdfast.stores.sql.losses.markers import (
    COPIED,
    MARKER_ROW,
    Loss,
    Server,
    is_reserved_row,
)
from holdfast.stores.sql.schema.namespaces import qualify_name
from holdfast.stores.sql.schema.tables import ORIGIN, records, requests, store

if TYPE_CHECKING:
    from collections.abc import Iterator

    from sqlalchemy import Connection

    from holdfast.stores.sql.losses.markers import Marker, StoredMarker


_UNAVAILABLE: Final = ("42501", "42883", "0A000", "55000", "XX000")
"""The SQLSTATEs with which hosted servers deny a function: no privilege, undefined, unsupported, wrong state, and internal."""
_SYSTEM: Final = "SELECT system_identifier FROM pg_control_system()"
# The timeline in `pg_control_checkpoint()` changes only minutes after a promotion.
_TIMELINE: Final = "SELECT substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8)"
_FIRST_TIMELINE: Final = "00000001"
_ADDRESS: Final = "SELECT host(inet_server_addr()) || ':' || inet_server_port()"
_HAS_REPLAYED: Final = "SELECT pg_last_wal_replay_lsn() IS NOT NULL"
# A base backup ends by switching to a new segment. The log of a crashed server ends anywhere.
_RECOVERED_TO_SEGMENT_END: Final = (
    "SELECT mod(pg_last_wal_replay_lsn() - '0/0', bytes_per_wal_segment) = 0 FROM pg_control_init()"
)
_PLACE: Final = sa.text(
    "SELECT CAST(oid AS bigint) AS database, CAST(CAST(found AS oid) AS bigint) AS records,"
    " CAST(pg_relation_filenode(found) AS bigint) AS records_file, pg_relation_filepath(found) AS records_path"
    " FROM pg_catalog.pg_database, to_regclass(:name) AS found WHERE datname = current_database()"
)
_CREATORS: Final = sa.text(
    "SELECT CAST(own.xmin AS text) AS own, age(own.xmin), CAST(toast.xmin AS text) AS toast FROM pg_catalog.pg_class AS tables"
    " JOIN pg_catalog.pg_attribute AS own ON own.attrelid = tables.oid AND own.attname = 'ctid'"
    " JOIN pg_catalog.pg_attribute AS toast ON toast.attrelid = reltoastrelid AND toast.attname = 'ctid'"
    " WHERE tables.oid = to_regclass(:name)"
)
_IS_REPLACED: Final = sa.text(
    "SELECT substring(typdefault FROM '[0-9]+') <> CAST(tables.oid AS text)"
    " FROM pg_catalog.pg_class AS tables JOIN pg_catalog.pg_type ON typnamespace = relnamespace"
    " WHERE tables.oid = to_regclass(:store) AND typname = :origin"
).bindparams(origin=ORIGIN)
_IS_MARKER: Final = is_reserved_row(requests, MARKER_ROW)
_ROW_AGE: Final = sa.func.age(sa.literal_column("xmin"))
_REWRITE: Final = sa.text(
    "SELECT age(xmin) AS age, reltuples >= 0 AS is_counted FROM pg_class WHERE oid = to_regclass(:name)"
)


def identify_store(connection: Connection, marker: Marker) -> Marker:
    """Return `marker` with the present server, database and `holdfast_records`. A copied database has another oid."""
    server, started_us = marker.server, connection.info[PLACE]
    if server is None or server.started_us != started_us:
        system, timeline, address = (
            _ask_server(connection, each) for each in (_SYSTEM, _TIMELINE, _ADDRESS)
        )
        server = Server(started_us, system, timeline, address=address)
    found = connection.execute(_PLACE, {"name": qualify_name(connection, records.name)}).one()
    return replace(marker, server=server, **found._asdict())


def list_losses(connection: Connection, stored: StoredMarker, here: Marker) -> Iterator[Loss]:
    """Yield every sign of lost data in the difference between the `stored` marker and the store as it is `here`."""
    before = stored.marker
    if stored.is_copy and not (before.records == here.records and _was_repacked(connection)):
        yield COPIED
        return
    if before.server and here.server and before.server != here.server:
        yield from _list_losses_of_server(connection, before.server, here.server)
    if before.database not in (None, here.database):
        yield Loss("restore", "the database is a copy of another one")
    if before.records is not None and (before.records, before.records_file) != (
        here.records,
        here.records_file,
    ):
        yield from _list_losses_of_records(connection, is_same_table=before.records == here.records)


def _list_losses_of_server(connection: Connection, before: Server, now: Server) -> Iterator[Loss]:
    """Yield the signs that the run `now` of a server may lack commits of the run `before`. Only a clean restart has none."""
    timeline, is_same_address = before.timeline, before.address == now.address
    if before.system and now.system and before.system != now.system:
        timeline = _FIRST_TIMELINE
        hosts = {(each.address or "").rpartition(":")[0] for each in (before, now)}
        if len(hosts) == 1 and _was_upgraded(connection):
            yield Loss(
                "restore",
                "PostgreSQL was upgraded by pg_upgrade",
                is_unlikely=True,
                may_lack_holds=False,
            )
        else:
            yield Loss("restore", "the tables come from another PostgreSQL installation")
    if timeline and now.timeline and timeline != now.timeline:
        yield Loss("failover", "PostgreSQL was promoted, or recovered to a point in time")
    elif _ask_server(connection, _RECOVERED_TO_SEGMENT_END):
        yield Loss("restore", "PostgreSQL was started from a base backup")
    elif _ask_server(connection, _HAS_REPLAYED):
        reason = "PostgreSQL has recovered at its start, as it does after a crash, from a disk snapshot or as a former standby"
        yield (
            Loss("failover", reason, is_unlikely=True, may_lack_holds=False)
            if is_same_address
            else Loss("failover", reason)
        )


def _list_losses_of_records(connection: Connection, *, is_same_table: bool) -> Iterator[Loss]:
    """Yield a `Loss` if `holdfast_records` has its new file from DROP or TRUNCATE, rather than from a harmless VACUUM FULL."""
    rewrite = connection.execute(_REWRITE, {"name": qualify_name(connection, records.name)}).one()
    is_older = rewrite.age < _ROW_AGE
    if is_same_table and has_rows(connection, records, is_older):
        return
    is_doubtful = not (is_same_table and rewrite.is_counted)
    if is_doubtful or has_rows(connection, records) or has_completed_key(connection):
        yield describe_lost_records(connection, is_older)


def _was_repacked(connection: Connection) -> bool:
    """Return whether the marker's row was copied by pg_repack, which loses nothing.

    pg_repack fills a new table in the transaction that creates it, and then gives its files and its TOAST table to the old one.
    So the row is as old as the TOAST table, but not as the table. A restore creates both or neither.
    """
    table = connection.execute(_CREATORS, {"name": qualify_name(connection, requests.name)}).first()
    writer = sa.select(sa.literal_column("CAST(xmin AS text)", sa.Text)).where(_IS_MARKER)
    return table is not None and table.own != table.toast == connection.scalar(writer)


def _was_upgraded(connection: Connection) -> bool:
    """Return whether the marker's row is older than its table.

    Only pg_upgrade does that. It needs a clean shutdown, creates the tables anew, and gives them the files of the old ones.
    """
    table = connection.execute(_CREATORS, {"name": qualify_name(connection, requests.name)}).first()
    return table is not None and has_rows(connection, requests, _IS_MARKER, table.age < _ROW_AGE)


def were_tables_replaced(connection: Connection) -> bool:
    """Return whether `holdfast_store` was recreated: its oid differs from the oid that the domain `holdfast_origin` records."""
    return bool(connection.scalar(_IS_REPLACED, {"store": qualify_name(connection, store.name)}))


def _ask_server(connection: Connection, query: str) -> Any:
    try:
        with connection.begin_nested():
            return connection.execute(sa.text(query)).scalar()
    except DBAPIError as error:
        if get_sqlstate(error) not in _UNAVAILABLE:
            raise
        log.info("a failover or restore of this server may go unnoticed: %s", error.orig)
        return None
