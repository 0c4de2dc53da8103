"""A grant: the keys that are held, the token, and for how long the hold is certain.

Rule: `remaining()` never exceeds what the session's lease and the limits of the hold allow. After the lock was released or lost,
and in a forked child, it stays 0.0. A grant can be read from any thread.

Not known here: the network, and what the session does with the grant. Callbacks are called through `Hooks`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Literal, NoReturn

from holdfast.errors import LockLost, LossCode, NotEnoughTime
from holdfast.exits import is_failure
from holdfast.keys import named
from holdfast.results.granted import Granted
from holdfast.runtime.forks import lineage
from holdfast.sessions.lease import MARGIN_FRACTION, MARGIN_SECONDS, RENEW_FRACTION

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from types import TracebackType

    from holdfast.results.closed import Checkpoint
    from holdfast.results.locks import Previous
    from holdfast.runtime.clock import Clock
    from holdfast.sessions.lease import Bound, Lease
    from holdfast.table.operations import ReleaseOutcome

STAYS_HERE: Final = (
    "a lock that is held stays in the process that holds it; hand on `grant.fence`, and keep the block open for as long as the "
    "other process works"
)

LEASE_RAN_OUT: Final = "the lease ran out before a renewal was acknowledged"


@dataclass(frozen=True, slots=True)
class Hooks:
    """The callbacks of a lock. `on_at_risk` gets the grant and the seconds left before it is lost, `on_lost` the grant. An
    awaitable that a callback returns is awaited in the background."""

    on_at_risk: tuple[Callable[[Grant, float], object], ...] = ()
    on_lost: tuple[Callable[[Grant], object], ...] = ()

    def and_those(self, of: Hooks) -> Hooks:
        """These, and those of another level."""
        if of is NO_HOOKS:
            return self
        return Hooks(self.on_at_risk + of.on_at_risk, self.on_lost + of.on_lost)


NO_HOOKS: Final = Hooks()


class Grant:
    """A hold on one or several keys, made by the client (never by you)."""

    __slots__ = (
        "_bound",
        "_cancel_bodies",
        "_clock",
        "_entries",
        "_forks",
        "_holder",
        "_hooks",
        "_is_attempt",
        "_is_unclean_on_error",
        "_lease",
        "_lost",
        "_notes",
        "_outcome",
        "_recovering",
        "_session",
        "_state",
        "checkpoint_by_key",
        "fences",
        "keys",
        "limit",
        "mode",
        "previous_by_key",
        "previous_horizon",
        "token",
    )

    _session: Any
    """The `Session` that holds it. Not typed here, because that module imports this one."""
    token: int
    """The number of this grant: greater than that of every grant before it in the cluster."""
    fences: Mapping[str, int]
    """What to hand to the resource for each key; empty for a semaphore of several permits."""
    keys: tuple[str, ...]
    """The keys that are held, as the cluster names them."""
    mode: str
    previous_by_key: Mapping[str, Previous | None]
    """How the last hold of each key ended; None: no earlier one is known."""
    previous_horizon: int
    """Records of holds up to this token may have been dropped, so None applies only to later ones."""
    checkpoint_by_key: Mapping[str, Checkpoint | None]
    """The last checkpoint of each key when it was granted; None: there was none, or the work was finished."""
    limit: int | None
    """The permits of the semaphore; None for every other lock."""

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
        bound: Bound | None,
        clock: Clock,
        holder: object,
        hooks: Hooks,
    ) -> None:
        known = previous_by_key, previous_horizon, checkpoint_by_key, limit
        granted = Granted(0.0, 0.0, token, fences, keys, mode, *known)
        self._begin(granted, lease, bound, clock, holder, hooks)

    def _begin(
        self,
        granted: Granted,
        lease: Lease,
        bound: Bound | None,
        clock: Clock,
        holder: object,
        hooks: Hooks,
    ) -> None:
        """For the client, which makes one in each lock cycle: to pass the parts by their names costs as much as all of this."""
        (
            _,
            _,
            self.token,
            self.fences,
            self.keys,
            self.mode,
            self.previous_by_key,
            self.previous_horizon,
            self.checkpoint_by_key,
            self.limit,
            self._recovering,
        ) = granted
        self._lease = lease
        self._bound = bound
        self._clock = clock
        self._holder = holder
        self._hooks = hooks
        self._state: Literal["held", "released", "lost"] = "held"
        self._lost: tuple[LossCode, str] | None = None
        self._cancel_bodies: list[Callable[[], object]] = []
        self._entries = 1  # blocks that are inside; more than one where a lock is re-entered
        self._forks = lineage.forks
        self._notes = 0  # checkpoints of this hold
        self._outcome: ReleaseOutcome | None = None  # reported with the release
        self._is_attempt = self._is_unclean_on_error = False

    @property
    def fence(self) -> int | None:
        """The number for the resource, which refuses a lower one than it has seen: the token of an exclusive hold, the number of
        the shared phase of a shared one. None: a semaphore has none, and several shared keys have one each (`fences`)."""
        return one_fence(self.fences)

    @property
    def key(self) -> str:
        """The first of `keys`; the key, when there is one."""
        return self.keys[0]

    @property
    def previous(self) -> Previous | None:
        """The last hold before this one (of several keys: the newest). After a failed or unclean one, work may be half done."""
        known = [each for each in self.previous_by_key.values() if each is not None]
        return max(known, key=lambda each: each.token, default=None)

    @property
    def idempotency_key(self) -> str:
        """Return the key to send to the provider from a `once` function: a UUID that is the same in every attempt.

        Raises:
            AttributeError: The grant is of an ordinary lock, whose key may serve many different payments.
        """
        from holdfast.fencing.idempotency import idempotency_uuid

        if not self._is_attempt:
            raise AttributeError(
                "only the grant of a `once` function has an idempotency_key; use holdfast.fencing.idempotency"
            )
        return idempotency_uuid(self.key, "once")

    def mark_failed(self) -> None:
        """Record the hold as failed when it is released, as if its block had raised an exception."""
        self._outcome = "unclean" if self._is_unclean_on_error else "failed"

    def fence_for(self, key: str | None = None) -> int:
        """The fence of `key` (of the first one), for code that must have one. Raises `TypeError` if the hold has none, as that of
        a semaphore, whose holders a fence cannot tell apart. Raises `KeyError` for a key that is not held."""
        key = self.key if key is None else key
        if key not in self.keys:
            raise KeyError(key)
        if key not in self.fences:
            raise TypeError("a semaphore of several permits has no fence")
        return self.fences[key]

    def checkpoint_of(self, key: str) -> Checkpoint | None:
        """The last checkpoint of an earlier holder of `key`, with its token; None: there is none, or its work was finished. Raises
        `KeyError` for a key that is not held."""
        return self.checkpoint_by_key[key]

    @property
    def previous_checkpoint(self) -> Checkpoint | None:
        """The same of the key; of several keys the newest."""
        known = [each for each in self.checkpoint_by_key.values() if each is not None]
        return max(known, key=lambda each: each.token, default=None)

    def remaining(self) -> float:
        """Seconds for which the lock is certainly still held, on a clock that also runs in suspend. 0.0: uncertain, or over.

        Grows with every renewal, so it is a lower bound; never more than what is left of `max_hold` and `progress_within`. A
        forked child never holds its parent's lock.
        """
        if self._state != "held" or lineage.forks != self._forks:
            return 0.0
        now = self._clock.now()
        left = self._lease.remaining(now)
        return left if self._bound is None else max(0.0, min(left, self._bound.ends_at() - now))

    @property
    def renewals_failed(self) -> int:
        """Attempts to renew that have failed since the last one that was acknowledged; 0 while all is well."""
        return self._lease.renewals_failed

    def safe_for(self, seconds: float) -> bool:
        """Whether work that takes at most `seconds` surely ends within the hold, even without another renewal.

        Ask before a call that cannot be undone, with that call's time-out.
        """
        return self.remaining() > seconds

    def guard(self, seconds: float) -> Guard:
        """Refuse to start a call that might not end within the hold: `with grant.guard(5): provider.capture(timeout=5)`.

        `seconds`: the time-out of the outside call. Raises `NotEnoughTime` at once, so that the bare call is a check as well;
        leaving the block raises `LockLost` if the lock was lost meanwhile. While renewal works, a guard of up to 60 % of the TTL
        always passes (renewal is due after a third of it).
        """
        return Guard(self, seconds)

    def progress(self) -> None:
        """Report progress, for `progress_within`; from any thread. Raises `LockLost` if the lock is lost, so that a loop that
        reports its progress also ends."""
        if self._bound is not None and self.remaining() > 0.0:
            self._bound.progressed(self._clock.now())
        self._raise_if_lost()

    @property
    def is_lost(self) -> bool:
        """The hold ended, or may have ended, without having been released."""
        return self._loss() is not None

    @property
    def lost_reason(self) -> str | None:
        """Why, in words; None while it is held and after an orderly release."""
        loss = self._loss()
        return None if loss is None else loss[1]

    @property
    def lost_code(self) -> LossCode | None:
        """Why, for programs; None while it is held and after an orderly release."""
        loss = self._loss()
        return None if loss is None else loss[0]

    def __reduce__(self) -> NoReturn:
        raise TypeError(STAYS_HERE)

    def __repr__(self) -> str:
        # Keys may be personal data: they are left out.
        state = "lost" if self.is_lost else self._state
        return f"<Grant token={self.token} keys={len(self.keys)} {state} remaining={self.remaining():.3f}s>"

    def _left_by(self, error: BaseException) -> None:
        """Note the exception that leaves a block. Of re-entered blocks the outermost decides, because it may handle the error."""
        if self._entries == 1 and self._outcome != "no_effect" and is_failure(error):
            self.mark_failed()

    def _loss(self) -> tuple[LossCode, str] | None:
        if self._state != "held":
            return self._lost
        if lineage.forks != self._forks:
            return LossCode.FORKED, "this process was forked from the one that holds the lock"
        now = self._clock.now()
        if now >= self._lease.deadline:
            return LossCode.NOT_RENEWED, LEASE_RAN_OUT
        return None if self._bound is None else loss_of(self._bound, now)

    def _lost_error(self) -> LockLost | None:
        loss = self._loss()
        if loss is None:
            return None
        code, reason = loss
        return LockLost(
            f"{named(self.keys)} was lost while its body ran: {reason}",
            keys=self.keys,
            token=self.token,
            reason=reason,
            code=code,
        )

    def _raise_if_lost(self) -> None:
        error = self._lost_error()
        if error is not None:
            raise error

    def _released(self) -> bool:
        """Held -> released. False: it was over already."""
        if self._state != "held":
            return False
        self._state = "released"
        return True

    def _lose(self, code: LossCode, reason: str) -> bool:
        """Held -> lost. False: it was over already."""
        if self._state != "held":
            return False
        self._lost = (code, reason)
        self._state = "lost"
        return True


def one_fence(fences: Mapping[str, int]) -> int | None:
    """The fence that all keys share; None if there is none."""
    found = iter(fences.values())
    first = next(found, None)
    return first if all(each == first for each in found) else None


class Guard:
    """A block that is entered only if the hold certainly lasts for another `seconds`. Made by `Grant.guard`."""

    def __init__(self, grant: Grant, seconds: float) -> None:
        if not seconds >= 0:
            raise ValueError(f"a guard is for a number of seconds, 0 or more; not {seconds!r}")
        self._grant = grant
        self._seconds = seconds
        self._check()

    def __enter__(self) -> Grant:
        self._check()
        return self._grant

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if exc is None:
            self._grant._raise_if_lost()

    def __repr__(self) -> str:
        return f"<Guard {self._seconds:g}s of {self._grant!r}>"

    def _check(self) -> None:
        grant = self._grant
        left = grant.remaining()
        if left > self._seconds:
            return
        told = (
            f"the lock is surely held for {left:.2f} s more, and the call may take "
            f"{self._seconds:g} s: it was not started"
        )
        if (loss := grant._loss()) is not None:
            told = f"the lock was lost ({loss[1]}): the call was not started"
        elif grant._state == "released":
            told = "the lock was released: the call was not started"
        elif self._seconds > usable_of(grant._lease.ttl):
            told += f" (for such calls take the lock with a ttl of {ttl_for(self._seconds):.0f} s)"
        raise NotEnoughTime(told, needed=self._seconds, remaining=left)


def usable_of(ttl: float) -> float:
    """What is left of a TTL just before its renewal is due: what a holder can count on at any moment while renewal works."""
    return ttl * (1 - MARGIN_FRACTION - RENEW_FRACTION) - MARGIN_SECONDS


def ttl_for(seconds: float) -> float:
    """A round TTL of which `seconds` are usable at any moment, a renewal being a second late."""
    return -(-(seconds + 1.0 + MARGIN_SECONDS) // (1 - MARGIN_FRACTION - RENEW_FRACTION))


def loss_of(bound: Bound | None, now: float) -> tuple[LossCode, str] | None:
    """Whether a bound has passed at `now`, and which."""
    if bound is None or now < bound.ends_at():
        return None
    if bound.is_out_of_time(now):
        return LossCode.MAX_HOLD, f"it was held for max_hold, {bound.max_hold:g} s"
    return LossCode.NO_PROGRESS, f"no progress was reported for {bound.progress_within:g} s"
