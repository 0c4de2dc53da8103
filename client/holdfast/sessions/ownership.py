"""Whose lock it is: which caller may release a lock by its key, and which may enter it again.

Programs acquire a lock in one thread and release it in another, so the thread does not decide. Yet a `finally: release_lock(key)`
after a refusal must not free the holder's lock. `judge_claim` has the rule, and uses three kinds of evidence:

* The caller: a task, or else a thread. A thread is weak evidence, because a pool lends it to one caller after the other.
* The context (`contextvars`), which lists its acquires. A child task inherits the list, and so does `asyncio.to_thread`.
* The identity of the key's `str` object, which is all that `run_in_executor(None, lambda: ...)` carries between threads.
"""

from __future__ import annotations

import asyncio
import contextvars
import itertools
import math
import weakref
from collections import OrderedDict
from typing import TYPE_CHECKING, Final, Literal, TypeAlias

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
_requests: Final[
    weakref.WeakKeyDictionary[object, OrderedDict[tuple[int, str], tuple[int, str | None]]]
] = weakref.WeakKeyDictionary()
"""For each caller, by client and key: the moment and the key object of the last call that a context may not have kept."""
moments: Final = itertools.count(1)
"""Orders the remembered calls and the lookups of the blocking client's methods."""


def judge_claim(
    hold: ClientHold,
    key: str,
    caller: object,
    looked_up_at: float,
    refused_keys: deque[str],
    was_lost: bool,
) -> Claim:
    """Decide how `caller` relates to `hold`, which `acquire_lock` took on `key`. The first case that applies decides.

    1. The caller is the task that acquired the lock: own.
    2. It is another task, and has asked for the key itself: foreign.
    3. The last call for the key in this context got the lock, or repeated the acquirer's request: own.
    4. The key object is that of the granted call, and no refused or earlier call has used it: handed over.
    5. This context has another call for the key, or only refused calls have used the key object: foreign, to be safe.
    6. Nothing suggests that the caller has ever asked for the key: handed over.

    In cases 4 and 6 the lock is the caller's own if the caller is the thread that acquired it.

    `looked_up_at` is the moment at which the task looked up the method that a thread now runs for it. A method that is older than
    the task's last acquire was stored, as during a startup. It may serve anybody, so case 1 does not apply.
    `was_lost` says that the client has lost an earlier lock on the key, whose holder may release at any later time.
    """
    if (granted := hold.record) is None:
        return "foreign"  # its acquire has not returned yet
    is_task, is_acquirer = isinstance(caller, asyncio.Task), hold.caller is caller
    asked = _requests.get(caller)
    asked_at, asked_key = asked.get((granted.client, key), (0, None)) if asked else (0, None)
    if is_task and is_acquirer and asked_at < looked_up_at:
        return "own"
    last, refusals = find_last_call(granted.client, key)
    if last is None and (was_lost or asked_at or key in refused_keys.copy()):
        last, refusals = find_last_call(granted.client, key, math.inf)
    if is_task and not is_acquirer and (asked_at or (last and last.is_by(caller))):
        return "foreign"
    if is_task and last and last.is_private and (last.end == "released" or not last.is_by(caller)):
        last = None
    if last is granted or (last and last.is_by(hold.caller) and _is_listed(granted)):
        return "own"
    may_have_forgotten = refusals >= REFUSALS_MAX and not is_task
    earlier_key = last.key if last else asked_key if may_have_forgotten else None
    is_granted_key, is_refused_key = granted.key is key, id(key) in map(id, refused_keys.copy())
    # Python has only one object for each string of one character.
    is_traced = is_granted_key and not is_refused_key and earlier_key is not key and len(key) > 1
    if not is_traced and (earlier_key or (is_refused_key and not is_granted_key)):
        return "foreign"
    return "own" if is_acquirer else "handed over"


def remember_request(client: int, key: str, caller: object) -> None:
    """Remember that `caller` has requested `key`, so that this is known in any context."""
    requests = _requests.setdefault(caller, OrderedDict())
    requests.pop((client, key), None)
    requests[client, key] = next(moments), key
    if len(requests) > KEYS_PER_CALLER_MAX:
        requests.popitem(last=False)


def add_record(client: int, key: str | None = None, caller: object = None) -> AcquireRecord:
    """List an acquire in the current context. `key` and `caller` are given for `acquire_lock`, and not for a block."""
    previous = newest_record.get()
    if previous is not None and previous.room <= 0:
        _drop_old_records(previous)
    room = RECENT_CALLS_MAX if previous is None else previous.room - 1
    reference = None if key is None else weakref.ref(caller)
    newest_record.set(record := AcquireRecord(client, key, reference, previous, room))
    return record


def record_call(client: int, key: str, caller: object, held: ClientHold | None) -> AcquireRecord:
    """List an `acquire_lock` call in the current context. `held` is the client's lock on the key, if it has one.

    The cells of a notebook are separate tasks that run in one and the same context. A cell that repeats an earlier cell's call
    must not hide that cell's lock from the later cells, so its record is taken off the list again.
    """
    record = add_record(client, key, caller)
    if held is not None and held.context_token is not None and held.caller is not caller:
        try:
            probe.reset(held.context_token)
        except (ValueError, RuntimeError):  # the lock was acquired in another context
            return record
        held.context_token = probe.set(None)
        if isinstance(held.caller, asyncio.Task) and held.caller.done():
            newest_record.set(record.previous)
    return record


def record_release(granted: AcquireRecord, caller: object) -> None:
    """Record that `caller` has released its own lock. Tasks that it starts later may then release a newer lock on that key."""
    if granted.is_by(caller):
        record = add_record(granted.client, granted.key, caller)
        record.is_private, record.end = True, "released"


def find_last_call(
    client: int | None, key: str, calls_max: float = RECENT_CALLS_MAX
) -> tuple[AcquireRecord | None, int]:
    """Return the last `acquire_lock` call for `key` among this context's newest calls, and the number of refusals after it."""
    calls, refusals, record = 0, 0, newest_record.get()
    while record is not None and calls < calls_max:
        if record.key == key and client in (record.client, None):
            return record, refusals
        calls += record.key is not None
        refusals += record.end == "refused"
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


def _drop_old_records(newest: AcquireRecord) -> None:
    """Unlink the ended acquires behind `newest`, except recent calls. The list may then grow by its own length."""
    kept, record, size = newest, newest.previous, 0
    left = {None: OPEN_CALLS_MAX, "refused": REFUSALS_MAX, "released": RECENT_CALLS_MAX}
    while record is not None:
        if is_call := record.key is not None and record.hold is None:
            left[record.end] = left.get(record.end, KEYS_PER_CALLER_MAX) - 1
        if record.hold is not None or (is_call and left[record.end] >= 0):
            kept.previous = record
            kept, size = record, size + 1
        record = record.previous
    kept.previous, newest.room = None, RECENT_CALLS_MAX + size
