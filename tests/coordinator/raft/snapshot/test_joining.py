"""Tests of a follower that receives a snapshot with record files.

The follower copies only the files that it lacks, frees disk space for them, and can start on a disk that is full of
leftovers from earlier transfers.
"""

import errno
import itertools
import logging
import os
import random
import shutil
from types import SimpleNamespace

import pytest

from holdfast_coordinator.raft.core.kernel import Kernel, KernelConfig
from holdfast_coordinator.raft.core.messages import Ack, Append, SnapshotResponse
from holdfast_coordinator.raft.errors import AttachmentsDamaged, EngineFailure
from holdfast_coordinator.raft.snapshot import (
    attachments,
    disk_room,
    received_parts,
    snapshot_transfer,
    snapshots,
)
from holdfast_coordinator.raft.storage import disk, journal, journal_files
from holdfast_coordinator.raft.storage.datadir import DataDirectory
from holdfast_jepsen.doubles.raft_driver import VirtualClock

pytestmark = pytest.mark.slow

CHUNK = 1_000
FILE = 20 * CHUNK
SPARE = 6 * CHUNK


@pytest.fixture(autouse=True)
def small_sizes(monkeypatch, caplog):
    caplog.set_level(logging.INFO)
    monkeypatch.setattr(snapshot_transfer, "SNAPSHOT_CHUNK_BYTES", CHUNK)
    monkeypatch.setattr(snapshot_transfer, "WINDOW_CHUNKS", 1)
    monkeypatch.setattr(received_parts, "CHECK_STEP_BYTES", CHUNK)
    monkeypatch.setattr(attachments, "SMALL_FILE_BYTES", CHUNK)
    monkeypatch.setattr(disk, "SPARE_BYTES", SPARE)
    monkeypatch.setattr(journal_files, "RESERVE_BYTES", 4 * CHUNK)
    monkeypatch.setattr(disk_room, "SLACK_BYTES", CHUNK)
    monkeypatch.setattr(attachments, "remove_directory", lambda path, **_: shutil.rmtree(path))
    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, lambda _: None, raising=False)


def content(name):
    return random.Random(name).randbytes(FILE)  # noqa: S311 - seeded test data


def commit_snapshot(store, files, index, names):
    name = store.new_temporary_name(index)
    directory = store.attachments_path(name)
    (directory / "records").mkdir(parents=True)
    for each in names:
        (directory / "records" / each).write_bytes(content(each))
    payload = attachments.prepend_manifest(attachments.seal_directory(directory, ()), b"state")
    info = snapshots.write_snapshot(files, name, cluster="c", index=index, term=1, payload=payload)
    store.commit_temporary(name, info)


def used_bytes(path):
    files = [each.stat() for each in path.rglob("*") if each.is_file()]
    return sum({each.st_ino: each.st_size for each in files}.values())


class Host:
    """A host that reads the files of each snapshot that it loads, and detects wrong contents."""

    def __init__(self):
        self.files, self.is_suspended = {}, False

    def load_snapshot(self, index, term, payload, directory=None):
        yield
        files = {each.name: each.read_bytes() for each in directory.glob("records/*")}
        if any(data != content(name) for name, data in files.items()):
            raise AttachmentsDamaged("a wrong block")
        self.files, self.is_suspended = files, False

    def suspend(self, reason):
        self.files, self.is_suspended = {}, True

    def rebuild(self, payload, attachments, entries):
        raise AssertionError("this node has no scrub")

    has_waiting_callers = False
    unstored_percent = 0
    apply = use_attachments = on_leader_change = on_attachment_damaged = lambda *_: ()


class Pair:
    """A leader's snapshot sender, connected to a complete follower on a real disk."""

    def __init__(self, root, monkeypatch):
        self.path, self.clock, self.stamps = root / "n1", VirtualClock(), itertools.count(1)
        self.leader_files = disk.OsDisk().open_directory(root / "n2")
        self.store = snapshots.SnapshotStore(self.leader_files, cluster="c", life=1)
        self.sender = snapshot_transfer.SnapshotSender(self.store, 0.1)
        self.copied, self.refusals, self.capacity = 0, 0, 1 << 30
        monkeypatch.setattr(
            disk.OsDirectory, "free_bytes", lambda _: self.capacity - used_bytes(self.path)
        )
        self.start()

    def start(self):
        self.directory = DataDirectory.open(self.path, cluster="c", node="n1")
        self.journal, self.host = journal.Journal(self.directory, reserve_bytes=1024), Host()
        self.kernel = Kernel(
            KernelConfig(node="n1", peers=("n2", "n3")),
            self.journal,
            self.host,
            clock=self.clock,
            rng=random.Random(0),  # noqa: S311 - a schedule
            snapshots=snapshots.SnapshotStore(
                self.directory.files, cluster="c", life=self.directory.boot
            ),
        )
        self.kernel.on_peer_connected("n2")

    def stop(self):
        self.sender.cancel("n1")
        self.kernel.close()
        self.journal._destroy()
        self.directory.close()

    def restart(self):
        self.stop()
        self.start()

    def publish(self, index, names):
        """Give the leader a new snapshot, which the next connection offers."""
        commit_snapshot(self.store, self.leader_files, index, names)
        self.sender.cancel("n1")

    def leave_free(self, count):
        self.capacity = used_bytes(self.path) + count

    def exchange(self, messages):
        said = []
        for message in messages:
            self.kernel.receive("n2", message)
        self.kernel.tick()
        self.kernel.sync_and_send(lambda _, sent: said.extend(sent))
        return said

    def run(self, *, bytes_max=1 << 30, seconds=8):
        """Run a transfer until its end or a limit, and return whether the follower has acknowledged it.

        `sent` counts the bytes of all chunks, and `copied` those that the follower has taken.
        """
        self.copied = self.sent = 0
        stamp, sizes = self.stamps.__next__, {}
        for _ in range(seconds * 4):
            now = self.clock.now = self.clock.now + 0.25
            self.kernel.run_housekeeping()
            messages = [self.sender.next_offer("n1", term=1, index_min=0, now=now, new_stamp=stamp)]
            while messages or self.kernel.next_deadline() == 0.0:
                said, messages = self.exchange(messages), []
                for each in said:
                    if isinstance(each, Ack):
                        return self.sender.finish_if_caught_up("n1", each.next_index - 1)
                    if isinstance(each, SnapshotResponse):
                        self.refusals += each.refused
                        self.copied += sizes.pop(each.stamp, 0)
                        if each.refused or self.copied >= bytes_max:
                            return False
                        messages += self.sender.next_chunks("n1", each, term=1, new_stamp=stamp)
                sizes |= {chunk.stamp: len(chunk.data) for chunk in messages}
                self.sent += sum(len(chunk.data) for chunk in messages)
        return False

    @property
    def copied_files(self):
        return round(self.copied / FILE, 1)

    def assert_has(self, names):
        assert sorted(self.host.files) == sorted(names)
        assert self.kernel.damage is self.kernel.transfer_status is None
        (store,) = [each for each in self.path.iterdir() if each.is_dir()]
        snapshots.read_verified_snapshot(self.path / store.name.replace("store", "snapshot"))

    def own_file(self, name):
        (found,) = self.path.glob(f"store-*[0-9]/records/{name}")
        return found


@pytest.fixture
def pair(tmp_path, monkeypatch):
    made = Pair(tmp_path, monkeypatch)
    made.publish(10, "abc")
    yield made
    made.stop()


@pytest.fixture
def joined(pair):
    assert pair.run()
    pair.assert_has("abc")
    return pair


def flip_bit(path):
    with path.open("r+b") as file:
        first = file.read(1)[0]
        file.seek(0)
        file.write(bytes([first ^ 1]))


def logged(caplog, event):
    return [record for record in caplog.records if record.message == event]


class TestReuse:
    @pytest.mark.parametrize(("names", "new"), [("abcd", 1), ("0b", 1), ("abc", 0), ("xy", 2)])
    @pytest.mark.parametrize("restarts", [False, True])
    def test_next_snapshot_copies_only_its_new_files(self, joined, names, new, restarts):
        if restarts:
            joined.restart()
        joined.publish(20, names)
        assert joined.run()
        assert joined.copied_files == new
        assert joined.sent <= joined.copied + 2 * CHUNK
        joined.assert_has(names)

    @pytest.mark.parametrize("restarts", [False, True])
    def test_interrupted_copy_continues_within_a_file_of_a_newer_snapshot(self, pair, restarts):
        pair.run(bytes_max=1.5 * FILE)
        assert pair.kernel.transfer_status == "copying the leader's snapshot: 0.0 of 0.1 MiB"
        if restarts:
            pair.restart()
        pair.publish(20, "abcd")
        assert pair.run()
        assert pair.copied_files == 2.5
        pair.assert_has("abcd")

    def test_join_finishes_although_every_transfer_is_overtaken(self, pair, caplog):
        for index in range(20, 30):
            if pair.run(bytes_max=0.6 * FILE):
                break
            pair.publish(index, "abc")
        pair.assert_has("abc")
        reasons = {(e.direction, e.reason) for e in logged(caplog, "snapshot_transfer_interrupted")}
        assert reasons == {
            ("out", "the connection was lost"),
            ("in", "the leader offers another snapshot; the files that both share are kept"),
        }
        assert {each.direction for each in logged(caplog, "snapshot_transfer_finished")} == {
            "in",
            "out",
        }

    @pytest.mark.parametrize("name", ["a", "b"], ids=["whole", "partial"])
    def test_kept_file_that_a_power_cut_has_spoiled_is_copied_again(self, pair, name):
        pair.run(bytes_max=1.5 * FILE)
        pair.restart()
        flip_bit(next(pair.path.glob(f"received/records.{name}.*")))
        assert pair.run()
        assert (pair.copied_files, pair.refusals) == (2.5, 0)
        pair.assert_has("abc")

    @pytest.mark.parametrize("found_by", ["a read", "the start", "the transfer"])
    def test_only_the_damaged_file_of_a_store_is_copied(self, joined, found_by, caplog):
        if found_by == "the transfer":
            joined.restart()
        flip_bit(joined.own_file("b"))
        if found_by == "a read":
            joined.kernel.report_damage("a wrong block")
        elif found_by == "the start":
            joined.restart()
        joined.publish(20, "abc")
        assert joined.run()
        assert (joined.copied_files, joined.refusals) == (1, 0)
        joined.assert_has("abc")
        assert "records/b" in logged(caplog, "snapshot_transfer_interrupted")[-1].reason

    def test_file_damaged_since_its_transfer_is_hashed_after_a_failed_load(self, joined):
        flip_bit(joined.own_file("b"))
        joined.publish(20, "abc")
        assert not joined.run()
        joined.publish(21, "abc")
        assert joined.run()
        assert (joined.copied_files, joined.refusals) == (1, 1)
        joined.assert_has("abc")

    def test_corrupt_file_of_the_leader_is_refused_and_the_others_are_kept(self, pair):
        flip_bit(next(pair.leader_files.path.glob("store-*/records/b")))
        assert not pair.run()
        assert pair.refusals == 1
        pair.publish(20, "abc")
        assert pair.run()
        assert pair.copied_files == 1
        pair.assert_has("abc")

    def test_transfers_work_without_hard_links(self, joined, monkeypatch):
        def refuse(*_):
            raise OSError(errno.EPERM, "no hard links")

        monkeypatch.setattr(received_parts, "os", SimpleNamespace(link=refuse))
        joined.publish(20, "abx")
        assert joined.run()
        assert joined.copied_files == 3
        joined.assert_has("abx")

    @pytest.mark.parametrize("restarts", [False, True])
    def test_kept_files_are_removed_when_the_node_catches_up_from_a_log(self, pair, restarts):
        pair.run(bytes_max=1.5 * FILE)
        if restarts:
            pair.restart()
        pair.kernel.run_housekeeping()
        assert (pair.path / "received").exists()
        pair.exchange([Append(1, 2, 1, 0, 99, ((1, b"\x10x"),))])
        pair.kernel.run_housekeeping()
        assert not [each for each in pair.path.iterdir() if each.is_dir()]


class TestRoom:
    def test_store_is_kept_if_the_new_files_fit_beside_it(self, joined, caplog):
        joined.leave_free(FILE + SPARE + CHUNK)
        joined.publish(20, "abx")
        assert joined.run()
        assert not logged(caplog, "store_removed_to_make_room")

    @pytest.mark.parametrize(("names", "new"), [("xyz", 3), ("axy", 2)])
    def test_outdated_store_is_given_up_and_not_called_damage(self, joined, caplog, names, new):
        joined.leave_free(SPARE + 3 * CHUNK)
        joined.publish(20, names)
        assert joined.run()
        assert joined.copied_files == new
        joined.assert_has(names)
        assert len(logged(caplog, "store_removed_to_make_room")) == 1
        assert not [each for each in caplog.records if each.levelno >= logging.ERROR]
        assert joined.kernel.stats.repairs == 0

    def test_node_that_crashes_without_its_store_keeps_its_log_and_finishes(self, joined):
        joined.leave_free(FILE)
        joined.publish(20, "xyz")
        joined.run(bytes_max=1.5 * FILE)
        assert joined.host.is_suspended
        assert joined.kernel.is_store_removed
        joined.restart()
        assert (joined.kernel.term, joined.kernel.last_index) == (1, 10)
        assert joined.run()
        joined.assert_has("xyz")

    def test_damaged_store_is_given_up_but_for_its_sound_files(self, joined):
        flip_bit(joined.own_file("b"))
        joined.restart()
        joined.leave_free(SPARE + 3 * CHUNK)
        joined.publish(20, "abc")
        assert joined.run()
        assert joined.copied_files == 1
        joined.assert_has("abc")

    @pytest.mark.parametrize("free", [FILE, 2 * CHUNK])
    def test_snapshot_that_cannot_fit_is_awaited_with_the_store_intact(self, joined, caplog, free):
        joined.leave_free(free)
        joined.publish(20, "vwxyz")
        assert not joined.run(seconds=20)
        assert joined.sent <= 2 * CHUNK
        assert sorted(joined.host.files) == ["a", "b", "c"]
        (line,) = logged(caplog, "snapshot_does_not_fit")
        assert line.reason == joined.kernel.transfer_status
        assert "needs 1 MiB more" in line.reason
        joined.capacity += line.missing_bytes
        assert joined.run()
        joined.assert_has("vwxyz")

    def test_write_that_fails_despite_free_space_gives_up_the_store(self, joined, monkeypatch):
        quota, write = used_bytes(joined.path) + FILE, disk.OsFile.write

        def write_within_quota(file, offset, data):
            if file.name in "xyz" and used_bytes(joined.path) + len(data) > quota:
                raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))
            write(file, offset, data)

        monkeypatch.setattr(disk.OsFile, "write", write_within_quota)
        joined.publish(20, "xyz")
        assert joined.run()
        joined.assert_has("xyz")

    def test_damaged_node_accepts_entries_only_for_its_repair_or_while_its_disk_has_room(
        self, joined
    ):
        joined.kernel.report_damage("a wrong block")
        for free, committed, last_index in ((SPARE, 10, 11), (SPARE, 11, 11), (FILE, 11, 12)):
            joined.leave_free(free)
            joined.kernel.run_housekeeping()
            joined.exchange([Append(1, committed, committed, 1, 999, ((1, b"\x10x"),))])
            assert joined.kernel.last_index == last_index


class TestLeftovers:
    @pytest.fixture
    def path(self, joined):
        """Return a data directory with the snapshot of entry 10 and every kind of leftover file."""
        store = snapshots.SnapshotStore(joined.directory.files, cluster="c", life=9)
        commit_snapshot(store, joined.directory.files, 5, "o")
        for name in (f"store-{12:020}.1-1.tmp", f"store-{3:020}", f"store-{11:020}", "received"):
            (joined.path / name).mkdir()
            (joined.path / name / "file").write_bytes(bytes(FILE))
        (joined.path / f"snapshot-{12:020}.1-1.tmp").write_bytes(bytes(FILE))
        joined.directory.close()
        return joined.path

    def open(self, path):
        DataDirectory.open(path, cluster="c", node="n1").close()
        names = [each.name for each in path.iterdir()]
        return sorted(name.replace("0" * 18, "") for name in names if name[0] in "sr")

    @pytest.mark.parametrize(
        ("deficit", "left"),
        [
            (0, "received snapshot-05 snapshot-10 store-03 store-05 store-10 store-11"),
            (2 * FILE, "received snapshot-10 store-10 store-11"),
            (4 * FILE, "snapshot-10 store-10 store-11"),
            (9 * FILE, "snapshot-10 store-10"),
        ],
    )
    def test_leftovers_are_removed_until_there_is_room(self, joined, path, deficit, left):
        joined.leave_free(-deficit)
        assert self.open(path) == left.split()

    def test_older_snapshot_stays_if_the_newest_is_damaged(self, joined, path):
        joined.own_file("a").unlink()
        joined.leave_free(-9 * FILE)
        assert self.open(path) == ["snapshot-05", "snapshot-10", "store-05", "store-10"]

    def test_failed_write_removes_the_leftovers_whatever_seems_free(self, path, monkeypatch):
        write = os.pwrite

        def write_if_clean(*arguments):
            if list(path.glob("store-*.tmp")):
                raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))
            return write(*arguments)

        monkeypatch.setattr(os, "pwrite", write_if_clean)
        assert self.open(path) == ["snapshot-10", "store-10"]

    def test_nothing_is_removed_from_another_nodes_directory(self, joined, path):
        joined.leave_free(0)
        before = sorted(path.iterdir())
        with pytest.raises(EngineFailure, match="belongs to node n1"):
            DataDirectory.open(path, cluster="c", node="n2")
        assert sorted(path.iterdir()) == before
