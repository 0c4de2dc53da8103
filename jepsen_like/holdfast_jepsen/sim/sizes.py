"""Randomizes the product's size thresholds for each seed: chunks, batches, heap rebuilds and retention limits.

A simulated state has a few kilobytes, and a batch a few operations. At the shipped sizes no snapshot or append would be split, no
heap rebuilt and no record evicted, so the code behind those thresholds would never run. Each seed therefore draws its own sizes,
with the shipped ones among the choices. Add every new threshold of the product to this module.

The product reads its sizes from module constants, which are patched for the duration of a run.
"""

from __future__ import annotations

import contextlib
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final
from unittest import mock

from holdfast.locks.acquiring import acquire_request
from holdfast.protocol.history import history_search
from holdfast.stores.connection import admission, retry
from holdfast.table import (
    cleanup,
    deadlines,
    event_log,
    last_holds,
    readers,
    refused_acquires,
    wide_readers,
)
from holdfast.table.containers import chained_dict, sharded_dict, sorted_keys, steps, swept_heap
from holdfast.table.formats import snapshot as table_snapshot
from holdfast.table.formats import stored_records
from holdfast.table.limits import room
from holdfast.table.limits.definitions import DEADLOCK_STEPS_MAX, ELAPSED_MS_MAX, Quota
from holdfast.table.once import attempts, done_records, generations, open_keys
from holdfast.table.queries import key_index, scanning
from holdfast.table.rules import deadlocks as blocking
from holdfast.table.rules import lock_rules
from holdfast_coordinator.node import batch_delay, batcher, forwarding, node, node_store, orphans
from holdfast_coordinator.raft.core import apply, follower, replication, write_pipeline
from holdfast_coordinator.raft.core import pysyncobj_adapter as library
from holdfast_coordinator.raft.snapshot import (
    attachments,
    compaction,
    snapshot_transfer,
    snapshots,
    spare_copy,
)
from holdfast_coordinator.raft.transport import peer_connection
from holdfast_coordinator.raft.transport import peer_network as transport
from holdfast_coordinator.record_store import database, history_writer
from holdfast_jepsen.checker.reference_model import ReferenceModelChecker
from holdfast_jepsen.rng import Rng

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from holdfast.table.limits.definitions import Limits

SHIPPED: Final = -1
SIZES: Final[tuple[tuple[tuple[ModuleType, ...], str, tuple[int, ...]], ...]] = (
    ((snapshot_transfer,), "SNAPSHOT_CHUNK_BYTES", (128, 512, SHIPPED)),
    ((snapshot_transfer,), "WINDOW_CHUNKS", (1, 2, SHIPPED)),
    ((snapshots, attachments), "PIECE_BYTES", (50, 500, SHIPPED)),
    ((snapshots, attachments), "SYNC_BYTES", (1, 1000, SHIPPED)),
    ((table_snapshot,), "STEP_ITEMS", (1, 5, SHIPPED)),
    ((batcher,), "OPERATIONS_PER_ENTRY_MAX", (1, 3, SHIPPED)),
    ((batcher,), "ENTRIES_IN_FLIGHT_MAX", (1, 2, SHIPPED)),
    ((batcher,), "ENTRY_BYTES_MAX", (0, 700, SHIPPED)),
    ((forwarding,), "OPERATIONS_PER_MESSAGE_MAX", (1, 3, SHIPPED)),
    ((orphans,), "WITHDRAWALS_PER_ROUND_MAX", (1, SHIPPED)),
    ((library,), "ENTRIES_PER_APPEND_MAX", (1, 2, SHIPPED)),
    ((replication,), "REPLICATION_BYTES_PER_TICK", (0, 100, 1000, SHIPPED)),
    ((apply,), "APPLY_PER_TICK_MAX", (1, 4, SHIPPED)),
    ((swept_heap, deadlines, stored_records), "STALE_ITEMS_SLACK", (0, 3, SHIPPED)),
    ((steps,), "RECORDS_VISITED_PER_STEP", (1, SHIPPED)),
    ((steps,), "STEPS_BEFORE_PAUSE", (1, 3, SHIPPED)),
    ((event_log,), "EVENT_BLOCK_RECORDS", (1, 7, SHIPPED)),
    ((event_log,), "EVENT_BLOCK_KEYS", (1, 20, SHIPPED)),
    ((blocking,), "DEADLOCK_STEPS_MAX", (1, SHIPPED)),
    ((acquire_request,), "RETAINED_OUTCOMES_MAX", (1, 3, SHIPPED)),
    ((scanning, open_keys, key_index), "KEYS_PER_STEP", (1, SHIPPED)),
    ((scanning,), "RECORDS_PER_STEP", (1, SHIPPED)),
    ((transport,), "FRAME_TARGET_BYTES", (1, 500, SHIPPED)),
    ((peer_connection,), "SEND_BUFFER_HIGH_BYTES", (4_000, SHIPPED)),
    ((node,), "RESPONSES_BEFORE_YIELD", (0, 1, SHIPPED)),
    ((batch_delay,), "EXPECTED_CALLERS_MIN", (1, 3, SHIPPED)),
    ((batch_delay,), "BATCH_TARGET_OPERATIONS", (2, SHIPPED)),
    ((chained_dict,), "ITEMS_PER_DICT", (1, 4, SHIPPED)),
    ((swept_heap,), "SWEEP_BATCH_SIZE", (1, 5, SHIPPED)),
    ((done_records,), "EXPIRIES_PER_ENTRY", (0, SHIPPED)),
    ((done_records,), "EXPIRIES_PER_MS", (0, SHIPPED)),
    ((stored_records,), "READ_AHEAD_RECORDS", (1, 3, SHIPPED)),
    ((stored_records,), "ABSENT_KEYS_MAX", (16, SHIPPED)),
    ((node,), "CHANGES_BEFORE_SNAPSHOT", (8, SHIPPED)),
    ((attachments,), "SMALL_FILE_BYTES", (600, SHIPPED)),
    ((database,), "WRITE_BATCH_ITEMS", (1, 3, SHIPPED)),
    ((history_writer,), "SEGMENT_BLOCKS_MAX", (1, 9, SHIPPED)),
    ((history_writer,), "BLOCKS_PER_WRITE", (2, SHIPPED)),
    ((history_search,), "PROBES_PER_STEP", (2, SHIPPED)),
    ((write_pipeline,), "LONG_WRITES_IN_PLACE_MAX", (0, SHIPPED)),
    ((write_pipeline,), "UNWRITTEN_BYTES_MAX", (300, SHIPPED, SHIPPED)),
    # Clients rely on these three, so only the walks of `sim.table` shrink them.
    ((generations,), "RETAIN_MS", (SHIPPED,)),
    ((attempts,), "KEPT_BYTES_MIN", (SHIPPED,)),
    ((attempts,), "KEPT_BYTES_PER_KEY", (SHIPPED,)),
    ((follower,), "SKIPPED_BYTES_MAX", (SHIPPED,)),
    # Small values delay a client's cancels and hedges, so only the scenario `overload` shrinks these four.
    ((admission,), "TABLE_CAPACITY", (SHIPPED,)),
    ((admission,), "WAITERS_PER_KEY_MAX", (SHIPPED,)),
    ((retry,), "REPEATS_BURST", (SHIPPED,)),
    ((retry,), "REPEATS_PER_SECOND", (SHIPPED,)),
    ((cleanup,), "KEYS_PER_ENTRY", (1, 1, 3, SHIPPED)),
    ((cleanup,), "KEYS_PER_MS", (0, 0, SHIPPED)),
    ((cleanup,), "WAITED_KEYS_MAX", (1, SHIPPED)),
    ((lock_rules,), "CLOSE_OVERDRAFT_KEYS", (0, 2, SHIPPED)),
    # Clients rely on this one, so only the walks of `sim.table` shrink it.
    ((refused_acquires,), "REFUSALS_MAX", (SHIPPED,)),
    # A reader of a crowded key inherits the fence of ended readers, which the histories' model forbids. Only the walks shrink it.
    ((cleanup,), "CROWDED_KEYS", (SHIPPED,)),
    ((room,), "SPARE_KEYS", (0, 1, SHIPPED)),
    ((last_holds,), "TOKENS_PER_CHUNK", (4,)),
    ((open_keys,), "BACKLOG_SLACK", (2, SHIPPED, SHIPPED)),
    ((sorted_keys,), "CHUNK_KEYS_MAX", (2, SHIPPED)),
    ((sharded_dict,), "PLAIN_DICT_ITEMS_MAX", (2, SHIPPED, SHIPPED)),
    ((node_store,), "FREED_PER_TURN", (2,)),
    ((spare_copy,), "HEAD_BYTES", (1_000,)),
    # Heavy entries make the nodes throttle, so only the scenario `backlogs` has them.
    ((compaction,), "ENTRY_OVERHEAD_BYTES", (SHIPPED,)),
    ((readers,), "UNINDEXED_HOLDS_MAX", (0, 2, SHIPPED)),
    ((readers,), "ORDERS_PER_SESSION_MAX", (1, SHIPPED)),
    ((wide_readers,), "GAP_SESSIONS_MIN", (1, SHIPPED)),
)
"""For each threshold: the modules that read it, its name, and the values to draw from (minimal, small and shipped)."""
ALL_SHIPPED: Final = {name: SHIPPED for _, name, _ in SIZES}
LIMIT_CHOICES: Final[dict[str, tuple[int, ...]]] = {
    "previous_max": (0, 2, SHIPPED),
    "endings_max": (0, 5, SHIPPED),
    "ended_sessions_max": (3, 30, SHIPPED),
    "trail_blocks_max": (0, 3, SHIPPED),
    "trail_bytes_max": (0, 2000, SHIPPED),
    "waiters_per_key_max": (1, SHIPPED, SHIPPED),
    "unclean_max": (1, SHIPPED, SHIPPED),
}
"""The values to draw from for the lock table's retention and queue limits. All nodes of a run share one draw, as they must."""


QUOTA_RUN_SHARE: Final = 0.25
"""The share of the runs in which tenants have quotas."""
QUOTAS: Final = (
    Quota(prefix="k0", holds=2, waiters=2),
    Quota(owner="c1", sessions=2, holds=2, waiters=1),
    Quota(owner="c2", waiters=2),
    Quota(owner="c3", sessions=3),
)


def draw(rng: Rng, given: Mapping[str, object]) -> tuple[object, ...]:
    """Choose a random value for each size threshold in `SIZES`, except that values named in `given` take precedence."""
    if unknown := given.keys() - ALL_SHIPPED.keys():
        raise ValueError(f"there is no threshold {min(unknown)}; add it to SIZES")
    return tuple(given.get(name, rng.choice(choices)) for _, name, choices in SIZES)


def draw_limits(rng: Rng) -> dict[str, Any]:
    """Draw the lock table's limits and quotas, and return the `Limits` fields that differ from the shipped values."""
    drawn = {name: rng.choice(choices) for name, choices in LIMIT_CHOICES.items()}
    limits: dict[str, Any] = {name: value for name, value in drawn.items() if value != SHIPPED}
    if rng.chance(QUOTA_RUN_SHARE):
        limits["quotas"] = QUOTAS
    return limits


def create_model_checker(limits: Limits, pace: int) -> ReferenceModelChecker:
    """Create the reference model checker for a lock table with these limits and the currently patched thresholds."""
    finds_circles = vars(blocking)["DEADLOCK_STEPS_MAX"] == DEADLOCK_STEPS_MAX
    return ReferenceModelChecker(limits, ELAPSED_MS_MAX * pace, finds_circles=finds_circles)


@contextlib.contextmanager
def patch_thresholds(sizes: tuple[object, ...]) -> Iterator[None]:
    """Patch the product's thresholds with `sizes`, given in the order of `SIZES`, for the duration of the context."""
    with contextlib.ExitStack() as stack:
        for (owners, name, _), size in zip(SIZES, sizes, strict=True):
            for owner in owners:
                value = getattr(owner, name) if size == SHIPPED else size
                stack.enter_context(mock.patch.object(owner, name, value))
        yield


def patch_only(**given: int) -> contextlib.AbstractContextManager[None]:
    """Patch the thresholds that are given by name, and leave the others as they are."""
    return patch_thresholds(draw(Rng(0, "unused"), ALL_SHIPPED | given))
