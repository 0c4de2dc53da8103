"""One process of a fleet: Holdfast clients that each have their own connections, and hold one lock with the default TTL.

The first line on standard input is a JSON object. Of `clients` in all, this process opens those with the numbers `first`,
`first + step` and so on, at `address`. The whole fleet opens at an even pace in `seconds`. The response to this line and to
every later one is a `reconnecting.verdict.Sample` in JSON. The process exits at the end of its input.

It uses only what Holdfast 0.7.0 has too, because `PYTHONPATH` may name that release.
"""

from __future__ import annotations

import asyncio
import collections
import gc
import json
import logging
import os
import ssl
import sys
from collections.abc import Awaitable, Iterator
from time import perf_counter
from typing import Any, ClassVar, Final

import uvloop

import holdfast

PREFIX: Final = "customers/fleet/"
"""The token has rights to it, and no quota limits it."""
ROLE_PERIOD: Final = 20
"""Of this many clients, one also waits and one also watches, which makes a tenth."""
WAITER, WATCHER = 9, 19
OPENERS: Final = 4
"""The clients that may be opening at once. With a bound, a slow node delays the set-up instead of meeting a storm."""
LAG_PROBE_SECONDS: Final = 0.1


class CountedTls(ssl.SSLObject):
    """The TLS state of one connection, which counts its handshake."""

    counts: ClassVar[collections.Counter[str]] = collections.Counter()
    _has_begun = False

    def do_handshake(self) -> None:
        if not self._has_begun:
            self._has_begun = True
            self.counts["handshakes_begun"] += 1
        super().do_handshake()  # raises while it needs more data
        self.counts["handshakes_finished"] += 1


class Holders:
    """The clients of this process, and what has happened to them."""

    def __init__(self, address: dict[str, Any]) -> None:
        self._address = address
        self._tls = holdfast.tls_context(ca_file=address["ca"])
        self._tls.sslobject_class = CountedTls
        self._kept: list[object] = []
        self._renewed_at: dict[str, float] = {}
        self._counts: collections.Counter[str] = collections.Counter()
        self._margins: list[float] = []
        self._lag = 0.0
        self._error = ""

    def start(self, clients: int, first: int, step: int, seconds: float) -> None:
        """Begin to open the clients in the background."""
        began = perf_counter()
        schedule = ((n, began + seconds * n / clients) for n in range(first, clients, step))
        self._spawn(self._probe_lag())
        for _ in range(OPENERS):
            self._spawn(self._open_on_schedule(schedule))

    def take_sample(self) -> dict[str, Any]:
        """Return the fields of a `Sample`, and begin the next interval."""
        now = perf_counter()
        sample = {
            **self._counts,
            **CountedTls.counts,
            "holders": len(self._renewed_at),
            "stalest_seconds": now - min(self._renewed_at.values(), default=now),
            "lag_seconds": self._lag,
            "error": self._error,
        }
        if self._margins:
            sample["least_margin_seconds"] = min(self._margins)
        self._margins, self._lag = [], 0.0
        return sample

    def _spawn(self, work: Awaitable[None]) -> None:
        async def record_error() -> None:
            try:
                await work
            except Exception as error:  # noqa: BLE001 - the next sample reports it, which fails the trial
                self._error = self._error or type(error).__name__
                print(f"a client failed: {error!r}", file=sys.stderr)

        self._kept.append(asyncio.ensure_future(record_error()))

    async def _open_on_schedule(self, schedule: Iterator[tuple[int, float]]) -> None:
        for number, due in schedule:
            await asyncio.sleep(due - perf_counter())
            await self._open(number)

    async def _open(self, number: int) -> None:
        key = f"{PREFIX}{number}/lock"

        def record_renewal(margin: float) -> None:
            self._renewed_at[key] = perf_counter()
            self._margins.append(margin)

        client = holdfast.connect(
            self._address["endpoints"],
            token=self._address["token"],
            tls=self._tls,
            on_renewed=record_renewal,
            on_lost=lambda _grant: self._counts.update(["locks_lost"]),
        )
        lock = client.lock(key)
        await lock.acquire()
        self._kept.append((client, lock))
        # The key of an earlier holder, so that the waits form no cycle.
        neighbour = next(reversed(self._renewed_at), None)
        self._renewed_at[key] = perf_counter()
        if number % ROLE_PERIOD == WAITER and neighbour is not None:
            self._spawn(self._count_end(client.acquire_lock(neighbour, wait=None)))
        elif number % ROLE_PERIOD == WATCHER:
            self._spawn(self._count_end(watch(client, f"{PREFIX}{number}/")))

    async def _count_end(self, waiting: Awaitable[object]) -> None:
        try:
            await waiting
        except holdfast.HoldfastError as error:
            if not self._counts["waits_ended"]:
                print(f"the first wait or watch to fail: {error!r}", file=sys.stderr)
        self._counts["waits_ended"] += 1

    async def _probe_lag(self) -> None:
        while True:
            due = perf_counter() + LAG_PROBE_SECONDS
            await asyncio.sleep(LAG_PROBE_SECONDS)
            self._lag = max(self._lag, perf_counter() - due)


async def watch(client: holdfast.AsyncClient, prefix: str) -> None:
    """Follow the events of a prefix for as long as the watch lasts."""
    async with client.watch(prefix) as events:
        async for _ in events:
            pass


async def serve() -> None:
    """Open the clients, and respond to each line of the input."""
    order = json.loads(sys.stdin.readline())
    holders = Holders(order.pop("address"))
    holders.start(**order)
    while True:
        print(json.dumps(holders.take_sample()), flush=True)
        if not await asyncio.to_thread(sys.stdin.readline):
            os._exit(0)  # without releasing thousands of locks


if __name__ == "__main__":
    # A real client pays neither for the warnings of a thousand others, nor for the collection of their objects.
    logging.disable(logging.CRITICAL)
    gc.disable()
    uvloop.run(serve())
