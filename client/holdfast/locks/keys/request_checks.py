"""The client's checks of the keys and texts of a request. They raise `BadRequest`, as a store would, before anything is sent."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from holdfast import wire
from holdfast.errors import BadRequest
from holdfast.protocol.key_validation import (
    check_key,
    invalid_key_reason,
    quote_key,
    unencodable_reason,
    unsendable_key_reason,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

_ADDRESS: Final = r"<(?:[^<>]|<[^<>]*>)* at 0x[0-9a-fA-F]{6,16}(?:[;,:][^<>]*)?>"
"""Matches a whole default `repr`, such as `<Order object at 0x7f3a5c2d9e10>` or `<function <lambda> at 0x7f3a5c2d9e10>`."""
_HAS_ADDRESS: Final = (
    "has the address of an object in memory, so each worker would take another lock for the same work; "
    "build the key from the object's id, such as order.id"
)


def check_keys_to_acquire(keys: Sequence[str]) -> None:
    """Raise `BadRequest` unless this client may request `keys`. A node accepts an object's address, which older clients send."""
    if len(keys) > wire.KEYS_PER_ACQUIRE_CEILING:
        detail = (
            f"has {len(keys)} keys, but a lock takes at most {wire.KEYS_PER_ACQUIRE_MAX}, unless the cluster's "
            "keys_per_acquire_max allows more; split the work, or lock one key for the whole group"
        )
        raise BadRequest(f"the call {detail}", detail=detail, field="keys")
    for key in keys:
        reason = invalid_key_reason(key)
        if reason is None and " at 0x" in key and re.search(_ADDRESS, key):
            reason = _HAS_ADDRESS
        if reason is not None:
            raise BadRequest(f"the key {quote_key(key)} {reason}", detail=reason, field="key")


def check_stored_key(key: str, field: str = "key") -> None:
    """Raise `TypeError` or `BadRequest` unless a store can have this key or prefix, which a call reads, forces or resolves."""
    check_key(key)
    if (reason := unsendable_key_reason(key)) is not None:
        raise BadRequest(f"the {field} {quote_key(key)} {reason}", detail=reason, field=field)


def check_encodable(field: str, text: str) -> None:
    """Raise `BadRequest` if the text of a request's `field` cannot be sent as UTF-8."""
    if (reason := unencodable_reason(text)) is not None:
        raise BadRequest(f"{field} {reason}", detail=reason, field=field)
