"""The lock table's part of a snapshot, and the entry point of the snapshot subprocess (raft/snapshot/compactor.py).

Keep this module path and the job format stable: during an upgrade, a running older node starts the new program.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from holdfast.table.formats.codec import EMPTY_ENTRY, decode_entry
from holdfast.table.formats.levels import STORED_RECORDS_LEVEL
from holdfast.table.formats.snapshot import encode_state
from holdfast.table.limits.definitions import Limits, Quota
from holdfast.table.machine import Machine
from holdfast_coordinator.process.allocator import tune_allocator
from holdfast_coordinator.raft.errors import AttachmentsDamaged
from holdfast_coordinator.raft.membership.configuration import split_snapshot_payload
from holdfast_coordinator.raft.snapshot import attachments, compactor, snapshots
from holdfast_coordinator.record_store.database import StoreDamaged
from holdfast_coordinator.record_store.generation import StoreGeneration
from holdfast_coordinator.record_store.update import StoreUpdate, collect_update

if TYPE_CHECKING:
    from holdfast_coordinator.config import HistorySettings
    from holdfast_coordinator.raft.snapshot.job import SnapshotJob


def snapshot_subprocess_command() -> tuple[str, ...]:
    """Return the command line that starts the snapshot subprocess with the current interpreter."""
    return (sys.executable, "-m", "holdfast_coordinator.node.compaction")


def capture_table(machine: Machine) -> tuple[bytes, StoreUpdate | None]:
    """Return a lock table's next snapshot, and the update of its record store if it has one. This does not call RocksDB."""
    has_store = machine.level >= STORED_RECORDS_LEVEL
    return encode_state(machine.state, "none"), collect_update(machine) if has_store else None


def write_update(directory: Path, job: SnapshotJob, update: object) -> None:
    """Write a captured `StoreUpdate` to the RocksDB databases in `directory`, and close the databases."""
    with _reporting_damage():
        generation = StoreGeneration(directory, writable=True)
        generation.write(msgspec.convert(update, StoreUpdate), job.index, job.parameters)
        generation.close()


def serialize_limits(limits: Limits) -> dict[str, Any]:
    """Serialize the lock table's limits for a `LockTableReplayer`, since they affect the replay."""
    return {"limits": dataclasses.asdict(limits)}


def serialize_history_settings(settings: HistorySettings) -> dict[str, Any]:
    """Serialize the history's retention and size budget for the snapshot subprocess."""
    return {"history": {"retention_ms": settings.retention_ms, "bytes_max": settings.bytes_max}}


def parse_limits(serialized: dict[str, Any]) -> Limits:
    """Rebuild the lock table's limits from their serialized form in a snapshot job."""
    quotas = tuple(Quota(**quota) for quota in serialized["quotas"])
    return Limits(**{**serialized, "quotas": quotas})


def inspect_snapshot(path: Path) -> dict[str, object]:
    """Verify a snapshot file and return the fields that `holdfast snapshot inspect` shows.

    Raises:
        ValueError: The file is not a valid snapshot.
        OSError: The file cannot be read.
    """
    header, payload = snapshots.read_verified_snapshot(path)
    manifest, payload = attachments.split_manifest(payload)
    counts = Machine.restore(split_snapshot_payload(payload)[1]).counts()
    return {
        "cluster": header.cluster,
        "last_index": header.info.index,
        "last_term": header.info.term,
        "payload_bytes": header.info.length - attachments.total_size(manifest),
        "store_bytes": attachments.total_size(manifest),
        "sha256": header.info.digest.hex(),
        "made": "by a leader, and installed here"
        if header.installed
        else "from this node's journal",
        **dataclasses.asdict(counts),
    }


class LockTableReplayer:
    """A `replay.AttachingReplayer`, which rebuilds a lock table from log entries for an older node or an offline backup.

    The constructor raises `ValueError` for an unreadable snapshot.
    """

    def __init__(self, serialized: dict[str, Any], payload: bytes | None) -> None:
        limits = parse_limits(serialized["limits"])
        self.machine = Machine(limits) if payload is None else Machine.restore(payload, limits)
        self.history_warnings: list[str] = []
        self._parameters = serialized
        self._generation: StoreGeneration | None = None

    def open_attachments(self, directory: Path) -> None:
        """Attach the RocksDB files in `directory` to the lock table. They are a writable copy of the last snapshot's files."""
        with _reporting_damage():
            self._generation = StoreGeneration(directory, writable=True)
            self._generation.attach_to(self.machine)

    @property
    def needs_attachments(self) -> bool:
        """Whether the snapshot must include RocksDB files. Older versions of the log format keep all state in memory."""
        return self.machine.level >= STORED_RECORDS_LEVEL

    @property
    def unstored_bytes(self) -> int:
        """The estimated memory use of the replayed records and events that are not yet written to RocksDB."""
        return self.machine.unstored_bytes

    def write_attachments(self, directory: Path, index: int) -> None:
        """Write the replayed records and events to the RocksDB databases in `directory`, and close the databases."""
        with _reporting_damage():
            generation = self._generation or StoreGeneration(directory, writable=True)
            generation.write(collect_update(self.machine), index, self._parameters)
            self.machine.attach_store(generation.records)
            generation.close()
            self.history_warnings = generation.list_history_warnings()

    def apply(self, index: int, term: int, payload: bytes) -> None:
        """Apply one log entry to the lock table, raising `ValueError` if it is unreadable."""
        del term  # the payload includes the term
        entry = decode_entry(payload)
        if entry is EMPTY_ENTRY:
            # The program was downgraded while the node ran. Skipping the entry would snapshot the wrong state.
            raise ValueError(
                f"log entry {index} cannot be read by this version; install the version that the node is running"
            )
        if entry.level >= STORED_RECORDS_LEVEL:
            self.machine.event_log.keep_unarchived()
        try:
            self.machine.apply(entry)
        except StoreDamaged as damage:
            raise AttachmentsDamaged.because(damage) from damage

    def snapshot(self) -> bytes:
        """Serialize the lock table, except for the records and events that are kept in RocksDB."""
        return self.machine.snapshot_beside_store()


@contextmanager
def _reporting_damage() -> Iterator[None]:
    try:
        yield
    except StoreDamaged as damage:
        raise AttachmentsDamaged.because(damage) from damage


if __name__ == "__main__":
    tune_allocator()
    sys.exit(compactor.main(write_update, LockTableReplayer))
