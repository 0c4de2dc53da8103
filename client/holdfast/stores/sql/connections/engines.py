"""What the engines of all databases share: their execution options, and the check for a driver.

The engines themselves are created in `postgresql/engine.py`, `mysql/engine.py` and `sqlite/engine.py`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from sqlalchemy.exc import NoSuchModuleError

from holdfast.runtime.extras import advise_default_driver, missing_driver_error

if TYPE_CHECKING:
    from sqlalchemy import URL


READ_ONLY_OPTION: Final = "holdfast_reads"
"""The name of the execution option that marks a transaction as read-only."""
BINDS_OPTION: Final = "holdfast_binds"
"""The name of the execution option with which psycopg binds a statement's values (`postgresql/whole_requests.py`)."""
ENFORCER_OPTION: Final = "holdfast_enforcer"
"""The name of the execution option that holds an engine's `DeadlineEnforcer`, which retires its connections when one is lost."""
PLACE: Final = "holdfast_place"
"""The key in `Connection.info` of a value that differs for each file, server and run of a server that a connection leads to.

It is the inodes of SQLite's files, the start time of PostgreSQL in microseconds, or MySQL's `ServerRun`.
"""
CHECKED_PLACE_OPTION: Final = "holdfast_checked_place"
"""The name of the execution option with the `PLACE` of the last check of the tables, if the transaction relies on that check."""
APPLICATION_NAME: Final = "holdfast"
"""The name by which a server lists Holdfast's connections, unless the address gives another."""
MYSQL_IS_DURABLE: Final = (
    "(@@innodb_flush_log_at_trx_commit = 3"
    " OR (@@innodb_flush_log_at_trx_commit = 1 AND (@@sync_binlog = 1 OR @@log_bin = 0)))"
)
"""A SQL expression for whether a commit on MySQL or MariaDB survives a power cut. The store and the ledger both use it.

With the value 1, recovery rolls back a transaction that the binary log lacks. With MariaDB's value 3, InnoDB flushes the
commit itself.
"""


def require_driver(url: URL) -> None:
    """Load the driver of a URL. Raise `ValueError` if it is unknown, or `ModuleNotFoundError` if it is not installed."""
    database, _, driver = url.drivername.partition("+")
    try:
        url.get_dialect().import_dbapi()
    except NoSuchModuleError as error:
        advice = advise_default_driver(database, f"{database}://")
        raise ValueError(
            f"{url.drivername}:// names an unknown driver: in its place, {advice}"
        ) from error
    except ModuleNotFoundError as error:
        if not driver and database == "sqlite":
            raise  # this Python was built without sqlite3
        raise missing_driver_error(database, driver) from error
