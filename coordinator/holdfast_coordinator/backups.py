"""Verifies backup files and restores data directories from them, offline.

A backup is a snapshot file: a header (cluster, index, term, format, length, SHA-256) followed by the lock table's
state. A restore writes that state into empty directories as the cluster's next incarnation.

The result depends only on the backup, cluster.yml and the options. Each machine can therefore be restored separately,
and nodes restored from different inputs do not form a cluster.
"""

from __future__ import annotations

import dataclasses
import os
import socket
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from holdfast import table, wire
from holdfast_coordinator.config import ClusterConfig
from holdfast_coordinator.raft.errors import EngineFailure
from holdfast_coordinator.raft.membership.configuration import split_snapshot_payload
from holdfast_coordinator.raft.snapshot import snapshots
from holdfast_coordinator.raft.storage import seeding

PROBE_TIMEOUT_SECONDS: Final = 1.0
"""Connection timeout after which a node is assumed to be stopped."""

_MAXIMUM_LIMIT_VALUES: Final[dict[str, Any]] = {
    each.name: wire.INTEGER_MAX
    for each in dataclasses.fields(table.Limits)
    if type(each.default) is int
}
NO_LIMITS: Final = table.Limits(**_MAXIMUM_LIMIT_VALUES)
"""Lock table limits at their maximum, for loading a backup whose original limits are unknown."""


class BackupError(Exception):
    """A backup file is unusable, or a restore was rejected."""


@dataclass(frozen=True, slots=True)
class RestoreResult:
    """A summary of a restore, for comparing the result across machines."""

    cluster: str
    index: int
    term: int
    sha256: str
    first_token: int
    """The lowest fencing token that the restored cluster can grant."""
    sessions: int
    holds: int
    directories: dict[str, str]


def inspect_backup(path: Path) -> dict[str, Any]:
    """Verify a backup's checksum and state and return a summary of it, or raise `BackupError`."""
    header, payload = _read_backup(path)
    machine = _load_state_machine(path, payload, NO_LIMITS)
    return {
        "cluster": header.cluster,
        "index": header.info.index,
        "term": header.info.term,
        "format": snapshots.FORMAT_VERSION,
        "bytes": snapshots.HEADER_BYTES + header.info.length,
        "sha256": header.info.digest.hex(),
        "incarnation": table.incarnation_of(machine),
        **dataclasses.asdict(machine.counts()),
    }


def restore(
    path: Path,
    config: ClusterConfig,
    nodes: tuple[str, ...],
    *,
    keep_holds: bool,
    data_dir: Path | None = None,
) -> RestoreResult:
    """Write the data directories of `nodes` (all nodes if empty) from a backup.

    `data_dir` overrides the configured directory. Raises `BackupError`, or `ConfigError` for an unknown node.
    """
    header, payload = _read_backup(path)
    _load_state_machine(path, payload, NO_LIMITS)
    machine = _load_state_machine(path, payload, config.machine_limits)
    _require_newer_incarnation(path, config, machine)
    table.begin_incarnation(machine, config.incarnation, keep_holds=keep_holds)
    _check_backup_invariants(path, machine)
    return _write_data_dirs(config, nodes, data_dir, machine, header.info.index, header.info.term)


def restore_without_backup(
    config: ClusterConfig, nodes: tuple[str, ...], *, data_dir: Path | None = None
) -> RestoreResult:
    """Write data directories with no locks and with fencing tokens above all that were granted before."""
    if config.incarnation == 0:
        raise BackupError(
            f"{config.file}: $.incarnation is 0; set it above every value used before, on every machine. (A cluster that "
            "never ran needs no restore: holdfast serve --bootstrap)"
        )
    machine = table.Machine(config.machine_limits)
    table.begin_incarnation(machine, config.incarnation, keep_holds=False)
    return _write_data_dirs(config, nodes, data_dir, machine, 1, 1)


def _write_data_dirs(
    config: ClusterConfig,
    nodes: tuple[str, ...],
    data_dir: Path | None,
    machine: table.Machine,
    index: int,
    term: int,
) -> RestoreResult:
    wanted = [config.node(name) for name in nodes] or list(config.nodes)
    directories = {
        node.name: node.data_dir if data_dir is None else data_dir / node.name for node in wanted
    }
    seed = seeding.InitialState(config.cluster_id, index, term, machine.snapshot())
    try:
        info = seeding.seed_data_directories(
            seed, directories, [node.name for node in config.nodes]
        )
    except EngineFailure as failure:
        raise BackupError(str(failure)) from failure
    for where in directories.values():
        _chown_like_parent(where)
    counts = machine.counts()
    return RestoreResult(
        seed.cluster,
        info.index,
        info.term,
        info.digest.hex(),
        machine.last_token + 1,
        counts.sessions,
        counts.holds,
        {name: str(where) for name, where in directories.items()},
    )


def _chown_like_parent(directory: Path) -> None:
    """Give a directory restored by root, and its files, to the owner of its parent directory.

    The node runs as that user, and systemd does not fix ownership below a directory whose own owner is correct.
    """
    above = directory.parent.stat()
    if os.geteuid() == 0 != above.st_uid:
        for path in (directory, *directory.iterdir()):
            os.chown(path, above.st_uid, above.st_gid)


def find_listening_addresses(config: ClusterConfig) -> list[str]:
    """Return the configured node addresses that still accept connections."""
    addresses = [address for node in config.nodes for address in (node.raft, node.http)]
    return [str(each) for each in addresses if _is_listening(each.host, each.port)]


def _is_listening(host: str, port: int) -> bool:
    try:
        with socket.create_connection((host, port), timeout=PROBE_TIMEOUT_SECONDS):
            return True
    except OSError:
        return False


def _read_backup(path: Path) -> tuple[snapshots.SnapshotHeader, bytes]:
    """Read a backup's header and lock state, dropping its membership, which cluster.yml replaces."""
    try:
        header, payload = snapshots.read_verified_snapshot(path)
        return header, split_snapshot_payload(payload)[1]
    except (ValueError, OSError) as error:
        raise BackupError(f"{path}: {error}") from error


def _load_state_machine(path: Path, payload: bytes, limits: table.Limits) -> table.Machine:
    try:
        machine = table.Machine.restore(payload, limits)
    except table.SnapshotUnreadable as error:
        raise BackupError(f"{path}: {error}") from error
    _check_backup_invariants(path, machine)
    return machine


def _check_backup_invariants(path: Path, machine: table.Machine) -> None:
    try:
        table.check_invariants(machine)
    except table.InvariantViolation as violation:
        raise BackupError(
            f"{path}: the backup's state is inconsistent, or does not fit the limits of cluster.yml: {violation}"
        ) from violation


def _require_newer_incarnation(path: Path, config: ClusterConfig, machine: table.Machine) -> None:
    before = table.incarnation_of(machine)
    if config.incarnation > before:
        return
    raise BackupError(
        f"{config.file}: $.incarnation is {config.incarnation}, but {path} is from incarnation {before}; write "
        f"`incarnation: {before + 1}` on every machine (or a higher, unused value if the cluster was restored since "
        "that backup). This keeps new tokens above all earlier ones and locks out the old cluster's nodes"
    )
