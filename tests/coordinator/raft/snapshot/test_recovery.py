"""Tests of startup from every disk state that a crash can leave while a snapshot is taken or installed.

The tests follow the ALICE method, as in tests/coordinator/raft/storage: stop before each step, keep any subset of the
unsynced writes with one of them torn, and restart. The node must recover everything that was acknowledged.
"""

from __future__ import annotations

import pytest
from snapshot_lives import PATH, Life

from holdfast_coordinator.raft.core.messages import (
    Ack,
    Append,
    Message,
    SnapshotChunk,
    SnapshotOffer,
)
from holdfast_coordinator.raft.errors import SnapshotError
from holdfast_coordinator.raft.snapshot.compactor import write_capture
from holdfast_coordinator.raft.snapshot.snapshots import (
    HEADER_BYTES,
    SnapshotHeader,
    compute_snapshot_info,
    decode_header,
    encode_header,
    file_name,
)
from holdfast_jepsen.doubles.memory_disk import DiskOperation, MemoryDisk

pytestmark = pytest.mark.slow

WORDS = [b"%d" % number * 20 for number in range(12)]


def alone(disk: MemoryDisk) -> Life:
    return Life(disk)


def words(life: Life) -> list[bytes]:
    return [item[2].encode() for item in life.host.state]


def test_startup_restores_snapshot_and_replays_remaining_journal() -> None:
    life = alone(MemoryDisk())
    life.propose(*WORDS[:8])
    info = life.take_snapshot()
    life.propose(*WORDS[8:])
    assert life.journal[0][1] == info.index - 2
    again = alone(life.disk.copy_after_power_cut())
    assert again.host.restored == [info.index]
    again.propose(b"next")
    assert words(again) == [*WORDS, b"next"]


def test_d1_a_crash_at_any_step_of_taking_a_snapshot_loses_nothing() -> None:
    life = alone(MemoryDisk())
    life.propose(*WORDS[:4])
    life.take_snapshot()
    life.propose(*WORDS[4:])
    steps: set[str] = set()
    tried = 0

    def crash(step: DiskOperation) -> None:
        nonlocal tried
        steps.add(f"{step.call} {'journal' if 'journal' in step.name else 'snapshot'}")
        for left in (
            *life.disk.possible_power_cut_states(stride=150),
            life.disk.copy_after_process_kill(),
        ):
            found = alone(left)
            found.propose(b"next")
            assert words(found) == [*WORDS, b"next"]
            assert len(found.names) == 1
            found = alone(found.disk.copy_after_power_cut())
            found.propose()
            assert words(found) == [*WORDS, b"next"]
            tried += 1

    life.disk.before = crash
    life.take_snapshot()
    life.disk.before = None
    assert {"create snapshot", "rename snapshot", "write journal", "remove snapshot"} <= steps
    assert tried > 60


def test_d1_orphaned_compactor_does_not_affect_restarted_node() -> None:
    """A subprocess that is building a snapshot when its node is killed must not affect later starts of that node.

    time 0: the subprocess starts, and the node acknowledges further Raft log entries.
    time 1: the node is killed and restarts.
    time 2: the orphaned subprocess finishes its snapshot.
    time 3: the node restarts twice more, and must still have every entry.

    With the unpatched Raft library pysyncobj, the orphan's snapshot is put in place and the second restart clears the log.
    """
    life = alone(MemoryDisk())
    life.propose(*WORDS[:4])
    job, capture = life.job(), life.capture()
    life.propose(*WORDS[4:])
    second = alone(life.disk.copy_after_process_kill())
    write_capture(second.directory.files, job, capture, None)
    for _ in range(2):
        second = alone(second.disk.copy_after_process_kill())
        second.propose()
        assert words(second) == WORDS
        assert second.names == []


def test_d32_temporary_snapshot_names_are_unique_across_restarts() -> None:
    life = alone(MemoryDisk())
    names = {life.store.new_temporary_name(7), life.store.new_temporary_name(7)}
    again = alone(life.disk.copy_after_process_kill())
    assert len(names | {again.store.new_temporary_name(7)}) == 3


class Followed:
    """A follower with its own log that receives a snapshot of entry 50 from a leader of term 2."""

    PAYLOAD = b'[[50, 2, "state"]]'

    def __init__(self, disk: MemoryDisk) -> None:
        self.life = Life(disk, peers=("n2", "n3"))
        for peer in ("n2", "n3"):
            self.life.kernel.on_peer_connected(peer)

    def say(self) -> list[Message]:
        said: list[Message] = []
        self.life.kernel.sync_and_send(lambda _peer, messages: said.extend(messages))
        return said

    def follow(self) -> None:
        """Append entries 2 to 20 from a leader of term 1, with the first ten committed."""
        entries = tuple((1, b"\x10%d" % index) for index in range(2, 21))
        self.life.kernel.receive("n2", Append(1, 11, 1, 0, 1, entries))
        self.life.kernel.tick()
        self.say()

    def install(self) -> list[Message]:
        info = compute_snapshot_info(50, 2, self.PAYLOAD)
        kernel = self.life.kernel
        kernel.receive("n3", SnapshotOffer(2, 1, 50, 2, info.length, info.digest))
        self.say()
        kernel.receive("n3", SnapshotChunk(2, 2, 50, 0, self.PAYLOAD[:7]))
        kernel.receive("n3", SnapshotChunk(2, 3, 50, 7, self.PAYLOAD[7:]))
        self.life.read_snapshot()
        return self.say()


def test_snapshot_install_is_atomic_under_a_crash_at_any_step() -> None:
    node = Followed(MemoryDisk())
    node.follow()
    disk = node.life.disk
    seen: set[int] = set()
    tried = 0

    def check(left: MemoryDisk) -> None:
        nonlocal tried
        found = Life(left, peers=("n2", "n3"))
        found.kernel.tick()
        last = found.kernel.last_index
        seen.add(last)
        if last == 50:
            assert (len(found.journal), found.journal[0][1:]) == (1, (50, 2))
            assert found.host.state == [[50, 2, "state"]]
            assert found.kernel.commit_index == 50
        else:
            assert last == 20
            assert [item[0] for item in found.host.state] in ([], list(range(2, 12)))
            assert found.names == []
        assert found.journal.getCurrentTerm() >= 1
        tried += 1

    def crash(_step: DiskOperation) -> None:
        for left in (*disk.possible_power_cut_states(stride=150), disk.copy_after_process_kill()):
            check(left)

    disk.before = crash
    assert Ack(2, 51, True, False, 3) in node.install()
    disk.before = None
    assert seen == {20, 50}
    assert tried > 60
    seen.clear()
    check(disk.copy_after_power_cut())
    assert seen == {50}


def test_crash_during_install_recovery_is_recoverable() -> None:
    node = Followed(MemoryDisk())
    node.follow()
    stopped: list[MemoryDisk] = []

    def stop(step: DiskOperation) -> None:
        if step.call == "write" and "journal" in step.name and node.life.names:
            stopped.append(node.life.disk.copy_after_power_cut())

    node.life.disk.before = stop
    node.install()
    disk = stopped[-1]
    starts = 0

    def power_cut(_step: DiskOperation) -> None:
        nonlocal starts
        for left in disk.possible_power_cut_states(stride=40):
            assert Life(left, peers=("n2", "n3")).kernel.last_index == 50
            starts += 1

    disk.before = power_cut
    assert Life(disk, peers=("n2", "n3")).kernel.last_index == 50
    assert starts > 10


# What is refused.


def two_snapshots(keep: int) -> Life:
    """Return a node that was stopped after renaming its second snapshot, but before removing the first."""
    life = alone(MemoryDisk())
    life.propose(*WORDS[:4])
    life.take_snapshot(keep)
    first = life.disk.file_contents(PATH, life.names[0])
    index = life.store.newest.index
    life.propose(*WORDS[4:])
    life.take_snapshot(keep)
    file = life.directory.files.create(file_name(index))
    file.write(0, first)
    file.sync()
    life.directory.files.sync()
    return life


def flip(life: Life, name: str, at: int) -> None:
    data = bytearray(life.disk.file_contents(PATH, name))
    data[at] ^= 1
    life.disk.corrupt_file(PATH, name, bytes(data))


@pytest.mark.parametrize("at", [0, 9, 20, 40, 400, 511, 512, -1])
def test_d16_startup_fails_when_the_only_snapshot_is_corrupt_and_the_journal_is_compacted(
    at: int,
) -> None:
    """A node must refuse to start if its only snapshot is corrupt and the log entries that it covered are deleted.

    The unpatched Raft library pysyncobj instead starts with an empty state, can become leader, and never applies an entry
    again.
    """
    life = alone(MemoryDisk())
    life.propose(*WORDS)
    life.take_snapshot()
    flip(life, life.names[0], at)
    before = life.disk.copy_after_power_cut()
    with pytest.raises(SnapshotError, match=r"snapshot-0.*Nothing was changed.*ready majority"):
        alone(life.disk.copy_after_power_cut())
    assert before.file_contents(PATH, life.names[0]) == life.disk.file_contents(PATH, life.names[0])


def test_corrupt_snapshot_falls_back_to_older_snapshot_and_journal() -> None:
    life = two_snapshots(keep=100)
    flip(life, life.names[1], -1)
    found = alone(life.disk.copy_after_power_cut())
    found.propose(b"next")
    assert words(found) == [*WORDS, b"next"]
    assert found.host.restored == [found.store.newest.index]


def test_corrupt_snapshot_falls_back_to_complete_journal() -> None:
    life = alone(MemoryDisk())
    life.propose(*WORDS)
    life.take_snapshot(keep=100)
    flip(life, life.names[0], -1)
    found = alone(life.disk.copy_after_power_cut())
    found.propose()
    assert words(found) == WORDS


def test_gap_between_older_snapshot_and_journal_fails_startup() -> None:
    life = two_snapshots(keep=1)
    flip(life, life.names[1], -1)
    with pytest.raises(SnapshotError, match="newest usable snapshot"):
        alone(life.disk.copy_after_power_cut())


def test_d16_compacted_journal_without_snapshot_fails_startup() -> None:
    life = alone(MemoryDisk())
    life.propose(*WORDS)
    life.take_snapshot()
    life.directory.files.remove(life.names[0])
    life.directory.files.sync()
    with pytest.raises(SnapshotError, match="snapshot of the earlier entries is missing"):
        alone(life.disk.copy_after_power_cut())


def test_snapshot_without_journal_fails_startup() -> None:
    """A node that finds a snapshot but neither its Raft log nor its stored vote must refuse to start.

    Having forgotten its vote, it could vote twice in one term.
    """
    life = alone(MemoryDisk())
    life.propose(*WORDS)
    life.take_snapshot()
    for name in life.directory.files.list_files():
        if name.startswith(("journal-", "vote")):
            life.directory.files.remove(name)
    life.directory.files.sync()
    with pytest.raises(SnapshotError, match="vote"):
        alone(life.disk.copy_after_power_cut())


def test_a_snapshot_of_another_cluster_is_not_used() -> None:
    life = alone(MemoryDisk())
    life.propose(*WORDS)
    life.take_snapshot()
    data = life.disk.file_contents(PATH, life.names[0])
    info = decode_header(data).info
    foreign = encode_header(SnapshotHeader(info, "other", installed=False)) + data[HEADER_BYTES:]
    life.disk.corrupt_file(PATH, life.names[0], foreign)
    with pytest.raises(SnapshotError, match="belongs to cluster other"):
        alone(life.disk.copy_after_power_cut())


def test_startup_fails_when_the_journal_ends_before_the_snapshot_taken_from_it() -> None:
    """A node must refuse to start if its Raft log ends before the last entry of a snapshot that was built from that log.

    The log once contained that entry, so it must have been replaced by an older copy.
    """
    life = alone(MemoryDisk())
    life.propose(*WORDS[:4])
    old = {
        name: life.disk.file_contents(PATH, name)
        for name in life.directory.files.list_files()
        if name != "lock"
    }
    life.propose(*WORDS[4:])
    life.take_snapshot(keep=100)
    left = life.disk.copy_after_power_cut()
    for name in left.open_directory(PATH).list_files():
        if name.startswith(("journal-", "vote")):
            if name in old:
                left.corrupt_file(PATH, name, old[name])
            else:
                left.open_directory(PATH).remove(name)
    left.open_directory(PATH).sync()
    with pytest.raises(SnapshotError, match="taken from this journal, which now ends at entry"):
        alone(left)
