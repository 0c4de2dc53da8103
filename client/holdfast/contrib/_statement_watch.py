"""Tracks a transaction's SQL statements to detect writes, and rollbacks that invalidate `once` results waiting for the commit.

A framework may report a commit even though a raw `ROLLBACK TO SAVEPOINT` undid the writes, or the database rolled back because a
statement failed. Where the effect of a failure is unknown, the key stays in doubt. PostgreSQL reports an aborted transaction until
its end. MySQL reports nothing, so a failure has to be remembered from the start of the `once` call:

    time 0  the body inserts its booking
    time 1  its next statement is the victim of a deadlock, which rolls the booking back. The body catches the error and returns
    time 2  the application commits, and MySQL confirms the commit of an empty transaction
"""

from __future__ import annotations

import functools
import itertools
import logging
import re
import weakref
from typing import TYPE_CHECKING, Any, Final, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable

log: Final = logging.getLogger("holdfast")

# libpq's transaction statuses, which psycopg 2 and 3 both report.
_IDLE: Final = 0
_IN_TRANSACTION: Final = 2
_IN_ERROR: Final = 3

_MYSQL_STATEMENT_ERRORS: Final = frozenset(
    (1048, 1054, 1062, 1064, 1146, 1264, 1364, 1366, 1406, 1451, 1452, 1644, 3572, 3819, 4025)
)
"""The MySQL errors that undo only their own statement: violated constraints, unfit values, wrong SQL, SIGNAL and NOWAIT.

A lock timeout is not among them, because InnoDB can be configured to undo the transaction then.
"""

_KEYWORD: Final = re.compile(r"savepoint|release|rollback|abort", re.IGNORECASE)
_COMMENT_OR_STRING: Final = re.compile(r"--[^\n]*|/\*.*?\*/|'([^']*)'", re.DOTALL)
_CONTROL: Final = re.compile(
    r"""(?:^|;)\s*(?:\#.*\n\s*)*(?:  # after MySQL's kind of comment
        (?P<verb>savepoint|release|rollback(?:\s+(?:work|transaction))?\s+to)
        \s+(?:savepoint\s+)?["`]?(?P<name>[^"`;]*)
        |(?:rollback|abort)\b
    )""",
    re.VERBOSE,
)

_QUOTED: Final = re.compile(r"""--[^\n]*|/\*.*?\*/|('[^']*'|"[^"]*"|`[^`]*`)""", re.DOTALL)
_READ: Final = re.compile(r"[\s(]*(?:select|with|show|set|begin|savepoint|release|rollback)\b")
_HIDDEN_WRITE: Final = re.compile(
    r"""\b(?:insert|delete|merge|into|(?<!for\ )(?<!key\ )update)\b
    |;\s*\S
    |\b(?!(?:select|from|join|on|using|where|having|and|or|not|in|as|by|any|all|exists|union|distinct|over|filter|values
        |when|then|else|cast|count|sum|min|max|avg|coalesce|lower|upper|now|varchar|numeric)\b)\w+\s*\(  # a function may write
    """,
    re.VERBOSE,
)
_CACHED_CHARACTERS_MAX: Final = 8192

BEFORE_ALL: Final = 1
"""The position of a write that may have happened before its connection was watched."""

next_position: Final = itertools.count(BEFORE_ALL + 1).__next__
"""Return a number that orders an event after all earlier ones of this process."""


class TransactionObserver(Protocol):
    """A listener for the end of one database transaction. Both methods may be called repeatedly."""

    def discard(self) -> None:
        """Record that the database writes of the `once` call have been, or will be, rolled back."""

    def end(self) -> Any:
        """Handle the transaction's end, which is a commit unless `discard` was called. For an async function, await the result."""


class WaitingObserver:
    """An observer waiting for a commit. `position` is a sequence number that orders it against savepoints and failed statements."""

    def __init__(self, observer: TransactionObserver) -> None:
        self.observer: Final = observer
        self.position: Final = next_position()
        self.is_discarded: bool = False

    def discard(self) -> None:
        """Tell the observer that the database writes of its `once` call were rolled back."""
        self.is_discarded = True
        self.observer.discard()


class StatementWatch:
    """Tracks the writes, savepoints and failed statements of one transaction. Observers are held by weak reference."""

    def __init__(self, finish: Callable[[Any], object] = bool) -> None:
        """Start tracking. `finish` is called with the return value of each observer's `end`, which may need awaiting."""
        self.last_write: int = 0
        """The position of the latest statement that may have written and was not rolled back, or 0."""
        self._finish = finish
        self._waiting: list[weakref.ref[WaitingObserver]] = []
        self._savepoints: list[tuple[str, int, int]] = []  # with `last_write` at that time
        self._failures: list[int] = []

    def add(self, observer: TransactionObserver) -> WaitingObserver:
        """Register `observer` at the current point in the transaction. The caller must keep the returned handle alive."""
        waiting = WaitingObserver(observer)
        self._waiting.append(weakref.ref(waiting))
        return waiting

    def note_statement(self, sql: str) -> None:
        """Update the tracked writes and savepoints after a SQL statement has succeeded."""
        if not (_is_read if len(sql) <= _CACHED_CHARACTERS_MAX else _is_read.__wrapped__)(sql):
            self.last_write = next_position()
        if not _KEYWORD.search(sql):
            return
        bare = _COMMENT_OR_STRING.sub(lambda it: f" {(it[1] or '').replace(';', '')} ", sql)
        for match in _CONTROL.finditer(bare.lower()):
            verb, name = match["verb"], (match["name"] or "").strip()
            if verb is None:
                self._roll_back_to(0, 0)
            elif verb == "savepoint":
                self._savepoints.append((name, next_position(), self.last_write))
            else:
                # A savepoint that is not listed is older than every result.
                while self._savepoints and self._savepoints[-1][0] != name:
                    self._savepoints.pop()
                if verb == "release":
                    del self._savepoints[-1:]
                else:
                    self._roll_back_to(*(self._savepoints[-1][1:] if self._savepoints else (0, 0)))

    def _roll_back_to(self, position: int, last_write: int) -> None:
        self.last_write = last_write
        for waiting in self.discard_after(position):
            self.end(waiting)

    def discard_after(self, position: int = 0) -> list[WaitingObserver]:
        """Handle a rollback to `position`: forget later failures, and discard the observers added later. Return those observers."""
        while self._failures and self._failures[-1] > position:
            self._failures.pop()
        discarded = []
        while self._waiting:
            if (last := self._waiting[-1]()) is not None:
                if last.position < position:
                    break
                last.discard()
                discarded.append(last)
            self._waiting.pop()
        return discarded

    def note_failure(self) -> None:
        """Record a failed statement. The transaction then cannot commit unless it rolls back to an earlier savepoint."""
        self._failures.append(next_position())

    @property
    def has_failed(self) -> bool:
        """Whether a statement has failed, and no rollback to a savepoint has shown that the transaction survived."""
        return bool(self._failures)

    def end(self, waiting: WaitingObserver) -> None:
        """Tell an observer that the transaction has ended. Report a rollback if a statement failed after the observer was added."""
        if not waiting.is_discarded and self._failures and self._failures[-1] > waiting.position:
            log.warning(
                "a key stays in doubt, because a statement failed in its transaction and the database may have rolled back "
                "instead of committing; put a savepoint around a statement whose error you catch"
            )
            waiting.discard()
        self._finish(waiting.observer.end())


@functools.lru_cache(maxsize=512)
def _is_read(sql: str) -> bool:
    """Return whether a statement certainly changes no rows."""
    if sql[:6].lower() in ("insert", "update", "delete"):
        return False
    bare = _QUOTED.sub(lambda it: " x" if it[1] else " ", sql).lower()
    return bool(_READ.match(bare)) and not _HIDDEN_WRITE.search(bare)


def reports_status(driver_connection: object) -> bool:
    """Return whether the database driver exposes PostgreSQL's transaction status on this connection."""
    return _read_status(driver_connection) is not None


def is_aborted(driver_connection: object) -> bool:
    """Return whether the database driver reports an aborted PostgreSQL transaction, in which COMMIT would roll back."""
    return _read_status(driver_connection) == _IN_ERROR


def is_uncommitted(driver_connection: object) -> bool:
    """Return whether the database driver reports that a PostgreSQL transaction is still open."""
    return _read_status(driver_connection) in (_IN_TRANSACTION, _IN_ERROR)


def has_survived_failure(driver_connection: object, error: BaseException) -> bool:
    """Return whether the database driver confirms that a failed statement did not roll back the statements before it."""
    if (status := _read_status(driver_connection)) is not None:
        return status in (_IDLE, _IN_TRANSACTION)
    if error.args and type(error.args[0]) is int:
        return error.args[0] in _MYSQL_STATEMENT_ERRORS
    return getattr(driver_connection, "in_transaction", None) is True  # SQLite


def _read_status(driver_connection: object) -> int | None:
    return getattr(getattr(driver_connection, "info", None), "transaction_status", None)
