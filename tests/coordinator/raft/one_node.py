"""Helpers that drive one Raft node message by message, with a clock and randomness that the test controls."""

from __future__ import annotations

import random

from raft_schedules import append, say
from recording_host import RecordingHost

from holdfast_coordinator.raft.core.kernel import Kernel, KernelConfig
from holdfast_coordinator.raft.core.messages import Append, Message, PreVote, Vote
from holdfast_jepsen.doubles.memory_cluster import MemoryJournal
from holdfast_jepsen.doubles.raft_driver import VirtualClock

SHORTEST, LONGEST, HEARTBEAT = 1.0, 2.0, 0.25
JUST = 2**-10
"""Seconds: less than any period here, and exact beside the numbers of the clock."""


class Dice(random.Random):
    """A random number generator whose `random()` always returns `falls`."""

    falls = 0.0

    def random(self) -> float:
        return self.falls


class Clock(VirtualClock):
    """A virtual clock that can jump forward after a given number of reads."""

    reads = 0

    def jump_after(self, reads: int) -> None:
        self.reads = reads

    def __call__(self) -> float:
        now = self.now
        self.reads -= 1
        if self.reads == 0:
            self.now += 10 * LONGEST
        return now


class Node:
    """The Raft kernel of node n1, with the given peers, an in-memory journal and a virtual clock."""

    def __init__(self, *peers: str, **config: int) -> None:
        self.clock, self.dice, self.host = Clock(), Dice(), RecordingHost()
        self.journal = MemoryJournal()
        self.kernel = Kernel(
            KernelConfig(
                "n1", peers, heartbeat_s=HEARTBEAT, election_s=(SHORTEST, LONGEST), **config
            ),
            self.journal,
            self.host,
            clock=self.clock,
            rng=self.dice,
        )
        self.stamps: dict[str, int] = {}
        """Of the last append to each peer."""
        for peer in peers:
            self.kernel.on_peer_connected(peer)
        self._say()

    def _say(self) -> list[tuple[str, Message]]:
        said = say(self.kernel)
        self.stamps |= {peer: each.stamp for peer, each in said if isinstance(each, Append)}
        return said

    def after(self, seconds: float) -> list[tuple[str, Message]]:
        """Advance the clock by `seconds`, tick the node, and return the messages that it sends."""
        self.clock.now += seconds
        self.kernel.tick()
        return self._say()

    def hears(self, peer: str, message: Message) -> list[tuple[str, Message]]:
        """Deliver a message from `peer`, and return the messages that the node sends without a tick."""
        self.kernel.receive(peer, message)
        return self._say()

    def dropped(self, reason: str) -> int:
        return self.kernel.stats.dropped[reason]


def follower(*peers: str, entries: int = 1) -> Node:
    """Return a follower that has just heard from its leader n2 in term 1, and whose log ends at index `entries + 1`."""
    node = Node(*(peers or ("n2", "n3")))
    node.hears("n2", append(1, 1 + entries))
    assert node.kernel.leader == "n2"
    return node


def leader(*peers: str, **config: int) -> Node:
    """Return a leader that all of its peers have just elected in term 1."""
    node = Node(*(peers or ("n2", "n3")), **config)
    node.after(SHORTEST + JUST)
    for peer in peers or ("n2", "n3"):
        node.hears(peer, PreVote(1))
    node.after(0)
    for peer in peers or ("n2", "n3"):
        node.hears(peer, Vote(1))
    node.after(0)
    assert node.kernel.is_leader
    return node
