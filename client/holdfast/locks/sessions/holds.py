"""Bookkeeping of which task or thread holds which lock of a client.

A holder or caller is a task or an object that stands for a thread, compared by identity. A manual hold comes from `acquire_lock`
instead of a `with` block. This module sends no requests; a hold decides whether it is still valid.

Blocking callers add and remove holds while the event loop reads them, without a mutex. So every change can be repeated, and
every loop runs over a copy. These are only indexes: `claims.py` says which lock a call by key means.
"""

from __future__ import annotations

import asyncio
import itertools
import weakref
from collections import deque
from typing import TYPE_CHECKING, Any, Final, Protocol

from holdfast.errors import LossCode
from holdfast.locks.options import AttemptOptions, BorrowingOptions
from holdfast.locks.sessions.claim_tables import KeyClaims
from holdfast.locks.sessions.claims import claim_of
from holdfast.locks.sessions.context_holds import is_in_context
from holdfast.locks.sessions.hold import ClientHold, TransactionUse
from holdfast.locks.sessions.reentries import is_block
from holdfast.runtime.logs import log

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Sequence

    from holdfast.locks.options import LockOptions


LOGGED_LOCKS_MAX: Final = 3
"""The maximum number of locks listed in one log message."""
LOST_LOCKS_PER_LINE: Final = 100
"""The number of lost locks in one log message. None is left out, because each may have had two holders."""
REFUSED_KEYS_MAX: Final = 1_000
"""The number of refusals that a client remembers, only to explain in the log why a release has freed nothing."""

_client_ids: Final = itertools.count(1)
_registries: Final[set[weakref.ref[HoldRegistry]]] = set()
"""The hold registries of all clients. This is a plain set, because a `WeakSet` cannot be copied atomically."""


class UseWatch(Protocol):
    """The watch of the writes under one use of a lock, before it has begun (`transactions/watched_locks.py`)."""

    def prepare_acquire(self) -> LockOptions:
        """Return the options with which a blocking caller acquires. Refuse one whose transaction cannot be observed."""

    async def check_asynchronous_acquire(self) -> None:
        """Refuse an asynchronous caller whose transaction cannot be observed."""

    def begin(self, hold: ClientHold, user: object, caller: object) -> None:
        """Start watching for a blocking caller."""

    async def begin_asynchronously(self, hold: ClientHold, user: object, caller: object) -> None:
        """Start watching for an asynchronous caller."""


class HoldRegistry:
    """The locks that one client holds.

    Most tasks and threads have one lock at a time, so that lock is indexed only by its task or thread. This saves a tenth of a
    lock cycle's CPU time. Their further locks are also indexed by key.

    A key can have thousands of shared holds. They have an index of their own, which a further shared call never walks.
    """

    def __init__(self) -> None:
        self.client: Final = next(_client_ids)
        """The number that identifies this client in acquire records."""
        self.find_owner: Callable[[], object] = lambda: None
        """A weak reference to the application's client. Each registered hold has a strong one."""
        self.prepare_use: Callable[[tuple[str, ...], LockOptions], UseWatch | None] = lambda *_: (
            None
        )
        """The function that returns the watch for a lock's writes. The client sets it, because it knows the frameworks."""
        self.has_served_transactions: bool = False
        """Whether a transaction has ever kept a lock of this client."""
        self._holds: dict[ClientHold, bool] = {}
        self._first_blocks: dict[object, ClientHold] = {}
        self.by_key: dict[str, dict[int, ClientHold]] = {}
        """The exclusive holds, and those that transactions may keep: by key, then by token."""
        self._shared: dict[object, dict[int, ClientHold]] = {}
        """The shared holds, by key and by `(holder, key)`."""
        self._shared_acquires: dict[tuple[object, str], dict[int, ClientHold]] = {}
        """The shared holds that a call of `acquire()` has used, by `(holder, key)`."""
        self._by_holder: dict[object, dict[int, ClientHold]] = {}
        self._only_kept: dict[object, dict[int, ClientHold]] = {}
        """The holds that have been left to their transactions, by each of `KeptState.keepers`."""
        self.claims: Final = KeyClaims()
        self.refused_keys: Final[deque[int]] = deque(maxlen=REFUSED_KEYS_MAX)
        """The hashes of the keys of the recent `acquire_lock` calls that were refused."""
        self._warnings: set[str] = set()
        _registries.add(weakref.ref(self, _registries.discard))

    def __len__(self) -> int:
        """Return the number of held keys."""
        return len({key for hold in list(self._holds) for key in hold.response.keys})

    def __contains__(self, hold: ClientHold) -> bool:
        return hold in self._holds

    def is_holding(self, holder: object) -> bool:
        """Return whether the task or thread `holder` holds any lock."""
        return holder in self._first_blocks or holder in self._by_holder

    def add(self, hold: ClientHold, user: object) -> None:
        """Register a newly granted lock. `user` is the block or call that acquired it. Idempotent."""
        if hold in self._holds:
            return
        hold.client = self.find_owner()
        self._holds[hold] = True
        if self._first_blocks.setdefault(hold.holder, hold) is not hold:
            self._add_to_indexes(hold)
        if hold.response.mode == "shared":
            self.note_user(hold, user)

    def note_user(self, hold: ClientHold, user: object) -> None:
        """Record that `user` enters `hold`. Unless it is a block, another task or thread may then release that lock."""
        if hold.response.mode == "shared" and not is_block(user):
            holder = hold.holder
            for key in hold.response.keys:
                _add_to_index(self._shared_acquires, (holder, key), hold)
                if hold not in self._holds:  # it has ended meanwhile
                    _remove_from_index(self._shared_acquires, (holder, key), hold)

    def _add_to_indexes(self, hold: ClientHold) -> None:
        _add_to_index(self._by_holder, hold.holder, hold)
        is_shared = hold.response.mode == "shared"
        for key in hold.response.keys:
            if is_shared:
                _add_to_index(self._shared, key, hold)
                _add_to_index(self._shared, (hold.holder, key), hold)
            if not is_shared or hold.kept is not None:
                _add_to_index(self.by_key, key, hold)

    def index_by_key(self, hold: ClientHold) -> None:
        """Add `hold` to the index by key, so that a lock that stays held after its block exits can still be found."""
        self.has_served_transactions = True
        self._add_to_indexes(hold)
        if self._first_blocks.get(hold.holder) is hold:
            self._first_blocks.pop(hold.holder, None)
        if not hold.is_active:  # it was lost meanwhile
            self.unregister(hold)

    def note_only_kept(self, hold: ClientHold) -> None:
        """Record that only transactions use `hold`. Their callers may hold thousands of other locks, so a search would be slow."""
        keepers = hold.session.prepare_keeping(hold).keepers
        owners = [it for use in hold.list_transaction_uses() for it in use.owners]
        for keeper in (hold.holder, hold.caller, *owners):
            keepers.add(keeper)
            _add_to_index(self._only_kept, keeper, hold)
        if hold not in self._holds:  # it has ended meanwhile
            self._forget_keepers(hold, keepers)

    def _forget_keepers(self, hold: ClientHold, keepers: set[object]) -> None:
        for keeper in list(keepers):
            _remove_from_index(self._only_kept, keeper, hold)
            keepers.discard(keeper)

    def give_to_caller(self, hold: ClientHold, caller: object) -> None:
        """Make `hold` a lock of the task `caller`, whose `acquire()` has run in a temporary task, as under `asyncio.wait_for`."""
        hold.caller = caller
        _add_to_index(self._by_holder, caller, hold)
        for key in hold.response.keys:
            _add_to_index(self._by_holder, (caller, key), hold)
        if not hold.is_active:  # it was lost meanwhile
            self.unregister(hold)

    def warn_once(self, message: str, key: str) -> None:
        """Warn of a likely misuse of a key, once per client and message, because a correct program may trigger the warning too."""
        if message not in self._warnings:
            self._warnings.add(message)
            log.warning("%s. This is logged once", message % (key,))

    def manual_grants(self) -> list[ClientHold]:
        """Return the locks that were taken with `acquire_lock` and are still held."""
        return [each for each in list(self._holds) if each.is_manual and each.remaining() > 0.0]

    def find_any_hold(self, key: str) -> ClientHold | None:
        """Return a lock on `key`, whoever holds it."""
        holds = [*self._first_blocks.copy().values(), *self.by_key.get(key, {}).copy().values()]
        found = [hold for hold in holds if key in hold.response.keys]
        return found[0] if found else _find_first(self._shared.get(key))

    def unregister(self, hold: ClientHold) -> bool:
        """Unregister a hold and return whether it was registered."""
        for user in list(hold.users):
            if (claim := claim_of(user)) is not None:
                claim.follow_end_of(hold)
                is_closed = hold.find_loss_code() is LossCode.CLOSED
                if is_closed and (watch := hold.watches.pop(user, None)) is not None:
                    watch.follow_close()
        holder = hold.holder
        if self._first_blocks.get(holder) is hold:
            self._first_blocks.pop(holder, None)
        else:
            for key in hold.response.keys:
                _remove_from_index(self.by_key, key, hold)
            _remove_from_index(self._by_holder, holder, hold)
        if hold.response.mode == "shared":
            for key in hold.response.keys:
                _remove_from_index(self._shared, key, hold)
                _remove_from_index(self._shared, (holder, key), hold)
                _remove_from_index(self._shared_acquires, (holder, key), hold)
        if hold.caller is not holder:
            _remove_from_index(self._by_holder, hold.caller, hold)
            for key in hold.response.keys:
                _remove_from_index(self._by_holder, (hold.caller, key), hold)
        hold.client = hold.job = hold.context_mark = None
        was_registered = self._holds.pop(hold, False)
        if hold.kept is not None:
            self._forget_keepers(hold, hold.kept.keepers)
        if not was_registered:
            return False
        if (record := hold.record) is not None:
            record.hold = None
        for lender in hold.lenders:
            lender.session.leave_in_background(lender, hold)
        if hold.on_end is not None:
            hold.on_end(hold)
        if hold.timing is not None:
            hold.timing.note_end(hold)
        return True

    def find_reenterable(
        self, keys: tuple[str, ...], options: LockOptions, holder: object
    ) -> ClientHold | None:
        """Return a lock that `holder` already holds on all of `keys` in the mode that `options` requests, or None."""

        def is_match(hold: ClientHold) -> bool:
            return _may_reenter(hold, options) and set(keys) <= set(hold.response.keys)

        return self._find_hold_of_caller(keys[0], holder, is_match)

    def list_read_holds(
        self, keys: tuple[str, ...], options: LockOptions, holder: object
    ) -> list[ClientHold]:
        """Return the shared locks that `holder` has on any of the `keys` of a reader."""
        if not (options.is_reader and self.is_holding(holder)):
            return []
        holds = {hold: None for key in keys for hold in self._valid_holds_of_caller(key, holder)}
        return [each for each in holds if _may_reenter(each, options)]

    def find_read_to_enter(self, keys: tuple[str, ...], caller: object) -> ClientHold | None:
        """Return a shared lock of the task `caller` that a reader of `keys` could enter now, or None."""
        if not self.is_holding(caller):
            return None
        return self._find_hold_of_caller(keys[0], caller, lambda it: it.admits_reader_of(keys))

    def find_oldest_hold(self, holder: object) -> ClientHold | None:
        """Return the oldest lock that was acquired on the task or thread `holder`, or None."""
        indexed = _find_first(self._by_holder.get(holder), lambda it: it.holder is holder)
        own = [each for each in (self._first_blocks.get(holder), indexed) if each is not None]
        return min(own, key=lambda each: each.token, default=None)

    def list_reads_on_loop(
        self, keys: tuple[str, ...], options: LockOptions, holder: object
    ) -> list[ClientHold]:
        """Return the shared locks on a waiting reader's `keys` whose tasks that wait would stop, because it blocks their loop."""
        if not (options.is_reader and options.wait_seconds > 0 and self.is_holding(holder)):
            return []
        holds = self.list_holds_of_holder(keys, holder)
        return [it for it in holds if it.is_on_loop_thread and it.response.mode == "shared"]

    def is_nested_reader(self, keys: tuple[str, ...], options: LockOptions, holder: object) -> bool:
        """Return whether a call is a reader that might queue behind a writer which waits for `holder`."""
        if not (options.is_reader and self.is_holding(holder)):
            return False
        for key in keys:
            for group in self._list_groups_of_caller(key, holder):
                # The newest hold is the one that its context lists first.
                if _find_first(group, lambda it: _may_reenter(it, options), reversed):
                    return True
        return bool(self.list_reads_on_loop(keys, options, holder))

    def list_kept_holds(self, keys: Sequence[str]) -> list[ClientHold]:
        """Return the holds on any of `keys` that transactions may keep."""
        holds = [hold for key in keys for hold in list(self.by_key.get(key, {}).values())]
        return [hold for hold in dict.fromkeys(holds) if hold.kept is not None]

    def find_kept_hold_of(self, holder: object, owners: Collection[int]) -> ClientHold | None:
        """Return a lock that only a transaction keeps: one of `holder`, or one of any client for a transaction of `owners`."""
        groups = [self._only_kept.get(holder)]
        for reference in _registries.copy() if owners else ():
            if (registry := reference()) is not None:
                groups += map(registry._only_kept.get, owners)  # noqa: SLF001 - the same class
        found = [_find_first(group, lambda it: it.is_only_kept) for group in groups]
        return next(filter(None, found), None)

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
            and _may_borrow(hold, key, options, holder)
        }

    def list_holds_of_holder(
        self, keys: tuple[str, ...], holder: object, *, with_shared: bool = True
    ) -> dict[ClientHold, str]:
        """Return the locks on any of `keys` that `holder` has acquired itself, or uses in a block, each with the first such key."""
        found: dict[ClientHold, str] = {}
        for key in keys:
            for hold in self._valid_holds_of_caller(key, holder, with_shared=with_shared):
                if hold.holder is holder or hold.has_running_block:
                    found.setdefault(hold, key)
        return found

    def has_shared_acquire(
        self, keys: tuple[str, ...], holder: object, is_match: Callable[[ClientHold], bool]
    ) -> bool:
        """Return whether `holder` has a matching shared lock on any of `keys`, which a call of `acquire()` has used."""
        found = [_find_first(self._shared_acquires.get((holder, key)), is_match) for key in keys]
        return any(found)

    def _valid_holds_of_caller(
        self, key: str, holder: object, *, with_shared: bool = True
    ) -> list[ClientHold]:
        """Return the locks of `holder` on `key`. Those of a task include the ones that `give_to_caller` has given to it."""
        found: list[ClientHold] = []
        for group in self._list_groups_of_caller(key, holder):
            # A key is held in one mode at a time, so one valid hold shows the mode of all.
            first = _find_first(group)
            if first is not None and (with_shared or first.response.mode != "shared"):
                found += [each for each in list(group.values()) if each.remaining() > 0.0]
        return found

    def _find_hold_of_caller(
        self, key: str, holder: object, is_match: Callable[[ClientHold], bool]
    ) -> ClientHold | None:
        """Return the first match among `_valid_holds_of_caller`, without looking at the rest."""
        for group in self._list_groups_of_caller(key, holder):
            if found := _find_first(group, is_match):
                return found
        return None

    def _list_groups_of_caller(self, key: str, holder: object) -> list[dict[int, ClientHold]]:
        groups = [
            {hold.token: hold}
            for hold in list(self.by_key.get(key, {}).values())
            if hold.holder is holder and hold.response.mode != "shared"
        ]
        if shared := self._shared.get((holder, key)):
            groups.append(shared)
        if (first := self._first_blocks.get(holder)) is not None and key in first.response.keys:
            groups.append({first.token: first})
        if given := self._by_holder.get((holder, key)):
            groups.append(given)
        return groups


def list_registries() -> list[HoldRegistry]:
    """Return the hold registries of all clients of this process."""
    found = [each() for each in _registries.copy()]
    return [each for each in found if each is not None]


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


def _may_borrow(hold: ClientHold, key: str, options: LockOptions, holder: object) -> bool:
    """Return whether a call belongs to the transaction of `hold`. A call that shows no transaction is judged by its holder."""
    if isinstance(options, BorrowingOptions):
        if options.has_transaction:
            return hold in options.kept_holds
        if any(use.owners & options.owners for use in hold.list_transaction_uses()):
            return _can_lend(hold, key, options)
    if hold.is_attempt and not hold.is_only_kept:
        return False
    if isinstance(options, AttemptOptions):
        if any(use.owners & options.owners for use in hold.list_transaction_uses()):
            return True
        if options.names_session and not hold.is_attempt:
            return False
    return hold.holder is holder and _can_lend(hold, key, options) and is_in_context(hold)


def _can_lend(hold: ClientHold, key: str, options: LockOptions) -> bool:
    """Return whether `hold` has users, and none that runs under `key` in a way that excludes a call with `options`."""
    users = list(hold.users)
    for user in users:
        if isinstance(user, ClientHold):  # a borrower, whose keys a re-entry may take
            if not (options.reentrant or _can_lend(user, key, options)):
                return False
        elif not isinstance(user, TransactionUse) and _is_in_the_way(hold, user, key, options):
            return False
    return bool(users)


def _is_in_the_way(hold: ClientHold, user: object, key: str, options: LockOptions) -> bool:
    """Return whether a running `user` of `hold` may need `key`, unless it and the call both read under an exclusive lender."""
    if (watch := hold.watches.get(user)) is None:
        return True
    are_readers = options.is_reader and watch.is_reader
    return key in watch.keys and not (are_readers and hold.response.mode == "exclusive")


def _find_first(
    group: dict[int, ClientHold] | None,
    is_match: Callable[[ClientHold], bool] = bool,
    order: Callable[[Any], Iterator[ClientHold]] = iter,
) -> ClientHold | None:
    """Return the oldest valid and matching hold of an index's `group`. The group is copied only if its first hold will not do."""
    if not group:
        return None
    try:
        first = next(order(group.values()), None)
    except RuntimeError:  # another thread has changed the group between the two calls
        first = None
    if first is not None and first.remaining() > 0.0 and is_match(first):
        return first
    for hold in order(list(group.values())):
        if hold.remaining() > 0.0 and is_match(hold):
            return hold
    return None


def _add_to_index[K](index: dict[K, dict[int, ClientHold]], name: K, hold: ClientHold) -> None:
    while True:
        group = index.setdefault(name, {})
        group[hold.token] = hold
        if index.get(name) is group:  # otherwise another thread has just removed the empty group
            return


def _remove_from_index[K](index: dict[K, dict[int, ClientHold]], name: K, hold: ClientHold) -> None:
    group = index.get(name)
    if group is not None:
        group.pop(hold.token, None)
        if not group:
            index.pop(name, None)


def log_lost_locks(holds: Sequence[ClientHold], cause: str) -> None:
    """Log that the application has lost `holds`, with their keys and the `cause`."""
    for start in range(0, len(holds), LOST_LOCKS_PER_LINE):
        named = ", ".join(
            f"{', '.join(map(repr, hold.response.keys))} (token {hold.token})"
            for hold in holds[start : start + LOST_LOCKS_PER_LINE]
        )
        log.error("lost the lock on %s, so another worker may now hold it: %s", named, cause)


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
