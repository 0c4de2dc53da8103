"""Wake-ups for Redis clients that wait for a lock, as python-redis-lock does with `BLPOP lock-signal:NAME`.

No list is stored. A waiter is woken when the lock is free in the local table, whether it was released, expired or was
forced. Waiters are woken one at a time in arrival order; the next one follows if the lock is still free shortly afterwards.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from holdfast_coordinator.node.types import NodePort

SIGNAL: Final = b"lock-signal:"
LOCK: Final = b"lock:"

BETWEEN_LOOKS_SECONDS: Final = 0.005
"""Minimum interval between checks of the awaited keys, however many entries are applied."""

STILL_FREE_SECONDS: Final = 0.1
"""Time that a woken client has to take the lock before the next waiter is woken."""


def lock_of(signal: bytes) -> bytes | None:
    """Return the lock name for a `lock-signal:` key, or None for any other key."""
    return LOCK + signal[len(SIGNAL) :] if signal.startswith(SIGNAL) else None


class Signals:
    """The notifier that wakes a node's waiting Redis clients when their lock becomes free."""

    def __init__(self, node: NodePort) -> None:
        self._node = node
        self._waiting: dict[str, deque[asyncio.Future[None]]] = {}
        self._told_at: dict[str, float] = {}
        """The time of the latest wake-up of each key, kept for the grace period."""
        self._applied = asyncio.Event()
        self._end = node.on_applied(self._applied.set)
        self._looking: asyncio.Task[None] | None = None

    async def wait(self, key: str, seconds: float | None, gone: asyncio.Future[None]) -> bool:
        """Wait until `key` is free and return True, or return False on timeout or disconnect."""
        free: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        queue = self._waiting.setdefault(key, deque())
        queue.append(free)
        if self._looking is None or self._looking.done():
            self._looking = asyncio.create_task(self._look())
        self._applied.set()
        try:
            await asyncio.wait(
                (free, gone),
                timeout=seconds,
                return_when=asyncio.FIRST_COMPLETED,
            )
            return free.done()
        finally:
            if free in queue:
                queue.remove(free)
            if not queue and self._waiting.get(key) is queue:
                del self._waiting[key]

    def stop(self) -> None:
        """Stop watching the lock table."""
        self._end()
        if self._looking is not None:
            self._looking.cancel()

    async def _look(self) -> None:
        """Check for freed locks after each applied entry, as long as any client waits."""
        while self._waiting:
            await self._tell()
            await asyncio.sleep(BETWEEN_LOOKS_SECONDS)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(STILL_FREE_SECONDS if self._told_at else None):
                    await self._applied.wait()
            self._applied.clear()

    async def _tell(self) -> None:
        now = asyncio.get_running_loop().time()
        lately = now - STILL_FREE_SECONDS
        self._told_at = {key: at for key, at in self._told_at.items() if at > lately}
        state = (await self._node.whole()).state
        for key, queue in self._waiting.items():
            is_free = key not in state.standing and key not in state.queues
            if queue and is_free and key not in self._told_at:
                queue.popleft().set_result(None)
                self._told_at[key] = now
