"""The replicated lock table: `apply(entry)` in, outcomes out. All replicas that apply the same log are in the same state.

Rule: pure and total. No clock, no randomness, no I/O; nothing raises; entries say how much time has passed. Order within one
entry:

0. **Level.** An entry of a higher format level raises the state to it (`levels.py`).
1. **Time.** `elapsed_ms`, at most 500, counts only if the previous entry had the same term.
2. **Origins.** One scan in order decides which operations are live (`origins.py`). The others have no effect.
3. **Renewals**, in order: every live renewal whose session exists at the start of this entry. Its deadline may have passed in
   step 1; the renewal saves it. A renewal of a session that does not exist (yet) stays in its place.
4. **Newer boots.** Waiters without an idempotency key from older boots of a node are withdrawn, before an expiry could grant to
   one.
5. **Expiries** of sessions, waits and closures, by deadline, then id. After step 3, everything past its deadline ends in this
   entry. A closure that an expiry of this step makes counts from now, so it outlives the entry.
6. **Everything else**, in order.

So a renewal acts before operations that stand ahead of it in the entry, also before those of its own node. That is safe: no
caller has seen the outcome of any of these operations, so none can rely on their order. Sequence numbers are not affected,
because the scan accepts or skips each operation by its place before any of them acts.

One entry may mean much work: a session ends with all its holds, or ten thousand waiters are refused. `applying` does it in steps
(`steps.py`); until the last step, the state is that of no entry. The machine does not know what an entry costs, which node leads,
or which outcomes have a listener.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final

from holdfast import wire
from holdfast.table import fast_path as ordinary
from holdfast.table import holder_rules, lease_rules, levels, operator_rules, rules, snapshot, views
from holdfast.table.closed_views import closed_view
from holdfast.table.event_log import EventLog
from holdfast.table.limits import ELAPSED_MS_MAX, Limits
from holdfast.table.operations import (
    Acquire,
    Barrier,
    Cancel,
    Checkpoint,
    CloseSession,
    Complete,
    CompleteKeys,
    Entry,
    ForceRelease,
    ForceReleaseWithin,
    Malformed,
    OpenSession,
    Operation,
    Origin,
    Release,
    ReleaseWithOutcome,
    RenewSession,
    ReplaceHold,
    Resolve,
    ResolveDone,
    SetLease,
    Withdraw,
)
from holdfast.table.outcomes import ClosedBy, ClosedView, Explanation, LockView, Outcome
from holdfast.table.scanning import IN_USE, Scan, closed_by
from holdfast.table.state import Out, State
from holdfast.table.steps import Steps, already, finish
from holdfast.table.table import holds_on

HANDLERS: Final[dict[type, Callable[[State, Origin, Any, Out], Steps | None]]] = {
    OpenSession: rules.open_session,
    RenewSession: rules.renew_session,
    CloseSession: rules.close_session,
    Acquire: rules.acquire,
    Release: rules.release,
    ReleaseWithOutcome: rules.release,
    Complete: holder_rules.complete,
    CompleteKeys: holder_rules.complete,
    Checkpoint: holder_rules.checkpoint,
    ForceRelease: operator_rules.force_release,
    ForceReleaseWithin: operator_rules.force_release,
    Resolve: operator_rules.resolve,
    ResolveDone: operator_rules.resolve_done,
    SetLease: lease_rules.set_lease,
    ReplaceHold: lease_rules.replace_hold,
    Cancel: rules.cancel,
    Withdraw: rules.withdraw,
    Barrier: rules.barrier,
    Malformed: rules.malformed,
}


@dataclass(frozen=True, slots=True)
class Counts:
    """Present numbers, and totals since the cluster began (`*_total`)."""

    sessions: int
    holds: int
    keys: int
    """Keys that are held."""
    waiters: int
    delayed: int
    in_doubt: int
    done: int
    """Closed keys, by what closes them."""
    checkpoints: int
    previous: int
    ended_sessions: int
    last_token: int
    cluster_time_ms: int
    grants_total: int
    releases_total: int
    expired_total: int
    """Holds that ended because their session expired."""
    sessions_expired_total: int
    wait_timeouts_total: int
    forced_total: int
    deadlocks_total: int
    revision: int
    """Of the last record of the event log."""
    attempts: int = 0
    """Attempts that are held or in doubt. They count towards `done_max`."""
    done_bytes: int = 0
    """Bytes of stored results, and those reserved for held attempts."""


class Machine:
    def __init__(self, limits: Limits = Limits()) -> None:  # noqa: B008 -- frozen
        self.state = State(limits)

    def apply(self, entry: Entry) -> list[tuple[Origin, Outcome]]:
        """Advance by one log entry. Outcomes are in the order of the changes; each has the origin that gets it."""
        out: Out = []
        finish(self.applying(entry, out))
        return out

    def applying(self, entry: Entry, out: list[tuple[Origin, Outcome]]) -> Steps:
        """The same in steps of some microseconds: `out` gets the outcomes. Nothing may read the machine before the last step."""
        state = self.state
        if entry.level > state.level:
            state.level = entry.level
        self._advance_time(entry)
        rest, newer_boots = self._admit_and_renew(entry, out)
        if newer_boots and state.waiters:
            yield from rules.withdraw_older_boots(state, newer_boots, out)
        deadlines = state.deadlines
        while (record := deadlines.pop_due(state.cluster_time_ms)) is not None:
            yield from rules.expire(state, record, out) or ()
            yield
        for origin, operation in ordinary.applying(state, rest, out):
            if state.level < levels.HIGHEST and levels.needed(operation) > state.level:
                # As an older version, which does not know it.
                rules.malformed(state, origin, Malformed("unknown operation"), out)
                continue
            steps = HANDLERS[type(operation)](state, origin, operation, out)
            if steps is not None:
                yield from steps
            if state.effort:
                yield from already(state)
            # No pause after each operation: an entry has at most 64, and a long one pauses by itself.
        deadlines.sweep()

    def _advance_time(self, entry: Entry) -> None:
        """Two leaders may both have measured the same stretch of time, so a new leader's first stamp is not counted."""
        state = self.state
        elapsed_ms = entry.elapsed_ms
        if entry.term != state.last_term:
            state.last_term = entry.term
        elif elapsed_ms > 0:
            state.cluster_time_ms += min(ELAPSED_MS_MAX, elapsed_ms)
        state.wall_ms = entry.wall_ms

    def _admit_and_renew(
        self, entry: Entry, out: Out
    ) -> tuple[Sequence[tuple[Origin, Operation]], Sequence[Origin]]:
        """Steps 2 and 3 of the order; returns the operations of step 6, and the newer boots of step 4."""
        state = self.state
        if ordinary.admit(state, entry.operations):
            return entry.operations, ()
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
            if type(operation) is RenewSession and operation.session in state.sessions:
                rules.renew_session(state, origin, operation, out)
            else:
                rest.append(addressed)
        return rest, newer_boots

    # --- reads --------------------------------------------------------------------------------------------------------

    @property
    def cluster_time_ms(self) -> int:
        return self.state.cluster_time_ms

    @property
    def level(self) -> int:
        """The format level of the log so far."""
        return self.state.level

    @property
    def last_token(self) -> int:
        return self.state.last_token

    @property
    def has_deadlines(self) -> bool:
        """Whether time must advance: every session has a lease, or a waiter with a deadline; some closures have one."""
        closed = self.state.tally.closed
        return bool(self.state.sessions) or closed["delay"] > 0 or closed["done"] > 0

    @property
    def next_deadline_ms(self) -> int | None:
        """When something may end, in cluster time; it may have been renewed since. None: nothing ends by itself."""
        first = self.state.deadlines.heap.first()
        return None if first is None else first[0]

    @property
    def event_log(self) -> EventLog:
        return self.state.event_log

    def lock(self, key: str, shown_max: int | None = None) -> LockView:
        """One key as others may see it; without holders and waiters when it is not in use. `shown_max`: of each; None: all."""
        return views.lock_view(self.state, key, shown_max)

    def locks(
        self, prefix: str, after: str | None, limit: int
    ) -> tuple[list[LockView], str | None]:
        """A page of keys in use, sorted by their bytes. The second value continues the list (`after`), None at its end.

        Looks at every key in use in one go; a node, which must not, steps through a `Scan` itself.
        """
        scan = self._scanned(Scan(IN_USE, (prefix,), after, limit))
        return [self.lock(key) for key in scan.keys], scan.following

    def closures(
        self, prefix: str, by: ClosedBy | None, after: str | None, limit: int
    ) -> tuple[list[ClosedView], str | None]:
        """A page of closed keys (`by` None: whatever closes them), as `locks`."""
        scan = self._scanned(Scan(closed_by(by), (prefix,), after, limit))
        return [self.closure(key) for key in scan.keys], scan.following

    def _scanned(self, scan: Scan) -> Scan:
        while not scan.step(self.state):
            pass
        return scan

    def closure(self, key: str) -> ClosedView:
        """Of a key that is closed."""
        return closed_view(self.state, self.state.closures[key])

    def explain(self, key: str, shown_max: int | None = None) -> Explanation:
        """One key, who waits for whom, and how long its latest grants have taken. Reads a part of the event log: for people.
        `shown_max`: as in `lock`."""
        return views.explanation(self.state, key, shown_max)

    def is_current(self, key: str, token: int) -> bool:
        return any(hold.token == token for hold in holds_on(self.state, key))

    def last_sequence(self, node: str, boot: int) -> int:
        """The last operation of this boot of the node that took part; 0: none."""
        last = self.state.origins.last.get(node)
        return last[1] if last is not None and last[0] == boot else 0

    def is_waiting(self, origin: Origin) -> bool:
        """Whether a waiter is attached to this operation: its outcome is still to come."""
        return origin in self.state.attachments

    def attachments_without_request_id(self, nodes: frozenset[str], limit: int) -> list[Origin]:
        """The first waiters at these nodes without a request id, so that no caller can repeat their requests."""
        found = (
            waiter.attachment
            for waiter in self.state.waiters.values()
            if waiter.request_id is None and waiter.attachment.node in nodes
        )
        return list(islice(found, limit))

    @property
    def losses(self) -> int:
        """How many sessions and holds ended against their holders' will. If it has grown, their clients need a message."""
        totals = self.state.totals
        return totals.expired_sessions + totals.forced_holds

    def has_ended(self, session: str) -> bool:
        """Whether it was open and has ended. False also if it is not known (yet), or its record was dropped."""
        return session in self.state.history.ended_sessions

    def forced_of(self, session: str) -> tuple[int, ...]:
        """Tokens of its holds that an operator ended, and that its client has not released."""
        record = self.state.sessions.get(session)
        return () if record is None or record.forced is None else tuple(record.forced)

    def knows_request(self, session: str, request_id: int | str) -> bool:
        """Whether there was an acquire with this request id: repeats are accepted when new requests are not."""
        record = self.state.sessions.get(session)
        return (
            record is not None
            and record.requests is not None
            and request_id in record.requests.by_id
        )

    def session_owner(self, session: str) -> str | None:
        """The owner of an open session, for quotas."""
        record = self.state.sessions.get(session)
        return None if record is None else record.owner

    def implicit_hold(self, session: str, keys: tuple[str, ...]) -> int | None:
        """The token by which an implicit session holds exactly these keys."""
        record = self.state.sessions.get(session)
        if record is None or not record.implicit:
            return None
        return next((hold.token for hold in record.holds.values() if hold.keys == keys), None)

    def counts(self) -> Counts:
        state = self.state
        totals = state.totals
        return Counts(
            sessions=len(state.sessions),
            holds=len(state.holds),
            keys=len(state.standing) - len(state.closures),
            waiters=len(state.waiters),
            delayed=state.tally.closed["delay"],
            in_doubt=state.tally.closed["in_doubt"],
            done=state.tally.closed["done"],
            checkpoints=len(state.checkpoints),
            previous=len(state.history.previous),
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
            done_bytes=state.tally.done_bytes + state.tally.attempts_held * wire.RESULT_BYTES_MAX,
        )

    # --- the whole state ----------------------------------------------------------------------------------------------

    def snapshot(self) -> bytes:
        return snapshot.encode_state(self.state)

    def state_hash(self) -> bytes:
        """Equal on replicas that applied the same log, whether by replay or from a snapshot."""
        return hashlib.blake2b(self.snapshot(), digest_size=32).digest()

    @classmethod
    def restore(cls, data: bytes, limits: Limits = Limits()) -> Machine:  # noqa: B008 -- frozen
        """The machine that wrote this snapshot. Raises `SnapshotUnreadable` if these bytes are none."""
        steps = cls.restoring(data, limits)
        while True:
            try:
                next(steps)
            except StopIteration as end:
                machine: Machine = end.value
                return machine

    @classmethod
    def restoring(cls, data: bytes, limits: Limits) -> Generator[None, None, Machine]:
        """The same in steps of a few milliseconds; the machine is the value of the generator's end."""
        machine = cls(limits)
        machine.state = yield from snapshot.decode_state(data, limits)
        return machine
