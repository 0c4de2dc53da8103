"""Tests that `once` returns every value of a supported return type to duplicate calls, and rejects other types early."""

import collections
import dataclasses
import enum
import ipaddress
import itertools
import re
import types
import typing
from collections import abc
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from fractions import Fraction
from pathlib import Path
from typing import Annotated, Any, Generic, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import BaseModel, ConfigDict, Field
from pydantic_core import core_schema

from holdfast.once.serialization.results import ResultCodec

T = TypeVar("T")
TEN = Decimal("10.00")
LOSSY = {"fee": TEN}
"""Plain JSON would turn its Decimal into text, so a record with it needs the tagged form."""
HIDDEN = "made-up-secret"
NUMBERS = itertools.count()


def round_trip(annotation, value):
    """Encode `value`, and decode it with a second codec, as a duplicate call in another process would."""
    text = ResultCodec(annotation, {}).encode(value)
    assert HIDDEN not in text
    return ResultCodec(annotation, {}).decode(text)


class Colour(enum.Enum):
    RED = 1
    PAIR = (1, "a")


class Right(enum.Flag):
    READ = 1
    WRITE = 2


@dataclasses.dataclass(frozen=True)
class Box(Generic[T]):
    item: T


class ModelBox(BaseModel, Generic[T]):
    item: T


TEXT = st.text(max_size=4)
DECIMALS = st.decimals(allow_nan=False, allow_infinity=False, places=2, min_value=-9, max_value=9)
LEAVES = [
    (int, st.integers()),
    (str, TEXT),
    (bool, st.booleans()),
    (float, st.floats(allow_nan=False)),
    (bytes, st.binary(max_size=3)),
    (Decimal, DECIMALS),
    (UUID, st.uuids()),
    (
        datetime,
        st.datetimes(timezones=st.sampled_from([None, UTC])).map(lambda it: it.replace(fold=0)),
    ),
    (timedelta, st.timedeltas()),
    (Colour, st.sampled_from(Colour)),
    (Right, st.sampled_from([Right(0), Right.READ | Right.WRITE])),
    (typing.Literal["a", 1], st.sampled_from(["a", 1])),
    (Any, st.sampled_from([LOSSY, (1, b"\xff"), None, {1: {2}}])),
    (Path, st.sampled_from([Path("/a/b"), Path()])),
    (ipaddress.IPv4Address, st.ip_addresses(v=4)),
    (pydantic.IPvAnyNetwork, st.just(ipaddress.ip_network("2001:db8::/32"))),
    (pydantic.HttpUrl, st.just(pydantic.HttpUrl("https://example.com/a?b=1"))),
    (Fraction, st.fractions(max_denominator=9)),
]


def _wrap(draw, hint, values):
    """Return an annotation that contains `hint`, and a strategy for its values."""
    other, others = draw(st.sampled_from(LEAVES))
    lists = st.lists(values, max_size=2)
    return draw(
        st.sampled_from(
            [
                (list[hint], lists),
                (tuple[hint, ...], lists.map(tuple)),
                (abc.Sequence[hint], lists),
                (collections.deque[hint], lists.map(collections.deque)),
                (dict[int, hint], st.dictionaries(st.integers(0, 3), values, max_size=2)),
                (typing.Optional[hint], st.none() | values),  # noqa: UP045 - `hint` may lack `|`
                (typing.Union[hint, other], values | others),  # noqa: UP007 - as above
                (Box[hint], values.map(Box)),
                (ModelBox[hint], values.map(lambda item: ModelBox.model_construct(item=item))),
            ]
        )
    )


def _double(amount):
    """Double an odd amount and raise for an even one, so that applying the conversion twice is detected."""
    if amount % 2 == 0:
        raise RuntimeError("converted twice")
    return amount * 2


def _field_type(hint):
    """Return the pydantic field type for `hint`, with validation turned off for nested records.

    Validating a nested record would run its conversions again, and pydantic rebuilds generic records.
    """
    is_nested = "Record" in repr(hint) or "Box" in repr(hint)
    return pydantic.SkipValidation[hint] if is_nested else hint


def _make_dataclass(draw, name, hints):
    def post_init(self, seed):
        object.__setattr__(self, "cents", _double(self.cents))
        object.__setattr__(self, "derived", seed)

    flags = {each: draw(st.booleans()) for each in ("frozen", "slots", "kw_only")}
    fields = [
        *hints.items(),
        ("cents", int),
        ("seed", dataclasses.InitVar[int]),
        ("derived", int, dataclasses.field(init=False)),
    ]
    kind = dataclasses.make_dataclass(name, fields, namespace={"__post_init__": post_init}, **flags)
    return kind, lambda values: kind(**values, cents=3, seed=7)


def _make_attrs(draw, name, hints):
    flags = {each: draw(st.booleans()) for each in ("frozen", "slots", "kw_only")}
    converter = draw(st.sampled_from([_double, abs]))
    fields = {each: attrs.field(type=hint) for each, hint in hints.items()}
    fields["_cents"] = attrs.field(type=int, converter=converter)
    fields["renamed"] = attrs.field(type=int, alias="other", validator=attrs.validators.ge(0))
    fields["derived"] = attrs.field(
        init=False, default=attrs.Factory(lambda self: self.renamed + 1, takes_self=True)
    )
    kind = attrs.make_class(name, fields, **flags)
    return kind, lambda values: kind(**values, cents=3, other=1)


def _make_struct(draw, name, hints):
    def post_init(self):
        msgspec.structs.force_setattr(self, "cents", _double(self.cents))

    options = ("frozen", "kw_only", "array_like", "omit_defaults", "tag", "forbid_unknown_fields")
    kind = msgspec.defstruct(
        name,
        [*hints.items(), ("cents", int), ("some_note", str | msgspec.UnsetType, msgspec.UNSET)],
        namespace={"__post_init__": post_init} if draw(st.booleans()) else {},
        rename=draw(st.sampled_from([None, "camel"])),
        **{each: draw(st.booleans()) for each in options},
    )
    return kind, lambda values: kind(**values, cents=3)


def _make_named_tuple(_draw, name, hints):
    kind = typing.NamedTuple(name, list(hints.items()))
    return kind, lambda values: kind(**values)


def _make_model(draw, name, hints):
    config = ConfigDict(
        frozen=draw(st.booleans()),
        strict=draw(st.booleans()),
        extra=draw(st.sampled_from(["ignore", "allow", "forbid"])),
        arbitrary_types_allowed=True,
    )

    class Base(BaseModel):
        model_config = config
        _cache: dict = pydantic.PrivateAttr(default_factory=dict)

        @pydantic.computed_field
        def total(self) -> int:
            return self.cents + 1

    alias = draw(st.sampled_from(["alias", "validation_alias", "serialization_alias"]))
    convert = pydantic.AfterValidator(draw(st.sampled_from([_double, abs])))
    fields = {each: (_field_type(hint), ...) for each, hint in hints.items()}
    if draw(st.booleans()):
        fields["token"] = (str, Field("", exclude=True))
    kind = pydantic.create_model(
        name, __base__=Base, cents=(Annotated[int, convert], Field(**{alias: "Cents"})), **fields
    )
    more = {"cents" if alias == "serialization_alias" else "Cents": 3}
    more |= {"unknown": LOSSY} if config["extra"] == "allow" else {}
    return kind, lambda values: kind(**values, **more)


def _make_pydantic_dataclass(draw, name, hints):
    annotations = {each: _field_type(hint) for each, hint in hints.items()}
    annotations["cents"] = Annotated[int, pydantic.AfterValidator(_double)]
    kind = pydantic.dataclasses.dataclass(
        type(name, (), {"__annotations__": annotations, "cents": Field(alias="Cents")}),
        config=ConfigDict(arbitrary_types_allowed=True),
        frozen=draw(st.booleans()),
    )
    return kind, lambda values: kind(**values, Cents=3)


def _make_root_model(_draw, name, hints):
    class Root(pydantic.RootModel):
        model_config = ConfigDict(arbitrary_types_allowed=True)
        root: _field_type(hints["f0"])

    Root.__name__ = Root.__qualname__ = name
    return Root, lambda values: Root(values["f0"])


MAKERS = [
    _make_dataclass,
    _make_attrs,
    _make_struct,
    _make_named_tuple,
    _make_model,
    _make_pydantic_dataclass,
    _make_root_model,
]


def draw_type(draw, depth):
    """Return a generated annotation, and a strategy for its values."""
    if depth == 0:
        return draw(st.sampled_from(LEAVES))
    parts = {}
    for at in range(draw(st.integers(1, 2))):
        part = draw_type(draw, draw(st.integers(0, depth - 1)))
        if draw(st.booleans()):
            try:
                part = _wrap(draw, *part)
            except pydantic.PydanticUserError:  # pydantic cannot make a ModelBox of this type
                part = list[part[0]], st.lists(part[1], max_size=2)
        parts[f"f{at}"] = part
    hints = {name: hint for name, (hint, _) in parts.items()}
    kind, build = draw(st.sampled_from(MAKERS))(draw, f"Record{next(NUMBERS)}", hints)
    values = st.fixed_dictionaries({name: each for name, (_, each) in parts.items()})
    return kind, values.map(build)


@pytest.mark.slow
@settings(derandomize=True, max_examples=200, deadline=None, database=None)
@given(st.data())
def test_value_of_generated_record_type_round_trips(data):
    annotation, values = draw_type(data.draw, 3)
    # Hypothesis cannot print a dataclass with an InitVar.
    value = data.draw(values.map(lambda it: types.SimpleNamespace(value=it))).value
    copy = round_trip(annotation, value)
    assert (copy, type(copy)) == (value, type(value))
    assert re.sub(r"TzInfo\(\w+\)", repr(UTC), repr(copy)) == repr(
        value
    )  # pydantic has its own UTC


class Money:
    """A plain class that pydantic cannot serialize without a user-supplied schema."""

    def __init__(self, cents):
        self.cents = cents

    def __eq__(self, other):
        return type(other) is type(self) and other.cents == self.cents

    __hash__ = None


class MoneyWithSchema(Money):
    @classmethod
    def __get_pydantic_core_schema__(cls, _source, _handler):
        return core_schema.no_info_plain_validator_function(
            lambda given: given if isinstance(given, cls) else cls(given),
            serialization=core_schema.plain_serializer_function_ser_schema(lambda it: it.cents),
        )


class MoneyWithoutSerializer(Money):
    @classmethod
    def __get_pydantic_core_schema__(cls, _source, _handler):
        return core_schema.is_instance_schema(cls)


def to_money(given):
    return given if isinstance(given, Money) else Money(given)


WRITE_MONEY = pydantic.PlainSerializer(lambda it: it.cents)
AnnotatedMoney = Annotated[Money, pydantic.BeforeValidator(to_money), WRITE_MONEY]


def model_with(hint, default=..., **config):
    return pydantic.create_model(
        "Holder",
        __config__=ConfigDict(arbitrary_types_allowed=True, **config),
        value=(hint, default),
        extra=(dict, {}),
    )


@pytest.mark.parametrize("extra", [{}, LOSSY], ids=["plain", "tagged"])
@pytest.mark.parametrize(
    ("hint", "given"),
    [
        (pydantic.AnyUrl, "ftp://example.com"),
        (pydantic.PostgresDsn, "postgres://a:1,b:2/db"),
        (pydantic.IPvAnyInterface, "192.0.2.1/24"),
        (pydantic.ByteSize, "1KiB"),
        (pydantic.Json[list[int]], "[1]"),
        (pydantic.JsonValue, {"a": [1.5]}),
        (pydantic.Base64Bytes, b"/w=="),
        (pydantic.ImportString, "math.cos"),
        (re.Pattern, "a+"),
        (complex, 1j),
        (ZoneInfo, "Europe/Berlin"),
        (collections.Counter[str], {"a": 1}),
        (collections.defaultdict[str, list], {"a": [1]}),
        (MoneyWithSchema, 5),
        (AnnotatedMoney, 5),
        (dict[str, AnnotatedMoney], {"a": 5}),
        (Annotated[AnnotatedMoney, Field(frozen=True)], 5),
    ],
)
def test_pydantic_model_round_trips_for_each_field_type(hint, given, extra):
    kind = model_with(hint)
    values = [kind(value=given, extra=extra)]
    (copy,) = round_trip(list[kind], values)
    assert (copy, type(copy.value)) == (values[0], type(values[0].value))


class Invoice(BaseModel, arbitrary_types_allowed=True, frozen=True):
    total: Money
    extra: dict

    _parse = pydantic.field_validator("total", mode="before")(to_money)

    @pydantic.field_serializer("total")
    def _write(self, total):
        return total.cents

    @pydantic.model_validator(mode="before")
    @classmethod
    def _needs_dict(cls, data):
        return {"extra": {}, **data}


class Price(BaseModel, arbitrary_types_allowed=True):
    total: Money

    @pydantic.model_serializer
    def _write(self):
        return self.total.cents

    @pydantic.model_validator(mode="before")
    @classmethod
    def _read(cls, data):
        return data if isinstance(data, dict) else {"total": Money(data)}


class Swapped(BaseModel, extra="allow"):
    a: Any = Field(alias="b")
    b: Any = Field(alias="c")


class PostInit(BaseModel):
    cents: int
    _seen: int = 0

    def model_post_init(self, _context):
        self.cents = _double(self.cents)


class Merged(BaseModel):
    cents: int
    currency: str = "EUR"

    @pydantic.model_serializer
    def _write(self):
        return {"cents": f"{self.cents} {self.currency}"}


class Node(BaseModel):
    child: typing.Self | None = None
    later: Later | None = None


@dataclasses.dataclass
class Later:
    value: Any


class Point(collections.namedtuple("Point", "x y")):
    def __new__(cls, text):
        return super().__new__(cls, *text.split(","))


class Planet(enum.Enum):
    EARTH = Money(1)


BoundedT = TypeVar("BoundedT", bound=Later)
FOLD = datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Invoice, Invoice(total=5, extra=LOSSY)),
        (tuple[Price, dict], (Price(total=Money(5)), LOSSY)),
        (Swapped, Swapped(b=TEN, c=2, a=3)),
        (PostInit, PostInit(cents=3)),
        (Merged, Merged(cents=5, currency="USD")),
        (Node, Node(child=Node(later=Later(TEN)))),
        (ModelBox[Later], ModelBox(item=Later(TEN))),
        (Point, Point("1,2")),
        (Planet, Planet.EARTH),
        (BoundedT, Later(TEN)),
        (datetime, FOLD),
        (str, "name\udce9"),
        (abc.Sequence[int], range(3)),
        (abc.Mapping[str, int], types.MappingProxyType({"a": 1})),
        (dict, collections.defaultdict(list, a=[1])),
    ],
    ids=lambda each: getattr(each, "__name__", ""),
)
def test_unusual_value_round_trips(annotation, value):
    copy = round_trip(annotation, value)
    assert (copy, type(copy)) == (value, type(value))


@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (str, enum.StrEnum("Status", "paid").paid, "paid"),
        (list[int], [enum.IntEnum("Code", "ok").ok], [1]),
        (dict, type("Response", (dict,), {})(LOSSY), LOSSY),
        (tuple, Point("1,2"), ("1", "2")),
        (abc.Mapping, collections.ChainMap(LOSSY), LOSSY),
        (datetime, type("Moment", (datetime,), {})(2026, 1, 1), datetime(2026, 1, 1)),  # noqa: DTZ001
    ],
)
def test_subclass_of_standard_type_decodes_as_base_type_unless_annotation_names_it(
    annotation, value, expected
):
    assert repr(round_trip(annotation, value)) == repr(expected)


def test_subclass_defined_after_first_call_round_trips():
    base = dataclasses.make_dataclass("Base", ["id"])
    writer, reader = ResultCodec(base, {}), ResultCodec(base, {})
    value = dataclasses.make_dataclass("Late", [("colour", Colour)], bases=(base,))(1, Colour.RED)
    assert reader.decode(writer.encode(value)) == value


def test_generic_model_round_trips_even_when_an_unrelated_model_is_defined():
    class Unrelated(BaseModel):
        file: pydantic.FilePath

    assert ResultCodec(ModelBox[int], {}).encode(ModelBox[int](item=1)) == '{"item":1}'
    value = ModelBox(item=Merged(cents=1))
    assert round_trip(ModelBox, value) == value


def test_classes_sharing_a_qualified_name_each_decode_to_their_own_class():
    kinds = [dataclasses.make_dataclass("Twin", ["id"]) for _ in range(4)]
    values = tuple(kind(TEN) for kind in kinds)
    assert round_trip(tuple[*kinds], values) == values


def test_stored_result_decodes_even_if_it_no_longer_passes_validation(tmp_path):
    kind, file = model_with(pydantic.FilePath), tmp_path / "receipt"
    file.touch()
    value = kind(value=file)
    text = ResultCodec(kind, {}).encode(value)
    file.unlink()
    assert ResultCodec(kind, {}).decode(text) == value


@pytest.mark.parametrize(
    "annotation",
    [
        abc.Iterator[int],
        abc.Callable[[], int],
        abc.Awaitable[int],
        typing.BinaryIO,
        Box[abc.Generator[int]],
        model_with(Money),
        model_with(list[Money] | None, None),
        model_with(Annotated[Money, WRITE_MONEY]),
        model_with(MoneyWithoutSerializer),
        model_with(abc.Iterable[int]),
        model_with(type[int]),
        ModelBox[model_with(Money)],
    ],
)
def test_annotation_with_unstorable_values_is_refused(annotation):
    with pytest.raises(TypeError, match="cannot be stored"):
        ResultCodec(annotation, {})


def test_excluded_field_may_have_any_type():
    kind = model_with(Money | None, Field(None, exclude=True))
    assert round_trip(kind, kind(value=Money(1))) == kind()


def test_stored_result_of_a_user_class_named_like_a_standard_type_still_decodes():
    kind = dataclasses.make_dataclass("Path", ["id"])
    text = '{"$holdfast":["Path",{"id":["Decimal","10.00"]}]}'
    codec = ResultCodec(kind, {})
    assert (codec.decode(text), codec.encode(kind(TEN))) == (kind(TEN), text)
