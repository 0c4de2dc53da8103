"""Tests of forced releases on Redis: beside a real client of 0.5.0, on a full server, and the bounds of their records."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
import redis

import holdfast
from holdfast.stores.base import PREVIOUS_HOLDS_RETAINED
from holdfast.stores.redis.functions import PREFIX
from holdfast.stores.redis.scripts import FLOORS_PER_KEY_MAX
from kit.archives import unpack
from kit.command import run
from kit.requirements import cannot_run
from kit.waiting import until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator

FOLDER = Path(__file__).parent
OLDER_COMMIT = "583f07c9"
"""The commit of release 0.5.0."""


@pytest.fixture
def older_source(external_programs: None, tmp_path: Path) -> Path:
    archive = tmp_path / "older.tar"
    command = ["git", "archive", "-o", archive, OLDER_COMMIT, "client/holdfast"]
    done = subprocess.run(command, cwd=FOLDER.parents[2], capture_output=True, check=False)  # noqa: S603 - a fixed command
    if done.returncode:
        cannot_run("older_releases", f"git lacks 0.5.0: {done.stderr.decode()}")
    unpack(archive, tmp_path)
    return tmp_path / "client"


@pytest.fixture
async def client(redis_url: str) -> AsyncIterator[holdfast.AsyncClient]:
    async with holdfast.connect(redis_url, ttl=3600.0) as made:
        yield made


@pytest.fixture
def server(redis_url: str) -> Iterator[redis.Redis]:
    with redis.Redis.from_url(redis_url) as made:
        yield made


async def force(client: holdfast.AsyncClient, token: int | None = None) -> holdfast.Forced:
    return await client.force_release("k", reason="hung", operator="olga", token=token)


async def test_older_client_follows_a_force_shows_no_stale_time_and_loses_all_locks_when_forced(
    client: holdfast.AsyncClient, redis_url: str, older_source: Path
) -> None:
    await client.lock("k", context="newer").acquire()
    older = await asyncio.create_subprocess_exec(
        *(sys.executable, FOLDER / "older_client.py", redis_url),
        env=os.environ | {"PYTHONPATH": str(older_source)},
        stdout=subprocess.PIPE,
    )
    try:
        lock = await until(lambda: client.read_lock("k"), lambda lock: lock.waiters)
        assert (lock.waiters[0].waited, lock.waiters[0].context) == (0.0, None)
        assert "waited_ms" not in lock.raw["waiters"][0]
        shown = await asyncio.to_thread(run, "show", "k", "--endpoints", redis_url)
        assert "has been held" in shown.stdout
        assert "has waited" not in shown.stdout

        first = await force(client)
        assert await older.stdout.readline() == b"forced\n"
        lock = await client.read_lock("k")
        assert lock.holders[0].token > first.floor
        assert (lock.holders[0].held, lock.holders[0].context) == (0.0, None)
        assert "held_ms" not in lock.raw["holders"][0]
        shown = await asyncio.to_thread(run, "show", "k", "--endpoints", redis_url)
        assert len(shown.stdout.splitlines()) == 1

        await force(client)
        assert await older.stdout.readline() == b"forced\n"
        assert await older.wait() == 0
    finally:
        if older.returncode is None:
            older.kill()
        await older.communicate()
    assert await force(client, first.tokens[0]) == first


async def test_force_works_when_redis_is_out_of_memory(
    client: holdfast.AsyncClient, server: redis.Redis
) -> None:
    grant = await client.lock("k").acquire()
    server.config_set("maxmemory", 1)
    try:
        assert (await force(client)).tokens == (grant.token,)
    finally:
        server.config_set("maxmemory", 0)


async def test_force_frees_a_key_whose_session_lacks_the_hold(
    client: holdfast.AsyncClient, server: redis.Redis
) -> None:
    await client.lock("k").acquire()
    server.delete(*server.keys(f"{PREFIX}sh:*"))
    await force(client)
    assert not await client.is_locked("k")


async def test_key_keeps_only_its_last_floors(client: holdfast.AsyncClient) -> None:
    forces = []
    for _ in range(FLOORS_PER_KEY_MAX + 1):
        assert await client.acquire_lock("k")
        forces.append(await force(client))
        assert not await client.release_lock("k")
    assert await force(client, forces[1].tokens[0]) == forces[1]
    with pytest.raises(holdfast.Refused, match="not_held"):
        await force(client, forces[0].tokens[0])


async def test_force_of_a_hold_that_is_older_than_all_remembered_ones_is_remembered(
    client: holdfast.AsyncClient, server: redis.Redis
) -> None:
    assert await client.acquire_lock("k")
    later = await client.lock("later").acquire()
    server.zadd(f"{PREFIX}ended", dict.fromkeys(range(PREVIOUS_HOLDS_RETAINED), later.token))
    forced = await force(client)
    assert not await client.release_lock("k")
    async with client.lock("k") as grant:
        assert grant.previous == holdfast.Previous(forced.tokens[0], "forced", forced.floor)


async def test_release_of_a_hold_that_is_older_than_the_horizon_does_not_lower_it(
    client: holdfast.AsyncClient, server: redis.Redis
) -> None:
    async with client.lock("old"), client.lock("forgotten") as forgotten:
        later = await client.lock("later").acquire()
        server.zadd(f"{PREFIX}ended", dict.fromkeys(range(PREVIOUS_HOLDS_RETAINED), later.token))
    async with client.lock("forgotten") as grant:
        assert (grant.previous, grant.previous_horizon) == (None, forgotten.token)
