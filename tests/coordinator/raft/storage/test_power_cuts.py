"""Tests of the journal in every disk state that a power cut can leave, at every step of every operation.

The method is that of ALICE (Pillai et al., "All File Systems Are Not Created Equal", OSDI 2014): stop before each
step, keep any subset of the unsynced writes with one of them torn at any byte, and restart. The node must start with
the state of either the last completed sync or the interrupted one, and never with a mixture.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from holdfast_coordinator.raft.storage.journal import Journal

    State = tuple[tuple[tuple[bytes, int, int], ...], tuple[int, str | None]]

Change = "Callable[[Journal], None]"


def state(journal: Journal) -> State:
    return tuple(journal[:]), (journal.getCurrentTerm(), journal.getVotedForNodeId())


def add(*commands: bytes, term: int = 0) -> Change:
    def change(journal: Journal) -> None:
        for command in commands:
            journal.add(command, journal[-1][1] + 1 if len(journal) else 1, term)

    return change


def cut(position: int) -> Change:
    return lambda journal: journal.deleteEntriesFrom(position)


def drop(count: int) -> Change:
    return lambda journal: journal.deleteEntriesTo(count)


def vote(term: int, name: str | None) -> Change:
    return lambda journal: journal.setCurrentTerm(term, name)


def second() -> Change:
    return lambda journal: journal.onOneSecondTimer()


def install(index: int) -> Change:
    def change(journal: Journal) -> None:
        journal.clear()
        journal.add(b"prev", index - 1, 9)
        journal.add(b"last", index, 9)

    return change


# Each inner list is one sync. Term 0 where the vote is not the matter: its slots are large.
STORIES: dict[str, list[list[Change]]] = {
    "append": [[add(b"a")], [add(b"b", b"cc", b"")], [add(b"d")]],
    "seal": [[add(b"a", b"b")], [second(), second(), second()], [add(b"c")]],
    "vote": [[vote(1, "n1")], [vote(2, "n3")]],
    "vote and append at once": [[add(b"a")], [vote(3, "n2"), add(b"b", term=3)]],
    "truncate": [[add(b"a", b"b", b"c")], [cut(1)], [add(b"B")]],
    "truncate and append at once": [
        [add(b"a", b"b", b"c")],
        [cut(1), add(b"B")],
        [cut(0), add(b"A", b"B", b"C")],
    ],
    "truncate again and again to the same place": [
        [add(b"a", b"b")],
        [cut(1), add(b"c")],
        [cut(1), add(b"d")],
        [cut(1)],
    ],
    "roll": [[add(b"%d" % number * 150)] for number in range(5)],
    "truncate over a roll": [
        [add(b"a" * 150)],
        [add(b"b" * 150)],
        [add(b"c" * 150)],
        [cut(1), add(b"B")],
    ],
    "compact": [
        [add(b"a" * 150)],
        [add(b"b" * 150)],
        [add(b"c" * 150)],
        [drop(2)],
        [add(b"d" * 150)],
        [drop(1), add(b"e")],
    ],
    "install a snapshot": [[add(b"a", b"b")], [install(50)], [add(b"c", term=9)]],
    "install an older one": [[install(50)], [install(20)], [add(b"c", term=9)]],
}

EVERY_BYTE = ("append", "vote", "truncate and append at once")


@pytest.mark.slow
@pytest.mark.parametrize("story", STORIES)
def test_log_and_vote_are_each_updated_atomically_under_a_power_cut_at_any_step(
    store, big_store, story
) -> None:
    if story in EVERY_BYTE:
        store = big_store
    tried = 0
    allowed = {state(store.journal)}

    def power_cut(_) -> None:
        nonlocal tried
        # Every byte for the basic writes; the longer stories repeat those with larger ones.
        for left in store.disk.possible_power_cut_states(stride=1 if story in EVERY_BYTE else 7):
            found = store.again(left)
            assert state(found.journal) in allowed
            assert not left.unsynced, "what a node has read and may act upon is on disk"
            tried += 1

    store.disk.before = power_cut
    for changes in STORIES[story]:
        old_log, old_vote = state(store.journal)
        for change in changes:
            change(store.journal)
        new_log, new_vote = state(store.journal)
        allowed = {(old_log, old_vote), (old_log, new_vote), (new_log, new_vote)}
        store.journal.sync()
        allowed = {(new_log, new_vote)}
        power_cut(None)
    assert tried > 100


@pytest.mark.slow
def test_power_cut_during_journal_creation_is_recoverable(store) -> None:
    fresh = type(store)
    disk = type(store.disk)()
    starts = 0

    def power_cut(_) -> None:
        nonlocal starts
        for left in disk.possible_power_cut_states(stride=16):
            assert state(fresh(left).journal) == ((), (0, None))
            starts += 1

    disk.before = power_cut
    fresh(disk)
    assert starts > 200


@pytest.mark.slow
def test_power_cut_during_torn_tail_repair_is_recoverable(store) -> None:
    store.add(b"a")
    store.journal.sync()
    store.add(b"torn" * 10)
    possible = [], [b"torn" * 10], [b"next"], [b"torn" * 10, b"next"]

    def torn_groups(step) -> None:
        if step.call != "sync":
            return
        for left in store.disk.possible_power_cut_states(stride=5):

            def power_cut(_, left=left) -> None:
                for again in left.possible_power_cut_states(stride=64):
                    commands = store.again(again).commands
                    assert commands[:1] == [b"a"]
                    assert commands[1:] in possible

            left.before = power_cut
            found = store.again(left)
            found.add(b"next")
            found.journal.sync()
            left.before = None
            assert found.power_cut().commands == found.commands

    store.disk.before = torn_groups
    store.journal.sync()


def test_startup_fsyncs_entries_left_in_page_cache_by_killed_process(store) -> None:
    class Killed(Exception):
        pass

    syncs: list[str] = []

    def kill(step) -> None:
        if step == type(step)("sync", "journal-00000001.segment"):
            syncs.append(step.name)
            if len(syncs) == 2:  # the first is of the file's length
                raise Killed

    store.add(b"a")
    store.disk.before = kill
    with pytest.raises(Killed):
        store.journal.sync()
    second = store.killed()
    assert second.journal.durable_index == 1
    assert second.commands == [b"a"]
    assert second.power_cut().commands == [b"a"]


def test_startup_fsyncs_vote_left_in_page_cache_by_killed_process(store) -> None:
    class Killed(Exception):
        pass

    def kill(step) -> None:
        if step.call == "sync":
            raise Killed

    store.journal.setCurrentTerm(7, "n2")
    store.disk.before = kill
    with pytest.raises(Killed):
        store.journal.sync()
    second = store.killed()
    assert state(second.journal) == ((), (7, "n2"))
    assert state(second.power_cut().journal) == ((), (7, "n2"))


def test_power_cut_during_crash_recovery_never_loses_a_synced_vote(store) -> None:
    """A power cut while a node recovers from being killed must not lose its last flushed Raft vote.

    The vote is stored in two copies. After a kill, the first may hold a new vote that is only in the page cache. Recovery
    must flush that copy before it overwrites the second, which holds the last vote that is safely on disk.
    """

    class Killed(Exception):
        pass

    store.journal.setCurrentTerm(6, "n2")
    store.journal.sync()
    store.journal.setCurrentTerm(7, "n3")
    store.disk.before = lambda step: kill(step.call == "sync")

    def kill(now: bool) -> None:
        if now:
            raise Killed

    with pytest.raises(Killed):
        store.journal.sync()
    left = store.disk.copy_after_process_kill()
    starts = 0

    def power_cut(_) -> None:
        nonlocal starts
        for again in left.possible_power_cut_states(stride=100):
            assert state(store.again(again).journal)[1] in ((6, "n2"), (7, "n3"))
            starts += 1

    left.before = power_cut
    store.again(left)
    assert starts > 50


def test_recovery_erases_torn_tail_bytes(store) -> None:
    store.add(b"a")
    store.journal.sync()
    store.add(b"torn" * 10)
    cuts = []
    store.disk.before = lambda step: cuts.extend(
        store.disk.possible_power_cut_states(stride=9) if step.call == "sync" else []
    )
    store.journal.sync()
    for left in cuts:
        found = store.again(left)
        found.add(b"next")
        found.journal.sync()
        data = found.disk.file_contents(found.path, "journal-00000001.segment")
        assert not data[data.rindex(b"next") + len(b"next") :].strip(b"\0")
