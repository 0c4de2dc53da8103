"""Deliberate bugs (mutants) that the simulator does not detect quickly, each with the product test that must detect it.

The test must pass on unmutated code and fail under the mutant; both are run in separate processes. An unexpected exception such as
a TypeError does not count: it means that the mutant no longer fits the product. A pysyncobj bug that cannot occur in Holdfast
(docs/internals/engine.md says why) has no patch, and its test checks that it stays impossible.

`pytest_plugin` applies the mutant before the test is imported.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from holdfast.errors import NotAcquired
from holdfast.lock import Lock
from holdfast.stores.sql.calls import lost_leases
from holdfast.stores.sql.dialects.mysql import MysqlDialect
from holdfast.stores.sql.losses import detection, mysql_signs
from holdfast.stores.sql.losses.markers import Loss
from holdfast_coordinator.node.forwarding import OperationForwarder
from holdfast_coordinator.raft.core import message_filter, messages
from holdfast_coordinator.raft.core import pysyncobj_adapter as library
from holdfast_coordinator.raft.core.apply import EntryApplier
from holdfast_coordinator.raft.core.election import Election
from holdfast_coordinator.raft.core.kernel import Kernel
from holdfast_coordinator.raft.core.messages import Ack
from holdfast_coordinator.raft.core.replica import Replica
from holdfast_coordinator.raft.core.replication import Replication
from holdfast_coordinator.raft.membership.reconfiguration import Membership
from holdfast_coordinator.raft.scheduler import RoundScheduler
from holdfast_coordinator.raft.snapshot import snapshots
from holdfast_coordinator.raft.snapshot.snapshots import SnapshotStore, SnapshotWriter, file_name
from holdfast_coordinator.raft.storage import recovery, segments
from holdfast_coordinator.raft.storage.journal import Journal
from holdfast_jepsen.mutation.scoreboard import store_mutants

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from holdfast_coordinator.raft.core.messages import VoteRequest

ROOT = Path(__file__).parents[4]
"""The root of the source tree. The tests are not part of an installed package."""
MUTANT_VARIABLE = "HOLDFAST_MUTANT"
TEST_SECONDS_MAX = 900
"""The timeout of one pytest process. On a busy machine, interpreter startup takes most of the time."""
BROKEN_STATUS = 70
"""The exit status that `pytest_plugin` sets when a test raises an unexpected exception. pytest's own statuses are 0 to 5."""


@dataclass(frozen=True, slots=True)
class UnitTestedMutant:
    """A named mutant with the test that must kill it. `patch` is (owner, attribute, value), or None if the bug is impossible."""

    name: str
    weakens: str
    description: str
    test: str
    patch: tuple[Any, str, Any] | None = None
    extra_patches: tuple[tuple[Any, str, Any], ...] = ()
    """Additional patches, for a bug that two independent defences prevent."""
    errors: tuple[str, ...] = ()
    """Names of exceptions that mean the mutant was found, beside a failed assertion."""

    @contextlib.contextmanager
    def applied(self) -> Iterator[None]:
        """Apply the mutant's patches for the duration of a `with` block."""
        changes = ([] if self.patch is None else [self.patch]) + list(self.extra_patches)
        before = [(owner, name, owner.__dict__[name]) for owner, name, _ in changes]
        for owner, name, value in changes:
            setattr(owner, name, value)
        try:
            yield
        finally:
            for owner, name, value in before:
                setattr(owner, name, value)


def passes(*tests: str, mutant: str = "") -> bool:
    """Run the tests in a subprocess, under `mutant` if given, and return whether all pass.

    Raises:
        RuntimeError: A test is broken, for example because it fails with an unexpected exception instead of an assertion.
    """
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-x",
        "-q",
        "-p",
        "no:cacheprovider",
        "-p",
        PLUGIN,
        *tests,
    ]
    done = subprocess.run(  # noqa: S603
        command,
        cwd=ROOT,
        env={**os.environ, MUTANT_VARIABLE: mutant},
        capture_output=True,
        text=True,
        timeout=TEST_SECONDS_MAX,
        check=False,
    )
    if done.returncode not in (0, 1):
        raise RuntimeError(f"{tests[0]} cannot be run: {done.stdout[-300:]}{done.stderr[-300:]}")
    return done.returncode == 0


def is_killed(mutant: UnitTestedMutant, *, passes_without: bool | None = None) -> bool:
    """Return whether the mutant's test passes on unmutated code and fails under the mutant.

    If `passes_without` is not None, it is the known result on unmutated code, and that test run is skipped.
    """
    if passes_without is None:
        passes_without = passes(mutant.test)
    return passes_without and (mutant.patch is None or not passes(mutant.test, mutant=mutant.name))


PLUGIN = "holdfast_jepsen.mutation.scoreboard.pytest_plugin"

_on_ack, _on_vote_request = Replication.on_ack, Election.on_vote_request
_add = Journal.add
_apply_committed = EntryApplier.apply_committed


def _any_term(self: Replication, peer: str, ack: Ack) -> None:
    replica = self._replica
    stamp = min(ack.stamp, replica.stamp)
    term = max(ack.term, replica.raft.term)
    _on_ack(self, peer, Ack(term, ack.next_index, ack.success, ack.reset, stamp))


def _treat_ack_as_fresh(self: Replication, peer: str, ack: Ack) -> None:
    """Handle an acknowledgement as if it responded to a request sent just now."""
    stamp = self._replica.next_timestamp()
    _on_ack(self, peer, Ack(ack.term, ack.next_index, ack.success, ack.reset, stamp))


def _no_exemption(self: Election, peer: str, request: VoteRequest) -> None:
    _on_vote_request(self, peer, replace(request, is_transfer=False))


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


def _stamps_without_leading(self: Kernel) -> None:
    self._notify_host_of_leader_change()
    self._replication.append_pending_entries()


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


def _never_beyond_its_own_end(ack: Ack, match_index: int, last: int) -> int:
    del last
    return max(ack.next_index, match_index + 1, 2)


def _decides_at_once(self: RoundScheduler, kernel: Any) -> bool:
    del self, kernel
    return False


def _takes_into_its_queue(self: Any, command: bytes, callback: Any, kind: int) -> None:
    self._SyncObj__commandsQueue.put_nowait((bytes([kind]) + command, callback))


def _same_name(self: SnapshotStore, index: int) -> str:
    return file_name(index) + ".tmp"


def _beyond_the_end(self: Journal) -> int:
    return max(1, self._commit_index)


def _lists(self: Journal, command: bytes, idx: int, term: int) -> None:
    _add(self, command, idx, term)
    self[-1] = [command, idx, term]  # type: ignore[call-overload]


_enter_block = Lock.__aenter__


async def _enters_anyway(self: Any) -> Any:
    try:
        return await _enter_block(self)
    except NotAcquired:
        return None


_leave_block = Lock.__aexit__


async def _leaves_anyway(self: Any, *error: Any) -> None:
    """Exit a lock block, skipping the release if no lock was acquired, so that the block's own exception propagates."""
    if self._hold is not None:
        await _leave_block(self, *error)


def _rewriting(journal: Journal, count: int) -> None:
    """Compact the journal like stock pysyncobj, which clears it and appends the remaining entries again."""
    rest = journal[count:]
    journal.clear()
    journal.sync()
    for entry in rest:
        journal.add(*entry)
    journal.sync()


def _first_only(log: Any, index: int, commit_index: int) -> int:
    del log, commit_index
    return index


DEVIATIONS, ELECTIONS = (
    "tests/coordinator/raft/core/test_deviations.py",
    "tests/coordinator/raft/core/test_elections.py",
)
JOURNAL, SNAPSHOTS = "tests/coordinator/raft/storage", "tests/coordinator/raft/snapshot"
SKIP_ENTRY_VALIDATION = (messages, "validate_log_entry", lambda command, entry_bytes_max: None)

UNIT_TESTED_MUTANTS = (
    UnitTestedMutant("stale-acks", "D3", "an ack of another term counts",
           f"{DEVIATIONS}::TestD3AcknowledgementsWithoutATerm::test_holdfast_drops_ack_from_older_term",
           (Replication, "on_ack", _any_term)),
    UnitTestedMutant("older-connection", "D4", "an append from a superseded connection truncates the log",
           f"{DEVIATIONS}::TestD4SupersededSocketsDeliver::test_holdfast_stale_append_leaves_matching_log_unchanged",
           (message_filter, "compare_append_with_log", lambda append, log, commit_index: message_filter.NewEntries(
               append.prev_index, append.prev_term, [], append.prev_index + len(append.entries)))),
    UnitTestedMutant("commit-beyond-log", "D7", "the commit index may exceed the last index",
           f"{JOURNAL}/test_stock.py::test_d7_holdfast_clamps_commit_index_to_log_end",
           (Journal, "getRaftCommitIndex", _beyond_the_end)),
    UnitTestedMutant("rewritten-in-place", "D8", "compaction clears the log, and rewrites the rest",
           f"{JOURNAL}/test_stock.py::test_d8_holdfast_keeps_log_tail_when_compaction_is_interrupted",
           (Journal, "deleteEntriesTo", _rewriting), errors=("IndexError",)),  # the test reads the end of an empty log
    UnitTestedMutant("no-checksums", "D9", "the journal's checksums are not verified",
           f"{JOURNAL}/test_damage.py::test_a_flipped_bit_anywhere_in_the_log_is_refused",
           (segments, "crc32c", lambda data, value=0: 0)),
    UnitTestedMutant("older-snapshot", "D10", "a snapshot replaces a longer log",
           f"{SNAPSHOTS}/test_transfer.py::test_d10_follower_ahead_of_snapshot_refuses_it_and_keeps_log_suffix",
           (Replica, "log_matches_up_to", lambda self, index, term: False)),
    UnitTestedMutant("unverified-snapshot", "D11", "a snapshot is acknowledged without verification",
           f"{SNAPSHOTS}/test_transfer.py::test_d11_snapshot_with_corrupt_chunk_is_never_acked",
           (SnapshotWriter, "verify_and_close", _unverified),
           ((snapshots, "_read_verified_payload", snapshots._read_payload),)),
    UnitTestedMutant("applies-again", "D12", "an entry whose apply raised is applied again",
           f"{DEVIATIONS}::TestD12CallbackThatRaises::test_holdfast_does_not_reapply_entry_after_callback_raises",
           (EntryApplier, "apply_committed", _applies_again),
           errors=("RuntimeError",)),  # the entry raises a second time
    UnitTestedMutant("poison", "D13", "an entry whose apply raised is skipped",
           f"{DEVIATIONS}::TestD13PoisonPill::test_holdfast_stops_without_retrying_when_applying_an_entry_raises_midway",
           (EntryApplier, "apply_committed", _ignore_apply_errors)),
    UnitTestedMutant("versions", "D14", "entries of the library's own types are taken",
           "tests/coordinator/raft/core/test_stock_application.py::TestD14CodeVersionsAndNumbersOfMethods::"
           "test_holdfast_rejects_code_version_and_method_number_entries", SKIP_ENTRY_VALIDATION),
    UnitTestedMutant("damaged-snapshot", "D16", "a damaged snapshot is skipped, leaving an empty state",
           f"{SNAPSHOTS}/test_recovery.py::test_d16_startup_fails_when_the_only_snapshot_is_corrupt_and_the_journal_is_compacted",
           (recovery, "recover_from_snapshot", _ignores_damage)),
    UnitTestedMutant("no-stickiness", "D19", "a partitioned node deposes a live leader",
           "tests/coordinator/raft/core/test_cluster_in_memory.py::TestD19Elections::test_rejoining_partitioned_node_does_not_depose_leader",
           (Election, "is_other_leader_active", lambda self, candidate: False)),
    UnitTestedMutant("old-news", "D20", "a delayed ack counts as recent contact",
           "tests/coordinator/raft/core/test_cluster_in_memory.py::TestD20OldAnswersAreNoNews",
           (Replication, "on_ack", _treat_ack_as_fresh)),
    UnitTestedMutant("never-again", "D21", "a lost forwarded operation is not resent",
           "tests/coordinator/node/test_node.py::test_lost_forwarded_operation_is_resent_and_applied_once",
           (OperationForwarder, "resend_if_stalled", lambda self, now_ns: None), errors=("InvalidStateError",)),  # no response yet
    UnitTestedMutant("one-by-one", "D22", "a follower names one entry before the conflict, not its term",
           f"{DEVIATIONS}::TestD22BacktrackingOneIndexAProbe::test_holdfast_repairs_divergent_follower_in_two_responses",
           (message_filter, "_first_uncommitted_index_of_term", _first_only)),
    UnitTestedMutant("forks", "D23", "impossible here: a new interpreter compacts; its test watches that it ends with its parent",
           f"{SNAPSHOTS}/test_compactor.py::test_d23_compactor_exits_when_parent_dies"),
    UnitTestedMutant("sync-again", "D24", "the journal continues after a disk error",
           f"{JOURNAL}/test_journal.py::test_journal_never_reports_durability_after_disk_error",
           (Journal, "_raise_if_failed", lambda self: None)),
    UnitTestedMutant("decides-first", "D25", "after a stall, timeouts are checked before sockets are read",
           "tests/coordinator/raft/test_engine.py::test_d25_stalled_follower_reads_sockets_before_starting_election",
           (RoundScheduler, "_must_read_sockets_first", _decides_at_once),
           errors=("TimeoutError",)),  # the test's wait times out
    UnitTestedMutant("library-queue", "D26", "the library's queue takes commands",
           "tests/coordinator/raft/test_engine_page.py::test_d26_stock_pysyncobj_queues_a_command_despite_raising_and_holdfast_bans_that_queue",
           (library.Raft, "_applyCommand", _takes_into_its_queue)),
    UnitTestedMutant("beyond-the-end", "D27", "a follower's next index may exceed the leader's log",
           "tests/coordinator/raft/test_engine_page.py::test_d27_leader_next_index_never_exceeds_log_end",
           (message_filter, "next_index_after_rejection", _never_beyond_its_own_end)),
    UnitTestedMutant("members-in-the-log", "D28", "the log may change the members",
           f"{DEVIATIONS}::TestD34PickleInTheLog::test_holdfast_rejects_unknown_entry_types_from_peer", SKIP_ENTRY_VALIDATION),
    UnitTestedMutant("change-never-undone", "members", "a truncated membership entry stays in effect",
           "tests/coordinator/raft/membership/test_membership.py::test_membership_change_is_reverted_when_its_entry_is_truncated",
           (Membership, "on_log_truncated", lambda self, last_index: None)),
    UnitTestedMutant("removal-told-too-soon", "members", "a node gets the entry that removes it before that is committed",
           "tests/coordinator/raft/membership/test_membership.py::test_removed_node_receives_removal_entry_only_after_commit",
           (Replica, "is_entry_withheld", lambda self, peer, index: False)),
    UnitTestedMutant("lock-manager", "D29", "impossible here: it is not imported",
           "tests/coordinator/raft/test_engine_page.py::test_d29_no_product_module_imports_the_pysyncobj_lock_manager"),
    UnitTestedMutant("lists", "D31", "entries come back as lists",
           f"{JOURNAL}/test_journal.py::test_journal_indexes_and_slices_like_list_of_tuples", (Journal, "add", _lists)),
    UnitTestedMutant("one-temporary-name", "D32", "all processes of a node share one temporary file name",
           f"{SNAPSHOTS}/test_recovery.py::test_d32_temporary_snapshot_names_are_unique_across_restarts",
           (SnapshotStore, "new_temporary_name", _same_name)),
    UnitTestedMutant("commit-index-one", "D33", "the commit index is not kept",
           f"{JOURNAL}/test_stock.py::test_d33_holdfast_persisted_commit_index_lags_by_at_most_one_batch_of_entries",
           (Journal, "setRaftCommitIndex", lambda self, index: None)),
    UnitTestedMutant("pickled-entries", "D34", "entries that the library would unpickle are taken",
           f"{DEVIATIONS}::TestD34PickleInTheLog::test_holdfast_rejects_unknown_entry_types_from_peer", SKIP_ENTRY_VALIDATION),
    UnitTestedMutant("stale-stamps", "D35", "a deposed leader appends entries",
           f"{DEVIATIONS}::TestD35StaleStamps", (Kernel, "_propose_entries_if_leader", _stamps_without_leading)),
    UnitTestedMutant("no-exemption", "D36", "voters refuse the target of a leadership transfer",
           f"{ELECTIONS}::TestD36LeadershipTransfer", (Election, "on_vote_request", _no_exemption)),
    UnitTestedMutant("body-without-lock", "G10", "a `with` block runs although the lock was refused",
           "tests/client/locking/test_acquire.py::test_lock_held_by_another_raises_not_acquired_and_with_block_does_not_run",
           (Lock, "__aenter__", _enters_anyway),
           ((Lock, "__aexit__", _leaves_anyway),)),
    UnitTestedMutant("drop-unnoticed", "once", "a SQL store takes its dropped tables for new ones",
           "tests/jepsen/workload/test_lost_records.py::test_dropped_tables_charge_nothing_twice_with_verify",
           (detection, "_find_loss", lambda *_, **__: None)),
    UnitTestedMutant("no-pause-after-loss", "once", "a SQL store grants a lost lock while its holder still works",
           "tests/conformance/test_lost_leases.py"
           "::test_lock_that_the_store_has_lost_is_granted_only_after_its_holder_has_lost_it[sqlite]",
           (lost_leases, "_find_pause_left", lambda *_: 0)),
    UnitTestedMutant("copy-taken-for-rebuild", "once", "a MySQL store grants at once after older copies replaced its tables",
           "tests/conformance/test_mysql_losses.py::test_pause_after_maintenance_and_after_losses[mariadb]",
           (mysql_signs, "_describe_changed_table", lambda *_: Loss("restore", "rebuilt", True, 0))),
    UnitTestedMutant("restore-unnoticed", "once", "a MySQL store takes a restored dump for its current data",
           "tests/conformance/test_mysql_losses.py::test_store_starts_one_period_after_a_loss[mariadb-restored-new]",
           (MysqlDialect, "list_losses", lambda *_: ())),
    *[UnitTestedMutant(each.name, "store", each.description, store_mutants.TEST, (each.owner, each.attribute, each.value))
      for each in store_mutants.TESTED],
)  # fmt: skip


def by_name() -> dict[str, UnitTestedMutant]:
    """Return all unit-tested mutants, by name."""
    return {mutant.name: mutant for mutant in UNIT_TESTED_MUTANTS}


def apply_mutant(name: str) -> Callable[[], None]:
    """Apply the named mutant to this process, and return a function that removes it."""
    stack = contextlib.ExitStack()
    stack.enter_context(by_name()[name].applied())
    return stack.close
