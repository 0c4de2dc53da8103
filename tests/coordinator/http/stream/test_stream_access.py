"""Tests that an identity has exactly the same permissions on the stream as over plain HTTP."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgspec
import pytest

from holdfast.protocol import stream_wire as numbers
from holdfast.protocol.bodies import AcquireBody
from holdfast.protocol.stream_entries import ENTRY_TYPES, OpenSessionEntry
from holdfast_coordinator.http.stream import frames

from ..access import access_of, bearer, grant, identity
from .test_stream import acquire, connected

if TYPE_CHECKING:
    from collections.abc import Callable

    from .conftest import Caller

SESSION = "a-session-of-the-worker"
ACCESS = access_of(
    identity("worker", grant("acquire", "mine/")),
    identity("neighbour", grant("acquire", "other/")),
    identity("reader", grant("read")),
)


@pytest.fixture
async def guarded(serve: Callable[..., Any], node: Any) -> Caller:
    caller: Caller = await serve(node, access=ACCESS)
    return caller


def entries(session: str, token: int) -> list[list[Any]]:
    """Return one stream entry of each kind that acts on an existing session, other than an acquire."""
    return [
        [numbers.RENEW, 21, session],
        [numbers.RELEASE, 22, session, token],
        [numbers.CHECKPOINT, 23, session, token, "half way"],
        [numbers.COMPLETE, 24, session, token, "done", 60_000],
        [numbers.CANCEL, 25, session, 1],
        [numbers.CLOSE, 26, session],
    ]


async def test_websocket_request_requires_the_same_permission_as_the_http_request(guarded):
    async with connected(guarded, headers=bearer("worker")) as worker:
        await worker.say(
            [numbers.OPEN, 1, SESSION, 10_000],
            acquire(2, SESSION, 1, "mine/k"),
            acquire(3, SESSION, 2, "other/k"),
            [numbers.ACQUIRE, 4, SESSION, 3, ["mine/a", "other/b"]],
        )
        told = {call: entry for _, call, *entry in [await worker.hear() for _ in range(4)]}
    assert told[2][0] == 1
    assert [told[call][0] for call in (3, 4)] == [403, 403]
    assert told[3][1]["code"] == told[4][1]["code"] == "forbidden"


async def test_prefix_rights_hold_for_an_acquire_entry_with_a_new_field(guarded, monkeypatch):
    longest = ENTRY_TYPES[AcquireBody]
    newer = msgspec.defstruct(
        "LaterEntry", [("field_of_a_later_release", int, 0)], bases=(longest,), tag=numbers.ACQUIRE
    )
    decoder = msgspec.msgpack.Decoder(list[OpenSessionEntry | newer])
    monkeypatch.setattr(frames, "_decode_frame", decoder.decode)
    for table in (frames.ENTRY_ROUTES, frames._OPERATIONS):
        monkeypatch.setitem(table, newer, table[longest])
    async with connected(guarded, headers=bearer("worker")) as worker:
        await worker.ask(numbers.OPEN, 1, SESSION, 10_000)
        assert (await worker.ask(*acquire(2, SESSION, 1, "mine/k")))[0] == numbers.ACQUIRE
        for keys in ("other/k", ["mine/a", "other/b"]):
            refusal = await worker.ask(numbers.ACQUIRE, 3, SESSION, 2, keys)
            assert refusal[:3] == [numbers.REFUSED, 3, 403]


async def test_read_only_identity_gets_403_for_stream_operations(guarded):
    async with connected(guarded, headers=bearer("reader")) as reader:
        for entry in (
            [numbers.OPEN, 1, SESSION, 9_000],
            acquire(2, SESSION, 1, "k"),
            *entries(SESSION, 1),
        ):
            kind, _, status, _ = await reader.ask(*entry)
            assert (kind, status) == (numbers.REFUSED, 403)


async def test_session_of_another_identity_is_invisible(guarded):
    async with connected(guarded, headers=bearer("worker")) as worker:
        await worker.ask(numbers.OPEN, 1, SESSION, 10_000)
        await worker.ask(*acquire(2, SESSION, 1, "mine/k"))
        async with connected(guarded, headers=bearer("neighbour")) as neighbour:
            for entry in entries(SESSION, 1):
                kind, _, status, _ = await neighbour.ask(*entry)
                assert kind == numbers.REFUSED or entry[0] == numbers.CANCEL, entry
                assert status in (403, 404, 409, 410), entry
            await neighbour.ask(numbers.OPEN, 3, SESSION, 10_000)
            assert (await neighbour.ask(*acquire(4, SESSION, 1, "other/k")))[2] == 2
        kind, *_ = await worker.ask(numbers.RENEW, 5, SESSION)
        assert kind == numbers.RENEW


async def test_session_expiry_notification_carries_the_session_id_the_client_chose(guarded, node):
    """A notification that a session has expired must carry the session id that the client chose.

    With access control on, nodes store each session under a different id, which the client would not recognize.
    """
    async with connected(guarded, headers=bearer("worker")) as worker:
        await worker.ask(numbers.OPEN, 1, SESSION, 1_000)
        node.advance(2_000)
        assert await worker.hear() == [numbers.ENDED, 0, SESSION]
