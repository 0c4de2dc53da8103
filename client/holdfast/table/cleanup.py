"""The cleanup of overdue records: ended sessions with their holds, expired Redis keys, waits that timed out, and ended delays.

A record ends when cluster time reaches its deadline, and closing a session moves its deadline to now. Removing a million records
takes ten seconds, in which healthy holders could not renew. So from format level 11 on, an entry removes only a bounded number, and
`State.is_behind` says that more may remain.

Invariants while the table is behind:
* An ended session can do nothing: no renewal saves it, and its waiters are never granted.
* No operation sees an overdue record of its keys or its token, because those are cleaned up first. Reads use `overdue.py`.
* Keys with waiters do not wait for their turn: every entry also goes through the waiters, and cleans up what blocks them.
* An operation cleans up as many other keys as it names. So the cleanup keeps up with any load, and makes room at a limit.
"""

from __future__ import annotations

import sys
from itertools import islice
from typing import Final

from holdfast.table.containers.steps import Steps
from holdfast.table.entities import Closure, RedisKey, Waiter
from holdfast.table.formats.levels import GRADUAL_CLEANUP_LEVEL
from holdfast.table.operations import (
    Acquire,
    ForceRelease,
    ImportRecords,
    Operation,
    RedisTransaction,
    Resolve,
    ResolveIfUnchanged,
)
from holdfast.table.overdue import list_ended_holds
from holdfast.table.rules.lock_rules import end_session, expire_due_record
from holdfast.table.state import OutcomeList, State

KEYS_PER_ENTRY: Final = 128
KEYS_PER_MS: Final = 24
"""An entry cleans up `KEYS_PER_ENTRY` keys, and this many for each millisecond that it adds: about a third of a node's time."""

KEYS_PER_ENTRY_MAX: Final = 512
"""The most keys that the passing of time cleans up in one entry, which takes about 10 ms."""

WAITED_KEYS_PER_KEY: Final = 4
"""The keys of waiters that can be examined in the time of cleaning up one key."""


def clean_up_for_entry(state: State, elapsed_ms: int, out: OutcomeList) -> Steps | tuple[()]:
    """Give an entry its allowance of keys, and clean up overdue records with it. A closing session gets what is left."""
    state.cleanup_allowance = sys.maxsize
    if state.level >= GRADUAL_CLEANUP_LEVEL:
        state.cleanup_allowance = min(KEYS_PER_ENTRY + KEYS_PER_MS * elapsed_ms, KEYS_PER_ENTRY_MAX)
    if not state.is_behind and state.deadlines.find_due(state.cluster_time_ms) is None:
        return ()
    return _clean_up_oldest_and_waited_for(state, out)


def clean_up_for_operation(state: State, operation: Operation, out: OutcomeList) -> Steps:
    """Clean up the keys and the hold that an operation names, and then as many of the oldest overdue keys."""
    if type(operation) is ResolveIfUnchanged:
        operation = operation.request
    keys = _list_named_keys(operation)
    for key in keys:
        yield from _clean_up_key(state, key, out)
        yield
    hold = state.holds.get(getattr(operation, "token", None) or 0)
    if hold is not None and state.is_overdue(session := state.sessions[hold.session]):
        yield from end_session(state, session, "expired", out, (hold,))
    state.cleanup_allowance = len(keys) or 1
    yield from _clean_up_oldest(state, out)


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


def _clean_up_oldest_and_waited_for(state: State, out: OutcomeList) -> Steps:
    allowance = state.cleanup_allowance
    yield from _clean_up_oldest(state, out)
    if state.is_behind:
        state.cleanup_allowance = allowance
        yield from _examine_waiters(state, WAITED_KEYS_PER_KEY * allowance, out)


def _clean_up_oldest(state: State, out: OutcomeList) -> Steps:
    """Clean up overdue records in the order of their deadlines while the allowance lasts, and note whether any remain."""
    find_due, now_ms = state.deadlines.find_due, state.cluster_time_ms
    while (record := find_due(now_ms)) is not None and state.cleanup_allowance > 0:
        if state.is_behind and type(record) is Waiter:  # its keys may be free already
            yield from _clean_up_for_waiter(state, record, out)
        else:
            yield from expire_due_record(state, record, out) or ()
        yield
    state.is_behind = record is not None
    if record is None:
        state.waiters_examined = 0


def _examine_waiters(state: State, keys_max: int, out: OutcomeList) -> Steps:
    """Clean up for the next waiters, which together wait for about `keys_max` keys. After the last one, start again."""
    first = state.waiters_examined
    for waiter in list(islice(state.waiters.values(), first, first + keys_max)):
        if keys_max <= 0 or state.cleanup_allowance <= 0:
            break
        keys_max -= len(waiter.keys)
        yield from _clean_up_for_waiter(state, waiter, out)
        state.waiters_examined += waiter.number in state.waiters
        yield
    if state.waiters_examined >= len(state.waiters):
        state.waiters_examined = 0


def _clean_up_for_waiter(state: State, waiter: Waiter, out: OutcomeList) -> Steps:
    """Clean up the keys for which a waiter is first in line. Then remove it if its session or its wait has ended."""
    for key in waiter.keys:
        if next(iter(state.queues.get(key, ())), None) == waiter.number:
            yield from _clean_up_key(state, key, out)
    if waiter.number not in state.waiters:
        return
    if state.is_overdue(session := state.sessions[waiter.session]):
        yield from end_session(state, session, "expired", out, (waiter,))
    elif state.is_overdue(waiter):
        yield from expire_due_record(state, waiter, out) or ()


def _clean_up_key(state: State, key: str, out: OutcomeList) -> Steps:
    """Remove what occupies a key although it is overdue, and the waiters of ended sessions from the head of its queue."""
    occupant = state.occupants.get(key)
    if (type(occupant) is RedisKey or type(occupant) is Closure) and state.is_overdue(occupant):
        yield from expire_due_record(state, occupant, out) or ()
    for hold, ended in list_ended_holds(state, key):
        yield from end_session(state, state.sessions[hold.session], ended, out, (hold,))
    while queue := state.queues.get(key):
        first = next(iter(queue.values()))
        if not state.is_overdue(session := state.sessions[first.session]):
            return
        yield from end_session(state, session, "expired", out, (first,))
