"""A journal that is written again from memory keeps every entry and the vote, whatever interrupts that."""

import errno

import pytest

from holdfast_coordinator.raft.errors import JournalError
from holdfast_coordinator.raft.storage import segments


def read_state(journal):
    return journal[:], journal.getCurrentTerm(), journal.getVotedForNodeId()


@pytest.fixture
def store(store, monkeypatch):
    """A journal of several segments with deletions at both ends, whose copy has several groups."""
    monkeypatch.setattr(segments, "COPY_GROUP_BYTES", 200)
    for number in range(6):
        store.add(b"%d" % number * 100)
        store.journal.sync()
    store.journal.deleteEntriesTo(1)
    store.journal.deleteEntriesFrom(4)
    store.add(b"last", term=2)
    store.journal.setCurrentTerm(3, "n2")
    store.journal.sync()
    return store


def rewrite_all(journal):
    journal.rewrite()
    journal.list_rewritable_files()[0].rewrite()


def test_power_cut_at_any_step_of_a_rewrite_loses_nothing(store):
    expected, calls = read_state(store.journal), set()

    def cut_power(step):
        calls.add(step.call)
        for left in store.disk.possible_power_cut_states(stride=2_000):
            assert read_state(store.again(left).journal) == expected

    store.disk.before = cut_power
    rewrite_all(store.journal)
    assert {"create", "write", "rename", "remove"} <= calls
    assert read_state(store.power_cut().journal) == expected
    assert store.journal.segment_count == 1


@pytest.mark.parametrize(
    "change",
    [
        lambda journal: None,
        lambda journal: journal.deleteEntriesTo(len(journal)),
        lambda journal: journal.clear(),
    ],
    ids=["entries", "emptied", "cleared"],
)
def test_rewritten_journal_takes_further_changes_and_describes_its_files_as_a_start_does(
    store, change
):
    change(store.journal)
    rewrite_all(store.journal)
    assert read_state(store.power_cut().journal) == read_state(store.journal)
    store.journal.add(b"a" * 300, 7, 4)
    store.journal.sync()
    again = store.power_cut().journal
    assert read_state(again) == read_state(store.journal)
    assert again.describe_segments() == store.journal.describe_segments()


@pytest.mark.parametrize(("call", "is_usable"), [("write", True), ("rename", False)])
@pytest.mark.parametrize("file", ["segment", "vote"])
def test_disk_error_stops_the_journal_only_once_its_copy_may_have_replaced_it(
    store, file, call, is_usable
):
    journal = store.journal

    def fail(step):
        if step.call == call:
            raise OSError(errno.EIO, "Input/output error")

    store.disk.before = fail
    with pytest.raises(OSError if is_usable else JournalError, match="Input/output error"):
        journal.rewrite() if file == "segment" else journal.list_rewritable_files()[0].rewrite()
    store.disk.before = None
    assert journal.is_failed_or_closed != is_usable
    assert read_state(store.killed().journal) == read_state(journal)
