"""An in-memory `RecordStore`, which stands in for a node's RocksDB record store."""

from __future__ import annotations

from dataclasses import dataclass

from holdfast.table.formats.record_store import RecordSummary, read_record_kind, summarize_record
from holdfast.table.formats.stored_records import StoredRecords


@dataclass(frozen=True)
class MemoryRecordStore:
    """An immutable, in-memory copy of the lock table's stored records at one point in time. It replaces the RocksDB store."""

    writes: int
    records: dict[str, bytes]

    @classmethod
    def build(cls, table: StoredRecords) -> MemoryRecordStore:
        """Return a new store with the records of `table`'s current store, plus the changes that `table` has not yet written."""
        before = table.store.records if isinstance(table.store, cls) else {}
        merged = before | dict(table.sorted_changes())
        return cls(table.writes, {key: data for key, data in merged.items() if data is not None})

    def get(self, key: str) -> bytes | None:
        """Return the record of a key, or None."""
        return self.records.get(key)

    def scan(self, start: str, count: int) -> list[tuple[str, bytes]]:
        """Return up to `count` (key, record) pairs in key order, starting at the first key at or after `start`."""
        return sorted(each for each in self.records.items() if each[0] >= start)[:count]

    def scan_index(self, kind: int, start: tuple[int, str], count: int) -> list[RecordSummary]:
        """Return up to `count` sorted summaries of the records of one `kind`, starting at the first summary at or after `start`."""
        of_kind = (each for each in self.records.items() if read_record_kind(each[1]) == kind)
        entries = sorted(summarize_record(key, data) for key, data in of_kind)
        return [each for each in entries if each[:2] >= start][:count]
