"""Flips bits in a live node's journal and in small files such as its vote. The node must rewrite these files from memory."""

from __future__ import annotations

import os
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from holdfast_coordinator.raft.membership.peers import PEERS_FILE_NAME
from holdfast_coordinator.raft.storage import datadir
from holdfast_coordinator.raft.storage.run_history import RUNS_FILE
from holdfast_coordinator.raft.storage.vote import SLOT_BYTES, VOTE_FILE

if TYPE_CHECKING:
    from pathlib import Path

    from holdfast_jepsen.rng import Rng

SEGMENTS: Final = "journal-*.segment"
SMALL_FILES: Final = (
    VOTE_FILE,
    datadir.IDENTITY_FILE,
    datadir.BOOT_COUNTER_FILE,
    PEERS_FILE_NAME,
    RUNS_FILE,
)


@dataclass(frozen=True, slots=True)
class FlippedByte:
    """The position of a corrupted byte in a file, and the byte's value after the bit flip."""

    path: Path
    offset: int
    value: int

    def is_present(self) -> bool:
        """Return whether the file still exists and still contains the corrupted byte."""
        try:
            with self.path.open("rb", buffering=0) as file:
                return os.pread(file.fileno(), 1, self.offset) == bytes([self.value])
        except FileNotFoundError:
            return False


def flip_bit(data_dir: Path, pattern: str, rng: Rng) -> FlippedByte | None:
    """Flip a random bit in the written part of a file that matches `pattern`. Return None if no such file has data now."""
    if not (paths := sorted(data_dir.glob(pattern))):
        return None
    path = rng.choice(paths)
    try:
        with path.open("r+b", buffering=0) as file:
            data = file.read(SLOT_BYTES if path.name == VOTE_FILE else -1).rstrip(b"\0")
            offset = rng.below(len(data))
            value = data[offset] ^ 1 << rng.below(8)
            os.pwrite(file.fileno(), bytes([value]), offset)
    except FileNotFoundError:
        return None
    return FlippedByte(path, offset, value)
