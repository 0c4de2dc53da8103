"""Validators for the individual fields of request bodies and query strings.

Each validator raises a 400 `Problem` that names the field, before the request reaches the node.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from holdfast import wire
from holdfast.protocol.key_validation import invalid_key_reason
from holdfast.protocol.problems import bad_request
from holdfast.table.limits.definitions import KEY_CHARS_WITHIN_BYTE_LIMIT

if TYPE_CHECKING:
    from collections.abc import Sequence

    from holdfast.table.limits.definitions import Limits

LIST_LIMIT_DEFAULT: Final = 100

_SESSION_ID = re.compile(
    rf"[A-Za-z0-9._~-]{{{wire.SESSION_ID_CHARS_MIN},{wire.SESSION_ID_CHARS_MAX}}}"
)
_SESSION_RULE: Final = (
    f"{wire.SESSION_ID_CHARS_MIN} to {wire.SESSION_ID_CHARS_MAX} letters, digits, '.', '_', '~' or '-'"
    " (make it of 128 random bits: it gives full access to the session)"
)
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f]")


def validate_key(field: str, value: str) -> str:
    """Validate and return a key, key prefix or pagination cursor."""
    if not value:
        raise bad_request(field, "is empty")
    validate_payload_size(field, value, wire.KEY_BYTES_MAX)
    if _CONTROL.search(value):
        raise bad_request(field, "has a control character")
    return value


def validate_key_to_acquire(field: str, value: str) -> str:
    """Validate and return a key to acquire.

    The rules are stricter than for reads, which must still reach keys that older versions granted.
    """
    if (
        0 < len(value) <= KEY_CHARS_WITHIN_BYTE_LIMIT
        and value.isascii()
        and value.isprintable()
        and value[0] != " " != value[-1]
    ):
        return value  # the common case, which passes all checks below
    validate_key(field, value)
    if (why_not := invalid_key_reason(value)) is not None:
        raise bad_request(field, why_not)
    return value


def validate_keys(values: Sequence[str], count_max: int) -> tuple[str, ...]:
    """Validate and return a non-empty list of distinct keys."""
    if not values:
        raise bad_request("keys", "is empty")
    if len(values) > count_max:
        raise bad_request("keys", f"has more than {count_max} keys")
    seen: set[str] = set()
    for number, value in enumerate(values):
        field = f"keys[{number}]"
        validate_key_to_acquire(field, value)
        if value in seen:
            raise bad_request(field, "duplicates an earlier key")
        seen.add(value)
    return tuple(values)


def validate_prefix(value: str | None) -> str:
    """Validate and return a key prefix. An empty or absent prefix matches all keys."""
    return validate_key("prefix", value) if value else ""


@lru_cache(maxsize=1024)  # every request of a session repeats its id
def validate_session_id(value: str) -> str:
    """Validate and return a session id."""
    if not _SESSION_ID.fullmatch(value):
        raise bad_request("session", f"must be {_SESSION_RULE}")
    return value


def validate_ttl(value: int, limits: Limits) -> None:
    """Check that a TTL is within the configured limits."""
    validate_range("ttl_ms", value, limits.ttl_ms_min, limits.ttl_ms_max)


def validate_token(value: int) -> int:
    """Validate and return a fencing token."""
    validate_range("token", value, 1, wire.INTEGER_MAX)
    return value


def validate_request_id(value: int | str) -> None:
    """Validate an integer or string request id."""
    if isinstance(value, int):
        validate_range("request_id", value, 0, wire.INTEGER_MAX)
        return
    if not value:
        raise bad_request("request_id", "is empty")
    if len(value) > wire.REQUEST_ID_CHARS_MAX:
        raise bad_request("request_id", f"is longer than {wire.REQUEST_ID_CHARS_MAX} characters")
    if _CONTROL.search(value):
        raise bad_request("request_id", "has a control character")


def validate_label(field: str, value: str | None, bytes_max: int) -> str | None:
    """Validate and return an optional label. Labels are printed in terminals, so control characters are rejected."""
    if value is None or _is_short_and_printable(value, bytes_max):
        return value
    if _CONTROL.search(value):
        raise bad_request(field, "has a control character")
    return validate_payload_size(field, value, bytes_max)


def validate_owner(value: str | None) -> str | None:
    """Validate and return an optional owner name."""
    return validate_label("owner", value, wire.OWNER_BYTES_MAX)


def validate_required_label(field: str, value: str, bytes_max: int) -> str:
    """Validate and return a label that must not be blank, such as an operator's name or reason."""
    if not value.strip():
        raise bad_request(field, "is empty")
    validate_label(field, value, bytes_max)
    return value


def validate_payload_size(field: str, value: str, bytes_max: int) -> str:
    """Check the size of application-defined text and return it."""
    # A character takes at most 4 bytes, so short values need no encoding.
    if len(value) * 4 > bytes_max and len(value.encode()) > bytes_max:
        raise bad_request(field, f"is longer than {bytes_max} bytes of UTF-8")
    return value


def validate_range(field: str, value: int, low: int, high: int) -> None:
    """Raise a 400 `Problem` unless `low <= value <= high`."""
    if not low <= value <= high:
        raise bad_request(field, f"is {_format_integer(value)}; it must be from {low} to {high}")


def validate_page_size(value: int | None, limit_max: int) -> int:
    """Return the validated page size, or the default capped at `limit_max` if none was requested."""
    if value is None:
        return min(LIST_LIMIT_DEFAULT, limit_max)
    validate_range("limit", value, 1, limit_max)
    return value


def _is_short_and_printable(value: str, bytes_max: int) -> bool:
    """Return whether text is printable and short enough to need no further validation."""
    return len(value) * 4 <= bytes_max and value.isprintable()


def _format_integer(value: int) -> str:
    # An integer of a JSON body may have thousands of digits, and Python refuses to print those.
    return str(value) if abs(value) <= wire.INTEGER_MAX else "beyond 2^53"
