"""The workload in which writers, readers and the holders of a semaphore contend for the same few keys, with mixed TTLs.

The TTLs range from 1 to 2.5 s. Some requests are for two keys, and the fault `force` adds forced releases.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from holdfast.table.operations import DEFAULT_TERMS, Terms
from holdfast.wire import MS_PER_SECOND

if TYPE_CHECKING:
    from holdfast.api.asynchronous import AsyncClient
    from holdfast_jepsen.workload.client import Client, Hold

LOCK_TYPES: Final = "lock-types"
READER: Final = Terms(mode="shared")
PERMIT: Final = Terms(mode="shared", limit=2)
WEIGHTED_TERMS: Final = (DEFAULT_TERMS, DEFAULT_TERMS, READER, READER, READER, READER, PERMIT)
SEMAPHORE_PROBABILITY: Final = 0.25


async def run_round(client: Client, library: AsyncClient) -> None:
    """Hold a lock of a random type, or two permits of the last key. That key is only a semaphore, so that its permits run out."""
    rng = client.rng
    *mixed_keys, semaphore = client.mix.keys
    if rng.chance(SEMAPHORE_PROBABILITY):
        await asyncio.gather(*(_hold(client, library, (semaphore,), PERMIT) for _ in range(2)))
        return
    terms = rng.choice(WEIGHTED_TERMS)
    key_count = 2 if terms is not PERMIT and rng.chance(client.mix.several) else 1
    await _hold(client, library, tuple(rng.sample(mixed_keys, key_count)), terms)


async def _hold(client: Client, library: AsyncClient, keys: tuple[str, ...], terms: Terms) -> None:
    mix = client.mix
    rng = client.rng
    ttl_ms = rng.between(*mix.ttl_ms)

    async def work(_hold: Hold) -> None:
        await client.work()
        if rng.chance(mix.overstay):
            await asyncio.sleep(2 * ttl_ms / MS_PER_SECOND)

    wait_ms = rng.choice(mix.waits_ms)
    max_hold_ms = ttl_ms if rng.chance(mix.bounded) else None
    await client.hold(library, keys, work, wait_ms=wait_ms, terms=terms, max_hold_ms=max_hold_ms)
