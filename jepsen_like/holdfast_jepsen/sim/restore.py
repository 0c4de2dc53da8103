"""The restore phase that ends some runs: the cluster is stopped, and a new one starts from its backup.

The product's `holdfast restore` writes the data directories. The new cluster has lost what happened after the backup, but must not
contradict it: its tokens, fences and revisions are higher than all earlier ones, and its event log is hash-linked to the old one.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any
from unittest import mock

from holdfast import verifying
from holdfast.protocol.history.export import export_event_log
from holdfast.table.entities import Closure, RedisKey, SharedHoldGroup
from holdfast.table.formats.record_store import UNCLEAN_END, decode_record
from holdfast.table.invariants import check_invariants
from holdfast.table.limits.definitions import INCARNATION_BITS
from holdfast.table.machine import Machine
from holdfast.table.outcomes import UNCLEAN
from holdfast_coordinator.offline import backups
from holdfast_coordinator.raft.snapshot import snapshots
from holdfast_coordinator.raft.storage import seeding
from holdfast_coordinator.raft.storage.journal import Journal
from holdfast_jepsen.doubles.memory_disk import MemoryDisk
from holdfast_jepsen.doubles.memory_paths import TreeDisk
from holdfast_jepsen.sim.cluster import Cluster
from holdfast_jepsen.sim.node import stores
from holdfast_jepsen.sim.node.engine import RESERVE_BYTES, SEGMENT_BYTES
from holdfast_jepsen.sim.node.server import DATA_DIR
from holdfast_jepsen.sim.node.stores import CLUSTER
from holdfast_jepsen.units import SECOND

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from pathlib import Path

    from holdfast.table.event_log import EventLog
    from holdfast.table.state import State
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.node.server import NodeSettings

BACKUP_RETRY_INTERVAL = SECOND


def take_backup(cluster: Cluster) -> Path | None:
    """Return a backup file from the first undamaged, running node with a readable lock table, or None if there is no such node.

    If the node keeps records in an on-disk database, the backup is its newest snapshot. Otherwise it is the node's current state.
    """
    for server in cluster.servers:
        node, engine = server.node, server.engine
        if node and engine and node.is_table_readable and not server.needs_repair:
            files = engine.store
            if files is not None and files.newest is not None and files.attached_bytes:
                return stores.download_backup(files.open_reader(files.newest))
            state = node.machine.snapshot()
            info = snapshots.compute_snapshot_info(engine.applied_index, engine.term, state)
            return stores.write_backup(info, state)
    return None


class OlderBackup:
    """A backup that is taken while a run's payments continue. `path` is None until the backup is taken, at time `at` or later."""

    def __init__(self, cluster: Cluster, at: int) -> None:
        self.path: Path | None = None
        self._cluster = cluster
        cluster.world.at(at, self._take)

    def _take(self) -> None:
        self.path, world = take_backup(self._cluster), self._cluster.world
        if self.path is None:
            world.after(BACKUP_RETRY_INTERVAL * world.pace, self._take)


def restore_cluster(
    old: Cluster, backup: Path, seed: int, rng: Rng, settings: NodeSettings, *, on_sockets: bool
) -> Cluster:
    """Stop the `old` cluster, and return a new cluster restored from `backup`, which has no clients and is not started.

    Errors in the restored state are recorded as violations of the new cluster.
    """
    for server in old.servers:
        server.kill()
    if old.servers[0].settings.store is not None:
        settings = replace(settings, store=stores.StoreSettings())
    keep_holds = rng.chance(0.5)
    new = Cluster(
        old.world,
        seed + 1,
        size=len(old.servers),
        settings=settings,
        mix=replace(old.mix, clients=0),
        carry=None,
        on_sockets=on_sockets,
    )
    new.invariants.previous_holds = old.invariants.previous_holds
    config = _build_config(new.names, settings)
    for server in new.servers:
        _run_restore(backup, config, server.name, server.disk, server.new_id, keep_holds=keep_holds)
    highest = old.invariants.last_token
    for wrong in _check_restored(backup, new.servers[0].disk, settings, highest, keep_holds):
        new.invariants.report_violation(f"after a restore {wrong}")
    return new


def rehearse_restore(backup: Path, settings: NodeSettings, *, keep_holds: bool) -> Iterator[str]:
    """Restore `backup` to a spare disk that then loses power, and yield a message for each error in the restored state."""
    disk, config = MemoryDisk(), _build_config(("n1",), settings)
    _run_restore(backup, config, "n1", disk, lambda size: "00" * size, keep_holds=keep_holds)
    for wrong in _check_restored(backup, disk.copy_after_power_cut(), settings, 0, keep_holds):
        yield f"after a restore {wrong}"


def _build_config(names: Sequence[str], settings: NodeSettings) -> Any:
    """Return the part of cluster.yml that a restore reads. The history is not pruned."""
    nodes = {name: SimpleNamespace(name=name, data_dir=DATA_DIR) for name in names}
    return SimpleNamespace(
        cluster_id=CLUSTER,
        incarnation=1,
        initial_limits=settings.limits,
        machine_limits=settings.limits,
        history=stores.StoreSettings(),
        nodes=list(nodes.values()),
        node=nodes.get,
    )


def _run_restore(
    backup: Path,
    config: Any,
    name: str,
    disk: MemoryDisk,
    new_id: Callable[[int], str],
    *,
    keep_holds: bool,
) -> None:
    seed = partial(seeding.seed_data_directories, disk=TreeDisk(disk), new_id=new_id)
    small = partial(Journal, segment_bytes=SEGMENT_BYTES, reserve_bytes=RESERVE_BYTES)
    with (
        mock.patch.multiple(seeding, Journal=small, seed_data_directories=seed),
        mock.patch.object(backups, "_chown_like_parent"),
    ):
        backups.restore(backup, config, (name,), keep_holds=keep_holds)


def _check_restored(
    backup: Path, disk: MemoryDisk, settings: NodeSettings, highest_token: int, keep_holds: bool
) -> Iterator[str]:
    files = snapshots.SnapshotStore(
        TreeDisk(disk).open_directory(DATA_DIR), cluster=CLUSTER, life=0
    )
    reader = files.open_reader(files.load(files.snapshot_indices()[0])[0].info)
    before = stores.load_backup(backup, settings.limits)
    after = stores.load_backup(stores.download_backup(reader), settings.limits)
    check_invariants(after)
    yield from _find_restore_errors(before.state, after.state, keep_holds=keep_holds)
    history = _verify_event_log(before.event_log, _find_last_unreadable(before.event_log))
    yield from _check_continuity(after, history, max(highest_token, before.last_token))
    if before.event_log.archive is not None:
        export = export_event_log(
            after.event_log, CLUSTER, 0, across_restores=True, across_gaps=True
        )
        first = _verify_across_gaps(b"".join(export).splitlines()).first_revision
        if history[0].last_revision >= history[0].first_revision < first:
            yield f"the history begins at revision {first}, not at {history[0].first_revision}"


def _find_restore_errors(before: State, after: State, *, keep_holds: bool) -> Iterator[str]:
    """Yield a message for each piece of state that the restore wrongly kept or wrongly dropped."""
    if after.waiters:
        yield "callers wait who have gone"
    live = {token for token, hold in before.holds.items() if before.find_open_session(hold.session)}
    if after.holds.keys() != (live if keep_holds else set()):
        yield f"tokens {list(after.holds)} hold their keys, and {list(before.holds)} did before"
    for session in after.sessions.values():
        if session.deadline_ms != after.cluster_time_ms + session.ttl_ms:
            yield "a session has not its whole lease"
    stored = {key: decode_record(key, data) for key, data in before.records}
    for key, record in stored.items():
        if isinstance(record, Closure) and after.records.find_done(key) is None:
            yield f"{key} is no longer done"
    expired = sum(
        len(hold.keys) for token, hold in before.holds.items() if token not in after.holds
    )
    if before.records.counts[UNCLEAN_END] + expired >= after.limits.unclean_max:
        return  # records of unclean ends may have been evicted
    ends = {key: each for key, each in stored.items() if not isinstance(each, Closure)}
    if len(after.history.previous) < after.limits.previous_max:
        ends |= before.history.previous
    for key, last in ends.items():
        if isinstance(before.occupants.get(key), RedisKey):
            continue  # the end of the Redis key replaces this record, and counts towards `previous_max`
        known = after.history.last_hold(key)
        if known is not None and known.token in before.holds:
            continue  # the restore ended a shared hold of this key, which replaces the record
        if last.ended in UNCLEAN and (known is None or known.token < last.token):
            yield f"nobody knows that token {last.token} of {key} was {last.ended}"


def _find_last_unreadable(event_log: EventLog) -> int:
    """Return the revision up to which a backup's history cannot be exported.

    A node that has received a damaged history keeps it until its next snapshot. A restore from its files must salvage it.
    """
    is_damaged = event_log.archive is not None and event_log.archive.damage is not None
    return event_log.first_revision_in_memory - 1 if is_damaged else 0


def _verify_across_gaps(lines: list[bytes]) -> verifying.Verified:
    """Verify an exported event history, and accept the gaps that damage to the history may have left."""
    try:
        return verifying.verify(lines)
    except verifying.Incomplete as incomplete:
        return incomplete.found


def _verify_event_log(event_log: EventLog, after: int = 0) -> tuple[verifying.Verified, str]:
    """Export and verify an event log. Return the result, and the hash that its last block will have if nothing is appended."""
    export = export_event_log(event_log, CLUSTER, after, across_gaps=True)
    lines = b"".join(export).splitlines()
    found = _verify_across_gaps(lines)
    first = found.last_revision + 1 - found.uncovered
    reader = verifying._ExportReader(lines[len(lines) - 1 - found.uncovered :])
    opened = [verifying._read_hashed_fields(reader, first + n) for n in range(found.uncovered)]
    return found, verifying._block_hash(found.head, first, opened) if opened else found.head


def _check_continuity(
    machine: Machine, before: tuple[verifying.Verified, str], highest: int
) -> Iterator[str]:
    old, head = before
    found, _ = _verify_event_log(machine.event_log)
    first = (1 << INCARNATION_BITS) + 1
    # The link can be checked only while the first revision is retained.
    if found.first_revision == first and found.before != head:
        yield "the history is not linked to the one before"
    if found.first_revision <= old.last_revision:
        yield f"revision {found.first_revision} is told a second time"
    if machine.last_token <= highest:
        yield f"token {highest} may be granted a second time"
    for key, occupant in machine.state.occupants.items():
        if isinstance(occupant, SharedHoldGroup) and occupant.fence <= highest:
            yield f"{key}: fence {occupant.fence} is shown a second time"
