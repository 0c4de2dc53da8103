"""Keeps a lock with `transaction=` held until the application's database transaction ends.

A lock that ends with its block does not protect rows that commit later:

    time 0  request 1 locks, counts two administrators, deletes one, and leaves the block; its transaction stays open
    time 1  request 2 locks, still counts two, and deletes the other
    time 2  both transactions commit

A plain lock is kept only by a transaction that writes under it (`uses.py`). With `transaction=`, each transaction that is open when
the block begins or ends is a user of the hold, and of the holds whose keys it has borrowed, whether or not it has written.

The end of a transaction is the framework's end of the outermost one, and not a `COMMIT` or `ROLLBACK` in raw SQL. So:

* After a commit or rollback inside the block, the keys stay held for the rest of the block. A new transaction keeps them if it
  writes, or if the option names it.
* After `remove()` of a named scoped session inside the block, the new session's transaction keeps the keys too, unless it has only
  read. The thread or task that acquired the lock must then also end the block, and `transaction` should be the scoped session
  itself. Inside that block, the new session cannot take the same keys again.
* A `Connection` with `AUTOCOMMIT` keeps no lock if its driver shows that no transaction is open. A session keeps the lock until it
  commits or closes.

The keys belong to the transaction. What happens to a further request for them depends on who makes it:

* The same transaction, in a nested or a later block: only the keys that it lacks are requested. The others keep the options of
  their first acquire, such as `max_hold`. Exclusive keys get the newest fence, so write with the newest grant's.
* The same transaction, in another mode: an exclusive hold covers every mode. A shared hold cannot become exclusive, which raises
  `NotAcquired`. A transaction has one permit of a semaphore.
* A lock without `transaction` on the same thread or task, after the block: it shares the transaction's lock, whose `ttl`,
  `max_hold` and callbacks stay in force. It does so even for a second open session, which cannot see the first one's rows.
* A lock that names another transaction, on the same thread or task: it raises `NotAcquired`, because it would wait for itself.
* The same session, from another thread or task: it waits like any other caller, unless `transaction` names the session.
* The same Django transaction, from another call of `sync_to_async`: it shares the transaction's lock, unless it passes
  `transaction=False`.
* The same transaction, through another client: it waits like any other caller, and so for itself. In Django, `wait=None` then ends
  after 30 s with `Deadlock`.

Under pytest, the limit of 30 s for `wait=None` also applies to a wait for a key that a transaction of the same client keeps.

`transaction=True` is refused if Django is not configured, or the only open transaction is that of a SQLAlchemy argument. It covers
every database alias, as a handler does. The asynchronous client takes the asynchronous forms of a session or a connection.
"""

from __future__ import annotations

import importlib
import sys
import threading
from typing import TYPE_CHECKING, Any, Final, NoReturn, Protocol

from holdfast.errors import Unsuitable
from holdfast.locks.acquiring.flows import Release
from holdfast.locks.options import add_transaction
from holdfast.locks.sessions.context_holds import is_in_context
from holdfast.locks.transactions.frameworks import is_store_file, load_frameworks
from holdfast.locks.transactions.kept_locks import keep_lock
from holdfast.locks.transactions.statements import CommitClient
from holdfast.protocol.key_validation import describe_keys
from holdfast.runtime.contexts import find_pool_job
from holdfast.runtime.logs import log

if TYPE_CHECKING:
    from collections.abc import Sequence

    from holdfast.locks.acquiring.flows import Flow
    from holdfast.locks.options import LockOptions
    from holdfast.locks.sessions.hold import ClientHold
    from holdfast.locks.sessions.holds import HoldRegistry
    from holdfast.locks.transactions.sqlalchemy.selection import Selection
    from holdfast.locks.transactions.statements import KeepingTransaction

SAME_FILE_MESSAGE: Final = (
    "%r is locked for a transaction on the SQLite file of its own lock store, which has one writer at a time, so requests and "
    "renewals may time out; give the store a file of its own"
)


class KeepingClient(CommitClient, Protocol):
    """The members of a client that a lock with `transaction=` needs."""

    def _find_hold_registry(self) -> HoldRegistry: ...


def refuse_unobservable(reason: str) -> NoReturn:
    """Raise `Unsuitable` for a lock whose transaction cannot be watched."""
    raise Unsuitable(
        f"the lock was not requested, because the end of its transaction cannot be observed: {reason}"
    )


async def refuse_django_transaction() -> None:
    """Raise `Unsuitable` if the calling task runs in a Django transaction, whose commit cannot await a release."""
    django = load_frameworks().django
    if django and (django.list_open() or await django.is_awaited_in_transaction()):
        refuse_unobservable(
            "the lock is asynchronous inside Django's atomic(); use a blocking function and holdfast.connect_sync, or pass "
            "transaction=False if nothing is written under the lock"
        )


def _check_django() -> None:
    django = load_frameworks().django
    if django is None or not django.is_configured():
        refuse_unobservable(
            "transaction=True means Django's atomic(), and Django is not configured; for SQLAlchemy, pass the session"
        )
    obstacle = django.find_obstacle()
    if obstacle is not None:
        refuse_unobservable(obstacle)


def watch_session(given: object, *, is_async: bool) -> Selection:
    """Start watching SQLAlchemy, and return the session or the connection that `given` selects. Raise `TypeError` if none."""
    if "sqlalchemy" in sys.modules:
        importlib.import_module("sqlalchemy.orm")  # a program may use only connections
    orm = load_frameworks().sqlalchemy
    if orm is not None and not isinstance(given, type):  # a class would give a new session
        orm.start_watching()
        found = orm.select(given, is_async=is_async)
        if found is not None:
            return found
    wanted = "AsyncSession or AsyncConnection" if is_async else "Session or Connection"
    raise TypeError(
        f"the transaction of the lock is a {type(given).__name__}, which gives no current {wanted} of SQLAlchemy 2; "
        "pass one, a scoped session, a function that returns it, or True for Django. Only `locked` takes the name of an argument. "
        "With a driver's own connection, or a session that is opened under the lock, omit the option and commit under the lock"
    )


class KeepingBlock:
    """One run of a block or a function under a lock with `transaction=`."""

    def __init__(self, client: KeepingClient, options: LockOptions, *, is_async: bool) -> None:
        """Find the transaction's framework. Raise `TypeError` or `Unsuitable` if its end cannot be observed."""
        self._client = client
        self._options = options
        self._is_async = is_async
        self._selection: Selection | None = None
        if options.transaction is True:
            _check_django()
        else:
            self._selection = watch_session(options.transaction, is_async=is_async)
        self.session: Any = self._selection and self._selection.owners[0]
        self._earlier_commits = self._count_commits()

    def _count_commits(self) -> int:
        orm = load_frameworks().sqlalchemy
        return orm.count_commits(self.session) if orm and self.session is not None else 0

    def _list_open(self) -> Sequence[KeepingTransaction]:
        django, orm = load_frameworks()
        if orm and self._selection is not None:
            first, *replacements = self._selection.owners
            # The commits of a replacement are not counted, so a mere read after one would fail the hold when the session closes.
            owners = first, *filter(orm.may_have_changes, replacements)
            return [it for each in owners for it in orm.list_keeping(each)]
        return django.list_open() if django and not self._is_async else ()

    def prepare(self, keys: tuple[str, ...]) -> Flow:
        """Release what ended transactions still keep of `keys`, and return the options with which to acquire them."""
        registry = self._client._find_hold_registry()  # noqa: SLF001 - see `KeepingClient`
        owners = set(map(id, self._selection.list_routed() if self._selection else ()))
        for transaction in self._list_open():
            owners.update(map(id, transaction.owners))
            if self._is_on_store_file(transaction):
                registry.warn_once(SAME_FILE_MESSAGE, keys[0])
        own = []
        for hold in registry.list_kept_holds(keys):
            for use in hold.list_transaction_uses():
                if use.is_for_lock and use.has_ended():
                    yield Release(hold, use)
            is_kept = any(use.owners & owners for use in hold.list_transaction_uses())
            if is_kept or self._is_inside_block_of(hold):
                own.append(hold)
        return add_transaction(self._options, owners, own)

    def _is_on_store_file(self, transaction: KeepingTransaction) -> bool:
        return is_store_file(transaction.sqlite_file, self._client._settings)  # noqa: SLF001 - see `KeepingClient`

    def _is_inside_block_of(self, hold: ClientHold) -> bool:
        """Return whether a block runs under `hold` for the same transaction, which had not begun when that block did."""
        blocks = [] if hold.kept is None else list(hold.kept.blocks.values())
        if not any(each.session is self.session for each in blocks):
            return False
        if self.session is not None:
            return True
        django = load_frameworks().django
        if django is None or not django.is_in_atomic_block():
            return False
        is_same_thread = getattr(hold.holder, "thread", None) is threading.current_thread()
        return is_same_thread and hold.job is find_pool_job() and is_in_context(hold)

    def begin(self, hold: ClientHold, user: object) -> None:
        """Let the open transactions keep `hold`, and have `ClientHold.leave` repeat that when `user` leaves."""
        hold.session.prepare_keeping(hold).blocks[user] = self
        self.keep(hold)

    def keep(self, hold: ClientHold) -> None:
        """Make the open transactions users of `hold` and of its lenders, unless they are already."""
        if self._selection is not None:
            self._selection.follow()
        for transaction in self._list_open():
            if transaction.obstacle is not None:  # it has arisen inside the block
                message = "%s ends with its block, before its transaction: %s"
                log.error(message, describe_keys(hold.response.keys), transaction.obstacle)
                continue
            for each in hold.list_with_lenders():
                if each.remaining() > 0.0:
                    self._keep_for(each, transaction)

    def _keep_for(self, hold: ClientHold, transaction: KeepingTransaction) -> None:
        if self._is_on_store_file(transaction):
            hold.session.warn_once(SAME_FILE_MESSAGE, hold.response.keys[0])
        follows_commit = self._count_commits() > self._earlier_commits
        keep_lock(self._client, hold, transaction, follows_commit=follows_commit)


def release_lenders(hold: ClientHold, user: object) -> Flow:
    """Give up the borrowed keys of `hold`, if `user` is its last block and about to leave.

    The end of `hold` would release them only in the background, and the caller's next acquire could find them held.
    """
    if not hold.lenders or hold.kept is None or hold.find_loss() is not None:
        return
    if hold.list_running_users() != [user]:
        return
    hold.kept.blocks[user].keep(hold)
    lenders = hold.lenders
    try:
        for lender in lenders:
            hold.forget_lender(lender)
        for lender in lenders:
            yield Release(lender, hold)
    finally:
        for lender in lenders:
            lender.session.leave_in_background(lender, hold)
