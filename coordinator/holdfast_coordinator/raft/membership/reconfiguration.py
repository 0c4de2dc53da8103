"""Online membership changes, one node at a time (Raft thesis, 4.1 to 4.3).

Adding a node takes three steps, each a log entry: the node becomes a learner, the leader admits its empty data
directory (`new_directories`), and the node is promoted once it has caught up. Removing a node takes one entry.

* A configuration takes effect on each node when its entry is appended, and is reverted if the entry is truncated.
* A change waits until the previous one is committed. An admit entry counts as a change.
* A learner is promoted only after it has caught up. A promotion or removal must leave a reachable quorum.
* A leader does not remove itself; it transfers leadership first.

A leader appends a change only after committing an entry of its own term. Otherwise:

    time 0  n1 (term 1) adds n5 to n1..n4 in its own log only, and is partitioned; its quorum is three of five
    time 1  n2 (term 2) is elected by n2, n3 and n4, and commits the removal of n1 with n3: two of three
    time 2  n1 (term 3) is elected by n1, n4 and n5, none of which has the entry that n2 committed

With an entry of term 2 committed first, either n4 has that entry and refuses n1, or n1 has it and has dropped its
change.

A node receives the entry that removes it only after the commit (`Replica.is_entry_withheld`). Otherwise:

    time 0  n1 removes n2 from n1..n4, and dies when only n2 has the entry
    time 1  n3 and n4 need a third vote; n2 refuses because its log is newer, and cannot lead itself
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from holdfast_coordinator.raft.core import message_filter, messages
from holdfast_coordinator.raft.errors import AdminRefused
from holdfast_coordinator.raft.membership.configuration import (
    MEMBERS_MAX,
    Configuration,
    Member,
    VoterSet,
    initial_configuration,
    is_majority,
    resolve_member_addresses,
)

if TYPE_CHECKING:
    from collections.abc import Iterable

    from holdfast_coordinator.raft.core.leadership_transfer import LeadershipTransfer
    from holdfast_coordinator.raft.core.replica import Replica
    from holdfast_coordinator.raft.membership.new_directories import NewDirectories
    from holdfast_coordinator.raft.membership.peers import PeerRegistry


@dataclass(frozen=True, slots=True)
class _CatchUpRound:
    """One round of a learner's catch-up: the log index to reach (`goal`) and the start time (`since`).

    The learner has caught up when a round takes at most one election timeout (Raft thesis, 4.2.1).
    """

    term: int
    learner: str
    admit_index: int
    goal: int
    since: float

    def belongs_to(self, term: int, learner: str, admit_index: int) -> bool:
        """Return whether this round began in `term`, for this learner and this admit entry."""
        return self.term == term and self.learner == learner and self.admit_index == admit_index


class Membership:
    """Component that tracks the cluster's members from the log and, on the leader, changes them.

    Without a peer registry, every data directory is accepted.
    """

    def __init__(
        self,
        replica: Replica,
        new_directories: NewDirectories,
        transfer: LeadershipTransfer,
        registry: PeerRegistry | None,
    ) -> None:
        self._replica = replica
        self._new_directories = new_directories
        self._transfer = transfer
        self._registry = registry
        names = (
            [replica.config.node, *replica.config.peers] if registry is None else registry.founders
        )
        self._founders = initial_configuration(names)
        self._configured_addresses = {member.name: member for member in replica.config.places}
        self._epoch = replica.config.epoch
        self._history = [self._founders]
        """The last membership known to be committed, followed by the uncommitted ones."""
        self._peer_configuration: Configuration | None = None
        """A membership reported by a peer that is newer than any in the local log."""
        self._catch_up_round: _CatchUpRound | None = None
        self.members: tuple[Member, ...] = ()
        """The members with their current addresses; replaced by a new object on every change."""
        self.contacts: dict[str, Member] = {}
        """The peers that this node may connect to; replaced by a new object on every change."""

    # Updates from the log.

    def load_from_log(
        self, snapshot: Configuration | None, entries: Iterable[tuple[bytes, int, int]]
    ) -> None:
        """Load the membership from the snapshot and the log entries, at startup and after a repair."""
        self._history = [snapshot or self._founders]
        for command, index, _ in entries:
            if command[:1] == messages.ENTRY_MEMBERS and index > self._history[-1].index:
                self._history.append(messages.decode_members_entry(index, command))
        for configuration in self._history:
            self._new_directories.record_member_directories(configuration)
        self._update_voters_and_allowed_peers()

    def on_snapshot_installed(self, snapshot: Configuration | None) -> None:
        """Reset the membership to that of a snapshot installed from the leader."""
        self._history = [snapshot or self._founders]
        self._new_directories.record_member_directories(self._history[0])
        self._update_voters_and_allowed_peers()

    def on_entry_appended(self, index: int, command: bytes) -> None:
        """Activate a newly appended membership entry, and announce it to the connected peers."""
        configuration = messages.decode_members_entry(index, command)
        self._history.append(configuration)
        self._new_directories.record_member_directories(configuration)
        self._update_voters_and_allowed_peers()
        for peer in sorted(self._replica.connected):
            self._replica.send(peer, messages.MembershipNotice(configuration))

    def on_log_truncated(self, last_index: int) -> None:
        """Revert the membership changes whose entries were truncated after `last_index`."""
        if self._history[-1].index <= last_index:
            return
        while self._history[-1].index > last_index:
            self._history.pop()
        self._update_voters_and_allowed_peers()

    def on_entry_committed(self, index: int) -> None:
        """Drop the memberships that a committed entry supersedes, and disconnect removed nodes."""
        history = self._history
        while len(history) > 1 and history[1].index <= index:
            del history[0]
        self._update_voters_and_allowed_peers()
        replica = self._replica
        if history[-1].index == index and replica.config.node not in history[-1].names:
            # This node was removed. Its peers now refuse it, and its clients must fail over to another node.
            replica.raft.leader_node = None
            self._new_directories.to_disconnect |= replica.connected
        elif not replica.raft.is_leader:
            # Only the leader stays connected to a removed node, until that node has this entry and disconnects.
            self._new_directories.to_disconnect |= replica.connected - self.contacts.keys()

    # Updates from peers and cluster.yml.

    def register_peer(self, peer: str) -> None:
        """Register a peer that passed the handshake, if pysyncobj does not know it yet."""
        if peer not in self._replica.peers:
            self._replica.register_peers([peer])
            self._update_voters_and_allowed_peers()

    def on_peer_connected(self, peer: str) -> None:
        """Send the latest membership to a peer, which may have been offline while all nodes it knew were replaced."""
        newest = self._newest_local_or_peer_configuration
        if newest.index > 0:
            self._replica.send(peer, messages.MembershipNotice(newest))

    def on_membership_notice(self, configuration: Configuration) -> None:
        """Use a peer's newer membership for addresses and directory ids, but not to decide who votes."""
        if configuration.index > self._newest_local_or_peer_configuration.index:
            self._peer_configuration = configuration
            self._new_directories.record_member_directories(configuration)
            self._update_voters_and_allowed_peers()

    def update_member_address(self, member: Member, epoch: int) -> None:
        """Update a member's addresses from revision `epoch` of cluster.yml."""
        known = self._configured_addresses.get(member.name)
        self._configured_addresses[member.name] = replace(
            member, http=member.http or (known.http if known else "")
        )
        self._epoch = max(self._epoch, epoch)
        self._update_voters_and_allowed_peers()

    # Changes, on the leader.

    def on_member_change_request(self, peer: str, request: messages.MemberChangeRequest) -> None:
        """Execute a membership change that another node forwarded, and send the response."""
        try:
            self.propose_change(adds=request.adds, member=request.member)
        except AdminRefused as refused:
            response = messages.MemberChangeResponse(request.number, refused.code, str(refused))
        else:
            response = messages.MemberChangeResponse(request.number, "", "")
        self._replica.send(peer, response)

    def propose_change(self, *, adds: bool, member: Member) -> None:
        """Append a log entry that adds a learner or removes a member.

        Adding an existing member at the same address does nothing.

        Raises:
            AdminRefused: This node is not the leader, or the change is invalid or unsafe now.
        """
        if not self._replica.raft.is_leader:
            raise AdminRefused("no_leader", "leadership lost; retry")
        present = self._history[-1].member(member.name)
        if adds and present is not None:
            if (member.raft, member.http) != (present.raft, present.http):
                where = f"{present.raft[0]}:{present.raft[1]}"
                raise AdminRefused("conflict", f"{member.name} is a member already, at {where}")
            return
        if not adds and present is None:
            names = ", ".join(sorted(self._history[-1].names))
            raise AdminRefused(
                "conflict", f"{member.name} is not a member; the members are {names}"
            )
        if (why_not := self._find_change_blocker()) is not None:
            raise AdminRefused("conflict", f"{why_not}; retry shortly")
        if adds:
            self._check_addition(member)
            self._append_members_entry(self._next_configuration().with_learner(member))
        else:
            self._check_removal(member.name)
            self._append_members_entry(self._next_configuration().without_member(member.name))

    def promote_learner_if_ready(self) -> None:
        """Admit the learner's data directory, track its catch-up, and promote it when it is ready."""
        learner = self._history[-1].learner
        if learner is None or not self._replica.raft.is_leader:
            return
        name = learner.name
        if name not in self._replica.connected:
            self._admit_directory_of_learner(name)
            return
        has_caught_up = self._advance_catch_up(name)
        if has_caught_up and is_majority(
            self._reachable_nodes(), self._history[-1].voters | {name}
        ):
            self._catch_up_round = None
            self._append_members_entry(self._next_configuration().with_promoted_learner(name))

    def _admit_directory_of_learner(self, name: str) -> None:
        """Propose to admit the data directory that the learner has presented, if any, unless a change is blocked."""
        if self._registry is None:
            return
        directory = self._registry.newcomers.get(name)
        if directory is not None and self._find_change_blocker() is None:
            self._new_directories.propose_admit_entry(name, directory)

    def _advance_catch_up(self, name: str) -> bool:
        """Start the learner's next catch-up round if one is due. Return whether it has caught up and no change is blocked."""
        replica = self._replica
        term = replica.raft.term
        match_index = replica.raft.match_index[replica.peers[name]]
        admit_index = self._find_admit_index(name)
        current = self._catch_up_round
        if current is not None and not current.belongs_to(term, name, admit_index):
            current = None
        is_round_running = current is not None and match_index < current.goal
        if is_round_running or self._find_change_blocker() is not None:
            return False
        now = replica.clock()
        if current is None:
            # The learner must acknowledge one entry sent after its admit entry committed, so that it may vote once promoted.
            goal = replica.append_internal_entry(messages.ENTRY_NO_OP)
            self._catch_up_round = _CatchUpRound(term, name, admit_index, goal, now)
            return False
        last_index = message_filter.last_index(replica.journal)
        was_round_slow = now - current.since > replica.config.election_s[0]
        if was_round_slow and match_index < last_index:
            self._catch_up_round = _CatchUpRound(term, name, admit_index, last_index, now)
            return False
        return True

    def _find_admit_index(self, name: str) -> int:
        """Return the index of the log entry that admitted a node's data directory, or 0 if there is none."""
        if self._registry is None:
            return 0
        known = self._registry.known.get(name)
        return 0 if known is None else known.admit_index

    # Safety checks.

    def _find_change_blocker(self) -> str | None:
        """Return why this leader cannot change the membership now, or None if it can."""
        replica, raft = self._replica, self._replica.raft
        log = replica.journal
        if self._transfer.is_in_progress:
            return "the leadership is being transferred"
        commit = raft.commit_index
        if commit < log[0][1] or message_filter.term_at(log, commit) != raft.term:
            return "the new leader has not committed an entry yet"
        if self._history[-1].index > commit:
            return "another membership change is in progress"
        uncommitted = range(commit + 1 - log[0][1], len(log))
        if any(log[position][0][:1] == messages.ENTRY_ADMIT for position in uncommitted):
            return "a data directory is being replaced"
        return None

    def _check_addition(self, member: Member) -> None:
        configuration = self._history[-1]
        if configuration.learner is not None:
            raise AdminRefused(
                "conflict",
                f"{configuration.learner.name} is still a learner, and only one node joins at a time; "
                "wait for its promotion, or remove it",
            )
        if len(configuration.members) >= MEMBERS_MAX:
            raise AdminRefused(
                "conflict", f"a cluster can have at most {MEMBERS_MAX} nodes; remove one first"
            )
        for other in self.members:
            if member.raft == other.raft or (member.http and member.http == other.http):
                raise AdminRefused(
                    "conflict", f"member {other.name} already uses that address; choose another"
                )

    def _check_removal(self, name: str) -> None:
        replica, voters = self._replica, self._history[-1].voters
        if name not in voters:
            return
        if name == replica.config.node:
            raise AdminRefused(
                "conflict", f"cannot remove the leader {name}; transfer leadership first"
            )
        if not is_majority(self._reachable_nodes(), voters - {name}):
            reachable = ", ".join(sorted(voters & set(self._reachable_nodes()) - {name}))
            raise AdminRefused(
                "conflict",
                f"removing {name} would leave no quorum: of the {len(voters) - 1} other voters only {reachable} "
                "can be reached. Bring another voter online first",
            )

    def _reachable_nodes(self) -> list[str]:
        """Return this node and the connected peers that responded within the minimum election timeout."""
        replica = self._replica
        heard = replica.peers_responding_since(replica.clock() - replica.config.election_s[0])
        return [replica.config.node, *(name for name in heard if name in replica.connected)]

    # Helpers.

    @property
    def _newest_local_or_peer_configuration(self) -> Configuration:
        """The newest membership known from the local log or from a peer."""
        newest = self._history[-1]
        return (
            self._peer_configuration
            if self._peer_configuration and self._peer_configuration.index > newest.index
            else newest
        )

    def _resolve_addresses(self, configuration: Configuration) -> tuple[Member, ...]:
        return resolve_member_addresses(configuration, self._configured_addresses, self._epoch)

    def _next_configuration(self) -> Configuration:
        """Return the current membership with up-to-date addresses and directory ids, as the basis of the next entry."""
        members = self.members
        if self._registry is not None:
            known = self._registry.known
            members = tuple(
                [
                    replace(
                        m, directory=known[m.name].directory, admit_index=known[m.name].admit_index
                    )
                    if m.name in known
                    else m
                    for m in members
                ]
            )
        return replace(self._history[-1], members=members)

    def _append_members_entry(self, members: tuple[Member, ...]) -> None:
        command = messages.encode_members_entry(members, self._epoch)
        self.on_entry_appended(self._replica.append_internal_entry(command), command)

    def _update_voters_and_allowed_peers(self) -> None:
        """Take the voters from the latest membership, and the allowed peers from every membership that may still apply."""
        replica, configuration = self._replica, self._history[-1]
        node = replica.config.node
        replica.configuration = configuration
        replica.voter_set = VoterSet(node, configuration.voters)
        members = self._resolve_addresses(configuration)
        if members != self.members:
            self.members = members
        # A node that has lost the membership talks to every node that it knows of, and learns the rest from their notices.
        is_lost = replica.damage is not None and not replica.damage.knows_members
        contacts = dict(self._configured_addresses) if is_lost else {}
        for each in (*self._history, self._newest_local_or_peer_configuration):
            contacts |= {member.name: member for member in self._resolve_addresses(each)}
        if self._registry is not None:
            self._registry.voters = configuration.voters
            self._registry.members = frozenset(contacts).union(
                self._registry.known if is_lost else ()
            )
        contacts.pop(node, None)
        if contacts != self.contacts:
            self.contacts = contacts
        replica.register_peers(contacts)
        voters = {replica.peers[name] for name in replica.voter_set.other_voters}
        replica.raft.set_voters_and_learners(voters, set(replica.peers.values()) - voters)
