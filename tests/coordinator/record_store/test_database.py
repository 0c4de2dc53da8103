"""Tests that the RocksDB wrapper reads back what was written, and reports damage instead of a missing key."""

import errno
import os
import random
import shutil

import pytest

from holdfast_coordinator.record_store import database
from holdfast_coordinator.record_store.database import Database, StoreDamaged

ITEMS = {b"key%05d" % number: random.Random(number).randbytes(40) for number in range(2_000)}  # noqa: S311 - seeded test data


@pytest.fixture
def path(tmp_path):
    writer = Database(tmp_path / "records", "records", writable=True)
    writer.write(ITEMS.items())
    writer.close()
    return writer.path


def test_a_reader_sees_writes_and_deletions_in_order(path):
    writer = Database(path, "records", writable=True)
    writer.write([(b"key00001", None), (b"a", b"")])
    writer.delete_range(b"key00003", b"key01999")
    writer.close()
    reader = Database(path, "records", writable=False)
    assert [key for key, _ in reader.scan(b"", 9)] == [b"a", b"key00000", b"key00002", b"key01999"]
    assert reader.scan(b"key00001", 1) == [(b"key00002", ITEMS[b"key00002"])]
    assert (reader.get(b"a"), reader.get(b"key00001")) == (b"", None)
    assert reader.last_before(b"key00500") == (b"key00002", ITEMS[b"key00002"])
    assert reader.last_before(b"") is None
    reader.close()


@pytest.mark.slow
def test_bit_flip_in_an_sst_file_never_makes_a_read_return_wrong_data(path, tmp_path):
    (table,) = path.glob("*.sst")
    data, rng, reports = table.read_bytes(), random.Random(1), 0  # noqa: S311 - seeded test data
    # The filter, the index and the footer are in the last few kilobytes.
    offsets = rng.sample(range(len(data)), 10) + rng.sample(range(len(data) - 3_500, len(data)), 50)
    for offset in offsets:
        copy = shutil.copytree(path, tmp_path / str(offset))
        flipped = bytes([data[offset] ^ 1 << rng.randrange(8)])
        (copy / table.name).write_bytes(data[:offset] + flipped + data[offset + 1 :])
        for read in (
            lambda reader: {key: reader.get(key) for key in ITEMS},
            lambda reader: dict(reader.scan(b"", len(ITEMS) + 1)),
        ):
            try:
                assert read(Database(copy, "records", writable=False)) == ITEMS
            except StoreDamaged:
                reports += 1
    assert reports >= 20


@pytest.mark.parametrize("pattern", ["*.sst", "MANIFEST-*"])
def test_missing_file_raises_store_damaged(path, pattern):
    for file in path.glob(pattern):
        file.unlink()
    with pytest.raises(StoreDamaged, match="records"):
        Database(path, "records", writable=False)


def test_pointer_to_an_outdated_manifest_is_damage(path):
    old = {file: file.read_bytes() for file in (path / "CURRENT", *path.glob("MANIFEST-*"))}
    writer = Database(path, "records", writable=True)
    writer.write([(b"later", b"done")])
    writer.close()
    for file, contents in old.items():
        file.write_bytes(contents)
    with pytest.raises(StoreDamaged, match="CURRENT"):
        Database(path, "records", writable=False)


def test_a_reader_creates_no_database(tmp_path):
    with pytest.raises(StoreDamaged, match="is missing"):
        Database(tmp_path / "absent", "records", writable=False)
    assert not list(tmp_path.iterdir())


def test_absent_keys_are_filtered_without_reading_table_files(path):
    writer = Database(path, "records", writable=True)
    writer.write((key + b"/second", value) for key, value in ITEMS.items())
    writer.close()
    reader = Database(path, "records", writable=False)
    assert sum(reader.may_contain(key + b"/absent") for key in ITEMS) < len(ITEMS) / 10
    reader.close()


def test_misplaced_block_is_reported_as_damage(tmp_path):
    rng, keys = random.Random(1), [b"payments/%04d" % number for number in range(5)]  # noqa: S311 - seeded test data
    writer = Database(tmp_path / "records", "records", writable=True)
    writer.write((key, rng.randbytes(17_000)) for key in keys)  # blocks of equal length
    writer.close()
    (table,) = writer.path.glob("*.sst")
    content = bytearray(table.read_bytes())
    length = content.index(keys[1]) - content.index(keys[0])
    content[length : 2 * length] = content[:length]
    table.write_bytes(content)
    with pytest.raises(StoreDamaged, match="checksum mismatch"):
        Database(writer.path, "records", writable=False).get(keys[1])


def test_tables_of_format_5_are_read_beside_those_of_format_6(tmp_path, monkeypatch):
    path = tmp_path / "records"
    for version in (5, database.FILE_FORMAT_VERSION):
        monkeypatch.setattr(database, "FILE_FORMAT_VERSION", version)
        writer = Database(path, "records", writable=True)
        writer.write([(b"%d" % version, b"done")])
        writer.close()
    # A table ends with its format, in four bytes, and a magic number of eight.
    assert [table.read_bytes()[-12] for table in sorted(path.glob("*.sst"))] == [5, 6]
    assert Database(path, "records", writable=False).scan(b"", 9) == [
        (b"5", b"done"),
        (b"6", b"done"),
    ]


def test_writer_reports_an_unreadable_sector_as_damage(path, monkeypatch):
    def fail(_key):
        raise Exception(f"IO error: While pread offset 0 len 9: {path}: {os.strerror(errno.EIO)}")  # noqa: TRY002 - as the library does

    writer = Database(path, "records", writable=True)
    monkeypatch.setattr(writer, "may_contain", fail)
    with pytest.raises(StoreDamaged):
        writer.get(b"key00001")
    writer.close()


@pytest.mark.parametrize("number", [errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOSPC])
def test_read_that_lacks_a_resource_is_not_reported_as_damage(path, monkeypatch, number):
    def fail(_key):
        raise Exception(f"IO error: While pread {path}: {os.strerror(number)}")  # noqa: TRY002 - as the library does

    reader, reports = Database(path, "records", writable=False), []
    reader.on_damage = reports.append
    monkeypatch.setattr(reader, "may_contain", fail)
    with pytest.raises(OSError, match=os.strerror(number)):
        reader.get(b"key00001")
    assert reports == []
