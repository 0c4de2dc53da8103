"""Flips bits in the snapshot, record store, journal and small files of a live node, and checks whether the damage is still there.

The node may replace these files at any moment, so a caller must be ready to repeat each step.
"""

from __future__ import annotations

import hashlib
import os
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

from holdfast_coordinator.raft.errors import SnapshotFileError
from holdfast_coordinator.raft.membership.peers import PEERS_FILE_NAME
from holdfast_coordinator.raft.snapshot import snapshots
from holdfast_coordinator.raft.storage import datadir
from holdfast_coordinator.raft.storage.run_history import RUNS_FILE
from holdfast_coordinator.raft.storage.vote import SLOT_BYTES, VOTE_FILE

if TYPE_CHECKING:
    from collections.abc import Collection
    from io import FileIO

    from holdfast_jepsen.rng import Rng

SNAPSHOT: Final = "snapshot"
HISTORY: Final = "history"
PARTS: Final = ("records", "order", HISTORY, SNAPSHOT)
"""The record store's three databases, and the snapshot file."""
SEGMENTS: Final = "journal-*.segment"
SMALL_FILES: Final = (
    VOTE_FILE,
    datadir.IDENTITY_FILE,
    datadir.BOOT_COUNTER_FILE,
    PEERS_FILE_NAME,
    RUNS_FILE,
)
TABLE_SHARE: Final = 0.7
"""The share of the flips in a database that hit a table file. The others hit any of its files."""


@dataclass(frozen=True, slots=True)
class Flip:
    """A bit flip in a node's file. `digest` is the SHA-256 of the damaged file, which identifies that file in later snapshots."""

    path: Path
    offset: int
    value: int
    digest: bytes

    def is_present(self) -> bool:
        """Return whether the file still exists and still contains the corrupted byte."""
        try:
            with self.path.open("rb", buffering=0) as file:
                return os.pread(file.fileno(), 1, self.offset) == bytes([self.value])
        except FileNotFoundError:
            return False


def find_newest_snapshot(data_dir: Path) -> Path | None:
    """Return the path of a node's newest snapshot file, or None if it has none."""
    files = [each for each in data_dir.iterdir() if snapshots.parse_snapshot_index(each.name)]
    return max(files, default=None)


def has_data(data_dir: Path, part: str) -> bool:
    """Return whether `part` of a node's newest snapshot has data to corrupt. A RocksDB database needs a table file for that."""
    if (snapshot := find_newest_snapshot(data_dir)) is None:
        return False
    return part == SNAPSHOT or any(_store_of(snapshot).glob(f"{part}/*.sst"))


def flip_in_snapshot(data_dir: Path, part: str, rng: Rng) -> Flip | None:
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
            before, data = os.fstat(file.fileno()), file.read()
            if not data or snapshot != find_newest_snapshot(data_dir):
                return None
            flip = _flip_bit(file, data, rng)
            os.utime(file.fileno(), ns=(before.st_atime_ns, before.st_mtime_ns))
    except FileNotFoundError:
        return None
    return flip


def flip_in_file(data_dir: Path, pattern: str, rng: Rng) -> Flip | None:
    """Flip a random bit in the written part of a file that matches `pattern`. Return None if no such file has data now."""
    if not (paths := sorted(data_dir.glob(pattern))):
        return None
    path = rng.choice(paths)
    try:
        with path.open("r+b", buffering=0) as file:
            data = file.read(SLOT_BYTES if path.name == VOTE_FILE else -1).rstrip(b"\0")
            return _flip_bit(file, data, rng)
    except FileNotFoundError:
        return None


def _flip_bit(file: FileIO, contents: bytes, rng: Rng) -> Flip:
    data, offset = bytearray(contents), rng.below(len(contents))
    data[offset] ^= 1 << rng.below(8)
    os.pwrite(file.fileno(), data[offset : offset + 1], offset)
    return Flip(Path(file.name), offset, data[offset], hashlib.sha256(data).digest())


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
