"""Validation of the ledger's arguments, before any transaction begins. Each error names its argument."""

from __future__ import annotations

import unicodedata
from collections.abc import Mapping
from datetime import UTC, date, datetime, time
from decimal import Decimal
from typing import TYPE_CHECKING, Protocol, cast, runtime_checkable
from uuid import UUID

from holdfast.fencing import checked_fence, checked_keys
from holdfast.fencing.lookups import convert_to_lookup_text
from holdfast_ledger.schema import AMOUNT_MINOR_MAX, CURRENCY_CHARACTERS, NAME_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Sequence


@runtime_checkable
class FencedGrant(Protocol):
    """The part of a blocking or asynchronous grant that the ledger reads."""

    @property
    def keys(self) -> Sequence[str]:
        """The locked keys."""

    @property
    def fence(self) -> int | None:
        """The fencing token of the grant, or None if it has none."""


def resolve_keys_and_fence(
    key: str | Sequence[str] | FencedGrant, fence: int | None
) -> tuple[tuple[str, ...], int]:
    """Return the keys and the fence of a write, given either a grant or both values."""
    # A mapping that shows its items as attributes looks like a grant, but its `keys` is a method.
    is_mapping = isinstance(key, Mapping)
    if isinstance(key, FencedGrant) and not is_mapping:
        if fence is not None:
            raise TypeError(f"fence: a grant has its own fence; remove fence={fence!r}")
        if key.fence is None:
            raise TypeError(
                "a fence must be an integer, not None: a lock with several holders has none, so use an exclusive lock. "
                "For shared keys with different fences, pass one key with fence=grant.fence_for(key)"
            )
        return checked_keys(key.keys), checked_fence(key.fence)
    keys = checked_keys(cast("str | Sequence[str]", key))
    if fence is None:
        raise TypeError(
            "a fence must be an integer, not None: pass a grant, or a key and its fence. If the fence is missing because "
            "the lock was lost, release it and deliver the message again; call `grant_of` once, right after `acquire_lock`, "
            "and keep the grant"
        )
    return keys, checked_fence(fence)


def convert_to_lookup_id(field: str, value: object) -> str:
    """Return the stored id that a read of `value` looks for. Decimals and times take SQLAlchemy's form for SQLite."""
    if isinstance(value, Decimal):
        value = float(value)
    elif isinstance(value, datetime):
        value = value.replace(tzinfo=None).isoformat(" ", "microseconds")
    elif isinstance(value, time):
        value = value.replace(tzinfo=None).isoformat("microseconds")
    elif isinstance(value, date):
        value = value.isoformat()
    return convert_to_lookup_text(field, value)


def validate_id(field: str, value: str | UUID) -> str:
    """Return an id or a provider's reference as text, or raise `TypeError` or `ValueError` if the ledger cannot store it."""
    text = str(value) if isinstance(value, UUID) else value
    if not isinstance(text, str):
        raise TypeError(f"{field}: a string or a UUID is needed, not {value!r}")
    try:
        length = len(text.encode())
    except UnicodeEncodeError:
        raise ValueError(f"{field}: not valid Unicode text") from None
    if not 1 <= length <= NAME_BYTES_MAX:
        raise ValueError(f"{field}: 1 to {NAME_BYTES_MAX} bytes are needed, not {length}")
    if any(unicodedata.category(character) == "Cc" for character in text):
        raise ValueError(f"{field}: contains a control character")
    return text


def validate_optional_id(field: str, value: str | UUID | None) -> str | None:
    """Validate `value` with `validate_id` and return it as text, or return None if `value` is None."""
    return None if value is None else validate_id(field, value)


def validate_already_moved(already_moved: bool, reference: str | None) -> bool:
    """Return `already_moved` if it is a boolean, and has the provider's reference as its evidence."""
    if not isinstance(already_moved, bool):
        raise TypeError(f"already_moved: True or False is needed, not {already_moved!r}")
    if already_moved and reference is None:
        raise ValueError(
            "already_moved: needs reference=, the provider's id of the refund or dispute; "
            "omit already_moved for a refund that is not paid yet"
        )
    return already_moved


def validate_limit(limit: int) -> int:
    """Return `limit` if it is a positive page size; SQLite would read a negative one as unlimited."""
    if isinstance(limit, bool) or not isinstance(limit, int):
        raise TypeError(f"limit: an integer is needed, not {limit!r}")
    if limit < 1:
        raise ValueError(f"limit: at least 1 is needed, not {limit}")
    return limit


def validate_since(since: datetime) -> datetime:
    """Return `since` in UTC if it is an aware datetime. A date or a naive datetime would mean another moment on each machine."""
    example = "such as datetime(2026, 1, 31, tzinfo=UTC)"
    if not isinstance(since, datetime):
        raise TypeError(f"since: a datetime with a time zone is needed, {example}, not {since!r}")
    if since.utcoffset() is None:
        raise ValueError(f"since: {since} has no time zone; pass a datetime with one, {example}")
    return since.astimezone(UTC)


def validate_amount(amount: int) -> int:
    """Return `amount` if it is a positive number of minor units within the limit."""
    if isinstance(amount, bool) or not isinstance(amount, int):
        raise TypeError(f"amount: an integer of the minor unit is needed, not {amount!r}")
    if not 1 <= amount <= AMOUNT_MINOR_MAX:
        raise ValueError(f"amount: between 1 and {AMOUNT_MINOR_MAX} is needed, not {amount}")
    return int(amount)  # PyMySQL would send the name of an enum's member


def validate_currency(currency: str) -> str:
    """Return `currency` if it has the form of a currency code."""
    if not isinstance(currency, str):
        raise TypeError(f"currency: a string is needed, not {currency!r}")
    if not (
        len(currency) == CURRENCY_CHARACTERS
        and currency.isascii()
        and currency.isalpha()
        and currency.isupper()
    ):
        raise ValueError(f"currency: three capital letters are needed, not {currency!r}")
    return currency
