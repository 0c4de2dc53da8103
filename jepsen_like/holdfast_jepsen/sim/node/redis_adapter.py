"""What stands between a client of Redis and a simulated node where there is a socket in front of a real one.

Rule: nothing is made up here. Requests are read and answered by the code of the port (`holdfast_coordinator.redis`). Only the
session of a lock below format level 6 is named after its value, where a real node draws one: so the harness knows
whose it was, whoever was answered.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, cast

from holdfast.table.redis_keys import SESSION_PREFIX
from holdfast_coordinator.redis.connection import CommandDispatcher
from holdfast_coordinator.redis.databases import DatabaseMode
from holdfast_coordinator.redis.handshake import ClientConnectionState
from holdfast_coordinator.redis.protocol import RequestReader
from holdfast_coordinator.redis.requests import SharedRequestServices
from holdfast_coordinator.redis.scripts import ScriptRunner
from holdfast_coordinator.redis.stream import RedisConnectionProtocol
from holdfast_jepsen.workload.redis_port import PortError

if TYPE_CHECKING:
    from holdfast_coordinator.node import Node

BEGINS: bytes = b"*"
"""What only a request of such a client begins with."""
PLACE_OF_VALUE = 2
"""Of SET, which alone makes a session."""


class _NoMetrics:
    def now(self) -> float:
        return 0.0

    def observe_acquire(self, outcome: str, seconds: float) -> None:
        pass


def session_of(value: str) -> str:
    """The session of the lock that was taken with this value."""
    return SESSION_PREFIX + value


def packed(words: list[bytes]) -> bytes:
    """A request."""
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(w), w) for w in words)


class _Answered:
    """In the place of a socket. The answer is all that the port writes before it closes the connection."""

    def __init__(self) -> None:
        self.answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._written = b""

    def write(self, data: bytes) -> None:
        self._written += data

    def close(self) -> None:
        if not self.answer.done():
            self.answer.set_result(self._written)

    def abort(self) -> None:
        pass

    def get_extra_info(self, _name: str) -> None:
        return None


_SCRIPTS = ScriptRunner()
"""Shared by all simulated nodes, since starting Lua takes longer than a request. Clients send only EVAL."""


async def answer(node: Node, requests: bytes) -> bytes:
    """What the port of this node says to some requests on a new connection."""
    reader = RequestReader()
    reader.feed(requests)
    words, nothing = reader.next() or [], cast("Any", None)
    databases = DatabaseMode(node, None)
    services = SharedRequestServices(
        node,
        cast("Any", _NoMetrics()),
        nothing,
        databases,
        lambda: str(words[PLACE_OF_VALUE], "ascii"),
        int,
    )
    services.scripts = _SCRIPTS

    def begin(stream: RedisConnectionProtocol) -> CommandDispatcher:
        handshake = ClientConnectionState(None, None, "client", 1, 1)
        return CommandDispatcher(
            services, nothing, handshake, stream.disconnected, stream.respond, stream.send
        )

    stream, socket = RedisConnectionProtocol(begin), _Answered()
    stream.connection_made(cast("Any", socket))
    stream.data_received(requests)
    stream.eof_received()
    try:
        return await socket.answer
    except asyncio.CancelledError:
        stream.abort()
        raise
    finally:
        databases.stop()


def replies_of(data: bytes) -> list[Any]:
    """As a client reads them; an error is a `PortError`."""
    replies = []
    while data:
        reply, data = _read(data)
        replies.append(reply)
    return replies


def _read(data: bytes) -> tuple[Any, bytes]:
    line, _, rest = data.partition(b"\r\n")
    kind, said = line[:1], line[1:]
    if kind == b"-":
        return PortError(said.decode()), rest
    if kind == b"+":
        return said, rest
    count = int(said)
    if kind == b":":
        return count, rest
    if count < 0:
        return None, rest
    if kind == b"$":
        return rest[:count], rest[count + len(b"\r\n") :]
    items = []
    for _ in range(count):
        item, rest = _read(rest)
        items.append(item)
    return items, rest
