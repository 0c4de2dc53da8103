"""Tests of the time of the last confirmed backup, each of which also compares the table with the reference model."""

import pytest

from holdfast.table.formats.levels import BACKUP_TIME_LEVEL
from holdfast.table.limits.definitions import Limits
from holdfast.table.operations import ChangeMove, ConfirmBackup, SetVerification
from holdfast.table.portable import MoveState
from holdfast_jepsen.sim.table.pair import Pair

PERIOD = SetVerification("start", "pay/", 60_000, "a new template", "olga")
SEAL = ChangeMove(None, MoveState("m1", "left", "there", "olga"))


def apply(pair, *operations, elapsed_ms=0):
    pair.step([("n1", "next", each) for each in operations], elapsed_ms, 1)
    pair.agree()


@pytest.mark.parametrize("earlier", [(), (PERIOD,), (SEAL,), (PERIOD, SEAL)], ids=len)
def test_age_counts_from_the_last_confirmation_and_survives_a_snapshot(earlier):
    pair = Pair(Limits(), BACKUP_TIME_LEVEL)
    apply(pair, *earlier)
    assert pair.machine.backup_age_ms is None
    for _ in range(2):
        apply(pair, ConfirmBackup())
        pair.restore()
        apply(pair, elapsed_ms=300)
        assert pair.machine.backup_age_ms == 300


def test_confirmed_backup_keeps_cluster_time_running_in_an_idle_table():
    pair = Pair(Limits(), BACKUP_TIME_LEVEL)
    apply(pair, ConfirmBackup())
    assert pair.machine.has_deadlines


@pytest.mark.parametrize("keep_holds", [False, True])
def test_restored_table_counts_no_earlier_backup(keep_holds):
    pair = Pair(Limits(), BACKUP_TIME_LEVEL)
    apply(pair, ConfirmBackup())
    pair.restore_from_backup(keep_holds=keep_holds)
    apply(pair)
    assert pair.machine.backup_age_ms is None


def test_confirmation_below_its_format_level_is_not_recorded():
    pair = Pair(Limits(), BACKUP_TIME_LEVEL - 1)
    apply(pair, ConfirmBackup())
    assert pair.machine.backup_age_ms is None
