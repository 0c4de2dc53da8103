"""Fixtures for the Redis port: socketless connections to a lock table without Raft, and a real three-node cluster."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from typing import TYPE_CHECKING, Any, cast

import aiohttp
import pytest

from holdfast.table.formats.layouts import required_level
from holdfast.table.formats.levels import HIGHEST_LEVEL, LOWEST_SERVED_LEVEL
from holdfast.table.invariants import check_invariants
from holdfast.table.limits.definitions import Limits
from holdfast.table.machine import Machine
from holdfast.table.operations import (
    Barrier,
    Entry,
    Operation,
    Origin,
    RedisTransaction,
    RedisWrite,
)
from holdfast.table.outcomes import Refused, TableOutcome
from holdfast_coordinator.http import Metrics
from holdfast_coordinator.http.server.rate_limits import RateLimiter
from holdfast_coordinator.local_cluster import LocalCluster
from holdfast_coordinator.node.applied_table import HalfAppliedError
from holdfast_coordinator.redis.connection import CommandDispatcher
from holdfast_coordinator.redis.databases import DatabaseMode
from holdfast_coordinator.redis.handshake import ClientConnectionState
from holdfast_coordinator.redis.protocol import ErrorReply
from holdfast_coordinator.redis.requests import SharedRequestServices
from holdfast_coordinator.redis.signals import ReleaseNotifier
from kit.cluster import ClusterFactory, run_in_background
from kit.nodes import leader_of
from kit.waiting import until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterator, Sequence

    from holdfast_coordinator.access import IdentityRegistry
    from holdfast_coordinator.config.types import RedisDatabases, TenantRateLimit
    from holdfast_coordinator.node.types import Submission, Unknown
    from holdfast_coordinator.redis.protocol import Response


class OneNode:
    """A fake node without Raft, which applies each operation to its lock table immediately as its own log entry.

    The operations in `before` are applied ahead of the next submission, to simulate other clients that came first.
    """

    is_connected_to_quorum = True
    follows_log = True

    def __init__(self, limits: Limits = Limits(), level: int = HIGHEST_LEVEL) -> None:  # noqa: B008 - frozen
        self._machine = Machine(limits)
        self.level = level
        self.failure: TableOutcome | Unknown | None = None
        """The outcome of every submission, which is then not applied."""
        self.before: list[Operation] = []
        self.before_write: list[Operation] = []
        """The same, but ahead of the next operation that is not a read barrier."""
        self.submitted: list[Operation] = []
        self._sequence = 0
        self._told: list[Callable[[], None]] = []
        self.is_table_readable = True
        """False: the table cannot be read, as in the middle of an entry."""
        self.apply(Barrier())

    @property
    def is_at_served_level(self) -> bool:
        return self._machine.level >= LOWEST_SERVED_LEVEL

    @property
    def machine(self) -> Machine:
        if not self.is_table_readable:
            raise HalfAppliedError
        return self._machine

    def apply(self, operation: Operation, elapsed_ms: int = 0) -> TableOutcome:
        self._sequence += 1
        origin = Origin("n1", 1, self._sequence)
        entry = Entry(1, elapsed_ms, ((origin, operation),), level=self.level)
        outcomes = dict(self.machine.apply(entry))
        check_invariants(self.machine)
        for told in list(self._told):
            told()
        return outcomes[origin]

    def on_applied(self, told: Callable[[], None]) -> Callable[[], None]:
        self._told.append(told)
        return lambda: self._told.remove(told)

    def pass_time(self, ms: int) -> None:
        for begin in range(0, ms, 500):
            self.apply(Barrier(), min(500, ms - begin))

    def skip_time(self, ms: int) -> None:
        """Advance cluster time in one step, without the usual log entry for each half second."""
        self.machine.state.cluster_time_ms += ms
        self.apply(Barrier())

    is_damaged = False

    async def table_for_diagnostics(self) -> Machine:
        return await self.readable_table()

    async def readable_table(self) -> Machine:
        await until(lambda: self.is_table_readable)
        return self.machine

    async def submit(self, operation: Operation, tenant: str = "") -> TableOutcome:
        return self.apply(operation)

    def submit_all(self, submissions: Sequence[Submission], tenant: str = "") -> None:
        for submission in submissions:
            if required_level(submission.operation) > self.machine.level:
                submission.respond(Refused("conflict", "unavailable until every node is upgraded"))
                continue
            if self.failure is not None:
                submission.respond(self.failure)
                continue
            while self.before:
                self.apply(self.before.pop(0))
            if not isinstance(submission.operation, Barrier):
                while self.before_write:
                    self.apply(self.before_write.pop(0))
                self.submitted.append(submission.operation)
            submission.respond(self.apply(submission.operation))


class Speaker:
    """A socketless Redis connection that is called with a command's words: `await say("SET", "k", "v", "NX")`."""

    def __init__(self, client_of: Callable[[Speaker], CommandDispatcher]) -> None:
        self.disconnected: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.sent: asyncio.Queue[Response] = asyncio.Queue()
        """What subscriptions tell."""
        self._answers: asyncio.Queue[Response] = asyncio.Queue()
        self._client = client_of(self)

    def respond(self, answers: Sequence[Response]) -> None:
        for answer in answers:
            self._answers.put_nowait(answer)

    async def __call__(self, *words: str | bytes | int) -> Any:
        return (await self.pipeline(words))[0]

    async def pipeline(self, *requests: Sequence[str | bytes | int]) -> list[Any]:
        """Send the requests as a pipeline, grouped as a real connection would group them, and return the replies."""
        replies = []
        encoded = [encode_words(words) for words in requests]
        for can_share, run in itertools.groupby(encoded, self._client.can_share_commit):
            for group in [list(run)] if can_share else [[each] for each in run]:
                self._client.handle_requests(group)
                replies += [await self._answers.get() for _ in group]
        return replies


def encode_words(words: Sequence[str | bytes | int]) -> list[bytes]:
    return [word if isinstance(word, bytes) else str(word).encode() for word in words]


UNIX_MS = 2_000_000_000_000
"""The wall time of a `Port`."""


class Port:
    """The Redis port of a `OneNode`, without sockets."""

    def __init__(
        self,
        node: OneNode,
        databases: RedisDatabases | None = None,
        rates: Sequence[TenantRateLimit] = (),
        unix_ms: Callable[[], int] = lambda: UNIX_MS,
    ) -> None:
        self._numbers = itertools.count(1)
        port = cast("Any", node)
        self._notifier = ReleaseNotifier(port)
        self.databases = DatabaseMode(port, databases)
        self._services = SharedRequestServices(
            port,
            Metrics(),
            RateLimiter(rates, lambda: 0.0),
            self.databases,
            unix_ms,
        )

    def connect(self, access: IdentityRegistry | None = None) -> Speaker:
        handshake = ClientConnectionState(access, None, "127.0.0.1", next(self._numbers), 3)
        return Speaker(
            lambda speaker: CommandDispatcher(
                self._services,
                self._notifier,
                handshake,
                speaker.disconnected,
                speaker.respond,
                speaker.sent.put_nowait,
            )
        )

    def stop(self) -> None:
        self._notifier.stop()
        self.databases.stop()


def set_elsewhere(key: str, value: str | None, ttl_ms: int | None = None) -> RedisTransaction:
    """Return the operation by which a client of another node sets a key, or deletes it."""
    return RedisTransaction((RedisWrite(key, None if value is None else value.encode(), ttl_ms),))


def said(reply: Any) -> str:
    """Return the text of an error reply."""
    assert isinstance(reply, ErrorReply), reply
    return reply.text


@pytest.fixture
def node() -> OneNode:
    return OneNode()


@pytest.fixture
async def connect(node: OneNode) -> AsyncIterator[Callable[..., Speaker]]:
    """Yield a function that opens a new Redis connection to `node`."""
    port = Port(node)
    yield port.connect
    port.stop()


@pytest.fixture
async def say(connect: Callable[..., Speaker]) -> Speaker:
    return connect()


class Cluster:
    """Three node processes, managed from a background event loop.

    Clients connected to the ports in `following` never lose their node: leadership is moved back to the first node before
    the leader is killed, even if a busy machine has caused an election in the meantime.
    """

    def __init__(self, cluster: LocalCluster, loop: asyncio.AbstractEventLoop) -> None:
        self._cluster = cluster
        self._loop = loop

    @property
    def ports(self) -> list[int]:
        return [int(address.rpartition(":")[2]) for address in self._cluster.redis.values()]

    @property
    def endpoints(self) -> str:
        return self._cluster.endpoints

    @property
    def following(self) -> list[int]:
        """Make the first node the leader, and return the Redis ports of the two followers."""
        self.do(_have_first_lead)
        return self.ports[1:]

    @contextlib.contextmanager
    def without_leader(self) -> Iterator[None]:
        """Kill the leader for the duration of the block, and restart it afterwards."""
        name = self._cluster.names[0]
        self.do(_have_first_lead)
        self.do(lambda local: local.kill(name))
        try:
            yield
        finally:
            self.do(lambda local: local.start(name))

    def do(self, what: Callable[[LocalCluster], Any]) -> Any:
        """Run `what(cluster)` on the cluster's event loop, and return its result."""
        return asyncio.run_coroutine_threadsafe(what(self._cluster), self._loop).result()


async def _have_first_lead(cluster: LocalCluster) -> None:
    """Transfer the leadership until the first node has it."""
    async with aiohttp.ClientSession() as http:

        async def is_first_leading() -> bool:
            if await leader_of(cluster, http) == cluster.names[0]:
                return True
            async with http.post(f"{cluster.url(cluster.names[1])}/v1/cluster/step-down") as done:
                await done.read()
            return False

        await until(is_first_leading)


@pytest.fixture(scope="package")
def cluster(new_shared_cluster: ClusterFactory) -> Iterator[Cluster]:
    """Yield a real cluster that several tests share, so each test must use its own keys."""
    processes = new_shared_cluster(redis=True)
    with run_in_background(processes) as loop:
        yield Cluster(processes, loop)
