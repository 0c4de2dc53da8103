"""One simulated machine: a disk, a clock, and the process of a node that lives and dies on it.

Rule: the disk outlives the process; the clock (CLOCK_BOOTTIME) outlives the process but not a power loss; the
process is a new `Node` each time. Faults act here; nothing here decides when.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

from holdfast.protocol.problems import Problem
from holdfast.table import FormatLevelRange, Limits
from holdfast.table.levels import LOWEST_LEVEL, SUPPORTED_LEVELS
from holdfast.table.operations import Acquire
from holdfast_coordinator.node import Node
from holdfast_coordinator.raft.core.kernel import Kernel
from holdfast_coordinator.raft.errors import EngineFailure
from holdfast_coordinator.raft.snapshot.snapshots import PREFIX as SNAPSHOT_PREFIX
from holdfast_jepsen.doubles.memory_disk import DiskOperation, MemoryDisk
from holdfast_jepsen.sim.net.addresses import url_of
from holdfast_jepsen.sim.node import disk_faults, redis_adapter
from holdfast_jepsen.sim.node.http_adapter import Front, refused
from holdfast_jepsen.sim.node.observed_host import WatchedHost
from holdfast_jepsen.sim.world import Actor, Crashed, World
from holdfast_jepsen.units import MILLISECOND, SECOND

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.table.operations import Operation
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.checker.raft_invariants import RaftInvariants
    from holdfast_jepsen.sim.net.messages import Network
    from holdfast_jepsen.sim.node.crash_points import Trap
    from holdfast_jepsen.sim.node.disk_faults import DiskError
    from holdfast_jepsen.sim.node.interfaces import Engine, ListeningPort


HEARTBEAT_SECONDS = 0.1
ELECTION_SECONDS = (0.4, 0.8)
SESSION_REF_KEY = b"simulated"
WALL_MS = 1_800_000_000_000
"""Unix time at the beginning."""


@dataclass(frozen=True, slots=True)
class Settings:
    """Of every node of a run."""

    engine_class: type[Engine]
    heartbeat_s: float = HEARTBEAT_SECONDS
    election_s: tuple[float, float] = ELECTION_SECONDS
    uncommitted_max: int = 1024
    sync_ns: int = 300_000
    compact_after: int = 0
    """Entries between snapshots; 0: none are taken."""
    compact_keep: int = 20
    steps_per_turn: int = 512
    """Of one log entry, that a node applies before it looks at what else there is."""
    limits: Limits = field(default_factory=lambda: Limits(ttl_ms_min=100))
    kernel_class: type[Kernel] = Kernel
    node_class: type[Node] = Node

    @classmethod
    def at_pace(cls, pace: int, *, remembered: dict[str, Any], **other: Any) -> Settings:
        """With the product's heartbeat and election times, `pace` times as long. `remembered`: limits that are not as shipped."""
        shortest, longest = ELECTION_SECONDS
        return cls(
            heartbeat_s=HEARTBEAT_SECONDS * pace,
            election_s=(shortest * pace, longest * pace),
            limits=Limits(ttl_ms_min=100, wait_ms_max=30_000 * pace, **remembered),
            **other,
        )


class Server:
    """See the module."""

    def __init__(
        self,
        name: str,
        names: tuple[str, ...],
        *,
        world: World,
        network: Network,
        watch: RaftInvariants,
        settings: Settings,
        rng: Rng,
        rate: float,
    ) -> None:
        self.name = name
        self.peers = tuple(other for other in names if other != name)
        self.levels = SUPPORTED_LEVELS
        """Of the version that it runs, or will run when it is started next."""
        self._names = names
        self.world = world
        self.network = network
        self.watch = watch
        self.settings = settings
        self.rng = rng
        self.rate = rate
        self.disk = MemoryDisk()
        self.actor: Actor | None = None
        self.node: Node | None = None
        self.front: Front | None = None
        self.http_port: ListeningPort | None = None
        """The shipped HTTP server, in runs on sockets."""
        self.engine: Engine | None = None
        self.lives = 0
        self.failure: EngineFailure | None = None
        self.crash_loses_power = False
        self.calls: dict[
            int, tuple[asyncio.Task[Any], Callable[[Any], None], Operation | None]
        ] = {}
        """Requests of clients that are being worked on: the task, how to hang up on the client, and what it asks for (None: it is a
        client of Redis)."""
        self.on_orphan: Callable[[Server, str], None] = lambda server, session: None
        """Told of a caller that has gone before it was answered, and cannot ask again for the lock: of its session."""
        self.on_decided: Callable[[Server, Operation, int], None] = lambda server, operation, at: (
            None
        )
        """Told of each operation of a client that was decided, and when it had come."""
        self.trap: Trap | None = None
        self.has_disk_error = False
        """A call of this life was answered with an error."""
        self.is_damaged = False
        """Its files are not as it left them; it may refuse to start."""
        self.is_newcomer = False
        """It has to be admitted by the others."""
        self.wall_offset_ms = 0
        self.sync_slowdown = 1
        self.sync_delay = 0
        """The nanoseconds for which each sync of a slow disk blocks the process."""
        self.disk_hung_until = 0
        self.paused_until = 0
        self.disturbed_at = 0
        """When it last began, ended, or went on after it had stood still for long; later than now while it does."""
        self.handed_over_at = -SECOND * world.pace * 1_000
        """When it was last asked to give the leadership away."""
        self._renamed_snapshot = False
        self._disk_errors: list[DiskError] = []
        self._clock_from = world.now
        self._turn_ends = 0
        """The last turn that took time, also of a life that is over: nobody starts on its disk sooner."""
        self._read_at, self._reading_ns, self._reading = -1, 0, 0.0
        self._clock_base = rng.between(10, 100_000) * SECOND

    @property
    def is_old(self) -> bool:
        """It runs a version that lacks the newest format level."""
        return self.levels != SUPPORTED_LEVELS

    @property
    def level(self) -> int:
        """The format level of the log, as far as it is applied here; 0: it is not running."""
        return 0 if self.node is None else self.node._table.level

    def begin_old(self, level: int) -> None:
        """Whatever is started here is of the older version, until it is upgraded."""
        self.levels = FormatLevelRange(LOWEST_LEVEL, level)

    def upgrade(self) -> None:
        """The older version ends; what is started next is the newer one."""
        self.levels = SUPPORTED_LEVELS
        self.kill()

    # Its clock.

    def clock_ns(self) -> int:
        """CLOCK_BOOTTIME of this machine, as its process reads it: dozens of times in one instant."""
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
    def late(self) -> int:
        """How long its process has taken in its present turn: what it says now leaves so much later."""
        late = self._turn_ends - self.world.now
        return late if late > 0 and self.actor is not None else 0

    def spend(self, duration: int) -> None:
        """What its process does now takes so long. Peers that hear nothing meanwhile may take it for gone. Should it be killed
        meanwhile, the turn has left its traces on the disk all the same: so the next life begins after it."""
        if self.actor is not None:
            self._turn_ends = self.actor.spend(duration)
            self.network.silence(self.name, duration)
            self._read_at = -1
            self._stands_still(self._turn_ends, duration)

    def _stands_still(self, until: int, duration: int) -> None:
        if duration > self.settings.election_s[0] * SECOND / 2:
            self.disturbed_at = max(self.disturbed_at, until)

    @property
    def is_founded(self) -> bool:
        """Whether it runs, and has met all others."""
        book = None if self.engine is None else self.engine.book
        return book is not None and book.knows_all_voter_directories and not book.founding

    def is_well_since(self, instant: int) -> bool:
        """Whether it has run since then without standing still, on the disk that it was founded with."""
        return (
            self.disturbed_at <= instant
            and self.is_founded
            and self.engine is not None
            and self.engine.failure is None
            and not self.is_newcomer
            and not self.is_damaged
        )

    def set_rate(self, rate: float) -> None:
        """How fast its clock runs from now on, or from the end of its present turn."""
        present = max(self.world.now, self._turn_ends)
        self._clock_base, self._clock_from, self._read_at = self.clock_ns(), present, -1
        self.rate = rate
        if self.actor is not None:
            self.actor.set_rate(rate)

    def wall_ms(self) -> int:
        """What it shows people. It may be anything, and nothing may depend on it."""
        return WALL_MS + (self.world.now + self.late) // MILLISECOND + self.wall_offset_ms

    def clock_seconds(self) -> float:
        """The same, as the kernel asks for it."""
        if self.world.now != self._read_at:
            self.clock_ns()
        return self._reading

    def new_id(self, size: int) -> str:
        """The id of a data directory."""
        return "".join(f"{self.rng.below(256):02x}" for _ in range(size))

    # Life and death.

    def start(self) -> None:
        """A new process, on the disk as it is."""
        if self.actor is not None or self.failure is not None:
            return
        if self.world.now < self._turn_ends:
            self.world.at(self._turn_ends, self.start)
            return
        self.lives += 1
        self._watch_the_disk()
        world = self.world
        new_process = self.settings.engine_class.process_class
        actor = new_process(world, self.name, clock=self.clock_ns, rate=self.rate)
        actor.on_crash = self._on_crash
        self.actor = actor
        self.disturbed_at = world.now
        world.at(world.now, self._begin, actor=actor)

    def _begin(self) -> None:
        def engine_for(node: Node) -> Engine:
            self.engine = self.settings.engine_class(self, WatchedHost(self.watch, self, node))
            return self.engine

        self.watch.begin_life(self)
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
        self.front = Front(self.node, self.settings.limits)
        try:
            self.node.start().send(None)
        except StopIteration:
            self.world.note(f"{self.name} starts, life {self.lives}")
            self.watch.after_start(self)
            if self.http_port is not None:
                self.http_port.open()
        except EngineFailure as failure:
            self.on_failure(failure)

    def kill(self) -> None:
        """SIGKILL: what was written is in the page cache."""
        if self._die("is killed"):
            self.disk = self.disk.copy_after_process_kill()
            self._leave_networks(silently=False)

    def lose_power(self, rng: Rng) -> None:
        """Any subset of what was not synced is lost, and the clock starts again."""
        if self._die("loses power"):
            self.disk = self.disk.copy_after_power_cut(
                disk_faults.survivors(self.disk.unsynced, rng)
            )
            self._leave_networks(silently=True)
            self._clock_from, self._read_at = self.world.now, -1
            self._clock_base = rng.between(1, 30) * SECOND

    def _leave_networks(self, *, silently: bool) -> None:
        self.network.machine_gone(self.name, silently=silently)
        if self.http_port is not None:
            self.http_port.close(silently=silently)

    def delay_syncs(self, delay: int) -> None:
        """Make each sync block the process for `delay` nanoseconds; 0 ends the fault."""
        self.sync_delay = delay
        self._watch_the_disk()

    def hang_disk(self, until: int) -> None:
        """Make the next sync block the process until this time."""
        self.world.note(f"{self.name} has a hung disk")
        self.disk_hung_until = max(self.disk_hung_until, until)
        self._watch_the_disk()

    def set_trap(self, trap: Trap) -> None:
        """Something happens to it at a named point."""
        self.trap = trap
        self._watch_the_disk()

    def set_disk_error(self, error: DiskError) -> None:
        """Its disk fails from now on."""
        self._disk_errors.append(error)
        self._watch_the_disk()

    def lift_disk_errors(self) -> None:
        """Space was made; the disk is mended."""
        self._disk_errors.clear()

    def lift_traps(self) -> None:
        """Nothing happens to it at the point that was planned."""
        self.trap = None

    @property
    def has_step_fault(self) -> bool:
        """Whether something is to happen at one of its next steps on the disk already."""
        return bool(self._disk_errors)

    def pass_point(self, point: str) -> None:
        """It comes past one of the named points. Raises Crashed if it is to die there."""
        trap = self.trap
        if trap is not None and self.actor is not None and trap.is_sprung(point):
            self.trap = None
            trap.spring()

    def survives(self, call: Callable[..., object], *args: Any) -> bool:
        """Do this in its name, outside of its own turns; False if it died of it, or stopped itself."""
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
        """Its process dies here, in the middle of what it does. Raises Crashed."""
        self.crash_loses_power = loses_power
        if self.actor is not None:
            self.actor.has_crashed = True
        raise Crashed

    def _watch_the_disk(self) -> None:
        """From when something is to happen at a step on it: there are thousands."""
        is_slow = self.sync_delay or self.disk_hung_until > self.world.now
        self.disk.before = self._before_step if self.trap or self._disk_errors or is_slow else None

    def _before_step(self, step: DiskOperation) -> None:
        if step.call in disk_faults.SYNCS:
            self._block_in_sync()
        if self.trap is not None:
            if self._renamed_snapshot:
                self._renamed_snapshot = False
                self.pass_point("after snapshot rename")
            if step.call == "rename" and step.name.startswith(SNAPSHOT_PREFIX):
                self._renamed_snapshot = True
                self.pass_point("before snapshot rename")
        for error in self._disk_errors:
            try:
                error.before(step)
            except OSError:
                self.has_disk_error = True
                self.world.note(f"{self.name} disk error in {step.call} {step.name}")
                raise

    def _block_in_sync(self) -> None:
        duration = max(self.sync_delay, self.disk_hung_until - self.world.now - self.late)
        if duration > 0:
            self.spend(duration)
            self.disturbed_at = max(self.disturbed_at, self._turn_ends)
            if self.http_port is not None:
                self.http_port.watch_sync(self._turn_ends - duration, self._turn_ends)

    def lose_disk(self) -> None:
        """Its disk is replaced by an empty one. Only of a machine that is not running."""
        self.disk = MemoryDisk()
        self.is_newcomer = True
        self.is_damaged = False
        self.failure = None
        self.world.note(f"{self.name} has an empty disk")
        self.watch.forget(self.name)

    def pause(self, duration: int) -> None:
        """SIGSTOP, or a virtual machine that is moved."""
        if self.actor is not None:
            self.actor.pause(duration)
            self.paused_until = max(self.paused_until, self.world.now + duration)
            self.network.silence(self.name, duration)
            self._stands_still(self.world.now + duration, duration)

    def take_snapshot(self) -> None:
        """Of all that it has applied, without a reason of its own."""
        if self.actor is not None and self.engine is not None:
            self.world.at(self.world.now, self.engine.begin_snapshot, actor=self.actor)

    def hand_over(self) -> None:
        """If it leads, another is to lead."""
        if self.engine is not None:
            self.handed_over_at = self.world.now
            self.engine.hand_over()
            self.engine.request_round()

    def on_failure(self, failure: EngineFailure) -> None:
        """The product stopped itself. Only a disk that failed, or was damaged, is a reason."""
        self.world.note(f"{self.name} fails: {failure}")
        if self.is_damaged:
            self.failure = failure
        elif not self.has_disk_error:
            self.failure = failure
            self.watch.violated(f"{self.name} stopped itself: {failure}")
        self.world.at(self.world.now, self._exit, self.lives)

    def _exit(self, life: int) -> None:
        if life == self.lives and self._die("ends"):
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
        self.trap = None
        self.has_disk_error = self._renamed_snapshot = False
        self.watch.end_life(self)
        self.disturbed_at = self.world.now
        self.actor.kill()
        self.paused_until = 0
        self.actor = self.node = self.front = self.engine = None
        calls, self.calls = self.calls, {}
        for _, hang_up, _ in calls.values():
            hang_up(None)
        return True

    # The network's end. Only an engine that has no transport of its own is told (`SimEngine`).

    def on_connected(self, peer: str, epoch: int) -> None:
        engine: Any = self.engine
        if engine is not None:
            self.world.note(f"{self.name} connected {peer} {epoch}")
            engine.on_connected(peer, epoch)

    def on_disconnected(self, peer: str, epoch: int) -> None:
        engine: Any = self.engine
        if engine is not None:
            engine.on_disconnected(peer, epoch)

    def on_delivery(self, peer: str, epoch: int, kind: str, content: Any) -> None:
        engine: Any = self.engine
        if engine is not None:
            self.world.note(f"{self.name} {peer} {kind} {len(content)}")
            engine.on_delivery(peer, epoch, kind, content)

    # Clients.

    def serve(
        self, call: int, request: bytes, answer: Callable[[bytes | None], None], is_frame: bool
    ) -> None:
        """A request has arrived at this process."""
        node, actor, front = self.node, self.actor, self.front
        if not (node and actor and front) or (self.engine and self.engine.failure):
            answer(None)
            return
        if request.startswith(redis_adapter.BEGINS):
            asked = actor.create_task(redis_adapter.answer(node, request))
            self.calls[call] = asked, answer, None
            asked.add_done_callback(lambda done: self._answered(call, bytes, done))
            return
        try:
            operation = front.operation_of(request, is_frame=is_frame)
        except Problem as problem:
            answer(refused(problem, is_frame=is_frame))
            return
        task = actor.create_task(node.submit(operation))
        self.calls[call] = task, answer, operation
        answer_of, begun = partial(front.answer_of, is_frame=is_frame), self.world.now

        def answered(done: asyncio.Task[Any]) -> None:
            if call in self.calls:
                self.on_decided(self, operation, begun)
            self._answered(call, answer_of, done)

        task.add_done_callback(answered)

    def _answered(
        self, call: int, answer_of: Callable[[Any], bytes], task: asyncio.Task[Any]
    ) -> None:
        entry = self.calls.pop(call, None)
        if entry is not None and not task.cancelled():
            told = answer_of(task.result())
            self.pass_point("before answer")
            entry[1](told)
            self.pass_point("after answer")

    def hang_up(self, call: int) -> None:
        """The client has closed its connection. What is decided already is written to it all the same: in a real node the same task
        does both, and nothing comes in between."""
        if call in self.calls and not self.calls[call][0].done():
            task, _, operation = self.calls.pop(call)
            if operation is None:
                return  # what a client of Redis has asked for is done all the same
            if isinstance(operation, Acquire) and operation.request_id is None:
                self.on_orphan(self, operation.session)
            task.cancel()
