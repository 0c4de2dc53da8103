"""The `runs` file, which records each start of a node, so that peers can detect a data directory rolled back to an old copy.

Before it contacts any peer, a starting node appends its boot counter, a random id and its log position. An old copy of the
directory lacks the later starts. Restarting from the copy cannot hide this, because the new starts get different ids.

The file is msgpack and its CRC-32C, replaced atomically. A damaged or lost file proves nothing, so the history starts over.
Versions that predate the file leave it unchanged.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

import msgspec
from crc32c import crc32c

from holdfast_coordinator.raft.storage.disk import read_file, replace_file

if TYPE_CHECKING:
    from holdfast_coordinator.raft.storage.disk import Directory

log = logging.getLogger("holdfast_coordinator.raft.engine")

RUNS_FILE: Final = "runs"
RUN_ID_BYTES: Final = 8
RUNS_MAX: Final = 100_000
"""The number of runs that are kept: about 3 MB, or six days of a restart every five seconds."""
_CRC_BYTES: Final = 4
_LATER_FILE: Final = "evidence"
"""A file that is always created after `runs`. If it exists without `runs`, the run history was lost rather than never written."""


class Position(msgspec.Struct, array_like=True, frozen=True):
    """A node's term, whether it has voted in that term, and the index of its last log entry."""

    term: int
    has_voted: bool
    last_index: int


class Run(msgspec.Struct, array_like=True, frozen=True):
    """One start of a data directory: its boot counter, a random id and the position from which it began."""

    boot: int
    id: bytes
    start: Position


class RunHistory(msgspec.Struct, array_like=True, frozen=True):
    """The runs of a data directory, oldest first. Nothing is known about boots before `complete_from`."""

    complete_from: int
    runs: list[Run]

    @property
    def current(self) -> Run:
        """The run of this process."""
        return self.runs[-1]

    def encode(self) -> bytes:
        """Return the contents of the `runs` file."""
        body = msgspec.msgpack.encode(self)
        return body + _checksum(body)

    def lacks(self, boot: int, run_id: bytes) -> bool:
        """Return whether this directory has certainly not had the given run."""
        return boot >= self.complete_from and not any(
            run.boot == boot and run.id == run_id for run in reversed(self.runs)
        )

    def find_run_after(self, boot: int) -> Run | None:
        """Return the first recorded run after boot number `boot`, or None."""
        return next((run for run in self.runs if run.boot > boot), None)


def record_run(files: Directory, current: Run) -> RunHistory:
    """Durably add a run to the history of a data directory and return the history, or raise `OSError`."""
    earlier = _load(files, current.boot)
    runs = [*earlier.runs, current][-RUNS_MAX:]
    is_trimmed = len(runs) <= len(earlier.runs)
    history = RunHistory(runs[0].boot if is_trimmed else earlier.complete_from, runs)
    replace_file(files, RUNS_FILE, history.encode())
    return history


def read_last_boot(files: Directory) -> int | None:
    """Return the boot counter of the node's last start, or None if the `runs` file is missing or damaged. May raise `OSError`."""
    return max((run.boot for run in _load(files, 0).runs), default=None)


def _load(files: Directory, boot: int) -> RunHistory:
    if RUNS_FILE not in (names := files.list_files()):
        return RunHistory(boot if _LATER_FILE in names else 1, [])
    data = read_file(files, RUNS_FILE)
    body = data[:-_CRC_BYTES]
    if body and data[-_CRC_BYTES:] == _checksum(body):
        return msgspec.msgpack.decode(body, type=RunHistory)
    log.warning("%s is damaged; it will be rewritten", files.path / RUNS_FILE)
    return RunHistory(boot, [])


def _checksum(body: bytes) -> bytes:
    return crc32c(body).to_bytes(_CRC_BYTES, "little")
