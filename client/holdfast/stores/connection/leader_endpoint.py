"""Switching of a busy client to the leader's endpoint, which saves the forwarding hop.

A follower names the leader on the stream, and in a header of its HTTP responses.

* Only a busy client switches (`activity.py`). If a whole fleet sat on the leader, it would reconnect at once when the leader
  fails, and once more to reach the next one.
* A switch loses no response. The client first reaches the leader, and requests at the old endpoint finish there. If the leader
  is unreachable, the client stays. It retries later, but without a stream only after a further response has named that leader.
* Switches are rate-limited and jittered, so clients do not all reconnect at once.
* Only configured or discovered endpoints are used, because the client sends its credential there. A client never leaves
  a TLS endpoint for a plaintext one.
"""

from __future__ import annotations

import asyncio
import contextlib
from contextvars import Context
from typing import TYPE_CHECKING, Final

from holdfast.runtime.background import start_task, stop_tasks
from holdfast.runtime.logs import log
from holdfast.stores.connection.transport import NoResponse, NotSent

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from holdfast.runtime.clock import Clock
    from holdfast.stores.connection.endpoints import Endpoints


SWITCH_INTERVAL_SECONDS: Final = 10.0
"""The minimum time between tries to switch to the leader, also after leaving an overloaded one."""
EARLY_SWITCH_INTERVAL_SECONDS: Final = 60.0
"""The minimum time between two switches that skip `SWITCH_INTERVAL_SECONDS` because the leader has changed again."""
SWITCH_JITTER_SECONDS: Final = 0.5
"""The maximum random delay before connecting to a new leader."""


class LeaderTracker:
    """Tracks the reported leader and switches one client to its endpoint while that client is busy.

    `try_leader` connects to an endpoint and returns whether the client can switch to it. `on_switched` gets the previous endpoint.
    """

    def __init__(
        self,
        clock: Clock,
        try_leader: Callable[[str], Awaitable[bool]],
        on_switched: Callable[[str], None],
    ) -> None:
        self._clock = clock
        self._try_leader = try_leader
        self._on_switched = on_switched
        self._endpoints: Endpoints | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        """The event loop on which a leader was reported."""
        self._leader = ""
        self._is_one_try = False
        self._not_before = 0.0
        self._last_target = ""
        self._early_switch_at = 0.0
        """The time from which one switch to a new leader need not wait for `_not_before`."""
        self._switch_task: asyncio.Task[None] | None = None

    def track_leader(self, endpoints: Endpoints) -> None:
        """Start redirecting `endpoints` to the leader."""
        self._endpoints = endpoints
        endpoints.on_overloaded = self._switch_if_needed
        endpoints.activity.on_busy = self._switch_soon

    def set_leader(self, leader: str) -> None:
        """Record the leader's address as reported on a stream, which also reports each change."""
        self._leader, self._is_one_try = leader, False
        self._loop = asyncio.get_running_loop()
        if self._endpoints is not None:
            self._endpoints.set_leader(leader)
        self._switch_if_needed()

    def suggest_leader(self, leader: str) -> None:
        """Record the leader that an HTTP response names, for one try. A node that becomes the leader itself sends no correction."""
        self.set_leader(leader)
        self._is_one_try = True

    def update_members(self, endpoint: str, addresses: list[str]) -> None:
        """Record the member addresses that the node at `endpoint` reported."""
        if self._endpoints is not None:
            self._endpoints.update_members(endpoint, addresses)
            self._switch_if_needed()

    async def aclose(self) -> None:
        """Cancel a running endpoint switch and start no further ones."""
        self._endpoints = None
        await stop_tasks(self._switch_task)

    def _switch_soon(self) -> None:
        """Let the event loop decide on a switch. Any thread may call this."""
        if self._loop is not None:
            with contextlib.suppress(RuntimeError):  # the loop has closed, and its connections too
                self._loop.call_soon_threadsafe(self._switch_if_needed, context=Context())

    def _switch_if_needed(self) -> None:
        """Start a background switch if the client is busy, and the leader is at another known endpoint."""
        endpoints = self._endpoints
        if endpoints is not None and self._switch_task is None and self._should_switch(endpoints):
            self._switch_task = start_task(self._switch_to_leader(endpoints), "move to the leader")
            self._switch_task.add_done_callback(self._on_switch_done)

    def _should_switch(self, endpoints: Endpoints) -> bool:
        return endpoints.may_move_to(self._leader) and endpoints.activity.is_busy(self._clock.now())

    def _may_switch_early(self, leader: str, at: float) -> bool:
        return leader != self._last_target and at >= self._early_switch_at

    async def _switch_to_leader(self, endpoints: Endpoints) -> None:
        """Retry switching until the client uses the leader's endpoint, that endpoint is unknown, or the client is quiet."""
        while self._should_switch(endpoints):
            leader = self._leader
            at = self._clock.now() + endpoints.draw() * SWITCH_JITTER_SECONDS
            is_early = at < self._not_before and self._may_switch_early(leader, at)
            await self._clock.sleep_until(at if is_early else max(at, self._not_before))
            before = endpoints.current
            if leader != self._leader or leader == before:
                continue  # the report is outdated
            self._not_before = self._clock.now() + SWITCH_INTERVAL_SECONDS
            self._last_target = leader
            if is_early:
                self._early_switch_at = self._clock.now() + EARLY_SWITCH_INTERVAL_SECONDS
            try:
                is_usable = await self._try_leader(leader)
            except (NotSent, NoResponse) as error:
                log.info("cannot reach the leader (%s); keeping the current endpoint", error)
                is_usable = False
            if is_usable and leader == self._leader and before == endpoints.current:
                endpoints.switch_to(leader)
                self._on_switched(before)
            elif self._is_one_try and leader == self._leader:
                self._leader = ""

    def _on_switch_done(self, task: asyncio.Task[None]) -> None:
        self._switch_task = None
        if task.cancelled():
            return
        if (error := task.exception()) is not None:
            log.error("switching to the leader's endpoint failed: %s", error, exc_info=error)
        else:
            self._switch_if_needed()  # the leader may have changed during the switch
