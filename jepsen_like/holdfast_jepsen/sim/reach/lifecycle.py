"""Coverage counters for the turns in a cluster's life, such as its founding, and the presets that provoke them.

The presets that leave the workload free run `payment`, so that its rare situations do not depend on one seed.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from holdfast_coordinator.raft.membership.peers import FOUNDER, PeerRegistry
from holdfast_jepsen.sim.founding import check_foundings
from holdfast_jepsen.sim.node.server import Server
from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.probes import Probe
from holdfast_jepsen.sim.reach import payments

_PAYMENTS: Final = replace(
    payments.SCENARIOS[payments.CHANGING_PAYMENTS],
    parameters=lambda drawn, _: replace(drawn, clients=3),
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
)
# fmt: on

SCENARIOS: Final[dict[str, RunOptions]] = {
    "foundings": replace(_PAYMENTS, older_backup_share=1.0, also_check=check_foundings),
}
