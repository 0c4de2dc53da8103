"""Translation of Redis transactions into older lock operations, used until an upgrade brings the log format to version 6.

    free keys set        Acquire (all keys or none)
    held key deleted     CloseSession (each lock has its own session)
    TTL changed          SetLease
    value changed        ReplaceHold

Each operation can check the state of only one held lock. A transaction that needs more is refused until the upgrade is done.

Redisson's unlock also writes a second key, the latch, to detect a resent request. The final unlock runs without that write, because
repeating it is harmless. Unlocking a re-entered lock does need the latch, and is refused.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from holdfast import wire
from holdfast.table.entities import Hold
from holdfast.table.operations import KEEP_TTL, Acquire, CloseSession, ReplaceHold, SetLease
from holdfast.table.redis.redis_keys import (
    BASE64_PREFIX,
    SESSION_PREFIX,
    encode_value_as_text,
    is_unlock_latch,
)
from holdfast.table.redis.redis_migration import convert_legacy_hold

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.table.operations import Operation, RedisTransaction, RedisWrite
    from holdfast.table.state import State


def translate_transaction(
    state: State, transaction: RedisTransaction, new_session: Callable[[], str]
) -> Operation | None:
    """Return the one older operation that has the effect of a transaction, or None if there is none."""
    transaction = _without_latch_of_final_unlock(transaction)
    if not _covers_exactly_one_lock(state, transaction):
        return None
    occupant = state.occupants.get(transaction.writes[0].key)
    if type(occupant) is Hold:
        return _translate_write_to_hold(state, transaction, occupant, new_session)
    return _translate_write_to_unheld_keys(state, transaction, new_session)


def _without_latch_of_final_unlock(transaction: RedisTransaction) -> RedisTransaction:
    """Return Redisson's final unlock without the read and write of its latch, and any other transaction unchanged."""
    if len(transaction.writes) != 2:
        return transaction
    unlock, latch = transaction.writes
    if unlock.value is not None or not is_unlock_latch(latch.key):
        return transaction
    reads = tuple([read for read in transaction.reads if read.key != latch.key])
    return replace(transaction, writes=(unlock,), reads=reads)


def _covers_exactly_one_lock(state: State, transaction: RedisTransaction) -> bool:
    """Return whether a transaction makes the same write to all keys of one lock, held or new, and reads no other key."""
    first = transaction.writes[0]
    occupant = state.occupants.get(first.key)
    for write in transaction.writes:
        is_same_write = write.value == first.value and write.ttl_ms == first.ttl_ms
        if not is_same_write or state.occupants.get(write.key) is not occupant:
            return False
    keys = {write.key for write in transaction.writes}
    if type(occupant) is Hold and set(occupant.keys) != keys:
        return False
    return all(read.key in keys for read in transaction.reads)


def _translate_write_to_unheld_keys(
    state: State, transaction: RedisTransaction, new_session: Callable[[], str]
) -> Acquire | None:
    write = transaction.writes[0]
    if write.value is None:
        return None
    ttl_ms = _choose_lease_ms(state, write, None)
    labels = _encode_value(write.value, transaction.owner)
    if ttl_ms is None or labels is None:
        return None
    owner, context = labels
    keys = tuple([each.key for each in transaction.writes])
    return Acquire(keys, SESSION_PREFIX + new_session(), ttl_ms, owner=owner, context=context)


def _translate_write_to_hold(
    state: State, transaction: RedisTransaction, hold: Hold, new_session: Callable[[], str]
) -> CloseSession | ReplaceHold | SetLease | None:
    write = transaction.writes[0]
    if write.value is None:
        return CloseSession(hold.session)
    before = convert_legacy_hold(state, hold, write.key)
    ttl_ms = _choose_lease_ms(state, write, before.deadline_ms)
    labels = _encode_value(write.value, transaction.owner)
    if ttl_ms is None or labels is None:
        return None
    if before.value != write.value:
        session = SESSION_PREFIX + new_session()
        return ReplaceHold(hold.session, hold.token, session, ttl_ms, *labels)
    return SetLease(hold.session, hold.token, ttl_ms, state.sessions[hold.session].deadline_ms)


def _choose_lease_ms(state: State, write: RedisWrite, deadline_ms: int | None) -> int | None:
    """Return the lease for a write, or None if its TTL is too long. The longest lease stands for "no TTL"."""
    limits, ttl_ms = state.limits, write.ttl_ms
    if ttl_ms == KEEP_TTL:
        ttl_ms = None if deadline_ms is None else deadline_ms - state.cluster_time_ms
    if ttl_ms is None:
        return limits.ttl_ms_max
    if ttl_ms > limits.ttl_ms_max:
        return None
    return min(max(ttl_ms, limits.ttl_ms_min), limits.ttl_ms_max - 1)


def _encode_value(value: bytes, owner: str) -> tuple[str, str | None] | None:
    """Return the owner and context of a hold with this value, or None if the value fits into neither."""
    text = encode_value_as_text(value)
    is_plain = not text.startswith(BASE64_PREFIX)
    if is_plain and wire.CONTEXT_BYTES_MAX < len(value) <= wire.OWNER_BYTES_MAX:
        return text, None
    return (owner, text) if len(text.encode()) <= wire.CONTEXT_BYTES_MAX else None
