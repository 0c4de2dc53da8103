"""The removal of SQLite's statistics for the store's tables.

An application may run ANALYZE or `PRAGMA optimize` on a file that it shares with the store. Nothing updates those statistics, so
SQLite would scan a table for ever that was small then. Without statistics it assumes a large table, and uses the indexes.

A connection loads statistics only together with the schema. So it removes them at its first write, and after the schema changed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import sqlalchemy as sa

from holdfast.stores.sql.connections.engines import READ_ONLY_OPTION
from holdfast.stores.sql.connections.pipeline import first_value, send
from holdfast.stores.sql.schema.tables import TABLES, shares

if TYPE_CHECKING:
    from sqlalchemy import Connection

TRANSACTIONS_PER_CHECK: Final = 100
"""The number of transactions after which a connection checks again whether the schema has changed."""

_TRANSACTIONS: Final = "holdfast_transactions_since_statistics"
_SCHEMA_VERSION: Final = "holdfast_schema_version"
_READ_SCHEMA_VERSION: Final = sa.text("PRAGMA schema_version")
_LIST_STATISTICS_TABLES: Final = sa.text(
    "SELECT name FROM sqlite_master WHERE name IN ('sqlite_stat1', 'sqlite_stat4')"
)
_RELOAD_STATISTICS: Final = sa.text("ANALYZE sqlite_master")
_OWN_TABLES: Final = [each.name for each in (*TABLES, shares)]


def remove_statistics_if_due(connection: Connection) -> None:
    """Remove the statistics of the store's tables, if this transaction writes and its connection may have loaded some."""
    transactions = connection.info.get(_TRANSACTIONS, TRANSACTIONS_PER_CHECK)
    connection.info[_TRANSACTIONS] = transactions + 1
    if (
        transactions < TRANSACTIONS_PER_CHECK
        or connection.get_execution_options()[READ_ONLY_OPTION]
    ):
        return
    connection.info[_TRANSACTIONS] = 0
    version = first_value(send(connection, _READ_SCHEMA_VERSION, {}))
    if version != connection.info.get(_SCHEMA_VERSION):
        connection.info[_SCHEMA_VERSION] = version
        _remove_statistics(connection)


def _remove_statistics(connection: Connection) -> None:
    names = connection.scalars(_LIST_STATISTICS_TABLES).all()
    for name in names:
        statistics = sa.table(name, sa.column("tbl"))
        connection.execute(sa.delete(statistics).where(statistics.c.tbl.in_(_OWN_TABLES)))
    if names:
        connection.execute(_RELOAD_STATISTICS)
