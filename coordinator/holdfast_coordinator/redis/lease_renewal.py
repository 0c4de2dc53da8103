"""Background renewal of Redis locks that have no TTL, while the cluster is below format level 6.

Such a lock has the maximum lease. Every node renews all of them, so one running node is enough; duplicate renewals are
harmless. The lock ends only when it is deleted, or when no node has served a Redis port for a whole lease.
"""

from __future__ import annotations

import asyncio
from itertools import islice
from typing import TYPE_CHECKING, Final

from holdfast.table.formats.levels import REDIS_KEYS_LEVEL
from holdfast.table.operations import RenewSession
from holdfast.table.redis.redis_keys import SESSION_PREFIX
from holdfast.table.table import remaining_lease_ms

if TYPE_CHECKING:
    from holdfast.table.machine import Machine
    from holdfast_coordinator.node.types import NodePort

SCANS_PER_LEASE: Final = 24
"""Renewal scans per lease period: hourly for a lease of one day."""

RENEWAL_BATCH_SIZE: Final = 100
"""Number of renewals submitted together, which share one or two log entries."""

SCAN_BATCH_SIZE: Final = 1_000
"""Number of sessions scanned before yielding to the event loop, about 0.1 ms of work."""


async def run_renewal_loop(node: NodePort) -> None:
    """Periodically renew all Redis locks without a TTL, until the cluster no longer needs it."""
    while (machine := await node.readable_table()).level < REDIS_KEYS_LEVEL:
        await asyncio.sleep(machine.limits.ttl_ms_max / 1000 / SCANS_PER_LEASE)
        await renew_locks_without_ttl(node)


async def renew_locks_without_ttl(node: NodePort) -> None:
    """Renew the Redis locks without a TTL that no node has renewed recently."""
    due = []
    for session in await _find_sessions_without_ttl(node):
        machine = await node.readable_table()
        if _is_renewal_due(machine, session):
            due.append(session)
    for begin in range(0, len(due), RENEWAL_BATCH_SIZE):
        # Outcomes are ignored: the next scan retries a failed renewal long before the lease expires.
        batch = due[begin : begin + RENEWAL_BATCH_SIZE]
        await asyncio.gather(*(node.submit(RenewSession(session)) for session in batch))


async def _find_sessions_without_ttl(node: NodePort) -> list[str]:
    names = list((await node.readable_table()).state.sessions)
    found = []
    for begin in range(0, len(names), SCAN_BATCH_SIZE):
        machine = await node.readable_table()
        sessions, ttl_ms_max = machine.state.sessions, machine.state.limits.ttl_ms_max
        for name in islice(names, begin, begin + SCAN_BATCH_SIZE):
            session = sessions.get(name) if name.startswith(SESSION_PREFIX) else None
            if session is not None and session.ttl_ms >= ttl_ms_max:
                found.append(name)
        await asyncio.sleep(0)
    return found


def _is_renewal_due(machine: Machine, name: str) -> bool:
    session = machine.state.sessions.get(name)
    if session is None:
        return False
    return remaining_lease_ms(machine.state, session) < session.ttl_ms * (1 - 2 / SCANS_PER_LEASE)
