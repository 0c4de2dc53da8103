"""Flips bits in the newest snapshot and record store of a live node, and verifies their files.

The node may replace these files at any moment, so a caller must be ready to repeat each step.
"""

from __future__ import annotations

import hashlib
import os
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from holdfast_coordinator.raft.errors import SnapshotFileError
from holdfast_coordinator.raft.snapshot import snapshots

if TYPE_CHECKING:
    from collections.abc import Collection
    from pathlib import Path

    from holdfast_jepsen.rng import Rng

SNAPSHOT: Final = "snapshot"
HISTORY: Final = "history"
PARTS: Final = ("records", "order", HISTORY, SNAPSHOT)
"""The record store's three databases, and the snapshot file."""
TABLE_SHARE: Final = 0.7
"""The share of the flips in a database that hit a table file. The others hit any of its files."""


@dataclass(frozen=True, slots=True)
class Flip:
    """A bit flip in a node's file. `digest` is the SHA-256 of the damaged file, which identifies that file in later snapshots."""

    path: Path
    offset: int
    digest: bytes


def find_newest_snapshot(data_dir: Path) -> Path | None:
    """Return the path of a node's newest snapshot file, or None if it has none."""
    files = [each for each in data_dir.iterdir() if snapshots.parse_snapshot_index(each.name)]
    return max(files, default=None)


def has_data(data_dir: Path, part: str) -> bool:
    """Return whether `part` of a node's newest snapshot has data to corrupt. A RocksDB database needs a table file for that."""
    if (snapshot := find_newest_snapshot(data_dir)) is None:
        return False
    return part == SNAPSHOT or any(_store_of(snapshot).glob(f"{part}/*.sst"))


def flip_bit(data_dir: Path, part: str, rng: Rng) -> Flip | None:
    """Flip a random bit in `part` of a node's newest snapshot, or return None if that part has no data now.

    `part` is one of `PARTS`. The damaged file keeps its timestamps.
    """
    if (snapshot := find_newest_snapshot(data_dir)) is None:
        return None
    try:
        path = snapshot if part == SNAPSHOT else _choose_file(_store_of(snapshot) / part, rng)
        if path is None:
            return None
        with path.open("r+b", buffering=0) as file:
            before, data = os.fstat(file.fileno()), bytearray(file.read())
            if not data or snapshot != find_newest_snapshot(data_dir):
                return None
            offset = rng.below(len(data))
            data[offset] ^= 1 << rng.below(8)
            os.pwrite(file.fileno(), data[offset : offset + 1], offset)
            os.utime(file.fileno(), ns=(before.st_atime_ns, before.st_mtime_ns))
    except FileNotFoundError:
        return None
    return Flip(path, offset, hashlib.sha256(data).digest())


def find_damage(data_dir: Path, flips: Collection[Flip]) -> str | None:
    """Return what is wrong with a node's newest snapshot and record store, or None if they are intact.

    A file with one of the `flips` counts as damaged even if a later snapshot lists it with its new checksum.
    """
    if (snapshot := find_newest_snapshot(data_dir)) is None:
        return "there is no snapshot"
    damaged = {each.digest for each in flips}
    try:
        for path in _store_of(snapshot).rglob("*"):
            if path.is_file() and hashlib.sha256(path.read_bytes()).digest() in damaged:
                return f"{path} has a flipped bit"
        snapshots.read_verified_snapshot(snapshot)
    except (SnapshotFileError, OSError) as error:
        return f"{snapshot}: {error}"
    return None


def _store_of(snapshot: Path) -> Path:
    return snapshot.with_name(snapshots.attachments_name(snapshot.name))


def _choose_file(database: Path, rng: Rng) -> Path | None:
    # The library rewrites its JSON file whenever it opens a database, and never reads it here.
    files = sorted(p for p in database.iterdir() if p.suffix != ".json" and p.stat().st_size)
    tables = [each for each in files if each.suffix == ".sst"]
    return rng.choice(tables if rng.chance(TABLE_SHARE) else files) if tables else None
