"""Tests of the `disk.Directory` and `disk.File` guarantees that the journal relies on, on a real file system."""

from __future__ import annotations

import errno
import fcntl
import os
import stat
import sys
import threading
from typing import TYPE_CHECKING, Any

import pytest

from holdfast_coordinator.raft.errors import EngineFailure
from holdfast_coordinator.raft.storage.datadir import DataDirectory
from holdfast_coordinator.raft.storage.disk import (
    LARGE_FILE_BYTES,
    TEMPORARY_SUFFIX,
    DirectoryLocked,
    OsDirectory,
    OsDisk,
    ReadOnlyDirectory,
    read_file,
    replace_file,
)
from holdfast_coordinator.raft.storage.journal import Journal
from holdfast_coordinator.raft.storage.vote import VOTE_FILE

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


class System:
    """A recorder of the open file descriptors, and of the files and directories that were synced."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.opened: dict[int, str] = {}
        self.synced: list[str] = []
        open_, close, fsync, fdatasync = os.open, os.close, os.fsync, os.fdatasync

        def opening(path: Path, *arguments: Any) -> int:
            descriptor = open_(path, *arguments)
            self.opened[descriptor] = path.name
            return descriptor

        def closing(descriptor: int) -> None:
            close(descriptor)
            del self.opened[descriptor]

        def syncing(descriptor: int) -> None:
            fsync(descriptor)
            self.synced.append(self.opened[descriptor])

        def syncing_data(descriptor: int) -> None:
            fdatasync(descriptor)
            self.synced.append(self.opened[descriptor])

        monkeypatch.setattr(os, "open", opening)
        monkeypatch.setattr(os, "close", closing)
        monkeypatch.setattr(os, "fsync", syncing)
        monkeypatch.setattr(os, "fdatasync", syncing_data)


@pytest.fixture
def system(monkeypatch: pytest.MonkeyPatch) -> Iterator[System]:
    """Yield a recorder of system calls, and assert afterwards that every descriptor was closed."""
    system = System(monkeypatch)
    yield system
    assert system.opened == {}


class TestADirectory:
    def test_directory_and_parents_are_created_durably_and_owner_only(
        self, tmp_path: Path, system: System
    ) -> None:
        OsDisk().open_directory(tmp_path / "data" / "n1")
        assert [stat.S_IMODE(path.stat().st_mode) for path in tmp_path.rglob("*")] == [0o700] * 2
        assert system.synced == [tmp_path.name, "data"]
        OsDisk().open_directory(tmp_path / "data" / "n1")
        assert len(system.synced) == 2

    def test_file_at_directory_path_is_refused(self, tmp_path: Path) -> None:
        (tmp_path / "file").touch()
        with pytest.raises(NotADirectoryError) as refused:
            OsDirectory(tmp_path / "file")
        assert refused.value.errno == errno.ENOTDIR
        assert refused.value.filename == str(tmp_path / "file")

    def test_file_names_are_listed_sorted_and_durable_after_sync(
        self, tmp_path: Path, system: System
    ) -> None:
        files = OsDirectory(tmp_path)
        for name in ("c", "a", "b"):
            files.create(name).close()
        files.rename("c", "a")
        assert files.list_files() == ["a", "b"]
        assert system.synced == []
        files.sync()
        assert system.synced == [tmp_path.name]

    def test_directory_lock_is_exclusive_and_names_holder(
        self, tmp_path: Path, system: System
    ) -> None:
        one, other = OsDirectory(tmp_path), OsDirectory(tmp_path)
        one.lock("lock", "process 12345")
        with pytest.raises(DirectoryLocked) as locked:
            other.lock("lock", "process 7")
        assert locked.value.args == ("process 12345",)
        assert len(system.opened) == 2
        one.close()
        one.close()
        other.lock("lock", "process 7")
        with pytest.raises(DirectoryLocked, match=r"^process 7$"):
            one.lock("lock", "")
        other.close()
        assert stat.S_IMODE((tmp_path / "lock").stat().st_mode) == 0o600

    def test_unsupported_file_locking_raises_error(
        self, tmp_path: Path, system: System, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """A node must fail with an error if it cannot lock its data directory because file locks are unsupported.

        Some network file systems lack them, and carrying on would let two processes use the same directory.
        """

        def fails(*_: object) -> None:
            raise OSError(errno.ENOLCK, "no locks available")

        monkeypatch.setattr(fcntl, "flock", fails)
        with pytest.raises(OSError, match="no locks"):
            OsDirectory(tmp_path).lock("lock", "me")
        assert system.opened == {}

    def test_file_removal_leaks_no_descriptor_and_starts_at_most_a_daemon_thread(
        self, tmp_path: Path, system: System
    ) -> None:
        files = OsDirectory(tmp_path)
        for size, threads in ((LARGE_FILE_BYTES, 0), (LARGE_FILE_BYTES + 1, 1)):
            file = files.create("f")
            file.write(size - 1, b"x")
            file.close()
            before = set(threading.enumerate())
            files.remove("f")
            begun = set(threading.enumerate()) - before
            for thread in begun:
                thread.join()
            assert files.list_files() == []
            assert len(begun) <= threads
            assert all(thread.daemon for thread in begun), "a node that ends does not wait for it"

    def test_removed_file_is_not_truncated_without_file_lease_support(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """A node frees a large deleted file by truncating it step by step, but only if nobody else has the file open.

        Only Linux can tell that, through `F_SETLEASE`. On other systems, the node must not truncate the file.
        """
        monkeypatch.delattr(fcntl, "F_SETLEASE", raising=False)
        failed: list[object] = []
        monkeypatch.setattr(threading, "excepthook", failed.append)
        files = OsDirectory(tmp_path)
        file = files.create("f")
        file.write(4 * LARGE_FILE_BYTES - 1, b"x")
        before = set(threading.enumerate())
        files.remove("f")
        for thread in set(threading.enumerate()) - before:
            thread.join()
        assert file.size() == 4 * LARGE_FILE_BYTES
        file.close()
        for thread in set(threading.enumerate()) - before:
            thread.join()
        assert failed == []
        with pytest.raises(FileNotFoundError):
            files.remove("f")


class TestAFile:
    @pytest.mark.parametrize("directory_type", [OsDirectory, ReadOnlyDirectory])
    @pytest.mark.parametrize("is_removed", [False, True])
    def test_large_file_is_closed_on_another_thread_only_if_that_frees_it(
        self,
        tmp_path: Path,
        monkeypatch: pytest.MonkeyPatch,
        directory_type: type[OsDirectory],
        is_removed: bool,
    ) -> None:
        (tmp_path / "f").write_bytes(bytes(3 * LARGE_FILE_BYTES))
        file, close, closers = directory_type(tmp_path).open("f"), os.close, {}

        def record_close(descriptor: int) -> None:
            closers[descriptor] = threading.current_thread()
            close(descriptor)

        if is_removed:
            (tmp_path / "f").unlink()
        monkeypatch.setattr(os, "close", record_close)
        before = set(threading.enumerate())
        file.close()
        for thread in set(threading.enumerate()) - before:
            thread.join()
        assert (closers[file._descriptor] is not threading.current_thread()) == is_removed

    def test_created_file_is_empty_and_owner_only(self, tmp_path: Path, system: System) -> None:
        files = OsDirectory(tmp_path)
        replace_file(files, "f", b"before")
        file = files.open("f")
        assert (file.name, file.size(), file.read(0, 99)) == ("f", 6, b"before")
        file.close()
        file = files.create("f")
        assert (file.name, file.size(), file.read(0, 99)) == ("f", 0, b"")
        file.close()
        assert stat.S_IMODE((tmp_path / "f").stat().st_mode) == 0o600
        assert system.opened == {}

    def test_small_file_is_replaced_atomically(self, tmp_path: Path, system: System) -> None:
        files = OsDirectory(tmp_path)
        replace_file(files, "f", b"1")
        assert system.synced == ["f" + TEMPORARY_SUFFIX, tmp_path.name]
        assert (files.list_files(), read_file(files, "f")) == (["f"], b"1")

    def test_file_is_closed_after_write_error(
        self, tmp_path: Path, system: System, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        files = OsDirectory(tmp_path)
        replace_file(files, "f", b"before")

        def fails(*_: object) -> int:
            raise OSError(errno.ENOSPC, "no space")

        with monkeypatch.context() as full:
            full.setattr(os, "pwrite", fails)
            with pytest.raises(OSError, match="no space"):
                replace_file(files, "f", b"after")
        assert system.opened == {}
        assert read_file(files, "f") == b"before"

    def test_short_reads_and_writes_lose_no_data(
        self, tmp_path: Path, system: System, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        pread, pwrite = os.pread, os.pwrite
        monkeypatch.setattr(os, "pread", lambda fd, size, at: pread(fd, min(size, 4), at))
        monkeypatch.setattr(os, "pwrite", lambda fd, data, at: pwrite(fd, bytes(data)[:3], at))
        file = OsDirectory(tmp_path).create("f")
        file.write(2, b"0123456789")
        assert file.read(0, 99) == b"\0\x000123456789"
        assert file.read(3, 8) == b"12345678"
        assert file.read(3, 0) == b""
        assert file.read(99, 1) == b""
        file.sync()
        file.close()
        assert system.synced == ["f"]

    def test_preallocated_space_reads_as_zeros_and_keeps_existing_data(
        self, tmp_path: Path
    ) -> None:
        file = OsDirectory(tmp_path).create("f")
        file.write(0, b"abc")
        for wanted, size in ((2, 3), (3, 3), (4, 4), (9, 9), (5, 9)):
            file.preallocate(wanted)
            assert file.size() == size
        assert file.read(0, 99) == b"abc" + bytes(6)
        file.close()

    @pytest.mark.skipif(sys.platform == "darwin", reason="zeros are written there")
    def test_failed_preallocation_leaves_file_unchanged(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """If reserving disk space for a file fails, the file must be left at its original size.

        A failed `posix_fallocate` may already have extended it partway.
        """

        def fails(descriptor: int, offset: int, length: int) -> None:
            assert (offset, length) == (3, 7)
            os.ftruncate(descriptor, 5)
            raise OSError(errno.ENOSPC, "no space")

        monkeypatch.setattr(os, "posix_fallocate", fails)
        file = OsDirectory(tmp_path).create("f")
        file.write(0, b"abc")
        with pytest.raises(OSError, match="no space"):
            file.preallocate(10)
        assert file.size() == 3
        file.close()


def test_closed_journal_leaks_no_descriptors(tmp_path: Path, system: System) -> None:
    for name in ("n1", "n1", "n2"):
        try:
            directory = DataDirectory.open(tmp_path / "data", cluster="c", node=name)
        except EngineFailure:
            break
        journal = Journal(directory)
        journal.add(b"x", len(journal) + 1, 1)
        journal._destroy()
        directory.close()
        assert system.opened == {}
    assert name == "n2"


@pytest.mark.parametrize("name", [VOTE_FILE, "journal-00000001.segment"])
def test_journal_that_fails_to_open_leaks_no_descriptors(
    tmp_path: Path, system: System, name: str
) -> None:
    directory = DataDirectory.open(tmp_path / "data", cluster="c", node="n1")
    Journal(directory)._destroy()
    (tmp_path / "data" / name).write_bytes(b"damaged")
    before = dict(system.opened)
    with pytest.raises(EngineFailure, match=name):
        Journal(directory)
    assert system.opened == before
    directory.close()
