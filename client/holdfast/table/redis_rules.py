"""Handlers for the operations of the Redis port: transactions, loaded scripts and the database mode.

The contract of `rules.py` applies. The table knows nothing of Redis commands or Lua: a node evaluates them and sends their effect.
"""

from __future__ import annotations

import hashlib
from typing import Any, Final

from holdfast import wire
from holdfast.table import operations, quotas, redis_keys, refusals
from holdfast.table.checkpoints import drop_checkpoint, keep_checkpoint_for_next_holder
from holdfast.table.limits import INCARNATION_TOKENS_MAX
from holdfast.table.operations import KEEP_TTL, Origin, RedisTransaction, RedisWrite
from holdfast.table.outcomes import UNCLEAN, Applied, Ended, Previous, Refused
from holdfast.table.records import RedisKey
from holdfast.table.redis_reads import FREE, is_listing_current, is_read_current, read_version
from holdfast.table.state import OutcomeList, State
from holdfast.table.steps import Steps, run_first_steps
from holdfast.table.table import count_hold_end, grant_unblocked_waiters
from holdfast.table.validation import check_redis_transaction

STALE_READ: Final = refusals.field_conflict_refusal("reads", "a key has changed since it was read")
"""The refusal of a transaction that must be evaluated again."""

SWEEP_ITEMS_PER_WRITE: Final = 4
"""Stale deadlines examined for each write, which may leave one behind."""

_APPLIED: Final = Applied()


def apply_transaction(
    state: State, origin: Origin, operation: RedisTransaction, out: OutcomeList
) -> Steps | None:
    """Apply all writes of a transaction if everything that it has read is unchanged, or else none."""
    refusal = (
        check_redis_transaction(operation)
        or _check_reads(state, operation)
        or _check_capacity(state, operation)
    )
    out.append((origin, refusal or _APPLIED))
    if refusal is not None:
        return None
    return run_first_steps(_apply_writes(state, operation, out))


def _check_reads(state: State, operation: RedisTransaction) -> Refused | None:
    state.effort += len(operation.reads)
    if operation.epoch != state.redis.epoch:
        return STALE_READ
    for read in operation.reads:
        if not is_read_current(state, read):
            return STALE_READ
    for write in operation.writes:
        is_own = type(state.occupants.get(write.key)) is RedisKey
        if not is_own and read_version(state, write.key) != FREE:
            return STALE_READ
    if operation.listing is not None and not is_listing_current(state, operation.listing):
        return STALE_READ
    return None


def _check_capacity(state: State, operation: RedisTransaction) -> Refused | None:
    """Return a refusal if a transaction grows the table beyond a limit. One that adds nothing always fits."""
    added, removed, growth, tokens = [], [], 0, 0
    for write in operation.writes:
        record = state.occupants.get(write.key)
        if type(record) is not RedisKey:
            tokens += 1
            if write.value is not None:
                added.append(write.key)
                growth += len(write.key.encode()) + len(write.value)
        elif write.value is None:
            removed.append(record)
            growth -= len(write.key.encode()) + len(record.value)
        else:
            tokens += not _keeps_holder(record, write)
            growth += len(write.value) - len(record.value)
    limits, keyspace, count = state.limits, state.redis, len(added) - len(removed)
    if count > 0 and keyspace.count + count > limits.redis_keys_max:
        return refusals.limit_reached("redis_keys_max", limits.redis_keys_max, "Redis keys")
    if growth > 0 and keyspace.size + growth > limits.redis_bytes_max:
        return refusals.limit_reached(
            "redis_bytes_max", limits.redis_bytes_max, "bytes of Redis keys and values"
        )
    if (state.last_token & INCARNATION_TOKENS_MAX) + tokens > INCARNATION_TOKENS_MAX:
        return refusals.tokens_exhausted()
    if limits.quotas and added:
        return quotas.check_redis_quota(state, added, operation.owner, removed)
    return None


def _keeps_holder(record: RedisKey, write: RedisWrite) -> bool:
    """Return whether a write continues a lock under its token: the same value, or another hold count of a hash."""
    return not write.is_new and (write.value == record.value or write.kind == "hash")


def _apply_writes(state: State, operation: RedisTransaction, out: OutcomeList) -> Steps:
    freed = []
    for write in operation.writes:
        record = _find_or_grant_key(state, write, operation.owner)
        if write.value is None:
            end_key(state, record, "released")
            freed.append(write.key)
        else:
            state.redis.size += len(write.value) - len(record.value)
            record.value, record.kind = write.value, write.kind
            record.changes += 1
            if write.ttl_ms != KEEP_TTL:
                _set_ttl(state, record, write.ttl_ms)
        yield
    if len(operation.writes) > 1:
        state.deadlines.sweep(SWEEP_ITEMS_PER_WRITE * len(operation.writes))
    if freed:
        yield from grant_unblocked_waiters(state, freed, out) or ()


def _find_or_grant_key(state: State, write: RedisWrite, owner: str) -> RedisKey:
    """Return the record that a write changes, with a new token if the write begins a lock.

    A key that is set and deleted in one transaction is granted too, so that a WATCH of it notices.
    """
    before = state.occupants.get(write.key)
    if type(before) is RedisKey and (write.value is None or _keeps_holder(before, write)):
        return before
    token = state.last_token = state.last_token + 1
    now_ms, owner = state.cluster_time_ms, redis_keys.share_copy(owner)
    record = RedisKey(write.key, write.value or b"", token, owner, now_ms, state.redis.epoch)
    if type(before) is RedisKey:
        end_key(state, before, "released")
        record.epoch, record.ttl_ms = before.epoch, before.ttl_ms
        record.deadline_ms, record.scheduled_ms = before.deadline_ms, before.scheduled_ms
    index_key(state, record)
    state.totals.grants += 1
    state.event_log.append((*_describe_event(state, "granted", record), 0), 1)
    return record


def _set_ttl(state: State, record: RedisKey, ttl_ms: int | None) -> None:
    record.ttl_ms = redis_keys.share_copy(ttl_ms)
    if ttl_ms is None:
        record.deadline_ms, record.scheduled_ms = None, 0
        return
    record.deadline_ms = state.cluster_time_ms + ttl_ms
    if not 0 < record.scheduled_ms <= record.deadline_ms:
        state.deadlines.schedule_redis_key_expiry(record)


def index_key(state: State, record: RedisKey) -> None:
    """Add a Redis key to the table and to the usage counts. The caller schedules its expiry."""
    state.occupants[record.key] = record
    state.redis.add(record)
    if state.limits.quotas:
        quotas.adjust_redis_usage(state, record, 1)


def end_key(
    state: State,
    record: RedisKey,
    ended: Ended,
    floor: int | None = None,
    attribution: tuple[str, ...] = (),
) -> None:
    """Remove a Redis key and record how its lock ended. The caller grants the key to waiters."""
    key = record.key
    del state.occupants[key]
    state.redis.remove(record)
    if state.limits.quotas:
        quotas.adjust_redis_usage(state, record, -1)
    count_hold_end(state, ended)
    state.history.record_redis_key_end(key, Previous(record.token, ended, floor))
    if key in state.checkpoints:
        if ended in UNCLEAN:
            keep_checkpoint_for_next_holder(state, key, evictable=False)
        else:
            drop_checkpoint(state, key)
    held_ms = state.cluster_time_ms - record.granted_ms
    event = (*_describe_event(state, "ended", record), None, held_ms, ended, *attribution)
    state.event_log.append(event, 1)


def _describe_event(state: State, kind: str, record: RedisKey) -> tuple[Any, ...]:
    """Return the leading fields of an `EventRecord` about a Redis key, up to `limit`."""
    when, context = (state.cluster_time_ms, state.wall_ms), redis_keys.format_value(record.value)
    return (kind, *when, record.token, (record.key,), record.owner, context, "exclusive", None)


def load_script(
    state: State, origin: Origin, operation: operations.LoadRedisScript, out: OutcomeList
) -> None:
    """Store a script under its SHA-1, dropping the one that was loaded longest ago if there are too many."""
    source, scripts = operation.source, state.redis.scripts
    if len(source) > redis_keys.SCRIPT_BYTES_MAX:
        detail = f"the script is longer than {redis_keys.SCRIPT_BYTES_MAX} bytes"
        out.append((origin, refusals.bad_request("source", detail)))
        return
    digest = hash_script(source)
    scripts.pop(digest, None)
    scripts[digest] = source
    if len(scripts) > redis_keys.SCRIPTS_MAX:
        del scripts[next(iter(scripts))]
    out.append((origin, _APPLIED))


def hash_script(source: bytes) -> str:
    """Return the SHA-1 by which Redis clients name a script."""
    return hashlib.sha1(source, usedforsecurity=False).hexdigest()


def flush_scripts(
    state: State, origin: Origin, _operation: operations.FlushRedisScripts, out: OutcomeList
) -> None:
    """Delete all loaded scripts."""
    state.redis.scripts.clear()
    state.redis.script_flushes += 1
    out.append((origin, _APPLIED))


def set_database_mode(
    state: State, origin: Origin, operation: operations.SetRedisDatabases, out: OutcomeList
) -> Steps | None:
    """Switch between shared and separate databases, unless a lock with a database prefix is held.

    Such a lock would become unreachable when databases are joined, and would get a second name when they are separated.
    """
    keyspace = state.redis
    if operation.separate == keyspace.has_separate_databases:
        out.append((origin, _APPLIED))
        return None
    return run_first_steps(_switch_database_mode(state, origin, out))


def _switch_database_mode(state: State, origin: Origin, out: OutcomeList) -> Steps:
    keyspace = state.redis
    is_blocked = keyspace.prefixed > 0
    for hold in () if is_blocked else state.holds.values():
        is_blocked = is_blocked or any(map(redis_keys.has_database_prefix, hold.keys))
        yield
    if is_blocked:
        detail = f"locks under {redis_keys.DATABASE_PREFIX} are held; the mode changes when they have ended"
        out.append((origin, Refused(wire.Code.CONFLICT, detail, field="separate")))
        return
    keyspace.epoch += 1
    keyspace.switch_token = state.last_token
    out.append((origin, _APPLIED))
