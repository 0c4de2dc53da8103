"""Deliberate bugs (mutants) in Raft rules that matter only in rare situations, such as figure 8 of the Raft paper.

The targeted faults of `sim.nemesis.steering` and `sim.nemesis.leadership` create those situations.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any, Final

from holdfast_coordinator.node.batcher import LogEntryBatcher
from holdfast_coordinator.raft.core.election import Election
from holdfast_coordinator.raft.core.kernel import Kernel
from holdfast_coordinator.raft.core.messages import Ack, Message, PreVoteRequest, VoteRequest
from holdfast_coordinator.raft.core.replication import Replication
from holdfast_coordinator.raft.membership.reconfiguration import Membership
from holdfast_jepsen.mutation.scoreboard.mutant import Edit, Mutant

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


_mutant = partial(Mutant, weakens="Raft")
SCENARIO_MUTANTS: Final = (
    _mutant("resumes-newer-term", "a former leader resumes leading in a term that another node has won",
            (Election, "resume_leading_if_quorum_responds", Edit("ack.term == raft.term ==", "ack.term ==")),
            scenario="resumed-leaders"),
    _mutant("keeps-accepted-ranges", "a re-elected leader skips operations that it dropped with its old queue",
            (LogEntryBatcher, "begin_term", Edit("self._accepted_ranges.clear()", "pass")), scenario="resumed-leaders"),
    _mutant("stall-counted-again", "a leader's stall advances cluster time in every later entry",
            (LogEntryBatcher, "build_next_entry_if_due", Edit("ELAPSED_MS_MAX, now_ns", "ELAPSED_MS_MAX, self._accounted_ns")),
            scenario="slow-leaders"),
)  # fmt: skip

# The high limit lets the log of a cut-off leader grow.
_steered = partial(_mutant, settings=lambda drawn: replace(drawn, uncommitted_max=1024))
STEERED_MUTANTS: Final = (
    _steered("longest-log-wins", "a voter compares the lengths of logs and ignores their last terms",
             (Kernel, "receive", _receive_ignoring_last_term), kinds=("divergent-logs",)),
    _steered("commits-older-term", "a leader commits an entry of an earlier term by counting its replicas",
             (Replication, "on_ack", _commit_by_counting), kinds=("figure-8",)),
    _steered("truncated-members-stay", "a truncated membership entry stays in effect",
             (Membership, "on_log_truncated", lambda membership, last_index: None), kinds=("truncated-members",)),
)  # fmt: skip
