"""Tests that a node's descriptors do not grow with its history."""

import sys
from contextlib import closing
from pathlib import Path

import pytest

from holdfast_coordinator.record_store.database import OPEN_FILES_MAX, Database


@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
def test_reader_of_many_files_finds_every_key_with_few_descriptors(tmp_path):
    items = [(bytes([number]), b"value") for number in range(2 * OPEN_FILES_MAX)]
    with closing(Database(tmp_path / "history", "history", writable=True)) as writer:
        for item in items:
            writer.write([item])
            writer.flush_and_wait()
    assert len(list(tmp_path.rglob("*.sst"))) > OPEN_FILES_MAX
    with closing(Database(tmp_path / "history", "history", writable=False)) as reader:
        assert [(key, reader.get(key)) for key, _ in items] == reader.scan(b"", 99) == items
        targets = [each.resolve() for each in Path("/proc/self/fd").iterdir()]
        assert sum(each.is_relative_to(tmp_path) for each in targets) < OPEN_FILES_MAX
