"""The evidence about its peers that a node must have, kept outside the node so that it can judge the product's.

It is a lower bound that follows docs/guide/limitations.md: a peer's run survives a power cut, what was heard before the last
progress report or disconnection survives a kill, and the rest lasts as long as the process.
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
    """What one data directory has told a node. Every field only grows, and tuples compare by their term first."""

    directory: str
    run: int = 0
    vote: tuple[int, bool] = (0, False)
    """The highest term, and whether the peer has voted in it."""
    acknowledged: tuple[int, int] = (0, 0)
    """The term and index of the newest acknowledgement."""
    committed: int = 0

    def exceed(self, run: int, term: int, has_voted: bool, last_index: int) -> bool:
        """Return whether a directory in this state has broken a promise."""
        return (
            run < self.run
            or (term, has_voted) < self.vote
            or (term, last_index) < self.acknowledged
            or last_index < self.committed
        )

    def are_covered_by(self, evidence: Evidence) -> bool:
        """Return whether `evidence` includes every promise."""
        return (
            evidence.run >= self.run
            and (evidence.term, evidence.has_voted) >= self.vote
            and (evidence.term, evidence.acknowledged) >= self.acknowledged
            and evidence.committed >= self.committed
        )


class Witness:
    """The promises of its peers that one node must still know, by peer."""

    def __init__(self) -> None:
        self.is_reliable = True
        """Whether the node's disk has never failed. After a failed sync, nothing is required of it."""
        self._heard: dict[str, Promises] = {}
        self._written: dict[str, Promises] = {}

    def find(self, peer: str, directory: str) -> Promises | None:
        """Return the promises of this data directory of a peer, or None."""
        heard = self.by_peer.get(peer)
        return heard if heard is not None and heard.directory == directory else None

    @property
    def by_peer(self) -> dict[str, Promises]:
        """Return the promises of each peer."""
        return self._heard if self.is_reliable else {}

    def on_accepted(self, peer: str, directory: str, run: int, members: Collection[str]) -> None:
        """Record the run of a peer that has passed the handshake, and forget the nodes that are no longer members."""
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
                    committed = max(committed, message.commit_index)
                elif message.success:
                    acknowledged = max(acknowledged, (message.term, message.next_index - 1))
        self._heard[peer] = Promises(heard.directory, heard.run, vote, acknowledged, committed)

    def on_progress(self, peer: str, committed: int) -> None:
        """Record a peer's report of the last committed entry on its disk."""
        if (heard := self._heard.get(peer)) is not None:
            self._heard[peer] = replace(heard, committed=max(heard.committed, committed))
            self.on_written()

    def on_written(self) -> None:
        """Record that everything heard so far must survive the process."""
        self._written = dict(self._heard)

    def on_process_end(self) -> None:
        """Forget what was only in memory."""
        self._heard = dict(self._written)

    def on_power_loss(self) -> None:
        """Forget everything but the runs."""
        self._heard = {
            peer: Promises(each.directory, each.run) for peer, each in self._heard.items()
        }
        self.on_written()
