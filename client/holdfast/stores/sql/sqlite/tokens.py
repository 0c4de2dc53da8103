"""The next fencing token of a SQLite store, whose counter is a column of `holdfast_store`."""

from __future__ import annotations

from typing import Final

import sqlalchemy as sa

from holdfast.stores.fence_recovery import FENCES_PER_MS, FOLLOWS_CLOCK_FROM
from holdfast.stores.sql.schema.tables import now_ms, store

_CLOCK: Final = now_ms() * FENCES_PER_MS
NEXT_TOKEN: Final = sa.case(
    # Follow the clock (`fence_recovery.py`), because an older copy of the file may have been restored.
    (sa.and_(store.c.token >= FOLLOWS_CLOCK_FROM, store.c.token < _CLOCK), _CLOCK),
    else_=store.c.token + 1,
)
