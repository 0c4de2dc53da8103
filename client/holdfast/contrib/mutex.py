"""An adapter for libraries that expect a `threading.Lock`.

`release()` takes no handle, and any thread may call it. That is unambiguous because a mutex is one exclusive lock object, which has
at most one unreleased acquire (`sessions/claims.py`).
"""

from __future__ import annotations

import math
import time
from typing import Final, Unpack

from holdfast.api.blocking import BlockingGrant, BlockingLock, Client
from holdfast.api.blocking.lock import BlockingEntry
from holdfast.errors import Deadlock, KeyHeld, NotAcquired
from holdfast.locks.options import HoldKeywords
from holdfast.runtime.blocks import GuardedBlock
from holdfast.runtime.clock import BootClock
from holdfast.wire import Code

__all__ = ["Mutex"]

WAIT_SECONDS_MAX: Final = 86_400.0
"""The longest wait of one request. It is finite, because the client refuses an endless wait for a key that its thread acquired."""
CYCLE_PAUSE_SECONDS: Final = 0.2
"""The pause before a request is repeated that a cluster has refused as a deadlock."""

_REFUSED_OPTIONS: Final = {
    "wait": "pass timeout= to acquire",
    "reentrant": "like threading.Lock, it cannot be entered again",
    "transaction": "it ends with release(); use hf.lock for a lock that lasts until a commit",
    "mode": "it is exclusive; use hf.shared for readers",
    "limit": "it is exclusive; use hf.semaphore for permits",
}
_HELD_CODES: Final = (Code.HELD, Code.WAIT_TIMEOUT)
"""The codes of `NotAcquired` which mean that somebody has the lock, and not that its key is closed."""


class Mutex(GuardedBlock[BlockingEntry]):
    """An exclusive lock on one key, with the interface of `threading.Lock`.

    Any thread may release it, and the thread that acquired it may wait for it again. Until an acquire is released, the same
    object admits no other, even if its lock is lost. As with `threading.Lock`, threads that wait for each other wait for ever.

    Its `grant` has the fence. In your own code, prefer `Client.lock`.

    Args:
        client: A client from `connect_sync`.
        key: The key of the lock.
        **options: The options of `Client.lock`, such as `max_hold` and `on_lost`. These do not apply: `wait`, `reentrant`,
            `transaction`, `mode` and `limit`.

    Raises:
        TypeError: `client` is asynchronous, `key` is no text, or an option does not apply.
        ValueError: The key or an option is invalid.
    """

    def __init__(self, client: Client, key: str, **options: Unpack[HoldKeywords]) -> None:
        for name, remedy in _REFUSED_OPTIONS.items():
            if name in options:
                raise TypeError(f"a Mutex has no option {name!r}: {remedy}")
        if not isinstance(key, str):
            raise TypeError(f"a Mutex takes one key as text, not {type(key).__name__}")
        options["transaction"] = False  # a library expects the mutex to be free after `release`
        self._lock: BlockingLock[BlockingGrant] = client.lock(key, **options)
        if not isinstance(self._lock, BlockingLock):
            raise TypeError("a Mutex blocks its thread, so it needs a client from connect_sync")
        self._client = client
        self._key = key

    @property
    def grant(self) -> BlockingGrant | None:
        """The grant of the unreleased acquire, with its `fence` and `is_lost`, or None if there is none."""
        use = self._find_use()
        return None if use is None else use.hold.find_grant(use)

    def acquire(self, blocking: bool = True, timeout: float | None = -1) -> bool:
        """Acquire the lock.

        Args:
            blocking: Whether to wait while somebody else has the lock.
            timeout: The longest wait in seconds. -1 and None wait without limit.

        Returns:
            False only if somebody else has the lock, or is ahead in its queue. A blocking acquire without a timeout never
            returns False.

        Raises:
            NotAcquired: The key is closed, or a wait without limit could never end, because the caller's own block holds the key.
            HoldfastError: The store cannot be reached, or has refused the request.
            ValueError: `timeout` is negative, or is given although `blocking` is false.
        """
        wait = _choose_wait(blocking, timeout)
        try:
            self._acquire_until(BootClock.now() + wait)
        except NotAcquired as refusal:
            if wait == math.inf or refusal.code not in _HELD_CODES:
                raise
            return False
        return True

    def release(self) -> None:
        """Release the lock, from any thread. Afterwards the mutex can be acquired again, whatever this call raises.

        Raises:
            LockLost: The lock was lost while it was held.
            RuntimeError: The mutex is not acquired.
        """
        self._exit(None, None, None)

    def locked(self) -> bool:
        """Return whether anybody has the lock, in any process. Unless this mutex is acquired, that asks the store."""
        return self._find_use() is not None or self._client.is_locked(self._key)

    def __enter__(self) -> BlockingGrant:
        """Wait for the lock without limit, and return its grant."""
        return self._acquire_until(math.inf)

    def _find_use(self) -> BlockingEntry | None:
        """Return the unreleased acquire. Unlike a lock object's `release`, that of a mutex is open to a refused caller."""
        return self._lock._find_unreleased_acquire()  # noqa: SLF001 - a lock's interface for its adapter

    def _end_use(self, use: BlockingEntry | None, error: BaseException | None) -> None:
        """Release the lock. A loss raises `LockLost`, unless the block has raised another exception."""
        if use is None:
            raise RuntimeError("the mutex cannot be released, because it is not acquired")
        self._lock._end_use(use, error)  # noqa: SLF001 - as above

    def _finish_use(self, use: BlockingEntry, error: BaseException | None) -> None:
        self._lock._finish_use(use, error)  # noqa: SLF001 - as above

    def _acquire_until(self, deadline: float) -> BlockingGrant:
        """Acquire the lock by `deadline`, or raise `NotAcquired`.

        The last try does not wait. A wait also times out if the store fails meanwhile, which shows no holder.
        """
        while True:
            is_last_try = BootClock.now() >= deadline
            try:
                return self._lock.acquire(wait=_limit_wait(deadline))
            except Deadlock:
                # A cycle of threads proves nothing here: another thread may release one of its locks, or a timeout may end it.
                time.sleep(min(CYCLE_PAUSE_SECONDS, _limit_wait(deadline)))
            except NotAcquired as refusal:
                if refusal.code != Code.WAIT_TIMEOUT:
                    raise
            if is_last_try:
                raise KeyHeld("the mutex is held", keys=(self._key,), code=Code.WAIT_TIMEOUT)


def _choose_wait(blocking: bool, timeout: float | None) -> float:
    """Return the seconds that the arguments of `threading.Lock.acquire` allow to wait."""
    if timeout is None or timeout == -1:
        return math.inf if blocking else 0.0
    if not blocking:
        raise ValueError(f"a call with blocking=False takes no timeout, but has {timeout!r}")
    if not timeout >= 0:
        raise ValueError(f"timeout must be 0 or more seconds, or -1 for no limit; not {timeout!r}")
    return timeout


def _limit_wait(deadline: float) -> float:
    """Return the seconds for one wait that must end by `deadline`."""
    return min(max(deadline - BootClock.now(), 0.0), WAIT_SECONDS_MAX)
