"""The journal's files: the log segments and the vote file, which are written, replayed at startup, and rewritten after damage.

Each write appends one atomic group. After a crash, the files reflect either the last completed write or the one in progress. Any
other state on disk stops startup with a `JournalError`.

A deletion is also an append (segments.py), so it is never partial and a deleted record cannot reappear:

    time 0   entries 1..9 are on disk; the leader's log differs from 7 on
    time 1   memory: deleteEntriesFrom(7), add 7', add 8'
    time 2   the write appends ONE group: "keep to 6; then 7', 8'"
    crash before the group is whole:   9 old entries, as if the message had never arrived
    crash after it:                    1..6, 7', 8'; the old 7..9 are in front of the cut, never behind it

Startup discards a torn tail: a group whose sync never returned. To distinguish that from corruption, an idle or
stopping node seals the last group by appending an empty one. Damage before a complete group is never a torn tail.

If a checksum scan finds a segment damaged, `rewrite` replaces all segments by one copy of the log in memory.
After a crash, startup uses that copy if it is complete, even under its temporary name, and never reads the segments before it.

`write` may run on another thread. Until it returns, only `segment_count`, `disk_bytes` and `open_files` may be read.
"""

from __future__ import annotations

import errno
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
    write_temporary_file,
)
from holdfast_coordinator.raft.storage.segments import Entry, GroupHeader, SegmentHeader
from holdfast_coordinator.raft.storage.vote import VOTE_FILE, VoteFile

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from holdfast_coordinator.raft.storage.datadir import DataDirectory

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


class JournalChange(NamedTuple):
    """What one write stores: the term and vote, and a log that is the stored one up to `keep_to`, followed by `entries`."""

    vote: tuple[int, str | None]
    first_index: int
    """The first index of the log, or its next index if it is empty (0 allows any)."""
    keep_to: int
    entries: Sequence[Entry]
    next_index: int
    commit_index: int
    reset: bool
    """Whether the stored log is discarded, so that `entries` are the whole log."""


class JournalFiles:
    """The files of one journal, and what they hold.

    `fail` is called with an error of a rewrite after which the files must not be written again. `on_synced` is called after each
    sync of a write, so that a write with many syncs is not mistaken for one slow sync.
    """

    def __init__(
        self,
        directory: DataDirectory,
        fail: Callable[[BaseException], None],
        on_synced: Callable[[], None],
        *,
        segment_bytes: int,
        reserve_bytes: int,
    ) -> None:
        self.path = directory.files.path
        self._files = directory.files
        self._directory_id = bytes.fromhex(directory.id)
        self._fail = fail
        self._on_synced = on_synced
        self._segment_bytes = segment_bytes
        self._reserve_bytes = reserve_bytes
        self.vote: tuple[int, str | None] = (0, None)
        """The term and vote in the vote file."""
        # The values in the last group on disk.
        self.first_index = 1
        self.next_index = 1
        self.commit_index = 1
        self.is_sealed = True
        """Whether the last group is an empty one."""
        self.is_torn = False
        """Whether startup found an interrupted last write."""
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
        self._last_group = (segments.GROUPS_OFFSET, b"")
        """The offset and bytes of the last group of journal records found at startup."""
        self._file: File | None = None
        self._vote_file: VoteFile | None = None

    def open(self) -> list[Entry]:
        """Open and repair the files, and return the stored log. Raise `JournalError` if they are damaged or unusable."""
        try:
            return self._open_and_replay()
        except OSError as error:
            self.close()
            raise JournalError(
                f"the journal in {self._files.path} cannot be used: {error}; check the disk and file permissions"
            ) from error
        except BaseException:
            self.close()
            raise

    @property
    def segment_count(self) -> int:
        """The number of segment files in the journal."""
        return len(self._segment_starts)

    @property
    def disk_bytes(self) -> int:
        """The total size of the segment files, including preallocated space."""
        closed = self._closed_segments.copy()  # a write in flight may change the original
        return sum(each.size for each in closed.values()) + self._reserved_bytes

    @property
    def free_bytes(self) -> int:
        """The preallocated space that is left in the newest segment."""
        return min(self._reserved_bytes, self._segment_bytes) - self._offset

    # -- writing -------------------------------------------------------------------------------

    def write(self, change: JournalChange) -> None:
        """Make `change` durable. After an exception, nothing more may be written."""
        # Write the vote first, so that no entry on disk has a higher term than the vote file.
        if change.vote != self.vote:
            self.vote = change.vote
            self._write_vote()
        is_seal = not (change.entries or change.reset) and (
            (change.first_index, change.next_index) == (self.first_index, self.next_index)
        )
        if not (is_seal and self.is_sealed and change.commit_index == self.commit_index):
            self._append_group(change)
            self.is_sealed = is_seal
        if len(self._segment_starts) > 1:
            self._remove_unused_segments()

    def _write_vote(self) -> None:
        segment, group = self._segment_number, self._next_group - 1
        self._opened_vote_file.write(
            *self.vote, segment=segment, group=group, on_synced=self._on_synced
        )

    def _append_group(self, change: JournalChange) -> None:
        """Append the change of the log as one group, with one write and one fdatasync."""
        _, first, keep_to, entries, next_index, commit_index, reset = change
        header = GroupHeader(self._next_group, first, keep_to, commit_index, reset)
        data, chain = segments.encode_group(header, entries, self._chain_crc, self._directory_id)
        if segments.GROUPS_OFFSET < self._offset > self._segment_bytes - len(data):
            self._begin_segment()
        end, checksum = self._offset + len(data), crc32c(data, self._checksum)
        if end > self._reserved_bytes:
            steps = -(-end // self._reserve_bytes)
            self._reserved_bytes = steps * self._reserve_bytes
            self._current_segment_file.preallocate(self._reserved_bytes)
            self._current_segment_file.sync()  # persist the size first, so that any other size reveals truncation
            self._on_synced()
        if end > self._written_bytes:
            self._written_bytes = min(end + ZERO_FILL_AHEAD_BYTES, self._reserved_bytes)
            data = data.ljust(self._written_bytes - self._offset, b"\0")
        segment = self._file
        assert segment is not None  # noqa: S101 - `_current_segment_file`, inlined to save a call per entry
        segment.write(self._offset, data)
        segment.sync()
        self.first_index, self.next_index, self.commit_index = first, next_index, commit_index
        if self._segment_starts[-1][1] > keep_to + 1:
            self._clamp_segment_start_indexes(keep_to)
        self._offset, self._chain_crc, self._next_group = end, chain, self._next_group + 1
        self._checksum = checksum

    def _record_replayed_group(self, header: GroupHeader, following: int) -> None:
        """Update the record of what is on disk after replaying a group whose entries end before `following`."""
        self.first_index, self.next_index = header.first_index, following
        self.commit_index = header.commit_index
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
            self._segment_number + 1, self._next_group, self.next_index, self._chain_crc
        )
        data = segments.encode_segment_header(header, self._directory_id)
        path = self._files.path / segments.name_segment(header.number)
        write_temporary_file(self._files, path.name, data)
        self._on_synced()
        commit_temporary_file(self._files, path.name)
        self._on_synced()
        self._switch_to_segment(header, WrittenSegment(path, len(data), len(data), crc32c(data)))

    def _switch_to_segment(self, header: SegmentHeader, written: WrittenSegment) -> None:
        """Send future writes to the new, synced segment file `written`, and record the segment's number in the vote file."""
        previous, self._file = self._file, self._files.open(written.path.name)
        if previous is not None:
            previous.close()
            self._closed_segments[self._segment_number] = self._describe_newest_segment(
                is_closed=True
            )
        self._segment_number, self._checksum = header.number, written.checksum
        self._reserved_bytes = written.size
        self._offset = self._written_bytes = written.end
        self._segment_starts.append((header.number, max(header.first_index, 1)))
        self._write_vote()

    def _remove_unused_segments(self) -> None:
        """Remove the segments that hold only deleted entries, oldest first so that a crash leaves no gap."""
        while len(self._segment_starts) > 1 and self._segment_starts[1][1] <= max(
            self.first_index, 1
        ):
            self._on_synced()  # the group, or the previous removal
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

    def describe_vote_file(self) -> RewritableFile:
        """Return the file with the Raft term and vote, so that the background checksum scan can verify and rewrite it."""
        return RewritableFile(VOTE_FILE, self._opened_vote_file.is_intact, self._rewrite_vote)

    def rewrite(self, log: Sequence[Entry], commit_index: int) -> None:
        """Replace all segment files by one copy of `log`, which must be the stored log.

        The copy gets its final name before any older segment is removed, so no crash loses an entry.

        Raises:
            OSError: The copy could not be written. The files are unchanged, and still usable.
        """
        size = sum(len(entry[0]) for entry in log) + len(log) * segments.RECORD_HEADER_BYTES
        if self._files.free_bytes() < size + self._reserve_bytes + SPARE_BYTES:
            raise OSError(errno.ENOSPC, f"no room for a copy of the journal ({size:,} bytes)")
        first = self.first_index
        header = SegmentHeader(self._segment_number + 1, self._next_group, first, self._chain_crc)
        name = segments.name_segment(header.number)
        temporary = name + TEMPORARY_SUFFIX
        file = self._files.create(temporary)
        try:
            with closing(file):
                written, next_group, chain = self._write_copy(file, header, log, commit_index)
        except OSError:
            try:  # a start must not find this copy once the journal has moved on
                self._files.remove(temporary)
                self._files.sync()
            except OSError as error:
                self._fail(error)
            raise
        try:
            commit_temporary_file(self._files, name)
            self._next_group, self._chain_crc, self.is_sealed = next_group, chain, False
            self._switch_to_segment(header, written)
            self._segment_starts = [(number, max(first, 1)) for number, _ in self._segment_starts]
            self._remove_unused_segments()
        except BaseException as error:
            self._fail(error)
            raise

    def _write_copy(
        self, file: File, header: SegmentHeader, log: Sequence[Entry], commit_index: int
    ) -> tuple[WrittenSegment, int, int]:
        """Write and sync the whole log to `file`. Return the segment, and the next write's sequence number and CRC seed."""
        data = segments.encode_segment_header(header, self._directory_id)
        file.write(0, data)
        end, checksum = len(data), crc32c(data)
        next_group, chain = header.first_group, header.chain
        for group in segments.encode_log_copy(header, log, commit_index, self._directory_id):
            data, chain = group
            file.write(end, data)
            end, checksum, next_group = end + len(data), crc32c(data, checksum), next_group + 1
        size = -(-end // self._reserve_bytes) * self._reserve_bytes
        file.preallocate(size)
        file.sync()
        path = self._files.path / segments.name_segment(header.number)
        return WrittenSegment(path, size, end, checksum), next_group, chain

    def _rewrite_vote(self) -> None:
        write_temporary_file(self._files, VOTE_FILE, self._opened_vote_file.encode())
        try:
            commit_temporary_file(self._files, VOTE_FILE)
            self._opened_vote_file.reopen(self._files)
        except OSError as error:  # later votes might go to a file that has lost its name
            self._fail(error)

    def _describe_newest_segment(self, *, is_closed: bool) -> WrittenSegment:
        path = self._files.path / segments.name_segment(self._segment_number)
        return WrittenSegment(path, self._reserved_bytes, self._offset, self._checksum, is_closed)

    # -- opening -------------------------------------------------------------------------------

    @property
    def _current_segment_file(self) -> File:
        assert self._file is not None  # noqa: S101 - the journal uses only open files
        return self._file

    @property
    def _opened_vote_file(self) -> VoteFile:
        assert self._vote_file is not None  # noqa: S101 - the journal uses only open files
        return self._vote_file

    def _open_and_replay(self) -> list[Entry]:
        names = self._files.list_files()
        numbers = [number for name in names if (number := segments.parse_segment_number(name))]
        if VOTE_FILE not in names:
            if numbers:
                self._raise_corruption(
                    VOTE_FILE, 0, "the file that stores the Raft term and vote is missing"
                )
            VoteFile.create(self._files, self._directory_id)
        self._vote_file = VoteFile.open(self._files, self._directory_id)
        self.vote = self._vote_file.term, self._vote_file.voted_for
        if self._commit_finished_copy(names, numbers):
            numbers.append(self._vote_file.last_segment + 1)
        count = self._count_superseded_segments(numbers)
        superseded, numbers = numbers[:count], numbers[count:]
        first, last = (numbers[0], numbers[-1]) if numbers else (1, 0)
        expected = list(range(first, max(last, self._opened_vote_file.last_segment) + 1))
        if missing := sorted(set(expected) - set(numbers)):
            self._raise_corruption(
                segments.name_segment(missing[0]), 0, "this segment of the journal is missing"
            )
        log = self._replay(numbers) if numbers else []
        if not numbers:
            self._begin_segment()
        # Validation is complete, so files may be changed from here on. List them again, because the creation of the vote file or
        # of the first segment has used up the temporary file that a failed first start may have left.
        for name in self._files.list_files():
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
        return log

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

    def _replay(self, numbers: list[int]) -> list[Entry]:
        replay = LogReplay()
        for number in numbers:
            self._replay_segment(number, replay, is_last=number == numbers[-1])
        last = replay.last
        if last is None:
            if numbers[0] != 1:
                self._raise_corruption(
                    segments.name_segment(numbers[0]), 0, "earlier journal segments are missing"
                )
            return []
        name = segments.name_segment(numbers[0])
        if replay.first > last.first_index > 0:
            problem = f"entries {last.first_index} to {replay.first - 1} are missing before this journal segment"
            self._raise_corruption(name, 0, problem)
        if self._next_group <= (group := self._opened_vote_file.last_group):
            problem = f"the journal ends here, but record group {group} was once on disk: data has been lost"
            self._raise_corruption(segments.name_segment(numbers[-1]), self._offset, problem)
        log, term = replay.entries, self.vote[0]
        if last.first_index:
            del log[: last.first_index - replay.first]
        self.is_sealed = False  # sealed again after the first idle second
        if log and log[-1][2] > term:
            problem = f"the vote file is out of date: it has term {term}, but the log ends in term {log[-1][2]}"
            self._raise_corruption(VOTE_FILE, 0, problem)
        return log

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
            self.is_torn = contents.damage is not None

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

    def close(self) -> None:
        """Close the files without writing."""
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
