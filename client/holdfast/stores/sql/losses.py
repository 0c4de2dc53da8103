"""What a SQL store does when its database may have lost data."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import sqlalchemy as sa

from holdfast.stores.fence_recovery import fence_from_clock
from holdfast.stores.sql.namespaces import get_schema, quote
from holdfast.stores.sql.schema import locks, now_ms, store, tokens

if TYPE_CHECKING:
    from collections.abc import Callable

    from sqlalchemy import Connection

FENCES_LOST_MAX: Final = 100_000
"""The number of tokens skipped after a failover or restart, to cover grants that a standby may lack."""


class LossDetector:
    """The checks of one client for data that its database has lost."""

    def __init__(self, shown: str, fence_floor: int) -> None:
        self._shown = shown
        self._fence_floor = fence_floor

    def check(
        self, connection: Connection, database_id: object, *, is_new: bool, created: frozenset[str]
    ) -> Callable[[], object] | None:
        """Advance the token counter of a newly seen server or file above the floor, and above any tokens that it has lost."""
        fence_floor = self._fence_floor
        if is_new:
            fence_floor = max(
                fence_floor, fence_from_clock(connection.execute(sa.select(now_ms())).scalar_one())
            )
        if isinstance(database_id, int):
            known = connection.execute(sa.select(store.c.token)).scalar_one()
            if known != database_id:
                _skip_lost_tokens(connection, was_known=known != 0, server=database_id)
            _advance_token_sequence(connection, fence_floor)
        elif fence_floor:
            below = store.c.token < fence_floor
            connection.execute(sa.update(store).where(below).values(token=fence_floor))
        return None


def _skip_lost_tokens(connection: Connection, *, was_known: bool, server: int) -> None:
    """Skip the tokens that a restarted or promoted server may have lost.

    Unlike `setval`, repeated `nextval` needs no extra privilege and cannot race with other clients.
    """
    if was_known:
        many = sa.func.generate_series(1, FENCES_LOST_MAX)
        connection.execute(sa.select(sa.func.max(tokens.next_value())).select_from(many))
    connection.execute(sa.update(store).values(token=server))


def _advance_token_sequence(connection: Connection, fence_floor: int) -> None:
    """Advance the token sequence to `fence_floor`.

    The table lock blocks grants between reading and setting the sequence, which could otherwise move it backwards.
    """
    prefix = quote(str(get_schema(connection)))
    raw = {"no_parameters": True}
    last = f"SELECT last_value FROM {prefix}.{tokens.name}"  # noqa: S608 - a quoted name
    if connection.exec_driver_sql(last, execution_options=raw).scalar_one() >= fence_floor:
        return
    lock = f"LOCK TABLE {prefix}.{locks.name} IN SHARE ROW EXCLUSIVE MODE"
    connection.exec_driver_sql(lock, execution_options=raw)
    if connection.exec_driver_sql(last, execution_options=raw).scalar_one() < fence_floor:
        setval = sa.text("SELECT setval(CAST(:name AS regclass), :floor)")
        connection.execute(setval, {"name": f"{prefix}.{tokens.name}", "floor": fence_floor})
