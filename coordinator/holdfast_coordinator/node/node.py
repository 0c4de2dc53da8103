"""One coordinator node: the lock table and the Raft engine, and between them the way of an operation from its caller and back.

    caller -> submit -> submissions -> forwarding -> leader's batcher -> log -> every node's table -> the caller's node answers

Rule: the response to a caller comes from this node's own apply, never from a message. The table is changed by `apply` alone. All of
it runs in one thread, on one event loop.

The parts: `admission` (how much at once), `submissions` (who waits for what), `forwarding` (to the leader), `batcher` (into log
entries), `gathering` (when an entry waits for more), `applied_table` (from the log), `orphans` (what disconnected callers leave),
`lag`, `members`, `peer_levels`.

Not known here: HTTP, pysyncobj, the disk.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Callable, Coroutine, Generator, Iterable, Iterator, Mapping, Sequence
from operator import attrgetter
from typing import Any, Final, cast

import structlog

from holdfast._version import __version__
from holdfast.table import Levels, Limits, Machine, decode_entry, level_of
from holdfast.table.codec import EMPTY_ENTRY
from holdfast.table.levels import HIGHEST, KNOWN, MEMBERS_CHANGE, needed
from holdfast.table.operations import Acquire, Barrier, Operation, Origin, RenewSession
from holdfast.table.outcomes import Outcome, Passed, Queued, Refused
from holdfast.table.steps import Steps
from holdfast_coordinator.node.admission import Admission
from holdfast_coordinator.node.applied_table import STEPS_PER_TURN, AppliedTable
from holdfast_coordinator.node.batcher import TIME_PERIOD_MS, Batcher, no_wall_clock
from holdfast_coordinator.node.forwarding import Forwarding, UnreadableMessage
from holdfast_coordinator.node.lag import LAG_MS_MAX, Lag
from holdfast_coordinator.node.members import Members
from holdfast_coordinator.node.orphans import Orphans
from holdfast_coordinator.node.peer_levels import PeerLevels, Unreadable, is_words
from holdfast_coordinator.node.report import NodeReport, Vitals
from holdfast_coordinator.node.submissions import Awaited, Submissions
from holdfast_coordinator.node.types import (
    AddressBook,
    AdminRefused,
    ClusterStatus,
    Submission,
    Unknown,
    overloaded,
    removed,
)
from holdfast_coordinator.raft import EngineFailure
from holdfast_coordinator.raft.membership.configuration import Member
from holdfast_coordinator.raft.ports import UNFINISHED, EnginePort, PayloadReader, Unfinished

log = structlog.get_logger("holdfast.node")

HOUSEKEEPING_LATE_SECONDS_MAX: Final = 5.0
"""After a pause the event loop runs an overdue timer in its next turn. If the timer stays overdue, an error has ended it."""

END_OF_TIME_NS: Final = 2**62

ANSWERS_AT_ONCE: Final = 128
"""Outcomes of one entry that are delivered without a pause: more than an ordinary entry has."""


class Node:
    """See the module. `engine_factory` is called with the node as the engine's `Host`; `clock_ns` is CLOCK_BOOTTIME in nanoseconds;
    `wall_ms` is the wall clock in Unix milliseconds, written into the event log for people and for nothing else;
    `members` maps each node's name to its (http, raft) addresses; `addresses` is where they may change; `levels` are the format
    levels that it works at; `steps_per_turn`: see `applied_table`."""

    # Read after each entry, so without a call of Python.
    leader: str | None = cast("Any", property(attrgetter("_forwarding.leader")))
    members_revision: int = cast("Any", property(attrgetter("_members.revision")))
    machine: Machine = cast("Any", property(attrgetter("_table.machine")))
    whole: Callable[[], Coroutine[Any, Any, Machine]] = cast(
        "Any", property(attrgetter("_table.whole"))
    )
    """See `NodePort`."""

    def __init__(
        self,
        name: str,
        engine_factory: Callable[[Node], EnginePort],
        *,
        clock_ns: Callable[[], int],
        wall_ms: Callable[[], int] = no_wall_clock,
        limits: Limits,
        cluster: str,
        members: Mapping[str, tuple[str, str]],
        session_ref_key: bytes,
        addresses: AddressBook | None = None,
        levels: Levels = KNOWN,
        steps_per_turn: int = STEPS_PER_TURN,
    ) -> None:
        self.name = name
        self._table = AppliedTable(Machine(limits), self._applying, clock_ns, steps_per_turn)
        self._awaited_at: set[str] = set()
        """Of the last entry: the other nodes at which callers wait for its outcomes."""
        self._clock_ns = clock_ns
        self._limits = limits
        self._cluster = cluster
        self._session_ref_key = hashlib.blake2b(session_ref_key, digest_size=32).digest()
        self._levels = PeerLevels(name, members, levels, __version__)
        self._members = Members(name, members, addresses, self._levels)
        self._submissions = Submissions()
        self._admission = Admission()
        self._housekeeping: asyncio.TimerHandle | None = None
        self.rejected_messages = 0
        self._leader_changes = 0
        self._told_of_applies: dict[object, Callable[[], None]] = {}
        self.apply_observer: Callable[[float], None] | None = None
        """Called with the seconds that each apply of an entry took."""
        self.outcomes_observer: Callable[[list[tuple[Origin, Outcome]]], None] | None = None
        """Called with all outcomes of each entry, also those without a waiting caller."""
        self.vitals: Callable[[], Vitals] = Vitals
        """What the process knows of itself, for `report`."""
        self.engine = engine = engine_factory(self)
        self._batcher = Batcher(clock_ns, wall_ms, engine.wake, self._last_applied)
        self._lag = Lag(engine)
        self._forwarding = Forwarding(name, engine, self._submissions, self._batcher, clock_ns)
        self._orphans = Orphans(name, engine, self._table, self._forwarding)

    # -- life ------------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Raises EngineFailure with a sentence for the operator if the engine cannot start."""
        await self.engine.start()
        self._on_timer()

    async def stop(self) -> None:
        """Callers that still wait get an unknown outcome."""
        if self._housekeeping is not None:
            self._housekeeping.cancel()
        self._forwarding.stop()
        await self.engine.stop()
        submissions = self._submissions
        for submission in (
            *submissions.admitted,
            *submissions.outstanding.values(),
            *submissions.waiting.values(),
        ):
            submission.answer_once(Unknown("this node is stopping"))

    # -- callers ---------------------------------------------------------------------------------------

    async def submit(self, operation: Operation, tenant: str = "") -> Outcome | Unknown:
        """The final outcome of `operation`. `Refused` is definite; `Unknown` says that it may or may not take effect. If the caller
        disconnects, cancel the call: its waiter is withdrawn, and a grant that it cannot ask for again is released."""
        refused = self._refused_at_once(operation, tenant)
        if refused is not None:
            return refused
        submission = Awaited(operation, self._clock_ns())
        self._submissions.admitted.append(submission)
        if isinstance(operation, RenewSession):
            self._forwarding.schedule_later()
        else:
            self._forwarding.schedule()
        try:
            return await submission.future
        except asyncio.CancelledError:
            self.abandon(submission)
            raise

    @property
    def is_full(self) -> bool:
        """See `NodePort`."""
        books = self._submissions
        return not self._admission.has_room(books.in_flight, len(books.waiting))

    def turn_away(self, tenant: str = "") -> int | None:
        """See `NodePort`."""
        books, admission = self._submissions, self._admission
        if admission.has_room(books.in_flight, len(books.waiting), tenant):
            return None
        return admission.retry_after_ms(self._clock_ns(), tenant)

    def submit_all(self, submissions: Sequence[Submission], tenant: str = "") -> None:
        """See `NodePort`."""
        now_ns, books = self._clock_ns(), self._submissions
        admitted: Iterable[Submission] = submissions
        is_plain = self._table.level == HIGHEST and self._members.has_own
        in_flight = len(books.admitted) + len(books.outstanding)
        if not is_plain or not self._admission.admits_all(
            len(submissions), in_flight=in_flight, waiting=len(books.waiting), tenant=tenant
        ):
            admitted = self._admitted_singly(submissions, tenant)
        is_patient = True
        for submission in admitted:
            submission.admitted_ns = now_ns
            books.admitted.append(submission)
            if is_patient and type(submission.operation) is not RenewSession:
                is_patient = False
        if is_patient:
            self._forwarding.schedule_later()
        else:
            self._forwarding.schedule()

    def _admitted_singly(
        self, submissions: Sequence[Submission], tenant: str
    ) -> Iterator[Submission]:
        """Those that are accepted; the others get a response. Each counts for the next one."""
        for submission in submissions:
            refused = self._refused_at_once(submission.operation, tenant)
            if refused is None:
                yield submission
            else:
                submission.answer(refused)

    def abandon(self, submission: Submission) -> None:
        """See `NodePort`."""
        self._orphans.give_back(self._submissions.abandon(submission))

    async def barrier(self) -> Refused | Unknown | None:
        """None: everything acknowledged before this call is applied here, and `machine` may be read."""
        outcome = await self.submit(Barrier())
        if isinstance(outcome, Passed):
            return None
        if isinstance(outcome, Refused | Unknown):
            return outcome
        raise AssertionError(f"a barrier was answered with {type(outcome).__name__}")

    @property
    def is_whole(self) -> bool:
        """Whether `machine` may be read now: no entry is half applied."""
        return self._table.is_whole

    async def step_down(self) -> str:
        """Have the leader transfer its leadership; the new leader's name. Raises `AdminRefused`. Callers are delayed."""
        return await self.engine.step_down()

    async def replace_node(self, name: str) -> None:
        """Admit the data directory with which `name` comes back. Raises `AdminRefused`."""
        await self.engine.replace_node(name)

    async def add_member(self, name: str, raft: tuple[str, int], http: str) -> None:
        """See `NodePort`."""
        self._check_level_of_changes()
        await self.engine.add_member(Member(name, raft, http))

    async def remove_member(self, name: str) -> None:
        """See `NodePort`."""
        self._check_level_of_changes()
        await self.engine.remove_member(name)

    def _check_level_of_changes(self) -> None:
        if self._table.level < MEMBERS_CHANGE:
            detail = "the members can change when every node of the cluster runs this version: holdfast doctor"
            raise AdminRefused("conflict", detail)

    async def reload(self) -> int:
        """Read the addresses of the other nodes from the configuration again. Raises `AdminRefused`."""
        return self._members.reload(self.engine)

    async def open_backup(self) -> tuple[bytes, PayloadReader]:
        """Call it after `barrier`: then everything acknowledged before is in it. Raises `AdminRefused`."""
        return await self.engine.open_backup()

    def session_ref(self, session: str) -> str:
        """What others may see of a session id: a keyed hash, the same on every node of this cluster."""
        key = self._session_ref_key
        return hashlib.blake2b(session.encode(), key=key, digest_size=8).hexdigest()

    def on_applied(self, told: Callable[[], None]) -> Callable[[], None]:
        """See `NodePort`."""
        subscription = object()
        self._told_of_applies[subscription] = told

        def end() -> None:
            self._told_of_applies.pop(subscription, None)

        return end

    @property
    def keeps_house(self) -> bool:
        """False: the timer of `keep_house` is overdue by so much that it has died; callers that wait would get no response."""
        timer = self._housekeeping
        late = asyncio.get_running_loop().time() - (timer.when() if timer is not None else 0.0)
        return late <= HOUSEKEEPING_LATE_SECONDS_MAX

    @property
    def lag_ms(self) -> int | None:
        """For how long this node has been behind what its leader says is committed, or has not known. None: since it started."""
        return self._lag.ms(self._clock_ns(), has_leader=self.leader is not None)

    @property
    def is_ready(self) -> bool:
        """A leader is known, and this node is not behind, or only for a moment."""
        lag_ms = self.lag_ms
        return self.leader is not None and lag_ms is not None and lag_ms <= LAG_MS_MAX

    def status(self) -> ClusterStatus:
        engine, leader = self.engine, self.leader
        return ClusterStatus(
            node=self.name,
            leader=leader,
            term=engine.term,
            nodes=tuple(self._members.status(engine, leader)),
            commit_index=engine.commit_index,
            applied_index=engine.applied_index,
            cluster_time_ms=self._table.cluster_time_ms,
            cluster=self._cluster,
            epoch=self._members.epoch,
            has_changed=engine.members_index > 0 or self._members.epoch > 0,
            leader_changes=self._leader_changes,
            rejected={**engine.rejected, "application": self.rejected_messages},
            storage=engine.storage,
        )

    def report(self) -> NodeReport:
        """See `NodePort`."""
        own, engine = self._levels.own, self.engine
        return NodeReport(
            version=__version__,
            format_level=self._table.level,
            format_level_min=own.lowest,
            format_level_max=own.highest,
            clock_us=self._clock_ns() // 1_000,
            boot=engine.boot,
            peers=tuple(self._members.peers(engine.connected_peers)),
            vitals=self.vitals(),
        )

    # -- the engine's host -----------------------------------------------------------------------------

    def next_batch(self, term: int) -> bytes | None:
        books, batcher = self._submissions, self._batcher
        reached, highest = self._table.level, self._levels.own.highest
        if (  # asked after each entry, and in each round
            not books.admitted
            and books.forwarded >= books.last_sequence
            and batcher.term == term
            and reached >= highest
            and self._clock_ns() < batcher.rests_until_ns
        ):
            return None
        engine = self.engine
        if batcher.term != term:
            self._forwarding.lead(term)
        self._forwarding.forward()
        level = reached
        if reached < highest:
            self._members.look(engine)
            level = max(reached, self._levels.common(engine.connected_peers))
        return batcher.next_entry(
            term,
            last_index=engine.last_index,
            commit_index=engine.commit_index,
            has_deadlines=self._table.has_deadlines,
            level=level,
            raises=level > reached,
        )

    def apply(self, index: int, term: int, payload: bytes) -> set[str] | Unfinished:
        table = self._table
        if not table.go_on(index, payload):
            return UNFINISHED
        if self.apply_observer is not None:
            self.apply_observer(table.seconds)
        return self._awaited_at

    def _applying(self, index: int, payload: bytes) -> Steps:
        """One entry: into the table, then its outcomes to those who wait for them here."""
        entry, own = decode_entry(payload), self._levels.own
        if entry is EMPTY_ENTRY or not own.lowest <= entry.level <= own.highest:
            # Checksums and peers were right, so a newer version wrote it. Passing over it would let this replica differ.
            why_not = why_not_readable(payload, own) or (
                "cannot be read by this version; start the newer version of holdfast that wrote it"
            )
            raise EngineFailure(f"log entry {index} {why_not}")
        level = self._table.level
        outcomes: list[tuple[Origin, Outcome]] = []
        yield from self._table.entering(entry, outcomes)
        if self._table.level > level:
            log.info("format_level_raised", format_level=self._table.level, index=index)
        if self.leader == self.name:
            self._batcher.gathering.answered(outcomes)
        if self.outcomes_observer is not None:
            self.outcomes_observer(outcomes)
        awaited_at = self._awaited_at = set()
        name, boot, books = self.name, 0, self._submissions
        for number, (origin, outcome) in enumerate(outcomes):
            if origin.node != name:
                awaited_at.add(origin.node)
                continue
            boot = boot or self.engine.boot
            if origin.boot == boot:
                submission = books.outstanding.get(origin.sequence)
                if submission is None or submission.is_answered or type(outcome) is Queued:
                    orphan = books.settle(origin.sequence, outcome)
                    if orphan is not None:
                        self._orphans.give_back(orphan)
                else:  # as `settle` does: nearly every caller waits for its first outcome
                    del books.outstanding[origin.sequence]
                    submission.answer(outcome)
                if number >= ANSWERS_AT_ONCE:
                    yield
        for told in self._told_of_applies.values():
            told()

    def restore(self, index: int, term: int, payload: bytes) -> Generator[None, None, None]:
        """Take over the state after entry `index`. Callers whose operation it contains get an unknown outcome, because this
        node never applied it: with an idempotency key they may ask again, and get it."""
        machine = yield from Machine.restoring(payload, self._limits)
        if (why_not := self._levels.own.why_not(machine.level)) is not None:
            raise EngineFailure(f"the snapshot of entry {index} {why_not}")
        self._table.replace(machine)
        boot = self.engine.boot
        skipped, orphans = self._submissions.skip(
            machine.last_sequence(self.name, boot),
            lambda sequence: machine.is_waiting(Origin(self.name, boot, sequence)),
        )
        for submission in skipped:
            submission.answer_once(Unknown("this node was behind, and took over a later state"))
            self._orphans.release_unseen(submission)
        for orphan in orphans:
            self._orphans.give_back(orphan)
        log.info("state_taken_over", index=index, term=term, unknown_outcomes=len(skipped))
        for told in self._told_of_applies.values():
            told()

    def on_message(self, peer: str, payload: bytes) -> None:
        """Operations that `peer` forwards, because it regards this node as the leader; or its report of its version. If this node
        does not lead, it drops the operations, and `peer` sends them to the next leader."""
        try:
            if is_words(payload):
                self._hear(peer, payload)
            elif self.engine.is_leader:
                self._forwarding.receive(peer, payload)
        except (Unreadable, UnreadableMessage):
            self.rejected_messages += 1
            log.warning("peer_message_rejected", peer=peer)

    def _hear(self, peer: str, payload: bytes) -> None:
        said = self._levels.heard(peer, payload)
        own = self._levels.own
        if said.level > own.highest:
            raise EngineFailure(f"the log of {peer} {own.why_not(said.level)}")
        if said.highest < self._table.level:
            log.warning("peer_is_too_old", peer=peer, version=said.version, knows=said.highest)
        if self.engine.is_leader:
            self.engine.wake()

    def on_peer_connected(self, peer: str) -> None:
        self._levels.connected(peer)
        self.engine.send(peer, self._levels.words(self._table.level))
        if peer == self.leader:
            self._forwarding.forward_again()

    def on_leader(self, leader: str | None, term: int) -> None:
        if leader != self.leader:
            self._leader_changes += leader is not None
            self._log_leader(leader, term)
        forwarding = self._forwarding
        forwarding.leader = leader
        if leader is not None and self._submissions.last_sequence == 0:
            # The first operation of a new boot withdraws what waited, without an idempotency key, at the process before this one.
            forwarding.propose(Barrier())
        if leader == self.name:
            forwarding.lead(term)
        forwarding.forward_again()
        if leader is None:
            self._answer_overdue()

    # -- inside ----------------------------------------------------------------------------------------

    def _refused_at_once(self, operation: Operation, tenant: str) -> Refused | None:
        """Why nothing is proposed; None: it is accepted."""
        if not self._members.has_own:
            return removed(self.name)
        if needed(operation) > self._table.level:
            return self._refuse_below_level(operation)
        books, admission = self._submissions, self._admission
        waiting = len(books.waiting)
        if admission.admits(operation, in_flight=books.in_flight, waiting=waiting, tenant=tenant):
            return None
        wait_ms = operation.wait_ms if isinstance(operation, Acquire) else 0
        return overloaded(admission.retry_after_ms(self._clock_ns(), tenant, wait_ms))

    def _refuse_below_level(self, operation: Operation) -> Refused:
        """Refuse an operation that needs a higher format level. The refusal is retryable if the level may be about to rise."""
        level = needed(operation)
        detail = f"not before every node of the cluster runs this version (format level {level}); see `holdfast doctor`"
        common = self._levels.common(self.engine.connected_peers)
        # A new cluster rises when its last node connects. Only an acquire waits for that: a release must free its lock now.
        awaits_peer = common == 0 and isinstance(operation, Acquire)
        may_rise = not self.is_ready or common >= level or awaits_peer
        is_retryable = may_rise and self._levels.own.highest >= level
        return Refused("no_leader" if is_retryable else "conflict", detail)

    def _last_applied(self, node: str, boot: int) -> int:
        """Of this boot of `node`: its last operation; 0 in the middle of an entry, and it will be asked again."""
        table = self._table
        return table.machine.last_sequence(node, boot) if table.is_whole else 0

    def _log_leader(self, leader: str | None, term: int) -> None:
        before = self.leader
        if leader is not None:
            log.info("leader_elected", leader=leader, term=term, before=before)
            return
        reason = "it does not respond, or another node has started an election"
        if before == self.name:
            reason = "this node has stepped down: its leadership was transferred, or it is cut off from a majority"
        elif before not in self.engine.connected_peers:
            reason = "it is disconnected"
        log.warning("leader_lost", leader=before, term=term, reason=reason)

    def keep_house(self) -> None:
        """Four times a second: how much comes in, callers that have waited long enough, a leader that made no progress, the passing
        of time."""
        now_ns = self._clock_ns()
        engine = self.engine
        self._lag.look(now_ns, has_leader=self.leader is not None)
        books = self._submissions
        self._admission.look(now_ns, applied=books.settled, oldest_ns=books.oldest_ns)
        self._answer_overdue()
        self._forwarding.retry_stalled(now_ns)
        if engine.is_leader:
            self._orphans.withdraw_for_disconnected(self._members.ever, now_ns)
            engine.wake()
        else:
            self._orphans.follow()

    def _answer_overdue(self) -> None:
        """Callers that have waited long enough, which all have if this node was removed: it applies nothing any more."""
        self._members.look(self.engine)
        now_ns = self._clock_ns() if self._members.has_own else END_OF_TIME_NS
        for orphan in self._submissions.answer_overdue(now_ns):
            self._orphans.give_back(orphan)

    def _on_timer(self) -> None:
        self.keep_house()
        loop = asyncio.get_running_loop()
        self._housekeeping = loop.call_later(TIME_PERIOD_MS / 1000, self._on_timer)


def why_not_readable(payload: bytes, levels: Levels) -> str | None:
    """Why a log entry cannot be applied by a version that knows these levels: a sentence. None: its level is known."""
    level = level_of(payload)
    return None if level is None else levels.why_not(level)
