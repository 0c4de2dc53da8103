"""Puts back the sessions and holds that a SQL or Redis store has lost, with their tokens. `pauses.py` gives the time for that.

    what the store answers                          what is put back            and then
    a renewal lists holds as missing                those holds                 it reports the ones that are lost
    a call finds its session missing or expired     the session                 the call is repeated
    a release, result or mark finds no hold         the session and that hold   the call is repeated

The store decides, by these rules:
* A missing session or hold is evidence of a loss, and starts a pause. An expired session is none, and neither is a forced hold.
* Nothing is put back outside a pause, because other holders may have come and gone without a trace.
* The higher token wins. A key may show an earlier holder whose release was lost, which is displaced. A later one never is.
* A permit goes back even into a full semaphore, because it is unknown which of the permits there has ended. It gives way only to
  permits that may have been granted after the loss.

Invariant: a renewal succeeds only after every hold that it has missed is back or reported. So no refusal hides a loss.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from holdfast.runtime.background import start_task
from holdfast.runtime.logs import log
from holdfast.stores.base import Refusal
from holdfast.stores.connection.requester import SESSION_GONE_CODES
from holdfast.table.operations import Acquire, Cancel, Complete, MarkAttempt, Release, RenewSession
from holdfast.wire import Code

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine, Sequence

    from holdfast.stores.granted_holds import GrantedHolds, TrackedHold, TrackedSession
    from holdfast.table.operations import Operation


class StoreRenewal(NamedTuple):
    """A store's answer to a renewal: the lease, and the session's holds that were `forced`, or are `missing` for another reason."""

    remaining_ms: int
    forced: Sequence[int]
    missing: Sequence[int]


class Reclaim(NamedTuple):
    """A request to put back a session and some of its holds.

    Attributes:
        session: The session.
        holds: The holds.
        is_evidence: Whether the absence of these holds proves a loss. It does not if an earlier release may have ended them.
        is_for_ending: Whether the holds are put back for their own release or result.
    """

    session: TrackedSession
    holds: Sequence[TrackedHold] = ()
    is_evidence: bool = False
    is_for_ending: bool = False

    def includes(self, hold: TrackedHold) -> bool:
        """Return whether one of `holds` is still to be put back. If its release has been sent since, that sees to it."""
        return self.is_for_ending or not hold.endings


class ReclaimingStore(Protocol):
    """The part of a store that puts holds back."""

    @property
    def granted(self) -> GrantedHolds:
        """The client's copy of its holds."""

    async def renew_session(self, session: str) -> StoreRenewal:
        """Restart the lease of a session, and look for its holds."""

    async def reclaim(self, request: Reclaim) -> set[int]:
        """Return the tokens of the holds that are lost. Raise `Refusal` if the session is."""


_HOLD_CALLS: Final = (Release, Complete, MarkAttempt)
_SESSION_CALLS: Final = (Acquire, Cancel, RenewSession)


def reports_absence(refusal: Refusal) -> bool:
    """Return whether a refusal says that the store lacks a session or a hold."""
    return refusal.code in SESSION_GONE_CODES or refusal.code == Code.NOT_HELD


class Reclaimer:
    """Puts back what one client's store has lost. `shown` names the store in the log."""

    def __init__(self, store: ReclaimingStore, shown: str) -> None:
        self._store = store
        self._granted = store.granted
        self._shown = shown
        self._running: dict[str, asyncio.Task[object]] = {}
        """The task that puts back each session for its renewals."""

    async def renew(self, operation: RenewSession) -> tuple[StoreRenewal, list[int]]:
        """Renew a session, and put back what the store lacks. Also return the tokens of its lost holds that are not released yet.

        Putting back may take longer than one try of a renewal. So it outlasts its try, and the next one waits for it.
        """
        session = operation.session
        running = self._running.get(session)
        if running is not None and running.get_loop() is asyncio.get_running_loop():
            await asyncio.wait([running])
        try:
            renewal = await self._store.renew_session(session)
        except Refusal as refusal:
            if self._granted.find_live_holder(session) is None or not reports_absence(refusal):
                raise
            return await self._outlast_try(session, self._renew_after_refusal(operation, refusal))
        if not renewal.missing:
            return renewal, []
        return renewal, await self._outlast_try(session, self._put_back_missing(session, renewal))

    async def _renew_after_refusal(
        self, operation: RenewSession, refusal: Refusal
    ) -> tuple[StoreRenewal, list[int]]:
        renew = partial(self._store.renew_session, operation.session)
        renewal = await self.repeat_after_reclaim(operation, refusal, renew)
        return renewal, await self._put_back_missing(operation.session, renewal)

    async def _outlast_try[T](self, session: str, work: Coroutine[Any, Any, T]) -> T:
        def finish(task: asyncio.Task[T]) -> None:
            if self._running.get(session) is task:
                del self._running[session]
            if not task.cancelled() and (error := task.exception()) is not None:
                log.debug("could not put a session back; its next renewal tries again: %r", error)

        task = self._running[session] = start_task(work, "put back")
        task.add_done_callback(finish)
        await asyncio.wait([task])
        return task.result()

    def cancel(self) -> None:
        """Stop putting back, because the store closes."""
        for task in list(self._running.values()):
            if task.get_loop() is asyncio.get_running_loop():
                task.cancel()

    async def repeat_after_reclaim[T](
        self, operation: Operation, refusal: Refusal, run: Callable[[], Awaitable[T]]
    ) -> T:
        """Put back what the `refusal` of `operation` has missed, and `run` it again. Raise that refusal if nothing may be lost."""
        request = self._build_request(operation, refusal)
        try:
            if request is None:
                raise refusal
            if refusal.code in SESSION_GONE_CODES or refusal.extra.get("ended") == "expired":
                request.session.returns += 1
            with suppress(_SessionLost):  # the repeat reports that in the call's own way
                await self._reclaim(request)
            return await run()
        except Refusal as last:
            if reports_absence(last):
                self._granted.record_end(operation)
            raise

    def _build_request(self, operation: Operation, refusal: Refusal) -> Reclaim | None:
        if not reports_absence(refusal) or refusal.extra.get("ended") in ("forced", "completed"):
            return None
        if isinstance(operation, _HOLD_CALLS):
            session = self._granted.find_live_holder(operation.session)
            hold = self._granted.find_hold(operation.session, operation.token)
            if session is None or hold is None or hold.is_lost:
                return None
            is_ending = not isinstance(operation, MarkAttempt)
            is_first_ending = hold.endings == int(is_ending)
            return Reclaim(session, [hold], is_evidence=is_first_ending, is_for_ending=is_ending)
        if isinstance(operation, _SESSION_CALLS) and refusal.code in SESSION_GONE_CODES:
            session = self._granted.find_live_holder(operation.session)
            return None if session is None else Reclaim(session)
        return None

    async def _put_back_missing(self, session_id: str, renewal: StoreRenewal) -> list[int]:
        missing = self._granted.list_in_use(session_id, renewal.missing)
        if untried := [each for each in missing if not each.is_lost]:
            if session := self._granted.find_live_holder(session_id):
                await self._reclaim(Reclaim(session, untried, is_evidence=True))
            else:
                _mark_lost(untried)
        return [each.granted.token for each in missing if each.is_lost]

    async def _reclaim(self, request: Reclaim) -> None:
        try:
            lost = await self._store.reclaim(request)
        except Refusal as refusal:
            if refusal.code in SESSION_GONE_CODES:
                _mark_lost(request.holds)
                raise _SessionLost(refusal.code, refusal.detail, **refusal.extra) from refusal
            raise
        _mark_lost([each for each in request.holds if each.granted.token in lost])
        if count := len(request.holds) - len(lost):
            log.info("%s may have lost writes; %d of its locks were put back", self._shown, count)


class _SessionLost(Refusal):
    """The store has refused to put a session back."""


def _mark_lost(holds: Sequence[TrackedHold]) -> None:
    for each in holds:
        each.is_lost = True
