"""The binary format of journal segment files, as pure encoding and decoding functions.

A segment is a header followed by groups. A group holds the records of one `sync`: it truncates the log after `keep_to`
and then appends its entries. Nothing is overwritten; entries are deleted by writing a group with a lower `keep_to`.
Replaying the groups in order rebuilds the log.

    segment   magic, format, directory id, number, first group, first index, chain, crc
    group     magic, flags, count, sequence, first index, keep_to, commit index, body length, chain, crc
    record    crc, length, index, term, payload                                     (all little-endian)

The CRC32C checksums are chained. A record's checksum is seeded with that of the preceding record or group header, and a
group header stores the previous group's final checksum as `chain`. A record is thus valid only at its own position in
its own history. Each header also has an independent checksum, seeded with the directory id, so that later groups can be
found after damage breaks the chain.

Later groups determine what damage means, because a group is written only after the previous one was synced:

    time 0   group 7 is written and synced; its entries are acknowledged
    time 1   group 8 is written (perhaps in part, perhaps its end before its beginning)
    time 2   the power fails before the sync of group 8 returns: nothing of it was acknowledged

An invalid group followed by another group had been synced, so acknowledged entries are corrupt. An invalid last group
is a torn tail, and can be discarded, only if part of it is missing. The space held zeros before, so an interrupted
write leaves zeros at its start, at its end or in a whole sector. A complete but invalid group was corrupted after it
was written.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from itertools import pairwise
from typing import TYPE_CHECKING

import msgspec
from crc32c import crc32c

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

type Entry = tuple[bytes, int, int]
"""A log entry as pysyncobj represents it: `(command, index, term)`."""

FORMAT_VERSION = 1
SEGMENT_MAGIC = b"HFJOURNL"
GROUP_MAGIC = b"\xf5HFGROUP"  # not UTF-8: no key and no JSON contains it by accident
NAME_PREFIX, NAME_SUFFIX = "journal-", ".segment"
GROUPS_OFFSET = 64  # a segment's first group begins here

_SEGMENT_HEADER = struct.Struct("<8sI16sQQQI")
_GROUP_HEADER = struct.Struct("<8sIIQQQQQI")
_RECORD_HEADER = struct.Struct("<IQQ")  # the record's crc covers these fields and the payload
_CRC = struct.Struct("<I")
_RECORD_WITH_CRC = struct.Struct("<IIQQ")
GROUP_HEADER_BYTES = _GROUP_HEADER.size + _CRC.size
RECORD_HEADER_BYTES = _RECORD_WITH_CRC.size

SECTOR_BYTES = 512
"""The smallest unit that a drive writes atomically."""

COPY_GROUP_BYTES = 1 << 20
"""The size at which a rewrite of the journal starts a new group of entries, which bounds the memory needed for encoding."""

_FLAG_RESET = 1


@dataclass(frozen=True, slots=True)
class SegmentHeader:
    """The header of a segment file, which gives the segment's position in the journal."""

    number: int
    """The segment's sequence number, starting at 1; also part of the file name."""
    first_group: int
    first_index: int
    """The next log index at the time the segment was created."""
    chain: int
    """The final checksum of the previous segment, from which this segment's checksum chain continues."""


class GroupHeader(msgspec.Struct):
    """The header of a group: the journal records written by one sync.

    A msgspec struct, because every sync creates one and its constructor runs in C.
    """

    sequence: int
    first_index: int
    """The first index still in the log, or 0 if the log is empty and may start at any index."""
    keep_to: int
    """The last log index to keep; later entries are deleted and replaced by the group's entries."""
    commit_index: int
    """The highest index known to be committed when the group was written; only a hint."""
    reset: bool = False
    """Whether all earlier log entries are deleted, in which case `keep_to` may lie beyond them."""


@dataclass(frozen=True, slots=True)
class SegmentDamage:
    """The location and description of invalid data in a segment file."""

    offset: int
    problem: str
    may_be_torn: bool
    """Whether an interrupted write could explain the damage; False for intact but misplaced data."""


@dataclass(frozen=True, slots=True)
class Segment:
    """The decoded contents of a segment file.

    `last` is the offset of the last group. `end`, `next_group` and `chain` are the offset, sequence number and checksum
    chain for the next one.
    """

    groups: list[tuple[GroupHeader, list[Entry]]]
    last: int
    end: int
    next_group: int
    chain: int
    damage: SegmentDamage | None
    """The invalid data after the last valid group, or None if only zeros follow."""


class SegmentError(ValueError):
    """A segment file's header is invalid or has an unsupported version."""


def encode_segment_header(header: SegmentHeader, directory_id: bytes) -> bytes:
    """Encode a segment header, padded to `GROUPS_OFFSET` bytes."""
    fields = _SEGMENT_HEADER.pack(
        SEGMENT_MAGIC,
        FORMAT_VERSION,
        directory_id,
        header.number,
        header.first_group,
        header.first_index,
        header.chain,
    )
    return (fields + _CRC.pack(crc32c(fields))).ljust(GROUPS_OFFSET, b"\0")


def decode_segment_header(data: bytes, directory_id: bytes) -> SegmentHeader:
    """Decode and validate a segment header, raising `SegmentError` if it is invalid."""
    if len(data) < GROUPS_OFFSET:
        raise SegmentError(
            f"the segment is truncated: only {len(data)} bytes, but its header needs {GROUPS_OFFSET}"
        )
    magic, version, owner, number, first_group, first_index, chain = _SEGMENT_HEADER.unpack_from(
        data
    )
    if magic != SEGMENT_MAGIC:
        raise SegmentError("not a holdfast journal (wrong magic number)")
    if version != FORMAT_VERSION:
        raise SegmentError(
            f"unsupported format version {version} (expected {FORMAT_VERSION}); if a newer version of holdfast wrote"
            " this segment, start that version"
        )
    if _CRC.unpack_from(data, _SEGMENT_HEADER.size)[0] != crc32c(data[: _SEGMENT_HEADER.size]):
        raise SegmentError("the segment header's checksum is wrong")
    if owner != directory_id:
        raise SegmentError(f"the segment was written in another data directory (id {owner.hex()})")
    return SegmentHeader(number, first_group, first_index, chain)


def encode_group(
    header: GroupHeader, entries: Sequence[Entry], chain: int, directory_id: bytes
) -> tuple[bytes, int]:
    """Encode a group of log entries, returning its bytes and the checksum that the next group chains to."""
    body_bytes = len(entries) * RECORD_HEADER_BYTES
    for command, _, _ in entries:
        body_bytes += len(command)
    fields = _GROUP_HEADER.pack(
        GROUP_MAGIC,
        _FLAG_RESET if header.reset else 0,
        len(entries),
        header.sequence,
        header.first_index,
        header.keep_to,
        header.commit_index,
        body_bytes,
        chain,
    )
    crc = crc32c(fields, crc32c(directory_id))
    parts = [fields, _CRC.pack(crc)]
    for command, index, term in entries:
        record = _RECORD_HEADER.pack(len(command), index, term) + command
        crc = crc32c(record, crc)
        parts.append(_CRC.pack(crc))
        parts.append(record)
    return b"".join(parts), crc


def encode_log_copy(
    header: SegmentHeader, entries: Sequence[Entry], commit_index: int, directory_id: bytes
) -> Iterator[tuple[bytes, int]]:
    """Encode the whole log `entries` as groups (atomic batches of entries), and yield the bytes and the checksum of each group.

    The first group deletes all earlier entries, so the segment must get its final name only after the last group is durable. Only
    the last group is smaller than `COPY_GROUP_BYTES`, which is how `is_complete_copy` recognizes the end.
    """
    sequence, chain, first = header.first_group, header.chain, header.first_index
    ends, size = [], 0
    for end, (command, _, _) in enumerate(entries, 1):
        size += RECORD_HEADER_BYTES + len(command)
        if size >= COPY_GROUP_BYTES:
            ends.append(end)
            size = 0
    for start, end in pairwise([0, *ends, len(entries)]):
        keep_to = max(first - 1, 0) + start
        group = GroupHeader(sequence, first, keep_to, commit_index, reset=start == 0)
        data, chain = encode_group(group, entries[start:end], chain, directory_id)
        yield data, chain
        sequence += 1


def begins_with_reset(start: bytes, directory_id: bytes) -> bool:
    """Return whether the segment that begins with the bytes `start` discards all earlier entries. Only a header is checked."""
    fields = _parse_group_header(start, GROUPS_OFFSET, directory_id)
    return fields is not None and fields[1] == _FLAG_RESET


def is_complete_copy(segment: Segment) -> bool:
    """Return whether `segment`, a copy of the log from `encode_log_copy`, was written to its end."""
    return any(
        sum(RECORD_HEADER_BYTES + len(command) for command, _, _ in entries) < COPY_GROUP_BYTES
        for _, entries in segment.groups
    )


def decode_segment(data: bytes, header: SegmentHeader, directory_id: bytes) -> Segment:
    """Decode a segment's groups up to the first invalid one, reporting damage instead of raising."""
    groups: list[tuple[GroupHeader, list[Entry]]] = []
    last = offset = GROUPS_OFFSET
    sequence, chain = header.first_group, header.chain
    damage = None
    while True:
        found = _decode_group(data, offset, sequence, chain, directory_id)
        if isinstance(found, SegmentDamage):
            damage = found
            break
        last = offset
        group, entries, offset, chain = found
        groups.append((group, entries))
        sequence += 1
    if data.count(0, offset) == len(data) - offset:
        damage = None  # space that was reserved and never used
    return Segment(groups, last, offset, sequence, chain, damage)


def is_partly_written(data: bytes, offset: int, directory_id: bytes) -> bool:
    """Return whether the invalid group at `offset` has zeroed parts, as an interrupted write leaves."""
    fields = _parse_group_header(data, offset, directory_id)
    body_bytes = 0 if fields is None else fields[7]
    written = len(data.rstrip(b"\0"))
    if data[offset] == 0 or written < offset + GROUP_HEADER_BYTES + body_bytes:
        return True  # the start or the end is missing
    starts = [offset, *range(offset - offset % SECTOR_BYTES + SECTOR_BYTES, written, SECTOR_BYTES)]
    ends = [*starts[1:], written]
    return any(
        data.count(0, start, end) == end - start for start, end in zip(starts, ends, strict=True)
    )


def find_next_group(data: bytes, offset: int, sequence: int, directory_id: bytes) -> int | None:
    """Return the offset of the next valid group header numbered above `sequence`, or None."""
    while (offset := data.find(GROUP_MAGIC, offset)) >= 0:
        fields = _parse_group_header(data, offset, directory_id)
        if fields is not None and fields[3] > sequence:
            return offset
        offset += 1
    return None


def _parse_group_header(data: bytes, offset: int, directory_id: bytes) -> tuple[int, ...] | None:
    """Return the fields of the group header at `offset`, checksum last, or None if it is invalid."""
    end = offset + _GROUP_HEADER.size
    if len(data) < end + _CRC.size or not data.startswith(GROUP_MAGIC, offset):
        return None
    (crc,) = _CRC.unpack_from(data, end)
    if crc != crc32c(data[offset:end], crc32c(directory_id)):
        return None
    return (*_GROUP_HEADER.unpack_from(data, offset), crc)


def _decode_group(
    data: bytes, offset: int, sequence: int, chain: int, directory_id: bytes
) -> tuple[GroupHeader, list[Entry], int, int] | SegmentDamage:
    """Decode the group at `offset` into header, entries, end offset and checksum, or return the damage."""
    fields = _parse_group_header(data, offset, directory_id)
    if fields is None:
        return SegmentDamage(
            offset,
            "the header of a record group is missing, or its checksum is wrong",
            may_be_torn=True,
        )
    _, flags, count, number, first_index, keep_to, commit_index, body_bytes, before, crc = fields
    if number != sequence or before != chain or flags > _FLAG_RESET:
        problem = (
            f"record group {number} is out of sequence (expected group {sequence}) or from another copy of the "
            "journal"
        )
        return SegmentDamage(offset, problem, may_be_torn=False)
    header = GroupHeader(number, first_index, keep_to, commit_index, bool(flags & _FLAG_RESET))
    position = offset + GROUP_HEADER_BYTES
    end = position + body_bytes
    if end > len(data):
        return SegmentDamage(
            offset, f"record group {number} extends past the end of the file", may_be_torn=True
        )
    view = memoryview(data)
    entries: list[Entry] = []
    for index in range(keep_to + 1, keep_to + 1 + count):
        payload = position + RECORD_HEADER_BYTES
        if payload > end:
            return SegmentDamage(position, f"log entry {index} is truncated", may_be_torn=True)
        expected, length, at, term = _RECORD_WITH_CRC.unpack_from(data, position)
        after = payload + length
        if after > end:
            return SegmentDamage(
                position, f"log entry {index} has an invalid length", may_be_torn=True
            )
        crc = crc32c(view[position + _CRC.size : after], crc)
        if crc != expected:
            return SegmentDamage(
                position, f"the checksum of entry {index} is wrong", may_be_torn=True
            )
        if at != index:
            return SegmentDamage(
                position,
                f"found log entry {at} where entry {index} was expected",
                may_be_torn=False,
            )
        entries.append((data[payload:after], index, term))
        position = after
    if position != end:
        return SegmentDamage(
            position, f"record group {number} has extra bytes after its entries", may_be_torn=False
        )
    return header, entries, end, crc


def name_segment(number: int) -> str:
    """Return the file name of a segment."""
    return f"{NAME_PREFIX}{number:08d}{NAME_SUFFIX}"


def parse_segment_number(name: str) -> int:
    """Return the segment number in a file name, or 0 if the file is not a segment."""
    digits = name.removeprefix(NAME_PREFIX).removesuffix(NAME_SUFFIX)
    is_number = digits.isascii() and digits.isdigit()
    return int(digits) if is_number and name == name_segment(int(digits)) else 0
