"""A stand-in for Raft: one shared log, and nodes that apply it late, so that their code usually reads a stale lock table.

Submitted operations fail as they do in a cluster: they are refused, or they time out and are then appended late or never.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from holdfast.table.formats.levels import HIGHEST_LEVEL
from holdfast.table.machine import Machine
from holdfast.table.operations import Entry, Origin
from holdfast_coordinator.node.submissions import FutureSubmission
from holdfast_coordinator.node.types import Submission, Unknown, overload_refusal
from holdfast_jepsen.history.redis_requests import Proposal
from holdfast_jepsen.sim.world import Actor
from holdfast_jepsen.units import MILLISECOND

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from holdfast.table.limits.definitions import Limits
    from holdfast.table.operations import Operation
    from holdfast.table.outcomes import TableOutcome
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.world import World

DELAYS_MS: Final = (0, 0, 1, 1, 2, 4)
STALL_MS: Final = 30
STALL_SHARE: Final = 0.03
"""The share of the entries before which a node stalls."""


class SharedLog:
    """A stand-in for Raft's committed log, with an always up-to-date lock table that applies each entry at once.

    The callback `on_appended` receives the operation and the outcomes of each entry.
    """

    def __init__(self, world: World, limits: Limits) -> None:
        self.world = world
        self.actor = Actor(world, "nodes", clock=lambda: world.now, rate=1.0)
        self.initial_limits = limits
        self.machine = Machine(limits)
        self.entries: list[Entry] = []
        self.level = HIGHEST_LEVEL
        self.leader: str | None = None
        self.nodes: list[LaggingNode] = []
        self.on_appended: Callable[[Operation | None, list[TableOutcome]], None] = lambda *_: None
        self._sequence = 0

    def after_ms(self, delay_ms: int, callback: Callable[..., object], *args: object) -> None:
        """Schedule a call on the event loop that all nodes share."""
        self.world.after(delay_ms * MILLISECOND, callback, *args, actor=self.actor)

    def append(self, operation: Operation | None, elapsed_ms: int = 0) -> None:
        """Commit a log entry that advances the clock by `elapsed_ms` and contains `operation`, unless that is None."""
        self._sequence += operation is not None
        origin = Origin("log", 1, self._sequence)
        operations = () if operation is None else ((origin, operation),)
        self.entries.append(Entry(1, elapsed_ms, operations, level=self.level))
        self.on_appended(
            operation, [outcome for _, outcome in self.machine.apply(self.entries[-1])]
        )
        for node in self.nodes:
            node.schedule_apply()


class LaggingNode:
    """A fake node that applies a shared log late, and fails the fraction `failure_share` of the operations submitted to it.

    It implements the part of `NodePort` that the Redis-compatible interface and `LimitsKeeper` use.
    """

    is_ready = True
    is_damaged = False

    def __init__(self, name: str, log: SharedLog, rng: Rng, failure_share: float) -> None:
        self.name = name
        self.failure_share = failure_share
        self.position = 0
        """The number of entries applied."""
        self.responding: Proposal | None = None
        """The operation whose outcome is being delivered."""
        self._log, self._rng = log, rng
        self._machine = Machine(log.initial_limits)
        self._readable = asyncio.Event()
        self._readable.set()
        self._is_applying = False
        self._waiting: dict[int, tuple[Submission, Proposal]] = {}
        self._listeners: list[Callable[[], None]] = []
        log.nodes.append(self)

    @property
    def leader(self) -> str | None:
        """The name of the leader."""
        return self._log.leader

    @property
    def is_at_served_level(self) -> bool:
        """Whether this node has applied an entry, each of which has the highest format level."""
        return self.machine.level == HIGHEST_LEVEL

    @property
    def is_table_readable(self) -> bool:
        """Return whether this node's lock table may be read, which it may not while a log entry is partly applied."""
        return self._readable.is_set()

    @property
    def machine(self) -> Machine:
        """The replica of the lock table."""
        assert self.is_table_readable, "the lock table was read while an entry was partly applied"
        return self._machine

    async def table_for_diagnostics(self) -> Machine:
        """Return the lock table, which is never damaged."""
        return await self.readable_table()

    async def readable_table(self) -> Machine:
        """Wait until no log entry is partly applied, and return this node's copy of the lock table."""
        while not self.is_table_readable:
            await self._readable.wait()
        return self._machine

    def on_applied(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Register `callback` to be called after this node applies each log entry, and return a function that unregisters it."""
        self._listeners.append(callback)
        return lambda: self._listeners.remove(callback)

    async def submit(self, operation: Operation) -> TableOutcome | Unknown:
        """Submit an operation and return its outcome."""
        submission = FutureSubmission(operation, 0)
        self.submit_all([submission])
        return await submission.future

    def submit_all(self, submissions: Sequence[Submission], _tenant: str = "") -> None:
        """Append each submitted operation to the shared log after its own random delay, or simulate a refusal or timeout."""
        rng, log = self._rng, self._log
        for submission in submissions:
            operation, proposal = submission.operation, Proposal()
            if not rng.chance(self.failure_share):
                log.after_ms(rng.choice(DELAYS_MS), self._append, operation, proposal, submission)
            elif rng.chance(0.3):
                self._respond(submission, proposal, overload_refusal(100))
            else:
                log.after_ms(2, self._respond, submission, proposal, Unknown("timed out"))
                if rng.chance(0.7):
                    log.after_ms(rng.between(3, 10), self._append, operation, proposal, submission)

    def schedule_apply(self) -> None:
        """Catch up with the log after a delay. Sometimes the table is unreadable meanwhile."""
        if not self._is_applying:
            self._is_applying, rng = True, self._rng
            if rng.chance(0.1):
                self._readable.clear()
            delay_ms = STALL_MS if rng.chance(STALL_SHARE) else rng.choice(DELAYS_MS)
            self._log.after_ms(delay_ms, self._apply_up_to, len(self._log.entries))

    def _append(self, operation: Operation, proposal: Proposal, waiting: Submission) -> None:
        proposal.position = len(self._log.entries) + 1
        self._waiting[proposal.position] = waiting, proposal
        self._log.append(operation)

    def _apply_up_to(self, position: int) -> None:
        self._readable.set()
        for entry in self._log.entries[self.position : position]:
            outcomes = self._machine.apply(entry)
            self.position += 1
            if waiting := self._waiting.pop(self.position, None):
                self._respond(*waiting, outcomes[0][1])
            for listener in list(self._listeners):
                listener()
        self._is_applying = False
        if self.position < len(self._log.entries):
            self.schedule_apply()

    def _respond(
        self, waiting: Submission, proposal: Proposal, outcome: TableOutcome | Unknown
    ) -> None:
        outer, self.responding = self.responding, proposal
        waiting.respond_if_pending(outcome)
        self.responding = outer
