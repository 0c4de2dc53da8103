"""Tests that record store files survive crashes, are transferred with their snapshot, and give no answer if damaged."""

import hashlib
import json
import os
import random
import resource
import shutil
import signal
import subprocess
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from coordinator.record_store.stored_node import read_whole_state
from holdfast_coordinator.node import compaction
from holdfast_coordinator.raft.errors import AttachmentsDamaged, SnapshotError, SnapshotFileError
from holdfast_coordinator.raft.snapshot import attachments, snapshots
from holdfast_coordinator.raft.snapshot.forking import CAPTURE_DESCRIPTOR
from holdfast_coordinator.raft.snapshot.snapshot_transfer import SnapshotReceiver
from holdfast_coordinator.raft.storage import recovery
from holdfast_coordinator.raft.storage.disk import OsDirectory
from holdfast_coordinator.record_store import database
from holdfast_coordinator.record_store.database import StoreDamaged

pytestmark = pytest.mark.slow

KEYS = [f"pay/{number}" for number in range(40)]


@pytest.fixture
def node(node, monkeypatch):
    """Return a node whose snapshot has a record store with a table file that counts as large."""
    monkeypatch.setattr(attachments, "SMALL_FILE_BYTES", 20_000)
    rng = random.Random(1)  # noqa: S311 - seeded test data
    for key in KEYS:
        node.complete(key, rng.randbytes(1_000).hex())
    node.take_snapshot()
    return node


def table_file(node):
    (found,) = node.store_path.glob("records/*.sst")
    return found


def flip_bit(path, offset):
    data = bytearray(path.read_bytes())
    data[offset] ^= 1
    path.write_bytes(data)


def restart(node):
    """Run startup recovery on a journal truncated to the node's oldest snapshot, and return the snapshot store."""
    node.journal.deleteEntriesTo(min(node.snapshots.snapshot_indices()) - node.journal[0][1])
    store = snapshots.SnapshotStore(node.directory.files, cluster="c", life=2)
    recovery.recover_from_snapshot(node.journal, store)
    return store


def read_stream(node):
    with closing(node.snapshots.open_reader(node.snapshots.newest)) as reader:
        stream = b""
        while piece := reader.read(len(stream), 50_000):
            stream += piece
    return stream


def receive(tmp_path, info, stream, chunk_bytes):
    (tmp_path / "n2").mkdir(exist_ok=True)
    store = snapshots.SnapshotStore(OsDirectory(tmp_path / "n2"), cluster="c", life=1)
    receiver = SnapshotReceiver(store)
    receiver.accept_offer(info)
    for offset in range(0, len(stream), chunk_bytes):
        receiver.receive_chunk(info.index, offset, stream[offset : offset + chunk_bytes])
    store.commit_temporary(receiver.finish_if_complete().name, info)
    return store


def test_new_snapshot_hard_links_existing_sst_files_without_modifying_them(node):
    before = {path: path.read_bytes() for path in node.store_path.glob("*/*")}
    old = table_file(node)
    node.complete("more")
    node.take_snapshot()
    assert (node.store_path / "records" / old.name).samefile(old)
    assert {path: path.read_bytes() for path in before} == before


@pytest.mark.parametrize("chunk_bytes", [19, 4_096, 1 << 20])
def test_snapshot_transfer_delivers_the_database_files_to_the_peer(node, tmp_path, chunk_bytes):
    received = receive(tmp_path, node.snapshots.newest, read_stream(node), chunk_bytes)
    assert read_whole_state(received) == node.twin.snapshot()
    assert received.attached_bytes == node.snapshots.attached_bytes > 40_000


@pytest.mark.parametrize("offset", [0, 9, 17, 30, 3_000, -30_000, -1])
def test_peer_rejects_a_snapshot_transfer_with_a_flipped_bit(node, tmp_path, offset):
    stream = bytearray(read_stream(node))
    stream[offset] ^= 1
    with pytest.raises(SnapshotFileError):
        receive(tmp_path, node.snapshots.newest, bytes(stream), 4_096)
    assert not list((tmp_path / "n2").glob("snapshot-*"))


@pytest.mark.parametrize("path", ["../n1/peers", "/etc/x", "records/../../x", "records/..", "x"])
def test_a_manifest_cannot_name_a_file_outside_the_store(path):
    payload = attachments.prepend_manifest((attachments.AttachedFile(path, 0, b""),), b"")
    with pytest.raises(SnapshotFileError, match="invalid or repeated name"):
        attachments.split_manifest(payload)


def test_a_backup_is_verified_to_its_last_byte(node, tmp_path):
    header = snapshots.SnapshotHeader(node.snapshots.newest, "c", False, has_attachments=True)
    whole, backup = snapshots.encode_header(header) + read_stream(node), tmp_path / "backup"
    backup.write_bytes(whole)
    assert snapshots.read_verified_snapshot(backup)[0] == header
    flip_bit(backup, -1)
    with pytest.raises(SnapshotFileError, match="truncated or corrupt"):
        snapshots.read_verified_snapshot(backup)
    backup.write_bytes(whole[: -node.snapshots.attached_bytes])
    with pytest.raises(SnapshotFileError, match="the header says"):
        snapshots.read_verified_snapshot(backup)


@pytest.mark.parametrize("renames", [0, 1, 2])
def test_snapshot_and_store_are_committed_atomically_under_a_crash(node, monkeypatch, renames):
    states = [node.twin.snapshot()]
    node.complete("more")
    name, info = node.build_snapshot()
    rename, done = node.directory.files.rename, []

    def rename_until_crash(old, new):
        if len(done) < renames:
            done.append(rename(old, new))
        if len(done) == renames:
            raise KeyboardInterrupt

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):  # noqa: PT012 - patch, then crash
        patch.setattr(node.directory.files, "rename", rename_until_crash)
        node.snapshots.commit_temporary(name, info)
    states += [states[0], node.twin.snapshot()]
    assert read_whole_state(restart(node)) == states[renames]
    assert not list(node.path.glob("*.tmp"))
    assert (node.path / f"store-{info.index:020}").exists() == (renames == 2)


@pytest.mark.parametrize("writer", ["subprocess", "peer"])
def test_every_file_and_directory_is_synced_before_the_commit(node, tmp_path, monkeypatch, writer):
    synced = {}

    def record_sync(descriptor):
        status = os.fstat(descriptor)
        synced[status.st_ino] = status.st_size

    node.complete("more")
    stream = read_stream(node)
    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, record_sync)
    if writer == "peer":
        store = receive(tmp_path, node.snapshots.newest, stream, 4_096)
    else:
        store = node.snapshots
        store.commit_temporary(*node.build_snapshot())
    directory = store.attachments_path(snapshots.file_name(store.newest.index))
    for path in (directory, *directory.rglob("*")):
        assert synced.get(path.stat().st_ino) == path.stat().st_size, path


@pytest.mark.parametrize(
    "damage",
    [
        lambda node: shutil.rmtree(node.store_path),
        lambda node: table_file(node).unlink(),
        lambda node: os.truncate(table_file(node), 30_000),
        lambda node: flip_bit(next(node.store_path.glob("records/MANIFEST-*")), -1),
        lambda node: shutil.rmtree(node.store_path / "order"),
        lambda node: os.truncate(next(node.store_path.glob("records/MANIFEST-*")), 0),
    ],
    ids=["no store", "no table", "short table", "wrong manifest", "no folder", "empty file"],
)
def test_damaged_database_files_are_found_by_a_snapshot_and_at_the_start(node, damage):
    node.complete("more")
    damage(node)
    with pytest.raises(AttachmentsDamaged, match="store of done records is damaged"):
        node.build_snapshot()
    with pytest.raises(SnapshotError, match=r"its store file .*/store-.*empty data directory"):
        restart(node)
    found = recovery.find_repairable_damage(node.journal, node.snapshots)
    assert (found.index, found.payload is None) == (node.snapshots.newest.index, False)


def test_new_generation_lists_no_file_without_data_but_the_pointers(node):
    assert {Path(each.path).name for each in node.snapshots.manifest if not each.has_data} == {
        "CURRENT"
    }


@pytest.mark.parametrize(
    "harm",
    [
        os.unlink,
        lambda path: path.write_bytes(b"\xffjunk" * 9_000),
        lambda path: (path.unlink(), path.symlink_to(path)),
    ],
    ids=["removed", "overwritten", "unreadable"],
)
def test_listed_files_without_data_stop_no_transfer_start_or_snapshot(
    node, tmp_path, monkeypatch, harm
):
    with monkeypatch.context() as patch:  # release 0.2.0 lists such files
        patch.setattr(database, "_remove_scratch_files", lambda path: False)
        node.complete("older release")
        node.take_snapshot()
    for path in list(node.store_path.glob("*/*")):
        if path.suffix != ".sst" and not path.name.startswith(("MANIFEST", "CATALOG")):
            harm(path)
    received = receive(tmp_path, node.snapshots.newest, read_stream(node), 4_096)
    expected = node.twin.snapshot()
    node.complete("more")
    later = node.build_snapshot()
    assert read_whole_state(received) == read_whole_state(node.snapshots) == expected
    node.commit_snapshot(*later)
    assert read_whole_state(restart(node)) == node.twin.snapshot()


def test_store_of_a_missing_snapshot_file_is_kept_until_a_later_snapshot_replaces_it(node):
    orphan, path = node.store_path, node.snapshots.path(node.snapshots.newest.index)
    node.complete("more")
    path.unlink()
    name, info = node.build_snapshot()
    store = snapshots.SnapshotStore(node.directory.files, cluster="c", life=2)
    store.commit_temporary(name, info)
    store.remove_temporary_files()
    assert orphan.exists()
    store.remove_older_snapshots()
    assert store.list_attachment_directories() == [
        store.attachments_path(store.path(info.index).name)
    ]


@pytest.mark.parametrize(
    ("pattern", "harm"),
    [
        ("records/MANIFEST-*", lambda path: flip_bit(path, 5)),
        ("order/*.sst", lambda path: flip_bit(path, 5)),
        ("order/MANIFEST-*", os.unlink),
    ],
    ids=["manifest", "small table", "missing"],
)
def test_damage_between_verifying_and_cloning_a_store_fails_the_snapshot(
    node, monkeypatch, pattern, harm
):
    path, clone = max(node.store_path.glob(pattern)), attachments.clone_directory

    def harm_then_clone(*arguments):
        harm(path)
        clone(*arguments)

    monkeypatch.setattr(attachments, "clone_directory", harm_then_clone)
    node.complete("more")
    with pytest.raises(AttachmentsDamaged, match=str(path)):
        node.build_snapshot()


def test_sealing_keeps_the_digest_only_of_table_files_with_the_same_name_and_size(tmp_path):
    folder = tmp_path / "store" / "records"
    folder.mkdir(parents=True)
    for name in ("1.sst", "2.sst", "3.sst", "CURRENT"):
        (folder / name).write_bytes(b"old")
    cloned = attachments.seal_directory(folder.parent, ())
    (folder / "3.sst").unlink()
    written = {"1.sst": b"bad", "2.sst": b"longer", "4.sst": b"new", "CURRENT": b"new"}
    for name, content in written.items():
        (folder / name).write_bytes(content)
    assert attachments.seal_directory(folder.parent, cloned) == tuple(
        (f"records/{name}", len(content), hashlib.sha256(content).digest())
        for name, content in (written | {"1.sst": b"old"}).items()
    )


def test_a_read_of_a_corrupt_block_reports_damage_and_gives_no_answer(node):
    flip_bit(table_file(node), 100)
    node.store.switch(node.machine, node.store_path)
    with pytest.raises(StoreDamaged):
        node.machine.lock("pay/0")
    assert table_file(node).name in str(node.damage[0])
    with pytest.raises(StoreDamaged):
        node.acquire("pay/0")


def test_store_older_than_snapshot_is_refused(node):
    older = node.store_path
    node.complete("more")
    node.take_snapshot()
    with pytest.raises(AttachmentsDamaged, match="the lock table needs"):
        node.store.switch(node.machine, older)


def test_failed_write_loses_no_data_and_is_not_reported_as_damage(node, tmp_path):
    def limit_file_size():
        signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
        resource.setrlimit(resource.RLIMIT_FSIZE, (150_000, 150_000))

    rng = random.Random(2)  # noqa: S311 - seeded test data
    for number in range(100):
        node.complete(f"more/{number}", rng.randbytes(1_000).hex())
    capture, pipe = tmp_path / "capture", subprocess.PIPE
    capture.write_bytes(msgspec.msgpack.encode(node.capture()))
    with_capture = ("sh", "-c", f'exec "$@" {CAPTURE_DESCRIPTOR}<"$0"', capture)
    command = (*with_capture, *compaction.snapshot_subprocess_command())
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, preexec_fn=limit_file_size) as child:  # noqa: S603, PLW1509 - our own program
        child.stdin.write(node.build_job().to_json().encode() + b"\n")
        child.stdin.flush()
        result = json.loads(child.stdout.read())
    assert list(result) == ["error"]
    assert f"{Path('records')} cannot be written" in result["error"]
    node.take_snapshot()
    assert read_whole_state(node.snapshots) == node.twin.snapshot()


def test_a_lack_of_descriptors_is_not_reported_as_damage(node):
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
    try:
        with pytest.raises(SnapshotError) as raised:
            node.store.switch(node.machine, node.store_path)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert "Remove the cause, then start the node again" in str(raised.value)
