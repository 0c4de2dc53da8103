"""The threads that open and renew sessions for a client with `?max_connections=`.

A client without a limit leaves a hung renewal behind, and tries again on a further thread and connection. With a limit there may be
only one of each, so the hung connection must end first:

    time 0 s  a renewal is sent, and its connection hangs
    time 2 s  the try times out. Its round trip has lasted more than `ABANDONED_SECONDS`, so its socket is shut down
    then      the thread is free, and the next try opens a new connection. The usual deadline would have come only at 6 s

Work that still gets responses is left to finish, because it may be a check of the tables that the next try needs.
"""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Final

from holdfast.runtime.threads import DaemonThreadPool

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable

    from holdfast.stores.sql.connections.deadlines import DeadlineEnforcer
    from holdfast.stores.sql.runner.budget import ConnectionBudget


ABANDONED_SECONDS: Final = 1.0
"""The deadline of a round trip whose caller has stopped waiting, counted from the start of the round trip."""


def create_renewal_threads(
    budget: ConnectionBudget, enforcer: DeadlineEnforcer, at_end: Callable[[], object]
) -> DaemonThreadPool:
    """Create the pool for renewals. Its last thread calls `at_end`."""
    if budget.is_limited:
        return _LimitedRenewalThreads(budget.renewals, enforcer, at_end)
    return DaemonThreadPool("renew", budget.renewals, at_end, is_on_demand=True)


class _LimitedRenewalThreads(DaemonThreadPool):
    """A pool that frees a thread whose work hangs and has been cancelled."""

    def __init__(
        self, count: int, enforcer: DeadlineEnforcer, at_end: Callable[[], object]
    ) -> None:
        super().__init__("renew", count, at_end, is_on_demand=True)
        self._enforcer = enforcer

    def submit[T](self, work: Callable[[], T]) -> asyncio.Future[T]:
        running_on: int | None = None

        def run() -> T:
            nonlocal running_on
            running_on = threading.get_ident()
            try:
                return work()
            finally:
                running_on = None

        def free_thread(_done: object) -> None:
            thread = running_on
            if thread is not None:  # the future is done before its work, so it was cancelled
                self._enforcer.shorten_round_trip(thread, ABANDONED_SECONDS)

        done = super().submit(run)
        done.add_done_callback(free_thread)
        return done
