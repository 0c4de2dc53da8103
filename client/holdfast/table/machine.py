"""The state machine of the lock table: replicas that apply the same log entries reach the same state.

Applying an entry is deterministic, and raises only if its `RecordStore` is unreadable. It uses no clock or randomness: each entry
states the elapsed time.
The order of work within one entry is:

0. **Level.** An entry of a higher format level raises the state to it (`levels.py`).
1. **Time.** `elapsed_ms`, at most 500, counts only if the previous entry had the same term.
2. **Origins.** One scan in order decides which operations are live (`OriginDeduplicator`). The others have no effect.
3. **Renewals**, in order: every live renewal whose session is open at the start of this entry. Its deadline may have passed in
   step 1; the renewal saves it. A renewal of a session that has ended, or does not exist (yet), stays in its place.
4. **Newer boots.** Waiters without an idempotency key from older boots of a node are withdrawn, before an expiry could grant to
   one. A sealed table then refuses more of its waiters (`seals.py`).
5. **Expiries** of sessions, waits, closures and Redis keys, by deadline, then id. After step 3, everything past its
   deadline has ended; from format level 11 on, later entries may clean it up (`cleanup.py`). From format level 7 on, done
   records follow the others, a bounded number in each entry (`done_records.py`), and then generations (`generations.py`).
6. **Everything else**, in order. Each operation first cleans up the ended records that it touches.

So a renewal acts before operations that stand ahead of it in the entry, also before those of its own node. That is safe: no
caller has seen the outcome of any of these operations, so none can rely on their order. Sequence numbers are not affected,
because the scan accepts or skips each operation by its place before any of them acts.

A large entry, such as one that refuses ten thousand waiters, is applied in steps (`steps.py`). The state is inconsistent
until the last step.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final

from holdfast.table import cleanup, operations, stored_refusals
from holdfast.table.containers.steps import Steps, empty_steps_for_work_done, run_all_steps
from holdfast.table.event_log import EventLog
from holdfast.table.formats import layouts, levels, snapshot
from holdfast.table.formats.record_store import DONE, UNCLEAN_END, RecordStore
from holdfast.table.limits import limit_rules, quotas
from holdfast.table.limits.definitions import ELAPSED_MS_MAX, Limits
from holdfast.table.once import done_records, doubts, generations, import_rules
from holdfast.table.once.closed_views import build_closed_key_view
from holdfast.table.operations import Entry, Malformed, Operation, Origin, RenewSession
from holdfast.table.outcomes import ClosedBy, ClosedView, Explanation, LockView, TableOutcome
from holdfast.table.queries import views
from holdfast.table.queries.key_index import drop_idle_indexes
from holdfast.table.queries.scanning import IN_USE, KeyFilter, KeyPageScan, closed_key_filter
from holdfast.table.redis import lease_rules, redis_migration, redis_rules
from holdfast.table.rules import holder_rules, lock_rules, operator_rules, seals
from holdfast.table.state import OutcomeList, State
from holdfast.table.table import (
    find_visible_hold,
    migrate_to_stored_records,
    refuse_waiters_for_doubts_of_payments,
)
from holdfast.wire import Due

HANDLERS: Final[dict[type, Callable[[State, Origin, Any, OutcomeList], Steps | None]]] = {
    operations.OpenSession: lock_rules.open_session,
    operations.ReopenSession: lock_rules.open_session,
    operations.ReopenWithSilence: lock_rules.open_session,
    RenewSession: lock_rules.renew_session,
    operations.CloseSession: lock_rules.close_session,
    operations.Acquire: lock_rules.acquire,
    operations.Release: lock_rules.release,
    operations.ReleaseWithOutcome: lock_rules.release,
    operations.ReleaseWithError: lock_rules.release,
    operations.MarkAttempt: holder_rules.mark_attempt,
    operations.MarkWithNote: holder_rules.mark_attempt,
    operations.Complete: holder_rules.complete,
    operations.CompleteKeys: holder_rules.complete,
    operations.Checkpoint: holder_rules.checkpoint,
    operations.ForceRelease: operator_rules.force_release,
    operations.ForceReleaseWithin: operator_rules.force_release,
    operations.Resolve: operator_rules.resolve,
    operations.ResolveDone: operator_rules.resolve_done,
    operations.ResolveWithNewIdempotencyKey: operator_rules.resolve,
    operations.ResolveIfUnchanged: operator_rules.resolve_if_unchanged,
    operations.SetVerification: import_rules.set_verification,
    operations.ImportRecords: import_rules.import_records,
    operations.ChangeMove: seals.change_move,
    operations.ConfirmBackup: operator_rules.confirm_backup,
    operations.SetLease: lease_rules.set_lease,
    operations.ReplaceHold: lease_rules.replace_hold,
    operations.RedisTransaction: redis_rules.apply_transaction,
    operations.LoadRedisScript: redis_rules.load_script,
    operations.FlushRedisScripts: redis_rules.flush_scripts,
    operations.SetRedisDatabases: redis_rules.set_database_mode,
    operations.SetLimits: limit_rules.set_limits,
    operations.Cancel: lock_rules.cancel,
    operations.Withdraw: lock_rules.withdraw,
    operations.Barrier: lock_rules.acknowledge_read_barrier,
    operations.CleanUp: lock_rules.acknowledge_read_barrier,  # after `clean_up_for_operation`
    Malformed: lock_rules.refuse_malformed,
}


@dataclass(frozen=True, slots=True)
class LockTableStatistics:
    """Lock table statistics: current counts, and `*_total` counters since the cluster was created."""

    sessions: int
    holds: int
    keys: int
    """The number of held keys."""
    waiters: int
    delayed: int
    in_doubt: int
    done: int
    """The number of keys whose work is completed and whose result is stored."""
    checkpoints: int
    previous: int
    ended_sessions: int
    last_token: int
    cluster_time_ms: int
    grants_total: int
    releases_total: int
    expired_total: int
    """The number of holds that ended because their session expired."""
    sessions_expired_total: int
    wait_timeouts_total: int
    forced_total: int
    deadlocks_total: int
    revision: int
    """The revision of the newest event in the event log."""
    attempts: int = 0
    """The number of `once` attempts that are running or in doubt. They count towards `done_max`."""
    done_bytes: int = 0
    """Bytes of stored results, and those reserved for held attempts."""
    redis_keys: int = 0
    """The number of keys of the Redis port. `holds` and `keys` include them."""
    redis_bytes: int = 0


class Machine:
    """The deterministic lock state machine, which applies log entries and answers read-only queries."""

    def __init__(self, limits: Limits = Limits()) -> None:  # noqa: B008 -- frozen
        self.state = State(limits)

    def apply(self, entry: Entry) -> list[tuple[Origin, TableOutcome]]:
        """Apply one log entry and return its outcomes in order, each with the origin that receives it."""
        out: OutcomeList = []
        run_all_steps(self.apply_in_steps(entry, out))
        return out

    def apply_in_steps(self, entry: Entry, out: list[tuple[Origin, TableOutcome]]) -> Steps:
        """Apply one log entry in steps of a few microseconds, appending outcomes to `out`.

        The machine must not be read until the iterator is exhausted.
        """
        state = self.state
        level_before = state.level
        if entry.level > state.level:
            yield from self.raise_level(entry.level)
        before_ms = state.cluster_time_ms
        self._advance_time(entry)
        rest, newer_boots = self._deduplicate_and_renew_sessions(entry, before_ms, out)
        if newer_boots and state.waiters:
            yield from lock_rules.withdraw_waiters_of_restarted_nodes(state, newer_boots, out)
        if level_before < levels.BOOK_BEFORE_CLOSE_LEVEL <= state.level:
            yield from refuse_waiters_for_doubts_of_payments(state, out)
        if state.seal is not None:
            yield from seals.refuse_newest_waiters(state, out)
        elapsed_ms = state.cluster_time_ms - before_ms
        yield from cleanup.clean_up_for_entry(state, elapsed_ms, out)
        if state.records.counts[DONE]:
            yield from done_records.forget_expired_records(state, len(entry.operations), elapsed_ms)
        if state.generations:
            generations.forget_expired_generations(state)
        for origin, operation in rest:
            if (
                state.level < levels.HIGHEST_LEVEL
                and layouts.required_level(operation) > state.level
            ):
                # Refuse the operation exactly as an older version would.
                lock_rules.refuse_malformed(state, origin, Malformed("unknown operation"), out)
                continue
            if state.is_behind:
                refusal = yield from cleanup.clean_up_for_operation(state, operation, out)
                if refusal is not None:
                    out.append((origin, refusal))
                    continue
            steps = HANDLERS[type(operation)](state, origin, operation, out)
            if steps is not None:
                yield from steps
            if state.effort:
                yield from empty_steps_for_work_done(state)
            # No pause after each operation: an entry has at most 64, and a long one pauses by itself.
        state.deadlines.sweep()
        state.shard_if_large()
        if state.key_indexes:
            drop_idle_indexes(state.key_indexes, state.cluster_time_ms)

    def raise_level(self, level: int) -> Steps:
        """Migrate the state to a higher format level."""
        state = self.state
        if state.level < levels.REDIS_KEYS_LEVEL <= level:
            yield from redis_migration.migrate_legacy_holds(state)
        if state.level < levels.STORED_RECORDS_LEVEL <= level:
            yield from migrate_to_stored_records(state)
        if state.level < levels.DOUBT_DETAILS_LEVEL <= level:
            yield from doubts.add_details_to_closed_keys(state)
            import_rules.start_period_after_restore(state)
        if state.level < levels.REFUSAL_RETENTION_LEVEL <= level:
            yield from stored_refusals.remove_stored_results(state)
        state.level = level
        yield from quotas.rebuild_usage(state)  # which keys a quota counts depends on the level

    def _advance_time(self, entry: Entry) -> None:
        """Advance cluster time by the entry's elapsed time.

        The first entry of a term does not count, because two leaders may have measured the same interval.
        """
        state = self.state
        elapsed_ms = entry.elapsed_ms
        if entry.term != state.last_term:
            state.last_term = entry.term
        elif elapsed_ms > 0:
            state.cluster_time_ms += min(ELAPSED_MS_MAX, elapsed_ms)
        state.wall_ms = entry.wall_ms

    def _deduplicate_and_renew_sessions(
        self, entry: Entry, before_ms: int, out: OutcomeList
    ) -> tuple[Sequence[tuple[Origin, Operation]], Sequence[Origin]]:
        """Filter out duplicate and out-of-order operations, and renew the sessions that were open at cluster time `before_ms`.

        Returns the remaining operations, and the origins that reveal a node restart.
        """
        state = self.state
        admit = state.origins.admit
        rest: list[tuple[Origin, Operation]] = []
        newer_boots: list[Origin] = []
        for addressed in entry.operations:
            origin, operation = addressed
            admitted = admit(origin)
            if admitted is not True:
                if admitted is False:
                    continue
                newer_boots.append(origin)
            session = (
                state.sessions.get(operation.session) if type(operation) is RenewSession else None
            )
            if session and (session.deadline_ms is None or session.deadline_ms > before_ms):
                lock_rules.restart_lease(state, origin, session, out)
            else:
                rest.append(addressed)
        return rest, newer_boots

    # --- reads --------------------------------------------------------------------------------------------------------

    @property
    def cluster_time_ms(self) -> int:
        """The replicated clock: the sum of the elapsed milliseconds in all applied entries."""
        return self.state.cluster_time_ms

    @property
    def level(self) -> int:
        """The highest format level among the applied entries."""
        return self.state.level

    @property
    def last_token(self) -> int:
        """The highest fencing token issued so far."""
        return self.state.last_token

    @property
    def backup_age_ms(self) -> int | None:
        """The cluster time since the last confirmed backup, or None if there has been none since the founding or the restore."""
        confirmed_ms = self.state.backup_confirmed_ms
        return None if confirmed_ms is None else self.state.cluster_time_ms - confirmed_ms

    @property
    def has_deadlines(self) -> bool:
        """Whether the lock table has a lease, expiry or age to track, so that the leader must keep advancing cluster time."""
        state, closed = self.state, self.state.tally.closed
        has_ages = closed["in_doubt"] and state.level >= levels.DOUBT_DETAILS_LEVEL
        has_ages = has_ages or state.first_done_ms is not None
        has_ages = has_ages or state.backup_confirmed_ms is not None
        return bool(
            state.sessions or closed["delay"] or has_ages or state.done_count or state.redis.count
        ) or any(each.deadline_ms > state.cluster_time_ms for each in state.periods.values())

    @property
    def next_deadline_ms(self) -> int | None:
        """The earliest cluster time at which something may expire, or None. That record may be gone or extended."""
        if self.state.seal is not None and self.state.waiters:
            return self.state.cluster_time_ms
        first = self.state.deadlines.first()
        deadlines = (first and first[0], self.state.records.first_position(DONE))
        return min((each for each in deadlines if each is not None), default=None)

    @property
    def limits(self) -> Limits:
        """The limits and quotas in force."""
        return self.state.limits

    @property
    def limits_revision(self) -> int:
        """The number of times that the limits have changed."""
        return self.state.limits_revision

    def usage(self) -> dict[str, int]:
        """Return, by name, the usage of each limit that refuses a request or loses a record when it is reached."""
        return limit_rules.measure_usage(self.state)

    def cache_usage(self) -> dict[str, int]:
        """Return, by name, the usage of each limit that bounds a cache, which is full in normal operation."""
        return limit_rules.measure_cache_usage(self.state)

    @property
    def event_log(self) -> EventLog:
        """The log of recent lock events."""
        return self.state.event_log

    def lock(self, key: str, shown_max: int | None = None) -> LockView:
        """Return the state of one key, listing at most `shown_max` holders and waiters each (None: all)."""
        return views.lock_view(self.state, key, shown_max)

    def locks(
        self, prefix: str, after: str | None, limit: int
    ) -> tuple[list[LockView], str | None]:
        """Return a sorted page of keys in use, and the cursor for the next page or None.

        This may sort all keys without pausing. A node must step through a `KeyPageScan` instead.
        """
        keys, following = self.list_keys(IN_USE, prefix, after, limit)
        return [self.lock(key) for key in keys], following

    def closures(
        self, prefix: str, by: ClosedBy | Due | None, after: str | None, limit: int
    ) -> tuple[list[ClosedView], str | None]:
        """Return a page of closed keys, optionally only those closed `by` one cause, and the next cursor or None."""
        keys, following = self.list_keys(closed_key_filter(by), prefix, after, limit)
        return [self.closure(key) for key in keys], following

    def list_keys(
        self, kind: KeyFilter, prefix: str, after: str | None, limit: int
    ) -> tuple[list[str], str | None]:
        """Return up to `limit` keys that match `kind` and `prefix`, and the cursor of the next page or None."""
        scan = KeyPageScan(kind, (prefix,), after, limit)
        while not scan.step(self.state):
            pass
        return scan.keys, scan.following

    def closure(self, key: str) -> ClosedView:
        """Return the listing entry of a done, in-doubt or delayed key. Raise `KeyError` for any other key."""
        if (closure := self.state.find_listed_closure(key)) is None:
            raise KeyError(key)
        return build_closed_key_view(self.state, closure)

    def explain(
        self,
        key: str,
        shown_max: int | None = None,
        *,
        permits: Callable[[str], bool] = views.permit_all_keys,
    ) -> Explanation:
        """Return the state of a key and the holds that block each waiter on keys that pass `permits`.

        `shown_max` limits the holders and waiters listed.
        """
        return views.explain_key(self.state, key, shown_max, permits)

    def is_key_held_by_token(self, key: str, token: int) -> bool:
        """Return whether `token` currently holds `key`."""
        return find_visible_hold(self.state, key, token) is not None

    def last_sequence(self, node: str, boot: int) -> int:
        """Return the sequence number of the last operation applied from this boot of a node, or 0."""
        last = self.state.origins.last.get(node)
        return last[1] if last is not None and last[0] == boot else 0

    def is_waiting(self, origin: Origin) -> bool:
        """Return whether the acquire from `origin` is still queued."""
        return origin in self.state.attachments

    def unretryable_waiter_origins(self, nodes: frozenset[str], limit: int) -> list[Origin]:
        """Return the origins of up to `limit` waiters from `nodes` that have no request id and so cannot be retried."""
        found = (
            waiter.attachment
            for waiter in self.state.waiters.values()
            if waiter.request_id is None and waiter.attachment.node in nodes
        )
        return list(islice(found, limit))

    @property
    def losses(self) -> int:
        """The total of expired sessions and force-released holds. An increase means that clients need to be notified."""
        totals = self.state.totals
        return totals.expired_sessions + totals.forced_holds

    def has_session_ended(self, session: str) -> bool:
        """Return whether a session is recorded as ended. Unknown and evicted sessions give False."""
        return self.state.find_session_end(session) is not None

    def unacknowledged_forced_tokens(self, session: str) -> tuple[int, ...]:
        """Return the force-released tokens of a session that its client has not yet acknowledged by releasing them."""
        record = self.state.sessions.get(session)
        return () if record is None or record.forced is None else tuple(record.forced)

    def has_stored_request_id(self, session: str, request_id: int | str) -> bool:
        """Return whether a session has stored this request id, so that a retry can be admitted under overload."""
        record = self.state.sessions.get(session)
        return (
            record is not None
            and record.requests is not None
            and request_id in record.requests.by_id
        )

    def session_owner(self, session: str) -> str | None:
        """Return the owner of an open session, or None."""
        record = self.state.sessions.get(session)
        return None if record is None else record.owner

    def find_implicit_session_token(self, session: str, keys: tuple[str, ...]) -> int | None:
        """Return the token with which an implicit session holds exactly `keys`, or None."""
        record = self.state.sessions.get(session)
        if record is None or not record.implicit:
            return None
        return next((hold.token for hold in record.holds.values() if hold.keys == keys), None)

    def counts(self) -> LockTableStatistics:
        """Return the current statistics of the lock table."""
        state = self.state
        totals = state.totals
        return LockTableStatistics(
            sessions=len(state.sessions),
            holds=len(state.holds) + state.redis.count,
            keys=len(state.occupants) - len(state.closures),
            waiters=len(state.waiters),
            delayed=state.tally.closed["delay"],
            in_doubt=state.tally.closed["in_doubt"],
            done=state.done_count,
            checkpoints=len(state.checkpoints),
            previous=len(state.history.previous) + state.records.counts[UNCLEAN_END],
            ended_sessions=len(state.history.ended_sessions),
            last_token=state.last_token,
            cluster_time_ms=state.cluster_time_ms,
            grants_total=totals.grants,
            releases_total=totals.releases,
            expired_total=totals.expired_holds,
            sessions_expired_total=totals.expired_sessions,
            wait_timeouts_total=totals.wait_timeouts,
            forced_total=totals.forced_holds,
            deadlocks_total=totals.deadlocks,
            revision=state.event_log.last_revision,
            attempts=state.tally.attempts_held + state.tally.attempts_in_doubt,
            done_bytes=state.done_bytes_in_use,
            redis_keys=state.redis.count,
            redis_bytes=state.redis.size,
        )

    # --- the whole state ----------------------------------------------------------------------------------------------

    def snapshot(self) -> bytes:
        """Serialize the whole state, including every record in the record store."""
        return snapshot.encode_state(self.state, "all")

    def snapshot_beside_store(self) -> bytes:
        """Serialize the state without the contents of the record store, which must be attached again after loading."""
        return snapshot.encode_state(self.state, "changes")

    def attach_store(self, store: RecordStore) -> None:
        """Read on-disk records from `store` from now on. Raise `ValueError` if `store` is too old or too new for this table."""
        self.state.records.attach_store(store)

    @property
    def unstored_bytes(self) -> int:
        """The estimated memory size of the changed records and old events that are not yet in the on-disk record store."""
        return self.state.records.change_bytes + self.state.event_log.unarchived_size

    def state_hash(self) -> bytes:
        """Return a hash of the state, which is equal on all replicas that have applied the same log."""
        return hashlib.blake2b(
            snapshot.encode_state(self.state, "checksum"), digest_size=32
        ).digest()

    @classmethod
    def restore(cls, data: bytes, limits: Limits = Limits()) -> Machine:  # noqa: B008 -- frozen
        """Build a machine from a snapshot, or raise `SnapshotUnreadable`. From format level 7 on, its own limits apply."""
        steps = cls.restore_in_steps(data, limits)
        while True:
            try:
                next(steps)
            except StopIteration as end:
                machine: Machine = end.value
                return machine

    @classmethod
    def restore_in_steps(cls, data: bytes, limits: Limits) -> Generator[None, None, Machine]:
        """Build a machine from a snapshot in steps of a few milliseconds. The generator returns the machine."""
        machine = cls(limits)
        machine.state = yield from snapshot.decode_state(data, limits)
        return machine
