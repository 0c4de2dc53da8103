"""The blocking context manager that holds a lock while its block runs.

A thread cannot be cancelled. If the lock is lost, `on_lost` is called, `grant.remaining()` is 0.0, `grant.guard` and
`grant.progress` raise, and leaving the block raises `LockLost`.
"""

from __future__ import annotations

import logging
import threading
from typing import TYPE_CHECKING, Generic, Protocol, TypeVar

from holdfast.grant import NOT_PICKLABLE_MESSAGE, Grant

if TYPE_CHECKING:
    from holdfast.blocking.loop_thread import LoopThread
    from holdfast.options import LockOptions

log: logging.Logger = logging.getLogger("holdfast")

G = TypeVar("G", bound=Grant)


class LockClientProtocol(Protocol):
    """The client operations that a blocking lock needs."""

    def _ensure_loop_thread(self) -> LoopThread: ...

    def _thread_holder(self) -> object: ...


class BlockingLock(Generic[G]):
    """A lock for `with`, created by `Client.lock`.

    The object can be reused after its block has ended, but not by two blocks at once.
    """

    def __init__(
        self, client: LockClientProtocol, keys: tuple[str, ...], options: LockOptions
    ) -> None:
        self._client = client
        self._keys = keys
        self._options = options
        self._in_use = threading.Lock()
        self._entered: tuple[LoopThread, Grant] | None = None

    def acquire(self) -> G:
        """Acquire the lock without a block.

        If the lock is lost, the caller is not interrupted: `on_lost` is called and `release` raises `LockLost`.

        Returns:
            The grant.

        Raises:
            NotAcquired: The lock was not granted within `wait`.
        """
        return self.__enter__()

    def release(self, *, failed: bool = False) -> None:
        """Release the lock, from any thread.

        Args:
            failed: Whether to record a failed hold, which keeps its checkpoint.

        Raises:
            LockLost: The lock was lost while it was held.
            RuntimeError: The lock was not acquired.
        """
        if failed and self._entered is not None:
            self._entered[1].mark_failed()
        self.__exit__(None, None, None)

    def __enter__(self) -> G:
        if not self._in_use.acquire(blocking=False):
            raise RuntimeError("this lock object is in use; make one for each block")
        try:
            thread = self._client._ensure_loop_thread()
            grant = thread.driver.acquire(self._keys, self._options, self._client._thread_holder())
        except BaseException:
            self._in_use.release()
            raise
        self._entered = (thread, grant)
        # No call may follow the grant, not even `cast`: a signal handler that raises in it would strand the lock.
        return grant  # type: ignore[return-value]  # the mode of the lock decides which class it has

    def __exit__(self, exc_type: object, exc: BaseException | None, tb: object) -> None:
        if self._entered is None:
            raise RuntimeError("the lock was not entered")
        thread, grant = self._entered
        self._entered = None
        level = grant._entries
        try:
            self._in_use.release()
            if exc is not None:
                grant._record_block_error(exc)
            lost = grant._build_error_if_lost()
            if grant._state != "released" and thread.is_in_this_process and not thread.is_stopped:
                thread.driver.release(grant)
        except BaseException:
            if grant._state != "released" and thread.is_in_this_process:
                if exc is not None and level == 1:
                    grant._record_block_error(exc)
                thread.driver.finish_release(grant, level)
            raise
        if lost is None:
            return
        if exc is not None:
            log.warning("%s; and its body ended with %s", lost, type(exc).__name__)
            return
        raise lost

    def _exit_if_entered(self, error: BaseException | None) -> None:
        """Leave the block unless it was left already.

        A signal handler can raise before the first statement of `__exit__`. Only the caller of the `with` can repair that.
        """
        if self._entered is not None:
            self.__exit__(None, error, None)

    def __reduce__(
        self,
    ) -> tuple[type[BlockingLock[G]], tuple[LockClientProtocol, tuple[str, ...], LockOptions]]:
        if self._entered is not None:
            raise TypeError(NOT_PICKLABLE_MESSAGE)
        return type(self), (self._client, self._keys, self._options)

    def __repr__(self) -> str:
        # Keys may be personal data: they are left out.
        state = "idle" if self._entered is None else repr(self._entered[1])
        return f"<BlockingLock keys={len(self._keys)} {state}>"
