"""Generators of boundary cases for randomized lock table tests.

Examples are a limit that equals the current usage, a deadline that has just been reached, and a read that has just become stale.
The generators inspect the reference model, never the real lock table, so that a bug in the table cannot hide its own trigger.
"""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, Final

from holdfast import wire
from holdfast.table.operations import (
    KEEP_TTL,
    Acquire,
    Cancel,
    Checkpoint,
    Complete,
    ForceReleaseWithin,
    OpenSession,
    QuotaValues,
    RedisListing,
    RedisRead,
    RedisTransaction,
    RedisWrite,
    ReplaceHold,
    SetLease,
    SetLimits,
)
from holdfast_jepsen.model.reference import redis_keys, views
from holdfast_jepsen.sim.table.operations import KEYS, OWNERS, SESSIONS, WIDE, Aimed

if TYPE_CHECKING:
    import random

    from holdfast.table.operations import Operation
    from holdfast_jepsen.model.reference.machine import ReferenceModel

ELAPSED_MS: Final = (*(0,) * 6, 1, 20, 20, 60, 200, 500, 9_000)
DEADLINE_SHARE: Final = 0.2
"""The share of the entries that advance the time to the next deadline, or to one millisecond before it."""
COUNT_MARGINS: Final = (-2, -1, 0, 0, 1, 1, 2)
BYTE_MARGINS: Final = (-9_000, -1, 0, 1, 2, 3, 4, 7)
"""The room that a new limit leaves above the usage. Values and names have at most seven bytes."""
REQUEST_BOUNDS: Final = {
    "ttl_ms_min": (300, 301, 900, 901),
    "ttl_ms_max": (299, 300, 899, 900),
    "wait_ms_max": (249, 250),
    "keys_per_acquire_max": (1, 2),
    "request_ids_per_session_max": (1, 2, 3),
    "previous_max": (0, 1, 2),
    "endings_max": (0, 1, 3),
    "ended_sessions_max": (0, 1, 4),
    "trail_blocks_max": (0, 2),
    "trail_bytes_max": (0, 500),
}
"""Values for the limits whose usage the model does not measure. The bounds on fields lie at, and next to, what walks send."""
QUOTA_TENANTS: Final = (("a", None), ("", None), (None, "o1"), (None, "o2"))
REDIS_VALUES: Final = (None, None, b"x", b"x", b"y", b"xyz")


def draw_elapsed_ms(rng: random.Random, model: ReferenceModel) -> int:
    """Draw the milliseconds by which the next log entry advances the clock, sometimes to or just before the next deadline."""
    deadlines = [
        *(each.deadline for each in model.sessions),
        *(each.wait_until for each in model.waiting()),
        *(each.deadline for each in model.closures),
        *(each.check_at for each in model.closures if (each.check_at or 0) > model.now),
        *(each.deadline for each in model.generations),
        *(each.redis.deadline for each in model.held() if each.redis),
    ]
    first = min((each for each in deadlines if each is not None), default=None)
    if first is not None and rng.random() < (0.6 if first == model.now + 1 else DEADLINE_SHARE):
        return max(1, first - model.now - rng.randrange(2))
    return rng.choice(ELAPSED_MS)


def draw_limits_at_usage(rng: random.Random, model: ReferenceModel, prefix: str = "") -> SetLimits:
    """Draw an operation that sets up to three limits whose names start with `prefix` at or near the current usage.

    The other limits become too high to reach. The operation often also replaces the quotas with very low ones.
    """
    usage = views.usage(model)
    names = [*usage, *REQUEST_BOUNDS]
    values = {name: getattr(WIDE, name) for name in names}
    candidates = [name for name in names if name.startswith(prefix)]
    for name in rng.sample(candidates, min(len(candidates), rng.randint(1, 3))):
        if name in REQUEST_BOUNDS:
            values[name] = rng.choice(REQUEST_BOUNDS[name])
            continue
        margin = rng.choice(BYTE_MARGINS if "bytes" in name else COUNT_MARGINS)
        if name == "done_bytes_max" and rng.random() < 0.4:
            margin = wire.RESULT_BYTES_MAX - rng.randrange(2)
        values[name] = max(0, usage[name] + margin)
    quotas = [QuotaValues(*dataclasses.astuple(each)) for each in model.limits.quotas]
    if rng.random() < 0.6:
        tenants = rng.sample(QUOTA_TENANTS, rng.choice((0, 0, 1, 2)))
        quotas = [
            QuotaValues(*tenant, *(rng.choice((None, 0, 1, 1, 2, 3)) for _ in range(3)))
            for tenant in tenants
        ]
    return SetLimits(model.limits_revision, tuple(values.items()), tuple(quotas))


def draw_edge_operation(rng: random.Random, model: ReferenceModel) -> Operation | Aimed:
    """Draw a lock table operation that exercises an edge case.

    It is a retry, a request whose ids are at or next to an earlier request id, a lease change, a forced release that is restricted
    to key prefixes, or a value at or just above the size limit.
    """
    held = [each for each in model.held() if each.redis is None]
    numbered = [
        (each.session, each.name)
        for each in model.requests
        if isinstance(each.name, int) and not each.forgotten
    ]
    match rng.randrange(10):
        case 0 | 1 if numbered:
            session, number = rng.choice(numbered[-6:])
            request_id, settled = (max(0, number + rng.randint(-1, 1)) for _ in range(2))
            if rng.random() < 0.3:
                return Cancel(session, request_id)
            return Acquire((rng.choice(KEYS),), session, None, 250, request_id, settled)
        case 2 if model.sessions:
            known = rng.choice(model.sessions)
            return OpenSession(known.name, known.ttl, OWNERS.get(known.name))
        case 3 | 4 if own := [each for each in held if model.session_of(each).implicit]:
            hold = rng.choice(own)
            if rng.random() < 0.4:
                successor = rng.choice((*SESSIONS, *model.gone, *(f"n{model.token}",) * 6))
                return ReplaceHold(hold.session, hold.token, successor, 300, "o1", "t1")
            deadline = model.session_of(hold).deadline or 0
            expected = rng.choice((None, deadline, deadline - 1, deadline + 1))
            return SetLease(hold.session, hold.token, rng.choice((30, 300, 900)), expected)
        case 5 if held:
            hold, prefixes = rng.choice(held), tuple(rng.sample(KEYS, rng.randint(1, 3)))
            return ForceReleaseWithin(hold.keys[0], hold.token, "hung", "olga", prefixes)
        case 6 if held:
            hold, excess = rng.choice(held), rng.randrange(2)
            if rng.random() < 0.5:
                value = "v" * (wire.CHECKPOINT_BYTES_MAX + excess)
                return Checkpoint(hold.session, hold.token, value)
            result = "r" * (wire.RESULT_BYTES_MAX + excess)
            return Complete(hold.session, hold.token, result, wire.RETAIN_MS_MIN)
    acts = ("repeat", "repeat waiting", "repeat granted", "complete again", "force again")
    return Aimed(rng.choice(acts), rng.randrange(1000))


def draw_redis_reads(rng: random.Random, model: ReferenceModel) -> tuple[RedisRead, ...]:
    """Draw the read set of a Redis transaction: up to two keys at their current versions, some of them marked as under WATCH."""
    return tuple(
        RedisRead(key, redis_keys.version_of(model, key), rng.choice((None, model.token)))
        for key in rng.sample(KEYS, rng.randint(0, 2))
    )


def draw_redis_transaction(
    rng: random.Random, model: ReferenceModel, reads: tuple[RedisRead, ...]
) -> RedisTransaction:
    """Draw a Redis transaction that depends on `reads`. Most of its writes go to keys that are free or were set through Redis."""
    ours = redis_keys.measure_sizes(model)
    writable = [key for key in KEYS if key in ours or redis_keys.version_of(model, key) == (0, 0)]
    keys = writable if writable and rng.random() < 0.8 else KEYS
    writes = [
        RedisWrite(
            key,
            rng.choice(REDIS_VALUES),
            rng.choice((None, KEEP_TTL, KEEP_TTL, 30, 200, 700)),
            rng.choice(("string", "string", "hash")),
            is_new=rng.random() < 0.1,
        )
        for key in rng.sample(keys, rng.randint(1, min(2, len(keys))))
    ]
    revision = max(0, len(model.event_log) - rng.randint(0, 2))
    listing = RedisListing(rng.choice(KEYS).encode(), revision) if rng.random() < 0.2 else None
    epoch = int(rng.random() < 0.02)
    return RedisTransaction(tuple(writes), reads, rng.choice(("o1", "port")), epoch, listing)


def draw_legacy_redis_lock(rng: random.Random, model: ReferenceModel) -> Acquire:
    """Draw an acquire in the form in which Redis clients' locks are written to the log in format versions below 6."""
    keys = tuple(rng.sample(KEYS, rng.randint(1, 2)))
    ttl_ms = rng.choice((300, 700, model.limits.ttl_ms_max))
    session = f"{redis_keys.SESSION_PREFIX}{rng.getrandbits(48):x}"
    return Acquire(keys, session, ttl_ms, owner="o1", context="x")
