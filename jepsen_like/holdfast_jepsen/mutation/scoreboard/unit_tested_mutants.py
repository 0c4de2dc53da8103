"""Deliberate bugs (mutants) that the simulator does not detect quickly, each with the product test that must detect it.

The test must pass on unmutated code and fail under the mutant; both are run in separate processes. An unexpected exception such as
a TypeError does not count: it means that the mutant no longer fits the product. A pysyncobj bug that cannot occur in Holdfast
(docs/internals/engine.md says why) has no patch, and its test checks that it stays impossible.

`pytest_plugin` applies the mutant before the test is imported.
"""

from __future__ import annotations

import contextlib
from typing import Any

from holdfast.errors import NotAcquired
from holdfast.locks.lock import Lock
from holdfast.stores.sql.calls import loss_checks
from holdfast.stores.sql.losses.markers import Loss
from holdfast.stores.sql.mysql import signs as mysql_signs
from holdfast.stores.sql.mysql.dialect import MysqlDialect
from holdfast.stores.sql.rows import pause_rows
from holdfast_coordinator.node.forwarding import OperationForwarder
from holdfast_coordinator.raft.core import message_filter, messages
from holdfast_coordinator.raft.core import pysyncobj_adapter as library
from holdfast_coordinator.raft.core.apply import EntryApplier
from holdfast_coordinator.raft.core.election import Election
from holdfast_coordinator.raft.core.kernel import Kernel
from holdfast_coordinator.raft.core.replica import Replica
from holdfast_coordinator.raft.core.replication import Replication
from holdfast_coordinator.raft.membership.reconfiguration import Membership
from holdfast_coordinator.raft.scheduler import RoundScheduler
from holdfast_coordinator.raft.snapshot import snapshots
from holdfast_coordinator.raft.snapshot.compaction import Compactor
from holdfast_coordinator.raft.snapshot.snapshots import SnapshotStore, SnapshotWriter
from holdfast_coordinator.raft.storage import recovery, segments
from holdfast_coordinator.raft.storage.journal import Journal
from holdfast_coordinator.raft.transport.peer_connection import PeerConnection
from holdfast_jepsen.mutation.scoreboard import store_mutants
from holdfast_jepsen.mutation.scoreboard.mutant import Edit, Mutant

MUTANT_VARIABLE = "HOLDFAST_MUTANT"

_apply_committed = EntryApplier.apply_committed


def _applies_again(self: EntryApplier) -> None:
    """Apply entries like stock pysyncobj, which retries an entry whose apply raised."""
    try:
        _apply_committed(self)
    except Exception:
        self._replica.raft.last_applied -= 1
        raise


def _ignore_apply_errors(self: EntryApplier) -> None:
    with contextlib.suppress(Exception):  # the planted bug
        _apply_committed(self)


def _unverified(self: SnapshotWriter) -> None:
    assert self._file is not None
    self._file.sync()
    self.close()


def _ignores_damage(journal: Any, store: SnapshotStore) -> Any:
    """Recover like stock pysyncobj, which skips unreadable snapshots and starts with an empty state."""
    for index in store.snapshot_indices():
        with contextlib.suppress(Exception):
            header, payload = store.load(index)
            return recovery.RestoredSnapshot(header, payload)
    return None


def _takes_into_its_queue(self: Any, command: bytes, callback: Any, kind: int) -> None:
    self._SyncObj__commandsQueue.put_nowait((bytes([kind]) + command, callback))


_enter_block = Lock.__aenter__


async def _enters_anyway(self: Any) -> Any:
    try:
        return await _enter_block(self)
    except NotAcquired:
        return None


_leave_block = Lock.__aexit__


async def _leaves_anyway(self: Lock[Any], *error: Any) -> None:
    """Exit a lock block, skipping the release if no lock was acquired, so that the block's own exception propagates."""
    if self._entries:
        await _leave_block(self, *error)


def _rewriting(journal: Journal, count: int) -> None:
    """Compact the journal like stock pysyncobj, which clears it and appends the remaining entries again."""
    rest = journal[count:]
    journal.clear()
    journal.sync()
    for entry in rest:
        journal.add(*entry)
    journal.sync()


RAFT = "tests/coordinator/raft"
DEVIATIONS, ELECTIONS = f"{RAFT}/core/test_deviations.py", f"{RAFT}/core/test_elections.py"
JOURNAL, SNAPSHOTS = f"{RAFT}/storage", f"{RAFT}/snapshot"
CAPTURED_MEMBERS = f"{SNAPSHOTS}/test_snapshot_schedule.py::test_capture_takes_members_from_exactly_the_entries_of_its_job"
SKIP_ENTRY_VALIDATION = (messages, "validate_log_entry", lambda command, entry_bytes_max: None)

UNIT_TESTED_MUTANTS = (
    Mutant("stale-acks", "an ack of another term counts",
           (Replication, "on_ack", Edit("ack.term < raft.term or ", "")), weakens="D3",
           test=f"{DEVIATIONS}::TestD3AcknowledgementsWithoutATerm::test_holdfast_drops_ack_from_older_term"),
    Mutant("older-connection", "an append from a superseded connection truncates the log",
           (message_filter, "compare_append_with_log", lambda append, log, commit_index: message_filter.NewEntries(
               append.prev_index, append.prev_term, [], append.prev_index + len(append.entries))),
           weakens="D4",
           test=f"{DEVIATIONS}::TestD4SupersededSocketsDeliver::test_holdfast_stale_append_leaves_matching_log_unchanged"),
    Mutant("commit-beyond-log", "the commit index may exceed the last index",
           (Journal, "getRaftCommitIndex", Edit("min(self._commit_index, self._next_index - 1)", "self._commit_index")),
           weakens="D7",
           test=f"{JOURNAL}/test_stock.py::test_d7_holdfast_clamps_commit_index_to_log_end"),
    Mutant("rewritten-in-place", "compaction clears the log, and rewrites the rest",
           (Journal, "deleteEntriesTo", _rewriting), weakens="D8",
           test=f"{JOURNAL}/test_stock.py::test_d8_holdfast_keeps_log_tail_when_compaction_is_interrupted",
           errors=("IndexError",)),  # the test reads the end of an empty log
    Mutant("no-checksums", "the journal's checksums are not verified",
           (segments, "crc32c", lambda data, value=0: 0), weakens="D9",
           test=f"{JOURNAL}/test_damage.py::test_a_flipped_bit_anywhere_in_the_log_is_refused"),
    Mutant("older-snapshot", "a snapshot replaces a longer log",
           (Replica, "log_matches_up_to", lambda self, index, term: False), weakens="D10",
           test=f"{SNAPSHOTS}/test_transfer.py::test_d10_follower_ahead_of_snapshot_refuses_it_and_keeps_log_suffix"),
    Mutant("unverified-snapshot", "a snapshot is acknowledged without verification",
           (SnapshotWriter, "verify_and_close", _unverified), (snapshots, "_read_verified_payload", snapshots._read_payload),
           weakens="D11", test=f"{SNAPSHOTS}/test_transfer.py::test_d11_snapshot_with_corrupt_chunk_is_never_acked"),
    Mutant("first-members-missed", "a snapshot misses a change of the members in its first entry",
           (Compactor, "_capture", Edit("job.base + 1", "job.base + 2")), weakens="members", test=CAPTURED_MEMBERS),
    Mutant("last-members-missed", "a snapshot misses a change of the members in its last entry",
           (Compactor, "_capture", Edit("job.index + 1", "job.index")), weakens="members", test=CAPTURED_MEMBERS),
    Mutant("later-members-taken", "a snapshot has the members of the entry after its last",
           (Compactor, "_capture", Edit("job.index + 1", "job.index + 2")), weakens="members", test=CAPTURED_MEMBERS),
    Mutant("clone-displaces", "a clone takes the connections of its running original",
           (PeerConnection, "_is_with_another_process", lambda self, run: False), weakens="members",
           test=f"{RAFT}/membership/test_clones.py::test_second_process_is_refused_and_leaves_no_mark_on_the_original"),
    Mutant("applies-again", "an entry whose apply raised is applied again",
           (EntryApplier, "apply_committed", _applies_again), weakens="D12",
           test=f"{DEVIATIONS}::TestD12CallbackThatRaises::test_holdfast_does_not_reapply_entry_after_callback_raises",
           errors=("RuntimeError",)),  # the entry raises a second time
    Mutant("poison", "an entry whose apply raised is skipped",
           (EntryApplier, "apply_committed", _ignore_apply_errors), weakens="D13",
           test=f"{DEVIATIONS}::TestD13PoisonPill::test_holdfast_stops_without_retrying_when_applying_an_entry_raises_midway"),
    Mutant("versions", "entries of the library's own types are taken",
           SKIP_ENTRY_VALIDATION, weakens="D14",
           test=f"{RAFT}/core/test_stock_application.py::TestD14CodeVersionsAndNumbersOfMethods::"
           "test_holdfast_rejects_code_version_and_method_number_entries"),
    Mutant("damaged-snapshot", "a damaged snapshot is skipped, leaving an empty state",
           (recovery, "recover_from_snapshot", _ignores_damage), weakens="D16",
           test=f"{SNAPSHOTS}/test_recovery.py::test_d16_startup_fails_when_the_only_snapshot_is_corrupt_and_the_journal_is_compacted"),
    Mutant("no-stickiness", "a partitioned node deposes a live leader",
           (Election, "is_other_leader_active", lambda self, candidate: False), weakens="D19",
           test=f"{RAFT}/core/test_cluster_in_memory.py::TestD19Elections::test_rejoining_partitioned_node_does_not_depose_leader"),
    Mutant("old-news", "a delayed ack counts as recent contact",
           (Replication, "on_ack", Edit("ack.stamp / 1_000_000", "replica.clock()")), weakens="D20",
           test=f"{RAFT}/core/test_cluster_in_memory.py::TestD20OldAnswersAreNoNews"),
    Mutant("never-again", "a lost forwarded operation is not resent",
           (OperationForwarder, "resend_if_stalled", lambda self, now_ns: None), weakens="D21",
           test="tests/coordinator/node/test_node.py::test_lost_forwarded_operation_is_resent_and_applied_once",
           errors=("InvalidStateError",)),  # no response yet
    Mutant("one-by-one", "a follower names one entry before the conflict, not its term",
           (message_filter, "_first_uncommitted_index_of_term", lambda log, index, commit_index: index), weakens="D22",
           test=f"{DEVIATIONS}::TestD22BacktrackingOneIndexAProbe::test_holdfast_repairs_divergent_follower_in_two_responses"),
    Mutant("forks", "impossible here: a new interpreter compacts; its test watches that it ends with its parent",
           weakens="D23", test=f"{SNAPSHOTS}/test_compactor.py::test_d23_compactor_exits_when_parent_dies"),
    Mutant("sync-again", "the journal continues after a disk error",
           (Journal, "_raise_if_failed", lambda self: None), weakens="D24",
           test=f"{JOURNAL}/test_journal.py::test_journal_never_reports_durability_after_disk_error"),
    Mutant("decides-first", "after a stall, timeouts are checked before sockets are read",
           (RoundScheduler, "_must_read_sockets_first", lambda self, kernel: False), weakens="D25",
           test=f"{RAFT}/test_engine.py::test_d25_stalled_follower_reads_sockets_before_starting_election",
           errors=("TimeoutError",)),  # the test's wait times out
    Mutant("library-queue", "the library's queue takes commands",
           (library.Raft, "_applyCommand", _takes_into_its_queue), weakens="D26",
           test=f"{RAFT}/test_engine_page.py::test_d26_stock_pysyncobj_queues_a_command_despite_raising_and_holdfast_bans_that_queue"),
    Mutant("beyond-the-end", "a follower's next index may exceed the leader's log",
           (message_filter, "next_index_after_rejection", lambda ack, match_index, last: max(ack.next_index, match_index + 1, 2)),
           weakens="D27",
           test=f"{RAFT}/test_engine_page.py::test_d27_leader_next_index_never_exceeds_log_end"),
    Mutant("members-in-the-log", "the log may change the members",
           SKIP_ENTRY_VALIDATION, weakens="D28",
           test=f"{DEVIATIONS}::TestD34PickleInTheLog::test_holdfast_rejects_unknown_entry_types_from_peer"),
    Mutant("change-never-undone", "a truncated membership entry stays in effect",
           (Membership, "on_log_truncated", lambda self, last_index: None), weakens="members",
           test=f"{RAFT}/membership/test_membership.py::test_membership_change_is_reverted_when_its_entry_is_truncated"),
    Mutant("removal-told-too-soon", "a node gets the entry that removes it before that is committed",
           (Replica, "is_entry_withheld", lambda self, peer, index: False), weakens="members",
           test=f"{RAFT}/membership/test_membership.py::test_removed_node_receives_removal_entry_only_after_commit"),
    Mutant("lock-manager", "impossible here: it is not imported",
           weakens="D29",
           test=f"{RAFT}/test_engine_page.py::test_d29_no_product_module_imports_the_pysyncobj_lock_manager"),
    Mutant("lists", "entries come back as lists",
           (Journal, "add", Edit("(command, idx, term)", "[command, idx, term]")), weakens="D31",
           test=f"{JOURNAL}/test_journal.py::test_journal_indexes_and_slices_like_list_of_tuples"),
    Mutant("one-temporary-name", "all processes of a node share one temporary file name",
           (SnapshotStore, "new_temporary_name", Edit(".{self._boot}-{self._temporary_count}", "")), weakens="D32",
           test=f"{SNAPSHOTS}/test_recovery.py::test_d32_temporary_snapshot_names_are_unique_across_restarts"),
    Mutant("commit-index-one", "the commit index is not kept",
           (Journal, "setRaftCommitIndex", lambda self, index: None), weakens="D33",
           test=f"{JOURNAL}/test_stock.py::test_d33_holdfast_persisted_commit_index_lags_by_at_most_one_batch_of_entries"),
    Mutant("pickled-entries", "entries that the library would unpickle are taken",
           SKIP_ENTRY_VALIDATION, weakens="D34",
           test=f"{DEVIATIONS}::TestD34PickleInTheLog::test_holdfast_rejects_unknown_entry_types_from_peer"),
    Mutant("stale-stamps", "a deposed leader appends entries",
           (Kernel, "_propose_entries_if_leader", Edit("self._raft.is_leader", "True")), weakens="D35",
           test=f"{DEVIATIONS}::TestD35StaleStamps"),
    Mutant("no-exemption", "voters refuse the target of a leadership transfer",
           (Election, "on_vote_request", Edit("not request.is_transfer and ", "")),
           weakens="D36", test=f"{ELECTIONS}::TestD36LeadershipTransfer"),
    Mutant("body-without-lock", "a `with` block runs although the lock was refused",
           (Lock, "__aenter__", _enters_anyway), (Lock, "__aexit__", _leaves_anyway), weakens="G10",
           test="tests/client/locks/acquiring/test_acquire.py::test_lock_held_by_another_raises_not_acquired_and_with_block_does_not_run"),
    Mutant("drop-unnoticed", "a SQL store takes its dropped tables for new ones",
           (loss_checks, "_find_loss", lambda *_, **__: None), weakens="once",
           test="tests/jepsen/workload/test_lost_records.py::test_dropped_tables_charge_nothing_twice_with_verify"),
    Mutant("no-pause-after-loss", "a SQL store grants a lost lock while its holder still works",
           (pause_rows, "find_running_pause", lambda *_: None), weakens="once",
           test="tests/conformance/faults/test_reclaims.py"
           "::test_caller_in_the_pause_gets_an_error_with_the_cause_and_never_false[sqlite]"),
    Mutant("copy-taken-for-rebuild", "a MySQL store grants at once after older copies replaced its tables",
           (mysql_signs, "_describe_changed_table", lambda *_: Loss("restore", "rebuilt", True, False)), weakens="once",
           test="tests/conformance/test_mysql_losses.py::test_pause_after_maintenance_and_after_losses[mariadb]"),
    Mutant("restore-unnoticed", "a MySQL store takes a restored dump for its current data",
           (MysqlDialect, "list_losses", lambda *_: ()), weakens="once",
           test="tests/conformance/test_mysql_losses.py::test_store_starts_one_period_after_a_loss[mariadb-restored-new]"),
    *store_mutants.TESTED,
)  # fmt: skip
