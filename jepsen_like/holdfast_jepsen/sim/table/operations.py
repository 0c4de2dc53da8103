"""Generators of random lock table operations. They use only a few keys, sessions and tasks, so that operations often conflict."""

from __future__ import annotations

import dataclasses
import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from holdfast import wire
from holdfast.table.limits.definitions import Limits, Quota
from holdfast.table.operations import (
    DEFAULT_TERMS,
    Acquire,
    Attempt,
    Barrier,
    Cancel,
    Checkpoint,
    CloseSession,
    Complete,
    CompleteKeys,
    ForceRelease,
    MarkAttempt,
    MarkWithNote,
    OpenSession,
    Operation,
    QuotaValues,
    Release,
    ReleaseWithError,
    ReleaseWithOutcome,
    RenewSession,
    ReplaceHold,
    Resolve,
    ResolveDone,
    ResolveWithNewIdempotencyKey,
    SetLimits,
    Terms,
    Withdraw,
)
from holdfast_jepsen.model.reference.machine import ReferenceModel
from holdfast_jepsen.model.reference.records import ModelRequest
from holdfast_jepsen.sim.table import transfers

KEYS: Final = ("a", "b", "c", "d")
SESSIONS: Final = ("s1", "s2", "s3")
OWNERS: Final = {"s1": "o1", "s2": "o2"}
IMPLICIT: Final = ("i1", "i2", "i3", "i4")
CONTEXTS: Final = (None, "t1", "t1", "t2")

WIDE: Final = Limits(ttl_ms_min=1, ended_sessions_max=2)
"""Limits that a walk never reaches. Few ended session ids are retained, so that an id can soon be used again."""
TIGHT: Final = Limits(
    ttl_ms_min=1,
    keys_held_max=8,
    waiters_max=3,
    waiters_per_key_max=2,
    previous_max=2,
    endings_max=6,
    ended_sessions_max=2,
    done_max=2,
    done_bytes_max=7,
    checkpoints_max=1,
    checkpoint_bytes_max=6,
    trail_blocks_max=1,
    quotas=(
        Quota(prefix="a", holds=1, waiters=2),
        Quota(owner="o1", sessions=1, holds=2, waiters=2),
    ),
)
"""Limits that are all low enough for a walk to reach them."""
FEW_RECORDS: Final = dataclasses.replace(
    WIDE, done_max=2, checkpoints_max=2, checkpoint_bytes_max=9
)
FEW_BYTES: Final = dataclasses.replace(
    TIGHT, done_max=3, done_bytes_max=wire.RESULT_BYTES_MAX + 4, quotas=()
)
"""Limits with room for one held attempt and a short result."""

LIMIT_VALUES: Final = {
    "ttl_ms_min": (400,),
    "ttl_ms_max": (800,),
    "wait_ms_max": (250,),
    "keys_per_acquire_max": (1, 2),
    "sessions_max": (2, 4),
    "keys_held_max": (1, 5),
    "waiters_max": (0, 2),
    "waiters_per_key_max": (1,),
    "previous_max": (0, 1, 2),
    "endings_max": (0, 3),
    "ended_sessions_max": (0, 4),
    "done_max": (0, 1, 2),
    "done_bytes_max": (0, 4, 4_100),
    "checkpoints_max": (0, 1),
    "checkpoint_bytes_max": (0, 4),
    "in_doubt_max": (0, 1),
    "unclean_max": (0, 1, 2),
    "redis_keys_max": (0, 1),
}
"""The low values that `SetLimits` gives each limit. They are often below the usage."""
QUOTAS: Final = (
    QuotaValues("a", None, None, 1, 2),
    QuotaValues("b", None, None, 0, 0),
    QuotaValues("", None, None, 3, None),
    QuotaValues(None, "o1", 1, 2, 2),
    QuotaValues(None, "o2", 0, None, 1),
)

SHARED: Final = Terms("shared")
TERMS: Final = (
    *(DEFAULT_TERMS,) * 6,
    *(SHARED,) * 5,
    Terms("shared", 1),
    Terms("shared", 2),
    Terms("shared", 2),
    Terms("exclusive", None, "delay", 60),
    Terms("exclusive", None, "delay", 300),
    Terms("exclusive", None, "delay", 300, True),
    Terms("exclusive", None, "refuse"),
    *(Terms("exclusive", None, "grant", 0, True),) * 3,
    Terms("shared", None, "grant", 0, True),
)
NONSENSE: Final = (
    Terms("exclusive", 2),
    Terms("shared", 0),
    Terms("shared", None, "refuse"),
    Terms("exclusive", None, "delay", 0),
    Terms("exclusive", None, "grant", 5),
)


@dataclass(frozen=True)
class Aimed:
    """A placeholder for an operation whose target, such as a held lock or a queued acquire, is chosen only when it is sent.

    `act` names the kind of operation, and the random number `pick` selects the target. `aim` builds the real operation.
    """

    act: str
    pick: int


ACTS: Final = (
    *("release",) * 5,
    "release ended",
    "release forced",
    *("repeat",) * 3,
    *("repeat waiting",) * 2,
    "withdraw",
    "cancel",
    *("complete",) * 3,
    "complete again",
    *("checkpoint",) * 4,
    "checkpoint stale",
    "force one",
    "force all",
    "force again",
    *("resolve",) * 3,
    *("ask closed",) * 3,
    *("want more",) * 6,
    "resolve ended",
)
"""The kinds of aimed operations. More of them free a key than close one, or all keys would soon be closed."""

LEVEL_5_ACTS: Final = (
    *("release with outcome",) * 6,
    *("fail with checkpoint",) * 3,
    *("attempt closed",) * 5,
    *("complete keys",) * 2,
    "attempt held",
    "cancel granted",
    "repeat granted",
    "replace",
    "mark closed done",
    "mark ended done",
    "resolve recovered",
)
ATTEMPT_ACTS: Final = (
    *LEVEL_5_ACTS,
    *("checkpoint",) * 6,
    *("resolve",) * 4,
    "force one",
    "complete",
)
OUTCOMES: Final = ("failed", "failed", "unclean", "no_effect", "unused")
DIGESTS: Final = (*("d1",) * 13, *("d2",) * 3, "")

VALUES: Final = ("", "x", "psp", "é€ok")
RETAINED: Final = (1_000, 1_400)

LEVEL_8_ACTS: Final = (
    *("mark",) * 10,
    *("release with error",) * 4,
    *("look up closed",) * 6,
    *("look up held",) * 2,
    *("renew closed",) * 2,
    "renew ended",
    "decline",
    "set verification",
    *("import",) * 2,
)
ARGUMENTS: Final = (
    *(None, None, None, "<kept>", "<kept é€>") * 4,
    "",
    "<kept>".ljust(wire.ARGUMENTS_BYTES_MAX),
    "<kept>".ljust(wire.ARGUMENTS_BYTES_MAX + 1),
)
"""Kept arguments. `<kept` occurs in no other text, so a search of a snapshot finds them."""
MARKS: Final[tuple[tuple[wire.AttemptMark, int], ...]] = (
    *(("lookup", 0), ("lookup", 0), ("body", 0), ("body", 0), ("not_done", 0)) * 4,
    *(("pending", 0), ("pending", 20), ("pending", 200), ("pending", 700)),
    *(("pending", wire.CHECK_AFTER_MS_MAX), ("pending", wire.CHECK_AFTER_MS_MAX + 1)),
    *(("pending", -1), ("body", 1)),
)
ERRORS: Final = (*("Timeout", "psp.RateLimit") * 3, "", "a\n\x85é", "€" * wire.ERROR_BYTES_MAX)
DECLINES: Final = (
    *(wire.build_error_result("CardDeclined"),) * 3,
    wire.build_error_result('a"\n\ud800é'),
    wire.ERROR_RESULT_PREFIX + '"cut short',
    wire.ERROR_RESULT_PREFIX + '["no name"]]}',
    " " + wire.build_error_result("OnlyQuoted"),
)
"""Results that store an error, some of them malformed, and one that only contains such a result."""

LEVEL_9_ACTS: Final = (*("note",) * 3, *("pay closed",) * 3, "pay held")
NOTES: Final = (
    *("<note>", "<note é€>", "<note\0\x02>") * 4,
    "",
    "<note>".ljust(wire.NOTE_BYTES_MAX),
    "<note>".ljust(wire.NOTE_BYTES_MAX + 1),
)
"""The notes of payments. `<note` occurs in no other text, so a search of a snapshot finds them."""
NOTED_MARKS: Final[tuple[tuple[wire.AttemptMark, int], ...]] = (
    *(("pending", 0),) * 12,
    *MARKS[-11:],
)


def as_attempt(
    acquire: Acquire, pick: int, extend: Callable[..., Attempt] | None = None
) -> Acquire:
    """Return `acquire` as the `once` API would send it, with a digest of the call's arguments and a recovery flag.

    The random number `pick` selects these fields. A few of its values deliberately give an invalid request. `extend` adds
    the fields of later format levels.
    """
    key = acquire.keys[-1 if pick % 19 == 18 else 0]
    attempt = Attempt(key, DIGESTS[pick % len(DIGESTS)], recover=pick % 7 < 5)
    attempt = attempt if extend is None else extend(attempt, random.Random(pick))
    terms = acquire.terms if pick % 23 == 22 else DEFAULT_TERMS
    return replace(acquire, terms=replace(terms, attempt=attempt))


def extend_attempt(attempt: Attempt, rng: random.Random) -> Attempt:
    """Return `attempt` with random values in the fields that format level 8 has added."""
    lookup, any_digest = rng.random() < 0.45, rng.random() < 0.15
    attempt = replace(attempt, lookup=lookup, any_digest=any_digest, verify=rng.random() < 0.5)
    return replace(attempt, arguments=rng.choice(ARGUMENTS))


def as_extended_attempt(acquire: Acquire, pick: int) -> Acquire:
    """Return `acquire` like `as_attempt`, with the fields of format level 8."""
    return as_attempt(acquire, pick, extend_attempt)


def convert_to_payment(attempt: Attempt, rng: random.Random) -> Attempt:
    """Return `attempt` as the attempt of a payment, with random values in the fields of format levels 8 and 9.

    A few results are deliberately invalid: they set `reopen` without `payment`.
    """
    attempt = extend_attempt(attempt, rng)
    return replace(attempt, payment=rng.random() < 0.97, reopen=rng.random() < 0.6)


def as_payment(acquire: Acquire, pick: int) -> Acquire:
    """Return `acquire` as a `payment` handler would send it. The random number `pick` selects the fields of the attempt."""
    return as_attempt(acquire, pick, convert_to_payment)


def draw_note(rng: random.Random, session: str, token: int) -> MarkWithNote:
    """Draw a `MarkWithNote` operation for the hold with `token`. A few of the drawn operations are deliberately invalid."""
    return MarkWithNote(session, token, *rng.choice(NOTED_MARKS), rng.choice(NOTES))


def _set_limits(model: ReferenceModel, pick: int) -> SetLimits:
    """Return an operation that changes some limits and the quotas, drawn with the seed `pick`. Some are stale, invalid or empty."""
    rng = random.Random(pick)
    names = rng.sample(sorted(LIMIT_VALUES), rng.choice((0, 2, 5, 8)))
    values = [
        (name, rng.choice(LIMIT_VALUES[name]) if rng.random() < 0.4 else getattr(WIDE, name))
        for name in names
    ]
    quotas = rng.sample(QUOTAS, rng.choice((0, 0, 1, 2)))
    match rng.randrange(40):
        case 0:
            values.append(rng.choice((("no_such_max", 1), ("done_max", -1), ("quotas", 0))))
        case 1:
            prefix, owner = rng.choice(((None, None), ("a", "o1")))
            quotas.append(QuotaValues(prefix, owner, 1, 1, 1))
    revision = max(0, model.limits_revision + rng.choice((*(0,) * 8, -1, 1)))
    return SetLimits(revision, tuple(values), tuple(quotas))


def aim(model: ReferenceModel, aimed: Aimed) -> Operation:
    """Turn the placeholder `aimed` into an operation on a target in `model`, or into a no-op barrier if there is none."""
    act, pick = aimed.act, aimed.pick
    if act == "set limits":
        return _set_limits(model, pick)
    if act == "set verification":
        return transfers.draw_verification_request(random.Random(pick))
    if act == "import":
        return transfers.draw_import(random.Random(pick), model, KEYS)
    if act == "keep":
        name = SESSIONS[pick % len(SESSIONS)]
        living = model.session(name) is not None
        return RenewSession(name) if living else OpenSession(name, 900, OWNERS.get(name))
    if act == "resolve" or "closed" in act:
        if not model.closures:
            return Barrier()
        closure = model.closures[pick % len(model.closures)]
        if act == "ask closed":
            delays = [each for each in model.closures if each.by == "delay"]
            closure = delays[0] if delays else closure
            return Acquire((closure.key,), SESSIONS[pick % 3], wait_ms=(0, 0, 900)[pick % 3])
        return _aimed_at_key(closure.key, closure.token, act, pick)
    wanted = _wanted(model, act)
    return _aimed_at(wanted[pick % len(wanted)], act, pick) if wanted else Barrier()


def _wanted(model: ReferenceModel, act: str) -> list[ModelRequest]:
    match act:
        case "release" | "complete" | "checkpoint" | "force one" | "force all":
            return model.held()
        case "release with outcome" | "complete keys" | "attempt held" | "replace":
            return model.held()
        case "release with error" | "look up held" | "decline" | "pay held":
            return model.held()
        case "mark" | "note":
            return [r for r in model.held() if r.terms.attempt] * 8 + model.endings[-1:]
        case "cancel granted" | "repeat granted":
            return [r for r in model.held() if r.name is not None]
        case "fail with checkpoint":
            return [r for r in model.held() if r.keys[0] in model.notes]
        case "resolve recovered":
            return [r for r in model.held() if r.doubt is not None]
        case "mark ended done" | "renew ended":
            return model.endings[-3:]
        case "repeat":
            return [r for r in model.requests if r.name is not None and r.body is not None][-30:]
        case "want more":
            return [r for r in model.held() if r.context is not None]
        case "repeat waiting":
            return [r for r in model.waiting() if r.name is not None]
        case "withdraw":
            return model.waiting()
        case "cancel":
            return [r for r in model.requests if r.name is not None][-30:]
        case "complete again":
            return [r for r in model.requests if r.ended == "completed"][-4:]
        case "force again":
            return [r for r in model.requests if r.floor is not None][-4:]
        case "release forced":
            told = [token for session in model.sessions for token in session.forced]
            return [r for r in model.requests if r.token in told and r.floor is not None]
    return [r for r in model.requests if r.status == "ended"][-30:]


def _aimed_at(request: ModelRequest, act: str, pick: int) -> Operation:
    session, token = request.session, request.token
    key = request.keys[pick % len(request.keys)] if request.keys else "a"
    match act:
        case "withdraw" if request.origin is not None:
            return Withdraw(*request.origin)
        case "cancel" | "cancel granted" if request.name is not None:
            return Cancel(session, request.name)
        case "want more":
            others = [each for each in KEYS if each not in request.keys] or KEYS
            wanted = (others[pick % len(others)],) if pick % 5 else KEYS[:2]
            terms = (DEFAULT_TERMS, DEFAULT_TERMS, SHARED)[pick % 5 % 3]
            return Acquire(wanted, session, None, 900, None, None, None, request.context, terms)
        case "repeat" | "repeat waiting" | "repeat granted":
            keys, ttl, owner, context, terms = request.body
            terms = request.terms if pick % 2 else terms  # with or without its kept arguments
            wait = (0, 250, 900)[pick % 3]
            return Acquire(keys, session, ttl, wait, request.name, None, owner, context, terms)
        case "complete" | "complete again":
            return Complete(session, token, VALUES[pick % 4], RETAINED[pick % 2])
        case "checkpoint" | "checkpoint stale":
            return Checkpoint(session, token, VALUES[pick % 4], (None, 1, 2, 3)[pick // 4 % 4])
        case "force one" | "force again":
            key = key if pick % 5 else KEYS[pick % 4]
            return ForceRelease(key, token, "hung", "olga")
        case "force all":
            return ForceRelease(key, None, "hung", "olga")
        case "release with outcome":
            return ReleaseWithOutcome(session, token, OUTCOMES[pick % 5])
        case "fail with checkpoint":
            return ReleaseWithOutcome(session, token, "failed")
        case "complete keys":
            keys = ((key,), (key,), (key, key), request.keys[::-1], (key, "a"), (), (key,))[
                pick % 7
            ]
            return CompleteKeys(session, token, VALUES[pick % 4], RETAINED[pick % 2], keys)
        case "mark":
            return MarkAttempt(session, token, *MARKS[pick % len(MARKS)])
        case "note":
            return draw_note(random.Random(pick), session, token)
        case "release with error":
            return ReleaseWithError(session, token, OUTCOMES[pick % 5], ERRORS[pick % len(ERRORS)])
        case "decline":
            return Complete(session, token, DECLINES[pick % len(DECLINES)], RETAINED[pick % 2])
        case "replace":
            return ReplaceHold(session, token, f"next{pick}", 300)
        case "resolve recovered" if request.doubt is not None:
            token, act = request.doubt.token, "resolve" if pick % 3 else "mark ended done"
        case "release" | "release ended" | "release forced":
            return Release(session, token)
    return _aimed_at_key(key, token, act, pick)


def _aimed_at_key(key: str, token: int, act: str, pick: int) -> Operation:
    """Return an operator's request about the hold `token` of `key`, or a new attempt on that key."""
    match act:
        case "resolve" | "resolve ended":
            return Resolve(key, token, "looked into it", "olga")
        case "renew closed" | "renew ended":
            return ResolveWithNewIdempotencyKey(key, token, "it bounced", "olga")
        case "mark closed done" | "mark ended done":
            return ResolveDone(key, token, "found it", "olga", VALUES[pick % 4], RETAINED[pick % 2])
    extensions = {"attempt": None, "look up": extend_attempt, "pay": convert_to_payment}
    keys = tuple(dict.fromkeys((key, (key, *KEYS)[pick % 5])))
    acquire = Acquire(keys, SESSIONS[pick % 3], None, pick % 4 * 300, 100 + pick)
    return as_attempt(acquire, pick, extensions[act.removesuffix(" held").removesuffix(" closed")])


def walk_operation(rng: random.Random) -> Operation | Aimed:
    """Draw a random operation that the oldest log format supports. Most act on an existing session, lock or queued acquire."""
    keys = tuple(rng.sample(KEYS, rng.choice((1, 1, 1, 2, 3))))
    wait = rng.choice((0, 60, 250, 250, 900, 900))
    name = rng.choice((None, None, rng.choice("xyz"), rng.randrange(40)))
    context = rng.choice(CONTEXTS)
    terms = rng.choice(NONSENSE if rng.random() < 0.02 else TERMS)
    match rng.randrange(21):
        case 0 | 1 | 2 | 3 | 4 | 5:
            settled = rng.randrange(5) if rng.random() < 0.1 else None
            session = rng.choice(SESSIONS)
            return Acquire(keys, session, None, wait, name, settled, None, context, terms)
        case 6 | 7:
            implicit = rng.choice((*IMPLICIT, f"i{rng.randrange(100)}"))
            named = rng.choice((None, None, "x"))
            owner = rng.choice((None, "o1"))
            return Acquire(keys, implicit, 300, wait, named, None, owner, context, terms)
        case 8 | 9 | 10 | 11 | 12:
            return Aimed("keep", rng.randrange(1000))
        case 13:
            match rng.randrange(5):
                case 0:
                    return CloseSession(rng.choice(SESSIONS + IMPLICIT))
                case 1:
                    return Cancel(rng.choice(SESSIONS), rng.choice(("x", rng.randrange(30))))
                case 2:
                    return RenewSession(rng.choice(SESSIONS + IMPLICIT))
            return OpenSession(rng.choice(SESSIONS), rng.choice((900, 300)), "o1")
        case _:
            return Aimed(rng.choice(ACTS), rng.randrange(1000))


def attempt_walk_operation(rng: random.Random) -> Operation | Aimed:
    """Draw a random operation like `walk_operation`, but often one that log format 5 added for the `once` API."""
    if rng.random() < 0.45:
        return Aimed(rng.choice(ATTEMPT_ACTS), rng.randrange(1000))
    operation = walk_operation(rng)
    if isinstance(operation, Acquire) and rng.random() < 0.4:
        return as_attempt(operation, rng.randrange(1000))
    return operation


def store_walk_operation(rng: random.Random) -> Operation | Aimed:
    """Draw a random operation like `attempt_walk_operation`, but sometimes one that changes the limits or marks a key as done."""
    if rng.random() < 0.2:
        act = rng.choice(("set limits", "set limits", "complete", "complete", "complete again"))
        return Aimed(act, rng.randrange(10_000))
    return attempt_walk_operation(rng)


def doubt_walk_operation(rng: random.Random) -> Operation | Aimed:
    """Draw a random operation like `attempt_walk_operation`, but often one that format level 8 has added or extended."""
    if rng.random() < 0.35:
        return Aimed(rng.choice(LEVEL_8_ACTS), rng.randrange(1000))
    operation = attempt_walk_operation(rng)
    if isinstance(operation, Acquire) and rng.random() < 0.5:
        return as_extended_attempt(operation, rng.randrange(1000))
    return operation


def payment_walk_operation(rng: random.Random) -> Operation | Aimed:
    """Draw a random operation like `doubt_walk_operation`, but often one that format level 9 has added or extended."""
    if rng.random() < 0.25:
        return Aimed(rng.choice(LEVEL_9_ACTS), rng.randrange(1000))
    operation = doubt_walk_operation(rng)
    if isinstance(operation, Acquire) and rng.random() < 0.4:
        return as_payment(operation, rng.randrange(1000))
    return operation
