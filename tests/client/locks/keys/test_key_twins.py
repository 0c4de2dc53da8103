"""Tests that calls with equal arguments exclude each other, and that each still locks the key that an f-string would give."""

import asyncio
import enum
import pickle
from collections import OrderedDict, UserDict
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from functools import partial
from pathlib import PurePosixPath
from typing import Any, NamedTuple
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st
from sqlalchemy.orm import Session

import holdfast
from holdfast.locks.keys.key_templates import KeyTemplates
from kit.waiting import block_until, until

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


@dataclass
class Host:
    name: str
    load: float

    def __str__(self):
        return self.name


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
    (Decimal(2**-20), 2**-20),
    (Decimal("Infinity"), float("inf")),
    (Fraction(1, 10), Decimal("0.1")),
    (complex(1, 0), 1),
    (Decimal("0E-999999999"), 0),
    (Decimal("1.0E+999999999"), Decimal("1E+999999999")),
]
COMPOSITE_TWINS = [
    (Seat(3), (3,)),
    ([Seat(3)], [(3,)]),
    (frozenset({1}), {1}),
    ({"b": 1, "a": 2}, {"a": 2, "b": 1}),
    (OrderedDict(a=1), {"a": 1}),
    (UserDict(b=1, a=2), {"a": 2, "b": 1}),
    (("True", True), ("True", 1)),
    ((Decimal(1), 2), (1, 2)),
    (Price(Decimal("1.5")), Price(1.5)),
]
WITHOUT_PLAIN_TEXT = [
    (1.0, "a"),
    [Region.EU],
    {"at": datetime(2030, 1, 7, 10, tzinfo=BERLIN)},
    Price(Decimal("1.50")),
    Model(amount=Decimal("1.50")),
    Host("web-1.0.example", load=1.0),
    Token("tok_made-up-secret"),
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
    enum.Enum("Blank", {"NONE": ""}, type=str).NONE,
    type("Name", (str,), {})("ada"),
    enum.StrEnum("Text", ["eu"]).eu,
    enum.IntEnum("Number", ["low"]).low,
    enum.Enum("Plain", {"FULL": 1.0}).FULL,
    (enum.Enum("Plain", {"FULL": 1.0}).FULL, 2),
    PurePosixPath("a/b"),
    ("a", 1, 0.5, Decimal("0.1"), date(2030, 1, 7)),
    Price(3, cost=Decimal("1.50")),
    Host("10.0.0.1", load=0.0),
    Host("2.1.0", load=1.0),
    Host("web-1.0.3", load=1.0),
]


def render(*values, template="{value}"):
    templates = KeyTemplates(lambda value, other=None: None, template)
    return templates.render_with_twins(templates.bind_arguments(values, {}))


@pytest.mark.parametrize(("value", "twin"), SCALAR_TWINS + COMPOSITE_TWINS, ids=repr)
def test_value_gives_its_printed_key_and_then_that_of_its_plain_form(value, twin):
    assert value == twin
    assert render(twin) == (str(twin),)
    assert render(value) == (str(value), str(twin))


@pytest.mark.parametrize("value", WITHOUT_TWIN, ids=repr)
def test_value_in_its_plain_form_gives_one_key(value):
    assert render(value) == (str(value),)


@pytest.mark.parametrize("value", WITHOUT_PLAIN_TEXT, ids=type)
def test_value_without_a_plain_text_is_refused_and_not_quoted(value):
    with pytest.raises(ValueError, match=r"^value .*different locks; ") as refused:
        render(value)
    assert "tok_" not in str(refused.value)


@given(st.integers(-(10**9), 10**9), st.integers(-9, 9), st.integers(0, 40), st.integers(1, 9))
def test_numbers_have_the_same_twin_exactly_if_they_are_equal(digits, tens, halvings, zeros):
    ratio = digits * Fraction(10) ** tens / 2**halvings
    scaled, exponent = digits * 5**halvings, tens - halvings
    forms = [
        ratio,
        int(ratio),
        float(ratio),
        Decimal(f"{scaled}E{exponent}"),
        Decimal(f"{scaled}{'0' * zeros}E{exponent - zeros}"),
    ]
    for one in forms:
        for other in forms:
            if one == other:
                assert render(one)[-1] == render(other)[-1]
            elif float not in (type(one), type(other)):  # 0.1 prints like Decimal("0.1")
                assert render(one)[-1] != render(other)[-1]


def test_twin_that_is_too_long_for_a_key_is_shortened_alike_for_equal_values():
    (_, twin), (_, same), (_, other) = (
        render(Decimal(each)) for each in ("1E+600", "1.0E+600", "1E+601")
    )
    assert twin == same != other
    assert len(twin) == 512


def test_each_template_gets_one_twin_with_all_its_values_plain():
    keys = render(1.0, Region.EU, template=["{value}/{other}", "fixed", "{other}"])
    assert keys == ("1.0/Region.EU", "fixed", "Region.EU", "1/eu", "eu")
    assert pickle.loads(pickle.dumps(keys)) == keys  # noqa: S301 - our own data


@pytest.fixture(params=["memory://{name}", "sqlite:///{folder}/locks.db"], ids=["memory", "sqlite"])
def clients(request, tmp_path):
    address = request.param.format(name=uuid4().hex, folder=tmp_path)
    with holdfast.connect_sync(address) as hf, holdfast.connect_sync(address) as rival:
        yield hf, rival


@pytest.fixture
async def client():
    async with holdfast.connect(f"memory://{uuid4().hex}") as connected:
        yield connected


def under(hf, number, work=holdfast.current_grant, templates="orders/{number}", **options):
    return hf.locked(templates, **options)(lambda number: work())(number)


@pytest.mark.parametrize("options", [{}, {"mode": "shared", "limit": 1}], ids=["lock", "permit"])
def test_equal_arguments_and_the_printed_key_are_excluded(clients, options):
    hf, rival = clients
    for held, asked in [(1.0, 1), (1, 1.0), (1.0, Decimal("1.00")), (1.0, "1.0")]:
        with pytest.raises(holdfast.NotAcquired):
            under(hf, held, lambda asked=asked: under(rival, asked, **options), **options)
    assert under(hf, 1.0, lambda: under(rival, 2.0, **options), **options).key == "orders/2.0"
    assert hf.list_locks().locks == ()


async def test_asynchronous_call_locks_and_completes_both_keys(client):
    @client.locked("orders/{number}")
    async def ship(number):
        await holdfast.current_grant().complete("shipped", retain=60)

    await ship(1.0)
    with pytest.raises(holdfast.AlreadyDone):
        await ship(1)


def test_key_is_completed_with_its_twin_and_without_the_other_keys(clients):
    hf, _ = clients

    def complete(**keywords):
        return lambda: holdfast.current_grant().complete("shipped", retain=60, **keywords)

    several = ["orders/{number}", "customers/{number}"]
    under(hf, 1.0, complete())
    with pytest.raises(TypeError, match="needs key="):
        under(hf, 2.0, complete(), several)
    under(hf, 2.0, complete(key="orders/2.0"), several)
    done = [each.key for each in hf.all_closures()]
    assert done == ["orders/1", "orders/1.0", "orders/2", "orders/2.0"]


def test_reader_has_the_fence_of_its_printed_key(clients):
    hf, rival = clients
    with rival.shared("orders/1.0") as earlier:
        grant = under(hf, 1.0, mode="shared")
    assert grant.fence == earlier.fence != grant.fences["orders/1"]


@pytest.mark.parametrize(
    "options", [{"reentrant": True}, {"mode": "shared"}], ids=["reentrant", "reader"]
)
def test_nested_call_with_an_equal_argument_runs_under_its_printed_key(clients, options):
    hf, rival = clients
    for outer, inner in [(1.0, 1.0), (1.0, 1), (1, 1.0), ("1.0", 1.0), (1.0, Decimal("1.00"))]:
        is_held = partial(rival.is_locked, f"orders/{inner}")
        assert under(hf, outer, partial(under, hf, inner, is_held, **options), **options)
        assert hf.list_locks().locks == ()


@pytest.mark.parametrize(("outer", "inner"), [("1.0", 1.0), (1.0, 1.0), (1.0, 1)])
@pytest.mark.parametrize(
    "options", [{"reentrant": True}, {"mode": "shared"}], ids=["reentrant", "reader"]
)
async def test_nested_call_passes_a_writer_that_waits_for_its_outer_lock(
    client, outer, inner, options
):
    @client.locked("orders/{number}", wait=None, **options)
    async def nest(number, work):
        return await work()

    @client.locked("orders/{number}", wait=None)
    async def write(number):
        pass

    async def list_waiters():
        return (await client.read_lock(f"orders/{outer}")).waiters

    async def nest_behind_a_writer():
        writer = asyncio.create_task(write(1.0))
        await until(list_waiters)
        assert await nest(inner, list_waiters)
        return [writer]

    async with asyncio.timeout(30):
        await asyncio.gather(*await nest(outer, nest_behind_a_writer))


@pytest.mark.parametrize(
    "options", [{"reentrant": True}, {"mode": "shared"}], ids=["reentrant", "reader"]
)
def test_nested_call_never_runs_without_its_printed_key(clients, options):
    """The waiter does not wait for the outer lock, so it could get the printed key while the nested call runs."""
    hf, rival = clients
    with ThreadPoolExecutor(1) as pool, hf.lock("busy"):
        waiter = pool.submit(under, rival, 0, templates=["orders/1.0", "busy"], wait=30)
        block_until(lambda: hf.read_lock("orders/1.0").waiters)
        with pytest.raises(holdfast.NotAcquired):
            under(hf, 1, partial(under, hf, 1.0, **options), **options)
    assert waiter.result().key == "orders/1.0"


@pytest.mark.parametrize("templates", ["orders/{number}", ["orders/{number}", "lines/{number}"]])
def test_transaction_that_has_the_printed_key_passes_a_waiter_for_the_twin(clients, templates):
    hf, rival = clients
    with ThreadPoolExecutor(1) as pool, Session() as session, session.begin():
        with hf.lock("orders/1.0", transaction=session):
            waiter = pool.submit(under, rival, 1.0, wait=30)
        block_until(lambda: hf.read_lock("orders/1").waiters)
        assert under(hf, 1.0, templates=templates, transaction=session).key == "orders/1.0"
        assert not waiter.done()
    assert waiter.result().key == "orders/1.0"


def test_transaction_that_has_the_printed_key_still_needs_the_twin(clients):
    hf, rival = clients
    with Session() as session, session.begin(), hf.lock("orders/1.0", transaction=session):
        with rival.lock("orders/1"), pytest.raises(holdfast.NotAcquired):
            under(hf, 1.0, transaction=session)
        assert under(hf, 1.0, partial(rival.is_locked, "orders/1"), transaction=session)


def test_call_whose_twins_exceed_the_limit_of_a_request_is_told_so(clients):
    hf, _ = clients
    templates = [f"{each}/{{number}}" for each in range(33)]
    assert len(under(hf, 1, templates=templates).keys) == 33
    with pytest.raises(holdfast.BadRequest, match="more than 64 keys, because 33 of them"):
        under(hf, 1.0, templates=templates)


@pytest.mark.parametrize("way", ["once", "payment"])
def test_further_key_of_a_handler_has_a_twin_and_its_own_key_has_none(holdfast_cluster, way):
    hf, held = holdfast_cluster.connect_sync(), []
    own, lock = "work/{number}", "stock/{region}"
    decorate = {
        "once": lambda: hf.once(own, lock=lock),
        "payment": lambda: hf.payment(
            own, lock=lock, find=lambda *_: None, book=lambda *_, **__: None, resend_for=0
        ),
    }[way]()

    @decorate
    def work(number: float, region: Region):
        held.extend(holdfast.current_grant().keys)
        return holdfast.Paid("charge") if way == "payment" else None

    work(1.0, Region.EU)
    assert held == ["work/1.0", "stock/Region.EU", "stock/eu"]
    assert [each.key for each in hf.all_closures()] == ["work/1.0"]
