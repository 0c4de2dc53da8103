"""This node's view of the cluster members: their addresses, replication progress and versions.

The Raft log determines membership (`raft.membership`); this module only reflects it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import structlog

from holdfast.protocol.cluster.node_report import PeerReport
from holdfast_coordinator.config.types import Address
from holdfast_coordinator.node.types import AdminRefused, NodeState, NodeStatus

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping

    from holdfast_coordinator.node.peer_levels import FormatLevelTracker
    from holdfast_coordinator.node.types import MemberAddressSource
    from holdfast_coordinator.raft.membership.configuration import Member
    from holdfast_coordinator.raft.ports import EnginePort

log = structlog.get_logger("holdfast.node")


class MembershipView:
    """A node's cached view of the cluster membership.

    `addresses` gives each node's `(http, raft)` addresses until the engine knows the members. `book` supplies changed
    addresses on reload.
    """

    def __init__(
        self,
        name: str,
        addresses: Mapping[str, tuple[str, str]],
        book: MemberAddressSource | None,
        levels: FormatLevelTracker,
    ) -> None:
        self.book = book
        self._name = name
        self._nodes = [(node, http, raft, True) for node, (http, raft) in addresses.items()]
        self._seen: tuple[Member, ...] = ()
        self.revision = 0
        """A counter that increases with every membership change."""
        self.names_ever_seen = set(addresses)
        """The names of all members since startup, including removed ones, where callers may still be waiting."""
        self.includes_this_node = True
        """Whether this node is a member of the cluster."""
        self._levels = levels

    @property
    def address_epoch(self) -> int:
        """The version number (epoch) of the address configuration that this node uses."""
        return 0 if self.book is None else self.book.epoch

    @property
    def voters(self) -> list[str]:
        """The names of the members that vote."""
        return [name for name, _, _, votes in self._nodes if votes]

    def refresh(self, engine: EnginePort) -> None:
        """Update the member list from the Raft engine; cheap if nothing has changed."""
        members = engine.status.members
        if members is self._seen or not members:
            return
        self._seen = members
        self.revision += 1
        self._nodes = [
            (each.name, each.http, str(Address(*each.raft)), each.votes) for each in members
        ]
        names = [each.name for each in members]
        self.names_ever_seen.update(names)
        self.includes_this_node = self._name in names
        self._levels.set_members(names)

    def reload_addresses(self, engine: EnginePort) -> int:
        """Reload the peers' addresses from the configuration and return its epoch, or raise `AdminRefused`."""
        book = self.book
        if book is None:
            raise AdminRefused("conflict", "cannot reload: this node has no configuration file")
        for moved in book.reload_addresses(engine.connected_peers):
            self._nodes = [
                (moved.name, moved.http, moved.raft, each[3]) if each[0] == moved.name else each
                for each in self._nodes
            ]
            engine.update_peer_address(moved.name, moved.address, moved.http, book.epoch)
            log.info("node_moved", node=moved.name, http=moved.http, epoch=book.epoch)
        return book.epoch

    def member_statuses(self, engine: EnginePort, leader: str | None) -> Iterator[NodeStatus]:
        """Yield each member's addresses, role and replication progress."""
        self.refresh(engine)
        status = engine.status
        for name, http, raft, votes in self._nodes:
            state: NodeState = "unreachable"
            if name == leader:
                state = "leader"
            elif name == self._name or name in engine.connected_peers:
                state = "follower" if leader is not None else "unknown"
            match_index = status.last_index if name == self._name else status.match_index.get(name)
            yield NodeStatus(name, http, raft, state, match_index, votes)

    def peer_reports(
        self, connected: Collection[str], differing: Collection[str]
    ) -> Iterator[PeerReport]:
        """Yield each peer's connection state and software version, and whether it is among the `differing` replicas."""
        for name, *_ in self._nodes:
            if name != self._name:
                report = self._levels.get_report(name)
                version, level = (
                    (None, None) if report is None else (report.version, report.highest)
                )
                yield PeerReport(name, name in connected, version, level, name in differing)
