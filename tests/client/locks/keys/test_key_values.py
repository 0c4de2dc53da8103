"""Tests that a value may become part of a lock key only if its text identifies the value."""

from __future__ import annotations

import enum
from collections import OrderedDict, deque
from dataclasses import dataclass, field
from datetime import date
from decimal import Decimal
from pathlib import PurePosixPath
from types import MappingProxyType, SimpleNamespace
from typing import Any
from unittest.mock import Mock
from uuid import UUID

import attrs
import msgspec
import pydantic
import pytest

import holdfast
from holdfast.locks.keys.key_templates import KeyTemplates, canonical_key_text

HIDDEN = "made-up-secret"


@dataclass
class Record:
    value: Any


@attrs.define
class Attrs:
    value: Any


class Struct(msgspec.Struct):
    value: Any


class Model(pydantic.BaseModel):
    value: Any


@dataclass
class Customer:
    value: Any = field(repr=False)

    def __str__(self) -> str:
        return "financial-7"


class Masked(str):
    __slots__ = ()

    def __repr__(self) -> str:
        return "<redacted>"

    __str__ = __repr__


class Handle:
    def __repr__(self) -> str:
        return f"Handle#{id(self):X}"


class SortedSet(frozenset):
    def __str__(self) -> str:
        return "+".join(sorted(self))


UNSTABLE = [
    (pydantic.SecretStr(HIDDEN), "secret"),
    (pydantic.SecretBytes(HIDDEN.encode()), "secret"),
    (pydantic.Secret(HIDDEN), "secret"),
    (Masked(HIDDEN), "secret"),
    (object(), "address"),
    (lambda: None, "address"),
    (iter([1]), "address"),
    ({}.get, "address"),
    (Handle(), "address"),
    (Mock(), "address"),
    ({"a", "b"}, "set"),
    (frozenset({0, 8}), "set"),
    (float("nan"), "NaN"),
    (Decimal("sNaN"), "NaN"),
    (complex("nan"), "NaN"),
]
HOLDERS = [
    lambda it: it,
    lambda it: (1, [it]),
    lambda it: {"a": it},
    lambda it: deque([OrderedDict(a=it)]),
    lambda it: MappingProxyType({"a": it}),
    lambda it: SimpleNamespace(a=it),
    lambda it: Record(Attrs(it)),
    Struct,
    lambda it: Model(value=Model(value=Model(value=it))),
]


def render(value: object, to_text: Any = str) -> str:
    return KeyTemplates(lambda value: None, "{value}", to_text)((value,), {})[0]


@pytest.mark.parametrize(
    ("value", "reason"), UNSTABLE, ids=[type(it).__name__ for it, _ in UNSTABLE]
)
def test_value_without_deterministic_string_form_is_refused_in_a_key_even_when_nested(
    value, reason
):
    for hold in HOLDERS:
        for to_text in (str, canonical_key_text):
            with pytest.raises(ValueError, match=f"^value .*{reason}") as refused:
                render(hold(value), to_text)
            assert HIDDEN not in str(refused.value)
    assert render(Customer(value)) == "financial-7"


def test_enum_with_nondeterministic_value_is_refused_only_if_the_key_uses_that_value():
    member = enum.Enum("Kind", {"CARD": object()}).CARD
    assert render(member) == "Kind.CARD"
    with pytest.raises(ValueError, match="address"):
        render(member, canonical_key_text)


@pytest.mark.parametrize(
    "value",
    [
        7,
        1.5,
        float("inf"),
        Decimal("1.50"),
        UUID(int=1),
        date(2026, 1, 1),
        PurePosixPath("a/***"),
        "nan",
        "**********",
        ("card ****", "wallet at 0x12345678", None),
        {"a": 1, "b": 2},
        {"a"},
        SortedSet("ab"),
        Record(Model(value=1)),
        int,
    ],
    ids=str,
)
def test_deterministic_value_appears_in_lock_key_as_its_str(value):
    assert render(value) == str(value)


def test_value_that_refers_to_itself_is_accepted():
    value: list[Any] = [1]
    value.append(value)
    assert render(value) == "[1, [...]]"


def test_decorators_refuse_secret_key_value_before_locking(holdfast_cluster):
    hf: holdfast.Client = holdfast_cluster.connect_sync()
    for decorate in (hf.locked("{card}"), hf.once("{card}"), hf.once("k", lock="{card}")):
        with pytest.raises(ValueError, match="card is a secret"):
            decorate(lambda card: pytest.fail("the body ran"))(pydantic.SecretStr(HIDDEN))
    assert [*hf.history("k"), *hf.history("**********")] == []
