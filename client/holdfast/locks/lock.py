"""The async context manager that holds a lock while its block runs.

Invariant: entering the block returns a valid grant or raises. If the lock is lost while the body runs, the task is cancelled once
and the block raises `LockLost`. Other cancellations pass through unchanged, as with `asyncio.timeout`.
"""

from __future__ import annotations

import asyncio
import itertools
import operator
import weakref
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, Protocol

from holdfast.errors import LockLost
from holdfast.locks.grant import NOT_PICKLABLE_MESSAGE
from holdfast.locks.keys.templated_keys import find_template
from holdfast.locks.options import Inherited, override_wait
from holdfast.locks.sessions.callers import Origin, find_origin
from holdfast.locks.sessions.claim_tables import ObjectClaims
from holdfast.locks.sessions.claims import Claim
from holdfast.locks.sessions.context_holds import is_in_context
from holdfast.runtime.background import find_running_task
from holdfast.runtime.call_sites import CallSite, find_call_site
from holdfast.runtime.durations import Duration
from holdfast.runtime.forks import count_forks
from holdfast.runtime.mistakes import (
    ActsWhenUsed,
    begins_when_called,
    detect_unawaited_calls,
    refuse_plain_with,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterable

    from holdfast.locks.acquiring.core import ClientCore
    from holdfast.locks.grant import Grant
    from holdfast.locks.options import LockOptions
    from holdfast.locks.sessions.hold import ClientHold


ENDED_ACQUIRES_MAX: Final = 1_000
"""The number of completed or forgotten acquires of one lock object for whose `release()` their acquirers may still come."""
LISTED_ENTRIES_MAX: Final = 256
_listed: Final[ContextVar[tuple[weakref.ref[LockEntry], ...]]] = ContextVar(
    "holdfast locks", default=()
)
"""This context's latest blocks of lock objects that may be shared, newest first. A task under `asyncio.shield` inherits them."""


class CoreProvider(Protocol):
    """The part of the asynchronous client that a `Lock` uses."""

    def _current_core(self) -> ClientCore: ...


class LockEntry:
    """One use of a lock object, from its acquire to its release. It is the user of its hold."""

    __slots__ = (
        "__weakref__",
        "_releases",
        "block_caller",
        "calling_task",
        "cancelling_before",
        "claim",
        "has_cancelled",
        "hold",
        "is_block",
        "is_reserved",
        "outer_read",
        "task",
    )

    hold: ClientHold
    task: asyncio.Task[object]
    cancelling_before: int

    def __init__(self, claim: Claim | None = None) -> None:
        """Create the use of a block, or with a `claim` that of a call of `acquire()`."""
        self.claim: Final = claim
        self.is_block: Final = claim is None
        if claim is not None:
            claim.find_entry, self._releases = weakref.ref(self), itertools.count()
        self.has_cancelled: bool = False
        self.is_reserved: bool = False
        self.block_caller: object = None
        """The task or thread of a blocking `with`. Its hold forgets the caller if the block releases it early."""
        self.calling_task: object = None
        """Until an `acquire()` has run, perhaps in a temporary task: the task that has called it."""
        self.outer_read: ClientHold | None = None
        """Until a reader's `acquire()` has run, perhaps in a temporary task: a shared lock of its calling task."""

    @property
    def is_open(self) -> bool:
        """False if this entry came from `acquire()`, and the program has released its lock with `release_lock(grant)`."""
        return self.is_block or self in self.hold.users

    def reserve(self) -> bool:
        """Return True to only one of the calls of `release()` that choose this acquire at the same time."""
        self.is_reserved = True
        return next(self._releases) == 0

    def is_of(self, caller: object) -> bool:
        """Return whether the task or thread `caller` has acquired this use's lock."""
        return self.hold.caller is caller or self.block_caller is caller

    def undo_cancellation(self) -> bool:
        """Take back the cancellation of `cancel_task`, and return whether that was the task's only one. Call this once."""
        return self.has_cancelled and self.task.uncancel() <= self.cancelling_before

    def cancel_task(self) -> None:
        """Cancel the body of an `async with` block, because its lock is lost."""
        if self.is_block and not self.has_cancelled:
            self.has_cancelled = True
            self.task.cancel("the lock was lost")

    def list_in_context(self) -> None:
        """List this block in the caller's context, where its exit finds it. Only a lock object that may be shared needs that."""
        listed = _listed.get()[:LISTED_ENTRIES_MAX]
        earlier = [each for each in listed if each() not in (None, self)]
        _listed.set((weakref.ref(self), *earlier))


class SharableLock[E: LockEntry](ActsWhenUsed):
    """The base class of the blocking and asynchronous lock objects, which any number of tasks and threads may share."""

    _entry_type: type[E]
    _entries: dict[E, None]
    _keys: tuple[str, ...]
    _options: LockOptions
    _prune_at = 0
    _has_refused = False

    def _find_entry(self, find_caller: Callable[[], object]) -> E | None:
        """Return the use that the caller's block ends: its own innermost one, or else the oldest, begun on another thread."""
        # The copy is counted again, because another thread may enter meanwhile.
        if len(self._entries) == 1 and len(entries := [*self._entries]) == 1:
            return entries[0]
        caller = find_caller()
        if (own := self._find_own_block(caller)) is not None:
            return own
        entries = [each for each in list(self._entries) if each.is_open]
        # The block may have released its lock, and acquired it again.
        for entry in reversed(entries):
            if entry.is_of(caller):
                return entry
        entries.sort(key=lambda each: not (each.is_block and is_in_context(each.hold)))
        return entries[0] if entries else next(iter(list(self._entries)), None)

    def _find_own_block(self, caller: object) -> E | None:
        for reference in _listed.get():
            # A blocking block may have begun in a copy of its caller's context, so an inherited one proves nothing.
            entry = reference()
            if not (isinstance(entry, self._entry_type) and entry in self._entries):
                continue
            if entry.hold.record is None or entry.is_of(caller):
                return entry
        for entry in reversed(list(self._entries)):
            is_own = entry.is_block and entry.is_of(caller)
            if is_own and (isinstance(caller, asyncio.Task) or is_in_context(entry.hold)):
                return entry
        return None

    def _get_claims(self) -> ObjectClaims:
        """Return the object's claims in this process. Most objects serve only a block, so the table is created on demand."""
        tables: dict[int, ObjectClaims] = vars(self).setdefault("_claims_by_fork", {})
        forks, is_exclusive = count_forks(), self._options.mode == "exclusive"
        return tables.get(forks) or tables.setdefault(
            forks, ObjectClaims(is_exclusive=is_exclusive)
        )

    def _begin_acquire(self, origin: Origin, site: CallSite | None) -> E:
        """Create the use of a call of `acquire()`."""
        if len(self._entries) >= self._prune_at:
            self._forget_ended_acquires()
        return self._entry_type(Claim(self._get_claims(), self._keys, origin, site))

    def _forget_ended_acquires(self) -> None:
        room = ENDED_ACQUIRES_MAX
        for entry in reversed(list(self._entries)):
            if entry.claim is not None and not entry.claim.table.has(entry.claim):
                room -= entry.is_open
                if room < 0 or not entry.is_open:
                    self._entries.pop(entry, None)
        self._prune_at = 2 * len(self._entries)

    def _note_refusal(self, origin: Origin) -> None:
        self._has_refused = True
        for caller in origin.own:
            caller.note_failure(self._get_claims().scope, self._keys[:1])

    def _forget_refusal(self, origin: Origin) -> None:
        """Let a caller whose block has got the lock release other callers' uses again."""
        for caller in origin.own:
            caller.note_grant(self._get_claims().scope, self._keys[:1])

    def _prepare_release(self, origin: Origin, caller: object, *, failed: bool) -> E | None:
        """Return the use that `release` ends: the caller's own newest acquire, or else a lost one, or else the oldest.

        Only if there is none, it is the caller's own block. Raise `RuntimeError` if the caller's acquire failed, and it has no use.
        """
        claims = self._get_claims()
        entry = self._reserve_own_acquire(claims, origin)
        is_refused = entry is None and origin.has_no_lock(claims.scope, self._keys[0])
        if entry is None and not is_refused:
            entry = self._reserve_other_acquire(claims)
        entry = entry or self._find_own_block(caller)
        if entry is None and is_refused:
            raise RuntimeError(
                "the caller's acquire of this lock object failed, so it has nothing to release"
            )
        entry = entry or self._find_leftover_acquire()
        if failed and entry is not None and entry.is_open:
            entry.hold.mark_failed()
        return entry

    def _reserve_own_acquire(self, claims: ObjectClaims, origin: Origin) -> E | None:
        uses: Iterable[object]
        if self._options.mode == "exclusive":
            uses = reversed(list(self._entries))
        else:
            uses = map(operator.call, reversed(claims.list_own_uses(origin)))
        for entry in uses:
            if not (isinstance(entry, self._entry_type) and entry in self._entries):
                continue
            is_own = entry.claim is not None and origin.is_among(entry.claim.acquirers)
            if is_own and entry.is_open and entry.reserve():
                return entry
        return None

    def _reserve_other_acquire(self, claims: ObjectClaims) -> E | None:
        """Reserve another caller's use. If other threads take the listed ones first, a newer one may be left, so look again."""
        missed: set[tuple[Claim, bool]] = set()
        while True:
            count_before = len(missed)
            for claim in claims.list_for_release():
                entry = claim.find_entry()
                if (
                    isinstance(entry, self._entry_type)
                    and entry in self._entries
                    and entry.reserve()
                ):
                    if (reentries := entry.hold.reentries) is not None:
                        others = [it for it in list(self._entries) if it is not entry and it.claim]
                        reentries.note_release_by_other(others)
                    return entry
                # A use whose acquire has not returned yet can be missed once more, as a taken one.
                missed.add((claim, isinstance(entry, self._entry_type) and entry.is_reserved))
            if len(missed) == count_before:
                return None

    def _find_unreleased_acquire(self) -> E | None:
        """Return the oldest acquire of this process for which `release` has not been called, and an open one if there is any."""
        claims = self._get_claims()
        acquires = [it for it in list(self._entries) if it.claim and it.claim.table is claims]
        return max(acquires, key=lambda each: each.is_open, default=None)

    def _find_leftover_acquire(self) -> E | None:
        """Return an acquire whose release was interrupted, or else one that has ended by its grant or in the parent process."""
        acquires = [each for each in list(self._entries) if not each.is_block]
        return max(acquires, key=lambda each: each.hold.is_active and each.is_open, default=None)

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
class Lock[G: Grant](SharableLock[LockEntry]):
    """A lock for `async with`, created by `AsyncClient.lock`.

    Any number of callers may share the object. Each of them acquires the lock anew.
    """

    _truth_remedy = (
        "it acquires nothing until it is entered; write `async with client.lock(key):` or "
        "`if await client.acquire_lock(key):`"
    )
    _entry_type = LockEntry
    _queued_seconds = 0.0
    """For the lock of a decorated call: the measured time for which that call has queued before the lock was created."""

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

        If the lock is lost, the caller is not interrupted: `on_lost` is called and `release` raises `LockLost`. Until that
        release, an exclusive lock object grants no further `acquire`.

        Args:
            wait: Seconds to wait in this call, instead of the lock's `wait`. 0 does not wait, and None waits without limit.

        Returns:
            The grant.

        Raises:
            NotAcquired: The lock was not granted within `wait`.
            ValueError: `wait` is invalid.
        """
        # The caller is noted now, because `asyncio.wait_for` may run the rest in a task of its own.
        caller = find_running_task()
        origin = find_origin(caller)
        entry = self._begin_acquire(origin, find_call_site())
        if caller is not None and self._options.is_reader:
            holds = self._client._current_core().holds  # noqa: SLF001 - the client's interface for its locks
            entry.outer_read = holds.find_read_to_enter(self._keys, caller)
        return self._acquire(caller, origin, entry, wait)

    async def _acquire(
        self, caller: object, origin: Origin, entry: LockEntry, wait: Duration | Inherited | None
    ) -> G:
        task = asyncio.current_task()
        if task is not caller and entry.claim is not None:
            entry.claim.add_acquirers(find_origin(task))
        caller = entry.calling_task = caller or task
        try:
            grant = await self.__aenter__(entry, override_wait(self._options, wait))
        except BaseException:
            self._note_refusal(origin)
            raise
        finally:
            entry.outer_read = entry.calling_task = None
        if caller is not task and entry.hold.holder is task:
            self._client._current_core().holds.give_to_caller(entry.hold, caller)  # noqa: SLF001 - as above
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
        caller = find_running_task()
        return self._release(find_origin(caller), caller, failed=failed)

    async def _release(self, origin: Origin, caller: object, *, failed: bool) -> None:
        entry = self._prepare_release(origin, caller or asyncio.current_task(), failed=failed)
        if entry is None:
            raise RuntimeError("the lock was not entered")
        await self.__aexit__(None, None, None, entry)

    def _begin_block(self) -> LockEntry:
        entry = LockEntry()
        if self._is_used:
            entry.list_in_context()
        return entry

    async def __aenter__(
        self,
        entry: LockEntry | None = None,
        options: LockOptions | None = None,
    ) -> G:
        options = options or self._options
        entry = entry or self._begin_block()
        self._is_used = True
        core = self._client._current_core()  # noqa: SLF001 - the client's interface for its locks
        task = core.loop.bind_and_get_task()
        if task is None:
            raise RuntimeError("a lock is entered in a task")
        entry.task = task
        if (watch := core.holds.prepare_use(self._keys, options)) is not None:
            await watch.check_asynchronous_acquire()
        queued = self._queued_seconds
        if not core.requester.admission.places.has_room():
            template = find_template(self._keys)
            queued += await core.acquirer.wait_for_free_place(options.wait_seconds, template)
        entry.hold = await core.acquirer.acquire(
            self._keys, options, task, entry, entry.cancel_task, None, entry.outer_read, queued
        )
        try:
            self._entries[entry] = None
            entry.cancelling_before = task.cancelling()
            if self._has_refused and entry.is_block:
                self._forget_refusal(find_origin(task))
            if watch is not None:
                await watch.begin_asynchronously(entry.hold, entry, entry.calling_task or task)
                entry.hold.raise_if_lost()  # a reload of objects may outlast the lock
            return entry.hold.find_grant(entry)  # type: ignore[no-any-return]  # the mode of the lock decides which class it has
        except BaseException as error:  # from a signal handler, or from reloading objects
            self._entries.pop(entry, None)
            loss = entry.hold.find_loss()
            entry.hold.give_back(entry)
            entry.hold.session.clean_up(entry.hold)
            if loss is not None and (entry.undo_cancellation() or isinstance(error, LockLost)):
                raise entry.hold.build_loss_error(loss) from error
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
            is_ours_alone = entry.has_cancelled and entry.undo_cancellation()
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
