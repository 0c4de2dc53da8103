"""Deliberate bugs (mutants) in the on-disk record store, the detection of rolled-back disks, and run-time changes of limits."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from holdfast.table.formats import snapshot
from holdfast.table.formats.record_store import DONE
from holdfast.table.formats.stored_records import StoredRecords
from holdfast.table.history import HoldAndSessionEndHistory
from holdfast.table.limits import limit_rules, quotas
from holdfast.table.once import done_records
from holdfast.table.state import State
from holdfast_coordinator.raft.snapshot.attachments import AttachmentWriter
from holdfast_coordinator.raft.storage.run_history import RunHistory
from holdfast_coordinator.record_store.history_writer import HistoryWriter
from holdfast_jepsen.mutation.scoreboard.mutant import Edit, Mutant
from holdfast_jepsen.nemesis.schedule import LIMIT_CHANGE

_replace_limits = limit_rules.replace_limits
_decode_state = snapshot.decode_state


def _drop_excess_done_records(state: Any, limits: Any) -> Any:
    while state.records.counts[DONE] > limits.done_max:
        state.records.drop_first(DONE)
    return _replace_limits(state, limits)


def _keep_quota_usage(state: Any) -> Any:
    count, tally = len(state.limits.quotas), state.tally
    for usage in (tally.quota_sessions, tally.quota_holds, tally.quota_waiters):
        usage[:] = [*usage, *[0] * count][:count]
    yield


def _load_with_own_limits(data: bytes, limits: Any) -> Any:
    state = yield from _decode_state(data, limits)
    if state.limits.quotas == limits.quotas:
        state.limits = limits
    return state


def _keep_with_clean_ends(history: Any, key: str, end: Any) -> None:
    history._record_last_holds({key: end})


_store = partial(Mutant, weakens="store")
IN_SCENARIOS: Final = (
    _store("switch-revives-record", "a switch forgets the deletions since the store's last entry",
           (StoredRecords, "attach_store", Edit("each for each in kept}", "each for each in kept if each[3] is not None}")),
           scenario="store-generations"),
    _store("pruned-by-wall-clock", "a wall clock that jumps ahead prunes the history",
           (HistoryWriter, "_drop_expired_segments", Edit("each.last_cluster_ms < cluster_cutoff_ms and ", "")),
           scenario="store-generations"),
    _store("received-store-unsynced", "the directories of a received store are not synced",
           (AttachmentWriter, "verify_and_close", AttachmentWriter.close), scenario="store-crashes"),
    _store("run-id-ignored", "a rolled-back directory regains a lost run by restarting",
           (RunHistory, "lacks", Edit(" and run.id == run_id", "")), scenario="rollbacks"),
)  # fmt: skip
"""The mutants that one scenario of `sim.reach.storage` must expose."""

_limits = partial(Mutant, weakens="limits", kinds=(LIMIT_CHANGE, "kill", "crash-client"))
SIMULATED: Final = (
    _limits("lowering-drops-done", "lowering done_max deletes the records above it",
            (limit_rules, "replace_limits", _drop_excess_done_records)),
    _limits("quota-usage-kept", "changed quotas inherit the usage of the former ones",
            (quotas, "rebuild_usage", _keep_quota_usage)),
    _limits("limits-from-file", "a node that loads a snapshot returns to its initial limits",
            (snapshot, "decode_state", _load_with_own_limits)),
    _limits("unclean-end-evicted", "clean ends of other keys evict an unclean end",
            (HoldAndSessionEndHistory, "_store_unclean_end", _keep_with_clean_ends)),
)  # fmt: skip
"""The mutants that simulated runs with changing limits must expose."""

TEST: Final = (
    "tests/table/test_against_reference.py"
    "::test_random_operations_with_disk_store_and_limit_changes_match_the_reference_model"
)
TESTED: Final = (
    _store("deletion-lost", "a record that was deleted while the next store was written returns with that store",
           (StoredRecords, "attach_store", Edit("each for each in kept}", "each for each in kept if each[3] is not None}")),
           test=TEST),
    _store("record-hidden", "a key that the previous store lacked counts as absent from the next",
           (StoredRecords, "attach_store", Edit("self._absent.clear()", "pass")), test=TEST),
    _store("expired-still-done", "an expired record closes its key until it is deleted",
           (State, "_find_unexpired_done_record", lambda state, key: state.records.find_done(key)), test=TEST),
    _store("expired-kept", "an acquire leaves the expired record of its key",
           (done_records, "forget_if_expired", lambda state, key: None), test=TEST),
)  # fmt: skip
"""The mutants that need a store or a backlog of expired records, which `TEST` has."""
