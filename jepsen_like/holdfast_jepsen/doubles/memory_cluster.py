"""An in-memory journal and a Raft cluster in virtual time, for tests and simulators.

The caller controls all time, randomness and faults. The journal has the guarantees of the one on disk, and loses
unsynced changes in a crash.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, overload

from holdfast_coordinator.raft.storage.writer import JournalWrite
from holdfast_jepsen.doubles.raft_driver import DrivenProcess, RaftDriver, VirtualClock

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from holdfast_coordinator.raft.core.kernel import Kernel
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

    def __init__(self, stored: State = ([], (0, None), 1)) -> None:
        entries, self._vote, self._commit_index = stored
        self._entries = list(entries)
        self._durable = stored
        """What a crash would leave."""
        self._counted: State = self._durable
        """The state after the last finished write."""
        self.is_changed = False
        self.write_in_flight: JournalWrite | None = None
        self.writer: Writer | None = None
        self.clock: Callable[[], float] = float
        self.sync_count = 0

    def copy_after_crash(self) -> MemoryJournal:
        """Return the journal that a restart would find after a power loss now."""
        return MemoryJournal(self._durable)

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


class Cluster(RaftDriver[DrivenProcess]):
    """A cluster of Raft nodes whose faults a test starts and ends one by one.

    `make` builds a node from its name and is called again after a crash, so it should keep each node's journal. `carry`
    transforms each message in transit; tests use it to exercise the real codec.
    """

    def __init__(
        self,
        names: Sequence[str],
        make: Callable[[str], Kernel],
        *,
        clock: VirtualClock,
        carry: Callable[[Any], Any] = lambda message: message,
    ) -> None:
        super().__init__(clock)
        self.names = sorted(names)
        self._make = make
        self._carry = carry
        for name in self.names:
            self.start(name)

    @property
    def nodes(self) -> dict[str, Kernel]:
        """The running nodes, by name."""
        return {name: process.kernel for name, process in self.running.items()}

    def start(self, name: str) -> None:
        """Start a node and connect it to every reachable peer."""
        self.running[name] = DrivenProcess(name, self._make(name))
        for other in self.names:
            if other != name:
                self._connect(name, other)

    def crash(self, name: str) -> None:
        """Crash a node, and drop the messages in flight to and from it."""
        for other in self.names:
            self._disconnect(name, other)
        del self.running[name]

    def heal_link(self, one: str, other: str) -> None:
        """Restore the connection between two nodes."""
        self._cut_until.pop(frozenset((one, other)), None)
        if not self.are_connected(one, other):
            self._connect(one, other)

    def isolate(self, name: str) -> None:
        """Partition a node from all other nodes."""
        for other in self.names:
            if other != name:
                self.cut_link(name, other)

    def heal_all(self) -> None:
        """Restore all broken connections, and resume all paused links."""
        for one, other in sorted(map(sorted, self._cut_until)):
            self.heal_link(one, other)
        self._held_until.clear()

    def messages_in_flight(self, sender: str, receiver: str) -> list[Any]:
        """Return the undelivered messages from `sender` to `receiver`."""
        if not self.are_connected(sender, receiver):
            return []
        return [message for _, message in self.running[sender].outgoing[receiver].queue]

    def deliver_one(self, sender: str, receiver: str) -> None:
        """Deliver the next message of a paused link, then tick the receiver and send its outgoing messages."""
        link = self.running[sender].outgoing[receiver]
        self._deliver(link, link.queue.popleft()[1])
        self._run_round(link.receiver)

    def run_until(self, condition: Callable[[], bool], *, within: float) -> None:
        """Run the cluster until `condition` is true, or raise AssertionError after `within` virtual seconds."""
        if not condition() and not self.run_for(within, until=lambda _: condition()):
            raise AssertionError(f"condition not met within {within} s of virtual time")

    def run_round_on_node(self, name: str) -> None:
        """Tick one node and send its outgoing messages."""
        self._run_round(self.running[name])

    def _send(self, process: DrivenProcess, peer: str, batch: Sequence[Any]) -> None:
        if peer in process.outgoing:
            super()._send(process, peer, [self._carry(message) for message in batch])

    def _connect(self, one: str, other: str) -> None:
        if not self._is_cut(one, other) and {one, other} <= self.running.keys():
            self._open(self.running[one], self.running[other])
