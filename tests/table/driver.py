"""A driver that applies operations to one lock table, and checks the table and its snapshot after every entry."""

from __future__ import annotations

from holdfast.table.formats.levels import HIGHEST_LEVEL
from holdfast.table.invariants import check_invariants
from holdfast.table.limits.definitions import Limits
from holdfast.table.machine import Machine
from holdfast.table.operations import Entry, Origin


class Driver:
    """Applies entries to a table, which continues from its own snapshot. `answers` has the last outcome of each operation."""

    def __init__(self, level=HIGHEST_LEVEL, **limits):
        self.machine, self.level = Machine(Limits(**limits)), level
        self.answers, self.sent = {}, 0
        self.apply()

    def apply(self, *operations, ms=0):
        """Apply one entry, and return the number of its last operation."""
        numbered = enumerate(operations, self.sent + 1)
        addressed = tuple((Origin("n1", 1, number), each) for number, each in numbered)
        self.sent += len(operations)
        outcomes = self.machine.apply(Entry(1, ms, addressed, 1, self.level))
        self.answers |= {origin.sequence: outcome for origin, outcome in outcomes}
        check_invariants(self.machine)
        self.machine = Machine.restore(self.machine.snapshot(), self.machine.limits)
        return self.sent

    def ask(self, operation, ms=0):
        return self.answers[self.apply(operation, ms=ms)]

    def pass_time(self, ms):
        for begin in range(0, ms, 500):
            self.apply(ms=min(500, ms - begin))
