"""The state of a demo run: counters, the status of every node and worker, and the latest events.

The director writes it; the display and the summary only read it. `now` is in seconds of the director's clock.
"""

from __future__ import annotations

from collections import Counter, deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from holdfast_demo.faults import Fault, Step
    from holdfast_demo.message_store import Order

STORY_LINES_KEPT: Final = 8
"""Number of recent events that fit below the tables of the live display."""


class GrantGaps:
    """A tracker of the longest time without a lock grant while work was pending.

    Measurement starts at the first grant, because the workers are still starting before it.
    """

    def __init__(self) -> None:
        self.longest_seconds = 0.0
        self._since: float | None = None
        self._has_begun = False

    def work_is_there(self, there: bool, now: float) -> None:
        """Start measuring when work is pending, and stop when there is none."""
        if not there:
            self._close(now)
            self._since = None
        elif self._since is None and self._has_begun:
            self._since = now

    def granted(self, now: float) -> None:
        """Record a lock grant, which ends the current gap."""
        self._close(now)
        if self._since is not None or not self._has_begun:
            self._since = now
        self._has_begun = True

    def _close(self, now: float) -> None:
        if self._since is not None:
            self.longest_seconds = max(self.longest_seconds, now - self._since)


@dataclass
class NodeLine:
    """A node as the view shows it. `state`: leader, follower, candidate, killed, starting, no answer."""

    state: str = "starting"
    term: int = 0
    applied_index: int = 0


@dataclass
class WorkerLine:
    """A worker as the view shows it. `state`: idle, working, frozen, starting, dead."""

    state: str = "idle"
    doing: str = ""
    captured: int = 0


@dataclass
class Frozen:
    """The worker that was suspended during a ledger write, and the outcome of that write."""

    worker: str
    delivery: int
    order: Order
    lock_key: str
    overtaken_by: str | None = None
    late_write: str | None = None
    """The outcome of the resumed write: `stale`, `captured`, `failed`, or `died` if the worker exited first."""


@dataclass
class Scene:
    """The progress of a demo run, from which the live display and the summary are rendered."""

    nodes: dict[str, NodeLine]
    workers: dict[str, WorkerLine]
    messages: int
    gaps: GrantGaps = field(default_factory=GrantGaps)
    captured: int = 0
    duplicates: int = 0
    already_done: int = 0
    """The number of duplicates answered from a stored result, without a lock or a ledger lookup."""
    stale_writes: int = 0
    settled: int = 0
    redelivered: int = 0
    rejected: int = 0
    faults: Counter[tuple[Step, Fault]] = field(default_factory=Counter)
    recovered: set[Order] = field(default_factory=set)
    """Orders that `recover` found at the provider."""
    conflicting: int = 0
    """Duplicates that asked for another amount, currency or customer than the one that was recorded."""
    workers_died: int = 0
    leader_killed: str | None = None
    leader_back: bool = False
    frozen: Frozen | None = None
    story: deque[str] = field(default_factory=lambda: deque(maxlen=STORY_LINES_KEPT))
    told: int = 0
    """The total number of events logged, by which the plain display finds the new ones."""

    def tell(self, line: str) -> None:
        """Append a line to the demo's event log."""
        self.story.append(line)
        self.told += 1
