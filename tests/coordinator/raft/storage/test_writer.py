"""Tests of the journal while a write is in flight, and of the thread that runs the writes."""

from __future__ import annotations

import asyncio
import errno
import threading
from contextlib import closing
from unittest.mock import Mock

import pytest
from held_writer import HeldWriter

from holdfast_coordinator.raft.errors import JournalError
from holdfast_coordinator.raft.storage.journal import Journal
from holdfast_coordinator.raft.storage.writer import JournalWrite, WriterThread


@pytest.fixture
def writer(store) -> HeldWriter:
    """Return a writer that holds back the write of entries 2 and 3. Entry 1 is already durable."""
    store.journal._writer = held = HeldWriter()
    store.add(b"a")
    store.journal.sync()
    store.add(b"b", b"c")
    store.journal.start_write(in_place=False)
    return held


def replace_last_entry(journal: Journal) -> None:
    journal.deleteEntriesFrom(2)
    journal.add(b"C", 3, 2)


def install_snapshot(journal: Journal) -> None:
    journal.clear()
    journal.add(b"B", 2, 1)


def compact_beyond_the_write(journal: Journal) -> None:
    journal.add(b"d", 4, 1)
    journal.add(b"e", 5, 1)
    journal.deleteEntriesTo(4)


class TestWriteInFlight:
    @pytest.mark.parametrize(
        ("change", "durable_index", "is_vote_durable"),
        [
            (lambda journal: journal.add(b"d", 4, 1), 3, True),
            (lambda journal: journal.setCurrentTerm(2, "n2"), 3, False),
            (lambda journal: journal.deleteEntriesTo(2), 3, True),
            (compact_beyond_the_write, 3, True),
            (replace_last_entry, 2, False),
            (install_snapshot, 0, True),
        ],
    )
    def test_write_counts_only_for_what_it_stored_and_the_next_write_stores_the_rest(
        self, store, writer, change, durable_index, is_vote_durable
    ) -> None:
        journal = store.journal
        change(journal)
        journal.start_write(in_place=False)
        assert store.power_cut().commands == [b"a"]
        writer.end()
        assert journal.durable_index <= 1
        journal.finish_write()
        assert (journal.durable_index, journal.is_vote_durable) == (durable_index, is_vote_durable)
        assert store.power_cut().commands == [b"a", b"b", b"c"]
        journal.sync()
        assert (journal.durable_index, journal.is_vote_durable) == (journal[-1][1], True)
        found = store.power_cut().journal
        assert (found, found.getCurrentTerm()) == (journal, journal.getCurrentTerm())

    def test_write_of_an_earlier_vote_does_not_count_for_a_later_one(self, store, writer) -> None:
        journal = store.journal
        journal.finish_write(waits=True)
        journal.setCurrentTerm(2, None)
        journal.start_write(in_place=False)
        journal.setCurrentTerm(2, "n2")
        journal.finish_write(waits=True)
        assert not journal.is_vote_durable

    def test_closing_stores_the_write_in_flight_and_the_later_changes(self, store, writer) -> None:
        store.add(b"d")
        store.journal._destroy()
        assert store.power_cut().commands == [b"a", b"b", b"c", b"d"]


class TestWriterThread:
    async def test_write_runs_beside_the_loop_and_then_wakes_it(self) -> None:
        may_end, woken_on = threading.Event(), asyncio.get_running_loop().create_future()
        write = JournalWrite(lambda: may_end.wait(50), 0, False, iter([1.0, 3.0]).__next__)
        with closing(WriterThread(lambda: woken_on.set_result(threading.get_ident()))) as writer:
            writer.start(write)
            assert not write.has_ended
            may_end.set()
            assert await woken_on == threading.get_ident()
            assert (write.has_ended, write.error, write.seconds) == (True, None, 2.0)

    async def test_close_runs_the_started_write_and_ends_the_thread(self) -> None:
        writer, threads = WriterThread(Mock()), []
        writer.start(
            JournalWrite(lambda: threads.append(threading.current_thread()), 0, False, float)
        )
        writer.close()
        assert [thread.is_alive() for thread in threads] == [False]

    async def test_failed_write_raises_on_the_owners_thread_and_never_counts(self, store) -> None:
        journal = store.journal
        with closing(WriterThread(Mock())) as journal._writer:
            store.add(b"a")
            journal.start_write(in_place=False)
            journal.finish_write(waits=True)
            store.disk.before = Mock(side_effect=OSError(errno.EIO, "injected"))
            store.add(b"b")
            journal.start_write(in_place=False)
            with pytest.raises(JournalError, match="injected"):
                journal.finish_write(waits=True)
        store.disk.before = None
        for call in (journal.finish_write, journal.sync, lambda: store.add(b"c")):
            with pytest.raises(JournalError, match="no longer accepts writes"):
                call()
        assert journal.durable_index == 1
