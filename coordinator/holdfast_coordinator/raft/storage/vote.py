"""Durable storage of a node's current Raft term and vote.

The file has two slots. A write updates and syncs slot 0, then slot 1, and only then may the node act on it. Damage to
one slot therefore cannot bring back an older vote, as it could with alternating slots:

    time 0   slot 0 holds term 6; the vote of term 7 is synced to slot 1 only
    time 1   the candidate counts the vote
    time 2   slot 1 is corrupted; after a restart the node reads slot 0 and votes in term 7 again

If one slot is unreadable at startup, the other is at least as new as any state acted on: either the write had not
returned, or both slots were equal before the damage. If both are unreadable, the node does not start.
"""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING, NamedTuple, cast

from crc32c import crc32c

from holdfast_coordinator.raft.errors import REPLACEMENT_ADVICE, JournalError
from holdfast_coordinator.raft.storage.disk import Directory, File, replace_file

if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Self

VOTE_FILE = "vote"
FORMAT_VERSION = 1
MAGIC = b"HFVOTE\0\0"
SLOT_BYTES = 512  # one sector, although atomic sector writes are not relied on
SLOT_OFFSETS = (0, 4096)  # separate pages, so that one torn page cannot damage both
VOTE_BYTES_MAX = 256  # a node's name is far shorter

_SLOT = struct.Struct("<8sIQQQQi")
_CRC = struct.Struct("<I")
_NO_VOTE = -1
_RECOVERY_ADVICE = (
    "Without a valid vote file this node could vote twice in one term, so it does not start. Restore the "
    "file from a copy of this node's disk made after it last ran. Or, " + REPLACEMENT_ADVICE
)


class _VoteRecord(NamedTuple):
    generation: int
    term: int
    vote: str | None
    segment: int
    group: int


class VoteFile:
    """The open file that stores the Raft term and vote; unusable after a failed `write`."""

    def __init__(self, file: File, directory_id: bytes) -> None:
        self._file = file
        self._directory_id = directory_id
        self._state = _VoteRecord(0, 0, None, 0, 0)

    @classmethod
    def create(cls, files: Directory, directory_id: bytes) -> None:
        """Create the vote file of a new node, with term 0 and no vote."""
        replace_file(files, VOTE_FILE, _encode_file(_VoteRecord(1, 0, None, 0, 0), directory_id))

    @classmethod
    def open(cls, files: Directory, directory_id: bytes) -> Self:
        """Open and validate the vote file.

        Raises:
            JournalError: Both slots are unreadable, or they contradict each other.
            OSError: The file cannot be read or written.
        """
        file = files.open(VOTE_FILE)
        opened = cls(file, directory_id)
        try:
            opened._load(str(files.path / VOTE_FILE))
        except BaseException:
            file.close()
            raise
        return opened

    @property
    def term(self) -> int:
        """The stored Raft term."""
        return self._state.term

    @property
    def voted_for(self) -> str | None:
        """The node voted for in the stored term, or None."""
        return self._state.vote

    @property
    def last_segment(self) -> int:
        """The newest journal segment's number when the vote was written, used to detect lost segments."""
        return self._state.segment

    @property
    def last_group(self) -> int:
        """The number of a record group synced before the vote was written, used to detect lost records."""
        return self._state.group

    def write(
        self,
        term: int,
        vote: str | None,
        *,
        segment: int,
        group: int,
        on_synced: Callable[[], None] = lambda: None,
    ) -> None:
        """Write the term and vote durably to both of the file's slots, syncing after each."""
        self._state = _VoteRecord(self._state.generation + 1, term, vote, segment, group)
        for offset in SLOT_OFFSETS:
            self._write_slot(offset)
            on_synced()

    @property
    def file(self) -> File:
        """The open vote file."""
        return self._file

    def is_intact(self, data: bytes) -> bool:
        """Return whether `data`, read from the vote file, holds both redundant copies of the current term and vote."""
        slot = _encode_slot(self._state, self._directory_id)
        return all(data.startswith(slot, offset) for offset in SLOT_OFFSETS)

    def encode(self) -> bytes:
        """Return the contents of a new file with the current term and vote."""
        return _encode_file(self._state, self._directory_id)

    def reopen(self, files: Directory) -> None:
        """Open the vote file again after it was replaced on disk, so that later writes go to the new file."""
        old, self._file = self._file, files.open(VOTE_FILE)
        old.close()

    def close(self) -> None:
        """Close the vote file."""
        self._file.close()

    def _write_slot(self, offset: int) -> None:
        self._file.write(offset, _encode_slot(self._state, self._directory_id))
        self._file.sync()

    def _load(self, where: str) -> None:
        slots = [
            _decode_slot(self._file.read(offset, SLOT_BYTES), self._directory_id)
            for offset in SLOT_OFFSETS
        ]
        first, second = slots
        if isinstance(first, str) and isinstance(second, str):
            raise JournalError(
                f"{where}: both slots are unreadable (offset {SLOT_OFFSETS[0]}: {first}; "
                f"offset {SLOT_OFFSETS[1]}: {second}). {_RECOVERY_ADVICE}"
            )
        if isinstance(first, _VoteRecord) and isinstance(second, _VoteRecord):
            ahead = first.generation - second.generation
            if ahead not in (0, 1) or (ahead == 0 and first != second):
                raise JournalError(
                    f"{where} is corrupt: the slots at offsets {SLOT_OFFSETS[0]} and {SLOT_OFFSETS[1]} hold generations "
                    f"{first.generation} and {second.generation}, which no crash can explain. {_RECOVERY_ADVICE}"
                )
        self._state = first if isinstance(first, _VoteRecord) else cast("_VoteRecord", second)
        # Rewrite both slots, because the data may exist only in the page cache: still dirty after a kill, or wrongly
        # marked clean after a failed sync. The slot just read must be durable before the other changes, and both before
        # the node acts.
        for offset in SLOT_OFFSETS if first == self._state else reversed(SLOT_OFFSETS):
            self._write_slot(offset)


def _encode_file(state: _VoteRecord, directory_id: bytes) -> bytes:
    slot = _encode_slot(state, directory_id)
    return slot.ljust(SLOT_OFFSETS[1], b"\0") + slot


def _encode_slot(state: _VoteRecord, directory_id: bytes) -> bytes:
    name = b"" if state.vote is None else state.vote.encode()
    if len(name) > VOTE_BYTES_MAX:
        raise ValueError(f"the node name has {len(name)} bytes; use at most {VOTE_BYTES_MAX} bytes")
    length = _NO_VOTE if state.vote is None else len(name)
    numbers = state.generation, state.term, state.segment, state.group, length
    body = _SLOT.pack(MAGIC, FORMAT_VERSION, *numbers) + name
    body = body.ljust(SLOT_BYTES - _CRC.size, b"\0")
    return body + _CRC.pack(crc32c(body, crc32c(directory_id)))


def _decode_slot(slot: bytes, directory_id: bytes) -> _VoteRecord | str:
    """Decode one slot of the vote file, or return a description of its damage."""
    if len(slot) < SLOT_BYTES:
        return f"truncated to {len(slot)} of {SLOT_BYTES} bytes"
    magic, version, generation, term, segment, group, length = _SLOT.unpack_from(slot)
    if magic != MAGIC:
        return "wrong magic number"
    if version != FORMAT_VERSION:
        return f"unsupported format version {version} (expected {FORMAT_VERSION})"
    body = slot[: -_CRC.size]
    if _CRC.unpack_from(slot, len(body))[0] != crc32c(body, crc32c(directory_id)):
        return "wrong checksum, or from another data directory"
    name = slot[_SLOT.size : _SLOT.size + max(length, 0)]
    return _VoteRecord(
        generation, term, None if length == _NO_VOTE else name.decode(), segment, group
    )
