"""All errors that the client raises on purpose: one tree, under `HoldfastError`.

Rule: an outcome is of one of three kinds. A success raises nothing. A definite refusal (`NotAcquired`, `Refused`, `Unreachable`,
`SessionLost`) took no effect and never will. `UnknownOutcome` is a type of its own. Each docstring says what the caller should
do.
"""

from __future__ import annotations

from enum import StrEnum
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from holdfast.results.closed import Blocked, Closure
    from holdfast.results.locks import Holder


class LossCode(StrEnum):
    """Why a lock was lost, for programs; `reason` says it in words."""

    NOT_RENEWED = "not_renewed"  # no renewal was acknowledged in time: no node could be reached, or this process was stopped
    SESSION_ENDED = "session_ended"  # the cluster says that the session is over
    MAX_HOLD = "max_hold"  # the body took longer than `max_hold`
    NO_PROGRESS = "no_progress"  # `grant.progress()` was not called for `progress_within` seconds
    CLOSED = "closed"  # the client was closed while the body ran
    FORCED = "forced"  # an operator ended the hold
    FORKED = "forked"  # this process is a child of the one that holds the lock


class HoldfastError(Exception):
    """The root. Catch it if every failure of the lock service means the same: leave the message in the queue, which delivers it
    again."""

    def __reduce__(self) -> tuple[Any, ...]:
        # Python would call the class again with the message alone. A pool of processes hangs for ever on an error that fails so.
        return _arrived, (type(self), self.args, self.__dict__)


def _arrived(
    kind: type[HoldfastError], args: tuple[Any, ...], state: dict[str, Any]
) -> HoldfastError:
    error = kind.__new__(kind, *args)
    error.__dict__.update(state)
    return error


class NotAcquired(HoldfastError):
    """The lock was not granted, and this request never will be. Leave the work to the `holders`, or wait longer.

    `code`: `held` (did not wait), `wait_timeout` (the wait ended without a grant). Other refusals have classes of their own:
    `AlreadyDone`, `InDoubt`, `KeyClosed`, `Deadlock`.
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


class AlreadyDone(NotAcquired):
    """The work of this key was completed, with `result`: do not do it again, and use the result. The cluster stores it for
    another `remaining` seconds."""

    def __init__(self, message: str, *, keys: tuple[str, ...] = (), closed: Closure) -> None:
        super().__init__(message, keys=keys, code="already_done")
        self.closed: Closure = closed
        self.result: str = closed.result or ""
        self.remaining: float = closed.remaining or 0.0


class InDoubt(NotAcquired):
    """The last hold ended uncleanly, and it (or this request, with `require_clean`) requires a check before the next grant. Find
    out what that holder has done (`closed.token` names its hold), then `resolve` the key; or leave the message."""

    def __init__(
        self, message: str, *, keys: tuple[str, ...] = (), closed: Closure | None = None
    ) -> None:
        super().__init__(message, keys=keys, code="in_doubt")
        self.closed: Closure | None = closed


class KeyClosed(NotAcquired):
    """The key is free, but stays closed for another `remaining` seconds after an unclean end. Leave the message, or wait
    longer."""

    def __init__(self, message: str, *, keys: tuple[str, ...] = (), closed: Closure) -> None:
        super().__init__(message, keys=keys, code="closed")
        self.closed: Closure = closed
        self.remaining: float = closed.remaining or 0.0


class Deadlock(NotAcquired):
    """Waiting would have closed a circle of tasks that wait for each other: `cycle`, beginning with this one. Release what this
    task holds, and begin again; better, ask for all the keys in one call, or always in the same order."""

    def __init__(
        self, message: str, *, keys: tuple[str, ...] = (), cycle: tuple[Blocked, ...] = ()
    ) -> None:
        super().__init__(message, keys=keys, code="deadlock")
        self.cycle: tuple[Blocked, ...] = cycle


class LockLost(HoldfastError):
    """The lock ended while the body ran (it was cancelled; in the blocking API it continued). Another holder may have the lock by
    now: stop, change nothing more, and let the fence decide about writes that are under way."""

    def __init__(
        self,
        message: str,
        *,
        keys: tuple[str, ...] = (),
        token: int = 0,
        reason: str = "",
        code: LossCode = LossCode.SESSION_ENDED,
    ) -> None:
        super().__init__(message)
        self.keys: tuple[str, ...] = keys
        self.token: int = token
        self.reason: str = reason
        self.code: LossCode = code


class NotEnoughTime(HoldfastError):
    """The work might not end within the hold, so it was not started. Nothing happened: release the lock and leave the message, or
    take the lock with a longer `ttl`. `needed` and `remaining` are seconds."""

    def __init__(self, message: str, *, needed: float = 0.0, remaining: float = 0.0) -> None:
        super().__init__(message)
        self.needed: float = needed
        self.remaining: float = remaining


class SessionLost(HoldfastError):
    """The session ended repeatedly while the call was under way. Nothing is held: try again."""


class Unreachable(HoldfastError):
    """No node could take the request within the time allowed, and it took no effect. Try again later; look at the
    endpoints and at the cluster (`holdfast status`)."""

    _may_come = False  # no node responds: a cluster that is starting looks like that


class UnknownOutcome(HoldfastError):
    """The request may have taken effect: it was sent, and its outcome is still unknown. Do not do the work. The client withdraws
    the request in the background; a lock that it may have acquired ends with the session at the latest."""


class Refused(HoldfastError):
    """A definite refusal that is not about who holds the lock; it took no effect. `code` says what to do (see
    `holdfast.wire.Code`)."""

    def __init__(self, message: str, *, code: str = "", detail: str = "", status: int = 0) -> None:
        super().__init__(message)
        self.code: str = code
        self.detail: str = detail
        self.status: int = status


class BadRequest(Refused):
    """The request itself is wrong: correct `field`. The same request would fail again."""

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
    """The key of a `once` function was first used with different arguments. The body did not run, and a retry fails again: reject
    the message, or give the new request its own key."""


class ResultNotStorable(HoldfastError):
    """The body of a `once` function ran, but its result is too large or of an unsupported type. The key is in doubt."""


class ResultNotReadable(HoldfastError):
    """The work of a `once` function is done, but the stored `closed.result` does not fit its return annotation."""

    def __init__(self, message: str, *, closed: Closure | None = None) -> None:
        super().__init__(message)
        self.closed: Closure | None = closed


class NotAllowed(Refused):
    """The credential is missing, unknown, or lacks the right: correct the credential, or get the right."""


class LimitReached(Refused):
    """A named limit of the cluster is reached: do less at once, or try again later; of a rate, after `retry_after` seconds."""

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
    """Events before the oldest that the cluster keeps (`first_revision`) were asked for: some that you have not seen are gone. Read
    the present state anew, and watch from now on."""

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
    """The client was closed: its session is over. Make a new client."""


class Unsuitable(HoldfastError):
    """The store of this address guarantees less than `require` demands, does not support the call (shared locks in SQL, `once`
    in Redis), or is configured so that its guarantees do not hold (a Redis that may evict locks). It took no effect. The
    message says what to change: the store, the requirement, or the server's setting."""
