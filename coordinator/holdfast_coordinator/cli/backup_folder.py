"""Rotates the dated backups in a folder, keeping the newest.

Each series is rotated separately. A series is the backups of one cluster whose log index never falls. This prevents the following:

    time 0  all machines are lost, and somebody founds an empty cluster under the old name
    time 1  the schedule backs it up, hour after hour
    time 2  the last backup with the records of the payments is removed

A series is sorted by log index rather than by date, so a wrong clock never removes the newest backup.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import os
import re
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import Final

from holdfast.cli import exit_codes
from holdfast.cli.output import fail, print_notice

_NAME: Final = re.compile(
    r"holdfast-[0-9]{8}T[0-9]{6}Z-(?P<series>(?P<cluster>[0-9a-f]{8})\.(?P<number>[0-9]+))"
    r"-(?P<index>[0-9]+)(?P<undelivered>\.undelivered)?\.backup"
)


class BackupFolder:
    """A folder of backups that this process has locked. A new backup is written to `incoming`, and then renamed."""

    def __init__(self, path: Path, descriptor: int) -> None:
        self._path = path
        self._descriptor = descriptor
        self.incoming = path / ".holdfast-incoming"

    def choose_name(self, cluster: str, index: int, now: datetime) -> Path:
        """Return the path for a backup up to log entry `index`. If the index has fallen, start a separately rotated series."""
        digest = hashlib.sha256(cluster.encode()).hexdigest()[:8]
        earlier = [
            (int(each["number"]), int(each["index"]))
            for each in self._list_backups()
            if each["cluster"] == digest
        ]
        number, last_index = max(earlier, default=(1, 0))
        series = f"{digest}.{number + (index < last_index)}"
        if others := sum(each["series"] != series for each in self._list_backups()):
            print_notice(
                f"{self._path} has backups of an earlier or another cluster ({others} without {series} in the name). They "
                "stay until you remove them"
            )
        return self._path / f"holdfast-{now:%Y%m%dT%H%M%SZ}-{series}-{index}.backup"

    def keep_undelivered(self, file: Path) -> Path:
        """Rename the new backup to `*.undelivered.backup` and return that path. Delete older undelivered backups."""
        waiting = file.with_suffix(".undelivered.backup")
        self._rename(self.incoming, waiting)
        self._remove([each for each in self._list_earlier(waiting) if each["undelivered"]])
        return waiting

    def keep_newest(self, source: Path, file: Path, count: int) -> None:
        """Rename `source` to `file`, and delete all but the newest `count` backups of the same cluster history."""
        self._rename(source, file)
        self._remove(self._list_earlier(file)[count - 1 :])

    def _rename(self, source: Path, file: Path) -> None:
        source.replace(file)
        os.fsync(self._descriptor)  # before any older backup is removed

    def _remove(self, backups: list[re.Match[str]]) -> None:
        for each in backups:
            (self._path / each.string).unlink(missing_ok=True)

    def _list_backups(self) -> list[re.Match[str]]:
        files = (each for each in self._path.iterdir() if each.is_file() and not each.is_symlink())
        return [match for each in files if (match := _NAME.fullmatch(each.name))]

    def _list_earlier(self, file: Path) -> list[re.Match[str]]:
        """Return the parsed names of the other backups from the same cluster history as `file`, newest first."""
        backups = {each.string: each for each in self._list_backups()}
        series = backups.pop(file.name)["series"]
        earlier = [each for each in backups.values() if each["series"] == series]
        return sorted(earlier, key=lambda each: (int(each["index"]), each.string), reverse=True)


@contextlib.contextmanager
def lock_backup_folder(path: Path) -> Iterator[BackupFolder]:
    """Create the folder `path` if needed, and lock it during the `with` block. Exit if another backup process has the lock."""
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    descriptor = os.open(path, os.O_RDONLY)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            fail(f"another backup is being written to {path}; wait for it", exit_codes.FAILED)
        yield BackupFolder(path, descriptor)
    finally:
        os.close(descriptor)
