"""The evidence of who has called `acquire_lock` for which key. `ownership.py` judges it.

Each `contextvars` context has a linked list of its acquires (`AcquireRecord`), newest first. A copy of a context, as in a child
task, shares the older records, and adds its own. A context may be a copy that is thrown away, and its list is pruned, so some
calls are also *remembered* for their task or thread:

    event                                         evidence
    any `acquire_lock`                            a record in the current context (`record_call`)
    it is granted                                 the lock names that record (`by_key.note_grant`)
    it is refused                                 it is remembered, and its key object is kept (`by_key.note_refusal`)
    a task makes it with the blocking client      it is remembered
    ... and a pool's thread runs it               its record is *private*: it says nothing about other tasks
    a blocking caller releases its own lock       a further record, the *release marker* (`record_release`)

For example, with the asynchronous client and one key:

    task A is granted the key           A's list: [A granted]
    A starts the tasks B and C          their lists: [A granted]
    B is refused the key                B's list: [B refused, A granted]; the others are unchanged
    B starts the task D                 D's list: [B refused, A granted]

So C's last call is the granted one, and C may release the lock. D's is the refused one.
"""

from __future__ import annotations

import asyncio
import contextvars
import itertools
import weakref
from collections import OrderedDict
from typing import TYPE_CHECKING, Final, NamedTuple

from holdfast.sessions.hold import AcquireRecord
from holdfast.sessions.pool_jobs import PoolJob

if TYPE_CHECKING:
    from holdfast.sessions.hold import ClientHold

RECENT_CALLS_MAX: Final = 128
"""The number of released locks of `acquire_lock` that a context lists, and of the calls searched for an uncontended key."""
REFUSALS_MAX: Final = 1_000
"""The number of refusals that a context lists, and that a client keeps for callers without a context."""
OPEN_CALLS_MAX: Final = 100_000
"""The number of unfinished calls that a context lists, as in a large `asyncio.gather`."""
KEYS_PER_CALLER_MAX: Final = 10_000
"""The number of requested keys that are remembered for one caller outside its context, and of lost locks in a context."""

newest_record: Final[contextvars.ContextVar[AcquireRecord | None]] = contextvars.ContextVar(
    "holdfast acquire record", default=None
)
"""The head of the current context's list. Walk it with a loop, because an abandoned generator can swallow Ctrl-C."""
moments: Final = itertools.count(1)
"""A counter that orders the remembered calls and the lookups of the blocking client's methods."""


class RememberedCall(NamedTuple):
    """A caller's last `acquire_lock` for a key, as far as it is remembered outside the context."""

    moment: int
    key_object: str


_requests: Final[
    weakref.WeakKeyDictionary[object, OrderedDict[tuple[int, str], RememberedCall]]
] = weakref.WeakKeyDictionary()
"""The remembered calls of each caller, by client and key."""


# -- reading


def find_remembered_call(client: int, key: str, caller: object) -> RememberedCall | None:
    """Return the remembered call of `caller` for `key`, or None."""
    calls = _requests.get(caller)
    return None if calls is None else calls.get((client, key))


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


def find_job_of(hold: ClientHold) -> PoolJob | None:
    """Return the job of a thread pool that has acquired `hold`, or None."""
    identity, context = hold.job, hold.context_mark
    return None if identity is None or context is None else PoolJob(identity, context)


def is_listed(wanted: AcquireRecord, newest: AcquireRecord | None = None) -> bool:
    """Return whether the acquire `wanted` is in the list that begins with `newest`, by default that of the current context."""
    record = newest or newest_record.get()
    while record is not None and record is not wanted:
        record = record.previous
    return record is wanted


# -- recording


def remember_request(client: int, key: str, caller: object) -> None:
    """Remember that `caller` has requested `key`, so that this is known in any context."""
    requests = _requests.setdefault(caller, OrderedDict())
    requests.pop((client, key), None)
    requests[client, key] = RememberedCall(next(moments), key)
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
    mark, record = hold.context_mark, hold.record
    return mark is not None and record is not None and not record.is_private and mark.is_current()


def record_release(granted: AcquireRecord, caller: object) -> AcquireRecord | None:
    """Record that `caller` has released its own lock. Tasks that it starts later may then release a newer lock on that key."""
    if not granted.is_by(caller):
        return None
    record = add_record(granted.client, granted.key, caller)
    record.is_release_marker = True
    record.end = "released"
    return record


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
