"""A real Redis, Redis Cluster and Valkey for the test run, emptied for each test, and helpers that act on their data.

`HOLDFAST_TEST_REDIS` names another database instead; that database is EMPTIED.
"""

from __future__ import annotations

import contextlib
import os
from collections import Counter
from typing import TYPE_CHECKING, Final

import pytest
import redis
from redis.crc import key_slot

from holdfast.stores.redis.functions import PREFIX
from holdfast_jepsen.servers import CannotStart
from holdfast_jepsen.servers.redis import RedisServer, ValkeyServer
from holdfast_jepsen.servers.redis_cluster import run_cluster_command, run_redis_cluster
from kit.requirements import cannot_run
from kit.waiting import block_until

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

GIVEN: Final = "HOLDFAST_TEST_REDIS"
SLOT: Final = key_slot(PREFIX.encode())
# These are not imported, because `tools/compare_programs.py` loads this module beside the previous release.
FIRST_GRANT_SECONDS: Final = 5
PAUSE_ROW: Final = "s:!store"


def wait_until_granting(server: RedisServer) -> None:
    """Wait until a new server is old enough to grant locks at once, even while it is empty."""
    with server.client() as client:
        block_until(lambda: client.info("server")["uptime_in_seconds"] >= FIRST_GRANT_SECONDS)


def skip_first_wait(server: RedisServer) -> None:
    """Let a new server grant locks at once, by telling the store that it has seen this run before."""
    with server.client() as client:
        client.hset(PREFIX + PAUSE_ROW, "run", client.info("server")["run_id"])


def end_pause(server: redis.Redis) -> None:
    """End the pause in which the store grants nothing."""
    server.hset(PREFIX + PAUSE_ROW, "ends", server.time()[0] * 1000)


@pytest.fixture(scope="session")
def redis_server() -> Iterator[RedisServer]:
    """Yield the Redis server that the test run shares, or fail the test if it cannot be started."""
    with contextlib.ExitStack() as stack:
        try:
            server = stack.enter_context(RedisServer())
        except (CannotStart, OSError) as error:
            cannot_run("redis", str(error))
        wait_until_granting(server)
        yield server


@pytest.fixture(scope="session")
def valkey_server() -> Iterator[ValkeyServer]:
    """Yield the Valkey server that the test run shares. The gate does not install it, so mark its tests `release`."""
    with contextlib.ExitStack() as stack:
        try:
            server = stack.enter_context(ValkeyServer())
        except (CannotStart, OSError) as error:
            cannot_run("valkey", str(error))
        wait_until_granting(server)
        yield server


@pytest.fixture
def valkey_url(valkey_server: ValkeyServer) -> str:
    """Return the URL (`redis://...`) of an empty database of Valkey."""
    valkey_server.empty()
    return valkey_server.url


@pytest.fixture(scope="session")
def redis_cluster(redis_server: RedisServer) -> Iterator[list[RedisServer]]:
    """Yield the three nodes of the Redis Cluster that the test run shares. `redis_server` declares the requirement."""
    with contextlib.ExitStack() as stack:
        try:
            nodes = stack.enter_context(run_redis_cluster())
        except CannotStart as error:
            cannot_run("redis-cluster", str(error))
        wait_until_granting(nodes[-1])
        yield nodes


def order_by_ownership(nodes: list[RedisServer]) -> list[RedisServer]:
    """Return the nodes of a Redis Cluster, beginning with the one that has Holdfast's slot."""
    ranges = run_cluster_command(nodes[0], "SLOTS")
    (port,) = (owner[1] for first, last, owner in ranges if first <= SLOT <= last)
    return sorted(nodes, key=lambda node: node.port != port)


@pytest.fixture
def sharded_url(redis_cluster: list[RedisServer]) -> str:
    """Empty the Redis Cluster, and return the URL of a node that redirects Holdfast's calls."""
    owner, _, other = order_by_ownership(redis_cluster)
    owner.empty()
    return other.url


def copy_redis(url: str) -> Callable[[], None]:
    """Copy a database, and return a function that puts the copy back in one step, as a failover to a late replica does."""
    with redis.Redis.from_url(url) as server:
        keys = server.keys()
        reading = server.pipeline()
        for key in keys:
            reading.dump(key)
        dumps = dict(zip(keys, reading.execute(), strict=True))

    def go_back() -> None:
        with redis.Redis.from_url(url) as server:
            restoring = server.pipeline().flushdb()
            for key, dump in dumps.items():
                restoring.restore(key, 0, dump)
            restoring.execute()

    return go_back


def shift_deadlines(server: redis.Redis, *, seconds: float) -> None:
    """Move the end of every lease by `seconds`, in one step. A negative shift stands for time that passes."""
    shifting = server.pipeline()
    for name in (f"{PREFIX}deadlines", *server.keys(f"{PREFIX}sr:!group-*")):
        for member in server.zrange(name, 0, -1):
            shifting.zincrby(name, round(seconds * 1000), member)
    shifting.execute()


@contextlib.contextmanager
def count_commands(server: redis.Redis) -> Iterator[Counter[str]]:
    """Yield a counter that has, after the block, the commands that the server ran in it, those of scripts included."""

    def read_counts() -> Counter[str]:
        stats = server.info("commandstats")
        return Counter({name.removeprefix("cmdstat_"): stats[name]["calls"] for name in stats})

    counts: Counter[str] = Counter()
    before = read_counts()
    yield counts
    counts.update(read_counts() - before)
    del counts["info"]


if os.environ.get(GIVEN):

    @pytest.fixture
    def redis_url() -> Iterator[str]:
        """Yield the URL in `HOLDFAST_TEST_REDIS`, and empty that database afterwards."""
        yield os.environ[GIVEN]
        with redis.Redis.from_url(os.environ[GIVEN]) as client:
            client.flushdb()

else:

    @pytest.fixture
    def redis_url(redis_server: RedisServer) -> str:
        """Return the URL (`redis://...`) of an empty database."""
        redis_server.empty()
        return redis_server.url
