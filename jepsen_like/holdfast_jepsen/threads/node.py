"""The lock table that the simulated client calls, from its event loop and on the direct streams of its threads."""

from __future__ import annotations

import socket
from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast

import msgspec
from websockets.frames import Frame
from websockets.http11 import Request as HandshakeRequest
from websockets.server import ServerProtocol

from holdfast.protocol import bodies, stream_wire
from holdfast.protocol.calls import CALLS_BY_TYPE, problem_for_outcome
from holdfast.stores.memory.node import MemoryNode
from holdfast.stores.memory.transport import MemoryTransport
from holdfast.table import outcomes

if TYPE_CHECKING:
    import random
    from collections.abc import Callable

    from holdfast.connection.transport import Response
    from holdfast.protocol.requests import Request
    from holdfast.runtime.clock import Clock
    from holdfast.table.operations import Operation
    from holdfast_jepsen.threads.scheduler import Scheduler

LATENCIES_SECONDS: Final = ((0.0,), (0.0,), (0.0, 0.001), (0.0, 0.001, 0.01))
"""The delays of messages, of which each seed takes one set. A message without a delay still lets other threads run."""
LOST_RESPONSE_CHANCE: Final = 0.05


class ObservedNode(MemoryNode):
    """A lock table that reports the holds that each operation ends. Its clock stands still during an outage."""

    def __init__(
        self, scheduler: Scheduler, on_freed: Callable[[set[int], Operation], None]
    ) -> None:
        self.outage_seconds = 0.0
        self._scheduler = scheduler
        self._on_freed = on_freed
        super().__init__(cast("Clock", _NodeClock(self, scheduler)), wall_ms=lambda: 0)

    def held_tokens(self) -> set[int]:
        """Return the fencing tokens of all current holds."""
        return self.query_table(lambda machine: set(machine.state.holds))

    def submit(self, operation: Operation) -> Any:
        """Apply an operation to the lock table, report the holds that it ended, and return its outcome."""
        before = self.held_tokens()
        outcome = super().submit(operation)
        self._on_freed(before - self.held_tokens(), operation)
        return outcome


class _NodeClock:
    def __init__(self, node: ObservedNode, scheduler: Scheduler) -> None:
        self._node, self._scheduler = node, scheduler

    def now(self) -> float:
        return self._scheduler.time - self._node.outage_seconds

    async def sleep_until(self, instant: float) -> None:
        await self._scheduler.sleep_until(instant + self._node.outage_seconds)

    def timeout(self, seconds: float) -> Any:
        return self._scheduler.timeout(seconds)


class DelayingTransport(MemoryTransport):
    """The transport of the client's event loop, which delays requests and responses."""

    def __init__(self, node: ObservedNode, scheduler: Scheduler, rng: random.Random) -> None:
        super().__init__(node, scheduler)
        self._scheduler = scheduler
        self._latency = partial(rng.choice, rng.choice(LATENCIES_SECONDS))

    async def send_once(self, endpoint: str, request: Request, *, seconds: float) -> Response:
        """Send a request to the in-memory node, with a random delay before the request and before the response."""
        await self._delay()
        response = await super().send_once(endpoint, request, seconds=seconds)
        await self._delay()
        return response

    def distrust_connection(self, *_: object) -> None:
        """Do nothing, because there is no connection. A slow direct stream calls this."""

    async def _delay(self) -> None:
        scheduler = self._scheduler
        await scheduler.sleep_until(scheduler.time + self._latency())


class StreamSocket(socket.socket):
    """The socket of a direct stream. Reading it serves the requests that were written to it."""

    def __init__(self, node: ObservedNode, scheduler: Scheduler, rng: random.Random) -> None:
        own, self._peer = socket.socketpair()
        super().__init__(fileno=own.detach())
        self._node, self._scheduler, self._rng = node, scheduler, rng
        self._latency = partial(rng.choice, rng.choice(LATENCIES_SECONDS))
        self._protocol = ServerProtocol()

    def close(self) -> None:
        """Close both ends of the socket pair."""
        self._peer.close()
        super().close()

    def recv(self, size: int, flags: int = 0, /) -> bytes:
        """Serve the pending requests after random delays and return the response bytes. Raise TimeoutError for a lost response."""
        self._protocol.receive_data(self._peer.recv(size))
        for event in self._protocol.events_received():
            if isinstance(event, HandshakeRequest):
                self._protocol.send_response(self._protocol.accept(event))
            elif isinstance(event, Frame):
                (entry,) = msgspec.msgpack.decode(event.data)
                self._scheduler.wait(seconds=self._latency())
                response = self._serve(*entry)
                self._scheduler.wait(seconds=self._latency())
                if response is None or self._rng.random() < LOST_RESPONSE_CHANCE:
                    raise TimeoutError
                self._protocol.send_binary(msgspec.msgpack.encode([response]))
        return b"".join(self._protocol.data_to_send())

    def _serve(self, kind: int, call: int, *fields: Any) -> list[Any] | None:
        """Return the response to an entry of docs/reference/stream.md, or None for an acquire that would have to wait."""
        request = _decode_request(kind, fields)
        if isinstance(request, bodies.AcquireBody) and request.wait_ms:
            key = request.key or ""
            if self._node.query_table(lambda machine: machine.state.find_occupant(key)):
                return None
        operation = CALLS_BY_TYPE[type(request)].operation(request, str, self._node.limits)
        match outcome := self._node.submit(operation):
            case outcomes.Granted():
                head = [kind, call, outcome.token, outcome.remaining_ms, outcome.fence]
                return [*head, outcome.previous_horizon, [None], [], outcome.recovering]
            case outcomes.Refused():
                problem = problem_for_outcome(outcome, str)
                return [stream_wire.REFUSED, call, problem.status, problem.body()]
            case outcomes.Completed():
                return [kind, call, outcome.remaining_ms]
            case _:
                return [kind, call]


def _decode_request(kind: int, fields: tuple[Any, ...]) -> Request:
    if kind == stream_wire.RELEASE:
        return bodies.ReleaseBody(session=fields[0], token=fields[1])
    if kind == stream_wire.COMPLETE:
        return bodies.CompleteBody(*fields[:4])
    names = ("session", "request_id", "key", "wait_ms", "settled", "owner", "context")
    values = dict(zip(names, fields, strict=False))
    if len(fields) > 12 and fields[12] is not None:
        values["attempt"] = bodies.OnceAttemptBody(**fields[12])
    return bodies.AcquireBody(**values)
