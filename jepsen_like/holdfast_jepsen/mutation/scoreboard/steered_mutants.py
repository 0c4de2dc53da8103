"""Mutants of the Raft rules that matter only in the situations of `sim.nemesis.steering`."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, Final

from holdfast_coordinator.raft.core.kernel import Kernel
from holdfast_coordinator.raft.core.messages import Ack, Message, PreVoteRequest, VoteRequest
from holdfast_coordinator.raft.core.replication import Replication
from holdfast_coordinator.raft.membership.reconfiguration import Membership


@dataclass(frozen=True, slots=True)
class SteeredMutant:
    """A mutant that sets `owner.attribute` to `value`, and the `kind` of fault that exposes it."""

    name: str
    description: str
    kind: str
    owner: Any
    attribute: str
    value: Any


_receive = Kernel.receive
_on_ack = Replication.on_ack


def _receive_ignoring_last_term(kernel: Kernel, peer: str, message: Message) -> bool:
    if isinstance(message, PreVoteRequest | VoteRequest):
        message = replace(message, last_term=kernel._replica.journal[-1][2])
    return _receive(kernel, peer, message)


def _commit_by_counting(replication: Replication, peer: str, ack: Ack) -> None:
    _on_ack(replication, peer, ack)
    raft = replication._replica.raft
    journal: Any = replication._replica.journal
    if not raft.is_leader:
        return
    copies = sorted([journal.durable_index, *(raft.match_index[each] for each in raft.voters)])
    index = copies[(len(copies) - 1) // 2]
    if index > raft.commit_index and journal[index - journal[0][1]][2] < raft.term:
        raft.commit_index = index
        journal.setRaftCommitIndex(index)


STEERED_MUTANTS: Final = (
    SteeredMutant("longest-log-wins", "a voter compares the lengths of logs and ignores their last terms",
                  "divergent-logs", Kernel, "receive", _receive_ignoring_last_term),
    SteeredMutant("commits-older-term", "a leader commits an entry of an earlier term by counting its replicas",
                  "figure-8", Replication, "on_ack", _commit_by_counting),
    SteeredMutant("truncated-members-stay", "a truncated membership entry stays in effect",
                  "truncated-members", Membership, "on_log_truncated", lambda membership, last_index: None),
)  # fmt: skip
