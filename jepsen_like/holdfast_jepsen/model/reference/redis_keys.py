"""The reference model's rules for keys written through the Redis-compatible API. Each is stored as a hold without a session.

Values are plain text here. The Redis commands themselves and the numbered databases are modelled in `model.redis_commands`.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from holdfast.table.outcomes import Applied
from holdfast_jepsen.model.reference.records import ModelRedisKey, ModelRequest, refused

if TYPE_CHECKING:
    from holdfast.table.operations import RedisRead, RedisTransaction, RedisWrite
    from holdfast.table.outcomes import TableOutcome
    from holdfast_jepsen.model.reference.table import Table

LEVEL = 6
LARGE_VALUES_LEVEL = 8
SESSION_PREFIX = "redis:"


def version_of(table: Table, key: str) -> tuple[int, int]:
    """Return the version of a key, which a Redis transaction compares to detect that the key has changed since it was read.

    The version is (token, write count) for a Redis key, and (token, deadline) for any other lock or a key closed to acquires.
    A free key has (0, 0), or (-1, 0) if requests are waiting for it.
    """
    if (closure := table.closure(key)) is not None:
        return closure.token, closure.deadline or 0
    holds = table.holding(key)
    if not holds:
        return (-1, 0) if table.queue(key) else (0, 0)
    if holds[0].redis is not None:
        return holds[0].token, holds[0].redis.changes
    deadline = max(table.session_of(each).deadline or 0 for each in holds)
    return holds[0].fences[holds[0].keys.index(key)], deadline


def _find(table: Table, key: str) -> ModelRequest | None:
    return next((each for each in table.holding(key) if each.redis is not None), None)


def _is_current(table: Table, read: RedisRead) -> bool:
    last = table.last_ends[read.key].token if read.key in table.last_ends else table.horizon
    was_free = read.free_since_token is None or last <= read.free_since_token
    return was_free and version_of(table, read.key) == read.version


def apply_transaction(table: Table, op: RedisTransaction) -> TableOutcome:
    """Apply all writes of a Redis transaction, or refuse it if a read is stale, a key is not writable or a limit is exceeded."""
    value_bytes_max = (256 if table.level >= LARGE_VALUES_LEVEL else 4) * 1024
    if any(len(each.value or b"") > value_bytes_max for each in op.writes):
        return refused("bad_request")
    is_current = op.epoch == 0 and all(_is_current(table, each) for each in op.reads)
    if op.listing is not None:
        is_current &= not table.is_behind
        events = table.events_after(op.listing.revision)
        changed = (key for each in events for key in each.keys)
        is_current &= not any(key.encode().startswith(op.listing.prefix) for key in changed)
    writable = (_find(table, w.key) or version_of(table, w.key) == (0, 0) for w in op.writes)
    if not is_current or not all(writable):
        return refused("conflict")
    if table.seal is not None:
        if _would_grant(table, op):
            table.count("Redis key refused under a seal")
            return table.seal
        table.count("Redis key kept or deleted under a seal")
    if (limit := _find_exceeded_limit(table, op)) is not None:
        return refused("limit_reached", limit=limit)
    for write in op.writes:
        _write(table, write, op.owner)
    return Applied()


def _would_grant(table: Table, op: RedisTransaction) -> bool:
    """Return whether a transaction creates or takes over a key, other than the marker that Redisson writes after an unlock."""
    later = (each for each in op.writes[1:] if "redisson_unlock_latch:" not in each.key)
    return any(
        (request := _find(table, each.key)) is None or _is_takeover(request, each)
        for each in (*op.writes[:1], *later)
    )


def _is_takeover(request: ModelRequest, write: RedisWrite) -> bool:
    if write.value is None:
        return False
    return write.is_new or (request.context != write.value.decode() and write.kind != "hash")


def measure_sizes(table: Table) -> dict[str, int]:
    """Return the size in bytes of each Redis key, counting its name and its value."""
    keys = [each for each in table.held() if each.redis is not None]
    return {each.keys[0]: len(f"{each.keys[0]}{each.context}".encode()) for each in keys}


def _find_exceeded_limit(table: Table, op: RedisTransaction) -> str | None:
    """Return the name of the limit or quota that a Redis transaction's writes would exceed, or None.

    Writes that do not increase the usage are allowed even above the limit.
    """
    before = measure_sizes(table)
    deleted = {each.key for each in op.writes if each.value is None}
    written = {each.key: len(each.key.encode() + (each.value or b"")) for each in op.writes}
    after = {key: size for key, size in (before | written).items() if key not in deleted}
    if len(after) > max(len(before), table.limits.redis_keys_max):
        return "redis_keys_max"
    if sum(after.values()) > max(sum(before.values()), table.limits.redis_bytes_max):
        return "redis_bytes_max"
    held = [(key, each.owner) for each in table.held() for key in each.keys]
    wanted = [each for each in held if each[0] not in deleted]
    wanted += [(key, op.owner) for key in after if key not in before]
    for quota in table.limits.quotas:
        used, needed = (
            sum(
                owner == quota.owner if quota.prefix is None else key.startswith(quota.prefix)
                for key, owner in keys
            )
            for keys in (held, wanted)
        )
        if quota.holds is not None and needed > max(used, quota.holds):
            return f"quota.holds:{quota.name}"
    return None


def _write(table: Table, write: RedisWrite, owner: str) -> None:
    request, text = _find(table, write.key), (write.value or b"").decode()
    lease = request.redis if request and request.redis else ModelRedisKey(None)
    if request is not None and _is_takeover(request, write):
        table.end(request, "released")
        request = None
    if request is None:
        table.delete_lapsed_record(write.key)
        request = ModelRequest(f"{SESSION_PREFIX}{table.token + 1}", None, None, (write.key,), "")
        request.owner, request.context, request.since = owner, text, table.now
        request.redis = replace(lease, changes=0)
        table.requests.append(request)
        table.grant(request)
    assert request.redis is not None
    if write.value is None:
        table.end(request, "released")
        return
    request.context = text
    request.redis.changes += 1
    if write.ttl_ms != 0:
        request.redis.deadline = None if write.ttl_ms is None else table.now + write.ttl_ms
        request.redis.ttl = write.ttl_ms


def migrate(table: Table) -> None:
    """Convert the locks that Redis clients took before log format version 6 from holds with a session to Redis keys."""
    for request in table.held():
        session = table.session_of(request)
        if session.implicit and session.name.startswith(SESSION_PREFIX):
            table.sessions.remove(session)
            table.requests.remove(request)
            lease = ModelRedisKey(session.deadline, 0, session.ttl)
            if session.ttl >= table.limits.ttl_ms_max:
                lease = ModelRedisKey(None)
            name = f"{SESSION_PREFIX}{request.token}"
            table.requests += [
                replace(request, session=name, keys=(key,), redis=replace(lease))
                for key in request.keys
            ]
