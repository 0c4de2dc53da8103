"""The keys and values of the `history` database.

Events are numbered by revision and stored in immutable (sealed) blocks. Blocks are grouped into segments, which are the unit of
indexing and pruning. Every key begins with its segment's first revision, so keys rise with time: RocksDB rarely has to merge files,
and pruning is one range deletion.

    segment, "b", number    a sealed block, with the hash that it follows
    segment, "i", bucket    part of the key index: sorted 32-bit entries, each 22 bits of a key's hash and a block number
    segment, "t"            the time index: the revisions and the range of wall times of each block
    last revision + 1       the catalog, which describes all segments

Reading one lock's history therefore costs one read per segment, plus one per block with its events. A hash collision only costs an
extra block read. The file `CATALOG_FILE` has a copy of the catalog, which is used to rebuild a damaged database.
"""

from __future__ import annotations

import struct
import sys
import zlib
from array import array
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from holdfast.table.event_log import GENESIS_HASH, SealedEventBlock
from holdfast.wire import EventGap
from holdfast_coordinator.record_store.database import StoreDamaged

if TYPE_CHECKING:
    from holdfast_coordinator.record_store.database import Database

BLOCK_NUMBER_BITS: Final = 10
BLOCK_NUMBER_MASK: Final = (1 << BLOCK_NUMBER_BITS) - 1
FINGERPRINT_MASK: Final = 0xFFFF_FFFF ^ BLOCK_NUMBER_MASK
"""The bits of a key's hash that an index entry contains. The lowest bits select the bucket."""

BUCKETS: Final = 256
"""Index buckets per segment. A bucket of a full segment has about 4 KiB."""

hash_packed_key: Final = zlib.crc32
"""The stable 32-bit hash of a key's msgpack encoding."""

TIME_ENTRY: Final = struct.Struct(">QQqq")
"""The encoding of a `BlockSpan`."""

CATALOG_FILE: Final = "CATALOG"
REVISION_BYTES: Final = 8

_BLOCK_HEADER: Final = struct.Struct(">QI32s32s")
AFTER_ALL_KEYS: Final = b"\xff" * 9


class BlockSpan(NamedTuple):
    """An entry of the time index. Wall times may go backwards, so the range is not that of the first and last event."""

    first: int
    last: int
    earliest_wall_ms: int
    latest_wall_ms: int


class Segment(msgspec.Struct, array_like=True, gc=False):
    """The catalog's description of a run of blocks. Only the newest segment still grows."""

    first: int
    first_cluster_ms: int
    first_wall_ms: int
    earliest_wall_ms: int
    latest_wall_ms: int
    last: int = 0
    last_cluster_ms: int = 0
    last_wall_ms: int = 0
    blocks: int = 0
    size_bytes: int = 0
    """The total size of the segment's values, which a salvage checks to detect missing or outdated values."""


class Catalog(msgspec.Struct):
    """The segments of an archive, oldest first, and what must outlast their pruning."""

    segments: list[Segment] = []
    last_revision: int = 0
    head: bytes = GENESIS_HASH
    chain_first_revision: int = 0
    """The first revision after the newest missing link of the hash chain."""
    evicted_wall_ms: int | None = None
    """The wall time of the newest event that the size budget removed, until that time leaves the retention."""
    gaps: list[EventGap] = []
    """The ranges of events lost to damage. The stores of the first releases lack this and later fields."""
    export_first_revision: int | None = None
    """The first revision after the newest break in the hash chain that `gaps` does not list; None means `chain_first_revision`."""
    salvaged_index: int = 0
    """The log index of the last generation whose history was salvaged. Damage that a node found in that generation is repaired."""

    @property
    def first_expected_revision(self) -> int:
        """The revision of the oldest event that is either archived or recorded as lost in `gaps`."""
        return min([self.first_revision, *(gap.first_revision for gap in self.gaps[:1])])

    @property
    def first_exportable_revision(self) -> int:
        """The first revision from which the history is complete, apart from the losses recorded in `gaps`."""
        first = self.export_first_revision
        return self.chain_first_revision if first is None else first

    @property
    def first_revision(self) -> int:
        """The revision of the oldest archived event, or `last_revision + 1` if there is none."""
        return self.segments[0].first if self.segments else self.last_revision + 1


_decode_catalog: Final = msgspec.msgpack.Decoder(Catalog).decode


def read_catalog(database: Database) -> Catalog:
    """Read the event history's table of contents, which is empty in a new database, or raise `StoreDamaged`."""
    found = database.last_before(AFTER_ALL_KEYS)
    if found is not None and len(found[0]) != REVISION_BYTES:
        raise StoreDamaged(f"{database.path} has no catalog")
    return Catalog() if found is None else decode_catalog(found[1])


def decode_catalog(value: bytes) -> Catalog:
    """Decode the event history's table of contents from `value`, or raise `StoreDamaged`."""
    try:
        return _decode_catalog(value)
    except msgspec.DecodeError as error:
        raise StoreDamaged(f"the catalog of the history is malformed: {error}") from error


def encode_revision(revision: int) -> bytes:
    """Return the prefix of the keys of the segment that begins at `revision`."""
    return revision.to_bytes(REVISION_BYTES, "big")


def build_catalog_key(catalog: Catalog) -> bytes:
    """Return the key of the catalog, which is above those of its segments."""
    return encode_revision(catalog.last_revision + 1)


def build_block_key(segment: Segment, number: int) -> bytes:
    """Return the key of a segment's block."""
    return encode_revision(segment.first) + b"b" + number.to_bytes(2, "big")


def build_bucket_key(segment: Segment, bucket: int) -> bytes:
    """Return the key of a bucket of a segment's key index."""
    return encode_revision(segment.first) + b"i" + bucket.to_bytes(1, "big")


def build_time_index_key(segment: Segment) -> bytes:
    """Return the key of a segment's time index."""
    return encode_revision(segment.first) + b"t"


def encode_block(before: bytes, block: SealedEventBlock) -> bytes:
    """Encode a sealed block and the hash that it follows."""
    return _BLOCK_HEADER.pack(block.first, block.length, before, block.hash) + block.packed


def decode_stored_block(value: bytes) -> tuple[bytes, SealedEventBlock]:
    """Decode the result of `encode_block`."""
    first, length, before, digest = _BLOCK_HEADER.unpack_from(value)
    return before, SealedEventBlock(first, length, value[_BLOCK_HEADER.size :], digest)


def encode_bucket(entries: list[int]) -> bytes:
    """Encode index entries, sorted, as little-endian 32-bit numbers."""
    numbers = array("I", sorted(entries))
    if sys.byteorder == "big":
        numbers.byteswap()
    return numbers.tobytes()


def decode_bucket(value: bytes | None) -> array[int]:
    """Decode the sorted entries of a bucket. An empty bucket is not stored."""
    numbers = array("I", value or b"")
    if sys.byteorder == "big":
        numbers.byteswap()
    return numbers


def decode_block_span(time_index: bytes, number: int) -> BlockSpan:
    """Decode one entry of a segment's time index."""
    return BlockSpan(*TIME_ENTRY.unpack_from(time_index, number * TIME_ENTRY.size))
