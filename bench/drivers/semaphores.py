"""Cycles of one semaphore on Redis, with Holdfast and with the package py-redis-semaphore.

Without `is_scarce`, there is a permit for every worker. With it, workers wait for a few permits, and hold each for 1 ms.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Final

from drivers.stores import HOLD_SECONDS, TTL_SECONDS, WAIT_SECONDS

AMPLE_PERMITS: Final = 8
SCARCE_PERMITS: Final = 3


def build_cycle(
    create_permit: Callable[[], AbstractContextManager[object]], is_scarce: bool
) -> Callable[[str], float]:
    """Return a cycle of `clients.py` that takes and releases a permit, whatever the payment."""

    def cycle(_payment: str) -> float:
        with create_permit():
            granted_at = time.perf_counter()
            if is_scarce:
                time.sleep(HOLD_SECONDS)
        return granted_at

    return cycle


def connect_holdfast(url: str, *, is_scarce: bool = False) -> Callable[[str], float]:
    import holdfast

    client = holdfast.connect_sync(url, ttl=TTL_SECONDS)
    limit = SCARCE_PERMITS if is_scarce else AMPLE_PERMITS
    return build_cycle(
        lambda: client.semaphore(f"calls/{limit}", limit, wait=WAIT_SECONDS), is_scarce
    )


def connect_peer(url: str, *, is_scarce: bool = False) -> Callable[[str], float]:
    """Use one `Semaphore` for all cycles of a process, which is faster than creating one for each."""
    import redis
    from redis_semaphore import Semaphore, SemaphoreConfig

    limit = SCARCE_PERMITS if is_scarce else AMPLE_PERMITS
    config = SemaphoreConfig(
        f"calls/{limit}", limit, lock_timeout=TTL_SECONDS, acquire_timeout=WAIT_SECONDS
    )
    semaphore = Semaphore(redis.Redis.from_url(url), config)
    return build_cycle(lambda: semaphore, is_scarce)
