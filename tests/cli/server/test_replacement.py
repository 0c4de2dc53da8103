"""Tests of `holdfast replace-node --config`: each step runs only when it is safe, and is never repeated."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

import pytest

from holdfast_coordinator.cli import replacement
from holdfast_coordinator.cli.replacement import (
    NodeAddresses,
    NodeStatus,
    ReplacementPlan,
    UnsafeReplacementError,
)
from holdfast_coordinator.raft.ports import COPYING, REPLAYING

OLD, NEW = (
    NodeAddresses("http://old:7601", "old:7701"),
    NodeAddresses("http://new:7601", "new:7701"),
)


def place(name: str) -> NodeAddresses:
    return NodeAddresses(f"http://{name}:7601", f"{name}:7701")


@dataclass
class Cluster:
    """A fake cluster for node replacement, in which n3 is down. Requested changes are recorded in `done`."""

    names: tuple[str, ...] = ("n1", "n2", "n3")
    epochs: dict[str, int] = field(default_factory=dict)
    down: set[str] = field(default_factory=lambda: {"n3"})
    listening: set[str] = field(default_factory=set)
    leader: str | None = "n1"
    cluster: str = "c"
    admitted: bool = False
    has_come: bool = True
    own_epoch: int = 8
    patience: int = 5
    on_wait: object = None
    reload_refusals: dict[str, str] = field(default_factory=dict)
    done: list[str] = field(default_factory=list)
    changed: dict[str, NodeStatus] = field(default_factory=dict)

    copy: list[str] = field(default_factory=list)
    """Why n3 is not ready once it is admitted, poll by poll."""

    def restart_timer(self) -> None:
        self.patience = 5

    def epoch(self, name: str) -> int:
        return self.own_epoch if name == "n3" else self.epochs.get(name, 7)

    async def fetch_status(self, node: str) -> NodeStatus | None:
        if node in self.down:
            return None
        if node in self.changed:
            return self.changed[node]
        epoch = self.epoch(node)
        n3 = NEW if epoch >= 8 else OLD
        is_there = self.admitted and "n3" not in self.down
        states = dict.fromkeys(self.names, "follower") | {
            name: "unreachable" for name in self.names if name in self.down
        }
        states["n3"] = "follower" if is_there or node == "n3" else "unreachable"
        is_ready = node != "n3" or self.admitted
        addresses = {name: place(name) for name in self.names} | {"n3": n3}
        if node == "n3" and self.admitted and self.copy:
            return NodeStatus(self.cluster, epoch, "n1", states, addresses, False, self.copy[0])
        return NodeStatus(self.cluster, epoch, self.leader, states, addresses, is_ready)

    async def reload_node_config(self, node: str) -> str | None:
        if node in self.reload_refusals:
            return self.reload_refusals[node]
        self.done.append(f"reload {node}")
        self.epochs[node] = 8
        return None

    async def admit_replacement(self, by: list[str], node: str) -> str | None:
        if not self.has_come:
            return f"{node} has not come with another data directory"
        self.done.append(f"admit by {by[0]}")
        self.admitted = True
        return None

    async def is_listening(self, address: str) -> bool:
        return address in self.listening

    async def wait_for_next_poll(self) -> bool:
        self.patience -= 1
        del self.copy[:1]
        if callable(self.on_wait):
            self.on_wait()
        return self.patience > 0

    async def replace(self, **changes: object) -> list[str]:
        """Run the replacement of n3 with `changes` applied to the plan, and return the printed messages."""
        addresses = {name: place(name) for name in self.names} | {"n3": NEW}
        plan = replace(ReplacementPlan("c", 8, "n3", addresses), **changes)  # type: ignore[arg-type]
        said: list[str] = []
        await replacement.run_node_replacement(plan, self, said.append)
        return said

    async def refuses(self, words: str, **changes: object) -> None:
        before = list(self.done)
        with pytest.raises(UnsafeReplacementError, match=words):
            await self.replace(**changes)
        assert self.done == before, "nothing was done"


def started(cluster: Cluster) -> Cluster:
    """Mark n3 as running on its new machine with an empty data directory, and return the cluster."""
    cluster.down.discard("n3")
    return cluster


STEPS = ["reload n1", "reload n2", "admit by n1"]


async def test_replacement_reloads_each_peers_config_before_letting_the_new_node_join() -> None:
    cluster = started(Cluster())
    said = await cluster.replace()
    assert cluster.done == STEPS
    assert said[-1] == "n3 has caught up and counts towards the quorum again"


def copying(*done: int) -> list[str]:
    return [f"{COPYING}: {each} of 30 MiB" for each in done]


async def test_copy_that_progresses_is_shown_and_outlasts_the_wait() -> None:
    said = await started(Cluster(copy=copying(*range(30)))).replace()
    assert said[-4:-1] == [f"n3 is {each}" for each in copying(0, 10, 20)]
    assert said[-1] == "n3 has caught up and counts towards the quorum again"


def replaying(applied: int, committed: int) -> str:
    return f"{REPLAYING}: {applied} entries applied, {committed} known to be committed"


async def test_replay_after_the_copy_outlasts_the_wait() -> None:
    reasons = copying(29) + [replaying(applied, 30) for applied in range(30)]
    said = await started(Cluster(copy=reasons)).replace()
    assert f"n3 is {replaying(9, 30)}" in said
    assert said[-1] == "n3 has caught up and counts towards the quorum again"


@pytest.mark.parametrize(
    "reasons",
    [
        [replaying(7, committed) for committed in range(7, 37)],
        [replaying(7, 9), *copying(0)] * 15,
    ],
    ids=["only the commit index rises", "the copy starts over"],
)
async def test_node_that_stands_still_ends_the_wait_although_its_reason_changes(reasons) -> None:
    cluster = started(Cluster(copy=list(reasons)))
    with pytest.raises(UnsafeReplacementError, match="not caught up yet"):
        await cluster.replace()
    assert len(cluster.copy) > 20


@pytest.mark.parametrize(
    "copy", [copying(1, *[2] * 30), [f"it needs {n} MiB more" for n in range(30)]]
)
async def test_copy_without_progress_ends_the_wait_with_the_nodes_reason(copy) -> None:
    cluster = started(Cluster(copy=list(copy)))
    with pytest.raises(UnsafeReplacementError, match=r"not caught up yet \(.* MiB.*\)"):
        await cluster.replace()
    assert len(cluster.copy) > 20


async def test_second_run_during_the_copy_waits_for_it() -> None:
    cluster = started(Cluster(epochs={"n1": 8, "n2": 8}, copy=copying(*range(30))))
    cluster.admitted, cluster.has_come = True, False
    assert (await cluster.replace())[-1] == "n3 has caught up and counts towards the quorum again"


async def test_repeated_replacement_is_noop() -> None:
    cluster = started(Cluster())
    await cluster.replace()
    assert await cluster.replace() == [
        "n3 has already rejoined the cluster; there is nothing to do"
    ]
    assert cluster.done == STEPS


@pytest.mark.parametrize("done", [1, 2])
async def test_interrupted_replacement_resumes_at_next_step(done: int) -> None:
    cluster = started(Cluster(epochs=dict.fromkeys(("n1", "n2")[:done], 8)))
    await cluster.replace()
    assert cluster.done == STEPS[done:]


async def test_replacement_reports_waiting_for_new_machine() -> None:
    cluster = Cluster()
    cluster.on_wait = lambda: cluster.down.discard("n3")
    said = await cluster.replace()
    assert any("waiting for n3 at http://new:7601" in each for each in said)
    assert cluster.done == STEPS


async def test_replacement_aborts_without_adding_the_new_node_if_it_never_starts() -> None:
    cluster = Cluster()
    with pytest.raises(UnsafeReplacementError, match="start it there with an empty data directory"):
        await cluster.replace()
    assert cluster.done == STEPS[:2]


async def test_replacement_lets_the_new_node_join_only_after_its_peers_connect_to_it() -> None:
    """`holdfast replace-node` must wait until the other nodes have connected to the new node before it admits that node.

    A node is admitted by the id of its data directory, which the others learn only by connecting to it.
    """
    cluster = started(Cluster(has_come=False))

    def come() -> None:
        cluster.has_come = True

    cluster.on_wait = come
    await cluster.replace()
    assert cluster.done == STEPS


async def test_node_moved_with_its_data_directory_rejoins_after_only_a_peer_config_reload() -> None:
    cluster = started(Cluster(has_come=False))

    def connect() -> None:
        cluster.admitted = True

    cluster.on_wait = connect
    said = await cluster.replace()
    assert cluster.done == STEPS[:2]
    assert said[-1] == "n3 has caught up and counts towards the quorum again"


async def test_replacement_is_refused_while_another_node_is_down() -> None:
    """`holdfast replace-node` must refuse to replace one node while a second node is down.

    The cluster would have no margin for another failure, and a cluster of three nodes would have no majority.
    """
    cluster = started(Cluster())
    cluster.down.add("n2")
    await cluster.refuses("n2 does not respond at http://n2:7601; restart it first")
    await cluster.refuses("1 of 3 nodes remain .* not a quorum", without=frozenset({"n2"}))


async def test_replacement_in_a_five_node_cluster_succeeds_if_one_down_peer_is_explicitly_excluded() -> (
    None
):
    cluster = started(Cluster(names=("n1", "n2", "n3", "n4", "n5")))
    cluster.down.add("n4")
    await cluster.refuses("--without n4")
    await cluster.replace(without=frozenset({"n4"}))
    assert cluster.done == ["reload n1", "reload n2", "reload n5", "admit by n1"]
    two_more = started(Cluster(names=("n1", "n2", "n3", "n4", "n5")))
    await two_more.refuses("not a quorum", without=frozenset({"n4", "n5"}))


async def test_replacement_is_refused_in_one_or_two_node_cluster() -> None:
    await started(Cluster(names=("n2", "n3"))).refuses("not a quorum")
    await started(Cluster(names=("n3",))).refuses("not a quorum")


@pytest.mark.parametrize("address", ["old:7601", "old:7701"])
async def test_replacement_is_refused_while_old_node_is_listening(address: str) -> None:
    """`holdfast replace-node` must refuse while the node to be replaced still listens on its HTTP or Raft port.

    Such a node is not dead, but only cut off from the rest of the cluster.
    """
    cluster = started(Cluster(listening={address}))
    await cluster.refuses(f"the old n3 is still listening at {address}")


async def test_replacement_is_refused_while_old_node_is_connected() -> None:
    cluster = started(Cluster(admitted=True))
    await cluster.refuses("n1 is still connected to n3; stop the old node")


@pytest.mark.parametrize("epoch", [5, 6, 9])
async def test_replacement_is_refused_when_a_peer_runs_a_different_config_version(
    epoch: int,
) -> None:
    """`holdfast replace-node` must refuse if a node runs with an unexpected `epoch`, the version number in cluster.yml.

    Either that node has missed a change of the file, or the operator's copy is outdated.
    """
    cluster = started(Cluster(epochs={"n2": epoch}))
    await cluster.refuses(f"n2 uses epoch {epoch}, but the file has 8")


async def test_replacement_aborts_when_the_new_node_has_an_outdated_config() -> None:
    cluster = started(Cluster(own_epoch=7))
    with pytest.raises(
        UnsafeReplacementError, match=r"n3 was started with a different cluster\.yml"
    ):
        await cluster.replace()
    assert "admit by n1" not in cluster.done


async def test_replacement_is_refused_without_leader() -> None:
    await started(Cluster(leader=None)).refuses("n1 is not ready")


async def test_replacement_is_refused_when_nodes_disagree_on_leader() -> None:
    cluster = started(Cluster())
    told = await cluster.fetch_status("n2")
    assert told is not None
    cluster.changed["n2"] = replace(told, leader="n2")
    await cluster.refuses("different leaders")


async def test_replacement_is_refused_on_cluster_id_mismatch() -> None:
    await started(Cluster(cluster="c#1")).refuses(
        "belongs to cluster c#1, but the file describes cluster c"
    )


async def test_replacement_is_refused_if_config_also_changes_another_address_or_the_membership() -> (
    None
):
    cluster = started(Cluster())
    addresses = {name: place(name) for name in cluster.names} | {"n3": NEW}
    await cluster.refuses(
        "a different address for n2", addresses=addresses | {"n2": place("elsewhere")}
    )
    five = started(Cluster(names=("n1", "n2", "n3", "n4", "n5")))
    await five.refuses("has different members", addresses=addresses | {"n4": place("n4")})


async def test_replacement_is_refused_when_config_has_old_address() -> None:
    cluster = started(Cluster())
    addresses = {name: place(name) for name in cluster.names} | {"n3": OLD}
    await cluster.refuses("no new address for n3", addresses=addresses)


async def test_replacement_aborts_when_peer_rejects_address_reload() -> None:
    cluster = started(Cluster(reload_refusals={"n1": "epoch is 7 there"}))
    await cluster.refuses("n1 did not confirm the reload of the new address: epoch is 7 there")


async def test_replacement_aborts_when_peer_fails_between_steps() -> None:
    cluster = started(Cluster())
    reload = cluster.reload_node_config

    async def reload_and_die(node: str) -> str | None:
        cluster.down.add("n2")
        return await reload(node)

    cluster.reload_node_config = reload_and_die  # type: ignore[method-assign]
    with pytest.raises(UnsafeReplacementError, match="n2 does not respond"):
        await cluster.replace()
    assert cluster.done == STEPS[:1]
