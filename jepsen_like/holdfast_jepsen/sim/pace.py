"""How slowly a run goes: every period of the product and of the world around it, multiplied by one number.

Rule: all of them or none. Heartbeats, elections, time entries, leases, waits, pauses of clients, latencies, syncs and the
lengths of faults keep their proportions, so that a run of pace 20 has the same events in the same order of magnitude as one
of pace 1, over 20 times the virtual time: leases of some ten seconds on a network of some milliseconds, which is nearer to
what people run. What is not stretched gets relatively smaller, and so stricter: the client's margin of 10 ms, the whole
milliseconds of the machine. Some seeds run at pace 1, with the product's periods as they are shipped.

The nodes read their periods as constants of their modules; they are set for the time of a run, and given back. The client library
has a clock that is as much slower instead (`client`), so that of it only what is not stretched has to be set.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Any

from holdfast.sessions import lease
from holdfast.table import machine
from holdfast_coordinator.node import batcher, forwarding, node, orphans, submissions
from holdfast_coordinator.raft import admin, scheduler
from holdfast_coordinator.raft.core import (
    leadership_transfer,
    replication,
    slow_leader,
    sync_history,
)
from holdfast_coordinator.raft.transport import peer_connection
from holdfast_coordinator.raft.transport import peer_network as transport

if TYPE_CHECKING:
    from collections.abc import Iterator
    from types import ModuleType

    from holdfast_jepsen.rng import Rng

STRETCH = 20
PACES = (1, *7 * (STRETCH,))
"""One seed in eight runs with the periods as shipped."""
PERIODS: tuple[tuple[ModuleType, tuple[str, ...]], ...] = (
    (batcher, ("ELAPSED_MS_MAX", "TICK_INTERVAL_MS")),
    (machine, ("ELAPSED_MS_MAX",)),
    (node, ("TICK_INTERVAL_MS", "LAG_MS_MAX")),
    (submissions, ("NO_LEADER_AFTER_MS", "UNKNOWN_AFTER_MS")),
    (forwarding, ("FORWARD_AGAIN_MS", "RENEWAL_BATCH_DELAY_MS")),
    (orphans, ("PEER_DISCONNECTED_MS", "REPEAT_GRACE_MS")),
    (leadership_transfer, ("TRANSFER_TIMEOUT_SECONDS", "TRANSFER_RETRY_SECONDS")),
    (
        sync_history,
        ("SLOW_SYNC_SECONDS", "SUSTAINED_SECONDS", "WINDOW_SECONDS", "IDLE_EXPIRY_SECONDS"),
    ),
    (slow_leader, ("LONG_SYNC_SECONDS", "PROBE_PAUSE_SECONDS", "HOLD_DOWN_SECONDS")),
    (replication, ("COMMIT_NOTICE_DELAY_SECONDS",)),
    (peer_connection, ("HANDSHAKE_SECONDS", "PING_SECONDS", "IDLE_TIMEOUT_SECONDS")),
    (transport, ("DIAL_SECONDS", "REDIAL_SECONDS", "REFUSED_REDIAL_SECONDS")),
    (scheduler, ("JOURNAL_TIMER_SECONDS",)),
    (admin, ("STEP_DOWN_TIMEOUT_SECONDS", "COMMIT_TIMEOUT_SECONDS", "BACKUP_SYNC_TIMEOUT_SECONDS")),
)
NOT_STRETCHED: tuple[tuple[ModuleType, tuple[str, ...]], ...] = ((lease, ("MARGIN_SECONDS",)),)
"""Of the client library."""


def draw(rng: Rng) -> int:
    """The pace of a seed."""
    return rng.choice(PACES)


@contextlib.contextmanager
def stretched(pace: int) -> Iterator[None]:
    """Every period is `pace` times as long."""
    changed = [(each, pace) for each in PERIODS] + [(each, 1 / pace) for each in NOT_STRETCHED]
    before = [
        (owner, name, getattr(owner, name), factor)
        for (owner, names), factor in changed
        for name in names
    ]
    for owner, name, value, factor in before:
        setattr(owner, name, _times(value, factor))
    try:
        yield
    finally:
        for owner, name, value, _ in before:
            setattr(owner, name, value)


def _times(period: Any, factor: float) -> Any:
    """A period, or the shortest and the longest one."""
    if isinstance(period, tuple):
        return tuple([each * factor for each in period])
    return period * factor
