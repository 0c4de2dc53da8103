"""The rule that gives a release without a handle only one possible subject.

**A client has at most one unreleased `acquire_lock` of a key, and an exclusive lock object at most one unreleased `acquire()`.**
Such a call has a *claim*, which lasts from the delivery of its grant until its release or completion, even if its lock is lost:

    time 0  worker A acquires k, stalls, and loses its lock
    time 1  the store grants k to worker B of the same client; if B went ahead, A's `release_lock(k)` would free B's lock
    time 2  B finds A's claim, gives its grant back as unused, and waits in the client (`acquiring/claiming.py`)
    time 3  A releases k, which frees nothing but ends its claim; B asks the store again

The client may learn of the loss only after time 1, so the claim is taken when the grant is delivered, and not before the request.

A signal handler may release a lock, so nothing here has a mutex. Each change is one atomic step, and can be repeated.

While a lost claim holds up calls, the client logs an error about once per TTL, with the worker, and the file and line of its
acquire. Where a lock object has several uses, as with readers, `release()` ends the caller's own newest, or else a lost one, or
else the oldest. If the caller has none and its last `acquire()` has failed, it raises `RuntimeError`.
"""

from __future__ import annotations

import abc
import contextlib
import itertools
import math
from collections import OrderedDict
from typing import TYPE_CHECKING, Final

from holdfast.errors import LossCode
from holdfast.protocol.key_validation import describe_keys
from holdfast.runtime.logs import log

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Iterable

    from holdfast.locks.sessions.callers import Caller, Origin
    from holdfast.locks.sessions.hold import ClientHold
    from holdfast.runtime.call_sites import CallSite

CLOSED_CLIENTS: Final = 0
"""The scope in which a caller remembers the keys of its locks that the closing of a client has ended."""
LOST_CLAIMS_MAX: Final = 100_000
"""The number of lost locks that a table remembers. A program may let all its locks run out, and never release one."""
FORGOTTEN_CLAIMS_PER_LINE: Final = 10_000
"""The number of lost locks beyond that limit for which one error is logged."""

FORGOTTEN_MESSAGE: Final = (
    "more than %d lost locks were never released, so the client forgets the oldest, now that of %s, from %s. A late release of "
    "a forgotten lock can free its successor's; release every lock in a `finally`"
)

_scopes: Final = itertools.count(1)


class Claim:
    """One call of `acquire_lock`, or of a lock object's `acquire`. For `acquire_lock`, it is also the user of the hold."""

    __slots__ = (
        "_ends_with_loss",
        "_logged_at",
        "acquirers",
        "find_entry",
        "hold",
        "is_lost",
        "keys",
        "loop_thread",
        "site",
        "surplus",
        "table",
        "token",
        "waiters",
    )

    is_block: Final = False
    find_entry: Callable[[], object]
    """For a lock object: a weak reference to the `LockEntry` that uses the hold."""

    def __init__(
        self, table: ClaimTable, keys: tuple[str, ...], origin: Origin, site: CallSite | None
    ) -> None:
        self.table: Final = table
        self.keys: Final = keys
        self.acquirers: tuple[Caller, ...] = origin.own
        self.site: Final = site
        self.hold: ClientHold | None = None
        """The lock, while it is held. A lost one is dropped, because it refers to its caller's task and context."""
        self.token: int = 0
        self.is_lost: bool = False
        self._ends_with_loss: bool = False
        """Whether the acquirer has called `complete`, which stands for its release."""
        self.loop_thread: object = None
        """The thread whose event loop runs the acquirer, if that has called the blocking client."""
        self.surplus: tuple[ClientHold, Claim] | None = None
        """Until the next try: the grant that this call has given back, and the claim that was in its way."""
        self.waiters: Final[dict[asyncio.Future[None], None]] = {}
        self._logged_at = -math.inf

    @property
    def claim(self) -> Claim:
        """This claim, under the name by which `claim_of` reads that of any user."""
        return self

    def add_acquirers(self, origin: Origin) -> None:
        """Count the task that awaits this call as its acquirer too, besides the one that has made it."""
        self.acquirers += origin.own

    def may_have_to_wait(self) -> bool:
        """Return whether this call has met another claim, or one whose lock is lost is in its way."""
        return self.surplus is not None or self.table.find_lost_obstacle(self) is not None

    def take(self, hold: ClientHold) -> bool:
        """Claim the keys for `hold`, which the user has just entered. Return False if the lock must be given back."""
        self.token = hold.token
        self.loop_thread = hold.holder if hold.is_on_loop_thread else None
        if (obstacle := self.table.add(self)) is not None:
            self.surplus = hold, obstacle
            return False
        self.hold = hold
        for caller in self.acquirers:
            caller.note_grant(self.table.scope, self.keys)
        return hold.is_active  # a loss before now has not reached this claim

    def end(self) -> None:
        """Free the keys for the next claim, and wake the calls that wait for them."""
        self.hold, self.is_lost = None, False
        self.table.remove(self)
        for waiter in list(self.waiters):
            with contextlib.suppress(RuntimeError):  # its event loop has closed
                waiter.get_loop().call_soon_threadsafe(wake_waiter, waiter)

    def follow_end_of(self, hold: ClientHold) -> None:
        """Follow a lock that has ended although its user has not left: by a completion, a loss, or the closing of its client."""
        if self.hold is not hold:
            return
        code = hold.find_loss_code()
        if code is LossCode.CLOSED:
            for caller in self.acquirers:
                caller.note_release(CLOSED_CLIENTS, self.keys)
        if code in (None, LossCode.CLOSED) or self._ends_with_loss:
            self.end_for_acquirer()
            return
        self.is_lost = True  # first, so that a release by key finds one of the two
        self.table.add_lost(self)
        self.hold = None
        if not self.table.has(self) or self._ends_with_loss:  # another thread has acted meanwhile
            self.end()

    def note_completion(self, origin: Origin) -> None:
        """Let a `complete` stand for the release even if the lock is lost.

        That is only safe for the acquirer. Another worker's `finally: release_lock(key)` would pass the guard.
        """
        self._ends_with_loss = self._ends_with_loss or origin.is_among(self.acquirers)
        if self._ends_with_loss and self.is_lost:
            self.end_for_acquirer()

    def note_release(self, origin: Origin) -> None:
        """Tell the guard if the release that is about to end this claim comes from its acquirer."""
        if origin.is_among(self.acquirers):
            self.table.note_release(self, {*origin.own, *self.acquirers})

    def end_for_acquirer(self) -> None:
        """End the claim, and tell the guard that its acquirer has no lock any more."""
        self.table.note_release(self, self.acquirers)
        self.end()

    def is_due_for_log(self, now: float, interval: float) -> bool:
        """Return True at most once per `interval`, so that the calls that this claim holds up share one line of the log."""
        is_due = now >= self._logged_at + interval
        if is_due:
            self._logged_at = now
        return is_due

    def describe_acquire(self) -> str:
        """Return who has made the call and where, for a log message."""
        name = self.acquirers[-1].name
        return name if self.site is None else f"{name} at {self.site.file}:{self.site.line}"


class ClaimTable(abc.ABC):
    """The claims that exclude each other. Only the lost ones are limited, because the store limits the others."""

    release_name: str
    """The call that ends a claim, for messages."""

    def __init__(self) -> None:
        self.scope: Final = next(_scopes)
        """The number under which a `Caller` remembers its calls to this table."""
        self._lost: OrderedDict[Claim, None] = OrderedDict()
        self._forgotten_count = 0

    @abc.abstractmethod
    def add(self, claim: Claim) -> Claim | None:
        """Add `claim`. If another one is in its way, return that; `claim` must then be removed."""

    @abc.abstractmethod
    def has(self, claim: Claim) -> bool:
        """Return whether `claim` has been added, and not removed."""

    @abc.abstractmethod
    def find_lost_obstacle(self, claim: Claim) -> Claim | None:
        """Return a claim that is in the way of `claim`, and whose lock is known to be lost."""

    @abc.abstractmethod
    def note_release(self, claim: Claim, callers: Iterable[Caller]) -> None:
        """Tell the guard that `callers` have released `claim`, which is their own."""

    def remove(self, claim: Claim) -> None:
        """Remove `claim`, if it is there."""
        self._lost.pop(claim, None)

    def add_lost(self, claim: Claim) -> None:
        """Record that the lock of `claim` is lost. Beyond the limit, end the oldest such claim."""
        self._lost[claim] = None
        if len(self._lost) <= LOST_CLAIMS_MAX:
            return
        oldest, _ = self._lost.popitem(last=False)
        oldest.end()
        if self._forgotten_count % FORGOTTEN_CLAIMS_PER_LINE == 0:
            keys = describe_keys(oldest.keys)
            log.error(FORGOTTEN_MESSAGE, LOST_CLAIMS_MAX, keys, oldest.describe_acquire())
        self._forgotten_count += 1


def claim_of(user: object) -> Claim | None:
    """Return the claim of a hold's user, or None for a block or a transaction."""
    return getattr(user, "claim", None)


def wake_waiter(waiter: asyncio.Future[None]) -> None:
    """End the wait of a call for another call's claim. Call this on the waiter's event loop."""
    if not waiter.done():
        waiter.set_result(None)
