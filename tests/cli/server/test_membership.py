"""Tests of `holdfast members apply`, which changes one member at a time until the cluster matches the config file."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import pytest

from holdfast_coordinator.cli import membership
from holdfast_coordinator.cli.membership import Member, Membership, MembershipChangeError
from holdfast_coordinator.cli.replacement import NodeAddresses

if TYPE_CHECKING:
    from collections.abc import Callable


def addresses(name: str) -> NodeAddresses:
    return NodeAddresses(f"http://{name}:7601", f"{name}:7701")


@dataclass
class Nodes:
    """A fake of the cluster's membership API, in which an added node becomes a voter after a delay.

    `refusals` lists the reasons with which the next membership changes are refused.
    """

    members: dict[str, Member] = field(
        default_factory=lambda: {name: Member(addresses(name), True) for name in ("n1", "n2", "n3")}
    )
    has_leader: bool = True
    refusals: list[str] = field(default_factory=list)
    patience: int = 9
    on_wait: Callable[[], None] | None = None
    done: list[str] = field(default_factory=list)
    said: list[str] = field(default_factory=list)

    async def fetch_membership(self) -> Membership | None:
        return Membership("c", dict(self.members)) if self.has_leader else None

    async def add_member(self, node: str, addresses: NodeAddresses) -> str | None:
        if self.refusals:
            return self.refusals.pop(0)
        assert all(each.votes for each in self.members.values()), "one node joins at a time"
        self.done.append(f"+{node}")
        self.members[node] = Member(addresses, False)
        return None

    async def remove_member(self, node: str) -> str | None:
        if self.refusals:
            return self.refusals.pop(0)
        self.done.append(f"-{node}")
        del self.members[node]
        return None

    async def fetch_why_not_ready(self, url: str) -> str:
        return f"catching up: {9 - self.patience} entries applied at {url}"

    async def wait_for_next_poll(self) -> bool:
        self.patience -= 1
        if self.on_wait:
            self.on_wait()
        self.members = {name: Member(each.addresses, True) for name, each in self.members.items()}
        return self.patience > 0

    async def become(self, *names: str, removes: bool = False) -> list[str]:
        wanted = {name: addresses(name) for name in names}
        return await membership.reconcile_members(
            "c", wanted, self, self.said.append, removes=removes
        )


async def test_missing_nodes_are_added_one_after_the_other() -> None:
    nodes = Nodes()
    assert await nodes.become("n1", "n2", "n3", "n4", "n5") == []
    assert nodes.done == ["+n4", "+n5"]
    assert all(each.votes for each in nodes.members.values())
    assert nodes.said == [
        "n4 is added",
        "n4 has joined the cluster and is catching up",
        "n5 is added",
        "n5 has joined the cluster and is catching up",
    ]


async def test_apply_shows_the_progress_of_a_slow_learner() -> None:
    class SlowNodes(Nodes):
        async def wait_for_next_poll(self) -> bool:
            self.patience -= 1
            return self.patience > 5 or await super().wait_for_next_poll()

    nodes = SlowNodes()
    await nodes.become("n1", "n2", "n3", "n4")
    assert nodes.said[1:] == [
        "n4 has joined the cluster and is catching up",
        "n4 is catching up: 1 entries applied at http://n4:7601",
    ]


async def test_apply_is_noop_when_members_match_config() -> None:
    nodes = Nodes(patience=0)
    assert await nodes.become("n1", "n2", "n3") == []
    assert (nodes.done, nodes.said) == ([], [])


async def test_apply_removes_members_missing_from_the_config_only_when_asked_to() -> None:
    nodes = Nodes()
    assert await nodes.become("n1", "n2") == ["n3"]
    assert nodes.done == []
    assert await nodes.become("n2", "n3", "n4", removes=True) == []
    assert nodes.done == ["+n4", "-n1"], (
        "first the new one, so that the cluster survives as much as before"
    )


async def test_refused_membership_change_is_retried_and_reported_once() -> None:
    nodes = Nodes(refusals=["an election was a moment ago"] * 3)
    await nodes.become("n1", "n2", "n3", "n4")
    assert nodes.done == ["+n4"]
    assert nodes.said.count("n4 is not added yet: an election was a moment ago") == 1


async def test_apply_waits_for_leader_election() -> None:
    nodes = Nodes(has_leader=False)

    def elect() -> None:
        nodes.has_leader = nodes.patience < 6

    nodes.on_wait = elect
    assert await nodes.become("n1", "n2", "n3") == []
    assert nodes.said == [membership.NO_LEADER_MESSAGE]


async def test_apply_times_out_and_names_pending_step() -> None:
    nodes = Nodes(refusals=["without n3 the cluster could decide nothing"] * 99)
    with pytest.raises(
        MembershipChangeError,
        match=r"timed out: n3 is not removed yet: without n3 .* Run the command again",
    ):
        await nodes.become("n1", "n2", removes=True)


@pytest.mark.parametrize(
    ("cluster", "name", "where", "said"),
    [
        (
            "other",
            "n3",
            "n3",
            "the nodes belong to cluster c, but the file describes cluster other",
        ),
        ("c", "n3", "n9", "holdfast replace-node n3"),
        ("c", "n4", "n3", "the file gives n4 the address of member n3"),
    ],
)
async def test_apply_fails_fast_on_wrong_cluster_or_duplicate_address(
    cluster: str, name: str, where: str, said: str
) -> None:
    nodes = Nodes(patience=0)
    wanted = {"n1": addresses("n1"), "n2": addresses("n2"), name: addresses(where)}
    with pytest.raises(MembershipChangeError, match=said):
        await membership.reconcile_members(cluster, wanted, nodes, nodes.said.append, removes=True)
    assert nodes.done == []
