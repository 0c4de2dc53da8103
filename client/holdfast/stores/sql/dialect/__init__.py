"""What a database must provide to the store. Begin with `Dialect` in `base.py`.

`fast_path.py` has the contract of an optional fast path for uncontended locks, and `fast_conditions.py` what such paths share.
The implementations are in `postgresql/`, `mysql/` and `sqlite/`, which the rest of the store never imports.
"""

from __future__ import annotations

import pkgutil
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from sqlalchemy import Connection

    from holdfast.stores.sql.dialect.base import Dialect

_CLASSES: Final = {"sqlite": "Sqlite", "postgresql": "Postgres", "mysql": "Mysql"}


class _Dialects(dict[str, "Dialect"]):
    def __missing__(self, name: str) -> Dialect:
        kind = pkgutil.resolve_name(f"holdfast.stores.sql.{name}.dialect:{_CLASSES[name]}Dialect")
        return self.setdefault(name, kind())


DIALECTS: Final = _Dialects()
"""The dialects by SQLAlchemy's name, each imported at its first use. MariaDB is reached as `mysql`."""


def get_dialect(connection: Connection) -> Dialect:
    """Return the dialect of the database that `connection` leads to."""
    return DIALECTS[connection.dialect.name]
