"""The refusal to store records or bookings on a MySQL or MariaDB server that does not flush each commit.

    time 0   `once` runs its work, and the server acknowledges the commit of the result
    time 1   the server crashes before it has flushed that commit, or the commit of the attempt
    time 2   the key has no record, so the work runs again

The settings are global, so a client cannot change them for its own transactions. Plain locks are safe there, because their grants
pause after every restart of such a server (`signs.py`).

Work that has already begun stores its result all the same, and reads and exports work. A running client notices a change of the
settings. An `AsyncLedger` is refused only at its first call, unless it is entered with `async with`. MariaDB's binary log inside
InnoDB ignores `sync_binlog`, so `?assume_safe=true` is right for it.

Besides `once` and `payment`, the refusal applies to `settle`, `reconcile`, `resolve` and imports, before they run or store
anything.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from sqlalchemy import text

from holdfast.errors import Unsuitable
from holdfast.stores.sql.connections.engines import MYSQL_IS_DURABLE
from holdfast.stores.store_address import ASSUME_SAFE_ENGINE_OPTION, ASSUME_SAFE_OPTION

if TYPE_CHECKING:
    from sqlalchemy import Connection

_SETTINGS: Final = text(
    f"SELECT {MYSQL_IS_DURABLE}, @@innodb_flush_log_at_trx_commit, @@sync_binlog"
)


def require_flushed_commits(connection: Connection, consequence: str) -> None:
    """Raise `Unsuitable`, which names the `consequence`, unless the server flushes each commit or its address vouches for it."""
    if connection.get_execution_options().get(ASSUME_SAFE_ENGINE_OPTION):
        return
    is_durable, flush, sync = connection.execute(_SETTINGS).one()
    if is_durable:
        return
    cause = f"sync_binlog={sync}" if flush == 1 else f"innodb_flush_log_at_trx_commit={flush}"
    raise Unsuitable(
        f"the database server does not flush each commit ({cause}), so {consequence}. Set innodb_flush_log_at_trx_commit=1, "
        "and sync_binlog=1 if the server has a binary log. For a test server, or a service that keeps its commits by other "
        f"means, add ?{ASSUME_SAFE_OPTION}=true to the address"
    )
