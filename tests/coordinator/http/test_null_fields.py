"""Tests that a null optional field is treated as absent, and that the error for a non-UTF-8 body names its encoding."""

from __future__ import annotations

import json
from typing import get_args

import msgspec
import pytest

from holdfast.protocol import bodies
from holdfast.protocol.problems import Problem
from holdfast.protocol.stream_entries import AnyRequestEntry
from holdfast_coordinator.http.stream import frames

BODY_STRUCTS = [
    each
    for each in vars(bodies).values()
    if isinstance(each, type) and issubclass(each, msgspec.Struct)
]
REQUIRED = {
    "ttl_ms": 2000,
    "token": 1,
    "retain_ms": 1000,
    "request_id": 1,
    "fence": 1,
    "mark": "body",
    "highest": 2,
    "action": "start",
    "records": [],
    "floor": 0,
    "stage": "left",
    "new": {"id": "m1", "stage": "left", "other": "there", "operator": "olga"},
}


@pytest.mark.parametrize("body", BODY_STRUCTS, ids=lambda each: each.__name__)
@pytest.mark.parametrize("msgpack", [False, True])
def test_null_optional_field_is_treated_as_absent(
    body: type[msgspec.Struct], msgpack: bool
) -> None:
    encode = msgspec.msgpack.encode if msgpack else msgspec.json.encode
    decode = bodies.Decoder(body).decode
    fields = msgspec.structs.fields(body)
    given = {each.name: REQUIRED.get(each.name, "x") for each in fields if each.required}
    nulls = {each.name: None for each in fields if not each.required}
    assert decode(encode(given | nulls), msgpack=msgpack) == decode(encode(given), msgpack=msgpack)
    for name in given:
        with pytest.raises(Problem, match=r"null|None") as refused:
            decode(encode(given | nulls | {name: None}), msgpack=msgpack)
        assert refused.value.field == name


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
def test_body_that_is_not_plain_utf8_is_refused(encoding: str) -> None:
    body = json.dumps({"key": "k/1", "ttl_ms": 2000}).encode(encoding)
    with pytest.raises(Problem, match="not valid JSON in UTF-8: JSON is malformed"):
        bodies.decode_acquire(body, msgpack=False)


@pytest.mark.parametrize("entry", get_args(AnyRequestEntry), ids=lambda each: each.__name__)
def test_null_optional_field_in_stream_entry_is_treated_as_absent(
    entry: type[msgspec.Struct],
) -> None:
    """In a WebSocket request, null in an optional field must mean that the field was omitted.

    The fields are positional, so null is the only way to omit one field and still give a later one.
    """
    kind, fields = entry.__struct_config__.tag, msgspec.structs.fields(entry)
    values = {"call": 7, "ttl_ms": 2000, "token": 1, "retain_ms": 1000, "request_id": 1, "count": 1}
    values["mark"] = "body"
    given = [kind, *(values.get(each.name, "x") for each in fields if each.required)]
    nulls = [None for each in fields if not each.required]
    absent, null, wrong = frames.decode_frame(
        msgspec.msgpack.encode([given, given + nulls, [*given[:2], *(None for _ in given[2:]), {}]])
    )
    assert null == absent
    assert isinstance(wrong, frames.InvalidEntry)


def test_null_field_does_not_change_error_for_invalid_field() -> None:
    with pytest.raises(Problem, match=r"ttl_ms: Expected .*, got `str`"):
        bodies.decode_acquire(b'{"key":"k","wait_ms":null,"ttl_ms":"2"}', msgpack=False)
    with pytest.raises(Problem, match="not valid JSON"):
        bodies.decode_acquire(b'{"key":"k","wait_ms":null,"ttl_ms":2', msgpack=False)
