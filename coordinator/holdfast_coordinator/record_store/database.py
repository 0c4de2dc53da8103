"""An ordered map from bytes to bytes in one RocksDB directory. No other module imports the `rocksdict` library.

Every block has a checksum, so damage raises `StoreDamaged` and never reads as an absent key. The library runs in raw mode, in
which it never unpickles. There is no write-ahead log: a writer's changes count only once it has been closed.

Only the SST files and RocksDB's MANIFEST file are essential. A database opens even if all other files are missing.
"""

from __future__ import annotations

import os
import shutil
import time
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Final, Literal, cast

import rocksdict

from holdfast_coordinator.raft.snapshot.attachments import (
    ERRNOS_WITHOUT_DAMAGE,
    POINTER_FILE,
    SCRATCH_NAME_PATTERN,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from pathlib import Path

DatabaseKind = Literal["records", "order", "history"]

BLOCK_BYTES: Final = 16 << 10
"""The unit of reading. Larger blocks make the index, which stays in memory, smaller."""

BLOCK_CACHE_BYTES: Final = 2 << 20
"""The size of RocksDB's own cache; the page cache does the rest."""

FILTER_BITS_PER_KEY: Final = 12
"""The size of the Bloom filters, with which 99 % of the lookups of absent keys need no read, which may go to the disk."""

OPEN_FILES_MAX: Final = 20
"""RocksDB's lowest limit on open files, of which ten are tables. It applies to a reader of the history.

The history grows to hundreds of files that are rarely read. A node would otherwise open all of them after every snapshot.
"""

WRITE_BUFFER_BYTES: Final = 32 << 20
WRITE_BATCH_ITEMS: Final = 10_000
SYNC_BYTES: Final = 1 << 20
"""The bytes written between syncs, so that the journal's syncs never wait for a whole file."""

FILE_FORMAT_VERSION: Final = 6
"""RocksDB's table format for new files, fixed so that nodes with different versions of the library read each other's files.

From format 6 on, a block's checksum depends on its file and offset, which reveals a misplaced block. Format 5 is still read.
"""

COMPACTION_POLL_SECONDS: Final = 0.005

_WORDS_OF_FAILED_READS: Final = ("Corruption", "While pread")
"""The substrings of a RocksDB error message that show that a read failed, rather than a write."""

_SET_ASIDE_FOLDER: Final = "lost"
"""The folder into which RocksDB's repair moves the files that it does not use."""


class StoreDamaged(Exception):
    """A file of the record store is missing, unreadable or corrupt."""


class Database:
    """An open RocksDB database. Its methods raise `StoreDamaged` for corruption, and `OSError` for failures such as a full disk.

    Attributes:
        on_damage: A callback that receives each `StoreDamaged` before it is raised.
    """

    def __init__(self, path: Path, kind: DatabaseKind, *, writable: bool) -> None:
        self.path = path
        self.on_damage: Callable[[StoreDamaged], None] | None = None
        self._is_writable = writable
        access = rocksdict.AccessType.read_write() if writable else rocksdict.AccessType.read_only()
        options = _build_options(kind, create=writable and not path.exists())
        if not writable and kind == "history":
            options.set_max_open_files(OPEN_FILES_MAX)
            options.set_table_cache_num_shard_bits(0)
        if not writable and not path.is_dir():
            raise StoreDamaged(f"{path} is missing")
        try:
            self._rocks = _open_database(path, options, access)
        except Exception as error:  # the library raises only this type
            if _has_cause_without_damage(error):
                raise OSError(f"{path} cannot be opened: {error}") from error
            raise self._translate(error) from error

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None."""
        try:
            return cast("bytes | None", self._rocks.get(key)) if self.may_contain(key) else None
        except Exception as error:
            raise self._translate(error) from error

    def may_contain(self, key: bytes) -> bool:
        """Return False if the filters in memory rule a key out, which takes a third of the time of a lookup."""
        return bool(self._rocks.key_may_exist(key))

    def scan(self, start: bytes, count: int) -> list[tuple[bytes, bytes]]:
        """Return up to `count` keys from `start` on, in order, with their values."""
        found: list[tuple[bytes, bytes]] = []
        try:
            cursor = self._rocks.iter()
            cursor.seek(start)
            while cursor.valid():
                found.append((cursor.key(), cursor.value()))
                if len(found) >= count:
                    break
                cursor.next()
            cursor.status()
        except Exception as error:
            raise self._translate(error) from error
        return found

    def last_before(self, key: bytes) -> tuple[bytes, bytes] | None:
        """Return the greatest key at or before `key`, with its value, or None."""
        try:
            cursor = self._rocks.iter()
            cursor.seek_for_prev(key)
            cursor.status()
            return (cursor.key(), cursor.value()) if cursor.valid() else None
        except Exception as error:
            raise self._translate(error) from error

    @property
    def size_bytes(self) -> int:
        """The size of the database's table files."""
        return self._read_property("live-sst-files-size")

    def write(self, items: Iterable[tuple[bytes, bytes | None]]) -> None:
        """Store each value under its key; a value of None deletes the key."""
        remaining = iter(items)
        while piece := list(islice(remaining, WRITE_BATCH_ITEMS)):
            batch = rocksdict.WriteBatch(raw_mode=True)
            for key, value in piece:
                if value is None:
                    batch.delete(key)
                else:
                    batch.put(key, value)
            self._write_batch(batch)

    def delete_range(self, start: bytes, end: bytes) -> None:
        """Delete the keys from `start` up to but excluding `end`."""
        batch = rocksdict.WriteBatch(raw_mode=True)
        batch.delete_range(start, end)
        self._write_batch(batch)

    def flush(self) -> None:
        """Write the changes so far to a file of their own."""
        try:
            self._rocks.flush()
        except Exception as error:
            raise self._translate(error) from error

    def reclaim_range(self, start: bytes, end: bytes) -> None:
        """Rewrite the files that overlap a range of keys, which frees the space of its deleted keys now."""
        try:
            self._rocks.compact_range(start, end)
        except Exception as error:
            raise self._translate(error) from error

    def flush_and_wait(self) -> None:
        """Flush pending writes, and wait for RocksDB's compactions to finish. A compaction may detect corruption."""
        self.flush()
        self._wait_for_compactions()

    def abandon(self) -> None:
        """Close a writable database after an error, leaving its files as a crash would."""
        self._rocks.cancel_all_background(True)
        del self._rocks

    def close(self) -> None:
        """Close the database. A writer first syncs its changes and finishes the compactions that they cause."""
        try:
            if self._is_writable:
                self.flush_and_wait()
                self._rocks.close()
        except Exception as error:
            raise self._translate(error) from error
        finally:
            del self._rocks  # the library's `close` would try to flush a reader
        if self._is_writable:
            _remove_scratch_files(self.path)

    def _wait_for_compactions(self) -> None:
        while not self._read_property("background-errors") and (
            self._read_property("compaction-pending")
            or self._read_property("num-running-compactions")
        ):
            time.sleep(COMPACTION_POLL_SECONDS)
        self._write_batch(rocksdict.WriteBatch(raw_mode=True))  # raises a background error

    def _read_property(self, name: str) -> int:
        return self._rocks.property_int_value(f"rocksdb.{name}") or 0

    def _write_batch(self, batch: rocksdict.WriteBatch) -> None:
        options = rocksdict.WriteOptions()
        options.disable_wal = True  # type: ignore[method-assign, assignment]  # a property, despite the stubs
        try:
            self._rocks.write(batch, options)
        except Exception as error:
            raise self._translate(error) from error

    def _translate(self, error: Exception) -> Exception:
        """Return the exception to raise for one of the library's, and report damage."""
        if isinstance(error, StoreDamaged):
            return error
        if self._is_writable and not any(words in str(error) for words in _WORDS_OF_FAILED_READS):
            return OSError(f"{self.path} cannot be written: {error}")
        if _has_cause_without_damage(error):
            return OSError(f"{self.path} cannot be read: {error}")
        damage = StoreDamaged(f"{self.path} cannot be read: {error}")
        if self.on_damage is not None:
            self.on_damage(damage)
        return damage


def _open_database(
    path: Path, options: rocksdict.Options, access: rocksdict.AccessType
) -> rocksdict.Rdict:
    """Open a RocksDB database, even if its CURRENT file or its scratch files are missing or damaged."""
    # Without `column_families`, the library takes an existing database's options from its files, less the filter.
    families = {"default": options}
    if path.is_dir():
        _restore_pointer(path)
    try:
        return rocksdict.Rdict(str(path), options, column_families=families, access_type=access)
    except Exception as error:
        # Scratch files are removed only if they may be the cause.
        if _has_cause_without_damage(error) or not (path.is_dir() and _remove_scratch_files(path)):
            raise
    return rocksdict.Rdict(str(path), options, column_families=families, access_type=access)


def _restore_pointer(path: Path) -> None:
    """Point RocksDB's CURRENT file, which no checksum protects, at the only MANIFEST file.

    If there are several MANIFEST files, raise `StoreDamaged` unless CURRENT already names the newest.
    """
    names = [each.name for each in path.glob("MANIFEST-*") if each.name.partition("-")[2].isdigit()]
    if not names:
        return  # the library reports that
    newest = max(names, key=lambda name: (len(name), name))
    pointer, contents = path / POINTER_FILE, f"{newest}\n".encode()
    with suppress(OSError):  # an unreadable one is replaced too
        if pointer.read_bytes() == contents:
            return
    if len(names) > 1:
        raise StoreDamaged(f"{pointer} does not name the newest of several MANIFEST files")
    pointer.unlink(missing_ok=True)  # it may be a hard link
    pointer.write_bytes(contents)


def _remove_scratch_files(path: Path) -> bool:
    """Remove the files that RocksDB does not need, and return whether there were any."""
    found = [each for each in path.iterdir() if SCRATCH_NAME_PATTERN.fullmatch(each.name)]
    for each in found:
        each.unlink(missing_ok=True)
    return bool(found)


def rebuild_from_tables(path: Path, kind: DatabaseKind) -> None:
    """Rebuild a RocksDB database in a directory that has only SST files. This reads every file, and removes unreadable files.

    Raises:
        StoreDamaged: RocksDB cannot rebuild a database from the files.
        OSError: The rebuild failed for a reason other than damage, such as a full disk.
    """
    try:
        rocksdict.Rdict.repair(str(path), _build_options(kind, create=False))
    except Exception as error:
        kind_of_error = OSError if _has_cause_without_damage(error) else StoreDamaged
        raise kind_of_error(f"{path} cannot be rebuilt: {error}") from error
    if (path / _SET_ASIDE_FOLDER).exists():
        shutil.rmtree(path / _SET_ASIDE_FOLDER)


def _has_cause_without_damage(error: Exception) -> bool:
    """Return whether the message of a RocksDB error shows a lack of resources or permissions, rather than damage."""
    message = str(error)
    return isinstance(error, MemoryError) or any(
        os.strerror(number) in message for number in ERRNOS_WITHOUT_DAMAGE
    )


def _build_options(kind: DatabaseKind, *, create: bool) -> rocksdict.Options:
    tables = rocksdict.BlockBasedOptions()
    tables.set_block_size(BLOCK_BYTES)
    tables.set_block_cache(rocksdict.Cache(BLOCK_CACHE_BYTES))
    tables.set_format_version(FILE_FORMAT_VERSION)
    if kind == "records":
        tables.set_bloom_filter(FILTER_BITS_PER_KEY, False)
    options = rocksdict.Options(raw_mode=True)
    options.set_block_based_table_factory(tables)
    options.create_if_missing(create)
    options.set_compression_type(rocksdict.DBCompressionType.lz4())
    options.set_write_buffer_size(WRITE_BUFFER_BYTES)
    options.set_bytes_per_sync(SYNC_BYTES)
    options.set_level_compaction_dynamic_level_bytes(True)
    options.set_level_zero_file_num_compaction_trigger(3)  # a lookup asks every file of level 0
    options.set_max_bytes_for_level_base(64 << 20)
    options.set_max_file_opening_threads(1)
    options.set_skip_stats_update_on_db_open(True)
    return options
