"""Operations that fill small quotas, and shared keys, with records that all end at the same time."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from holdfast import wire
from holdfast.table.limits.definitions import Quota
from holdfast.table.operations import (
    Acquire,
    Cancel,
    Checkpoint,
    CloseSession,
    Complete,
    OpenSession,
    RedisTransaction,
    RedisWrite,
    RenewSession,
    Resolve,
    Terms,
)
from holdfast_jepsen.sim.table import shared_holds
from holdfast_jepsen.sim.table.operations import KEYS, WIDE

if TYPE_CHECKING:
    import random

    from holdfast.table.operations import Operation
    from holdfast_jepsen.model.reference.machine import ReferenceModel

QUOTAS: Final = (Quota(owner="tenant", sessions=2, holds=4), Quota(prefix="q/", holds=3))
LIMITS: Final = replace(WIDE, ttl_ms_min=1, redis_keys_max=4, quotas=QUOTAS)
PERIOD_MS: Final = 400
TERMS: Final = (
    *(Terms("shared"),) * 5,
    Terms("shared", limit=5),
    Terms("shared", require_clean=True),
    Terms(),
)
REQUEST_IDS: Final[tuple[int | str, ...]] = (1, 1, 1, 1, 2, "1")
THEMES: Final = ("quotas", "sessions", "readers", "refusals", "ends")
"""What the records of a walk mostly fill: small quotas, a few sessions, one shared key, or the memory of refusals.

With "ends", the holds of a few shared keys end in every way.
"""


def draw_operation(rng: random.Random, model: ReferenceModel, theme: str) -> Operation:
    """Return an operation whose lease ends at the next multiple of `PERIOD_MS`."""
    name, ttl_ms = f"x{rng.randrange(10**9)}", PERIOD_MS - model.now % PERIOD_MS
    owner, key = rng.choice(("tenant", "other", "other")), rng.choice(("q/", "")) + name
    if theme == "sessions" and rng.random() < 0.8:
        return _draw_for_session(rng, model, name)
    if theme == "ends":
        return shared_holds.draw_operation(rng, model)
    if theme == "refusals":
        return _draw_repeat(rng, model)
    if theme == "readers" and not model.is_behind:
        return Acquire(KEYS[:1], name, ttl_ms, owner="other", terms=TERMS[0])
    if theme == "readers":
        terms, wait_ms = rng.choice(TERMS[3:]), rng.choice((0, 0, 1, PERIOD_MS))
        return Acquire(KEYS[:1], name, ttl_ms, wait_ms, owner="other", terms=terms)
    match rng.randrange(6):
        case 0:
            return OpenSession(name, ttl_ms, "tenant")
        case 1:
            return RedisTransaction((RedisWrite(key, b"v", ttl_ms),), (), owner)
    keys = (rng.choice(KEYS[:2]), key)[: rng.choice((1, 2))]
    wait_ms = rng.choice((0, 0, 0, 1, PERIOD_MS))
    return Acquire(keys, name, ttl_ms, wait_ms, owner=owner, terms=rng.choice(TERMS))


def _draw_repeat(rng: random.Random, model: ReferenceModel) -> Operation:
    """Return one of a few acquires that create their own session, or its cancel, so that most requests are late copies.

    Now and then their key gets a result, or loses it.
    """
    number = model.now // PERIOD_MS + rng.randrange(5)
    session, request_id = f"late{number}", rng.choice(REQUEST_IDS)
    if rng.random() < 0.25:
        return Cancel(session, request_id)
    holds, done = model.holding(KEYS[0]), model.closure(KEYS[0])
    if holds and rng.random() < 0.05:
        return Complete(holds[0].session, holds[0].token, "paid", wire.RETAIN_MS_MIN)
    if done and rng.random() < 0.1:
        return Resolve(done.key, done.token, "it was a mistake", "olga")
    keys, wait_ms = (KEYS[rng.random() < 0.1],), rng.choice((0, 1, PERIOD_MS, PERIOD_MS))
    return Acquire(keys, session, PERIOD_MS, wait_ms, request_id, int(request_id == 2) or None)


def _draw_for_session(rng: random.Random, model: ReferenceModel, name: str) -> Operation:
    """Return an operation of one of a few sessions that collect holds, checkpoints and waiters, and then end with all of them."""
    if model.is_behind and model.endings and rng.random() < 0.3:
        return RenewSession(model.endings[-1].session)  # it may be partly cleaned up
    sessions = [each.name for each in model.sessions if each.name.startswith("many")]
    if len(sessions) < 2 or rng.random() < 0.05:
        return OpenSession(f"many{name}", rng.choice((1, 3)) * PERIOD_MS, "other")
    session = rng.choice(sessions[-3:])
    held = [each for each in model.held() if each.session == session]
    if len(held) > 2 and rng.random() < 0.3:
        return CloseSession(session)
    if held and rng.random() < 0.25:
        return Checkpoint(session, held[-1].token, name, 1)
    keys = (rng.choice(KEYS[2:]),) if held and rng.random() < 0.6 else (name, f"{name}/2")
    return Acquire(keys, session, None, 2 * PERIOD_MS, context="task")
