"""The coordinator node, which carries each operation through the Raft log to the lock table and back.

The path is: caller -> `submit` -> forwarding -> leader's batcher -> log -> every node's table -> response.

A node answers a caller only after applying the operation to its own lock table, never from a peer's message. The one exception is
the leader's fast path in `duplicates`. Only `apply` changes the table, and everything runs on one event loop.

The parts are `load_shedding` and `throttle` (load limits), `submissions` (pending requests), `forwarding` (to the leader),
`batcher` and `batch_delay` (log entries), `applied_table` (applying them), `orphans` (cleanup after disconnected callers),
`diagnostics`, `leader_loss`, `members`, `peer_levels`, `snapshot_turns` and `node_store` (records on disk).
None depends on HTTP or pysyncobj.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Callable, Coroutine, Generator, Mapping, Sequence
from dataclasses import dataclass
from operator import attrgetter
from pathlib import Path
from typing import Any, Final, cast

import structlog

from holdfast._version import __version__
from holdfast.table.containers.steps import Steps
from holdfast.table.formats.codec import EMPTY_ENTRY, decode_entry, peek_format_level
from holdfast.table.formats.layouts import required_level
from holdfast.table.formats.levels import LOWEST_LEVEL, SUPPORTED_LEVELS, FormatLevelRange
from holdfast.table.limits.definitions import Limits
from holdfast.table.machine import Machine
from holdfast.table.operations import Acquire, Barrier, Operation, Origin, RenewSession
from holdfast.table.outcomes import Detached, Passed, Refused, TableOutcome
from holdfast_coordinator.node import peer_levels
from holdfast_coordinator.node.applied_table import STEPS_PER_TURN, LockTableReplica
from holdfast_coordinator.node.batcher import TICK_INTERVAL_MS, LogEntryBatcher, zero_wall_clock
from holdfast_coordinator.node.cleanup_driver import CleanupDriver
from holdfast_coordinator.node.compaction import capture_table
from holdfast_coordinator.node.diagnostics.divergence import ENTRIES_PER_DIGEST, DivergenceCheck
from holdfast_coordinator.node.diagnostics.lag import LAG_MS_MAX, ReplicationLag
from holdfast_coordinator.node.diagnostics.report import NodeReport, ProcessHealth
from holdfast_coordinator.node.duplicates import DuplicateResponder
from holdfast_coordinator.node.forwarding import OperationForwarder, UnreadableMessage
from holdfast_coordinator.node.founding import encode_first_entry
from holdfast_coordinator.node.leader_loss import LeaderLoss
from holdfast_coordinator.node.load_shedding import LoadShedder
from holdfast_coordinator.node.members import MembershipView
from holdfast_coordinator.node.node_store import CHANGES_BEFORE_SNAPSHOT, NodeStore
from holdfast_coordinator.node.orphans import OrphanCleaner
from holdfast_coordinator.node.snapshot_turns import is_turn_of
from holdfast_coordinator.node.submissions import (
    DAMAGED,
    NO_LEADER,
    STORE_REMOVED,
    FutureSubmission,
    SubmissionTracker,
)
from holdfast_coordinator.node.throttle import (
    Throttle,
    is_new_work,
    paused_node_refusal,
)
from holdfast_coordinator.node.types import (
    BELOW_SERVED_LEVEL,
    ClusterStatus,
    MemberAddressSource,
    Submission,
    Unknown,
    overload_refusal,
    removed_node_refusal,
)
from holdfast_coordinator.raft.errors import AttachmentsDamaged, EngineFailure
from holdfast_coordinator.raft.membership.configuration import Member
from holdfast_coordinator.raft.membership.peers import NEW_DIRECTORY, explain_refusal
from holdfast_coordinator.raft.ports import UNFINISHED, AdminPort, EnginePort, PartlyAppliedMarker
from holdfast_coordinator.raft.snapshot.attachments import is_expendable
from holdfast_coordinator.record_store.database import StoreDamaged

log = structlog.get_logger("holdfast.node")

HOUSEKEEPING_LATE_SECONDS_MAX: Final = 5.0
"""How overdue the housekeeping timer may be before it counts as dead.

After a pause the event loop runs an overdue timer immediately, so one that stays overdue was ended by an error.
"""

TIMER_SLACK_SECONDS: Final = 0.002
"""The delay added to a timer, which can fire a millisecond early."""

RESPONSES_BEFORE_YIELD: Final = 128
"""The number of an entry's outcomes delivered without yielding; more than a typical entry has."""


@dataclass(frozen=True, slots=True)
class NodeHooks:
    """The callbacks from a node to the process around it."""

    on_apply_time: Callable[[float], None] | None = None
    """Receives the seconds taken to apply each entry."""
    on_outcomes: Callable[[list[tuple[Origin, TableOutcome]]], None] | None = None
    """Receives all outcomes of each entry, including those without a waiting caller."""
    on_damage: Callable[[], None] | None = None
    """Runs when the record store is found damaged, once the waiting callers have been answered."""
    read_vitals: Callable[[], ProcessHealth] = ProcessHealth


class Node:
    """A cluster member that replicates callers' operations through Raft and applies them to its lock table.

    It implements `NodePort` for the request handlers and `Host` for the Raft engine.

    Args:
        name: This node's name.
        engine_factory: Creates the Raft engine, given this node as its host.
        clock_ns: Returns CLOCK_BOOTTIME in nanoseconds.
        wall_ms: Returns Unix milliseconds, used only for display in the event log.
        limits: The lock table's limits.
        cluster: The cluster's name.
        members: Each node's `(http, raft)` addresses, by name.
        session_ref_key: The key with which session ids are hashed for display.
        addresses: The source of changed addresses for `reload`.
        levels: The log format levels that this node supports.
        steps_per_turn: The number of apply steps per event loop iteration.
        hooks: The callbacks to the process around this node.
        is_foundable: Whether the node refuses requests until it has a cluster, and takes part in `holdfast found` (`founding`).
    """

    # These are read after every entry; `attrgetter` avoids a Python call.
    leader: str | None = cast("Any", property(attrgetter("_forwarding.leader")))
    members_revision: int = cast("Any", property(attrgetter("_members.revision")))
    machine: Machine = cast("Any", property(attrgetter("_table.machine")))
    readable_table: Callable[[], Coroutine[Any, Any, Machine]] = cast(
        "Any", property(attrgetter("_table.readable_table"))
    )
    """A coroutine function that returns the lock table once no entry is partly applied."""
    table_for_diagnostics: Callable[[], Coroutine[Any, Any, Machine]] = cast(
        "Any", property(attrgetter("_table.table_for_diagnostics"))
    )
    is_damaged: bool = cast("Any", property(attrgetter("_table.is_suspended")))

    admin: AdminPort = cast("Any", property(attrgetter("engine.admin")))

    def __init__(
        self,
        name: str,
        engine_factory: Callable[[Node], EnginePort],
        *,
        clock_ns: Callable[[], int],
        wall_ms: Callable[[], int] = zero_wall_clock,
        limits: Limits,
        cluster: str,
        members: Mapping[str, tuple[str, str]],
        session_ref_key: bytes,
        addresses: MemberAddressSource | None = None,
        levels: FormatLevelRange = SUPPORTED_LEVELS,
        steps_per_turn: int = STEPS_PER_TURN,
        hooks: NodeHooks | None = None,
        is_foundable: bool = False,
    ) -> None:
        self.name = name
        self._table = LockTableReplica(
            Machine(limits), self._apply_in_steps, clock_ns, steps_per_turn
        )
        self._awaiting_peers: set[str] = set()
        """The other nodes whose callers are waiting for outcomes of the last applied entry."""
        self._clock_ns = clock_ns
        self._limits = limits
        self._cluster = cluster
        self.set_session_ref_key(session_ref_key)
        self._levels = peer_levels.FormatLevelTracker(name, members, levels, __version__)
        self._members = MembershipView(name, members, addresses, self._levels)
        self._submissions = SubmissionTracker()
        self._shedder = LoadShedder()
        self._throttle = Throttle(name, clock_ns, self._admit_delayed)
        self._reported: dict[str, peer_levels.NodeCondition] = {}
        self._divergence = DivergenceCheck()
        self._housekeeping: asyncio.TimerHandle | None = None
        self.rejected_messages = 0
        self._leader_changes = 0
        self._last_led_term: int | None = None
        """The latest term in which this node has known a leader."""
        self._apply_callbacks: dict[object, Callable[[], None]] = {}
        self.hooks = hooks or NodeHooks()
        self._is_foundable = is_foundable
        self._store = NodeStore(lambda error: self.engine.report_damage(str(error)))
        self.engine = engine = engine_factory(self)
        self._batcher = LogEntryBatcher(
            clock_ns, wall_ms, engine.request_round, self._last_applied_sequence
        )
        self._lag = ReplicationLag(engine)
        self._forwarding = OperationForwarder(
            name, engine, self._submissions, self._batcher, clock_ns
        )
        self._orphans = OrphanCleaner(
            name, engine, self._table, self._forwarding, self._submissions, clock_ns
        )
        self._cleanup = CleanupDriver(engine, self._forwarding, self._throttle)
        self._duplicates = DuplicateResponder(engine, self._table, self._admit_delayed)
        self._leader_loss = LeaderLoss(name, engine)
        self._leader_loss_timer: asyncio.TimerHandle | None = None
        self._is_cut_off = False

    # -- lifecycle -------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Start the Raft engine and the housekeeping timer, raising `EngineFailure` if the engine cannot start."""
        await self.engine.start()
        self._on_timer()

    async def stop(self) -> None:
        """Stop the node and give every waiting caller an unknown outcome."""
        if self._housekeeping is not None:
            self._housekeeping.cancel()
        self._duplicates.give_up_all()
        self._forwarding.stop()
        self._throttle.stop()
        self._cleanup.stop()
        await self.engine.stop()
        if self._leader_loss_timer is not None:
            self._leader_loss_timer.cancel()
        self._store.close()
        submissions = self._submissions
        for submission in (
            *self._throttle.delayed,
            *submissions.admitted,
            *submissions.outstanding.values(),
            *submissions.waiting.values(),
        ):
            submission.respond_if_pending(
                Unknown("this node is stopping; retry on another node with the same request id")
            )

    def use_initial_limits(self, limits: Limits) -> None:
        """Replace the limits with which the log is replayed; allowed only before any entry or snapshot is applied."""
        self._limits = limits
        self._table.replace_table(Machine(limits))

    def set_session_ref_key(self, key: bytes) -> None:
        """Set the key with which session ids are hashed for display."""
        self._session_ref_key = hashlib.blake2b(key, digest_size=32).digest()

    # -- callers ---------------------------------------------------------------------------------------

    async def submit(self, operation: Operation, tenant: str = "") -> TableOutcome | Unknown:
        """Replicate an operation and return its final outcome.

        `Refused` is definite; after `Unknown` the operation may still take effect. Cancel the call if the caller
        disconnects: its waiter is withdrawn, and a grant without a request id is released.
        """
        refused = self._admit_or_refuse(operation, tenant)
        if refused is not None:
            return refused
        submission = FutureSubmission(operation, self._clock_ns())
        if self._throttle.is_active and self._is_new_work(operation):
            self._throttle.delay(submission)
        else:
            self._submissions.admitted.append(submission)
        if isinstance(operation, RenewSession):
            self._forwarding.schedule_delayed_forward()
        else:
            self._forwarding.forward_soon()
        try:
            return await submission.future
        except asyncio.CancelledError:
            self.abandon(submission)
            raise

    @property
    def is_full(self) -> bool:
        """Whether the node is at capacity, and refuses acquires except from tenants below their share."""
        pending = self._submissions
        return not self._shedder.has_capacity(pending.in_flight, len(pending.waiting))

    def overload_retry_after_ms(self, tenant: str = "") -> int | None:
        """Return a retry delay in milliseconds if the tenant's acquire would be refused for overload, or None."""
        pending, shedder = self._submissions, self._shedder
        if shedder.has_capacity(pending.in_flight, len(pending.waiting), tenant):
            return None
        return shedder.retry_after_ms(self._clock_ns(), tenant)

    def submit_all(self, submissions: Sequence[Submission], tenant: str = "") -> None:
        """Submit a batch of one tenant's operations, delivering each outcome through its submission."""
        now_ns, pending = self._clock_ns(), self._submissions
        has_only_renewals = True
        for submission in submissions:
            refused = self._admit_or_refuse(submission.operation, tenant)
            if refused is not None:
                submission.respond(refused)
                continue
            submission.admitted_ns = now_ns
            if self._throttle.is_active and self._is_new_work(submission.operation):
                self._throttle.delay(submission)
                continue
            if submission.is_first_try and self._duplicates.try_take(submission):
                continue
            pending.admitted.append(submission)
            if has_only_renewals and type(submission.operation) is not RenewSession:
                has_only_renewals = False
        if not has_only_renewals:
            self._forwarding.forward_soon()
        elif pending.admitted:
            self._forwarding.schedule_delayed_forward()

    def abandon(self, submission: Submission) -> None:
        """Withdraw a submission whose caller has disconnected, releasing a grant that it cannot retrieve."""
        self._orphans.release_or_withdraw(self._submissions.mark_caller_disconnected(submission))

    async def barrier(self) -> Refused | Unknown | None:
        """Wait until all previously acknowledged writes are applied here; return None, or the failure."""
        outcome = await self.submit(Barrier())
        if isinstance(outcome, Passed):
            return None
        if isinstance(outcome, Refused | Unknown):
            return outcome
        raise AssertionError(f"a read barrier had the unexpected outcome {type(outcome).__name__}")

    @property
    def is_table_readable(self) -> bool:
        """Whether the lock table may be read now, because no entry is partly applied."""
        return self._table.is_table_readable

    async def add_member(self, name: str, raft: tuple[str, int], http: str) -> None:
        """Add a node as a learner that votes once it has caught up, or raise `AdminRefused`."""
        await self.admin.add_member(Member(name, raft, http))

    async def remove_member(self, name: str) -> None:
        """Remove a node from the cluster, or raise `AdminRefused`."""
        await self.admin.remove_member(name)

    async def reload_addresses(self) -> int:
        """Reload the peers' addresses from the configuration and return its epoch, or raise `AdminRefused`."""
        return self._members.reload_addresses(self.engine)

    def session_ref(self, session: str) -> str:
        """Return a keyed hash of a session id that is safe to show and identical on every node."""
        key = self._session_ref_key
        return hashlib.blake2b(session.encode(), key=key, digest_size=8).hexdigest()

    def on_applied(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Register a callback to run after each applied entry or snapshot, and return an unsubscribe function."""
        subscription = object()
        self._apply_callbacks[subscription] = callback

        def unsubscribe() -> None:
            self._apply_callbacks.pop(subscription, None)

        return unsubscribe

    @property
    def is_housekeeping_alive(self) -> bool:
        """Whether the housekeeping timer still runs; without it, waiting callers would never time out."""
        timer = self._housekeeping
        late = asyncio.get_running_loop().time() - (timer.when() if timer is not None else 0.0)
        return late <= HOUSEKEEPING_LATE_SECONDS_MAX

    @property
    def lag_ms(self) -> int | None:
        """The time this node has been behind the leader's commit index, or None if it has never caught up."""
        return self._lag.lag_ms(self._clock_ns(), has_leader=self.leader is not None)

    @property
    def _is_paused(self) -> bool:
        """Whether this node sends its callers away until its snapshots catch up. A leader serves them until it has handed over."""
        return self._throttle.status.state == "paused" and not self.engine.is_leader

    @property
    def is_at_served_level(self) -> bool:
        """Whether the lock table has reached the lowest format level that this node serves. It is lower early in the replay."""
        return self._table.level >= self._levels.supported.lowest

    @property
    def is_ready(self) -> bool:
        """Whether this node can serve clients.

        It must know a leader, be at a format level that it serves, be neither damaged nor paused, and lag by at most `LAG_MS_MAX`.
        """
        if not self.is_at_served_level:
            return False
        lag_ms = None if self.is_damaged or self._is_paused else self.lag_ms
        return self.leader is not None and lag_ms is not None and lag_ms <= LAG_MS_MAX

    @property
    def follows_log(self) -> bool:
        """Whether this node is an undamaged member that had applied all of a leader's commits a moment ago.

        Unlike `is_ready`, this outlasts an election, during which no other node has newer entries either.
        """
        lag_ms = self.lag_ms if self._members.includes_this_node and not self.is_damaged else None
        return lag_ms is not None and lag_ms <= LAG_MS_MAX + self.engine.timing.election_ms_max

    @property
    def is_connected_to_quorum(self) -> bool:
        """Whether this node is ready, and connected to its leader and to a majority of the voters."""
        connected = self.engine.connected_peers | {self.name}
        voters = [each.name in connected for each in self.status().nodes if each.votes]
        return self.is_ready and self.leader in connected and 2 * sum(voters) > len(voters)

    def status(self) -> ClusterStatus:
        """Return this node's current view of the cluster."""
        engine, raft, leader = self.engine, self.engine.status, self.leader
        return ClusterStatus(
            node=self.name,
            leader=leader,
            term=raft.term,
            nodes=tuple(self._members.member_statuses(engine, leader)),
            commit_index=raft.commit_index,
            applied_index=raft.applied_index,
            cluster_time_ms=self._table.cluster_time_ms,
            cluster=self._cluster,
            epoch=self._members.address_epoch,
            has_changed=raft.members_index > 0 or self._members.address_epoch > 0,
            leader_changes=self._leader_changes,
            rejected={**engine.rejection_counts, "application": self.rejected_messages},
            timed_out=engine.timeout_counts,
            dropped=engine.dropped_message_counts,
            storage=engine.storage_status,
            is_paused=self._is_paused,
        )

    def diagnostic_report(self) -> NodeReport:
        """Return this node's diagnostic report: versions, peers and process health."""
        own, engine = self._levels.supported, self.engine
        return NodeReport(
            version=__version__,
            format_level=self._table.level,
            format_level_min=own.lowest,
            format_level_max=own.highest,
            clock_us=self._clock_ns() // 1_000,
            boot=engine.boot_number,
            peers=tuple(
                self._members.peer_reports(engine.connected_peers, self._divergence.differing_peers)
            ),
            vitals=self.hooks.read_vitals(),
            timing=engine.timing,
            backlog=engine.backlog,
            throttle=self._throttle.status,
            throttled=dict(self._throttle.counts),
        )

    # -- the engine's host -----------------------------------------------------------------------------

    @property
    def has_waiting_callers(self) -> bool:
        """Whether an operation of this node waits for its log entry or for a lock."""
        return bool(self._submissions.outstanding or self._submissions.waiting)

    def next_entry_payload(self, term: int) -> bytes | None:
        """Return the next log entry for this leader to append, or None if none is due."""
        if self._table.level == LOWEST_LEVEL and self._is_foundable and self._table.is_untouched:
            return self._build_first_entry(term)
        pending, batcher = self._submissions, self._batcher
        reached, highest = self._table.level, self._levels.supported.highest
        if (  # return early when idle: this runs after every entry and in every engine round
            not pending.admitted
            and pending.forwarded >= pending.last_sequence
            and batcher.term == term
            and reached >= highest
            and self._clock_ns() < batcher.idle_until_ns
        ):
            return None
        engine, raft = self.engine, self.engine.status
        self._forwarding.reset_batcher_if_new_leader(term)
        self._forwarding.forward_unsent()
        level = reached
        if reached < highest:
            self._members.refresh(engine)
            common = self._levels.highest_common_level(engine.connected_peers)
            level = max(reached, self._levels.supported.lowest, common)
        return batcher.build_next_entry_if_due(
            term,
            last_index=raft.last_index,
            commit_index=raft.commit_index,
            has_deadlines=self._table.has_deadlines,
            level=level,
            raises=level > reached,
        )

    def _build_first_entry(self, term: int) -> bytes | None:
        """Return a new cluster's first entry, or None while the log has unapplied entries.

        The table of a restarted node is untouched too, so only the whole log shows that the cluster is new.
        """
        engine = self.engine
        if engine.status.applied_index < engine.status.last_index:
            return None
        return encode_first_entry(term, starts_period=engine.registry.is_founded_by_command)

    def apply(self, index: int, term: int, payload: bytes) -> set[str] | PartlyAppliedMarker:
        """Apply a committed entry and return the peers that await its outcomes, or `UNFINISHED` if work remains."""
        table = self._table
        try:
            if table.is_suspended or not table.apply_next_slice(index, payload):
                return UNFINISHED
        except StoreDamaged as damage:
            self.engine.report_damage(str(AttachmentsDamaged.because(damage)))
            return UNFINISHED
        if self.hooks.on_apply_time is not None:
            self.hooks.on_apply_time(table.last_apply_seconds)
        return self._awaiting_peers

    def _apply_in_steps(self, index: int, payload: bytes) -> Steps:
        """Apply one entry to the lock table in steps, then deliver its outcomes to this node's callers."""
        entry = decode_entry(payload)
        if entry is EMPTY_ENTRY or entry.level > self._levels.supported.highest:
            raise self._build_unsupported_entry_failure(index, payload)
        level = self._table.level
        outcomes: list[tuple[Origin, TableOutcome]] = []
        yield from self._table.apply_entry_in_steps(entry, outcomes)
        state = self._table.machine_in_any_state.state
        if index % ENTRIES_PER_DIGEST == 0:
            self._divergence.record(index, state)
        if self._table.level > level:
            log.info("format_level_raised", format_level=self._table.level, index=index)
        if self.leader == self.name:
            self._batcher.batch_delay.expect_follow_up_requests(outcomes)
        if self.hooks.on_outcomes is not None:
            self.hooks.on_outcomes(outcomes)
        yield from self._deliver_outcomes(outcomes)
        if state.is_behind and self.leader == self.name:
            self._cleanup.schedule()
        for callback in self._apply_callbacks.values():
            callback()

    def _build_unsupported_entry_failure(self, index: int, payload: bytes) -> EngineFailure:
        """Return the error that stops this node at a log entry that it cannot apply.

        The entry passed its checksums, so a newer version wrote it. Skipping it would make this replica diverge.
        """
        why_not = explain_unsupported_entry(payload, self._levels.supported) or (
            "cannot be read by this version; start the newer version of holdfast that wrote it"
        )
        return EngineFailure(f"log entry {index} {why_not}")

    def _deliver_outcomes(self, outcomes: list[tuple[Origin, TableOutcome]]) -> Steps:
        """Deliver an entry's outcomes to this node's callers, and note the peers whose callers await the others."""
        self._awaiting_peers = set()
        boot = 0  # looked up only if the entry has an outcome for this node
        for number, (origin, outcome) in enumerate(outcomes):
            if origin.node != self.name:
                self._awaiting_peers.add(origin.node)
                continue
            boot = boot or self.engine.boot_number
            if origin.boot != boot:
                continue  # submitted before this node restarted
            # A retry that takes over a waiter directly follows the earlier try's `Detached`.
            # The first outcome gets the last one here, which is never a `Detached`.
            _, preceding_outcome = outcomes[number - 1]
            is_takeover = type(preceding_outcome) is Detached
            orphan = self._submissions.record_outcome(
                origin.sequence, outcome, is_takeover=is_takeover
            )
            if orphan is not None:
                self._orphans.release_or_withdraw(orphan)
            if number >= RESPONSES_BEFORE_YIELD:
                yield

    def use_attachments(self, directory: Path) -> None:
        """Read stored results and event history from `directory`, which holds the RocksDB files of the newest snapshot."""
        try:
            self._store.switch(self._table.machine_in_any_state, directory)
        except AttachmentsDamaged as damage:
            self.engine.report_damage(str(damage))

    def suspend(self, reason: str) -> None:
        """Stop serving until `load_snapshot` or `rebuild` has replaced the damaged state."""
        del reason  # the engine logs and reports it
        self._table.suspend()
        # The failed read may be in progress, within an entry or a response.
        asyncio.get_running_loop().call_soon(self._end_service_if_damaged)

    @property
    def store_refusal(self) -> Refused:
        """The error to return to clients while this node's RocksDB record store is damaged or deleted."""
        return STORE_REMOVED if self.engine.storage_status.is_store_removed else DAMAGED

    def _end_service_if_damaged(self) -> None:
        if self.is_damaged:
            self._store.close()
            self._time_out_requests()
            if self.hooks.on_damage is not None:
                self.hooks.on_damage()

    def on_attachment_damaged(self, path: str, reason: str) -> None:
        """Handle a corrupt RocksDB file: rebuild the event history if `path` is part of it, or else start a repair from a peer."""
        if is_expendable(path):
            self._store.report_history_damage(reason)
        else:
            self.engine.report_damage(str(AttachmentsDamaged.because(reason)))

    @property
    def wants_snapshot(self) -> bool:
        """Whether to snapshot early, because it is this node's turn or the event history must be rebuilt."""
        reports = self._levels.list_reports(self.engine.connected_peers)
        ages = {peer: each.snapshot_age for peer, each in reports.items() if each.snapshot_age}
        own = self.engine.snapshot_age
        return self._store.is_salvage_due or (
            own is not None and is_turn_of(self.name, {**ages, self.name: own})
        )

    async def wait_between_entries(self) -> None:
        """Wait until no entry is partly applied."""
        await self._table.wait_between_entries()

    def capture(self) -> tuple[bytes, object]:
        """Return the lock table's next snapshot, and the update of its record store."""
        return capture_table(self._table.machine)

    @property
    def unstored_percent(self) -> int:
        """The changed records that wait in memory, in percent of the number that makes a snapshot due."""
        records = self._table.machine_in_any_state.state.records
        return 100 * records.change_count // CHANGES_BEFORE_SNAPSHOT

    @property
    def unstored_bytes(self) -> int:
        """The estimated memory use of the stored results and history events that are not yet written to RocksDB."""
        return self._table.machine_in_any_state.unstored_bytes

    def load_snapshot(
        self, index: int, term: int, payload: bytes, attachments: Path | None = None
    ) -> Generator[None]:
        """Replace the lock table with the snapshot at log `index`, yielding regularly. `attachments` holds its RocksDB files.

        Callers whose operations the snapshot covers get an unknown outcome, because this node never applied them. A
        retry with the same request id returns the real outcome.
        """
        machine = yield from self._restore_table(payload, f"the snapshot of entry {index}")
        self._store.switch(machine, attachments)
        unknown_outcomes = self._take_over(machine)
        log.info("state_taken_over", index=index, term=term, unknown_outcomes=unknown_outcomes)

    def rebuild(
        self, payload: bytes | None, attachments: Path | None, entries: Sequence[bytes]
    ) -> Generator[None]:
        """Rebuild the lock table after damage: load the local snapshot `payload`, then replay `entries`. Yield regularly."""
        machine = Machine(self._limits)
        if payload is not None:
            machine = yield from self._restore_table(payload, "this node's snapshot")
        self._store.switch(machine, attachments)
        try:
            yield from self._table.replay_privately(machine, map(decode_entry, entries))
        except StoreDamaged as damage:
            self._store.close()
            raise AttachmentsDamaged.because(damage) from damage
        self._take_over(machine)

    def _restore_table(self, payload: bytes, source: str) -> Generator[None, None, Machine]:
        machine = yield from Machine.restore_in_steps(payload, self._limits)
        if (why_not := self._levels.supported.explain_unsupported(machine.level)) is not None:
            raise EngineFailure(f"{source} {why_not}")
        return machine

    def _take_over(self, machine: Machine) -> int:
        """Replace the lock table with `machine`. Return how many pending requests must be answered with "outcome unknown"."""
        self._table.replace_table(machine)
        boot = self.engine.boot_number
        skipped, orphans = self._submissions.reconcile_with_snapshot(
            machine.last_sequence(self.name, boot),
            lambda sequence: machine.is_waiting(Origin(self.name, boot, sequence)),
        )
        for submission in skipped:
            submission.respond_if_pending(
                Unknown(
                    "this node was behind and caught up from a snapshot, so the outcome is unknown; retry with the same "
                    "request id"
                )
            )
            self._orphans.release_undelivered_grant(submission)
        for orphan in orphans:
            self._orphans.release_or_withdraw(orphan)
        for callback in self._apply_callbacks.values():
            callback()
        return len(skipped)

    def on_message(self, peer: str, payload: bytes) -> None:
        """Handle a peer's version report or forwarded operations.

        A node that is not the leader drops the operations, and the peer resends them to the next leader.
        """
        try:
            if peer_levels.is_version_report(payload):
                self._on_version_report(peer, payload)
            elif self.engine.is_leader:
                self._forwarding.receive_forwarded(peer, payload)
        except peer_levels.InvalidVersionReport, UnreadableMessage:
            self.rejected_messages += 1
            log.warning("peer_message_rejected", peer=peer)

    def _on_version_report(self, peer: str, payload: bytes) -> None:
        report = peer_levels.decode_version_report(payload)
        if self._levels.is_too_old(report):
            release = f"it runs {report.version}, with format levels up to {report.highest}"
            self.engine.refuse_older_peer(peer, release)
            return
        own = self._levels.supported
        if report.level > own.highest:
            raise EngineFailure(f"the log of {peer} {own.explain_unsupported(report.level)}")
        is_repeated = self._levels.get_report(peer) is not None
        self._levels.record_report(peer, report)
        if is_repeated:
            return  # only the condition is news, and the housekeeping reads it
        if report.initial_limits is not None:
            self.engine.on_peer_limits(peer, report.initial_limits)
        if self.engine.is_leader:
            self.engine.request_round()

    def on_peer_connected(self, peer: str) -> None:
        """Send a version report to a newly connected peer, and resend outstanding operations if it is the leader."""
        self._levels.forget_peer_version(peer)
        self._send_version_report(peer)
        if peer == self.leader:
            self._forwarding.resend_outstanding()

    def _send_version_report(self, peer: str) -> None:
        condition = self._describe_condition()
        payload = self._levels.encode_report(self._table.level, self._limits, *condition)
        if self.engine.send_to_peer(peer, payload):
            self._reported[peer] = condition

    def _describe_condition(self) -> peer_levels.NodeCondition:
        return self._throttle.report, self.engine.snapshot_age, self._divergence.reported

    def _exchange_reports(self) -> None:
        """Compare the peers' digests with this node's, and tell the peers of any change in this node's condition."""
        condition = self._describe_condition()
        for peer, report in self._levels.list_reports(self.engine.connected_peers).items():
            if report.digest is not None:
                self._divergence.compare(peer, *report.digest)
            if self._reported.get(peer) != condition:
                self._send_version_report(peer)

    def on_leader_change(self, leader: str | None, term: int) -> None:
        """Handle a change of leader or term by resending the outstanding operations."""
        if leader != self.leader:
            self._record_leader_change(leader, term)
        if leader is not None:
            self._last_led_term = term
        forwarding = self._forwarding
        forwarding.leader = leader
        if leader is not None and self._submissions.last_sequence == 0:
            # The first operation of a new boot withdraws the previous process's waiters that have no request id.
            forwarding.submit_internal_operation(Barrier())
        if leader == self.name:
            forwarding.reset_batcher_if_new_leader(term)
        self._duplicates.give_up_all()
        forwarding.resend_outstanding()
        self._orphans.restart_grace_periods()
        self._watch_for_leader(leader, term)

    def _watch_for_leader(self, leader: str | None, term: int) -> None:
        """Restart the timer that fails all pending requests if this node stays without a leader for too long."""
        now_ns, loss = self._clock_ns(), self._leader_loss
        loss.on_leader_change(leader, term, now_ns)
        self._is_cut_off = False
        if self._leader_loss_timer is not None:
            self._leader_loss_timer.cancel()
        if loss.deadline_ns is not None:
            seconds = (loss.deadline_ns - now_ns) / 1e9 + TIMER_SLACK_SECONDS
            loop = asyncio.get_running_loop()
            self._leader_loss_timer = loop.call_later(seconds, self._time_out_requests)
            self._time_out_requests()

    # -- internals -------------------------------------------------------------------------------------

    def _admit_or_refuse(self, operation: Operation, tenant: str) -> Refused | None:
        """Admit an operation and return None, or return the refusal that keeps it out of the log."""
        if self.leader is None and self._is_foundable and self.engine.registry.is_without_cluster:
            return Refused("no_leader", explain_refusal(self.name, NEW_DIRECTORY))
        if not self._members.includes_this_node:
            return removed_node_refusal(self.name)
        if self._table.is_suspended:
            return self.store_refusal
        if self._is_cut_off:
            return NO_LEADER
        if not self.is_at_served_level and self._levels.may_keep_level_low(self.leader):
            return Refused("no_leader", BELOW_SERVED_LEVEL)
        if required_level(operation) > self._table.level:
            return self._refuse_until_upgraded(operation)
        pending, shedder, throttle = self._submissions, self._shedder, self._throttle
        in_flight, waiting = pending.in_flight, len(pending.waiting)
        if throttle.is_active and self._is_paused:
            return paused_node_refusal(self.name)
        if throttle.is_active and self._is_new_work(operation):
            if throttle.refusal is not None:
                throttle.counts["refused"] += 1
                return throttle.refusal
            in_flight += len(throttle.delayed)
        if shedder.try_admit(operation, in_flight=in_flight, waiting=waiting, tenant=tenant):
            return None
        wait_ms = operation.wait_ms if isinstance(operation, Acquire) else 0
        return overload_refusal(shedder.retry_after_ms(self._clock_ns(), tenant, wait_ms))

    def _is_new_work(self, operation: Operation) -> bool:
        return is_new_work(operation, self._table.machine_in_any_state)

    def _admit_delayed(self, submissions: list[Submission]) -> None:
        now_ns = self._clock_ns()
        for submission in submissions:
            submission.admitted_ns = now_ns
        self._submissions.admitted.extend(submissions)
        self._forwarding.forward_soon()

    def _update_throttle(self) -> None:
        """Recompute the write throttle from how far each node's snapshots lag, and inform the Raft engine."""
        engine, throttle = self.engine, self._throttle
        backlog, peers = engine.backlog, self._levels.list_backlogs(engine.connected_peers)
        throttle.update(
            backlog.percent,
            peers,
            is_failing=backlog.failure is not None,
            is_ready=self.is_ready,
            voters=self._members.voters,
            leader=self.leader,
        )
        reports = {**peers, self.name: throttle.report}
        paused = frozenset(name for name, each in reports.items() if each.condition == "paused")
        engine.set_paused_nodes(paused)

    def _refuse_until_upgraded(self, operation: Operation) -> Refused:
        """Refuse an operation that needs a newer log format, as retryable if the upgrade may be imminent."""
        level = required_level(operation)
        detail = (
            "this operation is unavailable until every node of the cluster runs this version (format level "
            f"{level}); see `holdfast doctor`"
        )
        common = self._levels.highest_common_level(self.engine.connected_peers)
        # A new cluster raises its level when its last node connects. Only an acquire waits for that; a release must
        # free its lock now.
        awaits_peer = common == 0 and isinstance(operation, Acquire)
        may_rise = not self.is_ready or common >= level or awaits_peer
        is_retryable = may_rise and self._levels.supported.highest >= level
        return Refused("no_leader" if is_retryable else "conflict", detail)

    def _last_applied_sequence(self, node: str, boot: int) -> int:
        """Return the last applied sequence number of one boot of `node`, or 0 while an entry is partly applied."""
        table = self._table
        return table.machine.last_sequence(node, boot) if table.is_table_readable else 0

    def _record_leader_change(self, leader: str | None, term: int) -> None:
        """Log that this node has lost or found a leader, and count the leader if it was newly elected."""
        before = self.leader
        if leader is not None and term == self._last_led_term:
            # A term has only one leader, so there was no election.
            log.info("leader_regained", leader=leader, term=term)
            return
        if leader is not None:
            self._leader_changes += 1
            log.info("leader_elected", leader=leader, term=term, before=before)
            return
        reason = "the leader does not respond, or another node has started an election"
        if before == self.name:
            reason = "this node has stepped down: its leadership was transferred, or it cannot reach a quorum"
        elif before not in self.engine.connected_peers:
            reason = "the leader is disconnected"
        log.warning("leader_lost", leader=before, term=term, reason=reason)

    def run_housekeeping(self) -> None:
        """Run the periodic tasks: sample lag and load, time out requests, resend operations and advance time.

        Called four times a second.
        """
        now_ns = self._clock_ns()
        engine = self.engine
        self._lag.record_sample(now_ns, has_leader=self.leader is not None)
        pending = self._submissions
        self._shedder.record_sample(
            now_ns, applied=pending.applied_count, oldest_ns=pending.oldest_admitted_ns
        )
        self._update_throttle()
        self._exchange_reports()
        self._duplicates.give_up_overdue(now_ns)
        self._time_out_requests()
        self._orphans.withdraw_unclaimed_waiters(now_ns)
        self._forwarding.resend_if_stalled(now_ns)
        self._store.mark_history_damage()
        needs_entry = self._store.needs_entry_for_salvage(engine.status.applied_index)
        if needs_entry and not pending.outstanding:
            self._forwarding.submit_internal_operation(Barrier())
        if engine.is_leader:
            self._orphans.withdraw_waiters_of_lost_peers(self._members.names_ever_seen, now_ns)
            engine.request_round()
        else:
            self._orphans.reset_disconnect_times()

    def _time_out_requests(self) -> None:
        """Fail the requests that are past their deadline. Fail all pending requests if this node can no longer apply the log."""
        self._members.refresh(self.engine)
        now_ns, pending = self._clock_ns(), self._submissions
        self._is_cut_off = self._leader_loss.is_overdue(now_ns)
        is_out = self._is_cut_off or self.is_damaged or self._is_paused
        if is_out or not self._members.includes_this_node:
            orphans = pending.give_up_all(
                refusal=self.store_refusal if self.is_damaged else NO_LEADER
            )
        else:  # requests get as much more time as the timeouts have backed off
            orphans = pending.time_out_overdue(now_ns - self.engine.timing.backoff_ms * 1_000_000)
        for orphan in orphans:
            self._orphans.release_or_withdraw(orphan)

    def _on_timer(self) -> None:
        self.run_housekeeping()
        loop = asyncio.get_running_loop()
        self._housekeeping = loop.call_later(TICK_INTERVAL_MS / 1000, self._on_timer)


def explain_unsupported_entry(payload: bytes, levels: FormatLevelRange) -> str | None:
    """Return why a log entry's format level is not among the supported `levels`, or None."""
    level = peek_format_level(payload)
    return None if level is None else levels.explain_unsupported(level)
