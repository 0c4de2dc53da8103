"""The lock table's part of a snapshot, and the entry point of the snapshot subprocess (raft/snapshot/compactor.py).

Keep this module path and the job format stable: during an upgrade, a running node of the previous release starts the new program.
A snapshot that starts while the program's files are being replaced can fail. The node logs that and retries it.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from holdfast.table.formats.levels import STORED_RECORDS_LEVEL
from holdfast.table.formats.snapshot import encode_state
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
    with reporting_damage():
        generation = StoreGeneration(directory, writable=True)
        generation.write(msgspec.convert(update, StoreUpdate), job.index, job.parameters)
        generation.close()


def serialize_history_settings(settings: HistorySettings) -> dict[str, Any]:
    """Serialize the history's retention and size budget for the snapshot subprocess."""
    return {"history": {"retention_ms": settings.retention_ms, "bytes_max": settings.bytes_max}}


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


@contextmanager
def reporting_damage() -> Iterator[None]:
    """Convert damage of the record store into the error that the engine knows, `AttachmentsDamaged`."""
    try:
        yield
    except StoreDamaged as damage:
        raise AttachmentsDamaged.because(damage) from damage


if __name__ == "__main__":
    tune_allocator()
    sys.exit(compactor.main(write_update))
