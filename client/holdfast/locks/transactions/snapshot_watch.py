"""Follows the snapshots of a connection to MySQL or MariaDB, and refuses a read under a lock from an old one.

`acquiring/snapshots.py` has the rule. Only these databases keep one snapshot for a transaction by default, and MySQL lets such a
transaction overwrite a newer row. At the same level, PostgreSQL refuses that write by itself. Any query or write takes the snapshot
there.

A block that reads nothing, or only with `FOR UPDATE` or `FOR SHARE`, is not refused. `FOR UPDATE` reads the newest row on MySQL,
but on PostgreSQL, and on MariaDB with `innodb_snapshot_isolation`, it fails if the row has changed since the snapshot. A handler is
refused before any of its functions runs, and its key stays as it was.
"""

from __future__ import annotations

import functools
import re
import weakref
from typing import TYPE_CHECKING, Final

from holdfast.locks.acquiring import snapshots
from holdfast.locks.transactions.statements import fetch_rows, strip_quotes
from holdfast.locks.transactions.uses import UsesOfTransaction, list_open_uses

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.locks.transactions.uses import WatchedUse

_LEVEL_QUESTION: Final = (
    "SHOW VARIABLES WHERE Variable_name IN ('autocommit', 'transaction_isolation', 'tx_isolation')"
)
_SNAPSHOT_LEVEL: Final = "repeatable"
"""The first word of the level that keeps one snapshot. At SERIALIZABLE, every read of MySQL locks the newest rows."""

_SET_LEVEL: Final = re.compile(
    r"\s*set\s+(?:transaction\s[^;]*?level\s+(?P<level>\w+)|[^;]*?isolation)", re.IGNORECASE
)
"""Matches a statement that sets the isolation level. Without the group `level`, it may affect later transactions too."""
_ENDS_TRANSACTION: Final = re.compile(
    r"\s*(?:commit|begin(?!\s+not\b)|start\s+transaction|rollback(?!\s+(?:work\s+)?to\b)|truncate"
    r"|(?:create|alter|drop)(?!\s+(?:or\s+replace\s+)?temporary\b))\b",
    re.IGNORECASE,
)
_CONSISTENT_SNAPSHOT: Final = re.compile(r"\bwith\s+consistent\s+snapshot\b", re.IGNORECASE)
_QUERY: Final = re.compile(r"[\s(]*(?:select|with|set)\b")
_SELECT: Final = re.compile(r"\bselect\b")
_FROM_TABLE: Final = re.compile(r"\bfrom\b(?![\s(]*(?:select|dual)\b)")
_LOCKING_CLAUSE: Final = re.compile(r"\b(?:for\s+(?:update|share)|share\s+mode)\b")
_CACHED_CHARACTERS_MAX: Final = 8192


class SnapshotWatch:
    """Follows the isolation level and the snapshot of one connection."""

    def __init__(self, declared_level: str | None) -> None:
        """Start following. Unless `declared_level` rules snapshots out, the database is asked at the first read."""
        self._usual_level = None if may_keep_snapshot(declared_level) else declared_level
        self._chooser: weakref.ref[snapshots.DatabaseTransaction] | None = None
        self._chosen_level = ""  # by a statement of the transaction `_chooser`
        self._reads: _SnapshotReads | None = None

    def note_statement(
        self,
        sql: str,
        transaction: snapshots.DatabaseTransaction,
        option: str | None,
        ask_level: Callable[[], str | None],
    ) -> None:
        """Note a statement that is about to run in `transaction`, for which the framework may have set the level `option`.

        Raises:
            Unsuitable: The statement would read under a lock from a snapshot that is older than the grant.
        """
        if match := _SET_LEVEL.match(sql):
            if match["level"]:
                self._chooser, self._chosen_level = weakref.ref(transaction), match["level"]
            else:
                self._usual_level = None
            return
        level = (
            self._chosen_level
            if snapshots.is_active(self._chooser)
            else option or self._usual_level
        )
        if not may_keep_snapshot(level):
            return
        if _ENDS_TRANSACTION.match(sql):
            if self._reads is not None:
                self._reads.snapshot.end()
            if not _CONSISTENT_SNAPSHOT.search(sql):
                return
        elif not reads_snapshot(sql):
            return
        if self._reads is None or not self._reads.snapshot.is_open:
            if level is None:
                level = self._usual_level = ask_level()
            if level is None or not may_keep_snapshot(level):
                return
            self._reads = _SnapshotReads(snapshots.Snapshot(transaction))
        self._reads.check_read()


class _SnapshotReads:
    """Checks the reads from one snapshot against the locks under which they run. Each use of a lock is judged once."""

    def __init__(self, snapshot: snapshots.Snapshot) -> None:
        self.snapshot: Final = snapshot
        self._uses = UsesOfTransaction()
        self._refused: list[WatchedUse] = []

    def check_read(self) -> None:
        """Raise `Unsuitable` if the current code runs under a lock for which the snapshot is too old."""
        new = self._uses.note_statement()
        self._refused = [each for each in self._refused if each.is_open]
        self._refused += [each for each in new if not self.snapshot.admit(each.hold)]
        for each in self._refused:
            if each in list_open_uses():
                raise snapshots.build_refusal(each.hold)


def reads_snapshot(sql: str) -> bool:
    """Return whether a statement reads a table without locking its rows. A locking clause does not cover a subquery."""
    return (_judge_read if len(sql) <= _CACHED_CHARACTERS_MAX else _judge_read.__wrapped__)(sql)


@functools.lru_cache(maxsize=512)
def _judge_read(sql: str) -> bool:
    if not _QUERY.match(bare := strip_quotes(sql)):
        return False
    # Functions such as EXTRACT have a FROM too.
    reads = min(len(_SELECT.findall(bare)), len(_FROM_TABLE.findall(bare)))
    return reads > len(_LOCKING_CLAUSE.findall(bare))


def may_keep_snapshot(level: str | None) -> bool:
    """Return whether `level` is unknown, or is the one that keeps a snapshot."""
    return level is None or level.lower().startswith(_SNAPSHOT_LEVEL)


def fetch_level(dbapi_connection: object) -> str:
    """Ask the database for the connection's level, which takes no snapshot. Return its first word, "autocommit" or "other"."""
    answer = str(fetch_rows(dbapi_connection, _LEVEL_QUESTION)).lower()
    if "'on'" in answer or getattr(dbapi_connection, "autocommit", None) is True:
        return "autocommit"
    return _SNAPSHOT_LEVEL if _SNAPSHOT_LEVEL in answer else "other"
