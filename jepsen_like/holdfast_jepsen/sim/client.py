"""A simulated client process: the real client library on its own event loop and clock, over a network that can fail.

One second on the library's clock is `pace` seconds of the run, so its constants keep their proportions to leases and elections
at any pace (see `sim.pace`). This module scales the millisecond fields of requests and responses accordingly.

In a run on simulated sockets (`sim.net.http_stack`) the pace is 1, and each library client uses the shipped transport instead.
"""

from __future__ import annotations

import asyncio
import math
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import msgspec

from holdfast.api.asynchronous import AsyncClient
from holdfast.locks.acquiring.core import create_transport
from holdfast.locks.settings import Ports, Settings
from holdfast.protocol.requests import request_fields
from holdfast.runtime.clock import SLEEP_SLICE_SECONDS
from holdfast.stores.connection.error_responses import response_from_http
from holdfast.stores.connection.http import HttpTransport
from holdfast.stores.connection.stream import stream_frames
from holdfast.stores.connection.transport import NoResponse, NotSent, Response
from holdfast_jepsen.sim.checker.client_requests import ClientRequestChecker
from holdfast_jepsen.sim.net.addresses import PROXY, host_of, url_of
from holdfast_jepsen.sim.net.gateway import CONNECTION_REFUSED
from holdfast_jepsen.sim.net.http_stack import ClientProcess
from holdfast_jepsen.sim.node import redis_adapter
from holdfast_jepsen.sim.node.http_adapter import CALL_ID, encode_plain_request
from holdfast_jepsen.sim.world import Actor, resolve
from holdfast_jepsen.units import SECOND
from holdfast_jepsen.workload.catalog import PLAIN_HTTP
from holdfast_jepsen.workload.client import Client
from holdfast_jepsen.workload.recorded_transport import RecordedTransport

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Mapping
    from contextlib import AbstractAsyncContextManager

    from holdfast.protocol.requests import Request
    from holdfast.stores.connection.transport import Transport
    from holdfast_jepsen.history import History
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.net.gateway import Gateway
    from holdfast_jepsen.sim.net.tcp import TcpNetwork
    from holdfast_jepsen.sim.world import World
    from holdfast_jepsen.workload.parameters import WorkloadParameters


STREAM_CLIENT_SHARE = 0.75
"""The share of the clients on simulated sockets that use the stream. The others use plain HTTP."""
PROBE = b""
"""A request that a node refuses at once, without a log entry."""
_TIMED_OUT = object()
"""The result that marks a request's future as timed out."""
REQUEST_DURATION_FIELDS = ("ttl_ms", "wait_ms", "retain_ms", "delay_ms")
RESPONSE_DURATION_FIELDS = ("ttl_ms", "remaining_ms", "retry_after_ms", "doubt_first_age_ms")


class ClientClock:
    """The client library's `Clock` for a simulated process, slowed down by the factor `pace`."""

    def __init__(self, actor: Actor, pace: int) -> None:
        self._actor = actor
        self._pace = pace

    def now(self) -> float:
        """Return the time in seconds as the client library sees it: the simulated process's clock, slowed down by `pace`."""
        return self._actor.time() / self._pace

    async def sleep_until(self, instant: float) -> None:
        """Sleep until `instant`, in slices as `BootClock` does, because the clock's rate may change meanwhile."""
        while (left := instant - self.now()) > 0:  # noqa: ASYNC110 - time is not an event
            await asyncio.sleep(min(left, SLEEP_SLICE_SECONDS) * self._pace)

    def timeout(self, seconds: float) -> AbstractAsyncContextManager[object]:
        """Return a context manager that times out after `seconds` on this clock, or never if `seconds` is infinite."""
        return asyncio.timeout(None if math.isinf(seconds) else max(seconds, 0.0) * self._pace)


class SimTransport:
    """The client library's `Transport` on the simulated network between clients and nodes, without sockets.

    If `hangs_up` is true, a caller that abandons a request closes its connection, as a plain HTTP caller always does.
    Otherwise the connection counts as shared, and the node does not learn that the caller has gone.
    """

    is_plain = False
    """Whether every request is a plain HTTP body, even if a frame of the stream could express it."""

    def __init__(
        self, actor: Actor, clock: ClientClock, gateway: Gateway, pace: int, *, hangs_up: bool
    ) -> None:
        self._actor = actor
        self._clock = clock
        self._gateway = gateway
        self._pace = pace
        self._hangs_up = hangs_up

    async def send_once(self, endpoint: str, request: Request, *, seconds: float) -> Response:
        """Send one request to one node and return the response, converting durations between the library's and the node's clock."""
        body = {
            name: value * self._pace if name in REQUEST_DURATION_FIELDS else value
            for name, value in request_fields(request).items()
        }
        entry = None if self.is_plain else stream_frames.encode_request(type(request)(**body))
        sent_at = self._clock.now()
        if entry is None:
            packed = encode_plain_request(type(request), body)
            raw = await self.send_bytes(endpoint, packed, seconds, is_frame=False)
            status, fields = msgspec.json.decode(raw)
            scaled = self._scale_durations(fields)
            return response_from_http(status, scaled, self.report_send_time(sent_at), endpoint)
        entry.call = CALL_ID
        packed = msgspec.msgpack.encode([entry])
        raw = await self.send_bytes(endpoint, packed, seconds, is_frame=True)
        [answer] = stream_frames.decode_frame(raw)
        decoded = stream_frames.decode_outcome(answer, request, sent_at, endpoint)
        assert isinstance(decoded, Response), f"{endpoint} sent an unreadable entry: {answer}"
        scaled = self._scale_durations(decoded.body)
        return Response(scaled, self.report_send_time(sent_at), endpoint, decoded.code)

    async def probe(self, endpoint: str, *, seconds: float) -> bool:
        """Return whether the node responds to an empty request within `seconds`."""
        try:
            await self.send_bytes(endpoint, PROBE, seconds, is_frame=False)
        except NotSent, NoResponse:
            return False
        return True

    def distrust_connection(self, endpoint: str, since: float) -> None:
        """Do nothing, because each request has its own connection."""

    def report_send_time(self, sent_at: float) -> float:
        """Return the send time to report to the library. A mutant overrides this method to report a later time."""
        return sent_at

    async def aclose(self) -> None:
        """Do nothing, because this transport keeps no connection open."""

    async def send_bytes(
        self, endpoint: str, request: bytes, seconds: float, *, is_frame: bool
    ) -> bytes:
        """Send an encoded request to a node and return the encoded response.

        Args:
            endpoint: The name of the node.
            request: The encoded request.
            seconds: The timeout, on the library's clock.
            is_frame: Whether the request is a frame of the stream protocol.

        Raises:
            NotSent: The node cannot be reached.
            NoResponse: The request timed out, or the connection broke.
        """
        actor, gateway = self._actor, self._gateway
        future: asyncio.Future[Any] = actor.create_future()
        call = gateway.send_request(actor, endpoint, request, future, is_frame=is_frame)
        timer = actor.call_later(seconds * self._pace, resolve, future, _TIMED_OUT)
        try:
            if (raw := await future) is _TIMED_OUT:
                raise NoResponse(f"{endpoint} did not answer within {seconds:.3g} s")
        except BaseException:
            if self._hangs_up or not is_frame:
                gateway.disconnect(actor.name, call)
            raise
        finally:
            timer.cancel()
        gateway.forget_request(actor.name, call)
        if raw is CONNECTION_REFUSED:
            raise NotSent(f"{endpoint} cannot be reached")
        if raw is None:
            raise NoResponse(f"the connection to {endpoint} broke")
        response: bytes = raw
        return response

    def _scale_durations(self, body: Mapping[str, Any]) -> dict[str, Any]:
        """Scale a response's durations to the library's clock, rounding down so that no remaining lease grows."""
        scaled = dict(body)
        for name in RESPONSE_DURATION_FIELDS:
            if isinstance(value := scaled.get(name), int):
                scaled[name] = value // self._pace
        return scaled


class SimClient(Client):
    """A simulated client process, with its own event loop and a clock that runs at `rate` times true time."""

    transport_class = SimTransport

    def __init__(
        self,
        name: str,
        *,
        world: World,
        gateway: Gateway,
        history: History,
        mix: WorkloadParameters,
        rng: Rng,
        rate: float,
        ref: Callable[[str], str],
        tcp: TcpNetwork | None = None,
    ) -> None:
        self._world = world
        self._gateway = gateway
        self._clock_base, self._clock_from = 0, world.now
        self.rate = rate
        self.actor = ClientProcess(world, name, clock=self.clock_ns, rate=rate)
        clock = ClientClock(self.actor, mix.pace)
        self._transport = self.transport_class(
            self.actor, clock, gateway, mix.pace, hangs_up=rng.chance(0.5)
        )
        self._transport.is_plain = mix.name == PLAIN_HTTP
        self._tcp = tcp
        endpoints = tuple(gateway.servers)
        if tcp is not None:
            self.actor.tcp = tcp
            endpoints = tuple(map(url_of, (PROXY,) if PROXY in tcp.listeners else endpoints))
        super().__init__(
            name,
            mix=mix,
            rng=rng,
            history=history,
            endpoints=endpoints,
            clock=clock,
            transport=self._transport if tcp is None else HttpTransport(clock=clock),
            now=lambda: world.now,
            ref=ref,
            ledger_services=gateway.ledger_services,
        )
        self.uses_stream = self.options_rng.chance(STREAM_CLIENT_SHARE)
        gateway.on_new_client(self)

    def check_requests[C: ClientRequestChecker](
        self, report: Callable[[str], None], checker_class: type[C]
    ) -> C:
        """Create and return a checker of this client's requests, which calls `report` with each violation."""
        checker = checker_class(self.clock.now, self._ran_since, self.timeout, report)
        self.recorder.checker = checker
        return checker

    def _transport_for_library(self) -> Transport:
        if self._tcp is None:
            return super()._transport_for_library()
        transport = create_transport(*self._build_defaults())
        return RecordedTransport(transport, self.recorder, is_shared=False)

    def connect_unrecorded(self) -> AsyncClient:
        """Return a library client on simulated sockets, with default settings, for reads and watches that the history omits."""
        settings, ports = self._build_defaults()
        return AsyncClient(settings, replace(ports, transport=create_transport(settings, ports)))

    def _build_defaults(self) -> tuple[Settings, Ports]:
        settings = Settings(endpoints=self.endpoints, owner=self.name, stream=self.uses_stream)
        return settings, Ports(clock=self.clock, draw=self._library_rng.random)

    def clock_ns(self) -> int:
        """Return the reading of this process's clock, in nanoseconds."""
        return self._clock_base + int((self._world.now - self._clock_from) * self.rate)

    def set_rate(self, rate: float) -> None:
        """Set the speed of this client's clock relative to true time, and update the recorded expiry times of its locks."""
        self.update_beliefs()
        self._clock_base, self._clock_from = self.clock_ns(), self._world.now
        self.rate = rate
        self.actor.set_rate(rate)
        self.update_beliefs()

    def is_healthy_since(self, instant: int) -> bool:
        """Return whether this client has been unpaused and able to reach every node since `instant` (true time, nanoseconds)."""
        return self.actor.pause_ends_at <= instant and (
            self._gateway.disturbed_at.get(self.name, 0) <= instant
        )

    def _ran_since(self, instant: float) -> bool:
        ago = (self.clock.now() - instant) * self.mix.pace * SECOND / self.rate
        return self.actor.pause_ends_at <= self._world.now - ago

    def start(self, work: Callable[[Any], Coroutine[Any, Any, None]]) -> None:
        """Run the coroutine `work(self)` on this process's event loop. An exception from it ends the run."""
        self._world.at(self._world.now, self._begin, work, actor=self.actor)

    def _begin(self, work: Callable[[Any], Coroutine[Any, Any, None]]) -> None:
        self.actor.create_task(work(self)).add_done_callback(self.raise_task_error)

    @staticmethod
    def raise_task_error(task: asyncio.Task[Any]) -> None:
        """End the run with the exception of a finished task, if it has one."""
        if not task.cancelled() and (error := task.exception()) is not None:
            raise error

    def crash(self) -> None:
        """Kill this client process and close its connections."""
        self.record_death()
        self.actor.end()
        self._gateway.disconnect_all(self.name)
        if self._tcp is not None:
            self._tcp.end_process(self.name, silently=False)

    async def send_redis_commands(
        self, endpoint: str, requests: list[list[bytes]], *, seconds: float
    ) -> list[Any]:
        """Send pipelined commands to a node's Redis-compatible listener, and return the replies."""
        request = b"".join(map(redis_adapter.encode_command, requests))
        seconds /= self.mix.pace
        if self._tcp is not None:  # the Redis port is not behind the proxy
            host = host_of(endpoint)
            endpoint = (
                self.options_rng.choice(tuple(self._gateway.servers)) if host == PROXY else host
            )
        raw = await self._transport.send_bytes(endpoint, request, seconds, is_frame=False)
        return redis_adapter.decode_replies(raw)

    async def call_external_service(self, decide: Callable[[], Any]) -> Any:
        """Call `decide` on a simulated external service, such as the payment provider, and return its result."""
        future: asyncio.Future[Any] = self.actor.create_future()
        self._gateway.call_external_service(self.actor, decide, future)
        return await future
