"""Storage of the pause after a loss (`stores/pauses.py`), as JSON in a reserved row.

The transaction that writes the row also changes the marker. So a client reads it only at its checks for lost data, and a grant
notices a newer pause by the marker's stamp. The pause applies to a key only during its verification period, which an operator
can end.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec
from sqlalchemy import func, or_, select

from holdfast.stores import pauses
from holdfast.stores.pauses import Pause, Paused, RunningPause
from holdfast.stores.sql.losses.markers import CHECKED_PAUSE, PAUSE_ROW, is_reserved_row
from holdfast.stores.sql.rows.periods import read_periods
from holdfast.stores.sql.rows.reserved_rows import write_reserved_row
from holdfast.stores.sql.schema.key_walk import starts_with
from holdfast.stores.sql.schema.tables import requests, sessions
from holdfast.table.once.verification import find_period
from holdfast.wire import HEARTBEAT_OWNER_PREFIX

if TYPE_CHECKING:
    from collections.abc import Sequence

    from sqlalchemy import Connection

    from holdfast.stores.sql.losses.markers import Marker

_decode: Final = msgspec.json.Decoder(Pause).decode
_REMEDY: Final = (
    ". If no holder from before the loss is left, `holdfast verification end --reason TEXT --operator NAME` ends the pause and "
    "the verification period"
)


def read_pause(connection: Connection, marker: Marker) -> Pause | None:
    """Return the latest pause of the store with this `marker`. Stored data of 0.8.0 has only the time of the loss."""
    if marker.loss_ms is None:
        return None
    text = connection.scalar(select(requests.c.outcome).where(is_reserved_row(requests, PAUSE_ROW)))
    stored = None if text is None else _decode(text)
    if marker.is_loss_unlikely or (stored is not None and stored.ends_ms > marker.loss_ms):
        return stored
    reason = "`holdfast verification` shows the cause"
    return Pause(marker.loss_ms + pauses.PAUSE_MS_MIN, reason, marker.loss_token)


def write_pause(connection: Connection, pause: Pause) -> None:
    """Store `pause`. The transaction must also write the marker."""
    write_reserved_row(connection, PAUSE_ROW, outcome=msgspec.json.encode(pause).decode())


def read_longest_lease_ms(connection: Connection) -> int:
    """Return the longest TTL among the sessions that can have holds. Deadlines prove nothing, as renewals may be lost."""
    is_heartbeat = starts_with(sessions.c.owner, HEARTBEAT_OWNER_PREFIX)
    may_hold = sessions.c.ended.is_(None), or_(sessions.c.owner.is_(None), ~is_heartbeat)
    return int(connection.scalar(select(func.max(sessions.c.ttl_ms)).where(*may_hold)) or 0)


def get_checked_pause(connection: Connection) -> Pause | None:
    """Return the pause that the client's last check for lost data has found. It may be over."""
    pause: Pause | None = connection.info.get(CHECKED_PAUSE)
    return pause


def find_running_pause(
    connection: Connection, pause: Pause | None, now_ms: int, keys: Sequence[str] | None = None
) -> RunningPause | None:
    """Return what is left of `pause` if it stops the grant of one of `keys`, or of any key."""
    if pause is None or not (left_ms := pause.measure_left_ms(now_ms)):
        return None
    periods, _ = read_periods(connection)
    if not any(find_period(periods, each, now_ms) for each in keys or periods):
        return None
    return RunningPause(left_ms, pause.reason, pause.token)


def build_refusal(pause: RunningPause) -> Paused:
    """Build the refusal of an acquire during `pause`."""
    return Paused(pause, _REMEDY)
