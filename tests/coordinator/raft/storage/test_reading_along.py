"""Tests of reading a journal from outside its node, by the inspect command."""

from __future__ import annotations

import shutil
from typing import TYPE_CHECKING

import pytest

from holdfast_coordinator.raft.errors import JournalError
from holdfast_coordinator.raft.storage.datadir import (
    BOOT_COUNTER_FILE,
    IDENTITY_FILE,
    DataDirectory,
)
from holdfast_coordinator.raft.storage.journal import Journal
from holdfast_coordinator.raft.storage.verification import read_verified_journal

if TYPE_CHECKING:
    from pathlib import Path

SECTOR = 512


def write(path: Path, *commands: bytes) -> Journal:
    """Write a journal with the given entries and a vote, and return it without closing it, as a killed node leaves it."""
    journal = Journal(DataDirectory.open(path, cluster="c", node="n1"))
    for index, command in enumerate(commands, 1):
        journal.add(command, index, 3)
    journal.setCurrentTerm(4, "n2")
    journal.setRaftCommitIndex(len(commands))
    journal.sync()
    return journal


def contents(path: Path) -> dict[str, bytes]:
    return {each.name: each.read_bytes() for each in path.iterdir()}


class TestInspection:
    def test_inspect_reports_journal_like_startup_without_modifying_it(
        self, tmp_path: Path
    ) -> None:
        journal = write(tmp_path / "n1", b"a", b"b", b"c")
        before = contents(tmp_path / "n1")
        found = read_verified_journal(tmp_path / "n1")
        assert (found.cluster, found.node, found.boots) == ("c", "n1", 1)
        assert (found.term, found.vote, found.segments) == (4, "n2", 1)
        assert (found.first_index, found.last_index, found.commit_index) == (1, 3, 3)
        assert found.entries == ((b"a", 1, 3), (b"b", 2, 3), (b"c", 3, 3))
        assert found.torn_bytes == 0
        assert contents(tmp_path / "n1") == before
        journal._destroy()
        assert read_verified_journal(tmp_path / "n1").entries == found.entries

    def test_inspect_reports_index_zero_and_no_entries_for_an_empty_journal(
        self, tmp_path: Path
    ) -> None:
        write(tmp_path / "n1")
        found = read_verified_journal(tmp_path / "n1")
        assert (found.first_index, found.last_index, found.entries) == (0, 0, ())

    def test_inspect_reports_a_partly_written_batch_as_a_torn_write(self, tmp_path: Path) -> None:
        journal = write(tmp_path / "n1", b"a")
        end = journal.files._offset
        journal.add(b"x" * 5 * SECTOR, 2, 4)
        journal.sync()
        (segment,) = (tmp_path / "n1").glob("*.segment")
        data = bytearray(segment.read_bytes())
        first_sector = -(-end // SECTOR) + 1
        data[first_sector * SECTOR :] = bytes(len(data) - first_sector * SECTOR)
        segment.write_bytes(data)
        found = read_verified_journal(tmp_path / "n1")
        assert found.entries == ((b"a", 1, 3),)
        assert found.torn_bytes == first_sector * SECTOR - end

    @pytest.mark.parametrize(
        ("lacks", "sentence"),
        [
            (IDENTITY_FILE, "is not the data directory of a node: .* is missing"),
            (BOOT_COUNTER_FILE, "is not the data directory of a node: .* is missing"),
            ("*.segment", "holds no journal"),
        ],
    )
    def test_inspect_reports_path_that_is_not_a_data_directory(
        self, tmp_path: Path, lacks: str, sentence: str
    ) -> None:
        write(tmp_path / "n1", b"a")
        for path in (tmp_path / "n1").glob(lacks):
            path.unlink()
        with pytest.raises(JournalError, match=sentence):
            read_verified_journal(tmp_path / "n1")

    @pytest.mark.parametrize("name", [IDENTITY_FILE, BOOT_COUNTER_FILE])
    def test_inspect_reports_unreadable_file(self, tmp_path: Path, name: str) -> None:
        write(tmp_path / "n1", b"a")
        (tmp_path / "n1" / name).write_bytes(b"{}")
        with pytest.raises(JournalError, match="cannot be read"):
            read_verified_journal(tmp_path / "n1")

    def test_inspect_reports_corrupt_journal_like_startup(self, tmp_path: Path) -> None:
        write(tmp_path / "n1", b"a")._destroy()
        shutil.copytree(tmp_path / "n1", tmp_path / "copy")
        (segment,) = (tmp_path / "copy").glob("*.segment")
        segment.write_bytes(segment.read_bytes().replace(b"a", b"b", 1))
        with pytest.raises(JournalError, match=r"copy/journal-.*offset"):
            read_verified_journal(tmp_path / "copy")
