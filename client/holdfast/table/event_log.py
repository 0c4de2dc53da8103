"""The bounded, hash-chained log of lock events, which can be verified without the cluster.

Invariant: records are only appended, and numbered 1, 2, 3, ... (`revision`). Full blocks are packed to bytes, and the hash of
each block includes that of the block before. So a record that is changed, removed or inserted changes every later hash. At a
limit the oldest blocks are dropped, and requests for them get an error that says so. Records contain the wall time for people
to read; nothing compares it.

    hash of a block = BLAKE2b-256(hash of the block before || its first revision, 8 bytes big-endian || its records in msgpack)

The blocks within the limits are replicated state, and watches follow them. History reaches further back on a node with an
`EventArchive`: there, dropped blocks stay in `unarchived` until the archive has them. Neither affects an outcome or a snapshot.
This module does not know sessions or locks.
"""

from __future__ import annotations

import hashlib
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from typing import Any, Final, Literal, NamedTuple, Protocol

import msgspec

from holdfast.table.formats.packing import pack, unpack
from holdfast.table.limits.definitions import EVENT_BLOCK_KEYS, EVENT_BLOCK_RECORDS
from holdfast.wire import EventGap

Kind = Literal["granted", "ended", "resolved", "forgotten"]

GENESIS_HASH: Final = bytes(32)
"""The all-zero hash that precedes the first block of the hash chain."""

RawRecord = tuple[Any, ...]


class EventRecord(NamedTuple):
    """One lock event in the event log.

    The kinds are `granted` (a hold began), `ended` (a hold ended), `resolved` (an operator resolved a closed key) and
    `forgotten` (a stored result expired). Durations are in cluster time. Fields that do not apply to the kind are None.
    """

    revision: int
    kind: Kind
    cluster_ms: int
    wall_ms: int
    token: int
    keys: tuple[str, ...]
    owner: str | None = None
    context: str | None = None
    mode: str | None = None
    limit: int | None = None
    waited_ms: int | None = None
    held_ms: int | None = None
    ended: str | None = None
    operator: str | None = None
    reason: str | None = None


class SealedEventBlock(NamedTuple):
    """A sealed run of `length` event records from revision `first`, with the hash that chains it to the previous block."""

    first: int
    length: int
    packed: bytes
    hash: bytes

    @property
    def last(self) -> int:
        """The revision of the block's last event."""
        return self.first + self.length - 1


class EventHead(msgspec.Struct, array_like=True, gc=False):
    """The leading fields of an event, which indexes need. The keys stay in their msgpack encoding."""

    kind: msgspec.Raw
    cluster_ms: int
    wall_ms: int
    token: int
    keys: list[msgspec.Raw]


_decode_heads: Final = msgspec.msgpack.Decoder(list[EventHead]).decode


class EventQuery(NamedTuple):
    """A search for the events of `key` from revision `first` to `last`, within an inclusive range of Unix milliseconds."""

    key: str
    first: int
    last: int
    from_ms: int | None = None
    to_ms: int | None = None
    newest_first: bool = False

    def overlaps_gap(self, gap: EventGap) -> bool:
        """Return whether an event that was lost in `gap` may have matched this query."""
        is_in_range = self.first <= gap.last_revision and gap.first_revision <= self.last
        return is_in_range and self.overlaps_time(
            min(gap.from_wall_ms or 0, gap.to_wall_ms),
            max(gap.from_wall_ms or 0, gap.to_wall_ms),
        )

    def overlaps_time(self, earliest_ms: int, latest_ms: int) -> bool:
        """Return whether any wall time from `earliest_ms` to `latest_ms` is in the requested range."""
        is_early = self.from_ms is not None and latest_ms < self.from_ms
        return not is_early and (self.to_ms is None or earliest_ms <= self.to_ms)


class Probe(NamedTuple):
    """One step of a history search: the revisions `first` to `last` were examined, and only the events in `block` can match."""

    first: int
    last: int
    block: SealedEventBlock | None = None


class ArchiveDamaged(Exception):
    """The node's archive of lock events is damaged, and unreadable until the node repairs it. Ask another node, or retry."""


class EventArchive(Protocol):
    """An immutable, indexed copy of the event log's older blocks. Reading a damaged archive raises `ArchiveDamaged`.

    Revision numbers jump where the cluster was restored from a backup. A node replaces its archive after each snapshot and closes
    the old archive, so do not keep an archive or its iterators across an await.
    """

    @property
    def first_revision(self) -> int:
        """The revision of the oldest archived event, or `last_revision + 1` if there is none."""

    @property
    def last_revision(self) -> int:
        """The revision of the newest event that was ever archived, or 0."""

    @property
    def head(self) -> bytes:
        """The hash of the newest block that was ever archived."""

    @property
    def chain_first_revision(self) -> int:
        """The oldest revision from which all later blocks are present, apart from the known losses in `gaps`."""

    @property
    def gaps(self) -> Sequence[EventGap]:
        """The ranges of events that were lost to disk damage, oldest first. Ranges too old to be retained are omitted."""

    @property
    def damage(self) -> str | None:
        """A description of the damage that was detected in the archive and is not yet repaired, or None."""

    @property
    def oldest_wall_ms(self) -> int | None:
        """The wall time of the oldest archived event, or None if there is none."""

    @property
    def size_bytes(self) -> int:
        """The uncompressed size of the blocks and their index, which counts against the size budget."""

    @property
    def disk_cap_bytes(self) -> int:
        """The largest size budget that the disk allows. The effective budget is the lower of this and the configured one."""

    @property
    def is_cut_short(self) -> bool:
        """Whether the size budget has removed events that are still within the retention."""

    def probe_blocks(self, query: EventQuery) -> Iterator[Probe]:
        """Yield the blocks that may match `query`, in its order, with at most a few reads between two probes."""

    def read_block_from(self, revision: int) -> tuple[bytes, SealedEventBlock] | None:
        """Return `(previous block's hash, block)` for the first block that ends at or after `revision`, or None."""


class NoLongerKept(LookupError):
    """The requested events were dropped from the event log; re-read the current state and continue from there."""


class Horizon(NamedTuple):
    """The point from which a history is complete. `wall_ms` is None if there are no events."""

    revision: int
    wall_ms: int | None


class EventLog:
    """An append-only log of lock events, stored as sealed, hash-chained blocks plus one open block."""

    __slots__ = (
        "archive",
        "before",
        "blocks",
        "blocks_max",
        "bytes_max",
        "keeps_unarchived",
        "open",
        "open_first",
        "open_keys",
        "size",
        "unarchived",
        "unarchived_before",
        "unarchived_size",
    )

    def __init__(self, blocks_max: int, bytes_max: int) -> None:
        self.blocks_max = blocks_max
        self.bytes_max = bytes_max
        self.before = GENESIS_HASH  # the hash that the oldest kept block follows
        self.blocks: list[SealedEventBlock] = []
        self.size = 0
        self.open: list[RawRecord] = []
        self.open_first = 1
        self.open_keys = 0
        self.archive: EventArchive | None = None
        self.keeps_unarchived = False
        self.unarchived: list[SealedEventBlock] = []  # dropped from `blocks`, not yet in `archive`
        self.unarchived_before = GENESIS_HASH  # the hash that the oldest of them follows
        self.unarchived_size = 0

    @property
    def last_revision(self) -> int:
        """The revision of the newest event."""
        return self.open_first + len(self.open) - 1

    @property
    def first_revision(self) -> int:
        """The revision of the oldest retained event, or `last_revision + 1` if the log is empty."""
        return self.blocks[0].first if self.blocks else self.open_first

    @property
    def head(self) -> bytes:
        """The hash of the last full block."""
        return self.blocks[-1].hash if self.blocks else self.before

    def append(self, record: RawRecord, keys: int) -> None:
        """Append an event to the current block. If the block is then full, encode and hash the block.

        `record` has the fields of an `EventRecord` without the revision and trailing Nones. `keys` is its number of keys.
        """
        records = self.open
        records.append(record)
        self.open_keys = named = self.open_keys + keys
        if len(records) >= EVENT_BLOCK_RECORDS or named >= EVENT_BLOCK_KEYS:
            self._seal_block()

    def _seal_block(self) -> None:
        # Copy the bytes before retaining them: msgspec over-allocates its buffer by up to 50 %.
        packed = bytes(memoryview(pack(self.open)))
        block = SealedEventBlock(
            self.open_first,
            len(self.open),
            packed,
            compute_block_hash(self.head, self.open_first, packed),
        )
        self.blocks.append(block)
        self.size += len(packed)
        self.open_first += len(self.open)
        self.open, self.open_keys = [], 0
        while self.blocks and (len(self.blocks) > self.blocks_max or self.size > self.bytes_max):
            self._drop_oldest_block()

    def _drop_oldest_block(self) -> None:
        block = self.blocks.pop(0)
        archived = 0 if self.archive is None else self.archive.last_revision
        if self.keeps_unarchived and block.first > archived:
            if not self.unarchived:
                self.unarchived_before = self.before
            self.unarchived.append(block)
            self.unarchived_size += len(block.packed)
        self.size -= len(block.packed)
        self.before = block.hash

    def reset_to_revision(self, first: int) -> None:
        """Drop all events and continue at revision `first`, keeping the hash chain.

        Watches of earlier revisions get an error.
        """
        if self.open:
            self._seal_block()
        while self.blocks:
            self._drop_oldest_block()
        self.open_first = first

    # --- archiving ----------------------------------------------------------------------------------------------------

    def keep_unarchived(self) -> None:
        """Keep each block that is dropped from now on, until an attached archive has it."""
        self.keeps_unarchived = True

    def attach_archive(self, archive: EventArchive) -> None:
        """Switch to `archive`, and free the old in-memory event blocks that `archive` now contains."""
        self.archive = archive
        count = bisect_right(self.unarchived, archive.last_revision, key=lambda block: block.first)
        if count:
            self.unarchived_before = self.unarchived[count - 1].hash
            self.unarchived_size -= sum(len(each.packed) for each in self.unarchived[:count])
            del self.unarchived[:count]

    def copy_blocks_in_memory(self, after: int = 0) -> tuple[bytes, list[SealedEventBlock]]:
        """Return `(preceding hash, blocks)` for the full in-memory blocks that have events after revision `after`."""
        blocks = self.unarchived + self.blocks
        start = bisect_right(blocks, after, key=lambda block: block.last)
        if start:
            return blocks[start - 1].hash, blocks[start:]
        return self.unarchived_before if self.unarchived else self.before, blocks

    @property
    def first_revision_in_memory(self) -> int:
        """The revision of the oldest event that can be read without the archive."""
        return self.unarchived[0].first if self.unarchived else self.first_revision

    @property
    def gaps(self) -> Sequence[EventGap]:
        """The events that the archive has lost to damage, oldest first."""
        return () if self.archive is None else self.archive.gaps

    def find_horizon(self) -> Horizon:
        """Return the revision and wall time of the oldest event in the archive or in memory. The time is None without events."""
        archive, first = self.archive, self.first_revision_in_memory
        if archive and archive.oldest_wall_ms is not None and archive.first_revision < first:
            return Horizon(archive.first_revision, archive.oldest_wall_ms)
        if blocks := self.unarchived or self.blocks:
            return Horizon(first, decode_event_heads(blocks[0])[0].wall_ms)
        return Horizon(first, self.open[0][2] if self.open else None)

    # --- reading ------------------------------------------------------------------------------------------------------

    def read(self, after: int, limit: int) -> list[EventRecord]:
        """Return up to `limit` events after revision `after`, or raise `NoLongerKept` if some were dropped."""
        if after + 1 < self.first_revision:
            raise NoLongerKept(
                f"events were dropped; the oldest retained revision is {self.first_revision}"
            )
        found: list[EventRecord] = []
        for block in self.blocks[self.block_index_of_revision(after + 1) :]:
            found += decode_block(block)[max(0, after + 1 - block.first) :]
            if len(found) >= limit:
                return found[:limit]
        start = max(0, after + 1 - self.open_first)
        open_records = enumerate(
            self.open[start : start + limit - len(found)], self.open_first + start
        )
        return found + [_build_record(revision, raw) for revision, raw in open_records]

    def events_of_key(self, key: str, after: int) -> list[EventRecord]:
        """Return all retained events of `key` after revision `after`."""
        needle = pack(key)
        found: list[EventRecord] = []
        for block in self.blocks[self.block_index_of_revision(after + 1) :]:
            if needle in block.packed:
                found += [each for each in decode_key_events(block, key) if each.revision > after]
        for revision, raw in enumerate(self.open, self.open_first):
            if revision > after and key in raw[4]:
                found.append(_build_record(revision, raw))
        return found

    def block_index_of_revision(self, revision: int) -> int:
        """Return the index of the block that contains `revision`, or the number of sealed blocks if it is in the open block."""
        if revision >= self.open_first:
            return len(self.blocks)
        return max(0, bisect_right(self.blocks, revision, key=lambda block: block.first) - 1)


def compute_block_hash(before: bytes, first: int, packed: bytes) -> bytes:
    """Return the hash of a block, computed from the previous hash, its first revision and its encoded events."""
    return hashlib.blake2b(before + first.to_bytes(8, "big") + packed, digest_size=32).digest()


def decode_block(block: SealedEventBlock) -> list[EventRecord]:
    """Decode the event records of a sealed block."""
    return [
        _build_record(revision, raw)
        for revision, raw in enumerate(unpack(block.packed), block.first)
    ]


def decode_event_heads(block: SealedEventBlock) -> list[EventHead]:
    """Decode only the times and keys of a sealed block's events, which is several times as fast as `decode_block`."""
    return _decode_heads(block.packed)


def decode_key_events(block: SealedEventBlock, key: str) -> list[EventRecord]:
    """Decode the events of `key` in a sealed block."""
    return [
        _build_record(revision, raw)
        for revision, raw in enumerate(unpack(block.packed), block.first)
        if key in raw[4]
    ]


def _build_record(revision: int, raw: Any) -> EventRecord:
    kind, cluster_ms, wall_ms, token, keys, *rest = raw
    return EventRecord(revision, kind, cluster_ms, wall_ms, token, tuple(keys), *rest)
