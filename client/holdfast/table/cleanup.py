"""The cleanup of overdue records: ended sessions with their holds, expired Redis keys, waits that timed out, and ended delays.

A record ends when cluster time reaches its deadline, and closing a session moves its deadline to now. Removing a million records
takes ten seconds, in which healthy holders could not renew. So from format level 11 on, an entry removes only a bounded number, and
`State.is_behind` says that more may remain.

Invariants while the table is behind:
* An ended session can do nothing: no renewal saves it, and its waiters are never granted.
* No operation sees an overdue record of its keys or its token, because those are cleaned up first. Reads use `overdue.py`.
  Only a *crowded* key, which has very many ended shared holds, takes several entries. Meanwhile an acquire may wait for the key or
  join its readers, and any other operation is told to try again. The key is then cleaned up first,
  and its first waiter does not time out.
* From format level 12 on, the time of a cleanup changes no answer (`shared_ends.py`). The exceptions are listed below.
* The ended holds of a key with many readers are found through an index (`readers.py`).
* An operation that reaches a small limit of holds, sessions or Redis keys first makes room under it (`limits/room.py`).
* Keys with waiters do not wait for their turn: every entry also goes through the waiters, and cleans up what blocks them.
* The other records are cleaned up oldest first, as far as `State.cleanup_allowance` reaches. Every key that is cleaned up reduces
  that balance. Time raises it slowly, and so does each key that an operation asks for, which makes room at a limit. Most of it
  comes from the leader's `CleanUp` operations, because only a node knows how fast its snapshots can store the results.

What the time of a cleanup can change:
* Events and listings. Watches, the history, listings of closed keys and `reconcile` see the end of a hold only at its removal. So
  the ends of one key's shared holds can appear out of order; the `held_ms` of each event is exact.
* Ages. The age of a doubt begins at the removal. A key's new idempotency key does not expire while the key awaits its removal.
* Limits. A key that awaits its removal counts in the metrics, in the cluster's own limits, and in quotas and Redis limits above
  5,000. Which old records a limit evicts can differ too.
* Waiters. Among thousands of waiters, one may get its answer some log entries later. It then learns of the holds that have ended
  meanwhile too. A waiter of an ended session counts in its queue until its removal. A deadlock behind thousands of ended readers
  may end in a timeout.
* Fences. A reader that has waited, or that joins a crowded key, can get the same fence as readers that have ended. That is safe,
  because no writer has held the key in between.
* Crowded keys. If the ended shared holds of one key have over 2,048 keys together, they are removed in portions. Meanwhile, an
  acquire can only wait for that key or join its readers, with their `limit`. Other operations get 503 `overloaded` (`LOADING` on
  the Redis port), which clients retry. So do a reader with `require_clean`, and a semaphore's acquire without a wait. The first
  waiter gets its answer only afterwards, even if its wait ends earlier.
* Redis listings. A Redis transaction or script that lists keys and also writes cannot succeed before the cleanup has ended.
"""

from __future__ import annotations

import sys
from collections.abc import Generator
from itertools import chain, islice
from typing import Final

from holdfast.table.containers.steps import Steps, empty_steps_for_work_done
from holdfast.table.entities import Closure, Hold, RedisKey, SharedHoldGroup, Waiter
from holdfast.table.formats.levels import GRADUAL_CLEANUP_LEVEL, ORDERED_CLEANUP_LEVEL
from holdfast.table.limits.room import make_room
from holdfast.table.operations import (
    Acquire,
    CleanUp,
    ForceRelease,
    ImportRecords,
    OpenSession,
    Operation,
    RedisTransaction,
    Resolve,
    ResolveIfUnchanged,
)
from holdfast.table.outcomes import Overloaded
from holdfast.table.overdue import list_ended_holds
from holdfast.table.rules.lock_rules import end_session, expire_due_record
from holdfast.table.shared_ends import record_latest_ends
from holdfast.table.state import OutcomeList, State
from holdfast.table.table import are_keys_available

KEYS_PER_ENTRY: Final = 512
"""The keys that are cleaned up by an entry that does not begin behind, or by a `CleanUp`. That takes about 6 ms."""

KEYS_PER_MS: Final = 1
"""The keys that are cleaned up for each millisecond of cluster time while the table is behind."""

CROWDED_KEYS: Final = 2_048
"""A key is crowded if its ended holds have more keys than this together, which take about 25 ms to clean up."""

WAITED_KEYS_PER_MS: Final = 64
WAITED_KEYS_MAX: Final = 2_048
"""The keys of waiters that an entry examines for each millisecond that it has begun, and at most."""

_TRY_AGAIN: Final = Overloaded(
    "overloaded", "very many ended holds of the key are still being removed", retry_after_ms=50
)


def clean_up_for_entry(state: State, elapsed_ms: int, out: OutcomeList) -> Steps | tuple[()]:
    """Set the allowance of an entry, and clean up overdue records with it. A closing session gets what is left."""
    state.crowds_of_entry.clear()
    if state.is_behind:
        state.cleanup_allowance += KEYS_PER_MS * elapsed_ms
    else:
        is_gradual = state.level >= GRADUAL_CLEANUP_LEVEL
        state.cleanup_allowance = KEYS_PER_ENTRY if is_gradual else sys.maxsize
        first = state.deadlines.first()
        if first is None or first[0] > state.cluster_time_ms:
            return ()
    return chain(_clean_up_oldest(state, out), _examine_waiters(state, elapsed_ms, out))


def clean_up_for_operation(
    state: State, operation: Operation, out: OutcomeList
) -> Generator[None, None, Overloaded | None]:
    """Clean up the keys and the hold that an operation names, and then the oldest records that its allowance covers.

    The generator returns a refusal if the operation cannot be decided yet, because one of its keys is crowded.
    """
    if type(operation) is ResolveIfUnchanged:
        operation = operation.request
    keys = _list_named_keys(operation)
    can_proceed = yield from _clean_up_named_keys(state, operation, keys, out)
    hold = state.holds.get(getattr(operation, "token", None) or 0)
    if hold is not None and state.is_overdue(session := state.sessions[hold.session]):
        yield from end_session(state, session, "expired", out, (hold,))
    yield from make_room(state, operation, out)
    if type(operation) is CleanUp:
        state.cleanup_allowance = KEYS_PER_ENTRY
    else:
        state.cleanup_allowance += len(keys) + isinstance(operation, OpenSession)
    yield from _clean_up_oldest(state, out)
    return None if can_proceed else _TRY_AGAIN


def clean_up_everything(state: State, out: OutcomeList) -> Steps:
    """Clean up all overdue records, and lift the allowance for the work that follows outside an entry."""
    state.cleanup_allowance = sys.maxsize
    return _clean_up_oldest(state, out)


def _list_named_keys(operation: Operation) -> tuple[str, ...]:
    if type(operation) is Acquire:
        return operation.keys
    if type(operation) is RedisTransaction:
        read, written = (
            [each.key for each in operation.reads],
            [each.key for each in operation.writes],
        )
        return tuple(dict.fromkeys(read + written))
    if type(operation) is ImportRecords:
        return tuple([each.key for each in operation.records])
    return (operation.key,) if isinstance(operation, ForceRelease | Resolve) else ()


def _clean_up_named_keys(
    state: State, operation: Operation, keys: tuple[str, ...], out: OutcomeList
) -> Generator[None, None, bool]:
    """Clean up the keys of an operation. The generator returns whether the operation can be decided despite crowded keys."""
    can_proceed = True
    crowded_keys: tuple[str, ...] = ()
    for key in keys:
        crowd = yield from _clean_up_key(state, key, out)
        if crowd is not None:
            crowded_keys += (key,)
            if not _can_wait_or_join(operation, crowd, key in state.queues):
                can_proceed = False
                state.crowded_key = key
        yield
    record_latest_ends(state, crowded_keys)
    if can_proceed and crowded_keys and _would_list_holders(state, operation):
        can_proceed = False
        state.crowded_key = crowded_keys[-1]
    return can_proceed


def _would_list_holders(state: State, operation: Operation) -> bool:
    """Return whether an acquire is about to be refused with its keys' holders, whose count would visit a whole crowd."""
    if type(operation) is not Acquire or state.level < ORDERED_CLEANUP_LEVEL:
        return False
    return operation.wait_ms == 0 and not are_keys_available(state, operation.keys, operation.terms)


def _can_wait_or_join(operation: Operation, crowd: SharedHoldGroup, has_queue: bool) -> bool:
    """Return whether the ended holds that remain in `crowd` can at most make `operation` wait."""
    if type(operation) is not Acquire or operation.terms.limit != crowd.limit:
        return False
    if operation.terms.mode == "exclusive":
        return operation.wait_ms > 0
    can_join = crowd.limit is None and not has_queue
    return not operation.terms.require_clean and (operation.wait_ms > 0 or can_join)


def _clean_up_oldest(state: State, out: OutcomeList) -> Steps:
    """Clean up overdue records in the order of their deadlines while the allowance lasts, and note whether any remain."""
    while True:
        record = yield from state.deadlines.find_due(state.cluster_time_ms)
        if record is None or state.cleanup_allowance <= 0:
            break
        if state.crowded_key is not None:
            if not (yield from _clean_up_key(state, state.crowded_key, out)):
                state.crowded_key = None
        elif state.is_behind and type(record) is Waiter:  # its keys may be free already
            yield from _clean_up_for_waiter(state, record, out)
        else:
            yield from expire_due_record(state, record, out) or ()
        yield
    state.is_behind = record is not None
    if record is None:
        state.waiters_examined = 0
        state.crowded_key = None
        state.closes_while_behind = 0
        state.recorded_ends.clear()


def _examine_waiters(state: State, elapsed_ms: int, out: OutcomeList) -> Steps:
    """If the table is behind, clean up for the next waiters, even beyond the allowance. After the last waiter, start again."""
    if not state.is_behind:
        return
    keys_max = min(WAITED_KEYS_PER_MS * (elapsed_ms + 1), WAITED_KEYS_MAX)
    first, allowance_min = state.waiters_examined, state.cleanup_allowance - KEYS_PER_ENTRY
    for waiter in list(islice(state.waiters.values(), first, first + keys_max)):
        if keys_max <= 0 or state.cleanup_allowance <= allowance_min:
            break
        keys_max -= len(waiter.keys)
        yield from _clean_up_for_waiter(state, waiter, out)
        state.waiters_examined += waiter.number in state.waiters
        yield
    if state.waiters_examined >= len(state.waiters):
        state.waiters_examined = 0


def _clean_up_for_waiter(state: State, waiter: Waiter, out: OutcomeList) -> Steps:
    """Clean up the keys for which a waiter is first in line. Then remove it if its session or its wait has ended.

    A timeout would be false if only ended holds block the waiter, so it is put off while one of these keys is crowded.
    """
    crowd = None
    for key in waiter.keys:
        if next(iter(state.queues.get(key, ())), None) == waiter.number:
            crowd = (yield from _clean_up_key(state, key, out)) or crowd
    if waiter.number not in state.waiters:
        return
    if state.is_overdue(session := state.sessions[waiter.session]):
        yield from end_session(state, session, "expired", out, (waiter,))
    elif state.is_overdue(waiter) and crowd is None:
        yield from expire_due_record(state, waiter, out) or ()


def _clean_up_key(
    state: State, key: str, out: OutcomeList
) -> Generator[None, None, SharedHoldGroup | None]:
    """Remove what occupies a key although it is overdue, and the waiters of ended sessions from the head of its queue.

    A crowded key loses only as many holds as an overdraft of the allowance covers. The generator then returns the remaining ones.
    """
    occupant = state.occupants.get(key)
    if (type(occupant) is RedisKey or type(occupant) is Closure) and state.is_overdue(occupant):
        yield from expire_due_record(state, occupant, out) or ()
    crowd = None
    if type(occupant) is SharedHoldGroup:
        holds, is_crowded = _select_ended_readers(state, key)
        crowd = occupant if is_crowded else None
        state.effort += len(holds) + state.readers.take_effort()
        yield from empty_steps_for_work_done(state)
    else:
        holds = list_ended_holds(state, key)
    for hold in holds:
        yield from end_session(state, state.sessions[hold.session], "expired", out, (hold,))
        if crowd is not None and state.cleanup_allowance <= -KEYS_PER_ENTRY:
            break
    while queue := state.queues.get(key):
        first = next(iter(queue.values()))
        if not state.is_overdue(session := state.sessions[first.session]):
            break
        yield from end_session(state, session, "expired", out, (first,))
    return crowd


def _select_ended_readers(state: State, key: str) -> tuple[list[Hold], bool]:
    """Return the ended holds of a shared key that may be removed now, and whether they are part of a crowd.

    When a whole fleet reconnects, every request meets the same crowd. Once an entry has spent its allowance,
    it does not count a crowd again, and each request removes one hold.
    """
    if key in state.crowds_of_entry and state.cleanup_allowance <= 0:
        holds = list_ended_holds(state, key, 1)
        return holds, bool(holds)
    holds = list_ended_holds(state, key, CROWDED_KEYS + 1)
    is_crowded = sum(len(each.keys) for each in holds) > CROWDED_KEYS
    if is_crowded and state.level >= ORDERED_CLEANUP_LEVEL:
        state.crowds_of_entry.add(key)
    return holds, is_crowded
