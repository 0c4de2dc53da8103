"""Generates random operations that take one key through the life cycle of the `once` API.

A key is acquired to do some work. If the holder ends uncleanly, the key is blocked until another holder recovers the work or an
operator resolves it. Finished work leaves a stored result, which later expires. Nearly every generated operation fits the key's
current state, so a short test covers long sequences that purely random operations rarely form.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast import wire
from holdfast.table import (
    Acquire,
    Attempt,
    Cancel,
    Checkpoint,
    Complete,
    CompleteKeys,
    ForceRelease,
    OpenSession,
    Release,
    ReleaseWithOutcome,
    Resolve,
    ResolveDone,
    Terms,
)
from holdfast_jepsen.sim.table.operations import KEYS, OUTCOMES, TERMS, VALUES

if TYPE_CHECKING:
    import random

    from holdfast.table import Operation
    from holdfast_jepsen.model.reference.machine import ReferenceModel
    from holdfast_jepsen.model.reference.records import ModelRequest


def draw_next_step(rng: random.Random, model: ReferenceModel, key: str) -> Operation:
    """Draw an operation that fits the state of `key` (free, held, done or blocked), or a late retry of an earlier operation."""
    holds, closure, chance = model.holding(key), model.closure(key), rng.random()
    ended = [each for each in model.endings if key in each.keys][-3:]
    is_done = closure is not None and closure.by == "done"
    if ended and rng.random() < (0.35 if is_done else 0.12):
        return _draw_retry(rng, rng.choice(ended), key)
    if holds and chance < 0.8:
        return _draw_holder_step(rng, rng.choice(holds), key)
    if closure and chance < (0.6 if is_done else 0.3):
        return _draw_resolution(rng, key, closure.token)
    if not closure and key in model.last_ends and chance < (0.7 if model.lapsed else 0.25):
        return _draw_resolution(rng, key, model.last_ends[key].token)
    return _draw_acquire(rng, model, key)


def _draw_acquire(rng: random.Random, model: ReferenceModel, key: str) -> Operation:
    keys = tuple(dict.fromkeys((key, rng.choice((key, key, key, *KEYS)))))
    if rng.random() < 0.7:
        terms = Terms(attempt=Attempt(key, rng.choice(("d1",) * 6 + ("d2",)), rng.random() < 0.85))
    else:
        terms = rng.choice((*TERMS, *TERMS[-8:]))
    name, wait_ms = f"{rng.getrandbits(32):x}", rng.choice((0, 250, 900))
    sessions = [each.name for each in model.sessions if not each.implicit]
    if rng.random() < 0.5:
        return Acquire(keys, name, rng.choice((300, 900)), wait_ms, 1, terms=terms)
    if not sessions:
        return OpenSession(name, 900, "o1")
    return Acquire(keys, rng.choice(sessions), None, wait_ms, name, terms=terms)


def _draw_holder_step(rng: random.Random, hold: ModelRequest, key: str) -> Operation:
    session, token = hold.session, hold.token
    match rng.randrange(14):
        case 0 | 1 | 2:
            return Checkpoint(session, token, rng.choice(VALUES), rng.choice((None, 1, 2)))
        case 3 | 4:
            return Complete(session, token, rng.choice(VALUES), wire.RETAIN_MS_MIN)
        case 5:
            return CompleteKeys(session, token, rng.choice(VALUES), wire.RETAIN_MS_MIN, (key,))
        case 6:
            return ForceRelease(key, token, "hung", "olga")
        case 7 if hold.name is not None:
            return Cancel(session, hold.name)
        case 8 | 9:
            return _draw_retry(rng, hold, key)
        case 10:
            return Release(session, token)
    return ReleaseWithOutcome(session, token, rng.choice(OUTCOMES))


def _draw_retry(rng: random.Random, hold: ModelRequest, key: str) -> Operation:
    """Draw a duplicate of the request that acquired or ended `hold`, or a request to unblock `key` that names an old token."""
    if hold.ended is None and hold.doubt is not None and rng.random() < 0.5:
        return _draw_resolution(rng, key, hold.doubt.token)
    if hold.body is not None and (hold.ended is None or rng.random() < 0.2):
        keys, ttl_ms, owner, context, terms = hold.body
        return Acquire(keys, hold.session, ttl_ms, 250, hold.name, None, owner, context, terms)
    if hold.ended == "completed":
        return Complete(hold.session, hold.token, rng.choice(VALUES), wire.RETAIN_MS_MIN)
    if hold.ended == "forced" and rng.random() < 0.5:
        return ForceRelease(key, hold.token, "hung", "olga")
    return rng.choice((Release(hold.session, hold.token), _draw_resolution(rng, key, hold.token)))


def _draw_resolution(rng: random.Random, key: str, token: int) -> Operation:
    if rng.random() < 0.5:
        return Resolve(key, token, "looked into it", "olga")
    return ResolveDone(key, token, "found it", "olga", rng.choice(VALUES), wire.RETAIN_MS_MIN)
