"""Compare Holdfast with redis-py's `Lock` and a PostgreSQL advisory lock when a lagging replica is promoted.

python bench/lost_grants.py [--trials 10] [--jobs 3]

Each trial starts a primary and a replica, on which Holdfast and the store's usual lock meet the same failover:

    time 0  a holder of each lock takes one key, and the replica catches up
    time 1  replication is held back, and another holder of each lock takes a second key
    time 2  after a random part of a renewal interval, the primary is killed and the replica is promoted
    time 3  new clients ask for each held key and for a free one, ten times a second
    time 4  the holders finish, 15 s after the promotion

All leases last 10 s. Each holder checks its lock three times in a lease, and stops as soon as it finds the lock lost.
The holder of redis-py's `Lock` checks with `reacquire()`, and that of the session-level advisory lock with a query on its
connection. A trial that ends in an error is reported, and not counted.
The table of docs/internals/testing.md ("What you use today") is this program's output.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import logging
import math
import statistics
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

import psycopg
import redis

import holdfast
from holdfast_jepsen.live.failovers.deployments import deploy
from holdfast_jepsen.live.net.network import Unavailable
from holdfast_jepsen.rng import Rng

if TYPE_CHECKING:
    from collections.abc import Callable

TTL_SECONDS = 10.0
CHECK_SECONDS = TTL_SECONDS / 3
WORK_SECONDS = 15.0
ASK_SECONDS = 0.1
THREADS_PER_TRIAL = 12
REPLICATED_KEY, LOST_KEY, FREE_KEY = "replicated", "lost", "free"


class Lock(Protocol):
    """A lock on one key, with a client of its own."""

    def try_acquire(self) -> bool:
        """Ask once, without queueing."""

    def check(self) -> bool:
        """Renew the lock if that is the caller's duty, and return False if it is known to be lost."""

    def release(self) -> bool:
        """Release the lock, and return whether it was still held."""

    def close(self) -> None:
        """Close the client."""


class HoldfastLock:
    """Holdfast's lock with default settings. A try waits out a pause within the client's `timeout`."""

    def __init__(self, url: str, key: str) -> None:
        self._client = holdfast.connect_sync(url)
        self._key = key

    def try_acquire(self) -> bool:
        try:
            return bool(self._client.acquire_lock(self._key))
        except holdfast.Unreachable:
            return False

    def check(self) -> bool:
        return self._client.grant_of(self._key) is not None

    def release(self) -> bool:
        return bool(self._client.release_lock(self._key))

    def close(self) -> None:
        self._client.close()


class RedisPyLock:
    """redis-py's `Lock`, whose holder renews it, and tolerates a failed connection."""

    def __init__(self, url: str, key: str) -> None:
        self._client = redis.Redis.from_url(url)
        self._lock = self._client.lock(key, timeout=TTL_SECONDS, thread_local=False)

    def try_acquire(self) -> bool:
        try:
            return self._lock.acquire(blocking=False)
        except redis.ConnectionError, redis.TimeoutError:
            return False

    def check(self) -> bool:
        try:
            self._lock.reacquire()
        except redis.exceptions.LockNotOwnedError:
            return False
        except redis.ConnectionError, redis.TimeoutError:
            pass  # the lease outlasts the next check
        return True

    def release(self) -> bool:
        try:
            self._lock.release()
        except redis.exceptions.LockNotOwnedError:
            return False
        return True

    def close(self) -> None:
        self._client.close()


class AdvisoryLock:
    """A session-level advisory lock of PostgreSQL, which lasts as long as its connection."""

    def __init__(self, url: str, key: str) -> None:
        self._connection = psycopg.connect(url.replace("+psycopg", ""), autocommit=True)
        self._key = key

    def try_acquire(self) -> bool:
        return self._ask("SELECT pg_try_advisory_lock(hashtext(%s))")

    def check(self) -> bool:
        return self._ask("SELECT %s::text IS NOT NULL")

    def release(self) -> bool:
        return self._ask("SELECT pg_advisory_unlock(hashtext(%s))")

    def close(self) -> None:
        self._connection.close()

    def _ask(self, statement: str) -> bool:
        try:
            return self._connection.execute(statement, [self._key]).fetchone() == (True,)
        except psycopg.OperationalError:
            return False


LOCKS: dict[str, dict[str, Callable[[str, str], Lock]]] = {
    "redis": {"redis-py's `Lock`": RedisPyLock, "Holdfast on Redis": HoldfastLock},
    "postgresql": {
        "PostgreSQL's advisory lock": AdvisoryLock,
        "Holdfast on PostgreSQL": HoldfastLock,
    },
}


@dataclass(frozen=True)
class Outcome:
    """What became of one held key in one trial."""

    lock: str
    key: str
    had_two_holders: bool
    was_kept: bool
    pause_seconds: float


def take(lock: Lock) -> None:
    """Take a free key, for which a new store may make its first caller wait."""
    if not any(lock.try_acquire() for _ in range(3)):
        raise RuntimeError("a free key was not granted before the failover")


def hold(lock: Lock, finish: threading.Event) -> tuple[bool, float]:
    """Work under the lock until `finish` or a known loss. Return whether the lock was kept, and when the work stopped."""
    while not finish.wait(CHECK_SECONDS):
        if not lock.check():
            return False, time.monotonic()
    stopped = time.monotonic()
    return lock.release(), stopped


def ask(create: Callable[[str, str], Lock], url: str, key: str, finish: threading.Event) -> float:
    """Ask for the key with a new client until `finish`. Return the time of the grant, or infinity."""
    with contextlib.closing(create(url, key)) as lock:
        while not lock.try_acquire():
            if finish.wait(ASK_SECONDS):
                return math.inf
        return time.monotonic()


async def run_trial(store: str, seed: int) -> list[Outcome]:
    """Fail over once under both locks of the store."""
    locks, finish = LOCKS[store], threading.Event()
    holders, askers = {}, {}
    async with deploy(store, "promotion") as deployment, contextlib.AsyncExitStack() as stack:

        async def start_holders(key: str) -> None:
            for name, create in locks.items():
                lock = await asyncio.to_thread(create, deployment.url, key)
                stack.push_async_callback(asyncio.to_thread, lock.close)
                await asyncio.to_thread(take, lock)
                holders[name, key] = asyncio.create_task(asyncio.to_thread(hold, lock, finish))

        try:
            await start_holders(REPLICATED_KEY)
            await deployment.begin_lag()
            await start_holders(LOST_KEY)
            await asyncio.sleep(Rng(seed).uniform(0, CHECK_SECONDS))
            await deployment.fail_over()
            promoted = time.monotonic()
            for name, create in locks.items():
                for key in (FREE_KEY, REPLICATED_KEY, LOST_KEY):
                    asking = asyncio.to_thread(ask, create, deployment.url, key, finish)
                    askers[name, key] = asyncio.create_task(asking)
            await asyncio.sleep(WORK_SECONDS)
        finally:
            finish.set()
            await asyncio.gather(*holders.values(), *askers.values())
    outcomes = []
    for (name, key), holder in holders.items():
        was_kept, stopped = holder.result()
        had_two_holders = askers[name, key].result() < stopped
        pause_seconds = askers[name, FREE_KEY].result() - promoted
        outcomes.append(Outcome(name, key, had_two_holders, was_kept, pause_seconds))
    return outcomes


async def run_trials(trials: int, jobs: int) -> list[Outcome]:
    """Run the trials of both stores, `jobs` at a time. A trial that ends in an error is reported, and not counted."""
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(jobs * THREADS_PER_TRIAL))
    places = asyncio.Semaphore(jobs)

    async def run(store: str, seed: int) -> list[Outcome]:
        async with places:
            try:
                return await run_trial(store, seed)
            except (Unavailable, redis.RedisError, psycopg.Error, holdfast.HoldfastError) as error:
                print(f"trial {seed} on {store} is left out: {error!r}", file=sys.stderr)
                return []

    runs = await asyncio.gather(*(run(store, seed) for seed in range(trials) for store in LOCKS))
    return [outcome for each in runs for outcome in each]


def format_table(outcomes: list[Outcome]) -> str:
    """Return a Markdown table with a row for each lock and each of the two held keys."""
    lines = [
        "| lock | granted | two holders | the holder kept its lock | pause: median (range) |",
        "| --- | --- | ---: | ---: | ---: |",
    ]
    for name in (name for locks in LOCKS.values() for name in locks):
        for key, granted in ((LOST_KEY, "during the lag"), (REPLICATED_KEY, "before the lag")):
            rows = [each for each in outcomes if (each.lock, each.key) == (name, key)]
            if not rows:
                continue
            pauses = [each.pause_seconds for each in rows]
            cells = (
                name,
                granted,
                f"{sum(each.had_two_holders for each in rows)} of {len(rows)}",
                f"{sum(each.was_kept for each in rows)} of {len(rows)}",
                f"{statistics.median(pauses):.1f} s ({min(pauses):.1f} to {max(pauses):.1f})",
            )
            lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--trials", type=int, default=10, help="the number of failovers of each store"
    )
    parser.add_argument("--jobs", type=int, default=3, help="the number of trials at a time")
    options = parser.parse_args()
    if min(options.trials, options.jobs) < 1:
        parser.error("--trials and --jobs must be at least 1")
    logging.getLogger("holdfast").setLevel(logging.CRITICAL)  # every client reports the failover
    print(format_table(asyncio.run(run_trials(options.trials, options.jobs))))


if __name__ == "__main__":
    main()
