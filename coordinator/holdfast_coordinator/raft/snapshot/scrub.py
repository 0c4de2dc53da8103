"""The scrub: a rate-limited background scan that verifies the checksums of the files in a data directory.

Without the scrub, damage in unread data would be found only when another node needs a copy, or at the next start. Reads bypass the
page cache, and large files are read in a thread.

* The newest snapshot's RocksDB files (attachments) are checked against their SHA-256. Damage starts a repair (repair.py). If a new
  snapshot is taken during a scan, the scan continues with the files that both share. New files were just hashed, and are skipped.
* During a repair the attachments are verified repeatedly at full speed, and the node resumes if they are intact.
* The snapshot file, the journal and the small files are compared with what the node has written. It has a copy of each, so it
  rewrites a damaged one by itself. This part also runs during a repair.

The small files are `vote`, `identity.json`, `boot`, `peers`, `members`, `runs`, `limits` and `initial-limits`.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import os
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

from crc32c import crc32c

from holdfast_coordinator.raft.errors import SnapshotError, SnapshotFileError
from holdfast_coordinator.raft.ports import RepairableHost
from holdfast_coordinator.raft.snapshot import attachments, snapshots

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from holdfast_coordinator.raft.core.kernel import Kernel
    from holdfast_coordinator.raft.core.replica import Damage
    from holdfast_coordinator.raft.storage.disk import RewritableFile
    from holdfast_coordinator.raft.storage.journal import Journal
    from holdfast_coordinator.raft.storage.journal_files import WrittenSegment

log = logging.getLogger("holdfast_coordinator.raft.scrub")

PIECE_BYTES: Final = 1 << 20
BYTES_PER_SECOND_MIN: Final = 4 << 20
"""The scrub's read rate, which is raised if a pass would otherwise take more than half of the scrub interval."""

FIRST_PASS_SECONDS: Final = 60.0
"""The delay before the first scrub pass after a node starts, and before retrying a pass that could not finish."""

_DIFFERS: Final = "differs from what the node has written"


class FileOwner(Protocol):
    """A component that keeps the contents of its metadata files in memory, and so can rewrite a damaged file."""

    def list_rewritable_files(self) -> list[RewritableFile]:
        """Return the files that this component can rewrite from memory. The result is valid until the event loop runs again."""


@dataclass(frozen=True, slots=True)
class RewritableState:
    """The files of a data directory that a running node can write again from memory.

    Attributes:
        path: The data directory.
        journal: The log.
        owners: The components that can rewrite the metadata files, such as the vote file.
    """

    path: Path
    journal: Journal
    owners: Sequence[FileOwner]


@dataclass(slots=True)
class ScrubStats:
    """The counters of the background checksum scan (scrub) since the node started."""

    finished_at: float
    """The time at which the last scrub pass ended or, before the first pass, at which the node started."""
    passes: int = 0
    damaged_files: int = 0


class Scrubber:
    """A background checksum scan of a node's files. It runs every `interval_seconds`, and at once if damage is suspected.

    If `rewritable` is None, the scan verifies only the snapshot's files, and skips the journal and the metadata files.
    """

    def __init__(
        self,
        store: snapshots.SnapshotStore,
        kernel: Kernel,
        interval_seconds: float,
        *,
        clock: Callable[[], float],
        fail: Callable[[Exception], None],
        rewritable: RewritableState | None = None,
    ) -> None:
        self.stats = ScrubStats(clock())
        self._store = store
        self._kernel = kernel
        self._interval_seconds = interval_seconds
        self._clock = clock
        self._fail = fail
        self._rewritable = rewritable
        self._store_due_at = clock() + min(interval_seconds, FIRST_PASS_SECONDS)
        self._rewritable_due_at = self._store_due_at
        self._is_store_verified = self._has_rewritable_failed = False
        """A pass is complete once the record store is verified and the last scrub of the rewritable files has succeeded."""
        self._retry_at = float("-inf")
        self._last_damaged: attachments.AttachedFile | None = None
        """The file at which the last verification during a repair stopped. The next verification reads it first, to fail fast."""
        self._task: asyncio.Task[None] | None = None

    def start_if_due(self) -> None:
        """Start a background checksum scan of the node's files if one is due; called about once a second."""
        if self._task is not None:
            return
        if self._is_store_due() or self._is_rewritable_due():
            work = self._run_pass()
        elif (damage := self._kernel.repair.damage_to_recheck) is not None:
            work = self._recheck_own_files(damage)
        else:
            return
        self._task = asyncio.get_running_loop().create_task(work, name="scrub")
        self._task.add_done_callback(self._on_task_done)

    async def stop(self) -> None:
        """Cancel the checksum scan in progress, if any, and wait for it to end."""
        if (task := self._task) is not None:
            task.cancel()
            await asyncio.wait([task])

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._task = None
        if not task.cancelled() and isinstance(error := task.exception(), Exception):
            self._fail(error)

    def _is_store_due(self) -> bool:
        now = self._clock()
        is_due = now >= self._retry_at and (now >= self._store_due_at or self._store.is_suspect)
        return is_due and self._kernel.damage is None

    def _is_rewritable_due(self) -> bool:
        return self._rewritable is not None and self._clock() >= self._rewritable_due_at

    async def _run_pass(self) -> None:
        began_at, rewritable = self._clock(), self._rewritable
        size = attachments.total_size(self._store.manifest)
        size += 0 if rewritable is None else rewritable.journal.disk_bytes
        pace = max(BYTES_PER_SECOND_MIN, 2 * size / self._interval_seconds)
        await self._scrub_rewritable_if_due(pace)
        try:
            if self._is_store_due() and await self._scrub_store(pace):
                self._is_store_verified = True
                self._store_due_at = began_at + self._interval_seconds
        except OSError as error:
            self._retry_at = self._log_failure(error)
        if self._is_store_verified and not self._has_rewritable_failed:
            self._is_store_verified = False
            self.stats.finished_at = self._clock()
            self.stats.passes += 1

    def _log_failure(self, error: Exception) -> float:
        """Log that the scan failed for a reason other than corruption, such as a full disk, and return the time to retry."""
        log.warning("scrub_failed", extra={"reason": str(error)})
        return self._clock() + FIRST_PASS_SECONDS

    # The snapshot and its attachments.

    async def _scrub_store(self, pace: float) -> bool:
        """Verify the snapshot's files at `pace` bytes a second. Return False if a repair of the node interrupts the scan."""
        store, kernel = self._store, self._kernel
        manifest, suspicions, repairs = store.manifest, store.suspicions, kernel.stats.repairs
        await self.scrub_snapshot_file()
        damaged = set()
        for file in manifest:
            await self._scrub_rewritable_if_due(pace)  # a large store takes hours
            reason = await self._find_damage(file, pace)
            if kernel.damage is not None or kernel.stats.repairs != repairs:
                return False
            if reason is not None:
                damaged.add(file)
                self._report_attachment(file.path, reason)
        if kernel.damage is None:
            store.verified_suspicions = suspicions
            store.damaged_history = frozenset(each for each in damaged if each.is_expendable)
        return kernel.damage is None

    async def scrub_snapshot_file(self) -> None:
        """Verify the newest snapshot's file and rewrite it if it is damaged, or raise `OSError`."""
        if (info := self._store.newest) is None:
            return
        path = self._store.path(info.index)
        try:
            await asyncio.to_thread(_verify_snapshot_on_disk, path)
        except (SnapshotFileError, OSError) as error:
            if self._store.newest is not info:
                return
            if isinstance(error, OSError) and error.errno in attachments.ERRNOS_WITHOUT_DAMAGE:
                raise
            self.stats.damaged_files += 1
            self._store.rewrite_newest(error)

    async def _find_damage(self, file: attachments.AttachedFile, pace: float) -> str | None:
        """Return what is wrong with a file, or None if it is intact or no longer needed."""
        if not file.has_data:
            return None
        store, digest, offset = self._store, hashlib.sha256(), 0
        while (info := store.newest) and file in store.manifest and self._kernel.damage is None:
            path = store.attachments_path(snapshots.file_name(info.index)) / file.path
            try:
                piece = await asyncio.to_thread(_read_from_disk, path, offset)
            except OSError as error:
                if store.newest is not info:
                    continue  # a later snapshot has replaced the directory
                return f"{path} {attachments.describe_unreadable_file(error)}"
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

    # The node's own files, during a repair.

    async def _recheck_own_files(self, damage: Damage) -> None:
        """Try to repair this node without a peer, by replaying the journal onto an intact local snapshot or an empty state."""
        repair, began_at, snapshot = self._kernel.repair, self._clock(), None
        try:
            await self.scrub_snapshot_file()
            for index in self._store.snapshot_indices():
                snapshot = snapshot or await self._load_if_intact(index, damage)
            if repair.can_resume_from(None if snapshot is None else snapshot[0].info):
                with closing(repair.resume(snapshot)) as steps:
                    while repair.damage_to_recheck is damage:
                        next(steps, None)
                        await asyncio.sleep(0)
        except (OSError, SnapshotError) as error:
            self._log_failure(error)
        repair.postpone_recheck(min(self._clock() - began_at, FIRST_PASS_SECONDS))

    async def _load_if_intact(
        self, index: int, damage: Damage
    ) -> tuple[snapshots.SnapshotHeader, bytes] | None:
        """Verify and load the snapshot at `index`. Return None if an essential file is corrupt or the repair ends meanwhile."""
        store, repair = self._store, self._kernel.repair
        directory = store.attachments_path(snapshots.file_name(index))
        try:
            await asyncio.to_thread(_verify_snapshot_on_disk, store.path(index))
            header, payload = await asyncio.to_thread(
                partial(store.load, index, checks_attachments=False)
            )
            vital = [
                each
                for each in snapshots.list_attachments(payload)
                if each.has_data and not each.is_expendable
            ]
            for file in sorted(vital, key=lambda each: each != self._last_damaged):
                self._last_damaged, digest = file, hashlib.sha256()
                for offset in range(0, file.size + 1, PIECE_BYTES):
                    digest.update(
                        await asyncio.to_thread(_read_from_disk, directory / file.path, offset)
                    )
                if digest.digest() != file.digest or repair.damage_to_recheck is not damage:
                    return None
        except (SnapshotFileError, OSError) as error:
            if isinstance(error, OSError) and error.errno in attachments.ERRNOS_WITHOUT_DAMAGE:
                raise
            return None  # the damage that the node has logged is still there
        return header, payload

    # The files that can be rewritten from memory.

    async def _scrub_rewritable_if_due(self, pace: float) -> None:
        if (state := self._rewritable) is None or not self._is_rewritable_due():
            return
        self._rewritable_due_at = self._clock() + self._interval_seconds
        try:
            self._scrub_small_files(state)
            await self._scrub_journal(state.journal, pace)
        except OSError as error:
            self._rewritable_due_at, self._has_rewritable_failed = self._log_failure(error), True
        else:
            self._has_rewritable_failed = False

    def _scrub_small_files(self, state: RewritableState) -> None:
        """Verify the metadata files and rewrite the damaged ones. This blocks the event loop, so no file changes meanwhile."""
        for file in [each for owner in state.owners for each in owner.list_rewritable_files()]:
            path = state.path / file.name
            try:
                reason = None if file.is_intact(_read_whole_file(path)) else _DIFFERS
            except OSError as error:
                reason = attachments.describe_unreadable_file(error)
            if reason is not None:
                self._rewrite(path, reason, file.rewrite)

    async def _scrub_journal(self, journal: Journal, pace: float) -> None:
        """Verify the journal's segments, skipping any that are trimmed meanwhile, and rewrite the journal if one is damaged."""
        for path in list(journal.describe_segments()):
            if (segment := journal.describe_segments().get(path)) is None:
                continue
            try:
                reason = None if await _verify_segment(segment, pace) else _DIFFERS
            except OSError as error:
                reason = attachments.describe_unreadable_file(error)
            if reason is not None and path in journal.describe_segments():
                self._rewrite(path, reason, journal.rewrite)

    def _rewrite(self, path: Path, reason: str, rewrite: Callable[[], None]) -> None:
        self.stats.damaged_files += 1
        log.error("file_damaged", extra={"reason": f"{path} {reason}"})
        rewrite()
        log.info("file_rewritten", extra={"file": str(path)})


async def _verify_segment(segment: WrittenSegment, pace: float) -> bool:
    """Return whether a journal segment has the size and the bytes that were written, or raise `OSError`."""
    if segment.path.stat().st_size != segment.size:
        return False
    length = segment.size if segment.is_closed else segment.end
    checksum = offset = 0
    while offset < length:
        piece = (await asyncio.to_thread(_read_from_disk, segment.path, offset))[: length - offset]
        written = max(0, segment.end - offset)
        if not piece or piece[written:].strip(b"\0"):
            return False
        checksum = crc32c(piece[:written], checksum)
        offset += len(piece)
        await asyncio.sleep(len(piece) / pace)
    return checksum == segment.checksum


def _verify_snapshot_on_disk(path: Path) -> None:
    with path.open("rb", buffering=0) as file:
        _drop_cached_pages(file.fileno(), 0, 0)
    snapshots.verify_snapshot_file(snapshots.ReadOnlyFile(path))


def _read_from_disk(path: Path, offset: int) -> bytes:
    with path.open("rb", buffering=0) as file:
        _drop_cached_pages(file.fileno(), offset, PIECE_BYTES)
        return os.pread(file.fileno(), PIECE_BYTES, offset)


def _read_whole_file(path: Path) -> bytes:
    with path.open("rb") as file:
        _drop_cached_pages(file.fileno(), 0, 0)
        return file.read()


def _drop_cached_pages(descriptor: int, offset: int, length: int) -> None:
    if hasattr(os, "posix_fadvise"):  # not on macOS
        os.posix_fadvise(descriptor, offset, length, os.POSIX_FADV_DONTNEED)
