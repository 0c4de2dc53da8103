"""A `RecordStore` in a dictionary, which stands in for the one on disk."""

from __future__ import annotations

from dataclasses import dataclass

from holdfast.table.record_store import RecordSummary, read_record_kind, summarize_record
from holdfast.table.stored_records import StoredRecords


@dataclass(frozen=True)
class MemoryRecordStore:
    """One generation of a table's records."""

    writes: int
    records: dict[str, bytes]

    @classmethod
    def build(cls, table: StoredRecords) -> MemoryRecordStore:
        """Apply the changes of a table to a copy of its store."""
        before = table.store.records if isinstance(table.store, cls) else {}
        merged = before | dict(table.sorted_changes())
        return cls(table.writes, {key: data for key, data in merged.items() if data is not None})

    def get(self, key: str) -> bytes | None:
        """Return the record of a key, or None."""
        return self.records.get(key)

    def scan(self, start: str, count: int) -> list[tuple[str, bytes]]:
        """Return the first `count` records from the key `start` on."""
        return sorted(each for each in self.records.items() if each[0] >= start)[:count]

    def scan_index(self, kind: int, start: tuple[int, str], count: int) -> list[RecordSummary]:
        """Return the first `count` index entries of one kind from `start` on."""
        of_kind = (each for each in self.records.items() if read_record_kind(each[1]) == kind)
        entries = sorted(summarize_record(key, data) for key, data in of_kind)
        return [each for each in entries if each[:2] >= start][:count]
