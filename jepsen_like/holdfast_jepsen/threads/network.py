"""The simulated network between the blocking client and an in-memory lock table.

It replaces both of the client's paths to a node: the transport of its event loop, and the "direct streams", which are WebSockets
that calling threads use themselves to bypass the event loop. Every endpoint leads to the same table. With faults enabled, requests
and responses are lost, delayed, reordered and refused.
"""

from __future__ import annotations

import socket
import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import msgspec
from websockets.frames import Frame, Opcode
from websockets.http11 import Request as HandshakeRequest
from websockets.server import ServerProtocol

from holdfast.protocol import bodies, stream_entries
from holdfast.protocol.calls import problem_for_outcome
from holdfast.protocol.problems import Problem
from holdfast.stores.connection.transport import NoResponse, NotSent
from holdfast.stores.memory.transport import MemoryTransport
from holdfast.stores.transport import problem_response
from holdfast.table.operations import Acquire
from holdfast.wire import Code
from holdfast_coordinator.http.stream import frames

if TYPE_CHECKING:
    import random
    from collections import Counter

    from holdfast.protocol.requests import Request
    from holdfast.protocol.stream_entries import Entry
    from holdfast.stores.connection.transport import Response
    from holdfast.table.operations import Operation
    from holdfast_jepsen.threads.node import ObservedNode
    from holdfast_jepsen.threads.scheduler import Scheduler

ENDPOINTS: Final = tuple(f"http://127.0.0.1:{port}" for port in (1, 2, 3))
"""The client's endpoints. Nothing connects to them, because both transports are replaced."""
LATENCIES_SECONDS: Final = ((0.0,), (0.0,), (0.0, 0.001), (0.0, 0.001, 0.01))
"""The delays of messages, of which each seed takes one set. A message without a delay still lets other threads run."""
SLOW_SECONDS: Final = 0.3
"""The delay of a slow response, which still arrives before the hedge."""
SILENCE_SECONDS: Final = 0.35
"""The timeout of a direct stream's socket."""
PING_SECONDS: Final = 30.0
"""The idle time after which a node pings a stream, and closes it without a reply."""
LATE_REQUEST_CHANCE: Final = 0.25
"""The chance that a late request arrives before each further request."""
STREAM_FAULTS: Final = (
    "lost request", "late request", "late response", "late response", "slow response",
    "reset", "closed", "refused", "limited", "unknown outcome",
)  # fmt: skip
LOOP_FAULTS: Final = (
    "lost request", "late response", "reset", "refused", "limited", "unknown outcome",
)  # fmt: skip
HEDGE_FATES: Final = ("", "", "limited", "refused", "not sent")
"""The possible faults for all retries of a request that had a fault. An empty string means that the retries are served."""
HEDGE_FATE_SECONDS: Final = 2.0
"""How long a fault from `HEDGE_FATES` lasts. It outlasts the client's timeout."""
REFUSALS: Final = {"refused": Code.OVERLOADED, "limited": Code.LIMIT_REACHED}


@dataclass(frozen=True, eq=False)
class Parent:
    """A stand-in for the event loop's connection to an endpoint, which gives calling threads the address for their own sockets."""

    endpoint: str

    @property
    def peer_address(self) -> Parent:
        """Return this object in place of a network address. The client passes it on to `Network.connect`."""
        return self


class Network:
    """The simulated network of one run, which opens the client's sockets and decides the delay and fault of each request.

    A request suffers a fault with the probability `fault_chance`. The injected faults are counted by kind in `reached`.
    """

    def __init__(
        self, node: ObservedNode, scheduler: Scheduler, rng: random.Random, reached: Counter[str]
    ) -> None:
        self.node: Final = node
        self.scheduler: Final = scheduler
        self.rng: Final = rng
        self.fault_chance = 0.0
        self.parents: Final = {each: Parent(each) for each in ENDPOINTS}
        self.violations: Final[list[str]] = []
        self.late_requests: Final[list[Operation]] = []
        self._reached = reached
        self._latencies = rng.choice(LATENCIES_SECONDS)
        self._hedge_fates: dict[object, tuple[str, float]] = {}
        self._is_sparing = False
        self._sockets: list[StreamSocket] = []
        self._latest_sockets: dict[threading.Thread, StreamSocket] = {}

    def connect(self, parent: Parent, *_: object) -> StreamSocket:
        """Open a simulated socket from the calling thread to the lock table, or raise `ConnectionRefusedError` as a fault."""
        if self.rng.random() < self.fault_chance / 4:
            raise ConnectionRefusedError
        opened = self._latest_sockets[threading.current_thread()] = StreamSocket(self, parent)
        self._sockets.append(opened)
        return opened

    def close(self) -> None:
        """Free the descriptors of all sockets."""
        for each in self._sockets:
            each.free()

    def spare_last_requests(self) -> None:
        """Limit the rest of the run to one more network fault, which is never a `limited` refusal.

        Call this when the client's session is about to end: the client then retries only briefly, so more faults may defeat it.
        """
        self._is_sparing = True
        self._hedge_fates.clear()

    def begin_call(self) -> None:
        """Before a client call, mark the calling thread's socket as stale if the client must no longer use it.

        That is so if the event loop has replaced its connection to the same endpoint, or the socket was idle long enough to miss a
        ping. A request on a stale socket is reported as a violation.
        """
        if (stream := self._latest_sockets.get(threading.current_thread())) is None:
            return
        if stream.parent not in self.parents.values():
            stream.defect = "its connection was distrusted"
        elif self.scheduler.time >= stream.used_at + PING_SECONDS:
            stream.defect = "it had missed a ping"

    def heal(self) -> None:
        """Stop injecting network faults, and deliver all delayed requests to the lock table."""
        self.fault_chance = 0.0
        self._hedge_fates.clear()
        while self.late_requests:
            self.submit_unless_waiting(self.late_requests.pop(0))

    def draw_latency(self) -> float:
        """Return the delay of one message in seconds."""
        return self.rng.choice(self._latencies)

    def draw_fault(self, request: Any, path: str, faults: tuple[str, ...]) -> str:
        """Choose which of `faults` a request suffers, and return its name, or an empty string for no fault.

        An earlier, delayed request may be delivered first. `path` names the transport in the fault counts.
        """
        rng = self.rng
        if self.late_requests and rng.random() < LATE_REQUEST_CHANCE:
            self.submit_unless_waiting(self.late_requests.pop(0))
        identity, now = _identify(request), self.scheduler.time
        fate, until = self._hedge_fates.get(identity, ("", 0.0))
        if fate and now < until:
            self._reached[f"hedge {fate}"] += 1
            return fate
        if rng.random() >= self.fault_chance:
            return ""
        fault = rng.choice(faults)
        self._reached[f"{fault} on the {path}"] += 1
        if self._is_sparing:
            self.fault_chance = 0.0
            return "" if fault == "limited" else fault
        if identity is not None:
            self._hedge_fates[identity] = rng.choice(HEDGE_FATES), now + HEDGE_FATE_SECONDS
        return fault

    def submit_unless_waiting(self, operation: Operation) -> Any:
        """Apply an operation and return its outcome, or return None for an acquire that would have to wait."""
        if isinstance(operation, Acquire) and operation.wait_ms:
            key = operation.keys[0]
            if self.node.query_table(lambda machine: machine.state.find_occupant(key)):
                return None
        return self.node.submit(operation)


class LoopTransport(MemoryTransport):
    """The simulated transport of the client's event loop, which also retries the requests that calling threads sent directly."""

    def __init__(self, network: Network) -> None:
        super().__init__(network.node, network.scheduler)
        self._network = network

    async def send_once(self, endpoint: str, request: Request, *, seconds: float) -> Response:
        """Send a request to the lock table, with random delays and possibly a fault."""
        network, scheduler = self._network, self._network.scheduler
        sent_at = scheduler.time
        fault = network.draw_fault(request, "loop", LOOP_FAULTS)
        await scheduler.sleep_until(sent_at + network.draw_latency())
        if fault == "not sent":
            raise NotSent(f"{endpoint} cannot be reached")
        if fault in REFUSALS:
            return problem_response(Problem(REFUSALS[fault], fault), sent_at, endpoint)
        if fault == "lost request":
            await scheduler.sleep_until(sent_at + seconds)
            raise NoResponse(fault)
        response = await super().send_once(endpoint, request, seconds=seconds)
        delay = 2 * SILENCE_SECONDS if fault == "late response" else network.draw_latency()
        await scheduler.sleep_until(scheduler.time + delay)
        if fault == "reset":
            raise NoResponse(fault)
        if fault == "unknown outcome":
            return problem_response(Problem(Code.UNKNOWN_OUTCOME, fault), sent_at, endpoint)
        return response

    async def probe(self, endpoint: str, *, seconds: float) -> bool:
        """Report every endpoint as healthy, because the simulated faults affect single requests and never a whole node."""
        del endpoint, seconds
        return True

    def distrust_connection(self, endpoint: str, since: float) -> None:
        """Replace the event loop's connection to an endpoint. Threads must then stop using their own sockets to that endpoint."""
        del since
        self._network.parents[endpoint] = Parent(endpoint)


class StreamSocket(socket.socket):
    """A simulated WebSocket connection on which a calling thread sends requests itself, bypassing the client's event loop.

    There is no server thread. `recv` applies the requests written so far, and encodes the responses as a real node does.
    """

    def __init__(self, network: Network, parent: Parent) -> None:
        own, self._peer = socket.socketpair()
        super().__init__(fileno=own.detach())
        self._peer.setblocking(False)
        self.parent: Final = parent
        self.used_at = network.scheduler.time
        self.defect = ""
        """Why the client must send no further request on this stream."""
        self._network = network
        self._protocol = ServerProtocol()
        self._segments: list[bytes] = []
        """The results of the next reads."""

    def close(self) -> None:
        """Mark the socket as closed but keep its descriptor open, so that a later request on it can be reported as a violation."""
        self.defect = self.defect or "it was closed"

    def free(self) -> None:
        """Close both ends of the socket pair."""
        self._peer.close()
        super().close()

    def recv(self, size: int, flags: int = 0, /) -> bytes:
        """Serve the requests that the client has written, and return the next chunk of response bytes.

        Raise `TimeoutError` if the response is lost or late.
        """
        try:
            self._protocol.receive_data(self._peer.recv(size))
        except BlockingIOError:
            if not self._segments:
                self._network.violations.append("a direct stream has ignored its response")
                raise self._time_out() from None
        for event in self._protocol.events_received():
            if isinstance(event, HandshakeRequest):
                self._protocol.send_response(self._protocol.accept(event))
                self._send_entries(frames.build_greeting("n1", PING_SECONDS, []))
                self._segments += self._protocol.data_to_send()
            elif isinstance(event, Frame) and event.opcode is Opcode.BINARY:
                self._serve(*frames.decode_frame(bytes(event.data)))
        return self._segments.pop(0)

    def _serve(self, entry: Any) -> None:
        network, scheduler = self._network, self._network.scheduler
        if self.defect:
            network.violations.append(f"a direct stream was used although {self.defect}")
        self.used_at = scheduler.time
        operation = frames.build_operation(entry, network.node.limits)
        fault = network.draw_fault(operation, "direct stream", STREAM_FAULTS)
        scheduler.wait(seconds=network.draw_latency())
        if fault in REFUSALS:
            self._respond(frames.build_error_entry(entry.call, Problem(REFUSALS[fault], fault)))
            return
        if fault == "late request":
            network.late_requests.append(operation)
        is_lost = fault in ("lost request", "late request")
        if is_lost or (outcome := network.submit_unless_waiting(operation)) is None:
            raise self._time_out()
        scheduler.wait(seconds=SLOW_SECONDS if fault == "slow response" else network.draw_latency())
        if fault == "reset":
            self.defect = "it was reset"
            raise ConnectionResetError
        if fault == "closed":
            self.defect = "the node had closed it"
            self._protocol.send_close()
            self._segments.append(network.rng.choice((b"", *self._protocol.data_to_send())))
        elif fault == "unknown outcome":
            problem = Problem(Code.UNKNOWN_OUTCOME, fault)
            self._respond(frames.build_error_entry(entry.call, problem))
        else:
            response = frames.build_success_response(entry.call, outcome)
            self._respond(
                response or frames.build_error_entry(entry.call, problem_for_outcome(outcome, str))
            )
        if fault == "late response":
            raise self._time_out()

    def _respond(self, response: Entry) -> None:
        """Queue a response for the client. With faults enabled, randomly add pings and leader notices, and split the bytes."""
        rng, chance = self._network.rng, self._network.fault_chance
        notice = stream_entries.LeaderEntry(0, "n1", self.parent.endpoint)
        if rng.random() < chance:
            self._protocol.send_ping(b"")
        if rng.random() < chance:
            self._send_entries(notice)
        self._send_entries(
            *(rng.sample([notice, response], 2) if rng.random() < chance else [response])
        )
        if rng.random() < chance:
            self._send_entries(notice)
        data = b"".join(self._protocol.data_to_send())
        split = rng.randrange(1, len(data)) if rng.random() < chance else 0
        self._segments += filter(None, (data[:split], data[split:]))

    def _send_entries(self, *entries: Entry) -> None:
        self._protocol.send_binary(msgspec.msgpack.encode(entries))

    def _time_out(self) -> TimeoutError:
        self.defect = "a request had timed out on it"
        self._network.scheduler.wait(seconds=SILENCE_SECONDS)
        return TimeoutError()


def _identify(request: Any) -> object:
    """Return an id that is the same for all retries of an acquire, release or completion, or None for a request that has none.

    The id does not depend on whether the event loop or a calling thread sends the request.
    """
    if isinstance(request, Acquire | bodies.AcquireBody):
        return request.session, request.request_id
    return getattr(request, "token", None)
