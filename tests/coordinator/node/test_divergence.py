"""Tests that the nodes notice a replica whose lock table has gone wrong, and only that."""

from pathlib import Path

import pytest
from structlog.testing import capture_logs

from holdfast.table import operations as op
from holdfast.table.machine import Machine
from holdfast_coordinator.node.diagnostics import divergence

from .test_node import SESSION, done
from .test_throttle import cluster, set_backlogs

__all__ = ["cluster"]

FAULTS = {
    "none": lambda state: None,
    "lost key": lambda state: state.occupants.pop("r"),
    "wrong token": lambda state: setattr(state, "last_token", 99),
    "wrong field of a hold": lambda state: setattr(state.holds[1], "granted_ms", -5),
    "wrong record": lambda state: setattr(state.records, "checksum", 1),
}


@pytest.mark.parametrize("fault", FAULTS)
async def test_wrong_replica_differs_from_both_peers_and_is_logged_once(cluster, fault):
    FAULTS[fault](cluster.nodes["n2"].machine.state)
    await done(cluster, "n1", op.Release(SESSION, 1))
    with capture_logs() as lines:
        for _ in range(2):
            for _ in range(divergence.ENTRIES_PER_DIGEST):
                await done(cluster, "n1", op.Barrier())
                cluster.advance_ms(100)
            await set_backlogs(cluster)
    found = [
        (name, peer.name)
        for name, node in cluster.nodes.items()
        for peer in node.diagnostic_report().peers
        if peer.differs
    ]
    assert found == (
        [] if fault == "none" else [("n1", "n2"), ("n2", "n1"), ("n2", "n3"), ("n3", "n2")]
    )
    assert [each["event"] for each in lines] == ["replicas_differ"] * len(found)


@pytest.mark.parametrize(("level", "digest"), [(1, 2686792715), (10, 968992260), (11, 2828679207)])
def test_digest_of_a_stored_state_is_the_same_in_every_release(level, digest):
    """Never update these values: nodes of two releases would report each other as different during an upgrade."""
    snapshot = Path(__file__).parents[2] / f"fixtures/formats/level-{level}/snapshot.bin"
    assert divergence.compute_digest(Machine.restore(snapshot.read_bytes()).state) == digest


def test_peer_at_an_entry_that_this_node_has_not_applied_does_not_differ():
    check = divergence.DivergenceCheck()
    check.compare("n2", 64, 1)
    assert not check.differing_peers
