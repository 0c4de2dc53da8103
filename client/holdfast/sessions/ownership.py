"""Whose lock it is: which caller may release a lock by its key, and which may enter it again.

Programs acquire a lock in one thread and release it in another, so the thread does not decide. Yet a `finally: release_lock(key)`
after a refusal must not free the holder's lock. So `judge_claim` asks whether the caller, the *claimant*, continues the call that
got the lock, or another call. It has three kinds of evidence, which `evidence.py` records:

* The caller: a task, or else a thread. A thread is weak evidence, because a pool lends it to one caller after the other.
* The context (`contextvars`), which lists its calls. A child task inherits the list, and so does `asyncio.to_thread`.
* The *key object*: the identity of the key's `str`, which is all that `run_in_executor(None, lambda: ...)` carries between threads.

The first of these cases that applies decides. The *acquirer* is the task or thread whose call got the lock.

    by the caller       1. the claimant is a task, and the acquirer                                   own
    by the caller       2. it is another task, and has asked for the key itself                       foreign
    by the context      3. its last call for the key got the lock, or was the acquirer's repeat       own
    by the key object   4. it passes the granted call's object, which no other known call has used    handed over
    by the context      5. it has any other last call for the key                                     foreign
    by the key object   6. it passes a refused call's object, which is not the granted call's         foreign
    without evidence    7. none of the above                                                          handed over

A lock that is handed over to its own acquirer is "own". Cases 3 to 5 use the context's *last call* for the key, with three limits:

* The search covers only the newest `RECENT_CALLS_MAX` calls, so an older one counts as none. It covers all if there may be a
  rival: if anybody was recently refused the key, the claimant has a remembered call for it, or the client has lost a lock on it.
* For a task, a release marker or a private record may hide it (`_is_hidden_from`). The context then has no last call.
* A context keeps only `REFUSALS_MAX` refusals. If a thread's context has that many, its remembered call stands in for a missing
  one. Otherwise a thread's calls in other contexts do not count, because a pool lends it to other callers.

While a lost lock of the key is unreleased, a wrong guess would give the key two holders. `judge_claim_after_loss` then asks cases
1 to 6 about the live lock and about each lost one, and trusts less:

* Case 7 gives "ambiguous". `lost_locks.py` counts such a release, and `grant_of` returns None.
* A call in the context of a pool's thread is evidence only for the job that has made it.
* A key object is evidence only if no other of these locks was acquired with it.
"""

from __future__ import annotations

import asyncio
import math
from typing import TYPE_CHECKING, Literal

import msgspec

from holdfast.runtime.contexts import find_pool_job
from holdfast.sessions import evidence
from holdfast.sessions.lost_locks import is_worker_running

if TYPE_CHECKING:
    from collections import deque

    from holdfast.sessions.hold import AcquireRecord, ClientHold

type Claim = Literal["own", "handed over", "foreign", "ambiguous"]
"""How a caller relates to a lock. `release_lock` frees it in the first two cases, and `grant_of` returns it in the first."""


class KeyCall(msgspec.Struct, frozen=True):
    """A call that names a lock by its key."""

    key: str
    """The key, as the caller has passed it."""
    caller: object
    """The task that calls, or for which a pool's thread calls; or else the thread."""
    looked_up_at: float
    """For a method that a thread runs for a task, when the task looked it up (`evidence.moments`); else infinity."""
    refused_keys: deque[str]
    """The key objects of the client's recent refused calls."""


class _Claimant(msgspec.Struct):
    """A caller that names a held lock by its key, and what is known without searching its context."""

    caller: object
    is_task: bool
    key_object: str
    remembered_call: evidence.RememberedCall | None
    acquirer: object
    granted: AcquireRecord
    """The call that got the lock."""
    refused_keys: deque[str]


class _ContextFacts(msgspec.Struct):
    """What the claimant's context says about the key."""

    has_asked_itself: bool
    """Whether the claimant has a remembered call for the key, or the context's newest record of the key is its own."""
    last_call: AcquireRecord | None
    last_key_object: str | None
    """The key object of `last_call`, or of the remembered call that stands in for it."""


def judge_claim(hold: ClientHold, call: KeyCall, *, was_lost: bool) -> Claim:
    """Decide how `call` relates to `hold`, a lock of `acquire_lock`. `was_lost` says that the client has ever lost that key."""
    if hold.record is None:
        return "foreign"  # its acquire has not returned yet
    claimant = _build_claimant(call, hold.record, hold.caller)
    if _is_acquiring_task(claimant, call.looked_up_at):
        return "own"
    context = _search_context(claimant, was_lost=was_lost)
    if _is_rival_task(claimant, context):
        return "foreign"
    if _has_context_of_grant(claimant, context):
        return "own"
    if _has_key_object_of_grant(claimant, context):
        return _hand_over(claimant)
    if _has_context_of_other_call(context):
        return "foreign"
    if _has_key_object_of_refusal(claimant):
        return "foreign"
    # Case 7. A consumer thread acquires the lock, and puts its key on a queue for the worker thread that releases it.
    return _hand_over(claimant)


def _build_claimant(call: KeyCall, granted: AcquireRecord, acquirer: object) -> _Claimant:
    is_task = isinstance(call.caller, asyncio.Task)
    remembered = evidence.find_remembered_call(granted.client, call.key, call.caller)
    return _Claimant(
        call.caller, is_task, call.key, remembered, acquirer, granted, call.refused_keys
    )


def _is_acquiring_task(claimant: _Claimant, looked_up_at: float) -> bool:
    """Case 1, own: the caller is the task that acquired the lock.

        if await hf.acquire_lock(key):
            await hf.release_lock(key)

    A stored method is the exception. It names the task that looked it up, but serves anybody:

        moment 1  a startup task stores `acquire = hf.acquire_lock` and `release = hf.release_lock`
        moment 2  two threads call `acquire(key)`, both in the name of that task; one is refused
        moment 3  the refused one calls `release(key)`; the lookup is older than the call, so this case does not apply
    """
    call = claimant.remembered_call
    is_stored_method = call is not None and looked_up_at <= call.moment
    return claimant.is_task and claimant.caller is claimant.acquirer and not is_stored_method


def _is_rival_task(claimant: _Claimant, context: _ContextFacts) -> bool:
    """Case 2, foreign: the caller is another task, and has asked for the key itself.

    Two tasks run this, and the refused one must not free the other's lock:

        try:
            if await hf.acquire_lock(key): ...
        finally:
            await hf.release_lock(key)
    """
    is_other_task = claimant.is_task and claimant.caller is not claimant.acquirer
    return is_other_task and context.has_asked_itself


def _has_context_of_grant(claimant: _Claimant, context: _ContextFacts) -> bool:
    """Case 3, own: the context's last call for the key got the lock, or is the acquirer's repeat of that call.

    This is the usual case for a thread, and for a child task of the acquirer:

        hf.acquire_lock(key)    # True
        hf.acquire_lock(key)    # False: a batch has the key twice
        hf.release_lock(key)
    """
    last_call = context.last_call
    if last_call is None:
        return False
    if last_call is claimant.granted:
        return True
    return last_call.is_by(claimant.acquirer) and evidence.is_listed(claimant.granted)


def _has_key_object_of_grant(claimant: _Claimant, context: _ContextFacts) -> bool:
    """Case 4, handed over: the caller passes the key object of the granted call, and no other known call has used that object.

    The release may run on a pool's thread on which another request for the key was refused:

        key = f"pay/{order}"
        await loop.run_in_executor(None, lambda: hf.acquire_lock(key))
        await loop.run_in_executor(None, lambda: hf.release_lock(key))
    """
    key = claimant.key_object
    if len(key) == 1:
        return False  # Python has only one object for each string of one character
    is_shared_object = key is context.last_key_object or _is_refused_key_object(claimant)
    return key is claimant.granted.key and not is_shared_object


def _has_context_of_other_call(context: _ContextFacts) -> bool:
    """Case 5, foreign: the context has a call for the key that did not get this lock. It was refused, or got an earlier lock.

    This is case 2 for a thread, and for the child of a refused task:

        hf.acquire_lock(KEY)    # False: another thread holds it
        hf.release_lock(KEY)
    """
    return context.last_key_object is not None


def _has_key_object_of_refusal(claimant: _Claimant) -> bool:
    """Case 6, foreign: a refused call has used the key object, and the granted call has not.

    This is the program of case 4 when it is refused, and its release runs on a thread that has never seen the key.
    """
    return claimant.key_object is not claimant.granted.key and _is_refused_key_object(claimant)


def _hand_over(claimant: _Claimant) -> Claim:
    """Return the claim of cases 4 and 7. A lock that comes back to its acquirer is that caller's own."""
    return "own" if claimant.caller is claimant.acquirer else "handed over"


# -- after a loss


def judge_claim_after_loss(
    live: AcquireRecord | None, lost: list[AcquireRecord], call: KeyCall
) -> Claim | AcquireRecord:
    """Decide whether `call` comes from the holder of the live lock, or from a stale worker.

    Args:
        live: The call that got the live lock, if there is one.
        lost: The calls that got the unreleased lost locks, oldest first; at least one.
        call: The call to judge.

    Returns:
        The one of `lost` whose worker calls, or else the caller's relation to the live lock.
    """
    newest_first = [*reversed(lost)] if live is None else [live, *reversed(lost)]
    claimants = [_build_claimant(call, each, each.find_caller()) for each in newest_first]
    context = _search_context(claimants[0], was_lost=True)
    if _should_disregard_last_call(claimants, context):
        context.last_call = context.last_key_object = None
    found = _find_by_caller_or_context(claimants, context, call.looked_up_at)
    if found is not None:
        if found.granted is live:
            return "own"
        return "ambiguous" if _has_started_successor(found.granted, live) else found.granted
    if all(_is_rival_task(each, context) for each in claimants):
        return "foreign"
    same_object = [each for each in claimants if each.granted.key is call.key]
    if len(same_object) == 1 and _has_key_object_of_grant(same_object[0], context):
        only = same_object[0]
        return _hand_over(only) if only.granted is live else only.granted
    is_refused_object = not same_object and _is_refused_key_object(claimants[0])
    return "foreign" if _has_context_of_other_call(context) or is_refused_object else "ambiguous"


def _find_by_caller_or_context(
    claimants: list[_Claimant], context: _ContextFacts, looked_up_at: float
) -> _Claimant | None:
    """Return the claimant of the first lock that is the caller's by case 1, or else by case 3."""
    for each in claimants:
        if _is_acquiring_task(each, looked_up_at):
            return each
    for each in claimants:
        if _is_rival_task(each, context) or not _has_context_of_grant(each, context):
            continue
        if not _is_of_earlier_job(each.granted):
            return each
    return None


def _should_disregard_last_call(claimants: list[_Claimant], context: _ContextFacts) -> bool:
    """Return whether the context's last call seems to be that of an earlier job of the pool's thread.

    If the job of a refusal is not remembered, it is taken for the caller's own, because counting a refused caller's release could
    free the live lock. The exception is a thread whose earlier job has acquired one of the locks, as in a pool of one thread.
    """
    last_call = context.last_call
    if last_call is None or not _is_of_earlier_job(last_call):
        return False
    if last_call.job is not None:
        return True
    acquired_here = [each for each in claimants if _has_context_of_grant(each, context)]
    return bool(acquired_here) and all(_is_of_earlier_job(each.granted) for each in acquired_here)


def _is_of_earlier_job(call: AcquireRecord) -> bool:
    """Return whether the current context may list `call` only because a pool has lent its thread to another job since.

    time 0  `run_in_executor` acquires k for the successor, on the pool's only thread
    time 1  it calls `grant_of(k)` for the stale worker; the context's last call is the successor's
    """
    hold = call.hold
    job = call.job if hold is None else evidence.find_job_of(hold)
    if job is not None:
        return job.has_left_its_context()
    is_by_pool = call.is_private or getattr(call.find_caller(), "is_pooled", False)
    return is_by_pool and find_pool_job() is not None  # its job is no longer remembered


def _has_started_successor(lost: AcquireRecord, live: AcquireRecord | None) -> bool:
    """Return whether the successor's worker also continues the call `lost`, so that this says nothing about a caller.

    time 0  a task acquires k, loses it, and starts a second worker, which inherits its context
    time 1  that worker acquires k in a wrapper under `wait_for`, whose context is thrown away
    time 2  for both workers, the context's last call is the lost one
    """
    if live is None or is_worker_running(live.find_caller()):
        return False
    return not live.is_by(lost.find_caller()) and evidence.is_listed(lost, live)


# -- gathering the facts


def _search_context(claimant: _Claimant, *, was_lost: bool) -> _ContextFacts:
    """Find the context's last call for the key, within the three limits at the top of this module."""
    client = claimant.granted.client
    key = claimant.key_object
    call, later_refusals = evidence.find_last_call(client, key)
    is_remembered = claimant.remembered_call is not None
    if call is None and (was_lost or is_remembered or _is_refused_key_text(claimant)):
        call, later_refusals = evidence.find_last_call(client, key, calls_max=math.inf)
    has_asked_itself = is_remembered or (call is not None and call.is_by(claimant.caller))
    if call is None:
        dropped = _find_dropped_key_object(claimant, later_refusals)
        return _ContextFacts(has_asked_itself, last_call=None, last_key_object=dropped)
    if _is_hidden_from(claimant, call):
        return _ContextFacts(has_asked_itself, last_call=None, last_key_object=None)
    return _ContextFacts(has_asked_itself, last_call=call, last_key_object=call.key)


def _is_hidden_from(claimant: _Claimant, call: AcquireRecord) -> bool:
    """Return whether the claimant is a task that must disregard `call`, the newest record of the key in its context.

    A release marker lets later children take over a newer lock:

        time 0  task A acquires k with the blocking client, and releases it
        time 1  task B acquires k, and passes the key to a new child of A
        time 2  the child releases k; without the marker, A's old call would make that lock foreign (case 5)

    A private record is in the context of a pool's thread, which serves many tasks. It counts for its own task, until its release.
    """
    if not claimant.is_task:
        return False
    if call.is_release_marker:
        return True
    if call.is_private:
        return not call.is_by(claimant.caller) or call.end == "released"
    return False


def _find_dropped_key_object(claimant: _Claimant, refusals: int) -> str | None:
    """Return the key object of a thread's remembered call, if its context has so many `refusals` that it may have dropped it."""
    if claimant.is_task or claimant.remembered_call is None or refusals < evidence.REFUSALS_MAX:
        return None
    return claimant.remembered_call.key_object


def _is_refused_key_text(claimant: _Claimant) -> bool:
    """Return whether a recent refused call, of any caller, was for an equal key."""
    return claimant.key_object in claimant.refused_keys.copy()  # other threads append to it


def _is_refused_key_object(claimant: _Claimant) -> bool:
    """Return whether a recent refused call has used the very object that the claimant passes."""
    return id(claimant.key_object) in map(id, claimant.refused_keys.copy())


# -- entering a lock again


def is_in_context(hold: ClientHold) -> bool:
    """Return whether the current code runs under `hold`, given that it runs on the hold's task or thread.

    Being on the holder's thread is not enough. An event loop runs all its tasks on one thread:

        time 0  task A acquires k with the blocking client, and awaits the provider
        time 1  task B, on the same thread, asks for k with `reentrant=True`; it must be refused
        time 2  a task that A has started asks the same; it works under A's lock, and may enter
    """
    if hold.record is None or isinstance(hold.holder, asyncio.Task):
        return True  # with the asynchronous client, being on the holder's task is enough
    return evidence.is_listed(hold.record)
