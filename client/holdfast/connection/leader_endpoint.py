"""Switching of a client to the leader's endpoint, which saves the forwarding hop.

* A switch loses no response. The new stream opens first, and requests on the old stream finish there. If the leader is
  unreachable, the client stays and retries later.
* Switches are rate-limited and jittered, so clients do not all reconnect at once.
* Only configured or discovered endpoints are used, because the client sends its credential there.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final

from holdfast.connection.attempts import NotSent

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from holdfast.connection.http import Endpoints
    from holdfast.runtime.clock import Clock

log: logging.Logger = logging.getLogger("holdfast")

MOVES_APART_SECONDS: Final = 10.0
"""The minimum time between attempts to switch to the leader, also after leaving an overloaded one."""
SPREAD_SECONDS: Final = 0.5
"""The maximum random delay before connecting to a new leader."""


class Moves:
    """Tracks the reported leader and switches one client to its endpoint.

    `ensure_stream` opens a stream to an endpoint and returns whether that worked. `on_switched` gets the previous endpoint.
    """

    def __init__(
        self,
        clock: Clock,
        open_at: Callable[[str], Awaitable[bool]],
        left: Callable[[str], None],
    ) -> None:
        self._clock = clock
        self._open_at = open_at
        self._left = left
        self._endpoints: Endpoints | None = None
        self._leader = ""
        self._not_before = 0.0
        self._moving: asyncio.Task[None] | None = None

    def steer(self, endpoints: Endpoints) -> None:
        """Start redirecting `endpoints` to the leader."""
        self._endpoints = endpoints
        endpoints.on_overloaded = self._look

    def heard(self, leader: str) -> None:
        """Record the leader's address as reported by a node."""
        self._leader = leader
        self._look()

    def learn(self, endpoint: str, addresses: list[str]) -> None:
        """Record the member addresses that the node at `endpoint` reported."""
        if self._endpoints is not None:
            self._endpoints.learn(endpoint, addresses)
            self._look()

    async def aclose(self) -> None:
        """Cancel a running endpoint switch and start no further ones."""
        self._endpoints = None
        if self._moving is not None:
            self._moving.cancel()
            await asyncio.gather(self._moving, return_exceptions=True)

    def _look(self) -> None:
        """Start a background switch if the leader is at another known endpoint."""
        endpoints = self._endpoints
        if endpoints is not None and self._moving is None and self._is_elsewhere(endpoints):
            self._moving = asyncio.get_running_loop().create_task(
                self._move(endpoints), name="holdfast: move to the leader"
            )
            self._moving.add_done_callback(self._moved)

    def _is_elsewhere(self, endpoints: Endpoints) -> bool:
        return self._leader != endpoints.current and self._leader in endpoints.all

    async def _move(self, endpoints: Endpoints) -> None:
        """Retry switching until the client uses the leader's endpoint or that endpoint is unknown."""
        while self._is_elsewhere(endpoints):
            leader = self._leader
            at = self._clock.now() + endpoints.draw() * SPREAD_SECONDS
            await self._clock.sleep_until(max(at, self._not_before))
            before = endpoints.current
            if leader != self._leader or leader == before:
                continue  # the report is outdated
            self._not_before = self._clock.now() + MOVES_APART_SECONDS
            try:
                is_open = await self._open_at(leader)
            except NotSent as error:
                log.info(
                    "cannot open a stream to the leader (%s); keeping the current endpoint", error
                )
                is_open = False
            if is_open and leader == self._leader and before == endpoints.current:
                endpoints.prefer(leader)
                self._left(before)

    def _moved(self, task: asyncio.Task[None]) -> None:
        self._moving = None
        if task.cancelled():
            return
        if (error := task.exception()) is not None:
            log.error("switching to the leader's endpoint failed: %s", error, exc_info=error)
        else:
            self._look()  # the leader may have changed during the switch
