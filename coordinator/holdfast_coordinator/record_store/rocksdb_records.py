"""The lock table's `RecordStore` in two RocksDB databases.

    records   key in UTF-8                                    the record, as `holdfast.table.formats.record_store` encodes it
    order     kind, position (8 bytes, big-endian), key       token, size of the result and checksum, in msgpack
              0xff                                            applied index, number of changes, first key of each kind

`order` lists the records of each kind in sequence. Deletions leave tombstones at the start of each list until RocksDB compacts
them, so the entry 0xff stores the first live key of each kind, where readers start.
"""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING, Final

import msgspec

from holdfast.table.formats import record_store
from holdfast.table.formats.record_store import RECORD_KINDS, RecordSummary
from holdfast_coordinator.record_store.database import Database, StoreDamaged

if TYPE_CHECKING:
    from collections.abc import Sequence

_ORDER_PREFIX: Final = struct.Struct(">BQ")
_HEADER_KEY: Final = b"\xff"


class _Header(msgspec.Struct, array_like=True):
    applied_index: int = 0
    writes: int = 0
    first_keys: list[bytes] = msgspec.field(
        default_factory=lambda: [bytes((kind,)) for kind in RECORD_KINDS]
    )


class RocksRecordStore:
    """The done records and unclean ends as of one log entry. Reads raise `StoreDamaged`."""

    def __init__(self, records: Database, order: Database, *, is_new: bool = False) -> None:
        self._records = records
        self._order = order
        packed = order.get(_HEADER_KEY)
        if packed is None and not is_new:
            raise StoreDamaged(f"{order.path} does not say which log entry it includes")
        self._header = _Header() if packed is None else msgspec.msgpack.decode(packed, type=_Header)

    @property
    def applied_index(self) -> int:
        """The index of the last log entry whose changes this store includes."""
        return self._header.applied_index

    @property
    def writes(self) -> int:
        """The number of record changes, since the cluster was created, that this store includes."""
        return self._header.writes

    def get(self, key: str) -> bytes | None:
        """Return the record of a key, or None."""
        return self._records.get(_encode_key(key))

    def scan(self, start: str, count: int) -> list[tuple[str, bytes]]:
        """Return up to `count` keys from `start` on, in order, with their records."""
        return [(key.decode(), data) for key, data in self._records.scan(_encode_key(start), count)]

    def scan_index(self, kind: int, start: tuple[int, str], count: int) -> list[RecordSummary]:
        """Return up to `count` index entries of one kind, in order, from the position and key `start` on."""
        first = max(_encode_order_key(kind, *start), self._header.first_keys[kind])
        return [
            RecordSummary(
                _ORDER_PREFIX.unpack_from(key)[1],
                key[_ORDER_PREFIX.size :].decode(),
                *msgspec.msgpack.decode(value),
            )
            for key, value in self._order.scan(first, count)
            if key[0] == kind and len(key) > 1
        ]

    def write(
        self, changes: Sequence[tuple[str, bytes | None]], *, writes: int, applied_index: int
    ) -> None:
        """Store the changes up to log entry `applied_index`, in which None deletes a record. The databases must be writable."""
        # The key that ends each kind stops a scan before the deleted entries of the next.
        order: dict[bytes, bytes | None] = {bytes((kind + 1,)): b"" for kind in RECORD_KINDS}
        for key, data in changes:
            if (before := self.get(key)) is not None:
                order[_build_order_entry(key, before)[0]] = None
            if data is not None:
                order_key, order[order_key] = _build_order_entry(key, data)
        self._records.write((key.encode(), data) for key, data in changes)
        entries = sorted(order.items())
        self._order.write(entries)
        first_keys = [self._find_first_key(kind, entries) for kind in RECORD_KINDS]
        self._header = _Header(applied_index, writes, first_keys)
        self._order.write([(_HEADER_KEY, msgspec.msgpack.encode(self._header))])

    def _find_first_key(self, kind: int, written: list[tuple[bytes, bytes | None]]) -> bytes:
        """Return the first index entry of a kind, or the key that ends the kind."""
        start = max(self._header.first_keys[kind], _encode_order_key(kind, 0, ""))
        added = next((key for key, value in written if value and key[0] == kind), start)
        return self._order.scan(min(start, added), 1)[0][0]


def _encode_key(key: str) -> bytes:
    return key.encode("utf-8", "surrogatepass")  # a query may name a key that cannot exist


def _encode_order_key(kind: int, position: int, key: str) -> bytes:
    return _ORDER_PREFIX.pack(kind, position) + key.encode()


def _build_order_entry(key: str, data: bytes) -> tuple[bytes, bytes]:
    position, _, *summary = record_store.summarize_record(key, data)
    kind = record_store.read_record_kind(data)
    return _encode_order_key(kind, position, key), msgspec.msgpack.encode(summary)
