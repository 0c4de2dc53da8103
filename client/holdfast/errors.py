"""The client's exceptions, all derived from `HoldfastError`.

A definite refusal (`NotAcquired`, `Refused`, `Unreachable`, `SessionLost`) had no effect and never will. A request that may
have taken effect raises `UnknownOutcome`. The errors after which a later delivery is safe also derive from `TryAgain`.
"""

from __future__ import annotations

from datetime import timedelta
from enum import StrEnum
from typing import TYPE_CHECKING, Any, Final

from holdfast.wire import CHECK_AFTER_MS_MAX, MS_PER_SECOND

if TYPE_CHECKING:
    from holdfast.results.closed import Blocked, Closure
    from holdfast.results.locks import Holder

CHECK_AFTER_SECONDS: Final = 3600.0
"""The default time after which a pending key is looked up again."""


class LossCode(StrEnum):
    """The machine-readable cause of a lost lock.

    Attributes:
        NOT_RENEWED: No renewal succeeded in time, because no node was reachable or the process stalled.
        SESSION_ENDED: The store has ended the session, or has lost the lock for good.
        MAX_HOLD: The hold exceeded `max_hold`.
        NO_PROGRESS: `grant.progress()` was not called within `progress_within`.
        CLOSED: The client was closed while the lock was held, or an asynchronous block was interrupted while its Django
            transaction went on in a thread.
        FORCED: An operator force-released the lock.
        FORKED: This process is a forked child of the holder.
    """

    NOT_RENEWED = "not_renewed"
    SESSION_ENDED = "session_ended"
    MAX_HOLD = "max_hold"
    NO_PROGRESS = "no_progress"
    CLOSED = "closed"
    FORCED = "forced"
    FORKED = "forked"


class HoldfastError(Exception):
    """The base class of all Holdfast errors.

    Catch it to treat every failure of the lock service alike, for example by leaving a message for redelivery.
    """

    def __reduce__(self) -> tuple[Any, ...]:
        # Default unpickling passes only the message. That fails for some subclasses, and hangs a process pool.
        return _unpickle_error, (type(self), self.args, self.__dict__)


def _unpickle_error(
    kind: type[HoldfastError], args: tuple[Any, ...], state: dict[str, Any]
) -> HoldfastError:
    error = kind.__new__(kind, *args)
    error.__dict__.update(state)
    return error


class TryAgain(HoldfastError):
    """The base class of the errors that mean: deliver the message again; that is safe.

    The call had no effect, or a repeated call finds out what it did. Pause before the next delivery, because the cause may
    last until an operator acts.

    The error says nothing of what your own code did before the call. `once` and `payment` keep track of that. Under a plain
    lock, a later call, such as a second lock or `complete`, can raise this error after your block has changed something.

    `LockLost`, `NotEnoughTime` and `fencing.Stale` are not of this class, because they end work that has begun.
    """


class NotAcquired(HoldfastError):
    """The lock was not granted, and this request never will be.

    The subclass gives the cause. `KeyHeld`, `KeyClosed` and `Deadlock` are also kinds of `TryAgain`: deliver the message
    again. `AlreadyDone` and `InDoubt` are not, and `AlreadyDone` alone means that the work is done.

    Attributes:
        keys: The requested keys.
        code: `held` without a wait, `wait_timeout` after one, or the code of another cause.
        holders: The current holders, if known.
        queue_length: The number of waiting requests.
    """

    def __init__(
        self,
        message: str,
        *,
        keys: tuple[str, ...] = (),
        code: str = "held",
        holders: tuple[Holder, ...] = (),
        queue_length: int = 0,
    ) -> None:
        super().__init__(message)
        self.keys: tuple[str, ...] = keys
        self.code: str = code
        self.holders: tuple[Holder, ...] = holders
        self.queue_length: int = queue_length


class KeyHeld(NotAcquired, TryAgain):
    """The key is held, other requests are ahead in its queue, or it was not free before the wait ended.

    Deliver the message again, or retry with a longer wait. The holder may have other work, or may fail, so skip the work
    only if a later run makes up for it, as with a periodic job.

    Spans, the store's records and the reports of `reconcile` name this error `NotAcquired`, as the TypeScript client does.
    """


def name_error_class(kind: type[BaseException]) -> str:
    """Return the name under which an error is recorded. It is the same in every release and language, because users match it."""
    return (NotAcquired if kind is KeyHeld else kind).__name__


class AlreadyDone(NotAcquired):
    """The work for this key was already completed. Use the stored result instead of repeating the work.

    An error that was rebuilt from its message alone, as from Celery's JSON results, lacks the attributes below.

    Attributes:
        closed: The key's done record.
        result: The stored result. It is a final error of `once` if `closed.error` is set.
        remaining: Seconds until the result expires.
    """

    def __init__(
        self, message: str, *, keys: tuple[str, ...] = (), closed: Closure | None = None
    ) -> None:
        super().__init__(message, keys=keys, code="already_done")
        if closed is not None:  # a default for `result` would pass for the stored one
            self.closed: Closure = closed
            self.result: str = closed.result or ""
            self.remaining: float = closed.remaining or 0.0


class InDoubt(NotAcquired):
    """The key's previous hold ended uncleanly, and its work must be checked before the next grant.

    Find out what that holder did, then `resolve` the key. An acquire with `require_clean` raises this too.

    Attributes:
        closed: The record of the unclean end, with the `token` of that hold, if known.
    """

    def __init__(
        self, message: str, *, keys: tuple[str, ...] = (), closed: Closure | None = None
    ) -> None:
        super().__init__(message, keys=keys, code="in_doubt")
        self.closed: Closure | None = closed


class KeyClosed(NotAcquired, TryAgain):
    """The key is free, but temporarily closed after an unclean end. Retry later, or wait longer.

    An error that was rebuilt from its message alone, as from Celery's JSON results, lacks the attributes below.

    Attributes:
        closed: The record of the unclean end.
        remaining: Seconds until the key reopens.
    """

    def __init__(
        self, message: str, *, keys: tuple[str, ...] = (), closed: Closure | None = None
    ) -> None:
        super().__init__(message, keys=keys, code="closed")
        if closed is not None:
            self.closed: Closure = closed
            self.remaining: float = closed.remaining or 0.0


class Deadlock(NotAcquired, TryAgain):
    """Waiting for the lock would create a cycle of tasks that wait for each other.

    Release this task's locks and retry. To prevent it, acquire all keys in one call, or always in the same order.

    Only a cluster and `memory://` look for cycles, for up to 10,000 steps. They miss one in which a task awaits another task or
    uses two clients, or that includes a semaphore with several permits, or a lock with its own `ttl`, `max_hold` or
    `progress_within`.

    Attributes:
        cycle: The tasks in the cycle, starting with this one.
    """

    def __init__(
        self, message: str, *, keys: tuple[str, ...] = (), cycle: tuple[Blocked, ...] = ()
    ) -> None:
        super().__init__(message, keys=keys, code="deadlock")
        self.cycle: tuple[Blocked, ...] = cycle


class LockLost(HoldfastError):
    """The lock was lost while its block ran, and another holder may have it now.

    An asynchronous block was cancelled, unless only its release revealed the loss; a blocking one kept running. Make no
    further changes, and rely on fencing for writes in flight. Deliver the message again: its work may be unfinished, and
    the next holder may have another message. But if `is_committed` is true, do not repeat the work.

    Attributes:
        keys: The keys that were held.
        token: The token of the lost hold.
        reason: A description of the cause.
        code: The machine-readable cause.
        is_committed: Whether a Django transaction has committed after the loss. Its rows are stored, and its `on_commit`
            callbacks have run, so a retry would repeat them. False does not rule out other effects, such as earlier commits.
    """

    def __init__(
        self,
        message: str,
        *,
        keys: tuple[str, ...] = (),
        token: int = 0,
        reason: str = "",
        code: LossCode = LossCode.SESSION_ENDED,
        is_committed: bool = False,
    ) -> None:
        super().__init__(message)
        self.keys: tuple[str, ...] = keys
        self.token: int = token
        self.reason: str = reason
        self.code: LossCode = code
        self.is_committed: bool = is_committed


class NotEnoughTime(HoldfastError):
    """The guarded work was not started, because it might outlast the lock. Retry later, or use a longer `ttl`.

    Attributes:
        needed: Seconds that the work may take.
        remaining: Seconds for which the lock was certainly held.
    """

    def __init__(self, message: str, *, needed: float = 0.0, remaining: float = 0.0) -> None:
        super().__init__(message)
        self.needed: float = needed
        self.remaining: float = remaining


class SessionLost(TryAgain):
    """The session ended repeatedly during an acquire. No lock is held, so it is safe to retry."""


class Unreachable(TryAgain):
    """No node accepted the request in time, and it had no effect.

    Check the endpoints and `holdfast status`, and retry later.

    A call gives up before its `timeout` if the store reports a lasting fault, such as a full disk, or has never responded to this
    client and seems to have a wrong address or configuration. A refused connection counts as that only on a cluster, and only
    for a call without a `wait`.
    """

    may_be_starting: bool = False
    """Whether the cause could be a cluster that is still starting."""
    is_tls_failure: bool = False
    """Whether a server answered, but TLS failed: check the scheme and the certificates."""
    is_disk_full: bool = False
    """Whether the store has refused the request because its disk is full."""


class UnknownOutcome(TryAgain):
    """The request was sent and may have taken effect, but no definite response arrived.

    After an acquire, do not start the work. The client withdraws the request in the background, and any lock that it got
    ends with the session at the latest.
    """


class Refused(HoldfastError):
    """The request was rejected without effect, for a reason other than lock contention.

    Attributes:
        code: The error code, a value of `holdfast.wire.Code`.
        detail: The explanation from the node or store.
        status: The HTTP status that corresponds to the error.
    """

    def __init__(self, message: str, *, code: str = "", detail: str = "", status: int = 0) -> None:
        super().__init__(message)
        self.code: str = code
        self.detail: str = detail
        self.status: int = status


class BadRequest(Refused):
    """The request is invalid, and would fail again unless corrected.

    Attributes:
        field: The name of the invalid field, if known.
    """

    def __init__(
        self,
        message: str,
        *,
        code: str = "bad_request",
        detail: str = "",
        status: int = 400,
        field: str | None = None,
    ) -> None:
        super().__init__(message, code=code, detail=detail, status=status)
        self.field: str | None = field


class PayloadMismatch(Refused):
    """The key of a `once` handler was first used with different arguments.

    The handler did not run, and a retry fails again. If a deploy changed the parameters, use the `renamed` or `payload` option of
    `once`. Do not switch to a new key, because the work could then happen twice.
    """


class ClusterReplaced(Refused, TryAgain):
    """The cluster lacks the records of another one that a client has used, so it refuses `once` and `payment`.

    Nothing has run. Leave the message for redelivery: calls succeed again once an operator has brought the records back or
    accepted their loss. If only this process is refused, as a stray, correct its endpoints or restart it.

    The clients of a process share the remembered id of their cluster if their endpoints and token are equal, except between
    pytest tests, and for `http://` on loopback without a token.
    """


class RecordsLost(Refused, TryAgain):
    """The store has lost records, as in a restore, and the handler has no lookup that could tell whether its work is done.

    Nothing has run. Leave the message for redelivery: calls succeed again once an operator has run `holdfast verification end`.
    A handler with `recover` and `verify=True`, or a payment with `find`, is never refused in this way.
    """


class Sealed(Refused, TryAgain):
    """The store grants nothing, because its locks and records move to another store, or have not fully arrived from one.

    Nothing has run. Leave the message for redelivery. The error names the other store: connect the workers to the target of the
    move, which grants once `holdfast move` has finished.
    """


class Pending(HoldfastError):
    """The provider has accepted the work, and will decide later. Raise it in a `once` handler, or in `recover`.

    While the key is pending, duplicate calls run `recover` but never the handler. The caller gets this exception too.

    Args:
        message: A description for the caller.
        check_after: Seconds until the key counts as in doubt and `reconcile` asks the provider again; at most a year.

    Attributes:
        check_after: That time in seconds.
        key: The pending key, once the store has recorded it.

    Raises:
        ValueError: `check_after` is negative or too long.
    """

    def __init__(
        self,
        message: str = "the provider has accepted the work, and will decide later",
        *,
        check_after: float | timedelta = CHECK_AFTER_SECONDS,
    ) -> None:
        super().__init__(message)
        seconds = check_after.total_seconds() if isinstance(check_after, timedelta) else check_after
        if not 0 <= seconds <= CHECK_AFTER_MS_MAX / MS_PER_SECOND:
            raise ValueError(f"check_after must be 0 seconds to a year, not {check_after!r}")
        self.check_after: float = float(seconds)
        self.key: str | None = None


class ResultNotStorable(HoldfastError):
    """What a `once` handler or `recover` has returned does not show that the work has happened, so the key is not done.

    The value has an iterator, an awaitable, a future or a function, or is an unsupported object from `recover`.
    """


class ResultNotReadable(HoldfastError):
    """The work of a `once` handler is done, but its result could not be stored, or `closed.result` does not fit its annotation."""

    def __init__(self, message: str, *, closed: Closure | None = None) -> None:
        super().__init__(message)
        self.closed: Closure | None = closed


class NotAllowed(Refused):
    """The credential is missing or unknown, or lacks the permission for this request."""


class LimitReached(Refused, TryAgain):
    """A limit or quota of the cluster was reached. Reduce the load, or retry later.

    Attributes:
        limit: The name of the limit.
        retry_after: Seconds to wait before a retry, for a rate limit.
    """

    def __init__(
        self,
        message: str,
        *,
        code: str = "limit_reached",
        detail: str = "",
        status: int = 429,
        limit: str | None = None,
        retry_after: float | None = None,
    ) -> None:
        super().__init__(message, code=code, detail=detail, status=status)
        self.limit: str | None = limit
        self.retry_after: float | None = retry_after


class NoLongerKept(Refused):
    """The requested events were dropped from the event log. Read the current state again, and watch from now.

    Attributes:
        first_revision: The oldest revision that is retained.
    """

    def __init__(
        self,
        message: str,
        *,
        code: str = "no_longer_kept",
        detail: str = "",
        status: int = 410,
        first_revision: int = 0,
    ) -> None:
        super().__init__(message, code=code, detail=detail, status=status)
        self.first_revision: int = first_revision


class ClientClosed(HoldfastError):
    """The client was used after it was closed. Create a new client."""


class Unsuitable(HoldfastError):
    """The store lacks a required guarantee or feature. The request had no effect.

    The store may not meet `require`, may not support the call, or may be configured unsafely, such as a Redis that evicts
    keys. The message says what to change.
    """
