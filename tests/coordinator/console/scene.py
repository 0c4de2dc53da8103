"""Helpers that create lock problems on a real cluster for the console to show: slow holders, waiters and deadlocks.

The simulated programs use plain HTTP, so that one can stop renewing its lease without a process being frozen.
"""

from __future__ import annotations

import asyncio
import contextlib
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Self

import aiohttp

if TYPE_CHECKING:
    from types import TracebackType

SAID = {"operator": "ada", "reason": "its machine is gone"}
RENEWALS_A_LEASE = 3
ASKED_AGAIN_SECONDS = 10
KEYS_AT_ONCE = 16
REQUESTS_AT_ONCE = 64

HOSTILE = "<img src=x onerror=alert(1)>/javascript:alert(2)/\u05d0\u05d1/${7*7}?#%2f"
"""Markup, an address, letters that run from the right, a template, and what has a meaning in a URL: a lock may be called so."""


class Program:
    """A simulated client program with one session, which it renews until `freeze` is called."""

    def __init__(self, http: aiohttp.ClientSession, url: str, owner: str, ttl_ms: int) -> None:
        self._http = http
        self._url = url
        self._ttl_ms = ttl_ms
        self._waits: set[asyncio.Task[Any]] = set()
        self.owner = owner
        self.session = ""

    async def post(self, path: str, body: dict[str, Any]) -> Any:
        """Post `body` to an API path and return the JSON response, retrying while the node answers 503."""
        while True:
            async with self._http.post(f"{self._url}/v1/{path}", json=body) as response:
                if response.status != HTTPStatus.SERVICE_UNAVAILABLE:
                    return await response.json(content_type=None)
                await asyncio.sleep(float(response.headers["Retry-After"]))

    async def open(self) -> None:
        answer = await self.post("sessions", {"ttl_ms": self._ttl_ms, "owner": self.owner})
        self.session = answer["session"]
        self._renewing = asyncio.create_task(self._renew())

    async def _renew(self) -> None:
        while True:
            await asyncio.sleep(self._ttl_ms / 1000 / RENEWALS_A_LEASE)
            await self.post("sessions/renew", {"session": self.session})

    async def lock(self, key: str, **how: Any) -> int:
        """Acquire `key`, and return the token."""
        answer = await self.post("locks/acquire", {"session": self.session, "key": key, **how})
        assert "token" in answer, answer
        return int(answer["token"])

    async def lock_many(self, keys: list[str]) -> None:
        """Acquire all `keys`, in batches of `KEYS_AT_ONCE` keys per hold."""
        some = [keys[first : first + KEYS_AT_ONCE] for first in range(0, len(keys), KEYS_AT_ONCE)]
        for first in range(0, len(some), REQUESTS_AT_ONCE):
            await asyncio.gather(*map(self._lock_all, some[first : first + REQUESTS_AT_ONCE]))

    async def _lock_all(self, keys: list[str]) -> None:
        answer = await self.post("locks/acquire", {"session": self.session, "keys": keys})
        assert "token" in answer, answer

    async def release(self, token: int) -> None:
        await self.post("locks/release", {"session": self.session, "token": token})

    def wait_for(self, key: str, **how: Any) -> None:
        """Wait for `key` in the background, repeating the request under the same id to keep its place in the queue."""
        body = {"session": self.session, "key": key, "wait_ms": 30_000, **how}
        body["request_id"] = f"wait {len(self._waits)}"
        self._waits.add(asyncio.create_task(self._wait_for(body)))

    async def _wait_for(self, body: dict[str, Any]) -> None:
        async with asyncio.TaskGroup() as asked:
            latest = asked.create_task(self._ask(body))
            while not (await asyncio.wait({latest}, timeout=ASKED_AGAIN_SECONDS))[0]:
                latest = asked.create_task(self._ask(body))

    async def _ask(self, body: dict[str, Any]) -> None:
        """Send an acquire, retrying if a busy node refuses it temporarily or drops the connection."""
        while True:
            with contextlib.suppress(aiohttp.ClientConnectionError):
                await self.post("locks/acquire", body)
                return

    def freeze(self) -> None:
        self._renewing.cancel()

    async def close(self) -> None:
        tasks = [self._renewing, *self._waits]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self.post("sessions/close", {"session": self.session})


class Scene:
    """An async context manager that starts simulated programs, and ends all of them on exit."""

    def __init__(self, url: str) -> None:
        self.url = url
        self._programs: list[Program] = []

    async def __aenter__(self) -> Self:
        self._http = aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0))
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await asyncio.gather(*(program.close() for program in self._programs))
        await self._http.close()

    async def program(self, owner: str, ttl_ms: int = 60_000) -> Program:
        program = Program(self._http, self.url, owner, ttl_ms)
        await program.open()
        self._programs.append(program)
        return program

    async def force(self, key: str, token: int) -> None:
        async with self._http.post(
            f"{self.url}/v1/locks/force-release", json={"key": key, "token": token, **SAID}
        ) as response:
            assert response.status == 200, await response.text()

    # -- troubles --------------------------------------------------------------------------------------------------------

    async def slow_holder(self, key: str, waiters: int = 3, usual_seconds: float = 0) -> Program:
        """Create a live holder of `key` with waiters, after earlier holders that each took only `usual_seconds`."""
        for number in range(1, 5):
            before = await self.program(f"payments worker {number} on eu-{number % 3 + 1}")
            token = await before.lock(key, context="capture")
            await asyncio.sleep(usual_seconds)
            await before.release(token)
        holder = await self.program("payments worker 7 on eu-3")
        await holder.lock(key, context="capture")
        for number in range(waiters):
            other = await self.program(f"payments worker {number + 10} on eu-{number % 3 + 1}")
            other.wait_for(key, context="capture")
        return holder

    async def frozen_holder(self, key: str, ttl_ms: int = 20_000) -> Program:
        """Create a holder of `key` that has stopped renewing its lease, and one waiter; return the holder."""
        holder = await self.program("payments worker 3 on eu-1", ttl_ms)
        await holder.lock(key, context="capture")
        holder.freeze()
        (await self.program("payments worker 4 on eu-2")).wait_for(key)
        return holder

    async def late_write(self, key: str) -> tuple[int, int]:
        """Report a rejected late write by a holder whose lease expired, and return its fencing token and its successor's."""
        frozen = await self.program("payments worker 5 on eu-1", 5_000)
        fence = await frozen.lock(key, context="capture")
        frozen.freeze()
        after = await self.program("payments worker 6 on eu-2")
        highest = await after.lock(key, wait_ms=30_000, context="capture")
        await after.release(highest)
        report = {"key": key, "fence": fence, "highest": highest}
        assert await after.post("locks/late-write", report) == {"noted": True}
        return fence, highest

    async def deadlock(self, one: str, other: str) -> None:
        """Make two programs wait for each other's lock. They send no context, so the cluster does not refuse the second wait."""
        first, second = await self.program("stock import"), await self.program("price import")
        await first.lock(one)
        await second.lock(other)
        first.wait_for(other)
        second.wait_for(one)

    async def closed_keys(self, prefix: str) -> None:
        """Create three closed keys under `prefix`: one in doubt, one delayed and one done."""
        holder = await self.program("refunds worker 1")
        token = await holder.lock(f"{prefix}/in-doubt", on_unclean="refuse")
        await self.force(f"{prefix}/in-doubt", token)
        token = await holder.lock(f"{prefix}/delayed", on_unclean="delay", delay_ms=600_000)
        await self.force(f"{prefix}/delayed", token)
        token = await holder.lock(f"{prefix}/done")
        body = {
            "session": holder.session,
            "token": token,
            "result": "refund 81 sent",
            "retain_ms": 3_600_000,
        }
        assert "code" not in await holder.post("locks/complete", body)
