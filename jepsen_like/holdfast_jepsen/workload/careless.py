"""Callers that do what nobody should: walk away from a queue, end a session that waits, release what has expired.

Rule: each of these is one round of a task, beside rounds that hold the lock for a while, so that there is a queue to walk away
from. What it must not do to anybody else is judged by the checkers.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from holdfast.client import AsyncClient
    from holdfast_jepsen.workload.client import Client, Hold

CARELESS: Final = "careless"
"""The workload."""
LONG_MS: Final = 8_000
"""At the periods as shipped: longer than the cluster needs to give back what nobody has, shorter than the end of a run."""
DECIDED_MS: Final = 5
LATE: Final = 1.5
"""Of a lease: when somebody thinks of releasing what it had."""


async def one_round(client: Client, library: AsyncClient) -> None:
    """One of the habits, or an honest hold."""
    do = client.rng.choice((_hold, _hold, _walk_away, _end_while_waiting, _release_too_late))
    await do(client, library)


async def _hold(client: Client, library: AsyncClient) -> None:
    mix, rng = client.mix, client.rng

    async def body(hold: Hold) -> None:
        del hold
        await asyncio.sleep(rng.between(*mix.work_ms) / 1000)

    await client.hold(library, (rng.choice(mix.keys),), body, wait_ms=rng.choice(mix.waits_ms))


async def _walk_away(client: Client, library: AsyncClient) -> None:
    """The caller is cancelled: while it waits, or soon after."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(client.rng.between(*client.mix.work_ms) / 1000):
            await _hold(client, library)


async def _end_while_waiting(client: Client, library: AsyncClient) -> None:
    """A session is closed under the task that waits in it."""
    del library
    mix, rng = client.mix, client.rng
    own = client.connect(rng.between(*mix.ttl_ms))
    waiting = asyncio.create_task(_hold(client, own))
    await asyncio.sleep(rng.between(*mix.work_ms) / 1000)
    await own.aclose()
    await waiting


async def hang_up(client: Client, library: AsyncClient) -> None:
    """A script asks for a lock with a long lease, and is interrupted before it has an answer: the node has to notice."""
    mix, rng = client.mix, client.rng
    held = asyncio.Event()

    async def body(hold: Hold) -> None:
        held.set()
        assert hold.release is not None
        await hold.release()

    key, ttl_ms = rng.choice(mix.keys), LONG_MS * mix.pace
    asking = asyncio.create_task(
        client.hold_unnamed(library, key, body, ttl_ms=ttl_ms, wait_ms=mix.work_ms[1])
    )
    # In half of the cases while it is decided, which takes a few milliseconds.
    longest_ms = rng.choice((DECIDED_MS * mix.pace, mix.work_ms[1]))
    await asyncio.sleep(longest_ms * rng.random() / 1000)
    if not held.is_set():
        asking.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await asking


async def _release_too_late(client: Client, library: AsyncClient) -> None:
    """A lock with a lease of its own is released when that has ended, and somebody else may have it."""
    mix, rng = client.mix, client.rng
    ttl_ms = rng.between(*mix.ttl_ms)

    async def body(hold: Hold) -> None:
        await asyncio.sleep(LATE * ttl_ms / 1000)
        assert hold.release is not None
        await hold.release()

    key, wait_ms = rng.choice(mix.keys), rng.choice(mix.waits_ms)
    await client.hold_unnamed(library, key, body, ttl_ms=ttl_ms, wait_ms=wait_ms)
