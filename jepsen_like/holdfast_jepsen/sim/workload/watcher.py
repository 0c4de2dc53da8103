"""A workload that follows the event log, polling a random node each time.

Like a real watcher, it remembers only the last revision that it has seen. A node may respond that the next events are no longer
retained. It must never return a gap, a different order, or an event that differs from what another watcher received.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast.table.event_log import EventRecord, NoLongerKept
from holdfast_jepsen.checker.watches import NEVER_CAUGHT_UP, CaughtUp
from holdfast_jepsen.units import MILLISECOND

if TYPE_CHECKING:
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.node.server import Server
    from holdfast_jepsen.sim.nodes import Nodes

RECORDS_PER_POLL = 50


class Watcher:
    """Polls random nodes for new events, and checks that they are consecutive and the same for all watchers.

    `events` maps each revision to its event, and is shared by all watchers of a run.
    """

    def __init__(self, name: str, cluster: Nodes, rng: Rng, events: dict[int, EventRecord]) -> None:
        self.name = name
        self.last_revision = 0
        self.caught_up = NEVER_CAUGHT_UP
        """The last moment at which this watcher had read the events of every committed entry."""
        self._cluster = cluster
        self._rng = rng
        self._events = events

    def start(self) -> None:
        """Schedule the next poll after a random pause. Each poll schedules another."""
        world = self._cluster.world
        world.after(self._rng.between(20, 400) * MILLISECOND * world.pace, self._poll)

    def catch_up(self) -> None:
        """Read all events that any node has now."""
        for server in self._cluster.servers:
            while self._read(server):
                pass

    def _poll(self) -> None:
        self._read(self._rng.choice(self._cluster.servers))
        self.start()

    def _read(self, server: Server) -> bool:
        """Read the next events from `server`, and return whether it had any."""
        node, engine, before = server.node, server.engine, self.last_revision
        if node is None or engine is None or not node.is_table_readable:
            return False
        event_log = node.machine.event_log
        try:
            self._check_records(server.name, event_log.read(before, RECORDS_PER_POLL))
        except NoLongerKept:
            self.last_revision = event_log.first_revision - 1
        has_every_entry = (
            engine.kernel is not None
            and engine.applied_index >= self._cluster.invariants.highest_committed
        )
        if has_every_entry and self.last_revision == event_log.last_revision:
            self.caught_up = CaughtUp(self._cluster.world.now, self.last_revision)
        return self.last_revision > before

    def _check_records(self, server: str, records: list[EventRecord]) -> None:
        violated = self._cluster.invariants.report_violation
        for record in records:
            if record.revision != self.last_revision + 1:
                violated(f"{server} told {self.name} {record.revision} after {self.last_revision}")
            self.last_revision = record.revision
            known = self._events.setdefault(record.revision, record)
            if known != record:
                violated(f"{server} says that {record.revision} was {record}, not {known}")
