"""The async context manager that holds a lock while its block runs.

Invariant: entering the block returns a valid grant or raises. If the lock is lost while the body runs, the task is cancelled once
and the block raises `LockLost`. Other cancellations pass through unchanged, as with `asyncio.timeout`.
"""

from __future__ import annotations

import asyncio
import weakref
from typing import TYPE_CHECKING, Generic, Protocol, TypeVar

from holdfast.grant import NOT_PICKLABLE_MESSAGE
from holdfast.runtime.mistakes import ActsWhenUsed, guard_unawaited_calls, refuse_plain_with

if TYPE_CHECKING:
    from holdfast.grant import Grant
    from holdfast.locking.core import ClientCore
    from holdfast.options import LockOptions
    from holdfast.sessions.hold import ClientHold

G = TypeVar("G", bound="Grant")


class CoreProvider(Protocol):
    """The part of the asynchronous client that a `Lock` uses."""

    def _current_core(self) -> ClientCore: ...


class SingleUserLock(ActsWhenUsed):
    """The base class of the blocking and asynchronous lock objects. Only one task or thread may use a lock object at a time."""

    _refused: weakref.WeakSet[object] | None = None

    def _note_refusal(self, caller: object) -> None:
        if self._refused is None:
            self._refused = weakref.WeakSet()
        self._refused.add(caller)

    def _check_release(self, caller: object, user: object) -> None:
        """Raise `RuntimeError` if `caller` failed to acquire this lock object and now tries to release it while `user` holds it."""
        if user is not None and caller is not user and caller in (self._refused or ()):
            raise RuntimeError(
                "the caller's acquire of this lock object failed, so it has nothing to release; make one for each block"
            )


@guard_unawaited_calls
class Lock(SingleUserLock, Generic[G]):
    """A lock for `async with`, created by `AsyncClient.lock`.

    The object can be reused after its block has ended, but not by two blocks at once.
    """

    _truth_remedy = (
        "it acquires nothing until it is entered; write `async with client.lock(key):` or "
        "`if await client.acquire_lock(key):`"
    )

    def __init__(self, client: CoreProvider, keys: tuple[str, ...], options: LockOptions) -> None:
        self._client = client
        self._keys = keys
        self._options = options
        self._task: asyncio.Task[object] | None = None  # from when it asks until it leaves
        self._hold: ClientHold | None = None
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
        try:
            grant = await self.__aenter__()
        except BaseException:
            self._note_refusal(asyncio.current_task())
            raise
        self._is_block = False
        return grant

    async def release(self, *, failed: bool = False) -> None:
        """Release the lock, from any task.

        Args:
            failed: Whether to record a failed hold, which keeps its checkpoint.

        Raises:
            LockLost: The lock was lost while it was held.
            RuntimeError: The lock was not acquired, or the caller's own acquire failed.
        """
        self._check_release(asyncio.current_task(), self._task)
        if failed and self._hold is not None:
            self._hold.mark_failed()
        self._is_block = True
        await self.__aexit__(None, None, None)

    async def __aenter__(self) -> G:
        self._is_used = True
        if self._task is not None:
            raise RuntimeError("this lock object is in use; make one for each block")
        core = self._client._current_core()  # noqa: SLF001 - the client's interface for its locks
        task = core.loop.bind_and_get_task()
        if task is None:
            raise RuntimeError("a lock is entered in a task")
        self._task = task
        try:
            if core.requester.admission.places.free <= 0:
                await core.acquirer.wait_while_crowded()
            hold = self._hold = await core.acquirer.acquire(
                self._keys, self._options, task, self, self._cancel_task_on_lock_loss
            )
        except BaseException:
            self._task = None
            raise
        self._cancelling_before = task.cancelling()
        return hold.grant  # type: ignore[return-value]  # the mode of the lock decides which class it has

    async def __aexit__(self, exc_type: object, exc: BaseException | None, tb: object) -> None:
        hold, task = self._hold, self._task
        if hold is None or task is None:
            raise RuntimeError("the lock was not entered")
        self._hold = self._task = None
        loss = hold.find_loss()
        is_ours_alone = False
        if self._has_cancelled:
            self._has_cancelled = False
            is_ours_alone = task.uncancel() <= self._cancelling_before
        if hold.leave(self, exc) and hold.session.prepare_release(hold):
            await hold.session.send_release(hold)
        if loss is None:
            return
        if is_ours_alone and isinstance(exc, asyncio.CancelledError):
            raise hold.build_loss_error(loss) from exc
        hold.report_loss_at_exit(loss, exc)

    if not TYPE_CHECKING:  # a type checker must go on refusing `with`

        def __enter__(self):
            refuse_plain_with("lock")

        __exit__ = None

    def __reduce__(
        self,
    ) -> tuple[type[Lock[G]], tuple[CoreProvider, tuple[str, ...], LockOptions]]:
        if self._task is not None:
            raise TypeError(NOT_PICKLABLE_MESSAGE)
        self._is_used = True
        return type(self), (self._client, self._keys, self._options)

    def __repr__(self) -> str:
        # Keys may be personal data: they are left out.
        state = "idle" if self._hold is None else repr(self._hold.grant)
        return f"<Lock keys={len(self._keys)} {state}>"

    def _cancel_task_on_lock_loss(self) -> None:
        if self._is_block and self._task is not None and not self._has_cancelled:
            self._has_cancelled = True
            self._task.cancel("the lock was lost")
