"""Tests that pysyncobj itself sends, appends, acknowledges and commits entries."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest
from pysyncobj import SyncObj
from raft_schedules import Shielded, append, kernel, say
from test_deviations import ack, lead

from holdfast_coordinator.raft.core.messages import Ack
from holdfast_coordinator.raft.core.pysyncobj_adapter import KernelTransport
from holdfast_jepsen.doubles.memory_cluster import MemoryJournal
from holdfast_jepsen.doubles.raft_driver import VirtualClock


def test_replication_and_commits_go_through_pysyncobj(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    counts: Counter[str] = Counter()
    send, deliver, tick = KernelTransport.send, KernelTransport.deliver, SyncObj.doTick

    def count_sent(port: KernelTransport, node: Any, message: dict[str, Any]) -> bool:
        counts["entries sent"] += len(message.get("entries", ()))
        counts["acks sent"] += message["type"] == "next_node_idx"
        return send(port, node, message)

    def count_received(port: KernelTransport, peer: str, message: dict[str, Any]) -> None:
        counts["entries received"] += len(message.get("entries", ()))
        counts["acks received"] += message["type"] == "next_node_idx"
        deliver(port, peer, message)

    def count_commits(raft: Any, seconds: float) -> None:
        before = raft.commit_index
        tick(raft, seconds)
        counts["commits"] += raft.commit_index - before

    three = Shielded()
    leader = three.elect()
    monkeypatch.setattr(KernelTransport, "send", count_sent)
    monkeypatch.setattr(KernelTransport, "deliver", count_received)
    monkeypatch.setattr(SyncObj, "doTick", count_commits)
    for _ in range(20):
        three.propose(leader, b"entry")
        three.cluster.run_for(0.003)
    assert len(three.hosts[leader].applied) == counts.pop("commits") == 20
    assert counts == {
        "entries sent": 40,
        "entries received": 40,
        "acks sent": 40,
        "acks received": 40,
    }


@pytest.fixture
def clock() -> VirtualClock:
    return VirtualClock()


def test_older_term_entry_commits_only_with_current_term_entry(
    clock: VirtualClock,
) -> None:
    """A Raft leader must not commit an entry of an earlier term merely because a majority stores it.

    time 0: n1 leads term 2, and its log contains entry 3 from term 1.
    time 1: a majority has entry 3, which must stay uncommitted.
    time 2: a majority also has the first entry of term 2, which commits both.
    """
    journal = MemoryJournal()
    journal.add(b"\x10old", 2, 1)
    journal.add(b"\x10old", 3, 1)
    leader = kernel("n1", ("n2", "n3"), clock=clock, journal=journal)
    lead(leader, clock, "n2")
    leader.tick()
    say(leader)
    assert (leader.is_leader, leader.term, leader.last_index) == (True, 2, 4)
    leader.receive("n2", ack(4, term=2, stamp=leader._replica.stamp))
    leader.tick()
    assert leader.commit_index == 1
    leader.receive("n2", ack(5, term=2, stamp=leader._replica.stamp))
    leader.tick()
    assert leader.commit_index == 4


def test_follower_adopts_higher_term_from_append_of_reelected_leader(
    clock: VirtualClock,
) -> None:
    follower = kernel("n1", ("n2", "n3"), clock=clock)
    follower.receive("n2", append(1, 4, term=1))
    follower.tick()
    say(follower)
    follower.receive("n2", append(4, 6, term=3))
    follower.tick()
    ((to, answer),) = say(follower)
    assert (to, follower.term, follower.last_index) == ("n2", 3, 6)
    assert answer == Ack(3, 7, True, False, 1)
