"""Storage of verification periods, which follow a possible loss of `once` records, as JSON in one metadata row (`markers.py`).

`table/once/verification.py` has the rules.
Invariant: a transaction locks this row only after its rows in `holdfast_locks`, which prevents deadlocks.
"""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Final

import msgspec
from sqlalchemy import select

from holdfast.stores.base import convert_table_refusal
from holdfast.stores.sql.dialect import get_dialect
from holdfast.stores.sql.losses import markers
from holdfast.stores.sql.losses.markers import PERIODS_ROW, STORED_PERIODS, is_reserved_row
from holdfast.stores.sql.rows.reserved_rows import write_reserved_row
from holdfast.stores.sql.schema.tables import now_ms, requests
from holdfast.table.entities import VerificationPeriod
from holdfast.table.once import verification

if TYPE_CHECKING:
    from collections.abc import Callable

    from sqlalchemy import Connection

    from holdfast.table.once.verification import Periods
    from holdfast.table.operations import SetVerification

_DECODER: Final = msgspec.json.Decoder(dict[str, VerificationPeriod])


def decode_periods(connection: Connection, stored: str) -> Periods:
    """Decode the verification periods in `stored`. Raise `LossSuspected` if the store may have lost data since its last check."""
    stamp, _, periods = stored.partition(" ")
    if stamp != connection.info.get(markers.CHECKED_STAMP, stamp):
        raise markers.LossSuspected
    return _decode(periods)


@lru_cache(maxsize=16)
def _decode(periods: str) -> Periods:
    return _DECODER.decode(periods)


def read_periods(connection: Connection) -> tuple[Periods, int]:
    """Return the stored verification periods, and the database's time."""
    stored, now = connection.execute(select(STORED_PERIODS, now_ms())).one()
    return decode_periods(connection, stored), now


def require_checked_store(connection: Connection) -> None:
    """Raise `LossSuspected` if the tables may have been restored or emptied since this client last checked for lost data."""
    read_periods(connection)


def set_verification(connection: Connection, operation: SetVerification) -> None:
    """Start or shorten a verification period, which marks a key prefix whose `once` records may have been lost."""
    require_checked_store(connection)
    change_periods(
        connection,
        lambda periods, number, now: verification.apply_operator_request(
            periods, operation, number, now, may_refuse=True
        ),
    )


def change_periods(connection: Connection, change: Callable[[Periods, int, int], Periods]) -> int:
    """Replace the stored verification periods with `change(periods, number, now_ms)`. Return `number`, a newly issued token."""
    write_reserved_row(connection, PERIODS_ROW)
    query = select(requests.c.outcome, now_ms()).where(is_reserved_row(requests, PERIODS_ROW))
    stored, now = connection.execute(query).one()
    (number,) = get_dialect(connection).draw_tokens(connection, 1)
    periods = change(_decode(stored or "{}"), number, now)
    if refused := verification.check_period_count(periods):
        raise convert_table_refusal(refused, limit=refused.limit)
    write_reserved_row(connection, PERIODS_ROW, outcome=msgspec.json.encode(periods).decode())
    return number
