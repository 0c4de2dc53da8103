"""The scrub: a paced background pass that compares the newest snapshot and its attachments with their SHA-256.

Without it, damage in data that nobody reads would be found only when another node needs a copy. Files are read in a thread,
from the disk rather than the page cache. A pass follows each file into later snapshots, which share it; a file written during
a pass has just been hashed, and is left to the next one.
"""

from __future__ import annotations

import asyncio
import errno
import hashlib
import logging
import os
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from holdfast_coordinator.raft.errors import SnapshotFileError
from holdfast_coordinator.raft.ports import RepairableHost
from holdfast_coordinator.raft.snapshot import attachments, snapshots

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from holdfast_coordinator.raft.core.kernel import Kernel

log = logging.getLogger("holdfast_coordinator.raft.scrub")

PIECE_BYTES: Final = 1 << 20
BYTES_PER_SECOND_MIN: Final = 4 << 20
"""The pace of a pass, unless it must be faster to end within half of the interval."""

FIRST_PASS_SECONDS: Final = 60.0
"""The time from the start of a node, or from a pass that could not finish, to the next pass."""

_ERRNOS_OF_DAMAGE: Final = frozenset(
    getattr(errno, name, errno.EIO) for name in ("EIO", "ENOENT", "ENOTDIR", "EBADMSG", "EUCLEAN")
)


@dataclass(slots=True)
class ScrubStats:
    """The scrub's counters since the node started."""

    finished_at: float
    """The time at which the last pass ended, or at which the node started."""
    passes: int = 0
    damaged_files: int = 0


class Scrubber:
    """The scheduler of a node's scrub. A pass begins every `interval_seconds`, and at full speed if the store is suspect."""

    def __init__(
        self,
        store: snapshots.SnapshotStore,
        kernel: Kernel,
        interval_seconds: float,
        *,
        clock: Callable[[], float],
        fail: Callable[[Exception], None],
    ) -> None:
        self.stats = ScrubStats(clock())
        self._store = store
        self._kernel = kernel
        self._interval_seconds = interval_seconds
        self._clock = clock
        self._fail = fail
        self._due_at = clock() + min(interval_seconds, FIRST_PASS_SECONDS)
        self._retry_at = float("-inf")
        self._task: asyncio.Task[None] | None = None

    def start_if_due(self) -> None:
        """Start a pass if one is due; called about once a second."""
        now = self._clock()
        is_due = now >= self._retry_at and (now >= self._due_at or self._store.is_suspect)
        if is_due and self._task is None and self._kernel.damage is None:
            self._task = asyncio.get_running_loop().create_task(self._run_pass(), name="scrub")
            self._task.add_done_callback(self._on_task_done)

    async def stop(self) -> None:
        """End the pass in progress."""
        if (task := self._task) is not None:
            task.cancel()
            await asyncio.wait([task])

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._task = None
        if not task.cancelled() and isinstance(error := task.exception(), Exception):
            self._fail(error)

    async def _run_pass(self) -> None:
        store, began_at, suspicions = self._store, self._clock(), self._store.suspicions
        manifest, repairs = store.manifest, self._kernel.stats.repairs
        size = attachments.total_size(manifest)
        pace = max(BYTES_PER_SECOND_MIN, 2 * size / self._interval_seconds)
        try:
            await self._verify_snapshot_file()
            for file in manifest:
                reason = await self._find_damage(file, pace)
                if self._kernel.damage is not None or self._kernel.stats.repairs != repairs:
                    return
                if reason is not None:
                    self._report_attachment(file.path, reason)
        except OSError as error:
            self._retry_at = self._clock() + FIRST_PASS_SECONDS
            log.warning("scrub_failed", extra={"reason": str(error)})
            return
        if self._kernel.damage is None:
            store.verified_suspicions = suspicions
            self._due_at = began_at + self._interval_seconds
            self.stats.finished_at = self._clock()
            self.stats.passes += 1

    async def _verify_snapshot_file(self) -> None:
        if (info := self._store.newest) is None:
            return
        path = self._store.path(info.index)
        try:
            await asyncio.to_thread(_verify_snapshot_on_disk, path)
        except (SnapshotFileError, OSError) as error:
            if self._store.newest is not info:
                return
            if isinstance(error, OSError) and error.errno not in _ERRNOS_OF_DAMAGE:
                raise
            self.stats.damaged_files += 1
            self._kernel.report_damage(f"{path}: {error}")

    async def _find_damage(self, file: attachments.AttachedFile, pace: float) -> str | None:
        """Return what is wrong with a file, or None if it is intact or no longer needed."""
        store, digest, offset = self._store, hashlib.sha256(), 0
        while (info := store.newest) and file in store.manifest and self._kernel.damage is None:
            path = store.attachments_path(snapshots.file_name(info.index)) / file.path
            try:
                piece = await asyncio.to_thread(_read_from_disk, path, offset)
            except OSError as error:
                if store.newest is not info:
                    continue  # a later snapshot has replaced the directory
                if error.errno not in _ERRNOS_OF_DAMAGE:
                    raise
                return f"{path} cannot be read: {error.strerror}"
            if not piece or offset > file.size:
                if store.newest is not info:
                    continue  # a replaced file shrinks while it is removed
                is_intact = (offset, digest.digest()) == (file.size, file.digest)
                return None if is_intact else f"{path} is corrupt: wrong size or SHA-256"
            digest.update(piece)
            offset += len(piece)
            if not store.is_suspect:
                await asyncio.sleep(len(piece) / pace)
        return None

    def _report_attachment(self, path: str, reason: str) -> None:
        self.stats.damaged_files += 1
        if isinstance(host := self._kernel.host, RepairableHost):
            host.on_attachment_damaged(path, reason)
        else:
            self._kernel.report_damage(reason)


def _verify_snapshot_on_disk(path: Path) -> None:
    with path.open("rb", buffering=0) as file:
        _drop_cached_pages(file.fileno(), 0, 0)
    snapshots.verify_snapshot_file(snapshots.ReadOnlyFile(path))


def _read_from_disk(path: Path, offset: int) -> bytes:
    with path.open("rb", buffering=0) as file:
        _drop_cached_pages(file.fileno(), offset, PIECE_BYTES)
        return os.pread(file.fileno(), PIECE_BYTES, offset)


def _drop_cached_pages(descriptor: int, offset: int, length: int) -> None:
    if hasattr(os, "posix_fadvise"):  # not on macOS
        os.posix_fadvise(descriptor, offset, length, os.POSIX_FADV_DONTNEED)
