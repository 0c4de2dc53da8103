"""A workload that sends every lock table operation in random order, including sequences that no client library sends.

It uses its own keys, so it does not appear in the clients' history. The reference model (`checker.reference_model`) checks its
responses and its effects on the lock table.
"""

from __future__ import annotations

import random
from collections import deque
from typing import TYPE_CHECKING, Any, Final, Literal, cast

from msgspec.structs import replace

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
    ForceReleaseWithin,
    ImportRecords,
    MarkAttempt,
    MarkWithNote,
    OpenSession,
    RedisRead,
    RedisTransaction,
    RedisWrite,
    Release,
    ReleaseWithError,
    ReleaseWithOutcome,
    RenewSession,
    ReplaceHold,
    Resolve,
    ResolveDone,
    ResolveIfUnchanged,
    ResolveWithNewIdempotencyKey,
    SetLease,
    SetVerification,
    Terms,
)
from holdfast.table.outcomes import Granted, Refused, SessionOpened
from holdfast.wire import AttemptMark, Code, build_error_result
from holdfast_jepsen.sim.table.transfers import draw_record
from holdfast_jepsen.units import MILLISECOND

if TYPE_CHECKING:
    from holdfast.table.operations import Operation
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.cluster import Cluster
    from holdfast_jepsen.sim.node.server import Server

PREFIX: Final = "x/"
KEYS: Final = tuple(f"{PREFIX}{name}" for name in "abcd")
SESSIONS: Final = 3
OWNERS: Final = (None, None, "x1", "c1")
"""The owners that requests name. The last one has a quota in runs with quotas."""
CONTEXTS: Final = (None, "one", "one", "two")
PAUSE_MS: Final = (50, 500)
BATCH_OPERATIONS_MAX: Final = 4
DISCONNECT_SHARE: Final = 0.1
"""The share of the requests whose caller disconnects shortly after sending them."""
RECENT_ITEMS_MAX: Final = 12
SHARED: Final = Terms("shared")
TERMS: Final = (
    *(DEFAULT_TERMS,) * 6,
    *(SHARED,) * 4,
    Terms("shared", 1),
    Terms("shared", 2),
    Terms("shared", 2),
    Terms("exclusive", None, "refuse"),
    Terms("exclusive", None, "delay", 300),
    Terms("exclusive", None, "grant", 0, True),
    Terms("shared", None, "grant", 0, True),
)
VALUES: Final = ("", "x", "psp", "\N{SNOWMAN}", build_error_result("CardDeclined"))
ATTEMPT_SHARE: Final = 0.3
"""The share of the acquires that are attempts of a run-once operation."""
DIGESTS: Final = ("d1", "d1", "d1", "d2")
OUTCOMES: Final = ("failed", "unclean", "no_effect", "unused")
EXTENDED_SHARE: Final = 0.6
"""The share of the attempts that draw the fields of format level 8."""
PAYMENT_SHARE: Final = 0.4
"""The share of payments among the attempts with format level 8 fields, and among imported doubts. Payments need level 9."""
NOTES: Final = ("paid", "paid", "reversed \N{SNOWMAN}", "")
ARGUMENTS: Final = (None, "[1]", '["\N{SNOWMAN}"]')
MARKS: Final[tuple[AttemptMark, ...]] = ("lookup", "lookup", "body", "body", "pending", "not_done")
ERRORS: Final = ("Timeout", "psp.RateLimit", "")
REDIS_TRANSACTION_SHARE: Final = 0.1
"""The share of the requests that are Redis transactions on this workload's keys."""
TRANSFER_SHARE: Final = 0.05
"""The share of the other requests that import records or change a verification period."""
HOLD_OPERATIONS: Final = (
    *("release",) * 4,
    *("release with outcome",) * 3,
    *("release with error",) * 2,
    *("mark",) * 4,
    *("note",) * 2,
    "resolve if unchanged",
    "new generation",
    "complete keys",
    *("resolve done",) * 2,
    *("complete",) * 2,
    *("checkpoint",) * 3,
    "force",
    "force all",
    "force within",
    *("resolve",) * 2,
    *("lease",) * 2,
    *("replace",) * 2,
)


class RandomOperationsWorkload:
    """Periodically submits a batch of random lock table operations to a random node."""

    def __init__(self, cluster: Cluster, rng: Rng, redis_rng: Rng) -> None:
        self._cluster = cluster
        self._rng = rng
        self._redis_rng = redis_rng
        self._pace = cluster.world.pace
        self._holds: deque[Granted] = deque(maxlen=RECENT_ITEMS_MAX)
        """The most recent grants, including those whose holds have ended."""
        self._retryable_acquires: deque[Acquire] = deque(maxlen=RECENT_ITEMS_MAX)
        """The most recent acquires that have a request id, and so can be retried."""
        self._numbers = SESSIONS
        self._sessions = {f"x-session-{number}": False for number in range(SESSIONS)}
        """For each session id, whether the session is believed to be open."""

    def start(self) -> None:
        """Schedule the next batch of operations after a random pause. Each batch schedules another."""
        pause = self._rng.between(*PAUSE_MS) * MILLISECOND * self._pace
        self._cluster.world.after(pause, self._schedule_batch)

    def _schedule_batch(self) -> None:
        self.start()
        server = self._rng.choice(self._cluster.servers)
        if server.actor is not None and server.node is not None:
            operations = [
                self._operation() for _ in range(self._rng.between(1, BATCH_OPERATIONS_MAX))
            ]
            operations.insert(0, self._open_or_renew(self._rng.choice(tuple(self._sessions))))
            self._cluster.world.after(0, self._submit_batch, server, operations, actor=server.actor)

    def _submit_batch(self, server: Server, operations: list[Operation]) -> None:
        for each in operations:
            if server.actor is not None and server.node is not None:
                call = server.actor.create_task(self._submit(server, each))
                if self._rng.chance(DISCONNECT_SHARE):
                    pause_s = self._rng.between(*PAUSE_MS) * self._pace / 1000
                    server.actor.call_later(pause_s, call.cancel)

    async def _submit(self, server: Server, operation: Operation) -> None:
        assert server.node is not None
        outcome = await server.node.submit(operation)
        if isinstance(outcome, Granted):
            known = self._cluster.invariants.tokens.get(outcome.token)
            if known != (outcome.session, outcome.keys):
                self._cluster.invariants.report_violation(
                    f"{operation} was answered with {outcome}"
                )
            self._holds.append(outcome)
        elif isinstance(outcome, SessionOpened) and outcome.session in self._sessions:
            self._sessions[outcome.session] = True
        elif isinstance(outcome, Refused) and outcome.code == Code.SESSION_EXPIRED:
            self._replace_session(getattr(operation, "session", ""))

    def _replace_session(self, session: str) -> None:
        """Replace an expired session with one that has a new id."""
        if self._sessions.pop(session, None) is not None:
            self._numbers += 1
            self._sessions[f"x-session-{self._numbers}"] = False

    # Operation generators.

    def _operation(self) -> Operation:
        rng = self._rng
        if self._redis_rng.chance(REDIS_TRANSACTION_SHARE):
            return self._redis_transaction()
        if rng.chance(TRANSFER_SHARE):
            return self._import() if rng.chance(0.5) else self._set_verification()
        which = rng.below(20)
        session = rng.choice(tuple(self._sessions))
        if which < 6:
            return self._acquire(session, None)
        if which < 8:
            self._numbers += 1
            name = rng.choice((f"x-single-{self._numbers}", "x-single"))
            return self._acquire(name, rng.choice((300, 2_000)) * self._pace)
        if which < 10 and self._retryable_acquires:
            return self._retry_or_cancel(rng.choice(self._retryable_acquires))
        if which < 17 and self._holds:
            return self._draw_hold_operation(
                self._holds[-1 - min(rng.below(len(self._holds)), rng.below(4))]
            )
        return self._draw_session_operation(session)

    def _redis_transaction(self) -> RedisTransaction:
        rng = self._redis_rng
        writes = [
            RedisWrite(key, rng.choice((None, b"x", b"y")), rng.choice((200, 900)) * self._pace)
            for key in rng.sample(KEYS, rng.between(1, 2))
        ]
        reads = [RedisRead(key, (0, 0)) for key in rng.sample(KEYS, rng.between(0, 1))]
        return RedisTransaction(tuple(writes), tuple(reads), "Redis stranger")

    def _import(self) -> ImportRecords:
        rng = self._rng
        keys = rng.sample(KEYS, rng.between(0, 2))
        records = tuple(draw_record(random.Random(rng.bits()), key, PAYMENT_SHARE) for key in keys)
        floor = self._holds[-1].token + rng.below(20) if self._holds else 0
        return ImportRecords(records, floor, PREFIX, "ivan")

    def _set_verification(self) -> SetVerification:
        rng = self._rng
        prefix, duration_ms = rng.choice((PREFIX, *KEYS)), rng.choice((0, 300, 5_000)) * self._pace
        action: Literal["start", "end"] = "start" if rng.chance(0.5) else "end"
        return SetVerification(action, prefix, duration_ms, "restored", "olga")

    def _open_or_renew(self, session: str) -> Operation:
        if self._sessions[session]:
            return RenewSession(session)
        ttl_ms = self._rng.choice((1_500, 4_000)) * self._pace
        return OpenSession(session, ttl_ms, self._rng.choice(OWNERS))

    def _acquire(self, session: str, ttl_ms: int | None) -> Acquire:
        rng = self._rng
        number = rng.choice((None, rng.below(40), rng.choice("xyz")))
        keys = tuple(rng.sample(KEYS, rng.choice((1, 1, 1, 2, 3))))
        if rng.chance(ATTEMPT_SHARE):
            terms = Terms(attempt=self._attempt(keys[0]))
        else:
            terms = rng.choice(TERMS)
            terms = replace(terms, delay_ms=terms.delay_ms * self._pace)
        asked = Acquire(
            keys,
            session,
            ttl_ms,
            wait_ms=rng.choice((0, 60, 250, 900)) * self._pace,
            request_id=number,
            settled=rng.below(5) if rng.chance(0.1) else None,
            owner=rng.choice(OWNERS),
            context=rng.choice(CONTEXTS),
            terms=terms,
        )
        if number is not None:
            self._retryable_acquires.append(asked)
        return asked

    def _attempt(self, key: str) -> Attempt:
        rng = self._rng
        head = (key, rng.choice(DIGESTS), rng.chance(0.7))
        if not rng.chance(EXTENDED_SHARE):
            return Attempt(*head)
        flags = rng.chance(0.5), rng.chance(0.2), rng.chance(0.5)
        is_payment = rng.chance(PAYMENT_SHARE)
        may_reopen = is_payment and rng.chance(0.7)
        return Attempt(*head, rng.choice(ARGUMENTS), *flags, is_payment, may_reopen)

    def _retry_or_cancel(self, asked: Acquire) -> Operation:
        """Return a cancellation of the earlier acquire `asked`, or a retry of it with a new wait time and sometimes other keys."""
        if self._rng.chance(0.3):
            return Cancel(asked.session, cast("Any", asked.request_id))
        keys = asked.keys if self._rng.chance(0.8) else KEYS[:1]
        wait_ms = self._rng.choice((0, 250, 900)) * self._pace
        return replace(asked, keys=keys, wait_ms=wait_ms, settled=None)

    def _draw_session_operation(self, session: str) -> Operation:
        match self._rng.below(6):
            case 0:
                return CloseSession(session)
            case 1 | 2:
                return Barrier()
            case 3:
                return OpenSession(session, 1_500 * self._pace)
        return RenewSession(session)

    def _draw_hold_operation(self, hold: Granted) -> Operation:
        rng, session, token, key = self._rng, hold.session, hold.token, self._rng.choice(hold.keys)
        value, retain_ms = rng.choice(VALUES), rng.choice((1_000, 1_400)) * self._pace
        match rng.choice(HOLD_OPERATIONS):
            case "complete":
                return Complete(session, token, value, retain_ms)
            case "complete keys":
                return CompleteKeys(session, token, value, retain_ms, (key,))
            case "release with outcome":
                return ReleaseWithOutcome(session, token, rng.choice(OUTCOMES))
            case "release with error":
                return ReleaseWithError(session, token, rng.choice(OUTCOMES), rng.choice(ERRORS))
            case "mark":
                mark = rng.choice(MARKS)
                delays_ms = (0, 300, 5_000, -1) if mark == "pending" else (0,)
                return MarkAttempt(session, token, mark, rng.choice(delays_ms) * self._pace)
            case "note":
                return MarkWithNote(session, token, "pending", 0, rng.choice(NOTES))
            case "new generation":
                return ResolveWithNewIdempotencyKey(
                    key, hold.attempt.recovering or token, "it bounced", "olga"
                )
            case "resolve done":
                return ResolveDone(key, token, "found it", "olga", value, retain_ms)
            case "resolve if unchanged":
                about = key, hold.attempt.recovering or token, "looked into it", "olga"
                requests = (
                    Resolve(*about),
                    ResolveWithNewIdempotencyKey(*about),
                    ResolveDone(*about, value, retain_ms),
                )
                return ResolveIfUnchanged(rng.choice(requests), rng.choice(("", value, *NOTES)))
            case "checkpoint":
                return Checkpoint(session, token, value, rng.choice((None, 1, 2, 3)))
            case "force":
                return ForceRelease(key, token, "hung", "olga")
            case "force all":
                return ForceRelease(key, None, "hung", "olga")
            case "force within":
                prefixes = rng.choice(((PREFIX,), KEYS[:2], ("k",)))
                return ForceReleaseWithin(key, token, "hung", "olga", prefixes)
            case "resolve":
                return Resolve(key, token, "looked into it", "olga")
            case "lease":
                return SetLease(session, token, rng.choice((150, 600)) * self._pace)
            case "replace":
                self._numbers += 1
                return ReplaceHold(session, token, f"x-next-{self._numbers}", 500 * self._pace)
        return Release(session, token)
