"""Detection of whether a `redis://` address is a real Redis or the Redis-compatible port of a Holdfast cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from redis.exceptions import RedisError

from holdfast.stores.redis.connections import CommandRejected, create_pool, get_connection

if TYPE_CHECKING:
    from redis.asyncio import ConnectionPool

VERSION: Final = "holdfast_version:"
"""The prefix of the INFO line that only a Holdfast node returns."""


async def detect_holdfast_version(url: str) -> str | None:
    """Return the Holdfast version at a Redis URL, or None for a real Redis. Raise `ConnectionError` if unreachable."""
    pool = create_pool(url)
    try:
        return await _query_holdfast_version(pool)
    except (CommandRejected, RedisError, OSError) as error:
        raise ConnectionError(str(error)) from error
    finally:
        await pool.disconnect()


async def is_holdfast_redis_port(pool: ConnectionPool) -> bool:
    """Return whether the server responds as the Redis-compatible port of a Holdfast node."""
    try:
        return await _query_holdfast_version(pool) is not None
    except (CommandRejected, RedisError, OSError):
        return False


async def _query_holdfast_version(pool: ConnectionPool) -> str | None:
    connection = await get_connection(pool)
    try:
        await connection.send_command("INFO", "server")
        info = str(await connection.read_response())
    finally:
        await pool.release(connection)
    found = [line for line in info.splitlines() if line.startswith(VERSION)]
    return found[0].removeprefix(VERSION) if found else None
