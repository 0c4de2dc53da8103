"""Lock cycles on the user's own database, with Holdfast and with the plain lock that one would write there without it.

The plain lock is a row under a unique key, or redis-py's `Lock`. It has no renewal, queue or fence, and polls every 10 ms.
With `is_hot`, all workers wait for one key, and hold it for a millisecond.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final
from urllib.parse import urlsplit

HOT_KEY: Final = "hot"
HOLD_SECONDS: Final = 0.001
POLL_SECONDS: Final = 0.01
WAIT_SECONDS: Final = 60
TTL_SECONDS: Final = 10
MYSQL_DEADLOCK: Final = 1213
POOL_CONNECTIONS: Final = 16


def build_cycle(
    acquire: Callable[[str], object], release: Callable[[str], object], is_hot: bool
) -> Callable[[str], float]:
    """Return a cycle of `clients.py` that takes and releases the payment's key, or the hot one."""

    def cycle(payment: str) -> float:
        key = HOT_KEY if is_hot else payment
        if not acquire(key):
            raise RuntimeError(f"the lock of {key} was refused")
        granted_at = time.perf_counter()
        if is_hot:
            time.sleep(HOLD_SECONDS)
        release(key)
        return granted_at

    return cycle


def connect_holdfast(address: Any, *, is_hot: bool = False) -> Callable[[str], float]:
    import holdfast

    client = holdfast.connect_sync(address["endpoints"] if isinstance(address, dict) else address)
    wait = WAIT_SECONDS if is_hot else 0
    return build_cycle(lambda key: client.acquire_lock(key, wait=wait), client.release_lock, is_hot)


def connect_plain(
    url: str, *, is_hot: bool = False, prepares: bool = True
) -> Callable[[str], float]:
    if url.startswith("redis:"):
        import redis

        client, held = redis.Redis.from_url(url), {}

        def take(key: str) -> object:
            held[key] = client.lock(key, timeout=TTL_SECONDS, sleep=POLL_SECONDS)
            return held[key].acquire()

        return build_cycle(take, lambda key: held.pop(key).release(), is_hot)
    cursor, insert, delete = _connect_sql(url)
    if not prepares:  # psycopg behind a pooler that does not support prepared statements
        cursor.connection.prepare_threshold = None

    def repeat_until_done(statement: str, key: str) -> bool:
        for _ in range(int(WAIT_SECONDS / POLL_SECONDS)):
            try:
                cursor.execute(statement, (key,))
            except cursor.connection.OperationalError as error:
                if error.args[0] != MYSQL_DEADLOCK:
                    raise
                continue
            if cursor.rowcount:
                return True
            time.sleep(POLL_SECONDS)
        return False

    return build_cycle(
        partial(repeat_until_done, insert), partial(repeat_until_done, delete), is_hot
    )


def connect_plain_for_each_thread(url: str) -> Callable[[str], float]:
    """Use the plain lock on a connection of the calling thread, which its first cycle opens."""
    own = threading.local()

    def cycle(payment: str) -> float:
        if not hasattr(own, "cycle"):
            own.cycle = connect_plain(url)
        return own.cycle(payment)

    return cycle


async def connect_plain_async(url: str) -> Callable[[str], Awaitable[None]]:
    """Use redis-py's asyncio `Lock`, or a row on PostgreSQL through a pool of asyncpg."""
    if url.startswith("redis:"):
        import redis.asyncio

        client = redis.asyncio.Redis.from_url(url)

        async def cycle_on_redis(payment: str) -> None:
            async with client.lock(payment, timeout=TTL_SECONDS, blocking=False):
                pass

        return cycle_on_redis
    import asyncpg

    # By default, the pool spends a further round trip on resetting each connection that it gets back.
    pool = await asyncpg.create_pool(
        url, min_size=POOL_CONNECTIONS, max_size=POOL_CONNECTIONS, reset=_keep_connection_state
    )

    async def cycle(payment: str) -> None:
        status = await pool.execute("INSERT INTO plain VALUES ($1) ON CONFLICT DO NOTHING", payment)
        if status != "INSERT 0 1":
            raise RuntimeError(f"the lock of {payment} was refused")
        await pool.execute("DELETE FROM plain WHERE name = $1", payment)

    return cycle


async def _keep_connection_state(_connection: object) -> None:
    pass


def create_plain_table(url: str) -> None:
    """Create the table of the plain lock, before its workers start."""
    cursor, _, _ = _connect_sql(url)
    cursor.execute("CREATE TABLE plain (name varchar(64) PRIMARY KEY)")
    cursor.connection.close()


def _connect_sql(url: str) -> tuple[Any, str, str]:
    """Return a cursor that commits each statement durably, and the statements that take and release a plain lock."""
    parts = urlsplit(url)
    insert, delete = "INSERT INTO plain VALUES (%s)", "DELETE FROM plain WHERE name = %s"
    if parts.scheme == "postgresql":
        import psycopg

        cursor = psycopg.connect(url, autocommit=True).cursor()
        return cursor, f"{insert} ON CONFLICT DO NOTHING", delete
    if parts.scheme == "sqlite":
        import sqlite3

        file = sqlite3.connect(
            f"{parts.path[1:]}.plain", isolation_level=None, timeout=WAIT_SECONDS
        )
        file.executescript("PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL")
        return file.cursor(), "INSERT OR IGNORE INTO plain VALUES (?)", delete.replace("%s", "?")
    import pymysql

    server = {"host": parts.hostname, "port": parts.port or 0, "database": parts.path[1:]}
    login = {"user": parts.username, "password": parts.password or "", "ssl_disabled": True}
    connection = pymysql.connect(**server, **login, autocommit=True)
    return connection.cursor(), insert.replace("INSERT", "INSERT IGNORE"), delete


def connect_etcd_lock(leader_port: int) -> Callable[[str], float]:
    """Use etcd's own lock service for the hot key. Like Holdfast, it grants in the order of arrival."""
    from peers.etcd_client import open_blocking, pb

    bind, lease = open_blocking(leader_port)
    lock = bind("/v3lockpb.Lock/Lock", pb.LockRequest, pb.LockResponse)
    unlock = bind("/v3lockpb.Lock/Unlock", pb.UnlockRequest, pb.UnlockResponse)
    held: dict[str, bytes] = {}
    return build_cycle(
        lambda key: held.setdefault(key, lock(pb.LockRequest(name=key.encode(), lease=lease)).key),
        lambda key: unlock(pb.UnlockRequest(key=held.pop(key))),
        True,
    )
