"""One node of the replicated log, without sockets, files or time of its own: pysyncobj, shielded.

Rules:
* What a peer sends reaches pysyncobj only through `receive`, and what pysyncobj sends leaves only
  through `release`, which syncs the journal before anything that promises durability.
* Everything is driven from outside, in one thread: `receive` and `tick` change the state,
  `release` lets the results out, `next_deadline` says when to tick even if nothing arrives.
* Any `EngineFailure` raised here is final: the node has stopped, and its owner must stop too.

The work is done by its parts, each with its own state; they share a `Replica`:

    election             pre-votes, votes, the leader lease check, when to start an election
    leadership_transfer  another node is to lead
    replication          the leader's side: proposals, appends, acknowledgements, snapshots offered
    follower             the follower's side: appends taken, acknowledgements sent
    install_snapshot     a leader's snapshot in the place of the own log
    apply                committed entries, given to the host
    admission            replaced data directories
    membership           who belongs and who votes, and changes of that

Not known here: connections (the driver says which peers are connected), and what an entry means (the host).

The caller's loop is: receive what has arrived; tick; release; wait. The order matters: entries are
appended in `tick`, leave in `release` before the leader's own sync, and the leader counts itself
only in a later `tick`, after that sync (D5).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from holdfast_coordinator.raft.core import message_filter as shield
from holdfast_coordinator.raft.core import pysyncobj_adapter as library
from holdfast_coordinator.raft.core.apply import Applier
from holdfast_coordinator.raft.core.election import Election
from holdfast_coordinator.raft.core.follower import Follower
from holdfast_coordinator.raft.core.leadership_transfer import LeadershipTransfer
from holdfast_coordinator.raft.core.messages import (
    ENTRY_ADMIT,
    Ack,
    Admissions,
    AdmitRequest,
    Append,
    ChangeAnswer,
    ChangeRequest,
    LeadershipTransferRequest,
    Members,
    Message,
    PreVote,
    PreVoteRequest,
    SnapshotAnswer,
    SnapshotChunk,
    SnapshotOffer,
    TermNotice,
    TimeoutNow,
    Vote,
    VoteRequest,
)
from holdfast_coordinator.raft.core.replica import KernelConfig, KernelStats, Replica
from holdfast_coordinator.raft.core.replication import Replication
from holdfast_coordinator.raft.errors import EngineFailure
from holdfast_coordinator.raft.membership.admission import Admission
from holdfast_coordinator.raft.membership.configuration import unwrap
from holdfast_coordinator.raft.membership.reconfiguration import Membership
from holdfast_coordinator.raft.snapshot.install_snapshot import SnapshotInstaller, restoring
from holdfast_coordinator.raft.storage import recovery

if TYPE_CHECKING:
    import random
    from collections.abc import Callable, Mapping, Sequence

    from holdfast_coordinator.raft.membership.configuration import Configuration, Member
    from holdfast_coordinator.raft.membership.peers import PeerBook
    from holdfast_coordinator.raft.ports import Host
    from holdfast_coordinator.raft.snapshot.snapshots import SnapshotStore

__all__ = ["Kernel", "KernelConfig", "KernelStats"]


class Kernel:
    """See the module's docstring. `clock` gives seconds and must run on in suspend (D30)."""

    def __init__(
        self,
        config: KernelConfig,
        journal: Any,
        host: Host,
        *,
        clock: Callable[[], float],
        rng: random.Random,
        snapshots: SnapshotStore | None = None,
        book: PeerBook | None = None,
    ) -> None:
        self._clock = clock
        self._journal = journal
        self._snapshots = snapshots
        self._is_tick_due = True
        """Something has happened since the last tick that `release` alone does not deal with."""
        self._announced: tuple[str | None, int] | None = None
        """Leader and term, as the host was told."""
        self._seen: tuple[object, int] = (None, -1)
        """The same, as the library keeps it."""
        self._replica = replica = Replica(config, journal, host, clock=clock, rng=rng)
        self._admission = Admission(replica, book)
        self._transfer = LeadershipTransfer(replica)
        self._membership = Membership(replica, self._admission, self._transfer, book)
        self._election = Election(replica, self._admission, self._announce_leader)
        self._replication = Replication(replica, self._admission, self._transfer, snapshots)
        self._follower = Follower(replica, self._election, self._admission, self._membership)
        self._installer = SnapshotInstaller(replica, self._election, self._membership, snapshots)
        self._applier = Applier(replica, self._admission, self._membership, self._replication)
        self._library_ticks_at = 0.0
        """pysyncobj has a tick of its own then, at the latest."""
        self.stats = replica.stats
        self.to_disconnect = self._admission.to_disconnect
        """Peers whose data directory was replaced, or that do not belong any more: the driver closes their connections."""
        self.answers: dict[int, ChangeAnswer | None] = {}
        """What leaders said of the changes of members that this node asked for, by number; None: nothing yet."""
        restored = None if snapshots is None else recovery.recover(journal, snapshots)
        members = None
        if restored is not None:
            members, state = unwrap(restored.payload)
            for _ in restoring(host, restored.info, state):
                pass  # nobody is waiting yet
        self._raft = self._open_raft()
        if restored is not None:
            self._raft.continue_from(restored.info.index)
        self._membership.begin(members, journal[:])
        for command, index, _ in journal[:] if book is not None else ():
            if command[:1] == ENTRY_ADMIT:
                self._admission.appended(index, command)

    def _open_raft(self) -> library.Raft:
        replica, config = self._replica, self._replica.config
        replica.raft, replica.port, replica.peers = library.open_raft(
            library.Callbacks(
                send=self._library_sends,
                election_timeout=self._election.timeout,
                may_start_election=lambda: self._election.may_start,
                became_leader=self._became_leader,
                propose=self._propose,
                apply_committed=self._applier.apply_committed,
            ),
            node=config.node,
            peers=config.peers,
            journal=self._journal,
            clock=self._clock,
            heartbeat_s=config.heartbeat_s,
            election_s=config.election_s,
            # An entry of this size or more would travel as pickled pieces (D34).
            append_bytes=2 * config.max_entry_bytes + 64,
        )
        return replica.raft

    # What it is.

    @property
    def config(self) -> KernelConfig:
        """As it was given."""
        return self._replica.config

    @property
    def is_leader(self) -> bool:
        """Whether this node leads, as far as it knows; a deposed leader may say so for up to an election time."""
        return self._raft.is_leader

    @property
    def leader(self) -> str | None:
        """The leader of the present term, as far as is known."""
        return self._raft.leader

    @property
    def term(self) -> int:
        """The present term."""
        return self._raft.term

    @property
    def contacts(self) -> Mapping[str, Member]:
        """The peers that this node may connect to; replaced by a new object on every change."""
        return self._membership.contacts

    @property
    def commit_index(self) -> int:
        """The index of the last log entry known to be committed."""
        return self._raft.commit_index

    @property
    def applied_index(self) -> int:
        """Index of the last entry given to the host."""
        return self._raft.last_applied

    @property
    def last_index(self) -> int:
        """Index of the last entry in the log."""
        return int(self._journal[-1][1])

    @property
    def match_index(self) -> dict[str, int]:
        """What each peer has acknowledged in this term. Empty unless this node leads."""
        if not self._raft.is_leader:
            return {}
        matches = self._raft.match_index
        others = self._replica.configuration.names - {self.config.node}
        return {name: matches[self._replica.peers[name]] for name in sorted(others)}

    def is_needed_before(self, index: int) -> bool:
        """Whether a connected peer has not acknowledged all entries before `index`, and this leader sends them to it, now or behind
        a snapshot."""
        connected = self._replica.connected
        return any(
            name in connected and match < index - 1 for name, match in self.match_index.items()
        )

    @property
    def configuration(self) -> Configuration:
        """Who belongs to the cluster and who votes, as the end of the log says it."""
        return self._replica.configuration

    @property
    def members(self) -> tuple[Member, ...]:
        """The same, each where it is now."""
        return self._membership.members

    @property
    def has_own_term_commit(self) -> bool:
        """A leader that knows how far the log is committed: an entry of its own term is."""
        raft = self._raft
        return raft.is_leader and shield.term_at(self._journal, raft.commit_index) == raft.term

    @property
    def leader_commit_index(self) -> int | None:
        """How far the log is committed, as the leader of this term says; None: not heard yet, or what it says may
        be too little (`Follower.leader_commit_index`)."""
        if self._raft.is_leader:
            return self._raft.commit_index if self.has_own_term_commit else None
        return self._follower.leader_commit_index

    @property
    def bytes_since_snapshot(self) -> int:
        """Of the entries applied since the newest snapshot; a reason to take the next one."""
        return self._replica.bytes_since_snapshot

    @bytes_since_snapshot.setter
    def bytes_since_snapshot(self, count: int) -> None:
        self._replica.bytes_since_snapshot = count

    @property
    def is_election_due(self) -> bool:
        """Whether the next tick would begin an election."""
        return self._election.is_due

    @property
    def is_transferring_leadership(self) -> bool:
        """Whether it proposes nothing because another node is to lead."""
        return self._transfer.is_under_way

    # What the driver does with it.

    def peer_connected(self, peer: str) -> None:
        """A new connection; whatever was on an older one may be lost."""
        self._enter()
        if peer in self._replica.connected:
            self.peer_disconnected(peer)
        self._membership.meets(peer)
        self._replica.connected.add(peer)
        self._replica.port.connected(peer)
        self._raft.replicate_soon()
        if peer == self.leader:
            self._election.leader_connected()
        self._admission.peer_connected(peer)
        self._membership.peer_connected(peer)

    def peer_disconnected(self, peer: str) -> None:
        """The connection is gone, and what was queued for it is void."""
        self._enter()
        replica = self._replica
        replica.connected.discard(peer)
        self._replication.peer_disconnected(peer)
        replica.port.disconnected(peer)
        self._follower.peer_disconnected(peer)
        replica.outbox = [item for item in replica.outbox if item[0] != peer]
        if peer == self.leader:
            self._election.leader_disconnected()

    def pause_peer(self, peer: str) -> None:
        """The connection's buffer is full: nothing is replicated to the peer until it has room."""
        if peer in self._replica.connected:
            self._replication.block(peer)

    def resume_peer(self, peer: str) -> None:
        """The connection has room again."""
        library.set_clock(self._clock)
        if self._replication.unblock(peer):
            self._is_tick_due = True

    def receive(self, peer: str, message: Message) -> bool:
        """A checked message of an authenticated peer. False if no tick is needed because of it."""
        was_tick_due = self._is_tick_due
        self._enter()
        match message:
            case Append():
                self._follower.on_append(peer, message)
                if message.entries and not self._raft.is_leader:
                    self._is_tick_due = was_tick_due
            case Ack():
                is_current = message.success and message.term == self._raft.term
                self._replication.on_ack(peer, message)
                if is_current and message.next_index - 1 <= self._raft.commit_index:
                    return False  # a quorum has already acknowledged these entries
            case VoteRequest():
                self._election.on_vote_request(peer, message)
            case Vote():
                self._election.on_vote(peer, message)
            case TermNotice():
                self._replica.adopt_term(peer, message.term)
            case PreVoteRequest():
                self._election.on_pre_vote_request(peer, message)
            case PreVote():
                self._election.on_pre_vote(peer, message)
            case TimeoutNow():
                self._election.on_timeout_now(peer, message)
            case LeadershipTransferRequest():
                if message.term == self.term:
                    self.transfer_leadership()
            case AdmitRequest():
                self.propose_admission(message.node, message.directory)
            case Admissions():
                for name, index, directory in message.admitted:
                    self._admission.committed(name, index, directory)
            case Members():
                self._membership.told(message.configuration)
            case ChangeRequest():
                self._membership.on_request(peer, message)
            case ChangeAnswer():
                if message.number in self.answers:
                    self.answers[message.number] = message
            case SnapshotOffer() | SnapshotChunk():
                self._installer.on_snapshot(peer, message)
            case SnapshotAnswer():
                self._replication.on_snapshot_answer(peer, message)
        self._announce_leader()
        return True

    def tick(self) -> None:
        """Elect, commit, apply, propose, replicate: whatever is due now. If only entries and acknowledgements have come since the
        last tick, a leader does it in few calls (`ordinary`), and a follower has nothing of all that to do: `release` makes its
        entries durable, answers, and applies what is committed."""
        now, raft = self._clock(), self._raft
        has_only_acks_to_send = self._replica.outbox and not (self._is_tick_due or raft.is_leader)
        if has_only_acks_to_send and now < min(self._library_ticks_at, raft.election_deadline):
            return
        self._library_ticks_at = now + self.config.heartbeat_s
        self._enter()
        self._announce_leader()
        self._installer.advance()
        self._election.pre_vote_if_due()
        self._replication.begin_tick()
        raft.doTick(0)
        self._announce_leader()
        self._transfer.advance()
        self._admission.caught_up()
        self._membership.advance()
        self._is_tick_due = self._installer.installation is not None

    def release(self, deliver: Callable[[str, Sequence[Message]], None]) -> None:
        """The durability barrier: entries leave at once, everything that promises something only
        after the journal is on disk. Raises `EngineFailure` if that fails; then nothing leaves."""
        _deliver(self._replication.take_appends(), deliver)
        self._replication.resume_paused()
        self._journal.sync()
        replica = self._replica
        if not replica.outbox:
            return
        waiting, replica.outbox = replica.outbox, []
        _deliver([item for item in waiting if self._follower.may_leave(*item)], deliver)
        if self._raft.commit_index > self._raft.last_applied:
            self._applier.apply_committed()

    def next_deadline(self) -> float | None:
        """When to tick next, on this kernel's clock, at once if that has passed; None if only a
        message can change anything."""
        raft = self._raft
        if raft.commit_index > raft.last_applied or self._installer.installation is not None:
            return 0.0
        if raft.state == library.LEADER:
            if not raft.voters and raft.commit_index < self.last_index:
                return 0.0  # no peer will acknowledge it: the next tick commits what is on disk
            return min(self._replication.tells_commit_by, raft.heartbeat_at)
        if self._replica.connected or raft.leader_node or not self._replica.electorate.others:
            return raft.election_deadline
        return None

    def postpone_election(self) -> None:
        """After a stall of the driver: what the leader sent may still be unread (D25)."""
        self._election.postpone()

    def propose_admission(self, node: str, directory: str) -> bool:
        """A leader appends the entry that gives `node` another data directory (D37). False: this node does
        not lead, or the node is connected with the directory that it has."""
        self._enter()
        return self._admission.propose(node, directory)

    def change_members(self, *, adds: bool, member: Member) -> None:
        """A leader appends the entry that adds a member, which learns first, or removes it. Raises `AdminRefused`."""
        self._enter()
        self._membership.change(adds=adds, member=member)

    def move(self, member: Member, epoch: int) -> None:
        """A node is elsewhere, as cluster.yml says since this epoch."""
        self._membership.moved(member, epoch)

    def transfer_leadership(self) -> bool:
        """Begin to transfer the leadership to the most advanced peer (D36): from now on nothing is proposed; once that peer has
        the whole log it is asked to start an election. False: this node does not lead, or no peer is connected. Continues as
        before if that does not succeed in time."""
        self._enter()
        return self._transfer.begin()

    def cut_log(self, first_index: int) -> None:
        """Forget the entries before `first_index`, which a snapshot covers; durable when this returns.
        That one stays: pysyncobj counts positions from it, and needs the term of the entry before any
        that it sends."""
        newest = None if self._snapshots is None else self._snapshots.newest
        if newest is None or first_index > newest.index:
            raise EngineFailure(
                f"the log was to be cut at entry {first_index}, which no snapshot covers"
            )
        count = first_index - self._journal[0][1]
        if count > 0:
            self._journal.deleteEntriesTo(count)
            self._journal.sync()

    def close(self) -> None:
        """Let go of the files of snapshots; the journal belongs to the caller."""
        self._replication.cancel_snapshots()
        self._installer.close()

    # What the library asks for (see `library.Callbacks`).

    def _propose(self) -> None:
        self._announce_leader()
        if self._raft.is_leader:
            self._replication.propose()
        else:
            self._replication.tells_commit_by = float("inf")

    def _became_leader(self) -> None:
        """Its first entry and its vote are on disk before a later tick counts them."""
        self._replication.became_leader()
        self._journal.sync()

    def _library_sends(self, peer: str, message: dict[str, Any]) -> None:
        """Queue what the library sends, in our own schema; what it must not send is dropped."""
        match message["type"]:
            case "append_entries" if "entries" in message:
                self._replication.send_append(peer, message)
            case "next_node_idx":
                self._follower.acknowledge(peer, message)
            case "request_vote":
                self._election.request_vote(peer, message)
            case "response_vote":
                self._replica.send(peer, Vote(message["term"]))
            case "append_entries" if "serialized" in message:
                self._replication.offer_snapshot(peer)
            case _:
                # Pickled pieces, forwarded commands (D15, D34).
                self._replica.drop("outgoing")

    # Inside.

    def _enter(self) -> None:
        library.set_clock(self._clock)
        self._is_tick_due = True

    def _announce_leader(self) -> None:
        """Tell the host of a new leader or term. Asked many times a round, so that it is never told late."""
        raft = self._raft
        leader, term = raft.leader_node, raft.term
        if leader is self._seen[0] and term == self._seen[1]:
            return
        self._seen = leader, term
        name = raft.leader
        before, self._announced = self._announced, (name, term)
        self._replication.cancel_snapshots()
        if name is not None and (before is None or before[0] != name):
            self.stats.leader_changes += 1
        self._replica.host.on_leader(name, term)


def _deliver(
    queue: Sequence[tuple[str, Message]], deliver: Callable[[str, Sequence[Message]], None]
) -> None:
    """Each peer's messages at once, in order."""
    by_peer: dict[str, list[Message]] = {}
    for peer, message in queue:
        by_peer.setdefault(peer, []).append(message)
    for peer, messages in by_peer.items():
        deliver(peer, messages)
