"""Tests that a restarted node does not rely on data that a failed sync left only in the page cache.

After a failed sync, the kernel marks the pages as clean although they never reached the disk.

time 0: a sync fails and the node stops. The page cache has the new bytes, but the disk does not.
time 1: the node restarts and reads the bytes from the cache.
time 2: the power fails. Everything that the restarted node acted on must be on disk.
"""

from __future__ import annotations

import errno
import os

import pytest

from holdfast_coordinator.raft.errors import JournalError


def stopped_by_a_failed_sync(store, change, *, after: int = 0):
    """Apply `change`, make a sync fail once `after` syncs have succeeded, and return the store after a restart."""
    left = after

    def fail(step) -> None:
        nonlocal left
        if step.call == "sync":
            left -= 1
            if left < 0:
                raise OSError(errno.EIO, os.strerror(errno.EIO))

    store.disk.before = fail
    change(store.journal)
    with pytest.raises(JournalError):
        store.journal.sync()
    store.disk.before = None
    return store.killed()


def test_entries_recovered_after_failed_fsync_survive_power_cut(store) -> None:
    """After a failed fsync, a restarted node may find Raft log entries that exist only in the page cache.

    It must write them to disk at startup, because it goes on to acknowledge them.
    """
    store.add(b"a")
    store.journal.sync()
    again = stopped_by_a_failed_sync(store, lambda journal: journal.add(b"b", 2, 1))
    assert again.journal.durable_index == 2
    assert again.power_cut().commands == [b"a", b"b"]


def test_appends_after_failed_fsync_and_restart_leave_no_hole(store) -> None:
    store.add(b"a")
    store.journal.sync()
    again = stopped_by_a_failed_sync(store, lambda journal: journal.add(b"b", 2, 1))
    again.add(b"c")
    again.journal.sync()
    assert again.power_cut().commands == [b"a", b"b", b"c"]


def test_journal_recovers_from_second_fsync_failure_during_startup(store) -> None:
    store.add(b"a")
    store.journal.sync()
    again = stopped_by_a_failed_sync(store, lambda journal: journal.add(b"b", 2, 1))
    third = stopped_by_a_failed_sync(again, lambda journal: journal.add(b"c", 3, 1), after=1)
    assert third.power_cut().commands == [b"a", b"b", b"c"]


@pytest.mark.parametrize("slot", [0, 1])
def test_vote_recovered_after_failed_fsync_survives_power_cut(store, slot: int) -> None:
    """After a failed fsync, a restarted node may find a Raft vote that exists only in the page cache.

    It must write that vote to disk at startup, because it goes on to act on it.
    """

    def vote(journal) -> None:
        journal.setCurrentTerm(7, "n2")

    again = stopped_by_a_failed_sync(store, vote, after=slot)
    assert again.journal.getVotedForNodeId() == "n2"
    later = again.power_cut()
    assert (later.journal.getCurrentTerm(), later.journal.getVotedForNodeId()) == (7, "n2")
