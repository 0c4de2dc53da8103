"""Bookkeeping of which task or thread holds which lock of a client.

A holder or caller is a task or an object that stands for a thread, compared by identity. A manual hold comes from `acquire_lock`
instead of a `with` block. This module sends no requests; a hold decides whether it is still valid.

Blocking callers add and remove holds while the event loop reads them, without a mutex. So every change can be repeated, and
every loop runs over a copy. These are only indexes: `handover.py` decides who owns a hold.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import weakref
from collections import deque
from typing import TYPE_CHECKING, Final, TypeVar

from holdfast.errors import LossCode, NotAcquired
from holdfast.grant import Grant, hold_of
from holdfast.options import AttemptOptions
from holdfast.results.locks import Holder
from holdfast.sessions.caller_requests import find_acquire_record, is_ended_by_close, is_remembered
from holdfast.sessions.context_holds import is_in_context
from holdfast.sessions.hold import MANUAL, ClientHold

if TYPE_CHECKING:
    from collections.abc import Sequence

    from holdfast.options import LockOptions
    from holdfast.sessions.caller_requests import AcquireRecord
    from holdfast.settings import Settings

log: logging.Logger = logging.getLogger("holdfast")

K = TypeVar("K")

LOST_REMEMBERED_MAX: Final = 100
"""The maximum number of loss reasons kept for later `release_lock` calls."""

REFUSALS_REMEMBERED_MAX: Final = 1000
"""The maximum number of refused keys kept for a release whose caller is unknown. A `finally` follows its refusal soon."""

LOGGED_LOCKS_MAX: Final = 3
"""The maximum number of locks listed in one log message."""

NOT_HELD_MESSAGE: Final = "this client does not hold it: it was released already, or never acquired"
NOT_HELD_AFTER_FORK_MESSAGE: Final = (
    "this process does not hold the lock; a forked child has none of its parent's locks"
)

HELD_BY_OTHER_CLIENT_MESSAGE: Final = (
    "this client does not hold it, but another client of this process does, and goes on renewing it; "
    "create one client for the program, and release a lock on the client that acquired it"
)
CLOSED_EARLY_MESSAGE: Final = (
    "this client does not hold it, and a client that did was closed, which ended the lock; any work since then has run without it, "
    "so keep one client open for the whole program"
)
REFUSED_CALLER_MESSAGE: Final = (
    "this client does not hold it, because the caller's acquire_lock failed; any work since then has run without the lock, "
    "so work and release only after True"
)
REPEATED_ACQUIRE_MESSAGE: Final = (
    "acquire_lock(%r) failed because the caller itself still holds the lock, which its next release_lock frees; "
    "if an earlier release is missing, write `with client.lock(key)`"
)
UNCLEAR_RELEASE_MESSAGE: Final = (
    "release_lock(%r) cannot tell whether its caller acquired the lock or was refused, and releases it. That is safe if your code "
    "releases only after acquire_lock has returned True; otherwise two workers may now run at once"
)

_client_ids: Final = itertools.count(1)
_registries: Final[set[weakref.ref[HoldRegistry]]] = set()
"""The hold registries of all clients. This is a plain set, because a `WeakSet` cannot be copied atomically."""


_finished_holders: Final[
    weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, dict[HoldRegistry, set[object]]]
] = weakref.WeakKeyDictionary()
"""The tasks and threads that finished during the current iteration of each event loop."""


class HoldRegistry:
    """The locks that one client holds.

    Most tasks and threads are in one `with` block at a time, so that block's lock is indexed only by its task or thread. This saves
    a tenth of a lock cycle's CPU time. Locks of nested blocks and of `acquire_lock` calls are also indexed by key.
    """

    def __init__(self) -> None:
        self.client: Final = next(_client_ids)
        """The number that identifies this client in acquire records."""
        self._holds: dict[ClientHold, bool] = {}
        self._first_blocks: dict[object, ClientHold] = {}
        # Several tasks can have shared holds of one key: by key, then by token.
        self._by_key: dict[str, dict[int, ClientHold]] = {}
        self._by_holder: dict[object, dict[int, ClientHold]] = {}
        self._tasks: weakref.WeakSet[asyncio.Task[object]] = weakref.WeakSet()
        self._lost: dict[str, str] = {}  # loss reasons by key
        self._refused_keys: deque[str] = deque(maxlen=REFUSALS_REMEMBERED_MAX)
        self._warnings: set[str] = set()
        _registries.add(weakref.ref(self, _registries.discard))

    def __len__(self) -> int:
        """Return the number of held keys."""
        return len({key for hold in list(self._holds) for key in hold.response.keys})

    @property
    def may_lend(self) -> bool:
        """Whether `find_lenders` can find anything."""
        return bool(self._by_key)

    def is_holding(self, holder: object) -> bool:
        """Return whether the task or thread `holder` holds any lock."""
        return holder in self._first_blocks or holder in self._by_holder

    def add(self, hold: ClientHold, user: object) -> None:
        """Register a newly granted lock. `user` is the block that acquired it, or `MANUAL` for `acquire_lock`. Idempotent."""
        if hold in self._holds:
            return
        self._holds[hold] = True
        if user is MANUAL or self._first_blocks.setdefault(hold.holder, hold) is not hold:
            self._add_to_indexes(hold)

    def _add_to_indexes(self, hold: ClientHold) -> None:
        _add_to_index(self._by_holder, hold.holder, hold)
        for key in hold.response.keys:
            _add_to_index(self._by_key, key, hold)

    def index_by_key(self, hold: ClientHold) -> None:
        """Add `hold` to the index by key, so that a lock that stays held after its block exits can still be found."""
        self._add_to_indexes(hold)
        if self._first_blocks.get(hold.holder) is hold:
            self._first_blocks.pop(hold.holder, None)
        if not hold.is_active:  # it was lost meanwhile
            self.unregister(hold)

    def finish_manual_acquire(
        self, hold: ClientHold, record: AcquireRecord, client: object
    ) -> None:
        """Link a lock from `acquire_lock` to `record` and `client`, and arrange a warning if its task ends without releasing it."""
        hold.record, record.token, hold.client = record, hold.token, client
        if self._lost:
            self._lost.pop(hold.response.keys[0], None)
        task = hold.caller
        if isinstance(task, asyncio.Task) and task not in self._tasks:
            # Once for each task: one that lives long may acquire a million times.
            self._tasks.add(task)
            if task is hold.holder:
                task.add_done_callback(self.warn_if_still_holding)
                return
            try:
                task.get_loop().call_soon_threadsafe(
                    task.add_done_callback, self.warn_if_still_holding
                )
            except RuntimeError:
                log.debug("a lock was acquired for a task whose event loop has closed")

    def note_refusal(self, record: AcquireRecord) -> None:
        """Record a failed `acquire_lock` call, so that a later `release_lock` by the refused caller can be recognised."""
        for key in record.keys:
            self._refused_keys.append(key)
            for hold in self.manual_holds_on(key):
                if hold.caller is record.caller() and is_in_context(hold):
                    self.warn_once(REPEATED_ACQUIRE_MESSAGE, key)

    def warn_once(self, message: str, key: str) -> None:
        """Warn of a likely misuse of a key, once per client and message, because a correct program may trigger the warning too."""
        if message not in self._warnings:
            self._warnings.add(message)
            log.warning("%s. This is logged once", message % (key,))

    def manual_grants(self) -> list[ClientHold]:
        """Return the locks that were taken with `acquire_lock` and are still held."""
        return [each for each in list(self._holds) if each.is_manual and each.remaining() > 0.0]

    def warn_if_still_holding(self, holder: object) -> None:
        """Schedule a warning if a finished task or thread still holds locks. Call it on the client's event loop.

        Holders that finish in the same loop iteration share one warning, across all clients.
        """
        loop = asyncio.get_running_loop()
        ended = _finished_holders.get(loop)
        if ended is None:
            ended = _finished_holders[loop] = {}
            loop.call_soon(_warn_of_unreleased_locks, loop)
        ended.setdefault(self, set()).add(holder)

    def find_manual_hold(self, key: str, caller: object) -> ClientHold | None:
        """Return the lock on `key` that `caller`, or the current `contextvars` context, took with `acquire_lock`, or None.

        Safe from any thread, because it reads an atomic copy of the key's holds.
        """
        if not (held := self.manual_holds_on(key)):
            return None
        record = find_acquire_record(self.client, key, caller)
        for hold in held:
            if record is not None and hold.token == record.token:
                if hold.caller is caller or not is_remembered(self.client, key, caller):
                    return hold
            elif hold.caller is caller and (
                # A thread of a pool may have acquired the lock for somebody else.
                isinstance(caller, asyncio.Task) or record is None or is_in_context(hold)
            ):
                return hold
        return None

    def find_hold_to_release(self, key: str | Grant, caller: object) -> ClientHold | str:
        """Return the hold that the caller's `release_lock(key)` should release, or the reason why there is none."""
        if isinstance(key, Grant):
            hold = hold_of(key)
            return hold if hold in self._holds else key.lost_reason or NOT_HELD_MESSAGE
        own = self.find_manual_hold(key, caller)
        # The context lists all of a thread's holds, so it is searched only if a refused caller could be meant.
        if own is not None and (
            isinstance(caller, asyncio.Task) or key not in self._refused_keys or is_in_context(own)
        ):
            return own
        held = self.manual_holds_on(key)
        record = find_acquire_record(self.client, key, caller)
        has_requested = own is None and (record or is_remembered(self.client, key, caller))
        if len(held) == 1 and not has_requested and self._may_take_over(key, held[0]):
            return held[0]
        if held:
            return (
                f"{describe_holder(held[0].caller)} holds the lock, and the caller's own acquire does not; to release "
                "another caller's lock, call release_lock with its grant"
            )
        reason = self._explain_missing_hold(key)
        is_refused = record is not None and record.token is None
        return REFUSED_CALLER_MESSAGE if is_refused and reason == NOT_HELD_MESSAGE else reason

    def _may_take_over(self, key: str, hold: ClientHold) -> bool:
        """Return whether `release_lock(key)` may release `hold` for a caller that has no recorded `acquire_lock` call.

        The caller may be releasing on behalf of the holder, which is allowed. Or its own acquire was refused and the record is
        gone, as after `to_thread(lambda: ...)`. The identity of the `key` string tells the two apart; if not, a warning is logged.
        """
        refused = [each for each in self._refused_keys.copy() if each == key]
        is_refused_string = any(each is key for each in refused)
        is_granted_string = hold.record is not None and hold.record.keys[0] is key
        if is_refused_string == is_granted_string and refused:
            self.warn_once(UNCLEAR_RELEASE_MESSAGE, key)
        return is_granted_string or not is_refused_string

    def _explain_missing_hold(self, key: str) -> str:
        for hold in [
            *self._first_blocks.copy().values(),
            *self._by_key.get(key, {}).copy().values(),
        ]:
            if key in hold.response.keys:
                return (
                    f"a block of {describe_holder(hold.caller)} holds the lock and releases it on exit; after "
                    "`lock.acquire()`, pass the grant to release_lock"
                )
        lost = self._lost.pop(key, None)
        return NOT_HELD_MESSAGE if lost is None else f"it was lost: {lost}"

    def manual_holds_on(self, key: str) -> list[ClientHold]:
        """Return the locks on `key` that were taken with `acquire_lock`."""
        found = self._by_key.get(key)
        if found is None:
            return []
        return [each for each in list(found.values()) if each.is_manual]

    def unregister(self, hold: ClientHold) -> bool:
        """Unregister a hold and return whether it was registered."""
        holder = hold.holder
        if self._first_blocks.get(holder) is hold:
            self._first_blocks.pop(holder, None)
        else:
            for key in hold.response.keys:
                _remove_from_index(self._by_key, key, hold)
            _remove_from_index(self._by_holder, holder, hold)
        hold.client = None
        if not self._holds.pop(hold, False):
            return False
        if MANUAL in hold.users and hold.state == "lost" and (loss := hold.find_loss()):
            self._remember_loss(hold.response.keys[0], loss[1])
            if hold.record is not None:
                hold.record.is_ended_by_close = loss[0] is LossCode.CLOSED
        for lender in hold.lenders:
            lender.session.leave_in_background(lender, hold)
        if hold.on_end is not None:
            hold.on_end(hold)
        return True

    def _remember_loss(self, key: str, reason: str) -> None:
        for oldest in list(self._lost)[: 1 - LOST_REMEMBERED_MAX]:
            self._lost.pop(oldest, None)
        self._lost[key] = reason

    def find_reenterable(
        self, keys: tuple[str, ...], options: LockOptions, holder: object
    ) -> ClientHold | None:
        """Return a lock that `holder` already holds on all of `keys` in the mode that `options` requests, or None."""
        for hold in self._valid_holds_of_holder(keys[0], holder):
            granted = hold.response
            is_same_mode = (granted.mode, granted.limit) == (options.mode, options.limit)
            if (
                is_same_mode
                and hold.users
                and is_in_context(hold)
                and set(keys) <= set(granted.keys)
            ):
                return hold
        return None

    def find_lenders(
        self, keys: tuple[str, ...], options: LockOptions, holder: object
    ) -> dict[str, ClientHold]:
        """Return, by key, the locks among `keys` that the caller's open database transaction holds and that a new call may reuse.

        The first key of a `once` call, which stores its result, is reused only if `options.enters_kept_hold` is set.
        """
        if not self.may_lend:
            return {}
        own: tuple[ClientHold, ...] = ()
        if isinstance(options, AttemptOptions):
            own = options.kept_holds
            if options.enters_kept_hold and own[0].remaining() > 0.0:
                return {keys[0]: own[0]}
            keys = keys[1:]
        return {
            key: hold
            for key in keys
            for hold in list(self._by_key.get(key, {}).values())
            if hold.is_only_kept
            and key != hold.response.keys[0]
            and hold.remaining() > 0.0
            and (hold in own or (hold.holder is holder and is_in_context(hold)))
        }

    def raise_if_self_deadlock(
        self, keys: tuple[str, ...], options: LockOptions, holder: object, settings: Settings
    ) -> None:
        """Raise `NotAcquired` if the holder would wait for its own lock. The cluster decides between two shared holds."""
        for key in keys:
            for hold in self._valid_holds_of_holder(key, holder):
                if hold.response.mode == options.mode == "shared":
                    continue
                message = f"{key!r} is held by the caller itself (a lock with reentrant=True can be entered again)"
                if hold.kept is not None and hold.is_only_kept:
                    if hold.kept.has_ended():
                        hold.session.leave_in_background(hold, hold.kept)
                        continue
                    if hold.caller is holder and not is_in_context(hold):
                        continue  # a thread of a pool, whose earlier caller commits on another thread
                    message = f"{key!r} is held until an open transaction of the caller ends; commit it or roll it back first"
                if not is_in_context(hold):
                    message = (
                        f"{key!r} is held by another caller on this thread ({describe_holder(hold.caller)}), for which the "
                        "blocking client cannot wait; under asyncio, use holdfast.connect and `await`"
                    )
                    if options.wait_seconds:
                        log.warning("the wait was skipped: %s", message)
                shown = Holder(
                    hold.token, None, settings.shown_owner, hold.response.mode, hold.remaining()
                )
                raise NotAcquired(message, keys=keys, code="held", holders=(shown,))

    def _valid_holds_of_holder(self, key: str, holder: object) -> list[ClientHold]:
        found = list(self._by_key.get(key, {}).values())
        if (first := self._first_blocks.get(holder)) is not None and key in first.response.keys:
            found.append(first)
        return [each for each in found if each.holder is holder and each.remaining() > 0.0]


def _add_to_index(index: dict[K, dict[int, ClientHold]], name: K, hold: ClientHold) -> None:
    while True:
        group = index.setdefault(name, {})
        group[hold.token] = hold
        if index.get(name) is group:  # otherwise another thread has just removed the empty group
            return


def _remove_from_index(index: dict[K, dict[int, ClientHold]], name: K, hold: ClientHold) -> None:
    group = index.get(name)
    if group is not None:
        group.pop(hold.token, None)
        if not group:
            index.pop(name, None)


def _warn_of_unreleased_locks(loop: asyncio.AbstractEventLoop) -> None:
    held = [
        hold
        for holds, holders in _finished_holders.pop(loop).items()
        for hold in holds.manual_grants()
        if hold.caller in holders
    ]
    if not held:
        return
    first = held[0]
    others = len({hold.caller for hold in held}) - 1
    log.warning(
        "%s%s has ended and still holds %s, renewed until release_lock(%r) is called or the client is closed; "
        "`with client.lock(...)` releases automatically",
        describe_holder(first.caller),
        f", like {others:,} more," if others else "",
        describe_grants(held),
        first.response.keys[0],
    )


def log_nothing_released(key: str | Grant, reason: str) -> None:
    """Log why `release_lock` returns False.

    Call it on the caller's thread, where a signal handler may have interrupted the logger while it held its lock.
    """
    if reason == NOT_HELD_MESSAGE and _is_held_by_any_client(key):
        reason = HELD_BY_OTHER_CLIENT_MESSAGE
    elif reason == NOT_HELD_MESSAGE and is_ended_by_close(key):
        reason = CLOSED_EARLY_MESSAGE
    argument = "a grant" if isinstance(key, Grant) else repr(key)
    log.warning("release_lock(%s) has released nothing: %s", argument, reason)


def _is_held_by_any_client(key: str | Grant) -> bool:
    if isinstance(key, Grant):
        return key.remaining() > 0.0
    registries = filter(None, (each() for each in _registries.copy()))
    return any(hold.remaining() > 0.0 for each in registries for hold in each.manual_holds_on(key))


def describe_grants(holds: Sequence[ClientHold]) -> str:
    """Format the first few holds and a count of the rest for a log message."""
    named = ", ".join(
        f"{hold.response.keys[0]!r} (token {hold.token})" for hold in holds[:LOGGED_LOCKS_MAX]
    )
    more = len(holds) - LOGGED_LOCKS_MAX
    return f"{named} and {more:,} more" if more > 0 else named


def describe_holder(holder: object) -> str:
    """Format the name of a task or thread for a log message."""
    if isinstance(holder, asyncio.Task):
        return f"task {holder.get_name()!r}"
    return f"thread {getattr(holder, 'name', '?')!r}"
