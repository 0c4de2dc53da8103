"""The pause in granting after a loss of data, until the leases that may have been lost have ended.

    time 0  a worker is granted a lock; then a standby without this grant becomes the primary
    time 1  another worker gets the same lock at once, while the first one learns of its loss only at its next renewal

The pause lasts one lease from the last moment at which a lost lease can have been renewed. A renewal fails if the store lacks the
session or one of its holds (`granted_holds.py`), so on the same server that moment is the loss itself:

    time 0  a worker renews its lease of 10 s, so it relies on its lock until time 10
    time 2  a dump without this lock is restored; the renewal at time 3 fails
    time 5  a client notices the restore, and reads from the server that it was at time 2
    time 12 the pause ends

After a failover, the former primary may have renewed leases until any time, so the pause counts from the detection. So it does if
the server cannot date the loss. If the rows of locks and sessions have survived, no lease is lost, and there is no pause.

The lost leases are unknown. They are assumed to be no longer than the requester's own, or than those of the sessions that the store
still has. Another session counts only if its lease is at most `OTHER_LEASE_MS_MAX`, so that neither one long hold nor a
reconciler's heartbeat stops all workers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import func, select

from holdfast.stores.base import Refusal
from holdfast.stores.sql.losses.markers import CHECKED_PAUSE_MS, OTHER_LEASE_MS_MAX
from holdfast.stores.sql.schema.tables import sessions
from holdfast.table.once.verification import find_period
from holdfast.wire import MS_PER_SECOND, Code

if TYPE_CHECKING:
    from collections.abc import Sequence

    from sqlalchemy import Connection, Row

    from holdfast.table.once.verification import Periods

RETRY_AFTER_MS_MAX: Final = 500


def require_lost_leases_ended(
    connection: Connection, keys: Sequence[str], session: Row[Any], periods: Periods
) -> None:
    """Refuse a grant to `session` for now if a lost holder of `keys` may still work. Ending the verification ends the pause."""
    start_ms = connection.info.get(CHECKED_PAUSE_MS)
    if start_ms is None or not any(find_period(periods, key, session.now) for key in keys):
        return
    if (left_ms := _find_pause_left(connection, session.ttl_ms, abs(session.now - start_ms))) > 0:
        raise Refusal(
            Code.OVERLOADED,
            f"the database may have lost locks whose holders still work, so it grants none for another "
            f"{left_ms / MS_PER_SECOND:.1f} s, until their leases have ended. `holdfast verification` shows the cause; if no "
            "such holder is left, `holdfast verification end --reason TEXT --operator NAME` ends the pause and the verification",
            retry_after_ms=min(left_ms, RETRY_AFTER_MS_MAX),
        )


def _find_pause_left(connection: Connection, ttl_ms: int, passed_ms: int) -> int:
    if passed_ms < OTHER_LEASE_MS_MAX:
        others = select(func.max(sessions.c.ttl_ms)).where(sessions.c.ttl_ms <= OTHER_LEASE_MS_MAX)
        ttl_ms = max(ttl_ms, connection.scalar(others) or 0)
    return int(ttl_ms - passed_ms)
