"""Frames that are taken at once, and those that aiohttp reads, are together what was sent, each once and in order."""

from __future__ import annotations

import asyncio
import itertools
import random
from dataclasses import dataclass
from typing import Any

import aiohttp
import msgspec
import pytest

from holdfast.protocol import stream_wire
from holdfast_coordinator.http.server import connections
from holdfast_coordinator.http.stream.arrivals import SMALL_FRAME_BYTES, Arrivals

BINARY, TEXT, PING, CONTINUED, NOT_THE_LAST = 0x82, 0x81, 0x89, 0x80, 0x02
LENGTHS = (0, 1, 2, 3, 40, 125, 126, 127, 128, 133, 300, SMALL_FRAME_BYTES, 5_000, 70_000)
MASK = b"\x17\x00\xa5\xff"


@dataclass(frozen=True)
class Frame:
    first: int
    content: bytes
    is_masked: bool = True

    @property
    def sent(self) -> bytes:
        """As RFC 6455 has it, bit by bit."""
        length, flag = len(self.content), 0x80 if self.is_masked else 0
        if length < 126:
            head = bytes((self.first, flag | length))
        elif length < 2**16:
            head = bytes((self.first, flag | 126)) + length.to_bytes(2)
        else:
            head = bytes((self.first, flag | 127)) + length.to_bytes(8)
        if not self.is_masked:
            return head + self.content
        return head + MASK + bytes(each ^ MASK[at % 4] for at, each in enumerate(self.content))


def content(length: int, number: int) -> bytes:
    return bytes((number * 31 + at) % 256 for at in range(min(length, 300))) + b"x" * (length - 300)


def some_frame(chance: random.Random) -> Frame:
    first = chance.choice([BINARY] * 20 + [TEXT, PING, CONTINUED, NOT_THE_LAST])
    text = content(chance.choice(LENGTHS), chance.randrange(10))
    return Frame(first, text, is_masked=chance.random() < 0.95)


@pytest.mark.parametrize("seed", range(60))
def test_a_frame_is_taken_if_it_comes_alone(seed: int) -> None:
    """Whatever was sent before, and however it was cut into pieces: never a part of a frame, of a message or of something that
    looks like a frame."""
    chance = random.Random(seed)  # noqa: S311 - a test
    frames = [some_frame(chance) for _ in range(12)]
    begins = list(itertools.accumulate((len(frame.sent) for frame in frames), initial=0))
    sent = b"".join(frame.sent for frame in frames)
    cuts = {each for each in begins if chance.random() < 0.8}
    cuts |= {chance.randrange(len(sent)) for _ in range(chance.randrange(3))}
    arrivals, taken = Arrivals(), []
    for begin, end in itertools.pairwise(sorted({0, *cuts, len(sent)})):
        arrivals.taker = lambda each: taken.append(each) or True
        at = begins.index(begin) if begin in begins else None
        if (
            at is not None
            and begins[at + 1] == end
            and (frames[at].first, frames[at].is_masked) == (BINARY, True)
            and 3 <= len(frames[at].content) <= SMALL_FRAME_BYTES
            and all(frame.first != NOT_THE_LAST for frame in frames[:at])
        ):
            assert arrivals.take(sent[begin:end])
            assert taken.pop() == frames[at].content
        else:
            assert not arrivals.take(sent[begin:end])
            assert arrivals.taker is None
        assert taken == []


@pytest.mark.parametrize("length", [3, 40, 125, 126, 127, 300, SMALL_FRAME_BYTES])
def test_a_small_frame_that_comes_alone_is_taken(length: int) -> None:
    arrivals, taken = Arrivals(), []
    for number in range(3):
        arrivals.taker = lambda each: taken.append(each) or True
        assert arrivals.take(Frame(BINARY, content(length, number)).sent)
    assert taken == [content(length, number) for number in range(3)]


def test_what_cannot_be_taken_now_is_left_to_aiohttp() -> None:
    arrivals = Arrivals()
    frame = Frame(BINARY, content(40, 1)).sent
    assert not arrivals.take(frame)
    arrivals.taker = lambda _: False
    assert not arrivals.take(frame)
    arrivals.taker = lambda _: True
    assert arrivals.take(frame)


def test_fast_path_frames_reset_the_ping_timer_once_per_second() -> None:
    times, resets = [], []
    arrivals = Arrivals(lambda: resets.append(times[-1]), lambda: times[-1])
    arrivals.taker = lambda _: True
    for now in (5.0, 5.5, 6.0, 6.9, 40.0):
        times.append(now)
        assert arrivals.take(Frame(BINARY, content(40, 1)).sent)
    assert resets == [5.0, 6.0, 40.0]


# -- the stream ------------------------------------------------------------------------------------------------------------


async def test_no_operation_overtakes_another(caller: Any, node: Any) -> None:
    """Frames of all sizes and pings, sent without waiting."""
    sessions = [f"{number:032}" for number in range(300)]
    async with (
        aiohttp.ClientSession() as http,
        http.ws_connect(f"{caller.url}/v1/stream") as socket,
    ):
        at = 0
        for size in (1, 1, 120, 1, 1, 2, 100, 1, 60, 1, 1, 1, 10):
            entries = [
                (stream_wire.OPEN, 1 + at + number, sessions[at + number], 10_000)
                for number in range(size)
            ]
            await socket.send_bytes(msgspec.msgpack.encode(entries))
            at += size
            if size == 2:
                await socket.ping()
            if size == 100:
                await caller.get("/healthz")  # by then the node waits for more
        while len(node.submitted) < at:  # noqa: ASYNC110 - the node has no event for it
            await asyncio.sleep(0)
    assert [operation.session for operation in node.submitted] == sessions[:at]


async def test_a_usual_frame_wakes_no_task(caller: Any, node: Any, monkeypatch: Any) -> None:
    """Or all of this would be for nothing."""
    woken = []
    receive = aiohttp.web.WebSocketResponse.receive

    async def counted(socket: Any) -> Any:
        message = await receive(socket)
        woken.append(message.type)
        return message

    monkeypatch.setattr(aiohttp.web.WebSocketResponse, "receive", counted)
    async with (
        aiohttp.ClientSession() as http,
        http.ws_connect(f"{caller.url}/v1/stream") as socket,
    ):
        await socket.receive()  # the node says hello
        for number in range(1, 4):
            entry = (stream_wire.OPEN, number, f"{number}" * 32, 10_000)
            await socket.send_bytes(msgspec.msgpack.encode([entry]))
            answer = msgspec.msgpack.decode((await socket.receive()).data)
            assert answer[0][:2] == [stream_wire.OPEN, number]
        assert woken == []


async def test_both_paths_submit_and_respond_identically(
    serve: Any, make_node: Any, monkeypatch: Any
) -> None:
    session = "s" * 32
    entries = [
        (stream_wire.OPEN, 1, session, 10_000),
        (stream_wire.ACQUIRE, 2, session, 1, "k"),
        (stream_wire.ACQUIRE, 3, session, 2, "k"),
        (stream_wire.ACQUIRE, 4, session, 3, ["a", "b"], 0, 1, "o", "c" * 99, "shared", 2),
        (stream_wire.RELEASE, 5, session, "not a token"),
        (stream_wire.RELEASE, 6, session, 1, "failed"),
        (stream_wire.RENEW, 7, session, "an unknown field"),
        (stream_wire.CLOSE, 8, session),
        "not an entry",
    ]
    results = []
    for is_fast in (True, False):
        monkeypatch.setattr(connections, "can_answer_directly", lambda it=is_fast: it)
        node = make_node()
        caller = await serve(node)
        async with caller.http.ws_connect(f"{caller.url}/v1/stream") as socket:
            responses = [(await socket.receive()).data]
            for entry in entries:
                await socket.send_bytes(msgspec.msgpack.encode([entry]))
                responses.append((await socket.receive()).data)
        assert responses[-1] == stream_wire.CLOSE_PROTOCOL
        results.append((node.submitted, responses))
    assert results[0] == results[1]


async def test_without_private_parts_aiohttp_reads_everything(
    serve: Any, node: Any, monkeypatch: Any
) -> None:
    monkeypatch.setattr(connections, "can_answer_directly", lambda: False)
    await test_no_operation_overtakes_another(await serve(node), node)
