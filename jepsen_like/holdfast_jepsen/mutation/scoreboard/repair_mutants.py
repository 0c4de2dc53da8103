"""Deliberate bugs (mutants) in the repair of a damaged record store, which the scenarios of `sim.reach.repair` must expose."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from holdfast_coordinator.node.applied_table import LockTableReplica
from holdfast_coordinator.raft.core import follower
from holdfast_coordinator.raft.snapshot import members_file, snapshot_transfer
from holdfast_coordinator.raft.snapshot.install_snapshot import SnapshotInstaller
from holdfast_coordinator.raft.snapshot.repair import StoreRepair
from holdfast_jepsen.mutation.scoreboard.mutant import Edit, Mutant


def _suspend_with_readable_table(table: Any) -> None:
    table._steps, table._is_readable, table.is_suspended = None, True, True


_disaster = partial(Mutant, weakens="store", scenario="disasters-with-full-logs")
IN_DISASTERS: Final = (
    _disaster("no-second-look", "a damaged node never resumes from its own files",
              (StoreRepair, "can_resume_from", lambda repair, info: False)),
    _disaster("founders-again", "a node without its snapshot file takes the founders for the members",
              (members_file, "decode", lambda data, journal: b"")),
    _disaster("only-a-later-snapshot", "a refused snapshot is never offered again",
              (snapshot_transfer, "LATER_SNAPSHOT_SECONDS", float("inf"))),
    _disaster("full-log-blocks-repair", "a full log refuses the entries that its repair needs",
              (follower, "_is_log_full", lambda damage, append: damage is not None)),
)  # fmt: skip

_repair = partial(Mutant, weakens="store", scenario="store-repairs")
IN_SCENARIO: Final = (
    _repair("repair-resets-log", "a repair discards the acknowledged entries after its snapshot",
            (SnapshotInstaller, "_install", Edit("replica.log_matches_up_to(info.index, info.term)", "False"))),
    _repair("repair-goes-back", "a damaged node accepts a snapshot that is older than its state",
            (StoreRepair, "begin", Edit("max(applied, after_index) + 1", "1"))),
    _repair("damaged-leader-stays", "a damaged leader does not hand over",
            (StoreRepair, "advance", Edit("self._transfer.begin()", "pass"))),
    _repair("damaged-table-is-read", "a damaged node answers reads from its lock table",
            (LockTableReplica, "suspend", _suspend_with_readable_table)),
)  # fmt: skip
