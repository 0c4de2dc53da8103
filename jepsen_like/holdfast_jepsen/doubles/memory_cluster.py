"""An in-memory journal and a Raft cluster in virtual time, for tests and simulators.

The caller controls all time, randomness and faults. The journal has the guarantees of the one on disk, and loses
unsynced changes in a crash.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, overload

from holdfast_coordinator.raft.storage.writer import JournalWrite

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from holdfast_coordinator.raft.storage.writer import Writer

Entry = tuple[bytes, int, int]
State = tuple[list[Entry], tuple[int, str | None], int]
"""A journal's entries, its term and vote, and its commit index."""


class MemoryJournal:
    """An in-memory Raft journal of (command, index, term) that loses unsynced changes in a crash.

    Its writes run in place, unless the caller sets `writer`, and `clock` to the clock of the kernel.
    """

    is_failed_or_closed = may_need_several_syncs = False
    unwritten_bytes = 0

    def __init__(self) -> None:
        self._entries: list[Entry] = []
        self._vote: tuple[int, str | None] = (0, None)
        self._commit_index = 1
        self._durable: State = ([], (0, None), 1)
        """What a crash would leave."""
        self._counted: State = self._durable
        """The state after the last finished write."""
        self.is_changed = False
        self.write_in_flight: JournalWrite | None = None
        self.writer: Writer | None = None
        self.clock: Callable[[], float] = float
        self.sync_count = 0
        self.sync_observer: Callable[[float], None] | None = None

    def copy_after_crash(self) -> MemoryJournal:
        """Return the journal that a restart would find after a power loss now."""
        after = MemoryJournal()
        entries, after._vote, after._commit_index = after._durable = after._counted = self._durable
        after._entries = list(entries)
        return after

    @property
    def durable_index(self) -> int:
        """Return the index of the last current log entry that a finished write has stored."""
        stored, entries = self._counted[0], self._entries
        if not (stored and entries):
            return 0
        index, first = min(stored[-1][1], entries[-1][1]), max(stored[0][1], entries[0][1])
        while index >= first and stored[index - stored[0][1]] != entries[index - entries[0][1]]:
            index -= 1
        return index if index >= first else 0

    @property
    def is_vote_durable(self) -> bool:
        """Return whether a finished write has stored the current term and vote."""
        return self._vote == self._counted[1]

    def start_write(self, *, in_place: bool) -> None:
        """Start writing all changes, unless a write is in flight."""
        if not self.is_changed or self.write_in_flight is not None:
            return
        store = partial(self._store, (list(self._entries), self._vote, self._commit_index))
        self.is_changed = False
        self.write_in_flight = write = JournalWrite(store, 0, not self.is_vote_durable, self.clock)
        if in_place or self.writer is None:
            write.run()
        else:
            self.writer.start(write)

    def finish_write(self, *, waits: bool = False) -> JournalWrite | None:
        """Count the write in flight as durable and return it, if it has ended. With `waits`, block until it has."""
        write = self.write_in_flight
        if write is not None and waits and self.writer is not None and not write.has_ended:
            self.writer.wait()
        if write is None or not write.has_ended:
            return None
        self.write_in_flight = None
        if write.error is not None:
            raise write.error
        self._counted = self._durable
        self.sync_count += 1
        if self.sync_observer is not None:
            self.sync_observer(write.seconds)
        return write

    def sync(self) -> None:
        """Make all journal changes durable."""
        self.finish_write(waits=True)
        self.start_write(in_place=True)
        self.finish_write()

    def _store(self, state: State) -> None:
        self._durable = state

    def add(self, command: bytes, idx: int, term: int) -> None:
        """Append an entry to the log."""
        self._entries.append((command, idx, term))
        self.is_changed = True

    def clear(self) -> None:
        """Delete all log entries."""
        self._entries.clear()
        self.is_changed = True

    def deleteEntriesFrom(self, entry_from: int) -> None:
        """Delete the log entries from position `entry_from` onwards."""
        del self._entries[entry_from:]
        self.is_changed = True

    def deleteEntriesTo(self, entry_to: int) -> None:
        """Delete the log entries before position `entry_to`."""
        del self._entries[:entry_to]
        self.is_changed = True

    @overload
    def __getitem__(self, item: int) -> Entry: ...
    @overload
    def __getitem__(self, item: slice) -> list[Entry]: ...
    def __getitem__(self, item: int | slice) -> Entry | list[Entry]:
        return self._entries[item]

    def __len__(self) -> int:
        return len(self._entries)

    def _destroy(self) -> None: ...

    def setRaftCommitIndex(self, raft_commit_index: int) -> None:
        """Set the commit index, a hint that is saved with the next sync but does not cause one."""
        self._commit_index = raft_commit_index

    def getRaftCommitIndex(self) -> int:
        """Return the stored commit index, capped at the end of the log."""
        return min(self._commit_index, self._entries[-1][1]) if self._entries else 1

    def setCurrentTerm(self, term: int, voted_for: str | None) -> None:
        """Set the term and the vote, which become durable with the next sync."""
        self._vote = (term, voted_for)
        self.is_changed = True

    def getCurrentTerm(self) -> int:
        """Return the current Raft term."""
        return self._vote[0]

    def getVotedForNodeId(self) -> str | None:
        """Return the node that received this node's vote in the current term, or None."""
        return self._vote[1]

    def onOneSecondTimer(self) -> None:
        """Ignore the periodic timer, because an in-memory journal needs no housekeeping."""


@dataclass(slots=True)
class VirtualClock:
    """A clock in seconds that advances only when a test sets `now`."""

    now: float = 1000.0

    def __call__(self) -> float:
        """Return the current virtual time in seconds."""
        return self.now


class ClusterNode(Protocol):
    """The part of the Raft kernel's interface that an in-memory cluster drives."""

    def on_peer_connected(self, peer: str) -> None:
        """Register a new connection to a peer."""

    def on_peer_disconnected(self, peer: str) -> None:
        """Register a closed connection to a peer."""

    def receive(self, peer: str, message: Any) -> object:
        """Handle a message from a peer."""

    def tick(self) -> None:
        """Run the election and replication work that is due."""

    def sync_and_send(self, deliver: Callable[[str, Sequence[Any]], None]) -> None:
        """Sync the journal and send the queued messages through `deliver`."""

    def next_deadline(self) -> float | None:
        """Return the time at which the next tick is due, or None."""


class Cluster:
    """A deterministic cluster of Raft nodes in one process, with virtual time and ordered links.

    `make` builds a node from its name and is called again after a crash, so it should keep each node's journal. `carry`
    transforms each message in transit; tests use it to exercise the real codec.
    """

    LATENCY_SECONDS = 0.001

    def __init__(
        self,
        names: Sequence[str],
        make: Callable[[str], ClusterNode],
        *,
        clock: VirtualClock,
        carry: Callable[[Any], Any] = lambda message: message,
    ) -> None:
        self.names = sorted(names)
        self.clock = clock
        self.nodes: dict[str, ClusterNode] = {}
        self._make = make
        self._carry = carry
        self._links: dict[tuple[str, str], deque[tuple[float, Any]]] = {}
        self._held: set[tuple[str, str]] = set()
        self._cut: set[frozenset[str]] = set()
        for name in self.names:
            self.start(name)

    # Faults.

    def start(self, name: str) -> None:
        """Start a node and connect it to every reachable peer."""
        self.nodes[name] = self._make(name)
        for other in self.names:
            if other != name:
                self._connect(name, other)

    def crash(self, name: str) -> None:
        """Crash a node, and drop the messages in flight to and from it."""
        for other in self.names:
            self._disconnect(name, other)
        del self.nodes[name]

    def cut_link(self, one: str, other: str) -> None:
        """Break the connection between two nodes, and drop its messages in flight."""
        self._disconnect(one, other)
        self._cut.add(frozenset((one, other)))

    def heal_link(self, one: str, other: str) -> None:
        """Restore the connection between two nodes."""
        self._cut.discard(frozenset((one, other)))
        if (one, other) not in self._links:
            self._connect(one, other)

    def isolate(self, name: str) -> None:
        """Partition a node from all other nodes."""
        for other in self.names:
            if other != name:
                self.cut_link(name, other)

    def heal_all(self) -> None:
        """Restore all broken connections, and resume all paused links."""
        for pair in sorted(map(sorted, self._cut)):
            self.heal_link(pair[0], pair[1])
        self._held.clear()

    def pause_link(self, sender: str, receiver: str) -> None:
        """Delay all messages from `sender` to `receiver` without breaking the connection."""
        self._held.add((sender, receiver))

    def resume_link(self, sender: str, receiver: str) -> None:
        """Resume delivery of the delayed messages from `sender` to `receiver`."""
        self._held.discard((sender, receiver))

    def messages_in_flight(self, sender: str, receiver: str) -> list[Any]:
        """Return the undelivered messages from `sender` to `receiver`."""
        return [message for _, message in self._links.get((sender, receiver), ())]

    def deliver_one(self, sender: str, receiver: str) -> None:
        """Deliver the next message of a paused link, then tick the receiver and send its outgoing messages."""
        self.nodes[receiver].receive(sender, self._links[(sender, receiver)].popleft()[1])
        self.run_round_on_node(receiver)

    # Time.

    def run_for(self, seconds: float) -> None:
        """Run the cluster for `seconds` of virtual time."""
        end = self.clock.now + seconds
        while (at := self._next_event_time()) is not None and at <= end:
            self.clock.now = max(self.clock.now, at)
            self.run_due_rounds()
        self.clock.now = end

    def run_until(self, condition: Callable[[], bool], *, within: float) -> None:
        """Run the cluster until `condition` is true, or raise AssertionError after `within` virtual seconds."""
        end = self.clock.now + within
        while not condition():
            at = self._next_event_time()
            if at is None or at > end:
                raise AssertionError(f"condition not met within {within} s of virtual time")
            self.clock.now = max(self.clock.now, at)
            self.run_due_rounds()

    def run_due_rounds(self) -> None:
        """Tick every node that has an incoming message or an expired deadline, and send its outgoing messages."""
        now = self.clock.now
        for name in self.names:
            node = self.nodes.get(name)
            if node is None:
                continue
            received = [
                self._deliver_messages(node, sender, name, now)
                for sender in self.names
                if sender != name
            ]
            deadline = node.next_deadline()
            if any(received) or (deadline is not None and deadline < now):
                self.run_round_on_node(name)

    def run_round_on_node(self, name: str) -> None:
        """Tick one node and send its outgoing messages."""
        node = self.nodes[name]
        node.tick()
        node.sync_and_send(lambda peer, messages: self._send(name, peer, messages))

    # Helpers.

    def _next_event_time(self) -> float | None:
        times = [
            link[0][0]
            for pair, link in self._links.items()
            if link and pair not in self._held and pair[1] in self.nodes
        ]
        for node in self.nodes.values():
            deadline = node.next_deadline()
            if deadline is not None:
                # A deadline expires only when the clock is strictly later.
                times.append(deadline + 1e-6)
        return max(min(times), self.clock.now) if times else None

    def _deliver_messages(self, node: ClusterNode, sender: str, receiver: str, now: float) -> bool:
        link = self._links.get((sender, receiver))
        if not link or (sender, receiver) in self._held:
            return False
        count = 0
        while link and link[0][0] <= now:
            node.receive(sender, link.popleft()[1])
            count += 1
        return count > 0

    def _send(self, sender: str, receiver: str, messages: Sequence[Any]) -> None:
        link = self._links.get((sender, receiver))
        if link is not None:
            at = self.clock.now + self.LATENCY_SECONDS
            link.extend((at, self._carry(message)) for message in messages)

    def _connect(self, one: str, other: str) -> None:
        if frozenset((one, other)) in self._cut or not {one, other} <= self.nodes.keys():
            return
        for pair in ((one, other), (other, one)):
            self._links[pair] = deque()
        self.nodes[one].on_peer_connected(other)
        self.nodes[other].on_peer_connected(one)

    def _disconnect(self, one: str, other: str) -> None:
        if self._links.pop((one, other), None) is None:
            return
        del self._links[(other, one)]
        for name, peer in ((one, other), (other, one)):
            if name in self.nodes:
                self.nodes[name].on_peer_disconnected(peer)
