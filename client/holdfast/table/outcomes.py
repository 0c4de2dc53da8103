"""The outcomes of lock table operations, as immutable values.

Every operation gets exactly one final outcome, at its origin. An acquire that waits gets `Queued` first, and its final outcome
when the wait ends.
"""

from __future__ import annotations

from typing import Final, Literal

from holdfast.table.containers.values import ImmutableRecord
from holdfast.table.portable import ImportOutcome, MoveState
from holdfast.wire import NO_ATTEMPT_DETAILS, UNSTATED_FORMAT_LEVEL, AttemptDetails, DoubtView

Ended = Literal["released", "completed", "expired", "forced"]
"""How a hold ended. `released` and `completed` are clean; after `expired` or `forced` the work may be half done."""

UNCLEAN: Final[frozenset[Ended]] = frozenset({"expired", "forced"})

StoredClosedBy = Literal["delay", "in_doubt", "done"]
ClosedBy = Literal["delay", "in_doubt", "pending", "done", "declined"]
"""Why a key is closed, in views. `pending` is stored as `in_doubt`, and `declined` as `done`."""


class Previous(ImmutableRecord, frozen=True, gc=False):
    """The record of how the previous hold of a key ended.

    `floor` is the token issued by a force-release. `resolved` means that an operator has checked an unclean end. `failed` means
    that the holder released with its work unfinished. `unclean`, unless None, overrides what `ended` implies.
    """

    token: int
    ended: Ended
    floor: int | None = None
    resolved: bool = False
    failed: bool = False
    unclean: bool | None = None


def is_unresolved_unclean_end(end: Previous) -> bool:
    """Return whether a hold ended uncleanly, and no operator has resolved that."""
    return not end.resolved and (end.ended in UNCLEAN if end.unclean is None else end.unclean)


class StoredCheckpoint(ImmutableRecord, frozen=True, gc=False):
    """A stored checkpoint: the token that wrote it, its value, and its number (0 if none was given)."""

    token: int
    value: str
    number: int = 0


class ClosedView(ImmutableRecord, frozen=True, gc=False):
    """A view of a key that is not held but cannot be granted, because it is delayed, in doubt or done.

    `remaining_ms` is None if the key stays blocked until it is resolved. `result` is set for a done key. For other keys, the fields
    after `result` describe the lock that first blocked the key. A refusal omits those fields.
    """

    key: str
    by: ClosedBy
    token: int
    ended: Ended
    remaining_ms: int | None
    result: str | None = None
    owner: str | None = None
    context: str | None = None
    ended_wall_ms: int | None = None
    doubt: DoubtView | None = None


class DeadlockEdge(ImmutableRecord, frozen=True, gc=False):
    """One edge of a deadlock cycle: a task that waits for `key`.

    The next task in the cycle holds the key with `token` or, if `token` is None, is queued ahead.
    """

    session: str
    context: str | None
    owner: str | None
    key: str
    token: int | None


class Holder(ImmutableRecord, frozen=True, gc=False):
    """A read-only view of a hold. `session` is a secret, which the HTTP layer replaces with a `session_ref`."""

    token: int
    session: str
    owner: str | None
    mode: str
    remaining_ms: int
    limit: int | None = None
    context: str | None = None
    held_ms: int = 0
    """Milliseconds of cluster time since the grant."""


class DetailedHolder(ImmutableRecord, frozen=True, gc=False):
    """A holder with all its keys and the length of its lease. Stored refusals contain a `Holder`, so that has neither."""

    holder: Holder
    keys: tuple[str, ...]
    ttl_ms: int


class WaiterView(ImmutableRecord, frozen=True, gc=False):
    """A read-only view of a queued acquire request."""

    session: str
    owner: str | None
    keys: tuple[str, ...]
    mode: str
    remaining_wait_ms: int
    limit: int | None = None
    context: str | None = None
    waited_ms: int = 0


class LockView(ImmutableRecord, frozen=True, gc=False):
    """A read-only view of one key: its holders, waiters, closure, checkpoint and previous hold.

    `more_holders` and `more_waiters` count those omitted from the lists.
    """

    key: str
    holders: tuple[Holder, ...]
    waiters: tuple[WaiterView, ...]
    closed: ClosedView | None = None
    checkpoint: StoredCheckpoint | None = None
    previous: Previous | None = None
    more_holders: int = 0
    more_waiters: int = 0
    generation: int | None = None


class Blocker(ImmutableRecord, frozen=True, gc=False):
    """A hold that blocks a waiter, and the key on which they conflict."""

    key: str
    token: int
    session: str
    owner: str | None
    context: str | None


class Explanation(ImmutableRecord, frozen=True, gc=False):
    """A diagnosis of one key: its state and the holds that block each waiter.

    `blockers` is parallel to `lock.waiters`.
    """

    lock: LockView
    blockers: tuple[tuple[Blocker, ...], ...]


class SessionOpened(ImmutableRecord, frozen=True, gc=False):
    """The outcome of opening a session."""

    session: str
    ttl_ms: int
    remaining_ms: int
    created: bool  # False if the session was already open with the same TTL
    cluster_id: str | None = None
    format_level: int = UNSTATED_FORMAT_LEVEL


class Renewed(ImmutableRecord, frozen=True, gc=False):
    """The outcome of renewing a lease. `forced` lists force-released tokens until the client releases them."""

    remaining_ms: int
    forced: tuple[int, ...] = ()
    cluster_id: str | None = None
    format_level: int = UNSTATED_FORMAT_LEVEL


class Closed(ImmutableRecord, frozen=True, gc=False):
    """The outcome of closing a session, with the tokens that it released."""

    released: tuple[int, ...]


class Granted(ImmutableRecord, frozen=True, gc=False):
    """The outcome of a successful acquire.

    `fence` is the token for an exclusive lock, and None for a semaphore. For a shared lock it is, for each key, the token of the
    holder that began the sharing. `previous` and `checkpoints` are parallel to `keys`; `checkpoints` is empty if no key has one.
    Records of previous holders with tokens up to `previous_horizon` may have been evicted.
    """

    token: int
    fence: int | tuple[int, ...] | None
    keys: tuple[str, ...]
    mode: str
    session: str
    remaining_ms: int
    previous: tuple[Previous | None, ...]
    previous_horizon: int
    checkpoints: tuple[StoredCheckpoint | None, ...] = ()
    limit: int | None = None
    attempt: AttemptDetails = NO_ATTEMPT_DETAILS


class Queued(ImmutableRecord, frozen=True, gc=False):
    """The interim outcome of an acquire that must wait, with its zero-based position in its longest queue."""

    position: int


class Released(ImmutableRecord, frozen=True, gc=False):
    """The outcome of a successful release."""

    token: int


class Completed(ImmutableRecord, frozen=True, gc=False):
    """The outcome of completing a hold, with the remaining retention time of the result (0 if already dropped)."""

    token: int
    remaining_ms: int


class Checkpointed(ImmutableRecord, frozen=True, gc=False):
    """The outcome of storing a checkpoint."""

    token: int


class Marked(ImmutableRecord, frozen=True, gc=False):
    """The confirmation that a `MarkAttempt` operation has recorded the progress of a `once` attempt."""

    token: int


class ForceReleased(ImmutableRecord, frozen=True, gc=False):
    """The outcome of a force-release. `floor` is a fencing token above all ended holds and below all future grants.

    `other_keys` are the further keys of those holds, sorted. With `is_repeat`, an earlier request has ended the hold.
    """

    tokens: tuple[int, ...]
    floor: int
    other_keys: tuple[str, ...] = ()
    is_repeat: bool = False


class Resolved(ImmutableRecord, frozen=True, gc=False):
    """The outcome of resolving a key. `resolved` is False if the given token had not closed the key."""

    resolved: bool


class VerificationChanged(ImmutableRecord, frozen=True, gc=False):
    """The outcome of starting or ending a verification period."""


class Imported(ImmutableRecord, frozen=True, gc=False):
    """The outcome of an import: what happened to each record. All future fencing tokens will exceed `floor`."""

    outcomes: tuple[ImportOutcome, ...]
    floor: int


class MoveInForce(ImmutableRecord, frozen=True, gc=False):
    """The outcome of a `ChangeMove`: the state of the move afterwards, whether or not it was changed."""

    move: MoveState | None


class Cancelled(ImmutableRecord, frozen=True, gc=False):
    """The outcome of cancelling an acquire. `released` is the token of the hold that this ended, if any."""

    released: int | None


class Withdrawn(ImmutableRecord, frozen=True, gc=False):
    """The outcome of removing a disconnected caller's waiter, sent to both the `Withdraw` and the waiter."""

    removed: bool


class Passed(ImmutableRecord, frozen=True, gc=False):
    """The outcome of a read barrier: all earlier operations have been applied."""


class Applied(ImmutableRecord, frozen=True, gc=False):
    """The outcome of a successful operation of the Redis port, or of a `ConfirmBackup`."""


class Detached(ImmutableRecord, frozen=True, gc=False):
    """The final outcome for a waiting caller whose request was taken over by a retry with the same request id.

    The first caller does not learn whether the lock is granted.
    """


class Refused(ImmutableRecord, frozen=True, gc=False):
    """The outcome of an operation that was rejected and will never take effect.

    `code` is a wire `Code` value. `more_holders` counts the holders omitted from `holders`.
    """

    code: str
    detail: str
    field: str | None = None
    limit: str | None = None
    ended: str | None = None
    holders: tuple[Holder, ...] = ()
    queue_length: int = 0
    closed: ClosedView | None = None
    cycle: tuple[DeadlockEdge, ...] = ()
    more_holders: int = 0


class Overloaded(Refused, frozen=True, gc=False):
    """A refusal of one try only, by an overloaded node or during the cleanup of a crowded key. Retry after `retry_after_ms`."""

    retry_after_ms: int = 0


TableOutcome = (
    SessionOpened
    | Renewed
    | Closed
    | Granted
    | Queued
    | Released
    | Completed
    | Checkpointed
    | Marked
    | ForceReleased
    | Resolved
    | VerificationChanged
    | Imported
    | MoveInForce
    | Cancelled
    | Withdrawn
    | Passed
    | Applied
    | Detached
    | Refused
)
