"""A workload of careless callers, which abandon a wait, close a session that is waiting, or release an expired lock.

In each iteration, a client task either does one of these or holds the lock normally, so that a queue forms. The checkers verify
that other callers are unaffected.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from holdfast.api.asynchronous import AsyncClient
    from holdfast_jepsen.workload.client import Client

CARELESS: Final = "careless"
"""The name of this workload."""
ABANDONED_TTL_MS: Final = 8_000
"""The TTL of an abandoned acquire at pace 1: longer than the cluster needs to release it, shorter than a run's last phases."""
DECISION_TIME_MS: Final = 5
"""The approximate time that the cluster takes to decide an acquire, at pace 1."""
LATE_RELEASE_TTLS: Final = 1.5
"""The delay of a late release, as a multiple of the lock's TTL."""


async def run_round(client: Client, library: AsyncClient) -> None:
    """Run one iteration of the workload: either hold a lock normally, or misuse it in a randomly chosen way."""
    do = client.rng.choice(
        (_hold, _hold, _abandon_wait, _close_session_while_waiting, _release_too_late)
    )
    await do(client, library)


async def _hold(client: Client, library: AsyncClient) -> None:
    key, wait_ms = client.rng.choice(client.mix.keys), client.rng.choice(client.mix.waits_ms)
    await client.hold(library, (key,), client.work, wait_ms=wait_ms)


async def _abandon_wait(client: Client, library: AsyncClient) -> None:
    """Cancel a caller while it waits for a lock, or soon after the grant."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(client.rng.between(*client.mix.work_ms) / 1000):
            await _hold(client, library)


async def _close_session_while_waiting(client: Client, library: AsyncClient) -> None:
    """Close a session while one of its tasks waits for a lock."""
    del library
    own = client.connect(client.rng.between(*client.mix.ttl_ms))
    waiting = asyncio.create_task(_hold(client, own))
    await client.work()
    await own.aclose()
    await waiting


async def disconnect_during_acquire(client: Client, library: AsyncClient) -> None:
    """Request a lock with a long lease, and disconnect before the response arrives.

    The node must notice the disconnection and release the lock, without waiting for the lease to expire.
    """
    mix, rng = client.mix, client.rng
    held = asyncio.Event()
    key, ttl_ms, wait_ms = rng.choice(mix.keys), ABANDONED_TTL_MS * mix.pace, mix.work_ms[1]

    async def acquire() -> None:
        if release := await client.acquire_with_implicit_session(library, key, ttl_ms, wait_ms):
            held.set()
            await release()

    acquiring = asyncio.create_task(acquire())
    # Half of the disconnects aim at the few milliseconds in which the acquire is decided.
    longest_ms = rng.choice((DECISION_TIME_MS * mix.pace, mix.work_ms[1]))
    await asyncio.sleep(longest_ms * rng.random() / 1000)
    if not held.is_set():
        acquiring.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await acquiring


async def _release_too_late(client: Client, library: AsyncClient) -> None:
    """Release a lock after its lease has expired, when another client may hold it."""
    mix, rng = client.mix, client.rng
    ttl_ms = rng.between(*mix.ttl_ms)
    key, wait_ms = rng.choice(mix.keys), rng.choice(mix.waits_ms)
    if release := await client.acquire_with_implicit_session(library, key, ttl_ms, wait_ms):
        await asyncio.sleep(LATE_RELEASE_TTLS * ttl_ms / 1000)
        await release()
