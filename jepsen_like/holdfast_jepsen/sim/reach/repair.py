"""Coverage counters for the repair of a damaged record store, and the simulator presets that provoke such repairs."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from holdfast_coordinator.raft.core import follower
from holdfast_coordinator.raft.snapshot import attachments, members_file
from holdfast_coordinator.raft.snapshot.received_parts import ReceivedParts
from holdfast_coordinator.raft.snapshot.repair import StoreRepair
from holdfast_coordinator.raft.snapshot.snapshots import SnapshotStore
from holdfast_coordinator.raft.storage.journal import Journal
from holdfast_jepsen.nemesis import schedule
from holdfast_jepsen.sim.nemesis import damage
from holdfast_jepsen.sim.nemesis.disasters import DISASTERS
from holdfast_jepsen.sim.node.server import NodeSettings
from holdfast_jepsen.sim.node.stores import StoreSettings
from holdfast_jepsen.sim.node.stream_engine import StreamEngine
from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.pace import STRETCH
from holdfast_jepsen.sim.probes import Probe
from holdfast_jepsen.sim.reach.storage import STORE_THRESHOLDS, build_store_scenario, in_turn
from holdfast_jepsen.sim.sizes import ALL_SHIPPED, SHIPPED

if TYPE_CHECKING:
    from holdfast_jepsen.rng import Rng

OTHER_FAULTS: Final = (
    "kill", "power", "kill-at-point", "crash-at-step", "isolate", "isolate-leader", "pause", "hand-over", "wipe",
)  # fmt: skip
MEMBERSHIP_SHARE: Final = 0.4
ALWAYS_FULL: Final = SHIPPED - 1
"""A size limit that a damaged node's log always exceeds, which simulates a full disk."""
DISASTER_THRESHOLDS: Final = {
    "SNAPSHOT_CHUNK_BYTES": 3_000,
    "SMALL_FILE_BYTES": 100,
    "EVENT_BLOCK_RECORDS": 3,
    "SEGMENT_BLOCKS_MAX": 9,
}


def _draw_faults(rng: Rng, begin: int, end: int, pace: int) -> list[schedule.Fault]:
    """Draw a schedule that cycles through every kind of damage, overlaid with other faults and sometimes membership changes."""
    schedules = [
        in_turn(500, *rng.sample(damage.KINDS, len(damage.KINDS))),
        in_turn(1_500, *rng.sample(OTHER_FAULTS, len(OTHER_FAULTS))),
    ]
    if rng.chance(MEMBERSHIP_SHARE):
        schedules.append(in_turn(2_500, *schedule.MEMBERSHIP_KINDS))
    return [fault for draw in schedules for fault in draw(rng, begin, end, pace)]


def _build_disasters(skipped_bytes_max: int) -> RunOptions:
    """Return the options of a lightly loaded run in which several nodes are damaged at once, again and again.

    A damaged node stops accepting entries when `skipped_bytes_max` bytes of entries wait to be applied.
    """
    return RunOptions(
        settings=lambda drawn: replace(
            NodeSettings.at_pace(
                STRETCH, remembered={"trail_blocks_max": 1}, engine_class=StreamEngine
            ),
            store=StoreSettings(retention_ms=10_000 * STRETCH),
            compact_after=200,
            compact_keep=1,
        ),
        size=3,
        pace=STRETCH,
        fault_stretch=6,
        workload="done",
        model_checked_share=0.0,
        parameters=lambda drawn, rng: replace(drawn, clients=1, crowd=0, think_ms=(200, 900)),
        thresholds=ALL_SHIPPED | DISASTER_THRESHOLDS | {"SKIPPED_BYTES_MAX": skipped_bytes_max},
        kinds=("wall-jump",),
        more_faults=lambda rng, begin, end, pace: [
            schedule.Fault(begin, DISASTERS, end - begin, rng.bits())
        ],
    )


SCENARIOS: Final[dict[str, RunOptions]] = {
    "store-repairs": replace(
        build_store_scenario(None, StoreSettings(), workload="done", thresholds=STORE_THRESHOLDS),
        kinds=("wall-jump",),
        more_faults=_draw_faults,
    ),
    "disasters": _build_disasters(SHIPPED),
    "disasters-with-full-logs": _build_disasters(ALWAYS_FULL),
}

PROBES: Final[tuple[Probe, ...]] = (
    Probe("a damaged node is repaired", StoreRepair, "finish"),
    Probe("a repair keeps entries after its snapshot", StoreRepair, "finish",
          before=lambda repair, peer, index: repair._replica.journal[-1][1] > index),
    Probe("a leader is damaged", StoreRepair, "advance",
          before=lambda repair: repair._replica.raft.is_leader),
    Probe("a damaged node resumes from its own files", StoreRepair, "finish",
          before=lambda repair, peer, index: peer == repair._replica.config.node),
    Probe("a changed membership outlives its snapshot", members_file, "decode",
          after=lambda members, data, journal: members),
    Probe("a snapshot file is rewritten from its spare copy", SnapshotStore, "rewrite_newest"),
    Probe("a journal is rewritten from memory", Journal, "rewrite"),
    Probe("a snapshot is sent without its damaged history", attachments, "empty_files"),
    Probe("a damaged node's log is full", follower, "_is_log_full", after=lambda is_full, *_: is_full),
    Probe("a transfer finds a kept file damaged", ReceivedParts, "check_next_piece",
          after=lambda _, parts: parts.wrong_paths),
)  # fmt: skip
