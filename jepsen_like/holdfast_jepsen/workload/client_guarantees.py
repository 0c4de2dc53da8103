"""What the client library promises whoever holds a lock: a warning before it is lost, all the time that was agreed on, and the same
lock again for the task that has it.

Rule: it is told by the library's own answers, and compares them with the clock of the process. What it finds is a sentence in
`History.wrong`.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from holdfast.errors import LossCode, NotAcquired

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.client import AsyncClient
    from holdfast.errors import LockLost
    from holdfast.grant import Grant
    from holdfast.runtime.clock import Clock

SLACK: Final = 0.98
"""Of a time that was agreed on."""
AT_RISK: Final = 1 / 3
"""Of a TTL: what is left when a holder is warned, because nobody has renewed the lease."""


@dataclass(slots=True)
class Promises:
    """To the holder of one lock. Times are those of `clock`, in seconds. `ran_since`: whether the process has run from an instant
    of `clock` until now."""

    clock: Clock
    wrong: list[str]
    ran_since: Callable[[float], bool]
    max_hold: float = math.inf
    progress_within: float = math.inf
    granted_at: float = 0.0
    progressed_at: float = 0.0
    is_warned: bool = False

    def warn(self, grant: Grant, left: float) -> None:
        """`on_at_risk`."""
        del grant, left
        self.is_warned = True

    def begin(self) -> None:
        """The lock was granted."""
        self.granted_at = self.progressed_at = self.clock.now()

    def progress(self, grant: Grant) -> None:
        """The work goes on."""
        grant.progress()
        self.progressed_at = self.clock.now()

    def lost(self, grant: Grant, loss: LockLost) -> None:
        """The holder is told so, and why."""
        now = self.clock.now()
        if loss.code is LossCode.MAX_HOLD:
            self._had(now - self.granted_at, self.max_hold, "max_hold")
        elif loss.code is LossCode.NO_PROGRESS:
            self._had(now - self.progressed_at, self.progress_within, "progress_within")
        elif loss.code is LossCode.NOT_RENEWED and not self.is_warned:
            lease = grant._hold.lease
            risk_at = lease.deadline - lease.ttl * AT_RISK
            if self.granted_at < risk_at and self.ran_since(risk_at):
                self.wrong.append(f"token {grant.token} was lost, and its holder was not warned")

    def _had(self, had: float, agreed: float, what: str) -> None:
        if had < agreed * SLACK:
            self.wrong.append(f"a lock was lost for {what} of {agreed:.3f} s after {had:.3f} s")


async def enter_again(library: AsyncClient, grant: Grant, clock: Clock, wrong: list[str]) -> None:
    """Whoever holds a lock enters it again, as a function that calls another one does: it gets what it has, if it asks for that;
    and is refused at once, instead of waiting for itself."""
    if grant.remaining() <= 0.0:
        return
    asked: Any = grant.keys if len(grant.keys) > 1 else grant.key
    terms: dict[str, Any] = {"mode": grant.mode, "limit": grant.limit}
    async with library.lock(asked, reentrant=True, **terms) as inner:
        if inner is not grant:
            wrong.append(f"the holder of token {grant.token} entered again, and got {inner.token}")
    if grant.mode == "shared":
        return
    asked_at = clock.now()
    for keys, is_reentrant in ((asked, False), ((*grant.keys, f"{grant.key}-too"), True)):
        try:
            async with library.lock(keys, wait=1.0, reentrant=is_reentrant):
                wrong.append(f"the holder of token {grant.token} got {keys} as another lock")
        except NotAcquired:
            pass
    if clock.now() > asked_at:
        wrong.append(f"the holder of token {grant.token} has waited for itself")
