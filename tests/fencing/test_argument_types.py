"""Tests that every guard treats a key or a fence of an unusual type in the same way."""

from __future__ import annotations

import enum
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

import pytest
from django.utils.text import format_lazy

if TYPE_CHECKING:
    from conftest import Guard

pytestmark = pytest.mark.sampled("guard", per_file=True)

Fence = enum.Enum("Fence", {"LATEST": 9}, type=int)
HTTP_GRANT = {"token": 1, "fence": 1, "keys": ["k"], "mode": "exclusive", "session": "s"}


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


def test_none_of_a_lost_lock_raises_type_error_that_names_the_loss(guard: Guard) -> None:
    cases: list[tuple[Any, Any]] = [("k", None), (None, 5), (None, None)]
    for keys, fence in cases:
        with pytest.raises(TypeError, match=r"lock was lost.*deliver the message again") as caught:
            guard.raise_floor(keys, fence)
        assert "several holders" not in str(caught.value)
    assert guard.highest("k") is None


def test_iterable_of_other_strings_than_lock_keys_raises_type_error(guard: Guard) -> None:
    cases: list[tuple[Any, str]] = [
        (HTTP_GRANT, r'pass grant\["keys"\]'),
        (MappingProxyType({"fence": 1}), r'pass grant\["keys"\]'),
        (HTTP_GRANT.keys(), r'pass grant\["keys"\]'),
        (list(HTTP_GRANT), r'pass grant\["keys"\]'),
        ({"key": "k"}, r"pass list\(mapping\)"),
        ({"token": 1, "owner": "a holder"}, r"pass list\(mapping\)"),
        (format_lazy("{}", "key"), r"pass str\(key\)"),
        (HTTP_GRANT.keys, "pass the `keys` of the grant"),
    ]
    for keys, remedy in cases:
        with pytest.raises(TypeError, match=remedy):
            guard.raise_floor(keys, 1)
    assert {guard.highest(each) for each in ("k", *HTTP_GRANT)} == {None}


def test_mapping_from_lock_keys_raises_their_floors(guard: Guard) -> None:
    fences: Any = {"orders/1": 3, "orders/2": 3}
    guard.raise_floor(fences, 3)
    assert [guard.highest(each) for each in fences] == [3, 3]


def test_any_other_iterable_of_lock_keys_raises_their_floors(guard: Guard) -> None:
    keys = ["token", "fence"]
    forms: list[Any] = [keys, tuple(keys), set(keys), iter(keys), dict.fromkeys(keys).keys()]
    for fence, form in enumerate(forms, start=1):
        guard.raise_floor(form, fence)
        assert [guard.highest(each) for each in keys] == [fence, fence]
