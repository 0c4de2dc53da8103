"""Checks of rollback detection, which recognizes a node whose data directory was restored from an older copy.

Each node records how far its peers have progressed; this record is called evidence. It must never accuse an intact directory, and
must expose a directory that has lost state on which one of its sent messages relied.

Older copies are started outside the cluster and never join it, because a rollback that no peer can detect may lose data.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from holdfast_coordinator.raft.core.messages import (
    Ack,
    Append,
    Message,
    TermNotice,
    Vote,
    VoteRequest,
)
from holdfast_coordinator.raft.membership.evidence import read_evidence
from holdfast_coordinator.raft.storage.run_history import Position, RunHistory
from holdfast_jepsen.kernels.history import History, Situation, Violation
from holdfast_jepsen.kernels.node import Node, Storage

if TYPE_CHECKING:
    from collections.abc import Sequence

_WITH_EVIDENCE: Final = (Append, Ack, Vote, VoteRequest, TermNotice)
_BEYOND_ALL: Final = 2**40
_UNKNOWN_RUNS: Final = RunHistory(_BEYOND_ALL, [])
"""A run history that proves nothing, so that only positions are compared."""


def list_forgetful_positions(message: Message) -> tuple[Position, ...]:
    """Return the most advanced (term, vote, log index) states that would prove that the sender of `message` has since lost data."""
    if not isinstance(message, _WITH_EVIDENCE):
        return ()
    earlier_term = Position(message.term - 1, True, _BEYOND_ALL)
    match message:
        case Append():
            return earlier_term, Position(
                _BEYOND_ALL, True, message.commit_index - message.unstored_commits - 1
            )
        case Ack(success=True):
            return earlier_term, Position(message.term, True, message.next_index - 2)
        case Vote() | VoteRequest():
            return earlier_term, Position(message.term, False, _BEYOND_ALL)
    return (earlier_term,)


def check_evidence(
    witness: Node, subject: Node, history: History, forgetful: Sequence[Position]
) -> None:
    """Check that `witness`'s record of `subject`'s progress detects rollbacks and raises no false alarm.

    Each (term, vote, log index) state in `forgetful` must count as a rollback. States that Raft allows must not, even a log
    shorter than the current one, because a later leader may truncate uncommitted entries.
    """
    peer, directory, stored = subject.name, subject.directory.id, subject.journal.stored_position
    introduction = witness.rollback_detector.build_introduction(peer, directory)
    evidence = introduction.evidence
    committed = min(stored.last_index, history.committed.index)
    promised = max(committed, history.acknowledged[directory, stored.term])
    loss = evidence and (
        evidence.find_loss(_UNKNOWN_RUNS, Position(stored.term, stored.has_voted, promised))
        or evidence.find_loss(_UNKNOWN_RUNS, Position(stored.term + 1, False, committed))
    )
    if loss or introduction.has_lost_entries:
        raise Violation(
            f"false accusation: {witness.name} holds {loss or 'lost entries'} against the intact {peer}"
        )
    for position in forgetful if peer in witness.registry.members else ():
        if evidence is None or not evidence.find_loss(_UNKNOWN_RUNS, position):
            raise Violation(
                f"missed rollback: {witness.name} would accept {peer} at {position}; it has {evidence}"
            )


def check_evidence_is_written(witness: Node, subject: Node) -> None:
    """Check that `witness` has written its record of `subject`'s progress to a file, so that the record survives a process kill."""
    evidence = witness.rollback_detector.build_introduction(
        subject.name, subject.directory.id
    ).evidence
    written = read_evidence(witness.directory.files).get(subject.name)
    if evidence is not None and written != evidence:
        raise Violation(f"missed rollback: {witness.name} has written {written}, not {evidence}")


def check_copy_is_refused(copy: Storage, original: Node, witness: Node, history: History) -> None:
    """Check that a node started from an outdated `copy` of a data directory detects the rollback and stops voting permanently.

    This must hold even after its log has caught up and it has restarted. `witness` is the peer that reveals the rollback: it must
    have seen a restart of `original`, or received an acknowledgement from it, after the copy was taken.
    """
    introduction = witness.rollback_detector.build_introduction(
        original.name, original.directory.id
    )
    copy = replace(copy, disk=copy.disk.copy_after_power_cut())
    first = Node(copy, history, original.now, seed=1)
    storage = first.copy_storage(keeps_page_cache=False)
    if original.snapshots.newest == first.snapshots.newest:
        storage.journal = original.journal.copy_after_crash()
    second = Node(storage, history, original.now, seed=2)
    second.rollback_detector.check_self(witness.name, introduction)
    third = Node(second.copy_storage(keeps_page_cache=False), history, original.now, seed=3)
    for node in (second, third):
        if not node.rollback_detector.is_rolled_back or node.registry.may_vote(_BEYOND_ALL):
            raise Violation(
                f"missed rollback: an older copy of {original.name} passes {introduction}"
            )
    history.situations[Situation.ROLLBACK_DETECTED] += 1
