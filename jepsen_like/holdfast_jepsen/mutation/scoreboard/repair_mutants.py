"""Deliberate bugs (mutants) in the repair of a damaged store, which the scenario `store-repairs` must expose."""

from __future__ import annotations

from typing import Any, Final
from unittest import mock

from holdfast_coordinator.node.applied_table import LockTableReplica
from holdfast_coordinator.raft.snapshot.install_snapshot import SnapshotInstaller
from holdfast_coordinator.raft.snapshot.repair import StoreRepair
from holdfast_jepsen.mutation.scoreboard.once_mutants import AttributeMutant

SCENARIO: Final = "store-repairs"

_install = SnapshotInstaller._install
_begin = StoreRepair.begin
_advance = StoreRepair.advance


def _install_and_reset_log(installer: Any, installation: Any) -> None:
    with mock.patch.object(type(installer._replica), "log_matches_up_to", return_value=False):
        _install(installer, installation)


def _begin_with_any_snapshot(repair: Any, reason: str, **options: Any) -> None:
    _begin(repair, reason, **options)
    repair._replica.damage.index_min = 1


def _advance_only_as_follower(repair: Any) -> None:
    if not repair._replica.raft.is_leader:
        _advance(repair)


def _suspend_with_readable_table(table: Any) -> None:
    table._steps, table._is_readable, table.is_suspended = None, True, True


IN_SCENARIO: Final = (
    AttributeMutant("repair-resets-log", "a repair discards the acknowledged entries after its snapshot",
           SnapshotInstaller, "_install", _install_and_reset_log, SCENARIO),
    AttributeMutant("repair-goes-back", "a damaged node accepts a snapshot that is older than its state",
           StoreRepair, "begin", _begin_with_any_snapshot, SCENARIO),
    AttributeMutant("damaged-leader-stays", "a damaged leader does not hand over",
           StoreRepair, "advance", _advance_only_as_follower, SCENARIO),
    AttributeMutant("damaged-table-is-read", "a damaged node answers reads from its lock table",
           LockTableReplica, "suspend", _suspend_with_readable_table, SCENARIO),
)  # fmt: skip
