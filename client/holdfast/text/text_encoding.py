"""Decoding of text files by their byte-order mark, defaulting to UTF-8.

Encodings are never guessed. Undecodable input raises `NotText` with the cause and the remedy.
"""

from __future__ import annotations

import codecs
from typing import Final

_BYTE_ORDER_MARKS: Final = (
    (codecs.BOM_UTF8, "utf-8-sig", "UTF-8"),
    (codecs.BOM_UTF32_LE, "utf-32", "UTF-32"),  # before UTF-16, whose mark it begins with
    (codecs.BOM_UTF32_BE, "utf-32", "UTF-32"),
    (codecs.BOM_UTF16_LE, "utf-16", "UTF-16"),
    (codecs.BOM_UTF16_BE, "utf-16", "UTF-16"),
)

HEAD_BYTES: Final = 64
"""The number of leading bytes examined to detect a file's encoding."""

SAVE_AS_UTF8: Final = "save it as UTF-8"


class NotText(ValueError):
    """A file cannot be decoded as text. The message gives the cause and remedy, as a phrase to follow the file name."""


def encoding_from_bom(data: bytes) -> str | None:
    """Return the codec named by a leading byte-order mark, or None if there is none."""
    return next((codec for mark, codec, _ in _BYTE_ORDER_MARKS if data.startswith(mark)), None)


def decode_text(data: bytes) -> str:
    """Decode the contents of a file, dropping any byte-order mark, or raise `NotText`."""
    for mark, codec, name in _BYTE_ORDER_MARKS:
        if data.startswith(mark):
            try:
                return data.decode(codec)
            except UnicodeDecodeError:
                raise NotText(f"begins as {name}, but the rest is not; {SAVE_AS_UTF8}") from None
    try:
        return data.decode(detect_encoding(data))
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        # The letter behind a byte of an older code page is unknown: it is reported, and never guessed.
        detail = f"is not UTF-8 text (line {line} has the byte 0x{data[error.start]:02X}); {SAVE_AS_UTF8}"
        raise NotText(detail) from None


def detect_encoding(head: bytes) -> str:
    """Return the codec for a file that starts with `head`, or raise `NotText`."""
    if looks_like_utf16(head):
        raise NotText(f"is UTF-16 without a byte-order mark; {SAVE_AS_UTF8}")
    return encoding_from_bom(head) or "utf-8"


def looks_like_utf16(data: bytes) -> bool:
    """Return whether every second byte is zero, as in Western UTF-16 text without a byte-order mark."""
    head = data[:HEAD_BYTES]
    return len(head) >= 4 and (not any(head[1::2]) or not any(head[::2])) and any(head)
