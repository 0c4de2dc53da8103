"""Tests that a peer too far behind the leader's log installs the leader's snapshot, either completely or not at all."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import replace

import pytest
from snapshot_lives import Life, Nodes, through_the_codec

from holdfast_coordinator.raft.core.messages import (
    Ack,
    Append,
    Message,
    SnapshotChunk,
    SnapshotOffer,
    SnapshotResponse,
)
from holdfast_coordinator.raft.errors import EngineFailure
from holdfast_coordinator.raft.snapshot import compaction, snapshot_transfer
from holdfast_coordinator.raft.snapshot.snapshots import compute_snapshot_info
from holdfast_jepsen.doubles.memory_disk import MemoryDisk

pytestmark = pytest.mark.slow

PIECE = 64


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shrink the chunk size so that a snapshot of a few hundred bytes is sent in several chunks."""
    monkeypatch.setattr(snapshot_transfer, "SNAPSHOT_CHUNK_BYTES", PIECE)


def behind(*, seed: int = 1, entries: int = 40) -> tuple[Nodes, str, str]:
    """Make one of three nodes miss entries that the others then compact. Return the cluster, its leader and that node."""
    nodes = Nodes(seed=seed)
    leader = nodes.elect()
    away = next(name for name in nodes.names if name != leader)
    nodes.propose(leader, b"before")
    nodes.settle(*nodes.names)
    nodes.cluster.isolate(away)
    for number in range(entries):
        nodes.propose(leader, b"entry %d" % number)
        nodes.cluster.run_for(0.01)
    others = [name for name in nodes.names if name != away]
    nodes.settle(*others)
    for name in others:
        nodes.lives[name].take_snapshot()
    nodes.propose(leader, b"after")
    nodes.settle(*others)
    return nodes, leader, away


def assert_equal(nodes: Nodes) -> None:
    states = [nodes.lives[name].host.state for name in nodes.names]
    assert states[0] == states[1] == states[2]
    assert [item[2] for item in states[0]][:1] == ["before"]


def test_lagging_peer_receives_snapshot_then_following_entries() -> None:
    nodes, leader, away = behind()
    nodes.cluster.heal_all()
    nodes.settle(*nodes.names)
    assert_equal(nodes)
    life = nodes.lives[away]
    assert life.host.restored == [nodes.lives[leader].store.newest.index]
    assert life.kernel.stats.snapshots_installed == 1
    assert [nodes.lives[name].kernel.stats.snapshots_sent for name in nodes.names] == [
        int(name == leader) for name in nodes.names
    ]
    assert life.names == [f"snapshot-{life.host.restored[0]:020d}"]
    assert len(life.journal) < 10


def test_installed_snapshot_survives_power_cut() -> None:
    nodes, _, away = behind()
    nodes.cluster.heal_all()
    nodes.settle(*nodes.names)
    nodes.crash(away)
    nodes.cluster.start(away)
    nodes.settle(*nodes.names)
    assert_equal(nodes)
    assert nodes.lives[away].kernel.stats.snapshots_installed == 0


def test_cluster_converges_after_snapshot_install_and_leader_changes() -> None:
    nodes, leader, away = behind()
    nodes.cluster.heal_all()
    nodes.settle(*nodes.names)
    nodes.crash(leader)
    for _ in range(6):
        present = nodes.elect()
        if present == away:
            break
        nodes.crash(present)
        nodes.cluster.start(leader)
        leader = present
    nodes.cluster.start(leader)
    present = nodes.elect()
    nodes.propose(present, b"and on")
    nodes.settle(*nodes.names)
    assert_equal(nodes)


def test_slow_snapshot_transfer_triggers_no_election() -> None:
    """A slow transfer of a snapshot from the leader to a follower must not cause an election.

    Both nodes must count the transfer's messages as heartbeats.
    """
    nodes, leader, away = behind(entries=200)
    other = next(name for name in nodes.names if name not in (leader, away))
    nodes.crash(other)
    term = nodes.lives[leader].kernel.term
    nodes.cluster.latency_seconds = 0.05
    nodes.cluster.heal_all()
    nodes.cluster.run_for(1.5)
    assert nodes.lives[away].kernel.applied_index < nodes.lives[leader].kernel.last_index
    nodes.settle(away, within=60)
    assert nodes.lives[leader].kernel.term == nodes.lives[away].kernel.term == term
    assert nodes.lives[away].host.state == nodes.lives[leader].host.state


def test_transfer_completes_while_leader_takes_newer_snapshots() -> None:
    """While a leader sends a snapshot to a follower, it must keep the Raft log entries that come after that snapshot.

    If it deleted them whenever it took a newer snapshot, the follower might never catch up.
    """
    nodes, leader, away = behind(entries=200)
    life = nodes.lives[leader]
    nodes.cluster.latency_seconds = 0.05
    nodes.cluster.heal_all()
    for number in range(100):
        nodes.propose(leader, b"during %d" % number)
        nodes.cluster.run_for(0.25)
        life.take_snapshot()
        if nodes.lives[away].kernel.applied_index > life.journal[0][1]:
            break
    assert nodes.lives[away].kernel.stats.snapshots_installed == 1
    nodes.settle(*nodes.names)
    assert_equal(nodes)
    nodes.cluster.run_for(1)
    life.take_snapshot()
    assert len(life.journal) < 10, "nobody needs the rest"


@pytest.mark.parametrize("interval", [{"after_entries": 1}, {"after_bytes": 1}])
def test_journal_outgrows_a_small_interval_only_while_a_transfer_makes_progress(interval) -> None:
    nodes, leader, away = behind(entries=200)
    life, config = nodes.lives[leader], compaction.CompactionConfig((), keep_entries=0, **interval)
    nodes.cluster.heal_all()
    nodes.cluster.run_until(lambda: life.kernel.has_joiner_behind_index(100), within=5)
    nodes.cluster.isolate(away)
    first, index = life.journal[0][1], life.store.newest.index
    assert len(life.journal) < 10
    nodes.propose(leader, *[b"more"] * 10)
    compaction.trim_journal(life.kernel, life.journal, index, config)
    assert life.journal[0][1] == first < index
    nodes.clock.now += snapshot_transfer.STALL_SECONDS_MAX
    compaction.trim_journal(life.kernel, life.journal, index, config)
    assert life.journal[0][1] == index


def lossy(
    chance: float, seed: int, change: Callable[[Message], Message]
) -> Callable[[Message], Message]:
    rng = random.Random(seed)  # noqa: S311 - a schedule, not a secret

    def carry(message: Message) -> Message:
        arrived = through_the_codec(message)
        if isinstance(arrived, SnapshotChunk) and rng.random() < chance:
            return change(arrived)
        return arrived

    return carry


DAMAGE: dict[str, Callable[[SnapshotChunk], Message]] = {
    "missing": lambda chunk: replace(chunk, index=chunk.index + 1),
    "in the wrong place": lambda chunk: replace(chunk, offset=chunk.offset + PIECE),
    "again an earlier one": lambda chunk: replace(chunk, offset=0),
    "changed": lambda chunk: replace(chunk, data=bytes(len(chunk.data))),
    "cut short": lambda chunk: replace(chunk, data=chunk.data[:-1]),
}


@pytest.mark.sampled("seed")
@pytest.mark.parametrize("how", DAMAGE)
@pytest.mark.parametrize("seed", range(3))
def test_transfer_recovers_from_lost_or_corrupt_chunks(how: str, seed: int) -> None:
    nodes, leader, away = behind(seed=seed)
    nodes.carry = lossy(0.1, seed, DAMAGE[how])
    nodes.cluster.heal_all()
    before = nodes.lives[away].host.state[:]
    for _ in range(400):
        nodes.cluster.run_for(0.1)
        life = nodes.lives[leader]
        life.store.verified_suspicions = life.store.suspicions  # as the scrub does
        if life.store.newest.index < life.kernel.wanted_snapshot_index <= life.kernel.applied_index:
            life.take_snapshot()  # as the compactor does after a refusal
        if nodes.lives[away].host.restored:
            break
        assert nodes.lives[away].host.state == before, "nothing is replaced by a part"
    nodes.carry = through_the_codec
    nodes.settle(*nodes.names)
    assert_equal(nodes)


def test_out_of_order_chunks_are_dropped_and_requested_again() -> None:
    nodes, leader, away = behind()
    nodes.cluster.heal_all()
    nodes.cluster.pause_link(leader, away)
    link = nodes.cluster.running[leader].outgoing[away].queue
    shuffled = 0
    for _ in range(200):
        nodes.cluster.run_for(0.12)
        messages = list(link)
        shuffled += sum(isinstance(message, SnapshotChunk) for _, message in messages) > 1
        random.Random(shuffled).shuffle(messages)  # noqa: S311 - a schedule, not a secret
        link.clear()
        link.extend(messages)
        while link:
            nodes.cluster.deliver_one(leader, away)
        if nodes.lives[away].host.restored:
            break
    assert shuffled > 2
    nodes.cluster.resume_link(leader, away)
    nodes.settle(*nodes.names)
    assert_equal(nodes)
    assert nodes.lives[away].kernel.stats.dropped["piece of a snapshot out of order"] > 0


def test_transfer_resumes_at_offset_after_reconnect() -> None:
    nodes, leader, away = behind(entries=200)
    offsets: list[int] = []

    def carry(message: Message) -> Message:
        if isinstance(message, SnapshotChunk):
            offsets.append(message.offset)
        return through_the_codec(message)

    nodes.carry = carry
    nodes.cluster.heal_all()
    nodes.cluster.run_until(lambda: len(offsets) > 12, within=5)
    nodes.cluster.cut_link(leader, away)
    nodes.cluster.run_for(0.2)
    nodes.cluster.heal_link(leader, away)
    nodes.settle(*nodes.names)
    assert_equal(nodes)
    assert offsets.count(0) == 1
    assert len(offsets) - len(set(offsets)) <= snapshot_transfer.WINDOW_CHUNKS


def test_transfer_is_finished_after_compaction_and_followed_by_the_newer_snapshot(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(compaction, "JOURNAL_GROWTH_FACTOR_MAX", 0)
    nodes, leader, away = behind(entries=200)
    nodes.cluster.heal_all()
    nodes.cluster.run_until(
        lambda: nodes.lives[away].names != [] and nodes.lives[away].host.restored == [], within=5
    )
    first = nodes.lives[leader].store.newest
    others = [name for name in nodes.names if name != away]
    nodes.cluster.pause_link(leader, away)
    for number in range(20):
        nodes.propose(leader, b"more %d" % number)
        nodes.cluster.run_for(0.01)
    nodes.settle(*others)
    nodes.lives[leader].take_snapshot()
    assert nodes.lives[leader].names == [f"snapshot-{nodes.lives[leader].store.newest.index:020d}"]
    nodes.cluster.run_for(0.2)  # the next heartbeat looks again
    nodes.cluster.resume_link(leader, away)
    nodes.settle(*nodes.names)
    assert_equal(nodes)
    assert nodes.lives[away].host.restored == [first.index, nodes.lives[leader].store.newest.index]


# One follower, spoken to by hand.


def follower(disk: MemoryDisk | None = None) -> Life:
    life = Life(disk or MemoryDisk(), name="n1", peers=("n2", "n3"), segment_bytes=1 << 20)
    for peer in ("n2", "n3"):
        life.kernel.on_peer_connected(peer)
    return life


def say(life: Life) -> list[Message]:
    said: list[Message] = []
    life.kernel.sync_and_send(lambda _peer, messages: said.extend(messages))
    return said


def own(first: int, last: int, term: int = 1) -> tuple[tuple[int, bytes], ...]:
    return tuple((term, b"\x10%d" % index) for index in range(first, last + 1))


PAYLOAD = b'[[50, 1, "state"]]'


def offer(
    index: int = 50, *, term: int = 1, stamp: int = 1, payload: bytes = PAYLOAD
) -> SnapshotOffer:
    info = compute_snapshot_info(index, term, payload)
    return SnapshotOffer(term, stamp, index, info.term, info.length, info.digest)


def test_d10_follower_ahead_of_snapshot_refuses_it_and_keeps_log_suffix() -> None:
    """A follower whose Raft log already extends past a snapshot that the leader offers must keep its later entries.

    It has acknowledged them, so they may count toward a commit (Raft paper, section 7).
    """
    life = follower()
    life.kernel.receive("n2", Append(1, 60, 1, 0, 1, own(2, 63)))
    life.kernel.tick()
    say(life)
    for index in (55, 62):  # committed, and not yet committed but the same entry
        life.kernel.receive("n2", offer(index, stamp=index))
        assert say(life)[-1] == Ack(1, index + 1, True, False, index)
        assert (life.kernel.last_index, life.host.restored) == (63, [])


def test_snapshot_from_newer_term_replaces_conflicting_log() -> None:
    life = follower()
    life.kernel.receive("n2", Append(1, 1, 1, 0, 1, own(2, 55)))
    life.kernel.tick()
    say(life)
    life.kernel.receive("n3", offer(50, term=2))
    assert say(life)[-1] == SnapshotResponse(2, 1, 50, 0, False)
    life.kernel.receive("n3", SnapshotChunk(2, 2, 50, 0, PAYLOAD))
    life.read_snapshot()
    assert say(life)[-1] == Ack(2, 51, True, False, 2)
    assert (life.kernel.last_index, life.kernel.commit_index, life.kernel.applied_index) == (
        50,
    ) * 3
    assert life.host.state == [[50, 1, "state"]]
    life.kernel.receive("n2", offer(70, term=1))
    assert life.host.restored == [50], "an older leader is not heard"


def test_d11_snapshot_with_corrupt_chunk_is_never_acked() -> None:
    life = follower()
    life.kernel.receive("n2", offer())
    life.kernel.receive("n2", SnapshotChunk(1, 2, 50, 0, bytes(len(PAYLOAD))))
    assert SnapshotResponse(1, 2, 50, 0, True) in say(life)
    assert (life.kernel.last_index, life.host.restored, life.names) == (1, [], [])
    life.kernel.receive("n2", offer(stamp=3))
    life.kernel.receive("n2", SnapshotChunk(1, 4, 50, 0, PAYLOAD))
    life.read_snapshot()
    assert say(life)[-1] == Ack(1, 51, True, False, 4)


def test_snapshot_that_the_state_machine_cannot_load_stops_the_node_and_is_discarded() -> None:
    """A follower that receives a snapshot that it cannot read, as from a newer version, must stop and discard it.

    After a restart, the follower must have its previous state.
    """
    life = follower()
    unreadable = b"not json"
    life.kernel.receive("n2", offer(payload=unreadable))
    life.kernel.receive("n2", SnapshotChunk(1, 2, 50, 0, unreadable))
    with pytest.raises(EngineFailure, match="cannot be used by this version"):
        life.read_snapshot()
    again = follower(life.disk.copy_after_process_kill())
    assert (again.names, again.store.newest) == ([], None)


def reading() -> Life:
    """Return a follower that has received the whole snapshot of entry 50, and whose host has loaded only part of it."""
    life = follower()
    life.kernel.receive("n2", Append(1, 11, 1, 0, 1, own(2, 20)))
    life.kernel.tick()
    life.kernel.receive("n2", offer(stamp=2))
    life.kernel.receive("n2", SnapshotChunk(1, 3, 50, 0, PAYLOAD))
    life.kernel.tick()
    say(life)
    return life


def test_follower_answers_leader_while_loading_snapshot() -> None:
    """A follower must keep answering the leader while it loads a snapshot.

    Loading 100,000 locks takes half a second, and such a silence is long enough to cause an election.
    """
    life = reading()
    assert life.kernel.next_deadline() == 0.0
    life.kernel.receive("n2", offer(stamp=4))
    assert say(life) == [SnapshotResponse(1, 4, 50, len(PAYLOAD), False)]
    assert (life.kernel.last_index, life.host.restored) == (20, [])
    life.read_snapshot()
    assert say(life) == [Ack(1, 51, True, False, 4)], "of the last offer"
    assert (life.kernel.last_index, life.host.restored) == (50, [50])


def test_follower_discards_a_snapshot_when_its_log_passes_the_snapshot_index_during_loading() -> (
    None
):
    """A follower must discard a snapshot if its Raft log grows past the snapshot while the snapshot is being loaded.

    Installing it would drop acknowledged entries, as the Raft library pysyncobj does (D10 in docs/internals/engine.md).

    time 0: the follower is loading a snapshot that ends at entry 50.
    time 1: a new leader sends all entries up to 60, which the follower acknowledges.
    """
    life = reading()
    life.kernel.receive("n3", Append(2, 20, 20, 1, 9, own(21, 60)))
    life.kernel.tick()
    assert say(life)[-1] == Ack(2, 61, True, False, 9)
    life.read_snapshot()
    assert (life.kernel.last_index, life.host.restored, life.kernel.stats.snapshots_installed) == (
        60,
        [],
        0,
    )
    assert life.names == []


def test_newer_snapshot_supersedes_snapshot_being_loaded() -> None:
    life = reading()
    newer = b'[[70, 1, "newer"]]'
    life.kernel.receive("n2", offer(70, stamp=4, payload=newer))
    life.kernel.receive("n2", SnapshotChunk(1, 5, 70, 0, newer))
    life.read_snapshot()
    assert life.host.restored == [70]
    assert say(life)[-1] == Ack(1, 71, True, False, 5)
    assert life.names == [f"snapshot-{70:020d}"]


def test_snapshot_from_former_leader_is_installed_without_ack() -> None:
    """If the leader changes while a follower loads a snapshot, the follower installs it but sends no acknowledgement.

    A snapshot holds only committed entries, so it stays valid. An acknowledgement would belong to the old leader's term.
    """
    life = reading()
    life.kernel.receive("n3", Append(2, 1, 55, 1, 9, ()))
    say(life)
    life.read_snapshot()
    assert life.host.restored == [50]
    assert not [each for each in say(life) if isinstance(each, Ack)]


def test_power_cut_during_snapshot_load_keeps_old_state() -> None:
    life = reading()
    again = follower(life.disk.copy_after_power_cut())
    assert (again.kernel.last_index, again.names, again.store.newest) == (20, [], None)


def test_leader_with_corrupt_snapshot_file_sends_it_once_the_scrub_has_rewritten_it() -> None:
    nodes, leader, away = behind()
    life = nodes.lives[leader]
    name = life.names[0]
    path = life.directory.files.path
    data = bytearray(life.disk.file_contents(path, name))
    data[-10] ^= 1
    life.disk.corrupt_file(path, name, bytes(data))
    nodes.cluster.heal_all()
    nodes.cluster.run_until(lambda: life.store.is_suspect, within=5)
    life.store.rewrite_newest("a wrong checksum")
    life.store.verified_suspicions = life.store.suspicions
    nodes.cluster.run_until(lambda: nodes.lives[away].host.state == life.host.state, within=30)
    assert nodes.lives[away].store.newest == life.store.newest


def test_follower_is_not_caught_up_until_snapshot_is_installed() -> None:
    """A follower that still needs a snapshot from the leader must not count as caught up.

    It has applied its whole local Raft log, but that must not make it report that it is ready for clients.
    """
    nodes, _, away = behind()
    nodes.crash(away)
    nodes.cluster.heal_all()
    nodes.cluster.start(away)
    life = nodes.lives[away]
    while not life.host.restored:
        said = life.kernel.leader_commit_index
        assert said is None or life.kernel.applied_index < said
        nodes.cluster.run_for(0.001)
    nodes.settle(*nodes.names)
    assert life.kernel.leader_commit_index == life.kernel.applied_index
