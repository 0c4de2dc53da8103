"""The interface through which the lock table reads records that are not in memory, and the encoding of those records.

A key has at most one record: a done record, or the unclean end of its last hold. Each kind is also indexed by a position, in
which its records are dropped: the deadline of a done record, and the order of writing for an unclean end.
"""

from __future__ import annotations

import zlib
from typing import Final, NamedTuple, Protocol

import msgspec

from holdfast.table.entities import Closure
from holdfast.table.formats.packing import pack
from holdfast.table.outcomes import Previous

DONE: Final = 0
UNCLEAN_END: Final = 1
RECORD_KINDS: Final = (DONE, UNCLEAN_END)

_decode: Final = msgspec.msgpack.Decoder().decode


class RecordSummary(NamedTuple):
    """An index entry of the record store, with the fields needed to delete its record without reading the record."""

    position: int
    key: str
    token: int
    result_bytes: int
    checksum: int


class RecordStore(Protocol):
    """A read-only set of encoded records on a node's disk. A failed read raises an exception, and never returns partial data."""

    @property
    def writes(self) -> int:
        """The number of record changes, since the cluster was created, that this record store includes."""

    def get(self, key: str) -> bytes | None:
        """Return the record of a key, or None."""

    def scan(self, start: str, count: int) -> list[tuple[str, bytes]]:
        """Return up to `count` keys from `start` on, in order, with their records."""

    def scan_index(self, kind: int, start: tuple[int, str], count: int) -> list[RecordSummary]:
        """Return up to `count` index entries of one kind, in order, from the position and key `start` on."""


def encode_done_record(closure: Closure) -> bytes:
    """Encode a done record."""
    return _pack_exactly((DONE, closure.deadline_ms, closure.token, closure.result, closure.digest))


def encode_unclean_end(end: Previous, position: int) -> bytes:
    """Encode the unresolved unclean end of a hold."""
    fields = (end.token, end.ended, end.floor, end.failed, end.unclean)
    return _pack_exactly((UNCLEAN_END, position, *fields))


def decode_record(key: str, data: bytes) -> Closure | Previous:
    """Decode a done record or an unclean end."""
    kind, position, token, *more = _decode(data)
    if kind == DONE:
        return Closure(key, "done", token, "completed", position, *more)
    ended, floor, failed, unclean = more
    return Previous(token, ended, floor, False, failed, unclean)


def read_record_kind(data: bytes) -> int:
    """Return the kind of an encoded record, which follows the one-byte array header."""
    return data[1]


def summarize_record(key: str, data: bytes) -> RecordSummary:
    """Return the index entry of an encoded record."""
    kind, position, token, result, *_ = _decode(data)
    size = len(result.encode()) if kind == DONE else 0
    return RecordSummary(position, key, token, size, zlib.crc32(data, zlib.crc32(key.encode())))


def summarize_done_record(closure: Closure, data: bytes) -> RecordSummary:
    """Return the index entry of a done record whose encoding is `data`. Unlike `summarize_record`, this decodes nothing."""
    key, size = closure.key, len((closure.result or "").encode())
    checksum = zlib.crc32(data, zlib.crc32(key.encode()))
    return RecordSummary(closure.deadline_ms or 0, key, closure.token, size, checksum)


def _pack_exactly(fields: tuple[object, ...]) -> bytes:
    return bytes(memoryview(pack(fields)))  # msgspec over-allocates its buffer
