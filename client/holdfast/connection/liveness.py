"""Detection of a silent node while acquires wait there.

A waiting acquire gets no response until the lock is free, so its silence proves nothing. The client probes the node instead,
once for all acquires that wait there.
"""

from __future__ import annotations

import asyncio
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterator

    from holdfast.connection.hedging import HedgePolicy
    from holdfast.connection.transport import HedgingTransport
    from holdfast.runtime.clock import Clock

PROBE_INTERVAL_SECONDS: Final = 0.6
"""The pause between probes. With the hedge delay it stays below the time that the cluster needs to replace its leader twice."""


@dataclass(slots=True)
class _Probing:
    task: asyncio.Task[None]
    waiters: int = 0


class LivenessMonitor:
    """Probes the endpoints at which acquires of one client wait."""

    def __init__(self, clock: Clock, policy: HedgePolicy) -> None:
        self._clock = clock
        self._policy = policy
        self._probing: dict[str, _Probing] = {}

    @contextmanager
    def watch(self, transport: HedgingTransport, endpoint: str) -> Iterator[asyncio.Task[None]]:
        """Probe an endpoint during the block, and yield a shared task that ends when a probe gets no response."""
        probing = self._probing.get(endpoint)
        if probing is None or probing.task.done():
            work = self._probe_until_silent(transport, endpoint)
            probing = _Probing(asyncio.create_task(work, name="holdfast: probe"))
            self._probing[endpoint] = probing
        probing.waiters += 1
        try:
            yield probing.task
        finally:
            probing.waiters -= 1
            if probing.waiters == 0:
                probing.task.cancel()
                if self._probing.get(endpoint) is probing:
                    del self._probing[endpoint]

    async def _probe_until_silent(self, transport: HedgingTransport, endpoint: str) -> None:
        clock, policy = self._clock, self._policy
        while await transport.probe(endpoint, seconds=policy.delay(clock.now())):
            policy.record_response(clock.now())
            await clock.sleep_until(clock.now() + PROBE_INTERVAL_SECONDS)
