"""Tests of the detection of invisible characters, and of the normalization of texts that look identical."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast.runtime.text.spelling import (
    NORMALIZED_CHARS_MAX,
    describe_character,
    find_invisible_character,
    normalize_text,
    strip_invisible,
)


@pytest.mark.parametrize(
    ("text", "name"),
    [
        ("pay\u00a01", "a no-break space (U+00A0)"),
        ("pay\u200b1", "a zero width space (U+200B)"),
        ("\ufeffpay", "a zero width no-break space (U+FEFF)"),
        ("pay\u202e1", "a right-to-left override (U+202E)"),
        ("pay\u20281", "a line separator (U+2028)"),
        ("pay\u3164", "a hangul filler (U+3164)"),
        ("pa\u200dy", "a zero width joiner (U+200D)"),
        ("pay\ufe0f", "a variation selector-16 (U+FE0F)"),
        ("pay\t1", "a tab"),
        ("pay\n1", "a line end"),
        ("pay\x07", "a control character (U+0007)"),
    ],
)
def test_invisible_character_is_found_and_named(text: str, name: str) -> None:
    found = find_invisible_character(text)
    assert found is not None
    assert describe_character(found[0]) == name


@pytest.mark.parametrize(
    "text",
    [
        "",
        "a b",
        "Zoë",
        "Zoe\u0308",
        "\u0645\u06cc\u200c\u062e\u0648\u0627\u0647\u0645",
        "नमस्\u200dते",
        "👩\u200d🚀",
        "❤\ufe0f",
        "1\ufe0f\u20e3",
        "東京",
    ],
)
def test_ordinary_words_of_any_script_have_no_invisible_characters(text: str) -> None:
    """The check for invisible characters must accept zero-width joiners in Persian and Hindi words and in emoji.

    They are a normal part of the spelling there.
    """
    assert find_invisible_character(text) is None


@pytest.mark.parametrize(
    ("text", "seen"),
    [
        ("p1 ", "p1"),
        ("\ufeffp1\r\n", "p1"),
        ("\u200bp\u00a01\u00a0", "p 1"),
        ("Zoe\u0308", "Zoë"),
        (" Zoë\u2028", "Zoë"),
        ("a  b", "a  b"),
        ("p\u200b1", "p\u200b1"),
        (" \t", ""),
    ],
)
def test_lookalike_texts_normalize_to_same_text(text: str, seen: str) -> None:
    """Texts that look the same must normalize to the same string, except for invisible characters in the middle.

    Those must be kept, so that a later check can report them to the user.
    """
    assert normalize_text(text) == seen


@given(st.text())
def test_normalization_is_idempotent(text: str) -> None:
    seen = normalize_text(text)
    assert normalize_text(seen) == seen
    assert strip_invisible(seen) == seen


def test_text_that_is_longer_than_any_name_is_not_normalized() -> None:
    longest = "e\u0301" * (NORMALIZED_CHARS_MAX // 2)
    assert normalize_text(longest) == "\u00e9" * (NORMALIZED_CHARS_MAX // 2)
    assert normalize_text(f" {longest}") == longest


def test_long_run_of_blanks_inside_a_text_is_kept() -> None:
    """A search from each of the blanks would not end within the time limit of a test."""
    inner = "a" + " " * 1_000_000 + "b"
    assert strip_invisible(f"\u200b {inner}\t\n") == inner
