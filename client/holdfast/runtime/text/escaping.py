"""Escaping of untrusted text for safe display in a terminal.

Invariant: owners, contexts, keys, checkpoints and results are always printed through this module. They may contain anything:
ESC or U+009B begin a command to the terminal, U+202E reverses the rest of a line, U+2028 begins a new line. Escapes are as in
Python and JSON; printable characters of any script stay as they are.
"""

from __future__ import annotations

import re
from typing import Final

_NOT_PRINTABLE_ASCII: Final = re.compile(r"[^\x20-\x7e]")

MESSAGE_CHARS_MAX: Final = 3_000
"""The longest line of a message. Only one that repeats an oversized value is longer."""


def shorten(text: str, chars_max: int = MESSAGE_CHARS_MAX) -> str:
    """Return `text`, without its middle if it has more than `chars_max` characters. The remedy of a message is at its end."""
    if len(text) <= chars_max:
        return text
    kept = chars_max // 4
    return f"{text[:kept]}[... {len(text) - 2 * kept:,} characters ...]{text[-kept:]}"


def shorten_lines(text: str) -> str:
    """Apply `shorten` to each line of a message."""
    return "\n".join(map(shorten, text.split("\n")))


def escape_unprintable(text: str) -> str:
    """Replace non-printable characters, including newlines, with Python escape sequences."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)


def escape_keeping_newlines(text: str) -> str:
    """Replace non-printable characters with Python escape sequences, keeping newlines."""
    return "\n".join(map(escape_unprintable, text.split("\n")))


def escape_unprintable_in_json(document: str) -> str:
    """Replace non-printable characters in a JSON document with equivalent JSON escapes."""
    return _NOT_PRINTABLE_ASCII.sub(_escape_json_character, document)


def _escape_json_character(found: re.Match[str]) -> str:
    char = found[0]
    if char.isprintable() or char == "\n":
        return char
    units = char.encode("utf-16-be", "surrogatepass")
    return "".join(f"\\u{units[n]:02x}{units[n + 1]:02x}" for n in range(0, len(units), 2))
