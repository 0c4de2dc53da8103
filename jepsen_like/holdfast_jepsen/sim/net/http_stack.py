"""The shipped client and HTTP server on simulated TCP.

Both sides run unchanged, aiohttp included. Only the calls that open a socket are replaced: `start_connection` in the
client, and the listener in the server.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import random
import sys
import warnings
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, cast
from unittest import mock

import aiohappyeyeballs
from aiohttp import connector

from holdfast_coordinator.http import Metrics, start_http
from holdfast_coordinator.http.server import app, connection_limits, problem_responses
from holdfast_jepsen.sim.net.addresses import HTTP_PORT, host_of
from holdfast_jepsen.sim.node.watchdog import Watchdog
from holdfast_jepsen.sim.world import Actor

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from holdfast_jepsen.sim.net.tcp import Socket, TcpNetwork
    from holdfast_jepsen.sim.node.server import Server

SESSION_ID_BYTES: Final = 16
MODULES_WITH_SETS: Final = ("holdfast.stores.connection.", "holdfast_coordinator.http.stream.")
"""The packages that iterate over sets of their own objects."""


class ClientProcess(Actor):
    """A simulated client process: an event loop whose connections use simulated TCP sockets."""

    tcp: TcpNetwork

    async def create_connection(
        self, factory: Callable[[], asyncio.BaseProtocol], *, sock: Socket, **_: Any
    ) -> tuple[Socket, asyncio.BaseProtocol]:
        """Attach a new protocol to a connected socket, as asyncio does."""
        protocol = factory()
        sock.attach(protocol)
        return sock, protocol


class HttpPort:
    """Runs the product's HTTP server on simulated TCP for one machine. The object outlives restarts of the node process."""

    def __init__(self, server: Server, tcp: TcpNetwork) -> None:
        self._server = server
        self._tcp = tcp
        self._watchdog: Watchdog | None = None

    def open(self) -> None:
        """Start the product's HTTP server in the machine's newly started node process."""
        server = self._server
        assert server.node is not None
        self._tcp.silent.discard(server.name)
        starting = start_http(
            server.node,
            server.name,
            HTTP_PORT,
            metrics=Metrics(now=server.clock_seconds),
            new_session=lambda: server.new_id(SESSION_ID_BYTES),
            console=False,
        )
        listener = mock.patch.object(app, "ConnectionListener", self._create_listener)
        with listener, contextlib.suppress(StopIteration):
            starting.send(None)
            raise AssertionError("start_http was suspended; the simulator expects it to finish")

    def close(self, *, silently: bool) -> None:
        """Close the sockets of a node process that has died. With `silently`, clients are not notified, as after a power loss."""
        self._tcp.end_process(self._server.name, silently=silently)

    def watch_sync(self, begin: int, end: int) -> None:
        """Tell the node's stall watchdog that a disk sync blocks the event loop from time `begin` to time `end`."""
        if self._watchdog is not None:
            self._watchdog.watch_sync(begin, end)

    def _create_listener(
        self,
        limiter: connection_limits.ConnectionLimiter,
        factory: Callable[[], connection_limits.SlotHoldingProtocol],
        *_: Any,
    ) -> Any:
        def accept(socket: Socket) -> None:
            if not limiter.try_reserve_slot(socket.peer):
                socket.close()
                return
            protocol = factory()
            protocol.connection_limiter = limiter
            protocol.release_slot = lambda: limiter.release_slot(socket.peer)
            socket.attach(protocol)

        async def listen(*_: Any) -> None:
            listener = self._tcp.listen(cast("Actor", self._server.actor), accept)
            self._watchdog = Watchdog(self._tcp, listener)

        return SimpleNamespace(open=listen, port=HTTP_PORT)


@contextlib.contextmanager
def simulated_sockets() -> Iterator[None]:
    """Make aiohttp use simulated sockets and virtual time, and make the product's sets of objects iterate deterministically."""
    gc.collect(0)  # so that the youngest generation holds only the objects of this run
    with contextlib.ExitStack() as stack:
        # Killed processes close nothing. Their objects are collected here, without warnings.
        stack.enter_context(warnings.catch_warnings(action="ignore", category=ResourceWarning))
        stack.callback(gc.collect, 0)
        stack.callback(_close_connections)
        for owner, name, value in (
            (aiohappyeyeballs, "start_connection", _start_connection),
            (connector, "monotonic", _read_loop_clock),
            (connector, "random", random.Random(0)),
            (problem_responses, "log_internal_error", _end_run_with_error),
        ):
            stack.enter_context(mock.patch.object(owner, name, value))
        _hash_in_order_of_use(stack)
        yield


def _close_connections() -> None:
    """Close the connections of killed clients. A cache of aiohttp can keep a whole run alive, and they would warn much later."""
    for each in gc.get_objects(0):  # the collector is off during a run, so these are its objects
        if type(each) is connector.Connection:
            each.close()
        elif type(each) is connector.TCPConnector:
            # On a loop that is open, the connector would start a task to wait for its sockets.
            with (
                mock.patch.object(ClientProcess, "is_closed", return_value=True),
                contextlib.suppress(StopIteration),
                contextlib.closing(each.close()) as closing,
            ):
                closing.send(None)


async def _start_connection(addr_infos: list[Any], *, loop: ClientProcess, **_: Any) -> Socket:
    [(*_kind, (address, _port))] = addr_infos
    return await loop.tcp.connect(loop, host_of(address))


def _read_loop_clock() -> float:
    return asyncio.get_running_loop().time()


def _end_run_with_error(error: BaseException | None, **request: str) -> None:
    """Fail the simulation with an internal error of the HTTP server, which a real node would only log."""

    def fail() -> None:
        raise error or AssertionError(f"internal server error in {request}")

    asyncio.get_running_loop().call_soon(fail)


def _hash_in_order_of_use(stack: contextlib.ExitStack) -> None:
    """Make the product's connection objects hash by order of first use, not by address, so that set order is deterministic."""
    # Each class counts for itself, so that hashing the objects of a further class changes no trace.
    serials: dict[type, dict[int, tuple[int, object]]] = {}

    def get_serial(instance: object) -> int:
        of_class = serials.setdefault(type(instance), {})
        return of_class.setdefault(id(instance), (len(of_class), instance))[0]

    classes: list[Any] = [
        each
        for name, module in list(sys.modules.items())
        if name.startswith(MODULES_WITH_SETS)
        for each in vars(module).values()
        if type(each) is type and each.__module__ == name
    ]
    stack.callback(serials.clear)
    for each in [each for each in classes if each.__hash__ is object.__hash__]:
        stack.enter_context(mock.patch.object(each, "__hash__", get_serial))
