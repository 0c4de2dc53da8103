"""Detection of invisible characters, and normalization of text that looks identical.

The invisible characters are listed explicitly, so that nodes agree regardless of their Python's Unicode tables.
"""

from __future__ import annotations

import re
import unicodedata
from typing import Final, Literal

SPACES: Final = "\u00a0\u1680\u2000-\u200a\u202f\u205f\u3000"
"""The regular expression character ranges of non-ASCII spaces."""

_INVISIBLE_CHARACTERS: Final = (
    "\u0000-\u001f\u007f-\u009f"  # control characters
    "\u00ad\u034f\u061c\u115f\u1160\u17b4\u17b5\u180e\u200b\u200e\u200f"
    "\u2028-\u202e\u2060-\u206f\u2800\u3164\ufeff\uffa0\ufff0-\ufffb"
    "\U0001d173-\U0001d17a\U000e0000-\U000e0fff"
)

# Compiled at its first use, because that takes several milliseconds and most text is ASCII.
_HIDDEN: Final = (
    f"[{SPACES}{_INVISIBLE_CHARACTERS}]"
    # Joiners are valid in some scripts and in emoji, but invisible next to a Latin letter.
    "|(?<![\u0600-\U0010ffff])[\u200c\u200d]|[\u200c\u200d](?![\u0600-\U0010ffff])"
    # Variation selectors are likewise valid only after a symbol.
    "|(?<![\u00a9\u00ae\u2000-\U0010ffff])[\ufe00-\ufe0f](?!\u20e3)"
)
_SPACE: Final = re.compile(f"[{SPACES}]")
_BLANK: Final = f"[\\s{_INVISIBLE_CHARACTERS}]"
_SURROUNDING_BLANKS: Final = re.compile(
    # Without the look-behind, a run of blanks inside the text would be read again from each of its characters.
    f"^{_BLANK}+|(?<!{_BLANK}){_BLANK}++$"
)

NORMALIZED_CHARS_MAX: Final = 2_048
"""The longest text that is normalized, which takes quadratic time for a run of accents. No valid name or key is as long."""

_CONTROL_NAMES: Final = {"\t": "a tab", "\n": "a line end", "\r": "a line end", "\0": "a zero byte"}


def find_invisible_character(text: str) -> re.Match[str] | None:
    """Find the first invisible character or non-ASCII space in a text."""
    if text.isascii() and text.isprintable():
        return None
    return re.search(_HIDDEN, text)


def describe_character(character: str) -> str:
    """Describe a character in words, such as `a no-break space (U+00A0)`."""
    known = _CONTROL_NAMES.get(character)
    if known is not None:
        return known
    name = unicodedata.name(character, "control character").lower()
    article = "an" if name[0] in "aeiou" else "a"
    return f"{article} {name} (U+{ord(character):04X})"


def strip_invisible(text: str) -> str:
    """Strip leading and trailing whitespace and invisible characters."""
    return _SURROUNDING_BLANKS.sub("", text)


def normalize_text(text: str) -> str:
    """Normalize text to NFC with ASCII spaces, and strip its ends. Invisible characters inside it are kept."""
    if text.isascii():
        return text if text.isprintable() and text == text.strip(" ") else strip_invisible(text)
    return strip_invisible(_SPACE.sub(" ", normalize_short_text("NFC", text)))


def normalize_short_text(form: Literal["NFC", "NFKC"], text: str) -> str:
    """Return `text` in a Unicode normal form, or unchanged if it has more than `NORMALIZED_CHARS_MAX` characters."""
    return text if len(text) > NORMALIZED_CHARS_MAX else unicodedata.normalize(form, text)
