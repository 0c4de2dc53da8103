"""Tests that a node, overloaded or not, gives a valid refusal for any awkward value in a body or stream entry."""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys

import msgspec
import pytest

from holdfast.protocol import bodies, stream_wire
from holdfast.protocol.calls import CALLS
from holdfast.protocol.problems import Problem
from holdfast.table.limits.definitions import Limits
from holdfast_coordinator.http.stream import frames
from holdfast_coordinator.node.load_shedding import RETRY_AFTER_MS_MIN, LoadShedder

DEPTH = 20_000
AWKWARD = {
    "json": {
        "negative": b"-5000",
        "huge": b"9" * 30,
        "endless": b"-" + b"9" * 5_000,
        "fraction": b"0.5",
        "infinite": b"1e999",
        "nan": b"NaN",
        "boolean": b"true",
        "text": b'"5"',
        "not utf-8": b'"\xff"',
        "surrogate": b'"\\ud800"',
        "deep array": b"[" * DEPTH + b"]" * DEPTH,
        "deep object": b'{"a":' * (DEPTH // 4) + b"1" + b"}" * (DEPTH // 4),
        "truncated": b"[",
    },
    "msgpack": {
        "negative": msgspec.msgpack.encode(-5000),
        "huge": msgspec.msgpack.encode(2**64 - 1),
        "lowest": msgspec.msgpack.encode(-(2**63)),
        "nan": msgspec.msgpack.encode(float("nan")),
        "boolean": b"\xc3",
        "binary": b"\xc4\x01a",
        "not utf-8": b"\xa1\xff",
        "extension": b"\xd4\x05a",
        "late timestamp": b"\xc7\x0c\xff" + bytes(4) + b"\x7f" + b"\xff" * 7,
        "bad timestamp": b"\xd4\xffa",
        "map as key": b"\x81\x80\x01",
        "array of maps as key": b"\x81\x91\x80\x01",
        "reserved": b"\xc1",
        "deep array": b"\x91" * DEPTH + b"\x01",
        "deep map": b"\x81\x01" * DEPTH + b"\x01",
        "truncated": b"\xdd\xff\xff\xff\xff",
    },
}
SESSION = "s" * 32


def encode_with(kind: str, fields: dict[str, object], value: bytes) -> bytes:
    """Encode `fields`, with the encoded `value` in place of the ellipsis."""
    raw = {name: msgspec.Raw(value) if each is ... else each for name, each in fields.items()}
    return getattr(msgspec, kind).encode(raw)


@pytest.mark.parametrize("is_full", [True, False], ids=["full", "with room"])
@pytest.mark.parametrize("kind", AWKWARD)
async def test_acquire_with_extreme_values_is_refused_and_connection_survives(
    caller, node, kind, is_full
):
    reader, writer = await asyncio.open_connection("127.0.0.1", caller.port)

    async def post(body: bytes) -> tuple[dict[str, str], dict[str, object]]:
        # One write on a used connection, which is what the fast path requires.
        writer.write(
            f"POST /v1/locks/acquire HTTP/1.1\r\nHost: here\r\nContent-Type: application/{kind}\r\n"
            f"Content-Length: {len(body)}\r\n\r\n".encode()
            + body
        )
        lines = (await reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")
        headers = dict(line.split(": ", 1) for line in lines[1:] if line)
        return headers, json.loads(await reader.readexactly(int(headers["Content-Length"])))

    with contextlib.closing(writer):
        await post(b"")
        node.is_full = is_full
        codes = set()
        for name, value in AWKWARD[kind].items():
            for field in ("wait_ms", "unknown"):
                body = encode_with(kind, {"key": "k", "ttl_ms": 10_000, field: ...}, value)
                headers, problem = await post(body)
                codes.add(problem["code"])
                delay = (headers.get("Retry-After"), problem.get("retry_after_ms"))
                expected = ("2", 1_234) if problem["code"] == "overloaded" else (None, None)
                assert delay == expected, (name, field)
    assert ("overloaded" in codes) == is_full
    assert codes <= {"overloaded", "bad_request"}
    assert not node.submitted


@pytest.mark.parametrize("kind", AWKWARD)
@pytest.mark.parametrize("path", CALLS)
def test_extreme_value_in_any_body_field_never_raises_an_unexpected_exception(path, kind):
    body = CALLS[path].body
    decode, refused = bodies.Decoder(body).decode, 0
    for value in AWKWARD[kind].values():
        for field in (*body.__struct_fields__, "unknown"):
            # A null or a wrong type ahead of the value makes the decoder read the body a second time.
            for before in ({}, {body.__struct_fields__[-1]: None}, {"session": 1}):
                data = encode_with(kind, {**before, field: ...}, value)
                try:
                    decoded = decode(data, msgpack=kind == "msgpack")
                    CALLS[path].operation(decoded, lambda: SESSION, Limits())
                except Problem as problem:
                    refused += problem.status == 400
    assert refused >= 3 * len(AWKWARD[kind])


@pytest.mark.parametrize("name", AWKWARD["msgpack"])
def test_extreme_value_in_any_stream_entry_field_never_raises_an_unexpected_exception(name):
    value, refused = msgspec.Raw(AWKWARD["msgpack"][name]), 0
    for tag, fields in frames.ENTRY_FIELD_NAMES.items():
        for filler in (None, SESSION, 1):
            for position in range(len(fields) + 2):
                entry = [tag, 1, *[filler] * len(fields)][:position]
                for frame in ([[*entry, value]], [[tag, 1, 1.5], [*entry, value]]):
                    try:
                        entries = frames.decode_frame(msgspec.msgpack.encode(frame))
                    except frames.MalformedFrameError:
                        refused += 1
                    else:
                        refused += isinstance(entries[-1], frames.InvalidEntry)
    assert refused


def test_msgpack_nested_near_the_recursion_limit_is_rejected_as_invalid_input():
    refusals = set()
    for depth in range(sys.getrecursionlimit() - 200, sys.getrecursionlimit() + 10):
        nested = b"\x91" * depth + b"\x01"
        with pytest.raises(Problem):
            bodies.decode_acquire(
                encode_with("msgpack", {"wait_ms": None, "key": ...}, nested), msgpack=True
            )
        try:
            (entry,) = frames.decode_frame(
                msgspec.msgpack.encode([[stream_wire.RENEW, 1, msgspec.Raw(nested)]])
            )
            refusals.add(type(entry))
        except frames.MalformedFrameError as error:
            refusals.add(type(error))
    assert refusals <= {frames.InvalidEntry, frames.MalformedFrameError}


def test_a_negative_wait_does_not_shorten_the_retry_delay():
    assert LoadShedder().retry_after_ms(10**12, wait_ms=-5000) == RETRY_AFTER_MS_MIN
