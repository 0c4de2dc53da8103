"""Tests that a running node recovers after it fails to lock a copy that replaced its data directory."""

from __future__ import annotations

import shutil
from contextlib import ExitStack
from typing import TYPE_CHECKING

import pytest

from holdfast_coordinator.raft.errors import EngineFailure
from holdfast_coordinator.raft.storage.datadir import LOCK_FILE, DataDirectory
from holdfast_coordinator.raft.storage.detached_files import DetachedFileWatch
from holdfast_coordinator.raft.storage.journal import Journal
from holdfast_coordinator.raft.storage.verification import read_verified_journal

if TYPE_CHECKING:
    from pathlib import Path


@pytest.mark.parametrize("remedy", ["mend the copy", "put the original back"])
def test_watch_locks_the_directory_again_after_a_failed_lock(tmp_path: Path, remedy: str) -> None:
    path, original = tmp_path / "data", tmp_path / "original"
    with ExitStack() as stack:
        directory = DataDirectory.open(path, cluster="c", node="n1")
        stack.callback(directory.close)
        journal = Journal(directory)
        stack.callback(journal._destroy)
        watch = DetachedFileWatch(directory, journal)
        path.rename(original)
        shutil.copytree(original, path, ignore=shutil.ignore_patterns(LOCK_FILE))
        (path / LOCK_FILE).mkdir()  # cannot be opened for writing, even by root
        journal.add(b"after the copy", 1, 0)
        journal.sync()
        watch.check()
        watch.check()

        if remedy == "mend the copy":
            (path / LOCK_FILE).rmdir()
        else:
            shutil.rmtree(path)
            original.rename(path)
        watch.check()

        with pytest.raises(EngineFailure, match="in use by a running node"):
            DataDirectory.open(path, cluster="c", node="n1")
    assert list(read_verified_journal(path).entries) == [(b"after the copy", 1, 0)]
