"""The pace of a run: one factor that multiplies every period of the product and of the simulated environment.

Heartbeats, elections, time entries, leases, waits, client pauses, latencies, fsyncs and fault durations all keep their proportions.
A run at pace 20 therefore has about as many events as one at pace 1, over 20 times the virtual time. Its leases last about ten
seconds and its messages take milliseconds, which is closer to production. What is not scaled becomes relatively smaller, and so
stricter: the client's 10 ms margin and the lock table's whole milliseconds. Some seeds run at pace 1, with the shipped periods,
because pace 20 hides effects of a fixed size, such as a rounding error in each entry or the backoff after a failed snapshot.

The nodes read their periods from module constants, which are patched for the duration of a run. The client library gets a slower
clock instead (`sim.client`), so only its margin, which must not scale, is patched.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Any
from unittest import mock

from holdfast.locks.sessions import lease
from holdfast.table import machine
from holdfast_coordinator.node import batcher, forwarding, node, orphans, submissions
from holdfast_coordinator.raft import admin, scheduler
from holdfast_coordinator.raft.core import (
    leadership_transfer,
    replication,
    slow_leader,
    sync_history,
    write_pipeline,
)
from holdfast_coordinator.raft.snapshot import repair, scrub
from holdfast_coordinator.raft.transport import peer_connection
from holdfast_coordinator.raft.transport import peer_network as transport

if TYPE_CHECKING:
    from collections.abc import Iterator
    from types import ModuleType


STRETCH = 20
PACES = (1, *7 * (STRETCH,))
"""The paces that a seed draws from. One seed in eight runs with the shipped periods."""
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
    (slow_leader, ("COMMIT_PERIOD_SECONDS", "HOLD_DOWN_SECONDS")),
    (write_pipeline, ("SHORT_WRITE_SECONDS",)),
    (replication, ("COMMIT_NOTICE_DELAY_SECONDS",)),
    (peer_connection, ("HANDSHAKE_SECONDS", "PING_SECONDS", "IDLE_TIMEOUT_SECONDS")),
    (transport, ("DIAL_SECONDS", "REDIAL_SECONDS", "REFUSED_REDIAL_SECONDS")),
    (scrub, ("FIRST_PASS_SECONDS",)),
    (repair, ("RECHECK_SECONDS",)),
    (scheduler, ("JOURNAL_TIMER_SECONDS",)),
    (admin, ("STEP_DOWN_TIMEOUT_SECONDS", "COMMIT_TIMEOUT_SECONDS", "BACKUP_SYNC_TIMEOUT_SECONDS")),
)


@contextlib.contextmanager
def scale_periods(pace: int) -> Iterator[None]:
    """Multiply the product's timeout and interval constants by `pace` for the duration of the context."""
    with contextlib.ExitStack() as stack:
        margin = lease.MARGIN_SECONDS / pace  # keeps its true length on the client's slower clock
        stack.enter_context(mock.patch.object(lease, "MARGIN_SECONDS", margin))
        for owner, names in PERIODS:
            scaled = {name: _scale_period(getattr(owner, name), pace) for name in names}
            stack.enter_context(mock.patch.multiple(owner, **scaled))
        yield


def _scale_period(period: Any, factor: float) -> Any:
    """Multiply a period, or both ends of a (shortest, longest) range, by `factor`."""
    if isinstance(period, tuple):
        return tuple([each * factor for each in period])
    return period * factor
