"""Helpers that serve the console of a SQL or Redis store in the test's process, and create lock problems for it to show."""

from __future__ import annotations

import asyncio
import contextlib
import sqlite3
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import aiohttp
import pytest
import redis
from aiohttp import web
from sqlalchemy import make_url

import holdfast
from holdfast.cli.store_console.access import HOST, Access
from holdfast.cli.store_console.calls import StoreCalls
from holdfast.cli.store_console.routes import create_app
from holdfast.runtime.clock import BootClock
from holdfast.stores.address import parse_store_address
from holdfast.stores.redis.functions import PAUSE_ROW, PREFIX
from kit.proxy import Proxy
from kit.raw import Raw
from kit.waiting import until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Coroutine

SQL_SERVERS = [
    pytest.param("postgres", marks=pytest.mark.needs("postgres_server")),
    pytest.param("mysql", marks=pytest.mark.needs("mysql_server")),
    pytest.param("mariadb", marks=[pytest.mark.needs("mariadb_server"), pytest.mark.release]),
]
REDIS = pytest.param("redis", marks=pytest.mark.needs("redis_server"))
SQL_STORES = [pytest.param("sqlite"), *SQL_SERVERS]
STORES = [*SQL_STORES, REDIS]


def keep_in_gate(store: str, stores: list[Any]) -> list[Any]:
    """Return the parameters `stores`, with all but `store` in the release tier."""
    return [
        each
        if each.values == (store,)
        else pytest.param(*each.values, marks=[*each.marks, pytest.mark.release])
        for each in stores
    ]


def find_address(request: pytest.FixtureRequest, store: str) -> str:
    """Return the address of an empty database of the kind `store`, which is one of `STORES`."""
    if store == "sqlite":
        return f"sqlite:///{request.getfixturevalue('tmp_path') / 'locks.db'}"
    return request.getfixturevalue(f"{store}_url")


async def start_pause(address: str) -> None:
    """Leave a sign of a loss in a SQLite or Redis store, and let a client find it, whose lease makes the pause last 60 s."""
    async with holdfast.connect(address) as client:
        raw = Raw(client)
        session = await raw.session(ttl=60.0)
        if address.startswith("redis"):
            with redis.Redis.from_url(address) as server:
                server.hset(PREFIX + PAUSE_ROW, "run", "another")
        else:
            with contextlib.closing(sqlite3.connect(address.removeprefix("sqlite:///"))) as file:
                file.execute("DROP TABLE holdfast_queue")
        assert "grants no lock" in (await raw.acquire(session, "any")).body["detail"]


@contextlib.asynccontextmanager
async def put_behind_proxy(address: str) -> AsyncIterator[tuple[Proxy, str]]:
    """Yield a proxy in front of a server, and the address that leads through it."""
    port = make_url(address).port
    async with Proxy(port) as proxy:
        yield proxy, address.replace(f":{port}", f":{proxy.port}")


@dataclass
class Console:
    """A running console."""

    origin: str
    access: Access
    http: aiohttp.ClientSession

    def link(self, route: str = "") -> str:
        return f"{self.origin}/ui/#token={self.access.token}{route}"

    async def call(
        self, path: str, body: object = None, /, **headers: str
    ) -> tuple[int, dict[str, Any]]:
        """Make a call with the token, and return the status and the body. An answer that is not JSON gives an empty body."""
        headers = {"Authorization": f"Bearer {self.access.token}", **headers}
        async with self.http.post(
            f"{self.origin}/v1/{path}", json=body or {}, headers=headers
        ) as answer:
            is_json = answer.content_type == "application/json"
            return answer.status, await answer.json() if is_json else {}


@contextlib.asynccontextmanager
async def serve(address: str, *, can_change: bool = False) -> AsyncIterator[Console]:
    store, access = StoreCalls(parse_store_address(address), BootClock()), Access(BootClock())
    runner = web.AppRunner(create_app(store, access, can_change=can_change))
    async with contextlib.aclosing(store), aiohttp.ClientSession() as http:
        await runner.setup()
        try:
            await web.TCPSite(runner, HOST, 0).start()
            yield Console(f"http://{HOST}:{runner.addresses[0][1]}", access, http)
        finally:
            await runner.cleanup()


class Workers(contextlib.AsyncExitStack):
    """An async context manager that connects clients to a store, and closes them on exit."""

    def __init__(self, address: str) -> None:
        super().__init__()
        self.address = address

    async def connect(self, owner: str) -> holdfast.AsyncClient:
        """Return a client whose lease is so long that it learns of no force during a test."""
        client = holdfast.connect(self.address, owner=owner, ttl=600.0, timeout=60.0)
        return await self.enter_async_context(client)

    async def hold(self, owner: str, key: str, **options: Any) -> int:
        """Let a new worker hold `key`, and return the token."""
        client = await self.connect(owner)
        return (await client.lock(key, **options).acquire()).token

    async def wait(self, owner: str, key: str, *, holding: str | None = None) -> None:
        """Let a new worker queue for `key`, in a task that has first acquired `holding`. Return once it is in the queue."""
        client = await self.connect(owner)

        async def work() -> None:
            if holding is not None:
                await client.lock(holding, context="sum up").acquire()
            await client.lock(key, wait=None, context="capture").acquire()

        self._start(work())
        await until(
            lambda: client.read_lock(key),
            lambda lock: any(each.owner == owner for each in lock.waiters),
        )

    async def deadlock(self, one: str, other: str) -> None:
        """Make two workers wait for each other's lock."""
        both_hold = asyncio.Barrier(2)

        async def work(client: holdfast.AsyncClient, held: str, wanted: str) -> None:
            await client.lock(held).acquire()
            await both_hold.wait()
            await client.lock(wanted, wait=None).acquire()

        first, second = await self.connect("stock import"), await self.connect("price import")
        self._start(work(first, one, other))
        self._start(work(second, other, one))
        for key in (one, other):
            await until(lambda key=key: first.read_lock(key), lambda lock: lock.waiters)

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        self.push_async_callback(_stop, asyncio.create_task(work))


async def _stop(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.wait([task])
    if not task.cancelled():
        task.result()
