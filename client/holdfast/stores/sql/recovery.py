"""The steps by which one client of a SQL store puts back what the database has lost. `calls/reclaims.py` has their transactions.

After each pause, two kinds of holds are put back even if the database still has them:
* An attempt, before any call about it runs, because its record may lack its marks (`rows/restored_attempts.py`).
* A reader, at its next renewal, which confirms its group (`rows/groups.py`).
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from holdfast.stores.base import not_held_refusal
from holdfast.stores.sql.calls import reclaims
from holdfast.stores.sql.rows.pause_rows import get_checked_pause
from holdfast.stores.sql.rows.periods import require_checked_store
from holdfast.table.operations import Release

if TYPE_CHECKING:
    from collections.abc import Callable

    from sqlalchemy import Connection

    from holdfast.runtime.clock import Clock
    from holdfast.runtime.threads import DaemonThreadPool
    from holdfast.stores.granted_holds import GrantedHolds, TrackedHold
    from holdfast.stores.reclaiming import Reclaim
    from holdfast.stores.sql.runner.database import Database
    from holdfast.table.operations import Complete, MarkAttempt


class Recovery:
    """Puts back the sessions and holds in `granted`. `threads` is the store's pool for renewals."""

    def __init__(
        self, database: Database, threads: DaemonThreadPool, granted: GrantedHolds, clock: Clock
    ) -> None:
        self._database = database
        self._threads = threads
        self._granted = granted
        self._clock = clock

    async def reclaim(self, request: Reclaim) -> set[int]:
        """Do what `Store.reclaim` describes. Each batch is a step of its own, so that a try that times out keeps its progress."""
        pause_token = await self._threads.submit(partial(self._restore_session, request))
        lost: set[int] = set()
        for batch in reclaims.split_into_batches(request.holds):
            part = request._replace(holds=batch)
            lost |= await self._threads.submit(partial(self._restore_holds, part, pause_token))
        return lost

    def _restore_session(self, request: Reclaim) -> int:
        missing = self._database.transact(reclaims.find_missing_hold, request)
        if missing is not None:
            self._database.report_missing_hold(missing)
        return self._database.transact(reclaims.restore_session, request.session)

    def _restore_holds(self, request: Reclaim, pause_token: int) -> set[int]:
        lost = self._database.transact(reclaims.restore_holds, request, self._clock.now())
        for hold in filter(request.includes, request.holds):
            hold.restored_in = pause_token
        return lost

    def list_stale_holds(self, connection: Connection, session: str) -> list[int]:
        """Return the tokens of a session's attempts and readers that have not been put back since the latest pause."""
        in_use = self._granted.list_in_use(session)
        if any(each.marks or _is_reader(each) for each in in_use):
            require_checked_store(connection)
        return [each.granted.token for each in in_use if _is_stale(connection, each)]

    def require_current_attempt[*Arguments, T](
        self, call: Release | Complete | MarkAttempt, work: Callable[[Connection, *Arguments], T]
    ) -> Callable[[Connection, *Arguments], T]:
        """Return `work`, preceded by a refusal that has the hold put back if it is an attempt with a stale record."""

        def checked(connection: Connection, *args: *Arguments) -> T:
            session = call.session
            hold = self._granted.find_hold(session, call.token)
            if hold and hold.marks and isinstance(call, Release):
                require_checked_store(connection)  # its marks decide what the release leaves
            is_attempt = hold is not None and hold.acquire.terms.attempt is not None
            if (
                hold
                and is_attempt
                and _is_stale(connection, hold)
                and self._granted.find_live_holder(session)
            ):
                raise not_held_refusal(None)
            return work(connection, *args)

        return checked


def _is_reader(hold: TrackedHold) -> bool:
    return hold.granted.mode == "shared" and hold.granted.limit is None


def _is_stale(connection: Connection, hold: TrackedHold) -> bool:
    pause = get_checked_pause(connection)
    if pause is None or hold.is_lost or hold.restored_in == pause.token:
        return False
    must_report = hold.acquire.terms.attempt is not None or _is_reader(hold)
    return must_report and hold.granted.token < pause.token
