"""What a lock table has only in memory, and the next generation of the record store must add."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from holdfast.table.event_log import SealedEventBlock

if TYPE_CHECKING:
    from holdfast.table.machine import Machine


class StoreUpdate(msgspec.Struct):
    """The changed records and recent events of a lock table. A node sends it to its snapshot subprocess, which may be newer.

    Attributes:
        changes: The changed records, sorted by key. None deletes a record.
        base_writes: The number of changes that the previous generation includes.
        writes: The number of changes that the new generation includes.
        first_revision: The revision of the oldest event in memory.
        before: The hash that the first of `blocks` follows.
        blocks: The sealed blocks of events in memory, of which the history may already have some.
        cluster_ms: The cluster time, by which the history is pruned.
        wall_ms: The wall time of the last log entry, for the same purpose.
    """

    changes: list[tuple[str, bytes | None]]
    base_writes: int
    writes: int
    first_revision: int
    before: bytes
    blocks: list[SealedEventBlock]
    cluster_ms: int
    wall_ms: int


def collect_update(machine: Machine) -> StoreUpdate:
    """Collect the update of a lock table's record store, without reading the store or changing the table."""
    records, events = machine.state.records, machine.event_log
    return StoreUpdate(
        records.sorted_changes(),
        0 if records.store is None else records.store.writes,
        records.writes,
        events.first_revision_in_memory,
        *events.copy_blocks_in_memory(),
        machine.cluster_time_ms,
        machine.state.wall_ms,
    )
