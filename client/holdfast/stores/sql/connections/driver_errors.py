"""Classification of the errors of the database drivers. The error numbers of MySQL are read as PostgreSQL's SQLSTATEs."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from sqlalchemy.engine import ExceptionContext
    from sqlalchemy.exc import DBAPIError

READ_ONLY_STATE: Final = "25006"
"""The SQLSTATE for a write in a read-only transaction."""
READ_ONLY_SERVER: Final = "the server is read-only, as a replica is; use the address of the primary"
OTHER_SERVER: Final = (
    "holdfast: the server has restarted or changed, so the client checks its tables again"
)
"""The message with which a transaction behind a pooler fails on another server (`postgresql/poolers.py`)."""
DEADLOCK_STATES: Final = ("40001", "40P01")
"""The SQLSTATEs of a transaction that was rolled back in favor of another: serialization failure and deadlock."""

_MYSQL_STATES: Final = {
    **dict.fromkeys((1021, 1114), "53100"),  # the disk or the table is full
    **dict.fromkeys((1044, 1142, 1143, 1227, 1370, 1419), "42501"),  # a privilege is missing
    **dict.fromkeys((1290, 1792, 1836), READ_ONLY_STATE),
    **dict.fromkeys((1213, 3101), "40P01"),  # a deadlock, or a conflict in Group Replication
    **dict.fromkeys((1049, 1146), "42P01"),  # the database or the table is missing
    **dict.fromkeys((1205, 1412), "55P03"),  # a lock timeout, or a table that has just been rebuilt
    **dict.fromkeys((1317, 1969, 3024), "57014"),  # the statement was canceled
    **dict.fromkeys((1264, 1366, 1406), "22001"),  # a value does not fit its column
    1054: "42703",
    1665: "0A000",  # binlog_format=STATEMENT cannot log a READ COMMITTED transaction
}
_CONFIGURATION_ERRORS: Final = (
    "password authentication failed",
    "no password supplied",
    "no pg_hba.conf entry",
    '" does not exist',  # the database, or the role
    "is not permitted to log in",
    "permission denied",  # for the database, or to set a parameter
    "unrecognized configuration parameter",
    "invalid value for parameter",
    "definition of service",
    "channel binding required",
    "does not support SSL",
    "no such database",  # this and the next three are PgBouncer's
    "SASL authentication failed",
    '"trust" authentication failed',
    "SSL required",
    "certificate",
    "Access denied",
    "Unknown database",
    "SSL is required",
    "insecure transport",
    "is not allowed to connect",
    "file is not a database",
    "no such vfs",
    "no such access mode",
    READ_ONLY_SERVER,
)
_INVALID_OPTION: Final = re.compile(
    r'invalid connection option "|invalid "?\w+"? value: "|" for connection option "|bad value for connect_timeout'
)
_REFUSED_COMMITS: Final = ("23", *DEADLOCK_STATES, "40002")
"""The SQLSTATE prefixes of a COMMIT that was certainly rolled back.

Not 40003, which says "unknown", and not 57P01: a server that is stopped while it waits for a standby has already committed.
"""
_SQLITE_BUSY: Final = 5
_SQLITE_READONLY: Final = 8
_SQLITE_IOERR: Final = 10
_SQLITE_FULL: Final = 13
"""The SQLite error code for a full disk. Like "busy", it means that a COMMIT had no effect."""


def get_sqlstate(error: BaseException) -> str:
    """Return the SQLSTATE of a driver's error, which SQLAlchemy may have wrapped, or an empty string if the driver gives none."""
    error = getattr(error, "orig", None) or error
    if (number := _get_mysql_number(error)) is not None:
        return _MYSQL_STATES.get(number, "")
    return str(getattr(error, "sqlstate", None) or getattr(error, "pgcode", None) or "")


def _get_mysql_number(error: BaseException | None) -> int | None:
    number = error.args[0] if error is not None and error.args else None
    return number if type(number) is int and not isinstance(error, OSError) else None


def is_read_only(error: BaseException) -> bool:
    """Return whether a driver's error says that the server is read-only."""
    return get_sqlstate(error) == READ_ONLY_STATE


def is_file_read_only(error: Exception) -> bool:
    """Return whether SQLite has opened its file only for reading. A file that was moved has another error code."""
    return getattr(getattr(error, "orig", None), "sqlite_errorcode", None) == _SQLITE_READONLY


def is_file_error(error: Exception) -> bool:
    """Return whether SQLite could not create, open, read or write a file, for a reason that it does not name."""
    original = getattr(error, "orig", None)
    primary_code = getattr(original, "sqlite_errorcode", 0) & 0xFF
    return primary_code == _SQLITE_IOERR or "unable to open database file" in str(original)


def disconnect_if_read_only(context: ExceptionContext) -> None:
    """Make SQLAlchemy discard a connection, and its whole pool, if its server has become read-only."""
    if is_read_only(context.original_exception):
        context.is_disconnect = True


def is_transient(error: DBAPIError) -> bool:
    """Return whether a statement failed because of another transaction: a deadlock, a lock timeout or a cancellation."""
    is_listed = get_sqlstate(error) in (*DEADLOCK_STATES, "55P03", "57014")
    return is_listed or "database is locked" in str(error.orig)


def is_value_refused(error: DBAPIError) -> bool:
    """Return whether the database cannot store a value, such as a character outside its encoding."""
    return get_sqlstate(error) in ("22001", "22021", "22P05")


def is_table_missing(error: DBAPIError) -> bool:
    """Return whether a statement failed because a table, a sequence or their schema does not exist."""
    return get_sqlstate(error) in ("42P01", "3F000") or str(error.orig).startswith("no such table")


def is_table_altered(error: DBAPIError) -> bool:
    """Return whether a statement failed because a table lacks a column or its primary key."""
    on_sqlite = ("ON CONFLICT clause does not match", "no such column", "has no column named")
    state = get_sqlstate(error)
    return (
        state in ("42P10", "42703") if state else any(each in str(error.orig) for each in on_sqlite)
    )


def has_met_other_server(error: DBAPIError) -> bool:
    """Return whether a transaction has failed because the pooler no longer leads to the server whose tables were checked."""
    return OTHER_SERVER in describe_driver_error(error)


def describe_driver_error(error: Exception) -> str:
    """Return the driver's error message on one line, without SQLAlchemy's additions or the statement."""
    original = getattr(error, "orig", None) or error
    primary = getattr(getattr(original, "diag", None), "message_primary", None)
    if _get_mysql_number(original) is not None:
        primary = original.args[-1]
    return " ".join(str(primary or original).split()) or type(original).__name__


def is_commit_rolled_back(error: DBAPIError) -> bool:
    """Return whether a failed COMMIT was certainly rolled back."""
    if error.connection_invalidated:
        return False
    if getattr(error.orig, "sqlite_errorcode", None) in (_SQLITE_BUSY, _SQLITE_FULL):
        return True
    return get_sqlstate(error).startswith(_REFUSED_COMMITS)


def is_configuration_error(error: Exception) -> bool:
    """Return whether a connection error is permanent until the address or the server's configuration changes.

    libpq gives only text, so errors in languages other than English are retried until the caller times out.
    """
    message = str(getattr(error, "orig", None) or error)
    return is_file_read_only(error) or any(each in message for each in _CONFIGURATION_ERRORS)


def is_invalid_option(error: Exception) -> bool:
    """Return whether the PostgreSQL driver has refused the name or the value of a connection option, before it connected."""
    return _INVALID_OPTION.search(str(getattr(error, "orig", None) or error)) is not None


def is_disk_full(error: DBAPIError) -> bool:
    """Return whether a database error means that the disk is full."""
    return (
        getattr(error.orig, "sqlite_errorcode", None) == _SQLITE_FULL
        or get_sqlstate(error) == "53100"
    )
