"""The evidence of lost data in the row of `holdfast_store`, on PostgreSQL and MySQL.

A server has counters of its own, so the columns that are SQLite's counters are free there. `token` has the start time of the last
server that a client has seen, as in releases without a marker. `number` is 1 if the store has had a marker, so that a missing
marker shows a loss. MySQL also sets it when it creates the row among the remains of a store (`mysql/tables.py`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from sqlalchemy import select, update

from holdfast.stores.sql.schema.tables import store

if TYPE_CHECKING:
    from sqlalchemy import Connection


class ServerTrace(NamedTuple):
    """What `holdfast_store` tells about the past of a store."""

    has_seen_server: bool
    had_marker: bool


def replace_last_server(connection: Connection, started_us: int) -> bool:
    """Record the start time of the present server, and that the store has a marker. Return whether another server was recorded."""
    known = connection.execute(select(store.c.token)).scalar_one()
    connection.execute(update(store).values(token=started_us, number=1))
    return known not in (0, started_us)


def read_server_trace(connection: Connection) -> ServerTrace:
    """Return what `replace_last_server` has left. A missing row reads like that of a new store."""
    token, number = connection.execute(select(store.c.token, store.c.number)).first() or (0, 0)
    return ServerTrace(has_seen_server=bool(token), had_marker=bool(number))
