"""Read-only verification of a journal, using the same checks as node startup.

`Journal` itself opens an in-memory copy of the files, so this check and startup accept the same journals and report the
same errors. A torn tail is repaired only in the copy. If the node is running, its concurrent writes may look like a
torn tail.
"""

from __future__ import annotations

import json
import sys
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from holdfast_coordinator.raft.errors import JournalError
from holdfast_coordinator.raft.storage import datadir, lost_identity
from holdfast_coordinator.raft.storage.disk import TEMPORARY_SUFFIX, ReadOnlyDirectory
from holdfast_coordinator.raft.storage.journal import Journal
from holdfast_coordinator.raft.storage.segments import parse_segment_number
from holdfast_coordinator.raft.storage.vote import VOTE_FILE, VoteFile

if TYPE_CHECKING:
    from pathlib import Path

    from holdfast_coordinator.raft.storage.disk import File
    from holdfast_coordinator.raft.storage.segments import Entry


@dataclass(frozen=True, slots=True)
class JournalContents:
    """The contents and metadata of a verified journal.

    `torn_bytes` is the size of an interrupted last write, which was never acknowledged and is discarded at startup.
    """

    cluster: str
    node: str
    directory_id: str
    boots: int
    term: int
    vote: str | None
    segments: int
    first_index: int
    last_index: int
    commit_index: int
    torn_bytes: int
    entries: tuple[Entry, ...]
    is_vote_lost: bool


def read_verified_journal(path: Path, *, rescue: bool = False) -> JournalContents:
    """Verify and read the journal in the data directory `path`, raising `JournalError` as startup would.

    With `rescue`, a missing or damaged boot counter or vote file is tolerated. Their fields in the result are then meaningless.
    """
    try:
        cluster, node, directory_id = _read_identity(path)
        boots: int | None = 0
        if not rescue:
            boots = datadir.parse_boot_counter((path / datadir.BOOT_COUNTER_FILE).read_bytes())
        if boots is None:
            raise ValueError("the boot counter file is damaged")
        files = _InMemoryDirectoryCopy(path)
    except FileNotFoundError as error:
        raise JournalError(
            f"{path} is not the data directory of a node: {error.filename} is missing"
        ) from error
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise JournalError(f"{path} cannot be read: {error}") from error
    written = {
        name: len(file.read(0, file.size()).rstrip(b"\0")) for name, file in files.files.items()
    }
    if not written.keys() - {VOTE_FILE}:
        raise JournalError(f"data directory {path} holds no journal; check the path")
    is_vote_lost = rescue and _replace_lost_vote(files, bytes.fromhex(directory_id))
    journal = Journal(datadir.DataDirectory(files, cluster, node, directory_id, boots))
    entries = tuple(journal[:])
    *_, newest = journal.describe_segments().values()
    return JournalContents(
        cluster=cluster,
        node=node,
        directory_id=directory_id,
        boots=boots,
        term=journal.getCurrentTerm(),
        vote=journal.getVotedForNodeId(),
        segments=journal.segment_count,
        first_index=entries[0][1] if entries else 0,
        last_index=entries[-1][1] if entries else 0,
        commit_index=journal.getRaftCommitIndex(),
        torn_bytes=max(written[newest.path.name] - newest.end, 0) if journal.files.is_torn else 0,
        entries=entries,
        is_vote_lost=is_vote_lost,
    )


def _read_identity(path: Path) -> tuple[str, str, str]:
    """Return the cluster name, node name and id of the data directory `path`. Checksummed files outrank `identity.json`."""
    with suppress(OSError):  # then the identity file decides
        derived = lost_identity.derive_identity(ReadOnlyDirectory(path))
        if derived is not None and derived.cluster is not None:
            return derived.cluster, derived.node, derived.id
    fields = json.loads((path / datadir.IDENTITY_FILE).read_bytes())
    return str(fields["cluster"]), str(fields["node"]), str(fields["id"])


def _replace_lost_vote(files: _InMemoryDirectoryCopy, directory_id: bytes) -> bool:
    """Put a dummy vote file into `files` if the real one is unusable, so that the journal can be read. Return True if replaced."""
    try:
        VoteFile.open(files, directory_id)
    except JournalError, OSError:
        newest = max(map(parse_segment_number, files.list_files()))
        VoteFile.create(files, directory_id)
        VoteFile.open(files, directory_id).write(sys.maxsize, None, segment=newest, group=0)
        return True
    return False


class _InMemoryDirectoryCopy:
    """An in-memory copy of the journal's files that implements `disk.Directory`."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.files: dict[str, _InMemoryFileCopy] = {}
        self._errors: dict[str, OSError] = {}
        # Copy the vote file first: it names the newest segment, which is then certain to be copied too.
        names = sorted((each.name for each in path.iterdir()), key=lambda name: name != VOTE_FILE)
        for name in names:
            if name == VOTE_FILE or parse_segment_number(name.removesuffix(TEMPORARY_SUFFIX)):
                try:
                    self.files[name] = _InMemoryFileCopy(name, (path / name).read_bytes())
                except FileNotFoundError:
                    continue  # a running node has renamed or removed it
                except OSError as error:  # which matters only if the journal needs this file
                    self.files[name], self._errors[name] = _InMemoryFileCopy(name, b""), error

    def list_files(self) -> list[str]:
        return sorted(self.files)

    def free_bytes(self) -> int:
        return sys.maxsize

    def create(self, name: str) -> File:
        self.files[name] = _InMemoryFileCopy(name, b"")
        return self.files[name]

    def open(self, name: str) -> File:
        if name in self._errors or name not in self.files:
            raise self._errors.get(name, FileNotFoundError(name))
        return self.files[name]

    def rename(self, old: str, new: str) -> None:
        self.files[new] = self.files.pop(old)
        self._errors.pop(new, None)

    def remove(self, name: str) -> None:
        del self.files[name]

    def sync(self) -> None: ...
    def lock(self, name: str, holder: str) -> None: ...
    def close(self) -> None: ...


class _InMemoryFileCopy:
    """An in-memory copy of one file that implements `disk.File`."""

    def __init__(self, name: str, data: bytes) -> None:
        self.name = name
        self._data = bytearray(data)

    def size(self) -> int:
        return len(self._data)

    def read(self, offset: int, length: int) -> bytes:
        return bytes(self._data[offset : offset + length])

    def write(self, offset: int, data: bytes) -> None:
        self._data[offset : offset + len(data)] = data

    def preallocate(self, size: int) -> None: ...

    def sync(self) -> None: ...
    def close(self) -> None: ...
