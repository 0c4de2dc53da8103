"""Tests of when a node captures and commits a snapshot, and that a paused node accepts no entries."""

from __future__ import annotations

import asyncio
import dataclasses
from unittest.mock import Mock

import pytest
from snapshot_lives import Nodes
from test_compactor import RealLife, words

from holdfast_coordinator.raft.core.messages import ENTRY_OVERHEAD_BYTES, encode_members_entry
from holdfast_coordinator.raft.errors import SnapshotError
from holdfast_coordinator.raft.membership.configuration import Member, split_snapshot_payload
from holdfast_coordinator.raft.snapshot import compaction
from holdfast_coordinator.raft.snapshot.compactor import write_capture
from kit.waiting import until


@pytest.fixture
def life(tmp_path):
    life = RealLife(tmp_path / "n1")
    yield life
    life.close()
    assert life.failures == []


def build_inline_compactor(life, failing=(), **config):
    """Return a compactor that runs without a subprocess, and the list of its jobs.

    The jobs whose 1-based numbers are in `failing` raise an error.
    """
    compactor, jobs = life.compactor((), **config), []

    def start(job):
        jobs.append(job)
        if len(jobs) in failing:
            raise SnapshotError("the disk is full")
        capture = compactor._capture(job)
        return lambda: write_capture(life.directory.files, job, capture, None)

    compactor._start_subprocess = start
    return compactor, jobs


async def run_if_due(compactor):
    compactor.start_if_due()
    await until(lambda: compactor._task is None)
    return compactor.stats.taken


@pytest.mark.parametrize("config", [{"after_entries": 12}, {"after_bytes": 1_000}])
async def test_snapshot_is_due_at_its_threshold_and_covers_the_whole_backlog(life, config):
    compactor, _ = build_inline_compactor(life, **config)
    life.propose(*[b"x" * 99] * 9)
    assert (await run_if_due(compactor), compactor.age.percent // 10) == (0, 9)
    life.propose(b"x" * 99)
    assert (await run_if_due(compactor), compactor.age) == (1, (12, 0))
    assert (life.store.load(12)[1], compactor.backlog.size_bytes) == (life.host.snapshot(), 0)


async def test_entries_before_a_snapshot_are_freed_once_as_many_bytes_follow_it(life):
    compactor, _ = build_inline_compactor(life, keep_bytes=100)
    life.propose(*words(10))
    info = await compactor.take_snapshot_now()
    for retained in (3, 0):
        life.propose(b"x" * 60)
        assert (await run_if_due(compactor), life.journal[0][1]) == (1, info.index - retained)


@pytest.mark.parametrize(("offset", "is_covered"), [(0, False), (1, True), (3, True), (4, False)])
def test_capture_takes_members_from_exactly_the_entries_of_its_job(life, offset, is_covered):
    """The job covers three entries after its base. The members change `offset` entries after that base."""
    life.propose(*words(10))
    compactor, _ = build_inline_compactor(life)
    plain, last, term = life.journal[-1]
    change = encode_members_entry([Member("n1", ("127.0.0.1", 7701))], 0)
    base = last + 1
    for index in range(base, base + 5):
        life.journal.add(change if index == base + offset else plain, index, term)
    life.journal.deleteEntriesTo(3)
    job = dataclasses.replace(compactor._build_job(), base=base, index=base + 3)
    members, _ = split_snapshot_payload(compactor._capture(job).payload)
    assert (members and members.index) == (base + offset if is_covered else None)


def test_paused_or_disconnected_member_is_not_following():
    nodes = Nodes(seed=3)
    kernel = nodes.lives[leader := nodes.elect()].kernel
    other = min(set(nodes.names) - {leader})
    assert kernel.are_all_members_following
    kernel.set_paused_nodes(frozenset([other]))
    assert not kernel.are_all_members_following
    kernel.set_paused_nodes(frozenset())
    kernel.on_peer_disconnected(other)
    assert not kernel.are_all_members_following


@pytest.mark.timeout(60)  # the fault is a loop that never yields
async def test_request_in_the_turn_in_which_a_snapshot_ends_waits_for_the_next_one(life):
    life.propose(b"one")
    compactor, _ = build_inline_compactor(life, after_entries=2)
    requests = []

    def request_snapshot(seconds):
        compactor.stats.observer = None
        life.propose(b"two")
        requests.append(asyncio.create_task(compactor.take_snapshot_now()))

    compactor.stats.observer = request_snapshot
    compactor.start_if_due()
    await until(lambda: requests)
    assert (await requests[0]).index == life.kernel.applied_index


@pytest.mark.parametrize(("entries", "seconds"), [(1, 30), (50, 10)])
async def test_failed_snapshot_is_reported_until_a_retry_which_a_large_backlog_brings_forward(
    life, monkeypatch, entries, seconds
):
    monkeypatch.setattr(compaction, "DUE_BYTES_MIN", 10 * ENTRY_OVERHEAD_BYTES)
    life.propose(*words(entries))
    compactor, _ = build_inline_compactor(life, failing={1}, after_bytes=1_000)
    assert await compactor.take_snapshot_now() is None
    life.clock.now += seconds - 1
    assert (await run_if_due(compactor), compactor.backlog.failure) == (0, "the disk is full")
    life.clock.now += 2
    assert (await run_if_due(compactor), compactor.backlog.failure) == (1, None)


async def test_snapshot_is_committed_only_once_its_last_entry_is_durable(life, monkeypatch):
    life.propose(b"one")
    compactor, _ = build_inline_compactor(life)
    polls = []

    class LaggingJournal(list):
        @property
        def durable_index(self):
            polls.append(life.store.newest)
            return life.journal.durable_index - (len(polls) < 3)

    monkeypatch.setattr(compaction, "trim_journal", lambda *_: None)
    compactor._journal = LaggingJournal(life.journal)
    assert await compactor.take_snapshot_now() == life.store.newest
    assert polls == [None] * 3


@pytest.mark.parametrize("is_stopped", [False, True])
async def test_capture_waits_for_the_end_of_an_entry_unless_the_node_stops(life, is_stopped):
    life.propose(b"one")
    compactor, jobs = build_inline_compactor(life)
    entry_ended = asyncio.Event()
    life.host.wait_between_entries = entry_ended.wait
    taken = asyncio.create_task(compactor.take_snapshot_now())
    await until(lambda: compactor._task is not None)
    life.propose(b"two")
    if is_stopped:
        await compactor.stop()
    entry_ended.set()
    assert (await taken is None) == is_stopped
    assert [job.index for job in jobs] == ([] if is_stopped else [life.kernel.applied_index])


async def test_snapshot_that_runs_for_minutes_is_reported(life):
    compactor = life.compactor(("sh", "-c", "read job; read more"), after_entries=1)
    life.propose(b"one")
    compactor.start_if_due()
    await until(lambda: compactor._process)
    life.clock.now += compaction.STALLED_SECONDS + 1
    assert "has been running for 121 s" in compactor.backlog.failure
    await compactor.stop()


@pytest.mark.parametrize("spare", ["intact", "damaged", "no room", "no room later"])
async def test_large_damaged_snapshot_is_rewritten_or_replaced_and_only_a_full_disk_keeps_its_copy_in_memory(
    life, monkeypatch, spare
):
    life.propose(*[b"x" * 100_000] * 20)
    if spare == "no room":
        monkeypatch.setattr(life.directory.files, "free_bytes", lambda: 0)
    compactor, _ = build_inline_compactor(life)
    info = await compactor.take_snapshot_now()
    copy = life.store._contents[1]
    if spare == "no room later":
        monkeypatch.setattr(life.directory.files, "free_bytes", lambda: 0)
    compactor.start_if_due()
    assert (len(copy.head) < info.length / 5) == bool(copy._rest) == ("room" not in spare)
    life.store.path(info.index).write_bytes(b"damaged")
    if spare == "damaged":
        copy._rest.write(1_000, b"damaged")
    if spare != "damaged":
        life.store.rewrite_newest("a test")
    else:
        with pytest.raises(OSError, match="no intact spare copy"):
            life.store.rewrite_newest("a test")
    life.propose(b"more")
    assert await run_if_due(compactor) == (1 if spare != "damaged" else 2)
    assert life.store.load(life.store.newest.index)[0].info == life.store.newest


@pytest.mark.parametrize("fault", ["damaged", "unreadable"])
async def test_faulty_spare_copy_leaves_a_full_disk_after_one_read(life, monkeypatch, fault):
    life.propose(*[b"x" * 100_000] * 4)
    await build_inline_compactor(life)[0].take_snapshot_now()
    read = Mock(return_value=b"damaged", side_effect=OSError if fault == "unreadable" else None)
    life.store._contents[1]._rest.read = read
    monkeypatch.setattr(life.directory.files, "free_bytes", lambda: 0)
    life.store.make_room()
    life.store.make_room()
    assert read.call_count == 1
    with pytest.raises(OSError, match="no intact spare copy"):
        life.store.rewrite_newest("a test")


async def test_spare_copy_is_made_from_a_loaded_payload_but_not_from_a_damaged_file(life):
    life.propose(*[b"x" * 100_000] * 4)
    info = await build_inline_compactor(life)[0].take_snapshot_now()
    store, path = life.store, life.store.path(info.index)
    intact = path.read_bytes()
    store.set_newest(*store.load(info.index))
    path.write_bytes(intact[:-7] + b"damaged")
    with pytest.raises(SnapshotError, match="does not match its SHA-256"):
        store.copy_payload(path.name, info)
    store.rewrite_newest("a test")
    assert path.read_bytes() == intact


@pytest.mark.parametrize("is_compacted", [False, True])
def test_paused_leader_hands_over_takes_no_entries_and_catches_up_afterwards(is_compacted):
    nodes = Nodes(seed=3)
    paused = nodes.elect()
    nodes.settle(*nodes.names)

    def set_paused(*names):
        for life in nodes.lives.values():
            life.kernel.set_paused_nodes(frozenset(names))

    set_paused(paused)
    nodes.cluster.run_until(lambda: nodes.leader() not in (None, paused), within=0.3)
    leader, last = nodes.leader(), nodes.lives[paused].kernel.last_index
    term = nodes.lives[leader].kernel.term
    nodes.propose(leader, *words(30))
    nodes.cluster.run_for(3)
    if is_compacted:
        nodes.lives[leader].take_snapshot(keep=1)
        assert nodes.lives[leader].journal[0][1] > last + 1
    assert nodes.lives[paused].kernel.last_index == last
    set_paused()
    nodes.settle(*nodes.names)
    assert nodes.lives[paused].host.state == nodes.lives[leader].host.state
    assert bool(nodes.lives[paused].host.restored) == is_compacted
    assert nodes.lives[paused].kernel.term == term
