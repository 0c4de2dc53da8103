"""An election's observer that meets outages and cancelled reads while leaders change.

It must report every leader once and in order, and neither raise nor end. Times are in seconds.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING, Any, Final

from holdfast.errors import HoldfastError
from holdfast.stores.connection.transport import NoResponse, NotSent
from holdfast_jepsen.sim.library.store import TIMEOUT_SECONDS, Link
from holdfast_jepsen.sim.table.pair import Mismatch, expect

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from holdfast.locks.election import Leader
    from holdfast.results.records import Record
    from holdfast.stores.connection.transport import EventFeed
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.library.store import Store

ELECTION: Final = "scheduler"
TERMS: Final = 6
TERM_SECONDS: Final = (0.01, 1.0, 3 * TIMEOUT_SECONDS)
"""How long a leader leads. During an outage, the longest term outlasts the client's timeout."""
READ_SECONDS: Final = (0.001, 0.7, 20 * TIMEOUT_SECONDS)
"""The times after which a read is cancelled."""
CATCH_UP_SECONDS: Final = 10.0


def observe_election(store: Store, rng: Rng) -> None:
    """Run one observer through random outages, and raise `Mismatch` if it misses or repeats a leader."""
    store.run(_change_leaders_under_observer(store, rng))


class _WatchLink(Link):
    """A link whose event feeds fail too while it `is_down`."""

    async def open_feed(
        self, endpoint: str, prefix: str, after: int | None, *, seconds: float
    ) -> Any:  # the base class promises its own kind of feed
        await asyncio.sleep(self.latency)
        if self.is_down:
            raise NotSent("the store is down")
        return _BreakingFeed(
            await super().open_feed(endpoint, prefix, after, seconds=seconds), self
        )


class _BreakingFeed:
    """A feed that loses its events, and breaks, if they arrive while its link is down."""

    def __init__(self, feed: EventFeed, link: Link) -> None:
        self._feed = feed
        self._link = link
        self.revision = feed.revision

    async def read(self, seconds: float) -> list[Record]:
        events = await self._feed.read(seconds)
        if self._link.is_down:
            raise NoResponse("the store is down")
        self.revision = self._feed.revision
        return events

    def close(self) -> None:
        self._feed.close()


async def _change_leaders_under_observer(store: Store, rng: Rng) -> None:
    link = _WatchLink(store.node)
    expected: list[int | None] = []
    seen: list[int | None] = []
    async with store.connect(link) as observer, store.connect() as candidate:
        changes = observer.election(ELECTION).observe()
        expect("the first leader", await anext(changes), None)
        following = asyncio.create_task(_follow(changes, seen, rng))
        for _ in range(TERMS):
            link.is_down = rng.chance(0.5)
            async with candidate.lock(ELECTION) as grant:
                expected += [grant.token, None]
                await asyncio.sleep(rng.choice(TERM_SECONDS))
        link.is_down = False
        await asyncio.sleep(CATCH_UP_SECONDS)
        following.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await following
    expect("the epochs that the observer reported", seen, expected)


async def _follow(changes: AsyncIterator[Leader | None], seen: list[int | None], rng: Rng) -> None:
    while True:
        try:
            async with asyncio.timeout(rng.choice(READ_SECONDS)):
                leader = await anext(changes)
        except TimeoutError:
            continue
        except (HoldfastError, StopAsyncIteration) as error:
            raise Mismatch(f"the observer ended with {error!r}") from error
        seen.append(leader.epoch if leader else None)
