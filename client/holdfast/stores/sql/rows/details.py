"""The details of holds and waiters: times, notes and semaphore limits.

They are JSON arrays in ASCII, so that a database in any encoding accepts any note. A hold has them in the column `hold_details`,
and a waiter in the `outcome` of its request, which has no other use while the request waits.

Invariant: the details of a hold count only with their token. A row may have those of a former hold, because releases before 0.6.0
granted a key without writing them. So does a worker of 0.8.0 that has started before the tables were migrated.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, Final

import msgspec

from holdfast.runtime.logs import log
from holdfast.stores.base import build_holder_view
from holdfast.table.outcomes import Previous
from holdfast.wire import Mode

if TYPE_CHECKING:
    from sqlalchemy import Row

    from holdfast.protocol.views import HolderView


class HoldDetails(msgspec.Struct, array_like=True, frozen=True):
    """The details of a hold. Only that of a group (`groups.py`) has a `limit`, and the key's last ended hold in `previous`."""

    token: int
    granted_ms: int
    context: str | None
    limit: int | None = None
    previous: Previous | None = None


class WaitDetails(msgspec.Struct, array_like=True, frozen=True):
    """The details of a waiter. The defaults read stored data of releases before 0.6.0, whose waiters have none."""

    queued_ms: int | None = None
    context: str | None = None
    mode: Mode = "exclusive"
    limit: int | None = None


_ENCODER: Final = msgspec.json.Encoder()
_HOLD_DECODER: Final = msgspec.json.Decoder(HoldDetails)
_WAIT_DECODER: Final = msgspec.json.Decoder(WaitDetails)


def encode_details(details: HoldDetails | WaitDetails) -> str:
    """Encode details for their column."""
    text = _ENCODER.encode(details).decode()
    return text if text.isascii() else json.dumps(json.loads(text))


def decode_hold_details(row: Row[Any]) -> HoldDetails | None:
    """Return the `hold_details` of a row, or None if it has none for its `token`."""
    details = _decode(_HOLD_DECODER, row.hold_details)
    if details is None or details.token != row.token:
        return None
    return details


def decode_wait_details(outcome: str | None) -> WaitDetails:
    """Return the details in the `outcome` of a waiting request."""
    return _decode(_WAIT_DECODER, outcome) or WaitDetails()


def describe_holder(row: Row[Any], deadline_ms: int, now_ms: int) -> HolderView:
    """Describe the holder in a row of `holdfast_locks` or `holdfast_shares`, whose lease lasts until `deadline_ms`."""
    holder = row.token, row.session, row.owner, deadline_ms - now_ms
    details = decode_hold_details(row)
    if details is None:
        return build_holder_view(*holder)
    return build_holder_view(*holder, context=details.context, held_ms=now_ms - details.granted_ms)


def _decode[T](decoder: msgspec.json.Decoder[T], text: str | None) -> T | None:
    if text is None:
        return None
    try:
        return decoder.decode(text)
    except msgspec.DecodeError as error:
        log.warning("ignoring the unreadable details of a lock: %s", error)
        return None
