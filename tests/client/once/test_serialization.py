"""Tests that results of `once` keep their types when they are read back, and that argument digests are stable."""

from __future__ import annotations

import enum
import hashlib
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from functools import partial
from typing import Any, Generic, Literal, NamedTuple, NewType, TypedDict, TypeVar
from uuid import UUID

import attrs
import msgspec
import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from holdfast.locks.keys.key_templates import KeyTemplates
from holdfast.once.serialization.digest import ArgumentHasher
from holdfast.once.serialization.results import CONVERSION_ERRORS, ResultCodec

T = TypeVar("T")
ChargeId = NewType("ChargeId", str)


class Status(enum.StrEnum):
    PAID = "paid"


@dataclass(frozen=True, slots=True)
class Receipt:
    id: ChargeId
    amount: Decimal
    status: Literal[Status.PAID] = Status.PAID
    extra: dict = field(default_factory=dict)
    parent: Receipt | None = None


@dataclass
class Refund:
    id: str
    amount: Decimal


@dataclass
class Page(Generic[T]):
    items: list[T]


@dataclass
class Cents:
    amount: int

    def __post_init__(self):
        self.amount *= 100


class Pair(NamedTuple):
    id: str
    at: datetime


class Row(TypedDict):
    refund: Refund


class Model(pydantic.BaseModel):
    amount: Decimal
    extra: dict = {}


class Envelope(pydantic.BaseModel, Generic[T]):
    item: T
    link: pydantic.HttpUrl
    at: pydantic.AwareDatetime


@dataclass
class PartialRefund(Refund):
    rest: int


class RefundPage(Page[Refund]): ...


class Struct(msgspec.Struct):
    value: Any


@attrs.define
class Attrs:
    value: Any


TEN = Decimal("10.00")
NOON = datetime(2026, 1, 1, 12, tzinfo=UTC)
SCALARS = (
    st.none()
    | st.booleans()
    | st.integers()
    | st.text(max_size=5)
    | st.just("$holdfast")
    | st.floats(allow_nan=False)
    | st.decimals(allow_nan=False, places=2)
    | st.binary(max_size=5)
    | st.uuids()
    | st.dates()
    | st.timedeltas()
)
VALUES = st.recursive(
    SCALARS,
    lambda inner: (
        st.lists(inner)
        | st.tuples(inner, inner)
        | st.dictionaries(SCALARS, inner)
        | st.sets(SCALARS, max_size=1)
    ),
    max_leaves=8,
)


@pytest.mark.slow
@settings(derandomize=True, max_examples=300, deadline=None)
@given(
    VALUES, st.sampled_from([Any, dict, str, float, Receipt, dict[str, float], list[int] | None])
)
def test_plain_data_keeps_its_types_under_any_annotation(value, annotation):
    text = ResultCodec(annotation, {}).encode(value)
    assert repr(ResultCodec(annotation, {}).decode(text)) == repr(value)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Receipt, Receipt("c", TEN, parent=Receipt("b", TEN))),
        (Receipt, Receipt("c", TEN, extra={1: (TEN, NOON)})),
        (Receipt | Refund, Refund("r", TEN)),
        (list[Receipt | Refund], [Refund("r", TEN), Receipt("c", TEN)]),
        (Page[Refund], Page([Refund("r", TEN)])),
        (Cents, Cents(5)),
        (Pair, Pair("c", NOON)),
        (Row, {"refund": Refund("r", TEN)}),
        (Status, Status.PAID),
        (Model, Model(amount=TEN)),
        (Model, Model(amount=TEN, extra={"fee": TEN})),
        (
            Envelope[Refund],
            Envelope[Refund](
                item=Refund("r", TEN), link="https://example.com/", at=NOON.isoformat()
            ),
        ),
        (Refund, PartialRefund("r", TEN, 1)),
        (RefundPage, RefundPage([Refund("r", TEN)])),
        (Struct, Struct(TEN)),
        (Attrs, Attrs(TEN)),
        (tuple[int, ...], (1, 2)),
        (Any, {"$holdfast": 1}),
    ],
)
def test_annotated_classes_are_restored(annotation, value):
    copy = ResultCodec(annotation, {}).decode(ResultCodec(annotation, {}).encode(value))
    assert (copy, repr(copy)) == (value, repr(value))


@pytest.mark.parametrize(
    ("annotation", "value", "text"),
    [
        (Refund, Refund("r", TEN), '{"id":"r","amount":"10.00"}'),
        (dict, {"fee": TEN}, '{"$holdfast":["dict",[["fee",["Decimal","10.00"]]]]}'),
        (Any, None, "null"),
    ],
)
def test_results_encode_to_and_decode_from_the_expected_stored_text(annotation, value, text):
    codec = ResultCodec(annotation, {})
    assert (codec.encode(value), codec.decode(text)) == (text, value)


@pytest.mark.parametrize(
    "value", [object(), Refund("r", TEN), {"s": Status.PAID}, "ü" * 2048, "\ud800", iter([])]
)
def test_value_that_cannot_round_trip_is_refused(value):
    with pytest.raises(CONVERSION_ERRORS):
        ResultCodec(Any, {}).encode(value)


def test_a_changed_annotation_does_not_change_a_stored_result():
    later = make_dataclass("Cents", [("note", str, "")], bases=(Cents,))
    assert vars(ResultCodec(later, {}).decode(ResultCodec(Cents, {}).encode(Cents(10)))) == {
        "amount": 1000,
        "note": "",
    }
    declined, twin = make_dataclass("Declined", ["id"]), make_dataclass("Twin", ["id"])
    refund = Refund("r", TEN)
    assert (
        ResultCodec(declined | Refund, {}).decode(ResultCodec(Refund, {}).encode(refund)) == refund
    )
    assert ResultCodec(twin | declined, {}).decode(
        ResultCodec(declined | twin, {}).encode(declined(1))
    ) == declined(1)


def test_argument_digest_includes_keywords_bound_by_functools_partial():
    def charge(amount): ...

    assert (
        digest(partial(charge, amount=10))
        == digest(charge, 10)
        != digest(partial(charge, amount=90))
    )


def digest(function, *args, payload=None, **kwargs):
    return ArgumentHasher(function, payload)(
        KeyTemplates(function, "k").bind_arguments(args, kwargs)
    )


def test_argument_digest_matches_a_fixed_reference_value():
    """The hash of a `once` function's arguments must never change between Holdfast versions.

    It is stored with each result, so after a change, duplicate calls would be rejected as having different arguments.
    """
    value = {
        "z": [None, True, 1.5, TEN, b"\1", {2, 1}],
        "t": (NOON, NOON.date(), timedelta(seconds=1)),
    }
    text = (
        "a={s1:t[t2026-01-01T12:00:00+00:00;t2026-01-01;p1000000;]"
        "s1:z[None;True;f0x1.8000000000000p+0;d1E+1;b01;<i1;i2;>]}b=s1:é"
    )
    assert digest(lambda b, a: None, "é", value) == hashlib.sha256(text.encode()).hexdigest()[:32]


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ({"a": 1, "b": 2}, {"b": 2, "a": 1}),
        ([1], (1,)),
        (TEN, Decimal(10)),
        (UUID(int=1), str(UUID(int=1))),
        (Status.PAID, "paid"),
        (NOON, NOON.astimezone(timezone(timedelta(hours=2)))),
        (Refund("r", TEN), {"id": "r", "amount": TEN}),
    ],
)
def test_equivalent_arguments_have_one_digest(first, second):
    assert digest(lambda a: None, first) == digest(lambda a: None, a=second)


def test_different_arguments_have_different_digests():
    values = [1, 1.0, "1", True, None, "", [], {}, ["a", "b"], ["ab"], [[], []], [[[]]]]
    values += [Decimal(10**40), Decimal(10**40 + 1)]
    assert len({digest(lambda a: None, each) for each in values}) == len(values)


def test_digest_ignores_unselected_arguments_and_those_equal_to_their_default():
    def later(self, a, *args, limit=TEN, **kwargs): ...

    first = digest(lambda a: None, 1)
    assert digest(later, object(), 1) == digest(later, None, 1, limit=Decimal(10)) == first
    assert first not in (
        digest(later, None, 1, limit=5),
        digest(later, None, 1, 2),
        digest(later, None, 1, b=2),
    )
    assert digest(later, None, 1, limit=5, payload="a") == first
    assert digest(later, None, Refund("r", 1), payload="a.id") == digest(
        later, None, Refund("r", 2), payload="a.id"
    )
