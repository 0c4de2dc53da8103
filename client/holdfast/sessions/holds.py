"""Bookkeeping of which task or thread holds which lock of a client.

A holder is a task or an object that stands for a thread, compared by identity. A manual hold comes from `acquire_lock`
instead of a `with` block. This module sends no requests; the grant decides whether a hold is still valid.

Blocking callers add and remove holds while the event loop reads them, without a mutex (`blocking/driver.py`). So every change
can be repeated, and every loop runs over a copy.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import threading
import weakref
from typing import TYPE_CHECKING, Final, TypeVar

from holdfast.errors import NotAcquired
from holdfast.grant import Grant
from holdfast.results.locks import Holder
from holdfast.sessions.caller_requests import find_acquire_record

if TYPE_CHECKING:
    from collections.abc import Sequence

    from holdfast.options import LockOptions

log: logging.Logger = logging.getLogger("holdfast")

K = TypeVar("K")

LOST_REMEMBERED_MAX: Final = 100
"""The maximum number of loss reasons kept for later `release_lock` calls."""

LOGGED_LOCKS_MAX: Final = 3
"""The maximum number of locks listed in one log message."""

NOT_HELD_MESSAGE: Final = "this client does not hold it: it was released already, or never acquired"
NOT_HELD_AFTER_FORK_MESSAGE: Final = (
    "this process does not hold the lock; a forked child has none of its parent's locks"
)

_client_ids: Final = itertools.count(1)


_finished_holders: Final[
    weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, dict[HoldRegistry, set[object]]]
] = weakref.WeakKeyDictionary()
"""The tasks and threads that finished during the current iteration of each event loop."""


class HoldRegistry:
    """The locks that one client holds, indexed by key."""

    def __init__(self) -> None:
        self.client: Final = next(_client_ids)
        """The number that identifies this client in acquire records."""
        self._grants: dict[Grant, bool] = {}
        # Several tasks can have shared holds of one key: by key, then by token.
        self._by_key: dict[str, dict[int, Grant]] = {}
        self.by_holder: Final[dict[object, dict[int, Grant]]] = {}
        """The holds of each task or thread that has any, by token."""
        self._tasks: weakref.WeakSet[asyncio.Task[object]] = weakref.WeakSet()
        self._lost: dict[str, str] = {}  # loss reasons by key

    def __len__(self) -> int:
        """Return the number of held keys."""
        return len(self._by_key)

    def add(self, grant: Grant) -> None:
        """Register a newly granted hold."""
        self._grants[grant] = True
        _add_to_index(self.by_holder, grant._holder, grant)
        for key in grant.keys:
            _add_to_index(self._by_key, key, grant)

    def mark_manually_acquired(self, grant: Grant) -> None:
        """Mark a grant as acquired by `acquire_lock`, so that it can be released by key."""
        grant._is_manual = True
        if self._lost:
            self._lost.pop(grant.key, None)
        holder = grant._holder
        if isinstance(holder, asyncio.Task) and holder not in self._tasks:
            # Once for each task: one that lives long may acquire a million times.
            self._tasks.add(holder)
            holder.add_done_callback(self.warn_if_still_holding)

    def manual_grants(self) -> list[Grant]:
        """Return the valid grants that were acquired by `acquire_lock`."""
        return [each for each in list(self._grants) if each._is_manual and each.remaining() > 0.0]

    def held_by_running_threads(self, closing: threading.Thread) -> list[Grant]:
        """Return the grants of all running threads except `closing`."""
        # Not `is_alive`: after Ctrl-C in `thread.join()` it is False in Python 3.11, although the thread runs.
        running = {each for each in threading.enumerate() if each is not closing}
        return [
            each for each in list(self._grants) if getattr(each._holder, "thread", None) in running
        ]

    def mark_open_holds_failed(self, *, include_plain: bool) -> None:
        """Mark the holds of open blocks as failed, and with `include_plain` also those of `acquire_lock`."""
        for grant in list(self._grants):
            if grant._outcome is None and (include_plain or not grant._is_manual):
                grant.mark_failed()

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

    def find_manual_grant(self, key: str, holder: object) -> Grant | None:
        """Return the `acquire_lock` grant of `holder` or of the current context for a key, or None.

        Safe from any thread, because it reads an atomic copy of the key's holds.
        """
        found = self._by_key.get(key)
        if found is None:
            return None
        for grant in list(found.values()):
            if grant._holder is holder and grant._is_manual:
                return grant
        record = find_acquire_record(self.client, key)
        if record is None:
            return None
        return next(
            (each for each in self._manual_grants_on(key) if each.token == record.token), None
        )

    def find_grant_to_release(self, key: str | Grant, holder: object) -> Grant | str:
        """Return the grant that the caller's `release_lock(key)` should release, or the reason why there is none."""
        if not isinstance(key, Grant):
            own = self.find_manual_grant(key, holder)
            return self._find_other_callers_grant(key) if own is None else own
        return key if key in self._grants else key.lost_reason or NOT_HELD_MESSAGE

    def _find_other_callers_grant(self, key: str) -> Grant | str:
        held = self._manual_grants_on(key)
        if len(held) == 1 and find_acquire_record(self.client, key) is None:
            return held[0]
        if held:
            return (
                f"{describe_holder(held[0]._holder)} holds the lock, and the caller's own acquire does not; to release "
                "another caller's lock, call release_lock with its grant"
            )
        for grant in list(self._by_key.get(key, {}).values()):
            return (
                f"a block of {describe_holder(grant._holder)} holds the lock and releases it on exit; after `lock.acquire()`, "
                "pass the grant to release_lock"
            )
        lost = self._lost.pop(key, None)
        return NOT_HELD_MESSAGE if lost is None else f"it was lost: {lost}"

    def _manual_grants_on(self, key: str) -> list[Grant]:
        found = self._by_key.get(key)
        if found is None:
            return []
        return [each for each in list(found.values()) if each._is_manual]

    def unregister(self, grant: Grant) -> bool:
        """Unregister a grant and return whether it was registered."""
        for key in grant.keys:
            _remove_from_index(self._by_key, key, grant)
        _remove_from_index(self.by_holder, grant._holder, grant)
        if not self._grants.pop(grant, False):
            return False
        if grant._is_manual and grant._lost is not None:
            self._remember_loss(grant.key, grant._lost[1])
        if grant._on_end is not None:
            grant._on_end(grant)
        return True

    def _remember_loss(self, key: str, reason: str) -> None:
        for oldest in list(self._lost)[: 1 - LOST_REMEMBERED_MAX]:
            self._lost.pop(oldest, None)
        self._lost[key] = reason

    def try_reenter(
        self, keys: tuple[str, ...], options: LockOptions, holder: object
    ) -> Grant | None:
        """Re-enter and return the holder's valid grant that covers these keys in the same mode, or return None."""
        for grant in self._unexpired_grants_of_holder(keys[0], holder):
            is_same_mode = (grant.mode, grant.limit) == (options.mode, options.limit)
            if is_same_mode and set(keys) <= set(grant.keys):
                grant._entries += 1
                return grant
        return None

    def raise_if_self_deadlock(
        self, keys: tuple[str, ...], options: LockOptions, holder: object, owner: str | None
    ) -> None:
        """Raise `NotAcquired` if the holder would wait for its own lock. The cluster decides between two shared holds."""
        for key in keys:
            for grant in self._unexpired_grants_of_holder(key, holder):
                if grant.mode == options.mode == "shared":
                    continue
                itself = Holder(grant.token, None, owner, grant.mode, grant.remaining())
                raise NotAcquired(
                    f"{key!r} is held by the caller itself (a lock with reentrant=True can be entered again)",
                    keys=keys,
                    code="held",
                    holders=(itself,),
                )

    def _unexpired_grants_of_holder(self, key: str, holder: object) -> list[Grant]:
        found = list(self._by_key.get(key, {}).values())
        return [each for each in found if each._holder is holder and each.remaining() > 0.0]


def _add_to_index(index: dict[K, dict[int, Grant]], name: K, grant: Grant) -> None:
    while True:
        group = index.setdefault(name, {})
        group[grant.token] = grant
        if index.get(name) is group:  # otherwise another thread has just removed the empty group
            return


def _remove_from_index(index: dict[K, dict[int, Grant]], name: K, grant: Grant) -> None:
    group = index.get(name)
    if group is not None:
        group.pop(grant.token, None)
        if not group:
            index.pop(name, None)


def _warn_of_unreleased_locks(loop: asyncio.AbstractEventLoop) -> None:
    held = [
        grant
        for holds, holders in _finished_holders.pop(loop).items()
        for grant in holds.manual_grants()
        if grant._holder in holders
    ]
    if not held:
        return
    first = held[0]
    others = len({grant._holder for grant in held}) - 1
    log.warning(
        "%s%s has ended and still holds %s, renewed until release_lock(%r) is called or the client is closed; "
        "`with client.lock(...)` releases automatically",
        describe_holder(first._holder),
        f", like {others:,} more," if others else "",
        describe_grants(held),
        first.key,
    )


def log_nothing_released(key: str | Grant, reason: str) -> None:
    """Log why `release_lock` returns False.

    Call it on the caller's thread, where a signal handler may have interrupted the logger while it held its lock.
    """
    argument = "a grant" if isinstance(key, Grant) else repr(key)
    log.warning("release_lock(%s) has released nothing: %s", argument, reason)


def describe_grants(grants: Sequence[Grant]) -> str:
    """Format the first few grants and a count of the rest for a log message."""
    named = ", ".join(f"{grant.key!r} (token {grant.token})" for grant in grants[:LOGGED_LOCKS_MAX])
    more = len(grants) - LOGGED_LOCKS_MAX
    return f"{named} and {more:,} more" if more > 0 else named


def describe_holder(holder: object) -> str:
    """Format the name of a task or thread for a log message."""
    if isinstance(holder, asyncio.Task):
        return f"task {holder.get_name()!r}"
    return f"thread {getattr(holder, 'name', '?')!r}"
