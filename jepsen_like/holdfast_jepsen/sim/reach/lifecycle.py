"""Coverage counters for the turns in a cluster's life (its founding, a join, a dying disk), and the presets that provoke them."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Final

from holdfast_coordinator.raft.membership.peers import FOUNDER, PeerRegistry
from holdfast_coordinator.raft.membership.reconfiguration import Membership
from holdfast_jepsen.nemesis import generators, schedule
from holdfast_jepsen.sim.nemesis.founding import check_foundings
from holdfast_jepsen.sim.node.server import Server
from holdfast_jepsen.sim.node.stream_engine import StreamEngine
from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.pace import STRETCH
from holdfast_jepsen.sim.probes import Probe
from holdfast_jepsen.sim.reach import payments
from holdfast_jepsen.sim.sizes import ALL_SHIPPED
from holdfast_jepsen.units import MILLISECOND

THREADED_WRITE_NS: Final = 2 * MILLISECOND * STRETCH  # just too long to run in place
_PAYMENTS: Final = replace(
    payments.SCENARIOS[payments.CHANGING_PAYMENTS],
    parameters=lambda drawn, _: replace(drawn, clients=2),
    also_check=lambda seed: [],
)


def _is_founding(server: Server) -> bool:
    """Return whether a node has met some of the other founders, but not all."""
    registry = server.engine and server.engine.peer_registry
    return bool(registry and registry.founding and len(registry.known) > 1)


# fmt: off
PROBES: Final[tuple[Probe, ...]] = (
    Probe("a founder loses power between its handshakes", Server, "lose_power",
          before=lambda server, _: _is_founding(server)),
    Probe("a founder with a new disk meets the cluster", PeerRegistry, "_record_refusal",
          before=lambda registry, peer, theirs: theirs.state == FOUNDER and peer in registry.known),
    Probe("a learner connects before the leader has stored its admit entry", Membership, "on_peer_connected",
          before=lambda it, peer: it._replica.raft.is_leader and it._history[-1].learner and peer in it._registry.known
          and it._registry.known[peer].admit_index > it._replica.journal.durable_index),
    Probe("a leader's slow syncs grow longer", Server, "delay_syncs",
          before=lambda server, delay, *_: 0 < server.sync_delay < delay and server.engine and server.engine.is_leader),
)

SCENARIOS: Final[dict[str, RunOptions]] = {
    "foundings": replace(_PAYMENTS, also_check=check_foundings),
    "joins": replace(
        _PAYMENTS,
        plan=None,
        kinds=("skew",),
        settings=lambda drawn: replace(drawn, engine_class=StreamEngine, sync_ns=THREADED_WRITE_NS, uncommitted_max=1024),
        thresholds=ALL_SHIPPED,
        more_faults=partial(generators.draw_scripts, kinds=(schedule.JOIN_DURING_WRITE,) * 2),
    ),
    "dying-disks": RunOptions(size=3, workload="hot-key", kinds=schedule.DYING_DISKS),
}
