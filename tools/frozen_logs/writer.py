"""A log under construction."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Final

from frozen_logs.replay import Log
from holdfast.table.limits.definitions import Limits
from holdfast.table.machine import Machine
from holdfast.table.operations import Entry, Operation, Origin
from holdfast_jepsen.doubles.entries import encode_entry

OPERATIONS_PER_ENTRY: Final = 64
"""The most that a leader puts into one entry."""
FIRST_WALL_MS: Final = 1_700_000_000_000


class LogWriter:
    """The entries of a log at one format level, and a lock table that has applied them, in which to look up tokens."""

    def __init__(self, level: int, limits: Limits) -> None:
        self.level = level
        self.term = 1
        self.machine = Machine(limits)
        self._limits = limits
        self._entries: list[bytes] = []
        self._sent: dict[str, tuple[int, int]] = {}

    @property
    def length(self) -> int:
        """The number of entries so far."""
        return len(self._entries)

    def take_origin(self, node: str = "n1", step: str = "next") -> Origin:
        """Return an origin of `node`: the "next" one, one already "seen", one after a "gap", or the first of a new "boot"."""
        boot, last = self._sent.get(node, (1, 0))
        if step == "seen":
            return Origin(node, boot, max(1, last))
        if step == "gap":
            return Origin(node, boot, last + 2)
        self._sent[node] = (boot + 1, 1) if step == "boot" else (boot, last + 1)
        return Origin(node, *self._sent[node])

    def append(self, addressed: Sequence[tuple[Origin, Operation]], elapsed_ms: int) -> Entry:
        """Append one entry, and return it."""
        wall_ms = FIRST_WALL_MS + self.machine.cluster_time_ms
        entry = Entry(self.term, elapsed_ms, tuple(addressed), wall_ms, self.level)
        self._entries.append(encode_entry(entry))
        self.machine.apply(entry)
        return entry

    def send(self, *operations: Operation, elapsed_ms: int = 0) -> int:
        """Append the operations in as few entries as possible, the first after `elapsed_ms`, and return the last token."""
        for start in range(0, max(1, len(operations)), OPERATIONS_PER_ENTRY):
            batch = operations[start : start + OPERATIONS_PER_ENTRY]
            self.append([(self.take_origin(), each) for each in batch], 0 if start else elapsed_ms)
        return self.machine.last_token

    def finish(self, name: str) -> Log:
        """Return the log with the limits that differ from the defaults. The release adds its own defaults."""
        defaults = dataclasses.asdict(Limits())
        limits = {
            name: value
            for name, value in dataclasses.asdict(self._limits).items()
            if value != defaults[name] or name == "quotas"
        }
        return Log(name, limits, self._entries)
