"""The state of a demo run: counters, the status of every node and worker, and the latest events.

The director writes it; the display and the summary only read it. `now` is in seconds of the director's clock.
"""

from __future__ import annotations

from collections import Counter, deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from holdfast_demo.faults import Fault, Step
    from holdfast_demo.messages.message_store import Order

RECENT_EVENTS_MAX: Final = 8
"""Number of recent events that fit below the tables of the live display."""


class GrantGapTracker:
    """A tracker of the longest time without a lock grant while work was pending.

    Measurement starts at the first grant, because the workers are still starting before it.
    """

    def __init__(self) -> None:
        self.longest_seconds = 0.0
        self._since: float | None = None
        self._has_begun = False

    def set_work_pending(self, is_pending: bool, now: float) -> None:
        """Start measuring when work is pending, and stop when there is none."""
        if not is_pending:
            self._update_longest_gap(now)
            self._since = None
        elif self._since is None and self._has_begun:
            self._since = now

    def record_grant(self, now: float) -> None:
        """Record a lock grant, which ends the current gap."""
        self._update_longest_gap(now)
        if self._since is not None or not self._has_begun:
            self._since = now
        self._has_begun = True

    def _update_longest_gap(self, now: float) -> None:
        if self._since is not None:
            self.longest_seconds = max(self.longest_seconds, now - self._since)


@dataclass
class NodeRow:
    """A node's row in the live display. `state` is leader, follower, killed, starting or no answer."""

    state: str = "starting"
    term: int = 0
    applied_index: int = 0


@dataclass
class WorkerRow:
    """A worker's row in the live display. `state` is idle, working, frozen, starting or dead."""

    state: str = "idle"
    activity: str = ""
    captured: int = 0


@dataclass
class FrozenWorker:
    """The worker that was suspended during a ledger write, and the outcome of that write."""

    worker: str
    delivery: int
    order: Order
    lock_key: str
    overtaken_by: str | None = None
    late_write: str | None = None
    """The outcome of the resumed write: `stale`, `captured`, `failed`, or `died` if the worker exited first."""


@dataclass
class WebhookCounts:
    """Counts of the provider's webhooks. `raced` counts the webhooks sent while a worker was handling the same charge."""

    sent: int = 0
    raced: int = 0
    repeated: int = 0
    lost: int = 0


@dataclass
class DemoState:
    """The progress of a demo run, from which the live display and the summary are rendered."""

    nodes: dict[str, NodeRow]
    workers: dict[str, WorkerRow]
    messages: int
    gaps: GrantGapTracker = field(default_factory=GrantGapTracker)
    captured: int = 0
    duplicates: int = 0
    already_done: int = 0
    """The number of duplicates answered from a stored result, without a lock or a ledger lookup."""
    stale_writes: int = 0
    acknowledged: int = 0
    redelivered: int = 0
    rejected: int = 0
    faults: Counter[tuple[Step, Fault]] = field(default_factory=Counter)
    recovered: set[Order] = field(default_factory=set)
    """Orders that a lookup found at the provider."""
    webhooks: WebhookCounts = field(default_factory=WebhookCounts)
    lost: dict[Order, Step] = field(default_factory=dict)
    """Orders whose message never returned, and the step at which their handler crashed."""
    booked_by_webhook: int = 0
    booked_by_reconcile: int = 0
    early_refunds: set[Order] = field(default_factory=set)
    """Refunds that arrived before their charge was booked."""
    conflicting: int = 0
    """Duplicates that asked for another amount, currency or customer than the one that was recorded."""
    workers_died: int = 0
    leader_killed: str | None = None
    leader_back: bool = False
    frozen: FrozenWorker | None = None
    events: deque[str] = field(default_factory=lambda: deque(maxlen=RECENT_EVENTS_MAX))
    event_count: int = 0
    """The total number of events logged, by which the plain display finds the new ones."""

    def log_event(self, line: str) -> None:
        """Append a line to the demo's event log."""
        self.events.append(line)
        self.event_count += 1
