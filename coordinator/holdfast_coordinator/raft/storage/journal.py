"""The Raft log, term and vote in memory, with pysyncobj's journal interface, and the writes that make them durable.

Changes stay in memory until a write stores them atomically (journal_files.py). `start_write` takes all changes so far, and
`finish_write` reports them as durable. One write is in flight at a time, and the log may change meanwhile.

`durable_index` counts only entries that are both on disk and still in the log. Never acknowledge a higher index. A truncation
therefore also lowers the index for which the write in flight will count:

    time 0   a write of the entries 7..9 starts
    time 1   a new leader replaces them with 7', 8'; the write now counts up to 6
    time 2   the write finishes: the disk has 7..9, and durable_index is 6
    time 3   the next write stores "keep to 6; then 7', 8'"
"""

from __future__ import annotations

import time
from functools import partial
from typing import TYPE_CHECKING

from holdfast_coordinator.raft.errors import JournalError
from holdfast_coordinator.raft.storage.journal_files import (
    RESERVE_BYTES,
    SEGMENT_BYTES,
    JournalChange,
    JournalFiles,
)
from holdfast_coordinator.raft.storage.segments import (
    GROUP_HEADER_BYTES,
    RECORD_HEADER_BYTES,
    Entry,
)
from holdfast_coordinator.raft.storage.writer import JournalWrite

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from holdfast_coordinator.raft.storage.datadir import DataDirectory
    from holdfast_coordinator.raft.storage.disk import File, RewritableFile
    from holdfast_coordinator.raft.storage.journal_files import WrittenSegment
    from holdfast_coordinator.raft.storage.writer import Writer

__all__ = ["Journal", "JournalError"]

COMMAND_BYTES_MAX = 64 << 20
"""The maximum size of a log entry's command; a larger one indicates a bug in the caller."""


class Journal(list[Entry]):
    """The Raft log as a list of `(command, index, term)` entries, for use on one thread.

    It subclasses `list` because lookups far outnumber appends. Modify it only through pysyncobj's journal methods. Without a
    `writer`, every write runs on the calling thread.

    The constructor raises `JournalError` if the files are damaged. A failed write is permanent: every later change or
    write raises, although the entries in memory remain readable.
    """

    def __init__(
        self,
        directory: DataDirectory,
        *,
        writer: Writer | None = None,
        segment_bytes: int = SEGMENT_BYTES,
        reserve_bytes: int = RESERVE_BYTES,
        clock: Callable[[], float] = time.perf_counter,  # noqa: TID251 - only the default
    ) -> None:
        self.write_in_flight: JournalWrite | None = None
        self.files = files = JournalFiles(
            directory,
            self._record_failure,
            self._on_synced,
            segment_bytes=segment_bytes,
            reserve_bytes=reserve_bytes,
        )
        super().__init__(files.open())
        self.sync_count = 0
        """The number of finished writes."""
        self.sync_observer: Callable[[float], None] | None = None
        """A callback that receives the duration in seconds of each finished write's longest sync."""
        self.durable_index = max(files.next_index - 1, 0)
        """The highest log index that is on disk and not since deleted, or 0 if there is none."""
        self.is_vote_durable = True
        """Whether the current term and vote are on disk."""
        self.is_changed = False
        """Whether the journal was modified since the last write started, even if the change was undone."""
        self.unwritten_bytes = 0
        """The size of the entries that were added since the last write started."""
        self._writer = writer
        self._clock = clock
        self._failure: str | None = None
        self._next_index = (
            files.next_index
        )  # the required index of the next entry; 0 after `clear` allows any
        self._commit_index = files.commit_index
        self._term, self._vote = files.vote
        self._was_cleared = False
        self._sync_count_at_timer = -1

    @property
    def segment_count(self) -> int:
        """The number of segment files in the journal."""
        return self.files.segment_count

    @property
    def disk_bytes(self) -> int:
        """The total size of the segment files, including preallocated space."""
        return self.files.disk_bytes

    # -- pysyncobj's protocol ------------------------------------------------------------------

    def add(self, command: bytes, idx: int, term: int) -> None:
        """Append an entry in memory; its index must directly follow the last entry's."""
        if self._failure is not None:
            self._raise_if_failed()
        if idx != self._next_index and self._next_index:
            raise JournalError(
                f"log entry {idx} cannot follow entry {self._next_index - 1}: indexes must be consecutive"
            )
        if len(command) > COMMAND_BYTES_MAX:
            raise JournalError(
                f"a log entry of {len(command)} bytes is too large; at most {COMMAND_BYTES_MAX} are allowed"
            )
        self.append((command, idx, term))
        self._next_index = idx + 1
        self.unwritten_bytes += len(command)
        self.is_changed = True
        if term > self._term:
            # Adopt the entry's term. Otherwise the entry could become durable without it.
            self.setCurrentTerm(term, None)

    def clear(self) -> None:
        """Delete all log entries and allow the next entry to have any index.

        The next write stores the deletion atomically with any entries added meanwhile.
        """
        self._raise_if_failed()
        super().clear()
        self.is_changed = True
        self._next_index = 0
        self._was_cleared = True
        self._limit_durable_index(0)
        self._commit_index = 1

    def deleteEntriesFrom(self, entryFrom: int) -> None:
        """Delete the log entries from list position (not log index) `entryFrom` onwards."""
        self._raise_if_failed()
        if entryFrom < 0:
            raise ValueError(f"a journal position must not be negative, got {entryFrom}")
        count = len(self) - entryFrom
        if count <= 0:
            return
        del self[entryFrom:]
        self.is_changed = True
        self._next_index -= count
        self._limit_durable_index(self._next_index - 1)
        self._commit_index = max(1, min(self._commit_index, self._next_index - 1))

    def deleteEntriesTo(self, entryTo: int) -> None:
        """Delete the first `entryTo` log entries; the next write removes segments that become unused."""
        self._raise_if_failed()
        if entryTo < 0:
            raise ValueError(f"a journal position must not be negative, got {entryTo}")
        del self[:entryTo]
        self.is_changed = True

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:
        """Record the commit index, to be stored with the next write; losing it is harmless."""
        self._commit_index = raftCommitIndex

    def getRaftCommitIndex(self) -> int:
        """Return the commit index, clamped between 1 and the last log index.

        With a commit index beyond its log, a leader would commit new entries without a quorum.
        """
        return max(1, min(self._commit_index, self._next_index - 1))

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:
        """Set the current term and vote; no message that depends on them may leave before they are durable."""
        self._raise_if_failed()
        if (term, votedForNodeId) != (self._term, self._vote):
            self._term, self._vote, self.is_vote_durable = term, votedForNodeId, False
        self.is_changed = True

    def getCurrentTerm(self) -> int:
        """Return the current Raft term."""
        return self._term

    def getVotedForNodeId(self) -> str | None:
        """Return the node voted for in the current term, or None."""
        return self._vote

    def onOneSecondTimer(self) -> None:
        """Start storing the commit index and marking the last write as complete, once the journal is idle for a second."""
        self._raise_if_failed()
        is_idle = self.sync_count == self._sync_count_at_timer and self.write_in_flight is None
        if is_idle and not self._is_dirty() and not self._ends_with_commit_marker():
            self._start_write(self._writer)
            self.finish_write()
        self._sync_count_at_timer = self.sync_count

    def _destroy(self) -> None:
        """Sync and close the journal, after which every change raises `JournalError`."""
        try:
            if self._failure is None:
                self.sync()
                if not self._ends_with_commit_marker():
                    self._start_write(None)
                    self.finish_write()
        finally:
            self._failure = self._failure or "the journal is closed"
            self.is_changed = True
            self.files.close()

    # -- durability ----------------------------------------------------------------------------

    @property
    def is_failed_or_closed(self) -> bool:
        """Whether the journal is unusable because a write failed or it was closed."""
        return self._failure is not None

    @property
    def may_need_several_syncs(self) -> bool:
        """Whether the next write extends a file, begins one, or may remove one. No write may be in flight."""
        count = self._next_index - 1 - self.durable_index
        size = GROUP_HEADER_BYTES + count * RECORD_HEADER_BYTES + self.unwritten_bytes
        return size > self.files.free_bytes or (bool(self) and self[0][1] != self.files.first_index)

    def start_write(self, *, in_place: bool) -> None:
        """Start writing all pending changes, unless a write is in flight. With `in_place`, it runs on the calling thread.

        Even then, its changes count as durable only after `finish_write`.

        Raises:
            JournalError: An earlier write failed.
        """
        if not self.is_changed or self.write_in_flight is not None:
            return
        if self._failure is not None:
            self._raise_if_failed()
        if self.durable_index < self._next_index - 1 or self._is_dirty():
            self._start_write(None if in_place else self._writer)
        self.is_changed = False

    def finish_write(self, *, waits: bool = False) -> JournalWrite | None:
        """Count the write in flight as durable and return it, if it has ended. With `waits`, block until it has.

        Raises:
            JournalError: This or an earlier write failed. After a failed fsync the kernel may have dropped the pages,
                so a later successful fsync proves nothing.
        """
        if (write := self.write_in_flight) is None:
            if self._failure is not None:
                self._raise_if_failed()
            return None
        if not write.has_ended:
            if not waits or self._writer is None:
                return None
            self._writer.wait()
        self.write_in_flight = None
        if write.error is not None:
            self._record_failure(write.error)
            raise write.error
        self.durable_index = write.last_index
        if write.has_vote:
            self.is_vote_durable = (self._term, self._vote) == self.files.vote
        self.sync_count += 1
        if self.sync_observer is not None:
            self.sync_observer(write.sync_seconds)
        return write

    def sync(self) -> None:
        """Block until all changes are durable, or raise `JournalError`."""
        self.finish_write(waits=True)
        self.start_write(in_place=True)
        self.finish_write()

    def _start_write(self, writer: Writer | None) -> None:
        files, first = self.files, self[0][1] if self else self._next_index
        # Entries deleted before reaching the disk leave a gap, and a cleared log has no end to continue from.
        reset = self._was_cleared or files.next_index == 0 or first > self.durable_index + 1
        keep_to = max(first - 1, 0) if reset else self.durable_index
        entries = self[keep_to + 1 - first :] if first else []
        vote, next_index = (self._term, self._vote), self._next_index
        change = JournalChange(
            vote, first, keep_to, entries, next_index, self.getRaftCommitIndex(), reset
        )
        self._was_cleared, self.unwritten_bytes = False, 0
        self.write_in_flight = write = JournalWrite(
            partial(files.write, change), max(next_index - 1, 0), vote != files.vote, self._clock
        )
        if writer is None:
            write.run()
        else:
            writer.start(write)

    def _on_synced(self) -> None:
        if (write := self.write_in_flight) is not None:
            write.end_sync()

    def _limit_durable_index(self, index: int) -> None:
        """Stop counting the deleted entries after `index`, whether they are on disk or still on their way."""
        self.durable_index = min(self.durable_index, index)
        if (write := self.write_in_flight) is not None:
            write.last_index = min(write.last_index, index)

    def _record_failure(self, error: BaseException) -> None:
        """Make the journal refuse all further changes, and raise `JournalError` if `error` is an `OSError`."""
        self._failure = f"{self.files.path}: a write of the journal failed ({error})"
        self.is_changed = True
        if isinstance(error, OSError):
            raise JournalError(
                f"{self._failure}; the node is stopping, and unacknowledged writes may be lost. Free disk space or "
                "repair the disk, then start the node again"
            ) from error

    def _raise_if_failed(self) -> None:
        if self._failure is not None:
            raise JournalError(f"the journal no longer accepts writes: {self._failure}")

    def _is_dirty(self) -> bool:
        """Return whether the log or the vote differs from the files. No write may be in flight."""
        files = self.files
        return (
            self.durable_index < self._next_index - 1
            or self._next_index != files.next_index
            or (self[0][1] if self else self._next_index) != files.first_index
            or self._was_cleared
            or (self._term, self._vote) != files.vote
        )

    def _ends_with_commit_marker(self) -> bool:
        """Return whether the journal ends in a seal: an empty group that stores the current commit index."""
        return self.files.is_sealed and self.getRaftCommitIndex() == self.files.commit_index

    # -- for the scrub -------------------------------------------------------------------------

    @property
    def open_files(self) -> tuple[File, File]:
        """The newest log segment and the vote file. A write in flight may close the segment to begin another."""
        return self.files.open_files

    def describe_segments(self) -> dict[Path, WrittenSegment]:
        """Wait for the write in flight, and return the expected size and checksum of each segment file, by path, oldest first."""
        self.finish_write(waits=True)
        return self.files.describe_segments()

    def list_rewritable_files(self) -> list[RewritableFile]:
        """Wait for the write in flight, and return the vote file for the background checksum scan to verify and rewrite."""
        self.finish_write(waits=True)
        return [self.files.describe_vote_file()]

    def rewrite(self) -> None:
        """Sync, and replace all segment files by one that is written from memory. This blocks for the whole write.

        Raises:
            OSError: The copy could not be written. The journal is unchanged, and still usable.
            JournalError: The switch to the copy failed. The journal refuses all further changes.
        """
        self.sync()
        self.files.rewrite(self, self.getRaftCommitIndex())
