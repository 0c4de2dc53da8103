"""Tests that the fast path of text validation accepts only what the full check accepts."""

from __future__ import annotations

import sys

from holdfast.table.rules.validation import FORBIDDEN_CHARACTERS


def test_no_printable_character_is_forbidden() -> None:
    """No printable character may be on the list of characters that input validation forbids.

    Validation relies on this to skip its search for forbidden characters when a text is printable.
    """
    printable = "".join(filter(str.isprintable, map(chr, range(sys.maxunicode + 1))))
    assert FORBIDDEN_CHARACTERS.search(printable) is None
    assert len(printable) > 100_000
