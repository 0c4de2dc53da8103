"""Safety checks on a SQLite file: that all processes share its WAL, and that it has not been replaced.

SQLite finds its `-wal` and `-shm` files by path. Two processes that open one database through different paths get separate
copies, and both can acquire the same lock. A path that may not be unique is therefore refused, and a connection is not reused
after its files were removed or replaced.

Only names and inodes are read. Opening and closing the file here would drop SQLite's locks on it.

A symbolic link to the file is safe, but a second hard link is refused. SQLite removes the `-wal` and `-shm` files when the last
process closes the database.
"""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final

MOUNTS: Final = Path("/proc/self/mountinfo")
"""The Linux mount table. Systems without it cannot mount single files."""
NETWORK_FILE_SYSTEMS: Final = re.compile(
    r"nfs\d?|cifs|smb\d?|smbfs|afs|ceph|lustre|gpfs|ocfs2|gfs2|glusterfs|fuse\.(sshfs|glusterfs|ceph|s3fs|gcsfuse|rclone|juicefs)"
)
"""A pattern for network file system types, on which SQLite's shared-memory locking does not work."""
ROOM_BYTES_MIN: Final = 64 * 1024
"""A disk with less room is full: opening a database takes 32 KiB for its `-shm` file, and some pages for its `-wal` file."""


def read_sqlite_file_inodes(file: str, beside: str) -> tuple[tuple[int, int] | None, ...]:
    """Return (device, inode), or None if missing, for `file` and for the -wal and -shm files of its resolved path `beside`."""
    return read_inode(file), read_inode(beside + "-wal"), read_inode(beside + "-shm")


def read_inode(path: str) -> tuple[int, int] | None:
    """Return the device and inode of a file, or None if it is missing."""
    try:
        found = os.stat(path)  # noqa: PTH116 - before every transaction, and a Path costs as much as the call
    except FileNotFoundError:
        return None
    return found.st_dev, found.st_ino


def diagnose_unsafe_sharing(file: str) -> str | None:
    """Return why other processes could use a SQLite file without seeing this one's locks, or None."""
    path = Path(os.path.realpath(file))  # where SQLite puts the files beside it
    if path.is_file() and (names := path.stat().st_nlink) > 1:
        return (
            f"{path} has {names} names (hard links), so two processes could hold the same lock: remove the others (find "
            f"them with: find {path.parent} -samefile {path}), or make copies of them"
        )
    mounts = _read_filesystem_types()
    if str(path) in mounts:
        return (
            f"{path} is mounted by itself, so {path.name}-wal and {path.name}-shm are not shared and two processes "
            f"could hold the same lock: mount its folder instead (docker run -v /host/folder:{path.parent})"
        )
    kind = next((mounts[str(each)] for each in path.parents if str(each) in mounts), "")
    if NETWORK_FILE_SYSTEMS.fullmatch(kind):
        return (
            f"{path} is on a network drive ({kind}), so two machines could hold the same lock: put it on a local disk, "
            "or keep the locks in PostgreSQL or a cluster"
        )
    return None


def diagnose_open_failure(file: str) -> str | None:
    """Return why a SQLite file cannot be opened for writing, or None if no cause is apparent."""
    path = Path(file).absolute()
    if path.is_dir():
        return f"{path} is a folder; name a database file, such as {path / 'locks.db'}"
    if not path.parent.is_dir():
        return f"there is no folder {path.parent}: make it first"
    if path.exists() and not os.access(path, os.R_OK | os.W_OK):
        return (
            f"this user may not read and write {path}: run as its owner, or give it and the files {path.name}-* a group of "
            "all their users, and the mode 660"
        )
    if not os.access(path.parent, os.W_OK | os.X_OK):  # SQLite makes files beside it
        return f"this user may not write in the folder {path.parent}"
    return None


def is_disk_full(file: str) -> bool:
    """Return whether the disk of a SQLite file is known to have no room for data, or for another file."""
    try:
        disk = os.statvfs(Path(os.path.realpath(file)).parent)
    except OSError:
        return False
    # A file system that does not count its blocks or its files reports a total of zero.
    lacks_blocks = disk.f_blocks > 0 and disk.f_bavail * disk.f_frsize < ROOM_BYTES_MIN
    return lacks_blocks or (disk.f_files > 0 and disk.f_favail == 0)


def _read_filesystem_types() -> dict[str, str]:
    """Read the file system type of each mount point. If several file systems are mounted at one path, the last counts."""
    try:
        text = MOUNTS.read_text(errors="surrogateescape")
    except OSError:
        return {}
    found = {}
    for line in text.splitlines():
        before, _, after = line.partition(" - ")
        point = re.sub(r"\\(\d{3})", lambda octal: chr(int(octal[1], 8)), before.split(" ")[4])
        found[point] = after.partition(" ")[0]
    return found
