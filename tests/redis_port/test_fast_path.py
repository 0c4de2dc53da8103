"""A shortcut makes of a request what the view makes of it, or nothing."""

from __future__ import annotations

from functools import partial
from itertools import product
from typing import TYPE_CHECKING, cast

import pytest

from holdfast.table.operations import Acquire, CloseSession
from holdfast_coordinator.access import UNRESTRICTED_IDENTITY
from holdfast_coordinator.redis import commands, fast_path
from holdfast_coordinator.redis.protocol import OK
from holdfast_coordinator.redis.view import SESSION_PREFIX, Caller, CommandError, KeyspaceView

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.table.operations import Operation
    from holdfast_coordinator.redis.protocol import Reply
    from redis_port.conftest import OneNode, Speaker

CALLER = Caller(UNRESTRICTED_IDENTITY, "a client", can_access_all_keys=True)

NAMES = (
    *(b"free", b"mine", b"two", b"a", b"binary", b"empty", b"long", b"holdfast", b"waited", b""),
    *(
        b" space",
        b"space ",
        b"in between",
        b"line\nbreak",
        "\u00e9".encode(),
        "e\u0301".encode(),
    ),
    *(b"\xff", b"x" * 128, b"x" * 129, b"x" * 513, b"lock-signal:mine", b"redisson_unlock_latch:x"),
)
TEXTS = (
    b"v",
    b"",
    b"w" * 128,
    b"w" * 129,
    "\u00e9".encode(),
    b"\x00",
    b"\xff\xfe",
    b"base64:AA==",
    b"tab\t",
)
OPTIONS = (
    *((b"PX", b"10000", b"NX"), (b"NX", b"PX", b"10000"), (b"px", b"10000", b"nx")),
    *((b"EX", b"10", b"NX"), (b"NX", b"EX", b"100000000"), (b"PX", b"10000", b"XX")),
    *((b"PX", b"1", b"NX"), (b"PX", b"0", b"NX"), (b"PX", b"-5", b"NX"), (b"PX", b"x", b"NX")),
    *((b"PX", b"86399999", b"NX"), (b"PX", b"86400000", b"NX"), (b"PX", b"86400001", b"NX")),
    *(
        (b"PX", b"9" * 16, b"NX"),
        (b"GET", b"NX", b"GET"),
        (b"NX", b"NX", b"NX"),
        (b"NX", b"IFEQ", b"v"),
    ),
)


@pytest.fixture
async def table(node: OneNode, say: Speaker) -> OneNode:
    """With a lock of every kind."""
    await say("SET", "mine", "v", "NX", "PX", 10_000)
    await say("SET", "binary", b"\xff\xfe", "NX", "PX", 10_000)
    await say("SET", "empty", "", "NX", "PX", 10_000)
    await say("SET", "long", "w" * 129, "NX", "PX", 10_000)
    await say(
        "EVAL", "redis.call('set', KEYS[1], 'v') redis.call('set', KEYS[2], 'v')", 2, "two", "a"
    )
    node.apply(Acquire(("holdfast",), "s" * 32, 10_000, context="v"))
    node.apply(Acquire(("waited",), "t" * 32, 10_000))
    node.apply(Acquire(("waited", "x"), "u" * 32, 10_000, wait_ms=10_000))
    return node


def by_view(
    node: OneNode, request: Callable[[KeyspaceView], Reply]
) -> tuple[Operation | None, Reply] | None:
    """None: it is refused."""
    view = KeyspaceView(node.machine, CALLER, lambda: "new")
    try:
        reply = request(view)
        return view.build_operation(), reply
    except CommandError:
        return None


DIGEST = b"a" * 40
"""Of the usual script that releases a lock."""


def packed(*words: bytes) -> bytes:
    """A request, as clients send it."""
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(w), w) for w in words)


def shortened(node: OneNode, *requests: bytes) -> list[Operation | None]:
    asked = [(CALLER, each) for each in requests]
    return fast_path.translate_requests(asked, node.machine.state, DIGEST.__eq__, lambda: "new")


def test_taking_a_lock(table: OneNode) -> None:
    requests = [[b"SET", *each] for each in cases(NAMES, TEXTS, OPTIONS)]
    found = shortened(table, *(packed(*each) for each in requests))
    for request, operation in zip(requests, found, strict=True):
        if operation is not None:
            seen = by_view(table, partial(commands.execute_command, arguments=request))
            assert (operation, OK) == seen, request
    assert len(found) - found.count(None) > 40
    usual = packed(b"SET", b"free", b"v", b"PX", b"10000", b"NX")
    session = SESSION_PREFIX + "new"
    acquire = Acquire(("free",), session, 10_000, owner="a client", context="v")
    assert shortened(table, usual, usual.replace(b"SET", b"set")) == [acquire, acquire]


def cases(*choices: tuple[object, ...]) -> list[list[bytes]]:
    """One of each, in every way."""
    made = []
    for name, text, options in product(*choices):
        made.append([name, text, *cast("tuple[bytes, ...]", options)])
    return cast("list[list[bytes]]", made)


def test_releasing_a_lock(table: OneNode) -> None:
    known = set()
    for name, text in product(NAMES, TEXTS):
        (operation,) = shortened(table, packed(b"EVALSHA", DIGEST, b"1", name, text))
        if operation is not None:
            known.add((name, text))
            assert (operation, 1) == by_view(
                table, partial(commands.release_if_owner, name=name, text=text)
            )
            assert isinstance(operation, CloseSession)
    assert known == {(b"mine", b"v"), (b"empty", b"")}


def test_another_script_is_no_release(table: OneNode) -> None:
    assert (
        shortened(
            table,
            packed(b"EVALSHA", b"b" * 40, b"1", b"mine", b"v"),
            packed(b"EVALSHA", DIGEST, b"2", b"mine", b"v"),
            packed(b"EVALSHA", DIGEST, b"0", b"mine", b"v"),
        )
        == [None] * 3
    )


@pytest.mark.parametrize(
    "request_",
    [
        packed(b"SET", b"free", b"v", b"PX", b"10000", b"NX"),
        packed(b"EVALSHA", DIGEST, b"1", b"mine", b"v"),
    ],
)
def test_only_one_whole_request_is_taken(table: OneNode, request_: bytes) -> None:
    """Not a part of one, not one and something else, and none whose lengths are wrong."""
    (known,) = shortened(table, request_)
    assert known is not None
    for end in range(len(request_)):
        assert shortened(table, request_[:end]) == [None]
    wrong = [request_ + b"\r\n", request_ * 2, request_ + b"PING\r\n"]
    wrong += [
        request_[:at] + bytes([changed]) + request_[at + 1 :]
        for at in range(len(request_))
        if request_[at - 1 : at] == b"$" or request_[at : at + 1] in b"\r\n"
        for changed in b"09 "
        if changed != request_[at]
    ]
    assert len(wrong) > 50
    assert shortened(table, *wrong) == [None] * len(wrong)
