"""Renews the lease of a session, and watches it and the bounds of its holds.

Rule: the tasks are separate, so that a renewal that hangs cannot hide the end of the lease. The renewer asks again after a third of
the TTL. The watcher looks at the clock alone: it warns the holders, and ends the session at the deadline. A hold with a bound
(`lease.Bound`) has a watcher of its own.
"""

from __future__ import annotations

import logging
import math
from typing import TYPE_CHECKING, Final, Protocol

from holdfast.connection.requester import refusal
from holdfast.errors import HoldfastError, LossCode
from holdfast.grant import loss_of
from holdfast.protocol.requests import RenewBody
from holdfast.results.locks import MS_PER_SECOND
from holdfast.sessions.lease import Phase

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Mapping

    from holdfast.connection.attempts import Answer
    from holdfast.connection.requester import Requester
    from holdfast.grant import Grant
    from holdfast.runtime.background import Chores
    from holdfast.sessions.lease import Bound, Lease

log: logging.Logger = logging.getLogger("holdfast")

RENEW_ATTEMPT_FRACTION: Final = 1 / 6
"""Of the TTL: at least four attempts fit between the first renewal (a third) and the deadline."""
RENEW_ATTEMPT_SECONDS_MAX: Final = 5.0
"""With a long TTL there is still no reason to look at one silent node for longer."""
RETRY_FRACTION: Final = 1 / 20
"""Of the TTL: the pause after a refusal that may pass."""


class SessionPort(Protocol):
    """A session, as its parts use it."""

    ended: asyncio.Future[str]

    @property
    def id(self) -> str: ...

    def end(self, reason: str, *, code: LossCode = ..., close: bool = True) -> None:
        """End it locally. `close`: close it at the cluster too."""

    def run_out(self) -> None:
        """The lease is over."""

    def end_if_gone(self, answer: Answer) -> None:
        """End it locally if the cluster says that it has ended."""

    def end_if_idle(self) -> None:
        """End it if it was retired and has nothing left to do."""

    def forced(self, token: int) -> None:
        """An operator ended the hold `token`."""


class LeaseKeeper:
    """`holds`: the grants of the session by token. `on_renewed`: called at each renewal with the seconds that were left."""

    def __init__(
        self,
        session: SessionPort,
        requester: Requester,
        lease: Lease,
        holds: Mapping[int, Grant],
        on_renewed: Callable[[float], object] | None,
    ) -> None:
        self.lease = lease
        self.is_at_risk: bool = False
        """The holders have been warned since the last renewal."""
        self.last_failure: str = ""
        """Why the last renewal failed."""
        self._session = session
        self._requester = requester
        self._clock = requester.clock
        self._holds = holds
        self._on_renewed = () if on_renewed is None else (on_renewed,)
        self._renewer: asyncio.Task[None] | None = None
        self._is_resting = False

    def begin(self, chores: Chores, callbacks: Chores) -> None:
        """On the running event loop. `chores`: end with the session. `callbacks`: outlives it."""
        self._chores, self._callbacks = chores, callbacks
        self._renewer = chores.spawn(self._renew(is_due=False), "renew")
        chores.spawn(self._watch(), "watch")
        for grant in list(self._holds.values()):
            self.watch_bound(grant)

    def renew_now(self) -> None:
        """Renew before it is due, if something is held."""
        if self._is_resting and self._renewer is not None and self._holds:
            self._is_resting = False
            self._renewer.cancel()
            self._renewer = self._chores.spawn(self._renew(is_due=True), "renew")

    def watch_bound(self, grant: Grant) -> None:
        """End the session when the bound of `grant` has passed, if it has one."""
        if grant._bound is not None:
            self._chores.spawn(self._watch_bound(grant, grant._bound), "bound")

    def warn(self, grant: Grant) -> None:
        """Tell the holder that the lock may soon be lost."""
        self._callbacks.call(grant._hooks.on_at_risk, grant, grant.remaining())

    async def _rest(self) -> None:
        self._is_resting = True
        await self._clock.sleep_until(self.lease.renew_at())
        self._is_resting = False

    async def _renew(self, *, is_due: bool) -> None:
        lease, clock, session = self.lease, self._clock, self._session
        seconds = min(lease.ttl * RENEW_ATTEMPT_FRACTION, RENEW_ATTEMPT_SECONDS_MAX)
        request = RenewBody(session.id)
        if not is_due:
            await self._rest()
        while True:
            if any(loss_of(each._bound, clock.now()) for each in self._holds.values()):
                return  # the event loop stood still, and the watcher of the bound has not run yet
            try:
                conclusion = await self._requester.ask(
                    request,
                    give_up_at=math.inf,
                    attempt_seconds=seconds,
                    on_failure=self._renewal_failed,
                )
            except HoldfastError as error:  # unreachable here: the watcher ends the asking
                log.warning("renewal: %s", error)
                continue
            answer = conclusion.answer
            if answer.code is None:
                left = max(0.0, lease.deadline - clock.now())
                lease.renewed(answer.sent_at, remaining_of(answer))
                self._callbacks.call(self._on_renewed, left)
                self.is_at_risk = False
                for token in answer.body.get("forced") or ():
                    session.forced(int(token))
                await self._rest()
                continue
            session.end_if_gone(answer)
            if session.ended.done():
                return
            self._renewal_failed(str(refusal(answer)))
            log.warning("renewal: %s", refusal(answer))
            await try_elsewhere(self._requester, answer, lease.ttl)

    def _renewal_failed(self, told: str) -> None:
        self.lease.renewals_failed += 1
        self.last_failure = told

    async def _watch(self) -> None:
        while True:
            phase = self.lease.phase(self._clock.now())
            if phase is Phase.ENDED:
                self._session.run_out()
                return
            if phase is Phase.GOOD:
                await self._clock.sleep_until(self.lease.risk_at())
                continue
            if not self.is_at_risk:
                self.is_at_risk = True
                for grant in list(self._holds.values()):
                    self.warn(grant)
            await self._clock.sleep_until(self.lease.deadline)

    async def _watch_bound(self, grant: Grant, bound: Bound) -> None:
        """The session is this hold's own, so it ends with the bound. Progress only moves the bound later: look again then."""
        warned_for = -math.inf
        while True:
            now = self._clock.now()
            loss = loss_of(bound, now)
            if loss is not None:
                self._session.end(loss[1], code=loss[0], close=False)
                return
            risk_at, ends_at = bound.risk_at(self.lease.ttl), bound.ends_at()
            if now < risk_at:
                await self._clock.sleep_until(risk_at)
                continue
            if warned_for != ends_at:
                warned_for = ends_at
                self.warn(grant)
            await self._clock.sleep_until(ends_at)


def remaining_of(answer: Answer) -> float:
    """Seconds that are left of a session, as the cluster said."""
    return int(answer.body["remaining_ms"]) / MS_PER_SECOND


async def try_elsewhere(requester: Requester, answer: Answer, ttl: float) -> None:
    """Pause after a refusal that may pass, such as a limit or a credential that is being changed, and use another node then:
    until its restart a node uses its older access rules."""
    requester.endpoints.failed(answer.endpoint)
    await requester.clock.sleep_until(requester.clock.now() + ttl * RETRY_FRACTION)
