"""Coverage counters for rare situations in a node's storage, and the simulator presets that provoke them.

They cover snapshots, the switch to a newly written record database, and damaged data directories.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, cast

from holdfast.table.formats.stored_records import StoredRecords
from holdfast_coordinator.node import node
from holdfast_coordinator.node.diagnostics.divergence import DivergenceCheck
from holdfast_coordinator.node.node import Node
from holdfast_coordinator.node.node_store import NodeStore
from holdfast_coordinator.offline import backups
from holdfast_coordinator.raft.membership.rollback import RollbackDetector
from holdfast_coordinator.raft.snapshot.attachments import AttachmentWriter
from holdfast_coordinator.raft.snapshot.compaction import Compactor
from holdfast_coordinator.raft.snapshot.received_parts import ReceivedParts
from holdfast_coordinator.raft.snapshot.snapshots import SnapshotStore
from holdfast_coordinator.raft.transport.peer_connection import PeerConnection
from holdfast_coordinator.record_store.database import Database
from holdfast_coordinator.record_store.history import HistoryArchive
from holdfast_coordinator.record_store.rocksdb_records import RocksRecordStore
from holdfast_jepsen.nemesis import schedule
from holdfast_jepsen.sim.checker.stores import StoreChecker
from holdfast_jepsen.sim.nemesis.damage import STORE_READ_ERROR
from holdfast_jepsen.sim.nemesis.machines import STORE_CRASH, STORE_STALL
from holdfast_jepsen.sim.node.engine import MessageEngine
from holdfast_jepsen.sim.node.stores import StoreSettings
from holdfast_jepsen.sim.node.stream_engine import StreamEngine
from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.pace import STRETCH
from holdfast_jepsen.sim.probes import Probe
from holdfast_jepsen.sim.workload.records import RecordsWorkload
from holdfast_jepsen.units import MILLISECOND
from holdfast_jepsen.workload.once import ONCE

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.cluster import Cluster
    from holdfast_jepsen.sim.node.interfaces import Engine

STORE_THRESHOLDS: Final = {
    "SNAPSHOT_CHUNK_BYTES": 3_000,
    "PIECE_BYTES": 5_000,
    "STEP_ITEMS": 40,
    "EVENT_BLOCK_RECORDS": 7,
    "EVENT_BLOCK_KEYS": 20,
    "OPERATIONS_PER_ENTRY_MAX": 8,
    "ENTRY_BYTES_MAX": 700,
    "READ_AHEAD_RECORDS": 2,
    "CHANGES_BEFORE_SNAPSHOT": 8,
    "SMALL_FILE_BYTES": 600,
    "SEGMENT_BLOCKS_MAX": 9,
    "BLOCKS_PER_WRITE": 2,
    "WRITE_BATCH_ITEMS": 3,
    "PROBES_PER_STEP": 2,
    "STEPS_BEFORE_PAUSE": 1,
}


def _start_store_workloads(cluster: Cluster, rng: Rng) -> None:
    RecordsWorkload(cluster, rng).start()
    StoreChecker(cluster, rng).start()


def in_turn(gap_ms: int, *kinds: str) -> Callable[..., list[schedule.Fault]]:
    """Return a function that builds a fault schedule by cycling through `kinds`, with about `gap_ms` between two faults."""

    def draw(rng: Rng, begin: int, end: int, pace: int) -> list[schedule.Fault]:
        gap = gap_ms * MILLISECOND * pace
        return [
            schedule.Fault(
                at + rng.below(gap), kinds[turn % len(kinds)], rng.between(1, gap), rng.bits()
            )
            for turn, at in enumerate(range(begin, end - gap, gap))
        ]

    return draw


def build_store_scenario(
    engine_class: type[Engine] | None, store: StoreSettings, **more: Any
) -> RunOptions:
    """Return the options of a run whose nodes keep record stores. Without an `engine_class`, the seed chooses the engine."""
    return RunOptions(
        settings=lambda drawn: replace(
            drawn,
            engine_class=engine_class or drawn.engine_class,
            store=store,
            compact_after=40,
            compact_keep=1,
            uncommitted_max=1024,
            steps_per_turn=1,
            limits=replace(drawn.limits, trail_blocks_max=1, trail_bytes_max=4_000, unclean_max=4),
        ),
        size=3,
        pace=STRETCH,
        model_checked_share=1.0,
        parameters=lambda drawn, rng: replace(drawn, clients=2, think_ms=(100, 500)),
        on_start=_start_store_workloads,
        **more,
    )


SCENARIOS: Final[dict[str, RunOptions]] = {
    "store-generations": build_store_scenario(
        MessageEngine,
        StoreSettings(retention_ms=5_000 * STRETCH),
        workload=ONCE,
        kinds=("wall-jump",),
        thresholds={**STORE_THRESHOLDS, "EXPIRIES_PER_ENTRY": 0, "EXPIRIES_PER_MS": 0},
        more_faults=in_turn(
            1_600,
            STORE_STALL,
            "hand-over",
            STORE_STALL,
            STORE_READ_ERROR,
            STORE_STALL,
            "lost-chunks",
        ),
    ),
    "store-crashes": build_store_scenario(
        StreamEngine,
        StoreSettings(bytes_max=20_000),
        workload="done",
        kinds=(STORE_CRASH,),
        thresholds=STORE_THRESHOLDS,
        more_faults=in_turn(2_000, STORE_STALL, "power", "disk-full", "power", "write-error"),
    ),
    "rollbacks": RunOptions(
        settings=lambda drawn: replace(drawn, engine_class=StreamEngine),
        size=3,
        pace=STRETCH,
        kinds=(schedule.ROLLBACK,),
        parameters=lambda drawn, rng: replace(drawn, clients=2, crowd=0),
        more_faults=in_turn(1_500, "kill", "reset", "power", "isolate-leader", "reset"),
    ),
}


def _has_unstored(records: StoredRecords, store: Any, *, deletion: bool) -> bool:
    """Return whether a record in the on-disk database `store` has changed in memory since the database was written.

    If `deletion` is true only deleted records count, and otherwise only overwritten ones.
    """
    return isinstance(store, RocksRecordStore) and any(
        write > store.writes
        and (data is None) == deletion
        and key.encode() in cast("Any", store)._records._rocks._items
        for _, key, write, data in records._changes.values()
    )


PROBES: Final[tuple[Probe, ...]] = (
    Probe("a record is deleted while its store is written", StoredRecords, "attach_store",
          before=lambda records, store: _has_unstored(records, store, deletion=True)),
    Probe("a record is replaced while its store is written", StoredRecords, "attach_store",
          before=lambda records, store: _has_unstored(records, store, deletion=False)),
    Probe("the store is switched in the middle of an entry", Node, "use_attachments",
          before=lambda node, directory: not node.is_table_readable),
    Probe("a read of the store fails", NodeStore, "_report_damage"),
    Probe("a store is received from the leader", AttachmentWriter, "verify_and_close",
          before=lambda writer: writer._directory is not None and writer._directory.parts[0].endswith(".tmp")),
    Probe("a transfer reuses a file", ReceivedParts, "on_reused"),
    Probe("a node's turn for a snapshot comes early", node, "is_turn_of",
          after=lambda is_turn, name, ages: is_turn and ages[name].percent < 100),
    Probe("a snapshot is captured before its last entry is durable", Compactor, "_capture",
          before=lambda compactor, job: compactor._journal.durable_index < job.index),
    Probe("two replicas compare their digests", DivergenceCheck, "compare",
          before=lambda check, _peer, index, _digest: index in check._digests),
    Probe("the leader's snapshot overtakes a node's own", Compactor, "_on_task_done",
          before=lambda compactor, task: compactor._store.newest is not None and not task.cancelled()
          and task.exception() is None and task.result() is None and compactor.stats.superseded),
    Probe("a start finds an unfinished store", SnapshotStore, "remove_temporary_files",
          before=lambda files: sum(name.startswith("store-") for name in files._files.list_files()) > 1),
    Probe("a history search reads the archive", HistoryArchive, "_read_block"),
    Probe("the history is pruned", Database, "delete_range"),
    Probe("a backup with a store is restored", backups, "_copy_store"),
    Probe("a handshake exposes a lost run", RollbackDetector, "_exclude_self",
          before=lambda detector, cause: "a run" in cause),
    Probe("a handshake exposes a lost term or vote", RollbackDetector, "_exclude_self",
          before=lambda detector, cause: "term" in cause),
    Probe("a handshake exposes lost entries", RollbackDetector, "_exclude_self",
          before=lambda detector, cause: "log entry" in cause),
    Probe("an excluded node meets another peer", RollbackDetector, "check_self",
          before=lambda detector, *_: detector.is_rolled_back),
    Probe("a restarted node waits for its old connection to fall silent", PeerConnection, "_refuse_second_process"),
    Probe("a refused node returns with its newest disk", RollbackDetector, "on_peer_accepted",
          before=lambda detector, peer, directory, _: detector.is_refused(peer, directory)),
)  # fmt: skip
