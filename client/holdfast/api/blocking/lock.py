"""The blocking context manager that holds a lock while its block runs.

A thread cannot be cancelled. If the lock is lost, `on_lost` is called, `grant.remaining()` is 0.0, `grant.guard` and
`grant.progress` raise, and leaving the block raises `LockLost`.

Invariant: no call follows the grant, not even `cast`, until the lock's caller has it. A signal handler may raise whenever a Python
function starts or a C function returns, and would strand the lock. A return from one Python function to another runs no handler.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Never, Protocol

from holdfast.api.blocking.calling_task import (
    acts_for_task,
    find_blocking_call_site,
    find_blocking_origin,
)
from holdfast.locks.grant import NOT_PICKLABLE_MESSAGE, Grant
from holdfast.locks.lock import Lock, LockEntry, SharableLock
from holdfast.locks.options import Inherited, override_wait, refuse_acquire_arguments
from holdfast.runtime.blocks import GuardedBlock
from holdfast.runtime.docstrings import share_docstring
from holdfast.runtime.durations import Duration

if TYPE_CHECKING:
    from holdfast.api.blocking.driver import BlockingDriver
    from holdfast.api.blocking.loop_thread import LoopThread
    from holdfast.locks.options import LockOptions
    from holdfast.locks.sessions.hold import ClientHold
    from holdfast.runtime.contexts import ThreadHolderIdentity


class LockClientProtocol(Protocol):
    """The client operations that a blocking lock needs."""

    def _ensure_loop_thread(self) -> LoopThread: ...

    def _thread_holder(self) -> ThreadHolderIdentity: ...

    def _find_caller(self) -> object: ...


def prepare_caller(client: LockClientProtocol) -> tuple[BlockingDriver, ThreadHolderIdentity]:
    """Return the client's driver, and the calling thread's identity as a holder.

    The driver comes first, because the start of its thread resets the identities.
    """
    return client._ensure_loop_thread().driver, client._thread_holder()  # noqa: SLF001 - the client's interface for its locks


class BlockingEntry(LockEntry):
    """One use of a blocking lock object: a `with` block, or a call of `acquire()` and its release."""

    __slots__ = ("driver",)

    driver: BlockingDriver
    """The driver that has acquired the lock, and must release it."""
    hold: ClientHold
    block_caller: object

    def acquire(
        self, client: LockClientProtocol, keys: tuple[str, ...], options: LockOptions
    ) -> Any:
        """Acquire `keys` for this use, and return its grant. The mode of the lock decides which class the grant has."""
        self.driver, holder = prepare_caller(client)
        self.hold = hold = self.driver.acquire(keys, options, holder, self)
        if self.is_block:
            self.block_caller = hold.caller
        # This repeats `hold.find_grant`, because no call may follow the grant.
        reentries = hold.reentries
        if reentries is not None and self in reentries.grants:
            return reentries.grants[self]
        return hold.grant


@share_docstring(Lock)
class BlockingLock[G: Grant](SharableLock[BlockingEntry], GuardedBlock[BlockingEntry]):
    """A lock for `with`, created by `Client.lock`."""

    _truth_remedy = "it acquires nothing until it is entered; write `with client.lock(key):` or `if client.acquire_lock(key):`"
    _entry_type = BlockingEntry

    def __init__(
        self, client: LockClientProtocol, keys: tuple[str, ...], options: LockOptions
    ) -> None:
        self._client = client
        self._keys = keys
        self._options = options
        self._entries = {}

    @acts_for_task
    @share_docstring(Lock.acquire)
    def acquire(
        self,
        wait: Duration | Inherited | None = Inherited.FROM_LOCK,
        *refused: Never,
        **refused_keywords: Never,
    ) -> G:
        """Acquire the lock without a `with` block, and return its grant."""
        if refused or refused_keywords:
            refuse_acquire_arguments(refused, refused_keywords)
        origin = find_blocking_origin()
        try:
            options = override_wait(self._options, wait)
            entry = self._begin_acquire(origin, find_blocking_call_site())
            self._is_used = True
            return self._enter(entry, options)
        except BaseException:
            self._note_refusal(origin)
            raise

    @acts_for_task
    @share_docstring(Lock.release)
    def release(self, *, failed: bool = False) -> None:
        """Release the lock, from any thread."""
        origin, caller = find_blocking_origin(), self._find_caller()
        self._leave(self._prepare_release(origin, caller, failed=failed), None)

    def _find_caller(self) -> object:
        return self._client._find_caller()  # noqa: SLF001 - the client's interface for its locks

    def __enter__(self) -> G:
        entry = BlockingEntry()
        if self._is_used:
            entry.list_in_context()
        self._is_used = True
        return self._enter(entry, self._options)

    def _enter(self, entry: BlockingEntry, options: LockOptions) -> G:
        """Acquire the lock for `entry`, and record that use for the exit or the release."""
        grant: G = entry.acquire(self._client, self._keys, options)
        self._entries[entry] = None
        return grant

    def _find_use(self) -> BlockingEntry | None:
        return self._find_entry(self._find_caller)

    def _end_use(self, use: BlockingEntry | None, error: BaseException | None) -> None:
        if use is None:
            raise RuntimeError("the lock was not entered")
        del self._entries[use]
        if self._has_refused and use.is_block:  # only now, because no call may follow the grant
            self._forget_refusal(find_blocking_origin())
        use.driver.exit_block(use.hold, use, error)

    def _finish_use(self, use: BlockingEntry, error: BaseException | None) -> None:
        self._entries.pop(use, None)
        use.driver.finish_release(use.hold, use, error)

    def _leave(self, entry: BlockingEntry | None, error: BaseException | None) -> None:
        """End a use that the caller has chosen, as the exit of a block would."""
        try:
            self._end_use(entry, error)
        except BaseException:
            if entry is not None:
                self._finish_use(entry, error)
            raise

    def __reduce__(
        self,
    ) -> tuple[type[BlockingLock[G]], tuple[LockClientProtocol, tuple[str, ...], LockOptions]]:
        if self._entries:
            raise TypeError(NOT_PICKLABLE_MESSAGE)
        self._is_used = True
        return type(self), (self._client, self._keys, self._options)
