"""Removal of temporary and obsolete snapshot files from a full disk, before a starting node has to write anything.

With enough space, these files are left to recovery.py, which removes them only once it has found a state to start from. Here, the
least useful files go first, and only until there is room. Their space is freed at once, not in the background.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from holdfast_coordinator.raft.errors import SnapshotError, SnapshotFileError
from holdfast_coordinator.raft.snapshot import attachments, snapshots
from holdfast_coordinator.raft.storage import disk

if TYPE_CHECKING:
    from collections.abc import Iterator

log = logging.getLogger("holdfast_coordinator.raft.recovery")


def make_room(files: disk.Directory, cluster: str, *, has_write_failed: bool = False) -> None:
    """Remove unneeded snapshot files from a locked data directory until the disk has room, or all of them if `has_write_failed`."""
    if files.free_bytes() >= disk.SPARE_BYTES and not has_write_failed:
        return
    for names in filter(None, _find_leftovers(files, cluster)):
        for name in names:
            path = files.path / name
            if path.is_dir():
                attachments.remove_directory(path, in_background=False)
            else:
                path.unlink()
        files.sync()  # some file systems reuse freed blocks only after a commit
        log.warning("leftovers_removed", extra={"files": names})
        if files.free_bytes() >= disk.SPARE_BYTES and not has_write_failed:
            return


def _find_leftovers(files: disk.Directory, cluster: str) -> Iterator[list[str]]:
    """Yield unneeded snapshot files in groups, least useful first: temporary, superseded, kept for a transfer, never committed."""
    store = snapshots.SnapshotStore(files, cluster=cluster, life=0)
    names, indices = files.list_files(), store.snapshot_indices()
    yield [name for name in names if snapshots.is_temporary(name)]
    stores = [path.name for path in store.list_attachment_directories()]
    committed = [snapshots.attachments_name(snapshots.file_name(index)) for index in indices]
    is_intact = bool(indices) and _is_intact(store, indices[0])
    if is_intact:
        older = [snapshots.file_name(index) for index in indices[1:]]
        yield older + [name for name in stores if name < committed[0]]
    yield [name for name in names if name == snapshots.PARTS_NAME]
    yield [name for name in stores if name not in committed and (files.path / name).exists()]


def _is_intact(store: snapshots.SnapshotStore, index: int) -> bool:
    """Return whether a snapshot can be loaded, so that recovery needs no older one."""
    try:
        store.load(index)
    except (SnapshotFileError, SnapshotError):
        return False
    return True
