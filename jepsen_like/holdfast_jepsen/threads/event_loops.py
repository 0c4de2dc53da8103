"""A workload of threads that share one asynchronous client, each on short event loops, and pass held locks to each other.

The operating system schedules the threads, so a seed fixes only their choices. The invariants are:

* No two holds of a key overlap, and its tokens increase.
* No lock is lost, whichever loop took it and whether that loop still runs.
* The client has at most one session for each thread, and nothing is held at the end.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import holdfast

THREADS: Final = 4
KEYS: Final = 3
PATIENCE_SECONDS: Final = 120.0
"""The lease and the timeout. It is longer than a run, so that no expiry hides a stranded lock."""


class _Run:
    def __init__(self, address: str, prefix: str) -> None:
        self.client = holdfast.connect(address, ttl=PATIENCE_SECONDS, timeout=PATIENCE_SECONDS)
        self.prefix = prefix
        self.violations: list[str] = []
        self.passed_on: deque[holdfast.Grant] = deque()
        self.holders: dict[str, int] = {}
        self.tokens: dict[str, int] = {}

    def enter(self, grant: holdfast.Grant) -> None:
        if self.holders.setdefault(grant.key, grant.token) != grant.token:
            self.violations.append(f"{grant.key} has two holders")
        if grant.token <= self.tokens.get(grant.key, 0):
            self.violations.append(f"token {grant.token} did not increase")
        self.tokens[grant.key] = grant.token

    def leave(self, grant: holdfast.Grant) -> None:
        if grant.is_lost:
            self.violations.append(f"{grant.key} was lost: {grant.lost_reason}")
        self.holders.pop(grant.key, None)

    async def release_passed_locks(self) -> None:
        while True:
            try:
                grant = self.passed_on.popleft()
            except IndexError:
                return
            self.leave(grant)
            if not await self.client.release_lock(grant):
                self.violations.append(f"the release of token {grant.token} failed")

    async def serve(self, rng: random.Random) -> None:
        await self.release_passed_locks()
        async with self.client.lock(f"{self.prefix}block", wait=PATIENCE_SECONDS) as held:
            self.enter(held)
            await asyncio.sleep(0)
            self.leave(held)
        key = f"{self.prefix}{rng.randrange(KEYS)}"
        if await self.client.acquire_lock(key) and (grant := self.client.grant_of(key)) is not None:
            self.enter(grant)
            self.passed_on.append(grant)
        if rng.random() < 0.5:
            await self.client.status()

    def work(self, seed: int, requests: int) -> None:
        rng = random.Random(seed)
        for _ in range(requests):
            if rng.random() < 0.5:
                asyncio.run(self.serve(rng))
            else:
                loop = asyncio.new_event_loop()
                loop.run_until_complete(self.serve(rng))
                loop.close()

    async def finish(self) -> None:
        async with self.client as client:
            await self.release_passed_locks()
            if left := (await client.list_locks(self.prefix)).locks:
                self.violations.append(f"{len(left)} locks were stranded")
            if (cores := len(client._cores.all)) > THREADS:
                self.violations.append(f"{THREADS} threads made {cores} cores")


def check_event_loops(address: str, seed: int, requests: int) -> list[str]:
    """Run `requests` loops on each thread against the store at `address`, and return the violations."""
    run = _Run(address, f"event-loops/{seed}/")
    with ThreadPoolExecutor(THREADS) as pool:
        list(pool.map(run.work, range(seed * THREADS, (seed + 1) * THREADS), [requests] * THREADS))
    asyncio.run(run.finish())
    return run.violations
