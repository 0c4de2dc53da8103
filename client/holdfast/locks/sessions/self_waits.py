"""What happens to a call for a key that its own task or thread holds, and that it cannot enter again.

The call is refused at once only if its wait could not end. Another task or thread can release a lock of `acquire()` or
`acquire_lock`, as a dispatcher's workers do, but it cannot end the caller's block or transaction:

    the caller's lock                                        no wait    a finite wait    `wait=None`
    is used by a block, or kept by a transaction             refused    refused          refused
    is a task's, whose event loop the call would block       refused    refused          refused
    is any other                                             refused    waits            refused, since it might never end

Two shared locks may fit together, so the store decides about those.

With `reentrant=True` and the blocking client, tasks that the holder has started since the grant may enter the lock. A wait for the
release of a lost lock is refused if that lock's own acquirer passes `wait=None`, or if a blocking call would stop the acquirer's
event loop.

A lock from `wait_for(lock.acquire())`, `gather` or `create_task` belongs to the task that called `acquire`: that task may release
it, and enter it again. But such acquires may be concurrent, and must exclude and wait for each other. So one of them never enters
its task's locks with `reentrant=True`, and is not refused for them. The task can likewise wait for such a lock, with `wait=None`
too, unless one of its blocks has entered it.

A cluster does not connect such a wait, or the lock that it brings, with the caller's older locks. So it detects no deadlock that
needs both.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from holdfast.errors import KeyHeld
from holdfast.locks.options import AttemptOptions
from holdfast.locks.sessions.context_holds import is_in_context
from holdfast.locks.sessions.holds import describe_holder
from holdfast.protocol.key_validation import describe_keys
from holdfast.results.locks import Holder
from holdfast.runtime.logs import log

if TYPE_CHECKING:
    from holdfast.locks.options import LockOptions
    from holdfast.locks.sessions.hold import ClientHold


def can_be_waited_for(hold: ClientHold, options: LockOptions) -> bool:
    """Return whether a call may wait for `hold`, a lock of its own holder. The table at the top has the cases."""
    if not 0 < options.wait_seconds < math.inf:
        return False
    is_kept = len(hold.list_running_users()) < len(hold.users)
    return not (is_kept or hold.has_running_block or hold.is_on_loop_thread)


def raise_if_self_deadlock(
    own: dict[ClientHold, str],
    keys: tuple[str, ...],
    options: LockOptions,
    holder: object,
    owner: str,
) -> None:
    """Raise `KeyHeld` if `holder` would wait for itself. `own` has its locks on `keys`, each with one of those keys."""
    for hold, key in own.items():
        if not _is_in_the_way(hold, options, holder):
            continue
        message = _explain_refusal(hold, key, keys, options)
        is_loop_blocked = hold.is_on_loop_thread and not hold.has_running_block
        is_surprising = options.wait_seconds == math.inf or is_loop_blocked
        if options.wait_seconds and (is_surprising or not is_in_context(hold)):
            log.warning("the wait was skipped: %s", message)  # `acquire_lock` only returns False
        shown = Holder(hold.token, None, owner, hold.response.mode, hold.remaining())
        raise KeyHeld(message, keys=keys, code="held", holders=(shown,))


def _is_in_the_way(hold: ClientHold, options: LockOptions, holder: object) -> bool:
    if hold.response.mode == options.mode == "shared" or can_be_waited_for(hold, options):
        return False
    if hold.kept is None:
        return True
    if not hold.users:
        return False  # its transaction has ended, and its release follows
    if not hold.is_only_kept:
        return True
    if _leave_ended_transactions(hold):
        return False
    # A thread of a pool may wait for its earlier caller, which commits on another thread.
    return hold.caller is not holder or is_in_context(hold)


def _explain_refusal(
    hold: ClientHold, key: str, keys: tuple[str, ...], options: LockOptions
) -> str:
    if not is_in_context(hold):
        return (
            f"{key!r} is held by another caller on this thread ({describe_holder(hold.caller)}), for which the "
            "blocking client cannot wait; under asyncio, use holdfast.connect and `await`"
        )
    if hold.kept is not None and hold.is_only_kept:
        message = f"{key!r} is held until an open transaction of the caller ends; commit it or roll it back first"
        if hold.response.mode == "shared":
            message += ", or take the exclusive lock before the shared one"
        return message
    return f"{key!r} is held by the caller itself ({_advise_on_reentry(hold, keys, options)})"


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
    if hold.has_running_block:
        return "a lock with reentrant=True can be entered again"
    # Not `reentrant=True`: if the caller has passed that lock to a worker, both would run under it.
    if hold.is_on_loop_thread:
        return "release that lock first; to wait for it under asyncio, use holdfast.connect and `await`"
    return "release that lock first, or give a finite wait if another task or thread releases it"


def _describe_mode(mode: str, limit: int | None) -> str:
    if limit is not None:
        return f"a semaphore with limit={limit}"
    return "a shared lock" if mode == "shared" else "an exclusive lock"
