"""What a SQL store does when its database may have lost data."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import sqlalchemy as sa

from holdfast.stores.fence_recovery import fence_from_clock
from holdfast.stores.sql.schema import locks, now_ms, store, tokens

if TYPE_CHECKING:
    from sqlalchemy import Connection

FENCES_LOST_MAX: Final = 100_000
"""The number of tokens skipped after a failover or restart, to cover grants that a standby may lack."""


class LossDetector:
    """The checks of one client for data that its database has lost."""

    def __init__(self, shown: str, fence_floor: int) -> None:
        self._shown = shown
        self._fence_floor = fence_floor

    def check(self, connection: Connection, database_id: object, *, is_new: bool) -> None:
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


def _skip_lost_tokens(connection: Connection, *, was_known: bool, server: int) -> None:
    """Skip the tokens that a restarted or promoted server may have lost.

    Unlike `setval`, repeated `nextval` needs no extra privilege and cannot race with other clients.
    """
    if was_known:
        counted = f"SELECT max(nextval('{tokens.name}')) FROM generate_series(1, {FENCES_LOST_MAX})"  # noqa: S608
        connection.execute(sa.text(counted))
    connection.execute(sa.update(store).values(token=server))


def _advance_token_sequence(connection: Connection, fence_floor: int) -> None:
    """Advance the token sequence to `fence_floor`.

    The table lock blocks grants between reading and setting the sequence, which could otherwise move it backwards.
    """
    last = sa.text(f"SELECT last_value FROM {tokens.name}")  # noqa: S608 - a constant
    if int(connection.execute(last).scalar_one()) >= fence_floor:
        return
    connection.execute(sa.text(f"LOCK TABLE {locks.name} IN SHARE ROW EXCLUSIVE MODE"))
    if int(connection.execute(last).scalar_one()) < fence_floor:
        connection.execute(sa.text(f"SELECT setval('{tokens.name}', {int(fence_floor)})"))
