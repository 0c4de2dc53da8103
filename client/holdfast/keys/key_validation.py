"""Validation of lock keys, shared by the client, the server, the stores and the command line.

Two keys are the same lock if they are the same text, code point by code point. Two different keys must therefore not look alike.
A requested key has no invisible characters, no space at its ends, and is in Unicode's composed form (NFC), in which "ë" is one
character. Other keys are refused and not converted, because clients and nodes of two versions might convert them differently, and
so take one text for two locks.

The validation applies to requested keys. Keys that were stored before this rule existed can still be read, listed, forced and
released.

The length is checked before anything else. Normalizing a run of accents takes quadratic time, in one call that stops every thread,
and so every renewal of a lease.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from holdfast import wire
from holdfast.errors import BadRequest

if TYPE_CHECKING:
    from collections.abc import Sequence

KEYS_IN_MESSAGE_MAX: Final = 3
"""The maximum number of keys listed in one message."""

QUOTED_CHARS_MAX: Final = 60
"""How much a message shows of a text that is too long to be a key."""

TOO_LONG: Final = f"is longer than {wire.KEY_BYTES_MAX} bytes of UTF-8"

_ADDRESS: Final = r"<(?:[^<>]|<[^<>]*>)* at 0x[0-9a-fA-F]{6,16}(?:[;,:][^<>]*)?>"
"""Matches a whole default `repr`, such as `<Order object at 0x7f3a5c2d9e10>` or `<function <lambda> at 0x7f3a5c2d9e10>`."""
_HAS_ADDRESS: Final = (
    "has the address of an object in memory, so each worker would take another lock for the same work; "
    "build the key from the object's id, such as order.id"
)


def is_too_long(text: str) -> bool:
    """Return whether `text` exceeds the size of a key. The time does not depend on its length."""
    size_max = wire.KEY_BYTES_MAX
    return len(text) > size_max or len(text.encode(errors="surrogatepass")) > size_max


def unencodable_reason(text: str) -> str | None:
    """Return why `text` cannot be sent as UTF-8, as a phrase to follow its name, or None if it can."""
    if text.isascii():
        return None
    try:
        text.encode()
    except UnicodeEncodeError as error:
        return (
            f"has a lone surrogate (U+{ord(text[error.start]):04X}), which is not valid Unicode; such text often comes "
            "from a file name that is not UTF-8, so decode it with its own encoding, or escape it with ascii()"
        )
    return None


def invalid_key_reason(text: str) -> str | None:
    """Return why a text is not a valid lock key, as a phrase to follow the key, or None if it is valid."""
    if len(text) <= wire.KEY_BYTES_MAX and text.isascii() and text.isprintable():
        return "begins or ends with a space" if text.strip(" ") != text else None
    if (reason := _unsendable_key_reason(text)) is not None:
        return reason
    import unicodedata

    from holdfast.text import spelling

    if (found := spelling.find_invisible_character(text)) is not None:
        return f"has {spelling.describe_character(found[0])}, which is invisible"
    if text.strip() != text:
        return "begins or ends with a space"
    if not unicodedata.is_normalized("NFC", text):
        composed = ascii(unicodedata.normalize("NFC", text)[:QUOTED_CHARS_MAX])
        verb = "is" if len(text) <= QUOTED_CHARS_MAX else "begins with"
        return f"is not in Unicode's composed form (NFC), in which it {verb} {composed}"
    return None


def _unsendable_key_reason(text: str) -> str | None:
    return TOO_LONG if is_too_long(text) else unencodable_reason(text)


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
    if (reason := _unsendable_key_reason(key)) is not None:
        raise BadRequest(f"the {field} {quote_key(key)} {reason}", detail=reason, field=field)


def check_encodable(field: str, text: str) -> None:
    """Raise `BadRequest` if the text of a request's `field` cannot be sent as UTF-8."""
    if (reason := unencodable_reason(text)) is not None:
        raise BadRequest(f"{field} {reason}", detail=reason, field=field)


def to_key_tuple(keys: str | Sequence[str]) -> tuple[str, ...]:
    """Return the distinct keys in their order; raise `ValueError` if there are none, and `TypeError` for a non-string."""
    if isinstance(keys, str):
        return (keys,)
    several: object = keys
    if isinstance(several, bytes | bytearray) or not hasattr(several, "__iter__"):
        check_key(several)
    found = tuple(keys)
    for each in found:
        check_key(each)
    if not found:
        raise ValueError("no key was given; pass at least one key to lock")
    return tuple(dict.fromkeys(found))


def check_key(key: object) -> None:
    """Raise a `TypeError` with a suggested fix unless the key is a string."""
    if isinstance(key, str):
        return
    if isinstance(key, bytes | bytearray):
        raise TypeError("a key must be text, not bytes: write key.decode()")
    if key is None:
        raise TypeError("a key must be text, not None")
    raise TypeError(f"a key must be text, not {type(key).__name__}: write str(key)")


def describe_keys(keys: Sequence[str]) -> str:
    """Format the first few keys and a count of the rest for a message."""
    more = len(keys) - KEYS_IN_MESSAGE_MAX
    listed = ", ".join(map(quote_key, keys[:KEYS_IN_MESSAGE_MAX])) or "the lock"
    return f"{listed} and {more} more" if more > 0 else listed


def quote_key(key: str) -> str:
    """Quote a key for a message. Of a text that is too long to be a key, show only the beginning."""
    if not is_too_long(key):
        return repr(key)
    return f"{key[:QUOTED_CHARS_MAX]!r}... ({len(key):,} characters)"
