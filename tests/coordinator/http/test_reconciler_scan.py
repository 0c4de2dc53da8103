"""Tests that open keys without a reconciler are recounted only after a change."""

from __future__ import annotations

from holdfast.once.heartbeat import OWNER_PREFIX
from holdfast.table.formats.levels import HIGHEST_LEVEL
from holdfast.table.limits.definitions import Limits
from holdfast.table.machine import Machine
from holdfast.table.once import doubt_summary
from holdfast.table.operations import Entry, ImportRecords, OpenSession, Origin, Resolve
from holdfast.table.portable import PortableDoubt, PortableRecord
from holdfast_coordinator.http.server.reconciler_monitor import ReconcilerScan


def test_scan_reuses_its_count_until_a_key_or_a_template_changes(monkeypatch):
    monkeypatch.setattr(doubt_summary, "KEYS_PER_STEP", 1)
    machine, counts = Machine(Limits()), {}

    def apply(operation):
        origin = Origin("n1", 1, machine.last_sequence("n1", 1) + 1)
        machine.apply(Entry(1, 1, ((origin, operation),), 1, HIGHEST_LEVEL))

    def count_with_steps():
        scan = ReconcilerScan(machine.state, counts)
        return next(
            (found.uncovered_keys, steps) for steps in range(1, 9) if (found := scan.step())
        )

    doubt = PortableDoubt("expired")
    records = tuple(PortableRecord(key, "d", doubt=doubt) for key in ("a/1", "b/1", "b/2"))
    apply(ImportRecords(records, 0, "", "ivan"))
    assert [count_with_steps(), count_with_steps()] == [(3, 3), (3, 1)]
    apply(OpenSession("s", 60_000, OWNER_PREFIX + "a/{}"))
    assert [count_with_steps(), count_with_steps()] == [(2, 3), (2, 1)]
    apply(Resolve("b/1", machine.closure("b/1").token, "why", "ivan"))
    assert count_with_steps() == (1, 2)
