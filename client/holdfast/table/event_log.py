"""The bounded, hash-chained log of lock events, which can be verified without the cluster.

Invariant: records are only appended, and numbered 1, 2, 3, ... (`revision`). Full blocks are packed to bytes, and the hash of
each block includes that of the block before. So a record that is changed, removed or inserted changes every later hash. At a
limit the oldest blocks are dropped, and requests for them get an error that says so. Records contain the wall time for people
to read; nothing compares it.

    hash of a block = BLAKE2b-256(hash of the block before || its first revision, 8 bytes big-endian || its records in msgpack)

History reads it, and watches follow it. This module does not know sessions or locks.
"""

from __future__ import annotations

import hashlib
from bisect import bisect_right
from typing import Any, Final, Literal, NamedTuple

from holdfast.table.limits import EVENT_BLOCK_KEYS, EVENT_BLOCK_RECORDS
from holdfast.table.packing import pack, unpack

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


class NoLongerKept(LookupError):
    """The requested events were dropped from the event log; re-read the current state and continue from there."""


class EventLog:
    """An append-only log of lock events, stored as sealed, hash-chained blocks plus one open block."""

    __slots__ = (
        "before",
        "blocks",
        "blocks_max",
        "bytes_max",
        "open",
        "open_first",
        "open_keys",
        "size",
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
        """Append an event, and seal the open block if it is full.

        `record` has the fields of a `EventRecord` without the revision and trailing Nones. `keys` is its number of keys.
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
        drop = 0
        while drop < len(self.blocks) and (
            len(self.blocks) - drop > self.blocks_max or self.size > self.bytes_max
        ):
            self.size -= len(self.blocks[drop].packed)
            self.before = self.blocks[drop].hash
            drop += 1
        del self.blocks[:drop]

    def reset_to_revision(self, first: int) -> None:
        """Drop all events and continue at revision `first`, keeping the hash chain.

        Watches of earlier revisions get an error.
        """
        if self.open:
            self._seal_block()
        self.before = self.head
        self.blocks, self.size = [], 0
        self.open_first = first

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
        return self.search_key_events(key, after, len(self.blocks))[0]

    def search_key_events(
        self, key: str, after: int, blocks_max: int
    ) -> tuple[list[EventRecord], int]:
        """Return the events of `key` from at most `blocks_max` matching blocks, and the last revision searched."""
        needle = pack(key)
        found: list[EventRecord] = []
        for block in self.blocks[self.block_index_of_revision(after + 1) :]:
            if needle not in block.packed:
                continue
            if blocks_max == 0:
                return found, max(after, block.first - 1)
            blocks_max -= 1
            found += [
                each for each in decode_block(block) if each.revision > after and key in each.keys
            ]
        for revision, raw in enumerate(self.open, self.open_first):
            if revision > after and key in raw[4]:
                found.append(_build_record(revision, raw))
        return found, max(after, self.last_revision)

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


def _build_record(revision: int, raw: Any) -> EventRecord:
    kind, cluster_ms, wall_ms, token, keys, *rest = raw
    return EventRecord(revision, kind, cluster_ms, wall_ms, token, tuple(keys), *rest)
