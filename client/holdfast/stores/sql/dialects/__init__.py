"""One class for each kind of database. `base.py` lists what differs; all other modules have the rules, written once."""

from __future__ import annotations

import pkgutil
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from sqlalchemy import Connection

    from holdfast.stores.sql.dialects.base import Dialect

_CLASSES: Final = {"sqlite": "Sqlite", "postgresql": "Postgres", "mysql": "Mysql"}


class _Dialects(dict[str, "Dialect"]):
    def __missing__(self, name: str) -> Dialect:
        kind = pkgutil.resolve_name(f"{__name__}.{name}:{_CLASSES[name]}Dialect")
        return self.setdefault(name, kind())


DIALECTS: Final = _Dialects()
"""The dialects by SQLAlchemy's name, each imported at its first use. MariaDB is reached as `mysql`."""


def get_dialect(connection: Connection) -> Dialect:
    """Return the dialect of the database that `connection` leads to."""
    return DIALECTS[connection.dialect.name]
