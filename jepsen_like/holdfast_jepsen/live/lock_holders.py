"""Healthy clients with default settings, for outage tests: some hold a lock throughout, and one acquires new locks in a loop."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from typing import TYPE_CHECKING, Final

import holdfast

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Sequence

HOLDERS: Final = 6
STAGGER_SECONDS: Final = 0.15
"""The time between the starts of two holders, so that a fault meets their renewals in different phases."""
GRANT_PAUSE_SECONDS: Final = 0.02


class Holders:
    """Tracks the locks that the clients of `run_holders` hold during an outage, and the times at which new locks were granted."""

    def __init__(self) -> None:
        self.grants: list[holdfast.Grant] = []
        self._granted_at = [asyncio.get_running_loop().time()]

    def losses(self) -> list[str]:
        """Return the key of each lost lock."""
        return [grant.key for grant in self.grants if grant.is_lost]

    def longest_gap(self, since: float) -> float:
        """Return the longest interval, in seconds, in which no new lock was granted, from `since` (event loop time) until now."""
        later = [at for at in self._granted_at if at > since]
        instants = [since, *later, asyncio.get_running_loop().time()]
        return max(after - before for before, after in itertools.pairwise(instants))

    async def take_locks(self, client: holdfast.AsyncClient, prefix: str) -> None:
        """Acquire and release new keys until cancelled, and record the time of each grant."""
        for number in itertools.count():
            with contextlib.suppress(holdfast.HoldfastError):  # shows as time without grants
                async with client.lock(f"{prefix}/taken/{number}"):
                    self._granted_at.append(asyncio.get_running_loop().time())
            await asyncio.sleep(GRANT_PAUSE_SECONDS)


@contextlib.asynccontextmanager
async def run_holders(urls: Sequence[str], prefix: str) -> AsyncIterator[Holders]:
    """Start clients that each hold a lock during the block, and one that acquires new locks in a loop; yield their `Holders`.

    Each client has its own session, and all keys start with `prefix`. Raise `HoldfastError` if a holder does not get its lock.
    """
    holders = Holders()
    clients = [holdfast.connect(urls) for _ in range(HOLDERS + 1)]
    taking = asyncio.ensure_future(holders.take_locks(clients[0], prefix))
    try:
        for number, client in enumerate(clients[1:]):
            holders.grants.append(await client.lock(f"{prefix}/held/{number}").acquire())
            await asyncio.sleep(STAGGER_SECONDS)
        yield holders
    finally:
        taking.cancel()
        await asyncio.wait([taking])
        await asyncio.gather(*(client.aclose() for client in clients))
    if not taking.cancelled():
        taking.result()
