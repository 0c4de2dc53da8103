"""The async context manager that holds a lock while its block runs.

Invariant: entering the block returns a valid grant or raises. If the lock is lost while the body runs, the task is cancelled once
and the block raises `LockLost`. Other cancellations pass through unchanged, as with `asyncio.timeout`.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Any, Generic, Protocol, TypeVar

from holdfast.grant import NOT_PICKLABLE_MESSAGE

if TYPE_CHECKING:
    from holdfast.grant import Grant
    from holdfast.options import LockOptions

log: logging.Logger = logging.getLogger("holdfast")

G = TypeVar("G", bound="Grant")


class Acquirer(Protocol):
    """The client operations that a lock needs."""

    def _task(self) -> asyncio.Task[Any] | None:
        """Return the current asyncio task."""

    async def _acquire(
        self, keys: tuple[str, ...], options: LockOptions, holder: object
    ) -> Grant: ...

    async def _release(self, grant: Grant) -> bool: ...


class Lock(Generic[G]):
    """A lock for `async with`, created by `AsyncClient.lock`.

    The object can be reused after its block has ended, but not by two blocks at once.
    """

    def __init__(self, client: Acquirer, keys: tuple[str, ...], options: LockOptions) -> None:
        self._client = client
        self._keys = keys
        self._options = options
        self._task: asyncio.Task[object] | None = None  # from when it asks until it leaves
        self._grant: Grant | None = None
        self._cancelling_before = 0
        self._is_block = True
        self._has_cancelled = False

    async def acquire(self) -> G:
        """Acquire the lock without a block.

        If the lock is lost, the caller is not interrupted: `on_lost` is called and `release` raises `LockLost`.

        Returns:
            The grant.

        Raises:
            NotAcquired: The lock was not granted within `wait`.
        """
        grant = await self.__aenter__()
        self._is_block = False
        return grant

    async def release(self, *, failed: bool = False) -> None:
        """Release the lock, from any task.

        Args:
            failed: Whether to record a failed hold, which keeps its checkpoint.

        Raises:
            LockLost: The lock was lost while it was held.
            RuntimeError: The lock was not acquired.
        """
        if failed and self._grant is not None:
            self._grant.mark_failed()
        self._is_block = True
        await self.__aexit__(None, None, None)

    async def __aenter__(self) -> G:
        if self._task is not None:
            raise RuntimeError("this lock object is in use; make one for each block")
        task = self._client._task()
        if task is None:
            raise RuntimeError("a lock is entered in a task")
        self._task = task
        try:
            grant = self._grant = await self._client._acquire(self._keys, self._options, task)
        except BaseException:
            self._task = None
            raise
        self._cancelling_before = task.cancelling()
        grant._cancel_bodies.append(self._cancel_task_on_lock_loss)
        return grant  # type: ignore[return-value]  # the mode of the lock decides which class it has

    async def __aexit__(self, exc_type: object, exc: BaseException | None, tb: object) -> None:
        grant, task = self._grant, self._task
        if grant is None or task is None:
            raise RuntimeError("the lock was not entered")
        self._grant = self._task = None
        if exc is not None:
            grant._record_block_error(exc)
        if grant._entries > 1:
            grant._cancel_bodies.remove(self._cancel_task_on_lock_loss)
        else:
            grant._cancel_bodies.clear()  # a grant that is kept keeps no client
        lost = None if grant._loss_code_and_reason() is None else grant._build_error_if_lost()
        is_ours_alone = False
        if self._has_cancelled:
            self._has_cancelled = False
            is_ours_alone = task.uncancel() <= self._cancelling_before
        if grant._state != "released":
            await self._client._release(grant)
        if lost is None:
            return
        if exc is None or (is_ours_alone and isinstance(exc, asyncio.CancelledError)):
            raise lost from exc
        log.warning("%s; and its body ended with %s", lost, type(exc).__name__)

    def __reduce__(
        self,
    ) -> tuple[type[Lock[G]], tuple[Acquirer, tuple[str, ...], LockOptions]]:
        if self._task is not None:
            raise TypeError(NOT_PICKLABLE_MESSAGE)
        return type(self), (self._client, self._keys, self._options)

    def __repr__(self) -> str:
        # Keys may be personal data: they are left out.
        state = "idle" if self._grant is None else repr(self._grant)
        return f"<Lock keys={len(self._keys)} {state}>"

    def _cancel_task_on_lock_loss(self) -> None:
        if self._is_block and self._task is not None and not self._has_cancelled:
            self._has_cancelled = True
            self._task.cancel("the lock was lost")
