"""Tests of data directories seeded with an initial state, as by a restore from a backup.

A cluster forms only once all of its seeded nodes have connected, and it accepts no other nodes.
"""

from __future__ import annotations

import json
import random
from pathlib import Path

import pytest
from snapshot_lives import ListHost, through_the_codec

from holdfast_coordinator.raft.core.kernel import Kernel, KernelConfig
from holdfast_coordinator.raft.errors import EngineFailure
from holdfast_coordinator.raft.membership.peers import ACCEPTED, LIMITS_MISMATCH, PeerRegistry
from holdfast_coordinator.raft.snapshot.snapshots import SnapshotStore
from holdfast_coordinator.raft.storage.datadir import DataDirectory
from holdfast_coordinator.raft.storage.journal import Journal
from holdfast_coordinator.raft.storage.seeding import InitialState, seed_data_directories
from holdfast_jepsen.doubles.memory_cluster import Cluster
from holdfast_jepsen.doubles.memory_disk import DiskOperation, MemoryDisk
from holdfast_jepsen.doubles.raft_driver import VirtualClock

pytestmark = pytest.mark.slow

NEW = "c#1"
STATE = [[7, 3, "old"]]
SEED = InitialState(NEW, 9, 4, json.dumps(STATE).encode())
THREE = ("n1", "n2", "n3")
FIVE = ("n1", "n2", "n3", "n4", "n5")


def place(name: str) -> Path:
    return Path("/data") / name


class Founding(Cluster):
    """A cluster with real journals, snapshots and peer registries on in-memory disks, and with peer handshakes."""

    def __init__(
        self,
        names: tuple[str, ...],
        disks: dict[str, MemoryDisk],
        members: tuple[str, ...] | None = None,
    ) -> None:
        self.disks = disks
        self.members = members or names
        self.books: dict[str, PeerRegistry] = {}
        self.hosts: dict[str, ListHost] = {}
        self.random = random.Random(0)  # noqa: S311 - a seeded run
        self.verdicts: set[str] = set()
        super().__init__(names, self._make, clock=VirtualClock(), carry=through_the_codec)

    def _make(self, name: str) -> Kernel:
        directory = DataDirectory.open(place(name), cluster=NEW, node=name, disk=self.disks[name])
        files = directory.files
        self.hosts[name] = ListHost()
        self.books[name] = PeerRegistry.open(
            files, node=name, directory=directory.id, members=self.members, bootstrap=False
        )
        return Kernel(
            KernelConfig(node=name, peers=tuple(n for n in self.members if n != name)),
            Journal(directory, segment_bytes=700, reserve_bytes=128),
            self.hosts[name],
            clock=self.clock,
            rng=random.Random(self.random.random()),  # noqa: S311 - a seeded run
            snapshots=SnapshotStore(files, cluster=NEW, life=directory.boot),
            registry=self.books[name],
        )

    def _connect(self, one: str, other: str) -> None:
        if not {one, other} <= self.nodes.keys():
            return
        books = self.books[one], self.books[other]
        told = books[0].build_introduction(), books[1].build_introduction()
        verdicts = books[0].check_peer(other, told[1]), books[1].check_peer(one, told[0])
        self.verdicts |= {verdict.code for verdict in verdicts}
        if {verdict.code for verdict in verdicts} == {ACCEPTED}:
            books[0].on_peer_accepted(other, told[1], verdicts[1])
            books[1].on_peer_accepted(one, told[0], verdicts[0])
            super()._connect(one, other)

    def kernel(self, name: str) -> Kernel:
        node = self.nodes[name]
        assert isinstance(node, Kernel)
        return node

    def leader(self) -> str | None:
        led = (name for name in self.nodes if self.kernel(name).has_own_term_commit)
        return next(led, None)

    def elect(self) -> str:
        self.run_until(lambda: self.leader() is not None, within=10)
        return self.leader() or ""


def seeded(names: tuple[str, ...] = THREE, seed: InitialState = SEED) -> dict[str, MemoryDisk]:
    """Return one in-memory disk per node, each seeded separately, as if restored on its own machine."""
    disks = {name: MemoryDisk() for name in names}
    for name in names:
        seed_data_directories(seed, {name: place(name)}, names, disk=disks[name])
    return disks


@pytest.mark.parametrize("names", [THREE, FIVE], ids=["three", "five"])
def test_restored_cluster_keeps_the_backup_state_and_commits_new_entries(
    names: tuple[str, ...],
) -> None:
    cluster = Founding(names, seeded(names))
    leader = cluster.elect()
    cluster.hosts[leader].queue.append(b"new")
    cluster.run_round_on_node(leader)
    cluster.run_for(1)
    for name in names:
        assert [each[2] for each in cluster.hosts[name].state] == ["old", "new"]
        assert cluster.hosts[name].state[-1][0] > SEED.index
        assert cluster.kernel(name).term > SEED.term
    after = {name: disk.copy_after_power_cut() for name, disk in cluster.disks.items()}
    again = Founding(names, after)
    again.elect()
    again.run_for(1)
    for name in names:
        assert [each[2] for each in again.hosts[name].state] == ["old", "new"]


def test_restored_cluster_elects_no_leader_until_all_nodes_connect() -> None:
    """A cluster that is restored from a backup must elect no leader until all its nodes have connected.

    Two of three nodes are a majority, but could not later tell the restored third node from one left over from the old
    cluster.
    """
    cluster = Founding(("n1", "n2"), seeded(), members=THREE)
    cluster.run_for(10)
    assert cluster.leader() is None
    cluster.names.append("n3")
    cluster.start("n3")
    cluster.elect()


def test_nodes_restored_from_different_backups_do_not_form_a_cluster() -> None:
    """Nodes that were restored from different backups must not form a cluster.

    Here both backups end at the same Raft log index and term, so Raft alone would not notice that their contents differ.
    """
    disks = seeded()
    other = InitialState(SEED.cluster, SEED.index, SEED.term, b"[]")
    disks["n3"] = MemoryDisk()
    seed_data_directories(other, {"n3": place("n3")}, THREE, disk=disks["n3"])
    cluster = Founding(THREE, disks)
    cluster.run_for(10)
    assert cluster.leader() is None
    assert LIMITS_MISMATCH in cluster.verdicts
    assert not cluster.books["n1"].knows_all_voter_directories


def test_restored_node_that_crashed_during_bootstrap_rejoins_the_cluster() -> None:
    """A node that crashes while a restored cluster is forming must be able to join after the others have formed it.

    Here the crash also erases the node's record of having met its peers.
    """
    disks = seeded()
    before = disks["n2"].copy_after_power_cut()
    cluster = Founding(THREE, disks)
    cluster.elect()
    cluster.crash("n2")
    cluster.disks["n2"] = before
    cluster.start("n2")
    assert cluster.books["n2"].knows_all_voter_directories
    cluster.elect()
    cluster.run_for(1)
    assert cluster.hosts["n2"].state == cluster.hosts["n1"].state


def test_restored_node_that_has_lost_its_file_of_peers_rejoins_the_cluster() -> None:
    cluster = Founding(THREE, seeded())
    cluster.elect()
    cluster.crash("n2")
    cluster.disks["n2"] = cluster.disks["n2"].copy_after_process_kill()
    cluster.disks["n2"].open_directory(place("n2")).remove("peers")
    cluster.start("n2")
    assert cluster.books["n2"].knows_all_voter_directories
    assert LIMITS_MISMATCH not in cluster.verdicts


def restored_again(seed: InitialState) -> Founding:
    """Return a cluster in which n3 lost its disk after the bootstrap, and was then restored from `seed` on its own."""
    cluster = Founding(THREE, seeded())
    cluster.elect()
    cluster.crash("n3")
    cluster.disks["n3"] = MemoryDisk()
    seed_data_directories(seed, {"n3": place("n3")}, THREE, disk=cluster.disks["n3"])
    cluster.start("n3")
    cluster.run_for(1)
    assert not cluster.are_connected("n1", "n3"), "it has forgotten what it acknowledged"
    return cluster


def admitted(cluster: Founding, name: str) -> None:
    """Have the leader admit the new data directory of `name`, and replicate one more entry."""
    leader = cluster.elect()
    directory = cluster.books[leader].refused[name]
    assert cluster.kernel(leader).propose_new_directory(name, directory)
    cluster.run_for(1)
    for other in set(cluster.names) - {name}:
        cluster._connect(other, name)  # it tries again, as the transport does
    cluster.hosts[leader].queue.append(b"new")
    cluster.run_round_on_node(leader)
    cluster.run_for(1)


def test_node_restored_again_from_the_same_backup_catches_up_as_a_replacement_node() -> None:
    cluster = restored_again(SEED)
    admitted(cluster, "n3")
    assert [each[2] for each in cluster.hosts["n3"].state] == ["old", "new"]


def test_wiped_node_receives_the_restored_state_even_if_its_snapshot_index_is_1() -> None:
    """A wiped node that rejoins a restored cluster must receive the restored state, even if that state has log index 1.

    A restore without a backup file starts at index 1. An empty Raft log also has an entry 1, so the wiped node could seem
    to have that state already.
    """
    cluster = Founding(THREE, seeded(seed=InitialState(NEW, 1, 1, b'[[1, 1, "old"]]')))
    cluster.elect()
    cluster.crash("n3")
    cluster.disks["n3"] = MemoryDisk()
    cluster.start("n3")
    admitted(cluster, "n3")
    assert [each[2] for each in cluster.hosts["n3"].state] == ["old", "new"]


def test_peers_refuse_a_node_restored_from_a_backup_with_different_state() -> None:
    cluster = restored_again(InitialState(SEED.cluster, SEED.index, SEED.term, b"[]"))
    assert LIMITS_MISMATCH in cluster.verdicts
    assert cluster.books["n1"].refused == cluster.books["n2"].refused == {}


def test_restored_cluster_refuses_a_data_directory_of_the_original_cluster() -> None:
    disk = MemoryDisk()
    DataDirectory.open(place("n1"), cluster="c", node="n1", disk=disk).close()
    with pytest.raises(
        EngineFailure, match="belongs to node n1 of cluster c, not to node n1 of cluster c#1"
    ):
        DataDirectory.open(place("n1"), cluster=NEW, node="n1", disk=disk)


def test_restore_writes_nothing_if_any_target_directory_is_not_empty() -> None:
    disk = MemoryDisk()
    DataDirectory.open(place("n2"), cluster="c", node="n2", disk=disk).close()
    with pytest.raises(EngineFailure, match=r"data directory /data/n2 is not empty \(boot\)"):
        seed_data_directories(SEED, {"n1": place("n1"), "n2": place("n2")}, THREE, disk=disk)
    assert set(disk.open_directory(place("n1")).list_files()) <= {"lock"}


def test_restore_refuses_directory_in_use(tmp_path: Path) -> None:
    running = DataDirectory.open(tmp_path, cluster="c", node="n1")
    with pytest.raises(EngineFailure, match="in use by a running node"):
        seed_data_directories(SEED, {"n1": tmp_path}, THREE)
    running.close()


class Killed(BaseException):
    """Raised to stop a restore in the middle of a disk write."""


def interrupted(steps: int) -> MemoryDisk | None:
    """Return the disk left by a power cut at step `steps` of a restore, or None if the restore has fewer steps."""
    disk = MemoryDisk()
    left = steps

    def count(_step: DiskOperation) -> None:
        nonlocal left
        left -= 1
        if left == 0:
            raise Killed

    disk.before = count
    try:
        seed_data_directories(SEED, {"n1": place("n1")}, ("n1",), disk=disk)
    except Killed:
        return disk.copy_after_power_cut()
    return None


def test_interrupted_restore_leaves_no_startable_partial_state() -> None:
    found = []
    while (disk := interrupted(len(found) + 1)) is not None:
        names = set(disk.open_directory(place("n1")).list_files()) - {"lock"}
        if not names:
            found.append("empty")
        elif "identity.json" in names:
            cluster = Founding(("n1",), {"n1": disk})
            assert cluster.elect() == "n1"
            assert cluster.hosts["n1"].state == STATE
            found.append("whole")
        else:
            with pytest.raises(EngineFailure, match="is not empty"):
                Founding(("n1",), {"n1": disk})
            found.append("refused")
    assert found.count("refused") > 5
    assert found == sorted(found, key=("empty", "refused", "whole").index)
