"""Bookkeeping of which task or thread holds which lock of a client.

A holder or caller is a task or an object that stands for a thread, compared by identity. A manual hold comes from `acquire_lock`
instead of a `with` block. This module sends no requests; a hold decides whether it is still valid.

Blocking callers add and remove holds while the event loop reads them, without a mutex. So every change can be repeated, and
every loop runs over a copy. These are only indexes: `ownership.py` decides whose lock it is.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import threading
import weakref
from collections import deque
from typing import TYPE_CHECKING, Final, TypeVar

from holdfast.errors import LossCode, NotAcquired
from holdfast.grant import Grant, hold_of
from holdfast.keys.key_validation import describe_keys
from holdfast.options import AttemptOptions, BorrowingOptions
from holdfast.results.locks import Holder
from holdfast.runtime.logs import log
from holdfast.sessions import evidence
from holdfast.sessions.hold import MANUAL, ClientHold
from holdfast.sessions.ownership import is_in_context, judge_claim

if TYPE_CHECKING:
    from collections.abc import Sequence

    from holdfast.options import LockOptions
    from holdfast.sessions.hold import AcquireRecord
    from holdfast.settings import Settings


K = TypeVar("K")

LOST_REMEMBERED_MAX: Final = 100_000
"""The maximum number of lost keys that are kept, so that a late `release_lock` is recognized, and does not log the loss again."""

FORGOTTEN_SECONDS: Final = 600.0
"""The age from which a lock that blocks a caller, and whose acquirer has ended, counts as forgotten rather than handed over."""

LOGGED_LOCKS_MAX: Final = 3
"""The maximum number of locks listed in one log message."""
LOST_LOCKS_PER_LINE: Final = 100
"""The number of lost locks in one log message. None is left out, because each may have had two holders."""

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
FORGOTTEN_MESSAGE: Final = (
    "%r has been held for over ten minutes, and the task or thread that acquired it has ended. It is renewed until release_lock "
    "is called or the client is closed; `with client.lock(...)` releases automatically"
)
RELEASED_BY_REFUSED_MESSAGE: Final = (
    "this client does not hold it, and has refused it to a caller; if that caller has released it, two workers may have run at "
    "once, so release only after acquire_lock has returned True"
)

_client_ids: Final = itertools.count(1)
_registries: Final[set[weakref.ref[HoldRegistry]]] = set()
"""The hold registries of all clients. This is a plain set, because a `WeakSet` cannot be copied atomically."""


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
        self.by_key: dict[str, dict[int, ClientHold]] = {}
        self._by_holder: dict[object, dict[int, ClientHold]] = {}
        self._lost: dict[str, bool] = {}
        self._refused_keys: deque[str] = deque(maxlen=evidence.REFUSALS_MAX)
        self._warnings: set[str] = set()
        _registries.add(weakref.ref(self, _registries.discard))

    def __len__(self) -> int:
        """Return the number of held keys."""
        return len({key for hold in list(self._holds) for key in hold.response.keys})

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
            _add_to_index(self.by_key, key, hold)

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
        """Link a lock from `acquire_lock` to its `record`, and to the `client` that it keeps alive."""
        hold.record, record.hold, hold.client = record, hold, client
        if isinstance(hold.caller, asyncio.Task) and not record.is_private:
            hold.context_token = evidence.probe.set(None)
        if hold.response.keys[0] in self._lost:
            self._lost[hold.response.keys[0]] = False

    def note_refusal(self, record: AcquireRecord, caller: object) -> None:
        """Record a failed `acquire_lock` call, so that a later `release_lock` by the refused caller can be recognised."""
        self._refused_keys.append(key := record.key or "")
        record.end = "refused"
        evidence.remember_request(self.client, key, caller)
        hold = self.find_manual_hold(key)
        if hold and hold.measure_seconds_since_request() > FORGOTTEN_SECONDS and _has_ended(hold):
            self.warn_once(FORGOTTEN_MESSAGE, key)

    def warn_once(self, message: str, key: str) -> None:
        """Warn of a likely misuse of a key, once per client and message, because a correct program may trigger the warning too."""
        if message not in self._warnings:
            self._warnings.add(message)
            log.warning("%s. This is logged once", message % (key,))

    def manual_grants(self) -> list[ClientHold]:
        """Return the locks that were taken with `acquire_lock` and are still held."""
        return [each for each in list(self._holds) if each.is_manual and each.remaining() > 0.0]

    def find_manual_hold(self, key: str) -> ClientHold | None:
        """Return the lock on `key` that was taken with `acquire_lock`. If there are two, the older one has expired."""
        if (found := self.by_key.get(key)) is not None:
            for hold in reversed(list(found.values())):
                if hold.is_manual:
                    return hold
        return None

    def find_own_hold(
        self, key: str, caller: object, looked_up_at: float = math.inf
    ) -> ClientHold | None:
        """Return the lock on `key` that the caller itself took with `acquire_lock`, or None."""
        hold = self.find_manual_hold(key)
        return hold if hold and self._judge(hold, key, caller, looked_up_at) == "own" else None

    def _judge(self, hold: ClientHold, key: str, caller: object, looked_up_at: float) -> str:
        was_lost = key in self._lost or len(self.by_key.get(key, ())) > 1
        return judge_claim(hold, key, caller, looked_up_at, self._refused_keys, was_lost)

    def find_hold_to_release(
        self, key: str | Grant, caller: object, looked_up_at: float = math.inf
    ) -> ClientHold | str:
        """Return the hold that `release_lock(key)` should release, or the reason why there is none. A logged loss has no reason."""
        if isinstance(key, Grant):
            found = hold_of(key)
            is_logged = found.state == "lost" and found.find_loss_code() is not LossCode.CLOSED
            return found if found in self._holds else "" if is_logged else NOT_HELD_MESSAGE
        if (hold := self.find_manual_hold(key)) is None:
            return self._explain_missing_hold(key)
        if self._judge(hold, key, caller, looked_up_at) != "foreign":
            return hold
        hold.schedule_report()
        return (
            f"{describe_holder(hold.caller)} holds the lock, and the caller's own acquire does not; to release "
            "another caller's lock, call release_lock with its grant"
        )

    def _explain_missing_hold(self, key: str) -> str:
        if self._lost.get(key):
            self._lost[key] = False
            return ""
        for hold in [
            *self._first_blocks.copy().values(),
            *self.by_key.get(key, {}).copy().values(),
        ]:
            if key in hold.response.keys:
                return (
                    f"a block of {describe_holder(hold.caller)} holds the lock and releases it on exit; after "
                    "`lock.acquire()`, pass the grant to release_lock"
                )
        last, _ = evidence.find_last_call(self.client, key)
        if last is not None and last.end in (None, "refused"):
            return REFUSED_CALLER_MESSAGE
        is_suspect = last is None and key in self._refused_keys.copy()
        return RELEASED_BY_REFUSED_MESSAGE if is_suspect else NOT_HELD_MESSAGE

    def unregister(self, hold: ClientHold) -> bool:
        """Unregister a hold and return whether it was registered."""
        holder = hold.holder
        if self._first_blocks.get(holder) is hold:
            self._first_blocks.pop(holder, None)
        else:
            for key in hold.response.keys:
                _remove_from_index(self.by_key, key, hold)
            _remove_from_index(self._by_holder, holder, hold)
        hold.client = hold.job = hold.context_token = None
        if not self._holds.pop(hold, False):
            return False
        if (record := hold.record) is not None:
            code = hold.find_loss_code()
            record.hold, record.end = None, code or "released"
            if hold.is_manual and code not in (None, LossCode.CLOSED):
                self._lost[hold.response.keys[0]] = True
                if len(self._lost) > LOST_REMEMBERED_MAX:
                    self._lost.clear()
        for lender in hold.lenders:
            lender.session.leave_in_background(lender, hold)
        if hold.on_end is not None:
            hold.on_end(hold)
        return True

    def find_reenterable(
        self, keys: tuple[str, ...], options: LockOptions, holder: object
    ) -> ClientHold | None:
        """Return a lock that `holder` already holds on all of `keys` in the mode that `options` requests, or None."""
        for hold in self._valid_holds_of_holder(keys[0], holder):
            if _may_reenter(hold, options) and set(keys) <= set(hold.response.keys):
                return hold
        return None

    def list_read_holds(
        self, keys: tuple[str, ...], options: LockOptions, holder: object
    ) -> list[ClientHold]:
        """Return the shared locks that `holder` has on any of the `keys` of a reader, and has not passed on to others."""
        if not (options.is_reader and self.is_holding(holder)):
            return []
        holds = {hold: None for key in keys for hold in self._valid_holds_of_holder(key, holder)}
        return [each for each in holds if _may_reenter(each, options) and not each.is_passed_on]

    def list_kept_holds(self, keys: Sequence[str]) -> list[ClientHold]:
        """Return the holds on any of `keys` that transactions may keep."""
        holds = [hold for key in keys for hold in list(self.by_key.get(key, {}).values())]
        return [hold for hold in dict.fromkeys(holds) if hold.kept is not None]

    def find_lenders(
        self, keys: tuple[str, ...], options: LockOptions, holder: object
    ) -> dict[str, ClientHold]:
        """Return, by key, the locks among `keys` that the caller's open database transaction holds and that a new call may reuse.

        The first key of a `once` call, which stores its result, is reused only from `options.kept_hold`.
        """
        if not self.by_key:
            return {}
        if isinstance(options, AttemptOptions):
            if options.kept_hold is not None and options.kept_hold.remaining() > 0.0:
                return {keys[0]: options.kept_hold}
            keys = keys[1:]
        return {
            key: hold
            for key in keys
            for hold in list(self.by_key.get(key, {}).values())
            if hold.kept is not None
            and _covers(hold, key, options)
            and _may_borrow(hold, options, holder)
        }

    def raise_if_self_deadlock(
        self, keys: tuple[str, ...], options: LockOptions, holder: object, settings: Settings
    ) -> None:
        """Raise `NotAcquired` if the holder would wait for its own lock. Two shared holds may fit together."""
        for key in keys:
            for hold in self._valid_holds_of_holder(key, holder):
                if hold.response.mode == options.mode == "shared":
                    continue
                if hold.kept is not None and not hold.users:
                    continue  # its transaction has ended, and its release follows
                message = f"{key!r} is held by the caller itself ({_advise_on_reentry(hold, keys, options)})"
                if hold.kept is not None and hold.is_only_kept:
                    if _leave_ended_transactions(hold):
                        continue
                    if hold.caller is holder and not is_in_context(hold):
                        continue  # a thread of a pool, whose earlier caller commits on another thread
                    message = f"{key!r} is held until an open transaction of the caller ends; commit it or roll it back first"
                    if hold.response.mode == "shared":
                        message += ", or take the exclusive lock before the shared one"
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
        found = list(self.by_key.get(key, {}).values())
        if (first := self._first_blocks.get(holder)) is not None and key in first.response.keys:
            found.append(first)
        return [each for each in found if each.holder is holder and each.remaining() > 0.0]


def _may_reenter(hold: ClientHold, options: LockOptions) -> bool:
    """Return whether the current code runs under `hold`, a lock of its holder, and asks for the same mode."""
    if hold.kept is not None and hold.is_only_kept and not hold.is_attempt:
        return False  # it is its transaction's, which `find_lenders` recognizes
    granted = hold.response
    is_same_mode = (granted.mode, granted.limit) == (options.mode, options.limit)
    return is_same_mode and bool(hold.users) and is_in_context(hold)


def _covers(hold: ClientHold, key: str, options: LockOptions) -> bool:
    """Return whether `hold` gives at least the protection of `key` that `options` ask for."""
    granted = hold.response
    if hold.remaining() <= 0.0 or (hold.is_attempt and key == granted.keys[0]):
        return False
    is_same_mode = (granted.mode, granted.limit) == (options.mode, options.limit)
    return is_same_mode or granted.mode == "exclusive"


def _may_borrow(hold: ClientHold, options: LockOptions, holder: object) -> bool:
    """Return whether a call belongs to the transaction of `hold`. A call that names no transaction is judged by its holder."""
    if isinstance(options, BorrowingOptions):
        return hold in options.kept_holds
    if hold.is_attempt and not hold.is_only_kept:
        return False
    if isinstance(options, AttemptOptions):
        if any(use.owners & options.owners for use in hold.list_transaction_uses()):
            return True
        if options.owners and not hold.is_attempt:
            return False
    return hold.is_only_kept and hold.holder is holder and is_in_context(hold)


def _leave_ended_transactions(hold: ClientHold) -> bool:
    """If all transactions that keep `hold` have ended without a report, release it in the background and return True."""
    uses = hold.list_transaction_uses()
    if not all(use.has_ended() for use in uses):
        return False
    for use in uses:
        hold.session.leave_in_background(hold, use)
    return True


def _advise_on_reentry(hold: ClientHold, keys: tuple[str, ...], options: LockOptions) -> str:
    """Return what a caller can do whose request for `keys` conflicts with its own `hold`."""
    granted = hold.response
    if isinstance(options, AttemptOptions):
        return "a `once` handler cannot enter a lock again; call it outside that lock"
    if (granted.mode, granted.limit) != (options.mode, options.limit):
        held = _describe_mode(granted.mode, granted.limit)
        wanted = _describe_mode(options.mode, options.limit)
        return f"{held} cannot be entered as {wanted}; use one kind for both, or release it first"
    missing = [key for key in keys if key not in granted.keys]
    if missing:
        return (
            f"that lock lacks {describe_keys(missing)}, and entering it again cannot add keys; "
            "take all keys in the outer lock, or only the new ones in the inner lock"
        )
    if options.reentrant:
        return "that lock is still being acquired or released"
    return "a lock with reentrant=True can be entered again"


def _describe_mode(mode: str, limit: int | None) -> str:
    if limit is not None:
        return f"a semaphore with limit={limit}"
    return "a shared lock" if mode == "shared" else "an exclusive lock"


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


def _has_ended(hold: ClientHold) -> bool:
    if isinstance(hold.caller, asyncio.Task):
        return hold.caller.done()
    return getattr(hold.caller, "thread", hold.caller) not in threading.enumerate()


def log_lost_locks(holds: Sequence[ClientHold], cause: str) -> None:
    """Log that the application has lost `holds`, with their keys and the `cause`."""
    for start in range(0, len(holds), LOST_LOCKS_PER_LINE):
        named = ", ".join(
            f"{', '.join(map(repr, hold.response.keys))} (token {hold.token})"
            for hold in holds[start : start + LOST_LOCKS_PER_LINE]
        )
        log.error("lost the lock on %s, so another worker may now hold it: %s", named, cause)


def log_nothing_released(key: str | Grant, reason: str) -> None:
    """Log why `release_lock` returns False.

    Call it on the caller's thread, where a signal handler may have interrupted the logger while it held its lock.
    """
    if not reason:
        return
    if reason == NOT_HELD_MESSAGE and _is_held_by_any_client(key):
        reason = HELD_BY_OTHER_CLIENT_MESSAGE
    elif reason == NOT_HELD_MESSAGE and _is_ended_by_close(key):
        reason = CLOSED_EARLY_MESSAGE
    argument = "a grant" if isinstance(key, Grant) else repr(key)
    log.warning("release_lock(%s) has released nothing: %s", argument, reason)


def _is_held_by_any_client(key: str | Grant) -> bool:
    if isinstance(key, Grant):
        return key.remaining() > 0.0
    registries = filter(None, (each() for each in _registries.copy()))
    return any((hold := each.find_manual_hold(key)) and hold.remaining() for each in registries)


def _is_ended_by_close(key: str | Grant) -> bool:
    if isinstance(key, Grant):
        return hold_of(key).find_loss_code() is LossCode.CLOSED
    last, _ = evidence.find_last_call(None, key)
    return last is not None and last.end is LossCode.CLOSED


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
