"""Rebuilds a lock table and its record store from a stored snapshot and log entries of any format level, without a node."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast.table.formats.codec import EMPTY_ENTRY, decode_entry
from holdfast.table.formats.levels import STORED_RECORDS_LEVEL
from holdfast.table.machine import Machine
from holdfast_coordinator.node.compaction import reporting_damage
from holdfast_coordinator.record_store.generation import StoreGeneration
from holdfast_coordinator.record_store.update import collect_update

if TYPE_CHECKING:
    from pathlib import Path

    from holdfast.table.limits.definitions import Limits

_KEEP_HISTORY: Final = {"history": {"keeps_all": True}}


class LockTableReplayer:
    """The lock table of a stopped node, which starts from its `snapshot`, or else empty under the initial `limits`.

    The constructor raises `ValueError` for an unreadable snapshot, and the methods raise `AttachmentsDamaged` for a corrupt store.
    """

    def __init__(self, limits: Limits, snapshot: bytes | None) -> None:
        self.machine = Machine(limits) if snapshot is None else Machine.restore(snapshot, limits)
        self.history_warnings: list[str] = []
        self._generation: StoreGeneration | None = None

    def open_attachments(self, directory: Path) -> None:
        """Attach the RocksDB files in `directory` to the lock table. They are a writable copy of the last snapshot's files."""
        with reporting_damage():
            self._generation = StoreGeneration(directory, writable=True)
            self._generation.attach_to(self.machine)

    @property
    def needs_attachments(self) -> bool:
        """Whether the snapshot must include RocksDB files. Lower format levels keep all state in memory."""
        return self.machine.level >= STORED_RECORDS_LEVEL

    def write_attachments(self, directory: Path, index: int) -> None:
        """Write the replayed records and events to the RocksDB databases in `directory`, and close the databases."""
        with reporting_damage():
            generation = self._generation or StoreGeneration(directory, writable=True)
            generation.write(collect_update(self.machine), index, _KEEP_HISTORY)
            self.machine.attach_store(generation.records)
            generation.close()
            self.history_warnings = generation.list_history_warnings()

    def apply(self, index: int, payload: bytes) -> None:
        """Apply one log entry to the lock table, raising `ValueError` if it is unreadable."""
        entry = decode_entry(payload)
        if entry is EMPTY_ENTRY:
            raise ValueError(
                f"log entry {index} cannot be read by this version; install the newer version that wrote it"
            )
        if entry.level >= STORED_RECORDS_LEVEL:
            self.machine.event_log.keep_unarchived()
        with reporting_damage():
            self.machine.apply(entry)

    def snapshot(self) -> bytes:
        """Serialize the lock table, except for the records and events that are kept in RocksDB."""
        return self.machine.snapshot_beside_store()
