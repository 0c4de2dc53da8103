"""A simulated machine: a disk, a clock, and a node process that crashes and restarts.

The disk outlives the process. The clock (CLOCK_BOOTTIME) outlives the process, but not a power loss. Each start creates a
new `Node`. This module applies faults, and the nemesis decides when. Times are in nanoseconds unless a name gives a unit.
"""

from __future__ import annotations

import asyncio
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from holdfast.protocol.problems import Problem
from holdfast.table.formats.levels import HIGHEST_LEVEL, FormatLevelRange
from holdfast.table.limits.definitions import Limits
from holdfast.table.operations import Acquire
from holdfast_coordinator.node.node import Node
from holdfast_coordinator.raft.core.kernel import Kernel
from holdfast_coordinator.raft.errors import EngineFailure
from holdfast_coordinator.raft.snapshot.attachments import DAMAGE_FILE
from holdfast_coordinator.raft.snapshot.compaction import CompactionConfig
from holdfast_coordinator.raft.snapshot.snapshots import PREFIX as SNAPSHOT_PREFIX
from holdfast_coordinator.raft.snapshot.snapshots import attachments_name
from holdfast_coordinator.raft.storage.disk import TEMPORARY_SUFFIX
from holdfast_jepsen.doubles.memory_disk import DiskOperation, MemoryDisk
from holdfast_jepsen.doubles.memory_paths import TreeDisk
from holdfast_jepsen.sim.net.addresses import url_of
from holdfast_jepsen.sim.net.streams import StreamNetwork, StreamProcess
from holdfast_jepsen.sim.node import disk_faults, redis_adapter
from holdfast_jepsen.sim.node.http_adapter import CLOSED_KEYS_PATH, HttpAdapter, encode_problem
from holdfast_jepsen.sim.node.observed_host import ObservedHost, ObservedStoreHost
from holdfast_jepsen.sim.node.subprocesses import SnapshotSubprocesses
from holdfast_jepsen.sim.node.witness import Witness
from holdfast_jepsen.sim.world import Actor, Crashed, World
from holdfast_jepsen.units import MILLISECOND, SECOND

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.table.operations import Operation
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.checker.raft_invariants import RaftInvariants
    from holdfast_jepsen.sim.net.messages import Network
    from holdfast_jepsen.sim.node.crash_points import Trap
    from holdfast_jepsen.sim.node.disk_faults import DiskFault
    from holdfast_jepsen.sim.node.interfaces import Engine, ListeningPort
    from holdfast_jepsen.sim.node.stores import StoreSettings


SIMULATED_LEVELS = FormatLevelRange(lowest=HIGHEST_LEVEL - 1)
"""The levels that a simulated node serves. They include the second highest, so that a rolling upgrade always raises the level."""
DATA_DIR = Path("/simulated")
PYSYNCOBJ_META_FILE = "journal.meta"
"""The file that unmodified pysyncobj renames without a sync. That baseline is judged only by its clients."""
HEARTBEAT_SECONDS = 0.1
ELECTION_SECONDS = (0.4, 0.8)
SCRUB_SECONDS = 4.0
SESSION_REF_KEY = b"simulated"
WALL_CLOCK_START_MS = 1_800_000_000_000
"""The Unix time at which a run starts."""


@dataclass(frozen=True, slots=True)
class NodeSettings:
    """The configuration shared by all nodes of one simulation."""

    engine_class: type[Engine]
    heartbeat_s: float = HEARTBEAT_SECONDS
    election_s: tuple[float, float] = ELECTION_SECONDS
    uncommitted_max: int = 1024
    sync_ns: int = 300_000
    compact_after: int = 0
    """The number of log entries between snapshots, or 0 for no snapshots."""
    compact_keep: int = 20
    compact_keep_bytes: int = 16 << 20
    store: StoreSettings | None = None
    """The settings of the record store, or None to keep all records in memory and in the snapshot's payload."""
    scrub_seconds: float = SCRUB_SECONDS
    """The interval between two scrubs of a node's files."""
    steps_per_turn: int = 512
    """The number of steps of one log entry that a node applies before it yields to its event loop."""
    limits: Limits = field(default_factory=lambda: Limits(ttl_ms_min=100))
    kernel_class: type[Kernel] = Kernel
    node_class: type[Node] = Node

    @classmethod
    def at_pace(cls, pace: int, *, remembered: dict[str, Any], **other: Any) -> NodeSettings:
        """Return settings whose heartbeat interval, election timeout and maximum lock wait are multiplied by `pace`.

        Args:
            pace: The factor by which the simulation stretches all its timeouts and intervals.
            remembered: Overrides for the lock table's default `Limits`.
            **other: Values for the other fields.
        """
        shortest, longest = ELECTION_SECONDS
        return cls(
            heartbeat_s=HEARTBEAT_SECONDS * pace,
            election_s=(shortest * pace, longest * pace),
            scrub_seconds=SCRUB_SECONDS * pace,
            limits=Limits(ttl_ms_min=100, wait_ms_max=30_000 * pace, **remembered),
            **other,
        )

    @property
    def compaction(self) -> CompactionConfig:
        """Return the configuration of the node's snapshots."""
        history = {} if self.store is None else {"history": asdict(self.store)}
        return CompactionConfig(
            (),
            history,
            after_entries=self.compact_after,
            keep_entries=self.compact_keep,
            keep_bytes=self.compact_keep_bytes,
            scrub_seconds=self.scrub_seconds,
        )


@dataclass(slots=True)
class OlderCopy:
    """A copy of a node's disk, to which a fault later rolls the node back.

    `directory` is the id of the data directory, and `run_number` is the node's start count when the copy was taken.
    """

    disk: MemoryDisk
    directory: str
    run_number: int
    is_excluded: bool = False
    """Whether a node that runs on the copy has recorded that it is rolled back."""


class Server:
    """A simulated machine that runs one node process at a time, with methods to inject faults into it."""

    def __init__(
        self,
        name: str,
        names: tuple[str, ...],
        *,
        world: World,
        network: Network,
        invariants: RaftInvariants,
        settings: NodeSettings,
        rng: Rng,
        rate: float,
    ) -> None:
        self.name = name
        self.peers = tuple(other for other in names if other != name)
        self.levels = SIMULATED_LEVELS
        """The format levels supported by the installed version, which runs now or at the next start."""
        self._names = names
        self.world = world
        self.network = network
        self.invariants = invariants
        self.settings = settings
        self.rng = rng
        self.rate = rate
        self.disk = MemoryDisk()
        self.actor: Actor | None = None
        self.node: Node | None = None
        self.http_adapter: HttpAdapter | None = None
        self.http_port: ListeningPort | None = None
        """The product's HTTP server, in runs on simulated TCP."""
        self.engine: Engine | None = None
        self.host: ObservedHost | None = None
        self.start_count = 0
        self.failure: EngineFailure | None = None
        self.crash_loses_power = False
        self.calls: dict[
            int, tuple[asyncio.Task[Any], Callable[[Any], None], Operation | None]
        ] = {}
        """The client requests in progress by id: the task, the response callback, and the operation (None for Redis)."""
        self.on_abandoned_acquire: Callable[[Server, str], None] = lambda server, session: None
        """Called with the session of an acquire whose client disconnected before the response and has no request id to retry."""
        self.time_request: Callable[[Server, Operation], Callable[[], None]] = (
            lambda server, operation: lambda: None
        )
        """Called when a client's operation arrives. It returns the function to call when the operation has completed."""
        self.trap: Trap | None = None
        self.has_disk_error = False
        """Whether a disk call of the current process has failed."""
        self.is_damaged = False
        """Whether the node's files were corrupted, so that it may refuse to start."""
        self.has_store_damage = False
        """Whether a fault has damaged the node's snapshot or record store, and the node has not been seen intact since."""
        self.is_newcomer = False
        """Whether the node joins with an empty disk, and must be admitted by the cluster."""
        self.older_copy: OlderCopy | None = None
        """The copy to which the node is rolled back, if any."""
        self._newest_disk = self.disk, Witness()
        """The disk that the node had before its rollback, and the evidence on it."""
        self.witness = Witness()
        self.acknowledged_by_term: dict[int, int] = {}
        """The highest index that the node has acknowledged in each term, on engines that exchange evidence."""
        self.run_number = 0
        """The boot counter of the data directory, on engines that record their runs."""
        self.wall_offset_ms = 0
        self.sync_slowdown = 1
        self.sync_delay = 0
        """The nanoseconds that each sync of a slow disk takes."""
        self.slow_until: int | None = None
        """The time after which a write's further syncs are fast again, if that is known."""
        self.writer_syncs: int | None = None
        """While the journal's writer runs a write, the number of its syncs on a slow disk. They do not block the process."""
        self.disk_hung_until = 0
        self.subprocesses = SnapshotSubprocesses(world, rng)
        self.paused_until = 0
        self.disturbed_at = 0
        """The time of the last start, exit or end of a long stall. During a stall it lies in the future."""
        self.transfer_requested_at = -SECOND * world.pace * 1_000
        """The time at which the node was last asked to transfer leadership."""
        self._renamed_snapshot = False
        self._disk_errors: list[DiskFault] = []
        self._clock_from = world.now
        self._turn_ends = 0
        """The end of the last blocking event loop turn, even of a dead process. No new process starts before it."""
        self._read_at, self._reading_ns, self._reading = -1, 0, 0.0
        self._clock_base = rng.between(10, 100_000) * SECOND

    @property
    def file_system(self) -> MemoryDisk | TreeDisk:
        """Return the disk to give to the node. It supports subdirectories only if the node is to keep a RocksDB store on it."""
        return self.disk if self.settings.store is None else TreeDisk(self.disk)

    @property
    def runs_old_version(self) -> bool:
        """Return whether the installed Holdfast version is an older one, which does not support the newest data format."""
        return self.levels != SIMULATED_LEVELS

    @property
    def level(self) -> int:
        """Return the version of the replicated data format that the node currently uses, or 0 if the node is not running."""
        return 0 if self.node is None else self.node._table.level

    @property
    def queued_operations(self) -> int:
        """Return the number of operations that wait for a log entry at this node, if it leads. Their callers may be gone."""
        if self.node is None or self.node.leader != self.name:
            return 0
        return len(self.node._batcher._queue)

    def install_old_version(self, level: int = SIMULATED_LEVELS.lowest) -> None:
        """Simulate the previous release, which supports format levels only up to `level`, until `upgrade` is called."""
        self.levels = FormatLevelRange(SIMULATED_LEVELS.lowest, max(level, SIMULATED_LEVELS.lowest))

    def upgrade(self) -> None:
        """Install the current version and kill the process, so that the next start runs it."""
        self.levels = SIMULATED_LEVELS
        self.kill()

    # Clock.

    def clock_ns(self) -> int:
        """Return the machine's CLOCK_BOOTTIME. The value is cached, because a process reads it dozens of times per instant."""
        now = self.world.now
        if now != self._read_at:
            present = self._turn_ends
            if present < now:
                present = now
            self._read_at = now
            self._reading_ns = self._clock_base + int((present - self._clock_from) * self.rate)
            self._reading = self._reading_ns / SECOND
        return self._reading_ns

    @property
    def blocked_ns(self) -> int:
        """Return the nanoseconds that the node has spent blocked in its current event loop turn.

        Whatever the node sends in this turn is delayed by that time.
        """
        late = self._turn_ends - self.world.now
        return late if late > 0 and self.actor is not None else 0

    def block_for(self, duration: int) -> None:
        """Block the process for `duration` nanoseconds within its current event loop turn.

        Peers may time out its connections meanwhile. The turn's disk writes happen even if the process is killed while it
        is blocked, so the next process starts only after the turn's end.
        """
        if self.actor is not None:
            self._turn_ends = self.actor.spend(duration)
            self.network.on_process_stalled(self.name, duration)
            self._read_at = -1
            self._record_stall(self._turn_ends, duration)

    def block_on_disk(self, duration: int) -> None:
        """Block the process in a disk call for `duration` nanoseconds, if that is positive, and let its watchdog see that."""
        if duration > 0:
            self.block_for(duration)
            self.record_slow_write(self._turn_ends, duration)
            if self.http_port is not None:
                self.http_port.watch_sync(self._turn_ends - duration, self._turn_ends)

    @property
    def write_ns(self) -> int:
        """Return the duration of one write of the journal, without the delay of a slow disk's syncs."""
        return self.settings.sync_ns * self.sync_slowdown

    def record_slow_write(self, until: int, duration: int) -> None:
        """Count the node as disturbed until a disk call ends, if the call is long or a fault delays it."""
        self._record_stall(until, duration)
        if self.sync_delay or self.disk_hung_until > self.world.now:
            self.disturbed_at = max(self.disturbed_at, until)

    def _record_stall(self, until: int, duration: int) -> None:
        if duration > self.settings.election_s[0] * SECOND / 2:
            self.disturbed_at = max(self.disturbed_at, until)

    @property
    def is_bootstrapped(self) -> bool:
        """Return whether the node is running and has finished bootstrapping with all other voters."""
        book = None if self.engine is None else self.engine.peer_registry
        return book is not None and book.knows_all_voter_directories and not book.founding

    @property
    def is_in_repair(self) -> bool:
        """Return whether the running node knows that it is damaged."""
        kernel = None if self.engine is None else self.engine.kernel
        return kernel is not None and kernel.damage is not None

    @property
    def needs_repair(self) -> bool:
        """Return whether the node's snapshot or record store is damaged, even if the node has not noticed."""
        return self.has_store_damage or self.is_in_repair

    def is_healthy_since(self, instant: int) -> bool:
        """Return whether the node has run without a stall or failure since `instant`, on its original, undamaged disk."""
        return (
            self.disturbed_at <= instant
            and self.is_bootstrapped
            and self.engine is not None
            and self.engine.kernel is not None  # unmodified pysyncobj is judged only by its clients
            and self.engine.failure is None
            and not self.is_newcomer
            and not self.is_damaged
            and not self.has_store_damage
        )

    def set_rate(self, rate: float) -> None:
        """Set the clock's speed relative to true time, from the end of the current event loop turn."""
        present = max(self.world.now, self._turn_ends)
        self._clock_base, self._clock_from, self._read_at = self.clock_ns(), present, -1
        self.rate = rate
        if self.actor is not None:
            self.actor.set_rate(rate)

    def wall_ms(self) -> int:
        """Return the machine's wall clock time. Faults make it jump, so the node may use it for display only."""
        return (
            WALL_CLOCK_START_MS
            + (self.world.now + self.blocked_ns) // MILLISECOND
            + self.wall_offset_ms
        )

    def clock_seconds(self) -> float:
        """Return `clock_ns` in seconds, as the Raft kernel expects it."""
        if self.world.now != self._read_at:
            self.clock_ns()
        return self._reading

    def new_id(self, size: int) -> str:
        """Return a seeded random id of `size` bytes in hexadecimal, for a data directory or a session."""
        return "".join(f"{self.rng.below(256):02x}" for _ in range(size))

    # Process lifetime and faults.

    def start(self) -> None:
        """Start a node process on the existing disk, unless one is running or the node has failed permanently."""
        if self.actor is not None or self.failure is not None:
            return
        if self.world.now < self._turn_ends:
            self.world.at(self._turn_ends, self.start)
            return
        self.start_count += 1
        self._update_disk_hook()
        world = self.world
        actor = StreamProcess(world, self.name, clock=self.clock_ns, rate=self.rate)
        if isinstance(self.network, StreamNetwork):
            actor.streams = self.network
        actor.on_crash = self._on_crash
        self.actor = actor
        self.disturbed_at = world.now
        world.at(world.now, self._start_node, actor=actor)

    def _start_node(self) -> None:
        def engine_for(node: Node) -> Engine:
            if self.settings.store is None:
                self.host = ObservedHost(self.invariants, self, node)
            else:
                self.host = ObservedStoreHost(self.invariants, self, node)
                self.subprocesses.install(self.actor, self.host)
            self.engine = self.settings.engine_class(self, self.host)
            return self.engine

        self.invariants.on_process_start(self)
        self.node = self.settings.node_class(
            self.name,
            engine_for,  # type: ignore[arg-type]
            clock_ns=self.clock_ns,
            wall_ms=self.wall_ms,
            limits=self.settings.limits,
            cluster="simulated",
            members={name: (url_of(name), f"{name}:raft") for name in self._names},
            levels=self.levels,
            steps_per_turn=self.settings.steps_per_turn,
            session_ref_key=SESSION_REF_KEY,
        )
        self.http_adapter = HttpAdapter(self.node, self.settings.limits)
        try:
            self.node.start().send(None)
        except StopIteration:
            self.world.note(f"{self.name} starts, life {self.start_count}")
            self.invariants.after_start(self)
            if self.http_port is not None:
                self.http_port.open()
        except EngineFailure as failure:
            self.on_failure(failure)

    def kill(self) -> None:
        """Kill the process as SIGKILL does. Unsynced writes survive in the page cache."""
        if self._die("is killed"):
            self.disk = self.disk.copy_after_process_kill()
            self._leave_networks(silently=False)

    def lose_power(self, rng: Rng) -> None:
        """Cut the machine's power: kill the process, lose a random subset of the unsynced writes, and reset the clock."""
        if self._die("loses power"):
            self.witness.on_power_loss()
            self.disk = self.disk.copy_after_power_cut(
                disk_faults.survivors(self.disk.unsynced, rng)
            )
            self._leave_networks(silently=True)
            self._clock_from, self._read_at = self.world.now, -1
            self._clock_base = rng.between(1, 30) * SECOND

    def _leave_networks(self, *, silently: bool) -> None:
        self.network.on_process_died(self.name, silently=silently)
        if self.http_port is not None:
            self.http_port.close(silently=silently)

    def delay_syncs(self, delay: int, until: int | None = None) -> None:
        """Make each sync take `delay` nanoseconds; 0 ends the fault, which the caller may announce with `until`."""
        self.sync_delay, self.slow_until = delay, until
        self._update_disk_hook()

    def hang_disk(self, until: int) -> None:
        """Make the next sync last until this time."""
        self.world.note(f"{self.name} has a hung disk")
        self.disk_hung_until = max(self.disk_hung_until, until)
        self._update_disk_hook()

    def set_trap(self, trap: Trap) -> None:
        """Arrange for the node to crash or stall when it reaches the code location that `trap` names."""
        self.trap = trap
        self._update_disk_hook()

    def set_disk_error(self, error: DiskFault) -> None:
        """Inject a disk fault into the following disk operations."""
        self._disk_errors.append(error)
        self._update_disk_hook()

    def clear_disk_errors(self) -> None:
        """Remove all injected disk faults, including a full disk."""
        self._disk_errors.clear()
        self.disk.before_read = None

    def clear_trap(self) -> None:
        """Cancel the crash or stall that `set_trap` arranged, if any."""
        self.trap = None

    @property
    def has_step_fault(self) -> bool:
        """Return whether a fault that acts on individual disk operations has been injected with `set_disk_error`."""
        return bool(self._disk_errors)

    def pass_crash_point(self, point: str) -> None:
        """Report that the node has reached the code location `point`, and trigger the crash or stall that is due there, if any.

        Raises:
            Crashed: The injected fault kills the node process here.
        """
        trap = self.trap
        if trap is not None and self.actor is not None and trap.count_pass(point):
            self.trap = None
            trap.fire()

    def try_call(self, call: Callable[..., object], *args: Any) -> bool:
        """Call into the node's code from outside its event loop, and return False if the node crashed or its engine failed."""
        try:
            call(*args)
        except Crashed:
            self._on_crash()
            return False
        except (EngineFailure, OSError) as error:
            if self.engine is not None:
                self.engine.fail(error)
            return False
        return True

    def crash(self, *, loses_power: bool) -> None:
        """Crash the process in the middle of its current event loop turn, by raising `Crashed`."""
        self.crash_loses_power = loses_power
        if self.actor is not None:
            self.actor.has_crashed = True
        raise Crashed

    def _update_disk_hook(self) -> None:
        """Install or remove the callback that runs before each disk operation.

        It is installed only while a fault or the check of a RocksDB store needs it, because disk operations are very frequent.
        """
        is_slow = self.sync_delay or self.disk_hung_until > self.world.now
        self.disk.before = (
            self._before_disk_operation
            if self.trap or self._disk_errors or is_slow or self.settings.store
            else None
        )

    def _before_disk_operation(self, step: DiskOperation) -> None:
        if step.call in disk_faults.SYNCS:
            self._delay_sync()
        if step.call == "rename" and step.name.startswith(SNAPSHOT_PREFIX):
            self._check_store_is_durable(attachments_name(step.name))
        if step.call == "rename" and step.name != PYSYNCOBJ_META_FILE:
            self._check_replacement_is_durable(step.name + TEMPORARY_SUFFIX)
        if self.trap is not None:
            if self._renamed_snapshot:
                self._renamed_snapshot = False
                self.pass_crash_point("after snapshot rename")
            if step.call == "rename" and step.name.startswith(SNAPSHOT_PREFIX):
                self._renamed_snapshot = True
                self.pass_crash_point("before snapshot rename")
        for error in self._disk_errors:
            try:
                error.before(step)
            except OSError:
                self.has_disk_error = True
                self.world.note(f"{self.name} disk error in {step.call} {step.name}")
                raise

    def _check_store_is_durable(self, name: str) -> None:
        """Report a violation if a snapshot's database directory `name` is not durable just before the snapshot is committed."""
        if self.disk.find_subdirectory(DATA_DIR, name) and not self.disk.is_durable(
            DATA_DIR, name, ignored=DAMAGE_FILE
        ):
            self.invariants.report_unsynced_file(self.name, name)

    def _check_replacement_is_durable(self, name: str) -> None:
        """Report a violation if the temporary file `name` has unsynced writes when it is about to get its final name."""
        inode = self.disk._seen.names[DATA_DIR].get(name)
        if any(effect[0] == inode for effect in self.disk.unsynced):
            self.invariants.report_unsynced_file(self.name, name)

    def _delay_sync(self) -> None:
        if self.writer_syncs is not None:
            self.writer_syncs += 1
        else:
            hang = self.disk_hung_until - self.world.now - self.blocked_ns
            self.block_on_disk(max(self.sync_delay, hang))

    def lose_disk(self) -> None:
        """Replace the disk with an empty one. The process must not be running."""
        self.disk, self.witness = MemoryDisk(), Witness()
        self.is_newcomer = True
        self.is_damaged = False
        self.failure = None
        self.world.note(f"{self.name} has an empty disk")
        if self.older_copy is None:
            self.invariants.on_disk_lost(self.name)
        self.older_copy = None

    def roll_back(self, copy: OlderCopy) -> None:
        """Kill the node process, and replace its disk with an older copy.

        The node is marked as damaged, so that its refusal to run on that copy is not reported as a violation.
        """
        self.kill()
        self._newest_disk = self.disk, self.witness
        self.disk, self.witness = copy.disk, Witness()
        self.older_copy, self.is_damaged = copy, True
        self.world.note(f"{self.name} has an older copy of its disk")
        self.invariants.on_disk_lost(self.name)

    def undo_rollback(self) -> None:
        """Put back the disk that the node had before its rollback. The process must not be running."""
        self.disk, self.witness = self._newest_disk
        self.older_copy, self.is_damaged, self.failure = None, False, None
        self.world.note(f"{self.name} has its newest disk again")

    def pause(self, duration: int) -> None:
        """Pause the process for `duration` nanoseconds, as SIGSTOP or a virtual machine migration does."""
        if self.actor is not None:
            self.actor.pause(duration)
            self.paused_until = max(self.paused_until, self.world.now + duration)
            self.network.on_process_stalled(self.name, duration)
            self._record_stall(self.world.now + duration, duration)

    def take_snapshot(self) -> None:
        """Make the node snapshot its applied state now, whatever its compaction threshold."""
        if self.actor is not None and self.engine is not None:
            self.world.at(self.world.now, self.engine.begin_snapshot, actor=self.actor)

    def transfer_leadership(self) -> None:
        """Ask the node to transfer leadership, if it is the leader."""
        if self.engine is not None:
            self.transfer_requested_at = self.world.now
            self.engine.transfer_leadership()
            self.engine.request_round()

    def on_failure(self, failure: EngineFailure) -> None:
        """End the process after an engine failure, and report a violation unless a disk error or corruption explains it."""
        self.world.note(f"{self.name} fails: {failure}")
        if self.is_damaged:
            self.failure = failure
        elif not self.has_disk_error:
            self.failure = failure
            self.invariants.report_violation(f"{self.name} stopped itself: {failure}")
        self.world.at(self.world.now, self._exit, self.start_count)

    def _exit(self, incarnation: int) -> None:
        if incarnation == self.start_count and self._die("ends"):
            self.disk = self.disk.copy_after_process_kill()
            self._leave_networks(silently=False)

    def _on_crash(self) -> None:
        if self.crash_loses_power:
            self.lose_power(self.rng)
        else:
            self.kill()

    def _die(self, how: str) -> bool:
        if self.actor is None:
            return False
        self.world.note(f"{self.name} {how}")
        self.disk.before = None
        if self.has_disk_error:
            self.witness.is_reliable = False  # a failed sync may have dropped any evidence
        self.witness.on_process_end()
        self.trap = None
        self.has_disk_error = self._renamed_snapshot = False
        self.invariants.on_process_end(self)
        self.disturbed_at = self.world.now
        self.actor.kill()
        self.paused_until = 0
        self.actor = self.node = self.http_adapter = self.engine = self.host = None
        calls, self.calls = self.calls, {}
        for _, hang_up, _ in calls.values():
            hang_up(None)
        return True

    # Clients.

    def serve(
        self, call: int, request: bytes, answer: Callable[[bytes | None], None], is_frame: bool
    ) -> None:
        """Start handling a client request that has reached the node process.

        Args:
            call: The request's id, for `on_client_disconnected`.
            request: A WebSocket frame, a plain HTTP request, or Redis commands.
            answer: Called with the encoded response, or with None if the connection breaks.
            is_frame: Whether `request` is a WebSocket frame.
        """
        node, actor, front = self.node, self.actor, self.http_adapter
        if not (node and actor and front) or (self.engine and self.engine.failure):
            answer(None)
            return
        if request.startswith((redis_adapter.REQUEST_PREFIX, CLOSED_KEYS_PATH)):
            serving = actor.create_task(
                front.list_closed_keys(request)
                if request.startswith(CLOSED_KEYS_PATH)
                else redis_adapter.serve_requests(node, request)
            )
            self.calls[call] = serving, answer, None
            serving.add_done_callback(lambda done: self._send_response(call, bytes, done))
            return
        try:
            operation = front.decode_request(request, is_frame=is_frame)
        except Problem as problem:
            answer(encode_problem(problem, is_frame=is_frame))
            return
        task = actor.create_task(node.submit(operation))
        self.calls[call] = task, answer, operation
        answer_of = partial(front.encode_response, operation, is_frame=is_frame)
        on_completed = self.time_request(self, operation)

        def answered(done: asyncio.Task[Any]) -> None:
            if call in self.calls:
                on_completed()
            self._send_response(call, answer_of, done)

        task.add_done_callback(answered)

    def _send_response(
        self, call: int, answer_of: Callable[[Any], bytes], task: asyncio.Task[Any]
    ) -> None:
        entry = self.calls.pop(call, None)
        if entry is not None and not task.cancelled():
            response = answer_of(task.result())
            self.pass_crash_point("before answer")
            entry[1](response)
            self.pass_crash_point("after answer")

    def on_client_disconnected(self, call: int) -> None:
        """Cancel a request whose client has closed its connection.

        A request that is already decided still gets its response: a real node decides and responds in one task, without yielding.
        """
        if call in self.calls and not self.calls[call][0].done():
            task, _, operation = self.calls.pop(call)
            if operation is None:
                return  # A Redis command or a listing runs even if its client has disconnected.
            if isinstance(operation, Acquire) and operation.request_id is None:
                self.on_abandoned_acquire(self, operation.session)
            task.cancel()
