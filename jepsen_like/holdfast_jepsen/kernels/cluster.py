"""A deterministic cluster of Raft state machines (kernels), with a simulated network, virtual time, faults and an operator.

A node also gets a round when its journal write ends. The safety and timing checkers inspect every step, and raise `Violation` if
a rule is broken.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import random
from dataclasses import dataclass
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Final

import msgpack

from holdfast_coordinator.raft import scheduler
from holdfast_coordinator.raft.core import messages
from holdfast_coordinator.raft.core.kernel import KernelConfig
from holdfast_coordinator.raft.errors import AdminRefused
from holdfast_coordinator.raft.membership.peers import ACCEPTED
from holdfast_coordinator.raft.storage.run_history import Position
from holdfast_jepsen.doubles.raft_driver import (
    LATENCY_SECONDS,
    DrivenProcess,
    Link,
    RaftDriver,
    VirtualClock,
)
from holdfast_jepsen.kernels import rollbacks
from holdfast_jepsen.kernels.history import History, Situation, Violation
from holdfast_jepsen.kernels.node import (
    CutPoint,
    Node,
    PowerCut,
    Storage,
    describe_member,
)
from holdfast_jepsen.kernels.safety import SafetyChecker
from holdfast_jepsen.kernels.timing import TimingChecker

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

TIMER_LATENESS_SECONDS: Final = 0.0001
"""The time by which a round follows its deadline, because pysyncobj compares strictly."""

UPKEEP_SECONDS: Final = 0.1
"""The interval at which nodes restart and dial, and at which the operator repeats `replace-node`."""

IDLE_TIMEOUT_SECONDS: Final = 3.0
"""The time after which a peer notices that a node has lost its power."""

RESTART_SECONDS: Final = 0.3
"""The time for which a node stays down after a power cut inside a sync."""

IDLE_ROUNDS_MAX: Final = 200
"""The number of immediate rounds in a row from which a kernel counts as spinning."""


@dataclass(frozen=True, slots=True)
class Settings:
    """The size, limits and load of a simulated Raft cluster.

    Attributes:
        nodes: The number of initial members.
        seed: The seed of the election timeouts, sync durations and payloads.
        entry_bytes_max: The maximum size of a log entry. A small one splits a backlog into many appends; a member list needs 256.
        uncommitted_entries_max: The maximum number of uncommitted entries in a leader's log.
        buffered_messages_max: The number of undelivered messages at which a send buffer is full.
        message_seconds: The transmission time of one message. With 0, messages that are sent together arrive together.
        proposal_seconds: The interval at which every node that believes it leads gets a proposal.
        sync_seconds: The duration of a sync on a healthy disk. Below a millisecond, a kernel writes in place.
    """

    nodes: int = 3
    seed: int = 0
    entry_bytes_max: int = 4096
    uncommitted_entries_max: int = 64
    buffered_messages_max: int = 64
    message_seconds: float = 0.0
    proposal_seconds: float = 0.25
    sync_seconds: float = 0.002


class Process(DrivenProcess):
    """A running node with its checkers, its connections and the state of its scheduler."""

    def __init__(self, node: Node, history: History) -> None:
        super().__init__(node.name, node.kernel)
        self.node = node
        self.safety = SafetyChecker(node, history)
        self.timing = TimingChecker(node, history)
        self.round_at = node.now
        self.housekeeping_at = node.now + scheduler.JOURNAL_TIMER_SECONDS
        self.late_at = math.inf
        self.stalls = self.immediate_rounds = 0
        self.last_sent: messages.Message | None = None
        """The last message of the last round, if it sent any."""

    @property
    def due_at(self) -> float:
        """The time of the next round, or of the end of the write in flight if that is earlier."""
        return min(self.round_at, self.node.journal.write_ends_at)

    @property
    def blocked_until(self) -> float:
        """The node's own clock."""
        return self.node.now

    def leads_after(self, term: int) -> bool:
        """Return whether this node leads a later term than `term`."""
        return self.kernel.is_leader and self.kernel.term > term


class KernelCluster(RaftDriver[Process]):
    """Raft kernels that run in virtual time, under the faults that the caller injects."""

    def __init__(self, settings: Settings) -> None:
        super().__init__(VirtualClock())
        self.settings = settings
        self.message_seconds = settings.message_seconds
        founders = [f"n{number}" for number in range(1, settings.nodes + 1)]
        self.history = History(founders)
        self.names = founders
        """Every node that has been started, member or not."""
        self.replaced: str | None = None
        """The node that has lost its disk and may not vote yet."""
        self._rng = random.Random(settings.seed)
        self._stopped = {
            name: (self._create_storage(name, is_founder=True), 0.0) for name in founders
        }
        """The storage of each node that is down, and the time of its restart."""
        self._run_upkeep()
        self._timers[self._propose_periodically] = self.now

    # State.

    @property
    def leader(self) -> Process | None:
        """The running leader with the highest term, or None if no running node is a leader."""
        leaders = [each for each in self.running.values() if each.kernel.is_leader]
        return max(leaders, key=attrgetter("kernel.term"), default=None)

    @property
    def members(self) -> list[Process]:
        """The running nodes that belong to the latest committed membership, sorted by name."""
        names = self.history.committed.membership.names
        return [self.running[name] for name in sorted(names & self.running.keys())]

    # Time.

    def call(self, process: Process, action: Callable[[Process], object]) -> None:
        """Call `action` on a node as soon as any sync or pause that blocks the node ends, and schedule the node's next tick."""
        process.round_at = self.now
        self._perform(process, action)
        self._schedule(process)

    def _perform(self, process: Process, action: Callable[[Process], object]) -> None:
        process.node.now = max(process.node.now, self.now)
        try:
            action(process)
        except PowerCut:
            self.history.situations[Situation.POWER_CUT_IN_SYNC] += 1
            self.crash(process, RESTART_SECONDS)
        else:
            process.safety.after_step()

    # Faults.

    def isolate(
        self, name: str, seconds: float, *, inbound: bool = True, outbound: bool = True
    ) -> None:
        """Delay a node's incoming messages, outgoing messages or both for `seconds`, without closing its connections."""
        for peer in self.names:
            if inbound:
                self.pause_link(peer, name, seconds)
            if outbound:
                self.pause_link(name, peer, seconds)

    def freeze(self, process: Process, seconds: float) -> None:
        """Stop a process for `seconds`, as SIGSTOP does."""
        process.node.now = max(process.node.now, self.now + seconds)

    def crash(self, process: Process, seconds: float, *, is_kill: bool = False) -> None:
        """Cut a node's power (with `is_kill`, kill its process), and restart it after `seconds`. Sent messages still arrive.

        A write in flight reaches the disk completely, with only its vote, or not at all.
        """
        del self.running[process.name]
        process.node.journal.cut_power(self._rng.choice(list(CutPoint)))
        storage = process.node.copy_storage(keeps_page_cache=is_kill)
        self._stopped[process.name] = storage, self.now + seconds
        for link in process.outgoing.values():
            link.queue.append((self.now + (0.0 if is_kill else IDLE_TIMEOUT_SECONDS), None))
            self._schedule(link.receiver)
        process.outgoing.clear()

    def lose_disk(self, process: Process) -> None:
        """Restart a node with an empty data directory. The simulated operator then asks the leader to readmit the node."""
        self.crash(process, 0.0)
        self.replaced = name = process.name
        self._stopped[name] = self._create_storage(name, is_founder=False), self.now

    def heal(self) -> None:
        """End every fault, and start every node."""
        self._held_until.clear()
        self._cut_until.clear()
        self.latency_seconds = LATENCY_SECONDS
        self._stopped = {name: (storage, 0.0) for name, (storage, _) in self._stopped.items()}
        self._run_upkeep()
        for process in self.running.values():
            node = process.node
            node.storage.sync_seconds = self.settings.sync_seconds
            node.hang_seconds, node.journal.cut_point = 0.0, None

    # Clients and the operator.

    def propose(self, count: int) -> None:
        """Give `count` proposals to every node that believes it leads."""
        leaders = [each for each in self.running.values() if each.kernel.is_leader]
        self.history.situations[Situation.TWO_LEADERS_OF_DIFFERENT_TERMS] += len(leaders) > 1
        for process in leaders:
            process.node.host.proposals += count
            process.round_at = min(process.round_at, self.now)

    def _propose_periodically(self) -> None:
        self._timers[self._propose_periodically] = self.now + self.settings.proposal_seconds
        self.propose(1)

    def elect(self, process: Process, seconds: float) -> bool:
        """Postpone all other nodes' elections so that `process` wins a new term, and return whether it did within `seconds`."""
        term = max(self.history.leaders)
        for _ in range(math.ceil(seconds / 0.1)):
            for other in self.running.values():
                if other is not process:
                    self._perform(other, lambda each: each.kernel.postpone_election())
            if self.run_for(0.1, until=lambda each: each.leads_after(term)):
                return self.leader is process
        return False

    def change_members(self, process: Process, name: str, *, adds: bool) -> None:
        """Ask `process` to add or remove the member `name`, and ignore a refusal. If `name` is new, also create that node."""
        if name not in self.names:
            self.names = [*self.names, name]
            self._stopped[name] = self._create_storage(name, is_founder=False), 0.0

        def change(process: Process) -> None:
            with contextlib.suppress(AdminRefused):
                process.kernel.change_members(adds=adds, member=describe_member(name))

        self.call(process, change)

    # Rounds.

    def _step(self, process: Process) -> None:
        self._perform(process, self._end_write_and_step)

    def _end_write_and_step(self, process: Process) -> None:
        process.last_sent = None
        if process.node.journal.write_ends_at <= self.now:
            process.node.journal.end_write()
            process.round_at = self.now
        super()._step(process)

    def _deliver(self, link: Link[Process], message: messages.Message) -> bool:
        process, sender = link.receiver, link.sender
        node, peer = process.node, sender.name
        node.rollback_detector.observe_messages(peer, (message,))
        process.timing.before_receive(peer, message)
        is_due = node.kernel.receive(peer, message)
        process.safety.after_receive(peer, sender.node.directory.id, message)
        process.timing.after_receive(peer, message)
        self._check_evidence(node, sender, rollbacks.list_forgetful_positions(message))
        if isinstance(message, messages.Vote) and message.term == sender.kernel.term:
            rollbacks.check_evidence_is_written(node, sender.node)
        if link.is_full and not link.queue:
            link.is_full = False
            if self.are_connected(peer, process.name):
                self.call(sender, lambda each: each.kernel.resume_peer(process.name))
        return is_due

    def _run_round(self, process: Process) -> None:
        node, kernel, started_at = process.node, process.kernel, process.node.now
        process.stalls = process.stalls + 1 if started_at > process.late_at else 0
        if 0 < process.stalls <= scheduler.ELECTION_POSTPONEMENTS_MAX:
            kernel.postpone_election()
        leader, node.journal.finished_write = kernel.leader, None
        kernel.tick()
        process.safety.after_step()
        process.timing.after_tick(leader)
        kernel.sync_and_send(lambda peer, batch: self._send(process, peer, batch))
        process.safety.after_round()
        process.timing.after_round(node.now - started_at)
        if started_at >= process.housekeeping_at:
            self._run_housekeeping(process)
        deadline = kernel.next_deadline()
        due_at = min(math.inf if deadline is None else deadline, process.housekeeping_at)
        wait = max(due_at - node.now, 0.0)
        process.round_at = node.now + wait + TIMER_LATENESS_SECONDS
        process.late_at = started_at + wait + node.config.election_s[0] * scheduler.STALL_FRACTION
        is_spinning = not wait and node.now == started_at
        process.immediate_rounds = process.immediate_rounds + 1 if is_spinning else 0
        if process.immediate_rounds > IDLE_ROUNDS_MAX:
            raise Violation(f"busy loop: {node.name} keeps asking for a round at {deadline}")
        for peer in sorted(kernel.to_disconnect):
            self._close(process, peer)
        kernel.to_disconnect.clear()

    def _run_housekeeping(self, process: Process) -> None:
        node = process.node
        process.kernel.run_housekeeping()
        process.timing.check_timeouts()
        process.housekeeping_at = node.now + scheduler.JOURNAL_TIMER_SECONDS
        for peer, link in process.outgoing.items():
            is_idle = not link.queue and self._held_until[node.name, peer] <= self.now
            if is_idle and self.are_connected(node.name, peer):
                self._report_progress(process, link.receiver)

    def _report_progress(self, sender: Process, receiver: Process) -> None:
        node, index = sender.node, sender.node.rollback_detector.stored_commit_index
        receiver.node.rollback_detector.on_progress_report(node.name, index)
        self._check_evidence(
            receiver.node, sender, [Position(node.kernel.term + 1, True, index - 1)]
        )
        if receiver.kernel.is_leader:  # one witness is enough, and reading is slow
            rollbacks.check_evidence_is_written(receiver.node, node)

    def _check_evidence(
        self, witness: Node, sender: Process, forgetful: Sequence[Position]
    ) -> None:
        directory, current = sender.node.directory.id, self.running.get(sender.name, sender).node
        node = current if current.directory.id == directory else sender.node
        rollbacks.check_evidence(witness, node, self.history, forgetful)

    # The network.

    def _send(self, process: Process, peer: str, batch: Sequence[messages.Message]) -> None:
        for message in batch:
            process.safety.on_send(peer, message)
            process.timing.on_send(peer, message)
            wire = msgpack.unpackb(msgpack.packb(messages.encode(message)))
            if messages.decode(wire, self.settings.entry_bytes_max) != message:
                raise Violation(f"codec: {message} changes on the wire")
        process.last_sent = batch[-1]
        super()._send(process, peer, batch)
        link = process.outgoing.get(peer)
        if link and len(link.queue) >= self.settings.buffered_messages_max and not link.is_full:
            link.is_full = True
            process.kernel.pause_peer(peer)
            self.history.situations[Situation.FULL_SEND_BUFFER] += 1

    def _report_connection(self, process: Process, peer: str, *, is_open: bool) -> None:
        if not is_open:
            process.node.rollback_detector.on_peer_disconnected()
        process.timing.before_connection_change(peer, is_open=is_open)
        self.call(process, partial(super()._report_connection, peer=peer, is_open=is_open))

    def _connect(self, one: Process, other: Process) -> None:
        """Run the handshake of `raft.transport`. A connection that both sides accept replaces an older one."""
        sides = ((one.node, other.node), (other.node, one.node))
        runs = [a.rollback_detector.build_introduction(b.name, b.directory.id) for b, a in sides]
        identities = [b.registry.build_introduction() for _, b in sides]
        verdicts = []
        for (node, peer), run, identity in zip(sides, runs, identities, strict=True):
            node.rollback_detector.check_self(peer.name, run)
            if node.rollback_detector.is_rolled_back:
                raise Violation(f"false accusation: the intact {node.name} fails {run}")
            verdicts.append(node.registry.check_peer(peer.name, identity))
        if any(verdict.code != ACCEPTED for verdict in verdicts):
            return
        for side, (node, peer) in enumerate(sides):
            node.registry.on_peer_accepted(peer.name, identities[side], verdicts[1 - side])
            if not node.rollback_detector.on_peer_accepted(
                peer.name, peer.directory.id, runs[side]
            ):
                raise Violation(f"false accusation: {node.name} rejects {runs[side]}")
        self._open(one, other)

    def _can_dial(self, one: Process, other: Process) -> bool:
        a, b = one.name, other.name
        is_held = max(self._held_until[a, b], self._held_until[b, a]) > self.now
        is_known = b in one.kernel.allowed_peers or a in other.kernel.allowed_peers
        return is_known and not (is_held or self._is_cut(a, b) or self.are_connected(a, b))

    # Upkeep.

    def _run_upkeep(self) -> None:
        self._timers[self._run_upkeep] = self.now + UPKEEP_SECONDS
        for name, (storage, start_at) in list(self._stopped.items()):
            if start_at <= self.now:
                del self._stopped[name]
                node = Node(storage, self.history, self.now, self._rng.random())
                self.running[name] = Process(node, self.history)
        for one, other in itertools.combinations(self.running.values(), 2):
            if self._can_dial(one, other):
                self._connect(one, other)
        if self.replaced is not None and (process := self.running.get(self.replaced)) is not None:
            self._replace_node(process)

    def _replace_node(self, process: Process) -> None:
        name, directory = process.name, process.node.directory.id
        if process.node.registry.may_vote(process.kernel.term + 1):
            self.replaced = None
            return
        leader = self.leader
        if leader is None or leader.node.now > self.now:
            return
        if leader.node.registry.refused.get(name) == directory:
            self.call(leader, lambda each: each.kernel.propose_new_directory(name, directory))

    def _create_storage(self, name: str, *, is_founder: bool) -> Storage:
        config = KernelConfig(
            name,
            tuple(sorted(self.history.committed.membership.names - {name})),
            max_entry_bytes=self.settings.entry_bytes_max,
            max_uncommitted_entries=self.settings.uncommitted_entries_max,
        )
        return Storage(config, is_founder, self.settings.sync_seconds)
