"""What the statements of a transaction do to the results that wait for its commit.

A framework reports a commit although a raw `ROLLBACK TO SAVEPOINT` has undone the rows, or PostgreSQL has rolled back because a
statement failed. Where the effect of a failure is unknown, the key stays in doubt.
"""

from __future__ import annotations

import itertools
import logging
import re
import weakref
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable

log: Final = logging.getLogger("holdfast")

# libpq's transaction statuses, which psycopg 2 and 3 both report.
_IDLE: Final = 0
_IN_TRANSACTION: Final = 2
_IN_ERROR: Final = 3

_KEYWORD: Final = re.compile(r"savepoint|release|rollback|abort", re.IGNORECASE)
_COMMENT_OR_STRING: Final = re.compile(r"--[^\n]*|/\*.*?\*/|'([^']*)'", re.DOTALL)
_CONTROL: Final = re.compile(
    r"""(?:^|;)\s*(?:
        (?P<verb>savepoint|release|rollback(?:\s+(?:work|transaction))?\s+to)
        \s+(?:savepoint\s+)?["`]?(?P<name>[^"`;]*)
        |(?:rollback|abort)\b
    )""",
    re.VERBOSE,
)


class WaitingCallback:
    """A callback that waits for a commit, and its position among the transaction's savepoints and failures."""

    def __init__(self, callback: Callable[[], Any], position: int) -> None:
        self.callback: Callable[[], Any] | None = callback
        self.position: Final = position


class StatementWatch:
    """The savepoints and failures of a transaction since its first result. It does not keep a `WaitingCallback` alive."""

    def __init__(self) -> None:
        self._positions = itertools.count(1)
        self._waiting: list[weakref.ref[WaitingCallback]] = []
        self._savepoints: list[tuple[str, int]] = []
        self._failures: list[int] = []

    def add(self, callback: Callable[[], Any]) -> WaitingCallback:
        """Return the handle of a callback whose rows have just been written."""
        waiting = WaitingCallback(callback, next(self._positions))
        self._waiting.append(weakref.ref(waiting))
        return waiting

    def note_statement(self, sql: str) -> None:
        """Follow a statement that has succeeded."""
        if not _KEYWORD.search(sql):
            return
        bare = _COMMENT_OR_STRING.sub(lambda it: f" {(it[1] or '').replace(';', '')} ", sql)
        for match in _CONTROL.finditer(bare.lower()):
            verb, name = match["verb"], (match["name"] or "").strip()
            if verb is None:
                self.note_rollback()
            elif verb == "savepoint":
                self._savepoints.append((name, next(self._positions)))
            else:
                # A savepoint that is not listed is older than every result.
                while self._savepoints and self._savepoints[-1][0] != name:
                    self._savepoints.pop()
                if verb == "release":
                    del self._savepoints[-1:]
                else:
                    self.note_rollback(self._savepoints[-1][1] if self._savepoints else 0)

    def note_rollback(self, position: int = 0) -> None:
        """Drop the callbacks and forget the failures after a position."""
        while self._failures and self._failures[-1] > position:
            self._failures.pop()
        while self._waiting:
            if (last := self._waiting[-1]()) is not None:
                if last.position < position:
                    return
                last.callback = None
            self._waiting.pop()

    def note_failure(self) -> None:
        """Record that the transaction cannot commit, unless it rolls back to an earlier savepoint."""
        self._failures.append(next(self._positions))

    def call(self, waiting: WaitingCallback) -> Any:
        """Call a callback after the reported commit, unless its rows may have been rolled back."""
        callback, waiting.callback = waiting.callback, None
        if callback is None:
            return None
        if self._failures and self._failures[-1] > waiting.position:
            log.warning(
                "a key stays in doubt, because a statement failed in its transaction and the database may have rolled back "
                "instead of committing; put a savepoint around a statement whose error you catch"
            )
            return None
        return callback()


def reports_status(driver_connection: object) -> bool:
    """Return whether the driver tells the status of a PostgreSQL transaction."""
    return _read_status(driver_connection) is not None


def is_aborted(driver_connection: object) -> bool:
    """Return whether the driver knows that a commit would roll back."""
    return _read_status(driver_connection) == _IN_ERROR


def is_uncommitted(driver_connection: object) -> bool:
    """Return whether the driver knows that the transaction has not ended."""
    return _read_status(driver_connection) in (_IN_TRANSACTION, _IN_ERROR)


def has_survived_failure(driver_connection: object) -> bool:
    """Return whether the driver knows that a failed statement has left the earlier ones in effect."""
    if (status := _read_status(driver_connection)) is not None:
        return status in (_IDLE, _IN_TRANSACTION)
    return getattr(driver_connection, "in_transaction", None) is True  # SQLite


def _read_status(driver_connection: object) -> int | None:
    return getattr(getattr(driver_connection, "info", None), "transaction_status", None)
