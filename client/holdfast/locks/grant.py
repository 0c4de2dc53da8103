"""The grant of a lock: its keys, its fencing token and its remaining safe time.

`remaining()` never exceeds what the lease and the hold's time limits allow. It is 0.0 after a release or loss, and in a
forked child. A grant may be read from any thread, and does no I/O.
"""

from __future__ import annotations

import contextvars
from typing import TYPE_CHECKING, Final, NoReturn, cast

from holdfast.errors import LossCode, NotEnoughTime
from holdfast.locks.sessions.hold import ClientHold, Hooks
from holdfast.locks.sessions.lease import MARGIN_FRACTION, MARGIN_SECONDS, RENEW_FRACTION
from holdfast.protocol.key_twins import list_printed_keys
from holdfast.runtime.durations import Duration, to_seconds

if TYPE_CHECKING:
    from collections.abc import Mapping

    from holdfast.locks.sessions.hold import HoldSession
    from holdfast.locks.sessions.lease import HoldTimeLimit, Lease
    from holdfast.results.closed import Checkpoint
    from holdfast.results.locks import Previous
    from holdfast.runtime.clock import Clock

NOT_PICKLABLE_MESSAGE: Final = (
    "a held lock cannot be pickled and stays in the process that holds it; pass `grant.fence`, and keep the block open while the "
    "other process works"
)


class Grant:
    """A hold on one or more keys. Only the client creates grants."""

    __slots__ = (
        "_hold",
        "checkpoint_by_key",
        "fences",
        "keys",
        "limit",
        "mode",
        "previous_by_key",
        "previous_horizon",
        "token",
    )

    _hold: ClientHold
    token: int
    """The number of this grant, greater than that of every earlier grant in the cluster."""
    fences: Mapping[str, int]
    """The fencing token of each key; empty for a semaphore."""
    keys: tuple[str, ...]
    """The held keys, as the cluster reported them."""
    mode: str
    """The lock mode, `"exclusive"` or `"shared"`."""
    previous_by_key: Mapping[str, Previous | None]
    """How the previous hold of each key ended, or None if none is known."""
    previous_horizon: int
    """The token up to which records of previous holds may have been dropped."""
    checkpoint_by_key: Mapping[str, Checkpoint | None]
    """The checkpoint that each key had when it was granted, or None."""
    limit: int | None
    """The number of permits of a semaphore, or None for other locks."""

    def __init__(
        self,
        *,
        token: int,
        fences: Mapping[str, int],
        keys: tuple[str, ...],
        mode: str,
        previous_by_key: Mapping[str, Previous | None],
        previous_horizon: int,
        checkpoint_by_key: Mapping[str, Checkpoint | None],
        limit: int | None,
        lease: Lease,
        bound: HoldTimeLimit | None,
        clock: Clock,
        holder: object,
        hooks: Hooks,
    ) -> None:
        from holdfast.results.granted import GrantResponse  # too slow for `import holdfast`

        # This hold belongs to no client.
        hold = ClientHold(cast("HoldSession", None), lease, clock, holder)
        hold.response = GrantResponse(
            sent_at=0.0,
            remaining=0.0,
            token=token,
            fences=fences,
            keys=keys,
            mode=mode,
            previous_by_key=previous_by_key,
            previous_horizon=previous_horizon,
            checkpoint_by_key=checkpoint_by_key,
            limit=limit,
        )
        hold.token, hold.time_limit, hold.hooks = token, bound, hooks
        hold.grant = self
        wrap_hold(self, hold)
        hold.accept()
        hold.deliver()

    @property
    def fence(self) -> int | None:
        """The fencing token to pass to the resource, which rejects any token below the highest that it has seen.

        It equals `token` for an exclusive lock, and concurrent readers share one. It is None for a semaphore, and for
        shared keys with different `fences`.
        """
        printed = list_printed_keys(self.keys)
        distinct = {fence for key, fence in self.fences.items() if key in printed}
        return distinct.pop() if len(distinct) == 1 else None

    @property
    def key(self) -> str:
        """The held key, or the first of several."""
        return self.keys[0]

    @property
    def previous(self) -> Previous | None:
        """The most recent earlier hold of any of the keys. If it failed or ended uncleanly, work may be half done."""
        known = [each for each in self.previous_by_key.values() if each is not None]
        return max(known, key=lambda each: each.token, default=None)

    @property
    def idempotency_key(self) -> str:
        """The UUID to send to a payment provider from a `once` or `payment` handler; the same in every attempt.

        It changes only if an operator reopens the key with `new_idempotency_key`.

        Raises:
            AttributeError: The grant belongs to an ordinary lock, whose key may serve many payments.
        """
        from holdfast.protocol.idempotency import derive_attempt_key

        if not self._hold.is_attempt:
            raise AttributeError(
                "only the grant of a `once` handler has an idempotency_key; use holdfast.fencing.idempotency"
            )
        # Equal to the field in a node's grant. The other stores do not send that field.
        return derive_attempt_key(self.key, self._hold.response.attempt.generation)

    def mark_failed(self) -> None:
        """Record the hold as failed when it is released, as if its block had raised an exception."""
        self._hold.mark_failed()

    def fence_for(self, key: str | None = None) -> int:
        """Return the fencing token of a key, for code that requires one.

        Args:
            key: A held key. None means the first.

        Returns:
            The token to pass to the resource.

        Raises:
            KeyError: This grant does not hold the key.
            TypeError: The grant is a semaphore permit, which has no fence.
        """
        key = self.key if key is None else key
        if key not in self.keys:
            raise KeyError(key)
        if key not in self.fences:
            raise TypeError("a semaphore has no fence")
        return self.fences[key]

    def checkpoint_of(self, key: str) -> Checkpoint | None:
        """Return the checkpoint that an earlier holder left for a key.

        Args:
            key: A held key.

        Returns:
            The checkpoint with its token, or None if there is none or the work was finished.

        Raises:
            KeyError: This grant does not hold the key.
        """
        return self.checkpoint_by_key[key]

    @property
    def previous_checkpoint(self) -> Checkpoint | None:
        """The newest checkpoint that an earlier holder left for any of the keys, or None."""
        known = [each for each in self.checkpoint_by_key.values() if each is not None]
        return max(known, key=lambda each: each.token, default=None)

    def remaining(self) -> float:
        """Return the seconds for which the lock is certainly still held.

        Each renewal raises the value, up to the limits of `max_hold` and `progress_within`. Time in system suspend counts.

        Returns:
            A lower bound in seconds. It is 0.0 if the hold is uncertain or over, and in a forked child.
        """
        return self._hold.remaining()

    @property
    def renewals_failed(self) -> int:
        """The number of failed tries to renew the lease since the last successful renewal."""
        return self._hold.lease.renewals_failed

    def safe_for(self, seconds: Duration) -> bool:
        """Check whether work can finish within the hold even without another renewal.

        Args:
            seconds: The longest that the work can take, such as the timeout of an irreversible call.

        Returns:
            True if the lock is certainly held for longer than `seconds`.
        """
        return self.remaining() > to_seconds(seconds)

    def guard(self, seconds: Duration) -> Guard:
        """Refuse to start a call that might outlast the hold.

        Use it as `with grant.guard(5): provider.capture(timeout=5)`, or call it alone as a check. While renewals succeed, a
        guard of up to 60 % of the TTL always passes.

        Args:
            seconds: The timeout of the guarded call.

        Returns:
            A context manager that raises `LockLost` on exit if the lock was lost meanwhile.

        Raises:
            NotEnoughTime: The lock is not certainly held for `seconds`.
            ValueError: `seconds` is negative.
        """
        return Guard(self, to_seconds(seconds))

    def progress(self) -> None:
        """Report progress, which restarts the `progress_within` timer. Safe from any thread.

        Raises:
            LockLost: The lock is lost, so the work must stop.
        """
        self._hold.record_progress()
        self._hold.raise_if_lost()

    @property
    def is_lost(self) -> bool:
        """Whether the hold has ended, or may have ended, without a release."""
        return self._hold.find_loss() is not None

    @property
    def lost_reason(self) -> str | None:
        """A description of why the lock was lost, or None if it is held or was released."""
        loss = self._hold.find_loss()
        return None if loss is None else loss[1]

    @property
    def lost_code(self) -> LossCode | None:
        """The machine-readable cause of the lock's loss, or None if it is held or was released."""
        loss = self._hold.find_loss()
        return None if loss is None else loss[0]

    def __reduce__(self) -> NoReturn:
        raise TypeError(NOT_PICKLABLE_MESSAGE)

    def __repr__(self) -> str:
        # Keys may be personal data: they are left out.
        state = "lost" if self.is_lost else "held" if self._hold.is_active else "released"
        return f"<Grant token={self.token} keys={len(self.keys)} {state} remaining={self.remaining():.3f}s>"


running_grant: Final[contextvars.ContextVar[Grant | None]] = contextvars.ContextVar(
    "holdfast grant", default=None
)
"""The grant under which the innermost decorated function runs."""


def current_grant() -> Grant:
    """Return the grant of the innermost running `once` or `locked` function.

    Returns:
        The grant, with its fencing token.

    Raises:
        LookupError: No such function is running.
    """
    grant = running_grant.get()
    if grant is None:
        raise LookupError(
            "current_grant() must be called inside a function decorated with `locked` or `once`"
        )
    return grant


def wrap_hold(grant: Grant, hold: ClientHold) -> None:
    """Fill in `grant` from the acquired lock `hold`. The client bypasses the constructor, because keyword arguments are slow."""
    response = hold.response
    grant._hold = hold  # noqa: SLF001 - the constructor
    grant.token = response.token
    grant.fences = response.fences
    grant.keys = response.keys
    grant.mode = response.mode
    grant.previous_by_key = response.previous_by_key
    grant.previous_horizon = response.previous_horizon
    grant.checkpoint_by_key = response.checkpoint_by_key
    grant.limit = response.limit


def copy_grant(grant: Grant, source: Grant) -> None:
    """Fill in `grant` as a further grant of the lock of `source`, with the keys that this may have borrowed."""
    for name in Grant.__slots__:
        setattr(grant, name, getattr(source, name))


def detach_from_hold(grant: Grant) -> None:
    """Make `grant` a released one, although its lock stays held for other uses."""
    grant._hold = hold_of(grant).build_released_copy()  # noqa: SLF001 - its fields stay as they are


def hold_of(grant: Grant) -> ClientHold:
    """Return the client's internal state of the lock that `grant` represents."""
    return grant._hold  # noqa: SLF001 - the one accessor


class Guard:
    """A context manager that is entered only if the lock is certainly held long enough. `Grant.guard` creates it."""

    def __init__(self, grant: Grant, seconds: float) -> None:
        if not seconds >= 0:
            raise ValueError(f"guard needs a number of seconds, 0 or more, not {seconds!r}")
        self._grant = grant
        self._seconds = seconds
        self._check_remaining_time()

    def __enter__(self) -> Grant:
        self._check_remaining_time()
        return self._grant

    def __exit__(self, exc_type: object, exc: BaseException | None, tb: object) -> None:
        if exc is None:
            hold_of(self._grant).raise_if_lost()

    def __repr__(self) -> str:
        return f"<Guard {self._seconds:g}s of {self._grant!r}>"

    def _check_remaining_time(self) -> None:
        hold = hold_of(self._grant)
        left = hold.remaining()
        if left > self._seconds:
            return
        message = (
            f"the lock is only guaranteed for {left:.2f} s more, and the call may take "
            f"{self._seconds:g} s: it was not started"
        )
        if (loss := hold.find_loss()) is not None:
            message = f"the lock was lost ({loss[1]}): the call was not started"
        elif hold.state == "released":
            message = "the lock was released: the call was not started"
        elif self._seconds > guaranteed_lease_seconds(hold.lease.ttl):
            message += (
                f" (for such calls take the lock with a ttl of {suggest_ttl(self._seconds):.0f} s)"
            )
        raise NotEnoughTime(message, needed=self._seconds, remaining=left)


def guaranteed_lease_seconds(ttl: float) -> float:
    """Return the lease time that remains just before a renewal, the minimum while renewals succeed."""
    return ttl * (1 - MARGIN_FRACTION - RENEW_FRACTION) - MARGIN_SECONDS


def suggest_ttl(seconds: float) -> float:
    """Return a whole-second TTL that always leaves `seconds` of lease, even if a renewal is a second late."""
    return -(-(seconds + 1.0 + MARGIN_SECONDS) // (1 - MARGIN_FRACTION - RENEW_FRACTION))
