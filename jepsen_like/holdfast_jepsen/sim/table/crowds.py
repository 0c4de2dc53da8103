"""Operations that fill small quotas, and shared keys, with records that all end at the same time."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from holdfast.table.limits.definitions import Quota
from holdfast.table.operations import Acquire, OpenSession, RedisTransaction, RedisWrite, Terms
from holdfast_jepsen.sim.table.operations import KEYS, WIDE

if TYPE_CHECKING:
    import random

    from holdfast.table.operations import Operation
    from holdfast_jepsen.model.reference.machine import ReferenceModel

QUOTAS: Final = (Quota(owner="tenant", sessions=2, holds=4), Quota(prefix="q/", holds=3))
LIMITS: Final = replace(WIDE, ttl_ms_min=1, redis_keys_max=4, quotas=QUOTAS)
PERIOD_MS: Final = 400
TERMS: Final = (*(Terms("shared"),) * 5, Terms("shared", limit=5), Terms())


def draw_operation(rng: random.Random, model: ReferenceModel) -> Operation:
    """Return an operation whose lease ends at the next multiple of `PERIOD_MS`."""
    name, ttl_ms = f"x{rng.randrange(10**9)}", PERIOD_MS - model.now % PERIOD_MS
    owner, key = rng.choice(("tenant", "other", "other")), rng.choice(("q/", "")) + name
    match rng.randrange(6):
        case 0:
            return OpenSession(name, ttl_ms, "tenant")
        case 1:
            return RedisTransaction((RedisWrite(key, b"v", ttl_ms),), (), owner)
    keys = (rng.choice(KEYS[:2]), key)[: rng.choice((1, 2))]
    wait_ms = rng.choice((0, 0, 0, 1, PERIOD_MS))
    return Acquire(keys, name, ttl_ms, wait_ms, owner=owner, terms=rng.choice(TERMS))
