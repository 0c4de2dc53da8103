"""A simulated Raft cluster whose journal writes take virtual time, in the background or blocking the event loop."""

from __future__ import annotations

import itertools
import math
import random
import statistics
from collections.abc import Callable
from functools import partial

from recording_host import RecordingHost

from holdfast_coordinator.raft.core.kernel import Kernel, KernelConfig
from holdfast_coordinator.raft.core.messages import Message
from holdfast_coordinator.raft.storage.writer import JournalWrite
from holdfast_jepsen.doubles.memory_cluster import MemoryJournal, State
from holdfast_jepsen.doubles.raft_driver import DrivenProcess, Link, RaftDriver, VirtualClock

FAST = 0.0005
"""The seconds that a healthy disk takes for a sync; such a disk is written in place."""


class SlowJournal(MemoryJournal):
    """An in-memory journal with timed writes, which acts as its own `Writer`.

    Like the real journal, it needs two syncs for a vote, and one for entries or the seal.
    """

    def __init__(self, node: SlowNode) -> None:
        super().__init__()
        self.writer, self.clock = self, node.clock
        self._node = node
        self._written: tuple[object, object] = (self._vote, None)
        self._durations: list[float] = []
        self._ends_at = 0.0

    def start_write(self, *, in_place: bool) -> None:
        if self.is_changed and self.write_in_flight is None:
            vote, last = self._written
            self._written = self._vote, self[-1]
            syncs = range(3 if vote != self._vote else last != self[-1])
            self._durations = [self._node.sync_seconds() for _ in syncs]
            self._ends_at = self.clock() + sum(self._durations)
        super().start_write(in_place=in_place)

    def start(self, write: JournalWrite) -> None:
        self._skip_to_longest_sync(write)
        self._node.write_ends_at = self._ends_at

    def wait(self) -> None:
        assert self.write_in_flight is not None
        self.write_in_flight.run()

    def _skip_to_longest_sync(self, write: JournalWrite) -> None:
        write.sync_started_at = self._ends_at - max(self._durations, default=0.0)

    def _store(self, state: State) -> None:
        self._skip_to_longest_sync(self.write_in_flight)
        self._node.busy_until = max(self.clock(), self._ends_at)
        self._node.write_ends_at = math.inf
        super()._store(state)


class SlowNode(DrivenProcess):
    """A Raft kernel whose clock runs ahead of the cluster's while it is blocked on a write."""

    def __init__(self, cluster: SlowCluster, name: str) -> None:
        self.sync_seconds: Callable[[], float] = lambda: FAST
        self.busy_until = self.round_at = self.housekeeping_at = 0.0
        self.write_ends_at = math.inf
        self._cluster = cluster
        self.host, self.journal = RecordingHost(), SlowJournal(self)
        peers = tuple(each for each in cluster.names if each != name)
        rng = random.Random(cluster.random.random())  # noqa: S311 - a seeded run
        config = KernelConfig(name, peers)
        super().__init__(name, Kernel(config, self.journal, self.host, clock=self.clock, rng=rng))

    def clock(self) -> float:
        return max(self._cluster.now, self.busy_until)

    @property
    def due_at(self) -> float:
        return min(self.round_at, self.write_ends_at)

    @property
    def blocked_until(self) -> float:
        return self.busy_until


class SlowCluster(RaftDriver[SlowNode]):
    """Nodes with adjustable disks and network delay, and a client that proposes an entry every `interval` seconds."""

    def __init__(self, count: int = 3, *, seed: int = 0, interval: float = 0.25) -> None:
        super().__init__(VirtualClock())
        self.latency_seconds = 0.0005
        self.interval = interval
        self.random = random.Random(seed)  # noqa: S311 - a seeded run
        self.names = [f"n{number}" for number in range(1, count + 1)]
        self.held: set[str] = set()
        """Nodes to which no message is delivered."""
        self.commits: list[tuple[float, float]] = []
        """The time at which a leader applied each entry, and how long after its proposal that was."""
        self.nodes = {name: SlowNode(self, name) for name in self.names}
        self.running.update(self.nodes)
        for one, other in itertools.combinations(self.nodes.values(), 2):
            self._open(one, other)
        self._propose()
        self.run_for(2)

    @property
    def leader(self) -> SlowNode | None:
        leaders = [n for n in self.running.values() if n.kernel.is_leader]
        return max(leaders, key=lambda node: node.kernel.term, default=None)

    @property
    def term(self) -> int:
        return max(node.kernel.term for node in self.nodes.values())

    def roles(self) -> list[SlowNode]:
        """Return the leader, then the other nodes."""
        leader = self.leader
        assert leader is not None
        return [leader, *(node for node in self.nodes.values() if node is not leader)]

    def set_disks(self, seconds: float, *nodes: SlowNode) -> None:
        """Set the sync duration of the given nodes, or of all."""
        for node in nodes or self.nodes.values():
            node.sync_seconds = lambda: seconds

    def silence(self, node: SlowNode) -> None:
        """Stop a node for good, without closing its connections."""
        del self.running[node.name]

    def inject(self, sender: SlowNode, receiver: SlowNode, *messages: Message) -> None:
        """Send messages in the name of `sender`."""
        self._send(sender, receiver.name, messages)

    def longest_gap(self, seconds: float) -> float:
        """Run for `seconds`, and return the longest time without a commit."""
        begin = self.now
        self.run_for(seconds)
        times = [begin, *sorted(at for at, _ in self.commits if at > begin), self.now]
        return max(later - earlier for earlier, later in itertools.pairwise(times))

    def longest_latency(self, seconds: float) -> float:
        """Run for `seconds`, and return the longest time from a proposal to its commit."""
        count = len(self.commits)
        self.run_for(seconds)
        return max(latency for _, latency in self.commits[count:])

    def _propose(self) -> None:
        self._timers[self._propose] = self.now + self.interval
        if (leader := self.leader) is not None:
            leader.host.queue.append(repr(self.now).encode())
            leader.round_at = self.now

    def _step(self, node: SlowNode) -> None:
        if node.write_ends_at <= self.now:
            node.journal.wait()
            node.round_at = self.now
        self._before_step = len(node.host.applied), node.kernel.commit_index
        super()._step(node)

    def _deliver(self, link: Link[SlowNode], message: Message) -> bool:
        return link.receiver.name not in self.held and super()._deliver(link, message)

    def _run_round(self, node: SlowNode) -> None:
        kernel, (applied, commit_index) = node.kernel, self._before_step
        kernel.tick()
        if not kernel.is_leader:
            node.host.queue.clear()
        elif kernel.commit_index > commit_index:
            stored = [each.journal.durable_index for each in self.nodes.values()]
            assert kernel.commit_index <= statistics.median_low(stored)
        kernel.sync_and_send(partial(self._send, node))
        if kernel.is_leader:  # a response leaves only after a write that blocks the round
            self.commits += [
                (node.clock(), node.clock() - float(payload))
                for _, _, payload in node.host.applied[applied:]
            ]
        if self.now >= node.housekeeping_at:
            kernel.run_housekeeping()
            node.housekeeping_at = node.clock() + 1
        deadline = kernel.next_deadline()
        node.round_at = self.now + 1 if deadline is None else max(deadline, node.clock()) + 1e-4
