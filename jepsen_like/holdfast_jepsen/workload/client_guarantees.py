"""Checks of the client library's guarantees to a lock holder.

The library must warn the holder before the lock is lost, never enforce a time limit early, and follow the reentrancy rules. The
checks compare its callbacks and errors with the client's own clock.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from holdfast.errors import LossCode, NotAcquired

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.api.asynchronous import AsyncClient
    from holdfast.errors import LockLost
    from holdfast.locks.grant import Grant
    from holdfast.runtime.clock import Clock

TIME_LIMIT_FRACTION_MIN: Final = 0.98
"""The fraction of a time limit that must pass before the library may end a hold because of it."""
AT_RISK_TTL_FRACTION: Final = 1 / 3
"""The fraction of the TTL that remains of an unrenewed lease when the library must warn the holder."""


@dataclass(slots=True)
class GuaranteeChecker:
    """Checks that the library warns one lock's holder before a loss, and never enforces a time limit early.

    Times are seconds on `clock`. `ran_since` returns whether the process has run without a stall since such a time.
    """

    clock: Clock
    report: Callable[[str], None]
    ran_since: Callable[[float], bool]
    max_hold: float = math.inf
    progress_within: float = math.inf
    granted_at: float = 0.0
    progressed_at: float = 0.0
    is_warned: bool = False

    def record_warning(self, grant: Grant, left: float) -> None:
        """Record that the client library has warned the holder, through `on_at_risk`, that its lease is about to expire."""
        del grant, left
        self.is_warned = True

    def record_grant(self) -> None:
        """Record the time at which the lock was granted."""
        self.granted_at = self.progressed_at = self.clock.now()

    def report_progress(self, grant: Grant) -> None:
        """Tell the client library that the holder is making progress, and record when, to check the `progress_within` limit."""
        grant.progress()
        self.progressed_at = self.clock.now()

    def check_loss(self, grant: Grant, loss: LockLost) -> None:
        """Record a violation if the library ended a lock before its time limit, or let the lease expire without a warning."""
        now = self.clock.now()
        if loss.code is LossCode.MAX_HOLD:
            self._check_time_limit(now - self.granted_at, self.max_hold, "max_hold")
        elif loss.code is LossCode.NO_PROGRESS:
            self._check_time_limit(
                now - self.progressed_at, self.progress_within, "progress_within"
            )
        elif loss.code is LossCode.NOT_RENEWED and not self.is_warned:
            lease = grant._hold.lease
            risk_at = lease.deadline - lease.ttl * AT_RISK_TTL_FRACTION
            if self.granted_at < risk_at and self.ran_since(risk_at):
                self.report(f"token {grant.token} was lost, and its holder was not warned")

    def _check_time_limit(self, had: float, agreed: float, what: str) -> None:
        if had < agreed * TIME_LIMIT_FRACTION_MIN:
            self.report(f"a lock was lost for {what} of {agreed:.3f} s after {had:.3f} s")


async def check_reentrancy(
    library: AsyncClient, grant: Grant, clock: Clock, report: Callable[[str], None]
) -> None:
    """Acquire a held lock again from the same task, and `report` any violation of the reentrancy rules.

    A reentrant acquire of the same keys must return a grant of its own with the same token. For an exclusive lock, any other
    overlapping acquire must fail at once instead of deadlocking.
    """
    if grant.remaining() <= 0.0:
        return
    asked: Any = grant.keys if len(grant.keys) > 1 else grant.key
    terms: dict[str, Any] = {"mode": grant.mode, "limit": grant.limit}
    async with library.lock(asked, reentrant=True, **terms) as inner:
        if inner.token != grant.token:
            report(f"the holder of token {grant.token} entered again, and got {inner.token}")
        if inner is grant:
            report(f"the holder of token {grant.token} entered again, and shares its grant")
    if grant.mode == "shared":
        return
    asked_at = clock.now()
    for keys, is_reentrant in ((asked, False), ((*grant.keys, f"{grant.key}-too"), True)):
        try:
            async with library.lock(keys, wait=1.0, reentrant=is_reentrant):
                report(f"the holder of token {grant.token} got {keys} as another lock")
        except NotAcquired:
            pass
    if clock.now() > asked_at:
        report(f"the holder of token {grant.token} has waited for itself")
