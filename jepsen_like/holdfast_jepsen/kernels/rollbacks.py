"""The two rules for rollback evidence: it never accuses an intact directory, and it exposes one that has forgotten a message.

No rolled-back node joins the cluster, because a rollback without a witness may lose data. Older copies start beside it instead.
"""

from __future__ import annotations

from collections import defaultdict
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
from holdfast_coordinator.raft.membership.peers import ACCEPTED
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
    """Return the furthest positions of a directory that has lost part of what it stored before it sent `message`."""
    if not isinstance(message, _WITH_EVIDENCE):
        return ()
    earlier_term = Position(message.term - 1, True, _BEYOND_ALL)
    match message:
        case Append():
            return earlier_term, Position(_BEYOND_ALL, True, message.commit_index - 1)
        case Ack(success=True):
            return earlier_term, Position(message.term, True, message.next_index - 2)
        case Vote() | VoteRequest():
            return earlier_term, Position(message.term, False, _BEYOND_ALL)
    return (earlier_term,)


def check_evidence(
    witness: Node, subject: Node, history: History, forgetful: Sequence[Position]
) -> None:
    """Check that the evidence about a node exposes each `forgetful` position, and clears all that Raft allows.

    A later leader may truncate every entry that is not committed, so the log that the node has now is no lower bound.
    """
    peer, directory, stored = subject.name, subject.directory.id, subject.journal.stored_position
    introduction = witness.guard.build_introduction(peer, directory)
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
    """Check that the evidence about a node would survive a kill of the witness."""
    evidence = witness.guard.build_introduction(subject.name, subject.directory.id).evidence
    written = read_evidence(witness.directory.files).get(subject.name)
    if evidence is not None and written != evidence:
        raise Violation(f"missed rollback: {witness.name} has written {written}, not {evidence}")


def check_copy_is_refused(copy: Storage, original: Node, witness: Node, history: History) -> None:
    """Check that an older copy of a directory excludes itself for good, even after it has caught up and restarted.

    `witness` must have seen a run, or received an acknowledgement, of `original` that the copy lacks.
    """
    introduction = witness.guard.build_introduction(original.name, original.directory.id)
    copy = replace(copy, disk=copy.disk.copy_after_power_cut())
    first = Node(copy, history, original.now, seed=1)
    storage = first.copy_storage(keeps_page_cache=False)
    if original.snapshots.newest == first.snapshots.newest:
        storage.journal = original.journal.copy_after_crash()
    second = Node(storage, history, original.now, seed=2)
    second.guard.check_self(witness.name, introduction)
    third = Node(second.copy_storage(keeps_page_cache=False), history, original.now, seed=3)
    for node in (second, third):
        if not node.guard.is_rolled_back or node.registry.may_vote(_BEYOND_ALL):
            raise Violation(
                f"missed rollback: an older copy of {original.name} passes {introduction}"
            )
    history.situations[Situation.ROLLBACK_DETECTED] += 1


def check_leader_refuses_copy(copy: Storage, leader: Node, history: History) -> None:
    """Connect an older copy of a follower to its leader without a handshake, and check that the leader refuses it for good.

    This is how a version without evidence connects. The leader cannot return to its cluster afterwards.
    """
    follower = Node(copy, history, leader.now, seed=1)
    name, directory = follower.name, follower.directory.id
    leader.kernel.on_peer_connected(name)
    follower.kernel.on_peer_connected(leader.name)
    sent: dict[str, list[Message]] = defaultdict(list)
    for sender, receiver in ((leader, follower), (follower, leader)) * 3:
        sent.clear()
        sender.now = max(sender.now, receiver.now) + 0.001
        sender.kernel.tick()
        sender.kernel.sync_and_send(lambda peer, batch: sent[peer].extend(batch))
        for message in sent[receiver.name]:
            receiver.kernel.receive(sender.name, message)
    if leader.kernel.match_index[name] or name not in leader.kernel.to_disconnect:
        raise Violation(f"missed rollback: {leader.name} still counts the lost entries of {name}")
    restarted = Node(leader.copy_storage(keeps_page_cache=False), history, leader.now, seed=2)
    verdict = restarted.registry.check_peer(name, follower.registry.build_introduction())
    if verdict.code == ACCEPTED or not restarted.guard.is_refused(name, directory):
        raise Violation(f"missed rollback: {leader.name} accepts {name} again after a restart")
