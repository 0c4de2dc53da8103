"""Operations whose shared holds overlap and end in every way, while the cleanup of other holds keeps the table behind."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast.table.formats.levels import EXACT_FORCE_LEVEL
from holdfast.table.operations import (
    Acquire,
    Checkpoint,
    CloseSession,
    ForceRelease,
    ForceReleaseWithin,
    OpenSession,
    RedisTransaction,
    RedisWrite,
    Release,
    ReleaseWithOutcome,
    RenewSession,
    Resolve,
    Terms,
)
from holdfast_jepsen.sim.table.operations import KEYS

if TYPE_CHECKING:
    import random

    from holdfast.table.operations import Operation
    from holdfast_jepsen.model.reference.machine import ReferenceModel

SHARED_KEYS: Final = KEYS[:2]
SEMAPHORE: Final = KEYS[2]
EXCLUSIVE_KEY: Final = KEYS[3]
TTLS_MS: Final = (100, 200, 201, 400, 1_000)
BALLAST_KEYS: Final = 12
"""The keys of a hold that nobody else asks for. Its cleanup uses up the allowance of as many later requests."""
EXCLUSIVE_TERMS: Final = (
    Terms(),
    Terms(require_clean=True),
    Terms(on_unclean="refuse"),
    Terms(on_unclean="delay", delay_ms=100),
    Terms(on_unclean="delay", delay_ms=250),
)


def draw_operation(rng: random.Random, model: ReferenceModel) -> Operation:
    """Draw a random operation that opens, renews or closes one of a few sessions, or takes or ends a hold."""
    name = f"x{rng.randrange(10**9)}"
    sessions = [s.name for s in model.sessions if not s.implicit and model.session(s.name)]
    if len(sessions) < 4:
        return OpenSession(name, rng.choice(TTLS_MS))
    session = rng.choice(sessions)
    match rng.randrange(16):
        case 0:
            return CloseSession(session)
        case 1:
            return RenewSession(session)
        case 2:  # of a session that has just ended, and may await the cleanup
            overdue = [s.name for s in model.sessions if model.has_passed(s.deadline)]
            return RenewSession(rng.choice(overdue or list(model.gone)[-3:] or sessions))
        case 3 | 4:
            return Acquire(tuple(f"{name}/{each}" for each in range(BALLAST_KEYS)), session)
        case 5 | 6 | 7:
            return _draw_for_hold(rng, model)
        case 8:
            return _draw_acquire(rng, name, rng.choice(TTLS_MS))
    return _draw_acquire(rng, session, None)


def _draw_acquire(rng: random.Random, session: str, ttl_ms: int | None) -> Acquire:
    require_clean = rng.random() < 0.2
    keys = tuple(rng.sample(SHARED_KEYS, rng.choice((1, 2))))
    terms = Terms("shared", require_clean=require_clean)
    match rng.randrange(10):
        case 0 | 1:
            keys = (SEMAPHORE,)
            terms = Terms("shared", limit=3, require_clean=require_clean)
        case 2 | 3:
            keys = (rng.choice((EXCLUSIVE_KEY, EXCLUSIVE_KEY, keys[0])),)
            terms = rng.choice(EXCLUSIVE_TERMS)
        case 4:
            keys += (EXCLUSIVE_KEY,)
    return Acquire(keys, session, ttl_ms, rng.choice((0, 0, 300)), terms=terms)


def _draw_for_hold(rng: random.Random, model: ReferenceModel) -> Operation:
    """Return an operation on a current or recent hold of one key."""
    key = rng.choice(KEYS)
    recent = [each for each in model.endings if key in each.keys][-1:]
    if recent and (model.closure(key) or rng.random() < 0.1):
        return Resolve(key, recent[0].token, "checked", "olga")
    holds = [*model.holding(key), *recent]
    if not holds:
        return RedisTransaction((RedisWrite(key, b"v", TTLS_MS[0]),))
    hold = rng.choice(holds)
    if hold.terms.mode == "exclusive" and rng.random() < 0.6:
        return Checkpoint(hold.session, hold.token, f"at {model.now}")
    match rng.randrange(6):
        case 0 if hold.token % 2 and model.level >= EXACT_FORCE_LEVEL:
            return ForceReleaseWithin(key, hold.token, "stuck", "olga", ("",), alone=True)
        case 0:
            return ForceRelease(key, hold.token, "stuck", "olga")
        case 1 | 2:
            return Release(hold.session, hold.token)
    return ReleaseWithOutcome(hold.session, hold.token, rng.choice(("failed", "unclean", "unused")))
