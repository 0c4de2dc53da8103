"""Tests of Redis connections from raw bytes to the lock table: ordering, batching and disconnects."""

from __future__ import annotations

import asyncio
import hashlib
import random
from typing import TYPE_CHECKING, Any, cast

import pytest

from coordinator.redis_port.conftest import OneNode
from holdfast.table.operations import Acquire, CloseSession, LoadRedisScript
from holdfast_coordinator.http import Metrics
from holdfast_coordinator.node.types import Unknown
from holdfast_coordinator.redis import request_batcher as module
from holdfast_coordinator.redis.connection import CommandDispatcher
from holdfast_coordinator.redis.databases import DatabaseMode
from holdfast_coordinator.redis.handshake import ClientConnectionState
from holdfast_coordinator.redis.requests import SharedRequestServices
from holdfast_coordinator.redis.signals import ReleaseNotifier
from holdfast_coordinator.redis.stream import RedisConnectionProtocol

from .commands.test_scripts import RELEASE

if TYPE_CHECKING:
    from collections.abc import Sequence

    from holdfast_coordinator.node.types import Submission

DIGEST = hashlib.sha1(RELEASE.encode(), usedforsecurity=False).hexdigest()


class Slow(OneNode):
    """A fake node that holds back its answers while `is_slow` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.is_slow = False
        self.waiting: list[Submission] = []
        self.abandoned: list[Submission] = []

    def submit_all(self, submissions: Sequence[Submission], tenant: str = "") -> None:
        if self.is_slow:
            self.waiting += submissions
        else:
            super().submit_all(submissions, tenant)

    def go_on(self) -> None:
        waiting, self.waiting = self.waiting, []
        super().submit_all(waiting)

    def abandon(self, submission: Submission) -> None:
        submission.abandoned = True
        self.abandoned.append(submission)


class Socket:
    def __init__(self) -> None:
        self.written = b""
        self.has_answered = asyncio.Event()
        self.has_session_ended = False

    def write(self, data: bytes) -> None:
        self.written += data
        self.has_answered.set()

    def close(self) -> None:
        self.has_session_ended = True

    abort = close

    def get_extra_info(self, _name: str) -> None:
        return None

    @property
    def answer(self) -> bytes:
        written, self.written = self.written, b""
        return written


class Port:
    """The Redis port of one fake node. `connect` returns a connection's protocol and the fake socket with its replies."""

    def __init__(self) -> None:
        self.node = Slow()
        node = cast("Any", self.node)
        self.requests = SharedRequestServices(
            node, Metrics(), cast("Any", ()), DatabaseMode(node, None), int
        )
        self.node.apply(LoadRedisScript(RELEASE.encode()))
        self._notifier = ReleaseNotifier(node)

    def create_stream(self, access=None) -> RedisConnectionProtocol:
        def begin(stream: RedisConnectionProtocol) -> CommandDispatcher:
            handshake = ClientConnectionState(access, None, "127.0.0.1", 1, 3)
            return CommandDispatcher(
                self.requests,
                self._notifier,
                handshake,
                stream.disconnected,
                stream.respond,
                stream.send,
            )

        stream = RedisConnectionProtocol(begin)
        stream.release_slot = lambda: None
        return stream

    def connect(self, access=None) -> tuple[RedisConnectionProtocol, Socket]:
        stream, socket = self.create_stream(access), Socket()
        stream.connection_made(cast("Any", socket))
        return stream, socket

    @property
    def locks(self) -> dict[str, str | None]:
        return {each.key: each.value.decode() for each in self.node.machine.state.redis}


def packed(*words: str | int) -> bytes:
    sent = [str(word).encode() for word in words]
    return b"*%d\r\n" % len(sent) + b"".join(b"$%d\r\n%b\r\n" % (len(w), w) for w in sent)


SET = packed("SET", "k", "v", "NX", "PX", 10_000)
FREE = packed("EVALSHA", DIGEST, 1, "k", "v")


@pytest.fixture
async def port() -> Port:
    return Port()


def a_request(rng: random.Random) -> bytes:
    key, value = rng.choice("ab"), rng.choice("vvvw")
    return rng.choice(
        [
            packed("SET", key, value, "NX", "PX", rng.choice([999, 1_000, 3_000])),
            packed("set", key, value, "ex", 2, "nx"),
            packed("EVALSHA", DIGEST, 1, key, value),
            packed("EVALSHA", DIGEST, 1, key, value),
            packed("GET", key),
            packed("DEL", key),
            packed("PEXPIRE", key, 5_000),
            packed("MULTI"),
            packed("EXEC"),
            packed("HELLO", rng.choice([2, 3])),
        ]
    )


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
async def test_whole_and_split_requests_get_the_same_responses(seed: int) -> None:
    rng = random.Random(seed)  # noqa: S311 - a test
    whole, split = Port(), Port()
    clients = [(whole.connect(), split.connect()) for _ in range(3)]
    operations = [
        Acquire(("a",), "s" * 32, 2_000, context="v"),
        Acquire(("b",), "t" * 32, 2_000),
        CloseSession("s" * 32),
        CloseSession("t" * 32),
    ]
    answers = set()
    for _ in range(300):
        (one, answer), (other, expected) = rng.choice(clients)
        request, between = a_request(rng), rng.choices(operations, k=rng.choice([0, 0, 0, 1, 2]))
        whole.node.before, split.node.before = [*between], [*between]
        one.data_received(request)
        other.data_received(request[:1])
        other.data_received(request[1:])
        for _ in range(12):
            await asyncio.sleep(0)  # what was lost to somebody else is tried again in a later turn
        answers.add(told := answer.answer)
        assert told == expected.answer, request
        assert told
        assert whole.locks == split.locks
        if rng.random() < 0.2:
            whole.node.pass_time(1_500)
            split.node.pass_time(1_500)
    assert {b"+OK\r\n", b":1\r\n", b":0\r\n", b"+QUEUED\r\n"} <= answers


async def test_request_waits_until_a_partly_applied_raft_entry_is_fully_applied(port: Port) -> None:
    stream, socket = port.connect()
    port.node.is_table_readable = False
    stream.data_received(SET)
    assert socket.answer == b""
    port.node.is_table_readable = True
    for _ in range(3):
        await asyncio.sleep(0)
    assert socket.answer == b"+OK\r\n"


async def test_an_invalid_key_is_refused_without_waiting_for_a_batch(gathering: Port) -> None:
    stream, socket = gathering.connect()
    stream.data_received(packed("SET", "k" * 600, "v", "NX", "PX", 10_000))
    assert socket.answer.startswith(b"-REFUSED")


async def test_pipelined_requests_are_answered_in_order(port: Port) -> None:
    stream, socket = port.connect()
    port.node.is_slow = True
    stream.data_received(SET)
    stream.data_received(packed("ECHO", "a")[:9])
    stream.data_received(packed("ECHO", "a")[9:])
    assert socket.answer == b""
    port.node.go_on()
    await asyncio.sleep(0)
    assert socket.answer == b"+OK\r\n$1\r\na\r\n"


@pytest.fixture
def gathering(port: Port, monkeypatch: pytest.MonkeyPatch) -> Port:
    """Return a port whose batcher holds requests back until the expected number of clients has sent one."""
    monkeypatch.setattr(module, "BATCH_DELAY_SECONDS_MAX", 3_600)
    port.requests.batcher.latency_seconds = 10_000
    port.requests.batcher.returning.count = module.BATCH_SIZE_MIN
    return port


async def test_requests_of_all_connections_are_batched_together(gathering: Port) -> None:
    clients = [gathering.connect() for _ in range(module.BATCH_SIZE_MIN)]
    requests = [packed("SET", n, "v", "NX", "PX", 10_000) for n in range(len(clients) - 1)]
    for (stream, _), request in zip(clients, [*requests, packed("GET", "0")], strict=True):
        assert gathering.locks == {}
        stream.data_received(request)
    assert [socket.answer for _, socket in clients[:-1]] == [b"+OK\r\n"] * len(requests)
    assert len(gathering.locks) == len(requests)


async def test_request_split_across_reads_is_submitted_without_waiting_for_a_batch(
    gathering: Port,
) -> None:
    stream, socket = gathering.connect()
    cut = len(SET) - 5
    stream.data_received(SET[:cut])
    stream.data_received(SET[cut:])
    gathering.requests.batcher.returning.count = 1
    other, _ = gathering.connect()
    other.data_received(packed("SET", "l", "v", "NX", "PX", 10_000))
    assert socket.answer == b"+OK\r\n"
    assert gathering.locks == {"k": "v", "l": "v"}


async def test_request_is_executed_although_client_disconnected(gathering: Port) -> None:
    """A node must execute a Redis command even if its client has already disconnected, as real Redis does.

    A program that is exiting may send a lock release without waiting for the reply.
    """
    stream, socket = gathering.connect()
    stream.data_received(SET)
    stream.connection_lost(None)
    gathering.requests.batcher.returning.count = 2
    other, _ = gathering.connect()
    other.data_received(packed("SET", "l", "v", "NX", "PX", 10_000))
    assert gathering.locks == {"k": "v", "l": "v"}
    assert socket.answer == b""


async def test_queued_request_of_aborted_connection_is_not_executed(gathering: Port) -> None:
    stream, _ = gathering.connect()
    stream.data_received(SET)
    stream.abort()
    stream.connection_lost(None)
    gathering.requests.batcher.returning.count = 2
    other, _ = gathering.connect()
    other.data_received(packed("SET", "l", "v", "NX", "PX", 10_000))
    assert gathering.locks == {"l": "v"}


async def test_in_flight_request_is_abandoned_when_connection_is_aborted(port: Port) -> None:
    stream, _ = port.connect()
    port.node.is_slow = True
    stream.data_received(SET)
    (submission,) = port.node.waiting
    stream.abort()
    assert port.node.abandoned == [submission]
    assert submission.is_answered


async def test_unknown_outcome_is_reported_and_not_retried(port: Port) -> None:
    stream, socket = port.connect()
    port.node.is_slow = True
    stream.data_received(SET)
    port.node.waiting.pop().respond(Unknown("this node is stopping"))
    assert socket.answer.startswith(b"-UNKNOWN the outcome is unknown, it may have taken effect")
    assert port.node.waiting == []
    stream.data_received(FREE)
    port.node.go_on()
    await asyncio.sleep(0)
    port.node.go_on()
    assert socket.answer == b":0\r\n"


async def test_request_before_half_close_is_answered(gathering: Port) -> None:
    stream, socket = gathering.connect()
    gathering.requests.batcher.returning.count = 1
    stream.data_received(SET)
    assert socket.answer == b"+OK\r\n"
    gathering.node.is_slow = True
    stream.data_received(FREE)
    stream.eof_received()
    assert not socket.has_session_ended
    gathering.node.go_on()
    await asyncio.sleep(0)
    assert (socket.answer, socket.has_session_ended) == (b":1\r\n", True)


async def test_disconnected_client_stops_waiting_for_lock(port: Port) -> None:
    """A Redis client that disconnects while it waits for a lock with BLPOP must stop counting as a waiter.

    Otherwise the next release would wake the disconnected client instead of a client that is still waiting.
    """
    (holder, _), (killed, socket), (next_one, told) = (port.connect() for _ in range(3))
    holder.data_received(packed("SET", "lock:k", "v", "NX"))
    for each in (killed, next_one):
        each.data_received(packed("BLPOP", "lock-signal:k", 0))
        await asyncio.sleep(0)
    killed.eof_received()
    assert socket.has_session_ended
    holder.data_received(packed("DEL", "lock:k"))
    async with asyncio.timeout(10):
        await told.has_answered.wait()
    assert told.answer == b"*2\r\n$13\r\nlock-signal:k\r\n$1\r\n1\r\n"


async def test_no_request_starts_while_client_reads_no_replies(
    port: Port, monkeypatch: pytest.MonkeyPatch
) -> None:
    stream, socket = port.connect()
    with monkeypatch.context() as full:
        full.setattr(socket, "write", lambda _: stream.pause_writing())
        stream.data_received(packed("ECHO", "a"))
        stream.data_received(SET)
        assert port.locks == {}
    stream.resume_writing()
    assert socket.answer == b"+OK\r\n"
