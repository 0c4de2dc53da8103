"""Tests that show the faults of pysyncobj's own journal, and how Holdfast's journal behaves instead.

The deviation numbers (D5 to D9, D24, D33) are those of docs/internals/engine.md.
"""

from __future__ import annotations

import inspect
import os
import struct
from pathlib import Path

import pysyncobj.journal
import pytest

from holdfast_coordinator.raft.errors import JournalError
from holdfast_coordinator.raft.storage.datadir import DataDirectory
from holdfast_coordinator.raft.storage.journal import Journal

# The library opens its vote file and never closes it.
pytestmark = [
    pytest.mark.filterwarnings("ignore:unclosed file:ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]


class Interrupted(Exception):
    """Raised to simulate the process being killed."""


@pytest.fixture
def stock(tmp_path):
    """Yield a function that opens pysyncobj's own journal, as a restart would. Close all opened journals afterwards."""
    opened = []

    def open_journal() -> pysyncobj.journal.FileJournal:
        opened.append(pysyncobj.journal.FileJournal(str(tmp_path / "stock")))
        return opened[-1]

    yield open_journal
    for journal in opened:
        journal._destroy()


@pytest.fixture
def syncs(monkeypatch):
    """Return a list that records the name of every file that is synced."""
    synced: list[str] = []

    def recording(call):
        def record(descriptor: int) -> None:
            synced.append(Path(f"/proc/self/fd/{descriptor}").readlink().name)
            call(descriptor)

        return record

    monkeypatch.setattr(os, "fsync", recording(os.fsync))
    monkeypatch.setattr(os, "fdatasync", recording(os.fdatasync))
    return synced


def test_d5_stock_pysyncobj_never_fsyncs_entries_or_vote(stock, syncs, tmp_path) -> None:
    journal = stock()
    journal.add(b"acknowledged", 1, 1)
    journal.setCurrentTerm(1, "n2")
    journal.onOneSecondTimer()
    assert syncs == []
    source = inspect.getsource(pysyncobj.journal) + inspect.getsource(pysyncobj.syncobj)
    assert "fsync" not in source
    assert "raftLog.flush" not in source


def test_d5_holdfast_fsyncs_vote_and_log_before_sync_returns(syncs, tmp_path) -> None:
    directory = DataDirectory.open(tmp_path / "n1", cluster="c", node="n1")
    journal = Journal(directory)
    journal.add(b"one", 1, 0)
    journal.sync()
    syncs.clear()
    journal.add(b"acknowledged", 2, 0)
    journal.sync()
    assert syncs == ["journal-00000001.segment"]
    syncs.clear()
    journal.setCurrentTerm(1, "n2")
    journal.add(b"acknowledged", 3, 1)
    journal.sync()
    assert syncs == ["vote", "vote", "journal-00000001.segment"]
    journal._destroy()
    directory.close()


def test_d5_holdfast_keeps_acknowledged_entries_after_power_cut(store) -> None:
    store.add(b"acknowledged")
    store.journal.sync()
    assert store.power_cut().commands == [b"acknowledged"]


def test_d6_stock_pysyncobj_forgets_its_vote_when_its_metadata_file_is_empty(
    stock, tmp_path
) -> None:
    """The unpatched Raft library pysyncobj forgets its vote if its metadata file is empty, and so could vote twice.

    It replaces that file without fsync, so a power cut can leave the file empty.
    """
    stock().setCurrentTerm(7, "n2")
    (tmp_path / "stock.meta").write_bytes(b"")
    assert stock().getCurrentTerm() == 0
    assert stock().getVotedForNodeId() is None


def test_d6_holdfast_refuses_to_start_without_its_vote(store) -> None:
    store.journal.setCurrentTerm(7, "n2")
    store.journal.sync()
    store.disk.corrupt_file(store.path, "vote", b"")
    with pytest.raises(JournalError, match="could vote twice"):
        store.killed()


def test_d7_stock_pysyncobj_accepts_commit_index_beyond_its_log(stock) -> None:
    """The unpatched Raft library pysyncobj accepts a stored commit index that lies beyond the end of its log.

    A power cut can cause that by losing log pages. Here 30 entries count as committed, but only 10 exist.
    """
    journal = stock()
    for index in range(1, 11):
        journal.add(b"x", index, 1)
    journal.setRaftCommitIndex(30)
    journal.onOneSecondTimer()
    assert stock().getRaftCommitIndex() == 30


def test_d7_holdfast_clamps_commit_index_to_log_end(big_store) -> None:
    big_store.add(*[b"x"] * 10)
    big_store.journal.setRaftCommitIndex(30)
    big_store.journal.sync()
    assert big_store.power_cut().journal.getRaftCommitIndex() == 10


def test_d8_stock_pysyncobj_loses_entries_when_compaction_is_interrupted(
    stock, monkeypatch
) -> None:
    """The unpatched Raft library pysyncobj loses log entries if it is killed while it deletes older ones.

    It rewrites its log file in place. The test interrupts it while it writes back the 60 entries that it should keep.
    """
    journal = stock()
    for index in range(1, 101):
        journal.add(b"x", index, 1)
    add = journal.add

    def interrupted(command: bytes, index: int, term: int) -> None:
        if index == 59:
            raise Interrupted
        add(command, index, term)

    monkeypatch.setattr(journal, "add", interrupted)
    with pytest.raises(Interrupted):
        journal.deleteEntriesTo(40)
    assert stock()[-1][1] == 58


def test_d8_holdfast_keeps_log_tail_when_compaction_is_interrupted(store) -> None:
    for index in range(100):
        store.add(b"%d" % index)
        if index % 5 == 0:
            store.journal.sync()
    store.journal.sync()
    tried = 0

    def killed(_) -> None:
        nonlocal tried
        found = store.killed().journal
        assert found[-1] == (b"99", 100, 1)
        assert found[0][1] in (1, 41)
        tried += 1

    store.disk.before = killed
    store.journal.deleteEntriesTo(40)
    store.journal.sync()
    assert tried > 5


def test_d9_stock_pysyncobj_accepts_bit_flip_and_index_gap(stock, tmp_path) -> None:
    journal = stock()
    journal.add(b"pay 100", 1, 1)
    journal.add(b"pay 100", 3, 1)
    path = tmp_path / "stock"
    path.write_bytes(path.read_bytes().replace(b"pay 100", b"pay 900", 1))
    assert stock()[:] == [(b"pay 900", 1, 1), (b"pay 100", 3, 1)]


def test_d9_holdfast_rejects_bit_flip_and_index_gap(store) -> None:
    store.add(b"pay 100")
    with pytest.raises(JournalError, match="cannot follow"):
        store.journal.add(b"pay 100", 3, 1)
    store.journal._destroy()
    name = "journal-00000001.segment"
    data = store.disk.file_contents(store.path, name)
    store.disk.corrupt_file(store.path, name, data.replace(b"pay 100", b"pay 900"))
    with pytest.raises(JournalError, match="checksum of entry 1 is wrong"):
        store.killed()


def test_d24_stock_pysyncobj_maps_journal_space_without_allocating_it(tmp_path) -> None:
    """The unpatched Raft library pysyncobj maps its log file into memory without reserving disk space for it.

    On a full disk, a write to such memory kills the process with SIGBUS.
    """
    file = pysyncobj.journal.ResizableFile(str(tmp_path / "stock"), defaultContent=b"header")
    file.write(1 << 20, b"one entry")
    found = (tmp_path / "stock").stat()
    file._destroy()
    assert found.st_size > 1 << 20
    assert found.st_blocks * 512 < found.st_size // 2


def test_d24_holdfast_preallocates_space_before_writing(tmp_path) -> None:
    """A node must reserve disk space for its Raft log before writing to it.

    A full disk then makes the reservation fail, instead of leaving an entry half written.
    """
    directory = DataDirectory.open(tmp_path / "n1", cluster="c", node="n1")
    journal = Journal(directory, reserve_bytes=1 << 20)
    journal.add(b"one entry", 1, 0)
    journal.sync()
    found = next((tmp_path / "n1").glob("*.segment")).stat()
    assert found.st_size == 1 << 20
    assert found.st_blocks * 512 >= found.st_size
    journal._destroy()
    directory.close()


def test_d24_stock_pysyncobj_journal_offset_overflows_at_4_gib(stock, monkeypatch) -> None:
    """The unpatched Raft library pysyncobj fails when its log file reaches 4 GiB, because it stores the size in 32 bits.

    The entry that crosses that limit stays in memory, but is missing after a restart.
    """
    journal = stock()
    journal.add(b"x", 1, 0)
    monkeypatch.setattr(
        journal, "_FileJournal__journalFile", _Sparse(journal._FileJournal__journalFile)
    )
    journal._FileJournal__currentOffset = (1 << 32) - 10
    with pytest.raises(struct.error):
        journal.add(b"y", 2, 0)
    assert journal[-1][1] == 2, "memory has it"
    assert stock()[-1][1] == 1, "the disk does not"


class _Sparse:
    """A file wrapper that discards writes beyond 1 MiB, so that a test can reach a 4 GiB offset without the space."""

    def __init__(self, file) -> None:
        self._file = file

    def write(self, offset, values) -> None:
        if offset < 1 << 20:
            self._file.write(offset, values)

    def _destroy(self) -> None:
        self._file._destroy()


def test_d33_stock_pysyncobj_loses_its_commit_index_when_killed_within_a_second(stock) -> None:
    """The unpatched Raft library pysyncobj saves its commit index only once a second, so a kill can lose the index.

    A leader that has lost the index must scan its whole log in one blocking step.
    """
    journal = stock()
    for index in range(1, 1001):
        journal.add(b"x", index, 1)
    journal.setRaftCommitIndex(990)
    assert stock().getRaftCommitIndex() == 1


def test_d33_holdfast_persisted_commit_index_lags_by_at_most_one_batch_of_entries(
    big_store,
) -> None:
    for index in range(1, 101):
        big_store.add(*[b"x"] * 10)
        big_store.journal.sync()
        big_store.journal.setRaftCommitIndex(index * 10)
    assert big_store.killed().journal.getRaftCommitIndex() == 990
