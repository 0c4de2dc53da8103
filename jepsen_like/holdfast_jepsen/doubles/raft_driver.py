"""The driver of every virtual Raft cluster: time, connections, and the choice of the node that runs next.

Like `raft.scheduler`, the driver runs a node only when a message or the node's own work requires it. Each such round ticks the
node and sends its messages. A connection is ordered, and loses nothing until it closes.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from dataclasses import dataclass, field
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, Self

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from holdfast_coordinator.raft.core.kernel import Kernel

LATENCY_SECONDS: Final = 0.001


@dataclass(slots=True)
class VirtualClock:
    """A clock in seconds that advances only when a test or a driver sets `now`."""

    now: float = 1000.0

    def __call__(self) -> float:
        """Return the current virtual time in seconds."""
        return self.now


class DrivenProcess:
    """A running Raft kernel, or a substitute with the same methods, and its connections."""

    def __init__(self, name: str, kernel: Kernel) -> None:
        self.name, self.kernel = name, kernel
        self.incoming: dict[str, Link[Self]] = {}
        self.outgoing: dict[str, Link[Self]] = {}
        self.wake_at = 0.0
        """The time of the next step, which the driver keeps up to date."""

    @property
    def due_at(self) -> float:
        """The time at which the process needs a round even without a message."""
        deadline = self.kernel.next_deadline()
        return math.inf if deadline is None else deadline + 1e-6  # pysyncobj compares strictly

    @property
    def blocked_until(self) -> float:
        """The time before which the process takes no step, and none of its messages leaves."""
        return 0.0


@dataclass(slots=True, eq=False)
class Link[P: DrivenProcess]:
    """One direction of a connection, as a queue of (arrival time, message). A message of None marks the connection's close."""

    sender: P
    receiver: P
    queue: deque[tuple[float, Any]] = field(default_factory=deque)
    is_full: bool = False


class RaftDriver[P: DrivenProcess]:
    """Runs processes deterministically in virtual time. A subclass starts and connects them, and may extend each step."""

    def __init__(self, clock: VirtualClock) -> None:
        self.clock = clock
        self.latency_seconds = LATENCY_SECONDS
        self.message_seconds = 0.0
        self.running: dict[str, P] = {}
        self._timers: dict[Callable[[], None], float] = {}
        """The next time of each periodic action, which the action itself must advance."""
        self._held_until: defaultdict[tuple[str, str], float] = defaultdict(float)
        self._cut_until: dict[frozenset[str], float] = {}

    @property
    def now(self) -> float:
        """The virtual time in seconds."""
        return self.clock.now

    def run_for(self, seconds: float, until: Callable[[P], object] | None = None) -> P | None:
        """Advance virtual time by `seconds`, or until `until` is true for a process that has just taken a step.

        Returns:
            The process that satisfied `until`, or None if the time ran out.
        """
        end = self.now + seconds
        self._schedule(*self.running.values())  # the caller may have changed any of them
        while True:
            process = min(self.running.values(), key=attrgetter("wake_at"), default=None)
            at = min((math.inf if process is None else process.wake_at, *self._timers.values()))
            if at > end:
                self.clock.now = end
                return None
            self.clock.now = max(self.now, at)
            if process is not None and at == process.wake_at:
                self._step(process)
                self._schedule(process)
                if until is not None and process.name in self.running and until(process):
                    return process
            else:
                next(action for action, due_at in self._timers.items() if due_at == at)()
                self._schedule(*self.running.values())

    def are_connected(self, one: str, other: str) -> bool:
        """Return whether both nodes run, and have the same connection open."""
        link = self.running[one].outgoing.get(other) if one in self.running else None
        peer = self.running.get(other)
        return link is not None and peer is not None and peer.incoming.get(one) is link

    def pause_link(self, sender: str, receiver: str, seconds: float = math.inf) -> None:
        """Deliver nothing from `sender` to `receiver` for `seconds` from now, without closing their connection."""
        self._held_until[sender, receiver] = self.now + seconds

    def resume_link(self, sender: str, receiver: str) -> None:
        """Resume delivery of the delayed messages from `sender` to `receiver`."""
        self.pause_link(sender, receiver, 0.0)

    def cut_link(self, one: str, other: str, seconds: float = math.inf) -> None:
        """Close a connection, lose its messages, and prevent a new one for `seconds`."""
        self._cut_until[frozenset((one, other))] = self.now + seconds
        self._disconnect(one, other)

    # Steps.

    def _schedule(self, *processes: P) -> None:
        for process in processes:
            at = process.due_at
            for peer, link in process.incoming.items():
                if link.queue:
                    at = min(at, max(link.queue[0][0], self._held_until[peer, process.name]))
            process.wake_at = max(at, process.blocked_until)

    def _step(self, process: P) -> None:
        """Deliver the messages that have arrived for a process and, if it has work due, run a round."""
        now = self.now
        is_due = process.due_at <= now
        for peer, link in list(process.incoming.items()):
            while link.queue and link.queue[0][0] <= now >= self._held_until[peer, process.name]:
                if (message := link.queue.popleft()[1]) is None:
                    self._close(process, peer)
                is_due |= message is None or self._deliver(link, message)
        if is_due:
            self._run_round(process)

    def _deliver(self, link: Link[P], message: Any) -> bool:
        """Pass a message to its receiver, and return whether a round must follow."""
        link.receiver.kernel.receive(link.sender.name, message)
        return True

    def _run_round(self, process: P) -> None:
        process.kernel.tick()
        process.kernel.sync_and_send(partial(self._send, process))

    # Connections.

    def _send(self, process: P, peer: str, batch: Sequence[Any]) -> None:
        if (link := process.outgoing.get(peer)) is not None:
            at = max(self._find_arrival_time(process), link.queue[-1][0] if link.queue else 0.0)
            for message in batch:
                at += self.message_seconds
                link.queue.append((at, message))
            self._schedule(link.receiver)

    def _find_arrival_time(self, sender: P) -> float:
        return max(sender.blocked_until, self.now) + self.latency_seconds

    def _is_cut(self, one: str, other: str) -> bool:
        return self._cut_until.get(frozenset((one, other)), 0.0) > self.now

    def _open(self, one: P, other: P) -> None:
        """Open a connection, which replaces any older one."""
        for sender, receiver in ((one, other), (other, one)):
            receiver.incoming[sender.name] = sender.outgoing[receiver.name] = Link(sender, receiver)
        self._report_connection(one, other.name, is_open=True)
        self._report_connection(other, one.name, is_open=True)

    def _disconnect(self, one: str, other: str) -> None:
        for name, peer in ((one, other), (other, one)):
            if name in self.running:
                self._close(self.running[name], peer)

    def _close(self, process: P, peer: str) -> None:
        """Close one end of a connection. The other end learns of it after the messages in flight."""
        if process.incoming.pop(peer, None) is not None:
            link = process.outgoing.pop(peer)
            link.queue.append((self._find_arrival_time(process), None))
            self._report_connection(process, peer, is_open=False)
            self._schedule(process, link.receiver)

    def _report_connection(self, process: P, peer: str, *, is_open: bool) -> None:
        (process.kernel.on_peer_connected if is_open else process.kernel.on_peer_disconnected)(peer)
