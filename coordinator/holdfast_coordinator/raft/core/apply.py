"""Delivery of committed log entries to the state machine, once each and in log order.

An entry is marked as applied before the state machine receives it. An exception therefore stops the node, and no entry is applied
twice (D12 and D13 in docs/internals/engine.md). A long entry may take several ticks (`ports.UNFINISHED`).

A node with a damaged snapshot applies only membership changes, which it needs because it still votes and may lead.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from holdfast_coordinator.raft.core import messages
from holdfast_coordinator.raft.core.pysyncobj_adapter import LEADER
from holdfast_coordinator.raft.errors import EngineFailure
from holdfast_coordinator.raft.ports import UNFINISHED

if TYPE_CHECKING:
    from holdfast_coordinator.raft.core.replica import Damage, Replica
    from holdfast_coordinator.raft.core.replication import Replication
    from holdfast_coordinator.raft.membership.new_directories import NewDirectories
    from holdfast_coordinator.raft.membership.reconfiguration import Membership

APPLY_PER_TICK_MAX = 1024
"""Maximum number of entries applied per tick, so that a node stays responsive during a long replay."""


@dataclass(eq=False, repr=False)
class EntryApplier:
    """Component that passes committed log entries to the state machine or the membership logic."""

    _replica: Replica
    _new_directories: NewDirectories
    _membership: Membership
    _replication: Replication

    def apply_committed(self) -> None:
        """Apply up to `APPLY_PER_TICK_MAX` committed entries, which need not be on this node's disk yet."""
        replica, raft = self._replica, self._replica.raft
        if replica.damage is not None:
            self._skip_committed(replica.damage)
            return
        applied = raft.last_applied
        end = min(raft.commit_index, applied + APPLY_PER_TICK_MAX)
        if end <= applied:
            return
        awaited_at: set[str] = set()
        log = replica.journal
        first = log[0][1]
        for index in range(applied + 1, end + 1):
            command, stored_index, term = log[index - first]
            if stored_index != index:
                raise EngineFailure(
                    f"corrupt log: expected entry {index}, found entry {stored_index}"
                )
            raft.last_applied = index
            if command[:1] == messages.ENTRY_APPLICATION:
                waiting_peers = replica.host.apply(index, term, command[1:])
                if waiting_peers is UNFINISHED:
                    end = raft.last_applied = index - 1  # the entry continues in the next round
                    break
                if waiting_peers:
                    awaited_at.update(waiting_peers)
            else:
                self._apply_internal_entry(index, command)
            replica.bytes_since_snapshot += len(command)
        if end > applied and raft.state == LEADER:
            self._replication.schedule_commit_notice(awaited_at)

    def _skip_committed(self, damage: Damage) -> None:
        log, commit_index = self._replica.journal, self._replica.raft.commit_index
        first = log[0][1]
        for index in range(damage.skipped_index + 1, commit_index + 1):
            command = log[index - first][0]
            damage.skipped_index = index
            damage.skipped_bytes += len(command) + messages.ENTRY_OVERHEAD_BYTES
            if command[:1] != messages.ENTRY_APPLICATION:
                self._apply_internal_entry(index, command)

    def _apply_internal_entry(self, index: int, command: bytes) -> None:
        """Apply a Raft-internal entry: a node replacement, membership change or no-op. A restart or repair may apply it again."""
        if command[:1] == messages.ENTRY_ADMIT:
            name, directory = messages.decode_admit_entry(command)
            self._new_directories.on_entry_committed(name, index, directory)
        elif command[:1] == messages.ENTRY_MEMBERS:
            self._membership.on_entry_committed(index)
        elif command != messages.ENTRY_NO_OP:
            raise EngineFailure(
                f"log entry {index} is of a type that this version does not know; start the "
                "newer version of holdfast that wrote it"
            )
