"""Tests of the journal: its implementation of pysyncobj's journal interface, and the guarantees of `sync`."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from holdfast_coordinator.raft.errors import EngineFailure, JournalError
from holdfast_coordinator.raft.storage.datadir import DataDirectory
from holdfast_coordinator.raft.storage.journal import COMMAND_BYTES_MAX, Journal
from holdfast_coordinator.raft.storage.vote import VOTE_FILE
from holdfast_jepsen.doubles.memory_disk import MemoryDisk


def test_journal_indexes_and_slices_like_list_of_tuples(store) -> None:
    store.add(b"a", b"b", b"c", term=2)
    assert len(store.journal) == 3
    assert store.journal[0] == (b"a", 1, 2)
    assert store.journal[-1] == (b"c", 3, 2)
    assert store.journal[1:] == [(b"b", 2, 2), (b"c", 3, 2)]
    store.journal.sync()
    again = store.killed()
    assert again.journal[:] == store.journal[:]
    assert all(type(entry) is tuple for entry in again.journal[:])


def test_synced_entries_and_vote_survive_power_cut(store) -> None:
    store.add(b"a", b"b")
    store.journal.setCurrentTerm(4, "n2")
    store.journal.sync()
    store.add(b"never synced", term=4)
    store.journal.setCurrentTerm(5, "n3")
    again = store.power_cut()
    assert again.commands == [b"a", b"b"]
    assert (again.journal.getCurrentTerm(), again.journal.getVotedForNodeId()) == (4, "n2")
    assert again.journal.durable_index == 2


def test_durable_index_counts_only_synced_untruncated_entries(store) -> None:
    """A Raft log's `durable_index`, its last entry that is safely on disk, must go down when entries are deleted.

    A follower acknowledges entries up to that index, and would otherwise acknowledge replacements before their fsync.
    """
    journal = store.journal
    store.add(b"a", b"b", b"c")
    assert journal.durable_index == 0
    journal.sync()
    assert journal.durable_index == 3
    journal.deleteEntriesFrom(1)
    assert journal.durable_index == 1
    store.add(b"B", b"C", b"D", term=2)
    assert journal.durable_index == 1
    journal.sync()
    assert journal.durable_index == 4
    assert store.power_cut().commands == [b"a", b"B", b"C", b"D"]


def test_batch_of_entries_needs_one_fsync_unless_the_file_has_to_grow(big_store) -> None:
    big_store.add(b"warm up")
    big_store.journal.sync()
    calls: list[str] = []
    big_store.disk.before = lambda step: calls.append(step.call)
    big_store.add(*[b"entry"] * 500)
    big_store.journal.sync()
    big_store.journal.sync()
    assert calls == ["reserve", "sync", "write", "sync"], (
        "where the file has to grow, its length is synced first"
    )
    calls.clear()
    big_store.add(b"entry")
    big_store.journal.sync()
    assert calls == ["write", "sync"]
    assert big_store.journal.sync_count == 3


@pytest.mark.parametrize("slow_sync", range(9))
def test_journal_times_each_sync_of_a_write_that_votes_begins_a_segment_and_removes_one(
    slow_sync: int,
) -> None:
    disk, durations = MemoryDisk(), []
    directory = DataDirectory.open(Path("/data"), cluster="c", node="n1", disk=disk)
    journal = Journal(directory, segment_bytes=1, clock=lambda: sum(durations))
    journal.add(b"a", 1, 0)
    journal.sync()
    seen: list[float] = []
    journal.sync_observer = seen.append

    def take_time(operation) -> None:
        if operation.call.startswith("sync"):
            durations.append(3 if len(durations) == slow_sync else 1)

    disk.before = take_time
    journal.add(b"b", 2, 1)
    journal.deleteEntriesTo(1)
    journal.sync()
    assert (len(durations), seen) == (9, [3])


def test_vote_change_is_synced_even_without_new_entries(store) -> None:
    store.journal.setCurrentTerm(7, "n2")
    store.journal.sync()
    assert store.journal.sync_count == 1
    assert store.power_cut().journal.getVotedForNodeId() == "n2"


def test_appending_an_entry_of_a_later_term_raises_the_term_and_clears_the_vote(store) -> None:
    """Storing a Raft log entry from a later term must also store that term as the node's current term.

    Otherwise, after a crash, the node could return to an older term than its own log contains.
    """
    store.journal.setCurrentTerm(3, "n2")
    store.add(b"a", term=5)
    store.journal.sync()
    again = store.power_cut().journal
    assert (again.getCurrentTerm(), again.getVotedForNodeId()) == (5, None)


def test_an_entry_that_leaves_a_gap_is_refused(store) -> None:
    store.add(b"a")
    with pytest.raises(JournalError, match="entry 3 cannot follow entry 1"):
        store.journal.add(b"c", 3, 1)
    assert len(store.journal) == 1


def test_an_oversized_command_is_refused_before_it_is_in_the_log(store) -> None:
    with pytest.raises(JournalError, match="are allowed"):
        store.journal.add(bytes(COMMAND_BYTES_MAX + 1), 1, 1)
    assert len(store.journal) == 0


def test_deleting_entries_at_a_negative_position_raises_value_error(store) -> None:
    with pytest.raises(ValueError, match="must not be negative"):
        store.journal.deleteEntriesFrom(-1)
    with pytest.raises(ValueError, match="must not be negative"):
        store.journal.deleteEntriesTo(-1)


def test_commit_index_is_clamped_between_one_and_last_index(store) -> None:
    journal = store.journal
    assert journal.getRaftCommitIndex() == 1
    store.add(b"a", b"b", b"c")
    journal.setRaftCommitIndex(30)
    assert journal.getRaftCommitIndex() == 3
    journal.setRaftCommitIndex(3)
    journal.deleteEntriesFrom(1)
    store.add(b"B", b"C", b"D")
    assert journal.getRaftCommitIndex() == 1, "the new entries are not known to be committed"


def test_commit_index_is_persisted_with_the_next_batch_of_entries(store) -> None:
    store.add(b"a", b"b")
    journal = store.journal
    journal.sync()
    journal.setRaftCommitIndex(2)
    journal.sync()
    assert journal.sync_count == 1, "a commit index alone is not worth a sync"
    store.add(b"c")
    journal.sync()
    assert store.power_cut().journal.getRaftCommitIndex() == 2


def test_idle_journal_syncs_its_commit_index_once_and_then_stops_writing(store) -> None:
    store.add(b"a", b"b")
    journal = store.journal
    journal.setRaftCommitIndex(2)
    journal.sync()
    for _ in range(5):
        journal.onOneSecondTimer()
    assert journal.sync_count == 2
    journal.setRaftCommitIndex(1)
    journal.onOneSecondTimer()
    assert journal.sync_count == 3
    assert store.power_cut().journal.getRaftCommitIndex() == 1


def test_periodic_timer_adds_no_fsync_to_a_busy_journal(store) -> None:
    for command in (b"a", b"b", b"c"):
        store.add(command)
        store.journal.sync()
        store.journal.onOneSecondTimer()
    assert store.journal.sync_count == 3


def test_compaction_deletes_segments_of_dropped_entries(store) -> None:
    for number in range(40):
        store.add(b"entry %d" % number)
        store.journal.sync()
    before = [name for name in store.names() if name.endswith(".segment")]
    assert len(before) > 5
    store.journal.deleteEntriesTo(35)
    store.journal.sync()
    after = [name for name in store.names() if name.endswith(".segment")]
    assert 0 < len(after) < 4
    assert after[-1] == before[-1]
    again = store.power_cut()
    assert again.journal[:] == store.journal[:]
    assert again.journal[0][1] == 36


def test_journal_tracks_its_disk_usage(store) -> None:
    def segments(store) -> list[str]:
        return [name for name in store.names() if name.endswith(".segment")]

    def check(store) -> None:
        sizes = [len(store.disk.file_contents(store.path, name)) for name in segments(store)]
        assert store.journal.segment_count == len(sizes)
        assert store.journal.disk_bytes == sum(sizes)

    for number in range(40):
        store.add(b"entry %d" % number)
        store.journal.sync()
        check(store)
    check(store.power_cut())
    store.journal.deleteEntriesTo(35)
    store.journal.sync()
    check(store)
    check(store.power_cut())


def test_journal_continues_at_the_next_index_after_all_entries_are_deleted(store) -> None:
    store.add(b"a", b"b")
    store.journal.sync()
    store.journal.deleteEntriesTo(2)
    store.journal.sync()
    again = store.power_cut()
    assert len(again.journal) == 0
    again.journal.add(b"c", 3, 1)
    again.journal.sync()
    assert again.power_cut().journal[:] == [(b"c", 3, 1)]


def test_clearing_the_journal_and_appending_at_a_new_index_is_atomic(store) -> None:
    store.add(b"a", b"b")
    store.journal.sync()
    store.journal.clear()
    store.journal.add(b"y", 99, 3)
    store.journal.add(b"z", 100, 3)
    assert store.power_cut().commands == [b"a", b"b"]
    store.journal.sync()
    again = store.power_cut()
    assert again.journal[:] == [(b"y", 99, 3), (b"z", 100, 3)]
    again.journal.clear()
    again.journal.sync()
    empty = again.power_cut()
    assert len(empty.journal) == 0
    empty.journal.add(b"new", 7, 4)
    empty.journal.sync()
    assert empty.power_cut().journal[:] == [(b"new", 7, 4)]


@pytest.mark.parametrize("call", ["write", "sync", "reserve", "create", "rename", "sync directory"])
@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO])
def test_journal_never_reports_durability_after_disk_error(store, call, code) -> None:
    """After a disk error, a node's Raft log must refuse all further writes and flushes.

    After a failed fsync, a second fsync can report success without writing the lost data.
    """
    store.add(b"a")
    store.journal.sync()

    def fail(step) -> None:
        if step.call == call:
            raise OSError(code, os.strerror(code))

    store.disk.before = fail

    def write() -> None:
        for number in range(30):  # enough to need space, and a new segment
            store.add(b"entry %d" % number)
            store.journal.sync()

    with pytest.raises(JournalError, match=os.strerror(code)) as caught:
        write()
    assert isinstance(caught.value, EngineFailure)
    durable = store.journal.durable_index
    acknowledged = store.commands[:durable]
    store.disk.before = None
    assert store.journal.is_failed_or_closed
    for use in (
        store.journal.sync,
        store.journal.onOneSecondTimer,
        lambda: store.add(b"more"),
        lambda: store.journal.setCurrentTerm(9, None),
        lambda: store.journal.deleteEntriesFrom(0),
    ):
        with pytest.raises(JournalError):
            use()
    assert store.journal.durable_index == durable
    store.journal._destroy()
    for disk in (store.disk.copy_after_power_cut(), store.disk.copy_after_process_kill()):
        assert store.again(disk).commands[:durable] == acknowledged


def test_closing_the_journal_syncs_pending_entries_and_is_idempotent(store) -> None:
    store.add(b"a")
    store.journal._destroy()
    store.journal._destroy()
    with pytest.raises(JournalError, match="closed"):
        store.add(b"b")
    assert store.power_cut().commands == [b"a"]


def test_journal_on_a_real_disk_keeps_its_entries_and_vote_across_a_restart(tmp_path) -> None:
    path = tmp_path / "n1"

    def opened() -> tuple[DataDirectory, Journal]:
        directory = DataDirectory.open(path, cluster="c", node="n1")
        return directory, Journal(directory, segment_bytes=4096, reserve_bytes=1024)

    directory, journal = opened()
    for index in range(1, 201):
        journal.add(b"x" * (index % 50), index, index // 50)
        if index % 7 == 0:
            journal.sync()
    journal.deleteEntriesFrom(150)
    journal.add(b"instead", 151, 9)
    journal.deleteEntriesTo(100)
    journal.setCurrentTerm(9, "n3")
    journal.sync()
    expected = journal[:]
    assert journal.durable_index == 151
    journal._destroy()
    directory.close()
    directory, journal = opened()
    assert journal[:] == expected
    assert (journal.getCurrentTerm(), journal.getVotedForNodeId()) == (9, "n3")
    assert directory.boot == 2
    assert not [name for name in path.iterdir() if name.stat().st_mode & 0o077]
    journal._destroy()
    directory.close()


def test_unsynced_entries_can_be_compacted_away(store) -> None:
    store.add(b"a", b"b", b"c", b"d")
    store.journal.deleteEntriesTo(3)
    store.journal.sync()
    store.add(b"e")
    store.journal.sync()
    assert store.power_cut().journal[:] == [(b"d", 4, 1), (b"e", 5, 1)]


@pytest.mark.parametrize("restart", [False, True])
def test_compaction_deletes_segments_holding_only_truncated_entries(store, restart) -> None:
    for number in range(12):
        store.add(b"%d" % number * 60)
        store.journal.sync()
    store.journal.deleteEntriesFrom(1)
    store.add(b"instead")
    store.journal.sync()
    if restart:
        store = store.power_cut()
    store.journal.deleteEntriesTo(1)
    store.journal.sync()
    assert len([name for name in store.names() if name.endswith(".segment")]) <= 2
    assert store.power_cut().journal[:] == [(b"instead", 2, 1)]


def test_segment_file_is_deleted_only_when_all_its_entries_are_compacted(store) -> None:
    while store.journal.segment_count < 2:
        store.add(b"entry" * 10)
        store.journal.sync()
    last = len(store.journal)
    store.journal.deleteEntriesTo(last - 2)
    store.journal.sync()
    assert store.journal.segment_count == 2
    store.journal.deleteEntriesTo(1)
    store.journal.sync()
    assert store.journal.segment_count == 1
    assert len([name for name in store.names() if name.endswith(".segment")]) == 1
    assert store.killed().journal[:] == store.journal[:]


def test_startup_removes_leftover_temporary_journal_files(store) -> None:
    store.add(b"a")
    store.journal.sync()
    before = store.names()
    for name in ("journal-00000002.segment.tmp", f"{VOTE_FILE}.tmp", "snapshot.tmp"):
        store.directory.files.create(name).close()
    store.directory.files.sync()
    assert store.killed().names() == sorted([*before, "snapshot.tmp"])
