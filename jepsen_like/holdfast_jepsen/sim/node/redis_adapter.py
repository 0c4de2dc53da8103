"""An adapter that serves Redis requests on a simulated node, without a socket.

The product's Redis-compatible server (`holdfast_coordinator.redis`) parses and handles every request.
"""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast

from holdfast_coordinator.redis.connection import CommandDispatcher
from holdfast_coordinator.redis.databases import DatabaseMode
from holdfast_coordinator.redis.handshake import ClientConnectionState
from holdfast_coordinator.redis.requests import SharedRequestServices
from holdfast_coordinator.redis.scripts import ScriptRunner
from holdfast_coordinator.redis.stream import RedisConnectionProtocol
from holdfast_jepsen.workload.redis_port import RedisErrorReply

if TYPE_CHECKING:
    from holdfast_coordinator.node.node import Node

REQUEST_PREFIX: bytes = b"*"
"""The first byte of a Redis request, which distinguishes it from JSON and from stream frames."""


def encode_command(words: list[bytes]) -> bytes:
    """Encode a Redis command as a RESP array of bulk strings."""
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(w), w) for w in words)


class _CollectingSocket:
    """A fake socket that collects the replies of a node's Redis-compatible server, and resolves `answer` with them on close."""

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


def create_services(node: Node, unix_ms: int = 0) -> SharedRequestServices:
    """Create the services that the Redis connections of a node share, without metrics or rate limits."""
    metrics: Any = SimpleNamespace(now=lambda: 0.0, observe_acquire=lambda outcome, seconds: None)
    no_rates: Any = None
    services = SharedRequestServices(
        node, metrics, no_rates, DatabaseMode(node, None), lambda: unix_ms
    )
    services.scripts = _SCRIPTS
    return services


def open_connection(services: SharedRequestServices, socket: Any) -> RedisConnectionProtocol:
    """Return a new connection to a node's Redis-compatible server, which writes its replies to `socket`."""

    def begin(stream: RedisConnectionProtocol) -> CommandDispatcher:
        handshake = ClientConnectionState(None, None, "client", 1, 1)
        no_notifier = cast("Any", None)
        return CommandDispatcher(
            services, no_notifier, handshake, stream.disconnected, stream.respond, stream.send
        )

    stream = RedisConnectionProtocol(begin)
    stream.connection_made(socket)
    return stream


async def serve_requests(node: Node, requests: bytes) -> bytes:
    """Run RESP-encoded commands on a new connection to a node's Redis-compatible server, and return the encoded replies."""
    services = create_services(node)
    socket = _CollectingSocket()
    stream = open_connection(services, socket)
    stream.data_received(requests)
    stream.eof_received()
    try:
        return await socket.answer
    except asyncio.CancelledError:
        stream.abort()
        raise
    finally:
        services.databases.stop()


def decode_replies(data: bytes) -> list[Any]:
    """Decode RESP replies. An error reply becomes a `RedisErrorReply` in the list."""
    replies = []
    while data:
        reply, data = _decode_reply(data)
        replies.append(reply)
    return replies


def _decode_reply(data: bytes) -> tuple[Any, bytes]:
    line, _, rest = data.partition(b"\r\n")
    kind, value = line[:1], line[1:]
    if kind == b"-":
        return RedisErrorReply(value.decode()), rest
    if kind == b"+":
        return value, rest
    count = int(value)
    if kind == b":":
        return count, rest
    if count < 0:
        return None, rest
    if kind == b"$":
        return rest[:count], rest[count + len(b"\r\n") :]
    items = []
    for _ in range(count):
        item, rest = _decode_reply(rest)
        items.append(item)
    return items, rest
