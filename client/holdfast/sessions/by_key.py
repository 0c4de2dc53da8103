"""Calls that name a lock by its key or its grant: `release_lock`, `grant_of`, and what they need from `acquire_lock`.

`ownership.py` says whose lock it is, and `lost_locks.py` counts the releases that it cannot attribute. This module acts on their
answers, and explains in the log why a release has freed nothing. It sends no requests.
"""

from __future__ import annotations

import asyncio
import math
from typing import TYPE_CHECKING, Final

import msgspec

from holdfast.errors import LossCode
from holdfast.grant import Grant, hold_of
from holdfast.keys.key_validation import to_key_tuple
from holdfast.runtime.logs import log
from holdfast.sessions import evidence
from holdfast.sessions.hold import MANUAL
from holdfast.sessions.holds import describe_holder, list_registries
from holdfast.sessions.lost_locks import has_ended
from holdfast.sessions.ownership import Claim, KeyCall, judge_claim, judge_claim_after_loss
from holdfast.sessions.pool_jobs import ContextMark, find_running_job

if TYPE_CHECKING:
    from collections.abc import Sequence

    from holdfast.sessions.hold import AcquireRecord, ClientHold
    from holdfast.sessions.holds import HoldRegistry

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
FORGOTTEN_MESSAGE: Final = (
    "%r has been held for over ten minutes, and the task or thread that acquired it has ended. It is renewed until release_lock "
    "is called or the client is closed; `with client.lock(...)` releases automatically"
)
RELEASED_BY_REFUSED_MESSAGE: Final = (
    "this client does not hold it, and has refused it to a caller; if that caller has released it, two workers may have run at "
    "once, so release only after acquire_lock has returned True"
)
USE_ENDED_MESSAGE: Final = (
    "it was released already; the key stays held for another use of the same lock"
)
AMBIGUOUS_RELEASE_MESSAGE: Final = (
    "an earlier lock on this key was lost, and the client cannot tell whether this call is from that worker or from the present "
    "holder, so the key stays held until both have released it. To avoid that, call grant_of in the function that calls "
    "acquire_lock, and pass the grant to release_lock"
)
AMBIGUOUS_GRANT_MESSAGE: Final = (
    "grant_of(%r) returns None, because an earlier lock on this key was lost, and the client cannot tell that worker from the "
    "present holder. Release the lock all the same, or the key stays held. Better, call grant_of in the function that calls "
    "acquire_lock, and pass the grant on"
)
LOSS_IS_LOGGED: Final = ""
"""The reason for which a release of a lost lock frees nothing. It is not logged again."""


class ReleasePlan(msgspec.Struct, frozen=True):
    """What one `release_lock` call must do."""

    own: ClientHold | str
    """The lock that the caller releases, or the reason why there is none."""
    handle: object = MANUAL
    """The caller's grant, or `MANUAL` for a release by key."""
    successor: ClientHold | None = None
    """A live lock to release as well, because this stale worker's release shows that an ambiguous one was the successor's."""


# -- acquire_lock


def note_grant(
    holds: HoldRegistry, hold: ClientHold, record: AcquireRecord, client: object
) -> None:
    """Link a lock from `acquire_lock` to its `record`, and to the `client` that it keeps alive."""
    hold.record, record.hold, hold.client = record, hold, client
    if isinstance(hold.caller, asyncio.Task) and not record.is_private:
        hold.context_mark = ContextMark()
    if hold.state == "lost":  # before it had a record
        holds.count_as_lost(hold)
    # The store has granted their keys again, which shows their loss before any renewal does.
    for earlier in holds.list_earlier_manual_holds(hold):
        holds.count_as_lost(earlier)


def note_refusal(holds: HoldRegistry, record: AcquireRecord, caller: object) -> None:
    """Record a failed `acquire_lock` call, so that a later `release_lock` by the refused caller can be recognized."""
    holds.refused_keys.append(key := record.key or "")
    record.end = "refused"
    evidence.remember_request(holds.client, key, caller)
    hold = holds.find_manual_hold(key)
    if hold and hold.measure_seconds_since_request() > FORGOTTEN_SECONDS and has_ended(hold.caller):
        holds.warn_once(FORGOTTEN_MESSAGE, key)
    _remember_job(holds, record)


def note_own_release(holds: HoldRegistry, hold: ClientHold, caller: object) -> None:
    """Leave a release marker in the context of a blocking `caller`, if it has acquired `hold` itself."""
    if hold.record is not None and (marker := evidence.record_release(hold.record, caller)):
        _remember_job(holds, marker)


def _remember_job(holds: HoldRegistry, record: AcquireRecord) -> None:
    """Remember the pool's job that has made `record`, if a lost lock of its key is unreleased."""
    key = record.key or ""
    if key in holds.lost.by_key and (job := find_running_job()) is not None:
        with holds.lost.mutex:
            if holds.lost.list_unreleased(key, _find_live_call(holds, key)):
                holds.lost.remember_job(record, job)


# -- grant_of


def find_own_grant(
    holds: HoldRegistry, keys: str | Sequence[str], caller: object, looked_up_at: float = math.inf
) -> Grant | None:
    """Return the grant of the lock on `keys` that the caller itself took with `acquire_lock`, or None."""
    key = keys if isinstance(keys, str) else _choose_key(holds, keys)
    if key is None or (hold := holds.find_manual_hold(key)) is None:
        return None
    call = KeyCall(key, caller, looked_up_at, holds.refused_keys)
    claim: Claim | AcquireRecord | None = None
    if key in holds.lost.by_key:
        with holds.lost.mutex:
            claim = _judge_after_loss(holds, call, _find_live_call(holds, key))
    claim = claim or judge_claim(hold, call, was_lost=key in holds.lost.by_key)
    if claim == "ambiguous":
        holds.warn_once(AMBIGUOUS_GRANT_MESSAGE, key)
        hold.schedule_report(is_after_loss=True)  # its holder may take it for lost, and leave it
    return hold.find_grant(MANUAL) if claim == "own" else None


# -- release_lock


def plan_release(
    holds: HoldRegistry,
    argument: str | Sequence[str] | Grant,
    caller: object,
    looked_up_at: float = math.inf,
    *,
    failed: bool,
) -> ReleasePlan:
    """Decide what `release_lock(argument)` releases, and record a `failed` hold. Call it once: it counts the release."""
    if isinstance(argument, Grant):
        plan = _plan_release_of_grant(holds, argument)
    elif (key := argument if isinstance(argument, str) else _choose_key(holds, argument)) is None:
        plan = ReleasePlan(NOT_HELD_MESSAGE)
    else:
        call = KeyCall(key, caller, looked_up_at, holds.refused_keys)
        plan = _plan_release_of_key(holds, call, failed=failed)
    if failed and not isinstance(plan.own, str):
        plan.own.mark_failed()
    if plan.handle is MANUAL and not isinstance(plan.own, str):
        _note_release(plan.own)
    if plan.successor is not None:
        _note_release(plan.successor)
    return plan


def _note_release(hold: ClientHold) -> None:
    """Expect no further release of `hold`, even if it is lost before this one is carried out."""
    if hold.record is not None:
        hold.record.is_released = True


def _plan_release_of_grant(holds: HoldRegistry, grant: Grant) -> ReleasePlan:
    hold = hold_of(grant)
    successor = None
    if hold.record is not None and hold.record.is_lost and hold.find_grant(MANUAL) in (grant, None):
        with holds.lost.mutex:
            successor = _end_lost_lock(holds, hold.record)
            if (losses := holds.lost.by_key.get(hold.record.key or "")) is not None:
                losses.expects_release_by_key = True
    if not hold.is_reentered:
        _note_release(hold)
    if hold not in holds:
        is_logged = hold.state == "lost" and hold.find_loss_code() is not LossCode.CLOSED
        return ReleasePlan(LOSS_IS_LOGGED if is_logged else NOT_HELD_MESSAGE, grant, successor)
    if hold.is_reentered and not hold.is_only_kept and hold.innermost_user(grant) is None:
        return ReleasePlan(USE_ENDED_MESSAGE, grant, successor)
    return ReleasePlan(hold, grant, successor)


def _plan_release_of_key(holds: HoldRegistry, call: KeyCall, *, failed: bool) -> ReleasePlan:
    key = call.key
    claim: Claim | AcquireRecord | None = None
    hold = holds.find_manual_hold(key)
    if key in holds.lost.by_key:
        with holds.lost.mutex:
            live = _find_live_call(holds, key)
            claim = _judge_after_loss(holds, call, live)
            if claim == "ambiguous":
                return _count_ambiguous_release(holds, key, live, failed=failed)
            if claim is not None and not isinstance(claim, str):
                # The lost lock still has its hold if no renewal has reported the loss yet.
                return ReleasePlan(
                    claim.hold or LOSS_IS_LOGGED, successor=_end_lost_lock(holds, claim)
                )
            if claim is not None and live is not None:
                hold = live.hold
    if hold is None:
        return ReleasePlan(_explain_missing_hold(holds, key))
    if (claim or judge_claim(hold, call, was_lost=key in holds.lost.by_key)) != "foreign":
        return ReleasePlan(hold)
    hold.schedule_report()
    return ReleasePlan(
        f"{describe_holder(hold.caller)} holds the lock, and the caller's own acquire does not; to release "
        "another caller's lock, call release_lock with its grant"
    )


def _count_ambiguous_release(
    holds: HoldRegistry, key: str, live: AcquireRecord | None, *, failed: bool
) -> ReleasePlan:
    losses, hold = holds.lost.by_key.get(key), None if live is None else live.hold
    must_free = losses is not None and losses.count_ambiguous_release(live)
    holds.lost.list_unreleased(key, live)  # forgets the locks that are accounted for
    if hold is None:
        return ReleasePlan(LOSS_IS_LOGGED)
    if must_free:
        return ReleasePlan(hold)
    if failed:
        hold.mark_failed()  # it may be the holder's work that has failed
    hold.schedule_report(is_after_loss=True)
    return ReleasePlan(AMBIGUOUS_RELEASE_MESSAGE)


def _end_lost_lock(holds: HoldRegistry, lost: AcquireRecord) -> ClientHold | None:
    """Take the lock of the call `lost` off the count. Return the live lock if its holder must now have released it too."""
    key = lost.key or ""
    losses, live = holds.lost.by_key.get(key), _find_live_call(holds, key)
    # This forgets the workers that have ended, whose releases must not be taken for the holder's.
    holds.lost.list_unreleased(key, live)
    must_free = losses is not None and losses.release(lost, live)
    holds.lost.list_unreleased(key, live)  # forgets the locks that are accounted for
    return live.hold if must_free and live is not None else None


def _judge_after_loss(
    holds: HoldRegistry, call: KeyCall, live: AcquireRecord | None
) -> Claim | AcquireRecord | None:
    """Judge `call` if a lost lock of its key is unreleased. Otherwise return None."""
    lost = holds.lost.list_unreleased(call.key, live)
    return judge_claim_after_loss(live, lost, call) if lost else None


def _find_live_call(holds: HoldRegistry, key: str) -> AcquireRecord | None:
    hold = holds.find_manual_hold(key)
    record = None if hold is None else hold.record
    return None if record is None or record.is_lost else record


def _choose_key(holds: HoldRegistry, keys: Sequence[str]) -> str | None:
    """Return the first of several `keys`, which stands for their `acquire_lock` call, or None if no such call got them all."""
    try:
        wanted = to_key_tuple(keys)
    except TypeError, ValueError:
        return None  # `release_lock` never raises; it logs that nothing was released
    key = wanted[0]
    with holds.lost.mutex:
        is_lost = bool(holds.lost.list_unreleased(key, _find_live_call(holds, key)))
    if is_lost or (hold := holds.find_manual_hold(key)) is None:
        return key
    held = {name for each in hold.list_with_lenders() for name in each.response.keys}
    return key if held.issuperset(wanted) else None


def _explain_missing_hold(holds: HoldRegistry, key: str) -> str:
    if (losses := holds.lost.by_key.get(key)) is not None and losses.expects_release_by_key:
        losses.expects_release_by_key = False
        return LOSS_IS_LOGGED
    if (hold := holds.find_any_hold(key)) is not None:
        return (
            f"a block of {describe_holder(hold.caller)} holds the lock and releases it on exit; after "
            "`lock.acquire()`, pass the grant to release_lock"
        )
    last, _ = evidence.find_last_call(holds.client, key)
    if last is not None and last.end in (None, "refused"):
        return REFUSED_CALLER_MESSAGE
    is_suspect = last is None and key in holds.refused_keys.copy()
    return RELEASED_BY_REFUSED_MESSAGE if is_suspect else NOT_HELD_MESSAGE


def log_nothing_released(key: str | Sequence[str] | Grant, reason: str) -> None:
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


def _is_held_by_any_client(key: str | Sequence[str] | Grant) -> bool:
    if isinstance(key, Grant):
        return key.remaining() > 0.0
    if not isinstance(key, str):
        return False
    found = [each.find_manual_hold(key) for each in list_registries()]
    return any(hold is not None and hold.remaining() > 0.0 for hold in found)


def _is_ended_by_close(key: str | Sequence[str] | Grant) -> bool:
    if isinstance(key, Grant):
        return hold_of(key).find_loss_code() is LossCode.CLOSED
    if not isinstance(key, str):
        return False
    last, _ = evidence.find_last_call(None, key)
    return last is not None and last.end is LossCode.CLOSED
