"""The other stores that a live run can be about: one that it starts itself, with what can be done to it; or one that a user names.

Rules:
* A server that is started here is on loopback and ends with the run. To one that a user names nothing is done, but that the locks
  of the workload (`k0`, `k1`, ...) are taken there.
* A store is held to what it promises (`holdfast.stores.capabilities`), and to what every lock has to do. That it does not promise
  the latter either is no excuse: it is what the run shows.
"""

from __future__ import annotations

import asyncio
import contextlib
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from holdfast.stores.address import parse_store_address
from holdfast.stores.capabilities import Fencing
from holdfast_jepsen.live.cluster import ends_with_us
from holdfast_jepsen.live.network import Unavailable
from holdfast_jepsen.live.proxies import Proxies
from holdfast_jepsen.servers import CannotStart
from holdfast_jepsen.units import SECOND

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
    from contextlib import AbstractAsyncContextManager, AbstractContextManager
    from pathlib import Path

    from holdfast.stores.store_address import StoreAddress
    from holdfast_jepsen.nemesis.schedule import Fault
    from holdfast_jepsen.servers.redis import RedisServer

    ServerFault = Callable[[Fault, Callable[[str], None]], Awaitable[bool]]
    """From its beginning to its end; it is told whom to tell what was done, and says whether that had an effect."""

GROUPS: Final[dict[str, tuple[str, ...]]] = {"clients": ("pause-client", "crash-client")}
"""What `--nemesis` takes for every store; `KINDS` has what a store of the run's own takes besides."""
TOLD: Final = ("fencing", "durability", "failover")
"""The promises that such a run is about; the last of them above all."""
GRANT_SECONDS: Final = 30.0
"""For a key to be free when somebody looks, and for its next grant. One that many want is free for some milliseconds at a time, and
a look takes longer than that on a busy machine: five seconds were too short now and then."""
SYNC_SECONDS: Final = 30.0
"""For a replica to have a copy of a few kilobytes, on a busy machine too."""
LOOK_SECONDS: Final = 0.01
NO_POWER_CUT: Final = ("fsync=off",)
"""Of PostgreSQL: its processes die, and what they wrote stays with the kernel; a recovery would first sync the whole directory."""


@dataclass(frozen=True, slots=True)
class Store:
    """One that is there. `about`: what it is, for people; `faults`: what can be done to its server, by kind."""

    address: StoreAddress
    about: str
    faults: Mapping[str, ServerFault] = field(default_factory=dict)
    loses_data: bool = False
    """By its faults, as it says that it may."""

    @property
    def tokens_rise(self) -> bool:
        """Whether it promises so over all keys, whatever is done to it here."""
        least = Fencing.GLOBAL if self.loses_data else Fencing.UNTIL_LOSS
        return self.address.capabilities.fencing.strength >= least.strength

    @property
    def promises(self) -> str:
        """In a sentence or two."""
        has = self.address.capabilities
        values = ", ".join(f"{name}={has.values()[name].value}" for name in TOLD)
        return f"{has.store} promises {values}. {has.notes.get(TOLD[-1], '')}".strip()


def groups_of(asked: str) -> dict[str, tuple[str, ...]]:
    """What `--nemesis` takes for this store. Raises `Unavailable` if there is no such store."""
    if "://" in asked:
        return GROUPS
    if asked not in KINDS:
        raise Unavailable(
            f"there is no store {asked!r}; there are {', '.join(KINDS)}, and addresses such as redis://host:6379/0"
        )
    return {**{kind: (kind,) for kind in KINDS[asked][1]}, **GROUPS}


@asynccontextmanager
async def running(asked: str, directory: Path) -> AsyncIterator[Store]:
    """The store of this kind or address, as long as the block lasts. Raises `Unavailable`, with what is missing."""
    if "://" in asked:
        address = _parsed(asked)
        yield Store(address, f"{address.shown}, whose server is left alone")
        return
    async with KINDS[asked][0](directory) as store:
        yield store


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


@asynccontextmanager
async def _started(server: AbstractContextManager[object]) -> AsyncIterator[None]:
    """On threads: the connections of this process go on meanwhile. Raises `Unavailable`."""
    try:
        await asyncio.to_thread(server.__enter__)
    except (CannotStart, OSError) as error:
        raise Unavailable(f"no server can be started: {error}") from error
    try:
        yield
    finally:
        await asyncio.to_thread(server.__exit__, None, None, None)


# A file.


@asynccontextmanager
async def _sqlite(directory: Path) -> AsyncIterator[Store]:
    yield Store(_parsed(f"sqlite:///{directory / 'locks.db'}"), "a file")


# One server, which comes back with what it had.


@asynccontextmanager
async def _postgresql(directory: Path) -> AsyncIterator[Store]:
    del directory  # its own must be one that another user can enter
    _parsed("postgresql://127.0.0.1/")
    from holdfast_jepsen.servers.postgres import PostgresServer

    server, turn = PostgresServer(NO_POWER_CUT, before=ends_with_us()), asyncio.Lock()

    async def kill(fault: Fault, note: Callable[[str], None]) -> bool:
        async with turn:
            note("every process of the server ends at once")
            await asyncio.to_thread(server.crash)
            await asyncio.sleep(fault.duration / SECOND)
            await asyncio.to_thread(server.start)
        return True

    async with _started(server):
        yield Store(_parsed(server.url()), "one server", {"kill": kill})


# A primary and a replica that takes over.


class RedisPair:
    """Clients have one address, which leads to whoever is the primary. What goes from it to the replica can be held back."""

    def __init__(self, network: Proxies, servers: Mapping[str, RedisServer]) -> None:
        self._network = network
        self._servers = servers
        self._primary, self._replica = servers
        self._address = self._primary
        self._turn = asyncio.Lock()

    @property
    def url(self) -> str:
        """For clients, whoever is the primary."""
        return f"redis://{self._network.http(self._address)}/0"

    async def follow(self) -> None:
        """The replica copies the primary, and goes on doing so."""
        host, _, port = self._network.addresses(self._replica)[self._primary][1].partition(":")
        await self._ask(self._replica, "REPLICAOF", host, port)
        for _ in range(int(SYNC_SECONDS / LOOK_SECONDS)):
            seen = await self._ask(self._replica, "INFO", "replication")
            if seen["master_link_status"] == "up":
                return
            await asyncio.sleep(LOOK_SECONDS)
        raise Unavailable(f"no copy of the primary within {SYNC_SECONDS:g} s")

    async def fail_over(self, fault: Fault, note: Callable[[str], None]) -> bool:
        """The primary dies with a grant that the replica lacks, and the replica takes over. False: nobody wants a lock; it lives.

        time 0: a key is free, and the replica falls behind; time 1: the primary grants the key; time 2: it is killed; time 3:
        clients find the replica, for which the key is free. No luck is in it: each step waits for the one before.
        """
        async with self._turn:
            old, new = self._primary, self._replica
            key = await self._granted_behind(old, new)
            if key is None:
                await self._network.mend([(old, new)])
                return False
            await asyncio.to_thread(self._servers[old].kill)
            await self._ask(new, "REPLICAOF", "NO", "ONE")
            is_lost = key in await self._free_keys(new)
            self._primary, self._replica = new, old
            self._network.lead(self._address, new)
            note(f"{old} is killed after it has granted {key}, and {new} takes over without that")
            await self._network.mend([(old, new)])
            await asyncio.sleep(fault.duration / SECOND)
            await asyncio.to_thread(self._servers[old].start)
            await self.follow()
        return is_lost

    async def _granted_behind(self, old: str, new: str) -> str | None:
        """Cut the replica off while it has a key as free, and wait until the primary grants that; None: nobody wants one."""
        free: set[str] = set()
        for _ in range(int(GRANT_SECONDS / LOOK_SECONDS)):
            if taken := free - await self._free_keys(old):
                return min(taken)
            if not free:
                await self._network.cut([(old, new)])
                free = await self._free_keys(new)
            if not free:
                await self._network.mend([(old, new)])
            await asyncio.sleep(LOOK_SECONDS)
        return None

    async def _free_keys(self, name: str) -> set[str]:
        """Those that were held once, as this server knows it."""
        from holdfast.stores.redis.scripts import PREFIX

        return set(await self._ask(name, "ZRANGE", f"{PREFIX}ended", "0", "-1"))

    async def _ask(self, name: str, *command: str) -> Any:
        def ask() -> Any:
            with self._servers[name].client() as client:
                return client.execute_command(*command)

        return await asyncio.to_thread(ask)


@asynccontextmanager
async def _redis(directory: Path) -> AsyncIterator[Store]:
    del directory  # it keeps nothing
    _parsed("redis://127.0.0.1/")
    from holdfast_jepsen.servers.redis import RedisServer

    names = ("r1", "r2")
    async with Proxies(names, one_port=True) as network, contextlib.AsyncExitStack() as stack:
        servers = {}
        for name in names:
            port = int(network.addresses(name)[name][0].partition(":")[2])
            servers[name] = RedisServer(port=port, before=ends_with_us())
            await stack.enter_async_context(_started(servers[name]))
        pair = RedisPair(network, servers)
        await pair.follow()
        yield Store(
            _parsed(pair.url), "a primary and a replica", {"failover": pair.fail_over}, loses_data=True
        )  # fmt: skip


KINDS: Final[
    dict[str, tuple[Callable[[Path], AbstractAsyncContextManager[Store]], tuple[str, ...]]]
] = {
    "redis": (_redis, ("failover",)),
    "postgresql": (_postgresql, ("kill",)),
    "sqlite": (_sqlite, ()),
}
"""What `--store` takes beside addresses: how to start it, and the kinds of faults of its server."""
