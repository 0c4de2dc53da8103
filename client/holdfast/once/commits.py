"""The I/O-free steps that delay storing a `once` result until the caller's database transactions have committed.

Invariants:
* A result reaches the store only after the commit of Django's open transactions, of the named session's, and of every other
  SQLAlchemy transaction in which the user's functions have written.
* Until these transactions have ended, the keys stay locked. Otherwise a duplicate call could book a payment twice:

      time 0  the body inserts a row and returns; the caller's transaction stays open
      time 1  a duplicate runs `recover`, cannot see that row, and inserts another
      time 2  both transactions commit

* The same holds for a call that has written and has no result, however it ends.
* Anything but a commit, such as a rollback or a crash, leaves the key in doubt.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import weakref
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, Protocol, cast

from holdfast import wire
from holdfast.errors import AlreadyDone, InDoubt, LossCode, PayloadMismatch, Unsuitable
from holdfast.locks.acquiring import snapshots
from holdfast.locks.acquiring.flows import (
    AWAIT_REMEDY,
    Acquire,
    Call,
    Complete,
    Mark,
    Release,
    refuse_unstarted_work,
)
from holdfast.locks.keys.templated_keys import select_first_key
from holdfast.locks.sessions.context_holds import is_in_context
from holdfast.locks.sessions.hold import TransactionUse
from holdfast.locks.transactions.handlers import find_sqlalchemy_owner
from holdfast.locks.transactions.kept_locks import find_loss_error
from holdfast.runtime.logs import log
from holdfast.runtime.positions import next_position

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Iterator, Sequence

    from holdfast.errors import LockLost
    from holdfast.locks.acquiring.flows import Flow
    from holdfast.locks.options import AttemptOptions
    from holdfast.locks.sessions.hold import ClientHold
    from holdfast.locks.transactions.frameworks import TransactionOption
    from holdfast.locks.transactions.handlers import HandlerWatch, WrittenTransaction
    from holdfast.locks.transactions.sqlalchemy.selection import Selection
    from holdfast.locks.transactions.statements import CommitClient, Transaction


LATE_STORE_WAIT_SECONDS: Final = 5.0
"""The wait to reacquire a key whose hold was lost before the commit. A competing call with `recover` stores a result too."""


_ANY_CALLER: Final = object()
"""The owner under which every caller finds a result whose rows a session has committed to a connection of the application.

The requests of a test share that connection, on any thread, and it ends only after the test.
"""


class NotCommitted(Exception):
    """The error type recorded on an in-doubt key when the caller's database transaction did not commit. Never raised."""


class FunctionState(Protocol):
    """The members of `OnceFunction` that this module uses."""

    name: str
    retain_ms: int
    transaction: TransactionOption

    def iterate_alternatives(
        self, options: AttemptOptions, arguments: dict[str, Any]
    ) -> Iterator[AttemptOptions]:
        """Yield copies of `options` with the argument hashes that older versions of the function computed for this call."""


class CallState(Protocol):
    """The members of `OnceCall` that this module uses."""

    arguments: dict[str, Any]
    began_at: int
    client: CommitClient | None
    digest: str
    has_run_body: bool
    hold: ClientHold
    inherited: list[tuple[WrittenTransaction, Callable[[], bool]]]
    kept: KeptAttempt | None
    keys: tuple[str, ...]
    options: AttemptOptions
    selection: Selection | None
    watch: HandlerWatch | None
    write_checks: list[Callable[[], object]]

    @property
    def function(self) -> FunctionState:
        """The `once` function that is being called."""

    def take_key(self) -> Flow:
        """Acquire the lock on this call's keys."""

    def copy_for_own_key(self, options: AttemptOptions) -> CallState:
        """Return a copy of this call that locks only its `once` key, without the extra `lock=` keys."""


class KeptAttempt:
    """A finished `once` call that keeps its lock, and delays storing its result, until the caller's database transactions end."""

    def __init__(self, call: CallState, client: CommitClient, text: str | None) -> None:
        self.hold: Final = call.hold
        self.began_at: Final = call.began_at
        self.digests: Final = (call.digest, call.options.digest)
        self.text: str | None = text
        """The encoded result or final error; None if the call had none, or a rollback has undone it."""
        self.is_stored: bool = False
        self.open: Final[dict[Transaction, Callable[[], bool]]] = {}
        """The transactions that have not reported their end, each with a function that tells whether it has ended."""
        self.unnamed: Sequence[WrittenTransaction] = ()
        """Those of the transactions that are awaited only because the call has written in them."""
        self._client = client
        self._is_async = call.function.transaction.is_async
        self._observer_type = _LockObserver if len(call.keys) > 1 else _Observer
        self._commit_polls: dict[Transaction, Callable[[], bool]] = {}
        self._owners: list[object] = []  # kept alive, so that their ids stay unique
        self._use = TransactionUse(functools.partial(_has_ended, weakref.ref(self)))
        self._state = call.hold.session.prepare_keeping(call.hold)
        self._call = call.copy_for_own_key(call.options)

    def wait_for(self, transactions: list[Transaction], finders: list[object]) -> None:
        """Keep the keys locked until `transactions` have ended, or are garbage-collected together with this object.

        Later calls find the attempt by the owners of the transactions, and by `finders`.
        """
        hold = self.hold
        weakref.finalize(self, hold.session.leave_in_background, hold, self._use).atexit = False
        self.open.update(dict.fromkeys(transactions, bool))
        hold.users[self._use] = None
        if all(_is_kept_by_all(each, transactions) for each in hold.lenders):
            hold.leave_kept_lenders()
        for each in transactions:
            self.open[each] = each.observe(self._observer_type(self, each))
            self._owners += each.owners
        self._use.owners.update(map(id, self._owners))
        self._owners += finders
        for owner in self._owners:
            _kept[_name_in(self._client, owner, hold.response.keys[0])] = self

    def is_found_by(self, owner: object) -> bool:
        """Return whether a call that has found this attempt under `owner` belongs to its transaction."""
        if not self.open:
            return False
        if id(owner) in self._use.owners:
            return True
        if owner is not _ANY_CALLER:
            return is_in_context(self.hold)  # a pool's thread serves many requests
        left = [it.transaction for it in self.unnamed if it.is_joined and it.is_left_by_session()]
        return self.text is not None and all(each in left for each in list(self.open))

    def expect_commit(self, transaction: Transaction, has_committed: Callable[[], bool]) -> None:
        """Poll for the commit of a connection that may stay open and idle, and then store the result in the background."""
        self._commit_polls[transaction] = has_committed
        poll = functools.partial(_finish_if_committed, weakref.ref(self))
        self.hold.session.leave_when(poll, self.hold, self._use)

    def finish_if_committed(self) -> None:
        """If the polls show that all transactions have committed, store the result in the background. Thread-safe."""
        polls = [self._commit_polls.get(each, bool) for each in list(self.open)]
        if polls and all(each() for each in polls) and self.hold.remaining() > 0.0:
            self.open.clear()
            self._finish_in_background()

    def _finish_in_background(self) -> None:
        if (text := self.text) is not None:
            self._state.completion = text, self._call.function.retain_ms
            self.is_stored = True
        self.hold.session.leave_in_background(self.hold, self._use)

    def expect_end(self) -> None:
        """Poll for the end of the transactions, because one that has not committed may never report its end."""
        self.hold.session.leave_when(self._use.has_ended, self.hold, self._use)

    def discard_result(self, cause: str | None) -> None:
        """Forget the result, whose rows are not committed. Warn with `cause`, if the caller has no other way to learn of that."""
        text, self.text = self.text, None
        if text is not None and cause is not None:
            message = "%s has returned, but %r stays in doubt, because %s"
            log.warning(message, self._call.function.name, self._call.keys[0], cause)

    def note_end(self, transaction: Transaction) -> Any:
        """Record that `transaction` has ended, and release the lock if no other is open. Async clients get a coroutine to await."""
        if self.open.pop(transaction, None) is None or self.open:
            return None
        if (loss := self.hold.find_loss()) is not None and loss[0] is LossCode.FORKED:
            return None
        if self._is_async and not transaction.is_async:  # whose commit cannot await the store
            if loss is not None:
                self.discard_result(f"its lock was lost before the commit: {loss[1]}")
            self._finish_in_background()
            return None
        return self._client._run_after_commit(self.finish(), self._log_failure())  # noqa: SLF001 - see `CommitClient`

    def finish(self) -> Flow:
        """Release the lock, and store the call's result if it has one that was not rolled back."""
        self.open.clear()
        if (text := self.text) is None:
            yield Release(self.hold, self._use)
            return
        self._state.completion = text, self._call.function.retain_ms
        if not (yield Release(self.hold, self._use)):
            yield from self._store_late(text)
        self.is_stored = True

    def find_loss_error(self) -> LockLost | None:
        """Return the error that must keep the transactions from committing, or None if the keys are not known to be lost."""
        return find_loss_error(self.hold, self._use)

    def _store_late(self, text: str) -> Flow:
        """Store the result `text` after the lock was lost before the commit. Acquire the key again, even if it was reopened."""
        call, own, is_payment = self._call, self.hold.response.attempt, self._call.options.payment
        call.options = replace(
            call.options,
            recover=True,
            verify=False,
            reopen=False,
            arguments=None,
            wait=LATE_STORE_WAIT_SECONDS,
        )
        try:
            yield from call.take_key()
        except AlreadyDone:  # by a duplicate or `reconcile`
            return
        found = call.hold.response.attempt
        # Any later lookup of a payment may have recorded a newer outcome.
        later_attempts = 0 if own.recovering is None else own.doubt_later_attempts + 1
        if found.recovering not in (None, self.hold.response.token, own.recovering) or (
            is_payment and found.doubt_later_attempts > later_attempts
        ):
            call.hold.outcome = "unused"
            raise InDoubt("a later attempt may have changed the outcome", keys=call.keys)
        yield Complete(text, call.function.retain_ms)

    @contextlib.contextmanager
    def _log_failure(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001 - the caller's transaction has ended, and must not fail
            log.warning(
                "the transaction of %s has %s, but %r may still be in doubt (%s: %s); "
                "the next call or reconcile recovers it, or else use `holdfast resolve`",
                self._call.function.name,
                "ended" if self.text is None else "committed",
                self._call.keys[0],
                type(error).__name__,
                error,
            )
        finally:
            self.hold.session.leave_in_background(self.hold, self._use)


class _Observer:
    """A listener that tells a `KeptAttempt` when one database transaction commits or rolls back."""

    def __init__(self, attempt: KeptAttempt, transaction: Transaction) -> None:
        self._attempt = attempt
        self._transaction = transaction
        self._earlier_failure = transaction.describe_failure()
        self.began_at: Final = attempt.began_at

    def discard(self, cause: str | None = None, /) -> None:
        if self._transaction in self._attempt.open:
            self._attempt.discard_result(self._earlier_failure or cause)

    def expect_end(self, _: Callable[[], bool]) -> None:
        self._attempt.expect_end()

    def expect_commit(self, has_committed: Callable[[], bool]) -> None:
        self._attempt.expect_commit(self._transaction, has_committed)

    def end(self) -> Any:
        return self._attempt.note_end(self._transaction)


class _LockObserver(_Observer):
    """The observer of a call with `lock=`. Those keys protect its rows as a plain lock does, so their loss stops the commit."""

    def find_loss_error(self) -> LockLost | None:
        return self._attempt.find_loss_error()

    def note_commit_after_loss(self, message: str) -> None:
        if (kept := self._attempt.hold.kept) is not None:
            kept.late_commit = message


def _is_kept_by_all(hold: ClientHold, transactions: list[Transaction]) -> bool:
    """Return whether each of `transactions` keeps `hold`."""
    keepers = {it for each in hold.list_transaction_uses() for it in each.owners}
    return not any(keepers.isdisjoint(map(id, each.owners)) for each in transactions)


def _finish_if_committed(reference: weakref.ref[KeptAttempt]) -> bool:
    """Poll an attempt. Return False, because the attempt leaves its hold itself, and never without its result."""
    if (attempt := reference()) is not None:
        attempt.finish_if_committed()
    return False


def _has_ended(reference: weakref.ref[KeptAttempt]) -> bool:
    _finish_if_committed(
        reference
    )  # whoever finds the end would release the keys without the result
    attempt = reference()
    return attempt is None or all(each() for each in list(attempt.open.values()))


_kept: Final[weakref.WeakValueDictionary[Hashable, KeptAttempt]] = weakref.WeakValueDictionary()
"""The kept attempts, by `_name_in` for their first key."""


def _name_in(client: CommitClient, owner: object, key: str) -> Hashable:
    """Build a dictionary key for `_kept` from the database connection `owner`, the address of the client's store, and `key`."""
    settings = client._settings  # noqa: SLF001 - see `CommitClient`
    return id(owner), settings.endpoints, settings.store and settings.store.url, key


def _list_owners(call: CallState) -> list[object]:
    """Return the database connections and sessions of the caller's open transactions. Return [] if they can lend it no key."""
    if call.client is None or (not _kept and len(call.keys) == 1):
        return []
    option = call.function.transaction
    owners = [it for each in option.list_open(call.selection) for it in each.owners]
    if call.selection is not None:
        return [*call.selection.list_routed(), *owners]
    if not option.is_waiting:
        return owners
    orm = option.frameworks.sqlalchemy
    given = _list_given_owners(call) or (orm.list_own_sessions() if orm else ())
    return [*owners, *(it for each in given for it in (orm.list_owners(each) if orm else [each]))]


def _list_given_owners(call: CallState) -> list[object]:
    """Return the SQLAlchemy sessions and connections among the call's arguments."""
    return list(filter(None, map(find_sqlalchemy_owner, call.arguments.values())))


def _find_kept(call: CallState, owners: list[object], key: str) -> KeptAttempt | None:
    if call.client is None or not _kept:
        return None
    for owner in (*owners, snapshots.find_caller(), _ANY_CALLER):
        found = _kept.get(_name_in(call.client, owner, key))
        if found is not None and found.is_found_by(owner):
            return found
    return None


def find_uncommitted_result(call: CallState) -> str | None:
    """Return the encoded result of an earlier call with the same key in the caller's open transaction, or None if none is left.

    Raises:
        PayloadMismatch: The earlier call had different arguments.
    """
    key = call.keys[0]
    found = _find_kept(call, _list_owners(call), key)
    if found is None or found.text is None:
        return None
    others = call.function.iterate_alternatives(call.options, call.arguments)
    if call.digest in found.digests or any(
        each.any_digest or each.digest in found.digests for each in others
    ):
        return found.text
    detail = "was first used with different arguments, earlier in this transaction"
    raise PayloadMismatch(
        f"{key!r} {detail}", code=wire.Code.PAYLOAD_MISMATCH, detail=detail, status=409
    )


def enter_kept_attempt(call: CallState) -> Flow:
    """Let `call` reuse the lock of an earlier call in the same open transaction. Return the earlier call's `KeptAttempt`."""
    kept = cast("KeptAttempt", _find_kept(call, _list_owners(call), call.keys[0]))
    options = replace(call.options, kept_hold=kept.hold)
    call.hold = yield Acquire(select_first_key(call.keys), options)
    if call.hold is not kept.hold:  # the kept hold is lost
        call.hold.outcome = "unused"
    return kept


def prepare_acquire(call: CallState) -> Flow:
    """Keep `call` from deadlocking on keys that earlier calls in the same database transaction still hold."""
    owners = _list_owners(call)
    own = _find_kept(call, owners, call.keys[0])
    if own and own.text is None:
        for each in own.unnamed:
            if (has_ended := own.open.get(each.transaction)) is not None:
                call.inherited.append((each, has_ended))
        yield from own.finish()
    if not owners:
        return
    call.options = replace(
        call.options,
        owners=frozenset(map(id, owners)),
        names_session=call.selection is not None,
    )


def call_and_note_writes(call: CallState, step: Call) -> Flow:
    """Run the user's function `step` and return its result. Watch its writes in the open transactions, for `has_written`."""
    (django, orm), selection = call.function.transaction.frameworks, call.selection
    if call.watch is None and call.client is not None:
        call.watch = call.function.transaction.create_watch(call.arguments)
    watches = django.watch_writes() if django else ()
    if not (watches or selection or call.watch):
        return (yield step)
    if call.function.transaction.is_async:
        step = Call(_call_and_ask, (call, step), {})
    with contextlib.ExitStack() as stack:
        if call.watch is not None:
            stack.enter_context(call.watch.watch())
        call.write_checks += [stack.enter_context(each) for each in watches]
        if orm and selection:
            call.write_checks += [orm.watch_writes(each) for each in selection.owners]
        call.began_at = call.began_at or next_position()
        try:
            return (yield step)
        finally:
            if orm and selection and (replacement := selection.follow()) is not None:
                call.write_checks.append(orm.watch_replacement(replacement, call.began_at))


async def _call_and_ask(call: CallState, step: Call) -> object:
    """Run an asynchronous `step`, and ask the databases whether it has written. The later checks cannot await that."""
    position = next_position()
    try:
        result = step.function(*step.args, **step.kwargs)
        if inspect.isawaitable(result):
            result = await result
        refuse_unstarted_work(step.function, result, AWAIT_REMEDY)
    except Exception:  # a cancellation must not wait for the database
        await _ask_databases(call, position)
        raise
    await _ask_databases(call, position)
    return result


async def _ask_databases(call: CallState, position: int) -> None:
    orm = call.function.transaction.frameworks.sqlalchemy
    if orm and call.selection:
        await orm.ask_sessions(call.selection, position)
    if call.watch is not None:
        await call.watch.ask_databases()


def has_written(call: CallState) -> bool:
    """Return whether the user's functions have made an uncommitted change during `call`. This may ask the database."""
    return any(each() for each in call.write_checks) or bool(_list_unnamed(call))


def _list_unnamed(call: CallState) -> list[WrittenTransaction]:
    """Return the open SQLAlchemy transactions that have rows of the call's key, and that `transaction=` does not name."""
    named = call.selection.owners if call.selection else ()
    found = [] if call.watch is None else call.watch.list_written(named)
    known = {id(each.transaction.owners[0]) for each in found} | set(map(id, named))
    for each, has_ended in call.inherited:
        if not has_ended() and id(each.transaction.owners[0]) not in known:
            found.append(each)
    return found


def keep_keys_after_writes(call: CallState, steps: Flow) -> Flow:
    """Run the `steps` of a call that has its keys. If they end without a result, keep the keys while the call's rows can commit."""
    yield from _prepare_reads(call)
    try:
        result = yield from steps
    except GeneratorExit:  # the garbage collector is closing the flow
        raise
    except BaseException as error:  # a caller may catch even a cancellation, and then commit
        _keep_if_written(call, type(error))
        raise
    _keep_if_written(call, None)
    return result


def _prepare_reads(call: CallState) -> Flow:
    """Let the user's functions see what the previous holder has committed, or raise and leave the key as it was."""
    django, orm = call.function.transaction.frameworks
    if not (django or orm):
        return
    hold, named = call.hold, call.selection.owners if call.selection else []
    outcome, hold.outcome = hold.outcome, "unused"
    given = [it for each in named for it in orm.list_transactions(each)] if orm else []
    snapshots.refuse_old_snapshot(hold, given)
    remainder = orm.reload_sessions(hold, named) if orm else None
    if remainder is not None and call.function.transaction.is_async:
        yield Call(remainder, (), {})
    hold.outcome = outcome


def _keep_if_written(call: CallState, error_type: type[BaseException] | None) -> None:
    is_watched = call.write_checks or call.watch or call.inherited
    if call.kept is not None or not is_watched or call.hold.remaining() <= 0.0:
        return
    unnamed = _list_unnamed(call)
    if unnamed or any(each() for each in call.write_checks):
        named = _list_named(call)
        if named or unnamed:
            _keep(call, named, unnamed, None, error_type)


def complete_now_or_after_commit(call: CallState, text: str) -> Flow:
    """Store the encoded result `text`. If the caller is in a database transaction, keep the lock and store `text` at the commit."""
    if call.client is not None and (obstacle := call.function.transaction.find_obstacle()):
        raise Unsuitable(  # the handler itself has brought the obstacle about
            f"{call.function.name} has returned, but {call.keys[0]!r} is not done, as its commit cannot be observed: {obstacle}"
        )
    named, unnamed = _list_named(call), _list_unnamed(call)
    if not (named or unnamed):
        if call.hold.kept is not None:
            _report_early_release(call.hold)
        yield Complete(text, call.function.retain_ms)
        return
    # A lookup of an unused key would leave no doubt. A payment leaves one, because it has recorded its outcome.
    is_unused = call.hold.response.attempt.recovering is None and not call.has_run_body
    if is_unused and not call.options.payment:
        yield Mark("body")
    call.hold.outcome = "failed"
    _keep(call, named, unnamed, text, NotCommitted)


def _report_early_release(hold: ClientHold) -> None:
    """Log an error if a lock with `transaction=` has entered the keys of an attempt whose result is stored at once."""
    if any(use.is_for_lock and not use.has_ended() for use in hold.list_transaction_uses()):
        log.error(
            "the call for %r releases its keys before the transaction of a lock in its handler ends; "
            "take that lock before the call",
            hold.response.keys[0],
        )


def awaits_commit(call: CallState) -> bool:
    """Return whether an open transaction must commit before the writes of `call` count."""
    return bool(_list_named(call) or _list_unnamed(call))


def _list_named(call: CallState) -> list[Transaction]:
    """Return the open transactions of Django and of the named session. A result awaits them even if the call has not written."""
    if call.client is None:
        return []
    transactions = call.function.transaction.list_open(call.selection)
    return [each for each in transactions if not (each.obstacle or each.has_only_read)]


def _keep(
    call: CallState,
    named: list[Transaction],
    unnamed: list[WrittenTransaction],
    text: str | None,
    error_type: type[BaseException] | None,
) -> None:
    client = cast("CommitClient", call.client)
    awaited = [*named, *(each.transaction for each in unnamed)]
    call.function.transaction.warn_if_on_store_file(awaited, client)
    call.hold.outcome, call.hold.error_type = call.hold.outcome or "failed", error_type
    call.kept = KeptAttempt(call, client, text)
    call.kept.unnamed = unnamed
    call.kept.wait_for(awaited, _list_finders(call, unnamed))


def _list_finders(call: CallState, unnamed: list[WrittenTransaction]) -> list[object]:
    """Return what a repeated call has in common with `call`, if its arguments do not show the transactions of `call`."""
    given = set(map(id, _list_given_owners(call))) if unnamed else set()
    hidden = [each for each in unnamed if given.isdisjoint(map(id, each.transaction.owners))]
    finders = [snapshots.find_caller()] if hidden else []
    return [*finders, _ANY_CALLER] if any(each.is_joined for each in hidden) else finders
