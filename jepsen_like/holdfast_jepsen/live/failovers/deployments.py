"""Real servers behind one address, which lose their latest writes on request.

The address is that of a proxy, which leads to the current primary as a managed service's name does. A deployment with replicas
is a chain: the second server follows the first, and the third follows the second. Each follows through a proxy, which can hold
the replicated bytes back. The primary always dies by a crash, and never returns.
"""

from __future__ import annotations

import asyncio
import contextlib
from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Any, Final

from holdfast_jepsen.live.cluster import die_with_parent_prefix
from holdfast_jepsen.live.net.network import Unavailable
from holdfast_jepsen.live.net.proxies import ProxyNetwork
from holdfast_jepsen.live.processes import poll, start_server
from holdfast_jepsen.servers import TemporaryServer
from holdfast_jepsen.servers.mysql import MariadbServer, MysqlServer
from holdfast_jepsen.servers.postgres import PostgresServer, PostgresStandby
from holdfast_jepsen.servers.redis import RedisServer

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from holdfast_jepsen.live.failovers.plan import Loss

CATCH_UP_TIMEOUT_SECONDS: Final = 30.0
POLL_SECONDS: Final = 0.05
POSTGRES_SETTINGS: Final = (
    "fsync=off",
    "authentication_timeout=1",  # a crashing server waits for connections that have sent nothing yet
    "wal_retrieve_retry_interval=100ms",  # a standby follows its promoted source at once
)
MYSQL_SETTINGS: Final = (
    "log-bin=binlog",
    "relay-log=relay",
    "log-slave-updates",
    "sync-binlog=1",  # `once` and `payment` demand it, and it is off by default on MariaDB
    "innodb-flush-method=nosync",
    "innodb-doublewrite=off",
    "loose-innodb-log-file-buffering=on",  # only MariaDB has it
    "performance-schema=off",
)


class Deployment(ABC):
    """A store at `url` that can go back in time."""

    url: str

    @abstractmethod
    async def start(self, stack: contextlib.AsyncExitStack) -> None:
        """Run the servers until `stack` closes."""

    @abstractmethod
    async def begin_lag(self) -> None:
        """Mark the state to which `fail_over` goes back."""

    @abstractmethod
    async def fail_over(self) -> None:
        """Crash the server, and return when `url` leads to one that lacks all writes since `begin_lag`."""


class RestartedRedis(Deployment):
    """One Redis server, which restarts from an old file or, without `has_file`, from nothing."""

    def __init__(self, *, has_file: bool) -> None:
        self._has_file = has_file
        self._server = RedisServer(before=die_with_parent_prefix())
        self.url = self._server.url

    async def start(self, stack: contextlib.AsyncExitStack) -> None:
        """Run the server until `stack` closes."""
        await start_server(self._server, stack)

    async def begin_lag(self) -> None:
        """Save the file, if there is to be one."""
        if self._has_file:
            await asyncio.to_thread(self._server.execute, "SAVE")

    async def fail_over(self) -> None:
        """Kill the server, and start it again."""
        await asyncio.to_thread(self._server.crash)
        await asyncio.to_thread(self._server.start)


class Chain[S: TemporaryServer](Deployment):
    """A primary and a chain of `replicas`, one for each failover. The abstract methods block, and run on threads."""

    def __init__(self, replicas: int) -> None:
        self._names = [f"server-{number}" for number in range(replicas + 1)]
        self._network = ProxyNetwork(self._names, one_port=True)
        self._servers: list[S] = []
        self._primary = 0

    async def start(self, stack: contextlib.AsyncExitStack) -> None:
        """Run the servers until `stack` closes, and return when each replica follows its source."""
        await stack.enter_async_context(self._network)
        for number in range(len(self._names)):
            source_port = self._find_port(number - 1, seen_from=number) if number else None
            server = self._create(self._find_port(number, seen_from=number), source_port)
            self._servers.append(server)
            await start_server(server, stack)
            if source_port is not None:
                await asyncio.to_thread(self._follow, server, source_port)
                await self._wait_for_replica_of(number - 1)
        own_url = await asyncio.to_thread(self._create_database, self._servers[0])
        own_address = f"127.0.0.1:{self._servers[0].port}"
        self.url = own_url.replace(own_address, self._network.client_address(self._names[0]))

    async def begin_lag(self) -> None:
        """Let the next replica catch up, and then hold back all that the primary sends to it."""
        await self._wait_for_replica_of(self._primary)
        await self._network.cut([(self._names[self._primary], self._names[self._primary + 1])])

    async def fail_over(self) -> None:
        """Crash the primary, promote the next replica, and lead the clients to it."""
        await asyncio.to_thread(self._servers[self._primary].crash)
        self._primary += 1
        await asyncio.to_thread(self._promote, self._servers[self._primary])
        self._network.redirect_clients(self._names[0], self._names[self._primary])

    def _find_port(self, number: int, *, seen_from: int) -> int:
        _, address = self._network.addresses(self._names[seen_from])[self._names[number]]
        return int(address.partition(":")[2])

    async def _wait_for_replica_of(self, number: int) -> None:
        source, replica = self._servers[number : number + 2]
        position = await asyncio.to_thread(self._read_position, source)

        async def has_caught_up() -> bool:
            return await asyncio.to_thread(self._has_reached, replica, position)

        if not await poll(has_caught_up, CATCH_UP_TIMEOUT_SECONDS, POLL_SECONDS):
            raise Unavailable(f"a replica did not catch up within {CATCH_UP_TIMEOUT_SECONDS:g} s")

    @abstractmethod
    def _create(self, port: int, source_port: int | None) -> S:
        """Return a server that is not started yet. The primary has no `source_port`."""

    @abstractmethod
    def _follow(self, replica: S, source_port: int) -> None:
        """Make a started server replicate."""

    @abstractmethod
    def _create_database(self, primary: S) -> str:
        """Return the address of an empty store."""

    @abstractmethod
    def _read_position(self, source: S) -> Any:
        """Return the end of the server's log."""

    @abstractmethod
    def _has_reached(self, replica: S, position: Any) -> bool:
        """Return whether the replica has applied its source's log up to `position`."""

    @abstractmethod
    def _promote(self, replica: S) -> None:
        """Make the replica a primary."""


class PostgresChain(Chain[PostgresServer]):
    """PostgreSQL with streaming replication."""

    def _create(self, port: int, source_port: int | None) -> PostgresServer:
        before = die_with_parent_prefix()
        if source_port is None:
            return PostgresServer(POSTGRES_SETTINGS, port=port, before=before)
        return PostgresStandby(POSTGRES_SETTINGS, source_port=source_port, port=port, before=before)

    def _follow(self, replica: PostgresServer, source_port: int) -> None:
        """Do nothing, because a standby follows from its start."""

    def _create_database(self, primary: PostgresServer) -> str:
        return primary.url()

    def _read_position(self, source: PostgresServer) -> Any:
        return source.query(
            "SELECT CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_flush_lsn() END::text"
        )

    def _has_reached(self, replica: PostgresServer, position: Any) -> bool:
        return bool(replica.query(f"SELECT pg_last_wal_replay_lsn() >= '{position}'"))

    def _promote(self, replica: PostgresServer) -> None:
        if not replica.query("SELECT pg_promote()"):
            raise Unavailable("the standby was not promoted within a minute")


class MysqlChain(Chain[MysqlServer]):
    """MySQL with replication of its binary log."""

    _server_type = MysqlServer
    _follow_statement = (
        "CHANGE REPLICATION SOURCE TO SOURCE_HOST='127.0.0.1', SOURCE_USER='root', SOURCE_PORT={}"
    )
    _wait_function = "SOURCE_POS_WAIT"

    def _create(self, port: int, source_port: int | None) -> MysqlServer:
        settings = (*MYSQL_SETTINGS, f"server-id={port}")
        return self._server_type(settings, port=port, before=die_with_parent_prefix())

    def _follow(self, replica: MysqlServer, source_port: int) -> None:
        replica.query(self._follow_statement.format(source_port))
        replica.query("START REPLICA")

    def _create_database(self, primary: MysqlServer) -> str:
        return primary.new_database()

    def _read_position(self, source: MysqlServer) -> Any:
        return source.query("SHOW BINARY LOGS")[-1][:2]

    def _has_reached(self, replica: MysqlServer, position: Any) -> bool:
        file, offset = position
        [(events,)] = replica.query(f"SELECT {self._wait_function}('{file}', {offset}, 1)")
        return events is not None and events >= 0

    def _promote(self, replica: MysqlServer) -> None:
        replica.query("STOP REPLICA")
        replica.query("RESET REPLICA ALL")


class MariadbChain(MysqlChain):
    """MariaDB with replication of its binary log."""

    _server_type = MariadbServer
    _follow_statement = (
        "CHANGE MASTER TO MASTER_HOST='127.0.0.1', MASTER_USER='root', MASTER_PORT={}"
    )
    _wait_function = "MASTER_POS_WAIT"


class RedisChain(Chain[RedisServer]):
    """Redis with its asynchronous replication."""

    def _create(self, port: int, source_port: int | None) -> RedisServer:
        return RedisServer(port=port, before=die_with_parent_prefix())

    def _follow(self, replica: RedisServer, source_port: int) -> None:
        replica.execute("REPLICAOF", "127.0.0.1", str(source_port))

    def _create_database(self, primary: RedisServer) -> str:
        return primary.url

    def _read_position(self, source: RedisServer) -> Any:
        return source.execute("INFO", "replication")["master_repl_offset"]

    def _has_reached(self, replica: RedisServer, position: Any) -> bool:
        state = replica.execute("INFO", "replication")
        return bool(state["master_link_status"] == "up" and state["slave_repl_offset"] >= position)

    def _promote(self, replica: RedisServer) -> None:
        replica.execute("REPLICAOF", "NO", "ONE")


CHAINS: Final[dict[str, type[Chain[Any]]]] = {
    "postgresql": PostgresChain,
    "mysql": MysqlChain,
    "mariadb": MariadbChain,
    "redis": RedisChain,
}


@contextlib.asynccontextmanager
async def deploy(store: str, loss: Loss, failovers: int = 1) -> AsyncIterator[Deployment]:
    """Yield a running deployment that can fail over that many times. Raise `Unavailable` if a server does not start."""
    is_restart = loss != "promotion"
    deployment = (
        RestartedRedis(has_file=loss == "old-file") if is_restart else CHAINS[store](failovers)
    )
    async with contextlib.AsyncExitStack() as stack:
        await deployment.start(stack)
        yield deployment
