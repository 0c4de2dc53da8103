"""Tests that a template warns of a value whose equal twin takes another lock, and that its remedy gives both one key."""

import enum
import re
from collections import OrderedDict
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from pathlib import PurePosixPath
from typing import Annotated, Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

import holdfast
from holdfast.keys import key_twins
from holdfast.keys.key_templates import KeyTemplates

BERLIN, PLUS_ONE = ZoneInfo("Europe/Berlin"), timezone(timedelta(hours=1))
Region = enum.Enum("Region", {"EU": "eu"}, type=str)
Level = enum.Enum("Level", {"LOW": 1}, type=int)
Rate = enum.Enum("Rate", {"FULL": 1.0}, type=float)


class OrderId(int):
    def __str__(self):
        return f"order-{int(self)}"


class Token(str):
    __slots__ = ()

    def __str__(self):
        return self[:4]


class Moment(datetime):
    def __str__(self):
        return self.isoformat()


class Day(date):
    def __str__(self):
        return self.strftime("%d.%m.%Y")


class Hour(time):
    def __str__(self):
        return self.strftime("%H h")


class Seat(NamedTuple):
    row: int


@dataclass
class Price:
    amount: Any
    cost: Any = field(default=None, repr=False)


class Model(pydantic.BaseModel):
    amount: Decimal


SCALAR_TWINS = [
    (Region.EU, "eu"),
    (Level.LOW, 1),
    (Rate.FULL, 1),
    (datetime(2030, 1, 7, 10, tzinfo=BERLIN), datetime(2030, 1, 7, 9, tzinfo=UTC)),
    (time(10, tzinfo=PLUS_ONE), time(9, tzinfo=UTC)),
    (Decimal("1001.00"), Decimal(1001)),
    (Decimal("1E+3"), 1000),
    (Decimal("19.90"), Decimal("19.9")),
    (Decimal("-0"), 0),
    (1.0, 1),
    (-0.0, 0),
    (1e16, 10**16),
    (True, 1),
    (OrderId(7), 7),
    (Fraction(1, 2), 0.5),
    (Moment(2030, 1, 7, tzinfo=UTC), datetime(2030, 1, 7, tzinfo=UTC)),
    (Moment(2030, 1, 7, 10, tzinfo=BERLIN), datetime(2030, 1, 7, 9, tzinfo=UTC)),
    (Moment.fromisoformat("2030-01-07T10:00"), datetime.fromisoformat("2030-01-07T10:00")),
    (Day(2030, 1, 7), date(2030, 1, 7)),
    (Hour(10), time(10)),
]
COMPOSITE_TWINS = [
    ((1.0, "a"), (1, "a")),
    ([Region.EU], ["eu"]),
    (Seat(3), (3,)),
    (frozenset({1}), {1}),
    ({"b": 1, "a": 2}, {"a": 2, "b": 1}),
    (OrderedDict(a=1), {"a": 1}),
    (Price(Decimal("1.50")), Price(Decimal("1.5"))),
    (Model(amount=Decimal("1.50")), Model(amount=Decimal("1.5"))),
]
WITHOUT_TWIN = [
    UUID(int=7),
    date(2030, 1, 7),
    datetime.fromisoformat("2030-01-07T10:00"),
    datetime(2030, 1, 7, tzinfo=ZoneInfo("Europe/London")),
    datetime.min.replace(tzinfo=PLUS_ONE),  # it has no form in UTC
    time(10, tzinfo=BERLIN),  # without a date, it has no offset
    timedelta(hours=25),
    0.5,
    Fraction(1, 3),
    Fraction(10**30),
    float("inf"),
    Decimal(1000),
    Decimal(10**30),
    Decimal("1E-7"),
    Decimal("Infinity"),
    enum.StrEnum("Text", ["eu"]).eu,
    enum.IntEnum("Number", ["low"]).low,
    enum.Enum("Plain", {"FULL": 1.0}).FULL,
    PurePosixPath("a/b"),
    ("a", True),
    Price(3, cost=Decimal("1.50")),
]


@pytest.fixture(autouse=True)
def nothing_reported(monkeypatch):
    monkeypatch.setattr(key_twins, "_reported", set())


def render(value, template="{value}"):
    return KeyTemplates(lambda value: None, template)((value,), {})[0]


@pytest.mark.parametrize(("value", "twin"), SCALAR_TWINS + COMPOSITE_TWINS, ids=repr)
def test_value_with_a_twin_keeps_its_key_and_is_logged_once_with_both_texts(value, twin, caplog):
    assert value == twin
    assert (render(twin), caplog.messages) == (str(twin), [])
    assert [render(value), render(value)] == [str(value)] * 2
    (message,) = caplog.messages
    assert f"{{value}} as {str(value)!r}, but an equal value as {str(twin)!r}" in message


@pytest.mark.parametrize(("value", "twin"), SCALAR_TWINS, ids=repr)
def test_each_remedy_in_the_warning_gives_the_key_of_the_twin(value, twin, caplog):
    render(value)
    (message,) = caplog.messages
    key_twins._reported.clear()
    names = {"value": value, "UTC": UTC, "datetime": datetime, "date": date}
    keys = [render(value, each) for each in re.findall(r"write (\{.*?\})", message)]
    keys += [render(eval(each, names)) for each in re.findall(r"pass `(.*?)`", message)]  # noqa: S307 - our own text
    assert set(keys) == {render(twin)}
    assert caplog.messages == [message]


@pytest.mark.parametrize("value", WITHOUT_TWIN, ids=repr)
def test_value_in_its_plain_form_is_silent(value, caplog):
    assert (render(value), caplog.messages) == (str(value), [])


@given(st.integers(-(10**9), 10**9), st.integers(-9, 9), st.integers(1, 9))
def test_of_two_equal_numbers_with_different_keys_one_is_reported(digits, exponent, zeros):
    number = Decimal(f"{digits}E{exponent}")
    forms = [number, Decimal(f"{digits}{'0' * zeros}E{exponent - zeros}"), int(number)]
    silent_keys = set()
    for form in (each for each in forms if each == number):
        key_twins._reported.clear()
        key = render(form)
        if not key_twins._reported:
            silent_keys.add(key)
    assert len(silent_keys) <= 1


@pytest.mark.parametrize(
    ("annotation", "is_logged"),
    [
        (bool, False),
        ("bool | None", False),
        (Annotated[bool, "query"], False),
        (int, True),
        (bool | int, True),
    ],
)
def test_bool_is_logged_only_where_a_number_may_take_its_place(annotation, is_logged, caplog):
    def work(flag, event, dry_run=False):
        pass

    work.__annotations__ = {"flag": annotation}
    templates = KeyTemplates(work, "{flag}/{event.live}/{dry_run}")
    assert templates((True, {"live": True}), {}) == ["True/True/False"]
    assert len(caplog.messages) == is_logged


def test_warning_does_not_reveal_what_the_text_of_a_value_leaves_out(caplog):
    assert render(Token("tok_made-up-secret")) == "tok_"
    assert "an equal value as another text" in caplog.text
    assert "secret" not in caplog.text


def test_each_placeholder_of_each_function_is_logged(caplog):
    def first(one, two):
        pass

    def second(one, two):
        pass

    for function in (first, second, first):
        KeyTemplates(function, ["a/{one}", "b/{one}/{two}"])((1.0, 2.0), {})
    assert len(caplog.messages) == 4


@pytest.mark.parametrize("way", ["locked", "once", "payment"])
def test_every_template_of_a_plain_lock_warns_but_the_key_of_once_does_not(
    holdfast_cluster, way, caplog
):
    hf, held = holdfast_cluster.connect_sync(), []
    own, lock = "work/{number}", "stock/{region}"
    decorate = {
        "locked": lambda: hf.locked(lock),
        "once": lambda: hf.once(own, lock=lock),
        "payment": lambda: hf.payment(
            own, lock=lock, find=lambda *_: None, book=lambda *_, **__: None, resend_for=0
        ),
    }[way]()

    @decorate
    def work(number: Decimal, region: Region):
        held.extend(holdfast.current_grant().keys)
        return holdfast.Paid("charge") if way == "payment" else None

    work(Decimal("1.0"), Region.EU)
    assert held[-1] == "stock/Region.EU"
    assert ["write {region.value}" in each for each in caplog.messages] == [True]
