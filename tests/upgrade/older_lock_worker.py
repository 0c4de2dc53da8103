"""A client of 0.5.0, whose source is in PYTHONPATH, that a test controls.

Each line of its input is a JSON array with the name of a method of `Worker` and its arguments. It prints each result as JSON.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
from types import SimpleNamespace
from typing import Any

import sqlalchemy

import holdfast
from holdfast.connection import requester
from holdfast.runtime.clock import BootClock
from holdfast.stores import waiting
from holdfast.stores.sql import obsolete_rows, sweeping
from holdfast.stores.sql.schema import tables


class Worker:
    def __init__(self) -> None:
        self._locks: dict[str, Any] = {}
        self._grants: dict[str, Any] = {}

    async def connect(self, address: str, ttl: float) -> None:
        self._client = holdfast.connect(address, ttl=ttl, timeout=60.0, owner="old")

    async def close(self) -> None:
        await self._client.aclose()

    async def acquire(self, key: str, wait: float = 0.0) -> int | None:
        self._locks[key] = self._client.lock(key, wait=wait)
        try:
            self._grants[key] = await self._locks[key].acquire()
        except holdfast.NotAcquired:
            return None
        return self._grants[key].token

    async def release(self, key: str) -> None:
        await self._locks.pop(key).release()

    async def is_lost(self, key: str) -> bool:
        return self._grants[key].is_lost

    async def read_previous_end(self, key: str) -> str:
        return self._grants[key].previous.ended

    async def read_lock(self, key: str) -> dict[str, int]:
        lock = await self._client.read_lock(key)
        return {"holders": len(lock.holders), "waiters": len(lock.waiters)}

    async def list_locks(self) -> list[str]:
        return [each.key for each in (await self._client.list_locks()).locks]

    async def run_once(self, key: str) -> str:
        @self._client.once("{key}", wait=300.0)
        async def work(key: str) -> str:
            return "done"

        return await work(key)

    async def sweep(self, url: str) -> None:
        """Run a whole round of the sweep now."""
        engine = sqlalchemy.create_engine(url)

        def transact(work: Any, *args: Any, read_only: bool = False) -> Any:
            try:
                with engine.begin() as connection:
                    return work(connection, *args)
            except sweeping.FAILURES as error:  # the sweeper would only log it
                raise AssertionError("the sweep has failed") from error

        sweeper = sweeping.Sweeper(SimpleNamespace(transact=transact), None, BootClock(), url)
        for _ in range(100):
            with engine.begin() as connection:
                connection.execute(sqlalchemy.update(tables.store).values(swept_ms=1))
            if sweeper.run_batch() != sweeping.PAUSE_MS:
                engine.dispose()
                return
        raise AssertionError("the round does not end")


async def main() -> None:
    is_older = holdfast.__file__.startswith(os.environ["PYTHONPATH"])
    assert is_older, f"{holdfast.__file__} is not of an earlier release"
    # On PostgreSQL, only a notification wakes a waiter in time. The sweep keeps as little as it can.
    waiting.POLL_FALLBACK_SECONDS = 3_600
    requester.RESEND_INTERVAL_SECONDS = 25
    obsolete_rows.ENDED_SESSION_SECONDS = 0
    sweeping.PREVIOUS_HOLDS_RETAINED = 1
    worker = Worker()
    while line := await asyncio.to_thread(sys.stdin.readline):
        name, *arguments = json.loads(line)
        result = await getattr(worker, name)(*arguments)
        sys.stdout.write(json.dumps(result) + "\n")
        sys.stdout.flush()


if __name__ == "__main__":
    asyncio.run(main())
