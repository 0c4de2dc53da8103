"""Tests that every node replays the log with the cluster's initial limits, regardless of its own configuration file."""

from __future__ import annotations

import shutil
from dataclasses import dataclass
from typing import TYPE_CHECKING

import pytest
from recording_host import RecordingHost

from holdfast.table.limits.definitions import Limits, Quota, hash_limits
from holdfast_coordinator.local_cluster import find_free_ports
from holdfast_coordinator.node.initial_limits import InitialLimitsHost, encode_limits
from holdfast_coordinator.raft.engine import Engine
from holdfast_coordinator.raft.engine_config import EngineConfig
from holdfast_coordinator.raft.errors import EngineFailure
from holdfast_coordinator.raft.membership.limits_agreement import DIGEST_FILE, LIMITS_FILE
from holdfast_coordinator.raft.transport import peer_network
from kit.waiting import until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable
    from pathlib import Path

pytestmark = pytest.mark.slow

TWO = Limits(quotas=(Quota(owner="a", holds=2),))
THREE = Limits(quotas=(Quota(owner="a", holds=3),))


@dataclass
class Host(RecordingHost):
    """A host that reports its limits to peers as a real node does.

    With `report` set to False it reports nothing.
    """

    report = True
    limits: Limits | None = None
    engine: Engine | None = None

    def use(self, limits: Limits) -> None:
        assert not self.applied
        self.limits = limits

    def on_peer_connected(self, peer: str) -> None:
        assert self.engine is not None
        assert self.limits is not None
        super().on_peer_connected(peer)
        if self.report:
            self.engine.send_to_peer(peer, encode_limits(self.limits))

    def on_message(self, peer: str, payload: bytes) -> None:
        assert self.engine is not None
        self.engine.on_peer_limits(peer, payload)


class Cluster:
    def __init__(self, path: Path, names: tuple[str, ...]) -> None:
        self.path = path
        self.members = {name: ("127.0.0.1", find_free_ports(1)[0]) for name in names}
        self.engines: dict[str, Engine] = {}
        self.hosts: dict[str, Host] = {}

    async def start(self, name: str, limits: Limits, *, bootstrap: bool = True) -> Host:
        if name in self.engines:
            await self.stop(name)
        host = self.hosts[name] = Host()
        config = EngineConfig(
            name, "c", b"secret", self.members, self.path / name, 20, (100, 200), bootstrap,
            InitialLimitsHost(limits, host.use),
        )  # fmt: skip
        host.engine = Engine(config, host)
        await host.engine.start()
        self.engines[name] = host.engine
        return host

    async def stop(self, name: str) -> None:
        await self.engines.pop(name).stop()

    async def commit_on_all(self) -> None:
        for name, engine in self.engines.items():
            self.hosts[name].queue.append(b"x")
            engine.request_round()
        await until(lambda: all(self.hosts[name].payloads for name in self.engines))

    async def replace_disk_of_n3(self, limits: Limits, *, bootstrap: bool = False) -> Host:
        await self.stop("n3")
        shutil.rmtree(self.path / "n3")
        host = await self.start("n3", limits, bootstrap=bootstrap)
        others = [self.engines[name] for name in ("n1", "n2")]
        await until(
            lambda: (
                all(each.stats.frames_rejected["another data directory"] for each in others)
                and any(each.has_own_term_commit for each in others)
            )
        )
        await self.engines["n1"].admin.replace_node("n3")
        return host


@pytest.fixture
async def make(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Callable[..., Cluster]]:
    monkeypatch.setattr(peer_network, "REDIAL_SECONDS", (0.01, 0.02))
    monkeypatch.setattr(peer_network, "REFUSED_REDIAL_SECONDS", (0.01, 0.02))
    made: list[Cluster] = []

    def make(*names: str) -> Cluster:
        made.append(Cluster(tmp_path, names))
        return made[-1]

    yield make
    for cluster in made:
        for name in list(cluster.engines):
            await cluster.stop(name)


@pytest.fixture
async def three(make: Callable[..., Cluster]) -> Cluster:
    """Return a bootstrapped three-node cluster whose log was written under the limits `THREE`."""
    cluster = make("n1", "n2", "n3")
    for name in cluster.members:
        await cluster.start(name, THREE)
    await cluster.commit_on_all()
    return cluster


async def test_restarted_node_prefers_its_stored_state_machine_limits_to_its_config(three):
    host = await three.start("n3", TWO)
    await until(lambda: host.payloads and len(three.engines["n3"].connected_peers) == 2)
    assert host.limits == THREE
    stored = (three.path / "n3" / DIGEST_FILE).read_text()
    assert stored == hash_limits(THREE).hex() + "\n", "an older version compares exactly this"


@pytest.mark.parametrize(
    "copy", [None, b"\xff{", encode_limits(TWO)], ids=["absent", "bad", "other"]
)
async def test_startup_fails_on_changed_state_machine_limits_if_only_their_hash_was_stored(
    make, copy
):
    """A node must refuse to start with changed capacity limits if its data directory has only a hash of the old limits.

    Older versions stored only that hash. One start with the old limits stores their values, and from then on the node uses
    the stored values even if its configuration differs.
    """
    cluster = make("n1")
    await cluster.start("n1", THREE)
    await cluster.commit_on_all()
    await cluster.stop("n1")  # a stop would write the file again
    file = cluster.path / "n1" / LIMITS_FILE
    file.unlink()
    if copy is not None:
        file.write_bytes(copy)
    with pytest.raises(EngineFailure, match=r"put the old values back.*holdfast limits"):
        await cluster.start("n1", TWO)
    await cluster.start("n1", THREE)
    assert (await cluster.start("n1", TWO)).limits == THREE


async def test_initial_members_refuse_each_other_until_their_state_machine_limits_match(make):
    cluster = make("n1", "n2")
    await cluster.start("n1", THREE)
    await cluster.start("n2", TWO)
    engines = cluster.engines.values()
    await until(lambda: all(each.stats.frames_rejected["other limits"] > 2 for each in engines))
    assert [host.connected for host in cluster.hosts.values()] == [[], []]
    host = await cluster.start("n2", THREE)
    await cluster.commit_on_all()
    assert host.limits == THREE


@pytest.mark.parametrize("bootstrap", [False, True])
async def test_node_with_a_replaced_disk_adopts_and_persists_the_clusters_state_machine_limits(
    three, bootstrap
):
    host = await three.replace_disk_of_n3(TWO, bootstrap=bootstrap)
    await until(lambda: host.payloads)
    assert host.limits == THREE
    for name in ("n1", "n2"):
        await three.stop(name)
    assert (await three.start("n3", TWO)).limits == THREE


async def test_replacement_node_adopts_the_clusters_state_machine_limits_despite_an_early_restart(
    three,
):
    """A node with a replaced disk must adopt the cluster's capacity limits before it accepts any Raft log entries.

    This must hold even if its own configuration has other limits and it restarts halfway through joining.
    """
    three.hosts["n1"].report = three.hosts["n2"].report = False
    host = await three.replace_disk_of_n3(TWO)
    engine = three.engines["n3"]
    await until(lambda: len(host.connected) >= 2 and engine.stats.transport.frames_in > 10)
    assert (engine.status.last_index, engine.leader, host.limits) == (1, None, TWO)
    # As after a crash between the two files.
    (three.path / "n3" / LIMITS_FILE).write_bytes(encode_limits(THREE))
    await three.stop("n3")
    three.hosts["n1"].report = three.hosts["n2"].report = True
    host = await three.start("n3", TWO, bootstrap=False)
    await until(lambda: host.payloads)
    assert host.limits == THREE
