"""Apply committed entries: each is given to the host once, in order of the log.

Rule: an entry counts as applied before the host gets it: an exception of its `apply` stops the node, and no entry is applied
again (D12, D13). A long one may take several ticks (`ports.UNFINISHED`).

Not known here: what is committed (pysyncobj says so), and what an entry of the host means.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast_coordinator.raft.core.messages import (
    ENTRY_ADMIT,
    ENTRY_MEMBERS,
    ENTRY_NO_OP,
    ENTRY_OWN,
    parse_admission,
)
from holdfast_coordinator.raft.core.pysyncobj_adapter import LEADER
from holdfast_coordinator.raft.errors import EngineFailure
from holdfast_coordinator.raft.ports import UNFINISHED

if TYPE_CHECKING:
    from holdfast_coordinator.raft.core.replica import Replica
    from holdfast_coordinator.raft.core.replication import Replication
    from holdfast_coordinator.raft.membership.admission import Admission
    from holdfast_coordinator.raft.membership.reconfiguration import Membership

APPLY_PER_TICK_MAX = 1024
"""Entries applied in one tick. A node that replays a long journal still answers its peers."""


class Applier:
    """See the module's docstring."""

    def __init__(
        self,
        replica: Replica,
        admission: Admission,
        membership: Membership,
        replication: Replication,
    ) -> None:
        self._replica = replica
        self._admission = admission
        self._membership = membership
        self._replication = replication

    def apply_committed(self) -> None:
        """Apply what is committed, up to `APPLY_PER_TICK_MAX` entries."""
        replica, raft = self._replica, self._replica.raft
        is_leader = raft.state == LEADER
        if replica.outbox and not is_leader:
            return  # the leader waits for them: what is committed is applied as soon as they have left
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
                raise EngineFailure(f"the log holds entry {stored_index} in the place of {index}")
            raft.last_applied = index
            if command[:1] == ENTRY_OWN:
                told = replica.host.apply(index, term, command[1:])
                if told is UNFINISHED:
                    end = raft.last_applied = index - 1  # it goes on in the next round
                    break
                if told:
                    awaited_at.update(told)
            elif command[:1] == ENTRY_ADMIT:
                name, directory = parse_admission(command)
                self._admission.committed(name, index, directory)
            elif command[:1] == ENTRY_MEMBERS:
                self._membership.committed(index)
            elif command != ENTRY_NO_OP:
                raise EngineFailure(
                    f"log entry {index} is of a type that this version does not know; start the "
                    "newer version of holdfast that wrote it"
                )
            replica.bytes_since_snapshot += len(command)
        if end > applied and is_leader:
            self._replication.committed(awaited_at)
