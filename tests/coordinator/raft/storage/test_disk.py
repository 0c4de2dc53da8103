"""Tests that `OsDirectory` frees the space of a removed file without harming its other readers or links."""

from __future__ import annotations

import itertools
import os
import sys
import threading
from typing import TYPE_CHECKING

import pytest

from holdfast_coordinator.raft.storage.disk import TRUNCATE_STEP_BYTES, OsDirectory

if TYPE_CHECKING:
    from pathlib import Path

SIZE = 3 * TRUNCATE_STEP_BYTES + 5


def remove(files: OsDirectory, name: str) -> None:
    """Remove a file, and wait for the background thread that frees its space."""
    before = set(threading.enumerate())
    files.remove(name)
    for thread in set(threading.enumerate()) - before:
        thread.join()


def test_removed_large_file_stays_intact_for_open_readers(tmp_path: Path) -> None:
    """Deleting a large file must not damage its contents for a reader that still has it open.

    A leader may still be sending a snapshot file to a follower when a newer snapshot replaces that file.
    """
    files = OsDirectory(tmp_path)
    file = files.create("snapshot")
    file.write(SIZE - 3, b"end")
    remove(files, "snapshot")
    assert files.list_files() == []
    assert (file.size(), file.read(SIZE - 3, 3)) == (SIZE, b"end")
    before = set(threading.enumerate())
    file.close()
    for thread in set(threading.enumerate()) - before:
        thread.join()


def test_removed_large_file_stays_intact_under_hard_link(tmp_path: Path) -> None:
    """Deleting a large file must not damage another hard link to it, such as an operator's copy of a data directory.

    A node frees the space of large files by truncating them step by step, which would empty the linked copy too.
    """
    files = OsDirectory(tmp_path)
    file = files.create("segment")
    file.write(SIZE - 3, b"end")
    file.close()
    (tmp_path / "copy").hardlink_to(tmp_path / "segment")
    remove(files, "segment")
    assert (tmp_path / "copy").read_bytes() == bytes(SIZE - 3) + b"end"


@pytest.mark.skipif(
    sys.platform != "linux", reason="where there are no leases, it goes in one step"
)
def test_large_file_with_no_readers_is_truncated_gradually_on_removal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes = [SIZE]

    def record_size(descriptor: int, size: int) -> None:
        if os.path.samestat(os.fstat(descriptor), ours):  # an earlier test's file may still shrink
            sizes.append(size)

    files = OsDirectory(tmp_path)
    file = files.create("segment")
    file.write(SIZE - 3, b"end")
    file.close()
    ours = (tmp_path / "segment").stat()
    monkeypatch.setattr(os, "ftruncate", record_size)
    remove(files, "segment")
    assert files.list_files() == []
    steps = [before - after for before, after in itertools.pairwise([*sizes, 0])]
    assert len(steps) > 3
    assert all(0 < step <= TRUNCATE_STEP_BYTES for step in steps)
