"""The reference model's state (sessions, holds, queues, closed keys and events) and its rules for granting and ending holds."""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from typing import Any

import msgspec

from holdfast import wire
from holdfast.table.event_log import EventRecord
from holdfast.table.limits.definitions import Limits
from holdfast.table.operations import Origin, Terms
from holdfast.table.outcomes import (
    ClosedView,
    Granted,
    Holder,
    Previous,
    Refused,
    StoredCheckpoint,
    TableOutcome,
)
from holdfast.table.portable import MoveState
from holdfast.wire import AttemptDetails
from holdfast_jepsen.model.reference import attempts, doubts, periods
from holdfast_jepsen.model.reference.records import (
    ModelClosure,
    ModelGeneration,
    ModelHoldEnd,
    ModelRequest,
    ModelSession,
    WaitEdge,
    refused,
)

UNCLEAN = ("expired", "forced")
FAILURES = ("failed", "unclean")
STORE_LEVEL = 7
REFUSALS_LEVEL = 11
ORDER_LEVEL = 12
RETENTION_LEVEL = 12


def is_unresolved(end: Previous) -> bool:
    """Return whether a hold ended uncleanly, for example by expiry or forced release, and no operator has resolved that yet."""
    if end.resolved:
        return False
    return end.ended in UNCLEAN if end.unclean is None else end.unclean


@dataclass
class Table:
    """The state of the reference lock table, kept in plain lists that every query scans. Times are milliseconds."""

    limits: Limits
    limits_revision: int = 0
    level: int = 1
    now: int = 0
    wall: int = 0
    token: int = 0
    horizon: int = 0
    sessions: list[ModelSession] = field(default_factory=list)
    gone: dict[str, str] = field(default_factory=dict)
    requests: list[ModelRequest] = field(default_factory=list)
    closures: list[ModelClosure] = field(default_factory=list)
    lapsed: list[ModelClosure] = field(default_factory=list)
    """Expired done records that are not yet deleted. They no longer close their keys, but still count towards the limits."""
    generations: list[ModelGeneration] = field(default_factory=list)
    """The keys that have a new provider idempotency key, in the order of their deadlines."""
    generation_ms: int = wire.RETAIN_MS_MAX
    """How long a generation is kept."""
    kept_bytes_min: int = 1 << 20
    kept_bytes_per_key: int = 256
    """The bytes of stored call arguments allowed for each key of `in_doubt_max`. The total is at least `kept_bytes_min`."""
    orders: list[periods.Order] = field(default_factory=list)
    """Every start and every shortening of a verification period, oldest first."""
    period_ms: int = periods.DEFAULT_MS
    """How long a restore or an import is followed by a verification period."""
    periods_max: int = 100
    was_restored: bool = False
    backed_up: int | None = None
    """When the last backup since the last restore was confirmed."""
    move: MoveState | None = None
    cluster_id: str | None = None
    predecessors: tuple[tuple[str, str], ...] = ()
    first_done: int | None = None
    """When the first attempt since the last restore was completed, from format level 10 on."""
    revisions_skipped: int = 0
    """The revision after which `event_log` begins."""
    notes: dict[str, StoredCheckpoint] = field(default_factory=dict)
    evictable: list[str] = field(default_factory=list)
    """Keys whose checkpoint a failed hold left, oldest first."""
    last_ends: dict[str, Previous] = field(default_factory=dict)
    crashed: list[str] = field(default_factory=list)
    """The keys in `last_ends` that count towards `unclean_max` instead of `previous_max`, oldest first."""
    endings: list[ModelRequest] = field(default_factory=list)
    event_log: list[EventRecord] = field(default_factory=list)
    totals: dict[str, int] = field(default_factory=dict)
    out: list[tuple[Origin, TableOutcome]] = field(default_factory=list)
    deadlocks: dict[Origin, tuple[list[WaitEdge], ModelRequest]] = field(default_factory=dict)
    """The wait-for graph and the refused request of each deadlock in the current entry."""
    not_searched: frozenset[Origin] = frozenset()
    """Requests in the next entry that skip deadlock detection, because the real table's bounded search may have given up."""

    is_behind: bool = False
    """Whether the last cleanup has left overdue records."""
    allowance: float = math.inf
    """The keys that may be cleaned up now."""
    crowded_key: str | None = None
    crowds_of_entry: set[str] = field(default_factory=set)
    waiters_examined: int = 0
    refusals: dict[tuple[str, int | str], tuple[object, Refused]] = field(default_factory=dict)
    """The body and the refusal of acquires that have no session, by session and request id, oldest first."""
    refusals_max: int = 100_000

    # --- queries ------------------------------------------------------------------------------------------------------

    @property
    def revision(self) -> int:
        """The revision of the newest event."""
        return self.revisions_skipped + len(self.event_log)

    @property
    def seal(self) -> Refused | None:
        """The refusal of every grant while a move seals the table, or None."""
        stage = None if self.move is None else self.move.stage
        is_sealed = stage in ("leaving", "left", "reserved", "receiving")
        return refused("cluster_replaced") if is_sealed else None

    def events_after(self, revision: int) -> list[EventRecord]:
        """Return the events since the last restore that are newer than `revision`."""
        return self.event_log[max(0, revision - self.revisions_skipped) :]

    def check_room_for_order(self, order: periods.Order) -> Refused | None:
        """Return a refusal if too many prefixes would have a verification period of their own after `order`."""
        listed = periods.list_periods([*self.orders, order], self.now)
        is_exceeded = len(listed.keys() - {""}) > self.periods_max
        return refused("limit_reached", limit="verification_periods") if is_exceeded else None

    def emit(self, origin: Origin | None, outcome: TableOutcome) -> None:
        """Append an outcome to the output of the current log entry, addressed to the proposal with the id `origin`."""
        assert origin is not None
        self.out.append((origin, outcome))

    def drop_finished_requests(self) -> None:
        """Drop the finished requests that no retry can refer to, so that scans stay fast in long runs."""
        self.requests = [
            r
            for r in self.requests
            if r.status in ("waiting", "granted") or (r.name is not None and not r.forgotten)
        ]

    def count(self, what: str) -> None:
        """Increment the named statistics counter."""
        self.totals[what] = self.totals.get(what, 0) + 1

    def has_passed(self, deadline: int | None) -> bool:
        """Return whether there is a deadline, and the time has reached it."""
        return deadline is not None and deadline <= self.now

    def has_ended(self, r: ModelRequest) -> bool:
        """Return whether the lease of a waiting or granted request is over."""
        return self.has_passed(r.redis.deadline if r.redis else self.session_of(r).deadline)

    def rank_end(self, hold: ModelRequest) -> tuple[int, int, str, int]:
        """Return the place of a hold in the order in which holds end with their sessions."""
        session = self.session_of(hold)
        return (*(session.ended_at or (session.deadline or 0, 0)), session.name, hold.token)

    def ended_readers(self, key: str) -> list[ModelRequest]:
        """Return the shared holds of `key` whose sessions have ended; from format level 12 on, in the order of their ends."""
        found = [r for r in self.holding(key) if r.terms.mode == "shared" and self.has_ended(r)]
        return sorted(found, key=self.rank_end) if self.level >= ORDER_LEVEL else found

    def find_end_time(self, hold: ModelRequest) -> int:
        """Return the time at which a hold that is being removed has ended."""
        ended_at = None if hold.redis else self.session_of(hold).ended_at
        return self.now if ended_at is None else ended_at[0]

    def session(self, name: str) -> ModelSession | None:
        """Return the open session with this name, or None."""
        found = (s for s in self.sessions if s.name == name and not self.has_passed(s.deadline))
        return next(found, None)

    def find_session_end(self, name: str) -> str | None:
        """Return how a session has ended, or None if it is open or not remembered."""
        over = (s for s in self.sessions if s.name == name and self.has_passed(s.deadline))
        return next((each.ended or "expired" for each in over), self.gone.get(name))

    def build_missing_session_refusal(self, name: str) -> Refused:
        """Return the refusal for a session that is not open: `session_expired` if it is remembered, else `no_such_session`."""
        if (ended := self.find_session_end(name)) is not None:
            return refused("session_expired", ended)
        return refused("no_such_session")

    def session_of(self, request: ModelRequest) -> ModelSession:
        """Return the session of a waiting or granted request. The session may have ended."""
        return next(s for s in self.sessions if s.name == request.session)

    def requests_of(self, session: ModelSession) -> list[ModelRequest]:
        """Return the waiting requests of a session, and then its holds."""
        return [r for r in [*self.waiting(), *self.held()] if r.session == session.name]

    def remember_refusal(
        self, session: str, name: int | str | None, body: object, refusal: Refused
    ) -> None:
        """Remember the first refusal of a request that has no session to store it. Above `refusals_max`, forget the oldest."""
        if name is not None and self.level >= REFUSALS_LEVEL:
            self.refusals.setdefault((session, name), (body, refusal))
        if len(self.refusals) > self.refusals_max:
            del self.refusals[next(iter(self.refusals))]

    def repeat_refusal(self, refusal: Refused, terms: Terms) -> Refused:
        """Return the answer to the retry of a refused acquire. It describes a result only while the table still has that result."""
        view = refusal.closed
        if self.level < RETENTION_LEVEL or view is None or view.result is None:
            return refusal
        for each in [*self.closures, *(r.taken for r in self.held() if r.taken)]:
            if (each.key, each.by) == (view.key, "done") and not self.has_passed(each.deadline):
                answer = (
                    refusal
                    if each.token == view.token
                    else self.check_closed_key_refusal(each, terms)
                )
                if answer is not None and answer.code == refusal.code:
                    return answer
        return refused(refusal.code)

    def waiting(self) -> list[ModelRequest]:
        """Return all waiting requests in arrival order."""
        return [r for r in self.requests if r.status == "waiting"]

    def queue(self, key: str) -> list[ModelRequest]:
        """Return the requests that wait for `key`, in arrival order."""
        return [r for r in self.waiting() if key in r.keys]

    def held(self) -> list[ModelRequest]:
        """Return all current holds in token order."""
        return sorted((r for r in self.requests if r.status == "granted"), key=lambda r: r.token)

    def holding(self, key: str) -> list[ModelRequest]:
        """Return the current holds on `key` in token order."""
        return [r for r in self.held() if key in r.keys]

    def closure(self, key: str) -> ModelClosure | None:
        """Return the record that closes `key` to new acquires, or None if the key is open."""
        return next((c for c in self.closures if c.key == key), None)

    def doubts_in_recovery(self) -> list[ModelClosure]:
        """Return the in-doubt records of the keys that running attempts are now recovering."""
        return [r.doubt for r in self.held() if r.doubt is not None]

    def generation(self, key: str) -> int | None:
        """Return the token whose resolution gave `key` a new provider idempotency key, or None."""
        return next((each.token for each in self.generations if each.key == key), None)

    def keep_generation(self, key: str, token: int | None) -> None:
        """Store `token` as the idempotency key generation of `key`, and restart its retention period. Do nothing for None."""
        if token is not None:
            self.generations = [each for each in self.generations if each.key != key]
            self.generations.append(ModelGeneration(key, token, self.now + self.generation_ms))

    def remaining(self, name: str) -> int:
        """Return the milliseconds left on the named session's lease."""
        session = next(s for s in self.sessions if s.name == name)
        return session.ttl if session.deadline is None else session.deadline - self.now

    def lease_left(self, r: ModelRequest) -> int:
        """Return the milliseconds until a hold expires, or the maximum TTL for a Redis key without expiry."""
        if r.redis is None:
            return self.remaining(r.session)
        return self.limits.ttl_ms_max if r.redis.deadline is None else r.redis.deadline - self.now

    def has_deadlines(self) -> bool:
        """Return whether the passage of time can change the table, because it has something to expire or delete.

        That is any session, Redis key, key that is blocked until a deadline, or expired result that is not yet deleted. The age
        of a doubt, of the first completed attempt and of the last backup, and a verification period also need the time.
        """
        timed = any(closure.deadline is not None or closure.ends for closure in self.closures)
        timed |= bool(periods.list_periods(self.orders, self.now)) or self.first_done is not None
        timed |= self.backed_up is not None
        return bool(self.sessions or self.lapsed) or timed or any(r.redis for r in self.held())

    def holder(self, r: ModelRequest) -> Holder:
        """Build the `Holder` record that the API reports for the granted request `r`."""
        return Holder(
            r.token,
            r.session,
            r.owner,
            r.terms.mode,
            self.lease_left(r),
            r.terms.limit,
            r.context,
            self.now - r.granted_at,
        )

    def build_closed_key_view(self, closure: ModelClosure) -> ClosedView:
        """Build the `ClosedView` that the API reports for a key that is closed to new acquires."""
        is_overdue = closure.check_at is not None and closure.check_at <= self.now
        head = self.summarize_closed_key(closure)
        if not closure.ends:
            return head
        first, is_recovering = closure.ends[0], closure in self.doubts_in_recovery()
        return msgspec.structs.replace(
            head,
            by="in_doubt" if is_overdue else head.by,
            owner=first.owner,
            context=first.context,
            ended_wall_ms=first.wall,
            doubt=doubts.build_doubt_view(closure, self.now, recovering=is_recovering),
        )

    def summarize_closed_key(self, closure: ModelClosure) -> ClosedView:
        """Build the short `ClosedView` that a refusal carries. This view reports pending work as pending even if it is overdue."""
        left = None if closure.deadline is None else max(0, closure.deadline - self.now)
        by: Any = "pending" if closure.is_pending else closure.by
        if self.level >= doubts.LEVEL and doubts.read_error_class(closure.result or ""):
            by = "declined"
        ended: Any = closure.ended
        return ClosedView(closure.key, by, closure.token, ended, left, closure.result)

    def build_closed_key_refusal(self, closure: ModelClosure) -> Refused:
        """Build the refusal for an acquire of a key that is closed to new acquires. The error code says why it is closed."""
        view = self.summarize_closed_key(closure)
        codes = {"delay": "closed", "pending": "in_doubt", "done": "already_done"}
        return refused(codes.get(view.by, view.by), closed=view)

    def check_closed_key_refusal(self, closure: ModelClosure, terms: Terms) -> Refused | None:
        """Return the refusal that an acquire gets because its key is closed to new acquires, or None if it may wait instead."""
        if closure.by == "delay" or attempts.can_recover(closure, terms, self.level):
            return None
        if closure.note and terms.attempt and terms.attempt.recover and terms.attempt.lookup:
            self.count("lookup refused a key with a note")
        if (
            closure.note == ""
            and terms.attempt
            and terms.attempt.lookup
            and not terms.attempt.payment
        ):
            self.count("lookup refused the doubt of a payment")
        digest = attempts.digest_for(closure.key, terms)
        return attempts.check_digests(closure.digest, digest) or self.build_closed_key_refusal(
            closure
        )

    def keys_in_use(self) -> int:
        """Return the number of keys that count towards `keys_held_max`."""
        standing = {key for r in self.held() if r.redis is None for key in r.keys}
        if self.level < STORE_LEVEL:
            standing |= {c.key for c in self.closures}
        return len(standing) + sum(len(r.keys) for r in self.waiting())

    def record_sizes(self) -> dict[str, int]:
        """Return, by key, the bytes that its stored result occupies, or that a running `once` call has reserved for its result."""
        closures = [*self.closures, *self.lapsed]
        sizes = {c.key: 0 for c in closures if c.digest is not None}
        sizes |= {c.key: len(c.result.encode()) for c in closures if c.result is not None}
        return sizes | {r.keys[0]: wire.RESULT_BYTES_MAX for r in self.held() if r.terms.attempt}

    def check_done_limits(self, keys: tuple[str, ...], size: int) -> Refused | None:
        """Return a refusal if storing a result of `size` bytes on each of `keys` would exceed a limit, otherwise None.

        A change that does not increase the usage is allowed even above the limit.
        """
        before = self.record_sizes()
        after = before | dict.fromkeys(keys, size)
        if len(after) > max(self.limits.done_max, len(before)):
            return refused("limit_reached", limit="done_max")
        if sum(after.values()) > max(self.limits.done_bytes_max, sum(before.values())):
            return refused("limit_reached", limit="done_bytes_max")
        return None

    def kept_bytes(self) -> int:
        """Return the total size in bytes of the call arguments and notes that are stored with closed keys."""
        kept = [*map(doubts.find_kept_arguments, self.closures), *(c.note for c in self.closures)]
        return sum(len(each.encode()) for each in kept if each)

    def room_for_kept_arguments(self) -> int:
        """Return the total size in bytes of stored call arguments at which the table stops accepting more arguments."""
        return max(self.kept_bytes_min, self.kept_bytes_per_key * self.limits.in_doubt_max)

    def is_unfinished(self, key: str) -> bool:
        """Return whether the last hold on `key` failed, expired or was force-released."""
        return key in self.last_ends and (
            self.last_ends[key].failed or self.last_ends[key].ended in UNCLEAN
        )

    def has_unresolved_unclean_end(self, key: str) -> bool:
        """Return whether the last hold on `key` ended uncleanly, for example by expiry, and no operator has resolved that yet."""
        return key in self.last_ends and is_unresolved(self.last_ends[key])

    def check_options_allow_grant(self, request: ModelRequest) -> Refused | None:
        """Check whether a request whose keys are available may be granted. Return None if so, otherwise its refusal.

        It is refused if the record that it may leave behind would exceed a limit, or if it sets `require_clean` and a key's last
        hold ended uncleanly.
        """
        is_takeover = request.terms.attempt and self.closure(request.keys[0]) is not None
        if is_takeover and self.level >= doubts.TAKEOVER_AT_LIMIT_LEVEL:
            return None
        if not is_takeover and self.may_repeat_lost_work(request):
            self.count(
                f"{'waiter' if request.status == 'waiting' else 'attempt'} without a lookup refused"
            )
            return refused("cluster_replaced", field="verify")
        may_close = request.terms.attempt or request.terms.on_unclean != "grant"
        is_recovery = any(c.key == request.keys[0] and c.by != "done" for c in self.closures)
        is_full = sum(c.by != "done" for c in self.closures) >= self.limits.in_doubt_max
        if self.level >= STORE_LEVEL and may_close and is_full and not is_recovery:
            return refused("limit_reached", limit="in_doubt_max")
        if request.terms.attempt:
            may_keep = request.terms.attempt.arguments is not None or doubts.is_payment(request)
            if may_keep and not is_recovery and self.kept_bytes() >= self.room_for_kept_arguments():
                self.count("no room for arguments")
                return refused("limit_reached", limit="in_doubt_max")
            return self.check_done_limits(request.work_keys, wire.RESULT_BYTES_MAX)
        for key in request.keys:
            if request.terms.require_clean and self.has_unresolved_unclean_end(key):
                last = self.last_ends[key]
                view = ClosedView(key, "in_doubt", last.token, last.ended, None)
                return refused("in_doubt", closed=view)
        return None

    def may_repeat_lost_work(self, request: ModelRequest) -> bool:
        """Return whether `request` is an attempt without a lookup, on a key whose verification period refuses those."""
        attempt = request.terms.attempt
        if attempt is None or attempt.verify or attempt.lookup:
            return False
        period = periods.period_of(self.orders, attempt.key, self.now)
        return period is not None and period.refuses_until_ms > self.now

    def is_available(self, key: str, terms: Terms) -> bool:
        """Return whether an acquire with the options `terms` could take `key` now, ignoring the queue.

        It must be compatible with the current holders, and the key must not be closed to it.
        """
        if (closure := self.closure(key)) is not None:
            return attempts.can_recover(closure, terms, self.level)
        holds = self.holding(key)
        if not holds:
            return True
        shared = all(r.terms.mode == "shared" for r in holds) and terms.mode == "shared"
        limit = holds[0].terms.limit
        return shared and limit == terms.limit and (limit is None or len(holds) < limit)

    # --- granting -----------------------------------------------------------------------------------------------------

    def grant_waiters(self) -> None:
        """Scan all waiting requests, and grant or refuse each that is first in its queues and whose keys are available."""
        for request in self.waiting():
            if self.has_ended(request):
                continue
            heads = all(self.queue(key)[0] is request for key in request.keys)
            if not heads or not all(self.is_available(key, request.terms) for key in request.keys):
                continue
            if any(each.key == request.keys[0] for each in self.lapsed):
                self.count("result expired beside a waiter")
                self.delete_lapsed_record(request.keys[0])
            self.record_latest_ends(request.keys)
            if self.seal is not None:
                self.count("waiter reached its key under a seal")
            refusal = self.seal or self.check_options_allow_grant(request)
            if refusal is None:
                self.emit(request.origin, self.grant(request))
            else:
                self.refuse(request, refusal)

    def grant(self, request: ModelRequest) -> Granted:
        """Grant a request under the next token, log the event, and return the response."""
        self.token += 1
        self.count("grants")
        request.doubt = request.taken = taken = self.closure(request.keys[0])
        request.granted_wall = self.wall
        if request.status == "waiting" and request.terms.attempt and request.terms.attempt.confirms:
            request.is_unconfirmed = True
            self.count("grant unconfirmed")
        if taken is not None:
            self.closures.remove(taken)
            if taken.by == "done":
                request.doubt = self.build_reopened_doubt(request, taken)
        if request.terms.attempt and (taken is None or doubts.is_payment(request)):
            period = periods.period_of(self.orders, request.keys[0], self.now)
            request.period = None if period is None else period.number
        opened = [next(iter(self.holding(key)), None) for key in request.keys]
        request.fences = tuple(
            self.token if first is None else first.fences[first.keys.index(key)]
            for key, first in zip(request.keys, opened, strict=True)
        )
        request.status, request.token, request.granted_at = "granted", self.token, self.now
        request.previous = tuple(self.last_ends.get(key) for key in request.keys)
        request.horizon = self.horizon
        notes = tuple(self.notes.get(key) for key in request.keys)
        request.notes = notes if any(notes) else ()
        if request.redis is None and (session := self.session_of(request)).deadline is None:
            session.deadline = self.now + session.ttl
        waited = self.now - request.since
        self.log_event("granted", request, waited_ms=waited)
        return self.build_grant_response(request)

    def build_reopened_doubt(self, request: ModelRequest, done: ModelClosure) -> ModelClosure:
        """Build the pending record that replaces a done record while a payment checks whether its outcome has changed."""
        attempt = request.terms.attempt
        assert attempt is not None
        self.count("reopened after waiting" if request.status == "waiting" else "reopened")
        end = ModelHoldEnd(
            self.now,
            wall=self.wall,
            owner=request.owner,
            context=request.context,
            arguments=attempt.arguments,
            check_at=self.now + doubts.REOPENED_MS,
            note="null" if done.result == "" else done.result,
        )
        digest = done.digest or attempt.digest
        return ModelClosure(
            done.key, "in_doubt", done.token, "released", None, None, digest, (end,)
        )

    def build_grant_response(self, r: ModelRequest) -> Granted:
        """Build the response for a granted request."""
        fence: int | tuple[int, ...] | None = r.token
        if r.terms.limit is not None:
            fence = None
        elif r.terms.mode == "shared":
            fence = r.fences[0] if len(r.keys) == 1 else r.fences
        doubt = first_age = note = None
        if r.doubt is not None and r.doubt.ends:
            doubt = doubts.build_doubt_view(r.doubt, self.now, recovering=True)
            if doubts.is_payment(r):
                first_age = doubts.measure_first_age(r.doubt, self.now, self.wall)
                note = r.doubt.note
        return Granted(
            r.token,
            fence,
            r.keys,
            r.terms.mode,
            r.session,
            self.lease_left(r),
            r.previous,
            r.horizon,
            r.notes,
            r.terms.limit,
            AttemptDetails(
                recovering=None if r.doubt is None else r.doubt.token,
                generation=self.generation(r.keys[0]) if r.terms.attempt else None,
                doubt_age_ms=None if doubt is None else doubt.age_ms,
                doubt_later_attempts=0 if doubt is None else doubt.later_attempts,
                doubt_check_after_ms=None if doubt is None else doubt.check_after_ms,
                verification=r.period,
                doubt_first_age_ms=first_age,
                doubt_note=note,
                unconfirmed=r.is_unconfirmed or None,
            ),
        )

    def log_event(self, kind: Any, r: ModelRequest, **more: Any) -> None:
        """Append an event about a hold to the event log."""
        what = (r.token, r.keys, r.owner, r.context, r.terms.mode, r.terms.limit)
        revision = self.revision + 1
        self.event_log.append(EventRecord(revision, kind, self.now, self.wall, *what, **more))

    def log_key_event(self, kind: Any, token: int, key: str, **more: Any) -> None:
        """Append an event about the record of a key to the event log."""
        when = (self.now, self.wall)
        self.event_log.append(EventRecord(self.revision + 1, kind, *when, token, (key,), **more))

    # --- ending -------------------------------------------------------------------------------------------------------

    def end(
        self,
        request: ModelRequest,
        how: Any,
        floor: int | None = None,
        *,
        outcome: str | None = None,
        done: tuple[str, ...] = (),
        **said: str,
    ) -> None:
        """End a hold, record how it ended, and close its keys to new acquires if the options of its acquire require that.

        `floor` is the fencing token that a forced release allocated. `done` lists the keys whose work the holder completed.
        """
        request.status, request.ended, request.floor = "ended", how, floor
        counted = {"expired": "expired", "forced": "forced"}.get(how, "releases")
        self.count(counted)
        if request.terms.attempt and how == "released" and outcome is None:
            outcome = "failed"
        failed = outcome in FAILURES
        if failed:
            said = {"reason": "failed"}
        is_bystander = False  # an attempt that cannot have changed the state of the work
        if request.terms.attempt and self.level >= doubts.LEVEL:
            if how != "forced" and (reason := doubts.explain_end(request, outcome, failed=failed)):
                said = {"reason": reason}
            has_looked = doubts.is_only_looking(request) or request.doubt is not None
            is_bystander = has_looked and not done and not doubts.may_have_acted(request, outcome)
        if request.terms.mode == "exclusive" and outcome != "unused" and not is_bystander:
            for key in request.work_keys:
                if failed or how in UNCLEAN:
                    self.keep_checkpoint(key, evictable=failed)
                else:
                    self.drop_checkpoint(key)
        held_ms = self.find_end_time(request) - request.granted_at
        self.log_event("ended", request, held_ms=held_ms, ended=how, **said)
        keys = request.keys[1:] if is_bystander else request.keys
        if request.terms.mode == "shared" and self.is_behind and self.level >= ORDER_LEVEL:
            if self.has_ended(request):
                self.record_shared_end(request, keys)
                keys = ()
            self.record_latest_ends(keys)
        ends = {}
        for key in keys:
            ended = "released" if how == "completed" and key not in done else how
            if outcome == "unused" and self.is_unfinished(key):
                self.count("unfinished end kept")
            else:
                ends[key] = self.previous_after(request, key, ended, outcome)
        if self.level >= STORE_LEVEL and request.redis is None:
            for key in [key for key in ends if is_unresolved(ends[key])]:
                self.remember_crash(key, ends.pop(key))
        self.remember_ends(ends)
        room = max(self.limits.endings_max, len(self.endings))
        is_known = request.redis and any(r.token == request.token for r in self.endings)
        if request.redis is None or (floor is not None and not is_known):
            self.endings.append(request)
        while len(self.endings) > room:
            del self.endings[0]
        self.close_after(request, outcome)

    def record_latest_ends(self, keys: tuple[str, ...]) -> None:
        """From format level 12 on, let each key record the last of its ended shared holds that await the cleanup."""
        if self.is_behind and self.level >= ORDER_LEVEL:
            for key in keys:
                for hold in self.ended_readers(key)[-1:]:
                    self.record_shared_end(hold, (key,))

    def record_shared_end(self, hold: ModelRequest, keys: tuple[str, ...]) -> None:
        """Record a shared hold of an ended session in those of `keys` that know of no later end."""
        how: Any = self.find_session_end(hold.session)
        for key in [key for key in keys if key not in hold.recorded_keys]:
            if how in UNCLEAN:
                self.remember_crash(key, Previous(hold.token, how))
            else:
                self.remember_ends({key: Previous(hold.token, how)})
            for each in self.ended_readers(key):
                if self.rank_end(each) <= self.rank_end(hold):
                    each.recorded_keys.add(key)

    def remember_crash(self, key: str, end: Previous) -> None:
        """Record that the hold on `key` ended uncleanly, for example by expiry.

        These records have their own limit, `unclean_max`, so that records of ordinary releases cannot evict them.
        """
        room = max(self.limits.unclean_max, len(self.crashed))
        self.last_ends[key] = end
        self.crashed = [*(each for each in self.crashed if each != key), key]
        if len(self.crashed) > room:
            self.count("unclean end evicted")
            self.horizon = max(self.horizon, self.last_ends.pop(self.crashed.pop(0)).token)

    def remember_ends(self, ends: dict[str, Previous]) -> None:
        """Record how the last hold on each key in `ends` ended. Above `previous_max` records, evict the lowest tokens."""
        room = max(self.limits.previous_max, len(self.last_ends) - len(self.crashed))
        self.last_ends |= ends
        self.crashed = [key for key in self.crashed if key not in ends]
        while len(evictable := self.last_ends.keys() - set(self.crashed)) > room:
            oldest = min(evictable, key=lambda key: (self.last_ends[key].token, key))
            self.horizon = max(self.horizon, self.last_ends.pop(oldest).token)
            if any(self.last_ends[key].token < self.horizon for key in self.crashed):
                self.count("unclean end outlived a newer one")

    def delete_done_record(self, closure: ModelClosure) -> None:
        """Delete the stored result of a completed key after its retention time has passed, and log a `forgotten` event."""
        self.lapsed.remove(closure)
        self.log_key_event("forgotten", closure.token, closure.key)

    def delete_lapsed_record(self, key: str) -> None:
        """Delete the stored result of `key` if it has expired but is not yet deleted. Call this before a request uses the key."""
        for closure in [each for each in self.lapsed if each.key == key]:
            self.count("lapsed record touched")
            self.delete_done_record(closure)

    def previous_after(self, r: ModelRequest, key: str, how: Any, outcome: str | None) -> Previous:
        """Build the `Previous` record that tells the next holder of `key` how the hold `r` ended."""
        failed, lost = outcome in FAILURES, how in UNCLEAN
        if not failed and not lost:
            return Previous(r.token, how)
        if self.has_unresolved_unclean_end(key):
            self.count("unclean end inherited")
            unclean = True
        elif r.terms.attempt:
            unclean = key in r.work_keys
        else:
            unclean = outcome != "failed"
        return Previous(r.token, how, r.floor, False, failed, None if unclean == lost else unclean)

    def keep_checkpoint(self, key: str, *, evictable: bool) -> None:
        """Keep the progress note (checkpoint) on `key` for its next holder, and set whether it may be evicted to make room."""
        self.evictable = [each for each in self.evictable if each != key]
        if evictable and key in self.notes:
            self.evictable.append(key)

    def drop_checkpoint(self, key: str) -> None:
        """Delete the checkpoint of `key`, if any."""
        self.notes.pop(key, None)
        self.evictable = [each for each in self.evictable if each != key]

    def close_after(self, request: ModelRequest, outcome: str | None) -> None:
        """Close the keys of a hold that has just ended to new acquires, where its options require that.

        This applies if the hold guarded a `once` call that did not finish, or if it ended uncleanly and had set `on_unclean`.
        """
        terms, how = request.terms, request.ended
        if terms.attempt:
            self.count(f"{'recovery' if request.doubt else 'attempt'} {outcome or how}")
        if terms.attempt and self.level >= doubts.LEVEL:
            self.close_after_attempt(request, outcome)
        elif outcome == "unused" and request.doubt is not None:
            self.close(request.doubt)
        elif terms.attempt and (how in UNCLEAN or outcome in FAILURES):
            key, digest = terms.attempt.key, terms.attempt.digest
            self.close(ModelClosure(key, "in_doubt", request.token, str(how), None, None, digest))
        if (how not in UNCLEAN and outcome != "unclean") or terms.on_unclean == "grant":
            return
        ends = (self.describe_end(request),) if self.level >= doubts.LEVEL else ()
        for key in request.keys:
            if terms.on_unclean == "delay":
                until = self.find_end_time(request) + terms.delay_ms
                if self.has_passed(until):
                    continue
                self.close(ModelClosure(key, "delay", request.token, str(how), until, ends=ends))
            else:
                self.close(ModelClosure(key, "in_doubt", request.token, str(how), None, ends=ends))

    def close_after_attempt(self, hold: ModelRequest, outcome: str | None) -> None:
        """From format level 8 on, leave an attempt's key in doubt if this or an earlier attempt may have had an effect."""
        if hold.ended == "completed":
            return
        kind = "lookup" if doubts.is_only_looking(hold) else "body"
        kind = "pending" if "pending" in hold.marks else kind
        where = "in doubt" if hold.doubt else "of a free key"
        self.count(f"{kind} {where} {outcome or hold.ended}")
        done = hold.taken if hold.taken and hold.taken.by == "done" else None
        if done and "pending" not in hold.marks and outcome in ("unused", "no_effect"):
            is_kept = (done.deadline or 0) > self.now
            self.count("result restored" if is_kept else "result expired while reopened")
            if is_kept:
                self.close(done)
        elif (doubt := self.find_doubt_after(hold, outcome)) is not None:
            if hold.doubt and (hold.doubt.note, doubt.note) == ("", None):
                self.count("empty note removed")
            if done:
                self.count(f"reopened key left {'with' if hold.note else 'without'} news")
            self.close(doubt)

    def find_doubt_after(self, hold: ModelRequest, outcome: str | None) -> ModelClosure | None:
        """Return the doubt that an attempt leaves when it has ended without a result, or None."""
        doubt, has_acted = hold.doubt, doubts.may_have_acted(hold, outcome)
        ends = (*(doubt.ends if doubt else ()), self.describe_end(hold, has_acted=has_acted))
        attempt = hold.terms.attempt
        is_adopting = has_acted and attempt and attempt.payment and not attempt.any_digest
        if is_adopting and self.level >= doubts.BOOKING_LEVEL:
            ends = tuple(each._replace(is_payment=True) for each in ends)
        if has_acted:
            key, how, digest = hold.keys[0], str(hold.ended), attempts.digest_of_hold(hold)
            return ModelClosure(key, "in_doubt", hold.token, how, None, None, digest, ends)
        has_news = outcome != "unused" or "pending" in hold.marks
        return replace(doubt, ends=ends) if doubt and has_news else doubt

    def describe_end(self, hold: ModelRequest, *, has_acted: bool = True) -> ModelHoldEnd:
        """Describe a hold that has just ended. A later attempt that accepts any digest cannot replace the kept arguments."""
        attempt = hold.terms.attempt
        is_trusted = attempt is not None and not (attempt.any_digest and hold.doubt)
        held_ms = max(self.now - hold.granted_at, self.wall - hold.granted_wall)
        if doubts.is_payment(hold) and held_ms > self.now - hold.granted_at:
            self.count("payment outlasted an outage")
        return ModelHoldEnd(
            at=self.now,
            has_acted=has_acted,
            wall=self.wall,
            owner=hold.owner,
            context=hold.context,
            error=hold.error,
            lost=hold.ended if hold.ended in UNCLEAN else None,
            arguments=attempt.arguments if attempt and is_trusted else None,
            check_at=hold.check_at,
            is_payment=doubts.is_payment(hold),
            began=self.now - held_ms if doubts.is_payment(hold) else None,
            held=held_ms if doubts.is_payment(hold) else 0,
            note=hold.note,
        )

    def close(self, closure: ModelClosure) -> None:
        """Close a key to new acquires, and refuse the queued requests that are not allowed to wait for it to reopen."""
        self.closures.append(closure)
        if closure.by == "in_doubt":
            self.keep_checkpoint(closure.key, evictable=False)
        for request in self.queue(closure.key):
            if refusal := self.check_closed_key_refusal(closure, request.terms):
                self.refuse(request, refusal)

    def refuse(self, request: ModelRequest, refusal: Refused) -> None:
        """Refuse a waiting acquire. If its session is implicit, delete the session and remember the refusal."""
        request.status, request.refused = "refused", refusal
        self.emit(request.origin, refusal)
        session = self.session_of(request)
        if session.implicit:
            self.sessions.remove(session)
            self.forget_requests(session.name)
            self.remember_refusal(session.name, request.name, request.body, refusal)

    def forget_requests(self, session: str) -> None:
        """Mark all requests of a session as forgotten, so that retries no longer match them."""
        for request in self.requests:
            if request.session == session:
                request.forgotten = True

    def end_session(
        self,
        session: ModelSession,
        how: str,
        only: list[ModelRequest] | None = None,
        overdraft: int = 0,
    ) -> None:
        """End a session. Refuse or end the requests `only`, or else as many as the allowance covers, and grant the freed keys."""
        if session.ended is None and how == "expired":
            self.count("sessions expired")
        how = session.ended = session.ended or how
        if session.ended_at is None and self.level >= ORDER_LEVEL:
            if self.has_passed(session.deadline):
                session.ended_at = (session.deadline or 0, 0)
            else:
                self.count("closes")
                session.ended_at = (self.now, self.totals["closes"])
        session.deadline = self.now
        for request in self.requests_of(session) if only is None else only:
            self.allowance -= len(request.keys)
            if request.status == "waiting":
                request.status = "refused"
                self.emit(request.origin, refused("session_expired", how))
            else:
                self.end(request, how)
            if self.allowance <= -overdraft:
                break
        if self.requests_of(session):
            self.is_behind = True
        else:
            self.remove_session(session, how)
        self.grant_waiters()

    def remove_session(self, session: ModelSession, how: str) -> None:
        """Remove a live session and record how it ended. Above `ended_sessions_max` such records, evict the oldest."""
        self.sessions.remove(session)
        room = max(self.limits.ended_sessions_max, len(self.gone))
        self.gone[session.name] = how
        while len(self.gone) > room:
            del self.gone[next(iter(self.gone))]
        self.forget_requests(session.name)

    def remove_if_implicit(self, request: ModelRequest, how: str) -> None:
        """Remove the request's session if it is implicit, that is, created for this acquire alone."""
        session = self.session_of(request)
        if session.implicit:
            self.remove_session(session, how)
