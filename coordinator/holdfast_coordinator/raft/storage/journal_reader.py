"""Read-only access to the committed entries of a journal that another process is writing.

The reader requests only entries that the writer reported as committed and durable, and the writer keeps their segments
meanwhile. Later entries may be partly written or truncated, and are never returned:

    time 0   the writer: "entries up to 900 are committed and on disk"
    time 1   the reader reads segment files; the last of them ends in the middle of group 1234
    time 2   groups up to 1233 are replayed, including their truncations

Committed entries are never truncated, so those up to 900 are correct whichever later groups the reader saw. Reading
stops at the first invalid group, without classifying the damage.
"""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING

from holdfast_coordinator.raft.storage import segments
from holdfast_coordinator.raft.storage.disk import read_file
from holdfast_coordinator.raft.storage.journal_files import LogReplay
from holdfast_coordinator.raft.storage.segments import parse_segment_number

if TYPE_CHECKING:
    from holdfast_coordinator.raft.storage.disk import Directory
    from holdfast_coordinator.raft.storage.segments import Entry


class EntriesUnavailable(Exception):
    """The requested log entries cannot be read from the journal files."""


def read_committed_entries(
    files: Directory, directory_id: bytes, *, after: int, through: int, through_term: int
) -> list[Entry]:
    """Read the committed log entries from `after + 1` to `through`, inclusive.

    Raises:
        EntriesUnavailable: An entry is missing, or the last entry's term is not `through_term`.
        OSError: A segment cannot be read.
    """
    replay = LogReplay()
    for name in _find_needed_segments(files, directory_id, after):
        data = read_file(files, name)
        try:
            header = segments.decode_segment_header(data, directory_id)
        except segments.SegmentError as unreadable:
            raise EntriesUnavailable(f"{files.path / name}: {unreadable}") from unreadable
        if replay.is_empty:
            replay.begin(header.first_index)
        for group, entries in segments.decode_segment(data, header, directory_id).groups:
            if not replay.apply_group(group, entries):
                raise EntriesUnavailable(
                    f"{files.path / name}: record group {group.sequence} follows a gap in the log"
                )
            if _has_entry(replay, through, through_term):
                break
        if _has_entry(replay, through, through_term):
            break  # equal entries have equal predecessors, so no later group changes the result
    first = replay.next - len(replay.entries)
    wanted = replay.entries[max(0, after + 1 - first) : through + 1 - first]
    if [index for _, index, _ in wanted] != list(range(after + 1, through + 1)):
        raise EntriesUnavailable(
            f"{files.path}: some of the log entries {after + 1} to {through} are missing"
        )
    if wanted and wanted[-1][2] != through_term:
        raise EntriesUnavailable(
            f"{files.path}: log entry {through} does not have the expected term {through_term}"
        )
    return wanted


def _has_entry(replay: LogReplay, index: int, term: int) -> bool:
    position = index - replay.next
    return -len(replay.entries) <= position < 0 and replay.entries[position][2] == term


def _find_needed_segments(files: Directory, directory_id: bytes, after: int) -> list[str]:
    """Return the names of the segment files needed to read the entries after index `after`.

    The first is the newest segment that began at or before `after + 1`. A truncation in it may reach further back, but
    only to entries that were not requested.
    """
    names = [name for name in files.list_files() if parse_segment_number(name)]
    needed: list[str] = []
    for name in reversed(names):
        needed.insert(0, name)
        with closing(files.open(name)) as file:
            head = file.read(0, segments.GROUPS_OFFSET)
        try:
            header = segments.decode_segment_header(head, directory_id)
        except segments.SegmentError:
            continue  # `read_committed_entries` reports the error
        if 0 < header.first_index <= after + 1:
            break
    return needed
