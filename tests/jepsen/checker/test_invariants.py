"""Tests of the simulator's Raft invariant checker, which inspects disk contents and entry terms directly."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from holdfast_coordinator.raft.core.kernel import Kernel
from holdfast_coordinator.raft.core.messages import ENTRY_ADMIT, ENTRY_APPLICATION, ENTRY_NO_OP
from holdfast_coordinator.raft.core.pysyncobj_adapter import LEADER
from holdfast_coordinator.raft.storage.journal import Journal
from holdfast_jepsen.doubles.memory_disk import MemoryFile
from holdfast_jepsen.nemesis.schedule import Fault
from holdfast_jepsen.sim.checker.raft_invariants import RaftInvariants, _DurableLog
from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.run import RunResult, run
from holdfast_jepsen.units import SECOND

NAMES = ("n1", "n2", "n3")
QUIET_RUN = (Fault(3 * SECOND, "kill", SECOND // 2, 1),)


def watch() -> RaftInvariants:
    return RaftInvariants(NAMES, lambda what: None)


def run_with(owner: type, name: str, value: Any) -> RunResult:
    """Run a short simulation without power failures, with one attribute patched."""
    around = lambda: mock.patch.object(owner, name, value)  # noqa: E731 - as the scoreboard's
    return run(1, run_options=RunOptions(plan=QUIET_RUN, around=around, pace=1), fault_seconds=2.0)


@pytest.mark.parametrize(
    "command", [ENTRY_APPLICATION + b"b", ENTRY_NO_OP, ENTRY_ADMIT + bytes(16) + b"n1"]
)
def test_log_matching_check_compares_entries_of_every_type(command: bytes) -> None:
    seen = watch()
    seen.on_append("n1", 5, 2, ENTRY_APPLICATION + b"a", 2)
    seen.on_append("n2", 5, 2, ENTRY_APPLICATION + b"a", 2)
    assert seen.violations == []
    seen.on_append("n3", 5, 2, command, 2)
    assert seen.violations == ["n3 has another entry 5 of term 2 than somebody else"]


def test_log_matching_check_skips_snapshot_placeholder_entry() -> None:
    """The simulator checks that Raft logs agree between nodes, but must skip the entry that stands for a snapshot.

    A node that installs a snapshot begins its log with such a placeholder entry, which no leader has sent.
    """
    seen = watch()
    seen.on_append("n1", 5, 2, ENTRY_APPLICATION + b"a", 2)
    seen.on_append("n2", 5, 2, ENTRY_NO_OP, None)
    assert seen.violations == []
    seen.on_append("n3", 5, 2, ENTRY_APPLICATION + b"a", 1)
    assert seen.violations == ["n3 has entry 5 of term 2 after one of term 1"]


def test_crash_during_snapshot_install_is_not_violation() -> None:
    """A node that crashes while installing a snapshot may have an empty Raft log, which the simulator must accept."""
    seen = watch()
    engine = SimpleNamespace(journal=[], kernel=object(), store=None)
    server: Any = SimpleNamespace(name="n1", engine=engine)
    seen.on_process_end(server)
    assert seen._nodes["n1"].durable == _DurableLog()
    assert seen.violations == []


def test_truncating_committed_entry_is_violation() -> None:
    seen = watch()
    seen.committed[7] = 3
    seen.on_truncate("n1", 7, 2)
    assert seen.violations == []
    seen.on_truncate("n1", 7, 3)
    assert seen.violations == ["n1 cut away entry 7 of term 3, which was committed"]


def disk_with(*terms: int) -> Any:
    """Return a fake server whose durable log starts at index 5 and has entries with the given terms."""
    entries = [(b"", index, term) for index, term in enumerate(terms, 5)]
    log = SimpleNamespace(durable_index=4 + len(terms))
    journal = type("Log", (list,), vars(log))(entries)
    return SimpleNamespace(engine=SimpleNamespace(journal=journal, store=None))


def test_durability_check_does_not_count_a_longer_log_with_a_conflicting_entry_as_a_copy() -> None:
    seen = watch()
    seen.servers = {"n1": disk_with(1, 2), "n2": disk_with(1, 1, 3), "n3": disk_with(1)}
    seen._check_durable_majority(6, 2, frozenset(NAMES))
    assert seen.violations == ["entry 6 of term 2 was committed with 1 copies on disk"]
    seen = watch()
    seen.servers = {"n1": disk_with(1, 2), "n2": disk_with(1, 2, 3), "n3": disk_with(1)}
    seen._check_durable_majority(6, 2, frozenset(NAMES))
    assert seen.violations == []


def test_durability_check_counts_copies_on_a_lost_disk_until_the_leader_accepts_a_new_disk() -> (
    None
):
    """The simulator checks that a majority has each committed Raft entry on disk, and must allow for lost disks.

    A node may acknowledge an entry and lose its disk while the acknowledgement is in transit. That copy therefore counts
    until the leader admits the node with a new disk.
    """
    seen = watch()
    seen.servers = {"n1": disk_with(1, 2), "n2": disk_with(), "n3": disk_with(1)}
    seen._nodes["n2"].durable = _DurableLog(5, (1, 2))
    seen.on_disk_lost("n2")
    seen._check_durable_majority(6, 2, frozenset(NAMES))
    assert seen.violations == []
    seen.on_append("n1", 7, 2, ENTRY_ADMIT + bytes(16) + b"n2", 2)
    seen._check_durable_majority(6, 2, frozenset(NAMES))
    assert seen.violations == ["entry 6 of term 2 was committed with 1 copies on disk"]


@pytest.mark.release
def test_durability_check_reads_disk_instead_of_trusting_journal() -> None:
    """The simulator must detect a Raft log that reports unsynced data as durable, even without a power failure."""
    outcome = run_with(MemoryFile, "sync", lambda file: None)
    assert outcome.reasons[0].endswith("for synced, and its disk has something else")


@pytest.mark.slow
def test_unmodified_journal_passes_durability_check() -> None:
    assert run_with(Journal, "is_failed_or_closed", Journal.is_failed_or_closed).verdict == "valid"


@pytest.mark.release
def test_simulator_does_not_mask_a_missing_fsync_after_log_compaction(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The simulator must not write a node's Raft log to disk earlier than a real node would.

    A real node leaves compacted entries in its log files until its next write. Removing them at once would hide bugs that
    appear only if the node crashes in between.
    """
    is_dirty: list[bool] = []
    cut_log = Kernel.compact_log

    def looking(kernel: Kernel, first_index: int) -> None:
        cut_log(kernel, first_index)
        is_dirty.append(kernel._journal.files.first_index < kernel._journal[0][1])

    monkeypatch.setattr(Kernel, "compact_log", looking)
    plan = (Fault(3 * SECOND, "lost-chunks", SECOND, 1),)
    run(1, run_options=RunOptions(plan=plan, pace=1), fault_seconds=4.0)
    assert any(is_dirty)


@pytest.mark.parametrize(
    ("first_voters", "violations"),
    [({"n1", "n2", "n3"}, []), ({"n1", "n3"}, ["n1 leads term 2 with 1 votes of 2"])],
)
def test_checker_requires_a_vote_quorum_at_election_but_not_when_a_leader_resumes_its_term(
    first_voters: set[str], violations: list[str]
) -> None:
    """The simulator must require a majority of votes when a Raft leader is elected, but not when it resumes its term.

    Here n2 votes for n1 and is then removed from the cluster. When n1 later steps down and resumes the same term, its
    original votes are no longer a majority, which is legal.
    """
    seen = watch()
    seen.votes = {("n1", 2): "n1", ("n2", 2): "n1"}
    raft = SimpleNamespace(term=2, commit_index=0, last_applied=0, match_index={})
    kernel = SimpleNamespace(_raft=raft, _replica=SimpleNamespace(configuration=None))
    engine = SimpleNamespace(kernel=kernel, failure=None, journal=[(ENTRY_NO_OP, 1, 0)])
    server: Any = SimpleNamespace(name="n1", engine=engine, world=SimpleNamespace(now=0))
    later_voters = {"n1", "n3"}
    for state, voters in ((LEADER, first_voters), (None, later_voters), (LEADER, later_voters)):
        raft.state = state
        with mock.patch.object(seen.configurations, "voters_in_log", return_value=voters):
            seen.after_event(server)
    assert (seen.violations, seen.resumptions[2]) == (violations, 1)
