"""The share of one open transaction in one hold, which ends with that transaction.

Invariants:
* Only the end of the whole transaction counts. After a savepoint's rollback, it may still act on what it has read under the lock.
* After the block, a hold refers to its transaction only weakly, so an abandoned transaction frees the keys when it is collected.
* A transaction that ends without a commit fails the hold. The exception is one that has only read after a commit in the block, and
  is then closed: by default, reading any attribute after a commit begins such a transaction.

A close after that read ends the hold cleanly only if it is certain, without a query, that no work is lost. So the hold is failed
after a statement that writes, fails or may write, after a change of an object, after a rollback or a lost connection, and after an
exception that leaves the block or the `with` statement of a blocking session. After the block, the watcher misses a `delete()` that
is never flushed, an exception that was already handled, and an exception before the closing of an `AsyncSession`. The `close()` of
a `Connection` looks like its rollback, and always fails the hold.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import sys
import weakref
from typing import TYPE_CHECKING, Any

from holdfast.errors import LockLost, LossCode
from holdfast.locks.acquiring.flows import Release
from holdfast.locks.sessions.hold import LEASE_EXPIRED_MESSAGE, TransactionUse
from holdfast.protocol.key_validation import describe_keys
from holdfast.runtime.logs import log

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from holdfast.locks.acquiring.flows import Flow
    from holdfast.locks.sessions.hold import ClientHold
    from holdfast.locks.transactions.statements import CommitClient, KeepingTransaction


def keep_lock(
    client: CommitClient | None,
    hold: ClientHold,
    transaction: KeepingTransaction,
    *,
    is_certain: bool = True,
    follows_commit: bool = False,
) -> TransactionUse:
    """Make `transaction` a user of `hold`, unless it is one already, and return its share.

    Args:
        client: The client that releases the hold. It may be None if the hold is lost, and the program has dropped its client.
        hold: The lock, which may be lost.
        transaction: The open transaction.
        is_certain: False if the transaction only may have written.
        follows_commit: Whether the lock's block has committed an earlier transaction.
    """
    for share in hold.list_transaction_uses():
        is_same = share.owners.issuperset(map(id, transaction.owners))
        if is_same and share.is_for_lock and not share.has_ended():
            share.is_certain |= is_certain
            return share
    hold.session.prepare_keeping(hold)
    kept = _KeptLock(client, hold, transaction, follows_commit=follows_commit)
    return kept.start_observing(is_certain=is_certain)


def find_loss_error(hold: ClientHold, use: TransactionUse) -> LockLost | None:
    """Return the error that must keep the transaction of `use` from committing, or None if `hold` is not known to be lost."""
    if use not in hold.users or (loss := hold.find_loss()) is None:
        return None
    code, reason = loss
    if code is LossCode.CLOSED:  # a closing client leaves such a lock to its lease
        if not hold.has_lease_run_out():
            return None
        code, reason = LossCode.NOT_RENEWED, LEASE_EXPIRED_MESSAGE
    keys = hold.response.keys
    message = f"{describe_keys(keys)} was lost before its transaction committed: {reason}"
    return LockLost(message, keys=keys, token=hold.token, reason=reason, code=code)


class _KeptLock:
    """The observer of one transaction that keeps one hold. Only the framework's connection or session keeps it alive."""

    def __init__(
        self,
        client: CommitClient | None,
        hold: ClientHold,
        transaction: KeepingTransaction,
        *,
        follows_commit: bool,
    ) -> None:
        self._client = client
        # An asynchronous client can serve a blocking session, whose commit cannot await the release.
        is_async = inspect.iscoroutinefunction(getattr(client, "_run_after_commit", None))
        self._can_wait = not is_async or transaction.is_async
        self._follows_commit = follows_commit
        # The whole block may run in an `except` clause.
        self._earlier_error_id = id(sys.exception())
        self._hold = hold
        self._transaction = transaction
        self._owners = transaction.owners  # kept alive, so that their ids stay unique
        self.has_ended: Callable[[], bool] = lambda: False
        poll = functools.partial(_has_ended, weakref.ref(self))
        self._use = TransactionUse(poll, set(map(id, self._owners)), is_for_lock=True)
        self._finalizer = weakref.finalize(self, _abandon, hold, self._use)
        self._finalizer.atexit = False

    def start_observing(self, *, is_certain: bool) -> TransactionUse:
        self._use.is_certain = is_certain
        self._hold.users[self._use] = None
        self.has_ended = self._transaction.observe_end(self)
        return self._use

    def find_loss_error(self) -> LockLost | None:
        """Return the error that must keep the transaction from committing, or None if its lock is not known to be lost."""
        return find_loss_error(self._hold, self._use)

    def note_commit_after_loss(self, message: str) -> None:
        if (kept := self._hold.kept) is not None:
            kept.late_commit = message

    def discard(self, _cause: str | None = None, /) -> None:
        _note_rollback(self._hold, self._use)

    def is_work_committed(self) -> bool:
        error = sys.exception()
        return self._follows_commit and (error is None or id(error) == self._earlier_error_id)

    def expect_end(self, is_unreported: Callable[[], bool]) -> None:
        self._hold.session.leave_when(is_unreported, self._hold, self._use)

    def end(self) -> Any:
        """Release the hold unless it has other users. With an asynchronous client, return the coroutine that does so."""
        hold = self._hold
        if self._use not in hold.users:
            return None
        if hold.is_active and (hold.list_running_users() or not self._can_wait):
            hold.session.leave_in_background(hold, self._use)
            self._finalizer.detach()
            return None
        may_release = hold.remaining() > 0.0 or hold.find_loss_code() is LossCode.CLOSED
        if self._client is not None and self._can_wait and may_release:
            return self._client._run_after_commit(self._release(), self._log_failure())  # noqa: SLF001 - see `CommitClient`
        if hold.leave(self._use):
            hold.session.end_overdue_in_background(hold)
        return None

    def _release(self) -> Flow:
        yield Release(self._hold, self._use)

    @contextlib.contextmanager
    def _log_failure(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001 - the caller's transaction has ended, and must not fail
            message = "the transaction has ended, but %s may stay held until its lease ends: %r"
            log.warning(message, describe_keys(self._hold.response.keys), error)
        finally:
            self._hold.session.leave_in_background(self._hold, self._use)
            self._finalizer.detach()


def _has_ended(reference: weakref.ref[_KeptLock]) -> bool:
    kept = reference()
    return kept is None or kept.has_ended()


def _note_rollback(hold: ClientHold, use: TransactionUse) -> None:
    """Mark `hold` as failed, unless a block still runs under it, which may repeat the transaction."""
    if use in hold.users and hold.is_only_kept and hold.outcome is None:
        hold.mark_failed()


def _abandon(hold: ClientHold, use: TransactionUse) -> None:
    _note_rollback(hold, use)
    hold.session.leave_in_background(hold, use)
