"""Tracks a transaction's SQL statements to detect writes, and rollbacks that invalidate `once` results waiting for the commit.

A framework may report a commit even though a raw `ROLLBACK TO SAVEPOINT` undid the writes, or the database rolled back because a
statement failed. Where the effect of a failure is unknown, the key stays in doubt. PostgreSQL reports an aborted transaction until
its end. MySQL reports nothing, so a failure has to be remembered from the start of the `once` call:

    time 0  the body inserts its booking
    time 1  its next statement is the victim of a deadlock, which rolls the booking back. The body catches the error and returns
    time 2  the application commits, and MySQL confirms the commit of an empty transaction

A statement is judged by its text, and in doubt counts as a write. The text of a `CALL`, or of a `SELECT` of a function, does not
show what it does. So Holdfast asks PostgreSQL or SQLite whether the transaction has written. On other databases, such a statement
counts as a write unless it selects only common built-in functions. A statement that is neither text, `bytes` nor an object of
`psycopg.sql` always counts as a write.
"""

from __future__ import annotations

import bisect
import contextlib
import functools
import math
import operator
import re
import weakref
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from holdfast.runtime.positions import next_position

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractContextManager

    from holdfast.errors import LockLost
    from holdfast.locks.acquiring.flows import Flow
    from holdfast.locks.settings import Settings


FAILED_STATEMENT_MESSAGE: Final = (
    "a statement failed in its transaction, which the database may have rolled back; "
    "put a savepoint around a statement whose error you catch, or roll back before the call"
)

# libpq's transaction statuses, which psycopg 2 and 3 both report.
_IDLE: Final = 0
_IN_TRANSACTION: Final = 2
_IN_ERROR: Final = 3

_MYSQL_IN_TRANSACTION: Final = 1
"""The flag of an open transaction in the status that MySQL sends with each answer."""

_MYSQL_STATEMENT_ERRORS: Final = frozenset(
    (1048, 1054, 1062, 1064, 1146, 1264, 1364, 1366, 1406, 1451, 1452, 1644, 3572, 3819, 4025)
)
"""The MySQL errors that undo only their own statement: violated constraints, unfit values, wrong SQL, SIGNAL and NOWAIT.

A lock timeout is not among them, because InnoDB can be configured to undo the transaction then.
"""

_STATES_AFTER_AN_END: Final = ("08", "25P", "57P")
"""The beginnings of PostgreSQL's SQLSTATEs for a lost connection, and for a transaction that was already aborted."""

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
_QUERY: Final = re.compile(
    r"[\s(]*(?:(?:select|with|values|table|show|explain|describe|pragma|set|begin|savepoint|release|rollback)\b"
    r"|(?P<procedure>call|do|execute)\b)"
)
_WRITING_CLAUSE: Final = re.compile(r"\b(?:insert|delete|merge|into|(?<!for )(?<!key )update)\b")
_UNCOUNTED_WRITE: Final = re.compile(r"\bpg_notify\b|;\s*\S")
"""Matches what may wait for the commit although the database reports no write: a notification, or any further statement."""
_CALLED_NAME: Final = re.compile(
    r"(?<!\bas )(\.?\b\w+)\s*\((?![\w\s,]*\)\s*as[\s(]+(?:select|with|values)\b)"
)
"""Matches a name before a parenthesis, unless that lists the columns of an alias or of a common table expression."""

_STANDARD_NAMES: Final = (
    "select|from|join|lateral|on|using|where|having|and|or|not|in|as|by|any|all|exists|union|intersect|except|distinct|over|filter"
    "|values|case|when|then|else|between|like|cast|char|varchar|numeric|decimal|count|sum|min|max|avg|coalesce|nullif|greatest|least"
    "|abs|round|floor|ceil|ceiling|lower|upper|length|concat|substr|substring|trim|now|date|date_trunc|extract|rank|row_number"
)
_MYSQL_NAMES: Final = (
    r"(?:json|st|regexp|uuid|utc|inet6?|bit|var|stddev|current|percentile)_\w+|date_(?:add|sub|format)|(?:from|to)_(?:days|base64)"
    r"|(?:date|time|timestamp)diff|(?:add|sub|make|cur)(?:date|time)|day(?:name|of\w+)?|week(?:day|ofyear)?|month(?:name)?"
    "|year|yearweek|quarter|hour|minute|second|microsecond|time|datetime|timestamp|timestampadd|sysdate|last_day|convert_tz"
    "|from_unixtime|unix_timestamp|str_to_date|time_format|time_to_sec|sec_to_time|if|ifnull|isnull|interval|convert|binary|format"
    "|concat_ws|group_concat|left|right|mid|[lr]pad|[lr]trim|[lu]case|replace|repeat|reverse|space|instr|locate|position|field|elt"
    "|find_in_set|substring_index|(?:char|character|octet)_length|strcmp|ascii|quote|soundex|match|against|(?:un)?hex|conv|md5"
    "|sha[12]?|crc32|uuid|bin_to_uuid|aes_(?:de|en)crypt|truncate|mod|div|sign|pow|power|sqrt|exp|ln|log|log2|log10|pi|rand"
    "|a?(?:sin|cos|tan)|atan2|radians|degrees|std|stddev|variance|any_value|dense_rank|percent_rank|cume_dist|ntile|lag|lead"
    "|(?:first|last|nth)_value|last_insert_id|found_rows|row_count|connection_id|database|version|user|index|partition|limit"
)
_READING_NAME: Final = re.compile(_STANDARD_NAMES)
"""Matches a keyword or a built-in function that writes nothing. Any other name before a parenthesis may be a function that does."""
_MYSQL_READING_NAME: Final = re.compile(f"{_STANDARD_NAMES}|{_MYSQL_NAMES}")
"""The same for MySQL, which cannot be asked whether a transaction has written."""
_CACHED_CHARACTERS_MAX: Final = 8192
_QUOTED_CHARACTERS_MAX: Final = 300

# A row lock also assigns a transaction id, but it takes only a RowShareLock on its table.
_POSTGRESQL_WRITE_QUESTIONS: Final = (
    "SELECT 1 WHERE txid_current_if_assigned() IS NOT NULL",
    "SELECT 1 FROM pg_catalog.pg_locks WHERE pid = pg_backend_pid() AND locktype IN ('relation', 'object') "
    "AND mode NOT IN ('AccessShareLock', 'RowShareLock', 'SIReadLock') LIMIT 1",
)
_POSTGRESQL_OWN_IDS: Final = (
    "SELECT 1 FROM pg_catalog.pg_locks WHERE pid = pg_backend_pid() AND locktype = 'transactionid'"
)


class Write(NamedTuple):
    """A SQL statement that may have written. `position` orders it against savepoints, failures and waiting results."""

    position: int
    sql: str

    def describe(self) -> str:
        """Name the statement for an error message."""
        shown = self.sql[:_QUOTED_CHARACTERS_MAX]
        return f"the statement {shown!r}" if shown else "an earlier statement"


NO_WRITE: Final = Write(0, "")
EARLIER_WRITE: Final = Write(1, "")
"""A write that may have happened before its connection was watched."""


class TransactionObserver(Protocol):
    """A listener for the end of one database transaction. All methods may be called repeatedly."""

    def discard(self, cause: str | None = None, /) -> None:
        """Record that the call's writes have been, or will be, rolled back. `cause` is given if the caller cannot see why."""

    def end(self) -> Any:
        """Handle the transaction's end, which is a commit unless `discard` was called. For an async function, await the result."""

    def expect_end(self, is_unreported: Callable[[], bool]) -> None:
        """Note that the transaction is ending, and that `end` may not be called. `is_unreported` polls for that case."""


class ResultObserver(TransactionObserver, Protocol):
    """The observer of a `once` call."""

    @property
    def began_at(self) -> int:
        """The position at which the call began to run the user's functions."""

    def expect_commit(self, has_committed: Callable[[], bool]) -> None:
        """Note that the transaction is committing, and that `end` may not be called. `has_committed` polls for its success."""


class LockObserver(TransactionObserver, Protocol):
    """The observer of a lock, which ends whether or not the commit succeeds."""

    def find_loss_error(self) -> LockLost | None:
        """Return the error that must keep the transaction from committing, or None if the lock is not known to be lost."""

    def note_commit_after_loss(self, message: str) -> None:
        """Record that the transaction has committed despite that error, so that the lock's later errors say so with `message`."""

    def is_work_committed(self) -> bool:
        """Return whether the lock's block has committed an earlier transaction, and no exception has struck since."""


class KeepingTransaction(Protocol):
    """An open database transaction of the application, which can keep a lock until it ends."""

    @property
    def owners(self) -> tuple[object, ...]:
        """The Django connection, or the SQLAlchemy session and connections. Later calls use them to recognize this transaction."""

    @property
    def is_async(self) -> bool:
        """Whether the transaction ends in a coroutine, which can await a release."""

    @property
    def obstacle(self) -> str | None:
        """The reason why the transaction's commit cannot be observed, with a remedy, or None if it can."""

    @property
    def sqlite_file(self) -> str | None:
        """The file name of the transaction's database if that is SQLite, or else None."""

    def observe_end(self, observer: LockObserver) -> Callable[[], bool]:
        """Tell `observer` when the whole transaction ends, whatever its savepoints do. Return a thread-safe poll for that end."""


class Transaction(KeepingTransaction, Protocol):
    """An open transaction whose writes are watched. `once` can delay storing a result until the transaction commits."""

    @property
    def has_only_read(self) -> bool:
        """Whether the transaction was begun by a read and has written nothing, so that the application need not commit it."""

    def describe_failure(self) -> str | None:
        """Return why the transaction seems unable to store anything more, with the remedy, or None. This decides no outcome."""

    def observe(self, observer: ResultObserver) -> Callable[[], bool]:
        """Tell `observer` when the transaction commits, or when the transaction or a currently open savepoint rolls back.

        A transaction can end without any callback, so also return a thread-safe function that polls whether it has ended.
        """


class CommitClient(Protocol):
    """The members of a Holdfast client that are needed to store a `once` result after a commit."""

    _settings: Settings

    def _run_after_commit(self, flow: Flow, failure_log: AbstractContextManager[None]) -> Any: ...


class WaitingObserver:
    """An observer waiting for a commit. `position` is a sequence number that orders it against savepoints and failed statements."""

    def __init__(
        self,
        observer: TransactionObserver,
        finish: Callable[[Any], object] = bool,
        *,
        began_at: float = math.inf,
    ) -> None:
        """Begin to wait. `finish` is called with the return value of the observer's `end`, which may need awaiting."""
        self.began_at: Final = began_at
        self.observer: Final = observer
        self.position: Final = next_position()
        self.is_discarded: bool = False
        self.has_remaining_rows: bool = False
        """Whether a rollback to a savepoint has spared earlier writes of the call, so that its keys must stay held."""
        self.watches: Final[list[StatementWatch]] = []
        self._finish = finish

    @property
    def has_failed(self) -> bool:
        """Whether a statement has failed after the wait began, so that the transaction may have been rolled back."""
        return any(each.last_failure > self.position for each in self.watches)

    def end(self) -> None:
        """Tell the observer that the transaction has ended. Report a rollback if a statement failed after the wait began."""
        if not self.is_discarded and self.has_failed:
            self.discard(FAILED_STATEMENT_MESSAGE)
        self._finish(self.observer.end())

    def discard(self, cause: str | None = None) -> None:
        """Tell the observer that the database writes of its `once` call were rolled back."""
        self.is_discarded = True
        self.observer.discard(cause)


class StatementWatch:
    """Tracks the writes, savepoints and failed statements of one transaction. Observers are held by weak reference."""

    def __init__(self, database: str, driver_connection: object = None) -> None:
        """Start tracking. `database` is "postgresql", "sqlite", "mysql", which includes MariaDB, or any other name."""
        self.last_write: Write = NO_WRITE
        """The latest statement that counts as a write and was not rolled back."""
        self.last_activity: int = 0
        """The position of the latest statement that has failed or may have written, even if it was rolled back."""
        self._last_guess = NO_WRITE  # a statement whose text only may write
        self._database = database
        self._changes = count_changes(driver_connection) if database == "sqlite" else None
        self._waiting: list[tuple[int, weakref.ref[WaitingObserver]]] = []
        self._savepoints: list[tuple[str, int, Write, Write, int | None]] = []
        self._failures: list[int] = []

    def add(self, waiting: WaitingObserver, *, outlasts: int = 0) -> None:
        """Let the rollbacks and failures of this transaction reach `waiting`. The caller must keep `waiting` alive.

        `outlasts` is the position of an open savepoint without writes, whose rollback does not concern `waiting`, or 0.
        """
        waiting.watches.append(self)
        entry = outlasts or waiting.position, weakref.ref(waiting)
        bisect.insort(self._waiting, entry, key=operator.itemgetter(0))

    @property
    def last_savepoint(self) -> int:
        """The position of the innermost savepoint that this tracker has seen, or 0."""
        return self._savepoints[-1][1] if self._savepoints else 0

    @property
    def has_open_guess(self) -> bool:
        """Whether a statement after `last_write` may have written, and the database has not been asked about that statement."""
        return self._last_guess > self.last_write

    def find_last_write(
        self, driver_connection: Any, ask_postgresql: Callable[[], bool] | None
    ) -> Write:
        """Return the latest write that was not rolled back. If a later statement only may write, ask the database about it.

        Other tasks may note statements while `ask_postgresql` waits. Its answer does not cover those, so they still count.
        """
        guess = self._last_guess
        changes = None if self._changes is None else count_changes(driver_connection)
        if self.has_open_guess:
            if changes is not None:
                has_written = changes != self._changes and driver_connection.in_transaction
            elif self._database == "postgresql" and ask_postgresql is not None:
                has_written = ask_postgresql()
            else:
                return guess
            if has_written:
                self.last_write = max(self.last_write, guess)
        if self._last_guess is guess:
            self._last_guess = NO_WRITE
        self._changes = changes
        return max(self.last_write, self._last_guess)

    def note_statement(self, statement: object, driver_connection: object = None) -> None:
        """Update the tracked writes and savepoints after a SQL statement has succeeded. An unreadable one counts as a write."""
        sql = read_text(statement, driver_connection)
        if (is_write := judge_write(sql, self._database)) is None:
            self._last_guess = Write(next_position(), sql)
        elif is_write:
            self.last_write = Write(next_position(), sql)
        if is_write is not False:
            self.note_activity()
        if not _KEYWORD.search(sql):
            return
        bare = _COMMENT_OR_STRING.sub(lambda it: f" {(it[1] or '').replace(';', '')} ", sql)
        for match in _CONTROL.finditer(bare.lower()):
            verb, name = match["verb"], (match["name"] or "").strip()
            if verb is None:
                self._roll_back_to()
            elif verb == "savepoint":
                self._savepoints.append(
                    (name, next_position(), self.last_write, self._last_guess, self._changes)
                )
            else:
                # A savepoint that is not listed is older than every result.
                while self._savepoints and self._savepoints[-1][0] != name:
                    self._savepoints.pop()
                if verb == "release":
                    del self._savepoints[-1:]
                else:
                    self._roll_back_to(*(self._savepoints[-1][1:] if self._savepoints else ()))

    def _roll_back_to(
        self,
        position: int = 0,
        write: Write = NO_WRITE,
        guess: Write = NO_WRITE,
        changes: int | None = None,
    ) -> None:
        self.last_write, self._last_guess = write, guess
        self._changes = self._changes if changes is None else changes
        for waiting in self._discard_after(position):
            waiting.has_remaining_rows = max(write, guess).position > waiting.began_at
            if not waiting.has_remaining_rows:
                waiting.end()

    def _discard_after(self, position: int) -> list[WaitingObserver]:
        """Handle a rollback to `position`: forget later failures, and discard the observers added later. Return those observers."""
        while self._failures and self._failures[-1] > position:
            self._failures.pop()
        discarded = []
        while self._waiting and self._waiting[-1][0] > position:
            if (last := self._waiting.pop()[1]()) is not None:
                last.discard()
                discarded.append(last)
        return discarded

    def note_activity(self) -> None:
        """Record that the transaction has done more than read."""
        self.last_activity = next_position()

    def note_failure(self) -> None:
        """Record a failed statement. The transaction then cannot commit unless it rolls back to an earlier savepoint."""
        self._failures.append(next_position())

    @property
    def last_failure(self) -> int:
        """The position of the latest failed statement that no rollback to a savepoint has undone, or 0."""
        return self._failures[-1] if self._failures else 0


def read_text(statement: Any, connection: object) -> str:
    """Return a statement's text, or a placeholder. psycopg's objects need their DB-API `connection`."""
    if isinstance(statement, str):
        return str.__str__(statement)  # a subclass may be unhashable
    if isinstance(statement, bytes):
        return statement.decode("latin-1")
    if type(statement).__module__ in ("psycopg.sql", "psycopg2.sql"):
        try:
            return str(statement.as_string(connection))
        except Exception as error:  # noqa: BLE001 - the driver reports it to the application
            return f"<unreadable statement: {type(error).__name__}>"
    return f"<unreadable {type(statement).__name__}>"


def is_control_statement(sql: str) -> bool:
    """Return whether a statement does nothing but set or release a savepoint, or roll back."""
    parts = [each for each in strip_quotes(sql).split(";") if each.strip()]
    return bool(parts) and all(map(_CONTROL.match, parts))


def strip_quotes(sql: str) -> str:
    """Return a statement in lower case, without its comments, and with an x for each string and quoted name."""
    return _QUOTED.sub(lambda it: " x" if it[1] else " ", sql).lower()


def judge_write(sql: str, database: str) -> bool | None:
    """Return whether the result of `read_text` writes, or None if the text does not tell. An unreadable statement writes."""
    judge = _judge_write if len(sql) <= _CACHED_CHARACTERS_MAX else _judge_write.__wrapped__
    return sql.startswith("<unreadable") or judge(sql, database)


@functools.lru_cache(maxsize=512)
def _judge_write(sql: str, database: str) -> bool | None:
    if sql[:6].lower() in ("insert", "update", "delete"):
        return True
    bare = strip_quotes(sql)
    if not (query := _QUERY.match(bare)) or _UNCOUNTED_WRITE.search(bare):
        return True
    known = _MYSQL_READING_NAME if database == "mysql" else _READING_NAME
    is_plain = not (query["procedure"] or _WRITING_CLAUSE.search(bare))
    return False if is_plain and all(map(known.fullmatch, _CALLED_NAME.findall(bare))) else None


def count_changes(driver_connection: Any) -> int | None:
    """Return the number of rows that a SQLite connection has changed, or None if it is closed or its driver does not tell."""
    try:
        return getattr(driver_connection, "total_changes", None)
    except driver_connection.ProgrammingError:
        return None


def fetch_rows(connection: Any, question: str) -> list[object]:
    """Run a query on a DB-API connection, unseen by the framework's listeners and counters, and return its rows."""
    with contextlib.closing(connection.cursor()) as cursor:
        cursor.execute(question)
        return list(cursor.fetchall())


def has_postgresql_written(finds_row: Callable[[str], object]) -> bool:
    """Ask PostgreSQL whether a transaction has written. `finds_row` runs a query in that transaction."""
    return all(map(finds_row, _POSTGRESQL_WRITE_QUESTIONS))


def has_savepoint_written(finds_row: Callable[[str], object], *, depth: int) -> bool:
    """Ask PostgreSQL whether the savepoint at `depth`, counted from 1, has written.

    A write gives an id to the transaction and to each open savepoint, and each of these locks its id until it ends.
    """
    return bool(finds_row(f"{_POSTGRESQL_OWN_IDS} OFFSET {depth}"))


def has_aborted_transaction(error: Exception) -> bool:
    """Return whether a query's `error` has aborted a sound PostgreSQL transaction, whose COMMIT would roll back in silence."""
    state = getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)
    return bool(state) and not str(state).startswith(_STATES_AFTER_AN_END)


def reports_status(driver_connection: object) -> bool:
    """Return whether the database driver exposes PostgreSQL's transaction status on this connection."""
    return _read_status(driver_connection) is not None


def is_aborted(driver_connection: object) -> bool:
    """Return whether the database driver reports an aborted PostgreSQL transaction, in which COMMIT would roll back."""
    return _read_status(driver_connection) == _IN_ERROR


def is_uncommitted(driver_connection: object) -> bool:
    """Return whether the database driver reports that a PostgreSQL transaction is still open."""
    return _read_status(driver_connection) in (_IN_TRANSACTION, _IN_ERROR)


def has_open_transaction(driver_connection: Any) -> bool:
    """Return whether the driver of any supported database reports an open transaction."""
    if hasattr(driver_connection, "is_in_transaction"):  # asyncpg
        return bool(driver_connection.is_in_transaction())
    if hasattr(driver_connection, "server_status"):  # PyMySQL
        return bool(driver_connection.server_status & _MYSQL_IN_TRANSACTION)
    if getattr(driver_connection, "in_transaction", None) is True:  # SQLite
        # In this mode, the driver begins a new transaction as soon as one ends.
        return getattr(driver_connection, "autocommit", None) is not False
    return is_uncommitted(driver_connection)


def has_survived_failure(driver_connection: object, error: BaseException) -> bool:
    """Return whether the database driver confirms that a failed statement did not roll back the statements before it."""
    if (status := _read_status(driver_connection)) is not None:
        return status in (_IDLE, _IN_TRANSACTION)
    if (code := read_mysql_code(error)) is not None:
        return code in _MYSQL_STATEMENT_ERRORS
    return getattr(driver_connection, "in_transaction", None) is True  # SQLite


def read_mysql_code(error: BaseException) -> int | None:
    """Return the number of a MySQL driver's error, or None for any other error."""
    return error.args[0] if error.args and type(error.args[0]) is int else None


def _read_status(driver_connection: object) -> int | None:
    return getattr(getattr(driver_connection, "info", None), "transaction_status", None)
