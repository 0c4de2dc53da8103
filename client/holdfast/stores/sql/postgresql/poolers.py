"""Support for transaction-mode PostgreSQL poolers such as PgBouncer.

A pooler reports a made-up backend process id, so each new connection compares that id with the real one. A direct connection
applies its settings once. A pooled one applies them per transaction, so that they do not leak to other clients. A timeout
is only ever shortened, and `synchronous_commit` is only ever raised. `preparing.py` has the rules for prepared statements.

A pooler also hides a restart or a failover of its server. So the statement with the settings compares the server's start time
with that of the last check of the tables. If they differ, it fails, and the statements that were sent with it do not run.

Holdfast's statements pin a connection of RDS Proxy, which therefore acts as a session pooler. PgBouncer's `query_timeout` frees a
server connection whose request was cut in its middle, but also ends long statements, such as an index build or a check for a loss.

PgBouncer's `idle_transaction_timeout` frees the server connection of a client that stalls right after BEGIN, and so has no row.
Behind a session pooler, each open connection of a client occupies a server connection, even while it is idle.
"""

from __future__ import annotations

import re
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import event, text

from holdfast.stores.sql.connections import driver_errors, pipeline
from holdfast.stores.sql.connections.engines import CHECKED_PLACE_OPTION, PLACE

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from sqlalchemy import URL, Connection, Engine
    from sqlalchemy.pool import ConnectionPoolEntry

    from holdfast.runtime.native_threads import Caller

_POOLED: Final = "holdfast_pooled"
"""The key in `Connection.info` of the statement that begins each transaction behind a pooler, or of None."""
_CAN_OMIT_BEGIN: Final = "holdfast_can_omit_begin"
_TRANSACTIONS: Final = "holdfast_transactions"

TRANSACTIONS_PER_REVIEW: Final = 100
"""The number of transactions after which an unpooled connection rechecks whether the server is configured for `remote_apply`."""

_STARTED: Final = "CAST(EXTRACT(EPOCH FROM pg_postmaster_start_time()) * 1000000 AS BIGINT)"
_READ_PLACE: Final = text(f"SELECT {_STARTED}")
# SQL has no function that raises an error, so this casts the message to a number.
_REQUIRE_PLACE: Final = (
    f"CAST(CASE WHEN {_STARTED} <> :a_place THEN '{driver_errors.OTHER_SERVER}' END AS integer)"
)
_REFUSED_PARAMETER: Final = re.compile(r"unsupported (options )?startup parameter", re.IGNORECASE)
_SET_READ_COMMITTED: Final = "set_config('default_transaction_isolation', 'read committed', false)"
_IS_READ_COMMITTED: Final = "current_setting('default_transaction_isolation') = 'read committed'"
# A session's own value hides the configured one. Setting null restores and returns that.
_REVIEW: Final = text(
    "SELECT set_config('synchronous_commit', CASE WHEN current_setting('synchronous_commit') = 'remote_apply' THEN 'remote_apply'"
    " WHEN set_config('synchronous_commit', NULL, false) = 'remote_apply' THEN 'remote_apply' ELSE 'on' END, false)"
)


def build_synchronous_commit(*, is_local: bool) -> str:
    """Return a SQL expression that turns `synchronous_commit` on, or keeps `remote_apply`, the only stronger value.

    The value is set explicitly even if it is already correct, so that a reload of the server's configuration cannot lower it.
    """
    return (
        "set_config('synchronous_commit', CASE current_setting('synchronous_commit')"
        f" WHEN 'remote_apply' THEN 'remote_apply' ELSE 'on' END, {is_local})"
    )


def build_delivery_timeout(ms: int, *, is_local: bool) -> str:
    """Return a SQL expression that makes the server close a connection whose client accepts no data for `ms`, or sooner.

    No other timeout ends a transaction while the server waits to send a response that exceeds the socket's buffers. Only Linux has
    this one, and other servers would log each try to set it.
    """
    return (
        "CASE WHEN strpos(version(), 'linux') > 0"
        f" AND CAST(current_setting('tcp_user_timeout') AS integer) NOT BETWEEN 1 AND {ms}"
        f" THEN set_config('tcp_user_timeout', '{ms}', {is_local}) END"
    )


def _limit_timeout(name: str, seconds: int, *, is_local: bool) -> str:
    """Return a SQL expression that sets the timeout `name` to `seconds`, unless it is shorter already."""
    return (
        f"CASE WHEN CAST(current_setting('{name}') AS interval) NOT BETWEEN '1ms' AND '{seconds}s'"
        f" THEN set_config('{name}', '{seconds}s', {is_local}) END"
    )


def apply_connection_settings(
    engine: Engine, timeouts: Mapping[str, int], switched_off: Iterable[str], call_driver: Caller
) -> None:
    """Limit `timeouts` to their seconds and turn the other settings off, per connection or per transaction behind a pooler."""
    idle_ms = timeouts["idle_in_transaction_session_timeout"] * 1000

    def set_all(is_local: bool) -> str:
        settings = [_limit_timeout(*each, is_local=is_local) for each in timeouts.items()]
        settings += [f"set_config('{name}', 'off', {is_local})" for name in switched_off]
        settings.append(build_delivery_timeout(idle_ms, is_local=is_local))
        settings.append(build_synchronous_commit(is_local=is_local))
        return f"concat({', '.join(settings)})"

    begin_pooled = text(f"SELECT {_REQUIRE_PLACE}, {set_all(True)}")

    def on_connect(connection: Any, entry: ConnectionPoolEntry) -> None:
        reported_pid = connection.info.backend_pid
        cursor = connection.cursor()
        cursor.execute(
            f"SELECT pg_backend_pid() = {reported_pid}, {_STARTED}, {_IS_READ_COMMITTED},"
            f" CASE WHEN pg_backend_pid() = {reported_pid} THEN {set_all(False)} || {_SET_READ_COMMITTED} END"
        )
        is_direct, entry.info[PLACE], is_read_committed, _ = cursor.fetchone()
        cursor.close()
        if is_direct:
            connection.commit()
        else:
            # If psycopg has prepared a statement for a hook of the application, its next rollback deallocates all statements.
            connection.rollback()
        entry.info[_POOLED] = None if is_direct else begin_pooled
        entry.info[_TRANSACTIONS] = 0
        entry.info[_CAN_OMIT_BEGIN] = is_direct or is_read_committed

    event.listen(engine, "connect", partial(call_driver, on_connect))
    event.listen(engine, "begin", begin_transaction)


def begin_transaction(connection: Connection) -> None:
    """Apply Holdfast's settings to a new transaction behind a pooler. Otherwise, periodically recheck `synchronous_commit`."""
    info = connection.info
    checked = connection.get_execution_options().get(CHECKED_PLACE_OPTION)
    if checked is None:
        if info[_POOLED] is not None:
            connection.execute(info[_POOLED], {"a_place": None})
            info[PLACE] = connection.scalar(_READ_PLACE)
    elif info[_POOLED] is not None:
        info[PLACE] = checked
        pipeline.send(connection, info[_POOLED], {"a_place": checked})
    else:
        info[_TRANSACTIONS] += 1
        if info[_TRANSACTIONS] % TRANSACTIONS_PER_REVIEW == 0:
            pipeline.send(connection, _REVIEW, {})


def can_omit_begin(connection: Connection) -> bool:
    """Return whether a transaction without BEGIN is READ COMMITTED. A stricter one would be safe, but would often fail."""
    return bool(connection.info[_CAN_OMIT_BEGIN])


def has_pooler(entry: Connection | ConnectionPoolEntry) -> bool:
    """Return whether a connection has turned out to lead to a pooler when it was opened."""
    return entry.info[_POOLED] is not None


def explain_refused_parameter(error: Exception, url: URL) -> str | None:
    """Return the cause and the remedy if a pooler has refused a startup parameter of a connection to `url`, or else None."""
    cause = driver_errors.describe_driver_error(error)
    if not _REFUSED_PARAMETER.search(cause):
        return None
    if "role=" in str(url.query.get("options", "")):
        remedy = (
            "Remove the role from `options`, or `assume_role` from Django's OPTIONS, and make it the user's default with "
            "ALTER ROLE <user> SET role = <role>"
        )
    else:
        remedy = (
            "Remove it from the connection's settings or from PGOPTIONS, and make a setting the user's default with "
            "ALTER ROLE <user> SET <name> = <value>"
        )
    return f"its pooler refuses a startup parameter ({cause}). {remedy}. Or give Holdfast the address of the server itself"


def is_pooled(connection: Connection) -> bool:
    """Return whether `connection` goes through a pooler such as PgBouncer. Return False if the driver reports no backend pid."""
    info = getattr(connection.connection.driver_connection, "info", None)
    actual_pid = connection.exec_driver_sql("SELECT pg_backend_pid()").scalar_one()
    return bool(getattr(info, "backend_pid", actual_pid) != actual_pid)
