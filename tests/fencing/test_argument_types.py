"""Tests that every guard treats a key or a fence of an unusual type in the same way."""

from __future__ import annotations

import enum
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from conftest import Guard

Fence = enum.Enum("Fence", {"LATEST": 9}, type=int)


def test_highest_finds_only_the_key_that_is_the_text_of_its_argument(guard: Guard) -> None:
    for fence, key in enumerate(("17", "17-deposit", "17.0", "1", "abc"), start=1):
        guard.raise_floor(key, fence)
    found: list[Any] = [17, 17.0, True]
    assert [guard.highest(each) for each in found] == [1, 3, 4]
    unknown: list[Any] = [0, 18, None, b"abc", "ABC", "abc ", "abc\0"]
    assert {guard.highest(each) for each in unknown} == {None}


def test_fence_that_is_an_enum_member_is_stored_as_its_number(guard: Guard) -> None:
    fence: Any = Fence.LATEST
    guard.raise_floor("k", fence)
    assert guard.highest("k") == 9
