"""Response body types, and their conversion from lock table values.

Only the creator of a session sees its id; other callers see `session_ref`. Clients decode responses into these types,
so this module must not load the lock table. Unless a type sets `omit_defaults`, a node sends every field that is not `UNSET`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeVar

import msgspec

from holdfast.portable import PortableRecord
from holdfast.wire import REDIS_SESSION_PREFIX, DoubtView

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.table import outcomes

T = TypeVar("T")


class HolderView(msgspec.Struct, frozen=True):
    """The holder of a lock in an API response. `redis` marks a key of the Redis port, whose `session_ref` names no session."""

    token: int
    session_ref: str = ""
    owner: str | None = None
    context: str | None = None
    mode: str = "exclusive"
    limit: int | None = None
    held_ms: int | msgspec.UnsetType = msgspec.UNSET  # unknown to the SQL and Redis stores
    remaining_ms: int = 0
    redis: bool | msgspec.UnsetType = msgspec.UNSET


class QueuedView(msgspec.Struct, frozen=True):
    """A waiting acquire request in an API response."""

    session_ref: str = ""
    owner: str | None = None
    context: str | None = None
    keys: list[str] = []
    mode: str = "exclusive"
    limit: int | None = None
    waited_ms: int | msgspec.UnsetType = msgspec.UNSET  # unknown to the SQL and Redis stores
    remaining_wait_ms: int = 0


class PreviousHoldView(msgspec.Struct, omit_defaults=True, frozen=True):
    """The previous hold of a key in an API response.

    `floor` is present after a force-release, `resolved` after an operator has checked an unclean end, and `failed` if the
    holder released with its work unfinished.
    """

    token: int
    ended: str
    floor: int | None = None
    resolved: bool = False
    failed: bool = False


class CheckpointView(msgspec.Struct, frozen=True):
    """A checkpoint in an API response, with the token that wrote it."""

    token: int
    value: str


class ClosedKeyView(msgspec.Struct, frozen=True):
    """A delayed, in-doubt or done key in an API response. `remaining_ms` is null if it stays closed until resolved.

    `owner`, `context` and `ended_wall_ms` describe the first hold that closed the key. For a done key, and one that was closed
    below format level 8, only listings and explanations look them up in the history. A refusal has neither them nor `doubt`.
    """

    key: str
    by: str
    token: int
    ended: str
    remaining_ms: int | None = None
    result: str | None = None
    owner: str | msgspec.UnsetType | None = msgspec.UNSET
    context: str | msgspec.UnsetType | None = msgspec.UNSET
    ended_wall_ms: int | msgspec.UnsetType = msgspec.UNSET
    doubt: DoubtView | msgspec.UnsetType = msgspec.UNSET


class DeadlockEdgeView(msgspec.Struct, frozen=True):
    """One edge of a deadlock cycle in an API response.

    This task waits for `key`. The next task holds the key with `token` or, if `token` is null, is queued ahead.
    """

    session_ref: str
    context: str | None
    owner: str | None
    key: str
    token: int | None = None


class LockState(msgspec.Struct, frozen=True):
    """The state of one key in an API response.

    Long lists are truncated. `queue_length` counts all waiters, and `holder_count` is present if holders were omitted.
    """

    key: str
    holders: list[HolderView] = []
    waiters: list[QueuedView] = []
    queue_length: int = 0
    closed: ClosedKeyView | None = None
    checkpoint: CheckpointView | None = None
    previous: PreviousHoldView | None = None
    consistency: str | msgspec.UnsetType = msgspec.UNSET
    age_ms: int | msgspec.UnsetType | None = msgspec.UNSET
    holder_count: int | msgspec.UnsetType = msgspec.UNSET
    generation: int | msgspec.UnsetType = msgspec.UNSET


class LockPage(msgspec.Struct, frozen=True):
    """One page of a lock listing, with the cursor for the next page."""

    locks: list[LockState] = []
    next: str | None = None
    consistency: str | msgspec.UnsetType = msgspec.UNSET
    age_ms: int | msgspec.UnsetType | None = msgspec.UNSET


class ClosedPage(msgspec.Struct, frozen=True):
    """One page of a closed-key listing, with the cursor for the next page."""

    closed: list[ClosedKeyView] = []
    next: str | None = None
    consistency: str | msgspec.UnsetType = msgspec.UNSET
    age_ms: int | msgspec.UnsetType | None = msgspec.UNSET


class TokenCheckView(msgspec.Struct, frozen=True):
    """The response that says whether a token currently holds a key."""

    current: bool
    consistency: str | msgspec.UnsetType = msgspec.UNSET
    age_ms: int | msgspec.UnsetType | None = msgspec.UNSET


class SessionOpenedView(msgspec.Struct, frozen=True, omit_defaults=True):
    """The response to opening a session."""

    session: str
    ttl_ms: int
    remaining_ms: int
    cluster_id: str | None = None


class RenewedView(msgspec.Struct, frozen=True, omit_defaults=True):
    """The response to a lease renewal. `forced` lists force-released tokens until the client releases them."""

    remaining_ms: int
    forced: list[int]
    cluster_id: str | None = None


class SessionClosedView(msgspec.Struct, frozen=True):
    """The response to closing a session, with the tokens that were released."""

    released: list[int]


class ReleasedView(msgspec.Struct, frozen=True):
    """The response to releasing a lock."""

    released: bool


class CompletedView(msgspec.Struct, frozen=True):
    """The response to completing a hold, with the remaining retention time of its result."""

    completed: bool
    remaining_ms: int


class CheckpointWritten(msgspec.Struct, frozen=True):
    """The response to storing a checkpoint."""

    written: bool


class MarkedView(msgspec.Struct, frozen=True):
    """The response to marking an attempt."""

    marked: bool


class ForceReleasedView(msgspec.Struct, frozen=True):
    """The response to a force-release: the ended tokens, and a fencing token above all of them."""

    released: list[int]
    floor: int


class LateWriteRecordedView(msgspec.Struct, frozen=True):
    """The response to a report of a write with a stale fencing token."""

    noted: bool


class ResolvedView(msgspec.Struct, frozen=True):
    """The response to resolving a closed key."""

    resolved: bool


class CancelledView(msgspec.Struct, frozen=True):
    """The response to cancelling an acquire, with the token that was released, if any."""

    released: int | None


class MemberView(msgspec.Struct, frozen=True):
    """One node in a cluster status response. Only a store, which describes itself as one node, has no addresses."""

    name: str
    http: str | None = None
    raft: str | None = None
    state: str = "unknown"
    match_index: int | None = None
    votes: bool = True


class ClusterView(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster status as the responding node sees it."""

    cluster: str = ""
    node: str
    leader: str | None = None
    term: int = 0
    nodes: list[MemberView] = []
    commit_index: int = 0
    applied_index: int = 0
    cluster_time_ms: int = 0
    epoch: int = 0
    state_hash: str | msgspec.UnsetType = msgspec.UNSET


class LivenessView(msgspec.Struct, frozen=True):
    """The response to a liveness probe."""

    alive: bool


class ReadinessView(msgspec.Struct, frozen=True):
    """The response to a readiness probe."""

    ready: bool


class SteppedDown(msgspec.Struct, frozen=True):
    """The response to a step-down request, naming the new leader."""

    leader: str


class ConfigReloadedView(msgspec.Struct, frozen=True, omit_defaults=True):
    """The response to a configuration reload, which names the settings of the file that are not in force."""

    epoch: int
    needs_restart: tuple[str, ...] = ()
    outdated_limits: tuple[str, ...] = ()


class NodeReplaced(msgspec.Struct, frozen=True):
    """The response to replacing a node's data directory."""

    node: str


class MemberAdded(msgspec.Struct, frozen=True):
    """The response to adding a node, which starts as a learner and votes once it has caught up."""

    added: str


class MemberRemoved(msgspec.Struct, frozen=True):
    """The response to removing a node from the cluster."""

    removed: str


class RecordPageView(msgspec.Struct, frozen=True):
    """One page of an export. `floor` is at least the highest token issued so far."""

    records: list[PortableRecord]
    next: str | None
    floor: int


class ImportedView(msgspec.Struct, frozen=True):
    """The response to an import, with an outcome for each record. Later tokens are above `floor`."""

    outcomes: list[str]
    floor: int


class VerificationChangedView(msgspec.Struct, frozen=True):
    """The response to starting or ending a verification period."""

    changed: bool


class PeriodView(msgspec.Struct, frozen=True):
    """A verification period. With a `remaining_ms` of 0, it exempts its keys from the period of a shorter prefix."""

    prefix: str
    number: int
    age_ms: int
    remaining_ms: int
    cause: str
    reason: str | None
    operator: str | None


class PeriodsView(msgspec.Struct, frozen=True):
    """The verification periods, sorted by prefix."""

    periods: list[PeriodView]


class ProblemBody(msgspec.Struct, omit_defaults=True, frozen=True):
    """The JSON body of an error response. Fields that do not apply are omitted, never null."""

    type: str
    title: str
    status: int
    detail: str
    code: str
    field: str | None = None
    limit: str | None = None
    ended: str | None = None
    holders: list[HolderView] | None = None
    holder_count: int | None = None
    queue_length: int | None = None
    closed: ClosedKeyView | None = None
    cycle: list[DeadlockEdgeView] | None = None
    first_revision: int | None = None
    retry_after_ms: int | None = None


class SessionAgesView(msgspec.Struct, frozen=True):
    """A SQL store's response with the time since the last renewal, by owner of sessions."""

    ages_ms: dict[str, int]


def holder_view(holder: outcomes.Holder, session_ref: Callable[[str], str]) -> HolderView:
    """Convert a holder to its response form, hiding its session id."""
    return HolderView(
        holder.token,
        session_ref(holder.session),
        holder.owner,
        holder.context,
        holder.mode,
        holder.limit,
        holder.held_ms,
        holder.remaining_ms,
        flag_redis_holder(holder.session),
    )


def flag_redis_holder(session: str) -> bool | msgspec.UnsetType:
    """Return the `redis` field of a holder with this session id: true for a key of the Redis port, and otherwise absent."""
    return session.startswith(REDIS_SESSION_PREFIX) or msgspec.UNSET


def build_waiter_view(waiter: outcomes.WaiterView, session_ref: Callable[[str], str]) -> QueuedView:
    """Convert a waiter to its response form, hiding its session id."""
    return QueuedView(
        session_ref(waiter.session),
        waiter.owner,
        waiter.context,
        list(waiter.keys),
        waiter.mode,
        waiter.limit,
        waiter.waited_ms,
        waiter.remaining_wait_ms,
    )


def build_previous_hold_view(previous: outcomes.Previous | None) -> PreviousHoldView | None:
    """Convert the record of a previous hold, if any, to its response form."""
    if previous is None:
        return None
    return PreviousHoldView(
        previous.token, previous.ended, previous.floor, previous.resolved, previous.failed
    )


def checkpoint_view(note: outcomes.StoredCheckpoint | None) -> CheckpointView | None:
    """Convert a stored checkpoint, if any, to its response form."""
    return None if note is None else CheckpointView(note.token, note.value)


def build_closed_key_view(closed: outcomes.ClosedView) -> ClosedKeyView:
    """Convert a closed key to its response form."""
    head = (closed.key, closed.by, closed.token, closed.ended, closed.remaining_ms, closed.result)
    doubt = _omit_none(closed.doubt)
    if closed.ended_wall_ms is None:
        return ClosedKeyView(*head, doubt=doubt)
    return ClosedKeyView(*head, closed.owner, closed.context, closed.ended_wall_ms, doubt)


def _omit_none(value: T | None) -> T | msgspec.UnsetType:
    return msgspec.UNSET if value is None else value


def deadlock_edge_view(
    blocked: outcomes.DeadlockEdge, session_ref: Callable[[str], str]
) -> DeadlockEdgeView:
    """Convert an edge of a deadlock cycle to its response form, hiding its session id."""
    return DeadlockEdgeView(
        session_ref(blocked.session), blocked.context, blocked.owner, blocked.key, blocked.token
    )


def build_lock_state_view(
    lock: outcomes.LockView, session_ref: Callable[[str], str], shown_max: int
) -> LockState:
    """Convert the state of a key to a response that lists at most `shown_max` holders and waiters each."""
    return LockState(
        lock.key,
        [holder_view(h, session_ref) for h in lock.holders[:shown_max]],
        [build_waiter_view(w, session_ref) for w in lock.waiters[:shown_max]],
        len(lock.waiters) + lock.more_waiters,
        None if lock.closed is None else build_closed_key_view(lock.closed),
        checkpoint_view(lock.checkpoint),
        build_previous_hold_view(lock.previous),
        holder_count=holder_count_if_truncated(len(lock.holders) + lock.more_holders, shown_max),
        generation=_omit_none(lock.generation),
    )


def holder_count_if_truncated(count: int, shown_max: int) -> int | msgspec.UnsetType:
    """Return the `holder_count` response field, which is omitted unless the list of holders is truncated."""
    return count if count > shown_max else msgspec.UNSET


S = TypeVar("S", bound=msgspec.Struct)


def mark_as_local_read(body: S, age_ms: int | None) -> S:
    """Mark a response as a local, possibly stale read.

    `age_ms` is the time since the node last knew that it had applied all committed entries, or None if it never has.
    """
    return msgspec.structs.replace(body, consistency="local", age_ms=age_ms)
