"""Tests that a node with a damaged snapshot stays in the quorum, applies nothing, and recovers from the leader's."""

from __future__ import annotations

import pytest
import snapshot_lives
from snapshot_lives import PATH, ListHost, Nodes

from holdfast_coordinator.raft.core import follower
from holdfast_coordinator.raft.errors import SnapshotError
from holdfast_coordinator.raft.membership.configuration import Member
from holdfast_coordinator.raft.snapshot.compaction import CompactionConfig, Compactor
from holdfast_coordinator.raft.snapshot.repair import WAITING_AFTER_SECONDS
from holdfast_coordinator.raft.snapshot.snapshots import HEADER_BYTES, file_name
from holdfast_coordinator.raft.storage.disk import replace_file

pytestmark = pytest.mark.slow


class RepairableListHost(ListHost):
    def __init__(self):
        super().__init__()
        self.is_suspended = False

    def suspend(self, reason):
        self.is_suspended, self.state = True, []

    def rebuild(self, payload, attachments, entries):
        raise AssertionError("these nodes have no scrub")

    def on_attachment_damaged(self, path, reason):
        raise AssertionError("this host has no attachments")

    def next_entry_payload(self, term):
        assert not self.is_suspended
        return super().next_entry_payload(term)

    def apply(self, index, term, payload):
        assert not self.is_suspended
        return super().apply(index, term, payload)

    def load_snapshot(self, index, term, payload):
        yield from super().load_snapshot(index, term, payload)
        self.is_suspended = False


class RepairingNodes(Nodes):
    """Three nodes with ten entries each, of which a snapshot covers five. `first` is the leader."""

    def __init__(self, seed):
        super().__init__(seed=seed)
        self.first = self.elect()
        self.second, self.third = (name for name in self.names if name != self.first)
        self.commit(5, *self.names)
        for life in self.lives.values():
            life.take_snapshot()
        self.commit(5, *self.names)

    def commit(self, count, *names):
        self.propose(self.elect(), *[b"entry"] * count)
        self.settle(*names)

    def damage(self, *names):
        for name in names:
            self.lives[name].kernel.report_damage("a flipped bit")

    def run_with_snapshots(self, seconds):
        """Run the cluster for `seconds`, taking the snapshots that peers wait for, as the compactor would."""
        for _ in range(round(seconds / 0.5)):
            self.cluster.run_for(0.5)
            for life in self.lives.values():
                kernel, newest = life.kernel, life.store.newest
                wanted = kernel.wanted_snapshot_index
                if not kernel.damage and newest.index < wanted <= kernel.applied_index:
                    life.take_snapshot()

    def assert_healed(self, entries):
        self.run_with_snapshots(10)
        assert [life.kernel.damage for life in self.lives.values()] == [None] * len(self.lives)
        self.commit(1, *self.lives)
        first, *others = (life.host.state for life in self.lives.values())
        assert len(first) == entries + 1
        assert all(state == first for state in others)


@pytest.fixture(params=range(2))
def nodes(request, monkeypatch):
    monkeypatch.setattr(snapshot_lives, "ListHost", RepairableListHost)
    return RepairingNodes(request.param)


def test_damaged_follower_of_a_quiet_cluster_is_repaired_and_removes_its_snapshot(nodes):
    life = nodes.lives[nodes.second]
    (damaged_file,) = life.names
    nodes.damage(nodes.second)
    nodes.assert_healed(10)
    assert life.kernel.stats.repairs == 1
    assert damaged_file not in life.names
    assert nodes.lives[nodes.first].kernel.stats.snapshots_sent == 1


def test_damaged_follower_completes_the_quorum_and_keeps_its_entries_through_the_repair(nodes):
    nodes.crash(nodes.third)
    nodes.damage(nodes.second)
    nodes.commit(5)
    nodes.lives[nodes.first].take_snapshot()
    nodes.propose(nodes.first, b"after the snapshot")
    life, acknowledged = nodes.lives[nodes.second], nodes.lives[nodes.first].kernel.last_index
    nodes.cluster.run_until(lambda: life.kernel.damage is None, within=5)
    assert life.store.newest.index < acknowledged == life.kernel.last_index
    nodes.assert_healed(16)


def test_damaged_leader_hands_over_to_the_healthy_node_and_votes_for_it(nodes):
    nodes.crash(nodes.third)
    nodes.damage(nodes.first)
    nodes.cluster.run_until(lambda: nodes.leader() == nodes.second, within=0.3)
    nodes.assert_healed(10)


def test_two_damaged_nodes_are_repaired_from_the_third(nodes):
    nodes.damage(nodes.first, nodes.second)
    nodes.assert_healed(10)
    assert nodes.leader() == nodes.third


def test_damaged_node_with_the_only_complete_log_leads_until_a_healthy_node_has_it(nodes):
    nodes.cluster.isolate(nodes.third)
    nodes.commit(5, nodes.second)
    nodes.crash(nodes.first)
    nodes.damage(nodes.second)
    nodes.cluster.heal_all()
    nodes.assert_healed(15)
    assert nodes.leader() == nodes.third


def test_damaged_node_leaves_an_election_to_a_healthy_one(nodes):
    nodes.damage(nodes.second)
    nodes.crash(nodes.first)
    assert nodes.elect() == nodes.third
    assert nodes.lives[nodes.second].kernel.stats.elections == 0


def test_damaged_node_behind_the_leaders_log_is_repaired(nodes):
    nodes.cluster.isolate(nodes.third)
    nodes.damage(nodes.third)
    nodes.commit(10, nodes.second)
    nodes.lives[nodes.first].take_snapshot()
    nodes.cluster.heal_all()
    nodes.assert_healed(20)


def test_without_a_healthy_copy_nodes_wait_and_say_so_until_one_returns(nodes, caplog):
    nodes.crash(nodes.third)
    nodes.damage(nodes.first, nodes.second)
    nodes.run_with_snapshots(WAITING_AFTER_SECONDS + 2)
    assert all(life.kernel.is_waiting_for_copy for life in nodes.lives.values())
    assert caplog.messages.count("store_repair_waiting") == 2
    nodes.cluster.start(nodes.third)
    nodes.assert_healed(10)


@pytest.mark.parametrize("offset", [0, 20, HEADER_BYTES + 3])
def test_node_with_a_corrupt_snapshot_starts_in_repair_with_its_log(nodes, offset):
    name = file_name(nodes.lives[nodes.second].store.newest.index)
    last_index = nodes.lives[nodes.second].kernel.last_index
    nodes.crash(nodes.second)
    disk = nodes.disks[nodes.second]
    content = bytearray(disk.file_contents(PATH, name))
    content[offset] ^= 1
    disk.corrupt_file(PATH, name, bytes(content))
    nodes.cluster.start(nodes.second)
    kernel = nodes.lives[nodes.second].kernel
    assert name in kernel.damage
    assert kernel.last_index == last_index
    nodes.assert_healed(10)
    nodes.crash(nodes.second)
    nodes.cluster.start(nodes.second)
    nodes.assert_healed(11)
    assert nodes.lives[nodes.second].kernel.stats.repairs == 0


@pytest.mark.parametrize("keeps_older", [False, True])
def test_node_whose_snapshot_file_is_missing_starts_in_repair_with_its_log_and_vote(
    nodes, keeps_older
):
    life = nodes.lives[nodes.second]
    files, (older,) = life.directory.files, life.names
    content = life.disk.file_contents(PATH, older)
    files.remove(file_name(life.take_snapshot().index))
    if keeps_older:
        replace_file(files, older, content)
    files.sync()
    before = life.journal[:], life.kernel.term, life.journal.getVotedForNodeId()
    nodes.crash(nodes.second)
    nodes.cluster.start(nodes.second)
    life = nodes.lives[nodes.second]
    assert "the snapshot of the earlier entries is missing" in life.kernel.damage
    assert (life.journal[:], life.kernel.term, life.journal.getVotedForNodeId()) == before
    nodes.crash(nodes.third)
    nodes.commit(1)
    nodes.assert_healed(11)
    assert life.names == [file_name(life.store.newest.index)]


def test_node_whose_journal_ends_before_its_damaged_snapshot_does_not_start(nodes):
    life = nodes.lives[nodes.second]
    (name,) = life.names
    life.directory.files.rename(name, file_name(life.kernel.last_index + 1))
    life.directory.files.sync()
    nodes.crash(nodes.second)
    with pytest.raises(SnapshotError, match="ready majority"):
        nodes.cluster.start(nodes.second)


def test_damaged_node_stops_accepting_entries_at_its_memory_bound(nodes, monkeypatch):
    monkeypatch.setattr(follower, "SKIPPED_BYTES_MAX", 1_000)
    nodes.damage(nodes.second)
    kernel = nodes.lives[nodes.second].kernel
    before = kernel.last_index
    for _ in range(20):
        nodes.commit(1, nodes.third)
    assert before < kernel.last_index < before + 10
    nodes.assert_healed(30)


def test_damaged_node_has_no_backlog_for_which_it_would_pause(nodes):
    life = nodes.lives[nodes.second]
    compactor = Compactor(
        CompactionConfig(command=()),
        directory=life.directory,
        store=life.store,
        kernel=life.kernel,
        journal=life.journal,
        clock=life.clock,
        fail=pytest.fail,
    )
    assert compactor.backlog.size_bytes > 0
    nodes.damage(nodes.second)
    assert compactor.backlog.size_bytes == 0


def test_damage_stops_a_node_whose_host_cannot_be_repaired():
    nodes = Nodes()
    with pytest.raises(SnapshotError, match="a flipped bit"):
        nodes.lives["n1"].kernel.report_damage("a flipped bit")


@pytest.mark.parametrize("copy", ["intact", "flipped", "outdated", "missing"])
def test_node_without_its_snapshot_leads_only_with_a_valid_copy_of_the_membership(nodes, copy):
    life = nodes.lives[nodes.second]
    files, outdated = life.directory.files, life.store.read_members_file()
    nodes.lives[nodes.first].kernel.change_members(adds=False, member=Member(nodes.third))
    nodes.crash(nodes.third)
    nodes.commit(10, nodes.second)
    files.remove(file_name(life.take_snapshot().index))
    intact = life.store.read_members_file()
    flipped = intact[:-1] + bytes([intact[-1] ^ 1])
    replace_file(files, "members", {"flipped": flipped, "outdated": outdated}.get(copy, intact))
    if copy == "missing":
        files.remove("members")
        files.sync()
    nodes.crash(nodes.second)
    nodes.cluster.start(nodes.second)
    kernel, voters = nodes.lives[nodes.second].kernel, {nodes.first, nodes.second}
    assert kernel._replica.damage.knows_members == (copy == "intact")
    assert (kernel.latest_membership.voters == voters) == (copy == "intact")
    nodes.assert_healed(20)
    assert kernel.latest_membership.voters == voters
