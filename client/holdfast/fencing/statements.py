"""The SQL statements that all database fence guards share.

One statement decides for a key, never a read and then a write. If no row comes back, the WHERE of the update refused
it. The conflicting row is locked first, so the comparison sees what its last writer committed. Of several keys all or none are
moved, on each database in its own way:

* PostgreSQL: one statement for each key, in the order of the keys, within a savepoint.
* SQLite: one statement for all of them. No savepoint: Python's driver begins a transaction only at the first INSERT, and a
  savepoint outside a transaction IS one. Releasing it would commit the floors and unlock them before anything is written.

MySQL and MariaDB have no such statement; `mysql.py` decides for one key in its own way, and uses the savepoint for several.

The caller supplies `execute`, which sends a statement and returns its rows.
"""

from __future__ import annotations

import string
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from holdfast import wire
from holdfast.errors import Unsuitable
from holdfast.fencing import Stale

__all__ = [
    "COLUMNS",
    "DIALECTS",
    "Execute",
    "FenceTable",
    "Parameters",
    "render_statement",
    "returns_rows",
    "unsupported_database_error",
]

DIALECTS: Final = ("postgresql", "sqlite", "mysql", "mariadb")
"""The SQLAlchemy dialects on which the guards run."""

Parameters = Mapping[str, object] | Sequence[object]
Execute = Callable[[str, Mapping[str, object]], Sequence[Sequence[Any]]]
"""A function that runs a SQL template (`{table}` and parameters in braces) with named values and returns all rows."""

COLUMNS: Final = (
    f"(key VARCHAR({wire.KEY_BYTES_MAX}) PRIMARY KEY, fence BIGINT NOT NULL CHECK (fence >= 1))"
)
"""The column definitions of the fence table, for CREATE TABLE."""

_PLACES: Final = {
    "postgresql": "current_database() || '/' || CAST(pg_typeof(CAST(NULL AS {table})) AS oid)",
    "sqlite": "(SELECT nullif(hex(file), '') FROM pragma_database_list WHERE name = 'main')",
}
_UPSERT_FENCE: Final = (
    "INSERT INTO {table} AS floors (key, fence) VALUES ({key}, {fence}) "
    "ON CONFLICT (key) DO UPDATE SET fence = excluded.fence WHERE floors.fence <= excluded.fence "
    "RETURNING "
)
_UPSERT_FENCES: Final = (
    # INSERT is the first word, since it is what makes Python's driver begin the transaction.
    "INSERT INTO {table} AS floors (key, fence) WITH wanted(key) AS (VALUES {wanted}) "
    "SELECT key, {fence} FROM wanted WHERE NOT EXISTS "
    "(SELECT 1 FROM {table} AS seen WHERE seen.key IN (SELECT key FROM wanted) AND seen.fence > {fence}) "
    "ON CONFLICT (key) DO UPDATE SET fence = excluded.fence WHERE floors.fence <= excluded.fence "
    "RETURNING "
)
_SELECT_FENCE: Final = "SELECT fence FROM {table} WHERE key = {key}"
_SAVEPOINT: Final = "SAVEPOINT holdfast_floors"
_ROLLBACK_TO_SAVEPOINT: Final = "ROLLBACK TO SAVEPOINT holdfast_floors"
_RELEASE_SAVEPOINT: Final = "RELEASE SAVEPOINT holdfast_floors"


def unsupported_database_error(database: str) -> NotImplementedError:
    """Build the error for a database that the fence guard does not support."""
    return NotImplementedError(f"the fence guard runs on {', '.join(DIALECTS)}, not on {database}")


def require_sqlite_version(driver: Any) -> None:
    """Raise `Unsuitable` if the SQLite library of the DB-API module `driver` lacks RETURNING."""
    if driver.sqlite_version_info < (3, 35):
        raise Unsuitable(
            f"Holdfast needs SQLite 3.35 or later, but this Python uses SQLite {driver.sqlite_version}; "
            "use a Python with a newer one, such as those of uv or conda, or another database"
        )


@dataclass(frozen=True, slots=True)
class FenceTable:
    """An accessor for the table that stores the highest fence (the floor) of each key."""

    dialect: str
    execute: Execute

    def create(self) -> None:
        """Create the table if it is missing."""
        self.execute(f"CREATE TABLE IF NOT EXISTS {{table}} {COLUMNS}", {})

    def locate(self) -> object:
        """Return a value that is equal for guards that lock each other out: it names the table, or on SQLite the file."""
        return self.execute(f"SELECT {_PLACES[self.dialect]}", {})[0][0]

    def raise_floors(self, keys: Sequence[str], fence: int) -> object:
        """Record `fence` for all validated, sorted `keys`, and return what `locate` would. Or raise `Stale` and change none."""
        if len(keys) == 1:
            return self._advance_one_fence(keys[0], fence)
        if self.dialect == "sqlite":
            return self._advance_fences_in_one_statement(keys, fence)
        return self._advance_fences_in_savepoint(keys, fence)

    def highest_fence(self, key: str) -> int | None:
        """Return the highest fence seen for `key`, or None for an unknown key."""
        rows = self.execute(_SELECT_FENCE, {"key": key})
        return int(rows[0][0]) if rows else None

    def _advance_one_fence(self, key: str, fence: int) -> object:
        moved = self.execute(_UPSERT_FENCE + _PLACES[self.dialect], {"key": key, "fence": fence})
        if not moved:
            raise Stale(key, fence, self.highest_fence(key) or fence)
        return moved[0][0]

    def _advance_fences_in_savepoint(self, keys: Sequence[str], fence: int) -> object:
        """Update the fences of several keys atomically, inside a savepoint.

        A refusal at the second key must undo the first, even if the caller catches `Stale` and commits. After any other
        error, the caller must roll back.
        """
        self.execute(_SAVEPOINT, {})
        try:
            places = [self._advance_one_fence(key, fence) for key in keys]
        except Stale:
            self.execute(_ROLLBACK_TO_SAVEPOINT, {})
            self.execute(_RELEASE_SAVEPOINT, {})
            raise
        self.execute(_RELEASE_SAVEPOINT, {})
        return places[0]

    def _advance_fences_in_one_statement(self, keys: Sequence[str], fence: int) -> object:
        """Update the fences of several keys in one SQLite statement, which is atomic because SQLite has a single writer."""
        names = {f"key_{number}": key for number, key in enumerate(keys)}
        wanted = ", ".join(f"({{{name}}})" for name in names)
        template = _UPSERT_FENCES.replace("{wanted}", wanted) + _PLACES[self.dialect]
        moved = self.execute(template, {**names, "fence": fence})
        if not moved:
            floors = ((key, self.highest_fence(key) or 0) for key in keys)
            key, highest = next((key, floor) for key, floor in floors if floor > fence)
            raise Stale(key, fence, highest)
        return moved[0][0]


def returns_rows(template: str) -> bool:
    """Return whether a SQL statement yields rows, which psycopg cannot report in pipeline mode before a fetch."""
    return template.startswith("SELECT") or "RETURNING" in template


def render_statement(
    template: str, values: Mapping[str, object], *, table: str, paramstyle: str
) -> tuple[str, Parameters]:
    """Return `template` in one of the parameter styles of PEP 249, and its values in the shape that the style wants.

    `table` is quoted by the caller, as the style wants it (SQLAlchemy doubles a percent sign by itself). Raises
    `NotImplementedError` for a style that PEP 249 does not know.
    """
    order: list[str] = []
    pieces: list[str] = []
    if paramstyle in ("format", "pyformat"):
        template = template.replace("%", "%%")
    for literal, name, _spec, _conversion in string.Formatter().parse(template):
        pieces.append(literal)
        if name == "table":
            pieces.append(table)
        elif name is not None:
            order.append(name)
            pieces.append(_placeholder(paramstyle, name, len(order)))
    if paramstyle in ("named", "pyformat"):
        return "".join(pieces), {name: values[name] for name in order}
    return "".join(pieces), tuple(values[name] for name in order)


def _placeholder(paramstyle: str, name: str, number: int) -> str:
    placeholders = {
        "qmark": "?",
        "format": "%s",
        "numeric": f":{number}",
        "numeric_dollar": f"${number}",  # what SQLAlchemy calls the style of asyncpg
        "named": f":{name}",
        "pyformat": f"%({name})s",
    }
    if paramstyle not in placeholders:
        raise NotImplementedError(f"parameter style {paramstyle!r} is not defined by PEP 249")
    return placeholders[paramstyle]
