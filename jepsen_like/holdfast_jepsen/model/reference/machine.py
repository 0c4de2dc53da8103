"""The reference model's state machine, which applies the operations of a log entry in the same order as the real `Machine`."""

from __future__ import annotations

from dataclasses import dataclass, field

from holdfast.table.entities import VerificationPeriod
from holdfast.table.once import done_records
from holdfast.table.operations import (
    Acquire,
    Attempt,
    Barrier,
    Cancel,
    ChangeMove,
    Checkpoint,
    CleanUp,
    CloseSession,
    Complete,
    CompleteKeys,
    ConfirmBackup,
    Entry,
    ForceRelease,
    ForceReleaseWithin,
    ImportRecords,
    Malformed,
    MarkAttempt,
    MarkWithNote,
    OpenSession,
    Operation,
    Origin,
    RedisTransaction,
    Release,
    ReleaseWithError,
    ReleaseWithOutcome,
    RenewSession,
    ReopenSession,
    ReopenWithSilence,
    ReplaceHold,
    Resolve,
    ResolveDone,
    ResolveIfUnchanged,
    ResolveWithNewIdempotencyKey,
    SetLease,
    SetLimits,
    SetVerification,
    Withdraw,
)
from holdfast.table.outcomes import (
    Applied,
    Cancelled,
    Checkpointed,
    Closed,
    Completed,
    ForceReleased,
    Marked,
    Overloaded,
    Passed,
    Refused,
    Released,
    Renewed,
    SessionOpened,
    StoredCheckpoint,
    TableOutcome,
    VerificationChanged,
    Withdrawn,
)
from holdfast.table.rules import lock_rules
from holdfast_jepsen.model.reference import (
    attempts,
    cleanup,
    doubts,
    limits,
    moves,
    periods,
    redis_keys,
    resolve,
    succession,
    transfer,
)
from holdfast_jepsen.model.reference.acquire import (
    acquire,
    find_exceeded_session_quota,
    find_request,
    is_request_acknowledged,
    is_request_cache_full,
)
from holdfast_jepsen.model.reference.records import (
    ModelClosure,
    ModelHoldEnd,
    ModelRequest,
    ModelSession,
    refused,
)
from holdfast_jepsen.model.reference.table import REFUSALS_LEVEL, STORE_LEVEL, Table
from holdfast_jepsen.model.reference.validation import is_wellformed

LEASES_LEVEL = 3
ATTEMPTS_LEVEL = 5
EXACT_FORCE_LEVEL = 13
BACKUP_TIME_LEVEL = 13


def required_format_level(op: Operation) -> int:
    """Return the lowest format level (the cluster-wide version of the log format) that supports the operation."""
    attempt = op.terms.attempt if isinstance(op, Acquire) else None
    if isinstance(op, ChangeMove) or (isinstance(op, ImportRecords) and op.move is not None):
        return moves.LEVEL
    if isinstance(op, ConfirmBackup):
        return BACKUP_TIME_LEVEL
    if attempt and attempt.confirms:
        return doubts.CONFIRMS_LEVEL
    if isinstance(op, ForceReleaseWithin) and op.alone:
        return EXACT_FORCE_LEVEL
    if isinstance(op, ResolveIfUnchanged):
        return resolve.CONDITION_LEVEL if op.pending is None else resolve.PENDING_CONDITION_LEVEL
    if isinstance(op, CleanUp):
        return cleanup.LEVEL
    if isinstance(op, ReopenWithSilence):
        return succession.STRAY_LEVEL
    if isinstance(op, MarkWithNote | ReopenSession) or (
        attempt and (attempt.payment or attempt.reopen)
    ):
        return doubts.PAYMENTS_LEVEL
    imported = [each.doubt for each in op.records] if isinstance(op, ImportRecords) else []
    if any(each and (each.first_age_ms, each.note) != (None, None) for each in imported):
        return doubts.PAYMENTS_LEVEL
    if attempt and attempt != Attempt(attempt.key, attempt.digest, attempt.recover):
        return doubts.LEVEL
    if isinstance(op, MarkAttempt | ReleaseWithError | ResolveWithNewIdempotencyKey):
        return doubts.LEVEL
    if isinstance(op, SetVerification | ImportRecords):
        return doubts.LEVEL
    if isinstance(op, SetLimits):
        return STORE_LEVEL
    if isinstance(op, RedisTransaction):
        return redis_keys.LEVEL
    if attempt or isinstance(op, ReleaseWithOutcome | CompleteKeys | ResolveDone):
        return ATTEMPTS_LEVEL
    return LEASES_LEVEL if isinstance(op, ForceReleaseWithin | SetLease | ReplaceHold) else 1


@dataclass
class ReferenceModel(Table):
    """A naive lock table state machine whose outcomes the real `Machine` must match for every log entry."""

    term: int | None = None
    origins: dict[str, tuple[int, int]] = field(default_factory=dict)
    elapsed_max: int = 500
    generations_per_entry: int = 16
    """The number of expired generations that a log entry examines."""
    unverifiable: frozenset[Origin] = frozenset()
    """Redis transactions in the next entry that the real table refused because their key listing predates its event log."""

    def apply(self, entry: Entry) -> list[tuple[Origin, TableOutcome]]:
        """Apply one log entry, and return the resulting outcomes, each with the id of the proposal that it answers."""
        self.out, self.deadlocks = [], {}
        before = self.now
        if entry.term == self.term:
            self.now += max(0, min(self.elapsed_max, entry.elapsed_ms))
        self.term, self.wall = entry.term, entry.wall_ms
        if self.level < redis_keys.LEVEL <= entry.level:
            redis_keys.migrate(self)
        if self.level < STORE_LEVEL <= entry.level:
            for key in [key for key in self.last_ends if self.has_unresolved_unclean_end(key)]:
                self.remember_crash(key, self.last_ends[key])
        if self.level < doubts.LEVEL <= entry.level:
            for closure in [*self.closures, *self.doubts_in_recovery()]:
                if closure.by != "done":
                    self.count(f"level rose {'over' if closure in self.closures else 'in'} a doubt")
                    closure.ends = (ModelHoldEnd(before),)
            if self.was_restored:
                self.start_period_after_restore(before)
        reserves_doubts = self.level < doubts.BOOKING_LEVEL <= entry.level
        self.level = max(self.level, entry.level)
        if self.level >= STORE_LEVEL:  # before anything else in the entry can grant their keys
            self.lapsed += [
                c for c in self.closures if c.by == "done" and (c.deadline or 0) <= self.now
            ]
            self.closures = [each for each in self.closures if each not in self.lapsed]
        live, newer = self.deduplicate(entry)
        open_before = {
            s.name: s for s in self.sessions if s.deadline is None or s.deadline > before
        }
        first = [
            (origin, operation)
            for origin, operation in live
            if isinstance(operation, RenewSession) and operation.session in open_before
        ]
        for origin, renewal in first:
            renewed = self.restart_lease(open_before[renewal.session])
            self.emit(origin, succession.add_cluster_id(self, renewal, renewed))
        for request in self.waiting():
            assert request.origin is not None
            if request.name is None and request.origin.boot < newer.get(request.origin.node, 0):
                self.withdraw(request)
        self.grant_waiters()
        if reserves_doubts:
            self.refuse_waiters_of_closed_keys()
        moves.refuse_newest_waiters(self)
        cleanup.clean_up_for_entry(self, self.now - before)
        allowed = done_records.EXPIRIES_PER_ENTRY + len(entry.operations)
        allowed += done_records.EXPIRIES_PER_MS * (self.now - before)
        for closure in sorted(self.lapsed, key=lambda c: (c.deadline, c.key))[: max(0, allowed)]:
            self.delete_done_record(closure)
        self.expire_generations()
        for addressed in live:
            if addressed not in first:
                self.apply_operation(*addressed)
        return self.out

    def refuse_waiters_of_closed_keys(self) -> None:
        """Refuse the waiting requests that a new format level no longer lets take their closed key, and grant those behind them."""
        for request in self.waiting():
            closure = self.closure(request.keys[0])
            if closure and (refusal := self.check_closed_key_refusal(closure, request.terms)):
                self.refuse(request, refusal)
        self.grant_waiters()

    def start_period_after_restore(self, now: int) -> None:
        """Start the verification period that covers all keys after a restore from a backup."""
        period = VerificationPeriod(self.token + 1, now, now + self.period_ms, "restore")
        self.orders.append(periods.order_start("", periods.mark_as_refusing(period, self.level)))
        self.count("period after a restore")

    def deduplicate(self, entry: Entry) -> tuple[list[tuple[Origin, Operation]], dict[str, int]]:
        """Filter out a log entry's duplicate and out-of-order operations, using each proposing node's sequence numbers.

        Return the remaining operations, and the new boot number of each node that the entry shows to have restarted.
        """
        live, newer = [], {}
        for origin, operation in entry.operations:
            boot, last = self.origins.get(origin.node, (0, 0))
            if origin.boot > boot and origin.sequence == 1:
                newer[origin.node] = origin.boot
            elif (origin.boot, origin.sequence) != (boot, last + 1):
                continue
            self.origins[origin.node] = (origin.boot, origin.sequence)
            live.append((origin, operation))
        return live, newer

    def expire_generations(self) -> None:
        """Drop the expired idempotency key generations of free keys. Extend the generations of held or closed keys."""
        due = [each for each in self.generations if each.deadline <= self.now]
        for each in due[: self.generations_per_entry]:
            if self.holding(each.key) or self.closure(each.key):
                self.count("generation extended")
                self.keep_generation(each.key, each.token)
            else:
                self.count("generation expired")
                self.generations.remove(each)

    def withdraw(self, request: ModelRequest) -> None:
        """Remove a waiting acquire from its queues, along with its session if that was created for this acquire alone."""
        request.status, request.forgotten = "withdrawn", True
        self.emit(request.origin, Withdrawn(True))
        session = self.session_of(request)
        if session.implicit:
            self.sessions.remove(session)
            self.forget_requests(session.name)

    def is_retry(self, op: Operation) -> bool:
        """Return whether an operation is a retry: it opens a session that already exists, or repeats a remembered acquire."""
        if not isinstance(op, OpenSession | Acquire) or self.session(op.session) is None:
            return False
        return (
            isinstance(op, OpenSession) or find_request(self, op.session, op.request_id) is not None
        )

    def apply_operation(self, origin: Origin, operation: Operation) -> None:
        """Validate and apply one operation, then grant the waiting requests that it unblocks."""
        if self.is_behind and not cleanup.clean_up_for_operation(self, operation):
            self.emit(origin, Overloaded("overloaded", "", retry_after_ms=50))
            return
        bounds = self.limits
        if (
            self.limits_revision
            and not is_wellformed(operation, bounds)
            and self.is_retry(operation)
        ):
            self.count("retry outside of the bounds")
            bounds = limits.without_request_bounds(bounds)
        if self.level < required_format_level(operation) or not is_wellformed(operation, bounds):
            operation = Malformed("")
        match operation:
            case OpenSession(name, ttl, owner):
                opened = self.open_session(name, ttl, owner)
                self.emit(origin, succession.add_cluster_id(self, operation, opened))
            case RenewSession(name):
                renewed = self.renew_session(name)
                self.emit(origin, succession.add_cluster_id(self, operation, renewed))
            case CloseSession(name):
                self.close_session(origin, name)
            case Acquire(ttl_ms=int()) if (
                self.level >= redis_keys.LEVEL
                and operation.session.startswith(redis_keys.SESSION_PREFIX)
            ):
                self.emit(origin, refused("conflict"))
            case RedisTransaction() if origin in self.unverifiable:
                self.emit(origin, refused("conflict"))
            case RedisTransaction():
                self.emit(origin, redis_keys.apply_transaction(self, operation))
            case Acquire():
                acquire(self, origin, operation)
            case MarkAttempt():
                self.emit(origin, self.mark(operation))
            case ReleaseWithError(name, token, outcome, error):
                self.emit(origin, self.release(name, token, outcome, error))
            case ReleaseWithOutcome(name, token, outcome):
                self.emit(origin, self.release(name, token, outcome))
            case Release(name, token):
                self.emit(origin, self.release(name, token))
            case Complete():
                self.complete(origin, operation)
            case Checkpoint():
                self.emit(origin, self.checkpoint(operation))
            case ForceRelease():
                self.force_release(origin, operation)
            case Resolve() | ResolveIfUnchanged() if self.seal is not None:
                self.count("resolve under a seal")
                self.emit(origin, self.seal)
            case ResolveIfUnchanged():
                self.emit(origin, resolve.apply_if_unchanged(self, operation))
            case ResolveDone():
                self.emit(origin, resolve.mark_done(self, operation))
            case Resolve():
                self.emit(origin, resolve.reopen(self, operation))
            case SetVerification():
                self.emit(origin, self.set_verification(operation))
            case ImportRecords():
                refusal = moves.check_import(self, operation)
                self.emit(origin, refusal or transfer.import_records(self, operation))
            case ChangeMove():
                moves.change_move(self, origin, operation)
            case SetLease():
                self.emit(origin, self.set_lease(operation))
            case ReplaceHold():
                self.emit(origin, self.replace_hold(operation))
            case Cancel(name, request_id):
                self.cancel(origin, name, request_id)
            case Withdraw():
                asked = Origin(operation.node, operation.boot, operation.sequence)
                found = [r for r in self.waiting() if r.origin == asked]
                self.emit(origin, Withdrawn(bool(found)))
                for request in found:
                    self.withdraw(request)
            case SetLimits():
                self.emit(origin, limits.set_limits(self, operation))
            case ConfirmBackup():
                self.backed_up = self.now
                self.emit(origin, Applied())
            case Barrier() | CleanUp():
                self.emit(origin, Passed())
            case Malformed():
                self.emit(origin, refused("bad_request"))
        self.grant_waiters()

    # --- sessions -----------------------------------------------------------------------------------------------------

    def open_session(self, name: str, ttl: int, owner: str | None) -> TableOutcome:
        """Open a session. If a client has already opened it with the same TTL, treat the request as a retry and succeed."""
        session = self.session(name)
        if session is not None:
            if session.implicit or session.ttl != ttl:
                return refused("conflict")
            return SessionOpened(name, ttl, self.remaining(name), False)
        if self.find_session_end(name):
            return self.build_missing_session_refusal(name)
        if len(self.sessions) >= self.limits.sessions_max:
            return refused("limit_reached", limit="sessions_max")
        if (limit := find_exceeded_session_quota(self, owner)) is not None:
            return refused("limit_reached", limit=limit)
        self.sessions.append(ModelSession(name, ttl, False, self.now + ttl, owner))
        return SessionOpened(name, ttl, ttl, True)

    def renew_session(self, name: str) -> TableOutcome:
        """Extend a session's lease by its TTL, and report the session's force-released tokens."""
        session = self.session(name)
        if session is None:
            return self.build_missing_session_refusal(name)
        return self.restart_lease(session)

    def restart_lease(self, session: ModelSession) -> Renewed:
        """Restart the lease of a session, if it has begun."""
        if session.deadline is not None:
            session.deadline = self.now + session.ttl
        return Renewed(session.ttl, tuple(session.forced))

    def close_session(self, origin: Origin, name: str) -> None:
        """Close a session and release its holds. Closing it again succeeds."""
        session = self.session(name)
        if session is not None:
            held = tuple(r.token for r in self.held() if r.session == name)
            self.emit(origin, Closed(held))
            if session.implicit and held:
                self.release(name, held[0])
            else:
                self.end_session(session, "released", overdraft=lock_rules.CLOSE_OVERDRAFT_KEYS)
        elif self.find_session_end(name) == "released":
            self.emit(origin, Closed(()))
        else:
            self.emit(origin, self.build_missing_session_refusal(name))

    # --- holds --------------------------------------------------------------------------------------------------------

    def find_hold(self, session: str, token: int) -> ModelRequest | None:
        """Return the session's current hold with this token, or None."""
        ours = (r for r in self.held() if r.token == token and r.session == session and not r.redis)
        return next(ours, None)

    def find_ending(self, session: str, token: int) -> str | None:
        """Return how the session's hold with this token ended, or None if that is not remembered."""
        for request in self.endings:
            if request.token == token and request.session == session and not request.redis:
                return request.ended
        return None

    def release(
        self, name: str, token: int, outcome: str | None = None, error: str | None = None
    ) -> TableOutcome:
        """Release a hold. Releasing it again succeeds; a hold that ended in another way is refused with `not_held`."""
        request = self.find_hold(name, token)
        if request is not None:
            request.error = None if error is None else doubts.clean_error_class(error)
            self.end(request, "released", outcome=outcome)
            self.remove_if_implicit(request, "released")
            return Released(token)
        ended = self.find_ending(name, token)
        if ended == "released":
            return Released(token)
        session = self.session(name)
        if session is not None and token in session.forced:
            session.forced.remove(token)
            ended = "forced"
        return refused("not_held", ended)

    def complete(self, origin: Origin, op: Complete) -> None:
        """Release an exclusive hold and mark its keys as done, storing the result for later acquires of those keys."""
        request = self.find_hold(op.session, op.token)
        if request is None:
            self.emit(origin, self.replay_completion(op))
            return
        asked = op.keys if isinstance(op, CompleteKeys) else request.work_keys
        keys = tuple(key for key in request.work_keys if key in asked)
        if request.terms.mode != "exclusive" or not keys or set(asked) != set(keys):
            self.emit(origin, refused("conflict"))
        elif refusal := self.check_done_limits(keys, len(op.result.encode())):
            self.emit(origin, refusal)
        else:
            self.count("completed all keys" if keys == request.work_keys else "completed some keys")
            request.error = doubts.read_error_class(op.result)
            if request.terms.attempt is not None:
                succession.note_finished_attempt(self)
            self.end(request, "completed", done=keys)
            self.remove_if_implicit(request, "completed")
            self.emit(origin, Completed(op.token, op.retain_ms))
            until = self.now + op.retain_ms
            for key in keys:
                done = ModelClosure(key, "done", op.token, "completed", until, op.result)
                done.digest = attempts.digest_of_hold(request)
                self.close(done)

    def replay_completion(self, op: Complete) -> TableOutcome:
        """Return the outcome of a `Complete` request whose hold has ended: success if it is a retry, otherwise a refusal."""
        ended = self.find_ending(op.session, op.token)
        if ended != "completed":
            return refused("not_held", ended)
        for closure in self.closures:
            if closure.by == "done" and closure.token == op.token:
                if closure.result != op.result:
                    return refused("conflict")
                return Completed(op.token, (closure.deadline or 0) - self.now)
        if any(each.token == op.token for each in self.closures):
            self.count("complete repeated after a reopening")
        return Completed(op.token, 0)

    def mark(self, op: MarkAttempt) -> TableOutcome:
        """Record a mark, which is an attempt's progress report. The mark `not_done` ends the doubt left by earlier attempts."""
        hold = self.find_hold(op.session, op.token)
        if hold is None:
            return refused("not_held", self.find_ending(op.session, op.token))
        if isinstance(op, MarkWithNote) and not doubts.is_payment(hold):
            self.count("note refused")
            return refused("conflict")
        if not doubts.may_mark(hold, op.mark):
            self.count(f"mark {op.mark} refused")
            return refused("conflict")
        self.count(f"mark {op.mark} after {hold.marks[-1] if hold.marks else 'none'}")
        hold.marks.append(op.mark)
        if op.mark == "pending":
            hold.check_at = self.now + op.check_after_ms
            hold.note = op.note if isinstance(op, MarkWithNote) else hold.note
        elif op.mark == "not_done" and hold.doubt is not None:
            resolve.reopen_as_not_done(self, hold.doubt, hold.owner)
            hold.doubt = None
        return Marked(op.token)

    def checkpoint(self, op: Checkpoint) -> TableOutcome:
        """Store an exclusive holder's progress note (checkpoint) on its keys.

        If a limit would be exceeded, first evict the checkpoints that failed holders left behind.
        """
        request = self.find_hold(op.session, op.token)
        if request is None:
            return refused("not_held", self.find_ending(op.session, op.token))
        if request.terms.mode != "exclusive":
            return refused("conflict")
        last = self.notes.get(request.keys[0])
        if last and last.token == op.token and op.number and op.number <= last.number:
            return Checkpointed(op.token)
        note = StoredCheckpoint(op.token, op.value, op.number or 0)
        after = {**self.notes, **dict.fromkeys(request.work_keys, note)}
        victims = [key for key in self.evictable if key not in request.work_keys]
        while (limit := self.find_exceeded_checkpoint_limit(after)) is not None:
            if not victims:
                return refused("limit_reached", limit=limit)
            del after[victims.pop(0)]
        if self.notes.keys() - after.keys():
            self.count("checkpoint evicted")
        self.notes = after
        self.evictable = [k for k in self.evictable if k in after and k not in request.work_keys]
        return Checkpointed(op.token)

    def find_exceeded_checkpoint_limit(self, notes: dict[str, StoredCheckpoint]) -> str | None:
        """Return the name of the count or size limit that storing `notes` as the table's checkpoints would exceed, or None.

        A change that does not increase the usage is allowed even above the limit.
        """
        if len(notes) > max(self.limits.checkpoints_max, len(self.notes)):
            return "checkpoints_max"
        size, before = (
            sum(len(n.value.encode()) for n in of.values()) for of in (notes, self.notes)
        )
        is_exceeded = size > max(self.limits.checkpoint_bytes_max, before)
        return "checkpoint_bytes_max" if is_exceeded else None

    # --- holds that have a session of their own ------------------------------------------------------------------------

    def find_implicit_hold(self, name: str, token: int) -> ModelRequest | Refused:
        """Return the hold with this token if it is exclusive and its session `name` was created for it alone, else a refusal."""
        request = self.find_hold(name, token)
        if request is None:
            return refused("not_held", self.find_ending(name, token))
        if not self.session_of(request).implicit or request.terms.mode != "exclusive":
            return refused("conflict")
        return request

    def set_lease(self, op: SetLease) -> TableOutcome:
        """Restart the lease of a hold with a new TTL, unless the request expects a different current deadline.

        The hold must be exclusive and have an implicit session, that is, one created for it alone.
        """
        request = self.find_implicit_hold(op.session, op.token)
        if isinstance(request, Refused):
            return request
        if not is_wellformed(Acquire(request.keys, op.session, op.ttl_ms), self.limits):
            return refused("bad_request")
        session = self.session_of(request)
        if op.deadline_ms not in (None, session.deadline):
            return refused("conflict")
        session.ttl, session.deadline = op.ttl_ms, self.now + op.ttl_ms
        return Renewed(op.ttl_ms)

    def replace_hold(self, op: ReplaceHold) -> TableOutcome:
        """Release a hold and atomically grant its keys to a new session created for that purpose, ahead of any waiters."""
        request = self.find_implicit_hold(op.session, op.token)
        if isinstance(request, Refused):
            return request
        if request.terms.attempt:
            return refused("conflict")
        following = Acquire(
            request.keys, op.successor, op.ttl_ms, owner=op.owner, context=op.context
        )
        if not is_wellformed(following, self.limits):
            return refused("bad_request")
        if self.session(op.successor) or self.find_session_end(op.successor):
            return refused("conflict")
        if self.seal is not None:
            self.count("hold not replaced under a seal")
            return self.seal
        self.end(request, "released")
        self.remove_if_implicit(request, "released")
        self.sessions.append(ModelSession(op.successor, op.ttl_ms, True, None, op.owner))
        successor = ModelRequest(op.successor, None, None, request.keys, "refused")
        successor.owner, successor.context, successor.since = op.owner, op.context, self.now
        self.requests.append(successor)
        return self.grant(successor)

    # --- operators ----------------------------------------------------------------------------------------------------

    def set_verification(self, op: SetVerification) -> TableOutcome:
        """Start or shorten the verification period of the keys below a prefix."""
        order = periods.read_request(op, self.token + 1, self.now, self.level)
        if refusal := self.check_room_for_order(order):
            return refusal
        self.orders.append(order)
        return VerificationChanged()

    def force_release(self, origin: Origin, op: ForceRelease) -> None:
        """Force-release the holds on a key, and allocate a new token with which the operator can fence off the old holders."""
        holds = self.holding(op.key)
        named_hold = [r for r in holds if r.token == op.token]
        is_alone = isinstance(op, ForceReleaseWithin) and op.alone and op.token is not None
        if op.token is not None:
            one_fence = bool(named_hold) and named_hold[0].terms.limit is None and not is_alone
            others = [r for r in holds if r not in named_hold] if one_fence else []
            holds = others + named_hold
        if not holds:
            self.emit(origin, self.replay_force_release(op))
            return
        if isinstance(op, ForceReleaseWithin) and not all(
            any(key.startswith(prefix) for prefix in op.prefixes) for r in holds for key in r.keys
        ):
            self.emit(origin, refused("forbidden"))
            return
        kept_fences = self.list_fences_of_other_readers(holds[0]) if is_alone else []
        if not kept_fences:
            self.token += 1
        floor = min([self.token, *kept_fences])
        other_keys = sorted({key for r in holds for key in r.keys if key != op.key})
        named = tuple(other_keys) if self.level >= EXACT_FORCE_LEVEL else ()
        self.emit(origin, ForceReleased(tuple(r.token for r in holds), floor, named))
        for request in holds:
            self.end(request, "forced", floor, operator=op.operator, reason=op.reason)
            if request.redis is None:
                self.session_of(request).forced.append(request.token)
                self.remove_if_implicit(request, "forced")

    def list_fences_of_other_readers(self, hold: ModelRequest) -> list[int]:
        """Return the fences under which other readers hold the keys of `hold`."""
        return [
            r.fences[r.keys.index(key)]
            for key in hold.keys
            for r in self.holding(key)
            if r is not hold and r.terms.limit is None
        ]

    def replay_force_release(self, op: ForceRelease) -> TableOutcome:
        """Return the outcome of a forced release that finds no current hold on its key.

        It succeeds as a retry if a hold with the same token and key was force-released earlier, and is refused otherwise.
        """
        for request in self.endings:
            if request.token == op.token and op.key in request.keys and request.floor is not None:
                return ForceReleased(
                    (request.token,), request.floor, (), self.level >= EXACT_FORCE_LEVEL
                )
        last = self.last_ends.get(op.key)
        return refused("not_held", last.ended if last and last.token == op.token else None)

    # --- cancelling ---------------------------------------------------------------------------------------------------

    def cancel(self, origin: Origin, name: str, request_id: int | str) -> None:
        """Cancel an acquire: release it if granted, dequeue it if waiting, or block its request id if it has not arrived."""
        session = self.session(name)
        never = refused("wait_timeout")
        if session is None:
            if self.find_session_end(name) is None:
                self.remember_refusal(name, request_id, None, never)
            self.emit(origin, self.build_missing_session_refusal(name))
            return
        request = find_request(self, name, request_id)
        if request is not None and request.status == "granted":
            outcome = "unused" if self.level >= ATTEMPTS_LEVEL else None
            self.end(request, "released", outcome=outcome)
            self.emit(origin, Cancelled(request.token))
            self.remove_if_implicit(request, "released")
            return
        if request is None and not is_request_acknowledged(session, request_id):
            if is_request_cache_full(self, session):
                self.emit(origin, refused("limit_reached", limit="request_ids_per_session_max"))
                return
            self.requests.append(ModelRequest(name, request_id, None, (), "refused", refused=never))
        if request is None and session.implicit:
            self.remember_refusal(name, request_id, None, never)
        self.emit(origin, Cancelled(None))
        if request is not None and request.status == "waiting":
            if self.level >= REFUSALS_LEVEL:
                self.refuse(request, never)
                return
            request.status, request.refused = "refused", never
            self.emit(request.origin, never)
            self.remove_if_implicit(request, "released")
