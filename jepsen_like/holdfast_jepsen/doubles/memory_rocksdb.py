"""A fake RocksDB on the in-memory disk, with the subset of the `rocksdict` API that Holdfast's record store uses.

The real RocksDB cannot be simulated: its files are not deterministic, and it cannot be made to lose unsynced data. As in RocksDB,
each flush adds an immutable, checksummed table file, and several files are merged into one. The fake never syncs; that is the
duty of the subprocess that writes snapshots.
"""

from __future__ import annotations

import zlib
from bisect import bisect_left, bisect_right
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final

import msgspec
import rocksdict

if TYPE_CHECKING:
    from holdfast_jepsen.doubles.memory_paths import MemoryPath, PathText

TABLE_FILES_MAX: Final = 3
_CHECKSUM_BYTES: Final = 4

_Table = list[tuple[bytes, bytes | None]]
_decode_table: Final = msgspec.msgpack.Decoder(_Table).decode


class RocksError(Exception):
    """A table file is corrupt or cannot be read."""


class WriteBatch:
    """A batch of puts, deletions and range deletions for the fake RocksDB.

    Each is stored in `writes` as (key, value or None for a deletion, end key of a range deletion or None).
    """

    def __init__(self, *, raw_mode: bool) -> None:
        assert raw_mode
        self.writes: list[tuple[bytes, bytes | None, bytes | None]] = []

    def put(self, key: bytes, value: bytes) -> None:
        """Store a value."""
        self.writes.append((key, value, None))

    def delete(self, key: bytes) -> None:
        """Delete a key."""
        self.writes.append((key, None, None))

    def delete_range(self, start: bytes, end: bytes) -> None:
        """Delete the keys from `start` up to but excluding `end`."""
        self.writes.append((start, None, end))


class Cursor:
    """An iterator over the fake RocksDB's keys in sorted order. The set of keys is fixed when the iterator is created."""

    def __init__(self, items: dict[bytes, bytes]) -> None:
        self._items = items
        self._keys = sorted(items)
        self._position = 0

    def seek(self, key: bytes) -> None:
        """Move to the first key at or after `key`."""
        self._position = bisect_left(self._keys, key)

    def seek_for_prev(self, key: bytes) -> None:
        """Move to the last key at or before `key`."""
        self._position = bisect_right(self._keys, key) - 1

    def valid(self) -> bool:
        """Return whether the cursor is at a key."""
        return 0 <= self._position < len(self._keys)

    def key(self) -> bytes:
        """Return the current key."""
        return self._keys[self._position]

    def value(self) -> bytes:
        """Return the current value."""
        return self._items[self.key()]

    def next(self) -> None:
        """Move to the next key."""
        self._position += 1

    def status(self) -> None:
        """Do nothing, because a failed read raises an exception when the cursor is created."""


class Rdict:
    """An open fake RocksDB database, held entirely in memory. It has no write-ahead log, so a crash loses all unflushed writes."""

    def __init__(self, path: PathText, options: Any, **more: Any) -> None:
        del options, more
        self._path = path.path
        if not self._path.exists():
            self._path.mkdir()
            (self._path / "MANIFEST").write_bytes(b"")
        self._files = self._path.glob("*.sst")
        self._items: dict[bytes, bytes] = {}
        for file in self._files:
            self._apply(_read_table(file))
        self._unflushed: dict[bytes, bytes | None] = {}

    @staticmethod
    def repair(path: PathText, options: Any) -> None:
        """Rebuild a fake database from the table files in a directory.

        An unreadable table file is emptied instead of removed, so that its file number is not reused.
        """
        del options
        for file in path.path.glob("*.sst"):
            try:
                _read_table(file)
            except RocksError:
                body = msgspec.msgpack.encode([])
                file.unlink()
                file.write_bytes(body + _checksum(body))
        (path.path / "MANIFEST").write_bytes(b"")

    def cancel_all_background(self, wait: bool) -> None:
        """Do nothing, because this fake database has no background work."""

    def _apply(self, table: _Table) -> None:
        for key, value in table:
            if value is None:
                self._items.pop(key, None)
            else:
                self._items[key] = value

    def key_may_exist(self, key: bytes) -> bool:
        """Imitate a Bloom filter: return True for every present key, and as a false positive for about half of the absent keys."""
        return key in self._items or zlib.crc32(key) % 2 == 0

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None."""
        self._path.disk.report_read(self._path.name)
        return self._items.get(key)

    def iter(self) -> Cursor:
        """Return a cursor over the database's current keys in sorted order."""
        self._path.disk.report_read(self._path.name)
        return Cursor(self._items)

    def write(self, batch: WriteBatch, options: Any) -> None:
        """Apply a batch of writes in memory, where they stay until `flush`. `options` is ignored."""
        del options
        for start, value, end in batch.writes:
            keys = [start] if end is None else [key for key in self._items if start <= key < end]
            table = [(key, value) for key in keys]
            self._apply(table)
            self._unflushed.update(table)

    def flush(self) -> None:
        """Write the unflushed changes to a new table file. At `TABLE_FILES_MAX` files, merge everything into one instead."""
        if not self._unflushed:
            return
        is_merged = len(self._files) >= TABLE_FILES_MAX
        body = msgspec.msgpack.encode(
            sorted((self._items if is_merged else self._unflushed).items())
        )
        number = int(self._files[-1].name.removesuffix(".sst")) + 1 if self._files else 1
        file = self._path / f"{number:06d}.sst"
        file.write_bytes(body + _checksum(body))
        while is_merged and self._files:
            self._files.pop().unlink()
        self._files.append(file)
        (self._path / "MANIFEST").write_bytes(file.name.encode())  # changes, but keeps its size
        self._unflushed.clear()

    def compact_range(self, start: bytes, end: bytes) -> None:
        """Flush the pending writes, as RocksDB does before a compaction. The range is ignored."""
        del start, end
        self.flush()

    def property_int_value(self, name: str) -> int:
        """Return a RocksDB integer property: the total bytes of the table files if `name` ends in "-size", and otherwise 0."""
        return sum(each.stat().st_size for each in self._files) if name.endswith("-size") else 0

    def close(self) -> None:
        """Flush the pending writes, which is all that closing this fake database requires."""
        self.flush()


def _read_table(file: MemoryPath) -> _Table:
    data = file.read_bytes()
    body = data[:-_CHECKSUM_BYTES]
    if not body or data[-_CHECKSUM_BYTES:] != _checksum(body):
        raise RocksError(f"Corruption: checksum mismatch in {file}")
    return _decode_table(body)


def _checksum(body: bytes) -> bytes:
    return zlib.crc32(body).to_bytes(_CHECKSUM_BYTES, "little")


LIBRARY: Final = SimpleNamespace(**{**vars(rocksdict), "Rdict": Rdict, "WriteBatch": WriteBatch})
"""The replacement of the module `rocksdict`."""
