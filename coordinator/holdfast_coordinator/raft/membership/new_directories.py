"""Admits a node's new data directory through an *admit entry* in the Raft log, after a disk replacement.

Once the admit entry is appended, the old directory is refused and its acknowledgements no longer count. Once the
entry is committed, the new directory is accepted (D37). `peers` stores the directory ids and explains the rules.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from holdfast_coordinator.raft.core import messages
from holdfast_coordinator.raft.membership.peers import ROLLED_BACK, explain_refusal

if TYPE_CHECKING:
    from holdfast_coordinator.raft.core.replica import Replica
    from holdfast_coordinator.raft.membership.configuration import Configuration
    from holdfast_coordinator.raft.membership.peers import PeerRegistry

log = logging.getLogger("holdfast_coordinator.raft.engine")


class NewDirectories:
    """Component that tracks, from the log, which data directory may vote and acknowledge for each node.

    Without a peer registry, every directory is accepted.
    """

    def __init__(self, replica: Replica, registry: PeerRegistry | None) -> None:
        self._replica = replica
        self._registry = registry
        self.to_disconnect: set[str] = set()
        """Removed or replaced peers whose connections the engine must close."""

    def may_vote(self, term: int) -> bool:
        """Return whether this node may vote in `term`."""
        return self._registry is None or self._registry.may_vote(term)

    def can_count_ack(self, peer: str, index: int) -> bool:
        """Return whether the peer's acknowledgement up to `index` counts towards a quorum."""
        return self._registry is None or self._registry.can_count_ack(
            peer, index, self._replica.raft.commit_index
        )

    def on_peer_connected(self, peer: str) -> None:
        """Send the admitted directories to a peer, which may have skipped them through a snapshot."""
        if self._registry is not None and (admitted := self._registry.admitted_directories()):
            self._replica.send(peer, messages.AdmittedDirectories(tuple(admitted)))

    def on_acknowledged_entries_lost(self, peer: str) -> None:
        """Refuse a peer that has rejected an append at or below the index that it acknowledged in this term."""
        registry = self._registry
        if registry is None or peer not in registry.known:
            return
        registry.record_lost_entries(peer)
        log.error("%s refuses %s: %s", registry.node, peer, explain_refusal(peer, ROLLED_BACK))
        self._reset_match_index_and_disconnect(peer)

    def propose_admit_entry(self, node: str, directory: str) -> bool:
        """Append a log entry that admits a new data directory for `node`, unless one is already pending.

        Returns:
            False if this node is not the leader, `node` is connected or is not a member, or a membership change is in
            progress.
        """
        replica, raft = self._replica, self._replica.raft
        if self._registry is None or not raft.is_leader or node in replica.connected:
            return False
        configuration = replica.configuration
        if node not in configuration.names or configuration.index > raft.commit_index:
            return False  # an admit entry counts as a membership change: only one at a time
        command = messages.encode_admit_entry(node, directory)
        journal = replica.journal
        unapplied = range(max(raft.last_applied + 1 - journal[0][1], 0), len(journal))
        if not any(journal[position][0] == command for position in unapplied):
            self.on_entry_appended(replica.append_internal_entry(command), command)
        return True

    def on_entry_appended(self, index: int, command: bytes) -> None:
        """Start refusing a node's old data directory once the entry that replaces it is in the log.

        If the entry is later truncated, the refusal lasts until the next restart. Refusing is always safe, and the
        operator can retry.
        """
        registry = self._registry
        if registry is None:
            return
        name, directory = messages.decode_admit_entry(command)
        known = registry.known.get(name)
        if name == self._replica.config.node or (known is not None and index <= known.admit_index):
            return
        registry.pending_replacements[name] = directory
        self._reset_match_index_and_disconnect(name)

    def on_entry_committed(self, name: str, index: int, directory: str) -> None:
        """Start accepting a node's new data directory once its admit entry is committed, and notify the peers."""
        registry = self._registry
        if registry is None:
            return
        is_new = registry.record_new_directory(name, index, directory)
        if registry.pending_replacements.get(name) == directory:
            del registry.pending_replacements[name]
        if not is_new:
            return
        self._reset_match_index_and_disconnect(name)
        for peer in sorted(self._replica.connected):
            self._replica.send(
                peer, messages.AdmittedDirectories(tuple(registry.admitted_directories()))
            )

    def record_member_directories(self, configuration: Configuration) -> None:
        """Record the data directory ids that a membership entry lists.

        Each was admitted, or bootstrapped the cluster, before the entry was written. A different id under this node's
        own name is skipped, because its admit entry deals with that case.
        """
        registry = self._registry
        if registry is None:
            return
        for member in configuration.members:
            if not member.directory or (
                member.name == registry.node and member.directory != registry.directory
            ):
                continue
            if member.admit_index:
                self.on_entry_committed(member.name, member.admit_index, member.directory)
            else:
                registry.record_initial_member_directory(member.name, member.directory)

    def enable_voting_if_caught_up(self) -> None:
        """Let this node vote from the next term on, once the entry that admits its data directory is committed and on its disk."""
        if self._registry is not None:
            raft = self._replica.raft
            stored_index = min(raft.commit_index, self._replica.journal.durable_index)
            self._registry.enable_voting_if_caught_up(stored_index, raft.term)

    def _reset_match_index_and_disconnect(self, name: str) -> None:
        """Discard the acknowledgements of a node's lost disk, and close its connection."""
        replica = self._replica
        if name in replica.peers:
            replica.raft.match_index[replica.peers[name]] = 0
            self.to_disconnect.add(name)
