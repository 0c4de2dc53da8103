"""The fence table on MySQL and MariaDB, used through a connection whose settings are the application's.

Invariants:
* The decision is a locking read of the row that the upsert has locked. It sees the last commit even from an older snapshot, and
  does not depend on the row count, which `CLIENT.FOUND_ROWS` changes.
* Keys travel as hexadecimal digits and only numbers come back, so the connection's character set does not matter.
* The table is checked once for each connection, because an unsuitable table causes no error: MyISAM locks no row, a text column
  takes `pay/aB` for `pay/Ab` or `k ` for `k`, and without a strict `sql_mode` long keys and large fences are cut.
* That check comes after the rows are locked. On MySQL it takes the transaction's snapshot, and an earlier snapshot would hide the
  writes of the holder that this one has waited for.
"""

from __future__ import annotations

import zlib
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from holdfast import wire
from holdfast.errors import Unsuitable
from holdfast.fencing import Stale
from holdfast.fencing.statements import FenceTable

if TYPE_CHECKING:
    from collections.abc import Sequence

__all__ = ["MYSQL_DIALECTS", "MysqlFenceTable"]

MYSQL_DIALECTS: Final = ("mysql", "mariadb")

_KEY_COLUMN: Final = f"`key` VARBINARY({wire.KEY_BYTES_MAX})"
_CREATE: Final = (
    f"CREATE TABLE IF NOT EXISTS {{table}} ({_KEY_COLUMN} PRIMARY KEY, fence BIGINT NOT NULL CHECK (fence >= 1)) "
    "ENGINE=InnoDB ROW_FORMAT=DYNAMIC"
)
_UPSERT_FENCE: Final = (
    "INSERT INTO {table} (`key`, fence) VALUES (UNHEX({key}), {fence}) "
    "ON DUPLICATE KEY UPDATE fence = GREATEST(fence, {fence})"
)
# Each LIMIT overrides the session's `sql_select_limit`.
_SELECT_FENCE: Final = (
    "SELECT fence, CRC32(DATABASE()) AS place FROM {table} WHERE `key` = UNHEX({key}) LIMIT 1"
)
_DESCRIBE: Final = """SELECT
    (SELECT count(*) FROM information_schema.tables WHERE {where} AND engine = 'InnoDB') AS is_innodb,
    (SELECT count(*) = 1 AND max(column_name = 'key' AND sub_part IS NULL) FROM information_schema.statistics
        WHERE {where} AND non_unique = 0) AS is_keyed,
    max(CASE WHEN column_name = 'key' AND data_type = 'varbinary' THEN character_octet_length END) AS key_bytes,
    max(column_name = 'fence' AND data_type = 'bigint') AS is_bigint
    FROM information_schema.columns WHERE {where} LIMIT 1"""


@dataclass(frozen=True, slots=True)
class MysqlFenceTable(FenceTable):
    """An accessor for the fence table on MySQL or MariaDB.

    Attributes:
        schema: The table's database, or None for the connection's current one.
        name: The table's name, without quotes.
        checked: The longest key, in bytes, of each table that has passed the check on this connection.
    """

    schema: str | None
    name: str
    checked: dict[tuple[str | None, str], int]

    def create(self) -> None:
        """Create the table if it is missing. This commits the open transaction."""
        self.execute(_CREATE, {})

    def locate(self) -> object:
        """Return a value that is equal for guards of the same table."""
        return self._name_place(self.execute("SELECT CRC32(DATABASE()) LIMIT 1", {})[0][0])

    def _name_place(self, current_database: int) -> object:
        return zlib.crc32(self.schema.encode()) if self.schema else current_database, self.name

    def raise_floors(self, keys: Sequence[str], fence: int) -> object:
        """Record `fence` for all validated, sorted `keys`, and return what `locate` would. Or raise `Stale` or `Unsuitable`."""
        longest = max(len(key.encode()) for key in keys)
        if longest <= self.checked.get((self.schema, self.name), 0):
            return FenceTable.raise_floors(self, keys, fence)
        self.execute("SAVEPOINT holdfast_unchecked", {})
        try:
            try:
                place = FenceTable.raise_floors(self, keys, fence)
            except Stale, Unsuitable:
                self._check_table(longest)  # the floor may be that of another key
                raise
            self._check_table(longest)
        except Unsuitable:
            self.execute("ROLLBACK TO SAVEPOINT holdfast_unchecked", {})
            raise
        return place

    def highest_fence(self, key: str) -> int | None:
        """Return the highest fence of `key` in the transaction's snapshot, or None for an unknown key."""
        rows = self.execute(_SELECT_FENCE, {"key": key.encode().hex()})
        if (self.schema, self.name) not in self.checked:
            self._check_table(1)
        return int(rows[0][0]) if rows else None

    def _advance_one_fence(self, key: str, fence: int) -> object:
        values = {"key": key.encode().hex(), "fence": fence}
        self.execute(_UPSERT_FENCE, values)
        rows = self.execute(f"{_SELECT_FENCE} FOR UPDATE", values)
        highest = int(rows[0][0]) if rows else 0
        if highest > fence:
            raise Stale(key, fence, highest)
        if highest < fence:
            self.checked.clear()
            raise Unsuitable(
                f"the fence table {self.name!r} did not store the fence {fence}; check its columns and triggers"
            )
        return self._name_place(rows[0][1])

    def _check_table(self, longest: int) -> None:
        """Raise `Unsuitable` if the table cannot protect a write under a key of `longest` bytes."""
        self.checked.pop((self.schema, self.name), None)
        where = f"table_schema = {'{schema}' if self.schema else 'DATABASE()'} AND table_name = {{name}}"
        template = _DESCRIBE.replace("{where}", where)
        (row,) = self.execute(template, {"schema": self.schema, "name": self.name})
        is_innodb, is_keyed, key_bytes, is_bigint = (int(each or 0) for each in row)
        for is_right, flaw, remedy in (
            (is_innodb, "is not an InnoDB table, so it locks no row", "ENGINE=InnoDB"),
            (key_bytes, "does not compare keys as bytes", f"MODIFY {_KEY_COLUMN}"),
            (key_bytes >= longest, f"holds keys of {key_bytes} bytes, and this key has {longest}", f"MODIFY {_KEY_COLUMN}"),
            (is_keyed, "does not have the whole `key` as its only unique index", "ADD PRIMARY KEY (`key`)"),
            (is_bigint, "cannot hold every fence", "MODIFY fence BIGINT NOT NULL"),
        ):  # fmt: skip
            if not is_right:
                raise Unsuitable(
                    f"the fence table {self.name!r} {flaw}; run ALTER TABLE `{self.name}` {remedy}"
                )
        self.checked[self.schema, self.name] = key_bytes
