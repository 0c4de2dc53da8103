"""Whose lock it is: which caller may release a lock by its key, and which may enter it again.

Programs acquire a lock in one thread and release it in another, so the thread does not decide. Yet a `finally: release_lock(key)`
after a refusal must not free the holder's lock. `judge_claim` has the rule, and uses three kinds of evidence:

* The caller: a task, or else a thread. A thread is weak evidence, because a pool lends it to one caller after the other.
* The context (`contextvars`), which lists its acquires. A child task inherits the list, and so does `asyncio.to_thread`.
* The identity of the key's `str` object, which is all that `run_in_executor(None, lambda: ...)` carries between threads.

`acquire_lock` and `release_lock` leave this evidence:

    event                                         evidence
    any `acquire_lock`                            an `AcquireRecord` in the current context (`record_call`)
    it is granted                                 the lock names that record, and its caller: the *acquirer*
    it is refused                                 the client keeps the key object (`refused_keys`), and remembers the request
    a task makes it with the blocking client      the request is remembered for the task (`remember_request`)
    ... and a pool's thread runs it               the record is *private*: it says nothing about other tasks
    a blocking caller releases its own lock       a private record with the end "released" (`record_release`)
"""

from __future__ import annotations

import asyncio
import contextvars
import itertools
import math
import weakref
from collections import OrderedDict
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Literal, NamedTuple, TypeAlias

from holdfast.sessions.hold import AcquireRecord

if TYPE_CHECKING:
    from collections import deque

    from holdfast.sessions.hold import ClientHold

RECENT_CALLS_MAX: Final = 128
"""The number of released locks of `acquire_lock` that a context lists, and of the calls searched for an uncontended key."""
REFUSALS_MAX: Final = 1_000
"""The number of refusals that a context lists, and that a client keeps for callers without a context."""
OPEN_CALLS_MAX: Final = 100_000
"""The number of unfinished calls that a context lists, as in a large `asyncio.gather`."""
KEYS_PER_CALLER_MAX: Final = 10_000
"""The number of requested keys that are remembered for one caller outside its context, and of lost locks in a context."""

Claim: TypeAlias = Literal["own", "handed over", "foreign"]
"""How a caller relates to a lock. `release_lock` frees it in the first two cases, and `grant_of` returns it in the first."""

newest_record: Final[contextvars.ContextVar[AcquireRecord | None]] = contextvars.ContextVar(
    "holdfast acquire record", default=None
)
"""The head of the current context's list. Walk it with a loop, because an abandoned generator can swallow Ctrl-C."""
probe: Final[contextvars.ContextVar[None]] = contextvars.ContextVar("holdfast context probe")
"""A variable that is set only for its token, which the same context accepts, and none of its copies."""
moments: Final = itertools.count(1)
"""Orders the remembered calls and the lookups of the blocking client's methods."""


class RememberedRequest(NamedTuple):
    """A caller's last request for a key. It is kept outside the context, which may have been a copy, or may have been pruned."""

    moment: int
    key_object: str


_requests: Final[
    weakref.WeakKeyDictionary[object, OrderedDict[tuple[int, str], RememberedRequest]]
] = weakref.WeakKeyDictionary()
"""The remembered requests of each caller, by client and key."""


@dataclass(slots=True)
class _Claimant:
    """A caller that names a held lock by its key, and what is known of it without searching its context."""

    caller: object
    is_task: bool
    key_object: str
    """The very `str` that the caller has passed."""
    request: RememberedRequest | None
    acquirer: object
    granted: AcquireRecord
    """The call that got the lock."""
    refused_keys: deque[str]


# -- the rule


def judge_claim(
    hold: ClientHold,
    key: str,
    caller: object,
    looked_up_at: float,
    refused_keys: deque[str],
    was_lost: bool,
) -> Claim:
    """Decide how `caller` relates to `hold`, which `acquire_lock` took on `key`. The first case that applies decides.

    Args:
        hold: The lock.
        key: The key, as the caller has passed it.
        caller: The task that calls, or for which a pool's thread calls; or else the thread.
        looked_up_at: The moment at which the task looked up the method that a thread now runs for it; otherwise infinity.
        refused_keys: The key objects of the client's recent refused calls.
        was_lost: Whether the client has lost an earlier lock on the key, whose holder may release at any later time.
    """
    granted = hold.record
    if granted is None:
        return "foreign"  # its acquire has not returned yet
    is_task = isinstance(caller, asyncio.Task)
    request = _find_request(granted.client, key, caller)
    claimant = _Claimant(caller, is_task, key, request, hold.caller, granted, refused_keys)

    if _is_acquiring_task(claimant, looked_up_at):
        return "own"

    last_call, later_refusals = _search_context(claimant, was_lost=was_lost)
    if _is_rival_task(claimant, last_call):
        return "foreign"

    if _is_hidden_from(claimant, last_call):
        last_call = None
    if _has_context_of_grant(claimant, last_call):
        return "own"

    asked_with = _find_key_object_of_other_call(claimant, last_call, later_refusals)
    if _has_key_object_of_grant(claimant, asked_with):
        return _hand_over(claimant)
    if _may_have_been_refused(claimant, asked_with):
        return "foreign"

    # Case 6: nothing suggests that the caller has ever asked for the key. So a consumer thread may acquire
    # a lock, and put its key on a queue for the worker thread that releases it.
    return _hand_over(claimant)


def _is_acquiring_task(claimant: _Claimant, looked_up_at: float) -> bool:
    """Case 1, own: the caller is the task that acquired the lock.

        if await hf.acquire_lock(key):
            await hf.release_lock(key)

    A method that the task looked up before its last request was stored, as by `release = hf.release_lock` during a startup.
    It may serve anybody, so it does not identify the task.
    """
    is_stored_method = claimant.request is not None and looked_up_at <= claimant.request.moment
    return claimant.is_task and claimant.caller is claimant.acquirer and not is_stored_method


def _is_rival_task(claimant: _Claimant, last_call: AcquireRecord | None) -> bool:
    """Case 2, foreign: the caller is another task, and has asked for the key itself.

    Two tasks run this, and the refused one must not free the other's lock:

        try:
            if await hf.acquire_lock(key): ...
        finally:
            await hf.release_lock(key)
    """
    if not claimant.is_task or claimant.caller is claimant.acquirer:
        return False
    has_made_last_call = last_call is not None and last_call.is_by(claimant.caller)
    return claimant.request is not None or has_made_last_call


def _has_context_of_grant(claimant: _Claimant, last_call: AcquireRecord | None) -> bool:
    """Case 3, own: the context's last call for the key got the lock, or is the acquirer's repeat of that call.

    This is the usual case for a thread, and for a child task of the acquirer:

        hf.acquire_lock(key)    # True
        hf.acquire_lock(key)    # False: a batch has the key twice
        hf.release_lock(key)
    """
    if last_call is None:
        return False
    if last_call is claimant.granted:
        return True
    return last_call.is_by(claimant.acquirer) and _is_listed(claimant.granted)


def _has_key_object_of_grant(claimant: _Claimant, asked_with: str | None) -> bool:
    """Case 4, handed over: the caller passes the key object of the granted call, and no other known call has used that object.

    The release may run on a pool's thread on which another request for the key was refused:

        key = f"pay/{order}"
        await loop.run_in_executor(None, lambda: hf.acquire_lock(key))
        await loop.run_in_executor(None, lambda: hf.release_lock(key))
    """
    key = claimant.key_object
    if len(key) == 1:
        return False  # Python has only one object for each string of one character
    is_shared_object = key is asked_with or _is_refused_key_object(claimant)
    return key is claimant.granted.key and not is_shared_object


def _may_have_been_refused(claimant: _Claimant, asked_with: str | None) -> bool:
    """Case 5, foreign, to be safe: the context has another call for the key, or only refused calls have used the key object.

    This is case 2 for threads, and for the child of a refused task:

        hf.acquire_lock(KEY)    # False: another thread holds it
        hf.release_lock(KEY)
    """
    if asked_with is not None:
        return True
    return claimant.key_object is not claimant.granted.key and _is_refused_key_object(claimant)


def _hand_over(claimant: _Claimant) -> Claim:
    """Return the claim of cases 4 and 6. A lock that comes back to its acquirer is that caller's own."""
    return "own" if claimant.caller is claimant.acquirer else "handed over"


# -- reading the evidence


def _find_request(client: int, key: str, caller: object) -> RememberedRequest | None:
    requests = _requests.get(caller)
    return None if requests is None else requests.get((client, key))


def _search_context(claimant: _Claimant, *, was_lost: bool) -> tuple[AcquireRecord | None, int]:
    """Return the result of `find_last_call`. Only a contended key is worth searching beyond the context's recent calls."""
    client = claimant.granted.client
    key = claimant.key_object
    last_call, later_refusals = find_last_call(client, key)
    if last_call is None:
        is_contended = (
            was_lost or claimant.request is not None or key in claimant.refused_keys.copy()
        )
        if is_contended:
            return find_last_call(client, key, calls_max=math.inf)
    return last_call, later_refusals


def _is_hidden_from(claimant: _Claimant, record: AcquireRecord | None) -> bool:
    """Return whether a task disregards `record`: a private one that is another caller's, or whose lock has been released."""
    if record is None or not record.is_private or not claimant.is_task:
        return False
    return record.end == "released" or not record.is_by(claimant.caller)


def _find_key_object_of_other_call(
    claimant: _Claimant, last_call: AcquireRecord | None, later_refusals: int
) -> str | None:
    """Return the key object of the context's last call for the key, which is not the granted call, or None if it has none.

    The context of a thread may have dropped that call after many further refusals. The remembered request then stands in for it.
    """
    if last_call is not None:
        return last_call.key
    may_have_dropped_call = not claimant.is_task and later_refusals >= REFUSALS_MAX
    if may_have_dropped_call and claimant.request is not None:
        return claimant.request.key_object
    return None


def _is_refused_key_object(claimant: _Claimant) -> bool:
    # A copy, because other threads append to it.
    return id(claimant.key_object) in map(id, claimant.refused_keys.copy())


def find_last_call(
    client: int | None, key: str, calls_max: float = RECENT_CALLS_MAX
) -> tuple[AcquireRecord | None, int]:
    """Return the last `acquire_lock` call for `key` among this context's newest calls, and the number of refusals after it."""
    calls = 0
    refusals = 0
    record = newest_record.get()
    while record is not None and calls < calls_max:
        if record.key == key and client in (record.client, None):
            return record, refusals
        if record.key is not None:  # a block is no call
            calls += 1
        if record.end == "refused":
            refusals += 1
        record = record.previous
    return None, refusals


def is_in_context(hold: ClientHold) -> bool:
    """Return whether the current code runs under `hold`, given that it runs on the hold's task or thread.

    Being on the holder's thread is not enough. An event loop runs all its tasks on one thread:

        time 0  task A acquires k with the blocking client, and awaits the provider
        time 1  task B, on the same thread, asks for k with `reentrant=True`; it must be refused
        time 2  a task that A has started asks the same; it works under A's lock, and may enter
    """
    return hold.record is None or isinstance(hold.holder, asyncio.Task) or _is_listed(hold.record)


def _is_listed(wanted: AcquireRecord) -> bool:
    record = newest_record.get()
    while record is not None and record is not wanted:
        record = record.previous
    return record is wanted


# -- recording the evidence


def remember_request(client: int, key: str, caller: object) -> None:
    """Remember that `caller` has requested `key`, so that this is known in any context."""
    requests = _requests.setdefault(caller, OrderedDict())
    requests.pop((client, key), None)
    requests[client, key] = RememberedRequest(next(moments), key)
    if len(requests) > KEYS_PER_CALLER_MAX:
        requests.popitem(last=False)


def add_record(client: int, key: str | None = None, caller: object = None) -> AcquireRecord:
    """List an acquire in the current context. `key` and `caller` are given for `acquire_lock`, and not for a block."""
    previous = newest_record.get()
    if previous is not None and previous.room <= 0:
        _drop_old_records(previous)
    room = RECENT_CALLS_MAX if previous is None else previous.room - 1
    reference = None if key is None else weakref.ref(caller)
    record = AcquireRecord(client, key, reference, previous, room)
    newest_record.set(record)
    return record


def record_call(client: int, key: str, caller: object, held: ClientHold | None) -> AcquireRecord:
    """List an `acquire_lock` call in the current context. `held` is the client's lock on the key, if it has one.

    The cells of a notebook are separate tasks that run in one and the same context. A cell that repeats an earlier cell's call
    must not hide that cell's lock from the later cells, so its record is taken off the list again.
    """
    record = add_record(client, key, caller)
    if held is not None and held.caller is not caller and _is_acquired_in_this_context(held):
        is_earlier_cell = isinstance(held.caller, asyncio.Task) and held.caller.done()
        if is_earlier_cell:
            newest_record.set(record.previous)
    return record


def _is_acquired_in_this_context(hold: ClientHold) -> bool:
    """Return whether a task has acquired `hold` in the current context itself, rather than in one of which this is a copy."""
    token = hold.context_token
    if token is None:
        return False
    try:
        probe.reset(token)
    except (ValueError, RuntimeError):
        return False
    hold.context_token = probe.set(None)  # a token works only once
    return True


def record_release(granted: AcquireRecord, caller: object) -> None:
    """Record that `caller` has released its own lock. Tasks that it starts later may then release a newer lock on that key."""
    if granted.is_by(caller):
        record = add_record(granted.client, granted.key, caller)
        record.is_private = True
        record.end = "released"


def _drop_old_records(newest: AcquireRecord) -> None:
    """Unlink the ended acquires behind `newest`, except recent calls. The list may then grow by its own length."""
    room_by_end = {None: OPEN_CALLS_MAX, "refused": REFUSALS_MAX, "released": RECENT_CALLS_MAX}
    oldest_kept = newest
    kept_count = 0
    record = newest.previous
    while record is not None:
        if record.hold is not None:
            is_kept = True  # its lock is held
        elif record.key is None:
            is_kept = False  # an ended block
        else:
            room = room_by_end.get(record.end, KEYS_PER_CALLER_MAX)  # the other ends are losses
            room_by_end[record.end] = room - 1
            is_kept = room > 0
        if is_kept:
            oldest_kept.previous = record
            oldest_kept = record
            kept_count += 1
        record = record.previous
    oldest_kept.previous = None
    newest.room = RECENT_CALLS_MAX + kept_count
