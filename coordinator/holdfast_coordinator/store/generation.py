"""One generation of the store: the databases in the directory that belongs to one snapshot."""

from __future__ import annotations

from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

from holdfast_coordinator.store import history
from holdfast_coordinator.store.database import Database, DatabaseKind, StoreDamaged
from holdfast_coordinator.store.records import RocksRecordStore

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from holdfast.table import Machine


class StoreGeneration:
    """The open databases of one generation. A writable one is created if its directory is empty.

    Args:
        directory: The generation's directory.
        writable: Whether `write` will be called.
        on_damage: A callback for each `StoreDamaged` that a later read raises.

    Raises:
        StoreDamaged: A database cannot be opened.
    """

    def __init__(
        self,
        directory: Path,
        *,
        writable: bool = False,
        on_damage: Callable[[StoreDamaged], None] | None = None,
    ) -> None:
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
            self._history = open_database("history")
            self._stack = stack.pop_all()

    def attach_to(self, machine: Machine) -> None:
        """Make a lock table read from this generation, or raise `ValueError` if it belongs to another state."""
        machine.attach_store(self.records)
        machine.event_log.attach_archive(history.HistoryArchive(self._history))

    def write(self, machine: Machine, applied_index: int, parameters: dict[str, Any]) -> None:
        """Store the records and events that a lock table has only in memory, which frees its records.

        Raises:
            OSError: The disk is full or failing.
        """
        stored = machine.state.records
        self.records.write(
            stored.sorted_changes(), writes=stored.writes, applied_index=applied_index
        )
        machine.attach_store(self.records)
        self.archive_events(machine, parameters)

    def archive_events(self, machine: Machine, parameters: dict[str, Any]) -> None:
        """Store the sealed event blocks that the history lacks, and prune it as the snapshot job's `parameters` say."""
        history.archive_events(self._history, machine, parameters)

    def close(self) -> None:
        """Close the databases; a writable generation is complete only afterwards."""
        self._stack.close()
