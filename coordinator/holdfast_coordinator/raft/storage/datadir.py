"""A node's data directory, with its identity, exclusive lock and boot counter.

A directory is used only under its lock, and only by the node and cluster that it was created for. Any other directory
is rejected before anything in it changes. The journal keeps its files beside these:

* `lock`: the running node's flock; contains its process id.
* `identity.json`: format, cluster, node and a random directory id; written once, and again if it is lost (lost_identity.py).
* `boot`: how often the directory was opened, and that number's CRC-32C in hexadecimal. It is durable before `open` returns, so two
  starts never share a number. An operator may write the file without a checksum. A lost counter is recovered from `runs`.
* `initial-limits` and `limits`: the limits with which the log is replayed, and their digest (membership/limits_agreement.py).
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import secrets
from dataclasses import dataclass
from typing import TYPE_CHECKING

from crc32c import crc32c

from holdfast_coordinator.raft.errors import (
    REPLACEMENT_ADVICE,
    EngineFailure,
    SnapshotError,
    SnapshotFileError,
)
from holdfast_coordinator.raft.snapshot import attachments, snapshots
from holdfast_coordinator.raft.storage import disk, lost_identity, run_history
from holdfast_coordinator.raft.storage.disk import (
    ERRNOS_OF_FULL_DISK,
    TEMPORARY_SUFFIX,
    Directory,
    DirectoryLocked,
    Disk,
    OsDisk,
    RewritableFile,
    read_file,
    replace_file,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

log = logging.getLogger("holdfast_coordinator.raft.recovery")

FORMAT_VERSION = 1
LOCK_FILE = "lock"
IDENTITY_FILE = "identity.json"
BOOT_COUNTER_FILE = "boot"
ID_BYTES = 16  # random: two directories never share an id
UNRECORDED_BOOTS_MAX = 100  # starts of versions that predate the `runs` file, after a downgrade


@dataclass(frozen=True, slots=True)
class DataDirectory:
    """A node's open data directory, exclusively locked until `close`."""

    files: Directory
    cluster: str
    node: str
    id: str
    """The directory's random id in hexadecimal, by which peers detect a replaced disk."""
    boot: int
    """The boot counter: how many times the directory has been opened, starting at 1."""

    @property
    def path(self) -> Path:
        """The location of the data directory."""
        return self.files.path

    @classmethod
    def open(
        cls,
        path: Path,
        *,
        cluster: str,
        node: str,
        disk: Disk | None = None,
        new_id: Callable[[int], str] = secrets.token_hex,
    ) -> DataDirectory:
        """Open or create the data directory of `node`, lock it and increment its boot counter.

        On a full disk, temporary and obsolete snapshot files are removed first.

        Raises:
            EngineFailure: The directory is inaccessible, locked, damaged or owned by another node.
        """
        try:
            files = (disk or OsDisk()).open_directory(path)
        except OSError as error:
            raise EngineFailure(
                f"data directory {path} cannot be used: {error}; check the path and its permissions"
            ) from error
        try:
            lock_directory(files)
            identity = _load_or_create_identity(files, cluster=cluster, node=node, new_id=new_id)
            return cls(files, cluster, node, identity, _make_room_and_count_boot(files, cluster))
        except OSError as error:
            files.close()
            raise EngineFailure(
                f"data directory {path} cannot be used: {error}; check its permissions and free space"
            ) from error
        except EngineFailure:
            files.close()
            raise

    def list_rewritable_files(self) -> list[RewritableFile]:
        """Return the identity and boot counter files, so that the background checksum scan can verify and rewrite them."""
        contents = {
            IDENTITY_FILE: _encode_identity(self.cluster, self.node, self.id),
            BOOT_COUNTER_FILE: _encode_boot_counter(self.boot),
        }
        return [RewritableFile.with_contents(self.files, *each) for each in contents.items()]

    def close(self) -> None:
        """Release the directory lock; close all files in the directory first."""
        self.files.close()


def lock_directory(files: Directory) -> None:
    """Lock the data directory for this process, or raise `EngineFailure` if it is in use."""
    try:
        files.lock(LOCK_FILE, str(os.getpid()))
    except DirectoryLocked as locked:
        holder = f"pid {locked.args[0]}" if locked.args[0] else "pid unknown"
        raise EngineFailure(
            f"data directory {files.path} is in use by a running node ({holder}); "
            "stop that node first, or give this one a data directory of its own"
        ) from None


def _load_or_create_identity(
    files: Directory, *, cluster: str, node: str, new_id: Callable[[int], str]
) -> str:
    """Verify that the directory belongs to this node and return its id, initializing a new directory."""
    names = files.list_files()
    data = read_file(files, IDENTITY_FILE) if IDENTITY_FILE in names else b""
    where = files.path / IDENTITY_FILE
    fields: dict[str, object] = {}
    with contextlib.suppress(ValueError):
        decoded = json.loads(data)
        fields = decoded if isinstance(decoded, dict) else {}
    version = fields.get("format")
    if isinstance(version, int) and version > FORMAT_VERSION:
        raise EngineFailure(
            f"{where} has format {version}, but this version reads formats up to {FORMAT_VERSION}; start the newer "
            "version of holdfast that wrote it"
        )
    identity = fields.get("id")
    stored = fields.get("cluster"), fields.get("node")
    derived = lost_identity.derive_identity(files)
    if derived is not None and derived.node == node:
        expected = _encode_identity(cluster, node, derived.id)
        known_cluster = derived.cluster or fields.get("cluster")
        if known_cluster is None:  # it could be a directory from before a restore
            raise EngineFailure(
                f"{where} is missing or cannot be read, and no snapshot names the cluster. If the directory belongs to "
                f"cluster {cluster}, nothing is lost: write {json.dumps(json.loads(expected))} into that file"
            )
        if known_cluster == cluster:
            if data != expected:
                replace_file(files, IDENTITY_FILE, expected)
                log.info("file_rewritten", extra={"file": str(where)})
            return derived.id
    if IDENTITY_FILE not in names:
        return _initialize_directory(files, names, cluster=cluster, node=node, new_id=new_id)
    if version != FORMAT_VERSION or not isinstance(identity, str) or not _is_directory_id(identity):
        raise EngineFailure(
            f"{where} cannot be read; restore it from a copy of the same data directory. Or, {REPLACEMENT_ADVICE}"
        )
    if stored != (cluster, node):
        raise EngineFailure(
            f"data directory {files.path} belongs to node {stored[1]} of cluster {stored[0]}, not to node {node} of "
            f"cluster {cluster}; nothing in it was changed. Check `data_dir` in the configuration"
        )
    return identity


def _is_directory_id(text: str) -> bool:
    return len(text) == 2 * ID_BYTES and all(digit in "0123456789abcdef" for digit in text)


def _initialize_directory(
    files: Directory,
    names: list[str],
    *,
    cluster: str,
    node: str,
    new_id: Callable[[int], str],
) -> str:
    """Initialize an empty data directory and return its new id.

    The boot counter is written first, because an identity file without one is treated as damage.
    """
    expected_names = {
        LOCK_FILE,
        BOOT_COUNTER_FILE,
        BOOT_COUNTER_FILE + TEMPORARY_SUFFIX,
        IDENTITY_FILE + TEMPORARY_SUFFIX,
    }
    if others := [name for name in names if name not in expected_names and name != "lost+found"]:
        raise EngineFailure(
            f"data directory {files.path} is not empty ({others[0]}) and has no {IDENTITY_FILE}; use an empty or new"
            " directory, or restore that file"
        )
    identity = new_id(ID_BYTES)
    write_boot_counter(files, 0)
    write_identity(files, cluster=cluster, node=node, identity=identity)
    return identity


def write_identity(files: Directory, *, cluster: str, node: str, identity: str) -> None:
    """Write `identity.json`, which marks a new data directory as complete and so must come last."""
    replace_file(files, IDENTITY_FILE, _encode_identity(cluster, node, identity))


def _encode_identity(cluster: str, node: str, identity: str) -> bytes:
    fields = {"format": FORMAT_VERSION, "cluster": cluster, "node": node, "id": identity}
    return (json.dumps(fields, indent=2) + "\n").encode()


def _make_room_and_count_boot(files: Directory, cluster: str) -> int:
    make_room(files, cluster)
    try:
        return _increment_boot_counter(files)
    except OSError as error:
        if error.errno not in ERRNOS_OF_FULL_DISK:
            raise
    # A quota, or a lack of inodes, does not show in the free space.
    make_room(files, cluster, has_write_failed=True)
    return _increment_boot_counter(files)


def _increment_boot_counter(files: Directory) -> int:
    text = b""
    with contextlib.suppress(FileNotFoundError):
        text = read_file(files, BOOT_COUNTER_FILE)
    boots = parse_boot_counter(text)
    if boots is None and (last := run_history.read_last_boot(files)) is not None:
        boots = last + UNRECORDED_BOOTS_MAX
        log.info("file_rewritten", extra={"file": str(files.path / BOOT_COUNTER_FILE)})
    if boots is None:
        # A guessed number could repeat an earlier one. The lock table would then skip this node's operations or apply
        # them twice.
        raise EngineFailure(
            f"{files.path / BOOT_COUNTER_FILE} cannot be read; write into it a number that is larger than any `boot` counter"
            " in this node's logs, followed by a newline"
        )
    write_boot_counter(files, boots + 1)
    return boots + 1


def write_boot_counter(files: Directory, boots: int) -> None:
    """Write the boot counter file, with its checksum, atomically."""
    replace_file(files, BOOT_COUNTER_FILE, _encode_boot_counter(boots))


def _encode_boot_counter(boots: int) -> bytes:
    number = b"%d" % boots
    return b"%s %08x\n" % (number, crc32c(number))


def parse_boot_counter(text: bytes) -> int | None:
    """Parse the boot counter file, returning None if it is damaged."""
    number, _, checksum = text.removesuffix(b"\n").partition(b" ")
    if not text.endswith(b"\n") or not number.isdigit():
        return None
    return int(number) if checksum in (b"", b"%08x" % crc32c(number)) else None


def make_room(files: disk.Directory, cluster: str, *, has_write_failed: bool = False) -> None:
    """Free space on a nearly full disk by deleting unneeded snapshot files. The data directory `files` must be locked.

    The least useful files go first, and deletion stops once there is room, unless `has_write_failed` is set. The space is free when
    this returns. Remaining files are left to recovery.py, which deletes them only after it has recovered a usable state.
    """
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
    """Yield the names of snapshot files that can be deleted to free space, in groups, with the least useful group first."""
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
    except SnapshotFileError, SnapshotError:
        return False
    return True
