"""Reloads peer addresses from cluster.yml at run time, for a peer that has moved.

Addresses do not affect safety. Voting membership is in the Raft log, and a node's name is authenticated by the cluster
secret and its certificate and is bound to one data directory (`raft/membership`). A wrong address only makes a peer
unreachable.

Likely mistakes are still rejected: a reload may move only one disconnected peer and must increase `epoch` by one. Nodes
may be added to or removed from the file.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast_coordinator.node.types import AdminRefused, MovedMember

if TYPE_CHECKING:
    from holdfast_coordinator.config import ClusterConfig


class AddressBook:
    """A node's source of peer addresses, to which a reload hands the configuration that it has read."""

    def __init__(self, config: ClusterConfig, name: str) -> None:
        self._config = self._offered = config
        self._name = name

    @property
    def name(self) -> str:
        """The name of the node that uses this address book."""
        return self._name

    @property
    def epoch(self) -> int:
        """The version number of the address configuration in use."""
        return self._config.epoch

    def offer(self, config: ClusterConfig) -> None:
        """Set the configuration whose addresses the next `reload_addresses` takes over."""
        self._offered = config

    def reload_addresses(self, connected: frozenset[str]) -> tuple[MovedMember, ...]:
        """Take over the offered addresses and return those that have changed, or raise `AdminRefused`."""
        new, self._offered = self._offered, self._config
        moved = find_address_changes(self._config, new, self._name, connected)
        self._config = self._offered = new
        return moved


def find_address_changes(
    old: ClusterConfig, new: ClusterConfig, me: str, connected: frozenset[str]
) -> tuple[MovedMember, ...]:
    """Return the peer addresses that differ between two configurations.

    Raises `AdminRefused` if a running node may not apply the change.
    """
    # No peer uses a node's Redis address, so a change of it is no move.
    before = {node.name: (node.http, node.raft) for node in old.nodes}
    after = {node.name: node for node in new.nodes}
    moved = [
        name
        for name, node in after.items()
        if name in before and before[name] != (node.http, node.raft)
    ]
    others = [name for name in after if name not in before]
    if new.epoch == old.epoch and not moved:
        return ()
    if new.epoch != old.epoch + 1:
        detail = (
            f"epoch is {new.epoch} in the file and {old.epoch} on this node; each address change must increase it by one. "
            "Restart the node if it missed a change"
        )
        raise _conflict_error(new, detail)
    if len(moved) > 1:
        raise _conflict_error(
            new, f"the addresses of {' and '.join(moved)} have changed; change one node at a time"
        )
    if me in moved:
        raise _conflict_error(
            new, "this node's own addresses have changed; restart the node to apply them"
        )
    for name in moved:
        if name in connected:
            raise _conflict_error(new, f"{name} is connected at its old address; stop it first")
    return tuple(
        MovedMember(name, new.http_url(after[name]), str(raft), (raft.host, raft.port))
        for name in (*moved, *others)
        for raft in (after[name].raft,)
    )


def _conflict_error(new: ClusterConfig, detail: str) -> AdminRefused:
    return AdminRefused("conflict", f"{new.file}: {detail}")
