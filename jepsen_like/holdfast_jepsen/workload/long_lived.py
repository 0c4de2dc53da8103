"""The live workload `long-lived`: clients that never close make every type of call that a store supports.

A store that goes back can strand a hold or a wait only in a session that outlives the event. So each process keeps one client,
whose lease exceeds the restart of a database server. The holds are short, so that many end within the lost seconds.

The callers take one or two keys, shared locks and permits, use their own `ttl`, force their holds and cancel their waits. On SQL,
they also call `once` and `payment`.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from typing import TYPE_CHECKING, Final

import holdfast
from holdfast.table.operations import DEFAULT_TERMS, Terms
from holdfast.wire import MS_PER_SECOND
from holdfast_jepsen.workload.lock_types import PERMIT, READER
from holdfast_jepsen.workload.parameters import WorkloadParameters

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from holdfast_jepsen.workload.client import Client

LONG_LIVED: Final = "long-lived"
LEASE_MS: Final = 15_000
"""The lease of each client, which outlasts the restart of a server."""
PARAMETERS: Final = WorkloadParameters(
    LONG_LIVED,
    clients=4,
    keys=tuple(f"k{number}" for number in range(8)),
    ttl_ms=(LEASE_MS, LEASE_MS),
    waits_ms=(0, 300, 800),
    think_ms=(5, 100),
    work_ms=(50, 400),
)
CALLERS: Final = 3
"""The number of tasks that share a client."""
OWN_TTL_SECONDS: Final = 8.0
ABANDONED_WAIT_SECONDS: Final = 3_600.0
"""The `wait` of a caller that is cancelled early. If the store brings that wait back, it lasts as long as a store allows."""
CANCEL_AFTER_SECONDS: Final = 0.7
READ_KEYS: Final = 2
"""The number of keys that readers take. They are few, so that readers meet."""


class Callers:
    """The tasks of one process. With `has_records`, they also make the calls that only a SQL store supports."""

    def __init__(self, client: Client, *, has_records: bool) -> None:
        self._client = client
        self._library = client.connect(LEASE_MS)
        self._numbers = itertools.count()
        self._calls: list[Callable[[], Awaitable[None]]] = [
            self._hold_one_key,
            self._hold_two_keys,
            self._hold_with_own_ttl,
            self._hold_after_force,
            self._wait_until_cancelled,
            self._read_in_two_tasks,
            self._hold_two_permits,
        ]
        if has_records:
            self._calls += [self._run_once, self._pay]

    async def run(self) -> None:
        """Make random calls until the client is told to end its callers. The library's client stays open."""
        await asyncio.gather(*(self._call_repeatedly() for _ in range(CALLERS)))

    async def _call_repeatedly(self) -> None:
        client = self._client
        while client.accepts_work():
            await asyncio.sleep(client.rng.between(*client.mix.think_ms) / MS_PER_SECOND)
            with contextlib.suppress(holdfast.HoldfastError):  # the history records the outcome
                await client.rng.choice(self._calls)()

    def _draw_key(self) -> str:
        return self._client.rng.choice(self._client.mix.keys)

    def _draw_wait(self) -> float:
        return self._client.rng.choice(self._client.mix.waits_ms) / MS_PER_SECOND

    def _new_order(self) -> str:
        return f"{self._client.name}-{next(self._numbers)}"

    async def _hold(self, key: str, terms: Terms) -> None:
        """Hold `key`, and record for how long the caller relies on that."""
        client = self._client
        wait_ms = client.rng.choice(client.mix.waits_ms)
        await client.hold(self._library, (key,), client.work, wait_ms=wait_ms, terms=terms)

    async def _hold_one_key(self) -> None:
        await self._hold(self._draw_key(), DEFAULT_TERMS)

    async def _hold_two_keys(self) -> None:
        keys = self._client.rng.sample(self._client.mix.keys, 2)
        async with self._library.lock(keys, wait=self._draw_wait()):
            await self._client.work()

    async def _hold_with_own_ttl(self) -> None:
        async with self._library.lock(self._draw_key(), ttl=OWN_TTL_SECONDS):
            await self._client.work()

    async def _hold_after_force(self) -> None:
        async with self._library.lock(key := self._draw_key()) as grant:
            await self._library.force_release(
                key, token=grant.token, reason="it hangs", operator=self._client.name
            )
            await self._client.work()

    async def _wait_until_cancelled(self) -> None:
        with contextlib.suppress(TimeoutError):
            async with (
                asyncio.timeout(CANCEL_AFTER_SECONDS),
                self._library.lock(self._client.mix.keys[0], wait=ABANDONED_WAIT_SECONDS),
            ):
                await self._client.work()

    async def _read_in_two_tasks(self) -> None:
        """Read one key in two tasks, so that even a short run has readers that join a group."""
        key = self._client.rng.choice(self._client.mix.keys[-READ_KEYS:])
        await asyncio.gather(self._hold(key, READER), self._hold(key, READER))

    async def _hold_two_permits(self) -> None:
        await asyncio.gather(self._hold("permits", PERMIT), self._hold("permits", PERMIT))

    async def _run_once(self) -> None:
        @self._library.once("once/{order}")
        async def ship(order: str) -> str:
            await self._client.work()
            return order

        await ship(self._new_order())

    async def _pay(self) -> None:
        async def find(order: str) -> None:
            del order

        async def book(order: str, outcome: holdfast.Outcome) -> None:
            del order, outcome

        @self._library.payment("payment/{order}", find=find, book=book, resend_for=3_600)
        async def charge(order: str) -> holdfast.Outcome:
            await self._client.work()
            return holdfast.Paid(order)

        await charge(self._new_order())
