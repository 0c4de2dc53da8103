"""Deliberate bugs (mutants) that each disable an availability mechanism. `sim/checker/availability.py` must detect each."""

from __future__ import annotations

from functools import partial
from typing import Final

from holdfast.stores.connection.endpoints import Endpoints
from holdfast.stores.connection.hedging import HedgePolicy
from holdfast_coordinator.node.leader_loss import LeaderLoss
from holdfast_coordinator.raft.core.kernel import Kernel
from holdfast_coordinator.raft.core.replication import Replication
from holdfast_coordinator.raft.core.slow_leader import SlowLeaderTransfer
from holdfast_coordinator.raft.core.timeouts import AdaptiveTimeouts
from holdfast_coordinator.stalls.detector import StallDetector
from holdfast_jepsen.mutation.scoreboard.mutant import Edit, Mutant
from holdfast_jepsen.nemesis.schedule import MOVE


def _next_in_ring(endpoints: Endpoints, endpoint: str) -> str:
    ring = endpoints.all
    return ring[(ring.index(endpoint) + 1) % len(ring)] if endpoint in ring else ring[0]


def _configured_quorum_check(timeouts: AdaptiveTimeouts) -> float:
    return timeouts._replica.config.election_s[1]


_NO_HEDGING: Final = (HedgePolicy, "try_hedge", lambda *_: False)
_STORED_COMMITS_ONLY: Final = Edit(
    "= raft.commit_index,", "= min(raft.commit_index, replica.journal.durable_index),"
)
_RING: Final = (Endpoints, "next_after", _next_in_ring)

_mutant = partial(Mutant, weakens="outages")
OUTAGE_MUTANTS: Final = (
    _mutant("waits-for-timeouts", "clients and nodes wait for their timeouts when the leader is silent",
            _NO_HEDGING, (LeaderLoss, "is_overdue", lambda *_: False), kinds=("power-leader", "isolate-leader")),
    _mutant("old-addresses-stall", "a client tries former members in turn, and waits for the timeout of each",
            _RING, _NO_HEDGING, kinds=(MOVE, "power-leader")),
    _mutant("old-addresses-first", "a client tries former members before current ones",
            _RING, kinds=(MOVE, "power-leader"), size=5),
    _mutant("hung-node-accepts", "a node with a hung disk leaves a proxy's requests unanswered",
            (StallDetector, "record_sample", lambda *_: None), kinds=("nginx", "hung-follower-disk")),
    _mutant("slow-leader-stays", "a leader with a slow disk keeps leading",
            (SlowLeaderTransfer, "advance", lambda _: None), kinds=("slow-leader-disk",)),
    _mutant("commits-capped", "a leader with a dying disk keeps leading, and announces only the commits that it has stored",
            (SlowLeaderTransfer, "advance", lambda _: None),
            (Replication, "_build_append", _STORED_COMMITS_ONLY),
            kinds=("dying-leader-disk",)),
    _mutant("fixed-timeouts", "election timeouts do not back off when all disks are slow",
            (Kernel, "_on_written", lambda *_: None), (Kernel, "_on_late_ack", lambda *_: None),
            (AdaptiveTimeouts, "election_factor", 1.0),
            (AdaptiveTimeouts, "quorum_check_seconds", property(_configured_quorum_check)), kinds=("slow-disks",)),
)  # fmt: skip
