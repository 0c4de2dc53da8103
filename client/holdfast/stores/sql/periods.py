"""The verification periods of a SQL store. `table/verification.py` has the rules.

They are JSON in a reserved row of `holdfast_requests`. That needs no DDL, and earlier releases reach the rows of that table only
through a session, so they neither list nor sweep it.

Invariant: a transaction locks this row after all its key rows, so that there is no deadlock.
"""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Final

import msgspec
from sqlalchemy import and_, literal_column, select, update

from holdfast.protocol.transfer import PeriodsView, build_periods_view
from holdfast.stores.base import convert_table_refusal
from holdfast.stores.sql.schema import now_ms, requests
from holdfast.stores.sql.statements import NEXT_COUNTER_VALUE, insert_into
from holdfast.table import verification
from holdfast.table.records import VerificationPeriod

if TYPE_CHECKING:
    from collections.abc import Callable

    from sqlalchemy import Connection

    from holdfast.table.operations import SetVerification
    from holdfast.table.verification import Periods

RESERVED_SESSION: Final = "!store"
"""The `session` of the reserved rows. No session can have this id."""

_IS_ROW: Final = and_(
    requests.c.session == literal_column(f"'{RESERVED_SESSION}'"),
    requests.c.request_id == literal_column("1"),
)
_ROW: Final = {"session": RESERVED_SESSION, "request_id": 1, "names": "[]", "state": "periods"}

STORED_PERIODS: Final = select(requests.c.outcome).where(_IS_ROW).correlate(None).scalar_subquery()
"""A scalar subquery without parameters, whose value `decode_periods` takes."""

_decode: Final = msgspec.json.Decoder(dict[str, VerificationPeriod]).decode


@lru_cache(maxsize=16)
def decode_periods(stored: str | None) -> Periods:
    """Decode the value of `STORED_PERIODS`."""
    return _decode(stored or "{}")


def list_periods(connection: Connection) -> PeriodsView:
    """Return the periods that still matter."""
    stored, now = connection.execute(select(STORED_PERIODS, now_ms())).one()
    return build_periods_view(decode_periods(stored), now)


def set_verification(connection: Connection, operation: SetVerification) -> None:
    """Start or shorten the period of the keys below a prefix."""
    change_periods(
        connection,
        lambda periods, number, now: verification.apply_operator_request(
            periods, operation, number, now
        ),
    )


def change_periods(connection: Connection, change: Callable[[Periods, int, int], Periods]) -> int:
    """Replace the periods by `change(periods, number, now_ms)`, and return `number`, which is a new token."""
    dialect = connection.dialect.name
    locking = (
        insert_into(dialect, requests)
        .values(_ROW)
        .on_conflict_do_update(index_elements=requests.primary_key, set_={"state": _ROW["state"]})
        .returning(requests.c.outcome, now_ms())
    )
    stored, now = connection.execute(locking).one()
    number = int(connection.execute(NEXT_COUNTER_VALUE[dialect, "token"]).scalar_one())
    periods = change(decode_periods(stored), number, now)
    if refused := verification.check_period_count(periods):
        raise convert_table_refusal(refused, limit=refused.limit)
    encoded = msgspec.json.encode(periods).decode()
    connection.execute(update(requests).where(_IS_ROW).values(outcome=encoded))
    return number
