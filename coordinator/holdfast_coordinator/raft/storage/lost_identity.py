"""Recovery of a data directory's identity from its checksummed files, for when `identity.json` is missing or damaged."""

from __future__ import annotations

from contextlib import closing, suppress
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from holdfast_coordinator.raft.membership.peers import PEERS_FILE_NAME, verify_peers_file
from holdfast_coordinator.raft.snapshot import snapshots
from holdfast_coordinator.raft.storage import segments
from holdfast_coordinator.raft.storage.disk import read_file
from holdfast_coordinator.raft.storage.run_history import RUNS_FILE

if TYPE_CHECKING:
    from holdfast_coordinator.raft.storage.disk import Directory


class DerivedIdentity(NamedTuple):
    """The cluster name, node name and directory id, as recovered without `identity.json`. `cluster` is None without a snapshot."""

    cluster: str | None
    node: str
    id: str


class _KnownDirectories(msgspec.Struct):
    known: dict[str, list[object]]


def derive_identity(files: Directory) -> DerivedIdentity | None:
    """Recover a data directory's cluster, node and id without `identity.json`. Return None if impossible; may raise `OSError`."""
    names = files.list_files()
    newest = max(filter(segments.parse_segment_number, names), default=None)
    if newest is None or not {RUNS_FILE, PEERS_FILE_NAME} <= set(names):
        return None
    if (line := verify_peers_file(read_file(files, PEERS_FILE_NAME))) is None:
        return None
    try:
        known = msgspec.json.decode(line, type=_KnownDirectories).known
    except msgspec.DecodeError:  # a newer format, which the registry of peers reports
        return None
    header = _read_start(files, newest, segments.GROUPS_OFFSET)
    for node, (directory, *_rest) in known.items():
        with suppress(ValueError):  # that is another node's directory
            segments.decode_segment_header(header, bytes.fromhex(str(directory)))
            return DerivedIdentity(_read_cluster(files, names), node, str(directory))
    return None


def _read_cluster(files: Directory, names: list[str]) -> str | None:
    for name in filter(snapshots.parse_snapshot_index, reversed(names)):
        with suppress(snapshots.SnapshotFileError, OSError):  # recovery.py reports that
            return snapshots.decode_header(_read_start(files, name, snapshots.HEADER_BYTES)).cluster
    return None


def _read_start(files: Directory, name: str, length: int) -> bytes:
    with closing(files.open(name)) as file:
        return file.read(0, length)
