"""The node's side of the store: which generation its lock table reads, and when the next one is due."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast_coordinator.raft.errors import AttachmentsDamaged, SnapshotError
from holdfast_coordinator.store.database import StoreDamaged
from holdfast_coordinator.store.generation import StoreGeneration

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from holdfast.table import Machine

CHANGES_BEFORE_SNAPSHOT: Final = 50_000
"""The number of changed records in memory (about 30 MiB) at which a snapshot moves them to the store."""


class NodeStore:
    """The holder of a node's open store generation. `on_damage` receives the error of every failed read."""

    def __init__(self, on_damage: Callable[[AttachmentsDamaged], None]) -> None:
        self._on_damage = on_damage
        self._generation: StoreGeneration | None = None

    def switch(self, machine: Machine, directory: Path | None) -> None:
        """Make `machine` read the generation in `directory`, if any, and close the previous generation.

        Raises:
            AttachmentsDamaged: The generation is damaged, or does not belong to the machine's state.
            SnapshotError: It cannot be opened for another reason, such as a full disk.
        """
        generation = None
        try:
            if directory is not None:
                generation = StoreGeneration(directory, on_damage=self._report_damage)
                generation.attach_to(machine)
        except (StoreDamaged, ValueError) as error:
            raise AttachmentsDamaged.because(error) from error
        except OSError as error:
            raise SnapshotError(f"{error}. Remove the cause, then start the node again") from error
        self.close()
        self._generation = generation

    def close(self) -> None:
        """Close the open generation."""
        generation, self._generation = self._generation, None
        if generation is not None:
            generation.close()

    def _report_damage(self, damage: StoreDamaged) -> None:
        self._on_damage(AttachmentsDamaged.because(damage))
