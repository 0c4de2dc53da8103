"""Simulates power cuts for a node's RocksDB directories (`store-*`), which are written without the node's buffering disk adapter.

The node and its snapshot subprocess log every fsync inside these directories to a file beside the data directory. At the node's
next start, each completed directory loses the file names and contents that no logged fsync covers. RocksDB's own fsyncs are not
logged, which is stricter than a real disk. Executing this module starts the snapshot subprocess with that logging.
"""

from __future__ import annotations

import os
import runpy
import shutil
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Final

from holdfast_coordinator.raft.snapshot.snapshots import ATTACHMENTS_PREFIX
from holdfast_coordinator.raft.storage.disk import TEMPORARY_SUFFIX

if TYPE_CHECKING:
    from collections.abc import Callable

SYNC_CALLS: Final = ("fsync", "fdatasync")


def snapshot_subprocess_command() -> tuple[str, ...]:
    """Return the command line of a snapshot process that logs its syncs."""
    return (sys.executable, "-m", "holdfast_jepsen.live.disks.store_power")


def log_store_syncs() -> None:
    """Patch `os.fsync` and `os.fdatasync` permanently, so that they log each sync inside a RocksDB directory (`store-*`)."""
    for name in SYNC_CALLS:
        setattr(os, name, with_sync_log(getattr(os, name)))


def with_sync_log(sync: Callable[[int], None]) -> Callable[[int], None]:
    """Wrap an fsync function so that it also logs what it makes durable inside a RocksDB directory (`store-*`)."""

    def sync_and_log(descriptor: int) -> None:
        sync(descriptor)
        path = Path(f"/proc/self/fd/{descriptor}").readlink()
        for store in (path, *path.parents[:2]):
            if store.name.startswith(ATTACHMENTS_PREFIX):
                lines = (
                    map(_describe_name, path.iterdir())
                    if path.is_dir()
                    else [_describe_contents(path)]
                )
                with _sync_log(store.parent).open("a") as log:
                    log.write("".join(f"{line}\n" for line in lines))

    return sync_and_log


def lose_unsynced_store_files(data_dir: Path) -> None:
    """Simulate a power cut in a node's completed RocksDB directories: remove unsynced names, and empty unsynced files."""
    log = _sync_log(data_dir)
    synced = set(log.read_text().splitlines()) if log.exists() else set()
    for store in data_dir.glob(f"{ATTACHMENTS_PREFIX}*"):
        if store.name.endswith(TEMPORARY_SUFFIX):
            continue  # the node removes it, and a snapshot process may still be exiting
        for path in sorted(store.rglob("*"), reverse=True):
            if _describe_name(path) not in synced:
                shutil.rmtree(path) if path.is_dir() else path.unlink()
            elif path.is_file() and _describe_contents(path) not in synced:
                path.write_bytes(b"")


def _sync_log(data_dir: Path) -> Path:
    return data_dir.with_name(f"{data_dir.name}.synced")


def _describe_name(path: Path) -> str:
    return f"name {path.parent.stat().st_ino} {path.name} {path.stat().st_ino}"


def _describe_contents(path: Path) -> str:
    status = path.stat()
    return f"contents {status.st_ino} {status.st_size} {status.st_mtime_ns}"


if __name__ == "__main__":
    log_store_syncs()
    runpy.run_module("holdfast_coordinator.node.compaction", run_name="__main__")
