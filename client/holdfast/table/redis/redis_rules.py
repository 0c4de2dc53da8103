"""Handlers for the operations of the Redis port: transactions, loaded scripts and the database mode.

Each handler appends one outcome to `out`, and never raises. The lock table does not interpret Redis commands or Lua. A node
evaluates them, and submits the resulting writes.
"""

from __future__ import annotations

import hashlib
from typing import Final

from holdfast import wire
from holdfast.table import operations
from holdfast.table.checkpoints import drop_checkpoint, keep_checkpoint_for_next_holder
from holdfast.table.containers.steps import Steps, run_first_steps
from holdfast.table.entities import RedisKey
from holdfast.table.formats.record_store import DONE
from holdfast.table.limits import quotas
from holdfast.table.limits.definitions import INCARNATION_TOKENS_MAX
from holdfast.table.once import done_records
from holdfast.table.operations import KEEP_TTL, Origin, RedisTransaction, RedisWrite
from holdfast.table.outcomes import UNCLEAN, Applied, Ended, Previous, Refused
from holdfast.table.redis import redis_keys
from holdfast.table.redis.redis_reads import is_listing_current, is_read_current
from holdfast.table.rules import refusals
from holdfast.table.rules.validation import check_redis_transaction
from holdfast.table.state import OutcomeList, State
from holdfast.table.table import count_hold_end, grant_unblocked_waiters

STALE_READ: Final = refusals.field_conflict_refusal("reads", "a key has changed since it was read")
"""The refusal of a transaction that must be evaluated again."""

SWEEP_ITEMS_PER_WRITE: Final = 4
"""Stale deadlines examined for each write, which may leave one behind."""

READS_PER_EFFORT: Final = 2
"""The number of reads that are checked in the time of visiting one record (`steps.py`)."""

_APPLIED: Final = Applied()


def apply_transaction(
    state: State, origin: Origin, operation: RedisTransaction, out: OutcomeList
) -> Steps | None:
    """Apply all writes of a transaction if everything that it has read is unchanged, or else none."""
    refusal = (
        check_redis_transaction(operation, state.level)
        or _check_reads(state, operation)
        or (None if state.seal is None else _check_seal(state, operation))
        or _check_capacity(state, operation)
    )
    out.append((origin, refusal or _APPLIED))
    if refusal is not None:
        return None
    if len(operation.writes) > 1 or state.queues:
        return run_first_steps(_apply_writes(state, operation, out))
    for write in operation.writes:
        _apply_write(state, write, operation.owner)
    return None


def _check_reads(state: State, operation: RedisTransaction) -> Refused | None:
    state.effort += len(operation.reads) // READS_PER_EFFORT
    if operation.epoch != state.redis.epoch:
        return STALE_READ
    for read in operation.reads:
        if not is_read_current(state, read):
            return STALE_READ
    for write in operation.writes:
        occupant = state.find_occupant(write.key)
        if type(occupant) is not RedisKey and (occupant is not None or write.key in state.queues):
            return STALE_READ
    if operation.listing is not None and not is_listing_current(state, operation.listing):
        return STALE_READ
    return None


def _check_seal(state: State, operation: RedisTransaction) -> Refused | None:
    """Return the refusal of a sealed table if a transaction would grant a key. The marker of a Redisson unlock is no lock."""
    for number, write in enumerate(operation.writes):
        record = state.occupants.get(write.key)
        if type(record) is RedisKey and (write.value is None or _keeps_holder(record, write)):
            continue
        if number == 0 or not redis_keys.is_unlock_latch(write.key):
            return state.seal
    return None


def _check_capacity(state: State, operation: RedisTransaction) -> Refused | None:
    """Return a refusal if a transaction grows the table beyond a limit. One that adds nothing always fits."""
    if (
        len(writes := operation.writes) == 1
        and writes[0].value is None
        and writes[0].key in state.occupants
    ):
        return None  # a release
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
    for write in operation.writes:
        _apply_write(state, write, operation.owner)
        yield
    state.deadlines.sweep(SWEEP_ITEMS_PER_WRITE * len(operation.writes))
    freed = [write.key for write in operation.writes if write.value is None]
    yield from grant_unblocked_waiters(state, freed, out) or ()


def _apply_write(state: State, write: RedisWrite, owner: str) -> None:
    """Apply one write. A key that is set and deleted in one transaction is granted too, so that a WATCH of it notices."""
    record, value, ttl_ms = state.occupants.get(write.key), write.value, write.ttl_ms
    if type(record) is not RedisKey:
        record = _grant_key(state, write, owner, state.redis.epoch)
    elif value is not None and _keeps_holder(record, write):
        state.redis.size += len(value) - len(record.value)
        record.value, record.kind = value, write.kind
        record.changes += 1
    elif value is not None:
        before = record
        end_key(state, before, "released")
        record = _grant_key(state, write, owner, before.epoch)
        record.ttl_ms, record.deadline_ms = before.ttl_ms, before.deadline_ms
        record.scheduled_ms = before.scheduled_ms
    if value is None:
        end_key(state, record, "released")
    elif ttl_ms is None:
        record.ttl_ms, record.deadline_ms, record.scheduled_ms = None, None, 0
    elif ttl_ms != KEEP_TTL:
        record.ttl_ms = redis_keys.share_number(ttl_ms)
        record.deadline_ms = state.cluster_time_ms + ttl_ms
        if not 0 < record.scheduled_ms <= record.deadline_ms:
            state.deadlines.schedule_redis_key_expiry(record)


def _grant_key(state: State, write: RedisWrite, owner: str, epoch: int) -> RedisKey:
    """Create a Redis key without a TTL, under the next token."""
    if state.records.counts[DONE]:
        done_records.forget_if_expired(state, write.key)
    token = state.last_token = state.last_token + 1
    key, value, now_ms = write.key, write.value or b"", state.cluster_time_ms
    record = RedisKey(key, value, token, redis_keys.share_text(owner), now_ms, epoch, write.kind, 1)
    index_key(state, record)
    state.totals.grants += 1
    context = redis_keys.format_value(value)
    event = ("granted", now_ms, state.wall_ms, token, (key,), owner, context, "exclusive", None, 0)
    state.event_log.append(event, 1)
    return record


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
    now_ms, context = state.cluster_time_ms, redis_keys.format_value(record.value)
    head = ("ended", now_ms, state.wall_ms, record.token, (key,), record.owner, context)
    details = ("exclusive", None, None, now_ms - record.granted_ms, ended)
    state.event_log.append(head + details + attribution, 1)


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
