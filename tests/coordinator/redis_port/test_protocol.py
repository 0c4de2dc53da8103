"""Tests that the Redis request parser reassembles fragmented requests, and handles arbitrary input safely."""

from __future__ import annotations

import contextlib
import random

import pytest

from holdfast_coordinator.redis.protocol import (
    NULL_ARRAY,
    REQUEST_BYTES_MAX,
    ErrorReply,
    ProtocolError,
    Reply,
    RequestReader,
    RequestTooLarge,
    StatusReply,
    encode_reply,
)


def request(*arguments: bytes) -> bytes:
    return b"*%d\r\n" % len(arguments) + b"".join(b"$%d\r\n%b\r\n" % (len(a), a) for a in arguments)


def read_all(reader: RequestReader) -> list[list[bytes] | str]:
    found: list[list[bytes] | str] = []
    while True:
        try:
            each = reader.next()
        except RequestTooLarge:
            found.append("too large")
            continue
        if each is None:
            return found
        found.append(each)


SENT = [
    (request(b"SET", b"k", b"a\r\nb", b"NX"), [b"SET", b"k", b"a\r\nb", b"NX"]),
    (b"PING\r\n", [b"PING"]),
    (request(b"SET", b"k", b"x" * (REQUEST_BYTES_MAX + 1)), "too large"),
    (request(b"GET", b""), [b"GET", b""]),
    (request(*[b"x"] * 3_000), "too large"),
    (b"*0\r\n\r\n", None),
    (request(b"QUIT"), [b"QUIT"]),
]


@pytest.mark.parametrize("seed", range(20))
def test_requests_parse_identically_for_any_chunking(seed: int) -> None:
    chance = random.Random(seed)  # noqa: S311 - a test
    data = b"".join(sent for sent, _ in SENT)
    reader, found = RequestReader(), []
    while data:
        count = chance.choice((1, 2, 7, 100, 70_000))
        reader.feed(data[:count])
        data = data[count:]
        found += read_all(reader)
    assert found == [expected for _, expected in SENT if expected is not None]
    assert reader.is_between_requests


@pytest.mark.parametrize(
    "sent",
    [
        b"*1\r\n:1\r\n",
        b"*1\r\n*1\r\n$1\r\na\r\n",
        b"*99999999999\r\n",
        b"*x\r\n",
        b"*1\r\n$-1\r\n",
        b"*1\r\n$99999999999\r\n",
        b"*1\r\n$1\r\nabc\r\n",
        b"x" * 2_000,
        b"*" + b"1" * 2_000,
    ],
)
def test_malformed_request_raises_protocol_error(sent: bytes) -> None:
    reader = RequestReader()
    reader.feed(sent)
    with pytest.raises(ProtocolError, match="Protocol error"):
        reader.next()


@pytest.mark.parametrize(
    "line", [b"POST /v1/locks HTTP/1.1", b"GET / HTTP/1.1", b"Host: a", b"post"]
)
def test_http_request_is_rejected_before_its_lines_run_as_commands(line: bytes) -> None:
    """An HTTP request that is sent to a node's Redis port must be rejected at its first line.

    Redis accepts plain lines of text as commands, so the request's headers and body could otherwise run as commands.
    """
    reader = RequestReader()
    reader.feed(line + b"\r\n\r\nDEL k\r\n")
    with pytest.raises(ProtocolError, match="not HTTP"):
        reader.next()


def test_endless_argument_uses_bounded_memory() -> None:
    reader = RequestReader()
    reader.feed(b"*1\r\n$536870912\r\n")
    for _ in range(100):
        reader.feed(b"x" * 65_536)
        assert reader.next() is None
        assert len(reader._buffer) < 2 * 65_536


@pytest.mark.parametrize("seed", range(200))
def test_random_bytes_yield_requests_or_protocol_error(seed: int) -> None:
    chance = random.Random(seed)  # noqa: S311 - a test
    pieces = [
        b"*",
        b"$",
        b"1",
        b"2",
        b"-",
        b"\r\n",
        b"\n",
        b"a",
        b"\x00",
        b"GET",
        b"*2\r\n$1\r\na\r\n",
    ]
    reader = RequestReader()
    reader.feed(b"".join(chance.choices(pieces, k=60)))
    with contextlib.suppress(ProtocolError):
        for each in read_all(reader):
            assert each == "too large" or all(isinstance(word, bytes) for word in each)


@pytest.mark.parametrize(
    ("reply", "second", "third"),
    [
        (None, b"$-1\r\n", b"_\r\n"),
        (NULL_ARRAY, b"*-1\r\n", b"_\r\n"),
        (7, b":7\r\n", b":7\r\n"),
        (b"a\r\n", b"$3\r\na\r\n\r\n", b"$3\r\na\r\n\r\n"),
        (StatusReply("OK"), b"+OK\r\n", b"+OK\r\n"),
        (ErrorReply("ERR a\r\n+b"), b"-ERR a  +b\r\n", b"-ERR a  +b\r\n"),
        ([1, [b"x"]], b"*2\r\n:1\r\n*1\r\n$1\r\nx\r\n", b"*2\r\n:1\r\n*1\r\n$1\r\nx\r\n"),
        ({b"a": 1}, b"*2\r\n$1\r\na\r\n:1\r\n", b"%1\r\n$1\r\na\r\n:1\r\n"),
    ],
)
def test_replies_encode_as_resp2_and_resp3(reply: Reply, second: bytes, third: bytes) -> None:
    assert (encode_reply(reply, 2), encode_reply(reply, 3)) == (second, third)
