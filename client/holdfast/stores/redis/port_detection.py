"""Tells a Redis from the port of a Holdfast cluster that serves clients of Redis: both have addresses with `redis://`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from redis.exceptions import RedisError

from holdfast.stores.redis.connections import TurnedDown, connected, pool_of

if TYPE_CHECKING:
    from redis.asyncio import ConnectionPool

VERSION: Final = "holdfast_version:"
"""What begins the line of INFO that a Redis does not have."""


async def version_behind(url: str) -> str | None:
    """The version of the Holdfast node at `url`; None: it is a Redis. Raises `ConnectionError`, in a sentence."""
    pool = pool_of(url)
    try:
        return await _version(pool)
    except (TurnedDown, RedisError, OSError) as error:
        raise ConnectionError(str(error)) from error
    finally:
        await pool.disconnect()


async def is_port_of_a_cluster(pool: ConnectionPool) -> bool:
    """False, too, if it does not answer."""
    try:
        return await _version(pool) is not None
    except (TurnedDown, RedisError, OSError):
        return False


async def _version(pool: ConnectionPool) -> str | None:
    connection = await connected(pool)
    try:
        await connection.send_command("INFO", "server")
        info = str(await connection.read_response())
    finally:
        await pool.release(connection)
    found = [line for line in info.splitlines() if line.startswith(VERSION)]
    return found[0].removeprefix(VERSION) if found else None
