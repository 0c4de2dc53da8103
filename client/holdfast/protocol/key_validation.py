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

from typing import TYPE_CHECKING, Final

from holdfast import wire

if TYPE_CHECKING:
    from collections.abc import Sequence

KEYS_IN_MESSAGE_MAX: Final = 3
"""The maximum number of keys listed in one message."""

QUOTED_CHARS_MAX: Final = 60
"""How much a message shows of a text that is too long to be a key."""

TOO_LONG: Final = f"is longer than {wire.KEY_BYTES_MAX} bytes of UTF-8"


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
    if (reason := unsendable_key_reason(text)) is not None:
        return reason
    import unicodedata

    from holdfast.runtime.text import spelling

    if (found := spelling.find_invisible_character(text)) is not None:
        return f"has {spelling.describe_character(found[0])}, which is invisible"
    if text.strip() != text:
        return "begins or ends with a space"
    if not unicodedata.is_normalized("NFC", text):
        composed = ascii(unicodedata.normalize("NFC", text)[:QUOTED_CHARS_MAX])
        verb = "is" if len(text) <= QUOTED_CHARS_MAX else "begins with"
        return f"is not in Unicode's composed form (NFC), in which it {verb} {composed}"
    return None


def unsendable_key_reason(text: str) -> str | None:
    """Return why no store can have `text` as a key or a prefix, as a phrase to follow it, or None."""
    return TOO_LONG if is_too_long(text) else unencodable_reason(text)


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
