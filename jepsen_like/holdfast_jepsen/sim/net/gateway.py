"""The simulated network between clients and nodes that carries whole requests, each of which gets one response or none."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from holdfast_jepsen.sim.world import resolve

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable

    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.net.messages import Network
    from holdfast_jepsen.sim.node.server import Server
    from holdfast_jepsen.sim.world import Actor, World
    from holdfast_jepsen.workload.ledger import LedgerServices

CONNECTION_REFUSED = "nobody listens"
"""The result of a request whose connection was refused. A broken connection gives None instead."""


class Gateway:
    """Carries encoded requests and responses between clients and nodes, with latency, slow clients and partitions."""

    def __init__(self, world: World, network: Network, servers: list[Server], rng: Rng) -> None:
        self.world = world
        self.servers = {server.name: server for server in servers}
        self.cut: set[tuple[str, str]] = set()
        """The (client, server) pairs that are partitioned, in both directions."""
        self.unreachable: set[str] = set()
        """The nodes that drop the packets of all clients on simulated TCP."""
        self.slow: dict[str, int] = {}
        """The maximum extra latency of each slow client, in nanoseconds."""
        self.disturbed_at: dict[str, int] = {}
        """The time at which each client's traffic was last dropped or delayed."""
        self.ledger_services: LedgerServices | None = None
        """The ledger and message queue shared by the workers, in a ledger workload."""
        self.on_new_client: Callable[[Any], None] = lambda client: None
        """Called with each new `SimClient`, before it starts."""
        self._network = network
        self._rng = rng
        self._calls = 0
        self._open: dict[str, dict[int, Server]] = {}
        """The outstanding requests of each client, as the target server by request id."""

    def send_request(
        self,
        client: Actor,
        to: str,
        request: bytes,
        future: asyncio.Future[Any],
        *,
        is_frame: bool,
    ) -> int:
        """Send a request to node `to`, and return the request's id.

        `future` receives the response bytes, `CONNECTION_REFUSED`, or None for a broken connection. It stays pending if a
        partition drops the request or the response.
        """
        self._calls += 1
        call, server = self._calls, self.servers[to]
        pair = client.name, to
        self._open.setdefault(client.name, {})[call] = server

        def answer(response: bytes | str | None) -> None:
            if pair in self.cut:
                self.disturbed_at[client.name] = self.world.now
                return
            delay = self.draw_latency_to(client.name) + server.blocked_ns
            self.world.after(delay, receive, response, actor=client)

        def receive(response: bytes | str | None) -> None:
            size = len(response) if isinstance(response, bytes) else response
            self.world.note(f"{client.name} gets {size} for {call}")
            resolve(future, response)

        def arrive() -> None:
            if pair in self.cut:
                self.disturbed_at[client.name] = self.world.now
            elif (process := server.actor) is None:
                answer(CONNECTION_REFUSED)
            else:
                # A stalled process handles the request when it resumes.
                self.world.after(0, server.serve, call, request, answer, is_frame, actor=process)

        self.world.after(self._network.draw_latency(), arrive)
        return call

    def draw_latency_to(self, host: str) -> int:
        """Return the travel time of a packet to this host, which is longer for a slow client."""
        delay = self._network.draw_latency()
        if slow := self.slow.get(host, 0):
            delay += self._rng.below(slow)
            self.disturbed_at[host] = self.world.now + delay
        return delay

    def forget_request(self, client: str, call: int) -> None:
        """Forget a request for which the client no longer waits."""
        self._open[client].pop(call, None)

    def call_external_service(
        self, client: Actor, decide: Callable[[], Any], future: asyncio.Future[Any]
    ) -> None:
        """Simulate a call to a fault-free service outside the cluster, such as the payment ledger.

        `decide` is the service's handler. It runs when the request arrives, and its result is then delivered to `future`.
        """

        def arrive() -> None:
            latency = self._draw_external_latency(client)
            self.world.after(latency, resolve, future, decide(), actor=client)

        self.world.after(self._draw_external_latency(client), arrive)

    def _draw_external_latency(self, client: Actor) -> int:
        slow = self.slow.get(client.name, 0)
        return self._network.draw_latency() + (self._rng.below(slow) if slow else 0)

    def disconnect(self, client: str, call: int) -> None:
        """Close the connection on which a client sent request `call`, and notify the node unless a partition separates the two."""
        server = self._open[client].pop(call, None)
        if server and server.actor and (client, server.name) not in self.cut:
            latency = self._network.draw_latency()
            self.world.after(latency, server.on_client_disconnected, call, actor=server.actor)

    def disconnect_all(self, client: str) -> None:
        """Close all connections of a client, as its operating system does when the process dies."""
        for call in list(self._open.get(client, ())):
            self.disconnect(client, call)
