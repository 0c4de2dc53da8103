"""What a database must provide to the store. Begin with `Dialect` in `base.py`.

`fast_path.py` has the contract of an optional fast path for uncontended locks, and `fast_conditions.py` what such paths share.
The implementations are in `postgresql/`, `mysql/` and `sqlite/`, which the rest of the store never imports.

To add a database (one that shares a dialect of SQLAlchemy, as MariaDB does, needs only steps 3 and 4):
1. Subclass `Dialect` in `dialect.py` of a folder with the name of SQLAlchemy's dialect. Add the class to `_CLASSES`, and the folder
   to the top layer of the store's import contract. A pipeline and a fast path are optional.
2. Spell `now_ms` (`schema/tables.py`), `unindexed` (`schema/lookups.py`) and `current_stamp` (`losses/markers.py`) for it. Check
   the column types too: keys must compare and sort by their bytes.
3. Declare its capabilities, scheme and driver as for any store (`stores/__init__.py`), and add it to `SQL_STORES`,
   `runtime/extras.py`, each `STORES` of tests/conformance that has `postgres`, and tests/stores/sql/test_against_table.py.
   Teach the test of full result storage how to fill it.
4. Test each way to restore it or fail it over, as tests/conformance/test_mysql_losses.py does; the common suite does not.

The guards, the ledger, the watching of transactions and `holdfast sql-schema` each have SQL of their own for each database.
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
