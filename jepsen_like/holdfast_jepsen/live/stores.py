"""Redis and the SQL databases as lock backends (stores) under test in a live run.

* The harness either starts the server or is given the address of an existing one. A started server listens on loopback, gets faults
  and stops with the run. An existing server gets no faults; the run only takes the workload's locks (`k0`, `k1`, ...) there.
* A store is checked against its declared guarantees (`holdfast.stores.capabilities`) and against the basic properties of a lock.
  A violation of those properties is reported even if the store does not promise them.

With `--time 30 --seed 1` and no fault that loses writes, Redis and SQLite were valid with 13 clients killed or paused, and
`memory://` was invalid. PostgreSQL, MySQL and MariaDB were valid with 3 crashes and 2 pauses of the server, and 6 clients killed or
paused. A cluster was valid under `hot-key` with 11 kills, pauses and partitions.
"""

from __future__ import annotations

import asyncio
import contextlib
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final

from holdfast.stores.address import parse_store_address
from holdfast.stores.capabilities import Fencing
from holdfast_jepsen.live.cluster import die_with_parent_prefix
from holdfast_jepsen.live.net.network import Unavailable
from holdfast_jepsen.live.processes import pause_with_children, start_server
from holdfast_jepsen.live.rewinds import Backup, DiskSnapshot, RedisSnapshot, SqliteBackup
from holdfast_jepsen.servers import TemporaryServer
from holdfast_jepsen.units import SECOND

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Mapping

    from holdfast.stores.store_address import StoreAddress
    from holdfast_jepsen.live.nemesis.clients import ServerFault
    from holdfast_jepsen.nemesis.schedule import Fault

GROUPS: Final[dict[str, tuple[str, ...]]] = {"clients": ("pause-client", "crash-client")}
"""The `--nemesis` groups that every store supports. `STORE_KINDS` adds the faults of servers that the run starts."""
STORE_KINDS: Final[dict[str, tuple[str, ...]]] = {
    "redis": (),
    **dict.fromkeys(("postgresql", "mysql", "mariadb"), ("kill", "pause")),
    "sqlite": (),
}
"""The store kinds that `--store` accepts, each with the fault kinds of its server."""
REPORTED_CAPABILITIES: Final = ("fencing", "durability", "failover")
"""The capabilities that a report lists. The store's note on the last one is printed too."""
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
async def run_store(kind_or_address: str, directory: Path) -> AsyncIterator[Store]:
    """Yield a lock backend to test: a newly started one for a name such as `redis`, or the existing one for a URL.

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
            yield await _start_redis(stack)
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
    await start_server(server, stack)
    return DatabaseFaults(server).build_store(await asyncio.to_thread(server.new_database))


async def _start_redis(stack: contextlib.AsyncExitStack) -> Store:
    _parsed("redis://127.0.0.1/")  # names the driver to install, if it is missing
    from holdfast_jepsen.servers.redis import RedisServer

    server = RedisServer(before=die_with_parent_prefix())
    await start_server(server, stack)
    return Store(_parsed(server.url), "one server", loses_data=True, backup=RedisSnapshot(server))
