"""Scans of the store's tables for what a check for lost data needs to know. On a large table they may take long."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import sqlalchemy as sa

from holdfast.stores.sql.connections.deadlines import DEADLINE_OPTION
from holdfast.stores.sql.losses.markers import RECORDS_LOST, Loss
from holdfast.stores.sql.schema.holder_codec import IS_COMPLETED
from holdfast.stores.sql.schema.tables import locks, records, sessions

if TYPE_CHECKING:
    from sqlalchemy import Connection

_SCAN: Final = {DEADLINE_OPTION: 3600}


def has_completed_key(connection: Connection) -> bool:
    """Return whether `holdfast_locks` shows that a result was stored."""
    return has_rows(connection, locks, IS_COMPLETED)


def is_empty(connection: Connection) -> bool:
    """Return whether the store has no key and no record. MySQL's sentinel row, whose key is empty, is no record."""
    return not (has_rows(connection, locks) or has_rows(connection, records, records.c.key != ""))


def has_rows(connection: Connection, table: sa.Table, *where: sa.ColumnElement[bool]) -> bool:
    """Return whether `table` has a row that meets the conditions `where`."""
    query = sa.select(*table.primary_key).where(*where).limit(1)
    return connection.execute(query, execution_options=_SCAN if where else {}).first() is not None


def describe_lost_records(connection: Connection, *is_older: sa.ColumnElement[bool]) -> Loss:
    """Describe the loss of `holdfast_records`. Grants need no pause if the tables of locks and sessions still have older rows."""
    are_kept = all(has_rows(connection, each, *is_older) for each in (locks, sessions))
    return RECORDS_LOST._replace(may_lack_holds=False) if are_kept else RECORDS_LOST


def read_highest_stored_token(connection: Connection) -> int:
    """Return the highest fencing token in any row. Logical replication copies rows but not sequences, so the counter may lag."""
    queries = (sa.select(sa.func.max(each.c.token)) for each in (locks, records))
    return max(connection.scalar(each, execution_options=_SCAN) or 0 for each in queries)
