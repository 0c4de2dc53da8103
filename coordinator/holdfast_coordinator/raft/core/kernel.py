"""The Raft kernel: pysyncobj and Holdfast's safety checks, without sockets, files or a clock of its own.

The caller drives the kernel from one thread, in this order: `receive` the messages that arrived, `tick`,
`sync_and_send`, then wait for a message, for the end of a journal write or for `next_deadline`. The kernel goes on working while a
write is in flight. Its own copy of an entry counts, and its votes and acknowledgements leave, only once they are durable (D5).

Messages reach pysyncobj only through `receive` and leave only through `sync_and_send`. An `EngineFailure` is final: the
caller must stop the node.

The kernel's components share one `Replica`:

    election             pre-votes, votes, the leader lease check, election timing
    timeouts             backing off while disks or the network are slow
    write_pipeline       writing the journal, and the messages that wait for it
    sync_history         judging this node's disk
    leadership_transfer  handing leadership to another node
    slow_leader          handing leadership to a node with a faster disk
    replication          the leader's side: proposals, appends, acknowledgements, snapshot offers
    confirmation         confirming a leader's reads with a quorum
    follower             the follower's side: appends and acknowledgements
    install_snapshot     replacing the local log with a leader's snapshot
    repair               replacing a damaged snapshot with the leader's, or resuming from the node's own files
    apply                passing committed entries to the state machine (the host)
    new_directories      replaced data directories
    reconfiguration      adding, promoting and removing members
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from holdfast.protocol.cluster.node_report import TimingStatus
from holdfast_coordinator.raft.core import message_filter, messages, pysyncobj_adapter, sync_history
from holdfast_coordinator.raft.core.apply import EntryApplier
from holdfast_coordinator.raft.core.confirmation import ReadConfirmation
from holdfast_coordinator.raft.core.election import Election
from holdfast_coordinator.raft.core.follower import Follower
from holdfast_coordinator.raft.core.leadership_transfer import LeadershipTransfer
from holdfast_coordinator.raft.core.replica import KernelConfig, KernelStats, Replica
from holdfast_coordinator.raft.core.replication import Replication
from holdfast_coordinator.raft.core.slow_leader import SlowLeaderTransfer
from holdfast_coordinator.raft.core.timeouts import AdaptiveTimeouts
from holdfast_coordinator.raft.core.write_pipeline import WritePipeline
from holdfast_coordinator.raft.errors import AttachmentsDamaged, EngineFailure, SnapshotError
from holdfast_coordinator.raft.membership.new_directories import NewDirectories
from holdfast_coordinator.raft.membership.reconfiguration import Membership
from holdfast_coordinator.raft.ports import RepairableHost
from holdfast_coordinator.raft.snapshot import members_file
from holdfast_coordinator.raft.snapshot.install_snapshot import SnapshotInstaller, begin_restore
from holdfast_coordinator.raft.snapshot.repair import StoreRepair
from holdfast_coordinator.raft.snapshot.snapshots import file_name
from holdfast_coordinator.raft.storage import recovery

if TYPE_CHECKING:
    import random
    from collections.abc import Callable, Mapping, Sequence

    from holdfast_coordinator.raft.membership.configuration import Configuration, Member
    from holdfast_coordinator.raft.membership.peers import PeerRegistry
    from holdfast_coordinator.raft.ports import Host
    from holdfast_coordinator.raft.snapshot.snapshots import SnapshotStore
    from holdfast_coordinator.raft.storage.writer import JournalWrite

__all__ = ["Kernel", "KernelConfig", "KernelStats"]

PAUSED_HANDOVER_SECONDS = 5.0
"""The interval between leadership transfers by a leader that its snapshot backlog has paused. Each transfer blocks proposals."""


class Kernel:
    """One Raft node, driven entirely by its caller's messages, ticks and clock.

    `clock` returns seconds and must keep running during suspend (D30). A journal with a writer must use the same clock.
    """

    def __init__(
        self,
        config: KernelConfig,
        journal: Any,
        host: Host,
        *,
        clock: Callable[[], float],
        rng: random.Random,
        snapshots: SnapshotStore | None = None,
        registry: PeerRegistry | None = None,
    ) -> None:
        self._clock = clock
        self._journal = journal
        self._snapshots = snapshots
        self._is_tick_due = True
        """Whether anything other than an append that a follower must acknowledge has arrived since the last tick."""
        self._announced_leader: tuple[str | None, int] = (None, -1)
        """The leader name and term last reported to the host."""
        self._replica = replica = Replica(config, journal, host, clock=clock, rng=rng)
        self._new_directories = NewDirectories(replica, registry)
        self._syncs = sync_history.SyncHistory(clock)
        self._timeouts = AdaptiveTimeouts(replica, self._syncs)
        self._transfer = LeadershipTransfer(replica, self._timeouts)
        self._slow_leader = SlowLeaderTransfer(replica, self._syncs, self._transfer)
        self._writes = WritePipeline(replica, self._syncs, self._timeouts, self._on_written)
        self._is_apply_deferred = False
        self._counted_index = 0
        """The journal's durable index in pysyncobj's last tick."""
        self._paused_handover_at = 0.0
        self._membership = Membership(replica, self._new_directories, self._transfer, registry)
        self._election = Election(
            replica, self._new_directories, self._timeouts, self._notify_host_of_leader_change
        )
        self._reads = ReadConfirmation(replica)
        self._replication = Replication(
            replica, self._new_directories, self._transfer, snapshots, self._reads
        )
        self._follower = Follower(replica, self._election, self._new_directories, self._membership)
        self._repair = StoreRepair(replica, self._transfer, self._membership, snapshots)
        self._installer = SnapshotInstaller(
            replica, self._election, self._membership, self._repair, snapshots
        )
        self._applier = EntryApplier(
            replica, self._new_directories, self._membership, self._replication
        )
        self._library_ticks_at = 0.0
        """Time after which a follower no longer skips pysyncobj's tick."""
        self._quorum_check_update_at = 0.0
        """Time after which a leader recomputes the timeout of its quorum check."""
        self.stats = replica.stats
        self.to_disconnect = self._new_directories.to_disconnect
        """Removed or replaced peers whose connections the caller must close."""
        self.change_responses: dict[int, messages.MemberChangeResponse | None] = {}
        """The leader's responses to forwarded membership changes, by request number; None while pending."""
        index, members, damaged = (0, None, None) if snapshots is None else self._restore(snapshots)
        self._raft = self._open_raft()
        self._raft.advance_to_snapshot(index)
        if damaged is not None:
            knows_members = damaged.payload is not None
            self._repair.begin(
                damaged.reason, after_index=damaged.index, knows_members=knows_members
            )
            self._election.postpone_election()
        self._membership.load_from_log(members, journal[:])
        for command, index, _ in journal[:] if registry is not None else ():
            if command[:1] == messages.ENTRY_ADMIT:
                self._new_directories.on_entry_appended(index, command)

    def _restore(
        self, store: SnapshotStore
    ) -> tuple[int, Configuration | None, recovery.DamagedSnapshot | None]:
        """Load the stored snapshot into the state machine. Return the snapshot's log index, its membership, and any damage."""
        journal, host = self._journal, self._replica.host
        restored = None
        try:
            if (restored := recovery.recover_from_snapshot(journal, store)) is None:
                return 0, None, None
            directory = store.attachments_path(file_name(restored.info.index))
            members, steps = begin_restore(host, restored.info, restored.payload, directory)
            for _ in steps:
                pass  # no peer is connected yet, so there is no need to pause
        except SnapshotError as error:
            if restored is not None and isinstance(error, AttachmentsDamaged):
                damaged = recovery.DamagedSnapshot(
                    restored.info.index, str(error), restored.payload
                )
            elif (found := recovery.find_repairable_damage(journal, store)) is not None:
                damaged = found
            else:
                raise
            if not isinstance(host, RepairableHost):
                raise
            store.remove_temporary_files()
            payload = damaged.payload or members_file.decode(store.read_members_file(), journal)
            members = None if payload is None else members_file.read_members(payload)
            return journal[0][1], members, replace(damaged, payload=payload)
        return restored.info.index, members, None

    def _open_raft(self) -> pysyncobj_adapter.Raft:
        replica, config = self._replica, self._replica.config
        replica.raft, replica.port, replica.peers = pysyncobj_adapter.open_raft(
            pysyncobj_adapter.KernelCallbacks(
                send=self._queue_pysyncobj_message,
                election_timeout=self._election.random_timeout,
                may_start_election=lambda: self._election.may_start,
                became_leader=self._on_became_leader,
                propose=self._propose_entries_if_leader,
                apply_committed=self._apply_unless_acks_are_queued,
            ),
            node=config.node,
            peers=config.peers,
            journal=self._journal,
            clock=self._clock,
            heartbeat_s=config.heartbeat_s,
            election_s=config.election_s,
            # An entry of this size or more would be sent as pickled chunks (D34).
            append_bytes=2 * config.max_entry_bytes + 64,
        )
        return replica.raft

    # State.

    @property
    def config(self) -> KernelConfig:
        """The settings that this kernel was created with."""
        return self._replica.config

    @property
    def is_leader(self) -> bool:
        """Whether this node believes it is the leader; may be stale for one election timeout."""
        return self._raft.is_leader

    @property
    def leader(self) -> str | None:
        """The leader's name, or None if no leader is known."""
        return self._raft.leader

    @property
    def term(self) -> int:
        """The current Raft term."""
        return self._raft.term

    @property
    def allowed_peers(self) -> Mapping[str, Member]:
        """The peers that this node may connect to; replaced by a new object on every change."""
        return self._membership.contacts

    @property
    def commit_index(self) -> int:
        """The index of the last log entry known to be committed."""
        return self._raft.commit_index

    @property
    def applied_index(self) -> int:
        """The index of the last applied log entry."""
        return self._raft.last_applied

    @property
    def last_index(self) -> int:
        """Index of the last entry in the log."""
        return int(self._journal[-1][1])

    @property
    def match_index(self) -> dict[str, int]:
        """The last log index that each peer acknowledged in this term; empty unless this node is the leader."""
        if not self._raft.is_leader:
            return {}
        matches = self._raft.match_index
        others = self._replica.configuration.names - {self.config.node}
        return {name: matches[self._replica.peers[name]] for name in sorted(others)}

    @property
    def are_all_members_following(self) -> bool:
        """Whether all other members are connected to this node, and none has paused."""
        replica = self._replica
        return (
            self.latest_membership.names - {replica.config.node}
            <= replica.connected - replica.paused
        )

    def has_follower_behind_index(self, index: int) -> bool:
        """Return whether any connected follower still needs log entries before `index`. Paused followers are ignored."""
        connected = self._replica.connected - self._replica.paused
        return any(
            name in connected and match < index - 1 for name, match in self.match_index.items()
        )

    def has_joiner_behind_index(self, index: int) -> bool:
        """Return whether a follower that is receiving or has just installed a snapshot still needs log entries before `index`."""
        is_joining = self._replication.is_joining
        return any(
            match < index - 1 and is_joining(name) for name, match in self.match_index.items()
        )

    @property
    def latest_membership(self) -> Configuration:
        """The latest cluster membership in the log, committed or not."""
        return self._replica.configuration

    @property
    def members(self) -> tuple[Member, ...]:
        """The cluster's members with their current addresses."""
        return self._membership.members

    @property
    def members_index(self) -> int:
        """The log index of the latest membership entry, or 0 for the initial members."""
        return self._replica.configuration.index

    @property
    def has_own_term_commit(self) -> bool:
        """Whether this node is the leader and has committed an entry of its own term."""
        raft = self._raft
        return (
            raft.is_leader and message_filter.term_at(self._journal, raft.commit_index) == raft.term
        )

    @property
    def leader_commit_index(self) -> int | None:
        """The commit index reported by the current leader, or None if it is unknown or may be too low."""
        if self._raft.is_leader:
            return self._raft.commit_index if self.has_own_term_commit else None
        return self._follower.leader_commit_index

    @property
    def bytes_since_snapshot(self) -> int:
        """The total size of the entries applied since the newest snapshot."""
        return self._replica.bytes_since_snapshot

    @bytes_since_snapshot.setter
    def bytes_since_snapshot(self, count: int) -> None:
        self._replica.bytes_since_snapshot = count

    @property
    def damage(self) -> str | None:
        """A description of what is corrupt in this node's snapshot files, or None if the node is healthy."""
        damage = self._replica.damage
        return None if damage is None else damage.reason

    @property
    def repair(self) -> StoreRepair:
        """The component that repairs this node's damaged snapshot, from a peer or from local files that prove intact."""
        return self._repair

    @property
    def is_store_removed(self) -> bool:
        """Whether this node deliberately deleted its outdated RocksDB files to make room for the leader's snapshot."""
        return self._replica.damage is not None and self._replica.damage.is_voluntary

    @property
    def is_waiting_for_copy(self) -> bool:
        """Whether this node needs a snapshot to replace its damaged one, and no peer is sending one."""
        return self._repair.is_waiting

    @property
    def transfer_status(self) -> str | None:
        """A message that gives the progress of this node's snapshot download, or why it cannot start; None without a download."""
        return self._installer.transfer_status

    @property
    def wanted_snapshot_index(self) -> int:
        """The log index that this leader's next snapshot must reach to serve a waiting peer, or 0 if no peer is waiting."""
        return self._replication.wanted_snapshot_index

    @property
    def is_election_due(self) -> bool:
        """Whether the next tick would begin an election."""
        return self._election.is_election_due

    @property
    def is_transferring_leadership(self) -> bool:
        """Whether proposals are paused for a leadership transfer."""
        return self._transfer.is_in_progress

    @property
    def timing(self) -> TimingStatus:
        """The timeouts in force, and whether the disk is slow."""
        timeouts, (shortest, longest) = self._timeouts, self.config.election_s
        factor, quorum_check = timeouts.election_factor, timeouts.quorum_check_seconds
        return TimingStatus(
            election_ms_min=round(shortest * factor * 1000),
            election_ms_max=round(longest * factor * 1000),
            quorum_check_ms=round(quorum_check * 1000),
            backoff_ms=round((quorum_check - longest) * 1000),
            slow_sync_ms=round(self._syncs.slow_disk_seconds * 1000),
            elections_without_leader=timeouts.elections_without_leader,
            slow_disk_transfers=self.stats.slow_disk_transfers,
        )

    # Inputs from the engine.

    def on_peer_connected(self, peer: str) -> None:
        """Register a new connection to a peer; messages on an earlier connection may be lost."""
        self._set_clock_and_mark_tick_due()
        if peer in self._replica.connected:
            self.on_peer_disconnected(peer)
        self._membership.register_peer(peer)
        self._replica.connected.add(peer)
        self._replica.port.mark_connected(peer)
        self._raft.replicate_soon()
        if peer == self.leader:
            self._election.on_leader_connected()
        self._election.repeat_vote_request(peer)
        self._new_directories.on_peer_connected(peer)
        self._membership.on_peer_connected(peer)

    def on_peer_disconnected(self, peer: str) -> None:
        """Register a closed connection, and discard the messages queued for that peer."""
        self._set_clock_and_mark_tick_due()
        replica = self._replica
        replica.connected.discard(peer)
        self._replication.on_peer_disconnected(peer)
        replica.port.mark_disconnected(peer)
        self._follower.on_peer_disconnected(peer)
        self._repair.on_peer_disconnected(peer)
        self._writes.discard_messages(peer)
        if peer == self.leader:
            self._election.on_leader_disconnected()

    def pause_peer(self, peer: str) -> None:
        """Pause replication to a peer whose send buffer is full."""
        if peer in self._replica.connected:
            self._replication.pause_peer(peer)

    def resume_peer(self, peer: str) -> None:
        """Resume replication to a peer whose send buffer has drained."""
        pysyncobj_adapter.set_clock(self._clock)
        if self._replication.resume_peer(peer):
            self._is_tick_due = True

    def receive(self, peer: str, message: messages.Message) -> bool:
        """Handle a validated message from an authenticated peer, and return whether a tick is needed."""
        was_tick_due = self._is_tick_due
        self._set_clock_and_mark_tick_due()
        match message:
            case messages.Append():
                self._follower.on_append(peer, message)
                if (message.entries or message.wants_ack) and not self._raft.is_leader:
                    self._is_tick_due = was_tick_due
            case messages.Ack():
                needs_tick = self._on_ack(peer, message)
                if not needs_tick:
                    return False
            case messages.VoteRequest():
                self._election.on_vote_request(peer, message)
            case messages.Vote():
                self._election.on_vote(peer, message)
            case messages.TermNotice():
                self._replica.adopt_term(peer, message.term)
            case messages.PreVoteRequest():
                self._election.on_pre_vote_request(peer, message)
            case messages.PreVote():
                self._election.on_pre_vote(peer, message)
            case messages.TimeoutNow():
                self._election.on_timeout_now(peer, message)
            case messages.LeadershipTransferRequest():
                if message.term == self.term:
                    self.transfer_leadership()
            case messages.AdmitDirectoryRequest():
                self.propose_new_directory(message.node, message.directory)
            case messages.AdmittedDirectories():
                for name, index, directory in message.admitted:
                    self._new_directories.on_entry_committed(name, index, directory)
            case messages.MembershipNotice():
                self._membership.on_membership_notice(message.configuration)
            case messages.MemberChangeRequest():
                self._membership.on_member_change_request(peer, message)
            case messages.MemberChangeResponse():
                if message.number in self.change_responses:
                    self.change_responses[message.number] = message
            case messages.SnapshotOffer() | messages.SnapshotChunk():
                self._installer.on_snapshot_message(peer, message)
            case messages.SnapshotResponse():
                self._replication.on_snapshot_response(peer, message)
            case messages.RepairRequest():
                self._replication.on_repair_request(peer, message)
        self._notify_host_of_leader_change()
        return True

    def tick(self) -> None:
        """Count a journal write that has ended, and run the election, commit, apply, proposal and replication work that is due.

        A follower that has only received or stored entries, or confirmed a read, since its last tick has no such work, and skips
        it so that its acknowledgement leaves sooner. `sync_and_send` then applies the committed entries.

        Raises:
            EngineFailure: The write has failed. No message that waited for it is sent.
        """
        if self._journal.write_in_flight is not None:
            self._writes.finish_write()
        now, raft = self._clock(), self._raft
        has_messages = self._replica.outbox or self._writes.waiting
        has_only_acks_to_send = has_messages and not (self._is_tick_due or raft.is_leader)
        if has_only_acks_to_send and now < min(self._library_ticks_at, raft.election_deadline):
            return
        self._library_ticks_at = now + self.config.heartbeat_s
        if raft.is_leader and now >= self._quorum_check_update_at:
            self._quorum_check_update_at = now + self.config.heartbeat_s
            raft.set_quorum_check_timeout(self._timeouts.quorum_check_seconds)
        self._set_clock_and_mark_tick_due()
        self._notify_host_of_leader_change()
        self._installer.load_next_part()
        self._election.pre_vote_if_due()
        self._replication.update_commit_notice_due()
        self._counted_index = self._journal.durable_index
        raft.doTick(0)
        self._notify_host_of_leader_change()
        if self._replica.damage is not None:
            self._repair.advance()
        if raft.is_leader:
            self._slow_leader.advance()
        self._transfer.advance()
        self._new_directories.enable_voting_if_caught_up()
        self._membership.promote_learner_if_ready()
        self._is_tick_due = self._installer.is_busy

    def sync_and_send(self, deliver: Callable[[str, Sequence[messages.Message]], None]) -> None:
        """Send the messages that depend on no unfinished write, and start writing the journal's changes.

        Appends leave before the leader's own write starts, so that all disks work in parallel.

        Raises:
            EngineFailure: A write has failed. No message that waited for it is sent.
        """
        has_queued, has_waiting = bool(self._replica.outbox), bool(self._writes.waiting)
        self._send_ready_messages(deliver)
        self._is_apply_deferred = False
        if self._journal.is_changed:
            self._writes.start_write()
            self._send_ready_messages(deliver)
            self._is_apply_deferred = not has_waiting and self._may_apply_after_write()
        has_entries_to_apply = self._raft.commit_index > self._raft.last_applied
        if has_entries_to_apply and (has_queued or has_waiting) and not self._is_apply_deferred:
            self._applier.apply_committed()

    def _may_apply_after_write(self) -> bool:
        """Return whether a follower can leave its committed entries until the short write that it has just started has ended.

        Applying holds the interpreter lock, which the writer needs to reach its sync, and so delays the acknowledgement.
        """
        return (
            bool(self._writes.waiting)
            and not self._replica.host.has_waiting_callers
            and not self._syncs.has_slow_syncs
        )

    def next_deadline(self) -> float | None:
        """Return the clock time at which the next tick is due, or None if only a message can cause work."""
        deadline = self._find_raft_deadline()
        if self._journal.write_in_flight is None:
            return deadline
        return self._writes.hung_at if deadline is None else min(deadline, self._writes.hung_at)

    def _find_raft_deadline(self) -> float | None:
        raft = self._raft
        has_entries_to_apply = raft.commit_index > raft.last_applied and not self._replica.damage
        if (has_entries_to_apply and not self._is_apply_deferred) or self._installer.is_busy:
            return 0.0
        if raft.state == pysyncobj_adapter.LEADER:
            counted = self._counted_index
            if self._journal.durable_index > counted and (
                not raft.voters or max(raft.match_index.values()) > counted
            ):
                return 0.0  # the leader's own copy may complete a quorum
            return min(self._replication.commit_notice_deadline, raft.heartbeat_at)
        if self._replica.connected or raft.leader_node or not self._replica.voter_set.other_voters:
            return raft.election_deadline
        return None

    def run_housekeeping(self) -> None:
        """Run the periodic maintenance of the journal, the timeout logging and the snapshot transfers; call this once a second."""
        self._journal.onOneSecondTimer()
        self._timeouts.log_if_changed()
        self._replication.cancel_stalled_transfers()
        self._installer.run_housekeeping()

    def postpone_election(self) -> None:
        """Postpone the election after an event loop stall, because a heartbeat may still be unread."""
        self._election.postpone_election()
        self._slow_leader.discard_sample()

    def set_paused_nodes(self, names: frozenset[str]) -> None:
        """Mark the nodes `names` as accepting no entries until their snapshots catch up. A paused leader transfers leadership."""
        self._replica.paused, now = names, self._clock()
        if self.config.node in names and self.is_leader and now >= self._paused_handover_at:
            self._paused_handover_at = now + PAUSED_HANDOVER_SECONDS
            self.transfer_leadership()

    def confirm_read(self, on_confirmed: Callable[[], None]) -> bool:
        """Begin to confirm that the host's state is current, as `EnginePort.confirm_read` describes."""
        # A new leader learns what its predecessors have committed only by committing an entry of its own.
        has_all_commits = self.has_own_term_commit and self.applied_index == self.commit_index
        return has_all_commits and self._reads.add_read(on_confirmed)

    def report_damage(self, reason: str) -> None:
        """Suspend the state machine until its damaged snapshot is repaired, or raise `SnapshotError` if repair is unsupported."""
        self._is_tick_due = True
        self._replication.cancel_snapshot_transfers()
        self._repair.begin(reason)

    def propose_new_directory(self, node: str, directory: str) -> bool:
        """Append a log entry that admits a new data directory for `node`; return False if that is not allowed now."""
        self._set_clock_and_mark_tick_due()
        return self._new_directories.propose_admit_entry(node, directory)

    def change_members(self, *, adds: bool, member: Member) -> None:
        """Append a log entry that adds a learner or removes a member, or raise `AdminRefused`."""
        self._set_clock_and_mark_tick_due()
        self._membership.propose_change(adds=adds, member=member)

    def update_member_address(self, member: Member, epoch: int) -> None:
        """Update a member's addresses from revision `epoch` of cluster.yml."""
        self._membership.update_member_address(member, epoch)

    def transfer_leadership(self) -> bool:
        """Start transferring leadership to the most up-to-date voter.

        Proposals pause until the transfer succeeds or times out (D36).

        Returns:
            False if this node is not the leader or no other voter is connected.
        """
        self._set_clock_and_mark_tick_due()
        return self._transfer.begin()

    @property
    def host(self) -> Host:
        """The application that uses the log."""
        return self._replica.host

    def compact_log(self, first_index: int) -> None:
        """Delete the log entries before `first_index`, which a snapshot must cover. The next write stores that.

        Entry `first_index` stays: pysyncobj counts positions from it, and needs the term of the entry before any that
        it sends.
        """
        newest = None if self._snapshots is None else self._snapshots.newest
        if newest is None or first_index > newest.index:
            raise EngineFailure(
                f"cannot compact the log up to entry {first_index}, which no snapshot covers"
            )
        count = first_index - self._journal[0][1]
        if count > 0:
            self._journal.deleteEntriesTo(count)

    def close(self) -> None:
        """Close the open snapshot files; the caller closes the journal."""
        self._replication.cancel_snapshot_transfers()
        self._installer.close()

    # Callbacks from pysyncobj.

    def _propose_entries_if_leader(self) -> None:
        self._notify_host_of_leader_change()
        if self._raft.is_leader:
            self._replication.append_pending_entries()
        else:
            self._replication.commit_notice_deadline = float("inf")

    def _apply_unless_acks_are_queued(self) -> None:
        if self._raft.is_leader or not (self._replica.outbox or self._writes.waiting):
            self._applier.apply_committed()  # otherwise `sync_and_send` applies, after it has sent

    def _on_became_leader(self) -> None:
        self._replication.on_became_leader()
        self._election.on_became_leader()
        self._quorum_check_update_at = 0.0

    def _queue_pysyncobj_message(self, peer: str, message: dict[str, Any]) -> None:
        """Convert an outgoing pysyncobj message to Holdfast's schema and queue it, or drop an unsupported one."""
        match message["type"]:
            case "append_entries" if "entries" in message:
                self._replication.queue_append(peer, message)
            case "next_node_idx":
                self._follower.queue_ack(peer, message)
            case "request_vote":
                self._election.request_vote(peer, message)
            case "response_vote":
                self._replica.send(peer, messages.Vote(message["term"]))
            case "append_entries" if "serialized" in message:
                self._replication.offer_snapshot(peer)
            case _:
                # Pickled chunks and forwarded commands (D15, D34).
                self._replica.count_dropped_message("outgoing")

    # Helpers.

    def _send_ready_messages(
        self, deliver: Callable[[str, Sequence[messages.Message]], None]
    ) -> None:
        # A sole voter leads before its term is on disk.
        if self._journal.is_vote_durable and not self._replication.is_idle:
            _deliver_by_peer(self._replication.drain_queued_appends(), deliver)
            self._replication.resume_paused_peers()
        has_messages = self._replica.outbox or self._writes.waiting
        if has_messages and (ready := self._writes.take_sendable_messages()):
            is_valid = self._follower.is_valid_to_send
            _deliver_by_peer([item for item in ready if is_valid(*item)], deliver)

    def _on_ack(self, peer: str, ack: messages.Ack) -> bool:
        """Handle an acknowledgement, and return whether a tick is needed. A timely one for committed entries needs none."""
        is_accepted = ack.success and ack.term == self._raft.term
        # The newest stamp stands in for the clock; a leader creates one with every heartbeat.
        age = (self._replica.stamp - ack.stamp) / 1_000_000
        is_late = age > self._timeouts.slow_response_seconds
        if is_late:
            self._on_late_ack(peer, ack, age)
        self._replication.on_ack(peer, ack)
        if is_late or not is_accepted:
            return True
        acknowledged_index = ack.next_index - 1
        return acknowledged_index > self._raft.commit_index

    def _on_late_ack(self, peer: str, ack: messages.Ack, age: float) -> None:
        self._timeouts.record_response_time(peer, age)
        self._quorum_check_update_at = 0.0
        if not self._raft.is_leader:
            self._election.resume_leading_if_quorum_responds(peer, ack)

    def _on_written(self, write: JournalWrite, blocked_seconds: float) -> None:
        """Adapt the node's timing to a finished write, if the disk is or was slow."""
        if write.seconds < sync_history.SLOW_SYNC_SECONDS and not self._syncs.has_slow_syncs:
            return
        self._syncs.record(write.sync_seconds)
        if blocked_seconds:
            self._slow_leader.discard_sample()
        if write.seconds > self.config.heartbeat_s:
            self._quorum_check_update_at = 0.0
            self._election.on_long_write(blocked_seconds, write.sync_seconds)

    def _set_clock_and_mark_tick_due(self) -> None:
        pysyncobj_adapter.set_clock(self._clock)
        self._is_tick_due = True

    def _notify_host_of_leader_change(self) -> None:
        """Notify the host if the leader or the term has changed since the last call."""
        name, term = self._raft.leader, self._raft.term
        if (name, term) == self._announced_leader:
            return
        self._announced_leader = (name, term)
        self._replication.cancel_snapshot_transfers()
        self._slow_leader.reset()
        self._reads.reset()
        self._timeouts.on_leader_change(name, term)
        self._replica.host.on_leader_change(name, term)


def _deliver_by_peer(
    queue: Sequence[tuple[str, messages.Message]],
    deliver: Callable[[str, Sequence[messages.Message]], None],
) -> None:
    """Deliver queued messages in order, as one batch per peer."""
    by_peer: dict[str, list[messages.Message]] = {}
    for peer, message in queue:
        by_peer.setdefault(peer, []).append(message)
    for peer, batch in by_peer.items():
        deliver(peer, batch)
