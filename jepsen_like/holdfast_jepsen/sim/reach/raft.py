"""Coverage counters for rare situations in Raft, and the simulator presets that provoke them.

They cover elections, leadership transfers and replication, and how a node handles its clients' requests meanwhile.
"""

from __future__ import annotations

import functools
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from holdfast.table.limits.definitions import Limits
from holdfast_coordinator.node.batcher import LogEntryBatcher
from holdfast_coordinator.node.orphans import OrphanCleaner
from holdfast_coordinator.node.submissions import SubmissionTracker
from holdfast_coordinator.raft.core.election import Election
from holdfast_coordinator.raft.core.follower import Follower
from holdfast_coordinator.raft.core.pysyncobj_adapter import Raft
from holdfast_coordinator.raft.core.replica import Replica
from holdfast_coordinator.raft.core.slow_leader import SlowLeaderTransfer
from holdfast_coordinator.raft.membership.reconfiguration import Membership
from holdfast_coordinator.raft.snapshot.install_snapshot import SnapshotInstaller
from holdfast_coordinator.raft.storage.journal import Journal
from holdfast_coordinator.stalls.detector import StallDetector
from holdfast_jepsen.nemesis import generators, schedule
from holdfast_jepsen.sim.checker.cluster_time import ClusterTimeChecker
from holdfast_jepsen.sim.checker.elections import ElectionChecker
from holdfast_jepsen.sim.nemesis.context import FaultContext
from holdfast_jepsen.sim.node.server import NodeSettings, Server
from holdfast_jepsen.sim.node.simulated_writer import SimulatedWriter
from holdfast_jepsen.sim.node.stream_engine import StreamEngine
from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.pace import STRETCH
from holdfast_jepsen.sim.probes import Probe
from holdfast_jepsen.sim.sizes import SHIPPED
from holdfast_jepsen.sim.workload.callers import CallerWorkload

if TYPE_CHECKING:
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.cluster import Cluster

CLOCK_FAULTS: Final = ("skew", "wall-jump")
"""The faults that accompany the scripts, because they change no reaction that a script requires."""
FAST_SYNC_NS: Final = 500_000 * STRETCH
UNCOMMITTED_MAX: Final = 1024
"""The shipped limit, under which a leader that cannot commit still queues its own operations."""
SLOW_CLEANUP: Final = {"KEYS_PER_ENTRY": 3, "KEYS_PER_MS": 0, "CLOSE_OVERDRAFT_KEYS": 0}


def _is_writing(journal: Journal | None) -> bool:
    write = None if journal is None else journal.write_in_flight
    return write is not None and not write.has_ended


PROBES: Final[tuple[Probe, ...]] = (
    Probe("a leader resumes its term", Raft, "resume_leading"),
    Probe(
        "a former leader gets a late acknowledgement of an older term",
        Election,
        "resume_leading_if_quorum_responds",
        before=lambda election, peer, ack: ack.term < election._replica.raft.term,
    ),
    Probe(
        "a leader adopts a newer term from a response",
        Replica,
        "adopt_term",
        before=lambda replica, peer, term: replica.raft.is_leader and term > replica.raft.term,
    ),
    Probe(
        "a node defends its leader against a candidate",
        Election,
        "is_other_leader_active",
        after=lambda is_active, *_: is_active,
    ),
    Probe("a slow leader starts a transfer", SlowLeaderTransfer, "_on_transfer_started"),
    Probe(
        "a follower is told of a commit that its leader has not stored",
        Follower,
        "on_append",
        before=lambda _follower, _peer, append: append.unstored_commits,
    ),
    Probe(
        "followers commit an entry that the leader has not stored",
        Raft,
        "_is_durable_on_quorum",
        after=lambda is_durable, raft, index: (
            is_durable and index > raft._SyncObj__raftLog.durable_index
        ),
    ),
    Probe(
        "a node loses power during a write",
        Server,
        "lose_power",
        before=lambda server, _: server.engine and _is_writing(server.engine.journal),
    ),
    Probe(
        "a node enters a new term during a write",
        Journal,
        "setCurrentTerm",
        before=lambda journal, term, _: _is_writing(journal) and term > journal.getCurrentTerm(),
    ),
    Probe(
        "entries are truncated during their write",
        Journal,
        "deleteEntriesFrom",
        before=lambda journal, position: (
            _is_writing(journal) and journal[0][1] + position <= journal.write_in_flight.last_index
        ),
    ),
    Probe(
        "a snapshot trims the log during a write",
        Journal,
        "deleteEntriesTo",
        before=lambda journal, _: _is_writing(journal),
    ),
    Probe(
        "a node receives a snapshot during a write",
        SnapshotInstaller,
        "on_snapshot_message",
        before=lambda installer, *_: _is_writing(installer._replica.journal),
    ),
    Probe(
        "a write that extends or trims the journal runs on the thread",
        Journal,
        "_start_write",
        before=lambda journal, writer: writer and journal.may_need_several_syncs,
    ),
    Probe("a node waits for the write in flight", SimulatedWriter, "wait"),
    Probe(
        "a leader with queued operations begins a new term",
        LogEntryBatcher,
        "begin_term",
        before=lambda batcher, term: len(batcher._queue),
    ),
    Probe(
        "a node that is cut off gives up a waiter",
        SubmissionTracker,
        "give_up_all",
        after=lambda orphans, _, **__: orphans,
    ),
    Probe(
        "a leader withdraws the waiters of a lost node",
        OrphanCleaner,
        "withdraw_waiters_of_lost_peers",
        after=lambda _, cleaner, *__: not all(each.done() for each in cleaner._withdrawals),
    ),
    Probe(
        "a membership entry in effect is truncated",
        Membership,
        "on_log_truncated",
        before=lambda membership, last_index: membership._history[-1].index > last_index,
    ),
    Probe(
        "an entry on a quorum is overwritten",
        FaultContext,
        "count",
        before=lambda _, kind: kind == "figure-8",
    ),
    Probe(
        "a node with a hung disk disconnects its clients",
        StallDetector,
        "record_sample",
        before=lambda detector, *_: not detector.is_hung,
        after=lambda _, detector, *__: detector.is_hung,
    ),
)


def _start_checkers(cluster: Cluster, _: Rng) -> None:
    ClusterTimeChecker(cluster).start()
    ElectionChecker(cluster).start()


def _start_checkers_and_callers(cluster: Cluster, rng: Rng) -> None:
    _start_checkers(cluster, rng)
    CallerWorkload(cluster, rng).start()


def _make_room_for_callers(drawn: NodeSettings) -> NodeSettings:
    limits = replace(drawn.limits, waiters_per_key_max=Limits().waiters_per_key_max)
    return replace(drawn, limits=limits, sync_ns=min(drawn.sync_ns, FAST_SYNC_NS))


_SCRIPTED: Final = RunOptions(
    pace=STRETCH,
    workload="queue",
    kinds=CLOCK_FAULTS,
    settings=lambda drawn: replace(
        _make_room_for_callers(drawn), engine_class=StreamEngine, uncommitted_max=UNCOMMITTED_MAX
    ),
    parameters=lambda drawn, _: replace(drawn, clients=2),
    model_checked_share=0.0,
    thresholds={"WITHDRAWALS_PER_ROUND_MAX": SHIPPED},  # the request checker allows one round
    on_start=_start_checkers_and_callers,
)

SCENARIOS: Final[dict[str, RunOptions]] = {
    "resumed-leaders": replace(
        _SCRIPTED,
        thresholds={**_SCRIPTED.thresholds, **SLOW_CLEANUP},
        more_faults=functools.partial(
            generators.draw_scripts, kinds=(*schedule.LEADERSHIP_SCRIPTS, schedule.MASS_EXPIRY)
        ),
    ),
    "slow-leaders": replace(
        _SCRIPTED,
        size=3,
        # A simulated snapshot blocks the node for all its syncs, and a throttled leader withholds the entry that it probes with.
        settings=lambda drawn: replace(_SCRIPTED.settings(drawn), compact_after=0),
        thresholds=dict.fromkeys(
            (
                *_SCRIPTED.thresholds,
                "REPLICATION_BYTES_PER_TICK",
                "SEND_BUFFER_HIGH_BYTES",
                "UNWRITTEN_BYTES_MAX",
                "LONG_WRITES_IN_PLACE_MAX",  # a disk that hangs in place stalls the leader
            ),
            SHIPPED,
        ),
        more_faults=functools.partial(generators.draw_scripts, kinds=schedule.SLOW_DISK_SCRIPTS),
    ),
    "rewritten-logs": replace(
        _SCRIPTED,
        size=3,
        settings=_make_room_for_callers,
        more_faults=generators.draw_steered_with_membership_changes,
    ),
    "short-outages": RunOptions(
        size=3,
        workload="hot-key",
        kinds=schedule.PROXY_KINDS,
        more_faults=generators.draw_short_outages,
        on_start=_start_checkers,
    ),
}
