"""A test node with real files and a lock table, but no Raft.

Entries go to a journal, and snapshots move the records to a real record store.
"""

from holdfast.table.formats.levels import HIGHEST_LEVEL
from holdfast.table.limits.definitions import Limits
from holdfast.table.machine import Machine
from holdfast.table.operations import Acquire, Complete, Entry, Origin
from holdfast_coordinator.node import compaction
from holdfast_coordinator.node.node_store import NodeStore
from holdfast_coordinator.raft.core.messages import ENTRY_APPLICATION, ENTRY_NO_OP
from holdfast_coordinator.raft.snapshot.attachments import split_manifest
from holdfast_coordinator.raft.snapshot.compactor import write_capture
from holdfast_coordinator.raft.snapshot.job import Capture, SnapshotJob
from holdfast_coordinator.raft.snapshot.snapshots import (
    SnapshotStore,
    file_name,
    read_verified_snapshot,
)
from holdfast_coordinator.raft.storage.datadir import DataDirectory
from holdfast_coordinator.raft.storage.journal import Journal
from holdfast_jepsen.doubles.entries import encode_entry


class StoredNode:
    """A node whose lock table `machine` reads a real record store.

    For comparison, the lock table `twin` applies the same entries and keeps everything in memory.
    """

    def __init__(self, path, limits=None):
        self.path, self.limits = path, limits or Limits()
        self.directory = DataDirectory.open(path, cluster="c", node="n1")
        self.journal = Journal(self.directory)
        self.journal.add(ENTRY_NO_OP, 1, 1)
        self.snapshots = SnapshotStore(self.directory.files, cluster="c", life=1)
        self.machine, self.twin = Machine(self.limits), Machine(self.limits)
        self.machine.state.records.expects_store = True
        self.machine.event_log.keep_unarchived()
        self.damage = []
        self.store = NodeStore(self.damage.append)
        self.sequence = 0
        self.apply()

    def close(self):
        self.store.close()
        self.journal._destroy()
        self.directory.close()

    def apply(self, *operations, elapsed_ms=0):
        first, self.sequence = self.sequence + 1, self.sequence + len(operations)
        addressed = tuple((Origin("n1", 1, n), each) for n, each in enumerate(operations, first))
        entry = Entry(1, elapsed_ms, addressed, level=HIGHEST_LEVEL)
        self.journal.add(ENTRY_APPLICATION + encode_entry(entry), len(self.journal) + 1, 1)
        outcomes = self.machine.apply(entry)
        assert outcomes == self.twin.apply(entry)
        return [outcome for _, outcome in outcomes]

    def acquire(self, key, **options):
        return self.apply(Acquire((key,), f"s{self.sequence}", 1_000, **options))[0]

    def complete(self, key, result="paid", retain_ms=3_600_000):
        granted = self.acquire(key)
        return self.apply(Complete(granted.session, granted.token, result, retain_ms))[0]

    def build_job(self):
        self.journal.sync()
        index, newest = len(self.journal), self.snapshots.newest
        return SnapshotJob(
            str(self.path),
            self.directory.id,
            "c",
            0 if newest is None else newest.index,
            index,
            1,
            self.snapshots.new_temporary_name(index),
            {},
        )

    def capture(self):
        state, update = compaction.capture_table(self.machine)
        return Capture(state, self.snapshots.manifest, update)

    def build_snapshot(self):
        job = self.build_job()
        return job.output, write_capture(
            self.directory.files, job, self.capture(), compaction.write_update
        )

    def commit_snapshot(self, name, info):
        self.snapshots.commit_temporary(name, info)
        self.store.switch(self.machine, self.store_path)

    def take_snapshot(self):
        self.commit_snapshot(*self.build_snapshot())

    @property
    def store_path(self):
        return self.snapshots.attachments_path(file_name(self.snapshots.newest.index))


def read_whole_state(snapshots):
    """Return the canonical state of a data directory's newest snapshot, with every record of its store."""
    index = snapshots.newest.index
    machine = Machine.restore(split_manifest(read_verified_snapshot(snapshots.path(index))[1])[1])
    store = NodeStore(print)
    store.switch(machine, snapshots.attachments_path(file_name(index)))
    try:
        return machine.snapshot()
    finally:
        store.close()
