"""Support for transaction-mode PostgreSQL poolers such as PgBouncer.

A pooler reports a made-up backend process id, so each new connection compares that id with the real one. A direct connection
applies its settings once. A pooled one applies them per transaction, so that they do not leak to other clients, and does not
prepare statements. A timeout is only ever shortened, and `synchronous_commit` is only ever raised.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import event

from holdfast.stores.sql.connections.engines import PLACE

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from sqlalchemy import Connection, Engine
    from sqlalchemy.pool import ConnectionPoolEntry

    from holdfast.runtime.native_threads import Caller

_POOLED: Final = "holdfast_pooled"
"""The key in `Connection.info` of the statement that begins each transaction behind a pooler, or of None."""
_TRANSACTIONS: Final = "holdfast_transactions"

TRANSACTIONS_PER_REVIEW: Final = 100
"""The number of transactions after which an unpooled connection rechecks whether the server is configured for `remote_apply`."""

_STARTED: Final = "CAST(EXTRACT(EPOCH FROM pg_postmaster_start_time()) * 1000000 AS BIGINT)"
# A session's own value hides the configured one, which `reset_val` still shows.
_ADOPT_REMOTE_APPLY: Final = (
    "SELECT set_config(name, reset_val, false) FROM pg_catalog.pg_settings"
    " WHERE name = 'synchronous_commit' AND reset_val = 'remote_apply'"
)


def build_synchronous_commit(*, is_local: bool) -> str:
    """Return a SQL expression that turns `synchronous_commit` on, or keeps `remote_apply`, the only stronger value.

    The value is set explicitly even if it is already correct, so that a reload of the server's configuration cannot lower it.
    """
    return (
        "set_config('synchronous_commit', CASE current_setting('synchronous_commit')"
        f" WHEN 'remote_apply' THEN 'remote_apply' ELSE 'on' END, {is_local})"
    )


def apply_connection_settings(
    engine: Engine, timeouts: Mapping[str, int], switched_off: Iterable[str], call_driver: Caller
) -> None:
    """Limit `timeouts` to their seconds and turn the other settings off, per connection or per transaction behind a pooler."""
    values = ", ".join(f"('{name}', '{seconds}s')" for name, seconds in timeouts.items())

    def set_all(is_local: bool) -> str:
        texts = [f"set_config('{name}', 'off', {is_local})" for name in switched_off]
        return (
            f"(SELECT count(set_config(name, value, {is_local})) FROM (VALUES {values}) AS ours (name, value)"  # noqa: S608
            " WHERE CAST(current_setting(name) AS interval) NOT BETWEEN '1ms' AND CAST(value AS interval))"
            f" + length({' || '.join([*texts, build_synchronous_commit(is_local=is_local)])})"
        )

    def on_connect(connection: Any, entry: ConnectionPoolEntry) -> None:
        reported_pid = connection.info.backend_pid
        cursor = connection.cursor()
        cursor.execute(
            f"SELECT pg_backend_pid() = {reported_pid}, {_STARTED},"
            f" CASE WHEN pg_backend_pid() = {reported_pid} THEN {set_all(False)} END"
        )
        is_direct, entry.info[PLACE], _ = cursor.fetchone()
        cursor.close()
        connection.commit()
        entry.info[_POOLED] = None if is_direct else f"SELECT {_STARTED}, {set_all(True)}"
        entry.info[_TRANSACTIONS] = 0
        if not is_direct and hasattr(connection, "prepare_threshold"):
            connection.prepare_threshold = None

    event.listen(engine, "connect", partial(call_driver, on_connect))
    event.listen(engine, "begin", begin_transaction)


def begin_transaction(connection: Connection) -> None:
    """Apply Holdfast's settings to a new transaction behind a pooler. Otherwise, periodically recheck `synchronous_commit`."""
    info = connection.info
    if info[_POOLED] is not None:
        info[PLACE] = connection.exec_driver_sql(info[_POOLED]).one()[0]
        return
    info[_TRANSACTIONS] += 1
    if info[_TRANSACTIONS] % TRANSACTIONS_PER_REVIEW == 0:
        connection.exec_driver_sql(_ADOPT_REMOTE_APPLY)


def is_pooled(connection: Connection) -> bool:
    """Return whether `connection` goes through a pooler such as PgBouncer. Return False if the driver reports no backend pid."""
    info = getattr(connection.connection.driver_connection, "info", None)
    actual_pid = connection.exec_driver_sql("SELECT pg_backend_pid()").scalar_one()
    return bool(getattr(info, "backend_pid", actual_pid) != actual_pid)
