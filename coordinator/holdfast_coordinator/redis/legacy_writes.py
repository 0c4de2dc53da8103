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
    writes, reads = transaction.writes, transaction.reads
    last_key = writes[-1].key
    if len(writes) == 2 and writes[0].value is None and is_unlock_latch(last_key):
        writes, reads = writes[:1], tuple([read for read in reads if read.key != last_key])
    first, keys = writes[0], tuple([write.key for write in writes])
    hold = state.occupants.get(first.key)
    is_one_lock = all(
        (write.value, write.ttl_ms) == (first.value, first.ttl_ms)
        and state.occupants.get(write.key) is hold
        for write in writes
    )
    if not is_one_lock or any(read.key not in keys for read in reads):
        return None
    if type(hold) is Hold and set(hold.keys) != set(keys):
        return None
    if first.value is None:
        return CloseSession(hold.session) if type(hold) is Hold else None
    before = convert_legacy_hold(state, hold, first.key) if type(hold) is Hold else None
    ttl_ms = _choose_lease_ms(state, first, None if before is None else before.deadline_ms)
    labels = _encode_value(first.value, transaction.owner)
    if ttl_ms is None or labels is None:
        return None
    if type(hold) is not Hold or before is None:
        session = SESSION_PREFIX + new_session()
        return Acquire(keys, session, ttl_ms, owner=labels[0], context=labels[1])
    if before.value != first.value:
        return ReplaceHold(
            hold.session, hold.token, SESSION_PREFIX + new_session(), ttl_ms, *labels
        )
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
