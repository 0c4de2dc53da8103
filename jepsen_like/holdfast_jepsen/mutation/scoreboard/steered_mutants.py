"""Deliberate bugs (mutants) in Raft rules that matter only in rare situations, such as figure 8 of the Raft paper.

The targeted faults of `sim.nemesis.steering` and `sim.nemesis.leadership` create those situations.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any, Final

import msgspec

from holdfast_coordinator.node import batcher as batcher_module
from holdfast_coordinator.node.batcher import LogEntryBatcher
from holdfast_coordinator.raft.core.election import Election
from holdfast_coordinator.raft.core.kernel import Kernel
from holdfast_coordinator.raft.core.messages import Ack, Message, PreVoteRequest, VoteRequest
from holdfast_coordinator.raft.core.replication import Replication
from holdfast_coordinator.raft.membership.reconfiguration import Membership
from holdfast_jepsen.mutation.scoreboard.mutant import Mutant

_resume_leading = Election.resume_leading_if_quorum_responds
_begin_term = LogEntryBatcher.begin_term
_build_next_entry = LogEntryBatcher.build_next_entry_if_due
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


def _resume_in_any_term(election: Election, peer: str, ack: Ack) -> None:
    led_term, term = election._led_term, election._replica.raft.term
    if ack.term == led_term:
        election._led_term = term
        _resume_leading(election, peer, msgspec.structs.replace(ack, term=term))
        election._led_term = led_term


def _begin_term_with_old_ranges(batcher: LogEntryBatcher, term: int) -> None:
    ranges = dict(batcher._accepted_ranges)
    _begin_term(batcher, term)
    batcher._accepted_ranges = ranges


def _count_stall_again(batcher: LogEntryBatcher, term: int, **options: Any) -> bytes | None:
    accounted_ns, is_same_term = batcher._accounted_ns, batcher.term == term
    entry = _build_next_entry(batcher, term, **options)
    limit_ns = batcher_module.ELAPSED_MS_MAX * 1_000_000
    if is_same_term and batcher._accounted_ns - accounted_ns > limit_ns:
        batcher._accounted_ns = accounted_ns
    return entry


_mutant = partial(Mutant, weakens="Raft")
SCENARIO_MUTANTS: Final = (
    _mutant("resumes-newer-term", "a former leader resumes leading in a term that another node has won",
            (Election, "resume_leading_if_quorum_responds", _resume_in_any_term), scenario="resumed-leaders"),
    _mutant("keeps-accepted-ranges", "a re-elected leader skips operations that it dropped with its old queue",
            (LogEntryBatcher, "begin_term", _begin_term_with_old_ranges), scenario="resumed-leaders"),
    _mutant("stall-counted-again", "a leader's stall advances cluster time in every later entry",
            (LogEntryBatcher, "build_next_entry_if_due", _count_stall_again), scenario="slow-leaders"),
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
