"""Access to a node's record store, the RocksDB databases that hold state such as stored results and the event history.

Each snapshot has an immutable copy of the record store, called a generation (docs/internals/engine.md). Damaged history is not
fetched from a peer but salvaged: the next snapshot rebuilds it from the readable events (record_store/history_salvage.py).
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final

import msgspec
import structlog

from holdfast_coordinator.raft.errors import AttachmentsDamaged, SnapshotError
from holdfast_coordinator.raft.snapshot import attachments, snapshots
from holdfast_coordinator.record_store.database import StoreDamaged
from holdfast_coordinator.record_store.generation import StoreGeneration
from holdfast_coordinator.record_store.history_salvage import describe_damage

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from holdfast.table.machine import Machine

log = structlog.get_logger("holdfast.node")

CHANGES_BEFORE_SNAPSHOT: Final = 50_000
"""The number of changed records in memory (about 30 MiB) at which a snapshot moves them to the record store."""

FREED_PER_TURN: Final = 1_000
"""The number of stored changes that are freed in one iteration of the event loop: about a millisecond."""


def _free_in_steps(containers: list[dict[str, Any] | list[Any]]) -> None:
    """Free the items of unused containers over several iterations of the event loop."""
    if sum(map(len, containers)) > FREED_PER_TURN:
        largest = max(containers, key=len)
        pop = largest.popitem if isinstance(largest, dict) else largest.pop
        for _ in range(min(len(largest), FREED_PER_TURN)):
            pop()
        asyncio.get_running_loop().call_soon(_free_in_steps, containers)


class NodeStore:
    """The handle to a node's RocksDB databases of records and event history. A failed read of a record calls `on_damage`.

    A failed read of the history only leaves a marker file, so that the next snapshot rebuilds the history.
    """

    def __init__(self, on_damage: Callable[[AttachmentsDamaged], None]) -> None:
        self._on_damage = on_damage
        self._generation: StoreGeneration | None = None
        self._machine: Machine | None = None
        self._is_damage_logged = False
        self.is_salvage_due = False
        """Whether the history is marked as damaged, so that a snapshot would salvage it."""

    def switch(self, machine: Machine, directory: Path | None) -> None:
        """Make the lock table `machine` read from the RocksDB databases in `directory`, if given, and close the previous ones.

        Raises:
            AttachmentsDamaged: The records are damaged, or do not belong to the machine's state.
            SnapshotError: The databases cannot be opened for another reason, such as a full disk.
        """
        generation, previous = None, self._generation
        try:
            if directory is not None:
                # The files of a later generation have just been hashed.
                damage = _check_history_files(directory) if previous is None else None
                generation = StoreGeneration(
                    directory, on_damage=self._report_damage, history_damage=damage
                )
                replaced = machine.state.records.list_containers()
                generation.attach_to(machine)
                _free_in_steps(replaced)
        except (StoreDamaged, ValueError) as error:
            raise AttachmentsDamaged.because(error) from error
        except OSError as error:
            raise SnapshotError(f"{error}. Remove the cause, then start the node again") from error
        is_successor = machine is self._machine
        self.close()
        self._generation, self._machine = generation, machine
        if generation is not None:
            _review_history(generation, previous if is_successor else None)
            self.mark_history_damage()

    def report_history_damage(self, reason: str) -> None:
        """Mark the event history as damaged, so that the next snapshot rebuilds the history from its readable events."""
        if self._generation is not None:
            self._generation.archive.damage = reason
            self.mark_history_damage()

    def mark_history_damage(self) -> None:
        """If the event history is damaged, log that and write a marker file, so that the next snapshot rebuilds the history."""
        generation = self._generation
        if generation is None or generation.archive.damage is None or self.is_salvage_due:
            return
        failure = None
        try:
            attachments.mark_damage(generation.directory, {})
            self.is_salvage_due = True
        except OSError as error:  # the next call tries again
            failure = str(error)
        if not self._is_damage_logged:
            self._is_damage_logged = True
            delay = {} if failure is None else {"salvage_delayed_by": failure}
            log.error("history_damaged", reason=generation.archive.damage, **delay)

    def needs_entry_for_salvage(self, applied_index: int) -> bool:
        """Return whether damaged history awaits a new snapshot, which cannot be taken until another log entry is applied."""
        generation = self._generation
        return (
            self.is_salvage_due
            and generation is not None
            and applied_index <= generation.records.applied_index
        )

    def close(self) -> None:
        """Close the open record store, if there is one."""
        generation, self._generation = self._generation, None
        self._machine = None
        self.is_salvage_due = self._is_damage_logged = False
        if generation is not None:
            generation.close()

    def _report_damage(self, damage: StoreDamaged) -> None:
        self._on_damage(AttachmentsDamaged.because(damage))


def _check_history_files(directory: Path) -> str | None:
    """Describe any damage to the event history's files, which RocksDB may miss. Large files are checked only by size."""
    files = [each for each in snapshots.read_manifest_beside(directory) if each.is_expendable]
    damage = attachments.find_damage(directory, files, thoroughly=False)
    return f"{directory}: {describe_damage(damage)}" if damage else None


def _review_history(generation: StoreGeneration, base: StoreGeneration | None) -> None:
    """Log repairs and new gaps in the event history of `generation`. Carry over unrepaired damage from the previous one, `base`."""
    archive = generation.archive
    if base is None:
        if archive.damage is None and (generation.directory / attachments.DAMAGE_FILE).exists():
            archive.damage = "it was marked as damaged before this start"
    elif archive.salvaged_index >= base.records.applied_index:
        log.info("history_salvaged", index=generation.records.applied_index, gaps=len(archive.gaps))
    else:  # the snapshot may have begun before the damage was found
        archive.damage = archive.damage or base.archive.damage
    for gap in archive.gaps:
        if base is None or gap not in base.archive.gaps:
            log.warning("history_has_gap", **msgspec.structs.asdict(gap))
