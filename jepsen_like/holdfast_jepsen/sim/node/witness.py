"""The simulator's own record of what a node must remember about its peers in order to detect a rollback of their disks.

What the node really remembers is checked against this lower bound, which follows docs/operations/members.md:

* A peer's start count survives a power loss.
* What the node heard before the last disconnection, or the last report of a peer's stored commit index, survives a process kill.
* Everything else lasts as long as the process.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from holdfast_coordinator.raft.core.messages import Ack, Append, Vote, VoteRequest

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from holdfast_coordinator.raft.core.messages import Message
    from holdfast_coordinator.raft.membership.evidence import Evidence


@dataclass(frozen=True, slots=True)
class Promises:
    """The state that a peer has shown to a node and must never lose: its start count (`run`), vote and log indexes.

    The state belongs to one data directory of the peer. Every field only grows, and tuples compare by their term first.
    """

    directory: str
    run: int = 0
    vote: tuple[int, bool] = (0, False)
    """The highest term, and whether the peer has voted in it."""
    acknowledged: tuple[int, int] = (0, 0)
    """The term and index of the newest acknowledgement."""
    committed: int = 0

    def exceed(self, run: int, term: int, has_voted: bool, last_index: int) -> bool:
        """Return whether the peer once showed a later state than the given one, which means that it has lost data.

        `run` is the peer's start count.
        """
        return (
            run < self.run
            or (term, has_voted) < self.vote
            or (term, last_index) < self.acknowledged
            or last_index < self.committed
        )

    def are_covered_by(self, evidence: Evidence) -> bool:
        """Return whether `evidence`, the product's record of a peer, is at least as recent as this record in every field."""
        return (
            evidence.run >= self.run
            and (evidence.term, evidence.has_voted) >= self.vote
            and (evidence.term, evidence.acknowledged) >= self.acknowledged
            and evidence.committed >= self.committed
        )


class Witness:
    """Tracks what one node must remember of each peer's start count, vote and log, across process kills and power losses."""

    def __init__(self) -> None:
        self.is_reliable = True
        """Whether the node's disk has never failed. After a failed sync, nothing is required of it."""
        self._heard: dict[str, Promises] = {}
        self._written: dict[str, Promises] = {}

    def find(self, peer: str, directory: str) -> Promises | None:
        """Return what the node must remember about a peer, or None if nothing is required for this data directory of the peer."""
        heard = self.by_peer.get(peer)
        return heard if heard is not None and heard.directory == directory else None

    @property
    def by_peer(self) -> dict[str, Promises]:
        """Return what the node must remember about each peer, which is nothing once the node's own disk has failed."""
        return self._heard if self.is_reliable else {}

    def on_accepted(self, peer: str, directory: str, run: int, members: Collection[str]) -> None:
        """Record the start count `run` of a peer that has passed the handshake, and forget the nodes that are no longer members."""
        for promises in (self._heard, self._written):
            for removed in promises.keys() - members:
                del promises[removed]
            known = promises.get(peer)
            is_same = known is not None and known.directory == directory
            promises[peer] = replace(known if known and is_same else Promises(directory), run=run)

    def on_messages(self, peer: str, messages: Sequence[Message]) -> None:
        """Record the terms, votes, acknowledgements and commits in a peer's messages."""
        if (heard := self._heard.get(peer)) is None:
            return
        vote, acknowledged, committed = heard.vote, heard.acknowledged, heard.committed
        for message in messages:
            if isinstance(message, Vote | VoteRequest):
                vote = max(vote, (message.term, True))
            elif isinstance(message, Ack | Append):
                vote = max(vote, (message.term, False))
                if isinstance(message, Append):
                    committed = max(committed, message.commit_index - message.unstored_commits)
                elif message.success:
                    acknowledged = max(acknowledged, (message.term, message.next_index - 1))
        self._heard[peer] = Promises(heard.directory, heard.run, vote, acknowledged, committed)

    def on_progress(self, peer: str, committed: int) -> None:
        """Record a peer's report of the last committed entry on its disk."""
        if (heard := self._heard.get(peer)) is not None:
            self._heard[peer] = replace(heard, committed=max(heard.committed, committed))
            self.on_written()

    def on_written(self) -> None:
        """Record that the node must remember all that it has heard from its peers so far, even after its process is killed."""
        self._written = dict(self._heard)

    def on_process_end(self) -> None:
        """Drop what the node heard from its peers but was not yet required to write to disk, because its process has ended."""
        self._heard = dict(self._written)

    def on_power_loss(self) -> None:
        """Drop all but each peer's data directory id and start count, which is all that must survive a power loss."""
        self._heard = {
            peer: Promises(each.directory, each.run) for peer, each in self._heard.items()
        }
        self.on_written()
