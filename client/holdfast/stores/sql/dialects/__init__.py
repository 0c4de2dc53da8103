"""One class for each kind of database. `base.py` lists what differs; all other modules have the rules, written once."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast.stores.sql.dialects.mysql import MysqlDialect
from holdfast.stores.sql.dialects.postgresql import PostgresDialect
from holdfast.stores.sql.dialects.sqlite import SqliteDialect

if TYPE_CHECKING:
    from sqlalchemy import Connection

    from holdfast.stores.sql.dialects.base import Dialect

DIALECTS: Final[dict[str, Dialect]] = {
    "sqlite": SqliteDialect(),
    "postgresql": PostgresDialect(),
    "mysql": MysqlDialect(),
}
"""The dialects by SQLAlchemy's name. MariaDB is reached as `mysql`."""


def get_dialect(connection: Connection) -> Dialect:
    """Return the dialect of the database that `connection` leads to."""
    return DIALECTS[connection.dialect.name]
