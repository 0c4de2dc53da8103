"""A client of 0.6.0 or 0.7.0, whose source is in PYTHONPATH, that a test controls.

Each line of its input is a JSON array with the name of a method of `Worker` and its arguments. It prints each result as JSON, and
an error of Holdfast as {"raised": NAME}.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
from typing import Any

import holdfast
from holdfast.connection import requester
from holdfast.stores import waiting

LONG = 3_600.0
"""The seconds of a lease or a wait that outlasts the test."""
COMMAND_SECONDS_MAX = 20.0
RESEND_SECONDS = 50.0
"""Longer than a command may take, so that a waiter does not find its key free by sending its request again."""


class Worker:
    def __init__(self) -> None:
        self._locks: dict[str, Any] = {}
        self._waits: dict[str, asyncio.Task[Any]] = {}

    async def connect(self, address: str) -> None:
        self._client = holdfast.connect(address, ttl=LONG, timeout=60.0, owner="old")

    async def close(self) -> None:
        for wait in self._waits.values():
            wait.cancel()
        await asyncio.gather(*self._waits.values(), return_exceptions=True)
        self._waits.clear()
        await self._client.aclose()

    async def acquire(self, key: str) -> dict[str, Any] | None:
        self._locks[key] = self._client.lock(key, wait=0.0)
        try:
            return describe_grant(await self._locks[key].acquire())
        except holdfast.NotAcquired:
            return None

    async def start_wait(self, key: str) -> None:
        self._locks[key] = self._client.lock(key, wait=LONG)
        self._waits[key] = asyncio.ensure_future(self._locks[key].acquire())

    async def finish_wait(self, key: str) -> dict[str, Any]:
        return describe_grant(await self._waits.pop(key))

    async def cancel_wait(self, key: str) -> None:
        self._waits[key].cancel()

    async def release(self, key: str) -> None:
        await self._locks.pop(key).release()

    async def cycle(self, key: str, count: int) -> None:
        for _ in range(count):
            async with self._client.lock(key):
                pass

    async def force(self, key: str, token: int | None = None) -> int:
        forced = await self._client.force_release(
            key, reason="it hangs", operator="me", token=token
        )
        return forced.floor

    async def list_locks(self) -> dict[str, list[str]]:
        page = await self._client.list_locks()
        return {lock.key: [each.owner for each in lock.holders] for lock in page.locks}

    async def share(self, key: str) -> None:
        await self._client.shared(key).acquire()

    async def run_once(self, key: str) -> str:
        @self._client.once("{key}")
        async def work(key: str) -> str:
            return "done"

        return await work(key)


def describe_grant(grant: Any) -> dict[str, Any]:
    return {"token": grant.token, "after": grant.previous and grant.previous.ended}


async def main() -> None:
    is_older = holdfast.__file__.startswith(os.environ["PYTHONPATH"])
    assert is_older, f"{holdfast.__file__} is not of an earlier release"
    # Only a notification, or the end of a holder's lease, wakes a waiter in time.
    waiting.POLL_FALLBACK_SECONDS = LONG
    requester.RESEND_INTERVAL_SECONDS = RESEND_SECONDS
    worker = Worker()
    while line := await asyncio.to_thread(sys.stdin.readline):
        name, *arguments = json.loads(line)
        try:
            result = await asyncio.wait_for(getattr(worker, name)(*arguments), COMMAND_SECONDS_MAX)
        except (holdfast.HoldfastError, TimeoutError) as error:
            result = {"raised": type(error).__name__}
        sys.stdout.write(json.dumps(result) + "\n")
        sys.stdout.flush()


if __name__ == "__main__":
    asyncio.run(main())
