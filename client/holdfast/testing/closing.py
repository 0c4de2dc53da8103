"""Clients that finish closing although no test advances the virtual time.

    time 0  a partition drops a request, which now waits for its timeout on the virtual clock
    time 1  the test ends, and closes the client, which waits up to 3 s for that request
    time 2  the test waits for the client, so nobody advances the clock

So while a client closes and the virtual time stands still, its own clock runs ahead. The cluster and other clients keep their time.
"""

from __future__ import annotations

import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from holdfast.api.asynchronous import AsyncClient
from holdfast.api.blocking import Client
from holdfast.runtime.mistakes import detect_unawaited_calls
from holdfast.runtime.threads import ClientThread

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from holdfast.locks.settings import Ports, Settings
    from holdfast.testing.link import LinkState

TICK_SECONDS: Final = 0.25
"""The real time for which the virtual time must stand still before a closing client's clock moves."""
SKIP_SECONDS: Final = 3.0
"""How far that clock moves while the client is cut off. Otherwise it keeps to real time, so callbacks can finish."""


@contextmanager
def run_clocks_ahead(links: Sequence[LinkState]) -> Iterator[None]:
    """Move the clocks of `links` during the block, whenever the test does not."""
    ended = threading.Event()

    def keep_ticking() -> None:
        before = [link.clock.now() for link in links]
        while not ended.wait(TICK_SECONDS):
            for link, instant in zip(links, before, strict=True):
                if link.clock.now() == instant:
                    _move_clock(link)
            before = [link.clock.now() for link in links]

    thread = ClientThread(keep_ticking, name="holdfast: closing clock")
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


def _move_clock(link: LinkState) -> None:
    if link.clock.is_still:  # it needs its timers, but must still reach nobody
        link.start_partition()
        link.clock.go_on()
    link.clock.run_ahead(SKIP_SECONDS if link.is_cut else TICK_SECONDS)


@detect_unawaited_calls
class SimulatedAsyncClient(AsyncClient):
    """The client of `Cluster.connect`."""

    def __init__(self, settings: Settings, ports: Ports, links: Sequence[LinkState] = ()) -> None:
        super().__init__(settings, ports)
        self._links = links  # a copy has none, and does not move the clock of its original

    async def aclose(self) -> None:
        """Close the client, without waiting for the test to advance the time."""
        with run_clocks_ahead(self._links):
            await super().aclose()


class SimulatedClient(Client):
    """The client of `Cluster.connect_sync`."""

    def __init__(
        self, settings: Settings, ports: Callable[[], Ports], links: Sequence[LinkState] = ()
    ) -> None:
        super().__init__(settings, ports)
        self._links = links  # a copy has none, and does not move the clock of its original

    def close(self) -> None:
        """Close the client, without waiting for the test to advance the time."""
        with run_clocks_ahead(self._links):
            super().close()
