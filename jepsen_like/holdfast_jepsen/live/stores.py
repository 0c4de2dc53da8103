"""Redis and the SQL databases as lock backends (stores) under test in a live run.

* The harness either starts the server or is given the address of an existing one. A started server listens on loopback, gets faults
  and stops with the run. An existing server gets no faults; the run only takes the workload's locks (`k0`, `k1`, ...) there.
* A store is checked against its declared guarantees (`holdfast.stores.capabilities`) and against the basic properties of a lock.
  A violation of those properties is reported even if the store does not promise them.
"""

from __future__ import annotations

import asyncio
import contextlib
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from holdfast.stores.address import parse_store_address
from holdfast.stores.base import session_ref
from holdfast.stores.capabilities import Fencing
from holdfast_jepsen.checker.failovers import Failover
from holdfast_jepsen.live.cluster import die_with_parent_prefix
from holdfast_jepsen.live.net.network import Unavailable
from holdfast_jepsen.live.net.proxies import ProxyNetwork
from holdfast_jepsen.live.processes import pause_with_children
from holdfast_jepsen.live.rewinds import Backup, DiskSnapshot, SqliteBackup
from holdfast_jepsen.servers import CannotStart, TemporaryServer
from holdfast_jepsen.units import MILLISECOND, SECOND

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Mapping, Sequence

    from holdfast.stores.store_address import StoreAddress
    from holdfast_jepsen.live.nemesis.clients import ServerFault
    from holdfast_jepsen.nemesis.schedule import Fault
    from holdfast_jepsen.servers.redis import RedisServer

GROUPS: Final[dict[str, tuple[str, ...]]] = {"clients": ("pause-client", "crash-client")}
"""The `--nemesis` groups that every store supports. `STORE_KINDS` adds the faults of servers that the run starts."""
STORE_KINDS: Final[dict[str, tuple[str, ...]]] = {
    "redis": ("failover",),
    **dict.fromkeys(("postgresql", "mysql", "mariadb"), ("kill", "pause")),
    "sqlite": (),
}
"""The store kinds that `--store` accepts, each with the fault kinds of its server."""
REPORTED_CAPABILITIES: Final = ("fencing", "durability", "failover")
"""The capabilities that a report lists. The store's note on the last one is printed too."""
GRANT_TIMEOUT_SECONDS: Final = 30.0
"""The time to observe a free key and then its next grant.

A contended key is free for only milliseconds, less than one poll takes on a busy machine, so five seconds are not always enough.
"""
REPLICATION_TIMEOUT_SECONDS: Final = 30.0
"""The time for a Redis replica to copy a few kilobytes from its primary, on a busy machine."""
POLL_SECONDS: Final = 0.01
POSTGRES_SETTINGS: Final = ("fsync=off", "authentication_timeout=3")
"""PostgreSQL settings without fsync. A process crash keeps the page cache, and with fsync a recovery syncs the whole directory.

An immediate shutdown may wait for connections that have sent nothing yet, by default for a minute.
"""
FIRST_PAUSE_SECONDS: Final = 8.0
"""The duration of a run's first pause of a database server, chosen to exceed the client's deadline for a round trip."""
SERVING_SECONDS: Final = 1.5
"""The time for which a restarted database server gets no fault. A start can take so long that clients would never be served."""
CONNECTION_LIMIT: Final = "max_connections=3"


@dataclass(frozen=True, slots=True)
class Store:
    """A running lock backend under test, such as Redis, with a description for reports and an injector for each server fault."""

    address: StoreAddress
    description: str
    faults: Mapping[str, ServerFault] = field(default_factory=dict)
    loses_data: bool = False
    """Whether the store's faults may lose acknowledged writes, as its capabilities declare."""
    turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    """The lock that a fault of the server holds, so that it does not meet a server that another fault has stopped."""
    limited_url: str | None = None
    """The address with `CONNECTION_LIMIT`, for a database server that the run has started."""
    backup: Backup | None = None
    """The means of the fault `rewind`, for a store that the run has started."""
    failovers: Sequence[Failover] | None = None
    """The failovers so far, for a Redis that the run has started."""

    @property
    def tokens_rise(self) -> bool:
        """Return whether the store guarantees increasing fencing tokens across keys under this run's faults."""
        least = Fencing.GLOBAL if self.loses_data else Fencing.UNTIL_LOSS
        return self.address.capabilities.fencing.strength >= least.strength

    @property
    def guarantees(self) -> str:
        """Return a short summary of the store's fencing, durability and failover guarantees."""
        has = self.address.capabilities
        values = ", ".join(f"{name}={has.values()[name].value}" for name in REPORTED_CAPABILITIES)
        return (
            f"{has.store} promises {values}. {has.notes.get(REPORTED_CAPABILITIES[-1], '')}".strip()
        )


def fault_groups(kind_or_address: str) -> dict[str, tuple[str, ...]]:
    """Return the fault groups that `--nemesis` accepts for a lock backend. Raise `Unavailable` if the backend is unknown."""
    if "://" in kind_or_address:
        return GROUPS
    if kind_or_address not in STORE_KINDS:
        raise Unavailable(
            f"there is no store {kind_or_address!r}; there are {', '.join(STORE_KINDS)}, and addresses such as redis://host:6379/0"
        )
    return {**{kind: (kind,) for kind in STORE_KINDS[kind_or_address]}, **GROUPS}


@asynccontextmanager
async def run_store(
    kind_or_address: str, directory: Path, now: Callable[[], int]
) -> AsyncIterator[Store]:
    """Yield a lock backend to test: a newly started one for a name such as `redis`, or the existing one for a URL.

    `now` returns the time of the run's history.

    Raises:
        Unavailable: The backend cannot be started, or the URL cannot be used.
    """
    async with contextlib.AsyncExitStack() as stack:
        if "://" in kind_or_address:
            address = _parsed(kind_or_address)
            yield Store(address, f"{address.shown}, whose server is left alone")
        elif kind_or_address == "sqlite":
            file = directory / "locks.db"
            yield Store(_parsed(f"sqlite:///{file}"), "a file", backup=SqliteBackup(file))
        elif kind_or_address == "redis":
            yield await _start_redis(stack, now)
        else:
            yield await _start_database(kind_or_address, stack)


def _parsed(address: str) -> StoreAddress:
    try:
        store = parse_store_address(address)
    except ModuleNotFoundError as error:
        raise Unavailable(str(error)) from error
    if store is None:
        raise Unavailable(
            "nodes of a cluster are no other store: without --store a live run starts its own"
        )
    return store


async def _start(server: TemporaryServer, stack: contextlib.AsyncExitStack) -> None:
    """Run `server` until `stack` closes, or raise `Unavailable`. It starts and stops in a thread, to keep the event loop free."""
    try:
        await asyncio.to_thread(server.__enter__)
    except (CannotStart, OSError) as error:
        raise Unavailable(f"no server can be started: {error}") from error
    stack.push_async_callback(asyncio.to_thread, server.__exit__)


# PostgreSQL, MySQL and MariaDB: one server that recovers its data after a crash.


class DatabaseFaults:
    """The faults `kill` and `pause` of a database server that this run has started."""

    def __init__(self, server: TemporaryServer) -> None:
        self._server = server
        self._turn = asyncio.Lock()
        self._was_paused = False

    def build_store(self, url: str) -> Store:
        """Return the store at `url` on this server, with both faults."""
        return Store(
            _parsed(url),
            "one server",
            {"kill": self._kill, "pause": self._pause},
            turn=self._turn,
            limited_url=f"{url}?{CONNECTION_LIMIT}",
            backup=DiskSnapshot(self._server),
        )

    async def _kill(self, fault: Fault, note: Callable[[str], None]) -> bool:
        async with self._turn:
            note("every process of the server ends at once")
            await asyncio.to_thread(self._server.crash)
            await asyncio.sleep(fault.duration / SECOND)
            await asyncio.to_thread(self._server.start)
            await asyncio.sleep(SERVING_SECONDS)
        return True

    async def _pause(self, fault: Fault, note: Callable[[str], None]) -> bool:
        async with self._turn:
            seconds = fault.duration / SECOND if self._was_paused else FIRST_PAUSE_SECONDS
            self._was_paused = True
            note(f"SIGSTOP every process of the server for {seconds:.1f} s")
            assert self._server.process is not None
            async with pause_with_children(self._server.process.pid) as stopped:
                await asyncio.sleep(seconds)
            note("SIGCONT")
        return stopped


async def _start_database(scheme: str, stack: contextlib.AsyncExitStack) -> Store:
    _parsed(f"{scheme}://127.0.0.1/locks")  # names the driver to install, if it is missing
    server: PostgresServer | MysqlServer
    before = die_with_parent_prefix()
    if scheme == "postgresql":
        from holdfast_jepsen.servers.postgres import PostgresServer

        server = PostgresServer(POSTGRES_SETTINGS, before=before)
    else:
        from holdfast_jepsen.servers.mysql import MariadbServer, MysqlServer

        server = (MysqlServer if scheme == "mysql" else MariadbServer)(before=before)
    await _start(server, stack)
    return DatabaseFaults(server).build_store(await asyncio.to_thread(server.new_database))


# Redis: a primary, and a replica that takes over.


class RedisPair:
    """A Redis primary and replica behind one client address, with a replication link that can be cut to force a lossy failover."""

    def __init__(
        self, network: ProxyNetwork, servers: Mapping[str, RedisServer], now: Callable[[], int]
    ) -> None:
        self._now = now
        self._network = network
        self._servers = servers
        self._primary, self._replica = servers
        self._address = self._primary
        self.turn = asyncio.Lock()
        self.failovers: list[Failover] = []

    @property
    def url(self) -> str:
        """Return the URL that always leads clients to the current primary."""
        return f"redis://{self._network.client_address(self._address)}/0"

    async def start_replication(self) -> None:
        """Make the replica replicate from the primary, and wait until its initial sync is complete."""
        host, _, port = self._network.addresses(self._replica)[self._primary][1].partition(":")
        await self._execute(self._replica, "REPLICAOF", host, port)
        for _ in range(int(REPLICATION_TIMEOUT_SECONDS / POLL_SECONDS)):
            seen = await self._execute(self._replica, "INFO", "replication")
            if seen["master_link_status"] == "up":
                return
            await asyncio.sleep(POLL_SECONDS)
        raise Unavailable(f"no copy of the primary within {REPLICATION_TIMEOUT_SECONDS:g} s")

    async def fail_over(self, fault: Fault, note: Callable[[str], None]) -> bool:
        """Kill the primary after a grant that the replica lacks, promote the replica, and return whether the grant was lost.

        Time 0: a key is free, and replication is cut. Time 1: the primary grants the key. Time 2: the primary is killed. Time 3:
        clients reach the replica, where the key is free. Each step awaits the previous one. Without a grant, nothing is killed.
        """
        async with self.turn:
            old, new = self._primary, self._replica
            key = await self._wait_for_unreplicated_grant(old, new)
            if key is None:
                await self._network.heal([(old, new)])
                return False
            await self._promote_replica()
            is_lost = key in await self._free_keys(new)
            note(f"{old} is killed after it has granted {key}, and {new} takes over without that")
            await self._lead_clients_to_primary()
            await asyncio.sleep(fault.duration / SECOND)
            await self._restart_replica()
        return is_lost

    async def take(self) -> None:
        """Cut replication, so that the replica keeps the present state. With `restore`, this makes the pair a `Backup`."""
        await self._network.cut([(self._primary, self._replica)])

    async def restore(self) -> None:
        """Fail over to the replica, which lacks everything since `take`."""
        await self._promote_replica()
        await self._lead_clients_to_primary()
        await self._restart_replica()

    async def _promote_replica(self) -> None:
        await asyncio.to_thread(self._servers[self._primary].kill)
        await self._execute(self._replica, "REPLICAOF", "NO", "ONE")
        self._primary, self._replica = self._replica, self._primary
        self.failovers.append(await self._describe_new_primary())

    async def _describe_new_primary(self) -> Failover:
        from holdfast.stores.redis.scripts import PREFIX

        at = self._now()
        seconds, microseconds = await self._execute(self._primary, "TIME")
        server_ms = seconds * 1000 + microseconds / 1000
        last_token = await self._execute(self._primary, "GET", f"{PREFIX}token")
        with self._servers[self._primary].client() as client:
            rows: Any = await asyncio.to_thread(
                client.zrange, f"{PREFIX}deadlines", 0, -1, withscores=True
            )
        deadlines = {
            session_ref(name): at + int((ms - server_ms) * MILLISECOND) for name, ms in rows
        }
        return Failover(at, int(last_token or 0), deadlines)

    async def _lead_clients_to_primary(self) -> None:
        self._network.redirect_clients(self._address, self._primary)
        await self._network.heal([(self._replica, self._primary)])

    async def _restart_replica(self) -> None:
        await asyncio.to_thread(self._servers[self._replica].start)
        await self.start_replication()

    async def _wait_for_unreplicated_grant(self, old: str, new: str) -> str | None:
        """Cut replication while a key is free on the replica, and return that key once the primary grants it; None on timeout."""
        free: set[str] = set()
        for _ in range(int(GRANT_TIMEOUT_SECONDS / POLL_SECONDS)):
            if taken := free - await self._free_keys(old):
                return min(taken)
            if not free:
                await self._network.cut([(old, new)])
                free = await self._free_keys(new)
            if not free:
                await self._network.heal([(old, new)])
            await asyncio.sleep(POLL_SECONDS)
        return None

    async def _free_keys(self, name: str) -> set[str]:
        """Return the keys that are free on the named server and have been held before."""
        from holdfast.stores.redis.scripts import PREFIX

        return set(await self._execute(name, "ZRANGE", f"{PREFIX}ended", "0", "-1"))

    async def _execute(self, name: str, *command: str) -> Any:
        def ask() -> Any:
            with self._servers[name].client() as client:
                return client.execute_command(*command)

        return await asyncio.to_thread(ask)


async def _start_redis(stack: contextlib.AsyncExitStack, now: Callable[[], int]) -> Store:
    _parsed("redis://127.0.0.1/")
    from holdfast_jepsen.servers.redis import RedisServer

    names = ("r1", "r2")
    network = await stack.enter_async_context(ProxyNetwork(names, one_port=True))
    servers = {}
    for name in names:
        port = int(network.addresses(name)[name][0].partition(":")[2])
        servers[name] = RedisServer(port=port, before=die_with_parent_prefix())
        await _start(servers[name], stack)
    pair = RedisPair(network, servers, now)
    await pair.start_replication()
    return Store(
        _parsed(pair.url),
        "a primary and a replica",
        {"failover": pair.fail_over},
        loses_data=True,
        turn=pair.turn,
        backup=pair,
        failovers=pair.failovers,
    )
