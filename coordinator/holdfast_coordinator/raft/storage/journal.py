"""The durable Raft log (write-ahead log), implementing pysyncobj's journal interface.

Changes stay in memory until `sync` writes them as one atomic group, so the caller must sync before acting on them.
After a crash, the journal reflects either the last completed sync or the one in progress. Any other state on disk stops
startup with a `JournalError`.

A deletion is also an append (segments.py), so it is never partial and a deleted record cannot reappear:

    time 0   entries 1..9 are on disk; the leader's log differs from 7 on
    time 1   memory: deleteEntriesFrom(7), add 7', add 8'       (durable_index falls to 6)
    time 2   sync appends ONE group: "keep to 6; then 7', 8'"
    crash before the group is whole:   9 old entries, as if the message had never arrived
    crash after it:                    1..6, 7', 8'; the old 7..9 are in front of the cut, never behind it

`durable_index` counts only entries that are both on disk and still in the log. Never acknowledge a higher index.

Startup discards a torn tail: a group whose sync never returned. To distinguish that from corruption, an idle or
stopping node seals the last group by appending an empty one. Damage before a complete group is never a torn tail.

A running node has the whole log in memory. If a checksum scan finds a segment damaged, `rewrite` replaces all segments by one copy.
After a crash, startup uses that copy if it is complete, even under its temporary name, and never reads the segments before it.
"""

from __future__ import annotations

import errno
import time
from contextlib import closing, suppress
from typing import TYPE_CHECKING, NamedTuple, NoReturn

from crc32c import crc32c

from holdfast_coordinator.raft.errors import REPLACEMENT_ADVICE, JournalError
from holdfast_coordinator.raft.storage import segments
from holdfast_coordinator.raft.storage.disk import (
    SPARE_BYTES,
    TEMPORARY_SUFFIX,
    File,
    RewritableFile,
    commit_temporary_file,
    read_file,
    replace_file,
    write_temporary_file,
)
from holdfast_coordinator.raft.storage.segments import Entry, GroupHeader, SegmentHeader
from holdfast_coordinator.raft.storage.vote import VOTE_FILE, VoteFile

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from holdfast_coordinator.raft.storage.datadir import DataDirectory

__all__ = ["Journal", "JournalError"]

SEGMENT_BYTES = 64 << 20
"""The size at which the journal starts a new segment file.

Large enough to keep the files few, and small enough that a snapshot soon makes one removable.
"""
RESERVE_BYTES = 4 << 20
"""The step in which segment files are preallocated, so that a sync rarely changes the file size.

This is part of the format: a segment is considered truncated unless its size is a multiple of this value or that of a
bare header.
"""
ZERO_FILL_AHEAD_BYTES = 256 << 10
"""How many zero bytes are written ahead when the journal reaches unwritten preallocated space.

The file system must record the first write to a preallocated block, which would up to double the time of a small sync.
"""
COMMAND_BYTES_MAX = 64 << 20
"""The maximum size of a log entry's command; a larger one indicates a bug in the caller."""

_RECOVERY_ADVICE = (
    "Nothing was changed. Restore the file from a copy of this node's disk made after it last ran. Or, "
    + REPLACEMENT_ADVICE
)


class WrittenSegment(NamedTuple):
    """The expected contents of a segment file of `size` bytes: its first `end` bytes have the CRC-32C `checksum`."""

    path: Path
    size: int
    end: int
    checksum: int
    is_closed: bool = False
    """Whether a later segment follows, so that the rest of the file must stay zero."""


class Journal(list[Entry]):
    """The Raft log as a list of `(command, index, term)` entries, made durable by `sync`.

    It subclasses `list` because lookups far outnumber appends. Modify it only through pysyncobj's journal methods.

    The constructor raises `JournalError` if the files are damaged. A failed sync is permanent: every later change or
    sync raises, although the entries in memory remain readable.
    """

    def __init__(
        self,
        directory: DataDirectory,
        *,
        segment_bytes: int = SEGMENT_BYTES,
        reserve_bytes: int = RESERVE_BYTES,
        clock: Callable[[], float] = time.perf_counter,
    ) -> None:
        super().__init__()
        self.sync_count = 0
        """The number of syncs that wrote to disk."""
        self.sync_observer: Callable[[float], None] | None = None
        """A callback that receives the duration in seconds of each sync that wrote to disk."""
        self.durable_index = 0
        """The highest log index that is on disk and not since deleted, or 0 if there is none."""
        self._files = directory.files
        self._directory_id = bytes.fromhex(directory.id)
        self._segment_bytes = segment_bytes
        self._reserve_bytes = reserve_bytes
        self._clock = clock
        self._failure: str | None = None
        self._is_changed = False
        """Whether the journal was modified since the last sync, even if the change was undone."""
        self._next_index = 1  # the required index of the next entry; 0 after `clear` allows any
        self._commit_index = 1
        # The values in the last group on disk. The next sync writes what differs from them in memory.
        self._disk_first_index = 1
        self._disk_next_index = 1
        self._disk_commit_index = 1
        self._was_cleared = False
        self._sealed = True
        # The write position of the next group.
        self._segment_number = 0
        self._next_group = 1
        self._chain_crc = 0
        self._offset = 0
        self._reserved_bytes = 0
        self._written_bytes = 0  # the end of the written part of the segment, zeros included
        # Pairs of segment number and the lowest index whose current entry is in that segment or a later one.
        self._segment_starts: list[tuple[int, int]] = []
        self._checksum = 0  # of the segment's bytes before `_offset`
        self._closed_segments: dict[int, WrittenSegment] = {}  # all but the newest, by number
        self._is_torn = False
        self._last_group = (segments.GROUPS_OFFSET, b"")
        """The offset and bytes of the last group of journal records found at startup."""
        self._group_at_timer = 0
        self._file: File | None = None
        self._vote_file: VoteFile | None = None
        self._term = 0
        self._vote: str | None = None
        self._vote_on_disk: tuple[int, str | None] = (0, None)
        """The term and vote currently stored in the vote file."""
        try:
            self._open_and_replay()
        except OSError as error:
            self._close_files()
            raise JournalError(
                f"the journal in {self._files.path} cannot be used: {error}; check the disk and file permissions"
            ) from error
        except BaseException:
            self._close_files()
            raise

    @property
    def segment_count(self) -> int:
        """The number of segment files in the journal."""
        return len(self._segment_starts)

    @property
    def disk_bytes(self) -> int:
        """The total size of the segment files, including preallocated space."""
        return sum(each.size for each in self._closed_segments.values()) + self._reserved_bytes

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
        self._is_changed = True
        if term > self._term:
            # Adopt the entry's term. Otherwise the entry could become durable without it.
            self.setCurrentTerm(term, None)

    def clear(self) -> None:
        """Delete all log entries and allow the next entry to have any index.

        The next sync writes the deletion atomically with any entries added meanwhile.
        """
        self._raise_if_failed()
        super().clear()
        self._is_changed = True
        self._next_index = 0
        self._was_cleared = True
        self.durable_index = 0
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
        self._is_changed = True
        self._next_index -= count
        self.durable_index = min(self.durable_index, self._next_index - 1)
        self._commit_index = max(1, min(self._commit_index, self._next_index - 1))

    def deleteEntriesTo(self, entryTo: int) -> None:
        """Delete the first `entryTo` log entries; the next sync removes segments that become unused."""
        self._raise_if_failed()
        if entryTo < 0:
            raise ValueError(f"a journal position must not be negative, got {entryTo}")
        del self[:entryTo]
        self._is_changed = True

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:
        """Record the commit index, to be stored with the next write; losing it is harmless."""
        self._commit_index = raftCommitIndex

    def getRaftCommitIndex(self) -> int:
        """Return the commit index, clamped between 1 and the last log index.

        With a commit index beyond its log, a leader would commit new entries without a quorum.
        """
        return max(1, min(self._commit_index, self._next_index - 1))

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:
        """Set the current term and vote; sync before sending any message that depends on them."""
        self._raise_if_failed()
        self._term, self._vote = term, votedForNodeId
        self._is_changed = True

    def getCurrentTerm(self) -> int:
        """Return the current Raft term."""
        return self._term

    def getVotedForNodeId(self) -> str | None:
        """Return the node voted for in the current term, or None."""
        return self._vote

    def onOneSecondTimer(self) -> None:
        """Persist the commit index and mark the last write as complete once the journal is idle for a second."""
        self._raise_if_failed()
        if (
            self._next_group == self._group_at_timer
            and not self._is_dirty()
            and not self._ends_with_commit_marker()
        ):
            self._write_pending_changes()
        self._group_at_timer = self._next_group

    def _destroy(self) -> None:
        """Sync and close the journal, after which every change raises `JournalError`."""
        if self._file is None:
            return
        try:
            if self._failure is None:
                self.sync()
                if not self._ends_with_commit_marker():
                    self._write_pending_changes()
        finally:
            self._failure = self._failure or "the journal is closed"
            self._is_changed = True
            self._close_files()

    # -- durability ----------------------------------------------------------------------------

    @property
    def is_failed_or_closed(self) -> bool:
        """Whether the journal is unusable because a write failed or it was closed."""
        return self._failure is not None

    def sync(self) -> None:
        """Write all pending changes to disk atomically.

        Raises:
            JournalError: This or an earlier write failed. After a failed fsync the kernel may have dropped the pages,
                so a later successful fsync proves nothing.
        """
        if not self._is_changed:
            return
        if self._failure is not None:
            self._raise_if_failed()
        if self.durable_index < self._next_index - 1 or self._is_dirty():
            self._write_pending_changes()
        self._is_changed = False

    def _write_pending_changes(self) -> None:
        started_at = self._clock()
        try:
            # Write the vote first, so that no entry on disk has a higher term than the vote file.
            if (self._term, self._vote) != self._vote_on_disk:
                self._write_vote()
            has_changes = self.durable_index < self._next_index - 1 or self._is_log_dirty()
            if has_changes or not self._ends_with_commit_marker():
                self._write_unsynced_log_changes()
            if len(self._segment_starts) > 1:
                self._remove_unused_segments()
        except BaseException as error:
            self._record_failure(error)
            raise
        self.sync_count += 1
        if self.sync_observer is not None:
            self.sync_observer(self._clock() - started_at)

    def _record_failure(self, error: BaseException) -> None:
        """Make the journal refuse all further changes, and raise `JournalError` if `error` is an `OSError`."""
        self._failure = f"{self._files.path}: a write of the journal failed ({error})"
        self._is_changed = True
        if isinstance(error, OSError):
            raise JournalError(
                f"{self._failure}; the node is stopping, and unacknowledged writes may be lost. Free disk space or "
                "repair the disk, then start the node again"
            ) from error

    def _raise_if_failed(self) -> None:
        if self._failure is not None:
            raise JournalError(f"the journal no longer accepts writes: {self._failure}")

    def _is_dirty(self) -> bool:
        return self._is_log_dirty() or (self._term, self._vote) != self._vote_on_disk

    def _is_log_dirty(self) -> bool:
        return (
            self.durable_index < self._next_index - 1
            or self._next_index != self._disk_next_index
            or self._first_index() != self._disk_first_index
            or self._was_cleared
        )

    def _ends_with_commit_marker(self) -> bool:
        """Return whether the journal ends in a seal: an empty group that stores the current commit index."""
        return self._sealed and self.getRaftCommitIndex() == self._disk_commit_index

    def _first_index(self) -> int:
        """Return the first log index, or the next index if the log is empty (0 allows any)."""
        return self[0][1] if self else self._next_index

    def _write_vote(self) -> None:
        self._opened_vote_file.write(
            self._term, self._vote, segment=self._segment_number, group=self._next_group - 1
        )
        self._vote_on_disk = self._term, self._vote

    def _write_unsynced_log_changes(self) -> None:
        """Append all unsynced log changes as one group, with one write and one fdatasync."""
        first = self[0][1] if self else self._next_index  # `_first_index`, inlined
        # Entries deleted before reaching the disk leave a gap, and a cleared log has no end to continue from.
        reset = self._was_cleared or self._disk_next_index == 0 or first > self.durable_index + 1
        keep_to = max(first - 1, 0) if reset else self.durable_index
        entries = self[keep_to + 1 - first :] if first else []
        header = GroupHeader(self._next_group, first, keep_to, self.getRaftCommitIndex(), reset)
        data, chain = segments.encode_group(header, entries, self._chain_crc, self._directory_id)
        if segments.GROUPS_OFFSET < self._offset > self._segment_bytes - len(data):
            self._begin_segment()
        end, checksum = self._offset + len(data), crc32c(data, self._checksum)
        if end > self._reserved_bytes:
            steps = -(-end // self._reserve_bytes)
            self._reserved_bytes = steps * self._reserve_bytes
            self._current_segment_file.preallocate(self._reserved_bytes)
            self._current_segment_file.sync()  # persist the size first, so that any other size reveals truncation
        if end > self._written_bytes:
            self._written_bytes = min(end + ZERO_FILL_AHEAD_BYTES, self._reserved_bytes)
            data = data.ljust(self._written_bytes - self._offset, b"\0")
        segment = self._file
        assert segment is not None  # noqa: S101 - `_current_segment_file`, inlined to save a call per entry
        segment.write(self._offset, data)
        segment.sync()
        on_disk = (self._disk_first_index, self._disk_next_index)
        is_seal = not entries and on_disk == (first, self._next_index)
        self._disk_first_index, self._disk_next_index = first, self._next_index
        self._disk_commit_index = header.commit_index
        if self._segment_starts[-1][1] > keep_to + 1:
            self._clamp_segment_start_indexes(keep_to)
        self._sealed = is_seal and not reset
        self._offset, self._chain_crc, self._next_group = end, chain, self._next_group + 1
        self._checksum = checksum
        self._was_cleared = False
        self.durable_index = max(self._next_index - 1, 0)

    def _record_replayed_group(self, header: GroupHeader, following: int) -> None:
        """Update the record of what is on disk after replaying a group whose entries end before `following`."""
        self._disk_first_index, self._disk_next_index = header.first_index, following
        self._disk_commit_index = header.commit_index
        self._clamp_segment_start_indexes(header.keep_to)

    def _clamp_segment_start_indexes(self, keep_to: int) -> None:
        """Lower the segments' recorded start indexes after the entries above `keep_to` were deleted."""
        for position in range(len(self._segment_starts) - 1, -1, -1):
            number, start = self._segment_starts[position]
            if start <= keep_to + 1:
                break
            self._segment_starts[position] = (number, keep_to + 1)

    def _begin_segment(self) -> None:
        """Create the next segment file and direct writes to it.

        The file gets its final name only once its header is durable. The vote file records it before use, so that a
        lost segment is detected.
        """
        header = SegmentHeader(
            self._segment_number + 1, self._next_group, self._disk_next_index, self._chain_crc
        )
        data = segments.encode_segment_header(header, self._directory_id)
        path = self._files.path / segments.name_segment(header.number)
        replace_file(self._files, path.name, data)
        self._switch_to_segment(header, WrittenSegment(path, len(data), len(data), crc32c(data)))

    def _switch_to_segment(self, header: SegmentHeader, written: WrittenSegment) -> None:
        """Send future writes to the new, synced segment file `written`, and record the segment's number in the vote file."""
        if self._file is not None:
            self._file.close()
            self._file = None
            self._closed_segments[self._segment_number] = self._describe_newest_segment(
                is_closed=True
            )
        self._file = self._files.open(written.path.name)
        self._segment_number, self._checksum = header.number, written.checksum
        self._reserved_bytes = written.size
        self._offset = self._written_bytes = written.end
        self._segment_starts.append((header.number, max(header.first_index, 1)))
        self._write_vote()

    def _remove_unused_segments(self) -> None:
        """Remove the segments that hold only deleted entries, oldest first so that a crash leaves no gap."""
        while len(self._segment_starts) > 1 and self._segment_starts[1][1] <= max(
            self._disk_first_index, 1
        ):
            with suppress(FileNotFoundError):  # a lost segment that is not needed does no harm
                self._files.remove(segments.name_segment(self._segment_starts[0][0]))
            self._files.sync()
            self._closed_segments.pop(self._segment_starts[0][0], None)
            del self._segment_starts[0]

    # -- for the scrub -------------------------------------------------------------------------

    def describe_segments(self) -> dict[Path, WrittenSegment]:
        """Return the expected size and checksum of each segment file, by path, oldest first."""
        newest = self._describe_newest_segment(is_closed=False)
        return {each.path: each for each in (*self._closed_segments.values(), newest)}

    @property
    def open_files(self) -> tuple[File, File]:
        """The two files that are open for writing: the newest log segment, and the file with the Raft term and vote."""
        return self._current_segment_file, self._opened_vote_file.file

    def list_rewritable_files(self) -> list[RewritableFile]:
        """Return the file with the Raft term and vote, so that the background checksum scan can verify and rewrite it."""
        return [RewritableFile(VOTE_FILE, self._opened_vote_file.is_intact, self._rewrite_vote)]

    def rewrite(self) -> None:
        """Sync, and replace all segment files by one that is written from memory. This blocks for the whole write.

        The copy gets its final name before any older segment is removed, so no crash loses an entry.

        Raises:
            OSError: The copy could not be written. The journal is unchanged, and still usable.
            JournalError: The switch to the copy failed. The journal refuses all further changes.
        """
        self.sync()
        size = sum(len(entry[0]) for entry in self) + len(self) * segments.RECORD_HEADER_BYTES
        if self._files.free_bytes() < size + self._reserve_bytes + SPARE_BYTES:
            raise OSError(errno.ENOSPC, f"no room for a copy of the journal ({size:,} bytes)")
        first = self._first_index()
        header = SegmentHeader(self._segment_number + 1, self._next_group, first, self._chain_crc)
        name = segments.name_segment(header.number)
        temporary = name + TEMPORARY_SUFFIX
        file = self._files.create(temporary)
        try:
            with closing(file):
                written, next_group, chain = self._write_copy(file, header)
        except OSError:
            try:  # a start must not find this copy once the journal has moved on
                self._files.remove(temporary)
                self._files.sync()
            except OSError as error:
                self._record_failure(error)
            raise
        try:
            commit_temporary_file(self._files, name)
            self._next_group, self._chain_crc, self._sealed = next_group, chain, False
            self._switch_to_segment(header, written)
            self._segment_starts = [(number, max(first, 1)) for number, _ in self._segment_starts]
            self._remove_unused_segments()
        except BaseException as error:
            self._record_failure(error)
            raise

    def _write_copy(self, file: File, header: SegmentHeader) -> tuple[WrittenSegment, int, int]:
        """Write and sync the whole log to `file`. Return the segment, and the next write's sequence number and CRC seed."""
        data = segments.encode_segment_header(header, self._directory_id)
        file.write(0, data)
        end, checksum = len(data), crc32c(data)
        next_group, chain = header.first_group, header.chain
        commit_index = self.getRaftCommitIndex()
        for group in segments.encode_log_copy(header, self, commit_index, self._directory_id):
            data, chain = group
            file.write(end, data)
            end, checksum, next_group = end + len(data), crc32c(data, checksum), next_group + 1
        size = -(-end // self._reserve_bytes) * self._reserve_bytes
        file.preallocate(size)
        file.sync()
        path = self._files.path / segments.name_segment(header.number)
        return WrittenSegment(path, size, end, checksum), next_group, chain

    def _rewrite_vote(self) -> None:
        self._raise_if_failed()
        write_temporary_file(self._files, VOTE_FILE, self._opened_vote_file.encode())
        try:
            commit_temporary_file(self._files, VOTE_FILE)
            self._opened_vote_file.reopen(self._files)
        except OSError as error:  # later votes might go to a file that has lost its name
            self._record_failure(error)

    def _describe_newest_segment(self, *, is_closed: bool) -> WrittenSegment:
        path = self._files.path / segments.name_segment(self._segment_number)
        return WrittenSegment(path, self._reserved_bytes, self._offset, self._checksum, is_closed)

    # -- opening -------------------------------------------------------------------------------

    @property
    def _current_segment_file(self) -> File:
        assert self._file is not None  # noqa: S101 - open until _destroy, after which changes raise
        return self._file

    @property
    def _opened_vote_file(self) -> VoteFile:
        assert self._vote_file is not None  # noqa: S101 - open until _destroy, after which changes raise
        return self._vote_file

    def _open_and_replay(self) -> None:
        names = self._files.list_files()
        numbers = [number for name in names if (number := segments.parse_segment_number(name))]
        if VOTE_FILE not in names:
            if numbers:
                self._raise_corruption(
                    VOTE_FILE, 0, "the file that stores the Raft term and vote is missing"
                )
            VoteFile.create(self._files, self._directory_id)
        self._vote_file = VoteFile.open(self._files, self._directory_id)
        self._term, self._vote = self._vote_on_disk = (
            self._vote_file.term,
            self._vote_file.voted_for,
        )
        if self._commit_finished_copy(names, numbers):
            names = self._files.list_files()
            numbers.append(self._vote_file.last_segment + 1)
        count = self._count_superseded_segments(numbers)
        superseded, numbers = numbers[:count], numbers[count:]
        first, last = (numbers[0], numbers[-1]) if numbers else (1, 0)
        expected = list(range(first, max(last, self._opened_vote_file.last_segment) + 1))
        if missing := sorted(set(expected) - set(numbers)):
            self._raise_corruption(
                segments.name_segment(missing[0]), 0, "this segment of the journal is missing"
            )
        if numbers:
            self._replay(numbers)
        else:
            self._begin_segment()
        # Validation is complete, so files may be changed from here on.
        for name in names:
            if name.endswith(TEMPORARY_SUFFIX) and name.startswith(
                (segments.NAME_PREFIX, VOTE_FILE)
            ):
                self._files.remove(name)
        # Rewrite the last group, which may exist only in the page cache. After a kill it is still dirty; after a failed
        # sync it is marked clean, so another sync would skip it and a power failure would lose it. Earlier groups are
        # durable, because each was synced before the next began. The trailing zeros are rewritten for the same reason,
        # which also erases a torn tail before its space is reused.
        position, group = self._last_group
        self._current_segment_file.write(
            position, group.ljust(self._reserved_bytes - position, b"\0")
        )
        self._written_bytes = self._reserved_bytes
        self._current_segment_file.sync()
        self._files.sync()
        if self._vote_file.last_segment < self._segment_number:
            self._write_vote()
        for number in superseded:
            self._files.remove(segments.name_segment(number))
            self._files.sync()

    def _commit_finished_copy(self, names: list[str], numbers: list[int]) -> bool:
        """Rename a complete journal copy left by an interrupted `rewrite` to its final name, and return whether there was one."""
        vote = self._opened_vote_file
        name = segments.name_segment(vote.last_segment + 1)
        temporary = name + TEMPORARY_SUFFIX
        if temporary not in names or max(numbers, default=0) > vote.last_segment:
            return False
        copy = self._read_independent_segment(temporary)
        if copy is None or copy.damage is not None or not segments.is_complete_copy(copy):
            return False
        # Release 0.2.0 could go on after a failed rewrite whose removal was not durable. Such a copy lacks the later groups.
        copied_group, older = copy.groups[0][0].sequence - 1, b""
        with suppress(OSError):  # this may be the damage for which the copy was made
            older = read_file(self._files, segments.name_segment(vote.last_segment))
        later = segments.find_next_group(older, 0, copied_group, self._directory_id)
        if later is not None or vote.last_group > copied_group:
            return False
        with closing(self._files.open(temporary)) as file:
            if file.size() % self._reserve_bytes:
                return False
            file.write(0, file.read(0, copy.end))  # it may exist only in the page cache
            file.sync()
        commit_temporary_file(self._files, name)
        return True

    def _count_superseded_segments(self, numbers: list[int]) -> int:
        """Return how many of the oldest segments are obsolete, because a later segment replaces all their entries."""
        for position, number in reversed(list(enumerate(numbers))):
            # Only a copy has groups before the vote file records it. From then on, that file reveals lost groups.
            is_recorded = number <= self._opened_vote_file.last_segment
            name = segments.name_segment(number)
            if (position or not is_recorded) and (found := self._read_independent_segment(name)):
                if not is_recorded and not segments.is_complete_copy(found):
                    self._raise_corruption(
                        name, found.end, "this copy of the journal is incomplete"
                    )
                return position
        return 0

    def _read_independent_segment(self, name: str) -> segments.Segment | None:
        """Decode the segment file `name` if it begins by resetting the log, and so needs no earlier segment; else return None."""
        with closing(self._files.open(name)) as file:
            start = file.read(0, segments.GROUPS_OFFSET + segments.GROUP_HEADER_BYTES)
        if not segments.begins_with_reset(start, self._directory_id):
            return None
        try:
            header = segments.decode_segment_header(start, self._directory_id)
        except segments.SegmentError:
            return None  # the replay reports it, if the segment is needed
        contents = segments.decode_segment(read_file(self._files, name), header, self._directory_id)
        return contents if contents.groups else None

    def _replay(self, numbers: list[int]) -> None:
        replay = LogReplay()
        for number in numbers:
            self._replay_segment(number, replay, is_last=number == numbers[-1])
        last = replay.last
        if last is None:
            if numbers[0] != 1:
                self._raise_corruption(
                    segments.name_segment(numbers[0]), 0, "earlier journal segments are missing"
                )
            return
        name = segments.name_segment(numbers[0])
        if replay.first > last.first_index > 0:
            problem = f"entries {last.first_index} to {replay.first - 1} are missing before this journal segment"
            self._raise_corruption(name, 0, problem)
        if self._next_group <= (group := self._opened_vote_file.last_group):
            problem = f"the journal ends here, but record group {group} was once on disk: data has been lost"
            self._raise_corruption(segments.name_segment(numbers[-1]), self._offset, problem)
        self._next_index = self._disk_next_index
        if last.first_index:
            del replay.entries[: last.first_index - replay.first]
        self[:] = replay.entries
        self.durable_index = max(self._next_index - 1, 0)
        self._commit_index = last.commit_index
        self._disk_commit_index = self.getRaftCommitIndex()
        self._sealed = False  # sealed again after the first idle second
        if self and self[-1][2] > self._term:
            problem = f"the vote file is out of date: it has term {self._term}, but the log ends in term {self[-1][2]}"
            self._raise_corruption(VOTE_FILE, 0, problem)

    def _replay_segment(self, number: int, replay: LogReplay, *, is_last: bool) -> None:
        name = segments.name_segment(number)
        data = read_file(self._files, name)
        try:
            header = segments.decode_segment_header(data, self._directory_id)
        except segments.SegmentError as unreadable:
            self._raise_corruption(name, 0, str(unreadable))
        if replay.is_empty:
            replay.begin(header.first_index)
            self._next_group, self._chain_crc = header.first_group, header.chain
        expected = (number, self._next_group, self._chain_crc)
        if (header.number, header.first_group, header.chain) != expected:
            self._raise_corruption(
                name, 0, "this journal segment does not continue the segment before it"
            )
        self._segment_starts.append((number, max(replay.next, 1)))
        contents = segments.decode_segment(data, header, self._directory_id)
        for group, entries in contents.groups:
            if not replay.apply_group(group, entries):
                problem = f"the log has a gap: record group {group.sequence} continues at entry {group.keep_to + 1}"
                self._raise_corruption(name, segments.GROUPS_OFFSET, problem)
            self._record_replayed_group(group, replay.next)
        self._segment_number = number
        self._next_group, self._chain_crc = contents.next_group, contents.chain
        self._offset, self._reserved_bytes = contents.end, len(data)
        self._checksum = crc32c(memoryview(data)[: contents.end])
        if contents.damage is not None:
            self._raise_unless_torn_tail(name, data, contents.damage, is_last=is_last)
        if len(data) != segments.GROUPS_OFFSET and len(data) % self._reserve_bytes:
            self._raise_corruption(name, len(data), "the journal segment has been truncated")
        if not is_last:
            self._closed_segments[number] = self._describe_newest_segment(is_closed=True)
        else:
            self._last_group = (contents.last, data[contents.last : contents.end])
            self._file = self._files.open(name)
            self._is_torn = contents.damage is not None

    def _raise_unless_torn_tail(
        self, name: str, data: bytes, damage: segments.SegmentDamage, *, is_last: bool
    ) -> None:
        """Raise `JournalError` unless the damage is an interrupted last write, which was never acknowledged."""
        if not damage.may_be_torn:
            self._raise_corruption(name, damage.offset, damage.problem)
        if not is_last:
            self._raise_corruption(
                name,
                damage.offset,
                f"{damage.problem}, and a later segment follows, so synced data is corrupt",
            )
        after = segments.find_next_group(data, self._offset, self._next_group, self._directory_id)
        if after is not None:
            problem = f"{damage.problem}, but valid entries follow at offset {after}, so synced data is corrupt"
            self._raise_corruption(name, damage.offset, problem)
        if not segments.is_partly_written(data, self._offset, self._directory_id):
            problem = f"{damage.problem}, but the write was complete, so the data has changed since it was written"
            self._raise_corruption(name, damage.offset, problem)

    def _raise_corruption(self, name: str, offset: int, problem: str) -> NoReturn:
        raise JournalError(
            f"{self._files.path / name}, offset {offset}: {problem}. {_RECOVERY_ADVICE}"
        )

    def _close_files(self) -> None:
        for file in (self._file, self._vote_file):
            if file is not None:
                file.close()
        self._file = self._vote_file = None


class LogReplay:
    """The log being rebuilt in memory while the segment files are read."""

    def __init__(self) -> None:
        self.entries: list[Entry] = []
        self.first = 0
        self.next = 0
        self.last: GroupHeader | None = None
        self.is_empty = True  # no segment was read yet

    def begin(self, first_index: int) -> None:
        """Start the replay at `first_index`, since earlier entries were compacted away."""
        self.first = self.next = first_index
        self.is_empty = False

    def apply_group(self, group: GroupHeader, entries: list[Entry]) -> bool:
        """Apply one group of records to the rebuilt log, returning False if it would leave a gap."""
        if group.reset:
            self.entries = []
            self.first = self.next = group.first_index
        elif self.next == 0 or group.keep_to >= self.next:
            return False
        if group.keep_to + 1 < self.first:
            # Possible only if older segments were deleted, which contained these entries.
            self.entries = []
            self.first = group.keep_to + 1
        if self.first:
            del self.entries[group.keep_to + 1 - self.first :]
            self.entries.extend(entries)
            self.next = group.keep_to + 1 + len(entries)
        self.last = group
        return True
