"""Tests that a node is ready only after it has learned the leader's commit index and caught up with it."""

from __future__ import annotations

import pytest

from holdfast.table.formats.levels import LOWEST_LEVEL, LOWEST_SERVED_LEVEL, FormatLevelRange
from holdfast.table.limits.definitions import Limits
from holdfast_coordinator.node.diagnostics.lag import LAG_MS_MAX
from holdfast_coordinator.node.diagnostics.readiness import why_not_ready
from holdfast_coordinator.node.node import Node
from holdfast_jepsen.doubles.scripted_engine import ScriptedEngine, ScriptedLog

HOUSEKEEPING_MS = 250


class Started:
    """A node that has just started, on a scripted engine and a clock that only the test moves."""

    def __init__(self, lowest_served_level: int = LOWEST_LEVEL) -> None:
        self.now_ns = 10**12
        self.log = ScriptedLog()
        self.node = Node(
            "n1",
            lambda node: self.log.attach_host("n1", node),
            clock_ns=lambda: self.now_ns,
            limits=Limits(),
            cluster="test",
            members={"n1": ("http-n1", "raft-n1"), "n2": ("http-n2", "raft-n2")},
            session_ref_key=b"test",
            levels=FormatLevelRange(lowest_served_level),
        )

    @property
    def engine(self) -> ScriptedEngine:
        return self.log.engines["n1"]

    def run_housekeeping(self) -> None:
        self.node.run_housekeeping()
        self.now_ns += HOUSEKEEPING_MS * 1_000_000


@pytest.fixture
async def started() -> Started:
    started = Started()
    started.log.elect("n2")
    return started


async def test_node_is_not_ready_before_learning_leader_commit_index(started: Started) -> None:
    """A restarted node must not report itself ready until it knows how much of the Raft log the leader has committed.

    It may have applied its whole local log and still be far behind.
    """
    for _ in range(8):
        started.run_housekeeping()
        assert started.node.leader == "n2"
        assert not started.node.is_ready
        assert started.node.lag_ms is None


async def test_node_becomes_ready_after_catching_up(started: Started) -> None:
    started.engine.leader_commit_index = 1_000
    for applied in (0, 300, 999):
        started.engine.applied_index = applied
        started.run_housekeeping()
        assert not started.node.is_ready
    started.engine.applied_index = 1_000
    assert started.node.is_ready
    assert started.node.lag_ms == 0


async def test_node_below_the_served_level_is_not_ready_and_says_so() -> None:
    started = Started(LOWEST_SERVED_LEVEL)
    started.log.elect("n2")
    started.engine.leader_commit_index = 0
    started.run_housekeeping()
    assert (started.node.lag_ms, started.node.is_ready) == (0, False)
    assert "format level" in why_not_ready(started.node)


async def test_node_slightly_behind_under_load_stays_ready(
    started: Started,
) -> None:
    for entries in range(0, 100_000, 5_000):
        started.engine.leader_commit_index = entries + 10
        started.engine.applied_index = entries
        started.run_housekeeping()
        assert started.node.is_ready == (entries > 0)


async def test_node_becomes_unready_after_lagging_behind_the_leader_for_too_long(
    started: Started,
) -> None:
    started.engine.leader_commit_index = 0
    started.run_housekeeping()
    began_ns = started.now_ns - HOUSEKEEPING_MS * 1_000_000
    started.engine.leader_commit_index = 1
    while started.now_ns - began_ns <= LAG_MS_MAX * 1_000_000:
        assert started.node.is_ready
        started.run_housekeeping()
    assert not started.node.is_ready
    assert started.node.lag_ms == (started.now_ns - began_ns) // 1_000_000


async def test_caught_up_node_is_ready_as_soon_as_new_leader_is_known(
    started: Started,
) -> None:
    started.engine.leader_commit_index = 0
    started.run_housekeeping()
    started.log.elect(None)
    assert not started.node.is_ready
    started.log.elect("n2")
    assert started.engine.leader_commit_index is None
    assert started.node.is_ready


@pytest.mark.parametrize("leader", [None, "n2"], ids=["without a leader", "behind its leader"])
async def test_node_follows_log_through_an_election_timeout_but_no_longer(
    started: Started, leader: str | None
) -> None:
    assert not started.node.follows_log
    started.engine.leader_commit_index = 0
    began_ns = started.now_ns
    started.run_housekeeping()
    started.log.elect(leader)
    started.engine.leader_commit_index = None if leader is None else 1
    patience_ms = LAG_MS_MAX + started.engine.timing.election_ms_max
    while started.now_ns - began_ns <= patience_ms * 1_000_000:
        assert started.node.follows_log
        started.run_housekeeping()
    assert not started.node.follows_log
    started.log.elect("n2")
    started.engine.leader_commit_index = started.engine.applied_index = 1
    assert started.node.follows_log
