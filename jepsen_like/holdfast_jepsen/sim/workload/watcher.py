"""Somebody who follows what happens, at whichever node answers.

Rule: as the real watcher, it remembers only the revision of the last record that it has seen, and asks any node for what
follows. It may be told that this is no longer kept; it must never be told a gap, another order, or another story than the rest.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast.table import EventRecord, NoLongerKept
from holdfast_jepsen.units import MILLISECOND

if TYPE_CHECKING:
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.nodes import Nodes

RECORDS_A_LOOK = 50


class Watcher:
    """See the module. `story` is shared by all watchers of a run: what each revision was."""

    def __init__(self, name: str, cluster: Nodes, rng: Rng, story: dict[int, EventRecord]) -> None:
        self.name = name
        self.seen = 0
        self._cluster = cluster
        self._rng = rng
        self._story = story

    def start(self) -> None:
        """Look from now on."""
        self._cluster.world.after(self._pause(), self._look)

    def _pause(self) -> int:
        return self._rng.between(20, 400) * MILLISECOND * self._cluster.world.pace

    def _look(self) -> None:
        server = self._rng.choice(self._cluster.servers)
        if server.node is not None and server.actor is not None and server.node.is_table_readable:
            event_log = server.node.machine.event_log
            try:
                self._take(server.name, event_log.read(self.seen, RECORDS_A_LOOK))
            except NoLongerKept:
                self.seen = event_log.first_revision - 1
        self._cluster.world.after(self._pause(), self._look)

    def _take(self, server: str, records: list[EventRecord]) -> None:
        violated = self._cluster.watch.violated
        for record in records:
            if record.revision != self.seen + 1:
                violated(f"{server} told {self.name} {record.revision} after {self.seen}")
            self.seen = record.revision
            known = self._story.setdefault(record.revision, record)
            if known != record:
                violated(f"{server} says that {record.revision} was {record}, not {known}")
