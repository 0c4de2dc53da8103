"""Deliberate bugs (mutants) that each disable an availability mechanism. `sim/checker/availability.py` must detect each."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final
from unittest import mock

from holdfast.connection.endpoints import Endpoints
from holdfast.connection.hedging import HedgePolicy
from holdfast_coordinator.node.leader_loss import LeaderLoss
from holdfast_coordinator.node.node import Node
from holdfast_coordinator.raft.core.kernel import Kernel
from holdfast_coordinator.raft.core.slow_leader import SlowLeaderTransfer
from holdfast_coordinator.raft.core.timeouts import AdaptiveTimeouts
from holdfast_coordinator.stalls.detector import StallDetector
from holdfast_jepsen.nemesis.schedule import MOVE
from holdfast_jepsen.sim.options import RunOptions

if TYPE_CHECKING:
    from collections.abc import Iterator


@dataclass(frozen=True, slots=True)
class OutageMutant:
    """A mutant that disables one defence against outages through `patches`, with the fault `kinds` that expose it."""

    name: str
    description: str
    kinds: tuple[str, ...]
    patches: tuple[tuple[type, str, Any], ...]
    size: int = 0

    def run_options(self) -> RunOptions:
        """Return the run options that apply the patches and inject the mutant's faults."""
        return RunOptions(kinds=self.kinds, size=self.size, around=self._applied)

    @contextlib.contextmanager
    def _applied(self) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            for patch in self.patches:
                stack.enter_context(mock.patch.object(*patch))
            yield


def _next_in_ring(endpoints: Endpoints, endpoint: str) -> str:
    ring = endpoints.all
    return ring[(ring.index(endpoint) + 1) % len(ring)] if endpoint in ring else ring[0]


def _configured_quorum_check(timeouts: AdaptiveTimeouts) -> float:
    return timeouts._replica.config.election_s[1]


_NO_HEDGING: Final = (HedgePolicy, "try_hedge", lambda *_: False)
_RING: Final = (Endpoints, "next_after", _next_in_ring)

OUTAGE_MUTANTS: Final = (
    OutageMutant("waits-for-timeouts", "clients and nodes wait for their timeouts when the leader is silent",
              ("power-leader", "isolate-leader"), (_NO_HEDGING, (LeaderLoss, "is_overdue", lambda *_: False))),
    OutageMutant("old-addresses-stall", "a client tries former members in turn, and waits for the timeout of each",
              (MOVE, "power-leader"), (_RING, _NO_HEDGING)),
    OutageMutant("old-addresses-first", "a client tries former members before current ones",
              (MOVE, "power-leader"), (_RING,), size=5),
    OutageMutant("hung-node-accepts", "a node with a hung disk leaves a proxy's requests unanswered",
              ("nginx", "hung-follower-disk"), ((StallDetector, "record_sample", lambda *_: None),)),
    OutageMutant("slow-leader-stays", "a leader with a slow disk keeps leading",
              ("slow-leader-disk",), ((SlowLeaderTransfer, "advance", lambda _: None),)),
    OutageMutant("commits-capped", "a leader with a dying disk keeps leading, and announces only the commits that it has stored",
              ("dying-leader-disk",), ((SlowLeaderTransfer, "advance", lambda _: None),
                                       (Node, "accepts_unstored_commits", lambda *_: False))),
    OutageMutant("fixed-timeouts", "election timeouts do not back off when all disks are slow",
              ("slow-disks",), ((Kernel, "_on_written", lambda *_: None),
                                (Kernel, "_on_late_ack", lambda *_: None),
                                (AdaptiveTimeouts, "election_factor", 1.0),
                                (AdaptiveTimeouts, "quorum_check_seconds", property(_configured_quorum_check)))),
)  # fmt: skip
