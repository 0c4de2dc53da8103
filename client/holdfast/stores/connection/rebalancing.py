"""The return of a quiet client to its home, which spreads a fleet evenly over the nodes again.

A client's *home* is the first node of its own random order. No client knows the load of a node, and none needs to:

    at first          each of three nodes is the home of a third of the clients, and serves them
    after restarts    the node that restarted last serves nobody, and the others serve everyone
    a minute later    each client that was elsewhere has returned, at a moment of its own

* A return begins just after a response, which is usually a renewal, so the lease has its whole margin.
* The client stays where it is until its home has responded and knows a leader. Requests at the old endpoint finish there.

A quiet client returns after 10 to 60 s. Each return within half an hour of the last doubles that time, up to eight minutes. A watch
chooses its own node, and stays there until that fails.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

from holdfast.runtime.background import start_task, stop_tasks
from holdfast.runtime.logs import log
from holdfast.stores.connection.transport import NoResponse, NotSent

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Awaitable, Callable

    from holdfast.runtime.clock import Clock
    from holdfast.stores.connection.endpoints import Endpoints

RETURN_SECONDS_MIN: Final = 10.0
"""The shortest stay away from home. By then the clients of a failed node have reconnected."""
RETURN_SECONDS_MAX: Final = 60.0
"""The longest stay away from a healthy home. A node to which 2,000 clients return gets 40 handshakes a second."""
DOUBLINGS_MAX: Final = 3
"""How often recent returns double the next stay, so that a client seldom returns to a node that it keeps having to leave."""
RETURNS_MEMORY_SECONDS: Final = 1800.0
"""How long a return counts as recent. It exceeds the longest stay."""


class Rebalancer:
    """Moves one quiet client back to its home.

    `try_home` connects to an endpoint and returns whether the client can switch to it. `on_switched` gets the previous endpoint.
    """

    def __init__(
        self,
        clock: Clock,
        try_home: Callable[[str], Awaitable[bool]],
        on_switched: Callable[[str], None],
    ) -> None:
        self._clock = clock
        self._try_home = try_home
        self._on_switched = on_switched
        self._return_at: float | None = None
        self._recent_returns = 0
        self._returned_at = -math.inf
        self._task: asyncio.Task[None] | None = None
        self._is_closed = False

    def rebalance(self, endpoints: Endpoints) -> None:
        """Start returning `endpoints` to its home whenever it is quiet and elsewhere."""
        endpoints.on_success = lambda: self._return_if_due(endpoints)

    async def aclose(self) -> None:
        """Cancel a running return and start no further ones."""
        self._is_closed = True
        await stop_tasks(self._task)

    def _return_if_due(self, endpoints: Endpoints) -> None:
        if self._is_closed or self._task is not None:
            return
        if not self._should_return(endpoints):
            self._return_at = None
        elif self._return_at is None:
            self._return_at = self._clock.now() + self._choose_stay(endpoints.draw())
        elif self._clock.now() >= self._return_at:
            self._return_at = None
            self._task = start_task(self._return_home(endpoints), "return to the home node")
            self._task.add_done_callback(self._on_return_done)

    def _should_return(self, endpoints: Endpoints) -> bool:
        is_busy = endpoints.activity.is_busy(self._clock.now())
        return not is_busy and endpoints.may_move_to(endpoints.home)

    def _choose_stay(self, draw: float) -> float:
        """Return the seconds until the next return. `draw` is a uniform number in [0, 1)."""
        if self._clock.now() > self._returned_at + RETURNS_MEMORY_SECONDS:
            self._recent_returns = 0
        seconds = RETURN_SECONDS_MIN + draw * (RETURN_SECONDS_MAX - RETURN_SECONDS_MIN)
        return seconds * 2.0 ** min(self._recent_returns, DOUBLINGS_MAX)

    async def _return_home(self, endpoints: Endpoints) -> None:
        before, home = endpoints.current, endpoints.home
        try:
            is_usable = await self._try_home(home)
        except (NotSent, NoResponse) as error:
            log.debug("cannot return to %s (%s); keeping the current endpoint", home, error)
            return
        if is_usable and before == endpoints.current:
            self._recent_returns += 1
            self._returned_at = self._clock.now()
            endpoints.switch_to(home)
            self._on_switched(before)

    def _on_return_done(self, task: asyncio.Task[None]) -> None:
        self._task = None
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("returning to the home node failed: %s", error, exc_info=error)
