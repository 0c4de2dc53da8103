"""The count of the grants that the clients of a live run get from a SQL store's fast path for uncontended keys.

A response does not show its path. So each client appends the tokens of such grants to a file beside its history.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final
from unittest import mock

from holdfast.stores import capabilities

if TYPE_CHECKING:
    from pathlib import Path

    from holdfast.table.outcomes import Granted

STORES: Final = tuple(
    each.store
    for each in (
        capabilities.POSTGRESQL,
        capabilities.MYSQL,
        capabilities.MARIADB,
        capabilities.SQLITE,
    )
)
"""The stores that have a fast path."""
WORKLOADS: Final = ("many-keys",)
"""The workloads whose keys are free so often that even a short run must reach the fast path."""
_SUFFIX: Final = ".fast-grants"


def start_recording(history: Path) -> None:
    """Record the grants of the fast paths for the rest of the process. They are imported here, because SQLAlchemy is optional."""
    from holdfast.stores.sql.mysql.fast_path import MysqlLocks
    from holdfast.stores.sql.postgresql.fast_path import PostgresLocks
    from holdfast.stores.sql.sqlite.fast_path import SqliteLocks

    for fast_path in (PostgresLocks, MysqlLocks, SqliteLocks):
        _record_grants(fast_path, history.with_suffix(_SUFFIX))


def _record_grants(fast_path: Any, file: Path) -> None:
    acquire = fast_path.acquire

    def acquire_and_record(*arguments: Any) -> Granted | None:
        granted: Granted | None = acquire(*arguments)
        if granted is not None:
            with file.open("a") as tokens:
                tokens.write(f"{granted.token}\n")
        return granted

    mock.patch.object(fast_path, "acquire", acquire_and_record).start()


def read_tokens(directory: Path) -> set[int]:
    """Return the tokens that all clients of the run in `directory` have recorded."""
    files = directory.glob(f"*{_SUFFIX}")
    return {int(token) for file in files for token in file.read_text().split()}
