"""Tests that the fast path of text validation accepts only what the full check accepts."""

from __future__ import annotations

import sys

from holdfast.table.rules.validation import FORBIDDEN_CHARACTERS


def test_no_printable_character_is_forbidden() -> None:
    """Validation can accept printable text unchecked only if no printable character is a forbidden one."""
    printable = "".join(filter(str.isprintable, map(chr, range(sys.maxunicode + 1))))
    assert FORBIDDEN_CHARACTERS.search(printable) is None
    assert len(printable) > 100_000
