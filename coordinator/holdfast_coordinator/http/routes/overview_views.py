"""Response types of the diagnostic endpoints for locks and sessions.

Responses omit the keys that the client may not read.
"""

from __future__ import annotations

from itertools import chain, islice
from typing import TYPE_CHECKING, Annotated, Final

import msgspec

from holdfast import wire
from holdfast.protocol.history.history_views import LateWrites
from holdfast.protocol.views import flag_redis_holder
from holdfast.table.queries.top import find_queued_request_of_holder
from holdfast.table.table import read_visible_lease, remaining_lease_ms, visible_holds_on
from holdfast.wire import document
from holdfast_coordinator.access import Right
from holdfast_coordinator.http.auth.visibility import build_read_check, filter_readable_keys

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from holdfast.table.entities import Hold, Waiter
    from holdfast.table.queries.top import HolderWaitLink
    from holdfast.table.state import State
    from holdfast_coordinator.access import Identity
    from holdfast_coordinator.http.routes.sliced_read import ReadSteps


ROW_COST: Final = 8
"""The cost of describing one lock, session, hold or wait, in the unit of `ReadSteps`."""

LEASES_COMPARED_MAX: Final = 1_000
"""Maximum holders of one lock among which a ranking looks for a silent one."""

ITEMS_PER_SESSION_MAX: Final = 5
"""Maximum holds, and maximum waits, shown for each session in a listing."""


class HolderLease(msgspec.Struct, frozen=True):
    """A lock holder and the state of its lease.

    `ttl_ms` minus `remaining_ms` is the time since the last renewal. Clients renew about every third of `ttl_ms`; a much longer
    time means that the client is paused, partitioned or dead.
    """

    token: wire.Token
    session_ref: wire.SessionRef
    owner: wire.Owner | None
    context: wire.Context | None
    mode: wire.Mode
    held_ms: wire.Milliseconds
    ttl_ms: wire.Milliseconds
    remaining_ms: wire.Milliseconds
    redis: wire.OnlyTrue | msgspec.UnsetType = msgspec.UNSET
    """Present for a key of the Redis port, whose `session_ref` names no session."""


class TopLock(msgspec.Struct, frozen=True):
    """A summary of one lock in a ranking by contention or hold time."""

    key: wire.Key
    holder: HolderLease | None
    """The oldest holder."""
    waits_for: list[wire.Key]
    """The keys that this holder itself waits for."""
    holder_count: wire.Count
    queue_length: wire.Count
    waited_ms: wire.Milliseconds | None
    """How long the first waiter has waited."""
    quietest: HolderLease | msgspec.UnsetType = msgspec.UNSET
    """Of several holders, the one with the smallest part of its lease left. Only the oldest 1,000 are compared."""


class TopLocks(msgspec.Struct, frozen=True):
    """The response with a ranking of locks and the recently rejected late writes."""

    locks: list[TopLock]
    late_writes: LateWrites
    """Rejected writes for keys under the prefix."""
    consistency: wire.Local = msgspec.UNSET
    age_ms: wire.Age = msgspec.UNSET


class WaitChainLink(msgspec.Struct, frozen=True):
    """One step of a wait chain: a lock, its holder, and the keys for which that holder is waiting."""

    key: wire.Key
    holder: HolderLease
    waits_for: list[wire.Key]
    """The keys that this holder waits for."""


class WaitChain(msgspec.Struct, frozen=True):
    """A chain of lock holders, each waiting for the next; `cycle` marks a probable deadlock."""

    key: wire.Key
    links: Annotated[
        list[WaitChainLink], document(maxItems="holdfast.table.queries.top:CHAIN_LINKS_MAX")
    ]
    cycle: bool
    """Whether the last link waits for an earlier link."""
    consistency: wire.Local = msgspec.UNSET
    age_ms: wire.Age = msgspec.UNSET


class SessionHold(msgspec.Struct, frozen=True):
    """A lock held by a session, as shown in a session listing."""

    token: wire.Token
    keys: list[wire.Key]
    mode: wire.Mode
    context: wire.Context | None
    held_ms: wire.Milliseconds
    limit: wire.Permits | None = None
    """The number of permits, for a semaphore."""


class SessionWait(msgspec.Struct, frozen=True):
    """A session's queued acquire request, as shown in a session listing."""

    keys: list[wire.Key]
    mode: wire.Mode
    context: wire.Context | None
    waited_ms: wire.Milliseconds
    remaining_wait_ms: wire.Milliseconds


class SessionRow(msgspec.Struct, frozen=True):
    """A summary of one session: its lease, its oldest holds and waits, and their total counts."""

    session_ref: wire.SessionRef
    owner: wire.Owner | None
    ttl_ms: wire.Milliseconds
    remaining_ms: wire.Milliseconds
    holds: Annotated[list[SessionHold], document(maxItems=100)]
    """The oldest holds. `hold_count` is the total."""
    hold_count: wire.Count
    waits: Annotated[list[SessionWait], document(maxItems=100)]
    """The oldest waits. `wait_count` is the total."""
    wait_count: wire.Count


class SessionRows(msgspec.Struct, frozen=True):
    """The response with a list of session summaries."""

    sessions: list[SessionRow]
    consistency: wire.Local = msgspec.UNSET
    age_ms: wire.Age = msgspec.UNSET


class FindingView(msgspec.Struct, frozen=True):
    """A failed health check, with the affected nodes, the observation and the suggested remedy."""

    check: str
    severity: Annotated[str, document(enum=("warning", "bad"))]
    nodes: list[str]
    seen: str
    """The observation. Like `advice`, it is display text that may change."""
    advice: str


class HealthFindings(msgspec.Struct, frozen=True):
    """The response with the health problems that one node has detected."""

    node: str
    """The name of the responding node."""
    findings: list[FindingView]


class OverviewBuilder:
    """A builder of lock and session summaries that omits the keys an identity may not read."""

    def __init__(self, state: State, identity: Identity, session_ref: Callable[[str], str]) -> None:
        self._state = state
        self._identity = identity
        self._reads_all = identity.can_access_all_keys(Right.READ)
        self._may_read = build_read_check(identity)
        self._session_ref = session_ref

    def describe_lock(self, key: str) -> ReadSteps[TopLock]:
        """Summarize the oldest holder and the wait queue of a lock, as they are at the first step."""
        state = self._state
        holds, queue = visible_holds_on(state, key), state.queues.get(key)
        hold = next(iter(holds), None)
        first = None if queue is None else next(iter(queue.values()))
        lock = TopLock(
            key,
            None if hold is None else self._describe_lease(hold, read_visible_lease(state, hold)),
            [],
            len(holds),
            0 if queue is None else len(queue),
            None if first is None else state.cluster_time_ms - first.since_ms,
        )
        if len(holds) > 1:
            lock = msgspec.structs.replace(lock, quietest=self._describe_quietest(holds))
            yield min(len(holds), LEASES_COMPARED_MAX)
        if hold is not None:
            wait = yield from find_queued_request_of_holder(state, hold, self._may_read)
            if wait is not None:
                waits_for = filter_readable_keys(self._identity, wait.keys)
                lock = msgspec.structs.replace(lock, waits_for=waits_for)
        yield ROW_COST
        return lock

    def describe_chain_link(self, link: HolderWaitLink) -> WaitChainLink:
        """Build the response form of one step in a wait chain."""
        waits_for = () if link.waiter is None else link.waiter.keys
        return WaitChainLink(
            link.key,
            self._describe_lease(link.hold, link.lease),
            filter_readable_keys(self._identity, waits_for),
        )

    def describe_session(
        self, name: str, shown_max: int, owner_prefix: str
    ) -> ReadSteps[SessionRow | None]:
        """Summarize a session, listing at most `shown_max` of the holds and of the waits that it has at the first step.

        A session without an owner takes the first that its readable holds or waits name. Returns None if the session has ended,
        if its owner lacks the prefix, or if a restricted identity may read none of its keys.
        """
        if (session := self._state.find_open_session(name)) is None:
            return None
        holds, waits = list(session.holds.values()), list((session.waiters or {}).values())
        owner, remaining_ms = session.owner, remaining_lease_ms(self._state, session)
        yield ROW_COST + (len(holds) + len(waits)) // 16
        if not self._reads_all:
            holds = yield from self._select_readable(holds)
            waits = yield from self._select_readable(waits)
            if not (holds or waits):
                return None
        owners = chain((each.owner for each in holds), (each.owner for each in waits))
        for named in () if owner else owners:
            if owner := named:
                break
            yield 1
        if not (owner or "").startswith(owner_prefix):
            return None
        yield sum(ROW_COST + len(each.keys) for each in holds[:shown_max] + waits[:shown_max])
        return SessionRow(
            self._session_ref(name),
            owner or None,
            session.ttl_ms,
            remaining_ms,
            [self._describe_hold(each) for each in holds[:shown_max]],
            len(holds),
            [self._describe_waiter(each) for each in waits[:shown_max]],
            len(waits),
        )

    def _select_readable[R: (Hold, Waiter)](self, records: list[R]) -> ReadSteps[list[R]]:
        readable = []
        for record in records:
            if filter_readable_keys(self._identity, record.keys):
                readable.append(record)
            yield len(record.keys)
        return readable

    def _describe_quietest(self, holds: Iterable[Hold]) -> HolderLease:
        def measure_lease_left(hold: Hold) -> float:
            ttl_ms, remaining_ms = read_visible_lease(self._state, hold)
            return remaining_ms / ttl_ms

        hold = min(islice(holds, LEASES_COMPARED_MAX), key=measure_lease_left)
        return self._describe_lease(hold, read_visible_lease(self._state, hold))

    def _describe_lease(self, hold: Hold, lease: tuple[int, int]) -> HolderLease:
        state = self._state
        return HolderLease(
            hold.token,
            self._session_ref(hold.session),
            hold.owner,
            hold.context,
            hold.terms.mode,
            state.cluster_time_ms - hold.granted_ms,
            *lease,
            flag_redis_holder(hold.session),
        )

    def _describe_hold(self, hold: Hold) -> SessionHold:
        held_ms = self._state.cluster_time_ms - hold.granted_ms
        keys = filter_readable_keys(self._identity, hold.keys)
        return SessionHold(
            hold.token, keys, hold.terms.mode, hold.context, held_ms, hold.terms.limit
        )

    def _describe_waiter(self, waiter: Waiter) -> SessionWait:
        now_ms = self._state.cluster_time_ms
        return SessionWait(
            filter_readable_keys(self._identity, waiter.keys),
            waiter.terms.mode,
            waiter.context,
            now_ms - waiter.since_ms,
            max(0, waiter.deadline_ms - now_ms),
        )
