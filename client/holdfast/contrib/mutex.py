"""An adapter for libraries that expect a `threading.Lock`.

`release()` takes no handle, and any thread may call it. So it is unambiguous only while a mutex has one acquire at a time:

    time 0   thread A acquires the mutex, and stalls until its lock is lost
    time 1   the store grants the key to thread B. If B went ahead, A's `release()` would free B's lock
    time 2   so B gives the key back as unused, and asks again once A has released the mutex

A signal handler may raise anywhere, so the mutex's state changes in single steps, under no lock.
"""

from __future__ import annotations

import contextlib
import math
import os
import threading
import time
from functools import partial
from typing import Final, Unpack

from holdfast.blocking import BlockingGrant, BlockingLock, Client
from holdfast.errors import Deadlock, LockLost, NotAcquired
from holdfast.exits import is_work_failure
from holdfast.grant import hold_of
from holdfast.options import HoldKeywords
from holdfast.runtime.blocks import GuardedBlock
from holdfast.runtime.clock import BootClock
from holdfast.wire import Code

__all__ = ["Mutex"]

WAIT_SECONDS_MAX: Final = 86_400.0
"""The longest wait of one request. It is finite, because the client refuses an endless wait for a key that its thread acquired."""
CYCLE_PAUSE_SECONDS: Final = 0.2
"""The pause before a request is repeated that a cluster has refused as a deadlock."""
RECHECK_SECONDS: Final = 1.0
"""The longest wait for a wake-up, which an interrupted thread may have failed to pass on."""

_REFUSED_OPTIONS: Final = {
    "wait": "pass timeout= to acquire",
    "reentrant": "like threading.Lock, it cannot be entered again",
    "transaction": "it ends with release(); use hf.lock for a lock that lasts until a commit",
    "mode": "it is exclusive; use hf.shared for readers",
    "limit": "it is exclusive; use hf.semaphore for permits",
}
_HELD_CODES: Final = (Code.HELD, Code.WAIT_TIMEOUT)
"""The codes of `NotAcquired` which mean that somebody has the lock, and not that its key is closed."""


class _Acquired:
    """An acquire of a mutex. Each has a lock object of its own, whose release can therefore mean no other."""

    grant: BlockingGrant

    def __init__(self, lock: BlockingLock[BlockingGrant]) -> None:
        self.lock = lock
        self._unreleased = threading.Lock()
        self._unreleased.acquire()

    def wait_for_end(self, seconds: float) -> None:
        if self._unreleased.acquire(timeout=seconds):
            self.announce_end()  # to the next waiter

    def announce_end(self) -> None:
        with contextlib.suppress(RuntimeError):  # it was announced before
            self._unreleased.release()


class Mutex(GuardedBlock[_Acquired]):
    """An exclusive lock on one key, with the interface of `threading.Lock`.

    Any thread may release it, and the thread that acquired it may wait for it again. Until an acquire is released, the same
    object admits no other, even if its lock is lost. As with `threading.Lock`, threads that wait for each other wait for ever.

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
        self._create_lock = partial(client.lock, key, **options)
        if not isinstance(self._create_lock(), BlockingLock):
            raise TypeError("a Mutex blocks its thread, so it needs a client from connect_sync")
        self._client = client
        self._key = key
        self._acquired: dict[int, _Acquired] = {}
        """The unreleased acquire, by process id. A forked child waits for its parent at the store."""

    @property
    def grant(self) -> BlockingGrant | None:
        """The grant of the unreleased acquire, with its `fence` and `is_lost`, or None if there is none."""
        acquired = self._find_use()
        return None if acquired is None else acquired.grant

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
        return self._acquire_until(math.inf).grant

    def _find_use(self) -> _Acquired | None:
        return self._acquired.get(os.getpid())

    def _end_use(self, use: _Acquired | None, error: BaseException | None) -> None:
        """Release the lock. A loss raises `LockLost`, unless the block has raised another exception."""
        if use is None:
            raise RuntimeError("the mutex cannot be released, because it is not acquired")
        self._forget(use)
        try:
            use.lock.release(failed=is_work_failure(error))
        except LockLost:
            if error is None:
                raise

    def _finish_use(self, use: _Acquired, error: BaseException | None) -> None:
        self._forget(use)
        with contextlib.suppress(RuntimeError, LockLost):  # nothing is left to release
            use.lock.release(failed=is_work_failure(error))

    def _forget(self, use: _Acquired) -> None:
        pid = os.getpid()
        if pid in self._acquired and self._acquired[pid] is use:
            del self._acquired[pid]
        use.announce_end()

    def _acquire_until(self, deadline: float) -> _Acquired:
        """Acquire the lock by `deadline`, or raise `NotAcquired`.

        The last try does not wait. A wait also times out if the store fails meanwhile, which shows no holder.
        """
        while True:
            is_last_try = BootClock.now() >= deadline
            try:
                if (acquired := self._try_acquire(deadline)) is not None:
                    return acquired
            except Deadlock:
                # A cycle of threads proves nothing here: another thread may release one of its locks, or a timeout may end it.
                time.sleep(min(CYCLE_PAUSE_SECONDS, _limit_wait(deadline)))
            except NotAcquired as refusal:
                if refusal.code != Code.WAIT_TIMEOUT:
                    raise
            if is_last_try:
                raise NotAcquired("the mutex is held", keys=(self._key,), code=Code.WAIT_TIMEOUT)

    def _try_acquire(self, deadline: float) -> _Acquired | None:
        """Make at most one request to the store. Return None if an earlier acquire of this mutex is not released."""
        while (earlier := self._find_use()) is not None:
            if (seconds := _limit_wait(deadline)) <= 0.0:
                return None
            earlier.wait_for_end(min(seconds, RECHECK_SECONDS))
        acquired = _Acquired(self._create_lock())
        try:
            acquired.grant = acquired.lock.acquire(wait=_limit_wait(deadline))
            if self._acquired.setdefault(os.getpid(), acquired) is acquired:
                return acquired  # no call may follow, because a signal handler could raise in it
            # An ordinary release would erase the key's checkpoint and its unclean end.
            hold_of(acquired.grant).outcome = "unused"
            self._finish_use(acquired, None)
        except BaseException as error:
            self._finish_use(acquired, error)
            raise
        return None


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
