"""Tests that a session's fast path sends the same entries and returns the same results as the general path."""

from __future__ import annotations

import asyncio
import itertools
from typing import Any

import msgspec
import pytest

import holdfast
from holdfast.api.asynchronous import AsyncClient
from holdfast.locks.lock import Lock
from holdfast.locks.options import DEFAULTS, AttemptOptions, LockOptions
from holdfast.locks.settings import Ports, Settings
from holdfast.protocol import bodies, stream_entries
from holdfast.protocol.requests import Request, request_fields
from holdfast.protocol.stream_wire import ACQUIRE, CLOSE, COMPLETE, OPEN, REFUSED, RELEASE
from holdfast.stores.connection.stream import stream_frames
from holdfast.stores.connection.stream.pending_call import PendingCall
from holdfast.stores.connection.transport import NoResponse, NotSent, Response

GRANT_FIELDS = [
    *(name for name in holdfast.Grant.__slots__ if name[0] != "_"),
]
FIRST_REPLIES = (
    None,
    NotSent("connection refused"),
    NoResponse("connection reset"),
    *(
        [REFUSED, 0, status, {"code": code}]
        for status, code in ((409, "held"), (409, "not_held"), (504, "unknown_outcome"))
    ),
)


class ScriptedNode:
    """A fake that is both a transport and its stream. `first` maps an operation to the reply to its first request."""

    endpoint = "a"

    def __init__(self, clock: Any, grant: list[Any], first: dict[int, Any], *, fast: bool) -> None:
        self.connections = {"a": self, "b": self} if fast else None
        self.entries: list[Any] = []
        self.plain: list[dict[str, Any]] = []
        self.fast_operations: list[int] = []
        self._clock, self._first = clock, first
        self._replies = {OPEN: [10_000, 10_000], CLOSE: [[]], ACQUIRE: [7, 20_000, 7, 2, *grant]}

    def _reply(self, kind: int) -> Any:
        reply = self._first.pop(kind, None) or [kind, 0, *self._replies.get(kind, [1])]
        if isinstance(reply, Exception):
            return reply
        return stream_frames.decode_frame(msgspec.msgpack.encode([reply]))[0]

    def _record(self, entry: stream_frames.Entry) -> int:
        self.entries.append(msgspec.msgpack.decode(msgspec.msgpack.encode(entry)))
        return self.entries[-1][0]

    def try_queue_request(self, entry: stream_frames.Entry, seconds: float) -> PendingCall:
        self.fast_operations.append(kind := self._record(entry))
        now = self._clock.now()
        call = PendingCall(self, 0, now, now + seconds, now + seconds, asyncio.Future())
        call.future.set_result(self._reply(kind))
        return call

    async def send_once(self, endpoint: str, request: Request, *, seconds: float) -> Response:
        entry = stream_frames.encode_request(request)
        if entry is None:
            self.plain.append(request_fields(request))
        reply = self._reply(ACQUIRE if entry is None else self._record(entry))
        if isinstance(reply, Exception):
            raise reply
        return stream_frames.decode_outcome(reply, request, self._clock.now(), endpoint)

    def abandon_call(self, sent: PendingCall) -> None:
        assert sent.future.done()

    async def aclose(self) -> None:
        self.connections = None

    async def run(self, keys: tuple[str, ...], options: LockOptions) -> list[object]:
        """Acquire and release a lock, then acquire and complete it, and return everything that the caller observed."""
        seen: list[object] = []
        ports = Ports(self._clock, lambda: 0.0, lambda: "s" * 16, self)
        async with AsyncClient(Settings(("a", "b")), ports) as client:
            for completes in (False, True):
                try:
                    lock: Lock[Any] = Lock(client, keys, options)
                    async with lock as grant:
                        seen.append(grant._hold.response.attempt.recovering)
                        seen += [grant.remaining(), *(getattr(grant, f) for f in GRANT_FIELDS)]
                        if completes:
                            await grant._hold.session.complete(grant._hold, "r", 1_000)
                            seen.append(grant._hold.state)
                except holdfast.HoldfastError as error:
                    seen.append((type(error), str(error)))
                await asyncio.sleep(0)  # one turn for a release that is retried in the background
        return seen


@pytest.mark.parametrize(
    "options",
    [
        DEFAULTS,
        LockOptions(wait=5, context="note"),
        AttemptOptions(wait=60, recover=True, digest="d"),
    ],
)
@pytest.mark.parametrize(
    "grant",
    [
        [[None]],
        [[[3, "expired"]], [[3, "half done"]]],
        [[[3, "forced", 4, True]], [None]],
        [[[3, "released", None, False, True]], [None], 3],
        [[None, [3, "expired"]], [None, [3, "half done"]]],
    ],
)
async def test_fast_and_general_path_send_the_same_requests_and_return_the_same_results(
    clock: Any, options: LockOptions, grant: list[Any]
) -> None:
    keys = ("k", "l")[: len(grant[0])]
    for kind, reply in itertools.product((ACQUIRE, RELEASE, COMPLETE), FIRST_REPLIES):
        fast = ScriptedNode(clock, grant, {kind: reply}, fast=True)
        general = ScriptedNode(clock, grant, {kind: reply}, fast=False)
        assert await fast.run(keys, options) == await general.run(keys, options)
        assert fast.entries == general.entries
        assert kind in fast.fast_operations


@pytest.mark.parametrize("attempt", [False, True])
async def test_option_unknown_to_the_fast_path_is_sent_over_http(
    clock: Any, monkeypatch: pytest.MonkeyPatch, attempt: bool
) -> None:
    """If a developer adds a field to the acquire request, the client's optimized WebSocket code must not drop it.

    The test adds a field that this code does not know. The client must then send the whole request over plain HTTP.
    """

    class PriorityBody(bodies.AcquireBody, frozen=True):
        priority: int = 0

    body = LockOptions.body
    monkeypatch.setitem(stream_entries.ENTRY_TYPES, PriorityBody, stream_entries.AcquireEntry)
    monkeypatch.setattr(bodies, "AcquireBody", PriorityBody)
    monkeypatch.setattr(LockOptions, "body", lambda *arguments: body(*arguments) | {"priority": 3})
    node = ScriptedNode(clock, [[None]], {}, fast=True)
    await node.run(("k",), AttemptOptions(digest="d") if attempt else LockOptions())
    assert [each["priority"] for each in node.plain] == [3, 3]
    assert ACQUIRE not in node.fast_operations
    assert stream_frames.encode_request(PriorityBody("k", session="s", request_id=1)) is not None


class SlowLeader(ScriptedNode):
    """A node that answers the first try of an acquire as done, once a hedge is on its way. The hedge gets no answer."""

    def __init__(self, clock: Any) -> None:
        done = [REFUSED, 0, 409, {"code": "already_done"}]
        super().__init__(clock, [[None]], {ACQUIRE: done}, fast=True)
        self._replies[OPEN] += [None, 13]
        self._slow: tuple[PendingCall, Any] | None = None

    def try_queue_request(self, entry: stream_frames.Entry, seconds: float) -> PendingCall:
        call = super().try_queue_request(entry, seconds)
        if getattr(entry, "first_try", False):
            self._slow = call, call.future.result()
            call.sent_at -= 1
            call.future = overdue = asyncio.Future()

            def report_as_slow() -> None:
                call.future = asyncio.Future()
                overdue.set_result(None)

            asyncio.get_running_loop().call_soon(report_as_slow)
        return call

    async def send_once(self, endpoint: str, request: Request, *, seconds: float) -> Response:
        if self._slow is not None:
            (call, answer), self._slow = self._slow, None
            call.future.set_result(answer)
            await asyncio.Future()
        return await super().send_once(endpoint, request, seconds=seconds)

    async def probe(self, endpoint: str, *, seconds: float) -> bool:
        return False

    def distrust_connection(self, endpoint: str, since: float) -> None:
        pass


async def test_done_answer_to_a_first_try_is_not_final_while_another_try_is_open(
    clock: Any,
) -> None:
    """The cluster does not remember that answer, so the hedge may be granted. Only a further try can tell."""
    node = SlowLeader(clock)
    ports = Ports(clock, lambda: 0.0, lambda: "s" * 16, node)
    async with (
        AsyncClient(Settings(("a", "b")), ports) as client,
        Lock(client, ("k",), AttemptOptions(digest="d")) as grant,
    ):
        assert grant.token == 7
    first, last = (each for each in node.entries if each[0] == ACQUIRE)
    assert first == [*last, True]
