"""A workload that follows the event log, polling a random node each time.

Like a real watcher, it remembers only the last revision that it has seen. A node may respond that the next events are no longer
retained. It must never return a gap, a different order, or an event that differs from what another watcher received.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast.table.event_log import EventRecord, NoLongerKept
from holdfast_jepsen.units import MILLISECOND

if TYPE_CHECKING:
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.nodes import Nodes

RECORDS_PER_POLL = 50


class Watcher:
    """Polls random nodes for new events, and checks that they are consecutive and the same for all watchers.

    `events` maps each revision to its event, and is shared by all watchers of a run.
    """

    def __init__(self, name: str, cluster: Nodes, rng: Rng, events: dict[int, EventRecord]) -> None:
        self.name = name
        self.last_revision = 0
        self._cluster = cluster
        self._rng = rng
        self._events = events

    def start(self) -> None:
        """Start polling for events at random intervals."""
        self._cluster.world.after(self._pause(), self._poll)

    def _pause(self) -> int:
        return self._rng.between(20, 400) * MILLISECOND * self._cluster.world.pace

    def _poll(self) -> None:
        server = self._rng.choice(self._cluster.servers)
        if server.node is not None and server.actor is not None and server.node.is_table_readable:
            event_log = server.node.machine.event_log
            try:
                self._check_records(
                    server.name, event_log.read(self.last_revision, RECORDS_PER_POLL)
                )
            except NoLongerKept:
                self.last_revision = event_log.first_revision - 1
        self._cluster.world.after(self._pause(), self._poll)

    def _check_records(self, server: str, records: list[EventRecord]) -> None:
        violated = self._cluster.invariants.report_violation
        for record in records:
            if record.revision != self.last_revision + 1:
                violated(f"{server} told {self.name} {record.revision} after {self.last_revision}")
            self.last_revision = record.revision
            known = self._events.setdefault(record.revision, record)
            if known != record:
                violated(f"{server} says that {record.revision} was {record}, not {known}")
