"""Coverage counters for the rare situations of a client's admission, and the simulator preset that overloads clients."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from holdfast.locks.acquiring.waiter import Waiter
from holdfast.stores.connection.admission import FINISHING, NEW
from holdfast.stores.connection.crowded_keys import CrowdedKeyBackoff
from holdfast.stores.connection.gate import OLDEST_EVERY, Gate
from holdfast.stores.connection.retry import RepeatBudget
from holdfast_jepsen.nemesis.schedule import Fault
from holdfast_jepsen.sim.checker.overload import CAPACITY, WAITERS_PER_KEY
from holdfast_jepsen.sim.floods import check_floods
from holdfast_jepsen.sim.node.server import NodeSettings
from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.probes import Probe
from holdfast_jepsen.sim.sizes import ALL_SHIPPED
from holdfast_jepsen.sim.workload.bursts import BurstWorkload
from holdfast_jepsen.units import MILLISECOND, SECOND
from holdfast_jepsen.workload.once import PAYMENT

if TYPE_CHECKING:
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.cluster import Cluster

OVERLOAD: Final = "overload"
OVERLOADED_CLIENTS: Final = 2
TIMEOUT: Final = 1_500 * MILLISECOND
CLUSTER_FAULTS: Final = (
    *(
        Fault(at * MILLISECOND, "pause-leader", 150 * MILLISECOND, 0)
        for at in range(4_000, 7_000, 151)
    ),
    Fault(8 * SECOND, "kill-leader", SECOND, 0),
    Fault(10 * SECOND, "kill-all", 6 * SECOND, 0),
    Fault(18 * SECOND, "pause-all", 4 * SECOND, 0),
)
"""The scenario's fault schedule: slow the leader, kill it, kill all nodes, and then pause all nodes.

The slow leader makes a burst of calls take longer than `TIMEOUT`. When all nodes are killed, they stay down for two timeouts after
most clients' leases have expired, because `OverloadChecker` reports calls that are still unsent only after that long.
"""


def _start_bursts(cluster: Cluster, rng: Rng) -> None:
    for _ in range(OVERLOADED_CLIENTS):
        BurstWorkload(cluster, rng).start()


def _list_ranks(gate: Gate) -> list[float]:
    """Return the ranks of the callers in the queue of `gate`, in order of arrival."""
    ranks = {each.ticket: each.rank for each in gate._by_rank}
    return [ranks[each] for each in gate.queued]


def _admits_overtaken_caller(gate: Gate) -> bool:
    ranks = [] if (gate._admitted + 1) % OLDEST_EVERY else _list_ranks(gate)
    return any(each < ranks[0] for each in ranks)


# fmt: off
PROBES: Final[tuple[Probe, ...]] = (
    Probe("an acquire queues for a place", Gate, "enter", before=lambda gate, rank=0, *_: rank == NEW and gate.free <= 0),
    Probe("a finishing request overtakes queued acquires", Gate, "enter",
          before=lambda gate, rank=0, *_: rank == FINISHING and NEW in _list_ranks(gate)),
    Probe("the oldest call gets a place ahead of its rank", Gate, "_admit_queued", before=_admits_overtaken_caller),
    Probe("a waiter is held back in a line", Waiter, "_sleep_behind_front"),
    Probe("a holder skips a line", Waiter, "_sit", before=lambda waiter, seats: seats is waiter._admission.holder_seats),
    Probe("a waiter takes a turn at the store", Waiter, "_begin_turn"),
    Probe("a call for a crowded key leaves its place to a queued call", CrowdedKeyBackoff, "_leave_place",
          before=lambda backoff: backoff._needs_place and bool(backoff._admission.places.queued)),
    Probe("queued calls fail because the store is silent", Gate, "fail",
          before=lambda gate, _, ended_by=math.inf: any(each <= ended_by for each in gate.queued.values())),
    Probe("the budget denies a hedge", RepeatBudget, "try_spend",
          after=lambda is_allowed, *_, is_hedge: is_hedge and not is_allowed),
    Probe("the budget denies a retry", RepeatBudget, "try_spend",
          after=lambda is_allowed, *_, is_hedge: not is_hedge and not is_allowed),
)
# fmt: on

SCENARIOS: Final[dict[str, RunOptions]] = {
    OVERLOAD: RunOptions(
        pace=1,
        size=3,
        plan=CLUSTER_FAULTS,
        workload=PAYMENT,
        parameters=lambda drawn, rng: replace(drawn, clients=1, attempts=1, timeout_ns=TIMEOUT),
        # No limit of the nodes may refuse or delay a call, because the checker would blame the client.
        settings=lambda drawn: NodeSettings(engine_class=drawn.engine_class),
        thresholds=ALL_SHIPPED
        | {
            "TABLE_CAPACITY": CAPACITY,
            "WAITERS_PER_KEY_MAX": WAITERS_PER_KEY,
            "REPEATS_BURST": 2,
            "REPEATS_PER_SECOND": 4,
        },
        model_checked_share=0.0,
        older_backup_share=0.0,
        on_start=_start_bursts,
        also_check=check_floods,
    ),
}
