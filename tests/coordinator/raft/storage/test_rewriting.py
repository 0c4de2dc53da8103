"""Tests that a journal that is rewritten from memory keeps every entry and the vote, however it is interrupted."""

import errno

import pytest

from holdfast_coordinator.raft.errors import JournalError
from holdfast_coordinator.raft.storage import segments
from holdfast_coordinator.raft.storage.disk import read_file, replace_file
from holdfast_coordinator.raft.storage.last_check import rewrite_damaged_files


def read_state(journal):
    return journal[:], journal.getCurrentTerm(), journal.getVotedForNodeId()


@pytest.fixture
def store(store, monkeypatch):
    """Return a journal of several segments, with deletions at both ends, whose rewritten copy needs several groups."""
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


def damage(store, name, fault):
    files = store.directory.files
    if fault == "removed":
        files.remove(name)
        files.sync()
    else:
        file = files.open(name)
        file.write(0, b"x" * file.size())
        file.sync()


def list_segments(store):
    return [path.name for path in store.journal.describe_segments()]


@pytest.mark.parametrize(("position", "fault"), [(0, "changed"), (1, "removed"), (-1, "changed")])
def test_start_after_an_interrupted_rewrite_uses_the_copy_exactly_if_it_is_complete(
    store, position, fault
):
    expected, calls = read_state(store.journal), []
    damage(store, list_segments(store)[position], fault)

    def crash(step):
        calls.append(step.call)
        if "rename" in calls:
            assert read_state(store.killed().power_cut().journal) == expected
        for left in store.disk.possible_power_cut_states(stride=2_000):
            try:
                again = store.again(left)
            except JournalError:
                assert "rename" not in calls[:-2]  # the name of the copy is not durable yet
            else:
                assert read_state(again.journal) == expected
                assert sum(name.startswith("journal") for name in again.names()) == 1

    store.disk.before = crash
    store.journal.rewrite()


def make_copy(store):
    other = store.killed()
    other.journal.rewrite()
    (name,) = list_segments(other)
    return name, read_file(other.directory.files, name)


@pytest.mark.parametrize("suffix", ["", ".tmp"])
def test_copy_without_its_last_group_is_refused(store, suffix):
    name, data = make_copy(store)
    shortened = data[: data.rindex(segments.GROUP_MAGIC)].ljust(len(data), b"\0")
    replace_file(store.directory.files, name + suffix, shortened)
    damage(store, list_segments(store)[0], "changed")
    with pytest.raises(JournalError):
        store.killed()


def test_temporary_copy_is_ignored_if_the_journal_has_moved_on(big_store):
    big_store.add(b"copied")
    big_store.journal.sync()
    name, data = make_copy(big_store)
    big_store.add(b"later")
    big_store.journal.sync()
    replace_file(big_store.directory.files, name + ".tmp", data)
    assert big_store.killed().commands == [b"copied", b"later"]


@pytest.mark.parametrize("fault", ["changed", "removed"])
def test_clean_stop_rewrites_all_damaged_files(store, fault):
    journal, directory = store.journal, store.directory
    small_files = [*directory.list_rewritable_files(), *journal.list_rewritable_files()]
    for name in [list_segments(store)[0], *(file.name for file in small_files)]:
        damage(store, name, fault)
    rewrite_damaged_files(directory.files, journal, small_files, lambda: 0)
    assert read_state(store.power_cut().journal) == read_state(journal)
