"""The steps of a `once` call that concern a caller's transaction: leaving a result to its commit, and waiting for another's.

`transactions.py` finds the transactions and states the invariant. Like the flows that use them, these steps do no I/O.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import math
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, Protocol

from holdfast import wire
from holdfast.errors import AlreadyDone, InDoubt, NotAcquired, NotAllowed
from holdfast.flows import Complete, Mark, Pause, Read
from holdfast.once.transactions import (
    AwaitingCommit,
    UncommittedResult,
    find_commit_age,
    find_uncommitted,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

    from holdfast.flows import Flow
    from holdfast.once.transactions import CommitClient, Transaction, TransactionOption
    from holdfast.options import AttemptOptions
    from holdfast.sessions.hold import Hold

log: Final = logging.getLogger("holdfast")

COMMIT_WAIT_SECONDS: Final = 5.0
"""The wait for a key after a commit. Only a call with `recover` can hold it then, and that stores the result too."""

PATIENCE_BEFORE_RECOVER_SECONDS: Final = 2.0
"""How long after the body its duplicates wait for the commit. It is short, because another process cannot see a rollback."""

PATIENCE_BEFORE_BODY_SECONDS: Final = 10.0
"""The same for a duplicate that would run the body again, because its `recover` may read rows that are not visible yet."""

_POLL_SECONDS_MIN: Final = 0.02
_POLL_SECONDS_MAX: Final = 0.25


class _Function(Protocol):
    name: str
    retain_ms: int
    transaction: TransactionOption


class CallState(Protocol):
    """The members of `OnceCall` that these steps use."""

    arguments: dict[str, Any]
    client: CommitClient | None
    digest: str
    has_run_body: bool
    hold: Hold
    keys: tuple[str, ...]
    options: AttemptOptions
    session: Any
    waited: float

    @property
    def function(self) -> _Function:
        """The `once` function."""

    def take_key(self) -> Flow:
        """Acquire the keys."""

    def copy_for_own_key(self, options: AttemptOptions) -> CallState:
        """Return a new call with the same arguments that takes no further lock."""


def take_key_after_commit(call: CallState) -> Flow:
    """Acquire the keys. Without `recover`, a doubt that waits for a commit gets a moment to become a result."""
    try:
        return (yield from call.take_key())
    except InDoubt:
        if call.options.recover or not call.function.transaction.may_wait:
            raise
        yield from _wait_for_commit(call, PATIENCE_BEFORE_RECOVER_SECONDS)
    yield from call.take_key()


def give_way_to_commit(call: CallState, *, is_before_body: bool = False) -> Flow:
    """Leave the key and wait if its doubt has just begun to wait for a commit. Return whether the call must begin again.

    Before the body, raise `NotAcquired` if the option `wait` ends before the patience does.
    """
    patience = PATIENCE_BEFORE_BODY_SECONDS if is_before_body else PATIENCE_BEFORE_RECOVER_SECONDS
    age_ms = call.hold.response.doubt_age_ms
    if age_ms is None or age_ms >= patience * wire.MS_PER_SECOND:
        return False
    if not (
        call.function.transaction.may_wait and (yield from _is_commit_expected(call, patience))
    ):
        return False
    if call.waited < _wait_max(call):
        call.hold.outcome = "unused"
        yield from _wait_for_commit(call, patience, is_expected=True)
        return True
    if not is_before_body:
        return False
    call.hold.outcome = "unused"
    raise NotAcquired(
        f"another call has just done the work of {call.keys[0]!r}, and its transaction may still commit; "
        f"try again within {patience:g} s, or pass a longer wait",
        keys=call.keys,
        code="wait_timeout" if call.waited else "held",
    )


def _wait_for_commit(call: CallState, patience: float, *, is_expected: bool = False) -> Flow:
    is_expected = is_expected or (yield from _is_commit_expected(call, patience))
    while is_expected and call.waited < _wait_max(call):
        pause = min(max(call.waited / 2, _POLL_SECONDS_MIN), _POLL_SECONDS_MAX)
        call.waited += pause
        yield Pause(pause)
        is_expected = yield from _is_commit_expected(call, patience)


def _is_commit_expected(call: CallState, patience: float) -> Flow:
    if call.client is None or call.waited >= patience:
        return False
    try:
        page = yield Read(call.keys[0])
    except NotAllowed:  # `once` needs only the right to acquire
        return False
    closed = next((each for each in page.closed if each.key == call.keys[0]), None)
    age = closed and find_commit_age(closed, _name_in(call, call.client))
    return age is not None and age < patience


def _wait_max(call: CallState) -> float:
    return math.inf if call.options.wait is None else call.options.wait


def complete_now_or_after_commit(call: CallState, text: str) -> Flow:
    """Store an encoded result, or leave that to the commit of the caller's transactions."""
    client, option = call.client, call.function.transaction
    if client and (awaited := option.list_awaited(call.session, call.arguments, client)):
        yield from _leave_in_doubt_until_commit(call, text, awaited, client)
    else:
        yield Complete(text, call.function.retain_ms)


def _leave_in_doubt_until_commit(
    call: CallState, text: str, awaited: list[Transaction], client: CommitClient
) -> Flow:
    """Let the attempt end in doubt, and have the commit store its result. No lock is held while the transaction lasts."""
    hold = call.hold
    if hold.response.recovering is None and not call.has_run_body:
        yield Mark("body")  # a lookup of an unused key would leave no doubt
    hold.outcome, hold.error_type = "failed", AwaitingCommit
    options = replace(
        call.options, recover=True, verify=False, arguments=None, wait=COMMIT_WAIT_SECONDS
    )
    later = call.copy_for_own_key(options)
    flow = store_committed_result(later, text, (hold.token, hold.response.recovering))
    guard = _log_failure_after_commit(call.function.name, call.keys[0])
    store = functools.partial(client._run_after_commit, flow, guard)  # noqa: SLF001 - see `CommitClient`
    token = hold.token if call.has_run_body else hold.response.recovering or hold.token
    UncommittedResult(text, call.digest, store).wait_for(awaited, _name_in(call, client), token)


def store_committed_result(call: CallState, text: str, own_tokens: tuple[int | None, ...]) -> Flow:
    """Take over the doubt that an attempt has left until its commit, and store the result.

    A key that was reopened meanwhile gets the result too, because the work has happened.
    """
    try:
        yield from call.take_key()
    except AlreadyDone:  # by a duplicate or `reconcile`
        return
    if call.hold.response.recovering not in (None, *own_tokens):
        call.hold.outcome = "unused"
        raise InDoubt("a later attempt may have run the body again", keys=call.keys)
    yield Complete(text, call.function.retain_ms)


def find_uncommitted_result(call: CallState) -> str | None:
    """Return the result of the same call earlier in the caller's open transaction, if no rollback has undone it."""
    if call.client is None:
        return None
    found = find_uncommitted(call.function.transaction, call.session, _name_in(call, call.client))
    return found.text if found is not None and found.digest == call.digest else None


def _name_in(call: CallState, client: CommitClient) -> tuple[object, ...]:
    """Return what identifies the call's key among all stores."""
    settings = client._settings  # noqa: SLF001 - see `CommitClient`
    return settings.endpoints, settings.store and settings.store.url, call.keys[0]


@contextlib.contextmanager
def _log_failure_after_commit(name: str, key: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # noqa: BLE001 - the caller has committed, and must not fail
        log.warning(
            "the transaction of %s has committed, but %r may still be in doubt (%s: %s); "
            "the next call or reconcile recovers it, or else use `holdfast resolve`",
            name,
            key,
            type(error).__name__,
            error,
        )
