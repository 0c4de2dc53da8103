"""The uses of locks under which the current code runs, and the transactions that have written under them.

**A lock lasts until what was written under it is committed.** A transaction becomes a user of the hold *at its first write*, on the
thread that makes it. So the use itself ends as that of any lock, on any thread, and the last user releases the hold:

    time 0  a block gets k, and its use is listed in the caller's context
    time 1  the block saves a row; the statement's watcher finds the use, and the open transaction now keeps k too
    time 2  the block ends, and leaves the hold to the transaction
    time 3  the transaction commits or rolls back, and k is released

A change that is not flushed is no statement, so a watcher may also add a check that runs at time 2.

A lost lock still covers its block, so that no transaction in which the block writes can commit. But the caller of `acquire_lock` or
`acquire()` may have passed its lock on, or be letting it run out. So a lost one covers only the transactions that met it in time.

A write in autocommit mode keeps nothing, and neither does a worker that is forked under the lock. Without a block, the acquire
counts as the beginning and the release as the end. So `release_lock` returns True at once, and leaves the key to the transaction. A
lock with `reentrant=True` on a key of the handler in which it runs is released with the handler's keys instead. If the handler's
call returns without waiting for the transaction, an error is logged.
"""

from __future__ import annotations

import asyncio
import threading
import weakref
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from holdfast.locks.options import DEFAULTS
from holdfast.locks.sessions.reentries import is_block
from holdfast.locks.transactions.kept_locks import keep_lock
from holdfast.runtime.background import find_running_task
from holdfast.runtime.forks import count_forks
from holdfast.runtime.positions import next_position

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from holdfast.locks.options import LockOptions
    from holdfast.locks.sessions.hold import ClientHold, TransactionUse
    from holdfast.locks.transactions.statements import KeepingTransaction

ENDED_USES_MAX: Final = 128
"""The number of uses by which a short list may grow before the ended ones are dropped."""


class _Kept(NamedTuple):
    """A transaction's share in a hold, which a use has brought about."""

    hold: ClientHold
    share: TransactionUse
    confirm: Callable[[], bool] | None
    thread: int


class WatchedUse:
    """One use of a lock, from its grant until its block ends or it is released."""

    hold: ClientHold
    caller: object
    """The task or thread that has asked for the lock."""
    is_async: bool
    """Whether the lock's client is asynchronous."""
    granted_at: int
    """The position of the grant among the statements of this process."""

    def __init__(self, keys: tuple[str, ...], options: LockOptions) -> None:
        self.keys: Final = keys
        self.options: LockOptions = options
        self._has_ended = True
        self.is_block: bool = True
        self.is_interrupted: bool = False
        """Whether an error, a cancellation or a loss has ended an asynchronous use. None of them stops a thread that it awaited."""
        self._forks = count_forks()
        self._find_client: Callable[[], Any] = _find_nothing
        """A weak reference to the client. A held lock keeps its client alive, but a lost one must not."""
        self._checks: list[Callable[[], object]] = []
        self._cleanups: list[Callable[[WatchedUse], object]] = []
        self._kept: list[_Kept] = []

    def open(self, hold: ClientHold, user: object, caller: object, *, is_async: bool) -> None:
        """Begin the use of `user`, which has just entered `hold`, and list it for the code that runs under it."""
        self.hold, self.caller, self.is_async = hold, caller, is_async
        self.granted_at = next_position()
        self.is_block = is_block(user)
        if (client := hold.client) is not None:
            self._find_client = weakref.ref(client)
        self._has_ended = False
        hold.watches[user] = self
        _newest.set(_link(self, _newest.get()))
        if caller is not _find_caller():  # a temporary task or a pool's thread has acquired
            key = weakref.ref(caller, _newest_by_task.pop)
            _newest_by_task[key] = _link(self, _newest_by_task.get(key))

    @property
    def is_reader(self) -> bool:
        """Whether the use has asked for a reader's lock."""
        return self.options.is_reader

    @property
    def is_open(self) -> bool:
        """Whether the use has been neither released nor completed. Its lock may be lost.

        In a forked child, the use is not open: the parent still holds the lock, and may be waiting for this worker's commit.
        """
        if self._has_ended or self.hold.state == "released":
            return False
        return self._forks == count_forks()

    @property
    def covers_new_transactions(self) -> bool:
        """Whether a transaction that meets this use only now runs under it."""
        return self.is_open and (self.is_block or self.hold.find_loss() is None)

    def is_acquirer_here(self) -> bool:
        """Return whether the current task or thread is the one that has asked for the lock."""
        return self.is_open and self.caller is _find_caller()

    def call_at_end(self, check: Callable[[], object]) -> None:
        """Call `check` just before the use leaves its hold, on the thread that ends it, and also before a `complete`."""
        self._checks.append(check)

    def call_after_end(self, cleanup: Callable[[WatchedUse], object]) -> None:
        """Call `cleanup` with the use once it has ended, in whatever way, on the thread that ends it."""
        self._cleanups.append(cleanup)

    def keep_for(
        self, transaction: KeepingTransaction, confirm: Callable[[], bool] | None = None
    ) -> None:
        """Let `transaction` keep the lock until it ends.

        With `confirm`, it has only run a statement that may have written. At the end of the use, and only on the present thread,
        `confirm` is then asked whether it did. A signal handler may end a use, so `confirm` must not query a busy connection.
        """
        if not self.is_open:
            return
        self._forget_ended_transactions()
        for hold in self.hold.list_with_lenders():
            if hold.state != "released":
                share = keep_lock(
                    self._find_client(), hold, transaction, is_certain=confirm is None
                )
                self._kept.append(_Kept(hold, share, confirm, threading.get_ident()))

    def _forget_ended_transactions(self) -> None:
        self._kept = [each for each in self._kept if each.share in each.hold.users]

    def update(self) -> None:
        """Leave the hold to exactly those transactions that have written under it so far, and are still open."""
        for check in self._checks:
            check()
        for kept in self._kept:
            if kept.share in kept.hold.users and self._is_needless(kept):
                kept.hold.session.leave_in_background(kept.hold, kept.share)
        if self.hold.lenders or self.hold.kept is not None:
            self._drop_ended_shares()

    def _drop_ended_shares(self) -> None:
        """End the shares of the transactions that have lent keys to this use, and whose end is not reported yet."""
        for hold in self.hold.list_with_lenders():
            for share in hold.list_transaction_uses():
                if share.is_for_lock and share.has_ended():
                    hold.session.leave_in_background(hold, share)

    def _is_needless(self, kept: _Kept) -> bool:
        if kept.share.has_ended():  # a connection reports its commit only later
            return True
        is_last_use = all(each is self for each in list(kept.hold.watches.values()))
        may_ask = is_last_use and kept.thread == threading.get_ident()
        return may_ask and not (kept.share.is_certain or kept.confirm is None or kept.confirm())

    def end(self, error: BaseException | None = None, *, has_worked: bool = True) -> None:
        """End the use, because its user is about to leave the hold, after `error` if there is one."""
        try:
            if self.is_async:
                is_cancelled = (
                    isinstance(self.caller, asyncio.Task) and self.caller.cancelling() > 0
                )
                self.is_interrupted = (
                    error is not None or is_cancelled or bool(self.hold.find_loss())
                )
            if has_worked and self.is_open:
                self.update()
                if self._kept and len(self.hold.list_running_users()) == 1:
                    self.hold.leave_kept_lenders()
        finally:
            self._has_ended = True
            # The context still lists this use, and must keep no session, task or client alive through it.
            self._checks, self._kept, self.options = [], [], DEFAULTS
            self.caller = None
            while self._cleanups:
                self._cleanups.pop()(self)
            _unlist_newest(self)

    def follow_close(self) -> None:
        """End the use of an acquire whose client has closed. Its caller's context must not keep that client in memory."""
        self.end(has_worked=False)
        self.hold = self.hold.build_released_copy_without_session()


def _find_nothing() -> None:
    return None


def _find_caller() -> object:
    return find_running_task() or threading.current_thread()


class _Link(NamedTuple):
    """One use in a list, newest first. A copy of a context shares the older links, and adds its own."""

    use: WatchedUse
    previous: _Link | None
    room: int
    """The number of further links after which the list is built anew."""


_newest: Final[ContextVar[_Link | None]] = ContextVar("holdfast watched uses", default=None)
_newest_by_task: Final[dict[weakref.ref[object], _Link]] = {}
"""The uses that were acquired for a task outside its context, as under `gather` or `to_thread`.

Each key removes itself. A `WeakKeyDictionary` would add a function call to every statement of the process.
"""


def _link(use: WatchedUse, newest: _Link | None) -> _Link:
    newest = _skip_ended(newest)
    if newest is None:
        return _Link(use, None, ENDED_USES_MAX)
    if newest.room > 0:
        return _Link(use, newest, newest.room - 1)
    kept = [each for each in _list_from(newest) if each.covers_new_transactions]
    newest = None
    for each in reversed(kept):
        newest = _Link(each, newest, 0)
    return _Link(use, newest, ENDED_USES_MAX + len(kept))


def _unlist_newest(ended: WatchedUse) -> None:
    """Take `ended` off the context's list if it is the newest, so that an idle thread keeps no closed client's store in memory."""
    if (newest := _newest.get()) is not None and newest.use is ended:
        _newest.set(_skip_ended(newest))


def _skip_ended(link: _Link | None) -> _Link | None:
    while link is not None and not link.use.is_open:
        link = link.previous
    return link


def _list_from(link: _Link | None) -> list[WatchedUse]:
    uses = []
    while link is not None:
        uses.append(link.use)
        link = link.previous
    return uses


def _list_heads() -> list[_Link]:
    """Return the newest open link of each list of the current code."""
    heads = [_skip_ended(_newest.get())]
    if _newest_by_task and (task := find_running_task()) is not None:
        heads.append(_skip_ended(_newest_by_task.get(weakref.ref(task))))
    return [each for each in heads if each is not None]


def has_open_uses() -> bool:
    """Return whether the current code runs under a lock. Every statement of the process asks this."""
    if (newest := _newest.get()) is not None:
        if (first_open := _skip_ended(newest)) is not newest:
            _newest.set(first_open)  # or each later statement would pass the ended ones again
        if first_open is not None:
            return True
    return bool(_newest_by_task) and bool(_list_heads())


def list_open_uses() -> list[WatchedUse]:
    """Return the uses under which the current code runs, newest first."""
    uses = [use for head in _list_heads() for use in _list_from(head)]
    return [each for each in uses if each.covers_new_transactions]


def find_latest_grant() -> int:
    """Return the position of the latest grant under which the current code runs, or 0."""
    if not has_open_uses():
        return 0
    latest = 0
    for head in _list_heads():
        link: _Link | None = head
        while link is not None and link.use.granted_at > latest:  # no hold is younger than its use
            latest = max(latest, link.use.hold.granted_at)
            link = _skip_ended(link.previous)
    return latest


class UsesOfTransaction:
    """The uses that one open transaction has met. A watcher makes one for each transaction that runs a statement under a lock."""

    def __init__(self) -> None:
        self._met: weakref.WeakSet[WatchedUse] = weakref.WeakSet()
        self._unkept: list[WatchedUse] = []
        self._uncertain: list[WatchedUse] = []
        self._prune_at = ENDED_USES_MAX

    def note_statement(self) -> Sequence[WatchedUse]:
        """Record that the transaction is in use by the current code. Return the uses that it meets for the first time."""
        new = []
        for head in _list_heads():
            link: _Link | None = head
            while link is not None and link.use not in self._met:  # the older ones were met too
                self._met.add(link.use)
                if link.use.covers_new_transactions:
                    new.append(link.use)
                link = link.previous
        self._unkept += new
        if len(self._unkept) + len(self._uncertain) > self._prune_at:
            self._unkept = [each for each in self._unkept if each.is_open]
            self._uncertain = [each for each in self._uncertain if each.is_open]
            self._prune_at = ENDED_USES_MAX + 2 * (len(self._unkept) + len(self._uncertain))
        return new

    def note_write(
        self,
        find_transaction: Callable[[], KeepingTransaction | None],
        confirm: Callable[[], bool] | None = None,
    ) -> None:
        """Let the transaction keep the uses that it has met. `WatchedUse.keep_for` describes `confirm`."""
        uses, self._unkept = self._unkept, []
        if confirm is None:
            uses, self._uncertain = uses + self._uncertain, []
        else:
            self._uncertain += uses
        uses = [each for each in uses if each.is_open]
        if uses and (transaction := find_transaction()) is not None:
            for use in uses:
                use.keep_for(transaction, confirm)
