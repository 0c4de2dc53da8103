"""Witnesses: copies of a store's latest token that are kept outside the database, to detect a return to an older state.

Invariant: a token is copied only after its transaction commits. So a copy that is ahead of the database proves a loss of data.
"""

from __future__ import annotations

import contextlib
import functools
import os
import stat
import threading
import zlib
from pathlib import Path
from typing import Final, NamedTuple

from holdfast.runtime.logs import log
from holdfast.runtime.posix import PRIVATE_MODE
from holdfast.stores.memory.counter_file import sync_directory

SUFFIX: Final = "-holdfast"
"""What the name of a witness file adds to that of its SQLite database."""
_LINE_BYTES: Final = 64


class Witness(NamedTuple):
    """A record that the store `id` has issued the fencing token `token`. It is kept outside the database to detect a restore."""

    id: str
    token: int


class WitnessFile:
    """A file beside a SQLite database that records the latest issued token, so that new clients notice a restored older copy.

    The file is one line of fixed length, which is overwritten in place and has a checksum. Only its creation is synced, because
    an outdated token cannot cause a false alarm.

    The store counts as restored if the file is ahead of the database, belongs to another store, or has gone missing.
    """

    def __init__(self, database: str) -> None:
        self._database = database
        self.path: Final = Path(database + SUFFIX)
        self._has_warned = False

    def read(self) -> Witness | None:
        """Return the store id and token in the file, or None if the file is missing, damaged or unreadable."""
        return self._access(None)

    def diagnose_denial(self) -> str | None:
        """Return what to do if the file's permissions keep this user out, or None."""
        try:
            if self.path.stat().st_size > 0:  # an empty file is still getting its mode
                os.close(os.open(self.path, os.O_RDWR))
        except PermissionError:
            return (
                f"this user may not read and write {self.path}, so finished work could run again after a restore: give it "
                f"the owner, group and mode of {self._database}"
            )
        except FileNotFoundError:
            return None
        except OSError as error:
            self._warn(error)
        return None

    def create(self, name: str) -> bool:
        """Durably create the witness file for the store id `name` with token 0, if missing. Return whether the file exists now."""
        if self.path.exists():
            return True
        try:
            like = Path(self._database).stat()
            opener = functools.partial(os.open, mode=PRIVATE_MODE)
            with open(self.path, "xb", buffering=0, opener=opener) as file:
                # As SQLite does for its own files, so that all users of the database can write this one.
                with contextlib.suppress(PermissionError):
                    os.fchown(file.fileno(), like.st_uid if os.geteuid() == 0 else -1, like.st_gid)
                os.fchmod(file.fileno(), stat.S_IMODE(like.st_mode))
                file.write(_encode(Witness(name, 0)))
                os.fsync(file.fileno())
            sync_directory(self.path)
        except OSError as error:
            self._warn(error)
        return self.path.exists()

    def write(self, witness: Witness) -> None:
        """Write a token to the file, unless the file has a later one. No lock is taken, so a stopped process blocks nobody."""
        self._access(witness)

    def _access(self, newer: Witness | None) -> Witness | None:
        """Return the witness in the file, and overwrite it with `newer` unless it has a later token of the same store.

        This uses `os.open`, because it runs in every transaction, and a file object costs more than the read.
        """
        try:
            descriptor = os.open(
                self._database + SUFFIX, os.O_RDONLY if newer is None else os.O_RDWR
            )
            try:
                found = _decode(os.read(descriptor, _LINE_BYTES))
                if newer is not None and (found is None or found.id != newer.id or found < newer):
                    os.pwrite(descriptor, _encode(newer), 0)
            finally:
                os.close(descriptor)
        except OSError as error:
            if newer is not None or not isinstance(error, FileNotFoundError):
                self._warn(error)
            return None
        return found

    def read_database_version(self) -> tuple[int, int] | None:
        """Return the ctime and size of the SQLite database file, to detect writes to it. Return None if the file is missing."""
        try:
            found = os.stat(self._database)  # noqa: PTH116 - a Path costs as much as the call
        except FileNotFoundError:
            return None
        return found.st_ctime_ns, found.st_size

    def _warn(self, error: OSError) -> None:
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "%s cannot be used (%s), so a replaced database may go unnoticed; let this user read and write it",
                self.path,
                error.strerror,
            )


class Witnesses:
    """One client's copies of the latest token: in its memory, and in `file` if the database has a place for one."""

    def __init__(self) -> None:
        self.file: WitnessFile | None = None
        self._seen: set[Witness] = set()
        """The latest token. Threads and signal handlers share no mutex, so an earlier one may stay beside it for a while."""
        self._writing = threading.Lock()

    def note(self, witness: Witness) -> None:
        """Keep a token that has been committed, unless a later one of the same store is known."""
        known = self._seen.copy()
        replaced = [each for each in known if each.id != witness.id or each < witness]
        if len(replaced) == len(known):
            self._seen.add(witness)
        self._seen.difference_update(replaced)
        if self.file is not None:  # only the store's own threads use SQLite
            with self._writing:
                self.file.write(witness)

    def list_seen(self) -> list[Witness]:
        """Return the copies in memory."""
        return list(self._seen.copy())


def _encode(witness: Witness) -> bytes:
    text = f"{witness.id} {witness.token}"
    return f"{text} {zlib.crc32(text.encode())}".ljust(_LINE_BYTES - 1).encode() + b"\n"


@functools.lru_cache(maxsize=16)  # a lock cycle reads each line three times
def _decode(line: bytes) -> Witness | None:
    try:
        name, token, checksum = line.split()
        is_whole = int(checksum) == zlib.crc32(name + b" " + token)
        return Witness(name.decode(), int(token)) if is_whole else None
    except ValueError:
        return None
