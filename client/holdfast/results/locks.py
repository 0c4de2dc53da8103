"""Result types for the state of locks and of the cluster.

Unknown fields from newer nodes are kept in `raw`. Durations are in seconds; the wire uses milliseconds.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from holdfast import wire
from holdfast.runtime.mistakes import NotACondition
from holdfast.runtime.values import hashable_dataclass

if TYPE_CHECKING:
    from collections.abc import Mapping

    from holdfast.results.closed import Checkpoint, Closure

MS_PER_SECOND = wire.MS_PER_SECOND


@hashable_dataclass
class Previous:
    """The previous hold of a key, and how it ended.

    Attributes:
        token: The token of that hold.
        ended: `released`, `completed`, `expired` or `forced`. After the last two, the work may be half done.
        floor: The fencing token issued by a force-release, which the resource should be given.
        resolved: Whether an operator has checked an unclean end.
        failed: Whether the hold was released after an error, so that its work may be half done.
    """

    token: int
    ended: str
    floor: int | None = None
    resolved: bool = False
    failed: bool = False


@dataclass(frozen=True, slots=True)
class Holder:
    """A current holder of a lock.

    Attributes:
        token: The token of the hold.
        session_ref: A public identifier of the session that does not reveal its secret id.
        owner: The owner name that the client gave.
        mode: `exclusive` or `shared`.
        remaining: Seconds left of the lease.
        limit: The number of permits, for a semaphore.
        context: The note that the lock option `context` describes, if any, and the name of the holding task or thread.
        held: Seconds since the grant, or 0.0 if unknown: on SQL and Redis, a stored hold may lack its time and context.
    """

    token: int
    session_ref: str | None
    owner: str | None
    mode: str
    remaining: float
    limit: int | None = None
    context: str | None = None
    held: float = 0.0


@dataclass(frozen=True, slots=True)
class Waiter:
    """A request that is queued for a lock.

    Attributes:
        session_ref: The public identifier of the waiting session.
        owner: The owner name that the client gave.
        keys: All keys of the request.
        mode: `exclusive` or `shared`.
        remaining_wait: Seconds until the request times out. Its client renews it, so the caller may wait longer.
        limit: The number of permits, for a semaphore.
        context: The note that the lock option `context` describes, if any, and the name of the waiting task or thread.
        waited: Seconds since the request was queued, or 0.0 if unknown, as for `Holder.held`.
    """

    session_ref: str | None
    owner: str | None
    keys: tuple[str, ...]
    mode: str
    remaining_wait: float
    limit: int | None = None
    context: str | None = None
    waited: float = 0.0


@dataclass(frozen=True, slots=True)
class LockInfo(NotACondition):
    """The state of one key. The key is free if it has no holders or waiters and `closed` is None.

    Attributes:
        key: The key.
        holders: The current holders.
        waiters: The waiting requests in queue order, truncated if the queue is long.
        queue_length: The total number of waiting requests.
        raw: The decoded response body.
        closed: Why the key cannot be acquired although it is not held, or None.
        checkpoint: The progress that a holder has stored, or None.
        previous: The last hold that ended, if retained.
        generation: The token that an operator last resolved with `new_idempotency_key`, or None.
    """

    _truth_remedy = "test its `holders`, or call is_locked(key)"

    key: str
    holders: tuple[Holder, ...]
    waiters: tuple[Waiter, ...]
    queue_length: int
    raw: Mapping[str, Any] = field(repr=False, compare=False)
    closed: Closure | None = None
    checkpoint: Checkpoint | None = None
    previous: Previous | None = None
    generation: int | None = None


@dataclass(frozen=True, slots=True)
class LockPage:
    """One page of a lock listing.

    Attributes:
        locks: The locks, sorted by key.
        next: The `after` argument for the next page, or None on the last page.
        raw: The decoded response body.
    """

    locks: tuple[LockInfo, ...]
    next: str | None
    raw: Mapping[str, Any] = field(repr=False, compare=False)


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """One cluster member as the responding node sees it.

    Attributes:
        name: The name of the node.
        http: Its URL for clients.
        raft: Its address for other nodes.
        state: Its state, such as `leader` or `follower`.
        match_index: The highest log index known to be replicated to it, or None if unknown.
    """

    name: str
    http: str | None
    raft: str | None
    state: str
    match_index: int | None


@dataclass(frozen=True, slots=True)
class GrantPause:
    """A pause in which a SQL or Redis store grants no lock, so that live holders can put back the locks that it may have lost.

    Attributes:
        remaining: The seconds until the pause ends.
        reason: Why it has started, for people.
        is_after_loss: Whether there is a sign of a loss. It is false while a new, empty Redis only waits for one.
    """

    remaining: float
    reason: str
    is_after_loss: bool


@dataclass(frozen=True, slots=True)
class ClusterInfo:
    """The cluster status as one node sees it. A SQL or Redis store appears as a cluster of one node.

    Attributes:
        node: The name of the responding node.
        leader: The name of the leader, or None if the node knows none.
        term: The current Raft term.
        nodes: The members of the cluster.
        commit_index: The highest log index known to be committed.
        applied_index: The highest log index that the node has applied.
        cluster_time: The replicated clock that measures leases, in seconds.
        raw: The decoded response body.
        pause: The running pause of a SQL or Redis store's grants, or None.
    """

    node: str
    leader: str | None
    term: int
    nodes: tuple[NodeInfo, ...]
    commit_index: int
    applied_index: int
    cluster_time: float
    raw: Mapping[str, Any] = field(repr=False, compare=False)
    pause: GrantPause | None = None
