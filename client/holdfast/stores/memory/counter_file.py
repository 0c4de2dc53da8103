"""The file of `memory:///path/to/file`: it keeps tokens rising from process to process, and refuses a second process.

Rules:
* It contains the highest token that may have been given out. It is written to disk before any token up to it is used.
* The file is locked while the process lives. If it is removed, for example by a cleaner of old files, it is written again. If
  another file takes its place, this process has lost it together with all of its locks, because another process may have them.
* Without a file, tokens begin as in every store that has no record of earlier ones (`forgotten.py`).
"""

from __future__ import annotations

import fcntl
import os
from typing import TYPE_CHECKING, Final

from holdfast.stores.fence_recovery import next_fence

if TYPE_CHECKING:
    from pathlib import Path

RESERVED_MAX: Final = 10_000
"""Tokens that are reserved at once: one sync of the disk for each second of a busy process. If the file is lost, tokens continue
from the clock (`forgotten.py`), which reserves as many for a second."""

RESERVED_FIRST: Final = 100
"""And twice as many each time. The clock reserves so many in 10 ms, less than a process takes to start: however soon one follows
the other, their tokens are never ahead of it."""

INCARNATIONS_MAX: Final = 1 << 21
"""A file of version 0.1 holds how many processes have used it, and a smaller number than this. Each had 2^32 tokens."""
INCARNATION_BITS: Final = 32


class CounterFile:
    """The file at `path`, taken for this process. Raises `ValueError` with a sentence if it cannot be used."""

    def __init__(self, path: Path, wall_ms: int) -> None:
        self._path: Final = path
        self._reserved = 0
        self._more = RESERVED_FIRST
        try:
            self._file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
            try:
                self.last: Final = next_fence(self._take(), wall_ms) - 1
                """The highest token that others may have had."""
                self.end: Final = self.reserve(self.last)
            except BaseException:
                self.close()
                raise
        except OSError as error:
            raise ValueError(f"{path} cannot be used: {error.strerror}") from error

    def reserve(self, needed: int) -> int:
        """Write down that tokens up to `needed` are given out, and some more: up to the one that is returned. Raises `OSError`."""
        reserved = needed + self._more
        self._more = min(2 * self._more, RESERVED_MAX)
        _write(self._file, reserved)
        _sync_folder(self._path)
        self._reserved = reserved
        return reserved

    def why_lost(self) -> str | None:
        """A sentence if another process may have these locks; None: the file keeps it out. Puts back one that was removed."""
        try:
            if os.path.samestat(self._path.stat(), os.fstat(self._file)):
                return None
        except FileNotFoundError:
            try:
                self._put_back()
            except FileExistsError:  # another process was faster
                pass
            except OSError as error:
                return f"{self._path} was removed, and cannot be put back ({error.strerror}): what it kept is lost"
            else:
                return None
        return (
            f"{self._path} was replaced, and another process may have its locks: they are lost here"
        )

    def close(self) -> None:
        """Let go of it. In a forked child this leaves the parent's lock as it is."""
        os.close(self._file)

    def _take(self) -> int:
        """Lock it, and read the highest token that may have been given out."""
        try:
            fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            raise ValueError(
                f"{self._path} is used by another process; locks in memory cannot be shared between processes: "
                "use sqlite:// or a cluster"
            ) from error
        text = os.pread(self._file, 64, 0).decode(errors="replace").strip()
        if text and not text.isdecimal():
            raise ValueError(
                f"{self._path} is not a file of a memory store: it does not hold one number"
            )
        number = int(text or 0)
        return number << INCARNATION_BITS if number < INCARNATIONS_MAX else number

    def _put_back(self) -> None:
        """Locked and written before it has its name, so that nobody finds it free or empty. Raises `OSError`."""
        beside = self._path.with_name(f"{self._path.name}.{os.getpid()}")
        file = os.open(beside, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            _write(file, self._reserved)
            os.link(beside, self._path)
            _sync_folder(self._path)
        except BaseException:
            os.close(file)
            raise
        finally:
            beside.unlink()
        os.close(self._file)
        self._file = file


def _write(file: int, number: int) -> None:
    # In place: the number only grows, and its new text is never shorter, so a torn write cannot make it smaller than it was
    # by more than its last digits; the padding keeps it in one sector, which disks write whole.
    os.pwrite(file, f"{number:020d}\n".encode(), 0)
    os.fsync(file)


def _sync_folder(path: Path) -> None:
    """The file itself may be new."""
    folder = os.open(path.parent, os.O_RDONLY)
    try:
        os.fsync(folder)
    finally:
        os.close(folder)
