"""Tests that a Redis connection replies in order and buffers little, whatever its client sends or fails to read."""

from __future__ import annotations

import asyncio
import json
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast

import pytest

from holdfast_coordinator.redis import stream as module
from holdfast_coordinator.redis.errors import CommandError
from holdfast_coordinator.redis.protocol import StatusReply
from holdfast_coordinator.redis.stream import (
    PIPELINED_REQUESTS_MAX,
    READ_BYTES,
    RedisConnectionProtocol,
)
from holdfast_coordinator.redis.transactions import TransactionState
from kit.waiting import until

if TYPE_CHECKING:
    from holdfast_coordinator.redis.connection import CommandDispatcher


class Transport:
    """A fake asyncio transport that records its writes and other calls in `told`."""

    def __init__(self) -> None:
        self.told: list[str | bytes] = []

    def pause_reading(self) -> None:
        self.told.append("pause")

    def resume_reading(self) -> None:
        self.told.append("resume")

    def write(self, data: bytes) -> None:
        self.told.append(data)

    def close(self) -> None:
        self.told.append("close")

    def abort(self) -> None:
        self.told.append("abort")

    def get_extra_info(self, _name: str) -> None:
        return None


class Asked:
    """A fake command dispatcher that answers immediately, except for WAIT, which the test answers."""

    def __init__(self, stream: RedisConnectionProtocol) -> None:
        self.stream = stream
        self.has_quit = self.has_session_ended = False
        self.handshake = SimpleNamespace(version=2, identity="somebody")
        self.asked: list[bytes] = []
        self.groups: list[int] = []
        self.writable = asyncio.Event()
        self.transaction = TransactionState()

    def can_share_commit(self, request: list[bytes]) -> bool:
        return request[0] == b"SET"

    def handle_requests(self, requests: list[list[bytes]]) -> None:
        self.groups.append(len(requests))
        for request in requests:
            self.asked.append(request[0])
            self.has_quit = request[0] == b"QUIT"
            if request[0] != b"WAIT":
                self.answer(request[0].decode())

    def answer(self, text: str) -> None:
        self.stream.respond([StatusReply(text)])

    def cancel_blpop(self) -> None:
        """Do nothing, because this fake never blocks in BLPOP."""

    def cancel_request(self) -> None:
        self.has_session_ended = True


class Connected:
    def __init__(self, identity: str | None = "somebody") -> None:
        self.transport = Transport()

        def begin(stream: RedisConnectionProtocol) -> CommandDispatcher:
            self.client = Asked(stream)
            self.client.handshake.identity = identity
            return cast("CommandDispatcher", self.client)

        self.stream = RedisConnectionProtocol(begin)
        self.stream.release_slot = lambda: None
        self.stream.connection_made(cast("Any", self.transport))

    @property
    def told(self) -> list[str | bytes]:
        told, self.transport.told = self.transport.told, []
        return told


@pytest.fixture
async def connected() -> Connected:
    return Connected()


async def turns() -> None:
    """Yield to the event loop a few times, so that deferred callbacks run."""
    for _ in range(3):
        await asyncio.sleep(0)


@pytest.mark.parametrize("count", [1, 3, 100])
async def test_requests_are_answered_in_order_and_one_at_a_time(
    connected: Connected, count: int
) -> None:
    data = b"*1\r\n$1\r\na\r\n*1\r\n$4\r\nWAIT\r\n" + b"b\r\nWAIT\r\nc\r\n"
    for begin in range(0, len(data), count):
        connected.stream.data_received(data[begin : begin + count])
    await turns()
    assert connected.client.asked == [b"a", b"WAIT"]
    connected.client.answer("1")
    await turns()
    assert connected.client.asked == [b"a", b"WAIT", b"b", b"WAIT"]
    connected.client.answer("2")
    await turns()
    assert connected.told == [b"+a\r\n", b"+1\r\n", b"+b\r\n", b"+2\r\n", b"+c\r\n"]


async def test_http_request_gets_400_pointing_to_http_port(connected: Connected) -> None:
    connected.stream.data_received(b"POST /v1/locks/acquire HTTP/1.1\r\nHost: a\r\n\r\nDEL k\r\n")
    answer, end = connected.told
    assert isinstance(answer, bytes)
    head, _, body = answer.partition(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 400 ")
    assert f"Content-Length: {len(body)}".encode() in head
    assert "`http` address in cluster.yml" in json.loads(body)["detail"]
    assert end == "close"
    assert connected.client.asked == []


async def test_long_pipeline_yields_to_event_loop(connected: Connected) -> None:
    connected.stream.data_received(b"SET\r\n" * 5 * PIPELINED_REQUESTS_MAX)
    connected.stream.eof_received()
    assert PIPELINED_REQUESTS_MAX <= len(connected.client.asked) <= 2 * PIPELINED_REQUESTS_MAX
    await turns()
    await turns()
    assert connected.told[-1] == "close"
    assert len(connected.client.asked) == 5 * PIPELINED_REQUESTS_MAX


async def test_only_consecutive_key_commands_are_dispatched_as_one_group(
    connected: Connected,
) -> None:
    connected.stream.data_received(b"SET\r\nSET\r\nWAIT\r\nSET\r\nSET\r\nSET\r\n*1\r\nbroken\r\n")
    await turns()
    assert connected.client.groups == [2, 1]
    connected.client.answer("1")
    await turns()
    assert connected.client.groups == [2, 1, 3]
    *replies, error, end = connected.told
    assert (len(replies), error[:19], end) == (6, b"-ERR Protocol error", "close")


async def test_an_oversized_request_aborts_the_open_transaction(connected: Connected) -> None:
    connected.client.transaction.begin()
    connected.stream.data_received(b"*1\r\n$700000\r\n" + b"v" * 700_000 + b"\r\n")
    with pytest.raises(CommandError, match="EXECABORT"):
        connected.client.transaction.commit()


async def test_reading_pauses_while_request_backlog_is_large(connected: Connected) -> None:
    connected.stream.data_received(b"WAIT\r\n")
    connected.stream.data_received(b"\r\n" * (READ_BYTES // 2))
    assert not connected.told
    connected.stream.data_received(b"\r\n")
    connected.stream.data_received(b"\r\n")
    assert connected.told == ["pause"]
    connected.client.answer("1")
    await turns()
    assert connected.told == [b"+1\r\n", "resume"]


async def test_client_that_reads_no_replies_is_paused_and_then_disconnected(
    connected: Connected, monkeypatch: pytest.MonkeyPatch
) -> None:
    stream = connected.stream
    stream.pause_writing()
    stream.data_received(b"a\r\n")
    assert not connected.client.asked
    stream.resume_writing()
    assert connected.told == [b"+a\r\n"]
    monkeypatch.setattr(module, "RESPONSE_SECONDS_MAX", 0)
    stream.pause_writing()
    await until(lambda: connected.client.has_session_ended)
    assert connected.told == ["abort"]


async def test_incomplete_request_times_out_connection(
    connected: Connected, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "REQUEST_SECONDS_MAX", 0)
    connected.stream.data_received(b"*1\r\n")
    connected.stream.data_received(b"$1\r\na\r\n")
    assert connected.told == [b"+a\r\n"]
    connected.stream.data_received(b"*1\r\n")
    await until(lambda: connected.client.has_session_ended)
    assert connected.told == ["abort"]


async def test_unauthenticated_connection_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "REQUEST_SECONDS_MAX", 0)
    stranger, friend = Connected(identity=None), Connected(identity=None)
    friend.client.handshake.identity = "somebody"
    friend.stream.data_received(b"*1\r\n$1\r\na\r\n")

    def send_until_ended() -> bool:
        if stranger.client.has_session_ended:
            return True
        stranger.stream.data_received(b"*1\r\n$1\r\na\r\n")
        return False

    await until(send_until_ended)
    assert stranger.told[-1] == "abort"
    assert friend.told == [b"+a\r\n"]


@pytest.mark.parametrize("last", [b"*1\r\n$4\r\nQUIT\r\n", b"QUIT\r\n", b"*1\r\nQUIT\r\n"])
async def test_quit_or_protocol_error_closes_connection(connected: Connected, last: bytes) -> None:
    connected.stream.data_received(last)
    assert connected.told[-1] == "close"
    assert connected.client.has_quit


async def test_requests_received_before_eof_are_answered(connected: Connected) -> None:
    connected.stream.data_received(b"WAIT\r\na\r\n")
    assert connected.stream.eof_received()
    assert not connected.told
    connected.client.answer("1")
    await turns()
    assert connected.told == [b"+1\r\n", b"+a\r\n", "close"]


async def test_no_reply_is_written_after_disconnect(connected: Connected) -> None:
    connected.stream.data_received(b"WAIT\r\na\r\n")
    connected.stream.connection_lost(None)
    connected.client.answer("1")
    await turns()
    assert (connected.told, connected.client.asked) == ([], [b"WAIT"])
