"""The ordinary append and the ordinary round of a leader do what pysyncobj does with the same news: two clusters live through the
same, and one of them leaves everything to pysyncobj."""

from __future__ import annotations

import random
from collections import Counter
from typing import Any

import pytest
from msgspec.structs import replace
from raft_schedules import Shielded, append, kernel, say
from test_deviations import ack, lead

from holdfast_coordinator.raft.core.kernel import Kernel
from holdfast_coordinator.raft.core.messages import Ack, Append
from holdfast_coordinator.raft.ordinary import Ordinary
from holdfast_coordinator.raft.testing.memory_cluster import MemoryJournal, VirtualClock

SEEDS = 45
STEPS = 100
MAX_ENTRY_BYTES = 40
"""So that what a peer lacks often takes several appends."""


class Long(Shielded):
    """Everything goes the long way."""

    def _make(self, name: str) -> Kernel:
        made = super()._make(name)
        ordinary = made._ordinary
        ordinary.takes_ack = ordinary.takes_append = lambda *_: False  # type: ignore[method-assign]
        ordinary.leads_on = lambda _: False  # type: ignore[method-assign]
        made._replication._send_to_all = lambda *_: False  # type: ignore[method-assign]
        return made


def seen(cluster: Shielded) -> dict[str, Any]:
    """Everything that a node knows, and what is on its way. Stamps differ: one append may go to all."""
    found: dict[str, Any] = {"random": cluster.random.getstate()}
    for name, node in sorted(cluster.cluster.nodes.items()):
        assert isinstance(node, Kernel)
        raft, host = node._raft, cluster.hosts[name]
        found[name] = {
            "log": cluster.journals[name][:],
            "durable": cluster.journals[name].durable_index,
            "commit index on disk": cluster.journals[name].getRaftCommitIndex(),
            "state": (raft.state, node.term, node.leader, node.commit_index, node.applied_index),
            "applied": list(host.applied),
            "deadline": node.next_deadline(),
            "told": node.leader_commit_index,
            "match": node.match_index,
            "next": dict(raft.next_index) if node.is_leader else None,
            "heard": {peer: round(at, 4) for peer, at in raft.heard_at.items() if node.is_leader},
        }
        found[name]["on the way"] = {
            other: [
                replace(message, stamp=0) if isinstance(message, Append | Ack) else message
                for message in cluster.cluster.on_the_way(name, other)
            ]
            for other in cluster.names
        }
    return found


def propose(cluster: Shielded, rng: random.Random) -> None:
    """At everybody who takes itself for the leader."""
    for name, node in sorted(cluster.cluster.nodes.items()):
        if isinstance(node, Kernel) and node.is_leader:
            entries = [b"x" * rng.randrange(MAX_ENTRY_BYTES) for _ in range(rng.randrange(5))]
            cluster.hosts[name].queue += entries
            cluster.cluster.round(name)


def step(cluster: Shielded, rng: random.Random) -> None:
    names, network = cluster.names, cluster.cluster
    one, other = rng.sample(names, 2)
    match rng.choices(range(9), [12, 12, 3, 3, 2, 1, 2, 1, 1])[0]:
        case 0:
            propose(cluster, rng)
        case 1:
            network.run_for(rng.choice([0.0, 0.001, 0.002, 0.01, 0.2]))
        case 2:
            network.cut(one, other)
        case 3:
            network.hold(one, other)
        case 4:
            network.heal_all()
        case 5:
            if one in network.nodes:
                cluster.crash(one)
        case 6:
            for name in names:
                if name not in network.nodes:
                    network.start(name)
        case 7:
            network.run_for(2)
        case 8:
            for _ in range(30):
                propose(cluster, rng)
                network.run_for(0.03)


@pytest.mark.parametrize("size", [3, 4, 5])
def test_both_ways_lead_to_the_same(size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    taken: Counter[str] = Counter()
    for name in ("takes_ack", "takes_append", "leads_on"):
        method = getattr(Ordinary, name)

        def counting(self: Ordinary, *args: Any, _name: str = name, _method: Any = method) -> bool:
            done: bool = _method(self, *args)
            taken[_name] += done
            return done

        monkeypatch.setattr(Ordinary, name, counting)
    for seed in range(SEEDS // size):
        limits = {"max_entry_bytes": MAX_ENTRY_BYTES, "max_uncommitted_entries": 20}
        short, long = Shielded(size, seed=seed, **limits), Long(size, seed=seed, **limits)
        for number in range(STEPS):
            for cluster in (short, long):
                step(cluster, random.Random(f"{seed} {number}"))  # noqa: S311 - a seeded run
            assert seen(short) == seen(long), f"seed {seed}, step {number}"
    assert min(taken[name] for name in ("takes_ack", "takes_append", "leads_on")) > 500


@pytest.fixture
def clock() -> VirtualClock:
    return VirtualClock()


def test_an_entry_of_an_older_term_is_committed_only_with_one_of_the_own(
    clock: VirtualClock,
) -> None:
    """Time 0: n1 leads term 2 with entry 3 of term 1; time 1: a majority has that one, and not the first of term 2."""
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


def test_a_leader_that_comes_back_with_a_higher_term_is_followed_into_it(
    clock: VirtualClock,
) -> None:
    """Its next append fits the log, and is still the first that the follower hears of the term."""
    follower = kernel("n1", ("n2", "n3"), clock=clock)
    follower.receive("n2", append(1, 4, term=1))
    follower.tick()
    say(follower)
    follower.receive("n2", append(4, 6, term=3))
    follower.tick()
    ((to, answer),) = say(follower)
    assert (to, follower.term, follower.last_index) == ("n2", 3, 6)
    assert answer == Ack(3, 7, True, False, 1)
