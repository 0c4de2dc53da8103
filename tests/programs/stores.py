"""The stores of a worker, and the ways to disrupt them. Each has an `address` for the test, and one for the worker."""

import asyncio
import contextlib
from urllib.parse import urlsplit

import aiohttp

from kit.nodes import readiness
from kit.proxy import Proxy
from kit.waiting import until


class SteadyStore:
    def __init__(self, address):
        self.address = address
        self.worker_address = address


class StoreBehindProxy(Proxy):
    """A server on loopback that the worker reaches through this proxy. Enter it with `async with`."""

    def __init__(self, address):
        self._url = urlsplit(address)
        super().__init__(self._url.port)
        self.address = address
        self._has_connection = asyncio.Event()

    @property
    def worker_address(self):
        return self._url._replace(netloc=f"127.0.0.1:{self.port}").geturl()

    @contextlib.asynccontextmanager
    async def disrupt(self):
        """Cut the worker off during the block, and until it has tried in vain to connect again."""
        self.die()
        self._has_connection.clear()
        yield
        await until(self._has_connection.is_set)
        self.revive()

    async def _serve(self, reader, writer):
        self._has_connection.set()
        await super()._serve(reader, writer)


class ThreeNodes:
    """A cluster that runs on the event loop of another thread."""

    def __init__(self, cluster, loop):
        self.address = cluster.endpoints
        self.worker_address = cluster.endpoints
        self._cluster = cluster
        self._loop = loop

    @contextlib.asynccontextmanager
    async def disrupt(self):
        """Leave only one node running during the block, which begins when that node has noticed it."""
        survivor, *victims = self._cluster.names
        try:
            for name in victims:
                await self._run(self._cluster.kill(name))
            async with aiohttp.ClientSession() as http:
                url = self._cluster.url(survivor)
                await until(lambda: readiness(http, url), lambda status: status != 200)
            yield
        finally:
            await self._run(self._cluster.start(*victims))

    async def _run(self, coroutine):
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(coroutine, self._loop))
