"""A workload of threads that share one asynchronous client, each on short event loops, and pass held locks to each other.

The operating system schedules the threads, so a seed fixes only their choices. The invariants are:

* No two holds of a key overlap, and its tokens increase.
* No lock is lost, whichever loop took it and whether that loop still runs.
* A wait that is cancelled as its loop ends has left the store's queue, unless the store was too slow to acknowledge that.
* The client has at most one session for each thread, and nothing is held at the end.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Final

import holdfast
from holdfast.runtime.boot_clock import boot_seconds

if TYPE_CHECKING:
    from collections.abc import Coroutine

THREADS: Final = 4
KEYS: Final = 3
WAIT_SECONDS_MAX: Final = 0.02
"""The longest time after which a wait is cancelled. Cancellations thus fall before, during and after its request."""
WITHDRAWAL_SECONDS: Final = 0.4
"""How long a cancelled caller waits for its withdrawal, according to docs/reference/client.md."""
PATIENCE_SECONDS: Final = 120.0
"""The lease and the timeout. It is longer than a run, so that no expiry hides a stranded lock."""


class _Run:
    def __init__(self, address: str, prefix: str) -> None:
        self.client = holdfast.connect(address, ttl=PATIENCE_SECONDS, timeout=PATIENCE_SECONDS)
        self.blocker = holdfast.connect_sync(
            address, ttl=PATIENCE_SECONDS, timeout=PATIENCE_SECONDS
        )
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

    async def give_up_waiting(self, key: str, seconds: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds), self.client.lock(key, wait=None):
                self.violations.append(f"{key} has two holders")

    def cancel_wait_as_loop_ends(self, key: str, rng: random.Random) -> None:
        with self.blocker.lock(key):
            began_at = boot_seconds()
            _run_on_new_loop(self.give_up_waiting(key, rng.random() * WAIT_SECONDS_MAX), rng)
            was_prompt = boot_seconds() - began_at < WITHDRAWAL_SECONDS
            if was_prompt and self.blocker.read_lock(key).queue_length:
                self.violations.append(f"a cancelled wait for {key} was not withdrawn")

    def work(self, seed: int, requests: int) -> None:
        rng = random.Random(seed)
        for number in range(requests):
            if rng.random() < 0.2:
                self.cancel_wait_as_loop_ends(f"waits-of-{self.prefix}{seed}/{number}", rng)
            _run_on_new_loop(self.serve(rng), rng)

    async def finish(self) -> None:
        async with self.client as client:
            await self.release_passed_locks()
            if left := (await client.list_locks(self.prefix)).locks:
                self.violations.append(f"{len(left)} locks were stranded")
            if (cores := len(client._cores.all)) > THREADS:
                self.violations.append(f"{THREADS} threads made {cores} cores")


def _run_on_new_loop(work: Coroutine[None, None, None], rng: random.Random) -> None:
    """Run `work` with `asyncio.run`, or on a loop that is closed by hand."""
    if rng.random() < 0.5:
        asyncio.run(work)
        return
    with contextlib.closing(asyncio.new_event_loop()) as loop:
        loop.run_until_complete(work)


def check_event_loops(address: str, seed: int, requests: int) -> list[str]:
    """Run `requests` loops on each thread against the store at `address`, and return the violations."""
    run = _Run(address, f"event-loops/{seed}/")
    with run.blocker, ThreadPoolExecutor(THREADS) as pool:
        list(pool.map(run.work, range(seed * THREADS, (seed + 1) * THREADS), [requests] * THREADS))
    asyncio.run(run.finish())
    return run.violations
