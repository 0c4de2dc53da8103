"""The blocking context manager that holds a lock while its block runs.

A thread cannot be cancelled. If the lock is lost, `on_lost` is called, `grant.remaining()` is 0.0, `grant.guard` and
`grant.progress` raise, and leaving the block raises `LockLost`.
"""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Generic, Protocol, TypeVar

from holdfast.blocking.calling_task import acts_for_task
from holdfast.grant import NOT_PICKLABLE_MESSAGE, Grant
from holdfast.lock import Lock, SingleUserLock
from holdfast.runtime.docstrings import share_docstring

if TYPE_CHECKING:
    from holdfast.blocking.driver import BlockingDriver
    from holdfast.blocking.loop_thread import LoopThread
    from holdfast.options import LockOptions
    from holdfast.sessions.hold import ClientHold

G = TypeVar("G", bound=Grant)


class LockClientProtocol(Protocol):
    """The client operations that a blocking lock needs."""

    def _ensure_loop_thread(self) -> LoopThread: ...

    def _thread_holder(self) -> object: ...

    def _find_caller(self) -> object: ...


def driver_and_holder(client: LockClientProtocol) -> tuple[BlockingDriver, object]:
    """Return the `BlockingDriver` that sends the client's requests, and the object that identifies this thread as a lock holder."""
    return client._ensure_loop_thread().driver, client._thread_holder()  # noqa: SLF001 - the client's interface for its locks


@share_docstring(Lock)
class BlockingLock(SingleUserLock, Generic[G]):
    """A lock for `with`, created by `Client.lock`."""

    _truth_remedy = "it acquires nothing until it is entered; write `with client.lock(key):` or `if client.acquire_lock(key):`"

    def __init__(
        self, client: LockClientProtocol, keys: tuple[str, ...], options: LockOptions
    ) -> None:
        self._client = client
        self._keys = keys
        self._options = options
        self._in_use = threading.Lock()
        self._entered: tuple[BlockingDriver, ClientHold] | None = None

    @acts_for_task
    @share_docstring(Lock.acquire)
    def acquire(self) -> G:
        """Acquire the lock without a `with` block, and return its grant."""
        try:
            return self.__enter__()
        except BaseException:
            self._note_refusal(self._find_caller())
            raise

    @acts_for_task
    @share_docstring(Lock.release)
    def release(self, *, failed: bool = False) -> None:
        """Release the lock, from any thread."""
        if self._refused is not None and (entered := self._entered) is not None:
            self._check_release(self._find_caller(), entered[1].caller)
        if failed and self._entered is not None:
            self._entered[1].mark_failed()
        self.__exit__(None, None, None)

    def _find_caller(self) -> object:
        return self._client._find_caller()  # noqa: SLF001 - the client's interface for its locks

    def __enter__(self) -> G:
        self._is_used = True
        if not self._in_use.acquire(blocking=False):
            raise RuntimeError("this lock object is in use; make one for each block")
        try:
            driver, holder = driver_and_holder(self._client)
            # The mutex stands for this block: a reference to the lock itself would keep an unused client alive.
            hold = driver.acquire(self._keys, self._options, holder, self._in_use)
        except BaseException:
            self._in_use.release()
            raise
        self._entered = (driver, hold)
        # No call may follow the grant, not even `cast`: a signal handler that raises in it would strand the lock.
        return hold.grant  # type: ignore[return-value]  # the mode of the lock decides which class it has

    def __exit__(self, exc_type: object, exc: BaseException | None, tb: object) -> None:
        if self._entered is None:
            raise RuntimeError("the lock was not entered")
        driver, hold = self._entered
        self._entered = None
        try:
            driver.exit_block(hold, self._in_use, exc)
        except BaseException:
            driver.finish_release(hold, self._in_use, exc)
            raise
        finally:
            self._in_use.release()

    def __reduce__(
        self,
    ) -> tuple[type[BlockingLock[G]], tuple[LockClientProtocol, tuple[str, ...], LockOptions]]:
        if self._entered is not None:
            raise TypeError(NOT_PICKLABLE_MESSAGE)
        self._is_used = True
        return type(self), (self._client, self._keys, self._options)

    def __repr__(self) -> str:
        # Keys may be personal data: they are left out.
        state = "idle" if self._entered is None else repr(self._entered[1].grant)
        return f"<BlockingLock keys={len(self._keys)} {state}>"
