"""Calls that name a lock by its key or its grant: `release_lock` and `grant_of`.

A key names the client's one claim on it (`claims.py`), unless the guard keeps the caller from that (`callers.py`). A grant names
its own use (`reentries.py`). This module finds that use, and explains in the log why a release has freed nothing.
It sends no requests. A claim on several keys occupies them all, and any of them names it.
"""

from __future__ import annotations

import asyncio
import reprlib
import threading
from typing import TYPE_CHECKING, Final, NamedTuple

from holdfast.errors import LossCode
from holdfast.locks.grant import Grant, hold_of
from holdfast.locks.sessions.claims import CLOSED_CLIENTS, Claim, claim_of
from holdfast.locks.sessions.holds import describe_holder, list_registries
from holdfast.locks.sessions.reentries import is_block
from holdfast.protocol.key_validation import describe_keys, to_key_tuple
from holdfast.runtime.logs import log

if TYPE_CHECKING:
    from collections.abc import Sequence

    from holdfast.locks.sessions.callers import Origin
    from holdfast.locks.sessions.hold import ClientHold
    from holdfast.locks.sessions.holds import HoldRegistry
    from holdfast.runtime.call_sites import CallSite

FORGOTTEN_SECONDS: Final = 600.0
"""The age from which a lock that blocks a caller, and whose acquirer has ended, counts as forgotten rather than handed over."""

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
RELEASED_BY_REFUSED_MESSAGE: Final = (
    "this client does not hold it, and has refused it to a caller; if that caller has released it, two workers may have run at "
    "once, so release only after acquire_lock has returned True"
)
OTHER_CALLER_MESSAGE: Final = (
    "{} holds the lock, and the caller's own acquire does not; to release another caller's lock, call release_lock with "
    "its grant"
)
FORGOTTEN_MESSAGE: Final = (
    "%r has been held for over ten minutes, and the task or thread that acquired it has ended. It is renewed until release_lock "
    "is called or the client is closed; `with client.lock(...)` releases automatically"
)
USE_ENDED_MESSAGE: Final = (
    "it was released already; the key stays held for another use of the same lock"
)
RELEASED_TWICE_MESSAGE: Final = (
    "release_lock got a grant of %s that was released already, while another acquire of that lock is open, so it stays held. "
    "Each reentrant acquire has a grant of its own: keep a stack of them, or call release() of the lock object"
)
LOSS_IS_LOGGED: Final = ""
"""The reason for which a release of a lost lock frees nothing. It is not logged again."""


class Use(NamedTuple):
    """The use of a lock that a `release_lock` call ends."""

    hold: ClientHold
    user: object


# -- acquire_lock


def begin_claim(
    holds: HoldRegistry, keys: tuple[str, ...], origin: Origin, site: CallSite | None
) -> Claim:
    """Return the user of an `acquire_lock` call. Until that has its lock, the guard treats it as failed."""
    for caller in origin.own:
        caller.note_failure(holds.claims.scope, keys)
    return Claim(holds.claims, keys, origin, site)


def note_refusal(holds: HoldRegistry, claim: Claim) -> None:
    """Record that the call of `claim` has failed, and warn if a lock that seems forgotten is in its way."""
    for caller in claim.acquirers:
        caller.note_failure(holds.claims.scope, claim.keys)
    key = claim.keys[0]
    holds.refused_keys.append(hash(key))
    hold = _find_live_hold(holds, key)
    if (
        hold
        and hold.measure_seconds_since_request() > FORGOTTEN_SECONDS
        and _has_ended(hold.caller)
    ):
        holds.warn_once(FORGOTTEN_MESSAGE, key)


def _find_live_hold(holds: HoldRegistry, key: str) -> ClientHold | None:
    claim = holds.claims.find(key)
    return None if claim is None else claim.hold


def _has_ended(caller: object) -> bool:
    if isinstance(caller, asyncio.Task):
        return caller.done()
    return getattr(caller, "thread", caller) not in threading.enumerate()


# -- grant_of


def find_grant(holds: HoldRegistry, keys: str | Sequence[str], origin: Origin) -> Grant | None:
    """Return the grant of the `acquire_lock` that `keys` name, or None if there is none, it is lost, or the guard objects."""
    wanted = _read_keys(keys)
    claim = _find_claim(holds, wanted)
    if claim is None or origin.has_no_lock(holds.claims.scope, wanted[0], claim.acquirers):
        return None
    hold = claim.hold
    return None if hold is None else hold.find_grant(claim)


# -- release_lock


def prepare_release(
    holds: HoldRegistry, argument: str | Sequence[str] | Grant, origin: Origin, *, failed: bool
) -> Use | str:
    """Return the use that `release_lock(argument)` must end, or the reason why there is none. A lost lock's claim ends here."""
    if isinstance(argument, Grant):
        use = _prepare_release_of_grant(holds, argument, origin)
    else:
        use = _prepare_release_of_keys(holds, _read_keys(argument), origin)
    if failed and not isinstance(use, str):
        use.hold.mark_failed()
    return use


def _prepare_release_of_grant(holds: HoldRegistry, grant: Grant, origin: Origin) -> Use | str:
    hold = hold_of(grant)
    if hold.original is not None:
        return _explain_second_release(hold.original)
    user = hold.find_user(grant)
    is_lost = hold.state == "lost" and hold.find_loss_code() is not LossCode.CLOSED
    if not (is_lost or hold in holds):
        return NOT_HELD_MESSAGE
    if (claim := claim_of(user)) is not None:
        claim.note_release(origin)
        if is_lost:
            claim.end_for_acquirer()  # `on_lost` may release the grant, and the worker's `finally` the key
            hold.leave(user)  # so that `release()` of its lock object does not choose it again
    if is_lost:
        return LOSS_IS_LOGGED
    if user is None and hold.is_reentered and not hold.is_only_kept:
        return _explain_second_release(hold)
    return Use(hold, user)


def _explain_second_release(hold: ClientHold) -> str:
    """Return why a grant whose use has ended frees nothing. Log an error if the caller may have meant another acquire of `hold`."""
    if not hold.is_active:
        return NOT_HELD_MESSAGE
    if all(map(is_block, hold.list_running_users())):
        return USE_ENDED_MESSAGE
    log.error(RELEASED_TWICE_MESSAGE, describe_keys(hold.response.keys))
    return LOSS_IS_LOGGED


def _prepare_release_of_keys(
    holds: HoldRegistry, keys: tuple[str, ...], origin: Origin
) -> Use | str:
    if (claim := _find_claim(holds, keys)) is None:
        return _explain_missing_claim(holds, keys[0], origin) if keys else NOT_HELD_MESSAGE
    hold = claim.hold
    if origin.has_no_lock(holds.claims.scope, keys[0], claim.acquirers):
        if hold is not None:
            hold.schedule_report()
        return OTHER_CALLER_MESSAGE.format(claim.describe_acquire())
    if hold is None and not claim.is_lost:
        return NOT_HELD_MESSAGE  # its acquire has not returned yet, or another release has just ended it
    claim.note_release(origin)
    if hold is None:
        claim.end()
        return LOSS_IS_LOGGED
    return Use(hold, claim)


def _read_keys(keys: str | Sequence[str]) -> tuple[str, ...]:
    try:
        return to_key_tuple(keys)
    except TypeError, ValueError:
        return ()  # `release_lock` never raises; it logs that nothing was released


def _find_claim(holds: HoldRegistry, keys: tuple[str, ...]) -> Claim | None:
    """Return the claim that occupies all of `keys`, or None."""
    claims = set(map(holds.claims.find, keys))
    return claims.pop() if len(claims) == 1 else None


def _explain_missing_claim(holds: HoldRegistry, key: str, origin: Origin) -> str:
    scope, callers = holds.claims.scope, origin.own + origin.earlier
    if (hold := holds.find_any_hold(key)) is not None and not hold.is_manual:
        return (
            f"a block of {describe_holder(hold.caller)} holds the lock and releases it on exit; after "
            "`lock.acquire()`, pass the grant to release_lock"
        )
    for caller in callers:
        if caller.has_failed(scope, key):
            return REFUSED_CALLER_MESSAGE
        if caller.has_released(scope, key):
            return NOT_HELD_MESSAGE
    is_suspect = hash(key) in holds.refused_keys.copy()  # other threads append to it
    return RELEASED_BY_REFUSED_MESSAGE if is_suspect else NOT_HELD_MESSAGE


def log_nothing_released(key: str | Sequence[str] | Grant, origin: Origin, reason: str) -> None:
    """Log why `release_lock` returns False.

    Call it on the caller's thread, where a signal handler may have interrupted the logger while it held its lock.
    """
    if not reason:
        return
    if reason == NOT_HELD_MESSAGE and _is_held_by_any_client(key):
        reason = HELD_BY_OTHER_CLIENT_MESSAGE
    elif reason == NOT_HELD_MESSAGE and _is_ended_by_close(key, origin):
        reason = CLOSED_EARLY_MESSAGE
    log.warning("release_lock(%s) has released nothing: %s", _describe_argument(key), reason)


def _is_held_by_any_client(key: str | Sequence[str] | Grant) -> bool:
    if isinstance(key, Grant):
        return key.remaining() > 0.0
    if not isinstance(key, str):
        return False
    found = [_find_live_hold(each, key) for each in list_registries()]
    return any(hold is not None and hold.remaining() > 0.0 for hold in found)


def _is_ended_by_close(key: str | Sequence[str] | Grant, origin: Origin) -> bool:
    if isinstance(key, Grant):
        return hold_of(key).find_loss_code() is LossCode.CLOSED
    return isinstance(key, str) and origin.has_no_lock(CLOSED_CLIENTS, key)


def _describe_argument(key: str | Sequence[str] | Grant) -> str:
    if isinstance(key, Grant):
        return "a grant"
    keys = _read_keys(key)
    return describe_keys(keys) if keys else reprlib.repr(key)
