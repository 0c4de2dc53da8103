"""Wake-ups for Redis clients that wait for a lock, as python-redis-lock does with `BLPOP lock-signal:NAME`.

No list is stored. A waiter is woken when the lock is free in the local table, whether it was released, expired or was
forced. Waiters are woken one at a time in arrival order; the next one follows if the lock is still free shortly afterwards.
A client may therefore push to a signal key only if the same request frees the lock, or the lock is already free.

A node that does not follow the log would miss the release, so it wakes its waiters as if the lock were free. They ask again, and
get an answer from another node or `LOADING` from this one.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from typing import TYPE_CHECKING, Final

from holdfast.table.redis.redis_reads import FREE, read_version, resolve_key
from holdfast_coordinator.node import batcher
from holdfast_coordinator.redis.errors import RequestRefused

if TYPE_CHECKING:
    from holdfast_coordinator.node.types import NodePort
    from holdfast_coordinator.redis.protocol import Reply
    from holdfast_coordinator.redis.view import KeyspaceView, KeyState

SIGNAL_PREFIX: Final = b"lock-signal:"
LOCK_PREFIX: Final = b"lock:"
SIGNAL: Final = b"1"

LockName = tuple[int, tuple[str, ...]]
"""A database number and the lock names that a waiter may be waiting for; Redisson uses one channel for both `k` and `{k}`."""

CHECK_INTERVAL_SECONDS: Final = 0.005
"""Minimum interval between checks of the awaited keys, however many entries are applied."""

WAKE_GRACE_SECONDS: Final = 0.1
"""Time that a woken client has to take the lock before the next waiter is woken."""


def lock_name_from_signal_key(signal: bytes) -> bytes | None:
    """Return the lock name for a `lock-signal:` key, or None for any other key."""
    return LOCK_PREFIX + signal[len(SIGNAL_PREFIX) :] if signal.startswith(SIGNAL_PREFIX) else None


def is_stored(name: bytes) -> bool:
    """Return whether `name` is an ordinary key. The `lock-signal:` keys that wake python-redis-lock's waiters are not stored."""
    return not name.startswith(SIGNAL_PREFIX)


def find_stored_key(view: KeyspaceView, name: bytes) -> KeyState | None:
    """Return the state of a key, or None if it is free or is not stored."""
    return view.get(name) if is_stored(name) else None


def push_signal(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    """Handle LPUSH, which is allowed only for python-redis-lock's wake-up signal. A BLPOP gets the signal once the lock is free."""
    lock = lock_name_from_signal_key(arguments[0])
    if lock is None or arguments[1:] != [SIGNAL]:
        raise RequestRefused(
            "REFUSED this port serves locks, not lists; LPUSH is supported only for the signals of python-redis-lock"
        )
    view.announced_releases.append([lock])
    return 1


def has_pushed_signal(view: KeyspaceView, signal: bytes) -> bool:
    """Return whether the running script or transaction has called LPUSH on `signal`, a wake-up key of python-redis-lock."""
    lock = lock_name_from_signal_key(signal)
    return any(lock in names for names in reversed(view.announced_releases))


class ReleaseNotifier:
    """The notifier that wakes a node's waiting Redis clients when their lock becomes free."""

    def __init__(self, node: NodePort) -> None:
        self._node = node
        self._waiters: dict[LockName, deque[asyncio.Future[None]]] = {}
        self._woken_at: dict[LockName, float] = {}
        """The time of the latest wake-up of each key, kept for the grace period."""
        self._seen_held: dict[LockName, set[str]] = {}
        """For each awaited lock, the candidate names that were seen held since a waiter was last woken."""
        self._applied = asyncio.Event()
        self._unsubscribe = node.on_applied(self._applied.set)
        self._watch_task: asyncio.Task[None] | None = None

    async def wait(
        self, key: LockName, seconds: float | None, disconnected: asyncio.Future[None]
    ) -> bool:
        """Wait until `key` is free and return True, or return False on timeout or disconnect."""
        free: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        queue = self._waiters.setdefault(key, deque())
        queue.append(free)
        if self._watch_task is None or self._watch_task.done():
            self._watch_task = asyncio.create_task(self._watch_locks())
        self._applied.set()
        try:
            await asyncio.wait(
                (free, disconnected),
                timeout=seconds,
                return_when=asyncio.FIRST_COMPLETED,
            )
            return free.done()
        finally:
            if free in queue:
                queue.remove(free)
            if not queue and self._waiters.get(key) is queue:
                del self._waiters[key]
                self._seen_held.pop(key, None)

    def stop(self) -> None:
        """Stop watching the lock table."""
        self._unsubscribe()
        if self._watch_task is not None:
            self._watch_task.cancel()

    async def _watch_locks(self) -> None:
        """Check for freed locks after each applied entry and at each tick, as long as any client waits."""
        tick_seconds = batcher.TICK_INTERVAL_MS / 1000
        while self._waiters:
            await self._wake_waiters()
            await asyncio.sleep(CHECK_INTERVAL_SECONDS)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(WAKE_GRACE_SECONDS if self._woken_at else tick_seconds):
                    await self._applied.wait()
            self._applied.clear()

    async def _wake_waiters(self) -> None:
        now = asyncio.get_running_loop().time()
        cutoff = now - WAKE_GRACE_SECONDS
        self._woken_at = {key: at for key, at in self._woken_at.items() if at > cutoff}
        state = (await self._node.readable_table()).state
        follows_log = self._node.follows_log
        for key, queue in self._waiters.items():
            database, names = key
            held = {
                n for n in names if read_version(state, resolve_key(state, database, n)) != FREE
            }
            seen = self._seen_held[key] = held.union(self._seen_held.get(key, ()))
            is_free = not held or held != seen or not follows_log
            if queue and is_free and key not in self._woken_at:
                queue.popleft().set_result(None)
                self._woken_at[key], self._seen_held[key] = now, held
