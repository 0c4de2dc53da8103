"""Tests that a stored final error keeps its class, message and safe attributes, and is never read as a result."""

from __future__ import annotations

import copy
import enum
import json
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from types import SimpleNamespace
from typing import Any

import attrs
import pydantic
import pytest
import stripe
from hypothesis import given, settings
from hypothesis import strategies as st

import holdfast.testing
from holdfast.once.serialization.errors import FinalErrorCodec
from holdfast.once.serialization.results import CONVERSION_ERRORS, ResultCodec
from holdfast.wire import build_error_result, stored_error_name
from holdfast_ledger.errors import Duplicate, NotCaptured, RefundRefused
from holdfast_ledger.schema import Payment

PRIVATE = "hunter2hunter2"


class Reason(enum.Enum):
    FUNDS = 51


@dataclass
class Money:
    amount: Decimal


class Declined(Exception):
    def __init__(self, *args, **attributes):
        super().__init__(*args)
        vars(self).update(attributes)


class Required(Exception):
    def __init__(self, code, *, reason):
        super().__init__(f"declined with {code}")
        self.code, self.reason = code, reason


@dataclass(frozen=True, slots=True)
class Frozen(Exception):
    money: Money
    reason: Reason


@attrs.define
class WithAttrs(Exception):
    code: str
    days: tuple[date, ...] = ()


class Slotted(Exception):
    __slots__ = ("__hidden", "code", "unset")

    def __new__(cls, code):
        return super().__new__(cls)

    def __init__(self, code):
        self.code = self.__hidden = code

    def __str__(self):
        return f"{self.code} {self.__hidden}"


class Mixed(ValueError, OSError):
    pass


class Printing(Declined):
    def __str__(self):
        return f"status {self.response.status}"


class Verbose(Declined):
    def __str__(self):
        return f"{self.status} {self.headers} {self.body}"


class Account(pydantic.BaseModel):
    id: str
    holder: str = pydantic.Field(exclude=True)


def duplicate_of(error):
    text = FinalErrorCodec((type(error),)).encode(error)
    assert len(text.encode()) <= 4096
    assert stored_error_name(text) == type(error).__name__
    return FinalErrorCodec((type(error),)).decode(text)


def define(name, base=Exception, module="shop.errors"):
    return type(name, (base,), {"__module__": module})


@pytest.mark.parametrize(
    ("error", "names"),
    [
        (Declined(), ""),
        (Declined(None), ""),
        (Declined("é\ud800\0", 5, Decimal("1.50"), float("inf"), b"\xff", {1: {2}}), ""),
        (Declined(Money(Decimal(1)), Reason.FUNDS), ""),
        (
            Declined("no", token=7, request_id="r", authorization_code="A1B2C3", key="k"),
            "token request_id authorization_code key",
        ),
        (Required("51", reason=Reason.FUNDS), "code reason"),
        (Frozen(Money(Decimal(1)), Reason.FUNDS), "money reason"),
        (WithAttrs("51", (date(2026, 1, 2),)), "code days"),
        (Slotted("51"), "code"),
        (Mixed("no"), ""),
        (KeyError("payment"), ""),
        (OSError("no"), "errno"),
        (FileNotFoundError(2, "No such file", "a.csv"), "errno strerror filename filename2"),
        (UnicodeDecodeError("utf-8", b"\xff", 0, 1, "bad"), "start end reason"),
        (NotCaptured("not captured"), ""),
        (RefundRefused("too much"), ""),
        (Duplicate(Payment("p", "capture", "c", 5, "eur", 1), ("amount",)), "recorded differences"),
    ],
    ids=lambda each: type(each).__name__,
)
def test_duplicate_has_the_class_text_args_and_attributes(error, names):
    duplicate = duplicate_of(error)
    assert type(duplicate) is type(error)
    assert (str(duplicate), repr(duplicate)) == (str(error), repr(error))
    for name in ("args", *names.split()):
        assert getattr(duplicate, name) == getattr(error, name)


def test_annotated_attribute_keeps_its_class():
    assert type(duplicate_of(Frozen(Money(Decimal(1)), Reason.FUNDS)).money) is Money


def test_exception_group_keeps_its_class_and_the_texts_of_its_members():
    error = ExceptionGroup("both failed", [ValueError("a"), Declined("b")])
    duplicate = duplicate_of(error)
    assert (type(duplicate), str(duplicate)) == (ExceptionGroup, str(error))
    assert [str(each) for each in duplicate.exceptions] == ["a", "b"]
    assert type(duplicate_of(ExceptionGroup("many", [ValueError("a" * 99)] * 99))) is ExceptionGroup


def test_stripe_card_error_keeps_the_decline_and_loses_the_response():
    intent = {"object": "payment_intent", "id": "pi_1", "client_secret": PRIVATE}
    method = {"object": "payment_method", "id": "pm_1", "billing_details": {"email": PRIVATE}}
    details = {"decline_code": "lost_card", "payment_intent": intent, "payment_method": method}
    body = {"error": {"message": "Declined.", "code": "card_declined", **details}}
    headers = {"Request-Id": "req_123456", "Set-Cookie": PRIVATE}
    error = stripe.CardError(
        "Declined.", "number", "card_declined", json.dumps(body), 402, body, headers
    )
    codec = FinalErrorCodec((stripe.StripeError,))
    text = codec.encode(error)
    duplicate = codec.decode(text)
    assert PRIVATE not in text
    assert type(duplicate) is stripe.CardError
    assert (str(duplicate), repr(duplicate)) == (str(error), repr(error))
    for name in ("code", "param", "user_message", "http_status", "request_id"):
        assert getattr(duplicate, name) == getattr(error, name)
    assert duplicate.error.decline_code == duplicate.error["decline_code"] == "lost_card"
    assert duplicate.error.to_dict()["payment_intent"]["id"] == "pi_1"
    assert duplicate.error.payment_intent.client_secret is None
    assert duplicate.http_body is duplicate.json_body is duplicate.headers is None
    assert codec.decode(codec.encode(duplicate)).error == copy.deepcopy(duplicate.error)
    with pytest.raises(AttributeError, match="read-only"):
        duplicate.error.code = "other"


@pytest.mark.parametrize(
    "error",
    [
        Declined("no", api_key=PRIVATE, clientSecret=PRIVATE, _password=PRIVATE),
        Declined(f"bad key {PRIVATE}", api_key=PRIVATE),
        Declined("no", PRIVATE, access_token=PRIVATE),
        Declined("no", details={"nested": [{"X-Api-Key": PRIVATE, "card_number": PRIVATE}]}),
        Declined({"headers": {"a": PRIVATE}}),
        Declined(f'failed: {{"email": "{PRIVATE}"}}', body=f'{{"email": "{PRIVATE}"}}'.encode()),
        Declined(f'{{"client_secret": "{PRIVATE}"}}'),
        Declined(f"sk_live_{PRIVATE} pi_1_secret_{PRIVATE} Bearer {PRIVATE}"),
        Declined(f"postgresql://shop:{PRIVATE}@db/shop?password={PRIVATE}"),
        Declined(pydantic.SecretStr(PRIVATE), value=pydantic.SecretStr(PRIVATE)),
        Declined(Account(id="a", holder=PRIVATE)),
        Declined("no", transport=SimpleNamespace(key=PRIVATE)),
        Declined(ValueError(f"sk_test_{PRIVATE}")),
        Verbose(status=402, headers={"a": PRIVATE}, body=f"<p>{PRIVATE}</p>"),
    ],
    ids=lambda each: type(each).__name__,
)
def test_secret_is_not_stored(error):
    codec = FinalErrorCodec((Declined,))
    text = codec.encode(error)
    assert PRIVATE not in text
    assert PRIVATE.encode().hex() not in text
    assert type(codec.decode(text)) is type(error)


def test_text_that_needs_a_lost_attribute_comes_from_a_subclass():
    duplicate = duplicate_of(Printing(response=SimpleNamespace(status=402)))
    for each in (duplicate, copy.copy(duplicate), duplicate_of(duplicate)):
        assert isinstance(each, Printing)
        assert (type(each).__name__, str(each), each.response) == ("Printing", "status 402", None)


def test_only_argument_that_cannot_be_stored_becomes_its_text():
    error = Declined(SimpleNamespace(code=51))
    assert duplicate_of(error).args == (str(error),)


def test_error_with_hostile_content_is_still_stored():
    class Hostile:
        def to_dict(self):
            raise RuntimeError

    cycle = []
    cycle += [cycle] * 50
    error = Printing(cycle, hostile=Hostile(), huge=10**5000, lazy=range(10**12), code="51")
    duplicate = duplicate_of(error)
    assert type(duplicate) is Printing
    assert (duplicate.hostile, duplicate.huge, duplicate.code) == (None, None, "51")


def test_largest_values_are_shortened_or_dropped_first():
    duplicate = duplicate_of(Declined("no", code="51", log="é" * 99_999, rows=list(range(9_999))))
    assert (str(duplicate), duplicate.code, duplicate.rows) == ("no", "51", None)
    assert duplicate.log.startswith("ééé")
    assert str(duplicate_of(Declined("x" * 3_000))) == "x" * 3_000
    assert str(duplicate_of(Declined("\0" * 9_000))).endswith("\0...")


def test_error_with_many_long_names_fits():
    kind = Declined
    for at in range(9):
        kind = define(f"{at}" + "é" * 500, kind)
    codec = FinalErrorCodec((Declined,))
    text = codec.encode(kind(*range(500), **{f"{at:0150}": at for at in range(40)}))
    assert len(text.encode()) <= 4096
    assert type(codec.decode(text)) is kind


@settings(derandomize=True, max_examples=40)
@given(st.lists(st.tuples(st.text(max_size=3), st.integers(0, 3_000)), max_size=4))
def test_error_of_any_size_fits_and_decodes(pieces):
    texts = [text * count for text, count in pieces]
    assert type(duplicate_of(Declined(*texts, texts=texts))) is Declined


def test_unloaded_subclass_comes_back_as_its_nearest_known_base():
    base = define("Refused")
    middle = define("CardRefused", base)
    text = FinalErrorCodec((base,)).encode(define("Expired", middle)("expired"))
    unrelated = define("Stolen", base, module="other")
    duplicate = FinalErrorCodec((base, unrelated)).decode(text.replace("Expired", "Stolen"))
    assert (type(duplicate), str(duplicate)) == (middle, "expired")


def test_class_that_moved_to_another_module_is_found():
    old, new = define("Refused"), define("Refused", module="payments.errors")
    text = FinalErrorCodec((old,)).encode(old("no"))
    assert type(FinalErrorCodec((new,)).decode(text)) is new


def test_error_that_an_operator_gives_by_name_is_raised_as_the_listed_class():
    error = FinalErrorCodec((Declined,)).decode(build_error_result("Declined"))
    assert (type(error), str(error)) == (Declined, "Declined")


def test_error_of_an_sdk_that_an_operator_gives_by_name_has_its_attributes():
    error = FinalErrorCodec((stripe.CardError,)).decode(build_error_result("CardError"))
    assert (type(error), error.code, error.user_message) == (stripe.CardError, None, "CardError")
    assert "CardError" in repr(error)


def test_class_that_is_no_longer_listed_is_not_built():
    text = FinalErrorCodec((Declined,)).encode(Declined("no"))
    with pytest.raises(ValueError, match="Declined, which is not among the classes of final="):
        FinalErrorCodec((Required,)).decode(text)


@pytest.mark.parametrize("rest", ["", '"A"]}', '"A",{"classes":[1]}]}', "5,[]]}"])
def test_damaged_error_is_neither_decoded_nor_taken_for_a_result(rest):
    text = '{"$holdfast":["$error",' + rest
    assert stored_error_name(text) is not None
    with pytest.raises(ValueError, match="not a stored error"):
        FinalErrorCodec((Exception,)).decode(text)


@pytest.mark.parametrize("annotation", [str, Any, object, dict, type(None), str | None, Money])
def test_result_codec_never_reads_an_error(annotation):
    """A stored error of a `once` function must never be decoded as a successful result, even by an older client.

    An error is stored with a list of three items in its `$holdfast` field. The result decoder of every Holdfast version
    expects two items there, and so fails.
    """
    text = FinalErrorCodec((Declined,)).encode(Declined("no"))
    assert text.startswith('{"$holdfast":')
    assert len(json.loads(text)["$holdfast"]) == 3
    with pytest.raises(CONVERSION_ERRORS):
        ResultCodec(annotation, {}).decode(text)


@pytest.mark.parametrize("annotation", [str, Any, dict, dict[str, list]])
def test_result_that_imitates_an_error_stays_a_result(annotation):
    text = FinalErrorCodec((Declined,)).encode(Declined("no"))
    codec = ResultCodec(annotation, {})
    for value in (text, json.loads(text), json.loads(text)["$holdfast"]):
        stored = codec.encode(value)
        assert stored_error_name(stored) is None
        assert codec.decode(stored) == value


# -- explicit names


def named_codec(**names):
    return FinalErrorCodec(tuple(names.values()), names)


def write_foreign(name, message, attributes):
    return json.dumps(
        {"$holdfast": ["$error", name, {"message": message, "attributes": attributes}]}
    )


def test_error_is_stored_under_the_first_name_of_its_nearest_listed_class():
    base = define("Refused")
    middle = define("CardRefused", base)
    leaf = define("Expired", middle)
    codec = named_codec(Any=base, Card=middle, OldCard=middle)
    text = codec.encode(leaf("no"))
    assert (stored_error_name(text), stored_error_name(codec.encode(base()))) == ("Card", "Any")
    assert type(codec.decode(text)) is type(FinalErrorCodec((base,)).decode(text)) is leaf
    assert type(codec.decode(build_error_result("OldCard"))) is middle


def test_explicit_name_finds_a_renamed_class_and_wins_over_the_stored_class():
    old, new = define("Old", Declined), define("New")
    text = named_codec(Card=old).encode(old("no", code="51"))
    for codec in (named_codec(Card=new), named_codec(Card=new, Other=old)):
        error = codec.decode(text)
        assert (type(error), str(error), error.code) == (new, "no", "51")


def test_error_stored_under_its_class_name_is_read_after_a_change_to_a_mapping():
    codec = named_codec(Card=Declined)
    for text in (FinalErrorCodec((Declined,)).encode(Declined()), build_error_result("Declined")):
        assert type(codec.decode(text)) is Declined


def test_stored_error_with_an_unknown_name_raises_and_suggests_a_final_mapping():
    with pytest.raises(ValueError, match=r"final=\{'Card': YourError\}"):
        named_codec(Other=Declined).decode(build_error_result("Card"))


def test_longest_name_is_stored_whole():
    name = '"' * 200
    codec = named_codec(**{name: Declined})
    text = codec.encode(Declined("x" * 9_000))
    assert (stored_error_name(text), len(text.encode()) <= 4096) == (name, True)


def test_stripe_decline_of_another_language_has_its_message_and_plain_fields():
    fields = {"code": "card_declined", "decline_code": "lost_card", "statusCode": 402}
    text = write_foreign("CardDeclined", "Declined.", fields | {"rate": ["float", "1.5"]})
    error = named_codec(CardDeclined=stripe.CardError).decode(text)
    assert (type(error), str(error), error.user_message) == (stripe.CardError, *["Declined."] * 2)
    assert vars(error).items() >= (fields | {"rate": 1.5, "http_status": None}).items()


class Unbuildable(Exception):
    def __init__(self, response):
        self.code = response.code


@pytest.mark.parametrize("kind", [stripe.CardError, Required, Unbuildable, Slotted, KeyError])
def test_fields_of_another_language_replace_no_method_property_or_special_name(kind):
    reserved = ("add_note", "with_traceback", "args", "__notes__", "__class__", "__dict__")
    text = write_foreign("Card", "no", dict.fromkeys(reserved, "x") | {"code": "51"})
    error = named_codec(Card=kind).decode(text)
    assert (isinstance(error, kind), str(error), error.code) == (True, "no", "51")
    assert vars(error).keys().isdisjoint(reserved)


def test_error_of_another_language_may_have_null_members():
    error = named_codec(Card=Declined).decode(write_foreign("Card", None, None))
    assert (type(error), str(error)) == (Declined, "Card")


def test_once_stores_a_stripe_decline_under_its_explicit_name():
    with holdfast.testing.Cluster() as cluster:
        hf = cluster.connect_sync()

        @hf.once("p/{payment}", final={"CardDeclined": stripe.CardError})
        def collect(payment: str) -> str:
            raise stripe.CardError("Declined.", None, "card_declined", http_status=402)

        for _ in range(2):
            with pytest.raises(stripe.CardError, match="Declined") as raised:
                collect("1")
            assert (raised.value.code, raised.value.http_status) == ("card_declined", 402)
        assert hf.read_lock("p/1").closed.error == "CardDeclined"


@pytest.mark.parametrize(
    "final",
    [
        *({name: Declined} for name in ("", " ", "a\n", "\ud800", "é" * 101, 5)),
        {Declined: "Card"},
        {"Card": (Declined,)},
        {"Card": TimeoutError},
    ],
)
def test_invalid_mapping_is_refused_at_decoration(final):
    with (
        holdfast.testing.Cluster() as cluster,
        pytest.raises((TypeError, ValueError), match="final"),
    ):
        cluster.connect_sync().once("p/{payment}", final=final)(lambda payment: None)
