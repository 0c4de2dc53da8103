"""A helper that runs the handshake between two peer registries without a network."""

from holdfast_coordinator.raft.membership.peers import ACCEPTED, PeerRegistry


def handshake(one: PeerRegistry, other: PeerRegistry) -> bool:
    """Introduce two nodes to each other, and return whether both accepted."""
    identities = one.build_introduction(), other.build_introduction()
    verdicts = other.check_peer(one.node, identities[0]), one.check_peer(other.node, identities[1])
    if any(verdict.code != ACCEPTED for verdict in verdicts):
        return False
    one.on_peer_accepted(other.node, identities[1], verdicts[0])
    other.on_peer_accepted(one.node, identities[0], verdicts[1])
    return True
