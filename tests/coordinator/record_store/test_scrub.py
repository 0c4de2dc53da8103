"""Tests that the scrubber finds damage in files that nothing else reads, and reports no false positives."""

import errno
import os
from contextlib import closing
from types import SimpleNamespace
from unittest import mock

import pytest

from coordinator.record_store.stored_node import StoredNode, read_whole_state
from holdfast_coordinator.raft.admin import AdminCommands
from holdfast_coordinator.raft.snapshot import scrub
from holdfast_coordinator.raft.snapshot.backup_reader import BackupReader
from holdfast_coordinator.raft.snapshot.scrub import FIRST_PASS_SECONDS, RewritableState, Scrubber
from holdfast_coordinator.raft.storage.verification import read_verified_journal
from kit.waiting import until

pytestmark = pytest.mark.slow

INTERVAL_SECONDS = 3_600


class Scrubbed:
    """A scrubber on a real record store. This object also stands in for the scrubber's Raft kernel and host."""

    def __init__(self, node):
        self.node, self.now, self.host = node, 0.0, self
        self.damage, self.stats = None, SimpleNamespace(repairs=0)
        self.repair = SimpleNamespace(damage_to_recheck=None)
        self.found, self.failures = [], []
        self.scrubber = Scrubber(
            node.snapshots,
            self,
            INTERVAL_SECONDS,
            clock=lambda: self.now,
            fail=self.failures.append,
            rewritable=RewritableState(
                node.path,
                node.journal,
                (node.directory, node.journal),
            ),
        )

    def report_damage(self, reason):
        self.damage = reason

    def on_attachment_damaged(self, path, reason):
        self.found.append(path)

    suspend = rebuild = report_damage

    async def run_at(self, now):
        self.now = now
        self.scrubber.start_if_due()
        await until(lambda: self.scrubber._task is None)
        assert not self.failures
        return self.scrubber.stats.passes

    @property
    def table(self):
        return next(self.node.store_path.glob("records/*.sst"))


@pytest.fixture
def scrubbed(tmp_path, monkeypatch):
    monkeypatch.setattr(scrub, "BYTES_PER_SECOND_MIN", 1 << 40)
    node = StoredNode(tmp_path / "n1")
    node.complete("pay/1")
    node.take_snapshot()
    yield Scrubbed(node)
    node.close()


def flip_last_bit(path):
    content = path.read_bytes()
    path.write_bytes(content[:-1] + bytes([content[-1] ^ 1]))


async def test_passes_begin_soon_after_the_start_at_each_interval_and_on_suspicion(scrubbed):
    times = (1, FIRST_PASS_SECONDS, INTERVAL_SECONDS, FIRST_PASS_SECONDS + INTERVAL_SECONDS)
    assert [await scrubbed.run_at(now) for now in times] == [0, 1, 1, 2]
    scrubbed.node.snapshots.suspect()
    assert await scrubbed.run_at(scrubbed.now) == 3
    assert not scrubbed.node.snapshots.is_suspect
    assert (scrubbed.found, scrubbed.damage) == ([], None)
    assert scrubbed.scrubber.stats.damaged_files == 0


@pytest.mark.parametrize(
    "harm",
    [flip_last_bit, os.unlink, lambda path: os.truncate(path, 10), lambda p: os.truncate(p, 10**7)],
    ids=["flipped", "missing", "shorter", "longer"],
)
async def test_scrub_names_the_damaged_attachment(scrubbed, harm):
    table = scrubbed.table
    harm(table)
    await scrubbed.run_at(FIRST_PASS_SECONDS)
    assert scrubbed.found == [f"records/{table.name}"]
    assert scrubbed.scrubber.stats.damaged_files == 1


@pytest.mark.parametrize("harm", [flip_last_bit, os.unlink], ids=["flipped", "missing"])
async def test_damaged_snapshot_file_is_rewritten_from_memory_without_a_repair(scrubbed, harm):
    store = scrubbed.node.snapshots
    path = store.path(store.newest.index)
    before = path.read_bytes()
    harm(path)
    assert await scrubbed.run_at(FIRST_PASS_SECONDS) == 1
    assert (path.read_bytes(), scrubbed.damage) == (before, None)
    assert scrubbed.scrubber.stats.damaged_files == 1


async def test_snapshots_that_replace_the_files_during_a_pass_are_no_damage(scrubbed, monkeypatch):
    node, read, replacements = scrubbed.node, scrub._read_from_disk, [1, 2]

    def replace_then_read(path, offset):
        if replacements and path.is_relative_to(node.store_path):
            node.complete(f"pay/new-{replacements.pop()}")
            node.take_snapshot()
            node.snapshots._remove_matching(path.parts[-3].__eq__, in_background=False)
        return read(path, offset)

    monkeypatch.setattr(scrub, "_read_from_disk", replace_then_read)
    assert await scrubbed.run_at(FIRST_PASS_SECONDS) == 1
    assert (replacements, scrubbed.found, scrubbed.damage) == ([], [], None)


async def test_lack_of_descriptors_is_no_damage_and_the_pass_is_repeated(scrubbed, monkeypatch):
    def fail(path, offset):
        raise OSError(errno.EMFILE, "Too many open files")

    with monkeypatch.context() as patch:
        patch.setattr(scrub, "_read_from_disk", fail)
        assert await scrubbed.run_at(FIRST_PASS_SECONDS) == 0
    assert await scrubbed.run_at(2 * FIRST_PASS_SECONDS) == 1
    assert scrubbed.found == []


def flip_bit_at(offset):
    def flip(path):
        with path.open("r+b") as file:
            os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, offset)[0] ^ 1]), offset)

    return flip


@pytest.mark.parametrize(
    ("name", "harm"),
    [
        ("journal-00000001.segment", flip_bit_at(150)),
        ("journal-00000001.segment", flip_bit_at(2 << 20)),
        ("journal-00000002.segment", flip_bit_at(20)),
        ("journal-00000002.segment", lambda path: os.truncate(path, 1 << 20)),
        ("journal-00000002.segment", os.unlink),
        ("vote", flip_bit_at(4_100)),
        ("vote", os.unlink),
        ("identity.json", flip_bit_at(30)),
        ("boot", lambda path: os.truncate(path, 0)),
    ],
    ids=["entry", "unused", "header", "short", "lost", "slot", "no vote", "identity", "boot"],
)
async def test_damaged_journal_vote_or_identity_is_rewritten_from_memory(scrubbed, name, harm):
    node, journal = scrubbed.node, scrubbed.node.journal
    journal.files._begin_segment()
    node.complete("pay/2")
    journal.setCurrentTerm(3, "n2")
    journal.sync()
    harm(node.path / name)
    assert await scrubbed.run_at(FIRST_PASS_SECONDS) == 1
    assert read_verified_journal(node.path).vote == "n2"
    node.complete("pay/3")
    journal.setCurrentTerm(4, "n3")
    journal.sync()
    assert await scrubbed.run_at(FIRST_PASS_SECONDS + INTERVAL_SECONDS) == 2
    assert (scrubbed.scrubber.stats.damaged_files, scrubbed.damage) == (1, None)
    found = read_verified_journal(node.path)
    assert (found.entries, found.term, found.vote) == (tuple(journal), 4, "n3")
    assert (found.node, found.directory_id, found.boots) == ("n1", node.directory.id, 1)


async def test_snapshot_succeeds_although_the_journal_is_damaged(scrubbed):
    node = scrubbed.node
    node.complete("pay/2")
    node.journal.sync()
    flip_bit_at(150)(node.path / "journal-00000001.segment")
    node.take_snapshot()
    assert read_whole_state(node.snapshots) == node.twin.snapshot()


async def test_journal_is_scrubbed_while_the_store_awaits_a_repair(scrubbed):
    scrubbed.damage = "a flipped bit"
    (scrubbed.node.path / "vote").unlink()
    assert await scrubbed.run_at(FIRST_PASS_SECONDS) == 0
    assert read_verified_journal(scrubbed.node.path).term == 1


async def test_journal_that_grows_and_is_compacted_during_a_pass_is_no_damage(
    scrubbed, monkeypatch
):
    journal, read, steps = scrubbed.node.journal, scrub._read_from_disk, ["grow", "grow", "trim"]
    journal.files._begin_segment()

    def write_then_read(path, offset):
        if steps:
            scrubbed.node.complete(f"pay/new-{len(steps)}")
            if steps.pop(0) == "trim":
                journal.deleteEntriesTo(len(journal) - 1)
            journal.sync()
        return read(path, offset)

    monkeypatch.setattr(scrub, "_read_from_disk", write_then_read)
    assert await scrubbed.run_at(FIRST_PASS_SECONDS) == 1
    assert (steps, journal.segment_count, scrubbed.scrubber.stats.damaged_files) == ([], 1, 0)


async def test_journal_without_room_for_a_copy_stays_in_use_and_is_rewritten_later(
    scrubbed, monkeypatch, caplog
):
    node = scrubbed.node
    flip_bit_at(150)(node.path / "journal-00000001.segment")
    with monkeypatch.context() as patch:
        patch.setattr(node.directory.files, "free_bytes", lambda: 1 << 20)
        assert await scrubbed.run_at(FIRST_PASS_SECONDS) == 0
    assert caplog.messages == ["file_damaged", "scrub_failed"]
    node.complete("pay/2")
    assert await scrubbed.run_at(2 * FIRST_PASS_SECONDS) == 1
    assert read_verified_journal(node.path).entries == tuple(node.journal)


@pytest.mark.parametrize("harm", [None, flip_last_bit, lambda path: os.truncate(path, 10)])
def test_reading_a_damaged_backup_makes_the_store_suspect(scrubbed, harm):
    store = scrubbed.node.snapshots
    if harm is not None:
        harm(scrubbed.table)
    with closing(BackupReader(store, store.newest)) as reader:
        offset = 0
        while piece := reader.read(offset, 500):
            offset += len(piece)
    assert store.is_suspect == (harm is not None)


@pytest.mark.parametrize("harm", [flip_last_bit, os.unlink], ids=["flipped", "missing"])
async def test_backup_of_an_idle_node_first_rewrites_its_damaged_snapshot_file(scrubbed, harm):
    store = scrubbed.node.snapshots
    index = scrubbed.applied_index = store.newest.index
    resources = mock.Mock(snapshots=store, scrubber=scrubbed.scrubber, snapshot_index=index)
    resources.config.cluster = "test"
    admin = AdminCommands(resources, mock.AsyncMock(running_kernel=scrubbed), pytest.fail)
    intact = store.path(index).read_bytes()
    harm(store.path(index))
    _, reader = await admin.open_backup()
    reader.close()
    assert store.path(index).read_bytes() == intact
