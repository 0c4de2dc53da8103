"""Storage of verification periods, which follow a possible loss of `once` records, as JSON in one metadata row (`markers.py`).

`table/once/verification.py` has the rules.
Invariant: a transaction locks this row only after its rows in `holdfast_locks`, which prevents deadlocks.
"""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Final

import msgspec
from sqlalchemy import Text, func, literal_column, select, update

from holdfast.protocol.record_calls import build_periods_view
from holdfast.protocol.views import PeriodsView
from holdfast.stores.base import convert_table_refusal
from holdfast.stores.sql.losses import markers
from holdfast.stores.sql.losses.markers import MARKER, MARKER_ROW, PERIODS_ROW, is_reserved_row
from holdfast.stores.sql.rows.statements import NEXT_COUNTER_VALUE
from holdfast.stores.sql.schema.tables import now_ms, requests
from holdfast.table.entities import VerificationPeriod
from holdfast.table.once import verification

if TYPE_CHECKING:
    from collections.abc import Callable

    from sqlalchemy import ColumnElement, Connection, Select

    from holdfast.table.once.verification import Periods
    from holdfast.table.operations import SetVerification


def _or_default(query: Select[str], default: str) -> ColumnElement[str]:
    found = query.correlate(None).scalar_subquery()
    return func.coalesce(found, literal_column(f"'{default}'"), type_=Text)


_IS_ROW: Final = is_reserved_row(requests, PERIODS_ROW)
_STAMP: Final = select(markers.current_stamp()).where(is_reserved_row(MARKER, MARKER_ROW))
_JSON: Final = select(requests.c.outcome).where(_IS_ROW)

STORED_PERIODS: Final = (_or_default(_STAMP, " ") + _or_default(_JSON, "{}")).label("periods")
"""A SQL expression for the marker's current stamp followed by the verification periods, as text for `decode_periods`."""

DRAW_TOKEN_AND_READ_PERIODS: Final = {
    "postgresql": NEXT_COUNTER_VALUE["postgresql", "token"].add_columns(STORED_PERIODS),
    "sqlite": NEXT_COUNTER_VALUE["sqlite", "token"].returning(STORED_PERIODS),
}
"""The query for a grant's token and the periods, by dialect. Run it after reading `holdfast_records`, which blocks a TRUNCATE."""


def decode_periods(connection: Connection, stored: str) -> Periods:
    """Decode the verification periods in `stored`. Raise `LossSuspected` if the store may have lost data since its last check."""
    stamp, _, periods = stored.partition(" ")
    if stamp != connection.info.get(markers.CHECKED_STAMP, stamp):
        raise markers.LossSuspected
    return _decode(periods)


@lru_cache(maxsize=16)
def _decode(periods: str) -> Periods:
    return msgspec.json.decode(periods, type=dict[str, VerificationPeriod])


def list_periods(connection: Connection) -> PeriodsView:
    """Return the current verification periods, which mark the key prefixes whose `once` records may have been lost."""
    stored, now = connection.execute(select(STORED_PERIODS, now_ms())).one()
    return build_periods_view(decode_periods(connection, stored), now)


def require_checked_store(connection: Connection) -> None:
    """Raise `LossSuspected` if the tables may have been restored or emptied since this client last checked for lost data."""
    decode_periods(connection, connection.execute(select(STORED_PERIODS)).scalar_one())


def set_verification(connection: Connection, operation: SetVerification) -> None:
    """Start or shorten a verification period, which marks a key prefix whose `once` records may have been lost."""
    require_checked_store(connection)
    change_periods(
        connection,
        lambda periods, number, now: verification.apply_operator_request(
            periods, operation, number, now
        ),
    )


def change_periods(connection: Connection, change: Callable[[Periods, int, int], Periods]) -> int:
    """Replace the stored verification periods with `change(periods, number, now_ms)`. Return `number`, a newly issued token."""
    dialect = connection.dialect.name
    locking = markers.build_reserved_upsert(dialect, PERIODS_ROW)
    stored, now = connection.execute(locking.returning(requests.c.outcome, now_ms())).one()
    number = int(connection.execute(NEXT_COUNTER_VALUE[dialect, "token"]).scalar_one())
    periods = change(_decode(stored or "{}"), number, now)
    if refused := verification.check_period_count(periods):
        raise convert_table_refusal(refused, limit=refused.limit)
    encoded = msgspec.json.encode(periods).decode()
    connection.execute(update(requests).where(_IS_ROW).values(outcome=encoded))
    return number
