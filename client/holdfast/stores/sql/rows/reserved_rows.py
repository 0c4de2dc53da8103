"""Reading and writing of the store's own rows in `holdfast_requests`, which `losses/markers.py` describes.

A client's session id cannot contain `!`, so these rows belong to no client:

| `session` | `request_id` | content |
| --- | --- | --- |
| `!store` | 0 | the marker in `outcome`. `token` identifies the file of `holdfast_records`, and `number` is the last loss's time |
| `!store` | 1 | the verification periods (`periods.py`) |
| `!store` | 2 | the latest pause (`pause_rows.py`) |
| `!store` | 3 | the state of the latest move (`move_rows.py`) |
| `!sweep` | 0 | the progress of the sweep (`sweeping.py`) |
| `!forced` | a token | a forced release (`forces.py`). Operators query these rows, so their form is public |
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec
import sqlalchemy as sa

from holdfast.stores.sql.dialect import get_dialect
from holdfast.stores.sql.losses.markers import (
    MARKER_ROW,
    RESERVED_SESSION,
    Marker,
    StoredMarker,
    encode_marker,
    is_reserved_row,
)
from holdfast.stores.sql.schema.tables import requests

if TYPE_CHECKING:
    from sqlalchemy import Connection

_decode_marker: Final = msgspec.json.Decoder(Marker).decode


def write_reserved_row(connection: Connection, number: int, /, **values: object) -> None:
    """Write `values` to the store's metadata row `number`, which is created if necessary, and stays locked."""
    values = {"state": "reserved", **values}
    row = {"session": RESERVED_SESSION, "request_id": number, "names": "[]", **values}
    connection.execute(get_dialect(connection).build_upsert(requests, row, *values))


def read_marker(connection: Connection) -> StoredMarker | None:
    """Read the marker, the row that records the store's identity for detecting restores. Return None if the row is missing."""
    query = sa.select(requests.c.outcome, get_dialect(connection).row_writer)
    row = connection.execute(query.where(is_reserved_row(requests, MARKER_ROW))).first()
    if row is None:
        return None
    marker = _decode_marker(row[0])
    return StoredMarker(marker, is_copy=row[1] != marker.writer)


def write_marker(connection: Connection, marker: Marker) -> Marker:
    """Save `marker` as the store's identity, and return it with the current transaction as its `writer`."""
    write_reserved_row(connection, MARKER_ROW)
    writer = sa.select(get_dialect(connection).row_writer).where(
        is_reserved_row(requests, MARKER_ROW)
    )
    marker = msgspec.structs.replace(marker, writer=connection.execute(writer).scalar_one())
    write_reserved_row(
        connection,
        MARKER_ROW,
        token=marker.records,
        number=marker.loss_ms,
        outcome=encode_marker(marker),
    )
    return marker
