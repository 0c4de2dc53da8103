"""Changes of members while the cluster serves, one at a time (Raft's thesis, 4.1 to 4.3).

    operator  -> leader   add n4                      an entry: n4 learns
    n4        -> leader   comes with an empty directory, which the leader admits (`admission`)
    leader                n4 has caught up            an entry: n4 votes
    operator  -> leader   remove n1                   an entry: n1 does not belong any more

The rules:
* The configuration counts from the moment when its entry is appended, on each node for itself, and is undone when the entry is cut
  away.
* A leader appends one only when an entry of its own term is committed, and with it whatever its predecessors began:

      time 0  n1 (term 1) adds n5 to n1..n4 in its own log alone, and is cut off: a majority of its five is three
      time 1  n2 (term 2) is elected by n2, n3 and n4, and removes n1 in an entry that n3 gets: two of its three nodes have it
      time 2  n1 (term 3) is elected by n1, n4 and n5, none of which has the entry that n2 calls committed

  With an entry of term 2 committed first, n4 would have it, and refuse n1; or n1 would, and have lost its own about n5.
* Never two: the next one waits until the last one is committed. The admission of a replaced directory counts as one.
* Nobody gets a vote before it has caught up, nor while the majority with it would not be there. Nobody is removed whom the others
  need.
* A leader does not remove itself. Somebody else leads first.
* A node gets the entry that removes it only when that is committed (`Replica.is_withheld`):

      time 0  n1 removes n2 from n1 to n4, and dies when only n2 has the entry
      time 1  n3 and n4 need a third vote. n2 refuses it, because its log is newer, and cannot lead itself: there is no leader again

Not known here: where connections are made (`contacts` says with whom), and what is in a data directory (`peers`).
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from holdfast_coordinator.raft.core import message_filter as shield
from holdfast_coordinator.raft.core.messages import (
    ENTRY_ADMIT,
    ENTRY_MEMBERS,
    ENTRY_NO_OP,
    ChangeAnswer,
    ChangeRequest,
    Members,
    members_command,
    parse_members,
)
from holdfast_coordinator.raft.errors import AdminRefused
from holdfast_coordinator.raft.membership.configuration import (
    MEMBERS_MAX,
    Configuration,
    Electorate,
    Member,
    founders,
    is_majority,
    located,
)

if TYPE_CHECKING:
    from collections.abc import Iterable

    from holdfast_coordinator.raft.core.leadership_transfer import LeadershipTransfer
    from holdfast_coordinator.raft.core.replica import Replica
    from holdfast_coordinator.raft.membership.admission import Admission
    from holdfast_coordinator.raft.membership.peers import PeerBook


@dataclass(frozen=True, slots=True)
class _Round:
    """The learner was to get everything up to `goal`, in this term, since then. It has caught up when a round takes no longer than
    an election: what it lacks then delays nobody (4.2.1)."""

    term: int
    learner: str
    admission: int
    goal: int
    since: float


class Membership:
    """See the module's docstring. Without a book every directory is accepted."""

    def __init__(
        self,
        replica: Replica,
        admission: Admission,
        transfer: LeadershipTransfer,
        book: PeerBook | None,
    ) -> None:
        self._replica = replica
        self._admission = admission
        self._transfer = transfer
        self._book = book
        names = [replica.config.node, *replica.config.peers] if book is None else book.founders
        self._founders = founders(names)
        self._places = {member.name: member for member in replica.config.places}
        self._epoch = replica.config.epoch
        self._history = [self._founders]
        """The last configuration that is committed, as far as is known, and those after it."""
        self._told: Configuration | None = None
        """A newer one than all in the own log, which a peer has."""
        self._round: _Round | None = None
        self.members: tuple[Member, ...] = ()
        """Who belongs, and where they are. A change puts another object here."""
        self.contacts: dict[str, Member] = {}
        """With whom this node may be connected, and where they are. A change puts another object here."""

    # What the log says.

    def begin(
        self, snapshot: Configuration | None, entries: Iterable[tuple[bytes, int, int]]
    ) -> None:
        """At a start: a snapshot, and the entries that are in the log."""
        self._history = [snapshot or self._founders]
        for command, index, _ in entries:
            if command[:1] == ENTRY_MEMBERS and index > self._history[-1].index:
                self._history.append(parse_members(index, command))
        for configuration in self._history:
            self._admission.learn(configuration)
        self._use()

    def installed(self, snapshot: Configuration | None) -> None:
        """The log begins anew behind a leader's snapshot."""
        self._history = [snapshot or self._founders]
        self._admission.learn(self._history[0])
        self._use()

    def appended(self, index: int, command: bytes) -> None:
        """The log has an entry that names the members: from now on they are."""
        configuration = parse_members(index, command)
        self._history.append(configuration)
        self._admission.learn(configuration)
        self._use()
        for peer in sorted(self._replica.connected):
            self._replica.send(peer, Members(configuration))

    def cut(self, last_index: int) -> None:
        """The log has lost what was behind this entry."""
        if self._history[-1].index <= last_index:
            return
        while self._history[-1].index > last_index:
            self._history.pop()
        self._use()

    def committed(self, index: int) -> None:
        """An entry that names the members is committed: what was before it will not come back."""
        history = self._history
        while len(history) > 1 and history[1].index <= index:
            del history[0]
        self._use()
        replica = self._replica
        if history[-1].index == index and replica.config.node not in history[-1].names:
            # The others refuse this node from now on, and say so when it asks again. Its callers have to go on with another one.
            replica.raft.leader_node = None
            self._admission.to_disconnect |= replica.connected
        elif not replica.raft.is_leader:
            # A leader goes on to send the log to a node that was removed, until that has this entry and leaves.
            self._admission.to_disconnect |= replica.connected - self.contacts.keys()

    # What others say.

    def meets(self, peer: str) -> None:
        """A peer comes whom the gate has let in: it belongs, or did a moment ago."""
        if peer not in self._replica.peers:
            self._replica.know([peer])
            self._use()

    def peer_connected(self, peer: str) -> None:
        """Tell it who belongs: it may have been away while everybody whom it knows was replaced."""
        newest = self._newest
        if newest.index > 0:
            self._replica.send(peer, Members(newest))

    def told(self, configuration: Configuration) -> None:
        """What a peer has. It is good for finding others; whose vote counts is a matter of the own log."""
        if configuration.index > self._newest.index:
            self._told = configuration
            self._admission.learn(configuration)
            self._use()

    def moved(self, member: Member, epoch: int) -> None:
        """cluster.yml says since this epoch that the node is there."""
        known = self._places.get(member.name)
        self._places[member.name] = replace(
            member, http=member.http or (known.http if known else "")
        )
        self._epoch = max(self._epoch, epoch)
        self._use()

    # Changes, on the leader.

    def on_request(self, peer: str, request: ChangeRequest) -> None:
        """An operator has asked another node."""
        try:
            self.change(adds=request.adds, member=request.member)
        except AdminRefused as refused:
            answer = ChangeAnswer(request.number, refused.code, str(refused))
        else:
            answer = ChangeAnswer(request.number, "", "")
        self._replica.send(peer, answer)

    def change(self, *, adds: bool, member: Member) -> None:
        """Append the entry that adds or removes a member; nothing, if it stands there already. Raises `AdminRefused`."""
        if not self._replica.raft.is_leader:
            raise AdminRefused("no_leader", "this node does not lead any more; ask again")
        present = self._history[-1].member(member.name)
        if adds and present is not None:
            if (member.raft, member.http) != (present.raft, present.http):
                where = f"{present.raft[0]}:{present.raft[1]}"
                raise AdminRefused("conflict", f"{member.name} is a member already, at {where}")
            return
        if not adds and present is None:
            names = ", ".join(sorted(self._history[-1].names))
            raise AdminRefused("conflict", f"{member.name} is no member; the members are {names}")
        if (why_not := self._why_not_now()) is not None:
            raise AdminRefused("conflict", f"{why_not}; ask again in a moment")
        if adds:
            self._check_addition(member)
            self._append(self._written().with_learner(member))
        else:
            self._check_removal(member.name)
            self._append(self._written().without(member.name))

    def advance(self) -> None:
        """After each tick: a leader sees to the node that learns."""
        replica, raft = self._replica, self._replica.raft
        learner = self._history[-1].learner
        if learner is None or not raft.is_leader:
            return
        name = learner.name
        if name not in replica.connected:
            directory = None if self._book is None else self._book.newcomers.get(name)
            if directory is not None and self._why_not_now() is None:
                self._admission.propose(name, directory)
            return
        match = raft.match_index[replica.peers[name]]
        known = None if self._book is None else self._book.known.get(name)
        attempt = raft.term, name, 0 if known is None else known.admission
        current = self._round
        is_new = current is None or (current.term, current.learner, current.admission) != attempt
        if (current and not is_new and match < current.goal) or self._why_not_now() is not None:
            return
        now, last = replica.clock(), shield.last_index(replica.journal)
        if current is None or is_new:
            # One entry at least that it gets after its admission was committed: with it, it has that on its disk, and may vote.
            self._round = _Round(*attempt, replica.append(ENTRY_NO_OP), now)
        elif now - current.since > replica.config.election_s[0] and match < last:
            self._round = _Round(*attempt, last, now)
        elif is_majority(self._there(), self._history[-1].voters | {name}):
            self._round = None
            self._append(self._written().with_vote(name))

    # Whether it is safe.

    def _why_not_now(self) -> str | None:
        """What speaks against any change, by this leader, at this moment."""
        replica, raft = self._replica, self._replica.raft
        log = replica.journal
        if self._transfer.is_under_way:
            return "the leadership is being transferred"
        commit = raft.commit_index
        if commit < log[0][1] or shield.term_at(log, commit) != raft.term:
            return "the leader was elected a moment ago"
        if self._history[-1].index > commit:
            return "another change is under way"
        uncommitted = range(commit + 1 - log[0][1], len(log))
        if any(log[position][0][:1] == ENTRY_ADMIT for position in uncommitted):
            return "a data directory is being replaced"
        return None

    def _check_addition(self, member: Member) -> None:
        configuration = self._history[-1]
        if configuration.learner is not None:
            raise AdminRefused(
                "conflict",
                f"{configuration.learner.name} is still on its way to a vote; one node joins at a time. Wait for it, or remove it",
            )
        if len(configuration.members) >= MEMBERS_MAX:
            raise AdminRefused("conflict", f"a cluster has {MEMBERS_MAX} nodes at the most")
        for other in self.members:
            if member.raft == other.raft or (member.http and member.http == other.http):
                raise AdminRefused("conflict", f"{other.name} is at that address")

    def _check_removal(self, name: str) -> None:
        replica, voters = self._replica, self._history[-1].voters
        if name not in voters:
            return
        if name == replica.config.node:
            raise AdminRefused("conflict", f"{name} leads; another node has to lead first")
        if not is_majority(self._there(), voters - {name}):
            there = ", ".join(sorted(voters & set(self._there()) - {name}))
            raise AdminRefused(
                "conflict",
                f"without {name} the cluster could decide nothing: of the {len(voters) - 1} other voters only {there} "
                "can be reached. Bring one back first",
            )

    def _there(self) -> list[str]:
        """This node, and whoever has answered it within an election time."""
        replica = self._replica
        heard = replica.heard_since(replica.clock() - replica.config.election_s[0])
        return [replica.config.node, *(name for name in heard if name in replica.connected)]

    # Inside.

    @property
    def _newest(self) -> Configuration:
        """In the own log, or told."""
        newest = self._history[-1]
        return self._told if self._told and self._told.index > newest.index else newest

    def _located(self, configuration: Configuration) -> tuple[Member, ...]:
        return located(configuration, self._places, self._epoch)

    def _written(self) -> Configuration:
        """The present configuration with all that this leader knows of its members, as the next entry has it."""
        members = self.members
        if self._book is not None:
            known = self._book.known
            members = tuple(
                [
                    replace(m, directory=known[m.name].directory, admission=known[m.name].admission)
                    if m.name in known
                    else m
                    for m in members
                ]
            )
        return replace(self._history[-1], members=members)

    def _append(self, members: tuple[Member, ...]) -> None:
        command = members_command(members, self._epoch)
        self.appended(self._replica.append(command), command)

    def _use(self) -> None:
        """The newest configuration of the log says who votes; all that may still count say who may come."""
        replica, configuration = self._replica, self._history[-1]
        node = replica.config.node
        replica.configuration = configuration
        replica.electorate = Electorate(node, configuration.voters)
        members = self._located(configuration)
        if members != self.members:
            self.members = members
        contacts: dict[str, Member] = {}
        for each in (*self._history, self._newest):
            contacts |= {member.name: member for member in self._located(each)}
        if self._book is not None:
            self._book.voters = configuration.voters
            self._book.members = frozenset(contacts)
        contacts.pop(node, None)
        if contacts != self.contacts:
            self.contacts = contacts
        replica.know(contacts)
        voters = {replica.peers[name] for name in replica.electorate.others}
        replica.raft.reconfigure(voters, set(replica.peers.values()) - voters)
