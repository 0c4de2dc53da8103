"""Records when `holdfast backup` last confirmed a backup, in a session without locks (the heartbeat session).

A session is used because every format level replicates sessions. The session id contains the time of the backup. The id also
contains the fencing token epoch, so a restored cluster ignores earlier backups. Under access control, no client can choose such an
id. The leader keeps renewing the newest heartbeat session, so the record outlasts the maximum lease.
"""

from __future__ import annotations

import asyncio
import hashlib
from typing import TYPE_CHECKING, Final

import msgspec

from holdfast.protocol.cluster.node_report import BackupSummary
from holdfast.table.once import doubt_summary
from holdfast.table.operations import CloseSession, OpenSession, RenewSession
from holdfast.table.outcomes import SessionOpened, TableOutcome
from holdfast.wire import MS_PER_SECOND
from holdfast_coordinator.http.server.doubt_monitor import SummaryMonitor

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from holdfast.table.state import State
    from holdfast_coordinator.node.types import Unknown


OWNER: Final = "holdfast backup"
RENEWAL_SECONDS_MAX: Final = 30.0


class _Heartbeats(msgspec.Struct, frozen=True):
    """The times of the confirmed backups that are still recorded in the lock table, newest first."""

    times_ms: list[int]


class _HeartbeatScan:
    def __init__(self, state: State, prefix: str) -> None:
        self._sessions, self._prefix = list(state.sessions), prefix
        self._times_ms: list[int] = []

    def step(self) -> _Heartbeats | None:
        count, start = doubt_summary.KEYS_PER_STEP, len(self._prefix)
        found = (each[start:] for each in self._sessions[-count:] if each.startswith(self._prefix))
        self._times_ms += map(int, filter(str.isdecimal, found))
        del self._sessions[-count:]
        return None if self._sessions else _Heartbeats(sorted(self._times_ms, reverse=True))


class BackupMonitor(SummaryMonitor[_Heartbeats]):
    """Records the time of the last confirmed backup in a special session, and reports the age of that backup."""

    def _count_records(self, state: State) -> int:
        return len(state.sessions)

    def _create_scan(self, state: State) -> _HeartbeatScan:
        return _HeartbeatScan(state, self._prefix)

    @property
    def _prefix(self) -> str:
        return f"backup-{hashlib.sha256(self._node.status().cluster.encode()).hexdigest()[:16]}-"

    async def read_age(self) -> BackupSummary:
        """Return the age of the last confirmed backup, according to this node's possibly stale copy of the lock table."""
        times_ms = (await self.read_summary()).times_ms
        now_ms = (await self._node.table_for_diagnostics()).cluster_time_ms
        return BackupSummary(max(0, now_ms - times_ms[0]) if times_ms else None)

    async def write_heartbeat(self) -> TableOutcome | Unknown:
        """Record a backup by opening a session whose id contains the current time. Return the outcome of `OpenSession`."""
        earlier = (await self.read_summary()).times_ms
        machine = await self._node.table_for_diagnostics()
        now_ms = machine.cluster_time_ms
        operation = OpenSession(f"{self._prefix}{now_ms}", machine.limits.ttl_ms_max, OWNER)
        outcome = await self._node.submit(operation)
        if isinstance(outcome, SessionOpened) and earlier and earlier[0] < now_ms:
            # If this fails, the session expires.
            await self._node.submit(CloseSession(f"{self._prefix}{earlier[0]}"))
        return outcome

    async def keep_heartbeat(self, app: object) -> AsyncIterator[None]:
        """Keep renewing the session that records the last backup, while this node leads. Use as an aiohttp cleanup context."""
        task = asyncio.create_task(self._renew_while_leading(), name="renew the backup heartbeat")
        yield
        task.cancel()
        await asyncio.wait({task})
        await self.stop()
        if not task.cancelled():
            task.result()

    async def _renew_while_leading(self) -> None:
        while True:
            machine = await self._node.table_for_diagnostics()
            lease_seconds = machine.limits.ttl_ms_max / MS_PER_SECOND
            await asyncio.sleep(min(RENEWAL_SECONDS_MAX, lease_seconds / 4))
            if self._node.is_ready and self._node.leader == self._node.status().node:
                for time_ms in (await self.read_summary()).times_ms[:1]:
                    # If this fails, three more turns come before the lease ends.
                    await self._node.submit(RenewSession(f"{self._prefix}{time_ms}"))
