"""The async context manager that holds a lock while its block runs.

Invariant: entering the block returns a valid grant or raises. If the lock is lost while the body runs, the task is cancelled once
and the block raises `LockLost`. Other cancellations pass through unchanged, as with `asyncio.timeout`.
"""

from __future__ import annotations

import asyncio
import weakref
from contextvars import ContextVar
from itertools import takewhile
from typing import TYPE_CHECKING, Any, Final, Protocol

from holdfast.grant import NOT_PICKLABLE_MESSAGE
from holdfast.options import Inherited, override_wait
from holdfast.runtime.background import find_running_task
from holdfast.runtime.durations import Duration
from holdfast.runtime.mistakes import (
    ActsWhenUsed,
    begins_when_called,
    detect_unawaited_calls,
    refuse_plain_with,
)
from holdfast.sessions.evidence import find_job_of
from holdfast.sessions.ownership import is_in_context

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from holdfast.grant import Grant
    from holdfast.locking.core import ClientCore
    from holdfast.options import LockOptions
    from holdfast.sessions.hold import ClientHold


LISTED_ENTRIES_MAX: Final = 256
_listed: Final[ContextVar[tuple[weakref.ref[LockEntry], ...]]] = ContextVar(
    "holdfast locks", default=()
)
"""This context's latest uses of lock objects that may be shared, newest first. A task under `asyncio.shield` inherits them."""


class CoreProvider(Protocol):
    """The part of the asynchronous client that a `Lock` uses."""

    def _current_core(self) -> ClientCore: ...


class LockEntry:
    """One use of a lock object, from its acquire to its release. It is the user of its hold."""

    __slots__ = (
        "__weakref__",
        "block_caller",
        "cancelling_before",
        "driver",
        "has_cancelled",
        "hold",
        "is_block",
        "outer_read",
        "task",
    )

    hold: ClientHold
    driver: Any
    """The driver of a blocking client."""
    task: asyncio.Task[object]
    cancelling_before: int

    def __init__(self, is_block: bool = True) -> None:
        self.is_block: bool = is_block
        self.has_cancelled: bool = False
        self.block_caller: object = None
        """The task or thread of a blocking `with`. Its hold forgets the caller if the block releases it early."""
        self.outer_read: ClientHold | None = None
        """Until a reader's `acquire()` has run, perhaps in a temporary task: a shared lock of its calling task."""

    @property
    def is_open(self) -> bool:
        """False if this entry came from `acquire()`, and the program has released its lock with `release_lock(grant)`."""
        return self.is_block or self in self.hold.users

    @property
    def is_guessed(self) -> bool:
        """Whether `release_lock` has ended this use by a shared grant, which may have meant another use."""
        return self.hold.reentries is not None and self.hold.reentries.is_guessed(self)

    def is_of(self, caller: object) -> bool:
        """Return whether the task or thread `caller` has acquired this use's lock."""
        return self.hold.caller is caller or self.block_caller is caller

    def cancel_task(self) -> None:
        """Cancel the body of an `async with` block, because its lock is lost."""
        if self.is_block and not self.has_cancelled:
            self.has_cancelled = True
            self.task.cancel("the lock was lost")


def _list_in_context(entry: LockEntry) -> LockEntry:
    earlier = [each for each in _listed.get()[:LISTED_ENTRIES_MAX] if each() not in (None, entry)]
    _listed.set((weakref.ref(entry), *earlier))
    return entry


class SharableLock(ActsWhenUsed):
    """The base class of the blocking and asynchronous lock objects, which any number of tasks and threads may share."""

    _entries: dict[LockEntry, None]
    _keys: tuple[str, ...]
    _refused: weakref.WeakSet[object] | None = None
    _prune_at = 0

    def _list_entry(self, is_block: bool) -> LockEntry:
        """Create a `LockEntry` and record it in the caller's context, so that the release finds it among other callers' entries."""
        if not is_block and len(self._entries) >= self._prune_at:
            self._forget_released()
        return _list_in_context(LockEntry(is_block))

    def _find_entry(
        self, find_caller: Callable[[], object], is_block: bool = True
    ) -> LockEntry | None:
        """Return the use that the caller ends: its own innermost one, or else the oldest, which was begun on another thread."""
        # The copy is counted again, because another thread may enter meanwhile.
        if len(self._entries) == 1 and len(entries := [*self._entries]) == 1:
            return entries[0]
        caller = find_caller()
        for reference in _listed.get():
            if (
                (entry := reference())
                and entry in self._entries
                and (entry.is_block or not is_block)
            ):
                # A blocking acquire may have run in a copy of its caller's context, so an inherited use proves nothing.
                is_own = entry.hold.record is None or entry.is_of(caller)
                if is_own and entry.is_open:
                    return entry
        entries = list(self._entries)
        for entry in reversed(entries):
            is_own = entry.is_of(caller) and entry.is_open
            if is_own and (isinstance(caller, asyncio.Task) or is_in_context(entry.hold)):
                return entry
        for entry in () if is_block else reversed(entries):
            if entry.is_of(caller) and entry.is_guessed:
                return entry
        for entry in entries:
            if entry.is_open and is_in_context(entry.hold):
                return entry
        return max(entries, key=lambda each: each.is_open, default=None)

    def _forget_released(self) -> None:
        for entry in list(self._entries):
            if not (entry.is_open or entry.is_guessed):
                self._entries.pop(entry, None)
        self._prune_at = 2 * len(self._entries)

    def _note_refusal(self, caller: object) -> None:
        if self._refused is None:
            self._refused = weakref.WeakSet()
        self._refused.add(caller)

    def _forget_refusal(self, caller: object) -> bool:
        """Let `caller` release other callers' uses again. Return whether its last acquire had failed."""
        if self._refused is None or caller not in self._refused:
            return False
        self._refused.discard(caller)
        return True

    def _prepare_release(self, caller: object, *, failed: bool) -> LockEntry | None:
        """Return the use that `release` ends. Raise `RuntimeError` if the acquire of `caller` failed, and the use is another's."""
        if (entry := self._find_entry(lambda: caller, is_block=False)) is None:
            return None
        if caller is not entry.hold.caller and caller in (self._refused or ()):
            raise RuntimeError(
                "the caller's acquire of this lock object failed, so it has nothing to release"
            )
        stale = self._find_stale_entry(entry, caller)
        if stale is not None or (entry.hold.state == "lost" and not entry.is_of(caller)):
            entry = stale or entry
            self._report_if_left_held(entry)
        hold = entry.hold
        if hold.reentries is not None:
            if (meant := hold.reentries.take_back_guess(entry)) is not None:
                hold.enter(entry)  # so that the release goes on as any other
                hold.leave(meant)
            if caller is not hold.caller:
                others = [it for it in list(self._entries) if it is not entry and not it.is_block]
                hold.reentries.note_release_by_other(others)
        if failed:
            hold.mark_failed()
        return entry

    def _report_if_left_held(self, stale: LockEntry) -> None:
        """Have the exclusive locks after `stale` logged if they stay held, because a release may have meant one of them."""
        for entry in list(self._entries):
            if entry.hold is not stale.hold and entry.hold.response.mode == "exclusive":
                entry.hold.schedule_report(is_after_loss=True)

    def _find_stale_entry(self, found: LockEntry, caller: object) -> LockEntry | None:
        """Return an unreleased use whose lock has ended, if `found` is the caller's only because a pool has reused its thread."""
        job = find_job_of(found.hold)
        if job is None or len(self._entries) == 1 or not job.has_left_its_context():
            return None
        earlier = takewhile(lambda each: each is not found, list(self._entries))
        for entry in earlier:
            if isinstance(caller, asyncio.Task) and not entry.is_of(caller):
                continue  # the task tells the two apart
            # The store's grant of an exclusive lock proves the loss before a renewal reports it.
            is_superseded = found.hold.response.mode == "exclusive" and entry.hold is not found.hold
            if entry.is_open and (is_superseded or entry.hold.state == "lost"):
                return entry
        return None

    if not TYPE_CHECKING:  # a type checker must go on refusing a lock as a decorator

        def __call__(self, *args, **kwargs):
            """Refuse to decorate. Without arguments, return the lock, for a program that takes any callable for a factory."""
            if args or kwargs:
                raise TypeError(
                    "a lock is not a decorator: write `@client.locked(key)`, which takes the same options. "
                    "For a shared lock add mode='shared', and for a semaphore also limit="
                )
            return self

    def __repr__(self) -> str:
        # Keys may be personal data: they are left out.
        state = ", ".join(repr(each.hold.grant) for each in list(self._entries)) or "idle"
        return f"<{type(self).__name__} keys={len(self._keys)} {state}>"


@detect_unawaited_calls
class Lock[G: Grant](SharableLock):
    """A lock for `async with`, created by `AsyncClient.lock`.

    Any number of callers may share the object. Each of them acquires the lock anew.
    """

    _truth_remedy = (
        "it acquires nothing until it is entered; write `async with client.lock(key):` or "
        "`if await client.acquire_lock(key):`"
    )

    def __init__(self, client: CoreProvider, keys: tuple[str, ...], options: LockOptions) -> None:
        self._client = client
        self._keys = keys
        self._options = options
        self._entries = {}

    @begins_when_called
    def acquire(
        self, wait: Duration | Inherited | None = Inherited.FROM_LOCK
    ) -> Coroutine[Any, Any, G]:
        """Acquire the lock without a block.

        If the lock is lost, the caller is not interrupted: `on_lost` is called and `release` raises `LockLost`.

        Args:
            wait: Seconds to wait in this call, instead of the lock's `wait`. 0 does not wait, and None waits without limit.

        Returns:
            The grant.

        Raises:
            NotAcquired: The lock was not granted within `wait`.
            ValueError: `wait` is invalid.
        """
        # The caller is noted now, because `asyncio.wait_for` may run the rest in a task of its own.
        caller, entry = find_running_task(), self._list_entry(is_block=False)
        if caller is not None and self._options.is_reader:
            holds = self._client._current_core().holds  # noqa: SLF001 - the client's interface for its locks
            entry.outer_read = holds.find_read_to_enter(self._keys, caller)
        return self._acquire(caller, entry, wait)

    async def _acquire(
        self, caller: object, entry: LockEntry, wait: Duration | Inherited | None
    ) -> G:
        task = asyncio.current_task()
        caller = caller or task
        try:
            _list_in_context(entry)  # this may be another task
            grant = await self.__aenter__(entry, override_wait(self._options, wait))
        except BaseException:
            self._note_refusal(caller)
            raise
        finally:
            entry.outer_read = None
        if caller is not task and entry.hold.holder is task:
            self._client._current_core().holds.give_to_caller(entry.hold, caller)  # noqa: SLF001 - as above
        self._forget_refusal(caller)
        return grant

    @begins_when_called
    def release(self, *, failed: bool = False) -> Coroutine[Any, Any, None]:
        """Release the lock, from any task.

        Args:
            failed: Whether to record a failed hold, which keeps its checkpoint.

        Raises:
            LockLost: The lock was lost while it was held.
            RuntimeError: The lock was not acquired, or the caller's own acquire failed.
        """
        return self._release(find_running_task(), failed=failed)

    async def _release(self, caller: object, *, failed: bool) -> None:
        entry = self._prepare_release(caller or asyncio.current_task(), failed=failed)
        await self.__aexit__(None, None, None, entry)

    async def __aenter__(
        self,
        entry: LockEntry | None = None,
        options: LockOptions | None = None,
        is_block: bool = True,
    ) -> G:
        options = options or self._options
        entry = entry or (self._list_entry(is_block) if self._is_used else LockEntry(is_block))
        self._is_used = True
        core = self._client._current_core()  # noqa: SLF001 - the client's interface for its locks
        task = core.loop.bind_and_get_task()
        if task is None:
            raise RuntimeError("a lock is entered in a task")
        entry.task = task
        if not core.requester.admission.places.has_room():
            await core.acquirer.wait_for_free_place(options.wait_seconds)
        entry.hold = await core.acquirer.acquire(
            self._keys, options, task, entry, entry.cancel_task, None, entry.outer_read
        )
        try:
            self._entries[entry] = None
            entry.cancelling_before = task.cancelling()
            if self._refused is not None:
                self._forget_refusal(task)
            return entry.hold.find_grant(entry)  # type: ignore[no-any-return]  # the mode of the lock decides which class it has
        except BaseException:  # from a signal handler
            self._entries.pop(entry, None)
            entry.hold.give_back(entry)
            entry.hold.session.clean_up(entry.hold)
            raise

    async def __aexit__(
        self,
        exc_type: object,
        exc: BaseException | None,
        tb: object,
        entry: LockEntry | None = None,
    ) -> None:
        try:
            if (entry := entry or self._find_entry(asyncio.current_task)) is None:
                raise RuntimeError("the lock was not entered")
            del self._entries[entry]
            hold = entry.hold
            loss = hold.find_loss()
            is_ours_alone = entry.has_cancelled and entry.task.uncancel() <= entry.cancelling_before
            must_release = hold.leave(entry, exc) and hold.session.prepare_release(hold)
            if must_release and not await hold.session.send_release(hold):
                loss = loss or hold.find_loss_at_release()
        except GeneratorExit, asyncio.CancelledError:
            raise  # only in `send_release`, which has handled it
        except BaseException:  # from a signal handler
            if (entry := entry or self._find_entry(asyncio.current_task)) is not None:
                self._entries.pop(entry, None)
                if entry.hold.leave(entry, exc):
                    entry.hold.session.clean_up(entry.hold)
            raise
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
        if self._entries:
            raise TypeError(NOT_PICKLABLE_MESSAGE)
        self._is_used = True
        return type(self), (self._client, self._keys, self._options)
