"""Admission of a replaced disk: which data directory of each node counts, as far as the log says (D37).

Rule: from the entry on, committed or not, the old directory is refused and its acknowledgements count for nothing; from the
commit on the new one is accepted. `peers` keeps the book, and has the whole story.

Not known here: the handshake, in which directories are compared (`transport`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast_coordinator.raft.core.messages import Admissions, admission_command, parse_admission

if TYPE_CHECKING:
    from holdfast_coordinator.raft.core.replica import Replica
    from holdfast_coordinator.raft.membership.configuration import Configuration
    from holdfast_coordinator.raft.membership.peers import PeerBook


class Admission:
    """Without a book every directory is accepted."""

    def __init__(self, replica: Replica, book: PeerBook | None) -> None:
        self._replica = replica
        self._book = book
        self.to_disconnect: set[str] = set()
        """Peers whose data directory was replaced: the driver closes their connections."""

    def may_vote(self, term: int) -> bool:
        """Whether this node's vote counts in `term`."""
        return self._book is None or self._book.may_vote(term)

    def counts(self, peer: str, index: int) -> bool:
        """Whether a leader may count the peer's acknowledgement of everything up to `index`."""
        return self._book is None or self._book.counts(peer, index, self._replica.raft.commit_index)

    def peer_connected(self, peer: str) -> None:
        """Send it the committed admissions: it may have skipped the entries by a snapshot."""
        if self._book is not None and (admitted := self._book.admissions()):
            self._replica.send(peer, Admissions(tuple(admitted)))

    def propose(self, node: str, directory: str) -> bool:
        """Append the entry that gives `node` another data directory, unless it is on its way already. False: this node
        does not lead, the node is connected with the directory that it has, or the members are being changed."""
        replica, raft = self._replica, self._replica.raft
        if self._book is None or not raft.is_leader or node in replica.connected:
            return False
        configuration = replica.configuration
        if node not in configuration.names or configuration.index > raft.commit_index:
            return False  # a change of members is one of the same kind: never two at once
        command = admission_command(node, directory)
        log = replica.journal
        unapplied = range(max(raft.last_applied + 1 - log[0][1], 0), len(log))
        if not any(log[position][0] == command for position in unapplied):
            self.appended(replica.append(command), command)
        return True

    def appended(self, index: int, command: bytes) -> None:
        """The log has an admission: from now on this node refuses the old directory. Should the entry be cut away
        again, that stays so until the next start: refusing is always safe, and the operator asks again."""
        book = self._book
        if book is None:
            return
        name, directory = parse_admission(command)
        known = book.known.get(name)
        if name == self._replica.config.node or (known is not None and index <= known.admission):
            return
        book.retiring[name] = directory
        self._retire(name)

    def committed(self, name: str, index: int, directory: str) -> None:
        """An admission is committed, here or as a peer says: from now on the new directory is accepted."""
        book = self._book
        if book is None:
            return
        is_new = book.admit(name, index, directory)
        if book.retiring.get(name) == directory:
            del book.retiring[name]
        if not is_new:
            return
        self._retire(name)
        for peer in sorted(self._replica.connected):
            self._replica.send(peer, Admissions(tuple(book.admissions())))

    def learn(self, configuration: Configuration) -> None:
        """What a configuration says of the directories of its members: each was admitted, or founded the cluster, before it was
        written. Another one under the name of this node is the log's matter: that entry comes, or has come."""
        book = self._book
        if book is None:
            return
        for member in configuration.members:
            if not member.directory or (
                member.name == book.node and member.directory != book.directory
            ):
                continue
            if member.admission:
                self.committed(member.name, member.admission, member.directory)
            else:
                book.learn_founder(member.name, member.directory)

    def caught_up(self) -> None:
        """After each tick: an admitted node that has its own admission, committed, votes from the next term on."""
        if self._book is not None:
            raft = self._replica.raft
            self._book.caught_up(raft.commit_index, raft.term)

    def _retire(self, name: str) -> None:
        """What the lost disk acknowledged no longer counts for anything not yet committed."""
        replica = self._replica
        if name in replica.peers:
            replica.raft.match_index[replica.peers[name]] = 0
            self.to_disconnect.add(name)
