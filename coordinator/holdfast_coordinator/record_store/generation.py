"""The RocksDB databases that belong to one snapshot, together called a generation of the record store."""

from __future__ import annotations

from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

from holdfast.results.history import parse_history_gap
from holdfast_coordinator.raft.snapshot import attachments
from holdfast_coordinator.record_store import history_salvage
from holdfast_coordinator.record_store.database import Database, DatabaseKind, StoreDamaged
from holdfast_coordinator.record_store.history import HistoryArchive, archive_events
from holdfast_coordinator.record_store.rocksdb_records import RocksRecordStore

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from holdfast.table.machine import Machine
    from holdfast_coordinator.record_store.update import StoreUpdate


class StoreGeneration:
    """The open RocksDB databases of one snapshot: its records and its event history. If `writable`, they may be new.

    A damaged history does not raise `StoreDamaged`. The damage is reported in `archive.damage`, and `write` rebuilds the history.

    Args:
        directory: The directory of the databases.
        writable: Whether `write` will be called.
        on_damage: A callback for each `StoreDamaged` that a later read of the records raises.
        history_damage: A description of known damage to the history. If given, the history is not opened.

    Attributes:
        archive: The history as of the opening or the last write.
        salvaged_damage: What was wrong with the history, if `write` has rebuilt the history.

    Raises:
        StoreDamaged: The records cannot be opened.
    """

    def __init__(
        self,
        directory: Path,
        *,
        writable: bool = False,
        on_damage: Callable[[StoreDamaged], None] | None = None,
        history_damage: str | None = None,
    ) -> None:
        self.directory = directory
        self._history: Database | None = None
        self.salvaged_damage: str | None = None
        is_new = writable and not any(directory.iterdir())
        with ExitStack() as stack:

            def open_database(kind: DatabaseKind) -> Database:
                database = Database(directory / kind, kind, writable=writable)
                database.on_damage = on_damage
                stack.callback(database.close)
                return database

            self.records = RocksRecordStore(
                open_database("records"), open_database("order"), is_new=is_new
            )
            self._base_index = self.records.applied_index
            marked = attachments.read_marked_damage(directory) if writable else None
            if marked is not None:
                history_damage = history_salvage.describe_damage(marked)
            self.archive = self._open_history(history_damage, writable=writable, is_new=is_new)
            stack.callback(self._close_history)
            self._stack = stack.pop_all()

    def _open_history(self, damage: str | None, *, writable: bool, is_new: bool) -> HistoryArchive:
        path = self.directory / attachments.EXPENDABLE_FOLDER
        if damage is None and not is_new and not path.is_dir():
            damage = f"{path} is missing"
        if damage is None:
            try:
                self._history = Database(path, "history", writable=writable)
                return HistoryArchive(self._history)
            except StoreDamaged as error:
                damage = str(error)
                self._abandon_history()
        archive = HistoryArchive(None)
        archive.damage = damage
        return archive

    def _abandon_history(self) -> None:
        database, self._history = self._history, None
        if database is not None:
            database.abandon()

    def _close_history(self) -> None:
        if self._history is not None:
            self._history.close()

    def attach_to(self, machine: Machine) -> None:
        """Make a lock table read from this generation, or raise `ValueError` if it belongs to another state."""
        machine.attach_store(self.records)
        machine.event_log.attach_archive(self.archive)

    def write(self, update: StoreUpdate, applied_index: int, parameters: dict[str, Any]) -> None:
        """Store the records and events that a lock table has only in memory.

        Raises:
            StoreDamaged: The records are damaged, or are not those that `update` continues.
            OSError: The disk is full or failing.
        """
        if self.records.writes != update.base_writes:
            raise StoreDamaged(
                f"{self.directory} includes {self.records.writes} changes, not {update.base_writes}"
            )
        self.records.write(update.changes, writes=update.writes, applied_index=applied_index)
        self.archive_events(update, parameters)

    def archive_events(self, update: StoreUpdate, parameters: dict[str, Any]) -> None:
        """Store the sealed event blocks that the history lacks, and prune it as the snapshot job's `parameters` say."""
        damage = self.archive.damage
        if self._history is not None:
            try:
                archive_events(self._history, update, parameters)
                self._history.flush_and_wait()
            except StoreDamaged as error:
                damage = str(error)
                self._abandon_history()
        if self._history is None:
            self.salvaged_damage = damage
            self._history = history_salvage.salvage_history(
                self.directory, update, parameters, self._base_index
            )
        self.archive = HistoryArchive(self._history)

    def list_history_warnings(self) -> list[str]:
        """Return warnings for the operator: one if a damaged event history was rebuilt, and one for each range of lost events."""
        warnings = [str(parse_history_gap(gap)) for gap in self.archive.gaps]
        if self.salvaged_damage is not None:
            outcome = "what was readable is kept" if warnings else "no event was lost"
            warnings.insert(
                0,
                f"the history was damaged ({self.salvaged_damage}); {outcome}, and locks and done records are not affected",
            )
        return [f"{each[0].upper()}{each[1:]}." for each in warnings]

    def close(self) -> None:
        """Close the databases; a writable generation is complete only afterwards."""
        self._stack.close()
