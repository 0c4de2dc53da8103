"""Support for transaction-mode PostgreSQL poolers such as PgBouncer.

A pooler reports a made-up backend process id, so each new connection compares that id with the real one. A direct connection
applies its settings once. A pooled one applies them per transaction, so that they do not leak to other clients, and does not
prepare statements. Settings from the address or the database are never overridden.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import event

if TYPE_CHECKING:
    from collections.abc import Mapping

    from sqlalchemy import Connection, Engine
    from sqlalchemy.pool import ConnectionPoolEntry

_SERVER: Final = "holdfast_server"
_POOLED: Final = "holdfast_pooled"

_STARTED: Final = "CAST(EXTRACT(EPOCH FROM pg_postmaster_start_time()) * 1000000 AS BIGINT)"


def apply_connection_settings(engine: Engine, settings: Mapping[str, str]) -> None:
    """Apply PostgreSQL settings per connection or, behind a pooler, per transaction."""
    values = ", ".join(f"('{name}', '{value}')" for name, value in settings.items())

    def set_all(is_local: bool) -> str:
        return (
            f"(SELECT count(set_config(name, value, {is_local})) FROM (VALUES {values}) AS ours (name, value)"  # noqa: S608
            " WHERE current_setting(name) = '0')"
        )

    @event.listens_for(engine, "connect")
    def on_connect(connection: Any, entry: ConnectionPoolEntry) -> None:
        reported_pid = connection.info.backend_pid
        cursor = connection.cursor()
        cursor.execute(
            f"SELECT pg_backend_pid() = {reported_pid}, {_STARTED},"
            f" CASE WHEN pg_backend_pid() = {reported_pid} THEN {set_all(False)} END"
        )
        is_direct, entry.info[_SERVER], _ = cursor.fetchone()
        cursor.close()
        connection.commit()
        entry.info[_POOLED] = not is_direct
        if not is_direct and hasattr(connection, "prepare_threshold"):
            connection.prepare_threshold = None

    @event.listens_for(engine, "begin")
    def on_begin(connection: Connection) -> None:
        if connection.info[_POOLED]:
            result = connection.exec_driver_sql(f"SELECT {_STARTED}, {set_all(True)}")
            connection.info[_SERVER] = result.one()[0]


def get_server_start_time(connection: Connection) -> int:
    """Return the PostgreSQL server's start time in microseconds, which changes on a restart or failover."""
    return int(connection.info[_SERVER])
