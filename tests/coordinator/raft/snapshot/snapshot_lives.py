"""Test nodes with in-memory disks: a real kernel, journal and snapshot store, and a host whose state is a list."""

from __future__ import annotations

import json
import random
from collections import deque
from collections.abc import Callable, Generator
from pathlib import Path
from typing import Any

import msgpack

from holdfast_coordinator.raft.core.kernel import Kernel, KernelConfig
from holdfast_coordinator.raft.core.messages import (
    ENTRY_MEMBERS,
    Message,
    decode,
    decode_members_entry,
    encode,
)
from holdfast_coordinator.raft.membership.configuration import build_snapshot_payload
from holdfast_coordinator.raft.snapshot.compaction import CompactionConfig, trim_journal
from holdfast_coordinator.raft.snapshot.compactor import write_capture
from holdfast_coordinator.raft.snapshot.job import Capture, SnapshotJob
from holdfast_coordinator.raft.snapshot.snapshots import SnapshotInfo, SnapshotStore
from holdfast_coordinator.raft.storage.datadir import DataDirectory
from holdfast_coordinator.raft.storage.journal import Journal
from holdfast_jepsen.doubles.memory_cluster import Cluster
from holdfast_jepsen.doubles.memory_disk import MemoryDisk
from holdfast_jepsen.doubles.raft_driver import VirtualClock

PATH = Path("/data/node")
CLUSTER = "c"
KEEP = 2
RESTORE_STEPS = 3


def through_the_codec(message: Message) -> Message:
    """Encode and decode a message, as sending it to a peer would."""
    return decode(msgpack.unpackb(msgpack.packb(encode(message))), entry_bytes_max=2**20)


class ListHost:
    """A Raft host whose state is the list of all applied entries."""

    has_waiting_callers = wants_snapshot = False

    def __init__(self) -> None:
        self.queue: deque[bytes] = deque()
        self.state: list[list[Any]] = []
        self.restored: list[int] = []

    def next_entry_payload(self, term: int) -> bytes | None:
        return self.queue.popleft() if self.queue else None

    def apply(self, index: int, term: int, payload: bytes) -> tuple[()]:
        if self.state:
            assert index > self.state[-1][0], "each entry once, in order"
        self.state.append([index, term, payload.decode()])
        return ()

    def load_snapshot(self, index: int, term: int, payload: bytes) -> Generator[None]:
        state = json.loads(payload)
        for _ in range(RESTORE_STEPS):
            yield
        self.state = state
        self.restored.append(index)

    def snapshot(self) -> bytes:
        return json.dumps(self.state).encode()

    def capture(self):
        return self.snapshot(), None

    async def wait_between_entries(self): ...
    def on_message(self, peer: str, payload: bytes) -> None: ...
    def on_peer_connected(self, peer: str) -> None: ...
    def on_leader_change(self, leader: str | None, term: int) -> None: ...


class Life:
    """One run of a node on a disk, from start to crash.

    To simulate a restart, create another `Life` on `disk.copy_after_process_kill()` or a similar copy.
    """

    def __init__(
        self,
        disk: MemoryDisk,
        *,
        name: str = "n1",
        peers: tuple[str, ...] = (),
        clock: VirtualClock | None = None,
        segment_bytes: int = 700,
        seed: int = 0,
        **config: Any,
    ) -> None:
        self.disk = disk
        self.clock = clock or VirtualClock()
        self.directory = DataDirectory.open(
            PATH, cluster=CLUSTER, node=name, disk=disk, new_id=lambda length: "5a" * length
        )
        self.host = ListHost()
        try:
            self.journal = Journal(
                self.directory, segment_bytes=segment_bytes, reserve_bytes=128, clock=self.clock
            )
            self.store = SnapshotStore(
                self.directory.files, cluster=CLUSTER, life=self.directory.boot
            )
            self.kernel = Kernel(
                KernelConfig(node=name, peers=peers, **config),
                self.journal,
                self.host,
                clock=self.clock,
                rng=random.Random(seed),  # noqa: S311 - a schedule, not a secret
                snapshots=self.store,
            )
        except BaseException:
            self.directory.close()
            raise

    @property
    def names(self) -> list[str]:
        return [each for each in self.directory.files.list_files() if each.startswith("snapshot-")]

    def read_snapshot(self) -> None:
        """Tick the kernel until the host has loaded a received snapshot."""
        for _ in range(RESTORE_STEPS + 1):
            self.kernel.tick()

    # A node alone is its own majority.

    def propose(self, *payloads: bytes) -> None:
        """Commit and apply the payloads in a single-node cluster."""
        self.host.queue.extend(payloads)
        for _ in range(20):
            self.clock.now += 1
            self.kernel.tick()
            self.kernel.sync_and_send(lambda _peer, _messages: None)

    def job(self, output: str | None = None) -> SnapshotJob:
        index = self.kernel.applied_index
        newest = self.store.newest
        return SnapshotJob(
            data_dir=str(PATH),
            directory_id=self.directory.id,
            cluster=CLUSTER,
            base=0 if newest is None else newest.index,
            index=index,
            term=self.journal[index - self.journal[0][1]][2],
            output=output or self.store.new_temporary_name(index),
            parameters={},
        )

    def capture(self) -> Capture:
        members = self.store.members
        for command, index, _ in self.journal[:]:
            is_new = members is None or index > members.index
            if command.startswith(ENTRY_MEMBERS) and is_new and index <= self.kernel.applied_index:
                members = decode_members_entry(index, command)
        return Capture(build_snapshot_payload(members, self.host.snapshot()), (), None)

    def take_snapshot(self, keep: int = KEEP) -> SnapshotInfo:
        """Take a snapshot in this process, and commit it as a node does."""
        job = self.job()
        info = write_capture(self.directory.files, job, self.capture(), None)
        self.commit_temporary(job, info, keep)
        return info

    def commit_temporary(self, job: SnapshotJob, info: SnapshotInfo, keep: int = KEEP) -> None:
        self.store.commit_temporary(job.output, info)
        config = CompactionConfig(command=(), keep_entries=keep)
        trim_journal(self.kernel, self.journal, info.index, config)
        self.store.remove_older_snapshots()
        self.journal.sync()  # the node's next round stores the trimmed journal


class Nodes:
    """A cluster of `Life` nodes in virtual time."""

    def __init__(self, count: int = 3, *, seed: int = 0, **config: Any) -> None:
        self.names = [f"n{number}" for number in range(1, count + 1)]
        self.clock = VirtualClock()
        self.disks = {name: MemoryDisk() for name in self.names}
        self.lives: dict[str, Life] = {}
        self.carry: Callable[[Message], Message] = through_the_codec
        self._random = random.Random(seed)  # noqa: S311 - a schedule, not a secret
        self._config = config
        self.cluster = Cluster(self.names, self._make, clock=self.clock, carry=self._carry)

    def _carry(self, message: Message) -> Message:
        return self.carry(message)  # which a test may replace at any time

    def _make(self, name: str) -> Kernel:
        self.lives[name] = Life(
            self.disks[name],
            name=name,
            peers=tuple(each for each in self.names if each != name),
            clock=self.clock,
            seed=self._random.randrange(2**30),
            segment_bytes=1 << 20,
            **self._config,
        )
        return self.lives[name].kernel

    def leader(self) -> str | None:
        leaders = [n for n in self.cluster.nodes if self.lives[n].kernel.has_own_term_commit]
        return max(leaders, key=lambda n: self.lives[n].kernel.term, default=None)

    def elect(self) -> str:
        self.cluster.run_until(lambda: self.leader() is not None, within=20)
        leader = self.leader()
        assert leader is not None
        return leader

    def propose(self, name: str, *payloads: bytes) -> None:
        life = self.lives[name]
        life.host.queue.extend(payloads)
        self.cluster.run_round_on_node(name)

    def settle(self, *names: str, within: float = 20) -> None:
        """Run until the named nodes have applied the leader's whole log."""
        leader = self.elect()

        def done() -> bool:
            last = self.lives[leader].kernel.last_index
            return all(self.lives[n].kernel.applied_index >= last for n in (*names, leader))

        self.cluster.run_until(done, within=within)

    def crash(self, name: str, *, power: bool = True) -> None:
        self.cluster.crash(name)
        disk = self.lives.pop(name).disk
        self.disks[name] = disk.copy_after_power_cut() if power else disk.copy_after_process_kill()
