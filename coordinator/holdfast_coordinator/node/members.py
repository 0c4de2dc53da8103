"""The nodes of the cluster, as this one sees them: their addresses, their progress, and their versions.

Rule: the log determines which nodes belong to the cluster (`raft.membership`); nothing here decides it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import structlog

from holdfast_coordinator.config.types import Address
from holdfast_coordinator.node.report import PeerReport
from holdfast_coordinator.node.types import AdminRefused, NodeState, NodeStatus

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping

    from holdfast_coordinator.node.peer_levels import PeerLevels
    from holdfast_coordinator.node.types import AddressBook
    from holdfast_coordinator.raft.membership.configuration import Member
    from holdfast_coordinator.raft.ports import EnginePort

log = structlog.get_logger("holdfast.node")


class Members:
    """`addresses`: each node's (http, raft), until the engine knows the members; `book`: where they may change."""

    def __init__(
        self,
        name: str,
        addresses: Mapping[str, tuple[str, str]],
        book: AddressBook | None,
        levels: PeerLevels,
    ) -> None:
        self.book = book
        self._name = name
        self._nodes = [(node, http, raft, True) for node, (http, raft) in addresses.items()]
        self._seen: tuple[Member, ...] = ()
        self.revision = 0
        """Rises with each change of them."""
        self.ever = set(addresses)
        """The names of all that belonged since this node was started: a caller may still wait at one that was removed."""
        self.has_own = True
        """Whether this node belongs."""
        self._levels = levels

    @property
    def epoch(self) -> int:
        """Of the configuration that this node uses."""
        return 0 if self.book is None else self.book.epoch

    def look(self, engine: EnginePort) -> None:
        """Take over who belongs now. Cheap if nothing has changed."""
        members = engine.members
        if members is self._seen or not members:
            return
        self._seen = members
        self.revision += 1
        self._nodes = [
            (each.name, each.http, str(Address(*each.raft)), each.votes) for each in members
        ]
        names = [each.name for each in members]
        self.ever.update(names)
        self.has_own = self._name in names
        self._levels.meet(names)

    def reload(self, engine: EnginePort) -> int:
        """See `Node.reload`."""
        book = self.book
        if book is None:
            raise AdminRefused("conflict", "this node has no configuration to read")
        for moved in book.reread(engine.connected_peers):
            self._nodes = [
                (moved.name, moved.http, moved.raft, each[3]) if each[0] == moved.name else each
                for each in self._nodes
            ]
            engine.move_peer(moved.name, moved.address, moved.http, book.epoch)
            log.info("node_moved", node=moved.name, http=moved.http, epoch=book.epoch)
        return book.epoch

    def status(self, engine: EnginePort, leader: str | None) -> Iterator[NodeStatus]:
        """Of each node."""
        self.look(engine)
        for name, http, raft, votes in self._nodes:
            state: NodeState = "unreachable"
            if name == leader:
                state = "leader"
            elif name == self._name or name in engine.connected_peers:
                state = "follower" if leader is not None else "unknown"
            match_index = engine.last_index if name == self._name else engine.match_index.get(name)
            yield NodeStatus(name, http, raft, state, match_index, votes)

    def peers(self, connected: Collection[str]) -> Iterator[PeerReport]:
        """The other nodes and their versions."""
        for name, *_ in self._nodes:
            if name != self._name:
                said = self._levels.said_by(name)
                version = (None, None) if said is None else (said.version, said.highest)
                yield PeerReport(name, name in connected, *version)
